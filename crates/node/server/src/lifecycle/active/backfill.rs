//! Fills new application tables and columns from the vault when an instance becomes active.
//!
//! During a rolling upgrade of a hot-hot node, older instances keep recording states without those
//! rows. The tables are then filled twice: at once, and again when the last older instance has left.
//! An instance without an application can also join later, which makes its tables incomplete again.

use std::time::Duration;

use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::migrate::{self, Backfill};
use quorate_storage::{Store, Writer, lease};

use crate::error::NodeError;
use crate::lifecycle::membership::Profile;
use crate::lifecycle::membership::compatibility::Compatibility;
use crate::lifecycle::prepared::{LEASE_RESOURCE, PreparedNode};

/// The interval between checks whether a table is incomplete and can be completed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Fills the tables. In hot-hot, also spawns a task in `tasks` that keeps them complete.
pub(crate) async fn fill_tables(
    prepared: &PreparedNode,
    writer: &Writer,
    tasks: &Tasks,
) -> Result<(), NodeError> {
    // A newer release may have completed its tables since the standby's last check.
    migrate::check_current(&prepared.store).await?;
    let tables = Tables {
        store: prepared.store.clone(),
        writer: writer.clone(),
        ours: Compatibility::of(prepared),
    };
    tables.fill().await?;
    if writer.fence().is_shared() {
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("backfill", async move {
            shutdown.run(tables.keep_complete()).await;
        });
    }
    Ok(())
}

struct Tables {
    store: Store,
    writer: Writer,
    ours: Compatibility,
}

impl Tables {
    async fn fill(&self) -> Result<(), NodeError> {
        let mut backfill = Backfill::new(&self.store).await?;
        if backfill.is_empty() {
            return Ok(());
        }
        let mut is_final = !self.has_older_instance().await?;
        if is_final {
            self.writer.commit(backfill.exclude_older_releases()).await?;
            // An older instance may have joined meanwhile. Either this second check finds it, or
            // its own schema check finds the exclusion and fails.
            is_final = !self.has_older_instance().await?;
        }
        if !is_final {
            backfill = backfill.provisional();
        }
        while let Some(unit) = backfill.next_unit().await? {
            self.writer.commit(unit).await?;
        }
        Ok(())
    }

    async fn keep_complete(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let attempt = async {
                match self.has_older_instance().await? {
                    true => Ok(()),
                    false => self.fill().await,
                }
            };
            if let Err(error) = attempt.await {
                let error = error_chain(&error);
                tracing::warn!(error, "cannot complete the application tables, retrying");
            }
        }
    }

    async fn has_older_instance(&self) -> Result<bool, NodeError> {
        let leases = lease::all(&self.store, LEASE_RESOURCE).await?;
        let active = leases.iter().filter(|lease| !lease.released);
        let mut profiles = active.filter_map(Profile::of);
        Ok(profiles.any(|other| self.ours.has_newer_schemas_than(&other.compatibility)))
    }
}

//! Fills new application tables and columns from the vault when an instance becomes active, and in the
//! background after an installation.
//!
//! During a rolling upgrade of a hot-hot node, older instances keep recording states without those
//! rows. The tables are then filled twice: at once, and again when the last older instance has left.
//! An instance without an application can also join later, which makes its tables incomplete again.

use std::time::Duration;

use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::migrate::{self, Backfill};
use quorate_storage::{Store, Writer, lease};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cordapps::{SwitchProgress, started};
use crate::error::NodeError;
use crate::lifecycle::membership::Profile;
use crate::lifecycle::membership::compatibility::Compatibility;
use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::{ScopedWarning, Warning};

/// The interval between checks whether a table is incomplete and can be completed, and between the
/// attempts at a page.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const REMEDY: &str = "Remove the cause, and the instance continues by itself. `quorate node verify` \
    finds damaged states.";

/// Fills the tables, unless the instance has deferred the new packages. Spawns a task in `tasks` that
/// keeps them complete.
pub(crate) async fn fill_tables(
    prepared: &PreparedNode,
    writer: &Writer,
    tasks: &Tasks,
) -> Result<(), NodeError> {
    // A newer release may have completed its tables since the standby's last check.
    migrate::check_current(&prepared.store).await?;
    let mut tables = Tables {
        store: prepared.store.clone(),
        writer: writer.clone(),
        ours: Compatibility::of(prepared),
        apps: prepared.app_loader.progress(),
        warning: prepared.warnings.scoped("backfill-failing"),
    };
    if prepared.app_loader.is_deferred() {
        tables.apps.mark_changed();
    } else {
        tables.fill(Pace::Full).await?;
        started::record(&prepared.store, writer, &prepared.applications()).await?;
    }
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("backfill", async move {
        shutdown.run(tables.keep_complete()).await;
    });
    Ok(())
}

struct Tables {
    store: Store,
    writer: Writer,
    ours: Compatibility,
    apps: watch::Receiver<SwitchProgress>,
    warning: ScopedWarning,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Full,
    /// Each page is followed by a pause of the same length, and is repeated if it fails.
    Half,
}

impl Tables {
    async fn fill(&self, pace: Pace) -> Result<(), NodeError> {
        let mut backfill = Backfill::new(&self.store).await?;
        if backfill.is_empty() {
            return Ok(());
        }
        let mut ours = self.ours.clone();
        ours.set_schemas(&backfill.schemas());
        let mut is_final = !self.has_older_instance(&ours).await?;
        if !is_final && pace == Pace::Half {
            return Ok(());
        }
        if is_final {
            self.writer.commit(backfill.exclude_older_releases()).await?;
            // An older instance may have joined meanwhile. Either this second check finds it, or
            // its own schema check finds the exclusion and fails.
            is_final = !self.has_older_instance(&ours).await?;
        }
        if !is_final {
            backfill = backfill.provisional();
        }
        backfill.log();
        loop {
            let page_began = Instant::now();
            match self.fill_page(backfill.clone()).await {
                Ok(Some(rest)) => backfill = rest,
                Ok(None) => return Ok(()),
                Err(error) if pace == Pace::Full => return Err(error),
                Err(error) => {
                    self.report_failure(&error);
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            }
            self.warning.set(None);
            if pace == Pace::Half {
                sleep(page_began.elapsed()).await;
            }
        }
    }

    /// Commits the next page, and returns the rest of `backfill`. Returns `None` if it had no page left.
    async fn fill_page(&self, mut backfill: Backfill) -> Result<Option<Backfill>, NodeError> {
        let Some(unit) = backfill.next_unit().await? else { return Ok(None) };
        self.writer.commit(unit).await?;
        Ok(Some(backfill))
    }

    fn report_failure(&self, error: &NodeError) {
        // The health checks report an outage of the database.
        if error.can_clear() {
            return;
        }
        let error = error_chain(error);
        let message = format!("This instance cannot complete the application tables: {error}.");
        self.warning.set(Some(Warning::new(message, REMEDY)));
        tracing::warn!(error, "cannot complete the application tables, retrying");
    }

    async fn keep_complete(mut self) {
        let mut has_failed = false;
        loop {
            // Under an exclusive lease, only an installation can make a table incomplete.
            let polls = has_failed || self.writer.fence().is_shared();
            tokio::select! {
                () = sleep(POLL_INTERVAL), if polls => {}
                _ = self.apps.changed() => {}
            }
            let attempt = async {
                match self.is_longest_active().await? {
                    true => self.fill(Pace::Half).await,
                    false => Ok(()),
                }
            };
            let result = attempt.await;
            has_failed = result.is_err();
            match result {
                Ok(()) => self.warning.set(None),
                Err(error) => self.report_failure(&error),
            }
        }
    }

    /// One instance suffices for the work in the background. An instance that is starting may be waiting for that work.
    async fn is_longest_active(&self) -> Result<bool, NodeError> {
        let own = self.writer.fence().generation();
        let others = lease::others(&self.store, self.writer.fence()).await?;
        let mut serving = others.iter().filter(|it| Profile::of(it).is_none_or(|it| it.ready));
        Ok(serving.all(|lease| lease.generation > own))
    }

    async fn has_older_instance(&self, ours: &Compatibility) -> Result<bool, NodeError> {
        let others = lease::others(&self.store, self.writer.fence()).await?;
        let mut profiles = others.iter().filter_map(Profile::of);
        Ok(profiles.any(|other| ours.has_newer_schemas_than(&other.compatibility)))
    }
}

//! Checks how a notary's database is replicated.

use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::{Shutdown, Tasks};
use quorate_storage::Store;
use tokio::time::{Instant, sleep};

use crate::error::NodeError;
use crate::lifecycle::prepared::PreparedNode;

/// How often an active notary checks its database's replication.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long an active notary tolerates asynchronous-only replication. A cluster manager needs some
/// time to appoint a synchronous standby after a failover.
const ASYNCHRONOUS_GRACE: Duration = Duration::from_secs(30);

/// Keeps a notary from serving while a failover of its database could lose spent states.
pub(crate) struct ReplicationCheck {
    /// The database of spent states.
    store: Store,
    is_shared: bool,
}

impl ReplicationCheck {
    /// Returns `None` if the node is not a notary, is in development mode, or accepts the risk. A
    /// worker of a notary cluster has no such risk.
    pub(crate) fn new(prepared: &PreparedNode) -> Option<Self> {
        let notary = prepared.configuration.notary.as_ref()?;
        if prepared.configuration.dev_mode
            || notary.accept_asynchronous_replication
            || notary.ordering.is_some()
        {
            return None;
        }
        let shared = prepared.notary_database.as_ref();
        Some(Self {
            store: shared.map_or(&prepared.store, |shared| &shared.store).clone(),
            is_shared: shared.is_some(),
        })
    }

    /// Fails if the database has standbys but no synchronous one. Otherwise returns whether it is
    /// replicated at all.
    pub(crate) async fn run(&self) -> Result<bool, NodeError> {
        match self.store.replication().await {
            Ok(replication) if replication.is_asynchronous_only() => {
                let database = self.store.name().to_owned();
                Err(NodeError::AsynchronousReplication { database })
            }
            Ok(replication) => Ok(replication.synchronous),
            Err(error) if self.is_shared => Err(NodeError::NotaryStore(error)),
            Err(error) => Err(NodeError::Store(error)),
        }
    }

    /// Spawns a task that fails `core` once replication has stayed asynchronous for too long.
    pub(crate) fn enforce(self, core: &Tasks) {
        let shutdown = core.shutdown().clone();
        core.spawn("notary replication check", async move {
            shutdown.run(self.watch(&shutdown)).await;
        });
    }

    async fn watch(&self, shutdown: &Shutdown) {
        if let Ok(false) = self.run().await {
            tracing::warn!(
                database = self.store.name(),
                "the notary's database has no standby; if its disk is lost, the spent states must \
                 be recovered from the members"
            );
        }
        let mut asynchronous_since = None;
        loop {
            sleep(REPLICATION_POLL_INTERVAL).await;
            match self.run().await {
                Ok(_) => asynchronous_since = None,
                Err(error @ NodeError::AsynchronousReplication { .. }) => {
                    let since = asynchronous_since.get_or_insert_with(|| {
                        tracing::warn!("the notary stops in {ASYNCHRONOUS_GRACE:?}: {error}");
                        Instant::now()
                    });
                    if since.elapsed() >= ASYNCHRONOUS_GRACE {
                        return shutdown.fail(Arc::new(error));
                    }
                }
                // The health checks report an unreachable database.
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_testkit::postgres::{Postgres, PostgresOptions, ReplicationMode};

    use super::*;

    async fn check_of(server: &Postgres) -> ReplicationCheck {
        // The node's database user has no monitoring privileges.
        server.psql("postgres", "CREATE ROLE notary LOGIN").unwrap();
        let mut options: quorate_storage::Options = server.url("postgres").parse().unwrap();
        options.user = Some("notary".to_owned());
        ReplicationCheck {
            store: Store::connect(options, Vec::new()).await.unwrap(),
            is_shared: false,
        }
    }

    fn is_refused(result: Result<bool, NodeError>) -> bool {
        matches!(result, Err(NodeError::AsynchronousReplication { .. }))
    }

    #[tokio::test]
    async fn slot_without_synchronous_standby_is_refused() {
        let server = Postgres::start(&PostgresOptions::default()).unwrap();
        let check = check_of(&server).await;
        assert!(!check.run().await.unwrap());
        let slot = "SELECT pg_create_physical_replication_slot('standby')";
        server.psql("postgres", slot).unwrap();
        assert!(is_refused(check.run().await));
        server.set("synchronous_standby_names", "standby").unwrap();
        quorate_testkit::poll::until("the check passes", async || check.run().await).await;
    }

    #[tokio::test]
    #[ignore = "full tier: waits for the grace period"]
    async fn lasting_asynchronous_replication_stops_the_notary() {
        let server = Postgres::start(&PostgresOptions::default()).unwrap();
        let check = check_of(&server).await;
        let _standby = server.start_replica(ReplicationMode::Asynchronous).unwrap();
        assert!(is_refused(check.run().await));
        let shutdown = Shutdown::new();
        let started = Instant::now();
        check.watch(&shutdown).await;
        assert!(started.elapsed() >= ASYNCHRONOUS_GRACE);
        assert!(shutdown.failure::<NodeError>().is_some());
    }
}

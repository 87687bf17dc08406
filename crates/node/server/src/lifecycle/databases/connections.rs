//! Waits for a node's databases at startup, and keeps its connections to them ready.

use std::time::Duration;

use quorate_node_config::{DatabaseConfiguration, NodeConfiguration};
use quorate_runtime::Tasks;
use quorate_runtime::operations::{FAILURE_KEY, Health, Readiness, ReadinessReport};
use quorate_storage::{Engine, Store};
use tokio::time::sleep;

use crate::error::NodeError;
use crate::lifecycle::control::NodeControl;

/// The delay between attempts to reach a database at startup.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Waits until the node's PostgreSQL databases accept connections. Meanwhile the node reports
/// itself as a standby that cannot take over, and `on_failure` receives each new reason.
///
/// This function is cancellation-safe, and the caller cancels it to stop waiting.
///
/// # Errors
/// Fails at once if waiting cannot help, for example because the password is wrong.
pub async fn wait_for_databases(
    configuration: &NodeConfiguration,
    control: &NodeControl,
    health: &Health,
    readiness: &Readiness,
    mut on_failure: impl FnMut(NodeError),
) -> Result<(), NodeError> {
    let publish = |report: ReadinessReport| {
        control.publish(&report);
        readiness.set(report);
    };
    let mut last_reason = None;
    while let Err(error) = try_connect(configuration).await {
        if !matches!(&error, NodeError::Store(cause) | NodeError::NotaryStore(cause)
            if cause.is_disconnected())
        {
            return Err(error);
        }
        let reason = error.message_with_code();
        if last_reason.as_ref() != Some(&reason) {
            tracing::warn!(reason, "waiting for the database");
            control.register_check(health);
            let report = ReadinessReport::new(false, "standby");
            publish(report.with_detail(FAILURE_KEY, reason.clone()));
            on_failure(error);
            last_reason = Some(reason);
        }
        sleep(CONNECT_RETRY_DELAY).await;
    }
    publish(ReadinessReport::new(false, "starting"));
    Ok(())
}

async fn try_connect(configuration: &NodeConfiguration) -> Result<(), NodeError> {
    let connect = |database: &DatabaseConfiguration| {
        let mut options = database.store_options();
        options.read_only = configuration.read_only;
        async move {
            match options.url.engine() {
                Engine::Postgres => Store::connect(options, Vec::new()).await.map(drop),
                Engine::Sqlite => Ok(()),
            }
        }
    };
    connect(&configuration.database).await?;
    let notary = configuration.notary.as_ref();
    match notary.and_then(|notary| notary.shared_database.as_ref()) {
        Some(shared) if !configuration.read_only => {
            connect(shared).await.map_err(NodeError::NotaryStore)
        }
        _ => Ok(()),
    }
}

/// Spawns a task that follows promotions among the servers of `store`.
pub(crate) fn follow_promotions(store: &Store, tasks: &Tasks) {
    let store = store.clone();
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("database server monitor", async move {
        shutdown.run(store.watch_servers()).await;
    });
}

/// Spawns a task that keeps the connections to `store` open that a takeover needs.
pub(crate) fn hold_connections(store: &Store, writers: usize, tasks: &Tasks) {
    let store = store.clone();
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("spare database connections", async move {
        shutdown.run(store.hold_connections(writers)).await;
    });
}

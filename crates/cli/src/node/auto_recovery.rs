//! `database.autoRecoverAfter`: runs `quorate node recover` when the node's database has lost its latest commits.
//!
//! The command runs as a child process beside the quarantined instance, as it would for an operator. If
//! several instances start it, the lease admits one, and the others find nothing to do.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use quorate_runtime::Tasks;
use quorate_storage::{QuarantineCause, Store};
use tokio::process::Command;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after each run of the command.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Spawns the task in `tasks`. It recovers once the quarantine has lasted for `delay`.
pub(super) fn spawn(store: Store, delay: Duration, tasks: &Tasks) {
    let watch = async move {
        let mut since = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // The health checks report an outage of the database.
            let cause = store.quarantine_cause().await.ok().flatten();
            if cause != Some(QuarantineCause::LostCommits) {
                since = None;
            } else if since.get_or_insert_with(Instant::now).elapsed() >= delay {
                if let Err(error) = recover().await {
                    tracing::error!("the automatic recovery has failed: {error:#}");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("automatic recovery", async move {
        let _: Option<()> = shutdown.run(watch).await;
    });
}

async fn recover() -> Result<()> {
    tracing::warn!("recovering the node, because database.autoRecoverAfter is set");
    // An upgrade may have replaced the program's file.
    let own = std::path::PathBuf::from("/proc/self/exe");
    let mut command = Command::new(if own.exists() { own } else { std::env::current_exe()? });
    // The node's own arguments select its configuration.
    command.args(std::env::args_os().skip(1)).args(["recover", "--automatic"]);
    // The next start continues an interrupted recovery.
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.context("cannot start `quorate node recover`")?;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        tracing::warn!("recovery: {line}");
    }
    let has_finished = matches!(output.status.code(), Some(0 | 3));
    anyhow::ensure!(has_finished, "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

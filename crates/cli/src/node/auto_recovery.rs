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
    let cause = move || {
        let store = store.clone();
        // The health checks report an outage of the database.
        async move { store.quarantine_cause().await.ok().flatten() }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("automatic recovery", async move {
        let _: Option<()> = shutdown.run(watch(delay, cause, recover)).await;
    });
}

/// Polls the `cause` of the quarantine, and calls `recover` once a loss of commits has lasted for `delay`.
async fn watch<C, R>(delay: Duration, cause: impl Fn() -> C, recover: impl Fn() -> R)
where
    C: Future<Output = Option<QuarantineCause>>,
    R: Future<Output = Result<()>>,
{
    let mut since = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if cause().await != Some(QuarantineCause::LostCommits) {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() >= delay {
            match recover().await {
                // The next poll may already find another quarantine, which gets its own delay.
                Ok(()) => since = None,
                Err(error) => tracing::error!("the automatic recovery has failed: {error:#}"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quarantine_right_after_a_recovery_gets_its_own_delay() {
        let delay = RETRY_DELAY * 10;
        let runs = RefCell::new(Vec::new());
        let cause = || ready(Some(QuarantineCause::LostCommits));
        let recover = || {
            runs.borrow_mut().push(Instant::now());
            ready(anyhow::Ok(()))
        };
        tokio::time::timeout(delay * 3, watch(delay, cause, recover)).await.unwrap_err();
        let runs = runs.into_inner();
        assert!(runs[1] - runs[0] >= delay, "{runs:?}");
    }
}

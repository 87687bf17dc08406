//! Warns about unreadable histories of retired notaries, and about stored forgeries.

use std::time::Duration;

use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;

use super::prepared::PreparedNode;
use super::warnings::{Warning, Warnings};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const PROBLEM: &str = "Transactions of a retired notary are forged or unchecked.";
const HISTORY_REMEDY: &str = "Copy `notary-histories/` from another node to this instance.";
const AUDIT_REMEDY: &str = "Correct the cause. The instance retries the audit.";
const FORGERY_REMEDY: &str =
    "Report the transactions to the network operator and the issuers. The log lists all of them.";

/// Spawns the task that audits the stored transactions in every role.
pub(super) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
    let forgeries = prepared.forgeries();
    let network = prepared.network.clone();
    let warnings = warnings.clone();
    let poll = async move {
        let mut found = None;
        loop {
            let mut failed = None;
            match forgeries.poll().await {
                Ok(summary) => found = summary,
                Err(error) => {
                    let cause = error_chain(&error);
                    failed = Some(format!("Cannot audit the stored transactions: {cause}."));
                }
            }
            let snapshot = network.borrow().clone();
            let former = &snapshot.parameters().former_notaries;
            let unreadable = former.iter().find_map(|notary| {
                let cause = snapshot.notary_histories().failure(notary)?;
                Some(format!("Cannot verify backchains that use {}: {cause}.", notary.identity))
            });
            for (code, message, remedy) in [
                ("notary-history", unreadable, HISTORY_REMEDY),
                ("forgery-audit", failed, AUDIT_REMEDY),
                ("stored-forgeries", found.clone(), FORGERY_REMEDY),
            ] {
                let warning = |it| Warning { problem: Some(PROBLEM), ..Warning::new(it, remedy) };
                warnings.set(code, message.map(warning));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("retired notaries", async move {
        let _: Option<()> = shutdown.run(Box::pin(poll)).await;
    });
}

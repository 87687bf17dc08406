//! Warns about unreadable histories of retired notaries, and about stored forgeries.

use std::time::Duration;

use quorate_rpc::api::NodeWarning;
use quorate_runtime::Tasks;
use quorate_runtime::operations::Health;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;

use super::prepared::PreparedNode;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const HISTORY_REMEDY: &str = "Copy `notary-histories/` from another node to this instance.";
const AUDIT_REMEDY: &str = "Correct the cause. The instance retries the audit.";
const FORGERY_REMEDY: &str =
    "Report the transactions to the network operator and the issuers. The log lists all of them.";

/// Spawns the task that audits the stored transactions in every role, and returns its warnings.
pub(super) fn monitor(
    prepared: &PreparedNode,
    health: &Health,
    tasks: &Tasks,
) -> watch::Receiver<Vec<NodeWarning>> {
    let (sender, receiver) = watch::channel(Vec::new());
    let forgeries = prepared.forgeries();
    let network = prepared.network.clone();
    let health = health.clone();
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
            let mut warnings = Vec::new();
            for (code, message, remedy) in [
                ("notary-history", unreadable, HISTORY_REMEDY),
                ("forgery-audit", failed, AUDIT_REMEDY),
                ("stored-forgeries", found.clone(), FORGERY_REMEDY),
            ] {
                health.set_warning(code, message.is_some());
                warnings.extend(message.map(|message| NodeWarning {
                    code: code.to_owned(),
                    critical: false,
                    message,
                    remedy: remedy.to_owned(),
                }));
            }
            sender.send_replace(warnings);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("retired notaries", async move {
        let _: Option<()> = shutdown.run(Box::pin(poll)).await;
    });
    receiver
}

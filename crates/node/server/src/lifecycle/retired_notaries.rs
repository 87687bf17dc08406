//! Warns about unreadable histories of retired notaries, states that remain under them, and stored
//! forgeries.

use std::time::Duration;

use quorate_ledger::network::NetworkParameters;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Error, Store};
use tokio::time::Instant;

use super::prepared::PreparedNode;
use super::warnings::{Warning, Warnings};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// No index covers the notary of a state, so the vault is counted rarely unless it had such states.
const COUNT_INTERVAL: Duration = Duration::from_secs(600);
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5);

const PROBLEM: &str = "States or transactions of a retired notary need attention.";
const STATES_REMEDY: &str = "Move the states with the flow `quorate.ChangeNotary`.";
const HISTORY_REMEDY: &str = "Copy `notary-histories/` from another node to this instance.";
const AUDIT_REMEDY: &str = "Correct the cause. The instance retries the audit.";
const FORGERY_REMEDY: &str = "Report the transactions to the network operator and the issuers. The \
    log lists all of them. `quorate node recover --dry-run` shows the amounts, and the states that \
    you can get back.";

/// Spawns the task that audits the stored transactions in every role.
pub(super) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
    let forgeries = prepared.forgeries();
    let network = prepared.network.clone();
    let warnings = warnings.clone();
    let mut remaining = RemainingStates::new(prepared);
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
                ("retired-notary", remaining.poll(snapshot.parameters()).await, STATES_REMEDY),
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

/// Counts the node's own unconsumed states under retired notaries.
struct RemainingStates {
    store: Store,
    own: Criteria,
    /// When the states are counted again, unless the epoch of the parameters changes first.
    due: Option<(Instant, u32)>,
    warning: Option<String>,
}

impl RemainingStates {
    fn new(prepared: &PreparedNode) -> Self {
        let key = prepared.network.borrow().own().identities[0].party().owning_key;
        let own = Criteria::Participants(vec![key]);
        Self { store: prepared.store.clone(), own, due: None, warning: None }
    }

    async fn poll(&mut self, parameters: &NetworkParameters) -> Option<String> {
        let is_due =
            self.due.is_none_or(|(at, epoch)| at <= Instant::now() || epoch != parameters.epoch);
        // The last result stays during a database outage, which other checks report.
        if is_due && let Ok(warning) = self.describe(parameters).await {
            let interval = if warning.is_some() { RECOUNT_INTERVAL } else { COUNT_INTERVAL };
            self.due = Some((Instant::now() + interval, parameters.epoch));
            self.warning = warning;
        }
        self.warning.clone()
    }

    async fn describe(&self, parameters: &NetworkParameters) -> Result<Option<String>, Error> {
        for former in &parameters.former_notaries {
            let notary = &former.identity;
            // The vault cannot tell two notaries with one name apart.
            if parameters.notary(&notary.name).is_some() {
                continue;
            }
            let criteria = Criteria::Notaries(vec![notary.name.clone()]).and(self.own.clone());
            let page = self.store.vault_query_up_to(&VaultQuery::new(criteria), 1).await?;
            let Some(count) = page.total.filter(|count| *count > 0) else { continue };
            let target = match parameters.current_successor(notary) {
                Some(successor) => format!("its successor {}", successor.name),
                None => "a successor, which the network operator has yet to add".to_owned(),
            };
            return Ok(Some(format!(
                "{count} state(s) under the retired notary {} cannot be spent until they move to \
                 {target}.",
                notary.name
            )));
        }
        Ok(None)
    }
}

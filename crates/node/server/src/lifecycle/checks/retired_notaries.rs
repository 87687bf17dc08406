//! Warns about unreadable histories of retired notaries, states that remain under them, and stored
//! forgeries.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::Party;
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::vault::{Criteria, PageRequest, VaultQuery};
use quorate_ledger::{Account, ContractState as _};
use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::Store;
use tokio::time::Instant;

use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::{Warning, Warnings};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// No index covers the notary of a state, so the vault is searched rarely unless it had such states.
const SEARCH_INTERVAL: Duration = Duration::from_secs(600);
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

const PAGE_SIZE: u32 = 100;

const PROBLEM: &str = "States or transactions of a retired notary need attention.";
const STATES_REMEDY: &str = "Move the states with the flow `quorate.ChangeNotary`.";
const HISTORY_REMEDY: &str = "Copy `notary-histories/` from another node to this instance.";
const AUDIT_REMEDY: &str = "Correct the cause. The instance retries the audit.";
const FORGERY_REMEDY: &str = "Report the transactions to the network operator and the issuers. The \
    log lists all of them. `quorate node recover --dry-run` shows the amounts, and the states that \
    you can get back.";

/// Spawns the task that audits the stored transactions in every role.
pub(crate) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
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

/// Looks for the node's own genuine states under retired notaries.
struct RemainingStates {
    store: Store,
    forgeries: Arc<Forgeries>,
    own: Criteria,
    /// When the states are searched again, unless the epoch of the parameters changes first.
    due: Option<(Instant, u32)>,
    warning: Option<String>,
}

impl RemainingStates {
    fn new(prepared: &PreparedNode) -> Self {
        let key = prepared.network.borrow().own().identities[0].party().owning_key;
        // An account is never spent, so it needs no notary.
        let accounts = Criteria::Contracts(vec![Account::CONTRACT.to_owned()]);
        let own = Criteria::Hosts(vec![key]).and(Criteria::Not(Box::new(accounts)));
        Self {
            store: prepared.store.clone(),
            forgeries: prepared.forgeries(),
            own,
            due: None,
            warning: None,
        }
    }

    async fn poll(&mut self, parameters: &NetworkParameters) -> Option<String> {
        let is_due =
            self.due.is_none_or(|(at, epoch)| at <= Instant::now() || epoch != parameters.epoch);
        // The last result stays during a database outage, which other checks report.
        if is_due && let Some(warning) = self.describe(parameters).await {
            let interval = if warning.is_some() { RECHECK_INTERVAL } else { SEARCH_INTERVAL };
            self.due = Some((Instant::now() + interval, parameters.epoch));
            self.warning = warning;
        }
        self.warning.clone()
    }

    /// Returns `None` if the vault cannot be read.
    async fn describe(&self, parameters: &NetworkParameters) -> Option<Option<String>> {
        for former in &parameters.former_notaries {
            let notary = &former.identity;
            if !self.has_genuine_state(notary).await? {
                continue;
            }
            let last = parameters.retired_chain(notary).last();
            let outlook = match last.and_then(|it| it.successor.as_ref()) {
                Some(successor) if parameters.is_notary(successor) => {
                    format!("cannot be spent until they move to its successor {}", successor.name)
                }
                Some(successor) => format!(
                    "can never move, because its successor {} is distrusted; their issuers must \
                     replace them",
                    successor.name
                ),
                None => "cannot be spent until the network operator adds a successor".to_owned(),
            };
            return Some(Some(format!(
                "States under the retired notary {} {outlook}.",
                notary.name
            )));
        }
        Some(None)
    }

    async fn has_genuine_state(&self, notary: &Party) -> Option<bool> {
        let criteria = Criteria::Notaries(vec![notary.name.clone()]).and(self.own.clone());
        let mut query = VaultQuery::new(criteria);
        query.page = PageRequest::first(PAGE_SIZE);
        loop {
            let page = self.store.vault_query(&query).await.ok()?;
            // A later notary may have the same name.
            for found in page.states.iter().filter(|it| it.state.state.notary == *notary) {
                if !self.forgeries.contains(found.state.reference.tx).await.ok()? {
                    return Some(true);
                }
            }
            let Some(next) = page.next else { return Some(false) };
            query.page.after = Some(next);
        }
    }
}

//! Finds the stored *forgeries*: the transactions that contradict a former notary's final history,
//! and their descendants. Decisions 0053 and 0056 explain the design.
//!
//! Each instance makes its own audit, because it can record forgeries until it has the new
//! parameters itself. An instance that finds new ones changes a setting, the *trigger*, which
//! makes all instances audit again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_flow::standard::dependencies_of;
use quorate_flow::{Finality, HostError, Recording};
use quorate_identity::SecureHash;
use quorate_ledger::network::FormerNotary;
use quorate_ledger::notary_history::Page;
use quorate_ledger::{SignedTransaction, Timestamp, TxId, WireTransaction, canonical};
use quorate_node_network::map::NetworkSnapshot;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{DescendantSet, Store};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, watch};
use tokio::time::Instant;

/// The setting that must get a new value when unverified transactions are stored.
pub const TRIGGER_SETTING: &str = "forgeryAuditTrigger";

/// The pause after a failed audit.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The maximum number of IDs in a summary. The log has all of them.
const MAX_EXAMPLES: usize = 10;

/// The maximum number of forgeries that are kept in memory and in the stored result.
const MAX_LISTED: u32 = 10_000;

type Result<T> = std::result::Result<T, HostError>;

fn transient(error: impl std::error::Error + 'static) -> HostError {
    HostError::Transient(error_chain(&error))
}

/// The forgeries in a node's database. All methods wait for an audit if one is due, and are
/// cancellation-safe. Their errors are transient.
pub struct Forgeries {
    store: Store,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    instance: Option<String>,
    state: Mutex<State>,
    /// Each [`CommitPermit`] holds a read lock. Its holder must not wait for `state`.
    commits: RwLock<()>,
}

#[derive(Default)]
struct State {
    /// The hash of the former notaries for which `found` is valid.
    audited: Option<SecureHash>,
    trigger: String,
    found: Found,
    /// All forgeries, if `found` is truncated.
    overflow: Option<DescendantSet>,
    failure: Option<(Instant, String)>,
}

impl State {
    async fn contains(&mut self, id: TxId) -> Result<bool> {
        match &mut self.overflow {
            Some(set) => set.contains(id).boxed().await.map_err(transient),
            None => Ok(self.found.ids.contains(&id)),
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Found {
    /// The former notaries and the trigger for which a restart may reuse this result.
    valid_for: Option<(SecureHash, String)>,
    ids: BTreeSet<TxId>,
    summary: Option<String>,
}

/// Delays the next audit. Hold it until the commit has ended.
pub struct CommitPermit<'a> {
    /// A setting that the commit must include, because it may add a forgery.
    pub setting: Option<(String, Option<String>)>,
    _commit: RwLockReadGuard<'a, ()>,
}

impl Forgeries {
    /// Creates the audit of `instance`. Without one, no result is stored or reused.
    pub fn new(
        store: Store,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        instance: Option<String>,
    ) -> Self {
        Self { store, network, instance, state: Mutex::default(), commits: RwLock::default() }
    }

    /// Returns whether `id` is a stored forgery. After the audit, this reads no node database.
    pub async fn contains(&self, id: TxId) -> Result<bool> {
        if !self.has_former_notaries() {
            return Ok(false);
        }
        let mut state = self.current().boxed().await?;
        state.contains(id).await
    }

    /// Returns whether a transaction contradicts a former notary's history, or has a stored forgery as a
    /// parent. It need not be stored itself.
    pub async fn is_forgery(&self, transaction: &SignedTransaction) -> Result<bool> {
        if !self.has_former_notaries() {
            return Ok(false);
        }
        for parent in dependencies_of(transaction) {
            if self.contains(parent).await? {
                return Ok(true);
            }
        }
        let network = Arc::clone(&self.network.borrow());
        contradicts_history(&network, transaction, &mut None).boxed().await
    }

    /// Returns the stored forgeries, or 10,000 of them if there are more.
    pub async fn list(&self) -> Result<BTreeSet<TxId>> {
        if !self.has_former_notaries() {
            return Ok(BTreeSet::new());
        }
        Ok(self.current().boxed().await?.found.ids.clone())
    }

    /// Returns the first `limit` stored forgeries after `after`, in the order of their IDs.
    pub(crate) async fn page(&self, after: Option<TxId>, limit: u32) -> Result<Vec<TxId>> {
        if !self.has_former_notaries() {
            return Ok(Vec::new());
        }
        let mut state = self.current().boxed().await?;
        if let Some(set) = &mut state.overflow {
            return set.page(after, limit).boxed().await.map_err(transient);
        }
        let rest = state.found.ids.iter().copied().filter(|id| Some(*id) > after);
        Ok(rest.take(limit as usize).collect())
    }

    /// Follows the trigger, and describes the forgeries if there are any.
    pub async fn poll(&self) -> Result<Option<String>> {
        if !self.has_former_notaries() {
            return Ok(None);
        }
        let trigger = self.setting(TRIGGER_SETTING).await?;
        {
            let mut state = self.state.lock().await;
            if state.trigger != trigger {
                state.audited = None;
            }
        }
        let state = self.current().boxed().await?;
        Ok(state.found.summary.clone())
    }

    /// Returns whether any notary has retired.
    pub(crate) fn has_former_notaries(&self) -> bool {
        !self.network.borrow().parameters().former_notaries.is_empty()
    }

    /// Returns whether only an audit or a history can show that `recording` adds no forgery.
    fn may_be_forged(&self, recording: &Recording) -> bool {
        let Recording { transaction, finality, .. } = recording;
        self.has_former_notaries()
            && *finality != Finality::Void
            && (!dependencies_of(transaction).is_empty()
                || former_signer(&self.network.borrow(), transaction).is_some())
    }

    /// Orders a commit of `recordings` with the audits. A flow may have verified them long ago,
    /// under the old parameters. `now` makes a new trigger differ from the earlier ones.
    ///
    /// Returns `None` if `shutdown` interrupts the check. The caller must then not commit.
    pub async fn permit(
        &self,
        recordings: &[Recording],
        now: Timestamp,
        shutdown: &Shutdown,
    ) -> Option<CommitPermit<'_>> {
        let commit = self.commits.read().await;
        let Some(first) = recordings.iter().find(|it| self.may_be_forged(it)) else {
            return Some(CommitPermit { setting: None, _commit: commit });
        };
        // An audit locks `state` before `commits`, so keeping this guard could deadlock.
        drop(commit);
        // `state` stays locked, so that no audit starts between the check and the permit.
        let mut state = shutdown.run(self.state.lock()).await?;
        let adds_forgery = shutdown.run(self.adds_forgery(&mut state, recordings).boxed()).await?;
        let is_covered = matches!(adds_forgery, Ok(false));
        if !is_covered {
            state.audited = None;
        }
        let setting = (!is_covered).then(|| {
            let trigger = format!("{} {}", first.transaction.id(), now.as_micros());
            (TRIGGER_SETTING.to_owned(), Some(trigger))
        });
        Some(CommitPermit { setting, _commit: self.commits.read().await })
    }

    async fn adds_forgery(&self, state: &mut State, recordings: &[Recording]) -> Result<bool> {
        self.audit_if_due(state).await?;
        let network = Arc::clone(&self.network.borrow());
        for Recording { transaction, finality, .. } in recordings {
            if *finality == Finality::Void || state.contains(transaction.id()).await? {
                continue;
            }
            let mut is_forged = contradicts_history(&network, transaction, &mut None).await?;
            for parent in dependencies_of(transaction) {
                is_forged |= state.contains(parent).await?;
            }
            if is_forged {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn setting(&self, name: &str) -> Result<String> {
        Ok(self.store.setting(name).await.map_err(transient)?.unwrap_or_default())
    }

    async fn current(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state.lock().await;
        self.audit_if_due(&mut state).await?;
        Ok(state)
    }

    async fn audit_if_due(&self, state: &mut State) -> Result<()> {
        let network = Arc::clone(&self.network.borrow());
        let notaries =
            SecureHash::sha256(&canonical::encode(&network.parameters().former_notaries));
        if state.audited == Some(notaries) {
            return Ok(());
        }
        if let Some((failed_at, reason)) = &state.failure
            && failed_at.elapsed() < RETRY_DELAY
        {
            return Err(HostError::Transient(reason.clone()));
        }
        let audited = self.audit(&network, notaries).boxed().await;
        if let Err(HostError::Transient(reason)) = &audited {
            state.failure = Some((Instant::now(), reason.clone()));
        }
        *state = audited?;
        Ok(())
    }

    async fn audit(&self, network: &NetworkSnapshot, notaries: SecureHash) -> Result<State> {
        // Wait for the commits that were checked against earlier parameters or results.
        drop(self.commits.write().await);
        let trigger = self.setting(TRIGGER_SETTING).await?;
        let valid_for = Some((notaries, trigger.clone()));
        let mut state = State { audited: Some(notaries), trigger, ..State::default() };
        let Some(instance) = &self.instance else {
            self.scan(network, &mut state).await?;
            return Ok(state);
        };
        let name = format!("forgeryAudit {instance}");
        let previous: Found = serde_json::from_str(&self.setting(&name).await?).unwrap_or_default();
        if previous.valid_for == valid_for {
            state.found = previous;
            return Ok(state);
        }
        self.scan(network, &mut state).await?;
        if state.overflow.is_none() {
            state.found.valid_for = valid_for;
        }
        let result = serde_json::to_string(&state.found).map_err(transient)?;
        let mut settings = vec![(name.as_str(), Some(result))];
        // This instance may have recorded the new forgeries after the audits of the others.
        if state.found.ids != previous.ids || state.found.summary != previous.summary {
            let next = SecureHash::sha256(format!("{} {instance}", state.trigger).as_bytes());
            settings.push((TRIGGER_SETTING, Some(next.to_string())));
        }
        self.store.acknowledge(&settings).await.map_err(transient)?;
        Ok(state)
    }

    /// Reads all transactions, including those in flight.
    async fn scan(&self, network: &NetworkSnapshot, state: &mut State) -> Result<()> {
        tracing::info!("auditing the stored transactions against the retired notaries' histories");
        let mut set = DescendantSet::create().await.map_err(transient)?;
        let mut examples = Vec::new();
        let mut last_page = None;
        let mut after = None;
        loop {
            let page = self.store.page_of_transactions(after).await.map_err(transient)?;
            let Some(&last) = page.keys().next_back() else { break };
            after = Some(last);
            for (id, stored) in page {
                let is_root =
                    contradicts_history(network, &stored.transaction, &mut last_page).await?;
                if is_root {
                    tracing::warn!(transaction = %id, "a stored transaction is a forgery");
                    examples.push(id.to_string());
                    examples.truncate(MAX_EXAMPLES);
                }
                set.add(&stored.transaction, is_root).await.map_err(transient)?;
            }
        }
        let count = set.finish().await.map_err(transient)?;
        let summary = format!(
            "{count} stored transaction(s) were forged with a retired notary's key, or descend \
             from such forgeries, which include {}.",
            examples.join(", ")
        );
        state.found.summary = (count > 0).then_some(summary);
        state.found.ids = BTreeSet::from_iter(set.page(None, MAX_LISTED).await.map_err(transient)?);
        state.overflow = (count > u64::from(MAX_LISTED)).then_some(set);
        Ok(())
    }
}

/// Returns the former notary whose key has notarised `transaction`, if there is one.
fn former_signer<'a>(
    network: &'a NetworkSnapshot,
    transaction: &SignedTransaction,
) -> Option<&'a FormerNotary> {
    let wire = transaction.wire();
    let notary = wire.notary().filter(|_| wire.needs_notary());
    let former = notary.and_then(|notary| network.parameters().former_notary(notary));
    former.filter(|it| transaction.is_signed_by(&it.identity.owning_key))
}

/// `last_page` caches a page with its history's digest, which helps if the IDs ascend.
async fn contradicts_history(
    network: &NetworkSnapshot,
    transaction: &SignedTransaction,
    last_page: &mut Option<(SecureHash, Page)>,
) -> Result<bool> {
    Ok(is_unlisted(network, transaction, last_page).await?
        || moves_spent_state(network, transaction.wire()).await?)
}

/// Returns whether a succession moves a state that a history lists as spent. The verifier has then
/// used an earlier history, which the network operator has replaced.
async fn moves_spent_state(network: &NetworkSnapshot, wire: &WireTransaction) -> Result<bool> {
    let (Some(former), Some(notary)) = (wire.succession_source(), wire.notary()) else {
        return Ok(false);
    };
    // A distrusted notary leaves no predecessors, and recorded transactions then stay valid.
    for predecessor in network.parameters().predecessors(&former, notary).unwrap_or_default() {
        let spent = network.notary_histories().consumers(predecessor, wire.inputs());
        if !spent.boxed().await.map_err(transient)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a former notary's key has signed a transaction that its history does not list.
async fn is_unlisted(
    network: &NetworkSnapshot,
    transaction: &SignedTransaction,
    last_page: &mut Option<(SecureHash, Page)>,
) -> Result<bool> {
    let id = transaction.id();
    let Some(former) = former_signer(network, transaction) else { return Ok(false) };
    if last_page.as_ref().is_some_and(|(of, page)| *of == former.history && page.contains(&id)) {
        return Ok(false);
    }
    let page = network.notary_histories().find(former, id).boxed().await.map_err(transient)?;
    *last_page = page.map(|page| (former.history, page));
    Ok(last_page.is_none())
}

//! Finds the stored *forgeries*: the transactions that a former notary's key has signed and that
//! its final history does not list, and their descendants. Decision 0053 explains the design.
//!
//! Each instance makes its own audit, because it can record forgeries until it has the new
//! parameters itself. An instance that finds new ones changes a setting, the *generation*, which
//! makes all instances audit again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_flow::standard::dependencies_of;
use quorate_flow::{Audience, HostError};
use quorate_identity::SecureHash;
use quorate_ledger::notary_history::Page;
use quorate_ledger::{SignedTransaction, TxId, canonical};
use quorate_node_network::map::NetworkSnapshot;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{DescendantSet, Store};
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::{Instant, sleep};

/// The setting that must get a new value when unverified transactions are stored.
pub const GENERATION_SETTING: &str = "forgeryAuditGeneration";

/// The time that a flow is given to record a transaction after its deposit.
const RECORDING_DELAY: Duration = Duration::from_secs(2);

/// The pause after a failed audit.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The number of transactions that are loaded at once. Each may have several megabytes.
const PAGE_SIZE: u32 = 16;

/// The maximum number of IDs in a summary. The log has all of them.
const MAX_EXAMPLES: usize = 10;

/// The maximum number of deposits whose recording is awaited. The oldest is dropped first.
const MAX_AWAITED: usize = 1_000;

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
}

#[derive(Default)]
struct State {
    /// The hash of the former notaries for which `found` is valid.
    audited: Option<SecureHash>,
    generation: String,
    found: Option<Found>,
    failure: Option<(Instant, String)>,
    /// One forgery from each deposit that a flow may still record.
    awaited: VecDeque<TxId>,
}

struct Found {
    set: DescendantSet,
    summary: String,
}

impl Forgeries {
    /// Creates the audit of `instance`. Without one, no result is stored or reused.
    pub fn new(
        store: Store,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        instance: Option<String>,
    ) -> Self {
        Self { store, network, instance, state: Mutex::default() }
    }

    /// Returns whether `id` is a stored forgery. After the audit, this reads no node database.
    pub async fn contains(&self, id: TxId) -> Result<bool> {
        if !self.has_former_notaries() {
            return Ok(false);
        }
        let mut state = self.current().boxed().await?;
        let Some(found) = &mut state.found else { return Ok(false) };
        found.set.contains(id).boxed().await.map_err(transient)
    }

    /// Follows the generation, and describes the forgeries if there are any.
    pub async fn poll(&self) -> Result<Option<String>> {
        if !self.has_former_notaries() {
            return Ok(None);
        }
        let generation = self.setting(GENERATION_SETTING).await?;
        {
            let mut state = self.state.lock().await;
            if state.generation != generation {
                state.audited = None;
            }
            if !state.awaited.is_empty() {
                let ids = Vec::from(state.awaited.clone());
                let stored = self.store.holdings(&Audience::Readers, &ids).boxed().await;
                let stored = stored.map_err(transient)?;
                if let Some((&id, _)) = stored.first_key_value() {
                    self.advance_generation(&mut state, id).boxed().await?;
                    state.awaited.retain(|id| !stored.contains_key(id));
                }
            }
        }
        let state = self.current().boxed().await?;
        Ok(state.found.as_ref().map(|found| found.summary.clone()))
    }

    /// Returns whether any notary has retired.
    pub(crate) fn has_former_notaries(&self) -> bool {
        !self.network.borrow().parameters().former_notaries.is_empty()
    }

    /// Repeats the audit if a flow is about to record a forgery. The flow may have verified it long
    /// ago, under the old parameters. [`Self::poll`] repeats it again once the forgery is stored.
    pub async fn before_recording(&self, transactions: &[SignedTransaction]) -> Result<()> {
        let network = Arc::clone(&self.network.borrow());
        for transaction in transactions {
            let mut is_forged = is_unlisted(&network, transaction, &mut None).await?;
            for parent in dependencies_of(transaction) {
                is_forged |= self.contains(parent).await?;
            }
            if is_forged && !self.contains(transaction.id()).await? {
                let mut state = self.state.lock().await;
                state.awaited.push_front(transaction.id());
                state.awaited.truncate(MAX_AWAITED);
                return self.advance_generation(&mut state, transaction.id()).await;
            }
        }
        Ok(())
    }

    /// Makes all instances audit again, even if `cause` has done so before.
    async fn advance_generation(&self, state: &mut State, cause: TxId) -> Result<()> {
        state.audited = None;
        let previous = self.setting(GENERATION_SETTING).await?;
        let next = SecureHash::sha256(format!("{previous} {cause}").as_bytes());
        let settings = [(GENERATION_SETTING, Some(next.to_string()))];
        self.store.acknowledge(&settings).await.map_err(transient)
    }

    async fn setting(&self, name: &str) -> Result<String> {
        Ok(self.store.setting(name).await.map_err(transient)?.unwrap_or_default())
    }

    async fn current(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state.lock().await;
        let network = Arc::clone(&self.network.borrow());
        let notaries =
            SecureHash::sha256(&canonical::encode(&network.parameters().former_notaries));
        if state.audited == Some(notaries) {
            return Ok(state);
        }
        if let Some((failed_at, reason)) = &state.failure
            && failed_at.elapsed() < RETRY_DELAY
        {
            return Err(HostError::Transient(reason.clone()));
        }
        let audited = self.audit(&network, notaries, state.awaited.clone()).boxed().await;
        if let Err(HostError::Transient(reason)) = &audited {
            state.failure = Some((Instant::now(), reason.clone()));
        }
        *state = audited?;
        Ok(state)
    }

    async fn audit(
        &self,
        network: &NetworkSnapshot,
        notaries: SecureHash,
        awaited: VecDeque<TxId>,
    ) -> Result<State> {
        let generation = self.setting(GENERATION_SETTING).await?;
        let clean = format!("{notaries} clean {generation}");
        let mut state = State { audited: Some(notaries), generation, awaited, ..State::default() };
        let Some(instance) = &self.instance else {
            state.found = self.scan(network).await?;
            return Ok(state);
        };
        let name = format!("forgeryAudit {instance}");
        let previous = self.setting(&name).await?;
        if previous == clean {
            return Ok(state);
        }
        sleep(RECORDING_DELAY).await;
        state.found = self.scan(network).await?;
        let result = if state.found.is_some() {
            format!("{notaries} found")
        } else if state.awaited.is_empty() {
            clean
        } else {
            // A restart forgets the awaited forgeries, so it must not reuse this result.
            "incomplete".to_owned()
        };
        let mut settings = vec![(name.as_str(), Some(result))];
        // This instance may have recorded them after the audits of the others.
        if state.found.is_some() && !previous.starts_with(&notaries.to_string()) {
            settings.push((GENERATION_SETTING, Some(format!("{notaries} {instance}"))));
        }
        self.store.acknowledge(&settings).await.map_err(transient)?;
        Ok(state)
    }

    /// Reads all transactions, including those in flight.
    async fn scan(&self, network: &NetworkSnapshot) -> Result<Option<Found>> {
        tracing::info!("auditing the stored transactions against the retired notaries' histories");
        let mut set = DescendantSet::create().await.map_err(transient)?;
        let mut examples = Vec::new();
        let mut last_page = None;
        let mut after = None;
        loop {
            let listed = self.store.transactions_to_deposit(after, PAGE_SIZE).await;
            let ids = Vec::from_iter(listed.map_err(transient)?.into_iter().map(|(id, ..)| id));
            let Some(last) = ids.last() else { break };
            after = Some(*last);
            let page = self.store.transactions(&ids).await.map_err(transient)?;
            for (id, stored) in page {
                let is_root = is_unlisted(network, &stored.transaction, &mut last_page).await?;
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
        Ok((count > 0).then_some(Found { set, summary }))
    }
}

/// Returns whether a former notary's key has signed a transaction that its history does not list.
/// `last_page` caches a page with its history's digest, which helps if the IDs ascend.
async fn is_unlisted(
    network: &NetworkSnapshot,
    transaction: &SignedTransaction,
    last_page: &mut Option<(SecureHash, Page)>,
) -> Result<bool> {
    let id = transaction.id();
    let wire = transaction.wire();
    let notary = wire.notary().filter(|_| wire.needs_notary());
    let former = notary.and_then(|notary| network.parameters().former_notary(notary));
    let former = former.filter(|it| transaction.is_signed_by(&it.identity.owning_key));
    let Some(former) = former else { return Ok(false) };
    if last_page.as_ref().is_some_and(|(of, page)| *of == former.history && page.contains(&id)) {
        return Ok(false);
    }
    let page = network.notary_histories().find(former, id).boxed().await.map_err(transient)?;
    *last_page = page.map(|page| (former.history, page));
    Ok(last_page.is_none())
}

//! Returns to a notary the transactions that it has signed, from which it rebuilds spent states.
//!
//! A member returns tear-offs that show only the inputs and the notary, which is less than the
//! notary saw when it signed them. It responds only to that notary's own workers. The notary trusts
//! its own signatures and nothing else, so a member can withhold a spend but cannot invent one.
//! When a transaction is archived, its tear-off stays in the database.
//!
//! A member also returns the ids of its void transactions. They need no proof, because every member
//! that knows an id may cancel it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, X500Name};
use quorate_ledger::{
    ComponentGroup, FilteredTransaction, SignedTransaction, StateRef, TransactionSignature, TxId,
    canonical,
};
use quorate_runtime::tasks::lock;
use quorate_storage::{CoveredStore, Store, Writer};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::map::NetworkSnapshot;
use crate::peer_queries::{PeerQuery, QueryFailure, QueryRouter};
use crate::unrecorded_signatures::UnrecordedSignatures;

/// The maximum number of transactions that a member examines for one page.
const MAX_PAGE_TRANSACTIONS: usize = 1_000;

/// The maximum size of the transactions that a member examines for one page, unless there is only
/// one.
const MAX_EXAMINED_BYTES: u64 = 8 * 1024 * 1024;

/// The maximum size of a page. A tear-off with the most inputs has less than half of this size.
const MAX_PAGE_BYTES: usize = 1024 * 1024;

/// A worker may replace the recovery token this many times at once, and then once in each interval.
const TOKEN_BURST: u32 = 20;
const TOKEN_INTERVAL: Duration = Duration::from_secs(5);

/// The longest wait for the rate limit. It is well below the timeout of a query.
const MAX_TOKEN_WAIT: Duration = Duration::from_secs(10);

/// A position among a member's transactions: the first half of a transaction id. A whole id would
/// reveal a transaction that the notary may have no right to know.
pub type Cursor = u128;

/// The proof that a notary let a transaction spend its inputs. Tombstones contain it, so its
/// encoding is a stored format as well as a wire format.
type Evidence = (FilteredTransaction, TransactionSignature);

/// Asks a member for the next page of the transactions that `notary` has signed.
#[derive(Clone, BorshSerialize, BorshDeserialize)]
pub struct EvidenceQuery {
    pub notary: Party,
    /// 0 for the first page.
    pub from: Cursor,
    /// Makes the member first replace its [`RecoveryToken`](quorate_flow::RecoveryToken), and save
    /// the signatures that its flows have not recorded.
    pub require_recorded: bool,
}

impl PeerQuery for EvidenceQuery {
    const NAME: &'static str = "notary-evidence";
    const MAX_RESPONSE_BYTES: usize = MAX_PAGE_BYTES;
    type Response = EvidencePage;
}

#[derive(BorshSerialize, BorshDeserialize)]
pub struct EvidencePage {
    /// May be empty even if more pages follow.
    items: Vec<Evidence>,
    /// The transactions of this notary that the member has recorded as void.
    pub cancelled: Vec<TxId>,
    /// The start of the next page, or `None` if this is the last.
    pub next: Option<Cursor>,
}

impl EvidencePage {
    /// Returns the inputs of each transaction, or `None` if the page is not a valid response to
    /// `query`.
    pub fn verify(&self, query: &EvidenceQuery) -> Option<BTreeMap<TxId, Vec<StateRef>>> {
        let advances = self.next.is_none_or(|next| next > query.from);
        if !advances || self.items.len() + self.cancelled.len() > MAX_PAGE_TRANSACTIONS {
            return None;
        }
        let spends = self.items.iter().map(|(tear_off, signature)| {
            let is_valid = tear_off.notary() == Some(&query.notary)
                && tear_off.check_all_visible(ComponentGroup::Inputs).is_ok()
                && signature.by == query.notary.owning_key
                && signature.verify(&tear_off.id()).is_ok();
            is_valid.then(|| (tear_off.id(), tear_off.inputs()))
        });
        spends.collect()
    }
}

/// Serves [`EvidenceQuery`] from `store`. Without a `writer`, it refuses instead of saving signatures,
/// and the node must replace its recovery token before its flows run again.
pub fn serve(
    router: &mut QueryRouter,
    store: &CoveredStore,
    writer: Option<&Writer>,
    network: &watch::Receiver<Arc<NetworkSnapshot>>,
) {
    let store = store.clone();
    let writer = writer.cloned();
    let network = network.clone();
    let limit = Arc::new(TokenRateLimit::default());
    router.register(move |peer, query: EvidenceQuery| {
        let network = Arc::clone(&network.borrow());
        respond(store.clone(), writer.clone(), network, Arc::clone(&limit), peer, query)
    });
}

async fn respond(
    store: CoveredStore,
    writer: Option<Writer>,
    network: Arc<NetworkSnapshot>,
    limit: Arc<TokenRateLimit>,
    peer: X500Name,
    query: EvidenceQuery,
) -> Result<EvidencePage, QueryFailure> {
    let name = &query.notary.name;
    // Every member can act for itself, so it could otherwise pose as a notary of its own.
    if !network.is_known_notary(&query.notary) {
        return Err(QueryFailure::refused(format!(
            "{name} is not a notary in this node's network parameters"
        )));
    }
    if network.party(name) != Some(&query.notary) || !network.can_act_for(&peer, name) {
        return Err(QueryFailure::refused(format!(
            "{peer} is not a worker of the notary {name} in the network map"
        )));
    }
    if query.require_recorded {
        if let Some(writer) = &writer {
            limit.wait(peer).await?;
            // A decision that is still on its way into the database is now requested again.
            let token = store.replace_recovery_token::<QueryFailure>(writer, name).await?;
            let mut signatures = UnrecordedSignatures::of_all_flows(&store, &network).await?;
            signatures.renew(&token);
            signatures.save::<QueryFailure>(&store, writer).await?;
        } else if !UnrecordedSignatures::of_all_flows(&store, &network).await?.is_empty() {
            return Err(QueryFailure::refused(
                "a flow of this worker has not recorded a signature of the notary",
            ));
        }
    }
    let message_limit = usize::try_from(network.parameters().max_message_size);
    let page = read_page(&store, &query, message_limit.unwrap_or(usize::MAX)).await?;
    Ok(page)
}

/// Limits the rate at which each worker replaces the recovery token. A hostile one could otherwise
/// make this node discard every decision of the other workers.
#[derive(Default)]
struct TokenRateLimit {
    /// When each worker has its full burst again.
    refilled_at: Mutex<BTreeMap<X500Name, Instant>>,
}

impl TokenRateLimit {
    /// Waits for the worker's turn. A refusal costs no turn, so a flood leaves no backlog.
    async fn wait(&self, worker: X500Name) -> Result<(), QueryFailure> {
        let now = Instant::now();
        let delay = {
            let mut workers = lock(&self.refilled_at);
            let refilled_at = workers.entry(worker).or_insert(now);
            let next = now.max(*refilled_at) + TOKEN_INTERVAL;
            let delay = (next - now).saturating_sub(TOKEN_INTERVAL * TOKEN_BURST);
            if delay > MAX_TOKEN_WAIT {
                return Err(QueryFailure::refused(
                    "this worker has started too many recoveries; stop any others, and retry in \
                     ten seconds",
                ));
            }
            *refilled_at = next;
            delay
        };
        sleep(delay).await;
        Ok(())
    }
}

/// Reads one page that fits in a message of `max_bytes`, or that has only one transaction.
pub async fn read_page(
    store: &Store,
    query: &EvidenceQuery,
    max_bytes: usize,
) -> Result<EvidencePage, quorate_storage::Error> {
    let from = query.from.to_be_bytes();
    let limit = MAX_PAGE_TRANSACTIONS as u32 + 1;
    let mut listed = store.spend_records_from(&from, limit).await?;
    let void = store.void_transactions_from(&query.notary.name, &from, limit).await?;
    listed.extend(void.iter().map(|id| (*id, 0)));
    // The sort is stable, so a void transaction that is stored again keeps its stored size.
    listed.sort_by_key(|(id, _)| *id);
    listed.dedup_by_key(|(id, _)| *id);
    let mut ids = Vec::new();
    let mut examined_bytes = 0;
    for (id, size) in listed.iter().take(MAX_PAGE_TRANSACTIONS) {
        examined_bytes += size;
        if examined_bytes > MAX_EXAMINED_BYTES && !ids.is_empty() {
            break;
        }
        ids.push(*id);
    }
    let mut page = EvidencePage {
        items: Vec::new(),
        cancelled: Vec::new(),
        next: listed.get(ids.len()).map(|(id, _)| cursor(id)),
    };
    let mut page_bytes = canonical::encode(&page).len();
    let records = store.spend_records(&ids).await?;
    for id in &ids {
        let item = match records.get(id) {
            Some(quorate_storage::SpendRecord::Archived(bytes)) => {
                Some(decode_evidence(id, bytes)?)
            }
            // A peer's forgery in an in-flight transaction must not invalidate the page.
            Some(quorate_storage::SpendRecord::Stored { transaction, is_final }) => {
                evidence(transaction)
                    .filter(|(_, signature)| *is_final || signature.verify(id).is_ok())
            }
            None => None,
        };
        let item = item.filter(|(tear_off, _)| tear_off.notary() == Some(&query.notary));
        page_bytes += match &item {
            Some(item) => canonical::encode(item).len(),
            None if void.contains(id) => id.as_bytes().len(),
            None => continue,
        };
        let is_first = page.items.is_empty() && page.cancelled.is_empty();
        if page_bytes > max_bytes.min(MAX_PAGE_BYTES) && !is_first {
            page.next = Some(cursor(id));
            break;
        }
        match item {
            Some(item) => page.items.push(item),
            None => page.cancelled.push(*id),
        }
    }
    Ok(page)
}

fn cursor(id: &TxId) -> Cursor {
    Cursor::from_be_bytes(std::array::from_fn(|index| id.as_bytes()[index]))
}

/// Returns what the database must keep of an archived transaction for [`read_page`].
pub fn encode_evidence(transaction: &SignedTransaction) -> Option<Vec<u8>> {
    evidence(transaction).map(|evidence| canonical::encode(&evidence))
}

fn decode_evidence(id: &TxId, bytes: &[u8]) -> Result<Evidence, quorate_storage::Error> {
    borsh::from_slice(bytes).map_err(|error| quorate_storage::Error::Corrupt {
        what: format!("tombstone of transaction {id}"),
        reason: error.to_string(),
    })
}

/// Returns the evidence that the notary signed `transaction`, or `None` if the transaction needs or
/// has no such signature. A notary that forgot a transaction without inputs would cancel it.
fn evidence(transaction: &SignedTransaction) -> Option<Evidence> {
    let wire = transaction.wire();
    let notary = wire.notary().filter(|_| wire.needs_notary())?;
    let mut signatures = transaction.signatures().iter();
    let signature = signatures.find(|signature| signature.by == notary.owning_key)?;
    let visible = [ComponentGroup::Inputs, ComponentGroup::Notary];
    let tear_off = FilteredTransaction::build(wire, |part| visible.contains(&part.group()));
    Some((tear_off.ok()?, signature.clone()))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn name(organisation: &str) -> X500Name {
        X500Name::new(organisation, "Oslo", "NO").unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn worker_that_exceeds_its_burst_delays_only_itself() {
        let limit = TokenRateLimit::default();
        let start = Instant::now();
        for _ in 0..TOKEN_BURST + 3 {
            limit.wait(name("Hostile")).await.unwrap();
        }
        assert_eq!(start.elapsed(), TOKEN_INTERVAL * 3);
        limit.wait(name("Honest")).await.unwrap();
        assert_eq!(start.elapsed(), TOKEN_INTERVAL * 3);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_queries_leave_no_backlog() {
        let limit = TokenRateLimit::default();
        for _ in 0..1_000 {
            limit.wait(name("Worker")).now_or_never();
        }
        sleep(MAX_TOKEN_WAIT).await;
        let start = Instant::now();
        limit.wait(name("Worker")).await.unwrap();
        assert_eq!(start.elapsed(), TOKEN_INTERVAL);
    }
}

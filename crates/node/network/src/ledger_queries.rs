//! The peer queries with which a member gets back the transactions that it exchanged with this
//! node. This module declares and serves them, and `recovery` in `quorate-node-admin` sends them.
//!
//! An *exchange* is a distribution record as it is sent to the member that it names. A member may
//! fetch the transactions in its exchanges, their backchains and their attachments. Each delivered
//! transaction comes with a [`Ticket`] for each of its parents, so the server needs no state.
//! A member cannot widen that by naming a state, because the node accepts only transactions whose
//! sender has their parents (decision 0062).
//!
//! A validating notary also has an exchange with each owner of an output that it has notarised.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::dependencies_of;
use quorate_flow::{AttachmentHandle, Audience, ClientTag, Direction, PIECE_BYTES, StatesToRecord};
use quorate_identity::{HmacKey, PublicKey, SecureHash, X500Name};
use quorate_ledger::limits::ENVELOPE_OVERHEAD_BYTES;
use quorate_ledger::{AttachmentId, SignedTransaction, TransactionSignature, TxId, canonical};
use quorate_runtime::Entropy;
use quorate_storage::CoveredStore;
use tokio::sync::watch;

use super::map::NetworkSnapshot;
use super::peer_queries::{PeerQuery, QueryFailure, QueryRouter};

/// The maximum number of records in one page. A page fits in the smallest message size.
const MAX_EXCHANGES: u32 = 1_000;

/// The maximum number of transactions that one query may name, and of further ancestors.
pub const MAX_TRANSACTIONS: usize = 200;

/// The maximum size of a response that has more than one transaction, in bytes.
const MAX_DELIVERY_BYTES: u64 = 4 * 1024 * 1024;

/// The number of transactions per database query. Each may have several megabytes.
const READ_BATCH_SIZE: usize = 8;

/// Identifies a record in the list of a member's exchanges, which is sorted by this key.
pub type ExchangeKey = (i64, TxId);

/// Asks for the approximate number of exchanges with the caller.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct CountExchanges {
    /// Counts only the exchanges after this one.
    pub after: Option<ExchangeKey>,
}

impl PeerQuery for CountExchanges {
    const NAME: &'static str = "ledger-count";
    const MAX_RESPONSE_BYTES: usize = 8;
    type Response = u64;
}

/// Asks for a page of the exchanges with the caller, oldest first. An empty page is the last.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct ListExchanges {
    /// The last exchange of the previous page.
    pub after: Option<ExchangeKey>,
}

impl PeerQuery for ListExchanges {
    const NAME: &'static str = "ledger-list";
    const MAX_RESPONSE_BYTES: usize = 64 * MAX_EXCHANGES as usize;
    type Response = Vec<Exchange>;
}

/// What the serving node has recorded about one transaction that it exchanged with the caller.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub struct Exchange {
    /// Orders the exchanges, oldest first.
    pub position: i64,
    /// The ID of the transaction.
    pub tx: TxId,
    /// Whether the serving node sent or received the transaction.
    pub direction: Direction,
    /// Whether the transaction is final on the serving node.
    pub is_final: bool,
    /// The outputs that the caller keeps in its vault.
    pub caller_states: StatesToRecord,
    /// The outputs that the serving node keeps in its vault.
    pub server_states: StatesToRecord,
    /// The tag of the client ID with which the caller's flow was started.
    pub client_tag: Option<ClientTag>,
}

impl Exchange {
    /// Returns true if the serving node only keeps the transaction for the caller, as its validating
    /// notary. The caller has no record of such an exchange.
    pub fn is_notary_copy(&self) -> bool {
        self.is_final
            && self.direction == Direction::Received
            && self.server_states == StatesToRecord::None
            && self.caller_states == StatesToRecord::OnlyRelevant
    }
}

/// Asks which of the given exchanges the serving node has archived. That node cannot deliver them
/// until its operator imports the archive.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct FindArchived {
    /// The IDs of at most [`MAX_TRANSACTIONS`] transactions.
    pub transactions: Vec<TxId>,
}

impl PeerQuery for FindArchived {
    const NAME: &'static str = "ledger-archived";
    const MAX_RESPONSE_BYTES: usize = 4 + 32 * MAX_TRANSACTIONS;
    type Response = Vec<TxId>;
}

/// Asks for transactions.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct FetchTransactions {
    /// The transactions. One that has no distribution record for the caller needs a ticket.
    pub wanted: Vec<(TxId, Option<Ticket>)>,
    /// How many of their ancestors to add, which saves round trips on a long chain.
    pub ancestors: u32,
}

impl PeerQuery for FetchTransactions {
    const NAME: &'static str = "ledger-transactions";
    type Response = Delivery;
}

/// The response to [`FetchTransactions`].
#[derive(Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct Delivery {
    /// How many of the wanted transactions this response covers. The rest did not fit. A covered
    /// transaction is omitted if it is unknown or the caller may not have it, which look the same.
    pub covered: u32,
    /// The transactions, each with the tickets for its parents. An ancestor follows its child.
    pub transactions: Vec<(SignedTransaction, Vec<(TxId, Ticket)>)>,
}

/// Names an attachment of a transaction that the caller may fetch.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub struct NamedAttachment {
    /// The transaction, as in [`FetchTransactions::wanted`].
    pub transaction: (TxId, Option<Ticket>),
    /// The ID of the attachment.
    pub attachment: AttachmentId,
}

/// Asks for the piece of an attachment that starts at an offset. The response has the size of the
/// whole attachment, and the piece.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct FetchAttachment(pub NamedAttachment, pub u64);

impl PeerQuery for FetchAttachment {
    const NAME: &'static str = "ledger-attachment";
    const MAX_RESPONSE_BYTES: usize = 1 + 8 + 4 + PIECE_BYTES;
    type Response = Option<(u64, Vec<u8>)>;
}

/// Asks for the [proof](AttachmentHandle::proof) that the serving node has an attachment.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct ProveAttachment(pub NamedAttachment);

impl PeerQuery for ProveAttachment {
    const NAME: &'static str = "ledger-attachment-proof";
    const MAX_RESPONSE_BYTES: usize = 1 + 32;
    type Response = Option<SecureHash>;
}

/// Asks a worker for the signatures of a final transaction of its notary. The response is empty if
/// the transaction is unknown or the salt is wrong.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct FetchSignatures {
    /// The ID of the transaction.
    pub tx: TxId,
    /// Its salt, which proves that the caller has the transaction and so knows the signers.
    pub salt: [u8; 32],
}

impl PeerQuery for FetchSignatures {
    const NAME: &'static str = "ledger-signatures";
    type Response = Vec<TransactionSignature>;
}

/// Allows one member to fetch one backchain transaction, until the serving node restarts.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub struct Ticket(SecureHash);

/// Registers the handlers of the queries that every node serves.
pub fn serve(
    router: &mut QueryRouter,
    store: &CoveredStore,
    network: &watch::Receiver<Arc<NetworkSnapshot>>,
    entropy: &Entropy,
) {
    let shared = Arc::new(LedgerServer {
        store: store.clone(),
        network: network.clone(),
        key: HmacKey::new(&entropy.bytes::<32>()),
    });
    let server = Arc::clone(&shared);
    router.register(move |peer, query: CountExchanges| Arc::clone(&server).count(peer, query));
    let server = Arc::clone(&shared);
    router.register(move |peer, query: ListExchanges| Arc::clone(&server).list(peer, query));
    let server = Arc::clone(&shared);
    router.register(move |peer, query: FindArchived| Arc::clone(&server).archived(peer, query));
    let server = Arc::clone(&shared);
    router.register(move |peer, query: FetchTransactions| Arc::clone(&server).fetch(peer, query));
    let server = Arc::clone(&shared);
    router.register(move |peer, ProveAttachment(query)| {
        let server = Arc::clone(&server);
        async move { Ok(server.attachment(peer, query).await?.map(|handle| handle.proof)) }
    });
    router.register(move |peer, query: FetchAttachment| Arc::clone(&shared).piece(peer, query));
}

/// Serves [`FetchSignatures`] on a worker of `notary`. If every node did, a former owner could find
/// out which members have its transaction in a backchain.
pub fn serve_signatures(router: &mut QueryRouter, store: CoveredStore, notary: PublicKey) {
    router.register(move |_, query: FetchSignatures| {
        signatures(store.clone(), notary.clone(), query)
    });
}

async fn signatures(
    store: CoveredStore,
    notary: PublicKey,
    query: FetchSignatures,
) -> Result<Vec<TransactionSignature>, QueryFailure> {
    let stored = store.transactions(&[query.tx]).await?.remove(&query.tx);
    let permitted = stored.filter(|it| {
        // The duration of a comparison of hashes does not reveal the salt.
        let expected = SecureHash::sha256(it.transaction.wire().privacy_salt());
        it.is_final
            && it.transaction.is_signed_by(&notary)
            && expected == SecureHash::sha256(&query.salt)
    });
    Ok(permitted.map(|it| it.transaction.signatures().to_vec()).unwrap_or_default())
}

struct LedgerServer {
    store: CoveredStore,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// Authenticates tickets.
    key: HmacKey,
}

impl LedgerServer {
    /// Returns the name and the keys under which `peer` can have distribution records.
    fn audiences(&self, peer: &X500Name) -> Vec<Audience> {
        let network = self.network.borrow();
        let identities = network.parties().filter(|party| network.can_act_for(peer, &party.name));
        let keys = identities.map(|party| Audience::Owner(party.owning_key.clone()));
        keys.chain([Audience::Node(peer.clone())]).collect()
    }

    async fn count(
        self: Arc<Self>,
        peer: X500Name,
        query: CountExchanges,
    ) -> Result<u64, QueryFailure> {
        let mut count = 0;
        for audience in self.audiences(&peer) {
            count += self.store.count_distributions(&audience, query.after).await?;
        }
        Ok(count)
    }

    async fn list(
        self: Arc<Self>,
        peer: X500Name,
        query: ListExchanges,
    ) -> Result<Vec<Exchange>, QueryFailure> {
        let audiences = self.audiences(&peer);
        let page = self.store.distributions(&audiences, query.after, MAX_EXCHANGES).await?;
        let exchanges = page.into_iter().map(|stored| Exchange {
            position: stored.position,
            tx: stored.distribution.tx,
            direction: stored.distribution.direction,
            is_final: stored.is_final,
            caller_states: stored.distribution.visibility,
            server_states: stored.states,
            client_tag: stored.distribution.client_tag,
        });
        Ok(exchanges.collect())
    }

    async fn archived(
        self: Arc<Self>,
        peer: X500Name,
        query: FindArchived,
    ) -> Result<Vec<TxId>, QueryFailure> {
        check_count(query.transactions.len())?;
        let mut archived = BTreeSet::new();
        for audience in self.audiences(&peer) {
            archived.extend(self.store.archived_exchanges(&audience, &query.transactions).await?);
        }
        Ok(archived.into_iter().collect())
    }

    async fn fetch(
        self: Arc<Self>,
        peer: X500Name,
        query: FetchTransactions,
    ) -> Result<Delivery, QueryFailure> {
        check_count(query.wanted.len())?;
        let max_message_size = self.network.borrow().parameters().max_message_size;
        let max_bytes = MAX_DELIVERY_BYTES.min(max_message_size);
        let mut ancestors = MAX_TRANSACTIONS.min(query.ancestors as usize);
        let mut queue = self.authorise(&peer, &query.wanted).await?;
        let mut seen: BTreeSet<TxId> = queue.iter().map(|(id, _)| *id).collect();
        let mut delivery = Delivery::default();
        let mut bytes = 0;
        'fill: while !queue.is_empty() {
            let batch: Vec<_> = queue.drain(..queue.len().min(READ_BATCH_SIZE)).collect();
            let permitted = batch.iter().filter(|(_, is_permitted)| *is_permitted);
            let ids: Vec<TxId> = permitted.map(|(id, _)| *id).collect();
            let mut stored = self.store.transactions(&ids).await?;
            for (id, is_permitted) in batch {
                if is_permitted && let Some(stored) = stored.remove(&id) {
                    let parents = dependencies_of(&stored.transaction).into_iter();
                    let tickets = parents.map(|tx| (tx, self.ticket(&peer, tx)));
                    let item = (stored.transaction, tickets.collect::<Vec<_>>());
                    bytes += canonical::encode(&item).len() as u64;
                    if bytes > max_bytes && !delivery.transactions.is_empty() {
                        break 'fill;
                    }
                    for (parent, _) in &item.1 {
                        if ancestors > 0 && seen.insert(*parent) {
                            ancestors -= 1;
                            queue.push_back((*parent, true));
                        }
                    }
                    delivery.transactions.push(item);
                }
                if (delivery.covered as usize) < query.wanted.len() {
                    delivery.covered += 1;
                }
            }
        }
        Ok(delivery)
    }

    async fn piece(
        self: Arc<Self>,
        peer: X500Name,
        FetchAttachment(named, offset): FetchAttachment,
    ) -> Result<Option<(u64, Vec<u8>)>, QueryFailure> {
        let Some(handle) = self.attachment(peer, named).await? else {
            return Ok(None);
        };
        let max_message_size = self.network.borrow().parameters().max_message_size;
        let max_bytes = max_message_size.saturating_sub(ENVELOPE_OVERHEAD_BYTES as u64);
        let start = offset.min(handle.size);
        let end = handle.size.min(start + max_bytes.min(PIECE_BYTES as u64));
        Ok(Some((handle.size, self.store.read_attachment(handle.content, start..end).await?)))
    }

    async fn attachment(
        &self,
        peer: X500Name,
        query: NamedAttachment,
    ) -> Result<Option<AttachmentHandle>, QueryFailure> {
        let mut authorised = self.authorise(&peer, &[query.transaction]).await?;
        let Some((id, true)) = authorised.pop_front() else {
            return Ok(None);
        };
        let stored = self.store.transactions(&[id]).await?.remove(&id);
        let is_named = stored.is_some_and(|stored| {
            let attachments = stored.transaction.wire().attachments();
            attachments.contains(&query.attachment)
        });
        if !is_named {
            return Ok(None);
        }
        let attachment = self.store.attachment(&query.attachment).await?;
        Ok(attachment.map(|stored| stored.handle))
    }

    /// Returns for each wanted transaction whether `peer` may fetch it.
    async fn authorise(
        &self,
        peer: &X500Name,
        wanted: &[(TxId, Option<Ticket>)],
    ) -> Result<VecDeque<(TxId, bool)>, QueryFailure> {
        let ids: Vec<TxId> = wanted.iter().map(|(id, _)| *id).collect();
        let mut exchanged = BTreeSet::new();
        for audience in self.audiences(peer) {
            let holdings = self.store.holdings(&audience, &ids).await?;
            exchanged.extend(holdings.into_iter().filter_map(|(id, it)| it.exchanged.map(|_| id)));
        }
        let permitted = wanted.iter().map(|(id, ticket)| {
            let is_valid = |ticket: Ticket| self.key.verify(&ticket_message(peer, *id), &ticket.0);
            (*id, exchanged.contains(id) || ticket.is_some_and(is_valid))
        });
        Ok(permitted.collect())
    }

    fn ticket(&self, peer: &X500Name, tx: TxId) -> Ticket {
        Ticket(self.key.hash(&ticket_message(peer, tx)))
    }
}

fn check_count(transactions: usize) -> Result<(), QueryFailure> {
    if transactions > MAX_TRANSACTIONS {
        return Err(QueryFailure::refused(format!(
            "a query may name at most {MAX_TRANSACTIONS} transactions"
        )));
    }
    Ok(())
}

fn ticket_message(peer: &X500Name, tx: TxId) -> Vec<u8> {
    canonical::encode(&(peer, tx))
}

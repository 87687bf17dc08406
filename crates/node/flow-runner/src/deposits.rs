//! Stores encrypted copies of a node's transactions with a notary's workers (decision 0052).
//!
//! [`Depositor`] serves the flows. It passes their deposits to one `sender` per notary, which combines
//! them into [`parcel`]s. [`repair`] replaces the copies that a worker has lost or missed. Reading
//! them back is left to `recovery` in `quorate-node-admin`.

pub mod parcel;
pub mod repair;
mod sender;
mod shares;
mod witnesses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::try_join_all;
use prometheus::IntGauge;
use quorate_flow::{AttachmentHandle, ContentId, Deposit, PIECE_BYTES, pieces};
use quorate_identity::{DepositKey, PublicKey, SecureHash, X500Name};
use quorate_ledger::AttachmentId;
use quorate_ledger::limits::MAX_READABLE_ATTACHMENT_BYTES;
use quorate_node_network::deposit_queries::{MAX_PARCELS, StoreParcels};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::PeerClient;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::{Store, Writer};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;

use self::parcel::{Item, Packer, attachment_cost};
pub use self::sender::DepositFailures;
use self::sender::SenderHandle;
pub use self::witnesses::CheckedWorkers;

/// The number of attachments whose deposit is remembered. Any other is deposited again.
const MAX_KNOWN_ATTACHMENTS: usize = 10_000;

/// The maximum number of pieces of attachments that are in memory for deposits.
const MAX_CONCURRENT_PIECES: usize = 4;

/// How long after its last piece the deposit of an attachment can be continued.
const RESUME_PERIOD: Duration = Duration::from_secs(3600);

/// The duration above which a deposit checks whether a repair has overtaken it.
const LONG_DEPOSIT: Duration = Duration::from_secs(1);

/// The number of detached deposits whose result is remembered. Any other is deposited again.
const MAX_DETACHED: usize = 65_536;

/// The reason why a deposit was not stored.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DepositError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error(
        "the notary '{0}' is closed, so new states under it could not be spent; choose another \
         notary"
    )]
    Closed(String),
    #[error(
        "this node accepts no transactions from peers, because its deposits with the notary are \
         close to their quota; the notary's operator can raise notary.maxDepositSize"
    )]
    Reserved,
    #[error(
        "this node accepts no transactions from {0}, which has used its share of the node's quota \
         for deposits; the notary's operator can raise notary.maxDepositSize"
    )]
    ShareUsed(String),
    #[error(
        "this node cannot accept an attachment that needs {0} bytes of its quota for deposits, \
         which is more than the sender's share; the notary's operator can raise \
         notary.maxDepositSize"
    )]
    AttachmentTooLarge(u64),
}

fn unavailable(error: impl std::error::Error) -> DepositError {
    DepositError::Unavailable(error_chain(&error))
}

/// How far the deposit of an attachment has come.
#[derive(Clone, Copy)]
struct Progress {
    pieces: usize,
    began_at: Instant,
    updated_at: Instant,
}

/// Who has caused a deposit, which decides how much of the quota it may use.
#[derive(Clone, Copy)]
pub(crate) enum Cause<'a> {
    Own,
    /// The name is unknown if a locally started flow records another party's transaction itself.
    Peer(Option<&'a X500Name>),
}

/// What all tasks of this module use.
#[derive(Clone)]
pub struct DepositContext {
    pub key: DepositKey,
    /// The node's current signing key. The deposit key changes with it.
    pub signing_key: PublicKey,
    pub store: Store,
    pub writer: Writer,
    pub peers: PeerClient,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub checked: Arc<CheckedWorkers>,
    pub failures: DepositFailures,
}

impl DepositContext {
    fn seal(&self, plaintexts: &[Vec<u8>]) -> StoreParcels {
        let frontier = self.writer.evidence().frontier();
        let seal = |pieces: &Vec<u8>| parcel::seal(&self.key, &frontier, pieces);
        StoreParcels(plaintexts.iter().map(seal).collect())
    }
}

/// Deposits the transactions of this instance's flows.
pub struct Depositor {
    context: DepositContext,
    tasks: Tasks,
    failing_notaries: IntGauge,
    senders: Mutex<BTreeMap<X500Name, SenderHandle>>,
    /// Stored attachments that are deposited. If the deposit has expired, every backup has them.
    known_attachments: Mutex<BTreeSet<AttachmentId>>,
    progress: Mutex<BTreeMap<ContentId, Progress>>,
    piece_permits: Semaphore,
    /// Whether each detached deposit was stored, by the hash of its whole content.
    detached: Mutex<BTreeMap<SecureHash, oneshot::Receiver<bool>>>,
}

impl Depositor {
    /// Creates a depositor that spawns its senders in `tasks`.
    pub fn new(context: DepositContext, tasks: Tasks, failing_notaries: IntGauge) -> Self {
        Self {
            context,
            tasks,
            failing_notaries,
            senders: Mutex::default(),
            known_attachments: Mutex::default(),
            progress: Mutex::default(),
            piece_permits: Semaphore::new(MAX_CONCURRENT_PIECES),
            detached: Mutex::default(),
        }
    }

    /// Starts one of the node's own deposits in the background, if it is likely to succeed. Returns
    /// whether it has. [`Self::deposit`] waits for the result.
    pub(crate) fn detach(&self, notary: Option<&X500Name>, deposit: &Deposit) -> bool {
        let Some(sender) = self.sender(notary).filter(SenderHandle::is_likely_to_store) else {
            return false;
        };
        let attachments = deposit.transaction.wire().attachments();
        if !attachments.iter().all(|id| lock(&self.known_attachments).contains(id)) {
            return false;
        }
        let mut packer = Packer::default();
        packer.add_item(&Item::Transaction(deposit.clone()));
        let (report, result) = oneshot::channel();
        let shutdown = self.tasks.shutdown().clone();
        self.tasks.spawn("detached deposit", async move {
            let sent = shutdown.run(send(&sender, packer, Cause::Own)).await;
            let _ = report.send(matches!(sent, Some(Ok(()))));
        });
        let key = hash(deposit);
        let mut detached = lock(&self.detached);
        // A flow that fails never asks for its result. The keys are hashes, so this evicts at random.
        if detached.len() >= MAX_DETACHED {
            detached.pop_first();
        }
        detached.insert(key, result);
        true
    }

    /// Waits for `deposit` if it was detached, and returns whether that has stored it.
    async fn join_detached(&self, deposit: &Deposit) -> bool {
        let key = hash(deposit);
        let Some(result) = lock(&self.detached).remove(&key) else { return false };
        result.await == Ok(true)
    }

    /// Makes one attempt to deposit transactions with their attachments, which are either `held` by
    /// the flow or stored. Cancellation-safe, but the deposit may still be stored.
    pub(crate) async fn deposit(
        &self,
        notary: Option<&X500Name>,
        deposits: Vec<Deposit>,
        held: &[AttachmentHandle],
        cause: Cause<'_>,
    ) -> Result<(), DepositError> {
        let Some(sender) = self.sender(notary) else {
            return Ok(());
        };
        if deposits.is_empty() {
            return Box::pin(self.context.survey(&sender)).await;
        }
        if let [deposit] = &deposits[..]
            && self.join_detached(deposit).await
        {
            return Ok(());
        }
        let mut attachments = BTreeSet::<AttachmentId>::new();
        let mut packer = Packer::default();
        for deposit in deposits {
            attachments.extend(deposit.transaction.wire().attachments());
            packer.add_item(&Item::Transaction(deposit));
        }
        if attachments.is_empty() {
            return send(&sender, packer, cause).await;
        }
        Box::pin(self.deposit_with_attachments(&sender, packer, attachments, held, cause)).await
    }

    async fn deposit_with_attachments(
        &self,
        sender: &SenderHandle,
        transactions: Packer,
        attachments: BTreeSet<AttachmentId>,
        held: &[AttachmentHandle],
        cause: Cause<'_>,
    ) -> Result<(), DepositError> {
        let mut began_at = Instant::now();
        for id in attachments {
            if lock(&self.known_attachments).contains(&id) {
                continue;
            }
            let stored = self.context.store.attachment(&id).await.map_err(unavailable)?;
            let draft = held.iter().find(|it| it.id == id).copied();
            let Some(handle) = draft.or(stored.as_ref().map(|it| it.handle)) else { continue };
            began_at = began_at.min(self.deposit_attachment(sender, handle, cause).await?);
            if stored.is_some() {
                remember(&mut lock(&self.known_attachments), id);
            }
        }
        send(sender, transactions, cause).await?;
        if began_at.elapsed() > LONG_DEPOSIT {
            let noted = repair::note_missed_during(&self.context, began_at.elapsed());
            noted.await.map_err(unavailable)?;
        }
        Ok(())
    }

    /// Deposits the pieces that earlier attempts have not. Returns when the first piece was sent.
    async fn deposit_attachment(
        &self,
        sender: &SenderHandle,
        handle: AttachmentHandle,
        cause: Cause<'_>,
    ) -> Result<Instant, DepositError> {
        let is_large = handle.size > MAX_READABLE_ATTACHMENT_BYTES as u64;
        let _turn = match is_large {
            true => Some(sender.large_attachment.lock().await),
            false => None,
        };
        let earlier = lock(&self.progress).get(&handle.content).copied();
        let earlier = earlier.filter(|it| it.updated_at.elapsed() < RESUME_PERIOD);
        let began_at = earlier.map_or_else(Instant::now, |it| it.began_at);
        let done = earlier.map_or(0, |it| it.pieces);
        for (index, range) in pieces(handle.size).enumerate().skip(done) {
            if handle.size > PIECE_BYTES as u64 && index == done {
                // Obtain a new receipt.
                sender.send(Vec::new()).await?;
                let cost = attachment_cost(handle.size - range.start);
                sender.shares.check_fits(cause, cost, is_large).await?;
            }
            let _permit = self.piece_permits.acquire().await;
            let item = Item::read_piece(&self.context.store, handle, range).await;
            let mut packer = Packer::default();
            packer.add_item(&item.map_err(unavailable)?);
            send(sender, packer, cause).await?;
            let mut progress = lock(&self.progress);
            if progress.len() >= MAX_KNOWN_ATTACHMENTS {
                progress.clear();
            }
            let reached = Progress { pieces: index + 1, began_at, updated_at: Instant::now() };
            progress.insert(handle.content, reached);
        }
        Ok(began_at)
    }

    /// Sends an empty request, so that health reports an outage of the notary. Cancellation-safe.
    pub(crate) async fn probe(&self, notary: Option<&X500Name>) {
        if let Some(sender) = self.sender(notary) {
            let _ = sender.send(Vec::new()).await;
        }
    }

    /// Returns the sender for `preferred` if that is a notary, and otherwise for the first notary.
    fn sender(&self, preferred: Option<&X500Name>) -> Option<SenderHandle> {
        let network = Arc::clone(&self.context.network.borrow());
        let notaries = network.notaries();
        let listed = notaries.iter().find(|it| Some(&it.identity.name) == preferred);
        let notary = &listed.or(notaries.first())?.identity.name;
        let start = || {
            let gauge = self.failing_notaries.clone();
            sender::start(self.context.clone(), notary.clone(), gauge, &self.tasks)
        };
        Some(lock(&self.senders).entry(notary.clone()).or_insert_with(start).clone())
    }
}

fn hash(deposit: &Deposit) -> SecureHash {
    SecureHash::sha256(&borsh::to_vec(deposit).expect("writing to memory cannot fail"))
}

/// Queues a few parcels at a time, so that a large deposit does not delay those of other flows.
async fn send(sender: &SenderHandle, packer: Packer, cause: Cause<'_>) -> Result<(), DepositError> {
    let shares = &sender.shares;
    for group in packer.0.chunks(MAX_PARCELS - 1) {
        let pending = shares.begin(group);
        if let Cause::Peer(peer) = cause
            && shares.may_be_exhausted(peer)
        {
            // Obtain a new receipt, because parcels may have expired or the quota may be higher.
            sender.send(Vec::new()).await?;
            Box::pin(shares.admit(peer, group)).await?;
        }
        let sending = try_join_all(group.iter().cloned().map(|pieces| sender.send(pieces)));
        sending.await?;
        drop(pending);
        if let Cause::Peer(Some(peer)) = cause {
            shares.charge(peer, group).await;
        }
    }
    Ok(())
}

/// Adds to a bounded set of attachments, and returns whether `id` is new.
fn remember(known: &mut BTreeSet<AttachmentId>, id: AttachmentId) -> bool {
    if known.len() >= MAX_KNOWN_ATTACHMENTS {
        known.clear();
    }
    known.insert(id)
}

//! Receives a backchain in pages, in three phases that each run in rounds of bounded size.
//!
//! 1. [`Download::fetch`] stages the transactions newest first. Each is named by the offered
//!    transaction or by one that is already staged, so nothing unrelated is stored.
//! 2. [`Download::verify`] verifies them oldest first. The order of arrival is only roughly the
//!    reverse, so it runs a depth-first search whose stack is staged too.
//! 3. [`Download::record`] records them in that order. A final transaction therefore always has its
//!    whole backchain, even if the flow is killed in between.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::Party;
use quorate_ledger::{AttachmentId, SignedTransaction, TxId};

use super::possession::Possession;
use super::staging::{Key, Staging, corrupt, round};
use super::{
    ExchangeMessage, MAX_DEPENDENCY_BYTES, MAX_PAGE_BYTES, MAX_PAGE_TRANSACTIONS, PageRequest,
    WRONG_TYPE, attachments_of, dependencies_of, receive_message, send_message,
};
use crate::commit::{Deposit, StatesToRecord};
use crate::context::deposits::DepositBackoff;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::Inquirer;
use crate::journal::SignaturePolicy;
use crate::transfer::{TransferStatus, UnrecordedParents};

/// Minimum number of ancestors that a page request asks for beyond the transactions that it names.
const MIN_READ_AHEAD: usize = 8;

/// The number of long backchains that a node normally receives from one peer at once, and the
/// maximum for each writer. It limits the memory for verification. Also, a later transfer often
/// finds that an earlier one did its work.
const MAX_CONCURRENT_DOWNLOADS: u64 = 2;

/// Poll interval while waiting for earlier transfers from the same peer.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Transactions that a peer has sent, all of which are ancestors of the offered transaction.
pub(super) struct Page {
    requested: BTreeSet<TxId>,
    pub(super) transactions: Vec<SignedTransaction>,
    /// The requested IDs, and the parents of `transactions`.
    pub(super) named: BTreeSet<TxId>,
}

impl Page {
    /// Checks that each transaction was requested or is a parent of an earlier one.
    pub(super) fn new(
        session: &Session,
        requested: BTreeSet<TxId>,
        transactions: Vec<SignedTransaction>,
    ) -> Result<Self, FlowError> {
        let malformed = |reason| session.malformed("a part of the backchain", reason);
        if transactions.len() > MAX_PAGE_TRANSACTIONS {
            return Err(malformed("it contains too many transactions"));
        }
        let mut named = requested.clone();
        let mut delivered = BTreeSet::new();
        for transaction in &transactions {
            if !named.contains(&transaction.id()) || !delivered.insert(transaction.id()) {
                return Err(malformed("it contains a transaction that was not requested"));
            }
            named.extend(dependencies_of(transaction));
        }
        Ok(Self { requested, transactions, named })
    }

    /// Returns whether the whole backchain of `offered` is in this page, and is another party's
    /// issuance of the only state that `offered` spends.
    ///
    /// This node rarely has such an issuance already, so asking the store is not worth a round trip.
    /// Recording it twice costs only a second deposit.
    pub(super) fn is_single_foreign_issuance(
        &self,
        offered: &SignedTransaction,
        me: &Party,
    ) -> bool {
        let [parent] = &self.transactions[..] else { return false };
        self.named.len() == 1
            && parent.wire().outputs().len() == 1
            && !offered.wire().inputs().is_empty()
            && !parent.wire().outputs()[0].has_host(&me.owning_key)
            && !parent.is_signed_by_host(&me.owning_key)
            && !offered.is_signed_by_host(&me.owning_key)
    }

    /// Keeps the transactions that can be reached from the requested ones through `missing` ones.
    /// Returns the other IDs that can be reached in that way.
    pub(super) fn keep_needed(&mut self, missing: &BTreeSet<TxId>) -> Boundary {
        let by_id = self.transactions.iter().map(|it| (it.id(), it));
        let carried: BTreeMap<TxId, &SignedTransaction> = by_id.collect();
        let mut stack = Vec::from_iter(self.requested.iter().copied());
        let mut reached = BTreeSet::new();
        let mut boundary = Boundary::default();
        while let Some(id) = stack.pop() {
            if !reached.insert(id) {
                continue;
            }
            match (carried.get(&id), missing.contains(&id)) {
                (Some(transaction), true) => stack.extend(dependencies_of(transaction)),
                (Some(_), false) => boundary.shown.push(id),
                (None, true) => boundary.missing.push(id),
                (None, false) => boundary.present.push(id),
            }
        }
        self.transactions.retain(|it| missing.contains(&it.id()) && reached.contains(&it.id()));
        boundary
    }
}

/// The transactions at which the needed part of a page ends.
#[derive(Default)]
pub(super) struct Boundary {
    /// Neither this node nor the page has these.
    pub(super) missing: Vec<TxId>,
    /// Only this node has these.
    pub(super) present: Vec<TxId>,
    /// Both have these.
    shown: Vec<TxId>,
}

/// The value of a [`Key::Summary`].
#[derive(Clone, Copy, BorshSerialize, BorshDeserialize)]
struct Summary {
    bytes: u64,
    is_verified: bool,
}

/// The progress of the receiver. Each round stores it in the journal.
#[derive(Default, BorshSerialize, BorshDeserialize)]
struct State {
    /// The number of chunks of [`Key::Wanted`]. The top chunk is the outstanding request.
    wanted: u32,
    /// The number of chunks of [`Key::Unverified`].
    unverified: u32,
    /// The number of chunks of [`Key::Verified`], and how many of them are recorded.
    verified: u32,
    recorded: u32,
    /// The number and size of the transactions in all pages so far.
    transactions: u64,
    bytes: u64,
    /// The number of transactions in the last page that this node lacked.
    last_page_needed: u32,
    /// The attachments that the last page references.
    attachments: Vec<AttachmentId>,
    /// Whether the transfer is one of the [`MAX_CONCURRENT_DOWNLOADS`].
    is_admitted: bool,
    /// The size of the transactions that this node lacked.
    needed_bytes: u64,
}

/// The receiving side of a paged transfer.
pub(super) struct Download {
    ctx: Context,
    session: Session,
    offered: SignedTransaction,
    staging: Staging,
    state: State,
    possession: Possession,
}

// Fetching.
impl Download {
    pub(super) fn new(
        ctx: &Context,
        session: &Session,
        offered: &SignedTransaction,
        possession: Possession,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            session: session.clone(),
            offered: offered.clone(),
            staging: Staging::new(ctx, session, TransferStatus::Receiving),
            state: State::default(),
            possession,
        }
    }

    /// Stages the `ancestors` from the offer, and then `wanted` with all missing ancestors.
    /// Returns the size of the transactions and attachments that this node lacked.
    pub(super) async fn fetch(
        &mut self,
        ancestors: Vec<SignedTransaction>,
        wanted: Vec<TxId>,
    ) -> Result<u64, FlowError> {
        round!(self, self.stage(&ancestors, &wanted));
        loop {
            let attachments = mem::take(&mut self.state.attachments).into_iter().collect();
            self.possession.obtain_attachments(attachments).await?;
            while self.staging.is_in_store() && !self.state.is_admitted {
                round!(self, self.check_admission());
                if !self.state.is_admitted {
                    self.ctx.sleep(ADMISSION_POLL_INTERVAL).await?;
                }
            }
            if self.state.wanted > 0 {
                round!(self, self.request_page());
            }
            if self.state.wanted == 0 {
                return Ok(self.state.needed_bytes + self.possession.attachment_bytes());
            }
            round!(self, self.receive_page());
        }
    }

    /// Admits the transfer if fewer than [`MAX_CONCURRENT_DOWNLOADS`] are ahead of it.
    async fn check_admission(&mut self) -> Result<(), FlowError> {
        self.state.is_admitted = self.staging.usage().await?.ahead < MAX_CONCURRENT_DOWNLOADS;
        self.ctx.progress(match self.state.is_admitted {
            true => "Receiving a long backchain.",
            false => "Waiting for other backchain transfers from the same party.",
        });
        Ok(())
    }

    /// Requests the top chunk of the wanted IDs, after dropping those that have arrived meanwhile.
    /// Sends nothing if none is left.
    async fn request_page(&mut self) -> Result<(), FlowError> {
        let mut wanted = BTreeSet::new();
        while wanted.len() < MAX_PAGE_TRANSACTIONS && self.state.wanted > 0 {
            let mut chunk = self.staging.pop(Key::Wanted, &mut self.state.wanted).await?;
            let missing = self.missing(chunk.clone()).await?;
            chunk.retain(|id| !missing.contains(id));
            wanted.extend(missing);
            wanted.extend(self.unshown(chunk).await?);
        }
        let wanted = Vec::from_iter(wanted);
        self.staging.push(Key::Wanted, &mut self.state.wanted, &wanted);
        let Some(ids) = wanted.rchunks(MAX_PAGE_TRANSACTIONS).next() else {
            return Ok(());
        };
        // The sender cannot know which ancestors this node already has. Pages grow only while this
        // node needs their content, so the waste stays in proportion to the needed transactions.
        let read_ahead = MIN_READ_AHEAD.max(2 * self.state.last_page_needed as usize);
        let limits = self.ctx.backchain_limits();
        let request = PageRequest {
            ids: ids.iter().copied().collect(),
            length: MAX_PAGE_TRANSACTIONS.min(ids.len() + read_ahead) as u32,
            max_transactions: limits.max_transactions,
            max_bytes: limits.max_bytes,
        };
        send_message(&self.session, &ExchangeMessage::RequestPage(request)).await
    }

    async fn receive_page(&mut self) -> Result<(), FlowError> {
        let session = self.possession.session();
        let ExchangeMessage::Deliver(delivery) = receive_message(&session).await? else {
            return Err(self.session.malformed("a backchain response", WRONG_TYPE));
        };
        let requested = self.staging.pop(Key::Wanted, &mut self.state.wanted).await?;
        if let (true, Some(id)) = (delivery.is_empty(), requested.first()) {
            let reason = format!("the peer does not have transaction {id}");
            return Err(self.session.malformed("a backchain response", reason));
        }
        let mut page = Page::new(&self.session, requested.into_iter().collect(), delivery)?;
        self.charge(&page.transactions)?;
        let missing = self.missing(page.named.iter().copied().collect()).await?;
        let boundary = page.keep_needed(&missing);
        for id in boundary.shown {
            self.staging.put(Key::Shown(id), &());
        }
        let wanted = [boundary.missing, self.unshown(boundary.present).await?].concat();
        self.stage(&page.transactions, &wanted).await
    }

    /// Counts a page against the limits on the whole transfer.
    fn charge(&mut self, transactions: &[SignedTransaction]) -> Result<(), FlowError> {
        let sizes = transactions.iter().map(SignedTransaction::encoded_len);
        self.state.bytes += sizes.sum::<usize>() as u64;
        self.state.transactions += transactions.len() as u64;
        let limits = self.ctx.backchain_limits();
        let max_transactions = limits.max_transactions;
        let max_bytes = limits.max_bytes;
        if self.state.transactions <= max_transactions && self.state.bytes <= max_bytes {
            return Ok(());
        }
        Err(FlowError::failed(format!(
            "the backchain of transaction {} exceeds the transfer limit of {max_transactions} \
             transactions or {max_bytes} bytes; ask the issuer to redeem and reissue the states, \
             which starts a new backchain",
            self.offered.id()
        )))
    }

    /// Stages `transactions` for verification, and `wanted` for later requests.
    async fn stage(
        &mut self,
        transactions: &[SignedTransaction],
        wanted: &[TxId],
    ) -> Result<(), FlowError> {
        for transaction in transactions {
            let id = transaction.id();
            let bytes = transaction.encoded_len() as u64;
            let is_verified = false;
            self.state.needed_bytes += bytes;
            self.staging.put(Key::Transaction(id), transaction);
            self.staging.put(Key::Summary(id), &Summary { bytes, is_verified });
        }
        let ids: Vec<TxId> = transactions.iter().map(SignedTransaction::id).collect();
        self.staging.push(Key::Unverified, &mut self.state.unverified, &ids);
        // The order of the requests must not reveal which of the transactions are stored.
        let mut wanted = wanted.to_vec();
        wanted.sort();
        self.staging.push(Key::Wanted, &mut self.state.wanted, &wanted);
        self.state.last_page_needed = ids.len() as u32;
        let attachments: BTreeSet<_> = transactions.iter().flat_map(attachments_of).collect();
        self.state.attachments = attachments.into_iter().collect();
        Ok(())
    }

    /// Returns those of `ids` that are neither staged nor stored as final, or are hidden from the sender.
    async fn missing(&self, mut ids: Vec<TxId>) -> Result<BTreeSet<TxId>, FlowError> {
        let staged = self.summaries(ids.clone()).await?;
        ids.retain(|id| !staged.contains_key(id));
        if !ids.is_empty() {
            ids = self
                .ctx
                .missing_for(Inquirer::Peer(self.session.counterparty().clone()), ids)
                .await?;
        }
        Ok(ids.into_iter().collect())
    }

    /// Returns those of `ids` that the sender has yet to show. Each must be staged or stored.
    async fn unshown(&self, mut ids: Vec<TxId>) -> Result<Vec<TxId>, FlowError> {
        let staged = self.summaries(ids.clone()).await?;
        ids.retain(|id| !staged.contains_key(id));
        let shown: BTreeMap<TxId, ()> = self.staging.get(Key::Shown, ids.clone()).await?;
        ids.retain(|id| !shown.contains_key(id));
        self.possession.unshown(ids).await
    }

    async fn summaries(&self, ids: Vec<TxId>) -> Result<BTreeMap<TxId, Summary>, FlowError> {
        self.staging.get(Key::Summary, ids).await
    }

    async fn transactions(&self, ids: Vec<TxId>) -> Result<Vec<SignedTransaction>, FlowError> {
        self.staging.get_all(Key::Transaction, ids).await
    }
}

/// The part of the staged transactions that one round of verification has read.
#[derive(Default)]
struct Subgraph {
    /// The summaries of the staged transactions on the stack, and of the parents of `loaded`.
    summaries: BTreeMap<TxId, Summary>,
    loaded: BTreeMap<TxId, SignedTransaction>,
    loaded_bytes: u64,
}

impl Subgraph {
    fn is_unverified(&self, id: &TxId) -> bool {
        self.summaries.get(id).is_some_and(|it| !it.is_verified)
    }

    fn bytes_of(&self, id: &TxId) -> u64 {
        self.summaries.get(id).map_or(0, |summary| summary.bytes)
    }

    /// Returns the IDs of up to a page of transactions at the top of `stack` that are to be loaded.
    /// There are none once a round has loaded two pages: one to verify, and one to search.
    fn next_to_load(&self, stack: &[TxId]) -> BTreeSet<TxId> {
        let max_bytes = MAX_PAGE_BYTES as u64;
        let room = (2 * MAX_PAGE_TRANSACTIONS).saturating_sub(self.loaded.len());
        let mut ids = BTreeSet::new();
        let mut bytes = 0;
        for id in stack.iter().rev().filter(|id| self.is_unverified(id)) {
            let is_full = ids.len() >= room.min(MAX_PAGE_TRANSACTIONS)
                || bytes >= max_bytes
                || self.loaded_bytes + bytes >= 2 * max_bytes;
            if is_full || self.loaded.contains_key(id) {
                break;
            }
            bytes += self.bytes_of(id);
            ids.insert(*id);
        }
        ids
    }
}

// Verifying and recording.
impl Download {
    /// Verifies the staged transactions, and then the offered one according to `policy`.
    pub(super) async fn verify(&mut self, policy: SignaturePolicy) -> Result<(), FlowError> {
        while self.state.unverified > 0 {
            round!(self, self.verify_next());
        }
        round!(self, self.verify_with_parents(&self.offered, Vec::new(), policy));
        Ok(())
    }

    /// Continues the depth-first search, and verifies the transactions that it completes.
    async fn verify_next(&mut self) -> Result<(), FlowError> {
        let mut stack = Vec::new();
        while stack.len() < MAX_PAGE_TRANSACTIONS && self.state.unverified > 0 {
            let height = &mut self.state.unverified;
            let chunk = self.staging.pop(Key::Unverified, height).await?;
            stack = [chunk, stack].concat();
        }
        let mut ready = self.search(&mut stack).await?;
        self.staging.push(Key::Unverified, &mut self.state.unverified, &stack);
        let ids: Vec<TxId> = ready.iter().map(SignedTransaction::id).collect();
        for transaction in &ready {
            let bytes = transaction.encoded_len() as u64;
            let is_verified = true;
            let key = Key::Summary(transaction.id());
            self.staging.put(key, &Summary { bytes, is_verified });
        }
        let Some(last) = ready.pop() else {
            return Ok(());
        };
        self.staging.put(Key::Verified(self.state.verified), &ids);
        self.state.verified += 1;
        // If this fails, the round's writes are discarded.
        self.verify_with_parents(&last, ready, SignaturePolicy::All).await
    }

    /// Pops transactions off `stack` in topological order, and pushes the unverified parents of
    /// those that must wait. Stops at the limits of a round, but makes at least one such step.
    async fn search(&self, stack: &mut Vec<TxId>) -> Result<Vec<SignedTransaction>, FlowError> {
        let mut graph =
            Subgraph { summaries: self.summaries(stack.clone()).await?, ..Subgraph::default() };
        let mut ready = Vec::new();
        // The transactions in `ready` and their parents, and the size of the parents alone.
        let mut needed = BTreeSet::new();
        let mut parent_bytes = 0;
        while let Some(id) = stack.last().copied() {
            if !graph.is_unverified(&id) {
                stack.pop();
                continue;
            }
            if !graph.loaded.contains_key(&id) {
                let ids = graph.next_to_load(stack);
                self.load(&mut graph, ids).await?;
            }
            let Some(transaction) = graph.loaded.get(&id).cloned() else {
                break;
            };
            let parents = dependencies_of(&transaction);
            let height = stack.len();
            stack.extend(parents.iter().filter(|id| graph.is_unverified(id)));
            if stack.len() > height {
                continue;
            }
            let new_parents = parents.iter().filter(|id| needed.insert(**id));
            parent_bytes += new_parents.map(|id| graph.bytes_of(id)).sum::<u64>();
            needed.insert(id);
            if let Some(summary) = graph.summaries.get_mut(&id) {
                summary.is_verified = true;
            }
            stack.pop();
            ready.push(transaction);
            if parent_bytes > MAX_PAGE_BYTES as u64 {
                break;
            }
        }
        Ok(ready)
    }

    async fn load(&self, graph: &mut Subgraph, ids: BTreeSet<TxId>) -> Result<(), FlowError> {
        let mut parents = BTreeSet::new();
        for transaction in self.transactions(ids.into_iter().collect()).await? {
            parents.extend(dependencies_of(&transaction));
            graph.loaded_bytes += transaction.encoded_len() as u64;
            graph.loaded.insert(transaction.id(), transaction);
        }
        parents.retain(|id| !graph.summaries.contains_key(id));
        let summaries = self.summaries(parents.into_iter().collect()).await?;
        graph.summaries.extend(summaries);
        Ok(())
    }

    /// Verifies `dependencies` and then `transaction`. Their other parents must be stored as final,
    /// or staged and verified.
    async fn verify_with_parents(
        &self,
        transaction: &SignedTransaction,
        dependencies: Vec<SignedTransaction>,
        policy: SignaturePolicy,
    ) -> Result<(), FlowError> {
        let mut parents = dependencies_of(transaction);
        parents.extend(dependencies.iter().flat_map(dependencies_of));
        for dependency in &dependencies {
            parents.remove(&dependency.id());
        }
        let staged = self.summaries(parents.into_iter().collect()).await?;
        if staged.values().any(|summary| !summary.is_verified) {
            return Err(corrupt("a parent is not verified"));
        }
        let verified = self.load_parents(transaction.id(), staged).await?;
        self.ctx
            .verify_with_staged(Some(&self.session), verified, transaction, dependencies, policy)
            .await
    }

    /// Loads the `staged` parents of transaction `tx`, unless they are too large together.
    async fn load_parents(
        &self,
        tx: TxId,
        staged: BTreeMap<TxId, Summary>,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        let bytes: u64 = staged.values().map(|summary| summary.bytes).sum();
        if bytes > MAX_DEPENDENCY_BYTES as u64
            && let Some((&parent, _)) = staged.iter().max_by_key(|(_, summary)| summary.bytes)
        {
            return Err(FlowError::BackchainTooLarge { tx, parent });
        }
        self.transactions(staged.into_keys().collect()).await
    }

    /// Returns the staged parents of the offered transaction, verified or not. Call it in a round.
    pub(super) async fn parents(&self) -> Result<Vec<SignedTransaction>, FlowError> {
        let staged = self.summaries(dependencies_of(&self.offered).into_iter().collect()).await?;
        self.load_parents(self.offered.id(), staged).await
    }

    /// Like [`Staging::locate`], for the parents of the offered transaction.
    pub(super) async fn locate_parents(&self) -> Result<UnrecordedParents, FlowError> {
        self.staging.locate(dependencies_of(&self.offered).into_iter().collect()).await
    }

    /// Records the verified transactions.
    pub(super) async fn record(&mut self) -> Result<(), FlowError> {
        let mut backoff = DepositBackoff::default();
        while self.state.recorded < self.state.verified {
            let before = self.state.recorded;
            round!(self, self.record_next());
            // A round must not commit halfway, so it cannot wait for the notary itself.
            if self.state.recorded == before {
                backoff.pause(&self.ctx).await?;
            }
        }
        Ok(())
    }

    async fn record_next(&mut self) -> Result<(), FlowError> {
        let ids = self.staging.chunk(Key::Verified, self.state.recorded).await?;
        let transactions = self.transactions(ids).await?;
        let deposits =
            transactions.iter().map(|it| Deposit::new(it, StatesToRecord::None)).collect();
        if !self.ctx.try_deposit(Some(&self.session), &self.offered, deposits).await? {
            return Ok(());
        }
        self.state.recorded += 1;
        if self.state.recorded == self.state.verified {
            self.staging.finish();
        }
        self.session.record_hidden_backchain(transactions.iter().map(SignedTransaction::id));
        self.ctx.record_in_round(transactions).await
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;
    use quorate_ledger::canonical::encode;

    use super::*;

    /// A suspended transfer must resume after an upgrade.
    #[test]
    fn stored_format_is_stable() {
        let state = State {
            wanted: 1,
            unverified: 2,
            verified: 3,
            recorded: 4,
            transactions: 5,
            bytes: 6,
            last_page_needed: 7,
            attachments: Vec::new(),
            is_admitted: true,
            needed_bytes: 8,
        };
        let fields = ([1_u32, 2, 3, 4], [5_u64, 6], [7_u32, 0], 1_u8, 8_u64);
        assert_eq!(encode(&state), encode(&fields));
        let bytes = 8;
        let is_verified = true;
        let summary = Summary { bytes, is_verified };
        assert_eq!(encode(&summary), encode(&(8_u64, 1_u8)));
        let id = TxId::new(SecureHash::ZERO);
        let keys = [
            Key::Transaction(id),
            Key::Summary(id),
            Key::Wanted(0),
            Key::Unverified(0),
            Key::Verified(0),
            Key::Ancestor(id),
            Key::Attachment(AttachmentId::of(b"file")),
            Key::Shown(id),
        ];
        assert_eq!(keys.map(|key| encode(&key)[0]), [0, 1, 2, 3, 4, 5, 6, 7]);
    }
}

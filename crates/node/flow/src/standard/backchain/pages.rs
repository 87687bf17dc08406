//! Serves the pages of a backchain.
//!
//! The receiver may request only the *boundary* of what it has been sent: the parents that a page
//! names but does not contain. It therefore gets only ancestors of the offered transaction.
//! The sender keeps no list of the transactions inside pages, so a later page may repeat some.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::{AttachmentId, SignedTransaction, TxId};

use super::staging::{Key, Staging, round};
use super::{
    ExchangeMessage, MAX_PAGE_BYTES, MAX_PAGE_TRANSACTIONS, Origins, PageRequest, dependencies_of,
    receive_message, send_message,
};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::transfer::{AncestorQuery, TransferStatus};

/// An upper bound on the bytes that the encoding of a page adds to its transactions.
const PAGE_OVERHEAD_BYTES: usize = 8 + 4 * MAX_PAGE_TRANSACTIONS;

/// The progress of the sender. Each round stores it in the journal.
#[derive(Default, BorshSerialize, BorshDeserialize)]
struct State {
    /// The number and size of the transactions in all pages so far.
    transactions: u64,
    bytes: u64,
    /// The parent with the largest share of the limits, and its lead over the others. This is the
    /// Boyer-Moore majority vote, so it is exact if one parent has more than half.
    largest: Option<(TxId, u64)>,
    /// The result of the last round, if it received a message that is not a page request.
    other_message: Option<ExchangeMessage>,
    /// The result of the last round, if it found an attachment.
    attachment_parent: Option<TxId>,
}

/// The sending side of a paged transfer.
pub(super) struct PageServer {
    ctx: Context,
    session: Session,
    offered: TxId,
    staging: Staging,
    state: State,
}

impl PageServer {
    pub(super) fn new(ctx: &Context, session: &Session, offered: TxId) -> Self {
        Self {
            ctx: ctx.clone(),
            session: session.clone(),
            offered,
            staging: Staging::new(ctx, session, TransferStatus::Sending),
            state: State::default(),
        }
    }

    /// Serves `request` and the page requests that follow it, and returns the first other message.
    /// `offer` has the transactions that the offer itself lets the peer request.
    pub(super) async fn serve(
        &mut self,
        request: PageRequest,
        offer: &Origins,
    ) -> Result<ExchangeMessage, FlowError> {
        round!(self, self.send_page(request, offer));
        loop {
            round!(self, self.receive_request(offer));
            if let Some(message) = self.state.other_message.take() {
                return Ok(message);
            }
        }
    }

    /// Returns the parent of the offered transaction through which a page has reached an
    /// attachment, or `None` if no page references the attachment.
    pub(super) async fn parent_of_attachment(
        &mut self,
        id: AttachmentId,
    ) -> Result<Option<TxId>, FlowError> {
        round!(self, self.find_attachment(id));
        Ok(self.state.attachment_parent.take())
    }

    async fn find_attachment(&mut self, id: AttachmentId) -> Result<(), FlowError> {
        let found: BTreeMap<_, TxId> = self.staging.get(Key::Attachment, vec![id]).await?;
        self.state.attachment_parent = found.get(&id).copied();
        Ok(())
    }

    async fn receive_request(&mut self, offer: &Origins) -> Result<(), FlowError> {
        match receive_message(&self.session).await? {
            ExchangeMessage::RequestPage(request) => self.send_page(request, offer).await?,
            other => self.state.other_message = Some(other),
        }
        Ok(())
    }

    async fn send_page(&mut self, request: PageRequest, offer: &Origins) -> Result<(), FlowError> {
        let mut origins = self.authorise(&request, offer).await?;
        let max_payload = self.ctx.max_payload().saturating_sub(PAGE_OVERHEAD_BYTES);
        let query = AncestorQuery {
            ids: request.ids.iter().copied().collect(),
            max_transactions: (request.length as usize).clamp(1, MAX_PAGE_TRANSACTIONS),
            max_bytes: MAX_PAGE_BYTES.min(max_payload),
            offered_to: None,
            recorded: Vec::new(),
        };
        let page = self.ctx.ancestors(query).await?;
        for transaction in &page {
            let id = transaction.id();
            let Some(&origin) = origins.get(&id) else {
                let reason =
                    format!("the node returned transaction {id}, which is not an ancestor");
                return Err(FlowError::NeedsOperator(reason));
            };
            self.charge(origin, transaction, &request)?;
            for parent in dependencies_of(transaction) {
                origins.entry(parent).or_insert(origin);
            }
            for attachment in transaction.wire().attachments() {
                self.staging.put(Key::Attachment(*attachment), &origin);
            }
        }
        // What remains in `origins` after this loop is the boundary of the page.
        for id in page.iter().map(SignedTransaction::id) {
            origins.remove(&id);
            if request.ids.contains(&id) {
                self.staging.put(Key::Ancestor(id), &None::<TxId>);
            }
        }
        let boundary = origins.keys().copied().collect();
        let known: BTreeMap<_, Option<TxId>> = self.staging.get(Key::Ancestor, boundary).await?;
        for (id, origin) in origins {
            if !known.contains_key(&id) {
                self.staging.put(Key::Ancestor(id), &Some(origin));
            }
        }
        send_message(&self.session, &ExchangeMessage::Deliver(page)).await
    }

    /// Checks that the peer may request each of the IDs, and returns their origins.
    async fn authorise(
        &self,
        request: &PageRequest,
        offer: &Origins,
    ) -> Result<Origins, FlowError> {
        let malformed = |reason: String| self.session.malformed("a backchain request", reason);
        if !(1..=MAX_PAGE_TRANSACTIONS).contains(&request.ids.len()) {
            let count = request.ids.len();
            return Err(malformed(format!("it contains {count} transaction ids")));
        }
        let ids = request.ids.iter().copied().collect();
        let known: BTreeMap<_, Option<TxId>> = self.staging.get(Key::Ancestor, ids).await?;
        let origin_of = |id: &TxId| match (known.get(id), offer.get(id)) {
            (Some(None), _) => Err(malformed(format!("transaction {id} was already delivered"))),
            (Some(Some(origin)), _) | (None, Some(origin)) => Ok((*id, *origin)),
            (None, None) => Err(malformed(format!(
                "transaction {id} is not in the backchain of the offered transaction"
            ))),
        };
        request.ids.iter().map(origin_of).collect()
    }

    /// Counts a transaction against the limits of both sides.
    fn charge(
        &mut self,
        origin: TxId,
        transaction: &SignedTransaction,
        request: &PageRequest,
    ) -> Result<(), FlowError> {
        let limits = self.ctx.backchain_limits();
        let max_transactions = limits.max_transactions.min(request.max_transactions);
        let max_bytes = limits.max_bytes.min(request.max_bytes);
        let state = &mut self.state;
        let bytes = transaction.encoded_len() as u64;
        state.transactions += 1;
        state.bytes += bytes;
        // A small transaction still uses its part of the limit on the number of transactions.
        let share = bytes.max(max_bytes / max_transactions.max(1));
        let (parent, lead) = match state.largest.unwrap_or((origin, 0)) {
            (parent, lead) if parent == origin => (parent, lead.saturating_add(share)),
            (parent, lead) if lead >= share => (parent, lead - share),
            (_, lead) => (origin, share - lead),
        };
        state.largest = Some((parent, lead));
        if state.transactions > max_transactions || state.bytes > max_bytes {
            let tx = self.offered;
            return Err(FlowError::BackchainTooLarge { tx, parent });
        }
        Ok(())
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
        let id = TxId::new(SecureHash::ZERO);
        let state = State {
            transactions: 1,
            bytes: 2,
            largest: Some((id, 3)),
            other_message: Some(ExchangeMessage::Accepted),
            attachment_parent: None,
        };
        let fields = ([1_u64, 2], 1_u8, [0_u8; 32], 3_u64, [1_u8, 5, 0]);
        assert_eq!(encode(&state), encode(&fields));
    }
}

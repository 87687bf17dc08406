//! The sender's side of the exchange: the offer, and the responses to the receiver's requests.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::{AttachmentId, SignedTransaction, TxId};

use super::pages::PageServer;
use super::pieces::PieceServer;
use super::{
    ExchangeMessage, Origins, WRONG_TYPE, attachments_of, dependencies_of, receive_message,
    send_message,
};
use crate::commit::{Direction, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::transfer::AncestorQuery;

/// Maximum number of ancestors in an offer, and their maximum size in bytes. The receiver may
/// already have them, so they must cost less than the round trip that they save.
const MAX_OFFERED_ANCESTORS: usize = 16;
const MAX_OFFERED_BYTES: usize = 16 * 1024;

/// Sends a transaction to the peer and serves its backchain until the peer has verified and
/// accepted it.
pub async fn send_transaction(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    if ctx.has_signed(transaction) && !transaction.missing_signers().is_empty() {
        ctx.deposit_and_keep(transaction).await?;
    }
    let backchain = offer(ctx, session, transaction).await?;
    backchain.serve_and_record(ctx, session, StatesToRecord::None).await
}

/// Sends a transaction without waiting for the peer's backchain requests. The caller must serve the
/// result next.
pub(in crate::standard) async fn offer(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<ServedBackchain, FlowError> {
    let mut served = ServedBackchain::new(transaction);
    let mut ancestors = Vec::new();
    if !served.transactions.is_empty() {
        let query = AncestorQuery {
            ids: served.transactions.keys().copied().collect(),
            max_transactions: MAX_OFFERED_ANCESTORS,
            max_bytes: MAX_OFFERED_BYTES,
            offered_to: Some(session.counterparty().clone()),
            recorded: Vec::new(),
        };
        ancestors = ctx.ancestors(query).await?;
    }
    if !ancestors.is_empty() {
        for ancestor in &ancestors {
            served.add_ancestor(ancestor);
        }
        let message = ExchangeMessage::Offer(transaction.clone(), ancestors);
        match send_message(session, &message).await {
            // The transaction may still fit into a message without its ancestors.
            Err(FlowError::TooLarge { .. }) => {}
            sent => return sent.map(|()| served),
        }
    }
    send_message(session, &ExchangeMessage::Offer(transaction.clone(), Vec::new())).await?;
    Ok(served)
}

/// The part of an offered transaction's backchain that the peer may request. Pages are left to
/// [`PageServer`], and the content of attachments to [`PieceServer`].
///
/// The sender applies the receiver's limits too, because only the sender's flow can choose other
/// inputs, and needs to know which input is to blame.
pub(in crate::standard) struct ServedBackchain {
    offered: TxId,
    /// The transactions that the peer may request.
    transactions: Origins,
    /// The attachments that the peer may request, each with its origin.
    attachments: BTreeMap<AttachmentId, TxId>,
    /// Each request adds to the journal, so each attachment is served only once.
    served_attachments: BTreeSet<AttachmentId>,
}

impl ServedBackchain {
    pub(in crate::standard) fn new(transaction: &SignedTransaction) -> Self {
        let offered = transaction.id();
        let parents = dependencies_of(transaction).into_iter();
        let attachments = attachments_of(transaction).into_iter();
        Self {
            offered,
            transactions: parents.map(|parent| (parent, parent)).collect(),
            attachments: attachments.map(|id| (id, offered)).collect(),
            served_attachments: BTreeSet::new(),
        }
    }

    /// Allows the peer to request what an ancestor in the offer refers to.
    fn add_ancestor(&mut self, transaction: &SignedTransaction) {
        let id = transaction.id();
        let parent = self.transactions.get(&id).copied().unwrap_or(id);
        for dependency in dependencies_of(transaction) {
            self.transactions.entry(dependency).or_insert(parent);
        }
        for attachment in attachments_of(transaction) {
            self.attachments.entry(attachment).or_insert(parent);
        }
    }

    /// Checks that the peer may request an attachment or its proof, and returns its origin.
    async fn claim_attachment(
        &mut self,
        session: &Session,
        pages: &mut Option<Box<PageServer>>,
        id: AttachmentId,
    ) -> Result<TxId, FlowError> {
        let malformed = |reason| session.malformed("an attachment request", reason);
        let mut parent = self.attachments.get(&id).copied();
        if let (None, Some(pages)) = (parent, pages) {
            parent = Box::pin(pages.parent_of_attachment(id)).await?;
        }
        let reason = "the attachment is not referenced by the offered transaction or its backchain";
        let parent = parent.ok_or_else(|| malformed(reason))?;
        if !self.served_attachments.insert(id) {
            return Err(malformed("the attachment was already delivered"));
        }
        Ok(parent)
    }

    /// Like [`Self::serve`], and writes a distribution record if the peer accepts. `visibility` is
    /// what the peer keeps in its vault, unless it is an observer.
    pub(in crate::standard) async fn serve_and_record(
        self,
        ctx: &Context,
        session: &Session,
        visibility: StatesToRecord,
    ) -> Result<(), FlowError> {
        let offered = self.offered;
        let stated = self.serve(ctx, session).await?;
        session.record_distribution(offered, Direction::Sent, stated.unwrap_or(visibility));
        Ok(())
    }

    /// Serves the backchain and attachments until the peer accepts the transaction. Returns the
    /// visibility that the peer states when it does, if any.
    pub(in crate::standard) async fn serve(
        mut self,
        ctx: &Context,
        session: &Session,
    ) -> Result<Option<StatesToRecord>, FlowError> {
        let mut pages: Option<Box<PageServer>> = None;
        let mut pieces = PieceServer::new(self.offered);
        loop {
            let mut message = receive_message(session).await?;
            if let ExchangeMessage::RequestPage(request) = message {
                let new = || Box::new(PageServer::new(ctx, session, self.offered));
                let pages = pages.get_or_insert_with(new);
                message = Box::pin(pages.serve(request, &self.transactions)).await?;
            }
            match message {
                ExchangeMessage::Accepted => return Ok(None),
                ExchangeMessage::AcceptedAsObserver => return Ok(Some(StatesToRecord::AllVisible)),
                ExchangeMessage::RequestPiece(request) => {
                    let origin = self.claim_attachment(session, &mut pages, request.id).await?;
                    Box::pin(pieces.serve(ctx, session, request, origin)).await?;
                }
                ExchangeMessage::RequestAttachmentProof(id) => {
                    self.claim_attachment(session, &mut pages, id).await?;
                    let proof = Box::pin(ctx.find_attachment(id)).await?.proof.as_bytes().to_vec();
                    send_message(session, &ExchangeMessage::DeliverAttachmentProof(proof)).await?;
                }
                _ => return Err(session.malformed("a backchain request", WRONG_TYPE)),
            }
        }
    }
}

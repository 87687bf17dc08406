//! Makes a sender show that it has the stored data that its transactions name (decision 0062).
//!
//! A member could otherwise name a state of which it knows only the reference. The contracts'
//! verdict would reveal the state, and so would the backchain of an accepted transaction.

use std::collections::BTreeSet;

use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::{Attachment, AttachmentId, SignedTransaction, TxId};

use super::{
    ExchangeMessage, MAX_DEPENDENCY_BYTES, WRONG_TYPE, dependencies_of, receive_message,
    send_message,
};
use crate::context::{Context, Session};
use crate::error::FlowError;

/// What the receiver knows about the sender before a transfer starts.
#[derive(Clone)]
pub(in crate::standard) enum Sender {
    /// Any member. It has already shown that it has these transactions.
    Member(BTreeSet<TxId>),
    /// A worker of this node's notary, which has already checked the submitter.
    Worker,
}

/// Returns true if `key` or one of its accounts owns an output of the transaction or is its submitter, which entitles it to
/// the transaction. A signature would not do, because notaries and oracles sign tear-offs.
pub fn is_entitled(transaction: &SignedTransaction, key: &PublicKey) -> bool {
    let wire = transaction.wire();
    wire.submitter() == Some(key) || wire.outputs().iter().any(|it| it.has_host(key))
}

/// Tracks what the sender of one transfer has shown: by sending it, or by a proof.
pub(super) struct Possession {
    ctx: Context,
    session: Session,
    sender: Sender,
    offered: SignedTransaction,
    /// The attachments that the sender has delivered or proved.
    attachments: BTreeSet<AttachmentId>,
    /// The size of the delivered attachments, in bytes.
    attachment_bytes: usize,
}

impl Possession {
    pub(super) fn new(
        ctx: &Context,
        session: &Session,
        sender: Sender,
        offered: &SignedTransaction,
    ) -> Self {
        Self {
            ctx: ctx.clone(),
            session: session.clone(),
            sender,
            offered: offered.clone(),
            attachments: BTreeSet::new(),
            attachment_bytes: 0,
        }
    }

    pub(super) fn attachment_bytes(&self) -> u64 {
        self.attachment_bytes as u64
    }

    /// Returns those of the `stored` transactions that the sender must deliver all the same.
    pub(super) async fn unshown(&self, mut stored: Vec<TxId>) -> Result<Vec<TxId>, FlowError> {
        let Sender::Member(shown) = &self.sender else {
            return Ok(Vec::new());
        };
        stored.retain(|id| !shown.contains(id));
        let mut unshown = Vec::new();
        if self.session.screen().is_some() {
            // The sender is a package, which may not read all that its node has. The screen checks
            // its grants, but only for the offered transaction.
            let screened = dependencies_of(&self.offered);
            unshown.extend(stored.extract_if(.., |id| !screened.contains(id)));
        }
        if !stored.is_empty() {
            let peer = self.session.counterparty();
            unshown.extend(self.ctx.unshown(peer, self.offered.id(), stored).await?);
        }
        Ok(unshown)
    }

    /// Fetches those of `ids` that this node lacks, and demands a proof for the others.
    pub(super) async fn obtain_attachments(
        &mut self,
        mut ids: BTreeSet<AttachmentId>,
    ) -> Result<(), FlowError> {
        ids.retain(|id| self.attachments.insert(*id));
        if ids.is_empty() {
            return Ok(());
        }
        for id in self.ctx.missing_attachments(ids.iter().copied().collect()).await? {
            ids.remove(&id);
            self.fetch_attachment(id).await?;
        }
        if let Sender::Member(_) = self.sender {
            for id in ids {
                self.check_proof(id).await?;
            }
        }
        Ok(())
    }

    async fn fetch_attachment(&mut self, id: AttachmentId) -> Result<(), FlowError> {
        let session = &self.session;
        send_message(session, &ExchangeMessage::RequestAttachment(id)).await?;
        let ExchangeMessage::DeliverAttachment(data) = receive_message(session).await? else {
            return Err(session.malformed("an attachment", WRONG_TYPE));
        };
        let attachment =
            Attachment::new(data).map_err(|error| session.malformed("an attachment", error))?;
        if attachment.id() != id {
            let reason = "the content does not match the requested hash";
            return Err(session.malformed("an attachment", reason));
        }
        self.attachment_bytes += attachment.content().len();
        if self.attachment_bytes > MAX_DEPENDENCY_BYTES {
            return Err(FlowError::failed(format!(
                "the attachments of the offered transaction and its backchain exceed \
                 {MAX_DEPENDENCY_BYTES} bytes"
            )));
        }
        self.ctx.hold_attachment(attachment);
        Ok(())
    }

    async fn check_proof(&self, id: AttachmentId) -> Result<(), FlowError> {
        const EXPECTED: &str = "the proof of an attachment";
        let session = &self.session;
        send_message(session, &ExchangeMessage::RequestAttachmentProof(id)).await?;
        let ExchangeMessage::DeliverAttachmentProof(proof) = receive_message(session).await? else {
            return Err(session.malformed(EXPECTED, WRONG_TYPE));
        };
        let expected = prove_attachment(&self.ctx, id).await?;
        // The duration of a comparison of hashes does not reveal the expected proof.
        if SecureHash::sha256(&proof) != SecureHash::sha256(&expected) {
            let reason = format!("the peer does not have attachment {id}");
            return Err(session.malformed(EXPECTED, reason));
        }
        Ok(())
    }
}

/// Returns a hash that cannot be computed without the `content` of an attachment, unlike its ID.
pub fn attachment_proof(content: &[u8]) -> SecureHash {
    SecureHash::sha256(&[b"quorate attachment proof", content].concat())
}

/// Returns the proof of an attachment, and keeps its content out of the journal.
pub(super) async fn prove_attachment(
    ctx: &Context,
    id: AttachmentId,
) -> Result<Vec<u8>, FlowError> {
    ctx.in_round(async {
        let content = ctx.attachment(id).await?;
        Ok(attachment_proof(&content).as_bytes().to_vec())
    })
    .await
}

//! Makes a sender show that it has the stored data that its transactions name (decision 0062).
//!
//! A member could otherwise name a state of which it knows only the reference. The contracts'
//! verdict would reveal the state, and so would the backchain of an accepted transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::{AttachmentId, SignedTransaction, TxId};

use super::pieces::PieceReceiver;
use super::{ExchangeMessage, WRONG_TYPE, dependencies_of, receive_message, send_message};
use crate::context::{Context, Session};
use crate::error::FlowError;

/// How long the receiver waits for each message once it has a draft, unless the application has set a
/// timeout. A silent sender could otherwise leave its drafts in the database for ever.
const DRAFT_TIMEOUT: Duration = Duration::from_secs(3600);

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
    pieces: PieceReceiver,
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
            pieces: PieceReceiver::default(),
        }
    }

    pub(super) fn attachment_bytes(&self) -> u64 {
        self.pieces.bytes()
    }

    /// Returns the session on which to wait for the sender's next message.
    pub(super) fn session(&self) -> Session {
        match self.pieces.has_drafts() {
            true => self.session.with_default_timeout(DRAFT_TIMEOUT),
            false => self.session.clone(),
        }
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
            let session = self.session.with_default_timeout(DRAFT_TIMEOUT);
            Box::pin(self.pieces.fetch(&self.ctx, &session, id)).await?;
        }
        if let Sender::Member(_) = self.sender {
            for id in ids {
                self.check_proof(id).await?;
            }
        }
        Ok(())
    }

    async fn check_proof(&self, id: AttachmentId) -> Result<(), FlowError> {
        const EXPECTED: &str = "the proof of an attachment";
        let session = &self.session();
        send_message(session, &ExchangeMessage::RequestAttachmentProof(id)).await?;
        let ExchangeMessage::DeliverAttachmentProof(proof) = receive_message(session).await? else {
            return Err(session.malformed(EXPECTED, WRONG_TYPE));
        };
        let expected = self.ctx.find_attachment(id).await?.proof;
        // The duration of a comparison of hashes does not reveal the expected proof.
        if SecureHash::sha256(&proof) != SecureHash::sha256(expected.as_bytes()) {
            let reason = format!("the peer does not have attachment {id}");
            return Err(session.malformed(EXPECTED, reason));
        }
        Ok(())
    }
}

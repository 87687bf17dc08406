//! Rounds, and the operations that only backchain transfers use.

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_identity::X500Name;
use quorate_ledger::{AttachmentId, SignedTransaction, TxId};

use super::{Context, unexpected_reply};
use crate::attachment::{AttachmentHandle, ContentId, DraftPiece};
use crate::commit::{Finality, StatesToRecord};
use crate::error::FlowError;
use crate::journal::{HostRequest, Reply, Request};
use crate::transfer::{AncestorQuery, BackchainLimits, StagedWrites, StagingUsage, TransferId};

impl Context {
    /// Starts a *round*: a sequence of operations of which the journal keeps only the result. If
    /// the journal already has that result, returns it, and the caller must skip the sequence.
    /// Otherwise the caller must perform the sequence and then call [`Self::end_round`].
    ///
    /// A round is committed as a whole or runs again, so it need not be deterministic. Waiting for
    /// a message or a timer commits the step, so a round may wait only before its first effect.
    pub(crate) async fn begin_round(&self) -> Result<Option<Vec<u8>>, FlowError> {
        match self.operation(Request::Round).await? {
            Reply::Done => Ok(None),
            other => expect_reply!(other, Reply::Payload, "the result of a round").map(Some),
        }
    }

    /// Ends a round, and adds its result and its `staged` data to the current step.
    pub(crate) fn end_round(
        &self,
        result: Result<Vec<u8>, FlowError>,
        staged: Option<StagedWrites>,
    ) {
        let reply = result.map_or_else(Reply::Failed, Reply::Payload);
        self.state.lock().end_round(&reply, staged);
    }

    /// Runs `work` as a round, so that only its result is journalled, and not what it reads.
    pub(crate) async fn in_round(
        &self,
        work: impl Future<Output = Result<Vec<u8>, FlowError>>,
    ) -> Result<Vec<u8>, FlowError> {
        if let Some(replayed) = self.begin_round().await? {
            return Ok(replayed);
        }
        let result = work.await;
        self.end_round(result.clone(), None);
        result
    }

    /// Returns those of the final transactions `ids` that `peer` is not known to have. See
    /// [`HostRequest::Unshown`].
    pub(crate) async fn unshown(
        &self,
        peer: &X500Name,
        offered: TxId,
        ids: Vec<TxId>,
    ) -> Result<Vec<TxId>, FlowError> {
        let peer = peer.clone();
        let reply = self.host_request(HostRequest::Unshown { peer, offered, ids }).await?;
        expect_reply!(reply, Reply::TxIds, "transaction ids")
    }

    /// Returns the configured limits. They can change, so use them only in a round.
    pub(crate) fn backchain_limits(&self) -> BackchainLimits {
        self.state.lock().network().backchain_limits
    }

    /// Returns the limit on a transfer's attachments. It can change, so use it only in a round.
    pub(crate) fn max_transferred_attachment_bytes(&self) -> u64 {
        self.state.lock().network().max_transferred_attachment_bytes()
    }

    /// Returns the maximum size of a payload in bytes. It can change, so use it only in a round.
    pub(crate) fn max_payload(&self) -> usize {
        self.state.lock().network().max_payload()
    }

    /// Loads final transactions and their nearest ancestors.
    pub(crate) async fn ancestors(
        &self,
        query: AncestorQuery,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        let reply = self.host_request(HostRequest::Ancestors(query)).await?;
        expect_reply!(reply, Reply::Transactions, "transactions")
    }

    /// Reads the committed entries of a transfer that have one of `keys`.
    pub(crate) async fn staged(
        &self,
        transfer: TransferId,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, FlowError> {
        let request = HostRequest::Staged { transfer, keys };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::Staged, "staged data")
    }

    /// Returns how much of the staging area the transfers with `peer` use.
    pub(crate) async fn staging_usage(
        &self,
        peer: &X500Name,
        transfer: Option<TransferId>,
    ) -> Result<StagingUsage, FlowError> {
        let peer = peer.clone();
        let request = HostRequest::StagingUsage { peer, transfer };
        let reply = self.host_request(request).await?;
        expect_reply!(reply, Reply::StagingUsage, "the usage of the staging area")
    }

    /// Records backchain transactions as final, as the last operation of a round.
    pub(crate) async fn record_in_round(
        &self,
        transactions: Vec<SignedTransaction>,
    ) -> Result<(), FlowError> {
        let attachments = self.held_attachments(transactions.iter());
        let recording = |it| self.recording(it, StatesToRecord::None, Finality::Final);
        let recordings = transactions.iter().map(recording).collect();
        let request = Request::Record { recordings, attachments };
        self.perform(request).await
    }

    /// Looks up an attachment that this flow has received, or else a stored one.
    pub(crate) async fn find_attachment(
        &self,
        id: AttachmentId,
    ) -> Result<AttachmentHandle, FlowError> {
        let held = self.state.lock().received_attachments().get(&id).copied();
        if let Some(handle) = held {
            return Ok(handle);
        }
        let reply = self.host_request(HostRequest::Attachment { id }).await?;
        expect_reply!(reply, Reply::Attachment, "an attachment")
    }

    pub(crate) async fn read_attachment(
        &self,
        content: ContentId,
        range: Range<u64>,
    ) -> Result<Vec<u8>, FlowError> {
        let reply = self.host_request(HostRequest::ReadAttachment { content, range }).await?;
        expect_reply!(reply, Reply::Payload, "the content of an attachment")
    }

    /// Adds a piece to a draft, as the last action of a round.
    pub(crate) fn write_piece(&self, piece: DraftPiece) {
        self.state.lock().write_piece(piece);
    }

    pub(crate) async fn digest_draft(
        &self,
        content: ContentId,
        size: u64,
    ) -> Result<AttachmentHandle, FlowError> {
        let reply = self.host_request(HostRequest::DigestDraft { content, size }).await?;
        expect_reply!(reply, Reply::Attachment, "an attachment")
    }

    /// Holds a complete draft for the lifetime of this flow.
    ///
    /// It becomes an attachment only when a transaction that references it is recorded, so a peer
    /// cannot fill the store by sending transactions that are never recorded.
    pub(crate) fn hold_attachment(&self, handle: AttachmentHandle) {
        self.state.lock().received_attachments().insert(handle.id, handle);
    }

    /// Returns the attachments of `transactions` that this flow has received, each once.
    pub(super) fn held_attachments<'a>(
        &self,
        transactions: impl Iterator<Item = &'a SignedTransaction>,
    ) -> Vec<AttachmentHandle> {
        let ids = transactions.flat_map(|transaction| transaction.wire().attachments());
        let ids: BTreeSet<&AttachmentId> = ids.collect();
        let mut state = self.state.lock();
        let held = state.received_attachments();
        let found = ids.into_iter().filter_map(|id| held.get(id));
        found.copied().collect()
    }
}

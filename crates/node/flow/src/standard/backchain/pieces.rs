//! Transfers attachments in pieces, of which one is in transit at a time (decision 0070).
//!
//! Each piece is one round on both sides, so the journals hold only positions, and a transfer
//! resumes after a crash. The receiver writes the pieces to a draft, and hashes that at the end.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::limits::{ENVELOPE_OVERHEAD_BYTES, MAX_ATTACHMENT_BYTES, MIN_MESSAGE_BYTES};
use quorate_ledger::{AttachmentId, TxId, canonical};

use super::staging::{check_quota, decode};
use super::{ExchangeMessage, Piece, PieceRequest, WRONG_TYPE, receive_message, send_message};
use crate::attachment::{AttachmentHandle, ContentId, DraftPiece, PIECE_BYTES};
use crate::context::{Context, Session};
use crate::error::FlowError;

/// An upper bound on the bytes that a message adds to a piece.
const PIECE_OVERHEAD_BYTES: usize = 32;

/// The minimum size of a piece that is not the last of its attachment. Any message has room for it.
const MIN_PIECE_BYTES: usize = MIN_MESSAGE_BYTES - ENVELOPE_OVERHEAD_BYTES - PIECE_OVERHEAD_BYTES;

/// Maximum number of pieces in a transfer. It keeps the flow within the limit on journal entries.
const MAX_PIECES: u32 = 20_000;

/// An estimate of the database's overhead for a draft, which counts against the peer's limit.
const DRAFT_OVERHEAD_BYTES: u64 = 512;

/// The sending side of all attachments of one transfer.
pub(super) struct PieceServer {
    offered: TxId,
    pieces: u32,
    token: u64,
    bytes: u64,
    /// The size of the requested attachments of each origin, in bytes.
    shares: BTreeMap<TxId, u64>,
}

impl PieceServer {
    pub(super) fn new(offered: TxId) -> Self {
        Self { offered, pieces: 0, token: 0, bytes: 0, shares: BTreeMap::new() }
    }

    /// Sends the attachment that `request` names, which the peer has reached through `origin`.
    pub(super) async fn serve(
        &mut self,
        ctx: &Context,
        session: &Session,
        request: PieceRequest,
        origin: TxId,
    ) -> Result<(), FlowError> {
        let handle = ctx.find_attachment(request.id).await?;
        self.charge(origin, handle.size);
        let mut first = Some(request);
        let mut offset = 0;
        while first.is_some() || offset < handle.size {
            self.pieces += 1;
            let round = self.send_piece(ctx, session, first.take(), handle, offset);
            let entry = ctx.in_round(round).await?;
            (offset, self.token) = decode(&entry)?;
        }
        Ok(())
    }

    fn charge(&mut self, origin: TxId, bytes: u64) {
        self.bytes += bytes;
        *self.shares.entry(origin).or_default() += bytes;
    }

    /// Fails if the transfer exceeds a limit, and names the origin with the largest share.
    fn check_limits(&self, max_bytes: u64) -> Result<(), FlowError> {
        if self.bytes <= max_bytes && self.pieces <= MAX_PIECES {
            return Ok(());
        }
        let largest = self.shares.iter().max_by_key(|(_, share)| **share);
        let parent = largest.map_or(self.offered, |(id, _)| *id);
        Err(FlowError::BackchainTooLarge { tx: self.offered, parent })
    }

    /// Responds to `request`, or else to the next message. Returns the new offset and token.
    async fn send_piece(
        &self,
        ctx: &Context,
        session: &Session,
        request: Option<PieceRequest>,
        handle: AttachmentHandle,
        offset: u64,
    ) -> Result<Vec<u8>, FlowError> {
        let malformed = |reason| session.malformed("an attachment request", reason);
        let request = match request {
            Some(request) => request,
            None => match receive_message(session).await? {
                ExchangeMessage::RequestPiece(request) => request,
                _ => return Err(malformed(WRONG_TYPE)),
            },
        };
        if request.id != handle.id || request.token != self.token {
            return Err(malformed("it does not follow the previous piece"));
        }
        self.check_limits(ctx.max_transferred_attachment_bytes().min(request.max_bytes))?;
        let length = PIECE_BYTES.min(ctx.max_payload().saturating_sub(PIECE_OVERHEAD_BYTES));
        let end = handle.size.min(offset + length as u64);
        let bytes = ctx.read_attachment(handle.content, offset..end).await?;
        let entropy = ctx.entropy().await?;
        let token = u64::from_le_bytes(std::array::from_fn(|index| entropy[index]));
        let piece = Piece { size: handle.size, token, bytes };
        send_message(session, &ExchangeMessage::DeliverPiece(piece)).await?;
        Ok(canonical::encode(&(end, token)))
    }
}

/// The progress of one attachment. Each round stores it in the journal.
#[derive(Clone, Copy, BorshSerialize, BorshDeserialize)]
struct Progress {
    content: ContentId,
    size: u64,
    received: u64,
}

/// The receiving side of all attachments of one transfer.
#[derive(Default)]
pub(super) struct PieceReceiver {
    pieces: u32,
    token: u64,
    /// The size of the complete attachments.
    bytes: u64,
}

impl PieceReceiver {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the peer has sent anything that now takes space in the database.
    pub(super) fn has_drafts(&self) -> bool {
        self.pieces > 0
    }

    /// Receives an attachment, which the flow then holds.
    pub(super) async fn fetch(
        &mut self,
        ctx: &Context,
        session: &Session,
        id: AttachmentId,
    ) -> Result<(), FlowError> {
        let token = self.token;
        ctx.in_round(async { request(ctx, session, id, token).await.map(|()| Vec::new()) }).await?;
        let mut before = None;
        let Progress { content, size, .. } = loop {
            self.pieces += 1;
            let entry = ctx.in_round(self.receive_piece(ctx, session, id, before)).await?;
            let (progress, token): (Progress, u64) = decode(&entry)?;
            self.token = token;
            if progress.received == progress.size {
                break progress;
            }
            before = Some(progress);
        };
        let handle = ctx.digest_draft(content, size).await?;
        if handle.id != id {
            let reason = "the content does not match the requested hash";
            return Err(session.malformed("an attachment", reason));
        }
        self.bytes += size;
        ctx.hold_attachment(handle);
        Ok(())
    }

    /// Writes one piece and requests the next. Returns the new progress and token.
    async fn receive_piece(
        &self,
        ctx: &Context,
        session: &Session,
        id: AttachmentId,
        before: Option<Progress>,
    ) -> Result<Vec<u8>, FlowError> {
        let malformed = |reason| session.malformed("an attachment", reason);
        let ExchangeMessage::DeliverPiece(piece) = receive_message(session).await? else {
            return Err(malformed(WRONG_TYPE));
        };
        let Piece { size, token, bytes } = piece;
        if size > MAX_ATTACHMENT_BYTES as u64 || before.is_some_and(|it| it.size != size) {
            return Err(malformed("its size exceeds the limit or has changed"));
        }
        let offset = before.map_or(0, |it| it.received);
        let received = offset + bytes.len() as u64;
        let is_short = received < size && bytes.len() < MIN_PIECE_BYTES;
        if is_short || received > size || bytes.len() > PIECE_BYTES {
            return Err(malformed("a piece has the wrong length"));
        }
        let max_bytes = ctx.max_transferred_attachment_bytes();
        if self.bytes + size > max_bytes || self.pieces > MAX_PIECES {
            return Err(FlowError::failed(format!(
                "the attachments of the offered transaction and its backchain exceed {max_bytes} \
                 bytes (set by backchain.maxBytes and maxTransactionSize) or {MAX_PIECES} pieces"
            )));
        }
        // The first piece reserves the whole size. The later checks stop transfers that began together.
        let peer = session.counterparty();
        let charge = size + DRAFT_OVERHEAD_BYTES;
        let used = ctx.staging_usage(peer, None).await?.bytes;
        check_quota(ctx, peer, used + if before.is_some() { 0 } else { charge })?;
        let content = match before {
            Some(before) => before.content,
            None => {
                let entropy = ctx.entropy().await?;
                ContentId(std::array::from_fn(|index| entropy[index]))
            }
        };
        if received < size {
            request(ctx, session, id, token).await?;
        }
        ctx.write_piece(DraftPiece {
            content,
            offset,
            bytes,
            charge: Some((peer.clone(), charge)),
        });
        Ok(canonical::encode(&(Progress { content, size, received }, token)))
    }
}

/// Requests a piece. Call it in a round, because the limit can change.
async fn request(
    ctx: &Context,
    session: &Session,
    id: AttachmentId,
    token: u64,
) -> Result<(), FlowError> {
    let request = PieceRequest { id, token, max_bytes: ctx.max_transferred_attachment_bytes() };
    send_message(session, &ExchangeMessage::RequestPiece(request)).await
}

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;

    use super::*;

    #[test]
    fn exceeded_limit_names_the_parent_with_the_largest_share() {
        let [tx, large, small] = [0, 1, 2].map(|n| TxId::new(SecureHash::sha256(&[n])));
        let mut server = PieceServer::new(tx);
        server.charge(large, 100);
        assert_eq!(server.check_limits(100), Ok(()));
        server.charge(small, 1);
        let error = FlowError::BackchainTooLarge { tx, parent: large };
        assert_eq!(server.check_limits(100), Err(error));
    }

    /// A suspended transfer must resume after an upgrade.
    #[test]
    fn stored_format_is_stable() {
        let progress = Progress { content: ContentId([1; 16]), size: 2, received: 3 };
        assert_eq!(canonical::encode(&progress), canonical::encode(&([1_u8; 16], 2_u64, 3_u64)));
    }
}

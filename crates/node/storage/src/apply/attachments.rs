//! Writes drafts, turns them into attachments, and deletes the others (decision 0070).

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::ContentId;
use quorate_ledger::Timestamp;

use super::{Batch, BatchError, Control};
use crate::error::Error;
use crate::prepare::PreparedUnit;
use crate::sql::{Step, batch, int, values};
use crate::unit::RejectionError;

const STORING: &str = "storing attachments";

/// The maximum size of a row of `attachment_pieces`. A read loads at most two more than it needs.
pub(crate) const PIECE_ROW_BYTES: usize = 64 * 1024;

/// The approximate number of bytes that one commit deletes.
const MAX_DELETED_BYTES: i64 = 4 * 1024 * 1024;

batch!(WRITE_DRAFTS, 0, [draft: Bytes, flow: Bytes, party: Text, charge: Int, added: Int],
    "INSERT INTO attachment_drafts
         (content_id, flow_id, peer, staged_bytes, size, written_at, discarded)
     SELECT d.draft, d.flow, d.party, d.charge, d.added, {start}, 0 FROM {rows} WHERE true
     ON CONFLICT (content_id) DO UPDATE SET size = attachment_drafts.size + excluded.size,
         written_at = excluded.written_at");
batch!(WRITE_PIECES, 0, [draft: Bytes, first: Int, content: Bytes],
    "INSERT INTO attachment_pieces (content_id, starts_at, bytes)
     SELECT d.draft, d.first, d.content FROM {rows}");
// This locks the drafts against a concurrent deletion. It also ends an upload that is a duplicate.
batch!(LOCK_DRAFTS, 0, [draft: Bytes],
    "UPDATE attachment_drafts SET written_at = 0 WHERE content_id {in d.draft}");
// A draft that was written again after its deletion has a smaller size.
batch!(STORE_ATTACHMENTS, 0,
    [file: Bytes, draft: Bytes, total: Int, proof: Bytes, uploader: Text, stored: Int],
    "INSERT INTO attachments (id, content_id, size, proof, uploader, stored_at)
     SELECT d.file, d.draft, d.total, d.proof, d.uploader, COALESCE(d.stored, {start}) FROM {rows}
     WHERE d.total = (SELECT f.size FROM attachment_drafts f
         WHERE f.content_id = d.draft AND f.discarded < 1)
     ON CONFLICT (id) DO NOTHING");
batch!(REQUIRE_ATTACHMENTS, 0, [file: Bytes],
    "SELECT 1 FROM {rows} WHERE (SELECT a.size FROM attachments a WHERE a.id = d.file) IS NOT NULL");
batch!(DELETE_STORED_DRAFTS, 0, [file: Bytes],
    "DELETE FROM attachment_drafts
     WHERE content_id {in (SELECT a.content_id FROM attachments a WHERE a.id = d.file)}");

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), Error> {
    let mut drafts = Vec::new();
    let mut rows = Vec::new();
    for (flow, piece) in units.iter().flat_map(|unit| &unit.pieces) {
        let id = &piece.content.0;
        let flow = flow.map(|flow| flow.as_bytes().to_vec());
        let peer = piece.charge.as_ref().map(|(peer, _)| peer.as_str().to_owned());
        let charge = int(piece.charge.as_ref().map_or(0, |(_, bytes)| *bytes))?;
        drafts.extend(values![id, flow, peer, charge, int(piece.bytes.len() as u64)?]);
        let offsets = (piece.offset..).step_by(PIECE_ROW_BYTES);
        for (bytes, offset) in piece.bytes.chunks(PIECE_ROW_BYTES).zip(offsets) {
            rows.extend(values![id, int(offset)?, bytes]);
        }
    }
    batch.write(Step::batch(STORING, &WRITE_DRAFTS, Vec::new(), drafts));
    batch.write(Step::batch(STORING, &WRITE_PIECES, Vec::new(), rows));

    let new = units.iter().flat_map(|unit| &unit.attachments);
    let new = BTreeMap::from_iter(new.map(|it| ((it.handle.id, it.handle.content), it)));
    let mut locked = Vec::new();
    let mut attachments = Vec::new();
    let mut keys = Vec::new();
    for ((id, content), new) in new {
        locked.extend(values![&content.0]);
        keys.extend(values![id.as_bytes()]);
        attachments.extend(values![
            id.as_bytes(),
            &content.0,
            int(new.handle.size)?,
            new.handle.proof.as_bytes(),
            new.uploader.as_str(),
            new.stored_at.map(Timestamp::as_micros),
        ]);
    }
    batch.write(Step::batch(STORING, &LOCK_DRAFTS, Vec::new(), locked));
    batch.write(Step::batch(STORING, &STORE_ATTACHMENTS, Vec::new(), attachments));
    let exist = Step::batch(STORING, &REQUIRE_ATTACHMENTS, Vec::new(), keys.clone());
    let unmet = BatchError::UnidentifiedUnit(RejectionError::IncompleteDraft);
    batch.write_or(exist.requiring_each(), unmet);
    batch.write(Step::batch(STORING, &DELETE_STORED_DRAFTS, Vec::new(), keys));
    Ok(())
}

/// Deletes the first pieces of a draft, and the draft itself with its last piece. Returns the number
/// of deleted rows, which is 0 if the draft is gone or has become an attachment.
pub(super) async fn delete_draft(
    control: &mut Control<'_>,
    content: ContentId,
) -> Result<u64, Error> {
    let operation = "deleting the draft of an attachment";
    let id = &content.0;
    let connection = &mut *control.connection;
    let sql = "UPDATE attachment_drafts SET discarded = 1 WHERE content_id = $1";
    if connection.execute(operation, sql, values![id]).await? == 0 {
        return Ok(0);
    }
    let sql = "DELETE FROM attachment_pieces WHERE content_id = $1 AND starts_at <
                   (SELECT MIN(p.starts_at) FROM attachment_pieces p WHERE p.content_id = $1) + $2";
    let pieces = connection.execute(operation, sql, values![id, MAX_DELETED_BYTES]).await?;
    let sql = "DELETE FROM attachment_drafts WHERE content_id = $1
               AND NOT EXISTS (SELECT 1 FROM attachment_pieces p WHERE p.content_id = $1)";
    Ok(pieces + connection.execute(operation, sql, values![id]).await?)
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &WRITE_DRAFTS,
        &WRITE_PIECES,
        &LOCK_DRAFTS,
        &STORE_ATTACHMENTS,
        &REQUIRE_ATTACHMENTS,
        &DELETE_STORED_DRAFTS,
    ]
}

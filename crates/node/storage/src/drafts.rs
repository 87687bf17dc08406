//! Writes an attachment in pieces outside a flow, and deletes the drafts that nothing needs any more
//! (decision 0070). `apply/attachments` has the statements.

use std::mem;
use std::time::Duration;

use quorate_flow::{AttachmentDigest, AttachmentHandle, ContentId, DraftPiece, PIECE_BYTES};
use quorate_runtime::Entropy;

use crate::Store;
use crate::error::Error;
use crate::sql::{Row, values};
use crate::unit::{Cleanup, CommitError, NewAttachment, Outdated, UnitOfWork};
use crate::writer::Writer;

/// How long after its last piece a draft without a flow is deleted.
const DRAFT_LIFETIME: Duration = Duration::from_secs(600);

/// Content that is written in one commit per piece. If it does not become an attachment, a running
/// node deletes it ten minutes after its last piece.
pub struct Draft {
    content: ContentId,
    digest: AttachmentDigest,
    /// The number of bytes before `buffer`.
    written: u64,
    buffer: Vec<u8>,
}

impl Default for Draft {
    fn default() -> Self {
        Self {
            content: ContentId(Entropy::system().bytes()),
            digest: AttachmentDigest::default(),
            written: 0,
            buffer: Vec::new(),
        }
    }
}

impl Draft {
    /// Returns the handle of the bytes so far.
    pub fn handle(&self) -> AttachmentHandle {
        self.digest.handle(self.content)
    }

    /// Appends `bytes`. After an error or a cancellation, the draft cannot become an attachment.
    pub async fn append(&mut self, writer: &Writer, bytes: &[u8]) -> Result<(), CommitError> {
        for bytes in bytes.chunks(PIECE_BYTES) {
            if self.buffer.len() + bytes.len() > PIECE_BYTES {
                self.flush(writer).await?;
            }
            self.add(bytes);
        }
        Ok(())
    }

    /// Commits the buffered bytes, so that the store can read the whole draft.
    pub async fn flush(&mut self, writer: &Writer) -> Result<(), CommitError> {
        writer.commit(self.take_piece()).await.map(drop)
    }

    /// Returns the unit of work that turns the draft into an attachment.
    pub fn finish(mut self, uploader: String) -> UnitOfWork {
        let attachments = vec![NewAttachment::new(self.handle(), uploader)];
        UnitOfWork { attachments, ..self.take_piece() }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
        self.buffer.extend_from_slice(bytes);
    }

    fn take_piece(&mut self) -> UnitOfWork {
        let bytes = mem::take(&mut self.buffer);
        let offset = self.written;
        self.written += bytes.len() as u64;
        let piece = DraftPiece { content: self.content, offset, bytes, charge: None };
        UnitOfWork { piece: Some(piece), ..UnitOfWork::new() }
    }
}

impl UnitOfWork {
    /// Creates a unit of work that stores a whole attachment. Use a [`Draft`] for a large one.
    pub fn attachment(content: &[u8], uploader: String) -> Self {
        let mut draft = Draft::default();
        draft.add(content);
        draft.finish(uploader)
    }
}

/// Deletes a draft in small commits, unless it has become an attachment.
pub async fn delete_draft(writer: &Writer, content: ContentId) -> Result<(), CommitError> {
    let unit = || UnitOfWork::cleanup(Cleanup(Outdated::Draft(content)));
    while writer.commit(unit()).await?.removed_rows > 0 {}
    Ok(())
}

/// Deletes the drafts whose flows have finished, those without a flow that have expired, and the
/// content of pruned attachments. Cancellation-safe.
pub async fn delete_outdated_drafts<E: From<Error> + From<CommitError>>(
    store: &Store,
    writer: &Writer,
) -> Result<(), E> {
    let sql = "SELECT d.content_id FROM attachment_drafts d
               WHERE d.discarded > 0 OR (d.flow_id IS NULL AND d.written_at < {now} - $1)
                   OR (d.flow_id IS NOT NULL AND COALESCE(
                       (SELECT COALESCE(f.finished_at, 0) FROM flows f WHERE f.flow_id = d.flow_id),
                       1) > 0)
               ORDER BY d.content_id LIMIT 1";
    let decode = |row: &Row| Ok(ContentId(row.array(0, "content id")?));
    loop {
        let lifetime = values![DRAFT_LIFETIME.as_micros() as i64];
        let mut found = store.fetch_all("finding outdated drafts", sql, lifetime, decode).await?;
        let Some(content) = found.pop() else { return Ok(()) };
        writer.commit(UnitOfWork::cleanup(Cleanup(Outdated::Draft(content)))).await?;
    }
}

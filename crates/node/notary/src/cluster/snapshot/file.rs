//! The format of a snapshot file.
//!
//! A file is [`MAGIC`] followed by frames. A frame is a length as a little-endian `u32`, and then a
//! [`Frame`] in Borsh, encrypted with a record key. The first frame is `Start`, the last is `End`,
//! and the others are the pages of the history, in order.
//!
//! A frame's associated data includes the SHA-256 hash of all earlier bytes of the file. A frame
//! therefore cannot be moved, dropped, or copied from another file.

use std::borrow::Cow;
use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use quorate_storage::{FrameError, FrameReader, FrameWriter, Spends};

use crate::cluster::{RecordError, RecordKeys};

/// The first bytes of a snapshot. The last one is the version of the format.
const MAGIC: [u8; 8] = *b"QRTSNAP\x01";

/// The maximum size of a frame in bytes. A page is at most about twice as large as its block.
const MAX_FRAME_BYTES: usize = 256 * 1024 * 1024;

/// The content of a frame. The order of the variants is part of the format.
#[derive(BorshSerialize, BorshDeserialize)]
pub(super) enum Frame<'a> {
    /// Has no content. Its random nonce identifies the file.
    Start,
    Page(Cow<'a, Spends>),
    End {
        checkpoint: Vec<u8>,
        configuration: Option<Vec<u8>>,
    },
}

/// The reason why a snapshot file cannot be written or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The file system failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A snapshot never replaces a file.
    #[error("it already exists; choose another name")]
    Exists,
    /// The file does not start like a snapshot of this format.
    #[error("it is not a snapshot, or a later release wrote it")]
    UnknownFormat,
    /// No record key opens the first frame.
    #[error(
        "it belongs to another notary or channel, its record key is missing from \
         notary.ordering.recordKeys, or it is damaged"
    )]
    CannotOpen(#[source] RecordError),
    /// The file is truncated or has been changed.
    #[error("it is damaged at byte {offset}: {reason}; use another copy")]
    Damaged {
        /// The position of the damaged frame in the file.
        offset: u64,
        /// What is wrong with the frame.
        reason: &'static str,
    },
    /// The checkpoint in the file is authentic, but this release cannot decode it.
    #[error("its checkpoint cannot be read; use the release that wrote it, or a later one")]
    Checkpoint(#[source] RecordError),
    /// The file was replaced between its verification and its use.
    #[error("it has changed since it was verified; run the command again")]
    Changed,
}

impl From<FrameError> for FileError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Io(error) => Self::Io(error),
            FrameError::Damaged { offset, reason } => Self::Damaged { offset, reason },
        }
    }
}

/// Returns the associated data of the frame that follows the hashed bytes.
fn purpose(earlier_bytes: SecureHash) -> String {
    format!("snapshot {earlier_bytes}")
}

/// Writes frames.
pub(super) struct Encoder<W> {
    frames: FrameWriter<W>,
    keys: RecordKeys,
}

impl<W: Write> Encoder<W> {
    /// Writes everything before the first page.
    pub(super) fn new(output: W, keys: RecordKeys) -> io::Result<Self> {
        let mut encoder = Self { frames: FrameWriter::new(output, &MAGIC)?, keys };
        encoder.write_frame(&Frame::Start)?;
        Ok(encoder)
    }

    pub(super) fn write_frame(&mut self, frame: &Frame<'_>) -> io::Result<()> {
        let plaintext = borsh::to_vec(frame)?;
        let sealed = self.keys.seal(&purpose(self.frames.checksum()), plaintext);
        if sealed.len() > MAX_FRAME_BYTES {
            let reason = format!("a page of the history exceeds {MAX_FRAME_BYTES} bytes");
            return Err(io::Error::other(reason));
        }
        self.frames.write_frame(&sealed)
    }

    pub(super) fn into_parts(self) -> (W, RecordKeys) {
        (self.frames.into_inner(), self.keys)
    }
}

/// Reads and authenticates frames.
pub(super) struct Decoder<'a, R> {
    frames: FrameReader<R>,
    keys: &'a RecordKeys,
}

impl<'a, R: Read> Decoder<'a, R> {
    /// Reads everything before the first page. Also returns a hash that identifies the file.
    pub(super) fn new(input: R, keys: &'a RecordKeys) -> Result<(Self, SecureHash), FileError> {
        let mut decoder = Self { frames: FrameReader::new(input), keys };
        if decoder.frames.read_up_to(MAGIC.len())? != MAGIC {
            return Err(FileError::UnknownFormat);
        }
        // Only `Start` is ever sealed at this position.
        let (purpose, sealed) = decoder.read_sealed()?;
        keys.open(&purpose, &sealed).map_err(|error| match error {
            // A later release would have changed the version in `MAGIC` too.
            RecordError::UnknownVersion(_) | RecordError::Malformed => {
                decoder.damaged("the first frame is malformed")
            }
            error => FileError::CannotOpen(error),
        })?;
        let id = decoder.frames.checksum();
        Ok((decoder, id))
    }

    /// Returns the next frame. Do not call it again after `End`.
    pub(super) fn read_frame(&mut self) -> Result<Frame<'static>, FileError> {
        let (purpose, sealed) = self.read_sealed()?;
        let opened = self.keys.open(&purpose, &sealed);
        let plaintext = opened.map_err(|_| self.damaged("a frame fails authentication"))?;
        let frame = borsh::from_slice::<Frame<'static>>(&plaintext);
        let frame = frame.map_err(|_| self.damaged("a frame cannot be decoded"))?;
        if matches!(frame, Frame::End { .. }) && !self.frames.read_up_to(1)?.is_empty() {
            return Err(self.damaged("data follows the last frame"));
        }
        Ok(frame)
    }

    /// Returns the number of bytes that have been read.
    pub(super) fn position(&self) -> u64 {
        self.frames.position()
    }

    /// Returns the error for a fault in the latest frame.
    pub(super) fn damaged(&self, reason: &'static str) -> FileError {
        self.frames.damaged(reason).into()
    }

    fn read_sealed(&mut self) -> Result<(String, Vec<u8>), FileError> {
        let purpose = purpose(self.frames.checksum());
        Ok((purpose, self.frames.read_frame(MAX_FRAME_BYTES)?))
    }
}

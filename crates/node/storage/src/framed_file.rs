//! Reads and writes files of length-prefixed frames, and hashes all their bytes on the way.
//!
//! History archives and notary snapshots use it. Each defines its frames, and how the hash protects them.

use std::io::{self, Read, Write};

use borsh::BorshDeserialize;
use quorate_identity::SecureHash;
use quorate_identity::hash::Hasher;

/// The reason why a frame cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The file system failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is truncated or has been changed.
    #[error("it is damaged at byte {offset}: {reason}")]
    Damaged {
        /// The position of the damaged frame in the file.
        offset: u64,
        /// What is wrong with the frame.
        reason: &'static str,
    },
}

/// Writes frames, and bytes between them.
pub struct FrameWriter<W> {
    output: W,
    hasher: Hasher,
}

impl<W: Write> FrameWriter<W> {
    /// Starts a file with the bytes that identify its format.
    pub fn new(output: W, magic: &[u8]) -> io::Result<Self> {
        let mut writer = Self { output, hasher: Hasher::default() };
        writer.write_bytes(magic)?;
        Ok(writer)
    }

    /// Writes the length of `content` as a little-endian `u32`, and then `content`.
    pub fn write_frame(&mut self, content: &[u8]) -> io::Result<()> {
        let length = u32::try_from(content.len()).map_err(io::Error::other)?;
        self.write_bytes(&length.to_le_bytes())?;
        self.write_bytes(content)
    }

    /// Writes `bytes` without a length.
    pub fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.output.write_all(bytes)
    }

    /// Returns the SHA-256 hash of the bytes that have been written.
    pub fn checksum(&self) -> SecureHash {
        self.hasher.hash()
    }

    /// Returns the output, without flushing it.
    pub fn into_inner(self) -> W {
        self.output
    }
}

/// Reads what a [`FrameWriter`] has written. A false length does not make it allocate more than the
/// file contains.
pub struct FrameReader<R> {
    input: R,
    hasher: Hasher,
    position: u64,
    frame_start: u64,
}

impl<R: Read> FrameReader<R> {
    /// Creates a reader at the start of a file.
    pub fn new(input: R) -> Self {
        Self { input, hasher: Hasher::default(), position: 0, frame_start: 0 }
    }

    /// Returns the content of the next frame. Fails if it is truncated or exceeds `max_bytes`.
    pub fn read_frame(&mut self, max_bytes: usize) -> Result<Vec<u8>, FrameError> {
        self.frame_start = self.position;
        let length = u32::try_from_slice(&self.read_exactly(size_of::<u32>())?)? as usize;
        if length > max_bytes {
            return Err(self.damaged("a frame is too large"));
        }
        self.read_exactly(length)
    }

    /// Returns the next `length` bytes. Fails if the file has fewer.
    pub fn read_exactly(&mut self, length: usize) -> Result<Vec<u8>, FrameError> {
        let bytes = self.read_up_to(length)?;
        match bytes.len() == length {
            true => Ok(bytes),
            false => Err(self.damaged("the file is truncated")),
        }
    }

    /// Returns the next `length` bytes, or fewer at the end of the file.
    pub fn read_up_to(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut limited = self.input.by_ref().take(length as u64);
        self.position += limited.read_to_end(&mut bytes)? as u64;
        self.hasher.update(&bytes);
        Ok(bytes)
    }

    /// Returns the number of bytes that have been read.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the SHA-256 hash of the bytes that have been read.
    pub fn checksum(&self) -> SecureHash {
        self.hasher.hash()
    }

    /// Returns the error for a fault in the latest frame.
    pub fn damaged(&self, reason: &'static str) -> FrameError {
        FrameError::Damaged { offset: self.frame_start, reason }
    }
}

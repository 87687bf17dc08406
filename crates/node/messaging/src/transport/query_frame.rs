//! The wire format of a query connection.
//!
//! After the TLS handshake, the client sends [`QUERY_HEADER`] in place of the AMQP protocol header,
//! and the server returns it. The client then sends one request at a time, and the server returns
//! one response to each. Both are frames: a 32-bit big-endian length, and that many bytes. An empty
//! response means that the server is busy and the client should retry.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::BoxStream;

/// The protocol header of a query connection. The last byte is the version.
pub(crate) const QUERY_HEADER: [u8; 8] = *b"QUORATE\x01";
/// Maximum size in bytes of a query's request.
pub const MAX_QUERY_BYTES: usize = 256 * 1024;

/// Reads a frame of at most `limit` bytes. Memory is allocated only as the bytes arrive.
pub(crate) async fn read_frame(stream: &mut BoxStream, limit: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    if length > limit {
        let text = format!("a frame has {length} bytes, and the limit is {limit}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut frame = Vec::new();
    let mut body = stream.take(length as u64);
    if body.read_to_end(&mut frame).await? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame)
}

pub(crate) async fn write_frame(stream: &mut BoxStream, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(frame).await?;
    stream.flush().await
}

/// Checks the frame lengths in one direction of a query connection that a firewall relays.
#[derive(Debug)]
pub(crate) struct QueryGuard {
    limit: u64,
    /// The number of bytes that may pass before the next length.
    remaining: usize,
}

impl QueryGuard {
    /// Creates a guard for a stream that starts with the protocol header.
    pub(crate) fn new(limit: u64) -> Self {
        let remaining = QUERY_HEADER.len();
        Self { limit, remaining }
    }

    /// Returns how many of `bytes` may be forwarded, or `None` if a frame is too large. The rest is
    /// an incomplete length, which the caller must pass again.
    pub(crate) fn check(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut offset = 0;
        loop {
            let passed = self.remaining.min(bytes.len() - offset);
            self.remaining -= passed;
            offset += passed;
            let Some(length) = bytes[offset..].first_chunk::<4>() else {
                return Some(offset);
            };
            let length = u32::from_be_bytes(*length);
            if u64::from(length) > self.limit {
                return None;
            }
            self.remaining = length as usize;
            offset += size_of::<u32>();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_guard_finds_oversized_frame_at_any_split() {
        let valid = [&QUERY_HEADER[..], b"\0\0\0\x05\xff\xff\xff\xff\xff\0\0\0\0"].concat();
        for split in 0..valid.len() {
            let mut guard = QueryGuard::new(5);
            let passed = guard.check(&valid[..split]).unwrap();
            assert_eq!(guard.check(&valid[passed..]), Some(valid.len() - passed));
            assert_eq!(guard.check(b"\0\0\0\x06"), None);
        }
    }
}

#[cfg(test)]
mod hostile_tests {
    use futures::FutureExt as _;
    use proptest::prelude::*;
    use quorate_testkit::{hostile, own_process};

    use super::*;

    const LIMIT: usize = 256 << 20;

    fn samples() -> [Vec<u8>; 1] {
        [b"\0\0\0\x05first\0\0\0\0\0\0\0\x06second".to_vec()]
    }

    /// The reader returns only bytes of the input, and the guard stops where the reader does.
    fn check(input: &[u8]) {
        let mut stream: BoxStream = Box::new(io::Cursor::new(input.to_vec()));
        let mut offset = 0;
        let error = loop {
            match read_frame(&mut stream, LIMIT).now_or_never().unwrap() {
                Ok(frame) => {
                    assert!(input[offset + 4..].starts_with(&frame));
                    offset += 4 + frame.len();
                }
                Err(error) => break error,
            }
        };
        let relayed = [&QUERY_HEADER[..], input].concat();
        let passed = QueryGuard::new(LIMIT as u64).check(&relayed);
        assert_eq!(passed.is_none(), error.kind() == io::ErrorKind::InvalidData);
    }

    #[test]
    fn false_lengths_allocate_nothing() {
        own_process::run(|| hostile::check_false_lengths(&samples(), check));
    }

    proptest! {
        #[test]
        fn reader_and_guard_agree_on_hostile_bytes(seed: u64, noise: Vec<u8>) {
            for input in hostile::inputs(&samples(), seed, &noise) {
                check(&input);
            }
        }
    }
}

//! The wire format of a query connection.
//!
//! After the TLS handshake, the client sends [`QUERY_HEADER`] in place of the AMQP protocol header,
//! and the server returns it. The client then sends one request at a time, and the server returns
//! one response to each. Both are frames: a 32-bit big-endian length, and that many bytes. An empty
//! response means that the server is busy and the client should retry.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::BoxStream;

/// The protocol header of a query connection. The last byte is the version.
pub(crate) const QUERY_HEADER: [u8; 8] = *b"QUORATE\x01";
/// Maximum size in bytes of a query's request.
pub const MAX_QUERY_BYTES: usize = 256 * 1024;

/// Reads a frame of at most `limit` bytes. Memory is allocated only as the bytes arrive.
pub(crate) async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> io::Result<Vec<u8>> {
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

    /// The reader returns only bytes of the input.
    fn check(input: &[u8]) {
        let mut stream: BoxStream = Box::new(io::Cursor::new(input.to_vec()));
        let mut offset = 0;
        while let Ok(frame) = read_frame(&mut stream, LIMIT).now_or_never().unwrap() {
            assert!(input[offset + 4..].starts_with(&frame));
            offset += 4 + frame.len();
        }
    }

    #[test]
    fn false_lengths_allocate_nothing() {
        own_process::run(|| hostile::check_false_lengths(&samples(), check));
    }

    proptest! {
        #[test]
        fn reader_returns_only_its_input_for_hostile_bytes(seed: u64, noise: Vec<u8>) {
            for input in hostile::inputs(&samples(), seed, &noise) {
                check(&input);
            }
        }
    }
}

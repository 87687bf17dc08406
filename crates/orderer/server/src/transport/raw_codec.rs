//! Sends and receives gRPC messages as raw bytes.
//!
//! Generated message types drop unknown fields and copy their contents. Services and clients that
//! forward, store or hash bytes therefore use [`RawCodec`] and decode the bytes themselves. When
//! the same blocks go to several receivers, `body` also avoids the copy per receiver that a codec
//! must make.

use std::collections::VecDeque;
use std::task::Poll;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, Stream, StreamExt as _};
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// A gRPC codec that passes messages through without encoding or decoding them.
#[derive(Debug, Clone, Copy, Default)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, target: &mut EncodeBuf<'_>) -> Result<(), Status> {
        target.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(source.copy_to_bytes(source.remaining())))
    }
}

/// The smallest piece of an outgoing gRPC message that is worth its own system call, in bytes.
/// Shorter pieces that are already available are concatenated.
const CHUNK_BYTES: usize = 48 * 1024;

/// Builds the body of a gRPC call from messages that are each given in pieces. The body fails at
/// the first message larger than `limit` bytes.
pub(crate) fn body(
    messages: impl Stream<Item = Vec<Bytes>> + Send + Unpin + 'static,
    limit: usize,
) -> Body {
    Body::new(axum::body::Body::from_stream(chunks(messages, limit)))
}

fn chunks(
    messages: impl Stream<Item = Vec<Bytes>> + Unpin,
    limit: usize,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let mut messages = messages.fuse();
    // The unsent pieces of the current message.
    let mut pieces = VecDeque::<Bytes>::new();
    stream::poll_fn(move |context| {
        let mut short = Vec::new();
        let mut length = 0;
        while length < CHUNK_BYTES {
            if let Some(piece) = pieces.pop_front_if(|piece| piece.len() < CHUNK_BYTES) {
                length += piece.len();
                short.push(piece);
            } else if pieces.is_empty() {
                match messages.poll_next_unpin(context) {
                    Poll::Ready(Some(message)) => {
                        pieces.push_back(frame_header(&message, limit)?);
                        pieces.extend(message);
                    }
                    _ if length > 0 => break,
                    Poll::Ready(None) => return Poll::Ready(None),
                    Poll::Pending => return Poll::Pending,
                }
            } else if length == 0 {
                return Poll::Ready(pieces.pop_front().map(Ok));
            } else {
                break;
            }
        }
        Poll::Ready(Some(Ok(short.concat().into())))
    })
}

/// Returns the gRPC frame header of a message: the compression flag (unset) and the length.
fn frame_header(message: &[Bytes], limit: usize) -> Result<Bytes, Status> {
    let length: usize = message.iter().map(Bytes::len).sum();
    match u32::try_from(length) {
        Ok(length_u32) if length <= limit => {
            Ok([&[0], &length_u32.to_be_bytes()[..]].concat().into())
        }
        _ => Err(Status::out_of_range(format!(
            "cannot send a message of {length} bytes: the limit is {limit} bytes"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn chunks_keep_order_and_do_not_copy_long_pieces(
            lengths in vec(vec(prop_oneof![0..3_usize, 20_000..2 * CHUNK_BYTES], 0..4), 0..5)
        ) {
            let piece = |length: &usize| Bytes::from(vec![*length as u8; *length]);
            let messages: Vec<Vec<_>> = lengths.iter().map(|of| of.iter().map(piece).collect()).collect();
            let mut wanted = Vec::new();
            for message in messages.iter().map(|pieces| pieces.concat()) {
                wanted.put_u8(0);
                wanted.put_u32(message.len() as u32);
                wanted.put_slice(&message);
            }
            let mut chunks = chunks(stream::iter(messages.clone()).chain(stream::pending()), usize::MAX);
            let sent: Vec<_> = std::iter::from_fn(|| chunks.next().now_or_never()??.ok()).collect();
            prop_assert!(sent.concat() == wanted);
            for long in messages.iter().flatten().filter(|piece| piece.len() >= CHUNK_BYTES) {
                prop_assert!(sent.iter().any(|chunk| chunk.as_ptr() == long.as_ptr()));
            }
        }
    }

    #[test]
    fn size_limit_applies_to_whole_message() {
        let message = [Bytes::from("ab"), Bytes::from("c")];
        assert!(frame_header(&message, 3).is_ok());
        assert!(frame_header(&message, 2).is_err());
    }
}

//! gRPC messages as the bytes they are.
//!
//! Generated message types lose unknown fields and copy what they hold. Where bytes are forwarded, stored or hashed, our
//! services and clients use [`RawCodec`] and read the bytes themselves. Where the same blocks go to several receivers, `body`
//! spares the copy for each that a codec has to make.

use std::collections::VecDeque;
use std::task::Poll;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, Stream, StreamExt as _};
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Passes messages through undecoded.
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

/// Bytes that are worth a system call: shorter pieces are put together, as far as they are there.
const CHUNK_BYTES: usize = 48 * 1024;

/// The body of a gRPC call that sends these messages, each given in pieces. It fails at one of more than `limit` bytes.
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
    // What is left of one message.
    let mut pieces = VecDeque::<Bytes>::new();
    stream::poll_fn(move |context| {
        let (mut short, mut length) = (Vec::new(), 0);
        while length < CHUNK_BYTES {
            if let Some(piece) = pieces.pop_front_if(|piece| piece.len() < CHUNK_BYTES) {
                length += piece.len();
                short.push(piece);
            } else if pieces.is_empty() {
                match messages.poll_next_unpin(context) {
                    Poll::Ready(Some(message)) => {
                        pieces.push_back(prefix(&message, limit)?);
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

/// What gRPC puts before a message: that it is not compressed, and its length.
fn prefix(message: &[Bytes], limit: usize) -> Result<Bytes, Status> {
    let length: usize = message.iter().map(Bytes::len).sum();
    match u32::try_from(length) {
        Ok(told) if length <= limit => Ok([&[0], &told.to_be_bytes()[..]].concat().into()),
        _ => Err(Status::out_of_range(format!(
            "a message of {length} bytes is not sent: the limit is {limit}"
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
        fn all_leaves_in_order_without_waiting_for_more_and_long_pieces_are_not_copied(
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
    fn the_limit_is_for_all_pieces_together() {
        let message = [Bytes::from("ab"), Bytes::from("c")];
        assert!(prefix(&message, 3).is_ok());
        assert!(prefix(&message, 2).is_err());
    }
}

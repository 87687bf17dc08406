//! Forwards a peer's messages to the instance that owns their stream (decision 0065).
//!
//! Each inbound link has a `relay` for each other instance, and `owner` serves the other end. A relay
//! that cannot forward stores the messages itself, so forwarding affects only the latency.
//!
//! After a TLS handshake with the node's own key, the instances authenticate each other (`greeting`).
//! The relay then sends one [frame](crate::transport::query_frame) for each batch. The owner returns
//! one byte for each batch that is durable, in order. It reports an error only by closing the
//! connection.

mod greeting;
pub(crate) mod owner;
pub(crate) mod relay;

use std::io::{self, ErrorKind};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::queues::{Epoch, Incoming, MessageId, StreamNumber};

/// The owner's response to a batch.
const ACKNOWLEDGED: u8 = 1;

/// The wire format of an [`Incoming`].
#[derive(BorshSerialize, BorshDeserialize)]
struct ForwardedMessage {
    stream: u8,
    epoch: Epoch,
    sequence: u64,
    body: Vec<u8>,
    witness: Option<Vec<u8>>,
    is_repeat: bool,
    connection: [u8; 8],
}

fn encode_batch(messages: &[Incoming]) -> io::Result<Vec<u8>> {
    let encode = |message: &Incoming| ForwardedMessage {
        stream: message.id.stream.get(),
        epoch: message.id.epoch,
        sequence: message.id.sequence,
        body: message.body.clone(),
        witness: message.witness.as_deref().map(<[u8]>::to_vec),
        is_repeat: message.is_repeat,
        connection: message.connection,
    };
    borsh::to_vec(&Vec::from_iter(messages.iter().map(encode)))
}

fn decode_batch(frame: &[u8]) -> io::Result<Vec<Incoming>> {
    let decode = |message| {
        let ForwardedMessage { stream, epoch, sequence, body, witness, is_repeat, connection } =
            message;
        let stream = StreamNumber::new(stream).ok_or(ErrorKind::InvalidData)?;
        let id = MessageId { stream, epoch, sequence };
        Ok(Incoming { id, body, witness: witness.map(Arc::from), is_repeat, connection })
    };
    borsh::from_slice::<Vec<ForwardedMessage>>(frame)?.into_iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_stable() {
        let id = MessageId { stream: StreamNumber::new(63).unwrap(), epoch: [1; 16], sequence: 2 };
        let witness = Some([4].into());
        let batch = [Incoming { id, body: vec![3], witness, is_repeat: true, connection: [5; 8] }];
        let mut frame = encode_batch(&batch).unwrap();
        assert_eq!(
            hex::encode(&frame),
            "010000003f010101010101010101010101010101010200000000000000010000000301010000000401\
             0505050505050505"
        );
        assert_eq!(decode_batch(&frame).unwrap(), batch);
        frame[4] = 64;
        assert!(decode_batch(&frame).is_err());
    }
}

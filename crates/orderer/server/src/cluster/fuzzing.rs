//! Exposes the private decoders of the Step stream to the fuzz targets in `fuzz/`.

use bytes::Bytes;

use super::wire::{self, Step};
use crate::channel::Transaction;

/// Decodes `bytes` as a `StepResponse` and as a `StepRequest`, and checks that a decoded request
/// round-trips. Returns the Raft message of a consensus request.
pub fn step(bytes: Bytes) -> Option<Bytes> {
    let _ = wire::decode_response(bytes.clone());
    let step = Step::decode(bytes).ok()?;
    let (encoded, message) = match step.clone() {
        Step::Consensus {
            channel,
            payload,
            metadata,
        } => {
            let pieces =
                wire::encode_consensus(&channel, std::slice::from_ref(&payload), &metadata);
            (pieces.concat().into(), Some(payload))
        }
        Step::Submit {
            channel,
            last_validation_seq,
            term,
            envelope,
        } => {
            let transaction = Transaction {
                validated_at: Some(last_validation_seq),
                term,
                envelope,
            };
            (wire::encode_submit(&channel, &transaction), None)
        }
        Step::Neither => return None,
    };
    assert_eq!(Step::decode(encoded), Ok(step));
    message
}

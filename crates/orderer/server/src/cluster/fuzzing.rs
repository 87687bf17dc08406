//! Exposes the private decoders of the Step stream to the fuzz targets in `fuzz/`.

use bytes::Bytes;

use super::wire::{self, Step};

/// Decodes `bytes` as a `StepResponse` and as a `StepRequest`, and checks that a decoded request
/// round-trips. Returns whether either decoder accepts them, and the Raft message of a consensus
/// request.
pub fn step(bytes: Bytes) -> (bool, Option<Bytes>) {
    let is_response = wire::decode_response(bytes.clone()).is_some();
    let Ok(step) = Step::decode(bytes) else {
        return (is_response, None);
    };
    if let Some(encoded) = step.clone().encode() {
        assert_eq!(Step::decode(encoded).as_ref(), Ok(&step));
    }
    match step {
        // Protobuf skips unknown fields, so a response also decodes as an empty consensus request.
        Step::Consensus(request) if request.payload.is_empty() => (is_response, None),
        Step::Consensus(request) => (true, Some(request.payload)),
        Step::Submit(_) | Step::Neither => (true, None),
    }
}

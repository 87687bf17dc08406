//! Exposes the private decoders of the Step stream to the fuzz targets in `fuzz/`.

use bytes::Bytes;

use super::wire::{self, Step};

/// Decodes `bytes` as a `StepResponse` and as a `StepRequest`, and checks that a decoded request
/// round-trips. Returns the Raft message of a consensus request.
pub fn step(bytes: Bytes) -> Option<Bytes> {
    let _ = wire::decode_response(bytes.clone());
    let step = Step::decode(bytes).ok()?;
    assert_eq!(Step::decode(step.clone().encode()?).as_ref(), Ok(&step));
    match step {
        Step::Consensus(request) => Some(request.payload),
        Step::Submit(_) | Step::Neither => None,
    }
}

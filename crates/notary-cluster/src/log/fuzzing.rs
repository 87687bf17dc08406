//! Exposes a worker's verification of blocks to the fuzz targets in `fuzz/`.

use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::Signer;
use quorate_fabric::proto::common::Block;
use quorate_notary::cluster::{LogBlock, LogError, LogPosition};

use super::chain::{self, Chain, Rejection};

/// Returns the position of the encoded genesis block of `channel`, if the block is valid.
pub fn genesis_position(encoded: &[u8], channel: &str) -> Option<LogPosition> {
    chain::genesis_position(encoded, channel).ok()
}

/// Returns the envelope in which a worker sends `record`.
pub fn record_envelope(record: &[u8], channel: &str, worker: &dyn Signer) -> Option<RawEnvelope> {
    chain::record_envelope(record.to_vec(), channel, worker, b"nonce", 0).ok()
}

/// Verifies the block after `position`. Returns `None` if the worker would ignore this copy.
///
/// # Errors
/// Returns the error that would stop the worker.
pub fn append(
    position: LogPosition,
    channel: &str,
    msp_id: &str,
    block: &Block,
) -> Result<Option<LogBlock>, LogError> {
    match Chain::resume(position, channel, msp_id)?.append(block) {
        Ok(verified) => Ok(verified),
        Err(Rejection::Copy(_)) => Ok(None),
        Err(Rejection::Permanent(error)) => Err(error),
    }
}

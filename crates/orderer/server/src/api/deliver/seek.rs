//! Resolves the start and stop positions of a Deliver request to block numbers, using the ledger
//! height at the time of the request.
//!
//! Some of the rules are surprising, but all of them match Fabric:
//!
//! * A stop position of *oldest* means the start block.
//! * A stop position of *next commit*, or one without a type, means block 0.
//! * *Newest* is resolved only once.
//! * A start above the height returns `NOT_FOUND`, even if the client is willing to wait.

use quorate_fabric::BlockNumber;
use quorate_fabric::proto::common::Status;
use quorate_fabric::proto::orderer::seek_info::{SeekBehavior, SeekContentType, SeekErrorResponse};
use quorate_fabric::proto::orderer::seek_position::Type;
use quorate_fabric::proto::orderer::{SeekInfo, SeekPosition};

/// The status and reason for a Deliver request whose block range cannot be served.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SeekError {
    pub(super) status: Status,
    pub(super) reason: String,
}

/// Returns `true` if the client accepts blocks even while the channel has no leader.
pub(super) fn is_best_effort(seek: &SeekInfo) -> bool {
    seek.error_response == SeekErrorResponse::BestEffort as i32
}

/// Returns `true` if the request must fail instead of waiting for a block that does not exist yet.
/// Unknown seek behaviours wait.
pub(super) fn fails_if_not_ready(seek: &SeekInfo) -> bool {
    seek.behavior == SeekBehavior::FailIfNotReady as i32
}

/// Returns `true` if the client requests blocks without their data. Unknown content types get whole
/// blocks.
pub(super) fn omits_data(seek: &SeekInfo) -> bool {
    seek.content_type == SeekContentType::HeaderWithSig as i32
}

/// Resolves `start` and `stop` to block numbers for a ledger that contains the blocks
/// `oldest..height`.
pub(super) fn resolve(
    start: &SeekPosition,
    stop: &SeekPosition,
    oldest: BlockNumber,
    height: BlockNumber,
) -> Result<(BlockNumber, BlockNumber), SeekError> {
    let not_found =
        |reason: &str| SeekError { status: Status::NotFound, reason: reason.to_owned() };
    let first = match &start.r#type {
        Some(Type::Oldest(_)) => oldest,
        Some(Type::Newest(_)) => height.prev().ok_or_else(|| not_found("the ledger is empty"))?,
        Some(Type::Specified(specified)) if specified.number > height.0 => {
            return Err(not_found("the start position is above the ledger height"));
        }
        Some(Type::Specified(specified)) => BlockNumber(specified.number),
        Some(Type::NextCommit(_)) => height,
        None => return Err(not_found("the start position has no type")),
    };
    let last = match &stop.r#type {
        Some(Type::Oldest(_)) => first,
        // Use the same height as for the start, so that newest-to-newest yields exactly one block
        // even if the chain grows.
        Some(Type::Newest(_)) => height.prev().unwrap_or_default(),
        Some(Type::Specified(specified)) if specified.number < first.0 => {
            return Err(SeekError {
                status: Status::BadRequest,
                reason: format!(
                    "start number {first} greater than stop number {}",
                    specified.number
                ),
            });
        }
        Some(Type::Specified(specified)) => BlockNumber(specified.number),
        Some(Type::NextCommit(_)) | None => BlockNumber::ZERO,
    };
    Ok((first, last))
}

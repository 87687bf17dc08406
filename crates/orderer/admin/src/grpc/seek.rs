//! Builds signed Deliver requests on the client side.

use prost::Message;
use quorate_fabric::BlockNumber;
use quorate_fabric::envelope::{RawEnvelope, sign};
use quorate_fabric::msp::{SignError, Signer};
use quorate_fabric::proto::common::{ChannelHeader, HeaderType};
use quorate_fabric::proto::orderer::seek_info::{SeekBehavior, SeekErrorResponse};
use quorate_fabric::proto::orderer::seek_position::Type;
use quorate_fabric::proto::orderer::{
    SeekInfo, SeekNewest, SeekNextCommit, SeekOldest, SeekPosition, SeekSpecified,
};

/// The start or stop position of a Deliver request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTarget {
    /// The oldest available block. As a stop position, it makes the Deliver request return only its
    /// start block.
    Oldest,
    /// The newest block at the time of the request.
    Newest,
    /// The block with this number. With [`BlockNumber::MAX`] as its stop position, a Deliver
    /// request never ends.
    Number(BlockNumber),
    /// The next block that the orderer will write. Useful only as the start of a Deliver request.
    NextCommit,
}

impl From<SeekTarget> for SeekPosition {
    fn from(position: SeekTarget) -> Self {
        Self {
            r#type: Some(match position {
                SeekTarget::Oldest => Type::Oldest(SeekOldest {}),
                SeekTarget::Newest => Type::Newest(SeekNewest {}),
                SeekTarget::Number(number) => Type::Specified(SeekSpecified { number: number.0 }),
                SeekTarget::NextCommit => Type::NextCommit(SeekNextCommit {}),
            }),
        }
    }
}

/// The parameters of a Deliver request.
#[derive(Debug, Clone)]
pub struct SeekRequest {
    /// The name of the channel whose blocks the Deliver request asks for.
    pub channel: String,
    /// The first block that the Deliver request asks the orderer to send.
    pub start: SeekTarget,
    /// The last block that the Deliver request asks the orderer to send.
    pub stop: SeekTarget,
    /// Whether the orderer returns `NOT_FOUND` instead of waiting for a block that does not exist
    /// yet.
    pub fail_if_not_ready: bool,
    /// Whether the orderer delivers blocks even while it has no known leader for the channel.
    pub best_effort: bool,
    /// The SHA-256 hash of the client's DER-encoded TLS certificate. Required by orderers that
    /// enforce mutual TLS.
    pub tls_certificate_hash: Option<[u8; 32]>,
}

impl SeekRequest {
    /// Creates a Deliver request for the blocks from `start` to `stop`. By default the request
    /// waits for blocks that do not exist yet, and is rejected by an orderer that has no leader and
    /// may therefore be stale.
    pub fn new(channel: impl Into<String>, start: SeekTarget, stop: SeekTarget) -> Self {
        Self {
            channel: channel.into(),
            start,
            stop,
            fail_if_not_ready: false,
            best_effort: false,
            tls_certificate_hash: None,
        }
    }

    /// Signs the Deliver request and returns it as an envelope with the timestamp `now`, in
    /// microseconds since the Unix epoch. By default, orderers accept the envelope for 15 minutes.
    /// `nonce` should be fresh random bytes.
    ///
    /// # Errors
    /// Returns an error if signing fails.
    pub fn sign(
        &self,
        signer: &dyn Signer,
        nonce: &[u8],
        now: i64,
    ) -> Result<RawEnvelope, SignError> {
        let mut header = ChannelHeader {
            r#type: HeaderType::DeliverSeekInfo.into(),
            channel_id: self.channel.clone(),
            tls_cert_hash: self.tls_certificate_hash.map_or_else(Vec::new, Vec::from),
            ..ChannelHeader::default()
        };
        let timestamp = header.timestamp.get_or_insert_default();
        timestamp.seconds = now.div_euclid(1_000_000);
        timestamp.nanos = i32::try_from(now.rem_euclid(1_000_000) * 1_000)
            .expect("the nanosecond part is below one billion");
        let behavior = if self.fail_if_not_ready {
            SeekBehavior::FailIfNotReady
        } else {
            SeekBehavior::BlockUntilReady
        };
        let error_response = if self.best_effort {
            SeekErrorResponse::BestEffort
        } else {
            SeekErrorResponse::Strict
        };
        let seek = SeekInfo {
            start: Some(self.start.into()),
            stop: Some(self.stop.into()),
            behavior: behavior.into(),
            error_response: error_response.into(),
            ..SeekInfo::default()
        };
        sign(&header, seek.encode_to_vec(), nonce, signer)
    }
}

//! Verifies the channel's blocks and extracts the workers' records, without I/O or a clock.
//!
//! The orderer's `ChannelConfig` is not used here, because it rejects every configuration that our
//! orderer cannot serve, such as one with a capability of a later Fabric. A reader needs only the
//! MSPs and the block validation policy.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use prost::Message as _;
use quorate_fabric::block::{self, BlockError};
use quorate_fabric::config::{CAPABILITIES, ChannelCapabilities};
use quorate_fabric::envelope::{self, EnvelopeParts, RawEnvelope};
use quorate_fabric::msp::{Membership, Msp, SignError, Signer};
use quorate_fabric::policy::{Policies, Policy, PolicyError};
use quorate_fabric::proto::common::{
    Block, Capabilities, ChannelHeader, ConfigEnvelope, HeaderType,
};
use quorate_fabric::proto::msp::{MspConfig, SerializedIdentity};
use quorate_notary::cluster::{LogBlock, LogError, LogPosition};
use quorate_runtime::tasks::error_chain;

const BLOCK_VALIDATION: &str = "/Channel/Orderer/BlockValidation";

/// The channel header extension that marks an envelope as a notary record. Never change it.
const RECORD_MARKER: &[u8] = b"quorate.notary.record";

/// The reason why a block, or a stored configuration, is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum BlockFault {
    #[error("cannot decode the block")]
    Undecodable(#[from] prost::DecodeError),
    #[error("cannot decode the block")]
    Unparsable(#[from] block::ParseError),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error("expected block {expected}, but found block {found}")]
    WrongNumber { expected: u64, found: u64 },
    #[error("the block contains a malformed envelope")]
    MalformedEnvelope,
    #[error("the block does not contain a channel configuration")]
    NoConfiguration,
    #[error("the block belongs to the channel `{found}`, not to `{expected}`")]
    WrongChannel { expected: String, found: String },
    #[error("the channel configuration contains an invalid policy")]
    Policy(#[from] PolicyError),
    #[error("the channel configuration has no policy {BLOCK_VALIDATION}")]
    NoPolicy,
}

/// The reason why a block was not added to the chain.
#[derive(Debug)]
pub(super) enum Rejection {
    /// This copy of the block is invalid. Another orderer may have a valid one.
    Copy(BlockFault),
    /// The block is validly signed, so no other copy can help.
    Permanent(LogError),
}

impl From<BlockError> for Rejection {
    fn from(error: BlockError) -> Self {
        Self::Copy(error.into())
    }
}

/// Returns the position of the encoded genesis block of `channel`.
pub(super) fn genesis_position(encoded: &[u8], channel: &str) -> Result<LogPosition, BlockFault> {
    let genesis = Block::decode(encoded)?;
    let header = block::header(&genesis)?;
    if header.number != 0 {
        let expected = 0;
        let found = header.number;
        return Err(BlockFault::WrongNumber { expected, found });
    }
    block::check_data_hash(&genesis)?;
    let envelopes = envelopes(&genesis)?;
    let configuration = configuration(&envelopes).ok_or(BlockFault::NoConfiguration)?;
    validation_policy(&configuration, channel)?;
    Ok(LogPosition { block: 0, hash: block::header_hash(header), configuration })
}

/// Returns the signed envelope that carries `record`. `nonce` must be fresh random bytes.
pub(super) fn record_envelope(
    record: Vec<u8>,
    channel: &str,
    signer: &dyn Signer,
    nonce: &[u8],
    now_seconds: i64,
) -> Result<RawEnvelope, SignError> {
    let mut header = ChannelHeader {
        r#type: HeaderType::Message.into(),
        channel_id: channel.to_owned(),
        tx_id: envelope::tx_id(nonce, &signer.creator()),
        extension: RECORD_MARKER.to_vec(),
        ..ChannelHeader::default()
    };
    header.timestamp.get_or_insert_default().seconds = now_seconds;
    envelope::sign(&header, record, nonce, signer)
}

/// The end of the verified chain.
pub(super) struct Chain {
    channel: String,
    msp_id: String,
    /// Its configuration is the envelope of the latest configuration block. Unlike the whole block,
    /// the envelope is the same at every orderer.
    position: LogPosition,
    policy: Policy,
}

impl Chain {
    /// Continues after the trusted `position`. Records come from members of the MSP `msp_id`.
    pub(super) fn resume(
        position: LogPosition,
        channel: &str,
        msp_id: &str,
    ) -> Result<Self, LogError> {
        Ok(Self {
            policy: validation_policy(&position.configuration, channel)
                .map_err(|fault| invalid_block(position.block, &fault))?,
            channel: channel.to_owned(),
            msp_id: msp_id.to_owned(),
            position,
        })
    }

    /// Returns the number of the block that is needed next.
    pub(super) fn next(&self) -> u64 {
        self.position.block.saturating_add(1)
    }

    /// Returns whether `block` is signed as the current configuration requires.
    pub(super) fn is_signed(&self, block: &Block) -> bool {
        block::verify_signatures(block, &self.policy).is_ok()
    }

    /// Verifies `block` and adds it to the chain. Returns `None` for a duplicate of an earlier
    /// block, which is not verified. After an error the chain is unchanged.
    pub(super) fn append(&mut self, block: &Block) -> Result<Option<LogBlock>, Rejection> {
        let header = block::header(block)?;
        let number = header.number;
        let hash = block::header_hash(header);
        if number < self.position.block || hash == self.position.hash {
            return Ok(None);
        }
        if number > self.next() {
            let expected = self.next();
            let found = number;
            return Err(Rejection::Copy(BlockFault::WrongNumber { expected, found }));
        }
        block::verify_signatures(block, &self.policy)?;
        if number == self.position.block || header.previous_hash != self.position.hash[..] {
            return Err(Rejection::Permanent(LogError::Fork { block: number }));
        }
        block::check_data_hash(block)?;
        let envelopes = envelopes(block).map_err(Rejection::Copy)?;
        if let Some(configuration) = configuration(&envelopes) {
            self.policy = validation_policy(&configuration, &self.channel)
                .map_err(|fault| Rejection::Permanent(invalid_block(number, &fault)))?;
            self.position.configuration = configuration;
        }
        self.position.block = number;
        self.position.hash = hash;
        let records = envelopes.iter().filter_map(|entry| self.record(entry));
        Ok(Some(LogBlock { position: self.position.clone(), records: records.collect() }))
    }

    /// Returns the record in `envelope`, if a worker wrote it. The orderers have already checked
    /// the creator's signature.
    fn record(&self, envelope: &RawEnvelope) -> Option<Vec<u8>> {
        let parts = EnvelopeParts::parse(envelope).ok()?;
        let header = &parts.channel_header;
        if !header.has_type(HeaderType::Message) || header.extension != RECORD_MARKER {
            return None;
        }
        let creator = SerializedIdentity::decode(parts.signature_header().ok()?.creator).ok()?;
        (creator.mspid == self.msp_id).then(|| parts.data.to_vec())
    }
}

fn invalid_block(block: u64, fault: &BlockFault) -> LogError {
    let reason = error_chain(fault);
    LogError::InvalidBlock { block, reason }
}

/// Returns the envelopes of a block.
///
/// The data hash covers only their concatenation, so a sender could hide a record by moving the
/// boundaries between them (CVE-2023-46132). Requiring the canonical encoding, in which orderers
/// store every envelope, leaves only one way to split the data.
fn envelopes(block: &Block) -> Result<Vec<RawEnvelope>, BlockFault> {
    let entries = block.data.iter().flat_map(|data| &data.data);
    entries
        .map(|entry| {
            RawEnvelope::decode(entry.clone())
                .ok()
                .filter(|envelope| !envelope.payload().is_empty())
                .filter(|envelope| envelope.encoded() == entry)
                .ok_or(BlockFault::MalformedEnvelope)
        })
        .collect()
}

/// Returns the encoded envelope of a configuration block, or `None` for any other block.
fn configuration(envelopes: &[RawEnvelope]) -> Option<Arc<[u8]>> {
    let [envelope] = envelopes else {
        return None;
    };
    let header = EnvelopeParts::parse(envelope).ok()?.channel_header;
    header.has_type(HeaderType::Config).then(|| Arc::from(&envelope.encoded()[..]))
}

/// Compiles the block validation policy in the encoded envelope of a configuration block.
fn validation_policy(configuration: &[u8], channel: &str) -> Result<Policy, BlockFault> {
    let parts = RawEnvelope::decode(configuration.to_vec().into())
        .ok()
        .and_then(|envelope| EnvelopeParts::parse(&envelope).ok())
        .ok_or(BlockFault::MalformedEnvelope)?;
    if parts.channel_header.channel_id != channel {
        return Err(BlockFault::WrongChannel {
            expected: channel.to_owned(),
            found: parts.channel_header.channel_id,
        });
    }
    let root = ConfigEnvelope::decode(parts.data)?
        .config
        .and_then(|config| config.channel_group)
        .ok_or(BlockFault::NoConfiguration)?;
    let capabilities = root.values.get(CAPABILITIES).map(|entry| &entry.value[..]);
    let capabilities = Capabilities::decode(capabilities.unwrap_or_default())?;
    let version = ChannelCapabilities::new(capabilities).msp_version();
    let mut msps = Vec::new();
    for (name, organisation) in root.groups.values().flat_map(|group| &group.groups) {
        let Some(value) = organisation.values.get("MSP") else {
            continue;
        };
        // An organisation that we cannot parse must not stop the notary. Leaving it out can only
        // make the policy harder to satisfy.
        match Msp::shared(&MspConfig::decode(value.value.as_slice())?, version) {
            Ok(msp) => msps.push(msp),
            Err(error) => {
                tracing::warn!("ignoring block signatures of the organisation {name}: {error}");
            }
        }
    }
    let policies = Policies::new("Channel", &root, Arc::new(Membership::new(msps)))?;
    policies.get(BLOCK_VALIDATION).ok_or(BlockFault::NoPolicy)
}

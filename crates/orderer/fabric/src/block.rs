//! Block hashing, block metadata and block signatures.
//!
//! A block is identified by the hash of its header. The header contains the hash of the block data
//! and the hash of the previous header. The metadata is not hashed, so every orderer can sign its
//! own copy of a block. Use [`new_block`] and [`sign`] to create a block, and [`check_link`] and
//! [`verify_signatures`] to validate a block from another orderer.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::BlockNumber;
use crate::envelope::{EnvelopeParts, RawEnvelope, SignatureHeader, WireError, signature_header};
use crate::msp::{SignError, Signer};
use crate::policy::{Policy, PolicyError, SignedData, verified_identities};
use crate::proto::common::{
    Block, BlockData, BlockHeader, BlockMetadata, BlockMetadataIndex, HeaderType, IdentifierHeader,
    LastConfig, Metadata, MetadataSignature, OrdererBlockMetadata,
};
use crate::proto::etcdraft;

/// The number of metadata entries in a Fabric block, one for each `BlockMetadataIndex`.
pub const METADATA_ENTRIES: usize = 5;

/// The maximum number of envelopes and metadata entries in a received block. An empty entry takes 2
/// bytes on the wire, but 32 in memory.
pub const MAX_ENTRIES: usize = 1024 * 1024;

/// The maximum size of a metadata entry that is decoded, in bytes. A signature takes about 1 KiB.
const MAX_METADATA_BYTES: usize = 1024 * 1024;

/// The maximum number of bytes that a block's signatures cover together. Each covers the same value
/// and header, so without a limit the time to verify a block is quadratic in its size.
const MAX_SIGNED_BYTES: usize = 16 * 1024 * 1024;

/// The SHA-256 hash of a block header or of block data.
pub type Hash = [u8; 32];

/// The reason why a block is malformed, inconsistent or out of sequence. The messages match
/// Fabric's.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// The block has no header.
    #[error("missing block header")]
    NoHeader,
    /// The block has no data.
    #[error("missing block data")]
    NoData,
    /// The block has no metadata.
    #[error("no metadata in block")]
    NoMetadata,
    /// The block metadata has no entry at the requested index.
    #[error("no metadata at index [{0}]")]
    NoMetadataEntry(&'static str),
    /// A part of the block cannot be decoded as the expected protobuf message.
    #[error("error unmarshalling {part} of block [{number}]")]
    Undecodable {
        /// The number of the block that cannot be decoded.
        number: u64,
        /// The name of the block part that cannot be decoded.
        part: &'static str,
        /// The protobuf decoding error.
        #[source]
        source: prost::DecodeError,
    },
    /// The metadata is much larger than any that an orderer writes.
    #[error("the {0} metadata of the block is too large")]
    MetadataTooLarge(&'static str),
    /// The signature header of a block signature cannot be decoded, so the signer is unknown.
    #[error("failed unmarshaling signature header for block with id {number}: {reason}")]
    SignatureHeader {
        /// The number of the rejected block.
        number: u64,
        /// The error from decoding the signature header of a block signature.
        reason: WireError,
    },
    /// The hash of the block data differs from the data hash in the block header.
    #[error(
        "computed hash of block ({number}) ({computed}) doesn't match claimed hash ({claimed})"
    )]
    DataHash {
        /// The number of the rejected block.
        number: u64,
        /// The computed hash of the block data, hex-encoded.
        computed: String,
        /// The data hash stated in the block header, hex-encoded.
        claimed: String,
    },
    /// The block number is not the previous block's number plus one.
    #[error("sequences {previous} and {number} were received consecutively")]
    Sequence {
        /// The number of the previous block.
        previous: u64,
        /// The number of the rejected block.
        number: u64,
    },
    /// The previous-block hash in the block header differs from the hash of the previous block's
    /// header.
    #[error(
        "block [{previous}]'s hash ({computed}) mismatches block [{number}]'s prev block hash \
         ({claimed})"
    )]
    PreviousHash {
        /// The number of the previous block.
        previous: u64,
        /// The computed hash of the previous block's header, hex-encoded.
        computed: String,
        /// The number of the rejected block.
        number: u64,
        /// The previous-block hash stated in the rejected block, hex-encoded.
        claimed: String,
    },
    /// The block signatures do not satisfy the channel's block validation policy.
    #[error(
        "the signatures of block [{number}] do not satisfy the channel's block validation \
         policy"
    )]
    Signatures {
        /// The number of the rejected block.
        number: u64,
        /// The reason why the block's signatures do not satisfy the block validation policy.
        #[source]
        source: PolicyError,
    },
}

/// The reason why bytes are not a block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The bytes are not a `common.Block` message.
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    /// The block has more than [`MAX_ENTRIES`] entries.
    #[error("the block has more than {MAX_ENTRIES} entries")]
    TooManyEntries,
}

/// Decodes a block from an untrusted source. The block shares the bytes of `encoded`.
///
/// # Errors
/// Returns an error if the bytes are not a block, or if it has too many entries.
pub fn parse(encoded: Bytes) -> Result<Block, ParseError> {
    const DATA_AND_METADATA_TAGS: [u32; 2] = [2, 3];
    let mut rest = &encoded[..];
    let mut entries = 0;
    while !rest.is_empty() {
        let (tag, mut list) = next_field(&mut rest)?;
        while DATA_AND_METADATA_TAGS.contains(&tag) && !list.is_empty() {
            next_field(&mut list)?;
            entries += 1;
            if entries > MAX_ENTRIES {
                return Err(ParseError::TooManyEntries);
            }
        }
    }
    Ok(Block::decode(encoded)?)
}

/// Skips a protobuf field. Returns its tag, and its content without a length prefix.
fn next_field<'a>(rest: &mut &'a [u8]) -> Result<(u32, &'a [u8]), prost::DecodeError> {
    let (tag, wire_type) = decode_key(rest)?;
    let start = *rest;
    skip_field(wire_type, tag, rest, DecodeContext::default())?;
    let mut content = &start[..start.len() - rest.len()];
    if wire_type == WireType::LengthDelimited {
        decode_varint(&mut content)?;
    }
    Ok((tag, content))
}

/// Encodes a block header for hashing: the ASN.1 DER sequence of block number, previous hash and
/// data hash.
#[must_use]
pub fn header_bytes(header: &BlockHeader) -> Vec<u8> {
    let number = header.number.to_be_bytes();
    let leading = (header.number.leading_zeros() / 8) as usize;
    // DER encodes a non-negative integer in its shortest form: at least one byte, with a leading
    // zero byte if the top bit is set.
    let number = &number[leading.min(7)..];
    let sign: &[u8] = if number[0] >= 0x80 { &[0] } else { &[] };

    let mut fields =
        Vec::with_capacity(number.len() + header.previous_hash.len() + header.data_hash.len() + 16);
    put_der(&mut fields, 0x02, &[sign, number]);
    put_der(&mut fields, 0x04, &[&header.previous_hash]);
    put_der(&mut fields, 0x04, &[&header.data_hash]);
    let mut out = Vec::with_capacity(fields.len() + 6);
    put_der(&mut out, 0x30, &[&fields]);
    out
}

fn put_der(out: &mut Vec<u8>, tag: u8, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    out.push(tag);
    if length < 0x80 {
        out.push(length as u8);
    } else {
        // Valid hashes have 32 bytes, but an untrusted header can contain longer values.
        let bytes = length.to_be_bytes();
        let leading = (length.leading_zeros() / 8) as usize;
        out.push(0x80 | (bytes.len() - leading) as u8);
        out.extend_from_slice(&bytes[leading..]);
    }
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Returns the hash of a block header, which the next block stores as its previous hash.
#[must_use]
pub fn header_hash(header: &BlockHeader) -> Hash {
    sha256([header_bytes(header)])
}

/// Returns the SHA-256 hash of the concatenated envelopes of a block.
#[must_use]
pub fn data_hash(data: &BlockData) -> Hash {
    sha256(&data.data)
}

fn sha256(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Hash {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part.as_ref());
    }
    let digest = context.finish();
    Hash::try_from(digest.as_ref()).expect("a SHA-256 digest has 32 bytes")
}

/// Creates an unsigned block of `envelopes`, with a complete header and five empty metadata
/// entries.
#[must_use]
pub fn new_block(number: BlockNumber, previous_hash: &[u8], envelopes: Vec<Bytes>) -> Block {
    let data = BlockData { data: envelopes };
    Block {
        header: Some(BlockHeader {
            number: number.0,
            previous_hash: Bytes::copy_from_slice(previous_hash),
            data_hash: Bytes::copy_from_slice(&data_hash(&data)),
        }),
        data: Some(data),
        metadata: Some(BlockMetadata { metadata: vec![Bytes::new(); METADATA_ENTRIES] }),
    }
}

/// Returns the block's header.
///
/// # Errors
/// Returns [`BlockError::NoHeader`] if the block has no header.
pub fn header(block: &Block) -> Result<&BlockHeader, BlockError> {
    block.header.as_ref().ok_or(BlockError::NoHeader)
}

/// Checks that the block data matches the data hash in the block header.
///
/// # Errors
/// Returns an error if the hashes differ, or if the header or the data is missing.
pub fn check_data_hash(block: &Block) -> Result<(), BlockError> {
    let header = header(block)?;
    let computed = data_hash(block.data.as_ref().ok_or(BlockError::NoData)?);
    if header.data_hash != computed[..] {
        return Err(BlockError::DataHash {
            number: header.number,
            computed: hex::encode(computed),
            claimed: hex::encode(&header.data_hash),
        });
    }
    Ok(())
}

/// Checks that the block data matches the block header, and that the block directly follows the
/// block whose header is `previous`.
///
/// # Errors
/// Returns an error if the block is incomplete, or if its data hash, number or previous hash is
/// wrong.
pub fn check_link(previous: &BlockHeader, block: &Block) -> Result<(), BlockError> {
    check_data_hash(block)?;
    let header = header(block)?;
    if previous.number.checked_add(1) != Some(header.number) {
        return Err(BlockError::Sequence { previous: previous.number, number: header.number });
    }
    let computed = header_hash(previous);
    if header.previous_hash != computed[..] {
        return Err(BlockError::PreviousHash {
            previous: previous.number,
            computed: hex::encode(computed),
            number: header.number,
            claimed: hex::encode(&header.previous_hash),
        });
    }
    Ok(())
}

/// Returns the parsed message of a block that contains exactly one envelope, as configuration
/// blocks do. Returns `None` for other blocks, and for an envelope that cannot be parsed, which
/// other nodes also treat as an ordinary message.
#[must_use]
pub fn single_message(block: &Block) -> Option<EnvelopeParts> {
    let [envelope] = block.data.as_ref()?.data.as_slice() else {
        return None;
    };
    let envelope = RawEnvelope::decode(envelope.clone()).ok()?;
    EnvelopeParts::parse(&envelope).ok()
}

/// Returns whether the block is a configuration block, that is, contains exactly one envelope of
/// type `CONFIG` or `ORDERER_TRANSACTION`.
#[must_use]
pub fn is_config(block: &Block) -> bool {
    single_message(block).is_some_and(|parts| {
        let header = parts.channel_header;
        header.has_type(HeaderType::Config) || header.has_type(HeaderType::OrdererTransaction)
    })
}

fn decode<M: Message + Default>(
    block: &Block,
    part: &'static str,
    bytes: &[u8],
) -> Result<M, BlockError> {
    M::decode(bytes).map_err(|source| BlockError::Undecodable {
        number: block.header.as_ref().map_or(0, |header| header.number),
        part,
        source,
    })
}

/// Decodes the block metadata entry at `index`. An empty entry decodes to an empty message.
///
/// # Errors
/// Returns an error if the entry is missing, too large or not a valid `Metadata` message.
pub fn metadata(block: &Block, index: BlockMetadataIndex) -> Result<Metadata, BlockError> {
    let name = index.as_str_name();
    let entries = block.metadata.as_ref().ok_or(BlockError::NoMetadata)?;
    let entry = entries.metadata.get(index as usize);
    let entry = entry.ok_or(BlockError::NoMetadataEntry(name))?;
    if entry.len() > MAX_METADATA_BYTES {
        return Err(BlockError::MetadataTooLarge(name));
    }
    decode(block, name, entry)
}

/// Replaces the block metadata entry at `index`, first padding the metadata to [`METADATA_ENTRIES`]
/// entries.
pub fn set_metadata(block: &mut Block, index: BlockMetadataIndex, value: Bytes) {
    let entries = &mut block.metadata.get_or_insert_default().metadata;
    if entries.len() < METADATA_ENTRIES {
        entries.resize(METADATA_ENTRIES, Bytes::new());
    }
    entries[index as usize] = value;
}

/// Decodes the metadata that orderers sign along with the block header: the last configuration
/// block number and the consenter metadata. Returns `None` if that metadata is empty.
fn orderer_metadata(block: &Block) -> Result<Option<OrdererBlockMetadata>, BlockError> {
    let entry = metadata(block, BlockMetadataIndex::Signatures)?;
    if entry.value.is_empty() {
        return Ok(None);
    }
    decode(block, "orderer block metadata", &entry.value).map(Some)
}

/// Returns the number of the last configuration block, as recorded in this block's metadata. A
/// configuration block records its own number.
///
/// # Errors
/// Returns an error if the metadata is missing or cannot be decoded.
pub fn last_config(block: &Block) -> Result<BlockNumber, BlockError> {
    let last_config = match orderer_metadata(block)? {
        Some(orderer_metadata) => orderer_metadata.last_config.unwrap_or_default(),
        // Orderers before Fabric 1.4.1 wrote the number to a separate metadata entry.
        None => {
            let entry = metadata(block, BlockMetadataIndex::LastConfig)?;
            decode::<LastConfig>(block, "LastConfig", &entry.value)?
        }
    };
    Ok(BlockNumber(last_config.index))
}

/// Returns the Raft metadata stored in the block, or `None` if it has none, as in a genesis block.
///
/// # Errors
/// Returns an error if the block metadata is missing or cannot be decoded.
pub fn consenter_metadata(block: &Block) -> Result<Option<etcdraft::BlockMetadata>, BlockError> {
    let entry = match orderer_metadata(block)? {
        Some(signed) => decode(block, "consenter metadata", &signed.consenter_metadata)?,
        None => metadata(block, BlockMetadataIndex::Orderer)?,
    };
    if entry.value.is_empty() {
        return Ok(None);
    }
    decode(block, "etcdraft metadata", &entry.value).map(Some)
}

/// Signs a block before it is stored, and writes its signature and last-configuration metadata
/// entries.
///
/// `last_config` is the number of the last configuration block, or the block's own number if it is
/// a configuration block. The signer must not have used `nonce` before.
///
/// # Errors
/// Returns an error if the signer's key cannot be used.
pub fn sign(
    block: &mut Block,
    last_config: BlockNumber,
    consenter: &etcdraft::BlockMetadata,
    nonce: &[u8],
    signer: &dyn Signer,
) -> Result<(), SignError> {
    let last_config = LastConfig { index: last_config.0 };
    let value = OrdererBlockMetadata {
        last_config: Some(last_config),
        consenter_metadata: unsigned_metadata(consenter),
    }
    .encode_to_vec();
    let signature_header = signature_header(signer, nonce);
    let header = block.header.get_or_insert_default();
    let signature = signer.sign(&signature_input(&value, &signature_header, header))?;

    let signed = Metadata {
        value,
        signatures: vec![MetadataSignature {
            signature_header,
            signature,
            identifier_header: Vec::new(),
        }],
    };
    let signed = signed.encode_to_vec();
    let unsigned = unsigned_metadata(&last_config);
    set_metadata(block, BlockMetadataIndex::Signatures, signed.into());
    set_metadata(block, BlockMetadataIndex::LastConfig, unsigned.into());
    Ok(())
}

fn unsigned_metadata(value: &impl Message) -> Vec<u8> {
    let value = value.encode_to_vec();
    let signatures = Vec::new();
    Metadata { value, signatures }.encode_to_vec()
}

/// Returns the bytes that an orderer signs for a block: the metadata value, the signature header
/// and the encoded block header, concatenated.
#[must_use]
pub fn signature_input(value: &[u8], signature_header: &[u8], header: &BlockHeader) -> Vec<u8> {
    [value, signature_header, &header_bytes(header)].concat()
}

/// Returns the block's signatures for policy evaluation. A genesis block has none. The items are
/// built lazily, because each holds a copy of nearly the same signed bytes.
///
/// # Errors
/// Returns an error if the block header or metadata is missing or cannot be decoded.
pub fn signatures(block: &Block) -> Result<impl Iterator<Item = SignedData>, BlockError> {
    resolve_signatures(block, |_| None)
}

/// Like [`signatures`], but looks up the signers that an `IdentifierHeader` names with `consenter`.
/// An unknown signer gets an empty identity, which satisfies no policy.
fn resolve_signatures(
    block: &Block,
    consenter: impl Fn(u32) -> Option<Bytes>,
) -> Result<impl Iterator<Item = SignedData>, BlockError> {
    let header = header(block)?;
    let metadata = metadata(block, BlockMetadataIndex::Signatures)?;
    let number = header.number;
    let shared_bytes = metadata.value.len() + header.encoded_len();
    if shared_bytes.saturating_mul(metadata.signatures.len()) > MAX_SIGNED_BYTES {
        let name = BlockMetadataIndex::Signatures.as_str_name();
        return Err(BlockError::MetadataTooLarge(name));
    }
    let mut signatures = Vec::with_capacity(metadata.signatures.len());
    for signature in metadata.signatures {
        if signature.signature_header.is_empty() && !signature.identifier_header.is_empty() {
            let encoded = Bytes::from(signature.identifier_header);
            let signer: IdentifierHeader = decode(block, "identifier header", &encoded)?;
            let identity = consenter(signer.identifier).unwrap_or_default();
            signatures.push((encoded, identity, signature.signature));
            continue;
        }
        let signature_header = Bytes::from(signature.signature_header);
        let signer = SignatureHeader::decode(&signature_header)
            .map_err(|reason| BlockError::SignatureHeader { number, reason })?;
        signatures.push((signature_header, signer.creator, signature.signature));
    }
    let value = metadata.value;
    Ok(signatures.into_iter().map(move |(signature_header, identity, signature)| SignedData {
        data: signature_input(&value, &signature_header, header).into(),
        identity,
        signature: signature.into(),
    }))
}

/// Verifies the block's signatures against the channel's `/Channel/Orderer/BlockValidation` policy.
///
/// # Errors
/// Returns an error if the signatures cannot be decoded or do not satisfy the policy.
pub fn verify_signatures(block: &Block, policy: &Policy) -> Result<(), BlockError> {
    let number = header(block)?.number;
    let membership = policy.membership();
    let signatures = resolve_signatures(block, |id| membership.consenter(id))?;
    let signers = verified_identities(membership, signatures);
    policy.evaluate_identities(&signers).map_err(|source| BlockError::Signatures { number, source })
}

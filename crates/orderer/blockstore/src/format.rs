//! Fabric's block file format.
//!
//! A block file is a sequence of records, each consisting of a length (a protobuf varint) and a
//! body. The body is not a protobuf message but uses Fabric's own layout:
//!
//! ```text
//! varint number · bytes data hash · bytes previous hash
//! varint n · n × bytes envelope
//! varint n · n × bytes metadata entry          ("bytes" = varint length, content)
//! ```
//!
//! The decoder must handle arbitrary input, because a file may contain a torn write or be corrupt.

use bytes::Bytes;
use prost::encoding::{encode_varint, encoded_len_varint};
use quorate_fabric::proto::common::{Block, BlockData, BlockHeader, BlockMetadata};

/// The maximum length of a 64-bit varint, in bytes.
pub(super) const MAX_VARINT_BYTES: usize = 10;

/// An error from decoding a block stored in a block file. Describes the part that is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RecordFormatError(pub(super) &'static str);

/// Encodes a block as a block file record: a length prefix, then the block in Fabric's file layout.
pub(super) fn encode_record(block: &Block) -> Vec<u8> {
    let body = body_length(block);
    let mut out = Vec::with_capacity(body + MAX_VARINT_BYTES);
    encode_varint(body as u64, &mut out);
    let start = out.len();
    if let Some(header) = &block.header {
        encode_varint(header.number, &mut out);
        put_bytes(&mut out, &header.data_hash);
        put_bytes(&mut out, &header.previous_hash);
    }
    for list in envelopes_and_metadata(block) {
        encode_varint(list.len() as u64, &mut out);
        for item in list {
            put_bytes(&mut out, item);
        }
    }
    debug_assert_eq!(out.len() - start, body);
    out
}

pub(super) fn length_prefix(length: u32) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(MAX_VARINT_BYTES);
    encode_varint(u64::from(length), &mut prefix);
    prefix
}

fn envelopes_and_metadata(block: &Block) -> [&[Bytes]; 2] {
    let envelopes = block.data.as_ref().map(|data| &data.data[..]);
    let metadata = block.metadata.as_ref().map(|entries| &entries.metadata[..]);
    [envelopes.unwrap_or_default(), metadata.unwrap_or_default()]
}

fn body_length(block: &Block) -> usize {
    let mut length = 0;
    if let Some(header) = &block.header {
        length += encoded_len_varint(header.number)
            + bytes_length(&header.data_hash)
            + bytes_length(&header.previous_hash);
    }
    for list in envelopes_and_metadata(block) {
        length += encoded_len_varint(list.len() as u64);
        length += list.iter().map(|item| bytes_length(item)).sum::<usize>();
    }
    length
}

/// Decodes a block from the body of a block file record, which must span all of `body`. The
/// returned block shares the input's bytes.
pub(super) fn decode_body(body: &Bytes) -> Result<Block, RecordFormatError> {
    let (block, length) = decode_body_prefix(body)?;
    if length != body.len() {
        let reason = "unexpected bytes after the end of the block";
        return Err(RecordFormatError(reason));
    }
    Ok(block)
}

/// Decodes a block from the block file record body at the start of `bytes`, ignoring trailing data.
/// Returns the block and the length of the body.
pub(super) fn decode_body_prefix(bytes: &Bytes) -> Result<(Block, usize), RecordFormatError> {
    let rest = &mut bytes.clone();
    let header = BlockHeader {
        number: read_varint(rest).ok_or(RecordFormatError("the block number is missing"))?,
        data_hash: read_bytes(rest).ok_or(RecordFormatError("the data hash is missing"))?,
        previous_hash: read_bytes(rest).ok_or(RecordFormatError("the previous hash is missing"))?,
    };
    let data = read_list(rest).ok_or(RecordFormatError("the envelope list is truncated"))?;
    let metadata = read_list(rest).ok_or(RecordFormatError("the metadata is truncated"))?;
    let block = Block {
        header: Some(header),
        data: Some(BlockData { data }),
        metadata: Some(BlockMetadata { metadata }),
    };
    Ok((block, bytes.len() - rest.len()))
}

/// Decodes the varint at the start of `bytes` and returns its value and length. Returns `None` if
/// the varint is truncated or exceeds 64 bits.
pub(super) fn decode_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut rest = bytes;
    let value = prost::encoding::decode_varint(&mut rest).ok()?;
    Some((value, bytes.len() - rest.len()))
}

fn read_varint(rest: &mut Bytes) -> Option<u64> {
    prost::encoding::decode_varint(rest).ok()
}

fn read_bytes(rest: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(read_varint(rest)?).ok()?;
    (length <= rest.len()).then(|| rest.split_to(length))
}

fn read_list(rest: &mut Bytes) -> Option<Vec<Bytes>> {
    let count = read_varint(rest)?;
    // Each item takes at least one byte. Reject larger counts before allocating.
    if count > rest.len() as u64 {
        return None;
    }
    (0..count).map(|_| read_bytes(rest)).collect()
}

fn put_bytes(out: &mut Vec<u8>, content: &[u8]) {
    encode_varint(content.len() as u64, out);
    out.extend_from_slice(content);
}

fn bytes_length(content: &[u8]) -> usize {
    encoded_len_varint(content.len() as u64) + content.len()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;
    use proptest::prelude::*;

    fn any_block() -> impl Strategy<Value = Block> {
        let items = || {
            proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..8)
                .prop_map(|items| items.into_iter().map(Bytes::from).collect::<Vec<_>>())
        };
        let hash = || proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        (any::<u64>(), hash(), hash(), items(), items()).prop_map(
            |(number, data_hash, previous_hash, data, metadata)| Block {
                header: Some(BlockHeader { number, data_hash, previous_hash }),
                data: Some(BlockData { data }),
                metadata: Some(BlockMetadata { metadata }),
            },
        )
    }

    fn record_body(record: Vec<u8>) -> Bytes {
        let (length, start) = decode_varint(&record).unwrap();
        let body = Bytes::from(record).slice(start..);
        assert_eq!(body.len() as u64, length);
        body
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(written in any_block()) {
            prop_assert_eq!(decode_body(&record_body(encode_record(&written))).unwrap(), written);
        }

        #[test]
        fn a_cut_record_is_refused(written in any_block(), cut in any::<prop::sample::Index>()) {
            let body = record_body(encode_record(&written));
            let prefix_len = cut.index(body.len());
            prop_assert!(decode_body(&body.slice(..prefix_len)).is_err());
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let bytes = Bytes::from(bytes);
            if let Ok((_, length)) = decode_body_prefix(&bytes) {
                prop_assert!(length <= bytes.len());
            }
        }

        #[test]
        fn varints_round_trip(value in any::<u64>()) {
            let mut out = Vec::new();
            encode_varint(value, &mut out);
            prop_assert_eq!(decode_varint(&out), Some((value, out.len())));
        }
    }

    #[test]
    fn truncated_and_overflowing_varints_are_rejected() {
        let ten_bytes = |last: u8| [&[0xff; 9][..], &[last]].concat();
        assert_eq!(decode_varint(&ten_bytes(1)), Some((u64::MAX, 10)));
        assert_eq!(decode_varint(&[0x81, 0, 7]), Some((1, 2)));
        for bad in [vec![], vec![0xff; 9], ten_bytes(2), vec![0x80; 11]] {
            assert_eq!(decode_varint(&bad), None, "{bad:x?}");
        }
    }

    #[test]
    fn huge_item_count_does_not_allocate() {
        let mut bytes = vec![1, 0, 0];
        encode_varint(u64::MAX, &mut bytes);
        assert_eq!(
            decode_body(&Bytes::from(bytes)),
            Err(RecordFormatError("the envelope list is truncated"))
        );
    }
}

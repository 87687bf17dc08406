//! Reads and writes the protobuf wire format field by field, without copying and without a schema.
//!
//! Generated types drop unknown fields, copy payloads, and do not reject the same inputs as
//! Fabric's protobuf library. Envelopes and Raft messages, where that matters, use this module
//! instead. Every length is checked against the remaining input, and no length from the input
//! causes an allocation.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// The maximum nesting depth of protobuf groups, the same as in Go's library. Groups are deprecated
/// but must still be skipped.
const MAX_GROUP_DEPTH: usize = 10_000;
/// The largest field number that protobuf allows.
const MAX_FIELD_NUMBER: u64 = (1 << 29) - 1;

/// The error returned when protobuf input is truncated or has an invalid tag or length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

/// One field of an encoded protobuf message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    /// The number that identifies the field in the message's protobuf schema.
    pub number: u32,
    /// The value of the protobuf field, as far as its wire type reveals it.
    pub value: Value,
    /// The byte range of the whole field, including its tag, within the message.
    pub span: Range<usize>,
}

/// The value of a protobuf field, by wire type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// An integer, a boolean or an enum value.
    Varint(u64),
    /// The byte range of a bytes, string or message value within the enclosing message.
    Bytes(Range<usize>),
    /// A fixed-width number or a protobuf group. None of the messages that this crate reads has
    /// such a field.
    Other,
}

/// Iterates over the fields of one encoded protobuf message.
pub struct FieldReader<'a> {
    message: &'a [u8],
    offset: usize,
}

impl<'a> FieldReader<'a> {
    /// Creates a reader for the fields of `message`.
    pub fn new(message: &'a [u8]) -> Self {
        Self { message, offset: 0 }
    }

    /// Returns the next field, or `None` at the end of the message.
    #[expect(clippy::should_implement_trait, reason = "callers use `?` on the result")]
    pub fn next(&mut self) -> Result<Option<Field>, Malformed> {
        if self.offset == self.message.len() {
            return Ok(None);
        }
        let start = self.offset;
        let (number, wire_type) = self.tag()?;
        let value = match wire_type {
            0 => Value::Varint(self.varint()?),
            2 => Value::Bytes(self.skip_length_delimited()?),
            other => {
                self.skip_other(number, other)?;
                Value::Other
            }
        };
        Ok(Some(Field { number, value, span: start..self.offset }))
    }

    fn tag(&mut self) -> Result<(u32, u8), Malformed> {
        let tag = self.varint()?;
        let number = tag >> 3;
        if number == 0 || number > MAX_FIELD_NUMBER {
            return Err(Malformed);
        }
        // The casts are lossless: the number is below 2^29, and the wire type has three bits.
        Ok((number as u32, (tag & 7) as u8))
    }

    fn varint(&mut self) -> Result<u64, Malformed> {
        let mut rest = &self.message[self.offset..];
        let value = decode_varint(&mut rest).map_err(|_| Malformed)?;
        self.offset = self.message.len() - rest.len();
        Ok(value)
    }

    fn skip(&mut self, length: usize) -> Result<Range<usize>, Malformed> {
        if length > self.message.len() - self.offset {
            return Err(Malformed);
        }
        let start = self.offset;
        self.offset += length;
        Ok(start..self.offset)
    }

    fn skip_length_delimited(&mut self) -> Result<Range<usize>, Malformed> {
        let length = usize::try_from(self.varint()?).map_err(|_| Malformed)?;
        self.skip(length)
    }

    /// Skips the rest of a fixed-width field or of a group, including nested groups.
    fn skip_other(&mut self, mut number: u32, mut wire_type: u8) -> Result<(), Malformed> {
        let mut open_groups: Vec<u32> = Vec::new();
        loop {
            match wire_type {
                0 => _ = self.varint()?,
                1 => _ = self.skip(8)?,
                2 => _ = self.skip_length_delimited()?,
                3 if open_groups.len() < MAX_GROUP_DEPTH => open_groups.push(number),
                4 if open_groups.last() == Some(&number) => _ = open_groups.pop(),
                5 => _ = self.skip(4)?,
                _ => return Err(Malformed),
            }
            if open_groups.is_empty() {
                return Ok(());
            }
            (number, wire_type) = self.tag()?;
        }
    }
}

/// Appends a varint field, even if its value is zero.
pub fn put_varint(out: &mut Vec<u8>, number: u32, value: u64) {
    encode_varint(u64::from(number) << 3, out);
    encode_varint(value, out);
}

/// Appends a length-delimited field, even if it is empty.
pub fn put_bytes(out: &mut Vec<u8>, number: u32, value: &[u8]) {
    put_header(out, number, value.len());
    out.extend_from_slice(value);
}

/// Appends the tag and length of a length-delimited field. The caller appends the `length` content
/// bytes next.
pub fn put_header(out: &mut Vec<u8>, number: u32, length: usize) {
    encode_varint(u64::from(number) << 3 | 2, out);
    encode_varint(length as u64, out);
}

/// Returns the encoded length of a varint field whose field number is below 16.
pub fn varint_field_len(value: u64) -> usize {
    1 + encoded_len_varint(value)
}

/// Returns the encoded length of a field with `length` content bytes whose field number is below
/// 16.
pub fn bytes_field_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    fn read_all(message: &[u8]) -> Result<Vec<Field>, Malformed> {
        let mut fields = FieldReader::new(message);
        let mut out = Vec::new();
        while let Some(field) = fields.next()? {
            out.push(field);
        }
        Ok(out)
    }

    #[test]
    fn all_wire_types_are_read() {
        let message = [
            0x08, 0x96, 0x01, // 1: varint 150
            0x12, 0x02, 0xaa, 0xbb, // 2: two bytes
            0x19, 1, 2, 3, 4, 5, 6, 7, 8, // 3: fixed64
            0x25, 1, 2, 3, 4, // 4: fixed32
            0x2b, 0x08, 0x01, 0x33, 0x34,
            0x2c, // 5: a group that contains a varint and a group
        ];
        let fields = read_all(&message).unwrap();
        assert_eq!(fields.iter().map(|f| f.number).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        assert_eq!(fields[0].value, Value::Varint(150));
        assert_eq!(fields[1].value, Value::Bytes(5..7));
        assert_eq!(fields[4].span, 21..27);
    }

    #[test]
    fn malformed_input_is_rejected() {
        for bad in [
            &[0xff, 0xff, 0xff][..], // truncated tag
            &[0x00, 0x01],           // field number 0
            &[0x08],                 // missing value
            &[0x12, 0x02, 0x01],     // truncated value
            &[0x12, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01], // length 2^64-1
            &[0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02], // 65 bits
            &[0x0e],                 // wire type 6
            &[0x0c],                 // group end without a start
            &[0x0b, 0x14],           // mismatched group end
            &[0x0b],                 // unterminated group
        ] {
            assert_eq!(read_all(bad), Err(Malformed), "{bad:x?}");
        }
        assert_eq!(read_all(&vec![0x0b; MAX_GROUP_DEPTH + 1]), Err(Malformed));
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = read_all(&bytes);
        }

        #[test]
        fn what_is_written_is_read_and_measured(
            number in 1u32..16,
            value: u64,
            bytes in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let mut out = Vec::new();
            put_varint(&mut out, number, value);
            prop_assert_eq!(out.len(), varint_field_len(value));
            put_bytes(&mut out, number, &bytes);
            prop_assert_eq!(out.len(), varint_field_len(value) + bytes_field_len(bytes.len()));
            let fields = read_all(&out).unwrap();
            prop_assert_eq!(&fields[0].value, &Value::Varint(value));
            let Value::Bytes(range) = fields[1].value.clone() else {
                return Err(TestCaseError::fail("bytes"));
            };
            prop_assert_eq!(&out[range], &bytes[..]);
        }
    }
}

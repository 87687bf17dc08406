//! The canonical binary encoding of ledger values.
//!
//! Values are encoded with [Borsh](https://borsh.io), which is little-endian, length-prefixed and
//! deterministic. A value that is stored, sent, hashed or signed on its own starts with a version
//! tag, so that later formats can coexist with this one.
//!
//! [`decode`] accepts exactly the bytes that [`encode`] produces, so each value has one encoding
//! and one hash. It rejects trailing bytes and non-canonical encodings, such as an unsorted set or
//! a differently spelled name. Memory use is proportional to the input size, whatever lengths the
//! input declares, because Borsh allocates as it reads.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};

/// An error from decoding a value from its canonical encoding.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input exceeds the size limit for this type of value.
    #[error("{what}: {size} bytes exceed the limit of {max}")]
    TooLarge {
        /// The name of the type of value that could not be decoded, e.g. "transaction".
        what: &'static str,
        /// The size of the input, in bytes.
        size: usize,
        /// The size limit, in bytes.
        max: usize,
    },
    /// The input is truncated, declares an impossible length, has an unknown version or contains an
    /// invalid field.
    #[error("{what}: malformed encoding; the data is corrupt, or another release wrote it")]
    Malformed {
        /// The name of the type of value that could not be decoded, e.g. "transaction".
        what: &'static str,
        /// The underlying decoder error.
        #[source]
        source: io::Error,
    },
    /// The input continues after the end of the value.
    #[error("{what}: {count} bytes follow the end of the value")]
    TrailingBytes {
        /// The name of the type of value that could not be decoded, e.g. "transaction".
        what: &'static str,
        /// The number of trailing bytes.
        count: usize,
    },
    /// The input can be decoded, but is not the canonical encoding of the value.
    #[error("{what}: not in canonical form")]
    NotCanonical {
        /// The name of the type of value that could not be decoded, e.g. "transaction".
        what: &'static str,
    },
    /// The value is well formed but violates a rule of its type.
    #[error("{what}: {reason}")]
    Invalid {
        /// The name of the type of value that could not be decoded, e.g. "transaction".
        what: &'static str,
        /// A description of the violated rule.
        reason: String,
    },
}

impl DecodeError {
    pub(crate) fn invalid(what: &'static str, reason: impl ToString) -> Self {
        Self::Invalid { what, reason: reason.to_string() }
    }
}

/// Returns the canonical encoding of `value`.
///
/// # Panics
/// Panics if the value contains a list with more than 2³² − 1 elements. The constructors in this
/// crate enforce much lower limits.
pub fn encode<T: BorshSerialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    value.serialize(&mut bytes).expect(
        "encoding to memory fails only for lists of 2^32 or more elements, which \
             constructors reject",
    );
    bytes
}

/// Decodes a value from its canonical encoding. `what` names the type of value in errors, and `max`
/// is the maximum input size in bytes.
pub fn decode<T: BorshSerialize + BorshDeserialize>(
    what: &'static str,
    bytes: &[u8],
    max: usize,
) -> Result<T, DecodeError> {
    let size = bytes.len();
    if size > max {
        return Err(DecodeError::TooLarge { what, size, max });
    }
    let mut rest = bytes;
    let value = T::deserialize(&mut rest).map_err(|source| {
        // Preserve the specific error of a nested value instead of reporting corruption.
        source
            .downcast::<DecodeError>()
            .unwrap_or_else(|source| DecodeError::Malformed { what, source })
    })?;
    if !rest.is_empty() {
        let count = rest.len();
        return Err(DecodeError::TrailingBytes { what, count });
    }
    let mut comparer = ComparingWriter { expected: bytes };
    match value.serialize(&mut comparer) {
        Ok(()) if comparer.expected.is_empty() => Ok(value),
        _ => Err(DecodeError::NotCanonical { what }),
    }
}

/// The version tag of a value that has only one format so far.
#[derive(BorshSerialize, BorshDeserialize)]
enum Versioned<T> {
    V1(T),
}

/// Returns the canonical encoding of `value`, prefixed with the tag of format version 1.
pub(crate) fn encode_v1<T: BorshSerialize>(value: T) -> Vec<u8> {
    encode(&Versioned::V1(value))
}

/// Decodes the output of [`encode_v1`]. The arguments are those of [`decode`].
pub(crate) fn decode_v1<T: BorshSerialize + BorshDeserialize>(
    what: &'static str,
    bytes: &[u8],
    max: usize,
) -> Result<T, DecodeError> {
    let Versioned::V1(value) = decode(what, bytes, max)?;
    Ok(value)
}

/// A writer that compares its input with the expected bytes, so that the canonical-form check does
/// not need a second buffer.
struct ComparingWriter<'a> {
    expected: &'a [u8],
}

impl Write for ComparingWriter<'_> {
    fn write(&mut self, written: &[u8]) -> io::Result<usize> {
        let rest = self.expected.strip_prefix(written);
        self.expected = rest.ok_or(io::ErrorKind::InvalidData)?;
        Ok(written.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Creates an `InvalidData` I/O error, for use in hand-written Borsh implementations.
pub(crate) fn invalid_data(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// Formats an error followed by its direct cause, if it has one.
pub fn message_with_cause(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Implements `serde` for a type that has `encode` and `decode` methods, as a base64 string of its
/// canonical encoding.
macro_rules! serde_as_base64 {
    ($type:ty) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                $crate::canonical::base64_bytes::serialize(&self.encode(), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let bytes = $crate::canonical::base64_bytes::deserialize(deserializer)?;
                <$type>::decode(&bytes).map_err(|error| {
                    // Serde errors have no source chain, so include the cause in the message.
                    serde::de::Error::custom($crate::canonical::message_with_cause(&error))
                })
            }
        }
    };
}

/// Implements `borsh` for a type that has `encode` and `decode` methods, as its length-prefixed
/// canonical encoding. A nested value thereby keeps its own version tag.
macro_rules! borsh_as_bytes {
    ($type:ty, $max:expr) => {
        impl borsh::BorshSerialize for $type {
            fn serialize<W: std::io::Write>(&self, writer: &mut W) -> std::io::Result<()> {
                borsh::BorshSerialize::serialize(&self.encode(), writer)
            }
        }

        impl borsh::BorshDeserialize for $type {
            fn deserialize_reader<R: std::io::Read>(reader: &mut R) -> std::io::Result<Self> {
                let bytes = $crate::canonical::read_bounded(reader, $max)?;
                <$type>::decode(&bytes)
                    .map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
            }
        }
    };
}

pub(crate) use {borsh_as_bytes, serde_as_base64};

/// Reads a length-prefixed byte string. Rejects a length above `max` before reading the content.
pub(crate) fn read_bounded<R: io::Read>(reader: &mut R, max: usize) -> io::Result<Vec<u8>> {
    let length = u32::deserialize_reader(reader)? as usize;
    if length > max {
        let reason = format!("{length} bytes exceed the limit of {max}");
        return Err(invalid_data(reason));
    }
    // Do not preallocate, because the length is untrusted.
    let mut bytes = Vec::new();
    Read::take(reader, length as u64).read_to_end(&mut bytes)?;
    if bytes.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// A serde adapter that encodes bytes as a base64 string.
pub mod base64_bytes {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    /// Serialises `bytes` as a base64 string, in the standard alphabet with padding.
    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    /// Deserialises bytes from a base64 string, in the standard alphabet with padding.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(deserializer)?;
        STANDARD.decode(text.as_bytes()).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn decode_accepts_only_canonical_encoding() {
        let set = BTreeSet::from([1u8, 2, 3]);
        let bytes = encode(&set);
        assert_eq!(decode::<BTreeSet<u8>>("set", &bytes, 100).unwrap(), set);

        let unsorted = encode(&vec![2u8, 1, 3]);
        assert!(decode::<BTreeSet<u8>>("set", &unsorted, 100).is_err());
        let duplicated = encode(&vec![1u8, 1, 3]);
        assert!(decode::<BTreeSet<u8>>("set", &duplicated, 100).is_err());
        let mut long = bytes.clone();
        long.push(0);
        assert!(matches!(
            decode::<BTreeSet<u8>>("set", &long, 100),
            Err(DecodeError::TrailingBytes { count: 1, .. })
        ));
        assert!(matches!(
            decode::<BTreeSet<u8>>("set", &bytes, 6),
            Err(DecodeError::TooLarge { .. })
        ));
    }

    #[test]
    fn forged_length_does_not_allocate() {
        // The input declares 4 GiB but contains 4 bytes. Preallocating would exhaust memory.
        let forged = [0xff, 0xff, 0xff, 0xff, 1, 2, 3, 4];
        assert!(decode::<Vec<u8>>("bytes", &forged, 100).is_err());
        assert!(decode::<Vec<[u8; 32]>>("hashes", &forged, 100).is_err());
        assert!(read_bounded(&mut forged.as_slice(), usize::MAX).is_err());
        assert!(read_bounded(&mut forged.as_slice(), 10).is_err());
    }
}

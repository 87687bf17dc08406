//! Identifiers of transactions, states, attachments and application objects.

use std::{fmt, str::FromStr};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The error returned when a string is not a valid ID or state reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not {expected}: {text:?}")]
pub struct ReferenceError {
    expected: &'static str,
    text: String,
}

impl ReferenceError {
    fn new(expected: &'static str, text: &str) -> Self {
        Self { expected, text: text.chars().take(100).collect() }
    }
}

macro_rules! hash_newtype {
    ($(#[$doc:meta])* $name:ident, $expected:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
        #[derive(JsonSchema)]
        #[serde(transparent)]
        pub struct $name(SecureHash);

        impl $name {
            /// Creates an ID from a hash.
            pub const fn new(hash: SecureHash) -> Self {
                Self(hash)
            }

            /// Returns the underlying hash.
            pub const fn hash(&self) -> &SecureHash {
                &self.0
            }

            /// Returns the bytes of the underlying hash.
            pub fn as_bytes(&self) -> &[u8; 32] {
                self.0.as_bytes()
            }
        }

        impl From<SecureHash> for $name {
            fn from(hash: SecureHash) -> Self {
                Self(hash)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ReferenceError;
            fn from_str(text: &str) -> Result<Self, ReferenceError> {
                text.parse().map(Self).map_err(|_| ReferenceError::new($expected, text))
            }
        }
    };
}

hash_newtype! {
    /// The ID of a transaction, which is the root of the Merkle tree over its components.
    TxId, "a transaction id (64 hexadecimal digits)"
}

hash_newtype! {
    /// The hash of a transaction ID, by which a notary names the transaction that consumed a state.
    /// A party that knows the ID can recognise it. Other parties cannot derive the references of
    /// the transaction's outputs from it.
    HashedTxId, "the hash of a transaction id (64 hexadecimal digits)"
}

impl HashedTxId {
    /// Computes the hash of a transaction ID.
    pub fn of(tx: &TxId) -> Self {
        const PREFIX: &[u8] = b"quorate consuming transaction 1\n";
        Self::new(SecureHash::sha256(&[PREFIX, tx.as_bytes()].concat()))
    }

    /// Returns the value that a vault stores as a state's consumer until it records the consuming
    /// transaction. No transaction has this ID.
    pub const fn placeholder(self) -> TxId {
        TxId::new(self.0)
    }
}

hash_newtype! {
    /// The ID of an attachment, which is the SHA-256 hash of its content.
    AttachmentId, "an attachment id (64 hexadecimal digits)"
}

impl AttachmentId {
    /// Computes the ID of the attachment with this content.
    pub fn of(content: &[u8]) -> Self {
        Self::new(SecureHash::sha256(content))
    }
}

/// Identifies a state by the ID of the transaction that produced it and its output index. The text
/// and JSON form is `<transaction id>(<index>)`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize, JsonSchema,
)]
#[schemars(with = "String")]
pub struct StateRef {
    /// The ID of the transaction that produced the state.
    pub tx: TxId,
    /// The zero-based index of the state among the transaction's outputs.
    pub index: u32,
}

const CUT_OFF_INDEX: u32 = u32::MAX - 1;

impl StateRef {
    /// Creates a reference to output `index` of transaction `tx`.
    pub const fn new(tx: TxId, index: u32) -> Self {
        Self { tx, index }
    }

    /// Returns the state that a notary spends to cancel transaction `tx`. No transaction has that
    /// many outputs. The notary treats the marker as a reference state of `tx`.
    pub const fn cancellation_marker(tx: TxId) -> Self {
        Self::new(tx, u32::MAX)
    }

    /// Returns true if this is the [cancellation marker](Self::cancellation_marker) of its
    /// transaction.
    pub const fn is_cancellation_marker(&self) -> bool {
        self.index == u32::MAX
    }

    /// Returns the state that a notary spends when it learns of the key succession after the first
    /// `count`. It treats the marker as a reference state of each transaction that states `count`.
    pub fn cut_off_marker(count: u32) -> Self {
        let id = SecureHash::sha256_parts(&[b"quorate cut-off marker", &count.to_be_bytes()]);
        // With the index of a cancellation marker, any member could spend it by cancelling this ID.
        Self::new(TxId::new(id), CUT_OFF_INDEX)
    }

    /// Returns true if this has the index of a [cut-off marker](Self::cut_off_marker).
    pub const fn is_cut_off_marker(&self) -> bool {
        self.index == CUT_OFF_INDEX
    }

    /// Returns true for either kind of marker, which no transaction can produce or use.
    pub const fn is_marker(&self) -> bool {
        self.is_cancellation_marker() || self.is_cut_off_marker()
    }
}

impl fmt::Display for StateRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", self.tx, self.index)
    }
}

impl fmt::Debug for StateRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for StateRef {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        const EXPECTED: &str = "a state reference (a transaction id and an index, as in 1A2B…(0))";
        let parts = text.strip_suffix(')').and_then(|text| text.split_once('('));
        parts
            .filter(|(_, index)| index.bytes().all(|byte| byte.is_ascii_digit()))
            .and_then(|(tx, index)| Some(Self::new(tx.parse().ok()?, index.parse().ok()?)))
            .ok_or_else(|| ReferenceError::new(EXPECTED, text))
    }
}

/// A 16-byte identifier chosen by an application or a node, such as a linear ID or the ID of a soft
/// lock holder.
///
/// The text and JSON form is that of a UUID. The caller supplies the bytes. A flow should take them
/// from its entropy, so that a replay produces the same ID.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize, JsonSchema,
)]
#[schemars(with = "String", extend("format" = "uuid"))]
pub struct UniqueId([u8; 16]);

impl UniqueId {
    /// Creates an ID from its 16 bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the 16 bytes of the ID.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl From<[u8; 16]> for UniqueId {
    fn from(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for UniqueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = [0..4, 4..6, 6..8, 8..10, 10..16];
        f.write_str(&groups.map(|group| hex::encode(&self.0[group])).join("-"))
    }
}

impl fmt::Debug for UniqueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for UniqueId {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let error =
            || ReferenceError::new("an id (as in 01234567-89ab-cdef-0123-456789abcdef)", text);
        let has_uuid_dashes =
            text.len() == 36 && [8, 13, 18, 23].iter().all(|&index| text.as_bytes()[index] == b'-');
        let digits = if has_uuid_dashes { text.replace('-', "") } else { text.to_owned() };
        let mut bytes = [0; 16];
        hex::decode_to_slice(digits, &mut bytes).map_err(|_| error())?;
        Ok(Self(bytes))
    }
}

macro_rules! serde_as_text {
    ($($name:ty),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <std::borrow::Cow<'_, str> as Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

pub(crate) use serde_as_text;

serde_as_text!(StateRef, UniqueId);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_round_trip_through_text() {
        let reference = StateRef::new(TxId::new(SecureHash::sha256(b"a")), 7);
        let text = reference.to_string();
        assert_eq!(text, "CA978112CA1BBDCAFAC231B39A23DC4DA786EFF8147C4E72B9807785AFEE48BB(7)");
        assert_eq!(text.parse(), Ok(reference));
        assert_eq!(serde_json::from_str::<StateRef>(&format!("{text:?}")).unwrap(), reference);
        for invalid in [
            "",
            "()",
            "(7)",
            &text[1..],
            &text[..text.len() - 1],
            &text.replace('7', "+7"),
            &format!("{text})"),
        ] {
            assert!(invalid.parse::<StateRef>().is_err(), "{invalid}");
        }

        let id = UniqueId::from_bytes(*b"0123456789abcdef");
        assert_eq!(id.to_string(), "30313233-3435-3637-3839-616263646566");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!("30313233343536373839616263646566".parse(), Ok(id));
        for invalid in
            ["30313233-3435-3637-3839-61626364656", "3031-323334353637383961626364656é66-"]
        {
            assert!(invalid.parse::<UniqueId>().is_err(), "{invalid}");
        }
    }
}

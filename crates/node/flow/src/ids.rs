//! Identifiers of flows, sessions and client requests, and the partitions that they belong to.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{SecureHash, X500Name};
use serde::{Deserialize, Serialize};

mod partition;

pub use partition::{Partition, PartitionSet, StreamId};

/// Maximum length of a client ID, in bytes.
pub const MAX_CLIENT_ID_BYTES: usize = 128;

/// An error from parsing a flow ID, session ID or client ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The text is not in UUID format.
    #[error("'{0}' is not an id of the form xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx")]
    InvalidFormat(String),
    /// The client ID is empty, is too long, or contains control characters.
    #[error(
        "a client id must be 1 to {MAX_CLIENT_ID_BYTES} bytes long and contain no control \
         characters"
    )]
    InvalidClientId,
}

macro_rules! sixteen_byte_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
        )]
        pub struct $name([u8; 16]);

        impl $name {
            /// Creates an ID from its 16 bytes.
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            /// Returns the 16 bytes of the ID.
            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }

            fn from_hash(hash: &SecureHash) -> Self {
                let mut bytes = [0; 16];
                bytes.copy_from_slice(&hash.as_bytes()[..16]);
                Self(bytes)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let groups = [0..4, 4..6, 6..8, 8..10, 10..16];
                f.write_str(&groups.map(|group| hex::encode(&self.0[group])).join("-"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let mut bytes = [0; 16];
                hex::decode_to_slice(text.replace('-', ""), &mut bytes)
                    .map_err(|_| IdError::InvalidFormat(text.chars().take(64).collect()))?;
                Ok(Self(bytes))
            }
        }

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

sixteen_byte_id! {
    /// Identifies one execution of a flow on one node.
    FlowId
}

sixteen_byte_id! {
    /// Identifies a session between two flows. The initiator generates the ID and both sides use
    /// it.
    SessionId
}

sixteen_byte_id! {
    /// A keyed hash of a [`ScopedClientId`]. A flow sends it to its peers, which return it if this
    /// node loses the flow in a database restore. Without the key, it reveals nothing about the ID.
    ClientTag
}

#[cfg(not(target_family = "wasm"))]
impl ClientTag {
    /// Derives the tag of `client_id` with the node's secret `key`.
    pub fn new(key: &quorate_identity::HmacKey, client_id: &ScopedClientId) -> Self {
        // A client ID has no control character, so the first NUL ends it.
        let text = format!("{}\0{}", client_id.id, client_id.user);
        Self::from_hash(&key.hash(text.as_bytes()))
    }
}

impl FlowId {
    /// Derives the ID of the responder flow for a session. The ID is deterministic, so a duplicate
    /// of the session's first message cannot start a second flow. It has the initiator's partition.
    pub fn for_responder(initiator: &X500Name, session: SessionId) -> Self {
        Self::from_hash(&SecureHash::sha256_parts(&[
            b"quorate responder",
            initiator.to_string().as_bytes(),
            session.as_bytes(),
        ]))
        .in_partition(Partition::of_session(session))
    }

    /// Returns this ID, changed so that the flow belongs to `partition`.
    #[must_use]
    pub const fn in_partition(self, partition: Partition) -> Self {
        Self(partition.embed(self.0))
    }
}

impl SessionId {
    /// Returns the ID that stands for all sessions of `partition` in a reset.
    pub(crate) const fn of_reset(partition: Partition) -> Self {
        Self(partition.embed([0; 16]))
    }

    /// Derives the ID of session number `index` that `flow` opens on behalf of the party `me`. The
    /// ID contains the flow's partition, so that replies reach the instance that runs the flow.
    pub fn opened_by(me: &X500Name, flow: FlowId, index: u32) -> Self {
        let hashed = Self::from_hash(&SecureHash::sha256_parts(&[
            b"quorate session",
            me.to_string().as_bytes(),
            flow.as_bytes(),
            &index.to_le_bytes(),
        ]));
        Self(Partition::of_flow(flow).embed(hashed.0))
    }
}

/// An idempotency key that a client supplies when it starts a flow. A repeated request with the
/// same key re-attaches to the existing flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClientId(String);

impl ClientId {
    /// Creates a client ID, which must be 1 to [`MAX_CLIENT_ID_BYTES`] bytes long and contain no
    /// control characters.
    pub fn new(text: impl Into<String>) -> Result<Self, IdError> {
        let text = text.into();
        if text.is_empty() || text.len() > MAX_CLIENT_ID_BYTES || text.chars().any(char::is_control)
        {
            return Err(IdError::InvalidClientId);
        }
        Ok(Self(text))
    }

    /// Returns the client ID as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A client ID of one RPC user. Equal client IDs of different users are unrelated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ScopedClientId {
    /// The name of the RPC user.
    pub user: String,
    /// The ID that this user has chosen.
    pub id: ClientId,
}

impl TryFrom<String> for ClientId {
    type Error = IdError;

    fn try_from(text: String) -> Result<Self, IdError> {
        Self::new(text)
    }
}

impl From<ClientId> for String {
    fn from(id: ClientId) -> Self {
        id.0
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

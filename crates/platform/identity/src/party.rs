//! The party type: a legal name together with the key that signs for that name.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::keys::PublicKey;
use crate::name::X500Name;

/// A participant that can be named in a transaction: an organisation or a notary service.
///
/// A `Party` value does not prove that the key belongs to the name. That requires a certificate
/// path that leads to the network's trust root.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    BorshSerialize,
    BorshDeserialize,
    JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Party {
    /// The party's legal name.
    pub name: X500Name,
    /// The public key that signs for the party.
    pub owning_key: PublicKey,
}

impl Party {
    /// Creates a party from a legal name and a public key.
    #[must_use]
    pub const fn new(name: X500Name, owning_key: PublicKey) -> Self {
        Self { name, owning_key }
    }
}

impl AsRef<PublicKey> for Party {
    fn as_ref(&self) -> &PublicKey {
        &self.owning_key
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.name, f)
    }
}

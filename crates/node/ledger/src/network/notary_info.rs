//! A network's notaries. This is the only part of `network` that a WebAssembly application has.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::Party;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A notary listed in the network parameters.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NotaryInfo {
    /// The notary's identity, which several nodes may share.
    pub identity: Party,
    /// True if the notary receives and verifies whole transactions instead of tear-offs.
    pub validating: bool,
}

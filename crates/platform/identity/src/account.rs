//! The part of an account key that distinguishes it from its host's key (decision 0069).

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};

/// Separates a signature for an account from everything else that an identity key signs.
const SIGNATURE_PREFIX: &[u8] = b"quorate account signature 1\n";

/// Identifies one account of a host, without revealing its name. The text form is hexadecimal.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct AccountId(pub [u8; 16]);

impl AccountId {
    /// Returns the bytes that the host signs in order to sign `message` for this account.
    pub(crate) fn signed_bytes(&self, message: &[u8]) -> Vec<u8> {
        [SIGNATURE_PREFIX, &self.0, message].concat()
    }
}

impl fmt::Display for AccountId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

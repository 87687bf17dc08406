//! Membership service providers (MSPs), which map certificates to organisations and roles.
//!
//! A channel configuration defines one [`Msp`] per organisation, and together they form the
//! channel's [`Membership`]. An [`Identity`] is a certificate combined with its MSP. An orderer's
//! own identity is a [`LocalMsp`], loaded from a directory.
//!
//! The rules and error messages are Fabric's, because orderers that validate differently would
//! split the cluster, and because clients see the messages. This module never reads a clock. As in
//! Fabric, a chain is validated at the start of the certificate's own validity, so membership does
//! not depend on the current time. Callers check expiry with [`has_expired`].
//!
//! Start with [`Membership::identity`], which runs for every message, and [`Msp::from_config`],
//! which runs for every configuration.

mod cache;
mod definition;
mod directory;
mod identity;
mod membership;
mod provider;
mod validation;

use bytes::Bytes;

pub use directory::{
    LocalMsp, MspDirError, SigningIdentity, msp_config_from_dir, msp_dir_warnings,
};
pub use identity::Identity;
pub(crate) use identity::Principal;
pub use membership::{Membership, expires_at, has_expired};
pub use provider::{Msp, MspVersion};

/// Signs messages on behalf of one MSP identity.
pub trait Signer: Send + Sync {
    /// Returns the signer's encoded `SerializedIdentity`, for use in signature headers.
    fn creator(&self) -> Bytes;

    /// Returns the DER-encoded low-S ECDSA signature of the SHA-256 hash of `message`, or the
    /// Ed25519 signature of `message` itself.
    ///
    /// # Errors
    /// Returns an error if the private key cannot be used.
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError>;
}

/// The error returned when an MSP identity fails to sign a message.
#[derive(Debug, thiserror::Error)]
#[error("cannot sign with the identity of {msp_id}: {reason}")]
pub struct SignError {
    /// The MSP ID of the signing identity.
    pub msp_id: String,
    /// The error message of the cryptographic library or the HSM.
    pub reason: String,
}

/// The reason why an MSP definition is invalid. The messages match Fabric's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MspError {
    /// The MSP definition breaks one of Fabric's rules.
    #[error("{0}")]
    Invalid(String),
}

/// The reason why an identity cannot be decoded or is rejected. The messages match Fabric's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The bytes are not a `SerializedIdentity`, or do not contain a usable certificate.
    #[error("{0}")]
    Malformed(String),
    /// The identity belongs to an MSP that the channel does not define.
    #[error("MSP {msp_id} is not defined on channel")]
    UnknownMsp {
        /// The MSP ID that the identity claims.
        msp_id: String,
    },
    /// The MSP does not accept the identity, or the identity does not satisfy a principal.
    #[error("{0}")]
    Rejected(String),
    /// A signature cannot be verified with the identity's public key.
    #[error("{0}")]
    Signature(String),
}

/// The error message of Go's protobuf library for malformed input.
pub(crate) const GO_PROTO_MALFORMED: &str = "proto: cannot parse invalid wire-format data";

/// Formats bytes as Go prints a byte slice, such as `[1 2 3]`.
pub(crate) fn go_bytes(bytes: &[u8]) -> String {
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", numbers.join(" "))
}

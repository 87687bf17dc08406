//! General X.509 certificates, chains and keys, as Fabric uses them.
//!
//! The rest of this crate handles the certificates of one network under one set of rules
//! ([`crate::certificate`]). Fabric organisations bring their own PKI, with arbitrary subjects,
//! several roots, intermediates, CRLs, and key types that can be recognised but not used. The owner
//! of the certificate pools, not this module, decides membership. The rules and error messages are
//! those of Go's `crypto/x509`, because Fabric relies on that library and clients see its messages.
//!
//! Parsing requires DER. Certificates are identified by their bytes, so the unsigned part of a
//! certificate must not have two accepted encodings. In the signed part, surplus elements are
//! ignored, as in Go. This module does not use `x509-parser`, which silently drops
//! malformed name constraints and subject attributes (`docs/decisions/0028-x509-parsers.md`).
//!
//! Start with [`Certificate`] and [`PublicKey`] for parsing, [`build_chains`] for establishing
//! trust, and [`SigningKey`] for signing.

#![cfg(not(target_family = "wasm"))]

mod algorithm;
mod certificate;
mod chain;
mod crl;
mod extensions;
mod key;
mod name;
mod policies;
pub(crate) mod reader;
mod signed;

pub use algorithm::SignatureAlgorithm;
pub use certificate::Certificate;
pub use chain::{
    ChainOptions, ExtendedUsage, Pool, build_chains, has_name_constraints_without_san,
};
pub use crl::RevocationList;
pub use extensions::KeyUsage;
pub(crate) use extensions::read_extension;
pub use key::{Curve, KeyKind, PublicKey, SigningKey, ecdsa_verifications};
pub(crate) use signed::Signed;

use crate::validity::UnixTime;

/// The maximum size of a DER certificate or key, in bytes.
pub const MAX_DER_BYTES: usize = 1 << 20;

/// The reason why a certificate, key or CRL cannot be parsed, or why a certificate is not trusted.
/// The messages match Go's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum X509Error {
    /// The input contains no PEM block.
    #[error("no PEM block found")]
    NoPem,
    /// Part of a certificate, key or CRL is not valid DER of the expected structure. Holds that
    /// part's name.
    #[error("x509: malformed {0}")]
    Malformed(&'static str),
    /// The input has trailing bytes after the DER value.
    #[error("x509: trailing data")]
    TrailingData,
    /// The key uses an unsupported elliptic curve.
    #[error("x509: unsupported elliptic curve")]
    UnsupportedCurve,
    /// The private key has a format or an algorithm that cannot be used for Fabric signatures.
    #[error(
        "unsupported private key: expected an ECDSA key on P-256, P-384 or P-521 in PKCS#8 \
         or SEC 1 format, or an Ed25519 key in PKCS#8 format"
    )]
    UnsupportedPrivateKey,
    /// The private key is encrypted, which is not supported.
    #[error(
        "the private key is encrypted: store it without a password and protect the file instead"
    )]
    EncryptedPrivateKey,
    /// The signature is malformed.
    #[error("{0}")]
    MalformedSignature(&'static str),
    /// The ECDSA signature is in high-S form. Only the low-S form is accepted.
    #[error("invalid S: must be smaller than half the order of the curve")]
    HighS,
    /// The signature does not match the message and the public key.
    #[error("x509: {0} verification failure")]
    SignatureMismatch(&'static str),
    /// The signature or the key uses an unsupported algorithm.
    #[error("x509: cannot verify signature: algorithm unimplemented")]
    UnsupportedAlgorithm,
    /// The signature uses SHA-1, which is insecure.
    #[error("x509: cannot verify signature: insecure algorithm {0}")]
    InsecureAlgorithm(&'static str),
    /// The issuer's certificate is not allowed to sign certificates.
    #[error("x509: invalid signature: parent certificate cannot sign this kind of certificate")]
    ConstraintSignature,
    /// The certificate has expired or is not valid yet.
    #[error(
        "x509: certificate has expired or is not yet valid: current time {now} is {relation} \
         {limit}"
    )]
    Expired {
        /// The time at which the certificate was validated.
        now: UnixTime,
        /// Whether the validation time is `before` or `after` the validity period.
        relation: &'static str,
        /// The start or end of the validity period, whichever was violated.
        limit: UnixTime,
    },
    /// No chain leads from the certificate to a trusted root.
    #[error("x509: certificate signed by unknown authority{0}")]
    UnknownAuthority(String),
    /// An intermediate certificate in the chain is not a CA.
    #[error("x509: certificate is not authorized to sign other certificates")]
    NotAuthorizedToSign,
    /// The chain violates the path length constraint of a CA.
    #[error("x509: too many intermediates for path length constraint")]
    TooManyIntermediates,
    /// The extended key usages in the chain do not allow the requested usage.
    #[error("x509: certificate specifies an incompatible key usage")]
    IncompatibleUsage,
    /// A CA requires a certificate policy, and no policy is valid for the whole chain.
    #[error("x509: no valid chains built: all candidate chains have invalid policies")]
    InvalidPolicies,
    /// The certificate has an unsupported critical extension.
    #[error("x509: unhandled critical extension")]
    UnhandledCriticalExtension,
    /// A name in the certificate violates the name constraints of a CA.
    #[error(
        "x509: a root or intermediate certificate is not authorized to sign for this name: {0}"
    )]
    NameNotPermitted(String),
    /// A CA has name constraints, but the leaf certificate has a host name only in its subject and
    /// no SAN extension.
    #[error("x509: issuer has name constraints but leaf doesn't have a SAN extension")]
    NameConstraintsWithoutNames,
    /// Chain building reached its limit on signature checks, which protects against denial of
    /// service.
    #[error("x509: signature check attempts limit reached while verifying certificate chain")]
    SignatureCheckLimit,
}

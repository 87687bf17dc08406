//! Errors from a hardware security module (HSM).

use std::path::PathBuf;
use std::time::Duration;

use cryptoki::error::{Error as Pkcs11Error, RvError};

/// The error returned when an HSM operation fails.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum HsmError {
    /// The PKCS#11 library cannot be loaded.
    #[error(
        "cannot load the PKCS#11 library {} ({reason}); install the HSM vendor's software \
         and check the `library` setting",
        .library.display()
    )]
    LibraryLoad {
        /// The configured path of the PKCS#11 library.
        library: PathBuf,
        /// The error message from the dynamic loader.
        reason: String,
    },
    /// The HSM has no PKCS#11 token (partition) with the configured label.
    #[error("the hardware security module has no token {token:?}; the token is unplugged or \
         unreachable, or its label is wrong (available tokens: {})", format_labels(.available))]
    TokenMissing {
        /// The configured token label.
        token: String,
        /// The labels of the tokens that the HSM lists.
        available: Vec<String>,
    },
    /// The HSM token rejected the login PIN as wrong, expired or locked.
    #[error(
        "the token {token:?} rejected the PIN ({reason}); the login is not retried, to avoid \
         locking the token; correct the configured PIN and restart"
    )]
    PinRejected {
        /// The label of the token.
        token: String,
        /// The reason for the rejection, as reported by the HSM.
        reason: String,
    },
    /// The HSM token has no key with the requested label.
    #[error(
        "the token {token:?} holds no key {label:?}; create the key with `quorate keys generate \
         hsm`"
    )]
    KeyMissing {
        /// The label of the token.
        token: String,
        /// The label of the missing key.
        label: String,
    },
    /// A key cannot be generated, because the HSM token already has a key with the requested label.
    #[error("the token {token:?} already holds a key {label:?}; choose another alias")]
    LabelTaken {
        /// The label of the token.
        token: String,
        /// The key label that is already in use.
        label: String,
    },
    /// The HSM token has several keys with the requested label, so the label is ambiguous.
    #[error("the token {token:?} holds several keys {label:?}; remove or rename all but one")]
    AmbiguousLabel {
        /// The label of the token.
        token: String,
        /// The label that several keys share.
        label: String,
    },
    /// The key in the HSM is unsupported, because it is neither a P-256 nor an Ed25519 key.
    #[error(
        "the key {label:?} in the token {token:?} has an unsupported type; use ECDSA over \
         P-256 or Ed25519"
    )]
    UnsupportedKeyType {
        /// The label of the token.
        token: String,
        /// The label of the unsupported key.
        label: String,
    },
    /// The key in the HSM token does not match the public key in the certificate.
    #[error(
        "the key {label:?} in the token {token:?} is {actual}, but the certificate is for \
         {expected}; correct the token or the alias"
    )]
    KeyMismatch {
        /// The label of the token.
        token: String,
        /// The label of the key in the token.
        label: String,
        /// The fingerprint of the public key in the certificate.
        expected: String,
        /// The fingerprint of the public key in the HSM token.
        actual: String,
    },
    /// The request timed out, either in the HSM or while it was queued.
    #[error(
        "the hardware security module did not respond within {} ms (on a node, the limit is \
         cryptoServiceTimeout)",
        .after.as_millis()
    )]
    TimedOut {
        /// How long the caller waited for the HSM before the request timed out.
        after: Duration,
    },
    /// The queue of HSM requests is full.
    #[error(
        "the hardware security module is overloaded: the limit of {limit} queued requests is \
         reached"
    )]
    Busy {
        /// The maximum number of queued requests.
        limit: usize,
    },
    /// The HSM is unreachable or temporarily unusable.
    #[error("the hardware security module is not available: {reason}")]
    Unavailable {
        /// The cause, usually as reported by the PKCS#11 library.
        reason: String,
    },
    /// The HSM rejected the operation, and retrying will not help.
    #[error("the hardware security module rejected the operation: {reason}")]
    Rejected {
        /// The error message from the PKCS#11 library.
        reason: String,
    },
}

fn format_labels(labels: &[String]) -> String {
    match labels {
        [] => "none".to_owned(),
        _ => labels.join(", "),
    }
}

impl HsmError {
    /// Returns whether retrying the HSM operation may succeed later without any configuration
    /// change.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::TokenMissing { .. }
                | Self::TimedOut { .. }
                | Self::Busy { .. }
                | Self::Unavailable { .. }
        )
    }

    /// Returns whether opening a new session or reinitialising the PKCS#11 library may fix the
    /// error.
    pub(crate) const fn is_connection_error(&self) -> bool {
        matches!(
            self,
            // A library may have cached that a token was empty or absent.
            Self::TokenMissing { .. } | Self::KeyMissing { .. } | Self::Unavailable { .. }
        )
    }
}

impl From<Pkcs11Error> for HsmError {
    fn from(error: Pkcs11Error) -> Self {
        let reason = error.to_string();
        let is_permanent = match &error {
            Pkcs11Error::Pkcs11(code, _) => matches!(
                code,
                RvError::MechanismInvalid
                    | RvError::MechanismParamInvalid
                    | RvError::KeyTypeInconsistent
                    | RvError::KeyFunctionNotPermitted
                    | RvError::TemplateInconsistent
                    | RvError::TemplateIncomplete
                    | RvError::AttributeTypeInvalid
                    | RvError::AttributeValueInvalid
                    | RvError::AttributeReadOnly
                    | RvError::TokenWriteProtected
                    | RvError::CurveNotSupported
                    | RvError::DomainParamsInvalid
            ),
            _ => true,
        };
        match is_permanent {
            true => Self::Rejected { reason },
            false => Self::Unavailable { reason },
        }
    }
}

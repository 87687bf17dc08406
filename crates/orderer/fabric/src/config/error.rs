//! The error type for rejected channel configurations and configuration updates.

use std::fmt;

use crate::envelope::WireError;

/// The reason why a channel configuration or an update was rejected. The message matches Fabric's,
/// because clients and operators' scripts match on it. The orderer prepends the failed operation
/// (such as `error applying config update to existing channel …`) with
/// [`ConfigError::with_context`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ConfigError {
    text: String,
    incompatible: bool,
}

impl ConfigError {
    /// Creates a configuration error with the given message.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), incompatible: false }
    }

    /// Creates an error for a configuration that is valid but that this orderer does not support.
    pub(super) fn incompatible(text: impl Into<String>) -> Self {
        Self { text: text.into(), incompatible: true }
    }

    /// Returns whether the configuration is valid but requires something that this orderer does not
    /// support. A channel join reports such errors with a different prefix.
    #[must_use]
    pub fn is_incompatible(&self) -> bool {
        self.incompatible
    }

    /// Prepends `context` to the error message, in the form `context: message`.
    #[must_use]
    pub fn with_context(self, context: impl fmt::Display) -> Self {
        Self { text: format!("{context}: {}", self.text), ..self }
    }
}

/// Returns a [`ConfigError`] with the given message as an `Err`.
pub(super) fn reject<T>(text: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError::new(text))
}

/// Applies [`ConfigError::with_context`] to the error of a `Result`.
pub(super) trait Context {
    fn context(self, context: impl fmt::Display) -> Self;
}

impl<T> Context for Result<T, ConfigError> {
    fn context(self, context: impl fmt::Display) -> Self {
        self.map_err(|error| error.with_context(context))
    }
}

/// Decodes a protobuf message that is part of a channel configuration.
pub fn decode<M: prost::Message + Default>(bytes: &[u8]) -> Result<M, ConfigError> {
    M::decode(bytes).map_err(|_| ConfigError::new(WireError::Malformed.to_string()))
}

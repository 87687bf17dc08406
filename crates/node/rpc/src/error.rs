//! The error type that a node returns over both gRPC and HTTP.

use std::fmt;

use quorate_identity::ResolveError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::wire::{WireError, proto};

/// The outcome of an RPC method.
pub type RpcResult<T> = Result<T, RpcError>;

/// A stable, machine-readable category of an RPC error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[non_exhaustive]
pub enum ErrorCode {
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// The user lacks a required permission, which the error message names.
    PermissionDenied,
    /// There were too many failed logins from the client's address.
    TooManyAttempts,
    /// An argument is missing, malformed or out of range.
    InvalidArgument,
    /// A message or list exceeds the API's size limit.
    TooLarge,
    /// The requested flow, transaction, attachment or party does not exist.
    NotFound,
    /// The target of the call exists, but its current state does not allow the operation.
    Conflict,
    /// The cursor was issued before the node's database was restored, or before archiving changed the
    /// later updates, or not by this node.
    StaleCursor,
    /// An earlier attempt at the call may have taken effect, but a database restore has erased any
    /// record of it.
    OutcomeUnknown,
    /// The node accepts no new flows because it is in draining mode or shutting down.
    Draining,
    /// The instance is not serving requests because it is starting, on standby or stopping.
    NotReady,
    /// One of the node's capacity limits has been reached.
    Overloaded,
    /// The call's deadline expired before the node responded.
    TimedOut,
    /// The node does not support the requested operation.
    Unimplemented,
    /// An unexpected error occurred in the node.
    Internal,
}

/// Every error code with its wire name, in declaration order.
const CODES: [(ErrorCode, &str); 15] = [
    (ErrorCode::Unauthenticated, "UNAUTHENTICATED"),
    (ErrorCode::PermissionDenied, "PERMISSION_DENIED"),
    (ErrorCode::TooManyAttempts, "TOO_MANY_ATTEMPTS"),
    (ErrorCode::InvalidArgument, "INVALID_ARGUMENT"),
    (ErrorCode::TooLarge, "TOO_LARGE"),
    (ErrorCode::NotFound, "NOT_FOUND"),
    (ErrorCode::Conflict, "CONFLICT"),
    (ErrorCode::StaleCursor, "STALE_CURSOR"),
    (ErrorCode::OutcomeUnknown, "OUTCOME_UNKNOWN"),
    (ErrorCode::Draining, "DRAINING"),
    (ErrorCode::NotReady, "NOT_READY"),
    (ErrorCode::Overloaded, "OVERLOADED"),
    (ErrorCode::TimedOut, "TIMED_OUT"),
    (ErrorCode::Unimplemented, "UNIMPLEMENTED"),
    (ErrorCode::Internal, "INTERNAL"),
];

impl ErrorCode {
    /// Returns the code's name as it appears in responses, such as `NOT_FOUND`.
    pub fn as_str(self) -> &'static str {
        let entry = CODES.iter().find(|(code, _)| *code == self);
        entry.map_or("INTERNAL", |(_, name)| name)
    }

    fn from_name(name: &str) -> Option<Self> {
        let entry = CODES.iter().find(|(_, known)| *known == name);
        entry.map(|(code, _)| *code)
    }

    /// Returns the HTTP status for a response with this error code.
    pub fn http_status(self) -> u16 {
        match self {
            Self::Unauthenticated => 401,
            Self::PermissionDenied => 403,
            Self::TooManyAttempts => 429,
            Self::InvalidArgument => 400,
            Self::TooLarge => 413,
            Self::NotFound => 404,
            Self::Conflict | Self::OutcomeUnknown => 409,
            Self::StaleCursor => 410,
            Self::Draining | Self::NotReady | Self::Overloaded => 503,
            Self::TimedOut => 504,
            Self::Unimplemented => 501,
            Self::Internal => 500,
        }
    }

    fn to_grpc(self) -> tonic::Code {
        match self {
            Self::Unauthenticated => tonic::Code::Unauthenticated,
            Self::PermissionDenied => tonic::Code::PermissionDenied,
            Self::TooManyAttempts | Self::Overloaded => tonic::Code::ResourceExhausted,
            Self::InvalidArgument => tonic::Code::InvalidArgument,
            Self::TooLarge => tonic::Code::OutOfRange,
            Self::NotFound => tonic::Code::NotFound,
            Self::Conflict | Self::StaleCursor | Self::OutcomeUnknown | Self::Draining => {
                tonic::Code::FailedPrecondition
            }
            Self::NotReady => tonic::Code::Unavailable,
            Self::TimedOut => tonic::Code::DeadlineExceeded,
            Self::Unimplemented => tonic::Code::Unimplemented,
            Self::Internal => tonic::Code::Internal,
        }
    }

    fn from_grpc(code: tonic::Code) -> Self {
        match code {
            tonic::Code::Unauthenticated => Self::Unauthenticated,
            tonic::Code::PermissionDenied => Self::PermissionDenied,
            tonic::Code::ResourceExhausted => Self::Overloaded,
            tonic::Code::InvalidArgument => Self::InvalidArgument,
            // tonic's decoder also uses this code for a message that exceeds the size limit.
            tonic::Code::OutOfRange => Self::TooLarge,
            tonic::Code::NotFound => Self::NotFound,
            tonic::Code::FailedPrecondition | tonic::Code::Aborted => Self::Conflict,
            tonic::Code::Unavailable => Self::NotReady,
            tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => Self::TimedOut,
            tonic::Code::Unimplemented => Self::Unimplemented,
            _ => Self::Internal,
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error returned by a node, with a code, a message and an optional remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, JsonSchema)]
#[error("{message}{}", remedy_suffix(.remedy))]
pub struct RpcError {
    /// The machine-readable category of the error.
    pub code: ErrorCode,
    /// A human-readable description of what failed and why.
    pub message: String,
    /// Whether the call had no effect and may succeed if it is retried later.
    pub retryable: bool,
    /// A suggested fix for the caller or the operator, if one is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

fn remedy_suffix(remedy: &Option<String>) -> String {
    match remedy {
        Some(remedy) => format!(" ({remedy})"),
        None => String::new(),
    }
}

impl From<ResolveError> for RpcError {
    fn from(error: ResolveError) -> Self {
        let code = match error {
            ResolveError::Unknown { .. } => ErrorCode::NotFound,
            ResolveError::Ambiguous { .. } => ErrorCode::Conflict,
        };
        Self::new(code, error.to_string())
    }
}

/// The gRPC trailer that carries an RPC error's code, retryable flag and suggested fix.
const ERROR_TRAILER: &str = "quorate-error-bin";

/// Error messages and remedies are truncated to this many bytes. They may quote a client's input,
/// and gRPC sends them in an HTTP header, whose size peers limit.
const MAX_MESSAGE_BYTES: usize = 2048;

impl RpcError {
    /// Creates an RPC error. It is marked as retryable if `code` indicates a temporary condition:
    /// too many attempts, not ready, overloaded or timed out.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        let retryable = matches!(
            code,
            ErrorCode::TooManyAttempts
                | ErrorCode::NotReady
                | ErrorCode::Overloaded
                | ErrorCode::TimedOut
        );
        let message: String = message.into();
        Self { code, message: truncated(&message).to_owned(), retryable, remedy: None }
    }

    /// Adds a suggested fix to the error.
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        let remedy: String = remedy.into();
        self.remedy = Some(truncated(&remedy).to_owned());
        self
    }

    /// Overrides whether this RPC error indicates to the client that a retry may succeed.
    pub fn with_retryable(mut self, retryable: bool) -> Self {
        self.retryable = retryable;
        self
    }

    /// Creates an RPC error for a missing or malformed argument.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
    }

    /// Creates an RPC error for an object that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::NotFound, message)
    }

    /// Creates an error for an unexpected failure in the node. Log the details instead of putting
    /// them in `message`.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Internal, message)
    }

    /// Returns whether `status` was converted from an `RpcError`, rather than created by a gRPC
    /// library or a proxy.
    pub(crate) fn is_from_node(status: &tonic::Status) -> bool {
        status.metadata().get_bin(ERROR_TRAILER).is_some()
    }

    /// Extracts the error from a gRPC status. A status from a proxy or the gRPC library is mapped
    /// by its gRPC code.
    pub fn from_status(status: &tonic::Status) -> Self {
        let info = status
            .metadata()
            .get_bin(ERROR_TRAILER)
            .and_then(|value| value.to_bytes().ok())
            .and_then(|bytes| <proto::ErrorInfo as prost::Message>::decode(bytes).ok());
        match info {
            Some(info) => Self {
                code: ErrorCode::from_name(&info.code)
                    .unwrap_or_else(|| ErrorCode::from_grpc(status.code())),
                message: status.message().to_owned(),
                retryable: info.retryable,
                remedy: Some(info.remedy).filter(|remedy| !remedy.is_empty()),
            },
            None => Self::new(ErrorCode::from_grpc(status.code()), status.message()),
        }
    }
}

impl From<RpcError> for tonic::Status {
    fn from(error: RpcError) -> Self {
        let mut status = Self::new(error.code.to_grpc(), truncated(&error.message));
        let info = proto::ErrorInfo {
            code: error.code.as_str().to_owned(),
            retryable: error.retryable,
            remedy: truncated(error.remedy.as_deref().unwrap_or_default()).to_owned(),
        };
        let bytes = prost::Message::encode_to_vec(&info);
        let trailer = tonic::metadata::MetadataValue::from_bytes(&bytes);
        status.metadata_mut().insert_bin(ERROR_TRAILER, trailer);
        status
    }
}

/// Rejects a request that has an invalid field.
impl From<WireError> for tonic::Status {
    fn from(error: WireError) -> Self {
        RpcError::invalid(error.to_string()).into()
    }
}

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_MESSAGE_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_round_trip_through_grpc_status() {
        for (code, name) in CODES {
            assert_eq!(serde_json::to_value(code).unwrap(), name);
            for retryable in [true, false] {
                let error = RpcError::new(code, "Käse: 'x' is not a flow")
                    .with_retryable(retryable)
                    .with_remedy("try 'flow list' – it says more");
                assert_eq!(RpcError::from_status(&error.clone().into()), error);
            }
        }
    }

    #[test]
    fn proxy_status_is_mapped_and_long_message_is_truncated() {
        let proxy_error = RpcError::from_status(&tonic::Status::unavailable("no healthy upstream"));
        assert_eq!(proxy_error.code, ErrorCode::NotReady);
        assert!(proxy_error.retryable);
        let long = tonic::Status::from(RpcError::internal("ä".repeat(MAX_MESSAGE_BYTES)));
        assert_eq!(long.message().len(), MAX_MESSAGE_BYTES);
    }
}

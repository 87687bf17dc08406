//! The errors of the RPC client.

use std::time::Duration;

use super::OptionsError;
use crate::api::{FailureKind, FlowFailure, FlowId, FlowState};
use crate::error::{ErrorCode, RpcError};
use crate::wire::WireError;

/// The error returned when an RPC call fails.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The RPC client's options are invalid.
    #[error("invalid RPC client options")]
    Options(#[from] OptionsError),
    /// The node rejected the call or failed to execute it.
    #[error("{method}: {error}")]
    Rejected {
        /// The name of the RPC method.
        method: &'static str,
        /// The error that the node returned.
        error: RpcError,
    },
    /// The client could not connect to any address before the call timed out.
    #[error(
        "{method}: no response from {addresses} within {}: {reason}",
        format_seconds(*.waited)
    )]
    Unreachable {
        /// The name of the RPC method.
        method: &'static str,
        /// The node addresses that were tried, separated by commas.
        addresses: String,
        /// How long the client waited for a connection.
        waited: Duration,
        /// The most recent connection error.
        reason: String,
    },
    /// The call timed out. It is idempotent, so it is safe to retry.
    #[error("{method}: no response within {}", format_seconds(*.waited))]
    TimedOut {
        /// The name of the RPC method.
        method: &'static str,
        /// How long the client waited for the response.
        waited: Duration,
    },
    /// The response to a non-idempotent call was lost, so the node may or may not have executed the
    /// call.
    #[error(
        "{method}: the response was lost ({reason}), so it is not known whether the node \
         executed the call; to make starting a flow safe to retry, use a client id"
    )]
    OutcomeUnknown {
        /// The name of the RPC method.
        method: &'static str,
        /// The connection error or timeout that caused the response to be lost.
        reason: String,
    },
    /// The node has lost or forgotten the flow, and another flow has its client id.
    #[error("the outcome of flow {flow_id} is unknown: its client id now belongs to flow {other}")]
    FlowReplaced {
        /// The flow that the client has started.
        flow_id: FlowId,
        /// The flow that has the client id now.
        other: FlowId,
    },
    /// The client cannot decode the node's response.
    #[error(
        "{method}: cannot decode the node's response; check that the client and the node \
         have the same version"
    )]
    InvalidResponse {
        /// The name of the RPC method.
        method: &'static str,
        /// The decoding error, which names the response's invalid field and why it is invalid.
        source: WireError,
    },
    /// The flow failed or was killed, so it has no result.
    #[error("flow {flow_id} ({class}) {}: {reason}", describe_failure(*.state))]
    FlowFailed {
        /// The id of the flow.
        flow_id: FlowId,
        /// The name of the flow class.
        class: String,
        /// The flow's final state, which is failed or killed.
        state: FlowState,
        /// The typed form of the error. It is absent only if the node no longer knows the flow.
        failure: Option<Box<FlowFailure>>,
        /// The flow's error message.
        reason: String,
    },
}

fn format_seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

fn describe_failure(state: FlowState) -> &'static str {
    match state {
        FlowState::Killed => "was killed",
        _ => "failed",
    }
}

impl ClientError {
    /// Returns whether the failed RPC call is safe to retry and may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected { error, .. } => error.retryable,
            Self::Unreachable { .. } | Self::TimedOut { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the call or the flow may have taken effect despite this error. Repeat a flow's
    /// start only with the same client id then.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Options(_) => false,
            Self::Unreachable { .. }
            | Self::TimedOut { .. }
            | Self::OutcomeUnknown { .. }
            | Self::FlowReplaced { .. }
            | Self::InvalidResponse { .. } => true,
            // An instance that is stopping or slow may already have committed the call.
            Self::Rejected { error, .. } => matches!(
                error.code,
                ErrorCode::OutcomeUnknown | ErrorCode::NotReady | ErrorCode::TimedOut
            ),
            Self::FlowFailed { failure, .. } => {
                failure.as_ref().is_none_or(|it| it.kind == FailureKind::OutcomeUnknown)
            }
        }
    }

    /// Returns the node's error code, or `None` if the error did not come from the node.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected { error, .. } => Some(error.code),
            _ => None,
        }
    }
}

//! Why a call did not succeed, and whether it may be repeated.

use std::time::Duration;

use super::OptionsError;
use crate::api::{FlowId, FlowState};
use crate::error::{ErrorCode, RpcError};
use crate::wire::WireError;

/// Why a call did not succeed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The client was built with options that cannot be.
    #[error("the client's options are not usable")]
    Options(#[from] OptionsError),
    /// The node refused or failed.
    #[error("{method}: {error}")]
    Refused {
        /// The call.
        method: &'static str,
        /// The node's answer.
        error: RpcError,
    },
    /// No address answered within the call's time; nothing was asked.
    #[error(
        "{method}: no answer from {addresses} within {}: {reason}",
        seconds(*.waited)
    )]
    Unreachable {
        /// The call.
        method: &'static str,
        /// What was tried.
        addresses: String,
        /// How long.
        waited: Duration,
        /// The last failure.
        reason: String,
    },
    /// The call's time was up. It changes nothing to repeat it.
    #[error("{method}: no answer within {}", seconds(*.waited))]
    TimedOut {
        /// The call.
        method: &'static str,
        /// How long.
        waited: Duration,
    },
    /// The answer was lost, and the call is not one that may be repeated unasked.
    #[error(
        "{method}: the answer was lost ({reason}), so it is not known whether the node did it; \
         give a client id to make a start of a flow repeatable"
    )]
    OutcomeUnknown {
        /// The call.
        method: &'static str,
        /// How the answer was lost.
        reason: String,
    },
    /// The node answered with something that this client does not understand.
    #[error("{method}: the node's answer cannot be read; are client and node of one version?")]
    BadAnswer {
        /// The call.
        method: &'static str,
        /// What is wrong with the answer.
        source: WireError,
    },
    /// The flow ended without a result.
    #[error("flow {flow_id} ({class}) {}: {reason}", ending(*.state))]
    FlowEnded {
        /// The flow.
        flow_id: FlowId,
        /// Its class.
        class: String,
        /// Failed or killed.
        state: FlowState,
        /// Why.
        reason: String,
    },
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

fn ending(state: FlowState) -> &'static str {
    match state {
        FlowState::Killed => "was killed",
        _ => "failed",
    }
}

impl ClientError {
    /// Whether the same call may succeed later, and did nothing now.
    pub fn retryable(&self) -> bool {
        match self {
            Self::Refused { error, .. } => error.retryable,
            Self::Unreachable { .. } | Self::TimedOut { .. } => true,
            _ => false,
        }
    }

    /// The node's own code, if it was the node that refused.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused { error, .. } => Some(error.code),
            _ => None,
        }
    }
}

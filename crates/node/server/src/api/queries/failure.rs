//! Converts the outcome of a flow into the typed error that clients receive.

use quorate_flow::{FailureKind, FlowError, FlowOutcome};
use quorate_rpc::api;

/// Returns `None` if the flow has completed.
pub(super) fn of_outcome(outcome: &FlowOutcome) -> Option<api::FlowFailure> {
    let kind = match outcome {
        FlowOutcome::Completed { .. } => return None,
        FlowOutcome::Killed => api::FailureKind::Killed,
        FlowOutcome::Unknown(_) => api::FailureKind::OutcomeUnknown,
        FlowOutcome::Failed { error } => match serde_json::from_str(error) {
            Ok(FlowError::InDoubt { .. }) => api::FailureKind::OutcomeUnknown,
            Ok(error) => return Some(of_error(error)),
            Err(_) => api::FailureKind::Internal,
        },
    };
    Some(api::FlowFailure { kind, code: None, retryable: false, reported_by: None })
}

fn of_error(error: FlowError) -> api::FlowFailure {
    let failure = error.failure();
    let kind = match failure.kind {
        FailureKind::Application => api::FailureKind::Application,
        FailureKind::InvalidTransaction => api::FailureKind::InvalidTransaction,
        FailureKind::Conflict => api::FailureKind::Conflict,
        FailureKind::Notary => api::FailureKind::Notary,
        FailureKind::Insufficient => api::FailureKind::Insufficient,
        FailureKind::NotFound => api::FailureKind::NotFound,
        FailureKind::TooLarge => api::FailureKind::TooLarge,
        FailureKind::Unavailable => api::FailureKind::Unavailable,
        FailureKind::Protocol => api::FailureKind::Protocol,
        FailureKind::Internal => api::FailureKind::Internal,
    };
    let reported_by = match error {
        FlowError::Counterparty { peer, .. } => Some(peer),
        _ => None,
    };
    api::FlowFailure { kind, code: failure.code, retryable: failure.is_retryable, reported_by }
}

#[cfg(test)]
mod tests {
    use quorate_identity::X500Name;
    use serde_json::json;

    use super::*;

    /// The text of a counterparty's error comes first, so a client must not parse it.
    #[test]
    fn counterparty_cannot_claim_an_unknown_outcome() {
        let peer = X500Name::new("Bob", "Oslo", "NO").unwrap();
        let failure = FlowError::failed("").with_code("a.Busy").retryable().failure();
        let message = "outcome unknown".to_owned();
        let error = FlowError::Counterparty { peer: peer.clone(), message, failure };
        let outcome = FlowOutcome::Failed { error: serde_json::to_string(&error).unwrap() };
        let expected = json!({ "kind": "application", "code": "a.Busy", "retryable": true, "reportedBy": peer });
        assert_eq!(json!(of_outcome(&outcome)), expected);
    }
}

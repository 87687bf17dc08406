//! Tracks a flow's request for the node to sign, query or similar, and decides when to retry it.

use std::mem;

use quorate_ledger::Timestamp;

use crate::error::{FlowError, HostError};
use crate::journal::Reply;
use crate::machine::interface::{RetryPolicy, TransientFailure};
use crate::message::truncate_reason;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RequestState {
    #[default]
    Idle,
    InFlight,
    /// The flow was dropped from memory after it made the request, so the reply is discarded.
    Abandoned,
}

/// What a flow does with the result of a request that the node performed for it.
pub(super) enum Verdict {
    Reply(Reply),
    RetryAt(Timestamp),
    /// All attempts at the flow's request failed. Holds the reason for hospitalising the flow.
    GiveUp(String),
}

/// Tracks the requests that the node performs for one flow. At most one is outstanding, so a stale
/// reply cannot be mistaken for the reply to a later request with the same sequence number.
#[derive(Default)]
pub(super) struct HostRequests {
    state: RequestState,
    failure: Option<TransientFailure>,
}

impl HostRequests {
    /// Returns the retry status of the flow's pending request to the node, if it has failed.
    pub(super) fn failure(&self) -> Option<&TransientFailure> {
        self.failure.as_ref()
    }

    /// Marks a flow's request to the node as sent. Returns false if an earlier one is outstanding.
    pub(super) fn try_begin(&mut self) -> bool {
        if self.state != RequestState::Idle {
            return false;
        }
        self.state = RequestState::InFlight;
        if let Some(failure) = &mut self.failure {
            failure.next_attempt = None;
        }
        true
    }

    /// Records that the node has answered the flow's request. Returns its previous state.
    pub(super) fn end(&mut self) -> RequestState {
        mem::take(&mut self.state)
    }

    pub(super) fn abandon(&mut self) {
        if self.state == RequestState::InFlight {
            self.state = RequestState::Abandoned;
        }
        self.failure = None;
    }

    /// Decides whether the flow gets the result of `operation`, retries it or is hospitalised.
    pub(super) fn evaluate(
        &mut self,
        operation: &'static str,
        result: Result<Reply, HostError>,
        policy: &RetryPolicy,
        now: Timestamp,
    ) -> Verdict {
        let previous = self.failure.take();
        let (earlier_failures, since) =
            previous.map_or((0, now), |last| (last.failures, last.since));
        let failures = earlier_failures.saturating_add(1);
        let fail = |error| Verdict::Reply(Reply::Failed(error));
        let exhausted = |cause: &str| format!("{cause} (tried {failures} times)");
        let (cause, attempts) = match result {
            Ok(reply) => return Verdict::Reply(reply),
            Err(HostError::Failed(error)) => return fail(error),
            Err(HostError::Transient(cause)) => (cause, policy.attempts),
            Err(HostError::KeyUnavailable(cause)) => {
                if !policy.signing.hospitalise && earlier_failures >= policy.signing.retries {
                    return fail(FlowError::internal(exhausted(&cause)));
                }
                (cause, policy.signing.retries.saturating_add(1))
            }
        };
        if failures >= attempts {
            return Verdict::GiveUp(exhausted(&cause));
        }
        let at = now + policy.backoff_after(failures);
        self.failure = Some(TransientFailure {
            operation,
            reason: truncate_reason(&cause),
            failures,
            since,
            next_attempt: Some(at),
        });
        Verdict::RetryAt(at)
    }
}

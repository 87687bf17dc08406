//! Tracks a flow's request to the host, and decides when a failed request is retried.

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
    /// The flow body that made the request has been dropped, so the reply will be discarded.
    Abandoned,
}

/// What the flow does with the result of a host request.
pub(super) enum Verdict {
    Reply(Reply),
    RetryAt(Timestamp),
    /// All attempts have failed. Holds the reason for the flow hospital.
    GiveUp(String),
}

/// The host requests of one flow. At most one is outstanding, so a stale reply cannot be mistaken
/// for the reply to a later request with the same sequence number.
#[derive(Default)]
pub(super) struct HostRequests {
    state: RequestState,
    failure: Option<TransientFailure>,
}

impl HostRequests {
    /// Returns the retry status of the pending request, if the request has failed.
    pub(super) fn failure(&self) -> Option<&TransientFailure> {
        self.failure.as_ref()
    }

    /// Marks a host request as in flight. Returns false if an earlier one is still outstanding.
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

    /// Records that the host has responded, and returns the previous state.
    pub(super) fn end(&mut self) -> RequestState {
        mem::take(&mut self.state)
    }

    pub(super) fn abandon(&mut self) {
        if self.state == RequestState::InFlight {
            self.state = RequestState::Abandoned;
        }
        self.failure = None;
    }

    /// Applies the retry policy to the result of an attempt at `operation`.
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

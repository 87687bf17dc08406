//! Rate-limited logging of flow operations that failed and will be retried.
//!
//! One outage can make thousands of flows fail, each of them several times.

use std::time::Duration;

use quorate_flow::{FlowId, TransientFailure};

/// How long further failures of the same flow operation with the same reason are left out of the
/// log, across all flows.
const LOG_WINDOW: Duration = Duration::from_secs(10);

/// The maximum number of log lines about retried flow operations within [`LOG_WINDOW`].
const MAX_LINES_PER_WINDOW: usize = 20;

/// Tracks recently logged transient failures of flow operations in order to suppress duplicates.
#[derive(Default)]
pub(super) struct RetryLog {
    /// The time, operation and reason of each failure logged within the current window.
    logged: Vec<(Duration, &'static str, String)>,
    suppressed: u64,
}

impl RetryLog {
    /// Logs a failure that will be retried, so that operators can see why a flow is delayed. A
    /// final failure is logged elsewhere, when the flow fails or is hospitalised.
    pub(super) fn log_failure(&mut self, now: Duration, flow: FlowId, failure: &TransientFailure) {
        let Some(next_attempt) = failure.next_attempt else {
            return;
        };
        let Some(suppressed) = self.admit(now, failure.operation, &failure.reason) else {
            return;
        };
        tracing::warn!(
            %flow,
            operation = failure.operation,
            attempt = failure.failures,
            %next_attempt,
            error = failure.reason,
            suppressed_before = (suppressed > 0).then_some(suppressed),
            "a flow operation failed and will be retried"
        );
    }

    /// Decides whether to log a failed flow operation. Returns the number of failures suppressed
    /// since the last logged one, or `None` to suppress this one too.
    fn admit(&mut self, now: Duration, operation: &'static str, reason: &str) -> Option<u64> {
        self.logged.retain(|(at, ..)| now.saturating_sub(*at) < LOG_WINDOW);
        let mut logged = self.logged.iter();
        let is_duplicate = logged.any(|(_, logged_operation, logged_reason)| {
            *logged_operation == operation && logged_reason == reason
        });
        if is_duplicate || self.logged.len() >= MAX_LINES_PER_WINDOW {
            self.suppressed += 1;
            return None;
        }
        self.logged.push((now, operation, reason.to_owned()));
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_are_rate_limited() {
        let mut retry_log = RetryLog::default();
        let mut fails = |second, operation, reason: &str| {
            retry_log.admit(Duration::from_secs(second), operation, reason)
        };
        assert_eq!(fails(1, "sign", "the HSM is unavailable"), Some(0));
        assert_eq!(fails(1, "sign", "the HSM is unavailable"), None);
        assert_eq!(fails(10, "sign", "the HSM is unavailable"), None);
        // A different reason or a different operation is logged.
        assert_eq!(fails(10, "sign", "the HSM is full"), Some(2));
        assert_eq!(fails(10, "verify", "the HSM is unavailable"), Some(0));
        assert_eq!(fails(11, "sign", "the HSM is unavailable"), Some(0));
        assert_eq!(fails(12, "sign", "the HSM is unavailable"), None);
        assert_eq!(fails(21, "sign", "the HSM is unavailable"), Some(1));

        // The overall limit applies even if every flow fails for a different reason.
        let logged = (0..1_000).filter(|n| fails(40, "sign", &n.to_string()).is_some());
        assert_eq!(logged.count(), MAX_LINES_PER_WINDOW);
    }
}

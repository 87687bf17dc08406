//! Tells in the log of operations that have failed and will be tried again. What is away holds up thousands of flows, and
//! each of them several times.

use std::time::Duration;

use quorate_flow::{FlowId, Setback};

/// For how long an operation that fails for the same reason again, of whichever flow, has no further line in the log.
const PAUSE: Duration = Duration::from_secs(10);

/// Lines within that time, whatever the reasons.
const TOLD: usize = 20;

/// The setbacks that are in the log.
#[derive(Default)]
pub(super) struct Setbacks {
    /// When which operation has failed, and why.
    told: Vec<(Duration, &'static str, String)>,
    untold: u64,
}

impl Setbacks {
    /// Whoever waits for a flow that is held up asks why. If it is given up, the flow's end or the hospital says so.
    pub(super) fn tell(&mut self, now: Duration, flow: FlowId, setback: &Setback) {
        let Some(next_attempt) = setback.next_attempt else {
            return;
        };
        let Some(untold) = self.admit(now, setback.operation, &setback.reason) else {
            return;
        };
        tracing::warn!(
            %flow,
            operation = setback.operation,
            attempt = setback.failures,
            %next_attempt,
            error = setback.reason,
            untold_before = (untold > 0).then_some(untold),
            "an operation of a flow failed and will be tried again"
        );
    }

    /// Whether this one is to be told of; then, how many were not since the last one that was.
    fn admit(&mut self, now: Duration, operation: &'static str, reason: &str) -> Option<u64> {
        self.told.retain(|(at, ..)| now.saturating_sub(*at) < PAUSE);
        let mut told = self.told.iter();
        let known = told.any(|(_, what, why)| *what == operation && why == reason);
        if known || self.told.len() >= TOLD {
            self.untold += 1;
            return None;
        }
        self.told.push((now, operation, reason.to_owned()));
        Some(std::mem::take(&mut self.untold))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_holds_up_many_flows_is_in_the_log_now_and_then() {
        let mut setbacks = Setbacks::default();
        let mut fails = |second, operation, reason: &str| {
            setbacks.admit(Duration::from_secs(second), operation, reason)
        };
        assert_eq!(fails(1, "sign", "the device is away"), Some(0));
        assert_eq!(fails(1, "sign", "the device is away"), None);
        assert_eq!(fails(10, "sign", "the device is away"), None);
        // Another reason is news, and so is another operation.
        assert_eq!(fails(10, "sign", "the device is full"), Some(2));
        assert_eq!(fails(10, "verify", "the device is away"), Some(0));
        assert_eq!(fails(11, "sign", "the device is away"), Some(0));
        assert_eq!(fails(12, "sign", "the device is away"), None);
        assert_eq!(fails(21, "sign", "the device is away"), Some(1));

        // Each flow may have a reason of its own.
        let told = (0..1_000).filter(|n| fails(40, "sign", &n.to_string()).is_some());
        assert_eq!(told.count(), TOLD);
    }
}

//! The deliveries that a node owes to informed parties, one at a time for each party.

use quorate_flow::{Delivery, Flow as _, FlowId, FlowOutcome, FlowStart, Origin, StepCommit};
use quorate_ledger::{Timestamp, TxId};

#[derive(Default)]
pub(crate) struct Deliveries(Vec<Owed>);

struct Owed {
    delivery: Delivery,
    failures: u32,
    due_at: Timestamp,
    /// The flow of the attempt that is in progress.
    attempt: Option<FlowId>,
}

impl Owed {
    fn arguments(&self) -> String {
        serde_json::to_string(&self.delivery).expect("plain data always serialises to JSON")
    }
}

impl Deliveries {
    /// Adds a step's deliveries, and notes the start and the end of an attempt.
    pub(crate) fn apply(&mut self, step: &StepCommit, now: Timestamp) {
        for delivery in step.deliveries.iter().cloned() {
            self.0.push(Owed { delivery, failures: 0, due_at: now, attempt: None });
        }
        let start = step.start.as_ref().filter(|start| start.class == Delivery::NAME);
        self.0.retain_mut(|owed| {
            if start.is_some_and(|start| start.arguments == owed.arguments()) {
                owed.attempt = Some(step.flow);
            }
            match step.outcome.as_ref().filter(|_| owed.attempt == Some(step.flow)) {
                None => {}
                Some(FlowOutcome::Completed { .. }) => return false,
                Some(_) => {
                    owed.attempt = None;
                    owed.failures += 1;
                    owed.due_at = now + Delivery::retry_delay(owed.failures);
                }
            }
            true
        });
    }

    /// Returns the next attempt, whose `started_at` is the time at which it is due.
    pub(crate) fn next(&self, is_final: impl Fn(&TxId) -> bool) -> Option<FlowStart> {
        let is_busy = |owed: &Owed| {
            let mut attempted = self.0.iter().filter(|it| it.attempt.is_some());
            attempted.any(|it| it.delivery.recipient == owed.delivery.recipient)
        };
        let ready = self.0.iter().filter(|owed| is_final(&owed.delivery.tx) && !is_busy(owed));
        ready.min_by_key(|owed| owed.due_at).map(|owed| FlowStart {
            class: Delivery::NAME.to_owned(),
            arguments: owed.arguments(),
            client_id: None,
            origin: Origin::Service,
            started_at: owed.due_at,
        })
    }
}

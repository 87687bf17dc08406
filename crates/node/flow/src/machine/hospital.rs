//! The flow hospital, and the operator commands that pause, retry and kill flows.

use std::collections::VecDeque;

use quorate_ledger::Timestamp;

use super::interface::Action;
use super::run::{AfterCommit, DurableHeader, HospitalRecord, PendingCommand, lock};
use super::{FlowId, Machine};
use crate::commit::{FlowOutcome, FlowStatus};
use crate::message::{SessionMessage, truncate_reason};

impl Machine {
    /// Abandons the flow's current step and admits the flow to the flow hospital.
    pub(super) fn hospitalise(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        cause: &str,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let visits = run
            .hospital_record
            .as_ref()
            .map_or(0, |record| record.visits);
        run.hospital_record = Some(HospitalRecord {
            reason: truncate_reason(cause),
            since: now,
            visits: visits.saturating_add(1),
        });
        self.stop_with_status(now, flow, FlowStatus::Hospitalised, actions);
    }

    /// Unloads the flow's body and commits `status`, unless the stored checkpoint is corrupt and
    /// must not be overwritten.
    fn stop_with_status(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        status: FlowStatus,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        run.unload();
        self.timers.set(flow, run, None);
        self.counts.transition(run, status);
        run.durable_status = status;
        run.since = now;
        if run.read_only {
            return;
        }
        if let DurableHeader::Decoded(header) = &run.durable_header {
            let mut header = header.clone();
            header.hospital_record.clone_from(&run.hospital_record);
            run.next_header = Some((header, run.durable_entries));
        }
        run.committing = Some(AfterCommit::StayStopped);
        actions.push(Action::Commit(Box::new(run.status_step(flow, status))));
    }

    pub(super) fn on_pause(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        if run.committing.is_some() {
            run.defer_command(PendingCommand::Pause);
        } else if run.status == FlowStatus::Paused {
            // Cancel a retry that may be in progress.
            run.loading = false;
        } else {
            self.stop_with_status(now, flow, FlowStatus::Paused, actions);
        }
    }

    pub(super) fn on_retry(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        if run.committing.is_some() {
            run.defer_command(PendingCommand::Retry);
        } else if run.active.is_some() {
            // The flow is already running.
        } else if run.start_committed {
            run.request_load(flow, actions);
        } else {
            // Nothing was ever committed, not even the hospital record, so there is nothing to
            // load.
            self.start_body(now, flow, VecDeque::new(), actions);
        }
    }

    /// Handles a failure to load a flow from the store by hospitalising the flow.
    pub(super) fn on_not_restored(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        cause: &str,
        actions: &mut Vec<Action>,
    ) {
        if self.tombstones.consume(flow) {
            return;
        }
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        run.outstanding_loads = run.outstanding_loads.saturating_sub(1);
        let is_idle = run.active.is_none() && run.committing.is_none();
        if is_idle && run.loading && run.outstanding_loads == 0 {
            self.hospitalise(
                now,
                flow,
                &format!("cannot load the flow from the store: {cause}"),
                actions,
            );
        }
    }

    pub(super) fn on_kill(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        if run.committing.is_some() {
            run.defer_command(PendingCommand::Kill);
            return;
        }
        run.unload();
        self.timers.set(flow, run, None);
        self.counts.transition(run, FlowStatus::Runnable);
        run.since = now;
        run.committing = Some(AfterCommit::Remove);
        let pending = std::mem::take(&mut run.mailboxes);
        run.consumed_in_commit = pending
            .into_iter()
            .flat_map(|(id, mailbox)| mailbox.into_iter().map(move |pending| (id, pending)))
            .collect();
        let mut step = run.status_step(flow, FlowStatus::Killed);
        step.consumed = run
            .consumed_in_commit
            .iter()
            .map(|(_, pending)| pending.inbox.clone())
            .collect();
        step.outcome = Some(FlowOutcome::Killed);
        // Use the durable session state, because messages of an abandoned step were never sent.
        if let DurableHeader::Decoded(header) = &run.durable_header {
            let header = header.as_ref().clone();
            let state = self.new_flow_state(flow, header, [0; 32]);
            let mut state = lock(&state);
            state.end_all_sessions(|_| SessionMessage::Error {
                message: format!("flow {flow} was killed by an operator"),
            });
            step.outgoing = std::mem::take(&mut state.outgoing);
        }
        actions.push(Action::Commit(Box::new(step)));
    }

    /// Applies an operator command that arrived during a commit. Returns `false` if there was no
    /// command or it no longer applies.
    pub(super) fn apply_pending_command(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        actions: &mut Vec<Action>,
    ) -> bool {
        let Some(run) = self.runs.get_mut(&flow) else {
            return false;
        };
        let command = run.pending_command.take();
        match command {
            None => return false,
            Some(PendingCommand::Retry) if run.active.is_some() => return false,
            Some(PendingCommand::Retry) => self.on_retry(now, flow, actions),
            Some(PendingCommand::Pause) => self.on_pause(now, flow, actions),
            Some(PendingCommand::Kill) => self.on_kill(now, flow, actions),
        }
        true
    }
}

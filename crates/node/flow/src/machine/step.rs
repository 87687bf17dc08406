//! Executes flow steps: runs a flow until it suspends, commits the step, and resumes the flow when
//! the awaited event occurs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::{Poll, Waker};

use quorate_ledger::Timestamp;

use super::interface::{Action, TransientFailure};
use super::run::{AfterCommit, DurableHeader, FlowHeader, HostRequestState, waiting_for};
use super::{FlowId, Machine};
use crate::commit::{FlowOutcome, FlowStatus, StepCommit};
use crate::error::{FlowError, HostError};
use crate::journal::{ENTRY_VERSION, Reply};
use crate::message::{SessionMessage, truncate_reason};
use crate::registry::panic_text;
use crate::state::{PendingOperation, WaitCondition};

/// The approximate memory used by a flow body in addition to its journalled replies, in bytes.
const BODY_OVERHEAD_BYTES: usize = 2_048;

/// Maximum number of flows that one tick wakes. The rest wait for the next tick, so that many
/// simultaneous timers do not delay other events.
const MAX_WAKEUPS_PER_TICK: usize = 128;

/// The action that the flow machine takes when a flow body suspends.
enum SuspendAction {
    Execute,
    Commit(FlowStatus, AfterCommit),
    Park,
}

impl Machine {
    /// Polls the flow body until it suspends or finishes.
    pub(super) fn advance(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        self.timers.set(flow, run, None);
        let Some(active) = run.active.as_mut() else {
            return;
        };
        {
            let mut state = active.state();
            state.now = state.now.max(now);
            state.yield_requested = false;
        }
        let body = &mut active.body;
        let polled = catch_unwind(AssertUnwindSafe(|| {
            body.as_mut()
                .poll(&mut std::task::Context::from_waker(Waker::noop()))
        }));
        let remaining = active.state().replay.len();
        match polled {
            Err(panic) => {
                let reason = format!("the flow's code panicked: {}", panic_text(panic.as_ref()));
                self.hospitalise(now, flow, &reason, actions);
            }
            Ok(Poll::Ready(Err(FlowError::NeedsOperator(reason)))) => {
                self.hospitalise(now, flow, &reason, actions);
            }
            Ok(Poll::Ready(_)) if remaining > 0 => {
                let reason = format!(
                    "the flow is not deterministic: its code finished although its journal \
                     has {remaining} more operations; kill the flow, or install the \
                     application version that started it and retry"
                );
                self.hospitalise(now, flow, &reason, actions);
            }
            Ok(Poll::Ready(result)) => self.finish(now, flow, result, actions),
            Ok(Poll::Pending) => self.suspend(now, flow, actions),
        }
    }

    /// Handles a flow body that has suspended, committing its step first if necessary.
    fn suspend(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let Some(active) = &run.active else {
            return;
        };
        let state = active.state();
        let violation = match (&state.misuse, &state.pending) {
            (Some(misuse), _) => Some(misuse.clone()),
            (None, None) if !state.yield_requested => Some(
                "the flow awaited something that is not a flow operation; move that work \
                 into a side effect"
                    .to_owned(),
            ),
            _ => None,
        };
        if let Some(reason) = violation {
            drop(state);
            self.hospitalise(now, flow, &reason, actions);
            return;
        }
        let (dirty, has_recordings) = (state.is_dirty(), !state.recordings.is_empty());
        let unsaved = dirty || !run.start_committed;
        let next = match state.pending.as_ref().map(|pending| &pending.condition) {
            None => SuspendAction::Commit(FlowStatus::Runnable, AfterCommit::Continue),
            Some(WaitCondition::Host(request)) => {
                let commit_first = (request.reads_store() && has_recordings)
                    || (request.has_side_effect() && unsaved);
                if commit_first {
                    SuspendAction::Commit(FlowStatus::Runnable, AfterCommit::Execute)
                } else {
                    SuspendAction::Execute
                }
            }
            Some(WaitCondition::Message { .. } | WaitCondition::Time { .. }) => {
                if unsaved || run.durable_status != FlowStatus::Suspended {
                    SuspendAction::Commit(FlowStatus::Suspended, AfterCommit::Wait)
                } else {
                    // The flow was restored, and the store already has it as suspended.
                    SuspendAction::Park
                }
            }
        };
        drop(state);
        match next {
            SuspendAction::Execute => self.dispatch_host_request(flow, actions),
            SuspendAction::Commit(status, after) => {
                self.commit(now, flow, status, None, after, actions)
            }
            SuspendAction::Park => {
                self.counts.transition(run, FlowStatus::Suspended);
                self.resume_if_due(now, flow, actions);
            }
        }
    }

    fn finish(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        result: Result<String, FlowError>,
        actions: &mut Vec<Action>,
    ) {
        let Some(active) = self.runs.get(&flow).and_then(|run| run.active.as_ref()) else {
            return;
        };
        // Recorded transactions are committed even if the flow fails. The body saw the recording
        // succeed, and the outcome must not depend on step boundaries.
        let (status, outcome) = match result {
            Ok(result) => {
                active.state().end_all_sessions(|_| SessionMessage::End);
                (FlowStatus::Completed, FlowOutcome::Completed { result })
            }
            Err(error) => {
                active
                    .state()
                    .end_all_sessions(|peer| SessionMessage::Error {
                        message: truncate_reason(&error.message_for_peer(peer, flow)),
                    });
                let error =
                    serde_json::to_string(&error).expect("a flow error always serialises to JSON");
                (FlowStatus::Failed, FlowOutcome::Failed { error })
            }
        };
        self.commit(
            now,
            flow,
            status,
            Some(outcome),
            AfterCommit::Remove,
            actions,
        );
    }

    /// Emits a commit action for the flow's current step.
    fn commit(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        status: FlowStatus,
        outcome: Option<FlowOutcome>,
        after: AfterCommit,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let Some(active) = &run.active else {
            return;
        };
        let mut state = active.state();
        state.confirm_responder_sessions();
        if outcome.is_some() {
            // The flow has finished, so consume its remaining messages.
            let unconsumed = std::mem::take(&mut state.mailboxes);
            let unconsumed = unconsumed
                .into_iter()
                .flat_map(|(id, mailbox)| mailbox.into_iter().map(move |message| (id, message)));
            state.consumed.extend(unconsumed);
        }
        for (id, session) in &state.sessions {
            self.routes.insert((*id, session.initiator), flow);
        }
        let deadline = state
            .pending
            .as_ref()
            .and_then(|pending| Some((pending.sequence, pending.deadline()?)));
        let header = FlowHeader {
            version: ENTRY_VERSION,
            me: state.me.clone(),
            sessions: state.sessions.clone(),
            next_session: state.next_session,
            deadline,
            hospital_record: None,
            trace: state.trace,
        };
        let progress = state.progress.take();
        if progress.is_some() {
            run.progress.clone_from(&progress);
        }
        let consumed = std::mem::take(&mut state.consumed);
        let step = StepCommit {
            flow,
            start: (!run.start_committed).then(|| run.start.clone()),
            status,
            checkpoint: header.encode(),
            progress,
            entries: std::mem::take(&mut state.entries),
            consumed: consumed
                .iter()
                .map(|(_, message)| message.inbox.clone())
                .collect(),
            outgoing: std::mem::take(&mut state.outgoing),
            recordings: std::mem::take(&mut state.recordings),
            attachments: std::mem::take(&mut state.attachments),
            outcome,
        };
        drop(state);
        run.next_header = Some((Box::new(header), run.durable_entries + step.entries.len()));
        let written = step.entries.iter().map(|(_, entry)| entry.len());
        run.journal_bytes += written.sum::<usize>();
        run.update_storage_usage(&self.storage_usage);
        run.consumed_in_commit = consumed;
        run.committing = Some(after);
        let is_final = step.outcome.is_some();
        self.counts.transition(
            run,
            if is_final {
                FlowStatus::Runnable
            } else {
                status
            },
        );
        run.durable_status = status;
        run.hospital_record = None;
        run.since = now;
        actions.push(Action::Commit(Box::new(step)));
    }

    pub(super) fn on_committed(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let Some(after) = run.committing.take() else {
            return;
        };
        run.start_committed = true;
        run.consumed_in_commit.clear();
        if let Some((header, entry_count)) = run.next_header.take() {
            run.durable_header = DurableHeader::Decoded(header);
            run.durable_entries = entry_count;
        }
        if after == AfterCommit::Remove {
            self.remove(now, flow, actions);
            return;
        }
        if self.apply_pending_command(now, flow, actions) {
            return;
        }
        match after {
            AfterCommit::Wait => self.resume_if_due(now, flow, actions),
            AfterCommit::Continue => self.advance(now, flow, actions),
            AfterCommit::Execute => self.dispatch_host_request(flow, actions),
            AfterCommit::StayStopped | AfterCommit::Remove => {}
        }
    }

    pub(super) fn on_commit_failed(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        reason: &str,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let Some(after) = run.committing.take() else {
            return;
        };
        run.requeue_uncommitted();
        if let (Some((header, _)), DurableHeader::Decoded(base)) =
            (run.next_header.take(), &run.durable_header)
        {
            for (id, session) in &header.sessions {
                if !base.sessions.contains_key(id) {
                    self.routes.remove(&(*id, session.initiator));
                }
            }
        }
        if !run.start_committed && !run.is_responder() {
            // The start failed, and the requester is notified of that.
            self.remove(now, flow, actions);
            return;
        }
        if after == AfterCommit::StayStopped {
            // The stopped status could not be committed. The flow stays stopped in memory.
            self.apply_pending_command(now, flow, actions);
            return;
        }
        let reason = format!("the store rejected the flow's step: {reason}");
        self.hospitalise(now, flow, &reason, actions);
    }

    /// Removes a finished flow from the machine.
    fn remove(&mut self, now: Timestamp, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(mut run) = self.unregister(flow) else {
            return;
        };
        self.tombstones.insert(flow, run.outstanding_loads);
        run.unload();
        let unrouted = std::mem::take(&mut run.unrouted);
        self.reroute(now, unrouted, actions);
        // Discard messages that arrived during the final commit.
        let unconsumed = run.mailboxes.into_values().flatten();
        actions.extend(unconsumed.map(|message| Action::Discard {
            inbox: message.inbox,
            reply: None,
        }));
    }

    /// Sends the flow's pending request to the host. If an earlier request is still outstanding,
    /// the new request is sent when that one completes.
    fn dispatch_host_request(&mut self, flow: FlowId, actions: &mut Vec<Action>) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let (HostRequestState::Idle, Some(active)) = (run.host_request, &run.active) else {
            return;
        };
        let pending = active.state().pending.clone();
        let Some(PendingOperation {
            sequence,
            condition: WaitCondition::Host(request),
            ..
        }) = pending
        else {
            return;
        };
        run.host_request = HostRequestState::InFlight;
        if let Some(failure) = &mut run.transient_failure {
            failure.next_attempt = None;
        }
        actions.push(Action::Execute {
            flow,
            sequence,
            request: request.as_ref().clone(),
        });
    }

    pub(super) fn on_host_result(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        sequence: u32,
        result: Result<Reply, HostError>,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        match std::mem::replace(&mut run.host_request, HostRequestState::Idle) {
            HostRequestState::Idle => return,
            HostRequestState::Abandoned => {
                if run.committing.is_none() {
                    self.dispatch_host_request(flow, actions);
                }
                return;
            }
            HostRequestState::InFlight => {}
        }
        let Some(active) = &run.active else {
            return;
        };
        let mut state = active.state();
        let operation = match &state.pending {
            Some(p) if p.sequence == sequence && matches!(p.condition, WaitCondition::Host(_)) => {
                p.kind
            }
            _ => return,
        };
        let failures = run
            .transient_failure
            .as_ref()
            .map_or(0, |failure| failure.failures);
        let reply = match result {
            Ok(reply) => reply,
            Err(HostError::Failed(error)) => Reply::Failed(error),
            Err(HostError::KeyUnavailable(cause))
                if !self.retries.signing.hospitalise
                    && failures >= self.retries.signing.retries =>
            {
                let attempt_count = failures.saturating_add(1);
                Reply::Failed(FlowError::internal(format!(
                    "{cause} (tried {attempt_count} times)"
                )))
            }
            Err(error @ (HostError::Transient(_) | HostError::KeyUnavailable(_))) => {
                drop(state);
                let failures = failures.saturating_add(1);
                let attempts = match &error {
                    HostError::KeyUnavailable(_) => self.retries.signing.retries.saturating_add(1),
                    _ => self.retries.attempts,
                };
                if failures >= attempts {
                    let cause = format!("{error} (tried {failures} times)");
                    self.hospitalise(now, flow, &cause, actions);
                } else {
                    let at = now + self.retries.backoff_after(failures);
                    run.transient_failure = Some(TransientFailure {
                        operation,
                        reason: truncate_reason(&error.to_string()),
                        failures,
                        since: run
                            .transient_failure
                            .as_ref()
                            .map_or(now, |failure| failure.since),
                        next_attempt: Some(at),
                    });
                    self.timers.set(flow, run, Some(at));
                }
                return;
            }
        };
        state.reply = Some(reply);
        drop(state);
        run.transient_failure = None;
        self.advance(now, flow, actions);
    }

    /// Resumes a suspended flow if its message has arrived or its deadline has passed.
    pub(super) fn resume_if_due(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        if run.evicted_wait.is_some() {
            if !run.loading {
                run.request_load(flow, actions);
            }
            return;
        }
        let (None, Some(active)) = (run.committing, &run.active) else {
            return;
        };
        let mut state = active.state();
        let Some(pending) = state.pending.clone() else {
            return;
        };
        let until = pending.deadline();
        let has_expired = |until: &Timestamp| *until <= now && !self.replaying_inbox;
        let reply = match pending.condition {
            WaitCondition::Host(_) => return,
            WaitCondition::Time { until } => has_expired(&until).then_some(Reply::Done),
            WaitCondition::Message {
                session,
                timeout,
                earlier,
                ..
            } => {
                let reply = state.take_message_from_any(session, &earlier);
                let awaited: Vec<_> = std::iter::once(session).chain(earlier).collect();
                if reply.is_none()
                    && let Some(message) = state.first_unloaded_message(&awaited)
                {
                    // The message has arrived, so the timeout no longer applies.
                    if message.request_fetch() {
                        let inbox = message.inbox.clone();
                        actions.push(Action::Fetch { flow, inbox });
                    }
                    return;
                }
                reply.or_else(|| {
                    until.filter(has_expired)?;
                    let peer = state.sessions.get(&session)?.peer.clone();
                    let milliseconds = timeout.map_or(0, |w| w.as_millis() as u64);
                    Some(Reply::Failed(FlowError::TimedOut { peer, milliseconds }))
                })
            }
        };
        let Some(reply) = reply else {
            drop(state);
            self.timers.set(flow, run, until);
            self.reserve_memory_or_evict(flow);
            return;
        };
        state.reply = Some(reply);
        drop(state);
        self.counts.transition(run, FlowStatus::Runnable);
        run.since = now;
        self.advance(now, flow, actions);
    }

    /// Charges a suspended flow's body to the memory budget, or evicts the body if it does not fit.
    fn reserve_memory_or_evict(&mut self, flow: FlowId) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let size = BODY_OVERHEAD_BYTES + run.journal_bytes;
        if run
            .memory_permit
            .as_ref()
            .is_some_and(|permit| permit.size() == size)
        {
            return;
        }
        run.memory_permit = None;
        let party = run.charged_peer().unwrap_or(&self.network.me.name);
        let permit = self.memory_budget.try_acquire(party, size);
        if permit.is_none() {
            let description = run.active.as_ref();
            let description = description.and_then(|active| waiting_for(&active.state()));
            run.unload();
            run.evicted_wait = Some(description.unwrap_or_default());
        }
        run.memory_permit = permit;
    }

    pub(super) fn on_tick(&mut self, now: Timestamp, actions: &mut Vec<Action>) {
        if self.replaying_inbox {
            return;
        }
        for _ in 0..MAX_WAKEUPS_PER_TICK {
            let Some((at, flow)) = self.timers.0.first().copied() else {
                break;
            };
            if at > now {
                break;
            }
            let Some(run) = self.runs.get_mut(&flow) else {
                self.timers.0.pop_first();
                continue;
            };
            self.timers.set(flow, run, None);
            let is_retry = run.active.as_ref().is_some_and(|active| {
                let state = active.state();
                matches!(&state.pending, Some(p) if matches!(p.condition, WaitCondition::Host(_)))
            });
            if is_retry {
                self.dispatch_host_request(flow, actions);
            } else {
                self.resume_if_due(now, flow, actions);
            }
        }
    }
}

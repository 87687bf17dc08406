//! The state machine of a single unfinished flow.
//!
//! [`FlowInstance`] coordinates four parts, each of which hides its own state: the in-memory
//! [`FlowBody`], the [`Commits`] to the store, the [`Loads`] from the store, and the
//! [`HostRequests`]. Routing and the limits on the number of flows are left to the machine.
//!
//! Start reading at [`FlowInstance::advance`], which runs one step.

mod body;
mod commits;
mod host_requests;
mod loads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::error::Error;
use std::sync::Arc;
use std::{iter, mem};

use quorate_identity::X500Name;
use quorate_ledger::{Timestamp, TxId};

use super::environment::Environment;
use super::guest_memory::{Demand, MEMORY_RETRY_INTERVAL};
use super::held::{self, Delivery, DeliveryQueue};
use super::interface::{Action, FlowView, StoredHeader, TransientFailure};
use crate::commit::{
    Checkpoint, FlowOutcome, FlowStart, FlowStatus, InboxId, Origin, StepCommit, TimelineEvent,
    TimelineKind,
};
use crate::error::{FlowError, HostError};
use crate::failure::{Failure, FailureKind};
use crate::header::{FlowHeader, HospitalRecord, SessionState};
use crate::ids::{FlowId, SessionId, StreamId};
use crate::in_doubt::{Commitments, Stage, UnknownOutcome};
use crate::journal::{Entry, HostRequest, Reply, decode_journal};
use crate::mailbox::{EnqueueResult, Mailboxes};
use crate::message::{Envelope, SessionMessage, truncate_reason};
use crate::network::NetworkView;
use crate::quota::Permit;
use crate::session::SessionTable;
use crate::standard;
use crate::state::{Readiness, Suspension};
use crate::trace::FlowTrace;

use body::{FlowBody, Polled};
use commits::{AfterCommit, Commits, DurableHeader, size_of_entries};
use host_requests::{HostRequests, RequestState, Verdict};
use loads::Loads;

/// An operator's command to kill, pause or retry a flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    Kill,
    Pause,
    Retry,
}

/// Whether a flow is still unfinished after a commit, or has ended and must be removed.
#[derive(PartialEq, Eq)]
pub(super) enum Lifecycle {
    Continues,
    Ended,
}

/// One execution of a flow, from its start or restoration until its final commit.
pub(super) struct FlowInstance {
    id: FlowId,
    start: FlowStart,
    /// The seed of the flow's random bytes, kept to restart a flow that has no checkpoint yet.
    seed: [u8; 32],
    /// The flow's status. Never terminal, as a flow is removed once its final commit is durable.
    status: FlowStatus,
    /// See [`FlowView::since`].
    since: Timestamp,
    progress: Option<String>,
    hospital_record: Option<HospitalRecord>,
    timer: Option<Timestamp>,
    /// True while the flow is unloaded because its package is over its memory limit.
    awaits_memory: bool,
    body: FlowBody,
    commits: Commits,
    loads: Loads,
    host: HostRequests,
    /// Messages for a flow whose checkpoint header is unreadable, so that its sessions are unknown.
    unrouted: DeliveryQueue,
    /// Charges a responder flow's stored operation results to the initiating peer's storage quota.
    storage_permit: Option<Permit>,
    /// The sessions that a peer's reset has ended, so that repeated resets queue no more messages.
    reset_sessions: BTreeSet<SessionId>,
}

// Starting, restoring and removing.
impl FlowInstance {
    /// Creates a flow and runs it until it first suspends or finishes.
    pub(super) fn start(
        id: FlowId,
        start: FlowStart,
        header: FlowHeader,
        mailboxes: Mailboxes,
        seed: [u8; 32],
        env: &mut Environment,
    ) -> Self {
        let commits = Commits::new(DurableHeader::Decoded(Box::new(header)));
        let mut instance = Self::new(id, start, seed, commits, env);
        instance.body = FlowBody::unloaded(mailboxes);
        match instance.start.origin {
            Origin::Scheduled { attempt, .. } if attempt.starts_paused => {
                instance.stop(FlowStatus::Paused, env);
            }
            _ => instance.load_body(VecDeque::new(), env),
        }
        instance
    }

    /// Resumes a stored flow, or hospitalises it if its checkpoint is unreadable. `previous` is the
    /// flow's in-memory entry that requested the load, if any.
    pub(super) fn restore(
        checkpoint: Checkpoint,
        seed: [u8; 32],
        previous: Option<Self>,
        env: &mut Environment,
    ) -> Self {
        let id = checkpoint.flow;
        let entries = &checkpoint.entries;
        let (header, replay) = match FlowHeader::decode(&checkpoint.header) {
            Ok(header) => {
                let replay = header.check_api_version().and_then(|()| decode_journal(entries));
                (DurableHeader::Decoded(Box::new(header)), replay)
            }
            Err(error) => {
                let bytes = checkpoint.header.clone();
                let sessions = possible_sessions(&env.network, id, entries.len());
                (DurableHeader::Unreadable { bytes, sessions }, Err(error))
            }
        };
        let commits = Commits::restored(&checkpoint, header, size_of_entries(entries));
        let mut instance = Self::new(id, checkpoint.start, seed, commits, env);
        instance.status = checkpoint.status;
        instance.progress = checkpoint.progress;
        let stays_paused = checkpoint.status == FlowStatus::Paused && previous.is_none();
        if let Some(mut previous) = previous {
            previous.unload();
            instance.since = previous.since;
            instance.body = previous.body;
            instance.host = previous.host;
            instance.loads = previous.loads;
            instance.reset_sessions = previous.reset_sessions;
            // Keep the hospital record in case the header is still unreadable.
            instance.hospital_record = previous.hospital_record;
        }
        if let Some(header) = instance.commits.header() {
            instance.hospital_record.clone_from(&header.hospital_record);
        }
        match (checkpoint.damage, replay.map_err(|error| error.to_string())) {
            (Some(reason), _) | (None, Err(reason)) => {
                let reason = format!("cannot read the flow's checkpoint: {reason}");
                instance.hospitalise(&reason, env);
            }
            (None, Ok(_)) if stays_paused => {}
            (None, Ok(replay)) => instance.load_body(replay, env),
        }
        instance
    }

    /// Resumes a stored flow as if it had been evicted, and loads it unless it waits or is paused.
    pub(super) fn from_header(stored: StoredHeader, seed: [u8; 32], env: &mut Environment) -> Self {
        let checkpoint = stored.checkpoint;
        let header = stored.header;
        let wait = header.describe_wait();
        let record = header.hospital_record.clone();
        let deadline = header.deadline.map(|(_, at)| at);
        let header = DurableHeader::Decoded(header);
        let commits = Commits::restored(&checkpoint, header, stored.journal_bytes);
        let mut instance = Self::new(checkpoint.flow, checkpoint.start, seed, commits, env);
        instance.status = checkpoint.status;
        instance.progress = checkpoint.progress;
        instance.hospital_record = record;
        match checkpoint.status {
            FlowStatus::Suspended => {
                instance.body = FlowBody::evicted(wait);
                instance.timer = deadline;
                if instance.awaits_worker(|it| env.availability.is_replaceable(it, &env.network)) {
                    instance.wake_early(env.now);
                }
            }
            FlowStatus::Paused => {}
            _ => instance.request_load(env),
        }
        instance
    }

    fn new(
        id: FlowId,
        start: FlowStart,
        seed: [u8; 32],
        commits: Commits,
        env: &mut Environment,
    ) -> Self {
        let sessions = commits.initiated().into_iter();
        env.routes.extend(sessions.map(|session| (session, id)));
        let mut instance = Self {
            id,
            start,
            seed,
            status: FlowStatus::Runnable,
            since: env.now,
            progress: None,
            hospital_record: None,
            timer: None,
            awaits_memory: false,
            body: FlowBody::unloaded(Mailboxes::default()),
            commits,
            loads: Loads::default(),
            host: HostRequests::default(),
            unrouted: DeliveryQueue::new(),
            storage_permit: None,
            reset_sessions: BTreeSet::new(),
        };
        instance.charge_storage(env);
        instance
    }

    /// Records that a load of the flow from the store completed. Returns false if `checkpoint` must
    /// be ignored, because the load was cancelled or is stale.
    pub(super) fn accept_reload(&mut self, checkpoint: &Checkpoint) -> bool {
        self.loads.complete();
        self.awaits_load() && !self.commits.is_stale(checkpoint)
    }

    /// Records a failure to load the flow. Hospitalises it if no other load is pending.
    pub(super) fn on_not_restored(&mut self, cause: &str, env: &mut Environment) {
        self.loads.complete();
        if self.awaits_load() && self.loads.outstanding() == 0 {
            let reason = format!("cannot load the flow from the store: {cause}");
            self.hospitalise(&reason, env);
        }
    }

    /// Stops routing messages to this flow, and returns those with no known session for rerouting.
    pub(super) fn unroute(&mut self, env: &mut Environment) -> DeliveryQueue {
        for session in self.commits.initiated() {
            env.routes.remove(&session);
        }
        mem::take(&mut self.unrouted)
    }

    /// Discards the messages of a flow that has ended. They arrived during its final commit.
    pub(super) fn discard_messages(mut self, env: &mut Environment) {
        self.unload();
        for inbox in self.consume_all_messages() {
            env.discard(inbox);
        }
    }

    fn awaits_load(&self) -> bool {
        !self.body.is_loaded() && !self.commits.in_progress() && self.loads.is_wanted()
    }

    fn request_load(&mut self, env: &mut Environment) {
        self.loads.request();
        env.actions.push(Action::Load { flow: self.id });
    }

    /// Creates the flow's future and runs it, replaying the operation results in `replay` first.
    fn load_body(&mut self, replay: VecDeque<Entry>, env: &mut Environment) {
        let Some(header) = self.commits.header().cloned() else {
            return;
        };
        if !self.has_memory(env) {
            return self.wait_for_memory(env);
        }
        self.awaits_memory = false;
        let id = self.id;
        let seed = self.seed;
        match self.body.load(id, &self.start, header, seed, replay, env) {
            Ok(()) => self.resume(env),
            Err(error) => self.hospitalise(&error.to_string(), env),
        }
    }

    /// Drops the flow's future and what it was waiting for, but keeps its pending messages.
    fn unload(&mut self) {
        self.body.unload();
        self.host.abandon();
        self.loads.cancel();
        self.timer = None;
        self.awaits_memory = false;
    }

    /// Returns false if the flow's package uses too much memory to load this flow now.
    fn has_memory(&self, env: &Environment) -> bool {
        let demand = match self.commits.is_stored() || self.is_responder() {
            true => Demand::Resume,
            false => Demand::Start,
        };
        let package = self.commits.header().and_then(|header| header.package);
        package.is_none_or(|package| env.guest_memory.allows(package, demand))
    }

    /// Discards the flow's uncommitted changes, as a crash would, and schedules its replay.
    fn wait_for_memory(&mut self, env: &Environment) {
        self.unload();
        self.status = FlowStatus::Runnable;
        self.awaits_memory = true;
        self.timer = Some(env.now + MEMORY_RETRY_INTERVAL);
    }

    fn charge_storage(&mut self, env: &Environment) {
        if let Some(peer) = charged_peer(&self.start.class, &self.start.origin) {
            let reserved = self.body.state().map_or(0, |state| state.reserved_storage());
            let size = self.commits.journal_bytes() + reserved;
            env.storage_usage.resize(&mut self.storage_permit, peer, size);
        }
    }

    fn free_storage(&self, env: &Environment) -> usize {
        let free = |peer| env.limits.peer_bytes.saturating_sub(env.storage_usage.used_by(peer));
        self.charged_peer().map_or(usize::MAX, free)
    }
}

// Running and committing steps.
impl FlowInstance {
    /// Runs the flow until it suspends or finishes, and commits a checkpoint if necessary.
    fn advance(&mut self, env: &mut Environment) {
        self.timer = None;
        let free_storage = self.free_storage(env);
        let polled = self.body.poll(env, free_storage);
        self.charge_storage(env);
        for (level, message) in self.body.take_logs() {
            let class = self.start.class.clone();
            env.actions.push(Action::Log { flow: self.id, class, level, message });
        }
        match polled {
            None => {}
            Some(Polled::Suspended) if self.body.charge_guest_memory(env) => self.suspend(env),
            Some(Polled::Suspended) => self.wait_for_memory(env),
            Some(Polled::Finished(result)) => self.finish(result, env),
            Some(Polled::NeedsOperator(reason)) => self.hospitalise(&reason, env),
        }
    }

    fn resume(&mut self, env: &mut Environment) {
        self.set_status(FlowStatus::Runnable, env);
        self.advance(env);
    }

    fn set_status(&mut self, status: FlowStatus, env: &Environment) {
        let is_stopped = |it| matches!(it, FlowStatus::Hospitalised | FlowStatus::Paused);
        if is_stopped(self.status) || is_stopped(status) {
            self.since = env.now;
        }
        self.status = status;
    }

    fn suspend(&mut self, env: &mut Environment) {
        let is_stored = self.commits.is_stored();
        let Some(suspension) = self.body.state().map(|state| state.suspension(is_stored)) else {
            return;
        };
        let (status, after) = match suspension {
            Suspension::Misuse(reason) => return self.hospitalise(&reason, env),
            Suspension::Preempted => {
                self.timer = Some(env.now);
                return;
            }
            Suspension::StepFull => (FlowStatus::Runnable, AfterCommit::Continue),
            Suspension::Host { commit_first: true } => (FlowStatus::Runnable, AfterCommit::Execute),
            Suspension::Host { .. } => return self.dispatch_host_request(env),
            Suspension::Waiting { needs_commit } => {
                if !needs_commit && self.commits.is_stored_as_suspended() {
                    // The flow was restored, and the store already has it as suspended.
                    self.status = FlowStatus::Suspended;
                    return self.resume_if_due(env);
                }
                (FlowStatus::Suspended, AfterCommit::Wait)
            }
        };
        self.set_status(status, env);
        self.commit(self.empty_step(status), after, env);
    }

    fn finish(&mut self, result: Result<String, FlowError>, env: &mut Environment) {
        let is_scheduled = matches!(self.start.origin, Origin::Scheduled { .. });
        let mut commitments = Commitments::default();
        if let Some(mut state) = self.body.state() {
            if state.guest().is_aborted
                || state.sessions().header().contradicts_failure(is_scheduled)
            {
                commitments = state.sessions().header().commitments();
            }
            state.sessions().close_all(|peer| match &result {
                Ok(_) => SessionMessage::End,
                Err(error) => {
                    let (message, failure) = error.for_peer(peer, self.id);
                    SessionMessage::Error { message: truncate_reason(&message), failure }
                }
            });
        }
        // Recorded transactions are committed even if the flow fails. The body saw the recording
        // succeed, and the outcome must not depend on step boundaries.
        let (status, outcome) = match result {
            Ok(result) => (FlowStatus::Completed, FlowOutcome::Completed { result }),
            // As after a kill, a client that took the flow for failed could pay twice.
            Err(error) if !commitments.is_empty() => {
                let unknown =
                    UnknownOutcome { reason: error.to_string(), transactions: commitments };
                (FlowStatus::Killed, FlowOutcome::Unknown(unknown))
            }
            Err(error) => {
                let error =
                    serde_json::to_string(&error).expect("a flow error always serialises to JSON");
                (FlowStatus::Failed, FlowOutcome::Failed { error })
            }
        };
        let mut step = self.empty_step(status);
        step.outcome = Some(outcome);
        self.set_status(FlowStatus::Runnable, env);
        self.commit(step, AfterCommit::End, env);
    }

    /// Fills `step` with the flow's uncommitted changes, and emits the action that commits them.
    fn commit(&mut self, mut step: StepCommit, after: AfterCommit, env: &mut Environment) {
        let Some(header) = self.body.state().map(|mut state| state.end_step(&mut step)) else {
            return;
        };
        env.routes.extend(header.initiated().map(|session| (session, self.id)));
        step.checkpoint = self.commits.begin_step(&step, header, after);
        // A timeout or a notary's request to retry later is no progress.
        let is_refused = self.body.state().is_some_and(|state| state.is_backing_off());
        let has_received = !step.consumed.is_empty() && !is_refused;
        let has_new_label = step.progress.is_some() && step.progress != self.progress;
        if has_received || has_new_label || !step.recordings.is_empty() {
            self.since = env.now;
        }
        if step.progress.is_some() {
            self.progress.clone_from(&step.progress);
        }
        self.hospital_record = None;
        self.charge_storage(env);
        env.actions.push(Action::Commit(Box::new(step)));
    }

    fn empty_step(&self, status: FlowStatus) -> StepCommit {
        StepCommit {
            flow: self.id,
            start: (!self.commits.is_stored()).then(|| self.start.clone()),
            status,
            checkpoint: Vec::new(),
            progress: None,
            timeline: Vec::new(),
            parties: BTreeSet::new(),
            entries: Vec::new(),
            consumed: Vec::new(),
            recovery_tokens: BTreeSet::new(),
            found: Default::default(),
            outgoing: Vec::new(),
            recordings: Vec::new(),
            locked: BTreeMap::new(),
            distributions: Vec::new(),
            deliveries: Vec::new(),
            client_tag: None,
            attachments: Vec::new(),
            piece: None,
            staged: None,
            outcome: None,
        }
    }

    pub(super) fn on_committed(&mut self, env: &mut Environment) -> Lifecycle {
        let Some(after) = self.commits.succeed() else {
            return Lifecycle::Continues;
        };
        self.body.with_mailboxes(Mailboxes::commit_succeeded);
        if after == AfterCommit::End {
            return Lifecycle::Ended;
        }
        if !self.apply_deferred_command(env) {
            match after {
                AfterCommit::Wait => self.resume_if_due(env),
                AfterCommit::Continue => self.advance(env),
                AfterCommit::Execute => self.dispatch_host_request(env),
                AfterCommit::StayStopped | AfterCommit::End => {}
            }
        }
        Lifecycle::Continues
    }

    /// Returns what was to follow the rejected commit, or `None` if no commit was in progress.
    fn discard_commit(&mut self, env: &mut Environment) -> Option<AfterCommit> {
        let (after, lost_sessions) = self.commits.fail()?;
        self.body.with_mailboxes(Mailboxes::commit_failed);
        // Release the quota that was charged for the rejected journal entries.
        self.charge_storage(env);
        for session in lost_sessions {
            env.routes.remove(&session);
        }
        Some(after)
    }

    pub(super) fn on_step_outdated(&mut self, env: &mut Environment) -> Lifecycle {
        if !self.commits.is_stored() {
            // Without a journal, the flow would only repeat the same step.
            return self.on_commit_failed("its new transaction is already final", env);
        }
        self.repeat_step(env);
        Lifecycle::Continues
    }

    pub(super) fn repeat_step(&mut self, env: &mut Environment) {
        if self.discard_commit(env).is_some() {
            self.unload();
            self.set_status(FlowStatus::Runnable, env);
            let command = self.commits.take_deferred().unwrap_or(Command::Retry);
            self.on_command(command, env);
        }
    }

    pub(super) fn on_commit_failed(&mut self, reason: &str, env: &mut Environment) -> Lifecycle {
        let Some(after) = self.discard_commit(env) else {
            return Lifecycle::Continues;
        };
        if !self.commits.is_stored() && !self.is_responder() {
            // The start failed, and the requester is notified of that.
            return Lifecycle::Ended;
        }
        if after == AfterCommit::StayStopped {
            // The stopped status could not be committed. The flow stays stopped in memory.
            self.apply_deferred_command(env);
        } else {
            let reason = format!("the store rejected the flow's step: {reason}");
            self.hospitalise(&reason, env);
        }
        Lifecycle::Continues
    }
}

// Waiting for the host, for timers and for messages.
impl FlowInstance {
    /// Asks the node to perform the flow's pending request. If an earlier request is still
    /// outstanding, the new request is sent when that one completes.
    fn dispatch_host_request(&mut self, env: &mut Environment) {
        if let Some(state) = self.body.state()
            && let Some((sequence, request)) = state.host_request()
            && self.host.try_begin()
        {
            env.actions.push(Action::Execute { flow: self.id, sequence, request: request.clone() });
        }
    }

    pub(super) fn on_host_result(
        &mut self,
        sequence: u32,
        result: Result<Reply, HostError>,
        env: &mut Environment,
    ) {
        match self.host.end() {
            RequestState::InFlight => {}
            RequestState::Abandoned if !self.commits.in_progress() => {
                return self.dispatch_host_request(env);
            }
            RequestState::Abandoned | RequestState::Idle => return,
        }
        let operation = match self.pending_host_request() {
            Some((pending, operation)) if pending == sequence => operation,
            _ => return,
        };
        match self.host.evaluate(operation, result, &env.retries, env.now) {
            Verdict::Reply(reply) => {
                if let Some(mut state) = self.body.state() {
                    state.set_reply(reply);
                }
                self.advance(env);
            }
            Verdict::RetryAt(at) => self.timer = Some(at),
            Verdict::GiveUp(reason) => self.hospitalise(&reason, env),
        }
    }

    /// Returns the sequence number and kind of the request to the node that the flow is awaiting.
    fn pending_host_request(&self) -> Option<(u32, &'static str)> {
        let state = self.body.state()?;
        let (sequence, request) = state.host_request()?;
        Some((sequence, request.kind()))
    }

    /// Returns the soft lock request on which the flow is suspended, with its sequence number.
    pub(super) fn pending_lock(&self) -> Option<(u32, HostRequest)> {
        let state = self.body.state()?;
        let (sequence, request) = state.host_request()?;
        matches!(request, HostRequest::Lock(_) | HostRequest::Select(_))
            .then(|| (sequence, request.clone()))
    }

    pub(super) fn on_timer(&mut self, env: &mut Environment) {
        self.timer = None;
        match self.pending_host_request() {
            Some(_) => self.dispatch_host_request(env),
            None if self.is_preempted() => self.advance(env),
            None if !self.awaits_memory => self.resume_if_due(env),
            None if self.has_memory(env) => self.on_command(Command::Retry, env),
            None => self.wait_for_memory(env),
        }
    }

    /// Returns true if the flow has used up a time slice and continues at the next tick.
    pub(super) fn is_preempted(&self) -> bool {
        let state = self.body.state();
        state.is_some_and(|mut state| state.guest().is_preempted)
    }

    /// Returns true if the flow may be waiting for a notary worker that matches `predicate`. A flow
    /// that is committing does not count, because it checks its wait after the commit.
    pub(super) fn awaits_worker(&self, predicate: impl Fn(&X500Name) -> bool) -> bool {
        let is_waiting = self.timer.is_some() && self.status == FlowStatus::Suspended;
        // Use the header, because an evicted flow has no other state in memory.
        let Some(header) = self.commits.header().filter(|_| is_waiting) else {
            return false;
        };
        let is_in_doubt = header.transactions.values().any(|it| *it == Stage::InDoubt);
        let is_request = |session: &SessionState| match session.flow.as_str() {
            standard::NOTARISE | standard::VALIDATING_NOTARISE => is_in_doubt,
            flow => flow == standard::KEEP_COPY,
        };
        header.sessions.values().any(|it| it.initiator && is_request(it) && predicate(&it.peer))
    }

    /// Makes a waiting flow check at the next tick whether its wait has ended.
    pub(super) fn wake_early(&mut self, now: Timestamp) {
        self.timer = self.timer.map(|at| at.min(now));
    }

    /// Resumes a suspended flow if its message has arrived or its deadline has passed.
    fn resume_if_due(&mut self, env: &mut Environment) {
        if self.body.is_evicted() && !self.loads.is_wanted() {
            return self.request_load(env);
        }
        if self.commits.in_progress() {
            return;
        }
        let has_expired = |until| until <= env.now && !env.adopting.contains_flow(self.id);
        let readiness =
            self.body.state().map(|mut state| state.check_ready(&env.availability, has_expired));
        let flow = self.id;
        match readiness {
            None | Some(Readiness::Busy) => {}
            Some(Readiness::Ready) => self.resume(env),
            Some(Readiness::Fetch(inbox)) => env.actions.push(Action::Fetch { flow, inbox }),
            Some(Readiness::Waiting(until)) => {
                self.timer = until;
                let party = charged_peer(&self.start.class, &self.start.origin)
                    .unwrap_or(&env.network.me.name);
                let size = self.commits.journal_bytes();
                self.body.reserve_memory_or_evict(&env.memory_budget, party, size);
            }
        }
    }

    /// Queues a message for the flow, and resumes the flow if it was waiting for the message.
    pub(super) fn deliver(&mut self, delivery: Delivery, env: &mut Environment) {
        let limit = env.limits.messages_per_session;
        let id = delivery.session;
        let inbox = delivery.message.inbox.clone();
        let is_confirmation = matches!(delivery.message.body(), Some(SessionMessage::Confirm));
        let result = match self.with_header(|header| header.sessions.get(&id).cloned()) {
            None => held::enqueue(&mut self.unrouted, delivery, limit),
            Some(Some(session)) if session.peer == delivery.sender => {
                let message = delivery.message;
                self.body
                    .with_mailboxes(|mailboxes| mailboxes.enqueue(id, &session, message, limit))
            }
            Some(_) => EnqueueResult::Rejected(delivery.message.inbox),
        };
        match result {
            // A confirmation completes no operation, so it is not worth reading the journal.
            EnqueueResult::Queued if is_confirmation && self.body.is_evicted() => {}
            EnqueueResult::Queued => {
                self.resume_if_due(env);
                self.evict_message_if_needed(id, &inbox);
            }
            EnqueueResult::Duplicate => {}
            EnqueueResult::Rejected(inbox) => env.discard(inbox),
        }
    }

    /// Evicts the body of an unconsumed message from memory if only an operator can resume the
    /// flow, or if the memory budget is exhausted.
    pub(super) fn evict_message_if_needed(&mut self, session: SessionId, inbox: &InboxId) {
        let is_stopped =
            !(self.body.is_loaded() || self.body.is_evicted() || self.loads.is_wanted());
        self.body.with_mailboxes(|mailboxes| match mailboxes.find_mut(session, inbox) {
            Some(message) if is_stopped => message.evict(),
            Some(message) => message.evict_if_over_budget(),
            None => {}
        });
    }

    /// Handles the result of loading a message body from the inbox.
    pub(super) fn on_fetched(
        &mut self,
        inbox: &InboxId,
        result: Result<Box<Envelope>, Box<dyn Error + Send + Sync>>,
        env: &mut Environment,
    ) {
        let Some(session) = self.body.with_mailboxes(|all| all.session_of(inbox)) else {
            return;
        };
        let (body, error) = match result {
            // If the flow is no longer running, the message is fetched again when it is needed.
            Ok(envelope) => (self.body.is_loaded().then_some(envelope.body), None),
            Err(error) => (None, Some(error)),
        };
        self.body.with_mailboxes(|mailboxes| {
            if let Some(message) = mailboxes.find_mut(session, inbox) {
                message.complete_fetch(body, &env.memory_budget);
            }
        });
        if let Some(error) = error
            && !self.commits.in_progress()
            && self.body.state().is_some_and(|state| state.awaits(session))
        {
            let InboxId { sequence, stream: StreamId { peer, .. } } = inbox;
            let reason =
                format!("cannot read message {sequence} from {peer} in the inbox: {error}");
            return self.hospitalise(&reason, env);
        }
        self.resume_if_due(env);
        self.evict_message_if_needed(session, inbox);
    }

    fn consume_all_messages(&mut self) -> Vec<InboxId> {
        self.body.with_mailboxes(|mailboxes| {
            mailboxes.consume_all();
            mailboxes.begin_commit()
        })
    }
}

// The flow hospital and operator commands.
impl FlowInstance {
    /// Discards the flow's uncommitted changes and admits the flow to the flow hospital.
    fn hospitalise(&mut self, cause: &str, env: &mut Environment) {
        self.hospital_record = Some(HospitalRecord {
            reason: truncate_reason(cause),
            since: env.now,
            visits: self.admissions().saturating_add(1),
        });
        self.stop(FlowStatus::Hospitalised, env);
    }

    fn admissions(&self) -> u32 {
        let record = self.hospital_record.as_ref();
        record.map_or(0, |record| record.visits)
    }

    /// Pauses or hospitalises the flow: drops its future from memory and commits `status`.
    fn stop(&mut self, status: FlowStatus, env: &mut Environment) {
        self.unload();
        self.set_status(status, env);
        let record = self.hospital_record.as_ref();
        if let Some(checkpoint) = self.commits.begin_stop(status, record) {
            let mut step = self.empty_step(status);
            step.checkpoint = checkpoint;
            let (kind, text) = match record.filter(|_| status == FlowStatus::Hospitalised) {
                Some(record) => (TimelineKind::Hospitalised, record.reason.clone()),
                None => (TimelineKind::Paused, String::new()),
            };
            let at = env.now;
            step.timeline.push(TimelineEvent { at, kind, text });
            let parties = self.commits.header().map(FlowHeader::parties);
            step.parties = parties.unwrap_or_default();
            env.actions.push(Action::Commit(Box::new(step)));
        }
    }

    pub(super) fn on_command(&mut self, command: Command, env: &mut Environment) {
        match command {
            _ if self.commits.in_progress() => self.commits.defer(command),
            Command::Kill => self.kill(env),
            // Cancel a retry that may be in progress.
            Command::Pause if self.status == FlowStatus::Paused => self.loads.cancel(),
            Command::Pause => self.stop(FlowStatus::Paused, env),
            Command::Retry if self.body.is_loaded() => {}
            Command::Retry if self.commits.is_stored() => self.request_load(env),
            // Nothing was ever committed, not even the hospital record, so there is nothing to
            // load.
            Command::Retry => self.load_body(VecDeque::new(), env),
        }
    }

    /// Applies an operator command that arrived during a commit. Returns false if there was no
    /// command or it no longer applies.
    fn apply_deferred_command(&mut self, env: &mut Environment) -> bool {
        match self.commits.take_deferred() {
            None => false,
            Some(Command::Retry) if self.body.is_loaded() => false,
            Some(command) => {
                self.on_command(command, env);
                true
            }
        }
    }

    fn kill(&mut self, env: &mut Environment) {
        self.unload();
        self.set_status(FlowStatus::Runnable, env);
        let mut step = self.empty_step(FlowStatus::Killed);
        step.checkpoint = self.commits.begin_kill();
        step.consumed = self.consume_all_messages();
        let transactions = self.commits.header().map(FlowHeader::commitments);
        step.outcome = Some(match transactions.filter(|found| !found.is_empty()) {
            None if self.commits.header().is_none() => FlowOutcome::unknown(
                "an operator killed a flow whose checkpoint is unreadable",
                &[],
            ),
            None => FlowOutcome::Killed,
            Some(transactions) => FlowOutcome::Unknown(UnknownOutcome {
                reason: "an operator killed the flow".to_owned(),
                transactions,
            }),
        });
        // Use the durable session state, because messages of an abandoned step were never sent.
        if let Some(header) = self.commits.header() {
            let sender = Arc::clone(&env.sender);
            let mut sessions = SessionTable::new(sender, header.clone(), Mailboxes::default());
            sessions.close_all(|_| {
                SessionMessage::error(format!("flow {} was killed by an operator", self.id))
            });
            step.outgoing = sessions.take_outgoing();
        }
        env.actions.push(Action::Commit(Box::new(step)));
    }
}

// Session reset.
impl FlowInstance {
    /// Returns the sessions that `peer` may have lost. A session whose first message is not
    /// committed yet is left out, because the peer receives that message after its restore.
    fn sessions_to_reset(
        &self,
        peer: &X500Name,
    ) -> impl Iterator<Item = (&SessionId, &SessionState)> {
        let header = self.commits.header().into_iter();
        let sessions = header.flat_map(|header| &header.sessions);
        sessions.filter(move |(id, session)| {
            let is_open = (session.opened || !session.initiator) && !session.closed;
            session.peer == *peer
                && is_open
                && !session.peer_ended
                && !self.reset_sessions.contains(*id)
        })
    }

    pub(super) fn needs_reset(&self, peer: &X500Name) -> bool {
        self.sessions_to_reset(peer).next().is_some()
    }

    /// Returns the messages that end both sides of each of this flow's sessions with `peer`.
    pub(super) fn reset(&mut self, peer: &X500Name, env: &Environment) -> Vec<Envelope> {
        let Some(me) = self.commits.header().map(|header| &header.me.name) else {
            return Vec::new();
        };
        let mut messages = Vec::new();
        for (id, session) in self.sessions_to_reset(peer) {
            let envelope = |from: &X500Name, to: &X500Name, from_initiator, body| {
                let endpoint = (*id, from_initiator);
                let owner = env.sender.owner.clone();
                Envelope::new(from.clone(), to.clone(), endpoint, 0, owner, body)
            };
            let message = format!("the session was ended because {peer} restored its database");
            let failure = Failure::new(FailureKind::Unavailable, true);
            let error = SessionMessage::Error { message, failure };
            messages.push(envelope(peer, me, !session.initiator, SessionMessage::Lost));
            messages.push(envelope(me, peer, session.initiator, error));
        }
        let ended = messages.iter().map(|message| message.session);
        self.reset_sessions.extend(ended);
        messages
    }
}

// Queries.
impl FlowInstance {
    pub(super) fn id(&self) -> FlowId {
        self.id
    }

    /// Returns the transactions in the flow's last checkpoint, unless it waits for an operator.
    pub(super) fn active_transactions(&self) -> impl Iterator<Item = TxId> {
        let is_active = matches!(self.status, FlowStatus::Runnable | FlowStatus::Suspended);
        let header = self.commits.header().filter(|_| is_active).into_iter();
        header.flat_map(|header| header.transactions.keys().copied())
    }

    /// Returns the sessions that the flow has initiated according to its last checkpoint.
    pub(super) fn initiated(&self) -> Vec<SessionId> {
        self.commits.initiated()
    }

    pub(super) fn class(&self) -> &str {
        &self.start.class
    }

    pub(super) fn status(&self) -> FlowStatus {
        self.status
    }

    /// Returns the flow's next wake-up time, at which the machine must call [`Self::on_timer`].
    pub(super) fn timer(&self) -> Option<Timestamp> {
        self.timer
    }

    pub(super) fn origin(&self) -> &Origin {
        &self.start.origin
    }

    pub(super) fn is_responder(&self) -> bool {
        matches!(self.start.origin, Origin::Peer { .. })
    }

    pub(super) fn charged_peer(&self) -> Option<&X500Name> {
        charged_peer(&self.start.class, &self.start.origin)
    }

    pub(super) fn outstanding_loads(&self) -> u32 {
        self.loads.outstanding()
    }

    pub(super) fn transient_failure(&self) -> Option<&TransientFailure> {
        self.host.failure()
    }

    pub(super) fn trace(&self) -> Option<FlowTrace> {
        self.commits.header()?.trace
    }

    pub(super) fn set_network(&self, network: &Arc<NetworkView>) {
        if let Some(mut state) = self.body.state() {
            state.set_network(Arc::clone(network));
        }
    }

    pub(super) fn status_since(&self) -> (FlowId, FlowStatus, Timestamp) {
        (self.id, self.status, self.since)
    }

    pub(super) fn view(&self) -> FlowView {
        let peers = self.with_header(|header| {
            let sessions = header.sessions.values();
            let open = sessions.filter(|session| !session.closed && !session.peer_ended);
            open.map(|session| session.peer.clone()).collect::<BTreeSet<_>>()
        });
        let record = self.hospital_record.as_ref();
        FlowView {
            flow: self.id,
            class: self.start.class.clone(),
            client_id: self.start.client_id.clone(),
            origin: self.start.origin.clone(),
            status: self.status,
            is_committing: self.commits.in_progress(),
            progress: self.progress.clone(),
            waiting_for: match self.awaits_memory {
                true => Some("other flows of its application to release memory".to_owned()),
                false => self.body.waiting_for(),
            },
            started_at: self.start.started_at,
            since: self.since,
            hospital_reason: record.map(|record| record.reason.clone()),
            admissions: self.admissions(),
            transient_failure: self.host.failure().cloned(),
            peers: peers.into_iter().flatten().collect(),
            commitments: self.with_header(FlowHeader::commitments).unwrap_or_default(),
        }
    }

    pub(super) fn start_record(&self) -> &FlowStart {
        &self.start
    }

    /// Reads the flow's header (sessions, deadline, etc.) from memory, or else from its last
    /// checkpoint. Returns `None` if the header is unreadable.
    fn with_header<R>(&self, read: impl FnOnce(&FlowHeader) -> R) -> Option<R> {
        match self.body.state() {
            Some(mut state) => Some(read(state.sessions().header())),
            None => self.commits.header().map(read),
        }
    }
}

/// Returns the peer whose quotas a responder flow counts against. Locally started flows and system
/// flows have none.
pub(super) fn charged_peer<'a>(class: &str, origin: &'a Origin) -> Option<&'a X500Name> {
    match origin {
        Origin::Peer { name } if !standard::is_system(class) => Some(name),
        _ => None,
    }
}

/// Returns the IDs of all sessions that a local flow could have opened in the given number of
/// operations.
fn possible_sessions(network: &NetworkView, flow: FlowId, operations: usize) -> Vec<SessionId> {
    let operations = u32::try_from(operations).unwrap_or(u32::MAX);
    iter::once(&network.me)
        .chain(&network.services)
        .flat_map(|party| (0..operations).map(move |index| (&party.name, index)))
        .map(|(me, index)| SessionId::opened_by(me, flow, index))
        .collect()
}

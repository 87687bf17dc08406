//! The in-memory state of a running flow and the execution of its operations.
//!
//! Each operation takes the next journal sequence number. If the journal already has an entry with
//! that number, the flow body receives the recorded reply. Otherwise [`FlowState`] either performs
//! the operation locally or records a wait condition, which the flow machine then handles.
//!
//! Start reading at [`SharedState::operation`].

mod scope;
mod uncommitted;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use std::{future, iter, mem};

use quorate_identity::{PublicKey, SecureHash, X500Name};
use quorate_ledger::{AttachmentId, ContractRef, SignedTransaction, StateRef, Timestamp, TxId};

use crate::attachment::{AttachmentHandle, DraftPiece};
use crate::availability::{Availability, Backoff};
use crate::commit::{
    Delivery, Distribution, InboxId, Recording, StepCommit, TimelineEvent, TimelineKind,
};
use crate::error::FlowError;
use crate::header::FlowHeader;
use crate::ids::{FlowId, SessionId};
use crate::in_doubt::Stage;
use crate::journal::{Entry, HostRequest, Reply, Request, encode_entry};
use crate::message::SessionMessage;
use crate::network::NetworkView;
use crate::session::SessionTable;
use crate::transfer::{StagedWrites, UnrecordedParents};
use crate::values::{LogLevel, MAX_LOG_MESSAGES, log_text};

/// Maximum number of operations that a flow performs between two checkpoints. At this limit the
/// flow yields, commits and then continues.
const MAX_ENTRIES_PER_STEP: usize = 1_000;

/// Maximum number of operations that one flow may record for replay. A flow that exceeds the limit
/// is sent to the flow hospital.
const MAX_JOURNAL_ENTRIES: u32 = 100_000;

/// Maximum number of timeline events in one step. Beyond it, the oldest are dropped.
const MAX_EVENTS_PER_STEP: usize = 32;

/// The latest possible deadline: the end of the year 9999, the last time that a checkpoint can
/// represent as text.
const MAX_DEADLINE: Timestamp = Timestamp::from_seconds(253_402_300_799);

/// A [`FlowState`] that the flow body and the flow machine share.
///
/// The body accesses the state only while the machine polls it, so the mutex is never contended.
#[derive(Clone)]
pub(crate) struct SharedState(Arc<Mutex<FlowState>>);

impl SharedState {
    /// Creates the state of a running flow that first replays the operation results in `replay`.
    pub(crate) fn new(
        flow: FlowId,
        now: Timestamp,
        seed: [u8; 32],
        network: Arc<NetworkView>,
        sessions: SessionTable,
        replay: VecDeque<Entry>,
    ) -> Self {
        Self(Arc::new(Mutex::new(FlowState {
            flow,
            network,
            availability: Arc::default(),
            now,
            seed,
            is_catching_up: !replay.is_empty() || sessions.header().deadline.is_some(),
            replay,
            next_sequence: 0,
            restored_deadline: sessions.header().deadline,
            sessions,
            received_attachments: BTreeMap::new(),
            unrecorded_parents: Vec::new(),
            undecided: BTreeMap::new(),
            fresh_keys: BTreeMap::new(),
            unshared_entropy: None,
            pending: None,
            reply: None,
            misuse: None,
            yield_requested: false,
            in_round: false,
            free_storage: 0,
            guest: GuestStatus::default(),
            logs: Vec::new(),
            recent_logs: 0,
            output: StepOutput::default(),
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, FlowState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Performs one operation of a flow or, during replay, returns its recorded result.
    pub(crate) async fn operation(&self, request: Request) -> Reply {
        let mut request = Some(request);
        let mut sequence = None;
        future::poll_fn(|_| match sequence {
            None => self.lock().start_operation(&mut request, &mut sequence),
            Some(sequence) => self.lock().poll_reply(sequence),
        })
        .await
    }
}

/// The operation on which a flow is currently suspended.
struct PendingOperation {
    sequence: u32,
    kind: &'static str,
    tag: u64,
    condition: WaitCondition,
}

enum WaitCondition {
    Message {
        session: SessionId,
        timeout: Option<Duration>,
        until: Option<Timestamp>,
        /// Sessions with the service nodes tried earlier, whose late replies are also accepted.
        earlier: Vec<SessionId>,
        /// The number of earlier failovers, if this wait can fail over.
        attempt: Option<u32>,
    },
    Time(Timestamp),
    Backoff(Timestamp, Backoff),
    Host(Box<HostRequest>),
}

impl PendingOperation {
    /// Returns the time at which the flow's sleep or receive expires, if it has a deadline.
    fn deadline(&self) -> Option<Timestamp> {
        match self.condition {
            WaitCondition::Message { until, .. } => until,
            WaitCondition::Time(until) | WaitCondition::Backoff(until, _) => Some(until),
            WaitCondition::Host(_) => None,
        }
    }
}

/// The reason why a flow's code has suspended.
pub(crate) enum Suspension {
    /// The flow broke a rule of flow execution, such as determinism. Holds the error message.
    Misuse(String),
    /// The flow has reached the limit on uncommitted operations and must checkpoint to continue.
    StepFull,
    /// The flow has used up its time slice, and continues after other events without a commit.
    Preempted,
    /// The flow waits for the node to perform a request, such as signing or a vault query.
    Host { commit_first: bool },
    /// The flow waits for a message or a timer.
    Waiting { needs_commit: bool },
}

/// The result of checking whether a flow that waits for a message or a timer can continue.
pub(crate) enum Readiness {
    /// The operation that the flow was waiting for has its result, so the flow can continue.
    Ready,
    /// The message has arrived, but its body must be loaded from the inbox.
    Fetch(InboxId),
    /// The flow keeps waiting, until the deadline if there is one.
    Waiting(Option<Timestamp>),
    /// The flow waits for the node to perform its request or to load a message from the inbox.
    Busy,
}

/// What a flow has produced since its last checkpoint, apart from its messages.
#[derive(Default)]
struct StepOutput {
    entries: Vec<(u32, Vec<u8>)>,
    /// The bytes of `entries` that count against the peer's quota before they are committed.
    reserved_bytes: usize,
    recordings: Vec<Recording>,
    distributions: Vec<Distribution>,
    deliveries: Vec<Delivery>,
    attachments: Vec<AttachmentHandle>,
    piece: Option<DraftPiece>,
    staged: Option<StagedWrites>,
    progress: Option<String>,
    timeline: Vec<TimelineEvent>,
    /// The random values that the flow has drawn in this step, or has kept secret until this step.
    entropy: Vec<SecureHash>,
    /// See [`StepCommit::locked`].
    locked: BTreeMap<StateRef, u32>,
    found: crate::Found,
}

impl StepOutput {
    /// Notes the stored items that `reply` shows.
    fn note_found(&mut self, request: &HostRequest, reply: &Reply) {
        let found = &mut self.found;
        match (request, reply) {
            (HostRequest::MissingTransactions { ids, .. }, Reply::TxIds(missing)) => {
                let missing = BTreeSet::from_iter(missing);
                found.transactions.extend(ids.iter().filter(|id| !missing.contains(id)));
            }
            (HostRequest::MissingAttachments { ids }, Reply::Attachments(missing)) => {
                let missing = BTreeSet::from_iter(missing);
                found.attachments.extend(ids.iter().filter(|id| !missing.contains(id)));
            }
            (HostRequest::Attachment { id }, Reply::Attachment(_)) => {
                found.attachments.insert(*id);
            }
            (HostRequest::StoreAttachment { data }, Reply::Done) => {
                found.attachments.insert(AttachmentId::of(data));
            }
            _ => {}
        }
    }
}

/// The resource use and status of a flow that runs as WebAssembly.
#[derive(Default)]
pub(crate) struct GuestStatus {
    pub(crate) memory_bytes: usize,
    /// The fuel that the current poll has used.
    pub(crate) fuel: u64,
    pub(crate) is_preempted: bool,
    /// True if the sandbox ended the flow, whose code therefore could not handle the error.
    pub(crate) is_aborted: bool,
}

/// The mutable state on which a flow's operations act.
pub(crate) struct FlowState {
    flow: FlowId,
    network: Arc<NetworkView>,
    /// The availability of notary workers at the start of the current poll.
    availability: Arc<Availability>,
    now: Timestamp,
    /// A secret for this run of the flow's code, from which the flow's random bytes are derived.
    seed: [u8; 32],
    replay: VecDeque<Entry>,
    /// True until a restored flow reaches the operation at which it last committed. Its timeline
    /// already has the events before that operation.
    is_catching_up: bool,
    next_sequence: u32,
    /// The sequence number and deadline of the pending operation, as restored from the checkpoint.
    restored_deadline: Option<(u32, Timestamp)>,
    sessions: SessionTable,
    received_attachments: BTreeMap<AttachmentId, AttachmentHandle>,
    unrecorded_parents: Vec<UnrecordedParents>,
    undecided: BTreeMap<TxId, (SignedTransaction, Stage)>,
    fresh_keys: BTreeMap<PublicKey, PublicKey>,
    unshared_entropy: Option<SecureHash>,
    pending: Option<PendingOperation>,
    reply: Option<Reply>,
    /// The error message, if the flow's code broke a rule of flow execution such as determinism.
    misuse: Option<String>,
    /// True if the flow has reached the limit on uncommitted operations and must checkpoint first.
    yield_requested: bool,
    /// True during a round, whose operations share one sequence number and have no journal entries.
    /// See [`Context::begin_round`](crate::Context::begin_round).
    in_round: bool,
    /// What is left of the storage quota of the peer that started the flow, in bytes.
    free_storage: usize,
    guest: GuestStatus,
    /// The messages of the current poll, and the number of messages since the last operation.
    logs: Vec<(LogLevel, String)>,
    recent_logs: usize,
    output: StepOutput,
}

impl FlowState {
    pub(crate) fn flow(&self) -> FlowId {
        self.flow
    }

    pub(crate) fn guest(&mut self) -> &mut GuestStatus {
        &mut self.guest
    }

    /// Returns the number of operations that the flow has performed or replayed.
    pub(crate) fn operations(&self) -> u32 {
        self.next_sequence
    }

    pub(crate) fn sessions(&mut self) -> &mut SessionTable {
        &mut self.sessions
    }

    /// Returns the complete drafts that peers have sent. They stay readable until the flow finishes.
    /// A replay rebuilds this map.
    pub(crate) fn received_attachments(&mut self) -> &mut BTreeMap<AttachmentId, AttachmentHandle> {
        &mut self.received_attachments
    }

    /// Adds a piece to the current step. Call it only as the last action of a round.
    pub(crate) fn write_piece(&mut self, piece: DraftPiece) {
        self.output.piece = Some(piece);
    }

    /// Returns the parents of each offer that the flow is checking. A replay rebuilds this list.
    pub(crate) fn unrecorded_parents(&mut self) -> &mut Vec<UnrecordedParents> {
        &mut self.unrecorded_parents
    }

    /// Counts data that the current round will journal against the peer's storage quota, unless it
    /// does not fit. The result differs between runs, so call it only in a round.
    pub(crate) fn reserve_storage(&mut self, bytes: usize) -> bool {
        let Some(free) = self.free_storage.checked_sub(bytes) else { return false };
        self.free_storage = free;
        self.output.reserved_bytes += bytes;
        true
    }

    pub(crate) fn reserved_storage(&self) -> usize {
        self.output.reserved_bytes
    }

    /// Returns the flow's transactions that are neither final nor void. A replay rebuilds this map,
    /// so a flow may branch on it. The stages in the header are ahead of a replay.
    pub(crate) fn undecided(&mut self) -> &mut BTreeMap<TxId, (SignedTransaction, Stage)> {
        &mut self.undecided
    }

    /// Returns the fresh keys for which the flow acts, each with its owner. A replay rebuilds this map.
    pub(crate) fn fresh_keys(&mut self) -> &mut BTreeMap<PublicKey, PublicKey> {
        &mut self.fresh_keys
    }

    /// Returns the flow's last random value, unless the flow has sent or deposited anything since, or
    /// the value came from the journal. A replay must not repeat an outdated step.
    pub(crate) fn unshared_entropy(&mut self) -> &mut Option<SecureHash> {
        &mut self.unshared_entropy
    }

    /// Treats a random value as drawn in the current step.
    pub(crate) fn note_secret(&mut self, entropy: SecureHash) {
        self.output.entropy.push(entropy);
    }

    pub(crate) fn network(&self) -> &NetworkView {
        &self.network
    }

    pub(crate) fn set_network(&mut self, network: Arc<NetworkView>) {
        self.network = network;
    }

    pub(crate) fn set_progress(&mut self, step: &str) {
        const MAX_PROGRESS_CHARS: usize = 200;
        if self.replay.is_empty() {
            // The text may come from a peer, and some databases reject control characters.
            let printable = step.chars().filter(|c| !c.is_control());
            let step: String = printable.take(MAX_PROGRESS_CHARS).collect();
            self.add_event(TimelineKind::Progress, step.clone());
            self.output.progress = Some(step);
        }
    }

    pub(crate) fn log(&mut self, level: LogLevel, message: &str) {
        if !self.is_catching_up && self.recent_logs < MAX_LOG_MESSAGES {
            self.recent_logs += 1;
            self.logs.push((level, log_text(message)));
        }
    }

    pub(crate) fn take_logs(&mut self) -> Vec<(LogLevel, String)> {
        mem::take(&mut self.logs)
    }

    /// Adds an event to the flow's timeline with the current step. It causes no commit of its own.
    pub(crate) fn add_event(&mut self, kind: TimelineKind, text: String) {
        if self.is_catching_up {
            return;
        }
        let at = self.now;
        let timeline = &mut self.output.timeline;
        if timeline.len() == MAX_EVENTS_PER_STEP {
            timeline.remove(0);
        }
        timeline.push(TimelineEvent { at, kind, text });
    }

    /// Adds a recording to the current step without a journal entry. A replay skips it, because it
    /// was committed no later than the next entry.
    pub(crate) fn record_unjournalled(&mut self, recording: Recording) {
        if self.replay.is_empty() {
            let ids = recording.transaction.wire().attachments().iter();
            let received = ids.filter_map(|id| self.received_attachments.get(id));
            self.output.attachments.extend(received.copied());
            self.output.recordings.push(recording);
        }
    }

    /// Sets or clears the notary whose decision the flow expects in a session. A replay skips this,
    /// because it was committed no later than the next entry.
    pub(crate) fn expect_decision(&mut self, id: SessionId, notary: Option<&X500Name>) {
        if self.replay.is_empty()
            && let Some(session) = self.sessions.header_mut().sessions.get_mut(&id)
        {
            session.recovery_token = notary.map(|it| self.availability.recovery_token(it));
        }
    }

    /// Adds a distribution record to the current step, without a journal entry or a commit of its
    /// own. A replay skips it, because it was committed no later than the next entry.
    pub(crate) fn record_distribution(&mut self, distribution: Distribution) {
        if self.replay.is_empty() {
            self.output.distributions.push(distribution);
        }
    }

    /// Adds deliveries to the current step, like [`Self::record_distribution`].
    pub(crate) fn record_deliveries(&mut self, deliveries: Vec<Delivery>) {
        if self.replay.is_empty() {
            self.output.deliveries.extend(deliveries);
        }
    }

    /// Ends a round, and adds its journal entry and its staged data to the current step.
    pub(crate) fn end_round(&mut self, reply: &Reply, staged: Option<StagedWrites>) {
        self.in_round = false;
        let kind = Request::Round.kind();
        let tag = Request::Round.tag();
        self.add_entry(self.next_sequence, kind, tag, reply);
        self.next_sequence += 1;
        self.output.staged = staged;
    }

    /// Adds a journal entry to the current step, unless the operation is part of a round.
    fn add_entry(&mut self, sequence: u32, kind: &str, tag: u64, reply: &Reply) {
        if !self.in_round {
            let entry = encode_entry(kind, tag, reply);
            self.output.entries.push((sequence, entry));
        }
    }

    /// Prepares the flow's state for polling its future at time `now`. Call it before every poll.
    pub(crate) fn prepare_poll(
        &mut self,
        now: Timestamp,
        availability: &Arc<Availability>,
        free_storage: usize,
    ) {
        self.free_storage = free_storage;
        self.availability = Arc::clone(availability);
        self.now = self.now.max(now);
        self.yield_requested = false;
        self.guest.fuel = 0;
        self.guest.is_preempted = false;
    }

    /// Returns the number of recorded operations that the flow has not replayed yet.
    pub(crate) fn unreplayed(&self) -> usize {
        self.replay.len()
    }

    /// Returns the reason why the last poll of the flow's future returned `Pending`. `is_stored` is
    /// false if the flow has no durable state yet.
    pub(crate) fn suspension(&self, is_stored: bool) -> Suspension {
        if let Some(misuse) = &self.misuse {
            return Suspension::Misuse(misuse.clone());
        }
        let has_recordings = !self.output.recordings.is_empty();
        let has_output = has_recordings || !self.output.entries.is_empty();
        let needs_commit = !is_stored || has_output || self.sessions.is_dirty();
        match self.pending.as_ref().map(|pending| &pending.condition) {
            None if self.guest.is_preempted => Suspension::Preempted,
            None if self.yield_requested => Suspension::StepFull,
            None => Suspension::Misuse(
                "the flow awaited something that is not a flow operation; move that work into a \
                 side effect"
                    .to_owned(),
            ),
            Some(WaitCondition::Host(request)) => Suspension::Host {
                commit_first: self.output.is_needed_by(request)
                    || (request.has_side_effect() && needs_commit)
                    // The client's call that has started the flow would otherwise time out.
                    || (request.transfers_attachments() && !is_stored)
                    // The node's own recovery would trust a deposited signature.
                    || (matches!(**request, HostRequest::Deposit { .. })
                        && self.sessions.has_uncommitted_decision()),
            },
            Some(_) => Suspension::Waiting { needs_commit },
        }
    }

    /// Returns the request to the node that the flow is awaiting, with its sequence number.
    pub(crate) fn host_request(&self) -> Option<(u32, &HostRequest)> {
        let pending = self.pending.as_ref()?;
        match &pending.condition {
            WaitCondition::Host(request) => Some((pending.sequence, request)),
            _ => None,
        }
    }

    /// Supplies the result of the flow's pending operation, which it receives at its next poll.
    pub(crate) fn set_reply(&mut self, reply: Reply) {
        self.reply = Some(reply);
    }

    /// Returns true if the flow is waiting for a message on session `id`.
    pub(crate) fn awaits(&self, id: SessionId) -> bool {
        match self.pending.as_ref().map(|pending| &pending.condition) {
            Some(WaitCondition::Message { session, earlier, .. }) => {
                *session == id || earlier.contains(&id)
            }
            _ => false,
        }
    }

    /// Describes the event that the flow is waiting for, for operators.
    pub(crate) fn waiting_for(&self) -> Option<String> {
        let pending = self.pending.as_ref()?;
        Some(match &pending.condition {
            WaitCondition::Message { session, .. } => match self.sessions.peer(*session) {
                Some(peer) => format!("a message from {peer}"),
                None => "a message".to_owned(),
            },
            WaitCondition::Time(until) => format!("a timer at {until}"),
            WaitCondition::Backoff(until, _) => {
                format!("an overloaded notary, which is retried by {until}")
            }
            WaitCondition::Host(_) => format!("the node to complete '{}'", pending.kind),
        })
    }

    /// Returns whether the flow waits to repeat a request that a notary has declined.
    pub(crate) fn is_backing_off(&self) -> bool {
        self.pending.as_ref().is_some_and(|it| matches!(it.condition, WaitCondition::Backoff(..)))
    }

    /// Returns when a wait expires. A change in the availability of notary workers can make this
    /// earlier than its deadline.
    fn expiry(&self, pending: &PendingOperation, availability: &Availability) -> Option<Timestamp> {
        match &pending.condition {
            WaitCondition::Backoff(until, backoff) => {
                Some(availability.end_of_backoff(backoff, *until))
            }
            WaitCondition::Message { session, attempt: Some(attempt), .. } => {
                match self.sessions.peer(*session) {
                    Some(peer) if availability.ends_wait(peer, *attempt, &self.network) => {
                        Some(Timestamp::EPOCH)
                    }
                    _ => pending.deadline(),
                }
            }
            _ => pending.deadline(),
        }
    }

    /// Supplies the reply to a pending receive or sleep if its message has arrived or if
    /// `has_expired` is true for its deadline.
    pub(crate) fn check_ready(
        &mut self,
        availability: &Availability,
        has_expired: impl Fn(Timestamp) -> bool,
    ) -> Readiness {
        let Some(pending) = &self.pending else {
            return Readiness::Busy;
        };
        let until = self.expiry(pending, availability);
        let has_expired = until.is_some_and(has_expired);
        let reply = match &pending.condition {
            WaitCondition::Host(_) => return Readiness::Busy,
            WaitCondition::Time(_) | WaitCondition::Backoff(..) => {
                has_expired.then_some(Reply::Done)
            }
            WaitCondition::Message { session, timeout, earlier, .. } => {
                let reply = self.sessions.receive(*session, earlier, availability);
                let awaited = iter::once(session).chain(earlier).copied();
                if reply.is_none()
                    && let Some(message) = self.sessions.first_evicted(awaited)
                {
                    // The message has arrived, so the timeout no longer applies.
                    return match message.request_fetch() {
                        true => Readiness::Fetch(message.inbox.clone()),
                        false => Readiness::Busy,
                    };
                }
                reply.or_else(|| {
                    let peer = self.sessions.peer(*session).filter(|_| has_expired);
                    let peer = peer?.clone();
                    let milliseconds = timeout.map_or(0, |timeout| timeout.as_millis() as u64);
                    Some(Reply::Failed(FlowError::TimedOut { peer, milliseconds }))
                })
            }
        };
        let Some(reply) = reply else {
            return Readiness::Waiting(until);
        };
        self.set_reply(reply);
        Readiness::Ready
    }

    /// Moves the flow's uncommitted changes into `step`, and returns the checkpoint header to
    /// commit with it. If the flow has finished, `step` also consumes its remaining messages.
    pub(crate) fn end_step(&mut self, step: &mut StepCommit) -> FlowHeader {
        self.sessions.confirm_responder_sessions();
        if step.outcome.is_some() {
            self.sessions.mailboxes().consume_all();
        }
        if self.host_request().is_none()
            && let Some(wait) = self.waiting_for()
        {
            self.add_event(TimelineKind::Waiting, wait);
        }
        let output = mem::take(&mut self.output);
        step.timeline = output.timeline;
        step.parties = self.sessions.header().parties();
        step.entries = output.entries;
        step.recordings = output.recordings;
        step.client_tag = self.sessions.header().client_tag;
        step.distributions = output.distributions;
        step.deliveries = output.deliveries;
        step.attachments = output.attachments;
        step.piece = output.piece;
        step.staged = output.staged;
        step.progress = output.progress;
        step.locked = output.locked;
        step.found = output.found;
        step.consumed = self.sessions.mailboxes().begin_commit();
        step.recovery_tokens = self.sessions.take_recovery_tokens();
        step.outgoing = self.sessions.take_outgoing();
        let mut header = self.sessions.header().clone();
        let pending = self.pending.as_ref();
        header.deadline = pending.and_then(|pending| Some((pending.sequence, pending.deadline()?)));
        header.hospital_record = None;
        header
    }

    /// Handles the first poll of a flow operation: returns its recorded result or performs it.
    fn start_operation(
        &mut self,
        request: &mut Option<Request>,
        slot: &mut Option<u32>,
    ) -> Poll<Reply> {
        if self.misuse.is_some() {
            return Poll::Pending;
        }
        if let Some(pending) = &self.pending {
            let message = format!(
                "the flow started a second operation while '{}' was still pending; await \
                 operations one at a time",
                pending.kind
            );
            return self.record_misuse(message);
        }
        // A round reads staged data and transactions from the store, and must not commit halfway.
        // Earlier writes of that kind are therefore committed before it begins.
        let begins_round = matches!(request, Some(Request::Round));
        let has_writes = self.output.staged.is_some()
            || self.output.piece.is_some()
            || !self.output.recordings.is_empty();
        let is_full = self.output.entries.len() >= MAX_ENTRIES_PER_STEP;
        if !self.in_round && (is_full || (begins_round && has_writes)) {
            self.yield_requested = true;
            return Poll::Pending;
        }
        let Some(requested) = request.take() else {
            return self
                .record_misuse("an operation was awaited again after it had completed".to_owned());
        };
        let sequence = self.next_sequence;
        if sequence >= MAX_JOURNAL_ENTRIES {
            return self.record_misuse(format!(
                "the flow reached the limit of {MAX_JOURNAL_ENTRIES} operations; split it \
                 into several flows"
            ));
        }
        let kind = requested.kind();
        let tag = requested.tag();
        if let Some(entry) = self.replay.pop_front() {
            if entry.kind != kind || entry.tag != tag {
                let detail = match entry.kind == kind {
                    true => " with different arguments",
                    false => "",
                };
                return self.record_misuse(format!(
                    "the flow is not deterministic: its journal records operation {sequence} \
                     as '{}', but its code now requests '{kind}'{detail}; kill the flow, or \
                     install the application version that started it and retry",
                    entry.kind
                ));
            }
            self.next_sequence += 1;
            *slot = Some(sequence);
            if let Reply::Time(recorded_time) = entry.reply {
                // After a failover, this instance's clock may be behind the recorded time.
                self.now = self.now.max(recorded_time);
            }
            return Poll::Ready(entry.reply);
        }
        self.is_catching_up = false;
        self.recent_logs = 0;
        self.in_round |= begins_round;
        // The operations of a round share one sequence number, which `end_round` advances.
        if !self.in_round {
            self.next_sequence += 1;
        }
        *slot = Some(sequence);
        match self.perform(sequence, requested) {
            Ok(reply) => {
                self.add_entry(sequence, kind, tag, &reply);
                Poll::Ready(reply)
            }
            Err(condition) => {
                self.pending = Some(PendingOperation { sequence, kind, tag, condition });
                Poll::Pending
            }
        }
    }

    /// Polls a suspended flow operation, and records its result for replay if it has arrived.
    fn poll_reply(&mut self, sequence: u32) -> Poll<Reply> {
        match (&self.pending, self.reply.take()) {
            (Some(pending), Some(reply)) if pending.sequence == sequence => {
                let kind = pending.kind;
                let tag = pending.tag;
                if let WaitCondition::Host(request) = &pending.condition {
                    self.output.note_found(request, &reply);
                }
                self.add_entry(sequence, kind, tag, &reply);
                self.pending = None;
                Poll::Ready(reply)
            }
            (_, unclaimed) => {
                self.reply = unclaimed;
                Poll::Pending
            }
        }
    }

    fn record_misuse(&mut self, message: String) -> Poll<Reply> {
        self.misuse.get_or_insert(message);
        Poll::Pending
    }

    /// Performs a flow's request if it needs no I/O or waiting. For any other request, returns the
    /// condition that the flow must wait for.
    fn perform(&mut self, sequence: u32, request: Request) -> Result<Reply, WaitCondition> {
        let unknown = |what: String| Reply::Failed(FlowError::Unknown { what });
        let unknown_party = |name: &X500Name| Reply::Failed(self.network.unknown_party(name));
        Ok(match request {
            Request::OpenSession { peer, flow } => {
                if self.network.party(&peer).is_none() {
                    return Ok(unknown_party(&peer));
                }
                let nodes = self.availability.candidates(self.network.nodes_of(&peer));
                Reply::Session(self.sessions.open(self.flow, flow, &nodes))
            }
            // An oversized message could be queued, but never delivered.
            Request::Send { payload, .. } if payload.len() > self.network.max_payload() => {
                Reply::Failed(FlowError::TooLarge {
                    bytes: payload.len(),
                    most: self.network.max_payload(),
                })
            }
            Request::Send { session, payload } => match self.sessions.send(session, payload) {
                Ok(()) => Reply::Done,
                Err(error) => Reply::Failed(error),
            },
            Request::Receive { session, timeout, failover } => {
                if let Err(error) = self.sessions.prepare_receive(session) {
                    return Ok(Reply::Failed(error));
                }
                let (attempt, earlier) = match failover {
                    Some(failover) => (Some(failover.attempt), failover.earlier),
                    None => (None, Vec::new()),
                };
                if let Some(reply) = self.sessions.receive(session, &earlier, &self.availability) {
                    return Ok(reply);
                }
                let timeout = timeout.or(attempt.map(|attempt| {
                    let jitter = self.entropy(b"quorate flow jitter", sequence).as_bytes()[0];
                    self.network.flow_timeout.for_attempt(attempt, jitter)
                }));
                let restored = self.take_restored_deadline(sequence);
                let until = restored.or(timeout.map(|timeout| self.deadline(timeout)));
                return Err(WaitCondition::Message { session, timeout, until, earlier, attempt });
            }
            Request::Close(session) => {
                self.sessions.close(session, SessionMessage::End);
                Reply::Done
            }
            Request::Sleep(duration) => {
                let restored = self.take_restored_deadline(sequence);
                let until = restored.unwrap_or(self.deadline(duration));
                return Err(WaitCondition::Time(until));
            }
            Request::Backoff(backoff) => {
                let restored = self.take_restored_deadline(sequence);
                let until = restored.unwrap_or(self.deadline(backoff.delay()));
                return Err(WaitCondition::Backoff(until, backoff));
            }
            Request::Now => Reply::Time(self.now),
            Request::Entropy => {
                let entropy = self.entropy(b"quorate flow entropy", sequence);
                self.output.entropy.push(entropy);
                self.unshared_entropy = Some(entropy);
                Reply::Entropy(entropy)
            }
            Request::EnterSubFlow(_) | Request::Round => Reply::Done,
            Request::Record { recordings, attachments } => {
                self.output.recordings.extend(recordings);
                self.output.attachments.extend(attachments);
                Reply::Done
            }
            Request::Party(name) => match self.network.party(&name) {
                Some(party) => Reply::Party(party.clone()),
                None => unknown_party(&name),
            },
            Request::PartyOfKey(key) => match self.network.party_of_key(&key) {
                Some(party) => Reply::Party(party.clone()),
                None => unknown(format!("the party with key {key}")),
            },
            Request::CheckIssuer(app, issuer) => self
                .network
                .check_issuer(&app, &issuer)
                .map_or_else(Reply::Failed, |()| Reply::Done),
            Request::Members => Reply::Parties(self.network.members()),
            Request::Notaries => Reply::Notaries(self.network.notaries.clone()),
            Request::NodesOf(party) => Reply::Names(self.network.nodes_of(&party)),
            Request::OtherWorkers(notary) => {
                Reply::Names(self.availability.other_workers(&notary, &self.network))
            }
            Request::Services => {
                let services = self.network.services.iter();
                Reply::Names(services.map(|service| service.name.clone()).collect())
            }
            Request::Parameters => Reply::Hash(self.network.parameters),
            Request::Basis(signers) => Reply::Basis(self.network.basis(&signers)),
            Request::Contract(name) => match self.network.contracts.get(&name) {
                Some(code) => Reply::Contract(ContractRef { name, code: *code }),
                None => {
                    unknown(format!("contract '{name}' (no installed application provides it)"))
                }
            },
            Request::Settings(app) => {
                let settings = self.network.app_settings.get(&app);
                Reply::Json(settings.map_or_else(|| "{}".to_owned(), ToString::to_string))
            }
            Request::Grants(app) => {
                let grants = self.network.grants.get(&app).cloned().unwrap_or_default();
                Reply::Json(serde_json::to_string(&grants).expect("grants serialise to JSON"))
            }
            // Such a signature would count as notarisation without a double-spend check.
            Request::Host(HostRequest::Sign { by, .. })
                if self.sessions.header().package.is_some()
                    && by.iter().any(|key| self.network.is_notary_key(key.host())) =>
            {
                let reason = "a loaded application may not sign with a notary's key";
                Reply::Failed(FlowError::internal(reason))
            }
            Request::Host(mut request) => {
                if let Some(scope) = &self.sessions.header().scope
                    && let Err(refusal) = scope::confine(&mut request, scope)
                {
                    return Ok(Reply::Failed(refusal));
                }
                let me = &self.sessions.header().me.owning_key;
                if let Some(reply) = self.output.reply_to(&request, sequence, me) {
                    return Ok(reply);
                }
                self.output.attach_to(&mut request);
                return Err(WaitCondition::Host(Box::new(request)));
            }
        })
    }

    fn entropy(&self, purpose: &[u8], sequence: u32) -> SecureHash {
        let number = sequence.to_le_bytes();
        SecureHash::sha256_parts(&[purpose, &self.seed, self.flow.as_bytes(), &number])
    }

    fn take_restored_deadline(&mut self, sequence: u32) -> Option<Timestamp> {
        let (number, until) = self.restored_deadline.take()?;
        (number == sequence).then_some(until)
    }

    fn deadline(&self, wait: Duration) -> Timestamp {
        (self.now + wait).min(MAX_DEADLINE)
    }
}

//! The flow machine's record of a single flow: its durable header, its body while loaded, and its
//! pending messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_identity::{Party, X500Name};
use quorate_ledger::Timestamp;
use serde::{Deserialize, Serialize};

use super::interface::{Action, FlowView, TransientFailure};
use super::messages::{DeliveryQueue, overflow_message};
use crate::budget::{MemoryBudget, Permit};
use crate::commit::{FlowStart, FlowStatus, InboxId, Origin, StepCommit};
use crate::ids::{FlowId, SessionId};
use crate::journal::{ENTRY_VERSION, Entry, decode_entry, decode_versioned};
use crate::messages::PendingMessage;
use crate::registry::Body;
use crate::standard;
use crate::state::{FlowState, SessionState, WaitCondition};
use crate::trace::FlowTrace;

/// The part of a flow's checkpoint that each commit replaces: identity, sessions, deadline and
/// hospital record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FlowHeader {
    pub(super) version: u32,
    pub(super) me: Party,
    pub(super) sessions: BTreeMap<SessionId, SessionState>,
    pub(super) next_session: u32,
    /// The sequence number and deadline of the operation on which the flow is suspended.
    pub(super) deadline: Option<(u32, Timestamp)>,
    pub(super) hospital_record: Option<HospitalRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) trace: Option<FlowTrace>,
}

impl FlowHeader {
    /// Creates the header for a new flow that runs on behalf of `me`.
    pub(super) fn new(me: Party) -> Self {
        Self {
            version: ENTRY_VERSION,
            me,
            sessions: BTreeMap::new(),
            next_session: 0,
            deadline: None,
            hospital_record: None,
            trace: None,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a flow header always serialises to JSON")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode_versioned(bytes, |header: &Self| header.version)
    }
}

/// Records why and when a flow was admitted to the flow hospital.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct HospitalRecord {
    pub(super) reason: String,
    pub(super) since: Timestamp,
    pub(super) visits: u32,
}

/// Decodes a flow's journal. Returns an error if an entry is missing or unreadable.
pub(super) fn decode_journal(entries: &[(u32, Vec<u8>)]) -> Result<VecDeque<Entry>, String> {
    entries
        .iter()
        .enumerate()
        .map(|(i, (number, bytes))| {
            if *number as usize != i {
                return Err(format!("journal entry {i} is missing"));
            }
            decode_entry(bytes)
                .map_err(|reason| format!("cannot decode journal entry {i}: {reason}"))
        })
        .collect()
}

/// The last committed header of a flow. A header that cannot be decoded is preserved as raw bytes.
pub(super) enum DurableHeader {
    Decoded(Box<FlowHeader>),
    Unreadable {
        bytes: Vec<u8>,
        /// The sessions that the flow could have opened, at most one per journal entry.
        sessions: Vec<SessionId>,
    },
}

impl DurableHeader {
    /// Returns the sessions whose messages are routed to this flow, each with a flag that is true
    /// if the flow is the initiator.
    pub(super) fn sessions(&self) -> Vec<(SessionId, bool)> {
        match self {
            Self::Decoded(header) => {
                let sessions = header.sessions.iter();
                sessions
                    .map(|(id, session)| (*id, session.initiator))
                    .collect()
            }
            Self::Unreadable { sessions, .. } => sessions.iter().map(|id| (*id, true)).collect(),
        }
    }
}

/// The action that the flow machine takes once a flow's commit is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterCommit {
    /// Wait for a message or a timer.
    Wait,
    /// Send the pending request to the host.
    Execute,
    /// Continue running the flow body.
    Continue,
    /// Remove the flow, which has finished.
    Remove,
    /// Do nothing, because the flow was paused or hospitalised.
    StayStopped,
}

/// Tracks whether the host is performing a request for a flow. At most one request is outstanding,
/// so a stale reply cannot be mistaken for the reply to a later request with the same sequence
/// number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostRequestState {
    Idle,
    InFlight,
    /// The flow body that made the request has been dropped, so the reply will be discarded.
    Abandoned,
}

/// An operator command that arrived during a commit and is applied after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PendingCommand {
    Kill,
    Pause,
    Retry,
}

/// The result of adding a message to a flow's mailbox.
pub(super) enum EnqueueResult {
    /// The message was queued for the flow to consume.
    Queued,
    /// The message is already queued.
    Duplicate,
    /// The flow does not accept the message, which must be deleted from the inbox.
    Rejected(InboxId),
}

/// The body and operation state of a flow, present while the flow is loaded and able to run.
pub(super) struct ActiveFlow {
    pub(super) state: Arc<Mutex<FlowState>>,
    pub(super) body: Body,
}

impl ActiveFlow {
    pub(super) fn state(&self) -> MutexGuard<'_, FlowState> {
        lock(&self.state)
    }
}

/// Locks a flow's state. This never blocks, because the flow body accesses the state only while it
/// is being polled.
pub(super) fn lock(state: &Mutex<FlowState>) -> MutexGuard<'_, FlowState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct FlowRun {
    pub(super) start: FlowStart,
    /// True once the flow's first commit is durable.
    pub(super) start_committed: bool,
    /// The current status. It is never a terminal status, because a flow is removed as soon as its
    /// final commit is durable.
    pub(super) status: FlowStatus,
    /// The status written by the flow's last commit.
    pub(super) durable_status: FlowStatus,
    pub(super) durable_header: DurableHeader,
    /// The number of journal entries that are durable.
    pub(super) durable_entries: usize,
    pub(super) active: Option<ActiveFlow>,
    /// The flow's pending messages while its body is not loaded.
    pub(super) mailboxes: BTreeMap<SessionId, VecDeque<PendingMessage>>,
    /// Messages for a flow whose header is unreadable and whose sessions are therefore unknown.
    pub(super) unrouted: DeliveryQueue,
    /// True if the stored checkpoint is corrupt. Only the commit that ends the flow may overwrite
    /// it.
    pub(super) read_only: bool,
    /// The size of the journal in bytes, which approximates the memory used by the flow body.
    pub(super) journal_bytes: usize,
    /// Charges a responder's journal to the storage quota of the initiating peer.
    storage_permit: Option<Permit>,
    /// The share of the memory budget that the flow body holds while suspended.
    pub(super) memory_permit: Option<Permit>,
    /// Set if the flow body was evicted because the memory budget was exhausted. Describes the
    /// event that the flow is waiting for, which triggers a reload.
    pub(super) evicted_wait: Option<String>,
    pub(super) committing: Option<AfterCommit>,
    /// The header and journal length that take effect when the commit in progress is durable.
    pub(super) next_header: Option<(Box<FlowHeader>, usize)>,
    /// The messages that the commit in progress consumes.
    pub(super) consumed_in_commit: Vec<(SessionId, PendingMessage)>,
    pub(super) host_request: HostRequestState,
    /// The retry status of the pending host request, or `Idle` if the request has not failed.
    pub(super) transient_failure: Option<TransientFailure>,
    /// The time at which the flow is next woken.
    pub(super) timer: Option<Timestamp>,
    /// True if a load from the store has been requested and not cancelled. If false, the result of
    /// an outstanding load is ignored.
    pub(super) loading: bool,
    /// The number of loads from the store that have been requested and have not completed.
    pub(super) outstanding_loads: u32,
    pub(super) pending_command: Option<PendingCommand>,
    pub(super) hospital_record: Option<HospitalRecord>,
    pub(super) progress: Option<String>,
    pub(super) since: Timestamp,
    /// The entropy seed, kept to restart the body of a flow that has no durable state yet.
    pub(super) seed: [u8; 32],
}

impl FlowRun {
    pub(super) fn new(
        start: FlowStart,
        durable_header: DurableHeader,
        seed: [u8; 32],
        now: Timestamp,
    ) -> Self {
        Self {
            start,
            start_committed: false,
            status: FlowStatus::Runnable,
            durable_status: FlowStatus::Runnable,
            durable_header,
            durable_entries: 0,
            active: None,
            mailboxes: BTreeMap::new(),
            unrouted: DeliveryQueue::new(),
            read_only: false,
            journal_bytes: 0,
            storage_permit: None,
            memory_permit: None,
            evicted_wait: None,
            committing: None,
            next_header: None,
            consumed_in_commit: Vec::new(),
            host_request: HostRequestState::Idle,
            transient_failure: None,
            timer: None,
            loading: false,
            outstanding_loads: 0,
            pending_command: None,
            hospital_record: None,
            progress: None,
            since: now,
            seed,
        }
    }

    /// Returns true if the flow was started in response to another flow's session.
    pub(super) fn is_responder(&self) -> bool {
        matches!(self.start.origin, Origin::Peer { .. })
    }

    /// Returns the peer whose quotas this responder flow counts against. Locally started flows and
    /// system flows have none.
    pub(super) fn charged_peer(&self) -> Option<&X500Name> {
        match &self.start.origin {
            Origin::Peer { name } if !standard::is_system(&self.start.class) => Some(name),
            _ => None,
        }
    }

    /// Charges the current journal size to the storage quota of the initiating peer.
    pub(super) fn update_storage_usage(&mut self, storage_usage: &MemoryBudget) {
        let size = self.journal_bytes;
        if self
            .storage_permit
            .as_ref()
            .is_none_or(|storage_permit| storage_permit.size() != size)
        {
            let peer = self.charged_peer();
            self.storage_permit = peer.and_then(|peer| storage_usage.try_acquire(peer, size));
        }
    }

    /// Drops the flow body and its uncommitted step, but keeps its pending messages.
    pub(super) fn unload(&mut self) {
        if let Some(active) = self.active.take() {
            let mut state = active.state();
            state.requeue_consumed();
            self.mailboxes = std::mem::take(&mut state.mailboxes);
            self.mailboxes
                .values_mut()
                .flatten()
                .for_each(PendingMessage::evict);
        }
        self.memory_permit = None;
        self.evicted_wait = None;
        if self.host_request == HostRequestState::InFlight {
            self.host_request = HostRequestState::Abandoned;
        }
        self.transient_failure = None;
        self.loading = false;
    }

    /// Requests that the flow be loaded from the store and resumed.
    pub(super) fn request_load(&mut self, flow: FlowId, actions: &mut Vec<Action>) {
        self.loading = true;
        self.outstanding_loads += 1;
        actions.push(Action::Load { flow });
    }

    /// Defers an operator command until the current commit completes. The latest command wins,
    /// except that a kill is never overridden.
    pub(super) fn defer_command(&mut self, command: PendingCommand) {
        if self.pending_command != Some(PendingCommand::Kill) {
            self.pending_command = Some(command);
        }
    }

    /// Returns true if only an operator can resume the flow.
    pub(super) fn is_stopped(&self) -> bool {
        self.active.is_none() && self.evicted_wait.is_none() && !self.loading
    }

    /// Returns the sessions on which the flow is waiting for a message.
    pub(super) fn awaited_sessions(&self) -> Vec<SessionId> {
        let (None, Some(active)) = (self.committing, &self.active) else {
            return Vec::new();
        };
        match active
            .state()
            .pending
            .as_ref()
            .map(|pending| &pending.condition)
        {
            Some(WaitCondition::Message {
                session, earlier, ..
            }) => std::iter::once(session).chain(earlier).copied().collect(),
            _ => Vec::new(),
        }
    }

    /// Applies `action` to a pending message, whether or not the flow body is loaded.
    pub(super) fn with_message(
        &mut self,
        session: SessionId,
        inbox: &InboxId,
        action: impl FnOnce(&mut PendingMessage),
    ) {
        let mut state;
        let mailboxes = match &self.active {
            Some(active) => {
                state = active.state();
                &mut state.mailboxes
            }
            None => &mut self.mailboxes,
        };
        let waiting = mailboxes.get_mut(&session).into_iter().flatten();
        // Search from the back, because the target is usually the newest message.
        if let Some(message) = waiting.rev().find(|message| message.inbox == *inbox) {
            action(message);
        }
    }

    /// Returns the session to which a pending message belongs.
    pub(super) fn session_of(&self, inbox: &InboxId) -> Option<SessionId> {
        let state;
        let mailboxes = match &self.active {
            Some(active) => {
                state = active.state();
                &state.mailboxes
            }
            None => &self.mailboxes,
        };
        let contains_message = |mailbox: &VecDeque<PendingMessage>| {
            mailbox.iter().any(|message| message.inbox == *inbox)
        };
        let mut found = mailboxes
            .iter()
            .filter(|(_, mailbox)| contains_message(mailbox));
        found.next().map(|(session, _)| *session)
    }

    /// Requeues the messages that a failed commit would have consumed.
    pub(super) fn requeue_uncommitted(&mut self) {
        let consumed_in_commit = std::mem::take(&mut self.consumed_in_commit);
        match &self.active {
            Some(active) => drop(active.state().consumed.splice(0..0, consumed_in_commit)),
            None => {
                for (session, message) in consumed_in_commit.into_iter().rev() {
                    self.mailboxes
                        .entry(session)
                        .or_default()
                        .push_front(message);
                }
            }
        }
    }

    /// Builds a step that sets the flow's status and has no journal entries, messages or
    /// recordings.
    pub(super) fn status_step(&self, flow: FlowId, status: FlowStatus) -> StepCommit {
        let checkpoint = match (&self.next_header, &self.durable_header) {
            (Some((header, _)), _) | (None, DurableHeader::Decoded(header)) => header.encode(),
            (None, DurableHeader::Unreadable { bytes, .. }) => bytes.clone(),
        };
        StepCommit {
            flow,
            start: (!self.start_committed).then(|| self.start.clone()),
            status,
            checkpoint,
            progress: None,
            entries: Vec::new(),
            consumed: Vec::new(),
            outgoing: Vec::new(),
            recordings: Vec::new(),
            attachments: Vec::new(),
            outcome: None,
        }
    }

    /// Checks a message's sender and sequence number, and adds the message to its session's
    /// mailbox.
    pub(super) fn enqueue_message(
        &mut self,
        id: SessionId,
        sender: &X500Name,
        mut incoming: PendingMessage,
        limit: usize,
    ) -> EnqueueResult {
        let mut state;
        let (session, mailboxes, consumed) = match (&self.active, &self.durable_header) {
            (Some(active), _) => {
                state = active.state();
                let FlowState {
                    sessions,
                    mailboxes: incoming,
                    consumed,
                    ..
                } = &mut *state;
                (sessions.get(&id), incoming, consumed.as_slice())
            }
            (None, DurableHeader::Decoded(header)) => {
                (header.sessions.get(&id), &mut self.mailboxes, [].as_slice())
            }
            (None, DurableHeader::Unreadable { .. }) => {
                return EnqueueResult::Rejected(incoming.inbox);
            }
        };
        let Some(session) = session.filter(|session| session.peer == *sender) else {
            return EnqueueResult::Rejected(incoming.inbox);
        };
        let mailbox = mailboxes.entry(id).or_default();
        let consumed_in_commit = self
            .consumed_in_commit
            .iter()
            .filter(|(session, _)| *session == id);
        let expected = mailbox
            .back()
            .into_iter()
            .chain(consumed_in_commit.map(|(_, incoming)| incoming))
            .map(|earlier| earlier.sequence.saturating_add(1))
            .fold(session.received, u64::max);
        if incoming.sequence < expected {
            let stale = consumed
                .iter()
                .chain(&self.consumed_in_commit)
                .map(|(_, incoming)| incoming);
            if stale
                .chain(&*mailbox)
                .any(|known| known.inbox == incoming.inbox)
            {
                return EnqueueResult::Duplicate;
            }
            if !incoming.is_error() {
                return EnqueueResult::Rejected(incoming.inbox);
            }
        }
        // Reject messages that follow the end of the session.
        if session.peer_ended || mailbox.back().is_some_and(PendingMessage::is_last) {
            return EnqueueResult::Rejected(incoming.inbox);
        }
        if incoming.is_error() {
            // Accept an error with any sequence number, because a node that was restored from a
            // backup resumes from an earlier number.
            incoming.sequence = expected;
        }
        let violation = if incoming.sequence > expected {
            Some(format!(
                "message {expected} of the session is missing; received message {} instead",
                incoming.sequence
            ))
        } else if mailbox.len() >= limit || !incoming.has_permits() {
            Some(overflow_message(limit))
        } else {
            None
        };
        if let Some(message) = violation {
            incoming.replace_with_error(message);
        }
        mailbox.push_back(incoming);
        EnqueueResult::Queued
    }

    /// Returns the flow's trace context, if the flow is traced.
    pub(super) fn trace(&self) -> Option<FlowTrace> {
        match (&self.active, &self.durable_header) {
            (Some(active), _) => active.state().trace,
            (None, DurableHeader::Decoded(header)) => header.trace,
            (None, DurableHeader::Unreadable { .. }) => None,
        }
    }

    /// Returns a summary of the flow, for operators.
    pub(super) fn view(&self, flow: FlowId) -> FlowView {
        let open = |sessions: &BTreeMap<SessionId, SessionState>| -> BTreeSet<X500Name> {
            sessions
                .values()
                .filter(|session| !session.closed && !session.peer_ended)
                .map(|session| session.peer.clone())
                .collect()
        };
        let (peers, waiting_for) = match (&self.active, &self.durable_header) {
            (Some(active), _) => {
                let state = active.state();
                (open(&state.sessions), waiting_for(&state))
            }
            (None, DurableHeader::Decoded(header)) => {
                (open(&header.sessions), self.evicted_wait.clone())
            }
            (None, DurableHeader::Unreadable { .. }) => (BTreeSet::new(), None),
        };
        FlowView {
            flow,
            class: self.start.class.clone(),
            client_id: self.start.client_id.clone(),
            origin: self.start.origin.clone(),
            status: self.status,
            progress: self.progress.clone(),
            waiting_for,
            started_at: self.start.started_at,
            since: self.since,
            hospital_reason: self
                .hospital_record
                .as_ref()
                .map(|record| record.reason.clone()),
            admissions: self
                .hospital_record
                .as_ref()
                .map_or(0, |record| record.visits),
            transient_failure: self.transient_failure.clone(),
            peers: peers.into_iter().collect(),
        }
    }
}

pub(super) fn waiting_for(state: &FlowState) -> Option<String> {
    let pending = state.pending.as_ref()?;
    Some(match &pending.condition {
        WaitCondition::Message { session, .. } => match state.sessions.get(session) {
            Some(session) => format!("a message from {}", session.peer),
            None => "a message".to_owned(),
        },
        WaitCondition::Time { until } => format!("a timer at {until}"),
        WaitCondition::Host(_) => format!("the node to complete '{}'", pending.kind),
    })
}

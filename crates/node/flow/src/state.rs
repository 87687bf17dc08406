//! The in-memory state of a running flow and the execution of its operations.
//!
//! Each operation takes the next journal sequence number. If the journal already has an entry with
//! that number, the flow body receives the recorded reply. Otherwise [`FlowState`] either performs
//! the operation locally or records a wait condition, which the flow machine then handles.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::{Attachment, AttachmentId, ContractRef, SignedTransaction, Timestamp};
use serde::{Deserialize, Serialize};

use crate::commit::Recording;
use crate::error::FlowError;
use crate::ids::{FlowId, SessionId};
use crate::journal::{Entry, HostRequest, Reply, Request, encode_entry};
use crate::machine::NetworkView;
use crate::message::{Envelope, Owner, SessionMessage, truncate_reason};
use crate::messages::PendingMessage;
use crate::registry::FlowRegistry;
use crate::trace::FlowTrace;

/// Maximum number of uncommitted journal entries. At this limit the flow yields, commits its step
/// and then continues.
const MAX_ENTRIES_PER_STEP: usize = 1_000;

/// Maximum number of journal entries per flow. A flow that exceeds the limit is sent to the flow
/// hospital.
const MAX_JOURNAL_ENTRIES: u32 = 100_000;

/// The latest possible deadline: the end of the year 9999, the last time that a checkpoint can
/// represent as text.
const MAX_DEADLINE: Timestamp = Timestamp::from_seconds(253_402_300_799);

/// The future that a flow body awaits for a single operation.
pub(crate) struct Operation {
    state: Arc<Mutex<FlowState>>,
    request: Option<Request>,
    sequence: Option<u32>,
}

impl Operation {
    pub(crate) fn new(state: &Arc<Mutex<FlowState>>, request: Request) -> Self {
        Self {
            state: Arc::clone(state),
            request: Some(request),
            sequence: None,
        }
    }
}

impl Future for Operation {
    type Output = Reply;

    fn poll(self: Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<Reply> {
        let this = self.get_mut();
        let mut state = this.state.lock().unwrap_or_else(PoisonError::into_inner);
        match this.sequence {
            None => state.start_operation(&mut this.request, &mut this.sequence),
            Some(sequence) => state.poll_reply(sequence),
        }
    }
}

/// The local side of a session, as stored in the flow's header.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SessionState {
    pub(crate) peer: X500Name,
    /// The name of the initiating flow, which selects the peer's responder.
    pub(crate) flow: String,
    pub(crate) initiator: bool,
    /// True once the initiator has sent its first message, or once the responder has sent a reply
    /// or confirmation.
    pub(crate) opened: bool,
    pub(crate) sent: u64,
    pub(crate) received: u64,
    pub(crate) peer_ended: bool,
    pub(crate) closed: bool,
}

/// The operation on which a flow is currently suspended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PendingOperation {
    pub(crate) sequence: u32,
    pub(crate) kind: &'static str,
    pub(crate) tag: u64,
    pub(crate) condition: WaitCondition,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum WaitCondition {
    Message {
        session: SessionId,
        timeout: Option<Duration>,
        until: Option<Timestamp>,
        /// Earlier sessions whose payloads also complete this receive.
        earlier: Vec<SessionId>,
    },
    Time {
        until: Timestamp,
    },
    Host(Arc<HostRequest>),
}

impl PendingOperation {
    /// Returns the time at which the wait expires, if it has a deadline.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        match self.condition {
            WaitCondition::Message { until, .. } => until,
            WaitCondition::Time { until } => Some(until),
            WaitCondition::Host(_) => None,
        }
    }
}

/// The mutable state on which a flow's operations act.
///
/// The flow machine owns the flow, and the flow body accesses this state only while the machine
/// polls it, so the mutex around the state is never contended.
pub(crate) struct FlowState {
    pub(crate) flow: FlowId,
    pub(crate) me: Party,
    pub(crate) owner: Owner,
    /// The flow's trace context, if the flow is traced.
    pub(crate) trace: Option<FlowTrace>,
    pub(crate) registry: Arc<FlowRegistry>,
    pub(crate) network: Arc<NetworkView>,
    pub(crate) now: Timestamp,
    /// A secret for this execution of the flow body, from which the flow's entropy is derived.
    pub(crate) seed: [u8; 32],
    pub(crate) replay: VecDeque<Entry>,
    pub(crate) next_sequence: u32,
    /// The sequence number and deadline of the pending operation, as restored from the checkpoint.
    pub(crate) restored_deadline: Option<(u32, Timestamp)>,
    pub(crate) sessions: BTreeMap<SessionId, SessionState>,
    pub(crate) next_session: u32,
    pub(crate) mailboxes: BTreeMap<SessionId, VecDeque<PendingMessage>>,
    /// Attachments received from peers, held until a transaction that references them is recorded.
    /// The journal contains the messages that carried them, so a replay rebuilds this map.
    pub(crate) received_attachments: BTreeMap<AttachmentId, Attachment>,
    pub(crate) pending: Option<PendingOperation>,
    pub(crate) reply: Option<Reply>,
    /// Set if the flow body broke a rule of flow execution, such as determinism. Holds the error
    /// message.
    pub(crate) misuse: Option<String>,
    /// Set when the step has reached its size limit and must be committed before the flow
    /// continues.
    pub(crate) yield_requested: bool,
    // The output of the current step.
    pub(crate) entries: Vec<(u32, Vec<u8>)>,
    pub(crate) consumed: Vec<(SessionId, PendingMessage)>,
    pub(crate) outgoing: Vec<Envelope>,
    pub(crate) recordings: Vec<Recording>,
    pub(crate) attachments: Vec<Attachment>,
    pub(crate) progress: Option<String>,
}

impl FlowState {
    /// Handles the first poll of an operation by replaying it from the journal or performing it.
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
        if self.entries.len() >= MAX_ENTRIES_PER_STEP {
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
        let (kind, tag) = (requested.kind(), requested.tag());
        if let Some(entry) = self.replay.pop_front() {
            if entry.kind != kind || entry.tag != tag {
                let message = format!(
                    "the flow is not deterministic: its journal records operation {sequence} \
                     as '{}', but its code now requests '{kind}'{}; kill the flow, or install \
                     the application version that started it and retry",
                    entry.kind,
                    if entry.kind == kind {
                        " with different arguments"
                    } else {
                        ""
                    },
                );
                return self.record_misuse(message);
            }
            self.next_sequence += 1;
            *slot = Some(sequence);
            if let Reply::Time(recorded_time) = entry.reply {
                // After a failover, this instance's clock may be behind the recorded time.
                self.now = self.now.max(recorded_time);
            }
            return Poll::Ready(entry.reply);
        }
        self.next_sequence += 1;
        *slot = Some(sequence);
        match self.perform(sequence, requested) {
            Ok(reply) => {
                self.entries
                    .push((sequence, encode_entry(kind, tag, &reply)));
                Poll::Ready(reply)
            }
            Err(condition) => {
                self.pending = Some(PendingOperation {
                    sequence,
                    kind,
                    tag,
                    condition,
                });
                Poll::Pending
            }
        }
    }

    /// Polls a suspended operation, and journals its reply if the reply has arrived.
    fn poll_reply(&mut self, sequence: u32) -> Poll<Reply> {
        match (&self.pending, self.reply.take()) {
            (Some(pending), Some(reply)) if pending.sequence == sequence => {
                self.entries
                    .push((sequence, encode_entry(pending.kind, pending.tag, &reply)));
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

    pub(crate) fn set_progress(&mut self, step: &str) {
        const MAX_PROGRESS_CHARS: usize = 200;
        if self.replay.is_empty() {
            // The text may come from a peer, and some databases reject control characters.
            let printable = step.chars().filter(|c| !c.is_control());
            self.progress = Some(printable.take(MAX_PROGRESS_CHARS).collect());
        }
    }

    /// Returns copies of the attachments that peers have sent and that `transactions` reference.
    pub(crate) fn received_attachments_for<'a>(
        &self,
        transactions: impl Iterator<Item = &'a SignedTransaction>,
    ) -> Vec<Attachment> {
        transactions
            .flat_map(|transaction| transaction.wire().attachments())
            .filter_map(|id| self.received_attachments.get(id).cloned())
            .collect()
    }

    /// Removes and returns the attachments that peers have sent and that `transactions` reference,
    /// so that they can be written to the store.
    pub(crate) fn take_received_attachments(
        &mut self,
        transactions: &[SignedTransaction],
    ) -> Vec<Attachment> {
        transactions
            .iter()
            .flat_map(|transaction| transaction.wire().attachments())
            .filter_map(|id| self.received_attachments.remove(id))
            .collect()
    }

    /// Returns true if the current step has produced output that must be committed.
    pub(crate) fn is_dirty(&self) -> bool {
        !(self.entries.is_empty()
            && self.consumed.is_empty()
            && self.outgoing.is_empty()
            && self.recordings.is_empty())
    }

    /// Performs a request that can be completed locally. For any other request, returns the
    /// condition to wait for.
    fn perform(&mut self, sequence: u32, request: Request) -> Result<Reply, WaitCondition> {
        let unknown = |what: String| Reply::Failed(FlowError::Unknown { what });
        let unknown_party =
            |name: &X500Name| unknown(format!("party '{name}' (no node info is available for it)"));
        Ok(match request {
            Request::OpenSession { peer, flow } => {
                if self.network.party(&peer).is_none() {
                    return Ok(unknown_party(&peer));
                }
                let peer = self.choose_provider(peer);
                let id = SessionId::opened_by(&self.me.name, self.flow, self.next_session);
                self.next_session += 1;
                let state = SessionState {
                    peer,
                    flow,
                    initiator: true,
                    opened: false,
                    sent: 0,
                    received: 0,
                    peer_ended: false,
                    closed: false,
                };
                self.sessions.insert(id, state);
                Reply::Session(id)
            }
            // An oversized message could be queued, but never delivered.
            Request::Send { payload, .. } if payload.len() > self.network.max_payload() => {
                Reply::Failed(FlowError::TooLarge {
                    bytes: payload.len(),
                    most: self.network.max_payload(),
                })
            }
            Request::Send { session, payload } => {
                match self
                    .closed_error(session)
                    .or_else(|| self.queued_error(session))
                {
                    Some(error) => Reply::Failed(error),
                    None => {
                        self.send_payload(session, Some(payload));
                        Reply::Done
                    }
                }
            }
            Request::Receive {
                session,
                timeout,
                failover,
            } => {
                if let Some(error) = self.closed_error(session) {
                    return Ok(Reply::Failed(error));
                }
                if self
                    .sessions
                    .get(&session)
                    .is_some_and(|s| s.initiator && !s.opened)
                {
                    self.send_payload(session, None);
                }
                let (attempt, earlier) = match failover {
                    Some(failover) => (Some(failover.attempt), failover.earlier),
                    None => (None, Vec::new()),
                };
                match self.take_message_from_any(session, &earlier) {
                    Some(reply) => reply,
                    None => {
                        let timeout = timeout.or(attempt.map(|attempt| {
                            let jitter = self.jitter(sequence);
                            self.network.flow_timeout.for_attempt(attempt, jitter)
                        }));
                        let until = match self.restored_deadline.take() {
                            Some((number, until)) if number == sequence => Some(until),
                            _ => timeout.map(|timeout| self.deadline(timeout)),
                        };
                        return Err(WaitCondition::Message {
                            session,
                            timeout,
                            until,
                            earlier,
                        });
                    }
                }
            }
            Request::Close { session } => {
                self.end_session(session, SessionMessage::End);
                Reply::Done
            }
            Request::Sleep { duration } => {
                let until = match self.restored_deadline.take() {
                    Some((number, until)) if number == sequence => until,
                    _ => self.deadline(duration),
                };
                return Err(WaitCondition::Time { until });
            }
            Request::Now => Reply::Time(self.now),
            Request::Entropy => Reply::Entropy(self.entropy(b"quorate flow entropy", sequence)),
            Request::EnterSubFlow { .. } => Reply::Done,
            Request::Record {
                recordings,
                attachments,
            } => {
                self.recordings.extend(recordings);
                self.attachments.extend(attachments);
                Reply::Done
            }
            Request::Party { name } => match self.network.party(&name) {
                Some(party) => Reply::Party(party.clone()),
                None => unknown_party(&name),
            },
            Request::PartyOfKey { key } => match self.network.party_of_key(&key) {
                Some(party) => Reply::Party(party.clone()),
                None => unknown(format!("the party with key {key}")),
            },
            Request::Notaries => Reply::Notaries(self.network.notaries.clone()),
            Request::NodesOf { party } => Reply::Names(self.network.nodes_of(&party)),
            Request::Services => {
                let services = self.network.services.iter();
                Reply::Names(services.map(|service| service.name.clone()).collect())
            }
            Request::Parameters => Reply::Hash(self.network.parameters),
            Request::Contract { name } => match self.network.contracts.get(&name) {
                Some(code) => Reply::Contract(ContractRef { name, code: *code }),
                None => unknown(format!(
                    "contract '{name}' (no installed application provides it)"
                )),
            },
            Request::Host(request) => return Err(WaitCondition::Host(Arc::new(request))),
        })
    }

    fn entropy(&self, purpose: &[u8], sequence: u32) -> SecureHash {
        let number = sequence.to_le_bytes();
        SecureHash::sha256_parts(&[purpose, &self.seed, self.flow.as_bytes(), &number])
    }

    /// Returns a pseudo-random byte that is used as jitter, so that different flows time out at
    /// different times.
    fn jitter(&self, sequence: u32) -> u8 {
        self.entropy(b"quorate flow jitter", sequence).as_bytes()[0]
    }

    /// Chooses the node to which a session with the party `requested` is opened.
    ///
    /// If several nodes provide the party as a service, they are chosen round-robin, starting at an
    /// offset derived from the flow ID. The choice is stored with the session.
    fn choose_provider(&self, requested: X500Name) -> X500Name {
        let nodes = self.network.nodes_of(&requested);
        let previous = self.sessions.values();
        let previous =
            previous.filter(|session| session.initiator && nodes.contains(&session.peer));
        let start = usize::from(self.flow.as_bytes()[0]);
        let chosen = (start + previous.count()) % nodes.len();
        nodes.get(chosen).cloned().unwrap_or(requested)
    }

    fn deadline(&self, wait: Duration) -> Timestamp {
        (self.now + wait).min(MAX_DEADLINE)
    }

    /// Returns an error if the session is unknown or this flow has closed it.
    fn closed_error(&self, id: SessionId) -> Option<FlowError> {
        match self.sessions.get(&id) {
            None => Some(FlowError::unknown(format_args!("session {id}"))),
            Some(session) if session.closed => Some(FlowError::internal(format!(
                "the session with {} was closed by this flow",
                session.peer
            ))),
            Some(_) => None,
        }
    }

    /// Returns the first error or rejection that is queued in the session's mailbox, which means
    /// that sending is pointless.
    fn queued_error(&self, id: SessionId) -> Option<FlowError> {
        let peer = &self.sessions.get(&id)?.peer;
        self.mailboxes
            .get(&id)?
            .iter()
            .find_map(|message| peer_error(peer, message.body()?))
    }

    fn send_payload(&mut self, id: SessionId, payload: Option<Vec<u8>>) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let body = if session.initiator && !session.opened {
            SessionMessage::Initiate {
                flow: session.flow.clone(),
                app_version: self.registry.app_version(&session.flow),
                first: payload,
            }
        } else {
            SessionMessage::Data {
                payload: payload.unwrap_or_default(),
                last: false,
            }
        };
        session.opened = true;
        self.queue_outgoing(id, body);
    }

    /// Appends a session message to the outgoing messages of the current step.
    fn queue_outgoing(&mut self, id: SessionId, body: SessionMessage) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let mut envelope = Envelope::new(
            self.me.name.clone(),
            session.peer.clone(),
            (id, session.initiator),
            session.sent,
            self.owner.clone(),
            body,
        );
        envelope.trace = self.trace.map(|trace| trace.own);
        session.sent += 1;
        self.outgoing.push(envelope);
    }

    /// Consumes the next message of a session and returns the reply to the receive operation.
    ///
    /// Returns `None` if the flow must wait, because no message has arrived or because the next
    /// message must first be loaded from the inbox.
    pub(crate) fn take_message(&mut self, id: SessionId) -> Option<Reply> {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Some(Reply::Failed(FlowError::unknown(format_args!(
                "session {id}"
            ))));
        };
        let mailbox = self.mailboxes.entry(id).or_default();
        while let Some(message) = mailbox.front_mut() {
            let is_local_error = message.is_local_error();
            let body = message.take()?;
            session.received = message.sequence.saturating_add(1);
            let failed = peer_error(&session.peer, &body);
            self.consumed
                .extend(mailbox.pop_front().map(|message| (id, message)));
            if let Some(error) = failed {
                session.peer_ended = true;
                if is_local_error {
                    // The error was raised locally, so the peer's flow is still running and must be
                    // notified.
                    self.queue_outgoing(id, body);
                }
                return Some(Reply::Failed(error));
            }
            match body {
                SessionMessage::Initiate {
                    first: Some(payload),
                    ..
                } => return Some(Reply::Payload(payload)),
                SessionMessage::Data { payload, last } => {
                    session.peer_ended |= last;
                    return Some(Reply::Payload(payload));
                }
                SessionMessage::End => session.peer_ended = true,
                _ => {}
            }
        }
        let peer = &session.peer;
        session
            .peer_ended
            .then(|| Reply::Failed(FlowError::SessionEnded { peer: peer.clone() }))
    }

    /// Returns the reply to a receive operation on session `id` or, failing that, a payload from
    /// one of the `earlier` sessions. Errors from the earlier sessions are ignored.
    pub(crate) fn take_message_from_any(
        &mut self,
        id: SessionId,
        earlier: &[SessionId],
    ) -> Option<Reply> {
        let payload = |reply: &Reply| matches!(reply, Reply::Payload(_));
        let other = |state: &mut Self| {
            let mut replies = earlier.iter().map(|id| state.take_message(*id));
            replies.find_map(|reply| reply.filter(payload))
        };
        self.take_message(id).or_else(|| other(self))
    }

    /// Returns the first message at the head of one of these sessions' mailboxes whose body must be
    /// loaded from the inbox.
    pub(crate) fn first_unloaded_message(
        &mut self,
        sessions: &[SessionId],
    ) -> Option<&mut PendingMessage> {
        let session_id = sessions.iter().find(|id| {
            let first = self.mailboxes.get(id).and_then(VecDeque::front);
            first.is_some_and(|message| message.body().is_none())
        })?;
        self.mailboxes.get_mut(session_id)?.front_mut()
    }

    /// Closes the local side of a session. Sends `final_message` unless the session was never
    /// opened or the peer has already ended it.
    pub(crate) fn end_session(&mut self, id: SessionId, final_message: SessionMessage) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        if session.closed {
            return;
        }
        session.closed = true;
        let is_unnecessary = session.peer_ended || (session.initiator && !session.opened);
        if is_unnecessary {
            return;
        }
        // Piggyback the end of the session on a payload that this step sends.
        if final_message == SessionMessage::End {
            let last_sent = self
                .outgoing
                .iter_mut()
                .rfind(|e| e.session == id && e.from_initiator == session.initiator);
            if let Some(Envelope {
                body: SessionMessage::Data { last, .. },
                ..
            }) = last_sent
            {
                *last = true;
                return;
            }
        }
        self.queue_outgoing(id, final_message);
    }

    /// Closes all sessions, sending each peer the message that `final_message` returns for it.
    pub(crate) fn end_all_sessions(&mut self, final_message: impl Fn(&X500Name) -> SessionMessage) {
        let final_messages: Vec<(SessionId, SessionMessage)> = self
            .sessions
            .iter()
            .map(|(id, session)| (*id, final_message(&session.peer)))
            .collect();
        for (id, final_message) in final_messages {
            self.end_session(id, final_message);
        }
    }

    /// Sends a confirmation to the initiator of each responder session on which nothing has been
    /// sent yet.
    pub(crate) fn confirm_responder_sessions(&mut self) {
        let unconfirmed: Vec<SessionId> = self
            .sessions
            .iter()
            .filter(|(_, session)| !session.initiator && !session.opened)
            .map(|(id, _)| *id)
            .collect();
        for id in unconfirmed {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.opened = true;
            }
            let already_sent = self
                .outgoing
                .iter()
                .any(|e| e.session == id && !e.from_initiator);
            if !already_sent {
                self.queue_outgoing(id, SessionMessage::Confirm);
            }
        }
    }

    /// Returns the messages that an abandoned step consumed to their mailboxes.
    pub(crate) fn requeue_consumed(&mut self) {
        for (session, message) in self.consumed.drain(..).rev() {
            self.mailboxes
                .entry(session)
                .or_default()
                .push_front(message);
        }
    }
}

/// Converts an error or rejection message from `peer` into a flow error. The peer's text is
/// truncated because it is written to the local journal.
fn peer_error(peer: &X500Name, body: &SessionMessage) -> Option<FlowError> {
    match body {
        SessionMessage::Error { message } => Some(FlowError::Counterparty {
            peer: peer.clone(),
            message: truncate_reason(message),
        }),
        SessionMessage::Reject { reason: text } => Some(FlowError::Rejected {
            peer: peer.clone(),
            reason: truncate_reason(text),
        }),
        _ => None,
    }
}

//! The session protocol of a loaded flow: opening, sending, receiving and closing.
//!
//! [`SessionTable`] converts a flow's session operations into outgoing messages, and its pending
//! messages into replies. Journalling and waiting are left to [`FlowState`](crate::state).

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use quorate_identity::X500Name;

use crate::availability::Availability;
use crate::commit::RecoveryToken;
use crate::error::FlowError;
use crate::header::{FlowHeader, SessionState};
use crate::ids::{FlowId, SessionId};
use crate::journal::Reply;
use crate::mailbox::{Mailboxes, PendingMessage};
use crate::message::{Envelope, Owner, SessionMessage, truncate_reason};

/// The information about this node that its outgoing messages carry.
pub(crate) struct SenderInfo {
    pub(crate) owner: Owner,
    /// For each installed flow's name, the version of the application that contains the flow.
    pub(crate) app_versions: BTreeMap<String, u32>,
}

/// The sessions of a flow, with their incoming messages and the current step's outgoing messages.
pub(crate) struct SessionTable {
    sender: Arc<SenderInfo>,
    /// The flow's checkpoint header, including the session changes that are not committed yet.
    header: FlowHeader,
    mailboxes: Mailboxes,
    outgoing: Vec<Envelope>,
    /// The tokens of the sessions from which the current step has received a payload.
    recovery_tokens: BTreeSet<RecoveryToken>,
}

impl SessionTable {
    pub(crate) fn new(sender: Arc<SenderInfo>, header: FlowHeader, mailboxes: Mailboxes) -> Self {
        Self { sender, header, mailboxes, outgoing: Vec::new(), recovery_tokens: BTreeSet::new() }
    }

    pub(crate) fn header(&self) -> &FlowHeader {
        &self.header
    }

    pub(crate) fn header_mut(&mut self) -> &mut FlowHeader {
        &mut self.header
    }

    pub(crate) fn mailboxes(&mut self) -> &mut Mailboxes {
        &mut self.mailboxes
    }

    pub(crate) fn peer(&self, id: SessionId) -> Option<&X500Name> {
        Some(&self.header.sessions.get(&id)?.peer)
    }

    /// Returns true if the flow has sent or consumed a message since its last checkpoint.
    pub(crate) fn is_dirty(&self) -> bool {
        self.mailboxes.has_consumed() || !self.outgoing.is_empty()
    }

    pub(crate) fn take_outgoing(&mut self) -> Vec<Envelope> {
        mem::take(&mut self.outgoing)
    }

    /// Returns true if the store may still reject a notary's decision that the flow has received.
    pub(crate) fn has_uncommitted_decision(&self) -> bool {
        !self.recovery_tokens.is_empty()
    }

    pub(crate) fn take_recovery_tokens(&mut self) -> BTreeSet<RecoveryToken> {
        mem::take(&mut self.recovery_tokens)
    }

    /// Opens a session from `flow` to the responder for `class` on one of `nodes`, which must not
    /// be empty.
    ///
    /// The nodes are chosen round-robin, starting at an offset derived from the flow ID. The choice
    /// is stored with the session.
    pub(crate) fn open(&mut self, flow: FlowId, class: String, nodes: &[X500Name]) -> SessionId {
        let header = &mut self.header;
        let previous = header.sessions.values();
        let previous =
            previous.filter(|session| session.initiator && nodes.contains(&session.peer));
        // The first byte is not evenly distributed on one instance, because it holds the partition.
        let chosen = (usize::from(flow.as_bytes()[1]) + previous.count()) % nodes.len();
        let id = SessionId::opened_by(&header.me.name, flow, header.next_session);
        header.next_session += 1;
        let session = SessionState::new(nodes[chosen].clone(), class, true);
        header.sessions.insert(id, session);
        id
    }

    /// Sends a payload. Fails if the session is closed, or if an error or rejection from the peer
    /// is queued, which means that sending is pointless.
    pub(crate) fn send(&mut self, id: SessionId, payload: Vec<u8>) -> Result<(), FlowError> {
        let peer = &self.usable(id)?.peer;
        for body in self.mailboxes.queued(id).filter_map(PendingMessage::body) {
            if let Some(error) = peer_error(peer, body) {
                return Err(error);
            }
        }
        self.send_payload(id, Some(payload));
        Ok(())
    }

    /// Prepares to receive on a session, by starting the peer's responder if nothing has been sent
    /// yet. Fails if the session is closed.
    pub(crate) fn prepare_receive(&mut self, id: SessionId) -> Result<(), FlowError> {
        let session = self.usable(id)?;
        if session.initiator && !session.opened {
            self.send_payload(id, None);
        }
        Ok(())
    }

    /// Returns the reply to a receive operation on session `id` or, failing that, a payload from
    /// one of the `earlier` sessions. Errors from the earlier sessions are ignored.
    ///
    /// Returns `None` if the flow must wait, because no message has arrived or because the next
    /// message must first be loaded from the inbox.
    pub(crate) fn receive(
        &mut self,
        id: SessionId,
        earlier: &[SessionId],
        availability: &Availability,
    ) -> Option<Reply> {
        self.take_message(id, availability).or_else(|| {
            let mut replies = earlier.iter().filter_map(|id| self.take_message(*id, availability));
            replies.find(|reply| matches!(reply, Reply::Payload(_)))
        })
    }

    /// Checks the oldest message of each of these sessions, and returns the first whose body is not
    /// in memory and must be loaded from the inbox.
    pub(crate) fn first_evicted(
        &mut self,
        mut sessions: impl Iterator<Item = SessionId>,
    ) -> Option<&mut PendingMessage> {
        let id = sessions.find(|id| {
            let first = self.mailboxes.queued(*id).next();
            first.is_some_and(|message| message.body().is_none())
        })?;
        self.mailboxes.front_mut(id)
    }

    /// Closes the local side of a session. Sends `final_message` unless the session was never
    /// opened or the peer has already ended it.
    pub(crate) fn close(&mut self, id: SessionId, final_message: SessionMessage) {
        let Some(session) = self.header.sessions.get_mut(&id) else {
            return;
        };
        let was_closed = mem::replace(&mut session.closed, true);
        if was_closed || session.peer_ended || (session.initiator && !session.opened) {
            return;
        }
        // Piggyback the end of the session on a payload that this step sends.
        let is_own =
            |sent: &&mut Envelope| sent.session == id && sent.from_initiator == session.initiator;
        if final_message == SessionMessage::End
            && let Some(last_sent) = self.outgoing.iter_mut().rfind(is_own)
            && let SessionMessage::Data { last, .. } = &mut last_sent.body
        {
            *last = true;
            return;
        }
        self.queue_outgoing(id, final_message);
    }

    /// Closes all sessions, sending each peer the message that `final_message` returns for it.
    pub(crate) fn close_all(&mut self, final_message: impl Fn(&X500Name) -> SessionMessage) {
        let sessions = self.header.sessions.iter();
        let messages: Vec<_> =
            sessions.map(|(id, session)| (*id, final_message(&session.peer))).collect();
        for (id, message) in messages {
            self.close(id, message);
        }
    }

    /// Sends a confirmation to the initiator of each responder session that still owes one, unless
    /// something else is sent on it.
    pub(crate) fn confirm_responder_sessions(&mut self) {
        let mut unconfirmed = Vec::new();
        for (id, session) in &mut self.header.sessions {
            if !session.initiator && !mem::replace(&mut session.opened, true) {
                unconfirmed.push(*id);
            }
        }
        for id in unconfirmed {
            let is_reply = |sent: &Envelope| sent.session == id && !sent.from_initiator;
            if !self.outgoing.iter().any(is_reply) {
                self.queue_outgoing(id, SessionMessage::Confirm);
            }
        }
    }

    /// Returns a session, or an error if it is unknown or this flow has closed it.
    fn usable(&self, id: SessionId) -> Result<&SessionState, FlowError> {
        match self.header.sessions.get(&id) {
            None => Err(unknown_session(id)),
            Some(session) if session.closed => Err(FlowError::internal(format!(
                "the session with {} was closed by this flow",
                session.peer
            ))),
            Some(session) => Ok(session),
        }
    }

    fn send_payload(&mut self, id: SessionId, payload: Option<Vec<u8>>) {
        let Some(session) = self.header.sessions.get_mut(&id) else {
            return;
        };
        let body = if session.initiator && !session.opened {
            let app_version = self.sender.app_versions.get(session.flow.as_str());
            SessionMessage::Initiate {
                flow: session.flow.clone(),
                app_version: app_version.copied().unwrap_or(0),
                first: payload,
            }
        } else {
            SessionMessage::Data { payload: payload.unwrap_or_default(), last: false }
        };
        session.opened = true;
        self.queue_outgoing(id, body);
    }

    fn queue_outgoing(&mut self, id: SessionId, body: SessionMessage) {
        let Some(session) = self.header.sessions.get_mut(&id) else {
            return;
        };
        let mut envelope = Envelope::new(
            self.header.me.name.clone(),
            session.peer.clone(),
            (id, session.initiator),
            session.sent,
            self.sender.owner.clone(),
            body,
        );
        envelope.trace = self.header.trace.map(|trace| trace.own);
        if matches!(envelope.body, SessionMessage::Initiate { .. }) {
            envelope.client_tag = self.header.client_tag;
        }
        session.sent += 1;
        self.outgoing.push(envelope);
    }

    /// Consumes the messages of a session up to the first one that completes a receive operation.
    fn take_message(&mut self, id: SessionId, availability: &Availability) -> Option<Reply> {
        let Some(session) = self.header.sessions.get_mut(&id) else {
            return Some(Reply::Failed(unknown_session(id)));
        };
        while let Some(message) = self.mailboxes.front_mut(id) {
            let is_local_error = message.is_local_error();
            let body = message.take()?;
            session.received = message.sequence.saturating_add(1);
            self.mailboxes.consume_front(id);
            if let Some(error) = peer_error(&session.peer, &body) {
                session.peer_ended = true;
                if is_local_error {
                    // The error was raised locally, so the peer's flow is still running and must be
                    // notified.
                    self.queue_outgoing(id, body);
                }
                return Some(Reply::Failed(error));
            }
            match body {
                SessionMessage::Initiate { first: Some(payload), .. } => {
                    return Some(Reply::Payload(payload));
                }
                SessionMessage::Data { payload, last } => {
                    session.peer_ended |= last;
                    // An empty payload is no decision. A submitter sends it when it aborts.
                    if let Some(token) = &session.recovery_token
                        && !payload.is_empty()
                    {
                        if *token != availability.recovery_token(&token.notary) {
                            let peer = token.notary.clone();
                            return Some(Reply::Failed(FlowError::SessionLost { peer }));
                        }
                        self.recovery_tokens.insert(token.clone());
                    }
                    return Some(Reply::Payload(payload));
                }
                SessionMessage::End => session.peer_ended = true,
                _ => {}
            }
        }
        let peer = &session.peer;
        session.peer_ended.then(|| Reply::Failed(FlowError::SessionEnded { peer: peer.clone() }))
    }
}

fn unknown_session(id: SessionId) -> FlowError {
    FlowError::unknown(format_args!("session {id}"))
}

/// Converts an error or rejection message from `peer` into a flow error. The peer's text is
/// truncated because it is written to the local journal.
fn peer_error(peer: &X500Name, body: &SessionMessage) -> Option<FlowError> {
    match body {
        SessionMessage::Error { message, failure } => Some(FlowError::Counterparty {
            peer: peer.clone(),
            message: truncate_reason(message),
            failure: failure.sanitised(),
        }),
        SessionMessage::Reject { reason: text } => {
            Some(FlowError::Rejected { peer: peer.clone(), reason: truncate_reason(text) })
        }
        SessionMessage::Draining => Some(FlowError::Draining { peer: peer.clone() }),
        SessionMessage::Lost => Some(FlowError::SessionLost { peer: peer.clone() }),
        _ => None,
    }
}

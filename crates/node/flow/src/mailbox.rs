//! Messages that are waiting for a flow. A message body stays in memory while the budget allows,
//! and is otherwise only in the inbox.
//!
//! Start with [`Mailboxes`], which orders a flow's messages. The [session table](crate::session)
//! interprets them.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use crate::commit::InboxId;
use crate::header::SessionState;
use crate::ids::SessionId;
use crate::message::{SessionMessage, truncate_reason};
use crate::quota::{Permit, Quota};

/// The result of adding an incoming message to a flow's queue.
pub(crate) enum EnqueueResult {
    Queued,
    /// The same message is already in the flow's queue, so it is not added again.
    Duplicate,
    /// The message is not accepted, and must be deleted from the inbox.
    Rejected(InboxId),
}

/// The messages of one flow that are still in the inbox.
///
/// A message is queued, then consumed by a step, and then part of that step's commit. It is
/// forgotten when the commit is durable, and queued again if the step or the commit is abandoned.
#[derive(Default)]
pub(crate) struct Mailboxes {
    queued: BTreeMap<SessionId, VecDeque<PendingMessage>>,
    consumed: Vec<(SessionId, PendingMessage)>,
    committing: Vec<(SessionId, PendingMessage)>,
}

impl Mailboxes {
    /// Creates a responder flow's message queues, with the message that opened its session.
    pub(crate) fn with_first(id: SessionId, message: PendingMessage) -> Self {
        Self { queued: BTreeMap::from([(id, VecDeque::from([message]))]), ..Self::default() }
    }

    /// Checks a message's sequence number and queues the message. A message that follows a gap or
    /// exceeds a limit is replaced by an error, which ends the session.
    pub(crate) fn enqueue(
        &mut self,
        id: SessionId,
        session: &SessionState,
        mut incoming: PendingMessage,
        limit: usize,
    ) -> EnqueueResult {
        let mailbox = self.queued.entry(id).or_default();
        let committing = self.committing.iter().filter(|(session, _)| *session == id);
        let expected = committing
            .map(|(_, message)| message)
            .chain(mailbox.back())
            .map(|earlier| earlier.sequence.saturating_add(1))
            .fold(session.received, u64::max);
        if incoming.sequence < expected {
            let consumed = self.consumed.iter().chain(&self.committing);
            let mut known = consumed.map(|(_, message)| message).chain(&*mailbox);
            if known.any(|known| known.inbox == incoming.inbox) {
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
        if incoming.sequence > expected {
            incoming.replace_with_error(format!(
                "message {expected} of the session is missing; received message {} instead",
                incoming.sequence
            ));
        } else if mailbox.len() >= limit || !incoming.has_permits() {
            incoming.replace_with_overflow_error(limit);
        }
        mailbox.push_back(incoming);
        EnqueueResult::Queued
    }

    /// Returns the queued messages of a session, oldest first.
    pub(crate) fn queued(&self, id: SessionId) -> impl Iterator<Item = &PendingMessage> {
        self.queued.get(&id).into_iter().flatten()
    }

    pub(crate) fn front_mut(&mut self, id: SessionId) -> Option<&mut PendingMessage> {
        self.queued.get_mut(&id)?.front_mut()
    }

    pub(crate) fn find_mut(
        &mut self,
        id: SessionId,
        inbox: &InboxId,
    ) -> Option<&mut PendingMessage> {
        // Search from the back, because the target is usually the newest message.
        let mailbox = self.queued.get_mut(&id)?;
        mailbox.iter_mut().rfind(|message| message.inbox == *inbox)
    }

    /// Returns the session to which a queued message belongs.
    pub(crate) fn session_of(&self, inbox: &InboxId) -> Option<SessionId> {
        let mut sessions = self.queued.keys().copied();
        sessions.find(|id| self.queued(*id).any(|message| message.inbox == *inbox))
    }

    /// Marks a session's oldest message as processed, so that the flow's next commit deletes it.
    pub(crate) fn consume_front(&mut self, id: SessionId) {
        let message = self.queued.get_mut(&id).and_then(VecDeque::pop_front);
        self.consumed.extend(message.map(|message| (id, message)));
    }

    /// Marks all queued messages as consumed, because the flow is ending.
    pub(crate) fn consume_all(&mut self) {
        for (id, mailbox) in mem::take(&mut self.queued) {
            self.consumed.extend(mailbox.into_iter().map(|message| (id, message)));
        }
    }

    pub(crate) fn has_consumed(&self) -> bool {
        !self.consumed.is_empty()
    }

    /// Returns the messages that the flow has processed, which its commit deletes from the inbox.
    pub(crate) fn begin_commit(&mut self) -> Vec<InboxId> {
        self.committing = mem::take(&mut self.consumed);
        let messages = self.committing.iter();
        messages.map(|(_, message)| message.inbox.clone()).collect()
    }

    pub(crate) fn commit_succeeded(&mut self) {
        self.committing.clear();
    }

    pub(crate) fn commit_failed(&mut self) {
        self.consumed.splice(0..0, mem::take(&mut self.committing));
        self.requeue_consumed();
    }

    /// Requeues the messages processed since the flow's last commit, and unloads all payloads.
    pub(crate) fn abandon_step(&mut self) {
        self.requeue_consumed();
        for message in self.queued.values_mut().flatten() {
            message.evict();
        }
    }

    fn requeue_consumed(&mut self) {
        for (id, message) in self.consumed.drain(..).rev() {
            self.queued.entry(id).or_default().push_front(message);
        }
    }
}

/// A received message that its flow has not consumed yet.
pub(crate) struct PendingMessage {
    pub(crate) inbox: InboxId,
    pub(crate) sequence: u64,
    content: Content,
    /// True if the message's content was replaced by a locally generated error, for example because
    /// the sender exceeded a limit.
    local_error: bool,
    /// The message's reservations in the node's limit on waiting messages and in the sender's
    /// storage quota. `None` if either is exhausted.
    permits: Option<(Permit, Permit)>,
}

enum Content {
    /// The message body is in memory. A payload with no reservation in the memory budget is evicted
    /// unless the flow consumes it immediately.
    InMemory(SessionMessage, Option<Permit>),
    /// The message body is only in the database and must be loaded before the flow can use it.
    Evicted { last: bool, fetch_requested: bool },
}

impl Content {
    fn evicted(last: bool) -> Self {
        Self::Evicted { last, fetch_requested: false }
    }
}

impl PendingMessage {
    /// Wraps a received message. `permits` are its reservations in the node's limit on waiting
    /// messages and in the sender's storage quota.
    pub(crate) fn new(
        inbox: InboxId,
        sequence: u64,
        mut body: SessionMessage,
        permits: Option<(Permit, Permit)>,
        budget: &Quota,
    ) -> Self {
        // Truncate text from the peer before keeping it.
        if let SessionMessage::Error { message: text, .. }
        | SessionMessage::Reject { reason: text } = &mut body
        {
            *text = truncate_reason(text);
        }
        if let SessionMessage::Error { failure, .. } = &mut body {
            *failure = failure.sanitised();
        }
        let permit = budget.try_acquire(&inbox.stream.peer, evictable_size(&body));
        Self {
            inbox,
            sequence,
            content: Content::InMemory(body, permit),
            local_error: false,
            permits,
        }
    }

    /// Replaces the message's content with a locally generated error.
    fn replace_with_error(&mut self, message: String) {
        self.content = Content::InMemory(SessionMessage::error(message), None);
        self.local_error = true;
    }

    /// Replaces the message's content with the error for a peer that has exceeded its storage quota
    /// or the `limit` on pending messages.
    pub(crate) fn replace_with_overflow_error(&mut self, limit: usize) {
        self.replace_with_error(format!(
            "more than {limit} messages are pending in this session, or the sender's quota is \
             exhausted; try again when other flows of the sender have finished"
        ));
    }

    /// Returns true if this node replaced the message with an error and has not yet notified the
    /// sender.
    pub(crate) fn is_local_error(&self) -> bool {
        self.local_error
    }

    /// Returns true if the message reports that the sender's flow failed or was lost.
    fn is_error(&self) -> bool {
        matches!(self.body(), Some(SessionMessage::Error { .. } | SessionMessage::Lost))
    }

    /// Returns true if the message fits within the pending-message budget and the sender's storage
    /// quota.
    pub(crate) fn has_permits(&self) -> bool {
        self.permits.is_some()
    }

    /// Returns the message body, or `None` if the body has been evicted from memory.
    pub(crate) fn body(&self) -> Option<&SessionMessage> {
        match &self.content {
            Content::InMemory(body, _) => Some(body),
            Content::Evicted { .. } => None,
        }
    }

    /// Takes the message body. A payload is moved out and not copied, so it must be reloaded from
    /// the inbox if the message is requeued.
    pub(crate) fn take(&mut self) -> Option<SessionMessage> {
        let Content::InMemory(body, _) = &mut self.content else {
            return None;
        };
        if evictable_size(body) == 0 {
            return Some(body.clone());
        }
        let body = mem::replace(body, SessionMessage::Confirm);
        self.content = Content::evicted(is_last(&body));
        Some(body)
    }

    /// Returns true if this is the sender's last message in the session.
    pub(crate) fn is_last(&self) -> bool {
        match &self.content {
            Content::InMemory(body, _) => is_last(body),
            Content::Evicted { last, .. } => *last,
        }
    }

    /// Drops the message's payload from memory unless it has a reservation in the memory budget.
    pub(crate) fn evict_if_over_budget(&mut self) {
        if let Content::InMemory(_, None) = &self.content {
            self.evict();
        }
    }

    /// Drops the message's payload from memory, even if it has a reservation in the memory budget.
    pub(crate) fn evict(&mut self) {
        if let Content::InMemory(body, _) = &self.content
            && evictable_size(body) > 0
        {
            self.content = Content::evicted(is_last(body));
        }
    }

    /// Marks a message body that was dropped from memory as requested from the inbox. Returns true
    /// only for the first request, when the caller must start the fetch.
    pub(crate) fn request_fetch(&mut self) -> bool {
        match &mut self.content {
            Content::Evicted { fetch_requested, .. } => !mem::replace(fetch_requested, true),
            Content::InMemory(..) => false,
        }
    }

    /// Stores the message body that was fetched from the inbox. If `body` is `None`, the message
    /// stays evicted and can be requested again.
    pub(crate) fn complete_fetch(&mut self, body: Option<SessionMessage>, budget: &Quota) {
        if let Content::Evicted { last, .. } = self.content {
            self.content = match body {
                Some(body) => {
                    let permit = budget.try_acquire(&self.inbox.stream.peer, evictable_size(&body));
                    Content::InMemory(body, permit)
                }
                None => Content::evicted(last),
            };
        }
    }
}

/// Returns the size in bytes of a message that can be evicted from memory, or zero for a control
/// message.
pub(crate) fn evictable_size(body: &SessionMessage) -> usize {
    match body {
        SessionMessage::Initiate { .. } | SessionMessage::Data { .. } => body.size(),
        _ => 0,
    }
}

fn is_last(body: &SessionMessage) -> bool {
    match body {
        SessionMessage::Data { last, .. } => *last,
        SessionMessage::End | SessionMessage::Error { .. } | SessionMessage::Reject { .. } => true,
        SessionMessage::Lost | SessionMessage::Reset | SessionMessage::Draining => true,
        SessionMessage::Initiate { .. } | SessionMessage::Confirm => false,
    }
}

//! Messages that are waiting for a flow. A message body stays in memory while the budget allows,
//! and is otherwise only in the inbox.

use crate::budget::{MemoryBudget, Permit};
use crate::commit::InboxId;
use crate::message::{SessionMessage, truncate_reason};

/// A received message that its flow has not consumed yet.
pub(crate) struct PendingMessage {
    pub(crate) inbox: InboxId,
    pub(crate) sequence: u64,
    content: Content,
    /// True if the content was replaced by a locally generated error, for example because the
    /// sender exceeded a limit.
    local_error: bool,
    /// The permits for the pending-message budget and for the sender's storage quota. `None` if
    /// either is exhausted.
    permits: Option<(Permit, Permit)>,
}

enum Content {
    /// The body is in memory. A payload without a memory permit is evicted unless the flow consumes
    /// it immediately.
    InMemory(SessionMessage, Option<Permit>),
    /// The body is only in the inbox and must be loaded before the flow can consume it.
    Evicted { last: bool, fetch_requested: bool },
}

impl PendingMessage {
    /// Wraps a received message. `permits` are for the pending-message budget and for the sender's
    /// storage quota.
    pub(crate) fn new(
        inbox: InboxId,
        sequence: u64,
        body: SessionMessage,
        permits: Option<(Permit, Permit)>,
        budget: &MemoryBudget,
    ) -> Self {
        // Truncate text from the peer before keeping it.
        let body = match body {
            SessionMessage::Error { message } => SessionMessage::Error {
                message: truncate_reason(&message),
            },
            SessionMessage::Reject { reason: text } => SessionMessage::Reject {
                reason: truncate_reason(&text),
            },
            other => other,
        };
        let permit = budget.try_acquire(&inbox.peer, evictable_size(&body));
        Self {
            inbox,
            sequence,
            content: Content::InMemory(body, permit),
            local_error: false,
            permits,
        }
    }

    /// Replaces the message's content with a locally generated error.
    pub(crate) fn replace_with_error(&mut self, message: String) {
        self.content = Content::InMemory(SessionMessage::Error { message }, None);
        self.local_error = true;
    }

    /// Returns true if the content is a locally generated error of which the sender has not been
    /// notified.
    pub(crate) fn is_local_error(&self) -> bool {
        self.local_error
    }

    /// Returns true if the message reports that the sender's flow failed.
    pub(crate) fn is_error(&self) -> bool {
        matches!(self.body(), Some(SessionMessage::Error { .. }))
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
        match &mut self.content {
            Content::InMemory(body, _) if evictable_size(body) == 0 => Some(body.clone()),
            Content::InMemory(body, _) => {
                let last = is_last(body);
                let body = std::mem::replace(body, SessionMessage::Confirm);
                self.content = Content::Evicted {
                    last,
                    fetch_requested: false,
                };
                Some(body)
            }
            Content::Evicted { .. } => None,
        }
    }

    /// Returns true if this is the sender's last message in the session.
    pub(crate) fn is_last(&self) -> bool {
        match &self.content {
            Content::InMemory(body, _) => is_last(body),
            Content::Evicted { last, .. } => *last,
        }
    }

    /// Evicts the message's payload from memory unless it holds a memory permit.
    pub(crate) fn evict_if_over_budget(&mut self) {
        if let Content::InMemory(_, None) = &self.content {
            self.evict();
        }
    }

    /// Evicts the message's payload from memory, even if it holds a memory permit.
    pub(crate) fn evict(&mut self) {
        if let Content::InMemory(body, _) = &self.content
            && evictable_size(body) > 0
        {
            let last = is_last(body);
            self.content = Content::Evicted {
                last,
                fetch_requested: false,
            };
        }
    }

    /// Marks an evicted body as requested from the inbox. Returns true only for the first request,
    /// when the caller must start the fetch.
    pub(crate) fn request_fetch(&mut self) -> bool {
        match &mut self.content {
            Content::Evicted {
                fetch_requested, ..
            } => !std::mem::replace(fetch_requested, true),
            Content::InMemory(..) => false,
        }
    }

    /// Stores the body that was fetched from the inbox. If `body` is `None`, the message stays
    /// evicted and can be requested again.
    pub(crate) fn complete_fetch(&mut self, body: Option<SessionMessage>, budget: &MemoryBudget) {
        if let Content::Evicted { last, .. } = self.content {
            self.content = match body {
                Some(body) => {
                    let permit = budget.try_acquire(&self.inbox.peer, evictable_size(&body));
                    Content::InMemory(body, permit)
                }
                None => Content::Evicted {
                    last,
                    fetch_requested: false,
                },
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
        SessionMessage::Initiate { .. } | SessionMessage::Confirm => false,
    }
}

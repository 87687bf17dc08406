//! A message that waits for its flow: in memory while there is room, otherwise in the inbox only.

use crate::commit::InboxId;
use crate::message::{SessionMessage, reason};
use crate::room::{Place, Room};

/// A message that waits for the flow to take it.
pub(crate) struct Mail {
    pub(crate) inbox: InboxId,
    pub(crate) sequence: u64,
    content: Content,
    /// What it says is not what its sender said, but what is wrong with that.
    complaint: bool,
    /// Its places among all messages that wait, and among what its sender has in the store; none for a complaint of our own.
    seat: Option<(Place, Place)>,
}

enum Content {
    /// In memory. Without a place only until it comes to rest.
    Here(SessionMessage, Option<Place>),
    /// In the inbox only; it has to be read before a flow can take it.
    Away { last: bool, asked: bool },
}

impl Mail {
    /// A message that has arrived. `seat` are its places among those that wait, and among what its sender has in the store.
    pub(crate) fn new(
        inbox: InboxId,
        sequence: u64,
        body: SessionMessage,
        seat: Option<(Place, Place)>,
        room: &Room,
    ) -> Self {
        // A peer's words are cut before they are kept.
        let body = match body {
            SessionMessage::Error { message } => SessionMessage::Error {
                message: reason(&message),
            },
            SessionMessage::Reject { reason: why } => SessionMessage::Reject {
                reason: reason(&why),
            },
            other => other,
        };
        let place = room.take(&inbox.peer, size(&body));
        Self {
            inbox,
            sequence,
            content: Content::Here(body, place),
            complaint: false,
            seat,
        }
    }

    /// Puts an error in the place of what was said.
    pub(crate) fn complain(&mut self, message: String) {
        self.content = Content::Here(SessionMessage::Error { message }, None);
        self.complaint = true;
    }

    /// Whether its sender does not know what it says.
    pub(crate) fn is_complaint(&self) -> bool {
        self.complaint
    }

    /// Whether it says that a flow has ended with an error.
    pub(crate) fn is_error(&self) -> bool {
        matches!(self.body(), Some(SessionMessage::Error { .. }))
    }

    /// Whether it has a place among those that wait.
    pub(crate) fn has_seat(&self) -> bool {
        self.seat.is_some()
    }

    /// What it says, if that is in memory.
    pub(crate) fn body(&self) -> Option<&SessionMessage> {
        match &self.content {
            Content::Here(body, _) => Some(body),
            Content::Away { .. } => None,
        }
    }

    /// Takes out what it says. What is large does not stay: should the mail wait again, it is read again.
    pub(crate) fn take(&mut self) -> Option<SessionMessage> {
        match &mut self.content {
            Content::Here(body, _) if size(body) == 0 => Some(body.clone()),
            Content::Here(body, _) => {
                let last = is_last(body);
                let body = std::mem::replace(body, SessionMessage::Confirm);
                self.content = Content::Away { last, asked: false };
                Some(body)
            }
            Content::Away { .. } => None,
        }
    }

    /// Whether its sender has said nothing after it.
    pub(crate) fn is_last(&self) -> bool {
        match &self.content {
            Content::Here(body, _) => is_last(body),
            Content::Away { last, .. } => *last,
        }
    }

    /// It waits from now on: it leaves memory unless it has room there.
    pub(crate) fn rest(&mut self) {
        if let Content::Here(_, None) = &self.content {
            self.leave();
        }
    }

    /// It waits for long: it leaves memory.
    pub(crate) fn leave(&mut self) {
        if let Content::Here(body, _) = &self.content
            && size(body) > 0
        {
            let last = is_last(body);
            self.content = Content::Away { last, asked: false };
        }
    }

    /// Whether it has to be read from the inbox now; it says so once.
    pub(crate) fn ask(&mut self) -> bool {
        match &mut self.content {
            Content::Away { asked, .. } => !std::mem::replace(asked, true),
            Content::Here(..) => false,
        }
    }

    /// It was read, or could not be.
    pub(crate) fn answered(&mut self, body: Option<SessionMessage>, room: &Room) {
        if let Content::Away { last, .. } = self.content {
            self.content = match body {
                Some(body) => {
                    let place = room.take(&self.inbox.peer, size(&body));
                    Content::Here(body, place)
                }
                None => Content::Away { last, asked: false },
            };
        }
    }
}

/// Bytes of what can be large, and need not stay in memory.
pub(crate) fn size(body: &SessionMessage) -> usize {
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

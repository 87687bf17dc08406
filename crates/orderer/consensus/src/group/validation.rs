//! Validates incoming Raft messages.
//!
//! The `raft` crate trusts its input and panics on messages with inconsistent indexes or terms.
//! Every message is therefore validated before it reaches the crate.

use raft::eraftpb::{ConfState, Entry, Message, MessageType};

use self::MessageError::{Invalid, Unsupported};
use crate::RaftId;
use crate::membership::{self, EntryError};

/// The maximum size of an entry's data, in bytes. It is far above the largest block that a channel
/// allows, and below the size limit of a WAL record.
pub const MAX_ENTRY_BYTES: usize = 256 << 20;

/// The maximum number of members in a Raft group.
pub const MAX_MEMBERS: usize = 1024;

/// The exclusive upper limit for indexes and terms, which prevents arithmetic overflow.
pub(super) const MAX_INDEX_OR_TERM: u64 = 1 << 62;

/// The reason why a Raft message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// A received message breaks a rule of the Raft protocol. The string describes the violation.
    #[error("{0}")]
    Invalid(&'static str),
    /// The message uses a Raft feature, named by the string, that this crate does not implement.
    #[error("{0}")]
    Unsupported(&'static str),
    /// A log entry in a received Raft message cannot be interpreted.
    #[error(transparent)]
    Entry(#[from] EntryError),
}

/// Checks that a message addressed to member `own_id` is well formed.
pub(super) fn validate_message(own_id: RaftId, message: &Message) -> Result<(), MessageError> {
    if message.to != own_id.0 {
        return Err(Invalid("the message is addressed to another member"));
    }
    if message.from == 0 || message.from == own_id.0 {
        return Err(Invalid("the sender id is 0 or this member's own id"));
    }
    if message.term == 0 {
        return Err(Invalid("the message has no term"));
    }
    let numbers =
        [message.term, message.log_term, message.index, message.commit, message.reject_hint];
    if numbers.iter().any(|&number| number >= MAX_INDEX_OR_TERM) {
        return Err(Invalid("an index or term is out of range"));
    }
    let kind = message.get_msg_type();
    match kind {
        MessageType::MsgAppend => validate_append(message)?,
        MessageType::MsgSnapshot => validate_snapshot(message)?,
        MessageType::MsgAppendResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgTransferLeader
        | MessageType::MsgTimeoutNow
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => {}
        MessageType::MsgPropose => {
            return Err(Unsupported("forwarded proposals are not supported"));
        }
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            return Err(Unsupported("ReadIndex messages are not supported"));
        }
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum => {
            return Err(Invalid("this message type is for local use only"));
        }
    }
    if kind != MessageType::MsgAppend && !message.entries.is_empty() {
        return Err(Invalid("only append messages may contain entries"));
    }
    Ok(())
}

pub(super) fn validate_append(message: &Message) -> Result<(), MessageError> {
    // The `raft` crate treats the term of a missing entry as 0, so a log term of 0 would wrongly
    // match any index past the end of the log.
    if (message.index == 0) != (message.log_term == 0) {
        return Err(Invalid("only one of the previous index and the previous term is 0"));
    }
    if message.log_term > message.term {
        return Err(Invalid("the previous entry's term is higher than the message's term"));
    }
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in message.get_entries() {
        if entry.index != index + 1 {
            return Err(Invalid("the entry indexes are not consecutive"));
        }
        if entry.term == 0 || entry.term < term || entry.term > message.term {
            return Err(Invalid("the entry terms are out of order"));
        }
        validate_entry(entry)?;
        index = entry.index;
        term = entry.term;
    }
    Ok(())
}

fn validate_entry(entry: &Entry) -> Result<(), MessageError> {
    if entry.data.len() > MAX_ENTRY_BYTES {
        return Err(Invalid("an entry is too large"));
    }
    membership::in_entry(entry)?;
    Ok(())
}

pub(super) fn validate_snapshot(message: &Message) -> Result<(), MessageError> {
    let snapshot = message.get_snapshot();
    let metadata = snapshot.get_metadata();
    if metadata.index == 0 || metadata.index >= MAX_INDEX_OR_TERM {
        return Err(Invalid("the snapshot has an invalid index"));
    }
    if metadata.term == 0 || metadata.term > message.term {
        return Err(Invalid("the snapshot has an invalid term"));
    }
    if snapshot.data.len() > MAX_ENTRY_BYTES {
        return Err(Invalid("the snapshot is too large"));
    }
    validate_members(metadata.get_conf_state())
}

fn validate_members(state: &ConfState) -> Result<(), MessageError> {
    if !state.learners.is_empty()
        || !state.voters_outgoing.is_empty()
        || !state.learners_next.is_empty()
        || state.auto_leave
    {
        return Err(Unsupported("the snapshot has learners or a joint configuration"));
    }
    if state.voters.is_empty() || state.voters.len() > MAX_MEMBERS {
        return Err(Invalid("the snapshot's member list is empty or too long"));
    }
    let mut voters = state.voters.clone();
    voters.sort_unstable();
    if voters[0] == 0 || voters.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(Invalid("the snapshot has a duplicate or zero member id"));
    }
    Ok(())
}

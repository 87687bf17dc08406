//! Converts Raft messages between etcd's wire encoding and the types of the `raft` crate.
//!
//! The two libraries use the same field numbers, but not always with the same meaning, and the
//! `raft` crate's own parser must not see untrusted bytes. This codec is therefore hand-written.
//! Its output is byte-identical to etcd's, and [`decode_message`] rejects messages that no orderer
//! sends or that the `raft` crate would mishandle. Checks that need the state of the Raft group are
//! left to the `consensus` crate.

use bytes::Bytes;
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType, Snapshot,
    SnapshotMetadata,
};

use crate::wire::{self, FieldReader, Malformed, Value};

/// The largest accepted Raft term or index. Legitimate values never grow this large, and larger
/// ones could overflow in the `raft` crate.
const MAX_TERM_OR_INDEX: u64 = 1 << 62;

/// The reason why bytes from another orderer are rejected as a Raft message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftpbError {
    /// The bytes are truncated, or a field has the wrong wire type.
    #[error("malformed raftpb.{message}")]
    Malformed {
        /// The name of the malformed protobuf message type.
        message: &'static str,
    },
    /// The Raft message is well formed, but only a faulty or malicious orderer would send it.
    #[error("unacceptable raftpb.{message}: {reason}")]
    Unacceptable {
        /// The name of the rejected protobuf message type.
        message: &'static str,
        /// The reason why the message was rejected.
        reason: String,
    },
}

/// Decodes and validates a Raft message from another orderer. Entry and snapshot data share the
/// input buffer and are not copied.
///
/// # Errors
/// Returns an error if the message is malformed, or if no correct orderer would send it.
pub fn decode_message(encoded: &Bytes) -> Result<Message, RaftpbError> {
    let message = read_message(encoded)?;
    check_message(&message)?;
    Ok(message)
}

/// Checks only that bytes from another orderer are a well-formed Raft message, not that its content
/// is acceptable.
///
/// # Errors
/// Returns [`RaftpbError::Malformed`] if the bytes cannot be decoded.
pub fn check_well_formed(encoded: &Bytes) -> Result<(), RaftpbError> {
    match read_message(encoded) {
        Err(error @ RaftpbError::Malformed { .. }) => Err(error),
        Ok(_) | Err(RaftpbError::Unacceptable { .. }) => Ok(()),
    }
}

/// Encodes a Raft message exactly as etcd's library does.
///
/// Fields that etcd does not have (`commit_term`, `request_snapshot` and the priorities) are
/// omitted.
#[must_use]
pub fn encode_message(message: &Message) -> Vec<u8> {
    encode_message_chunks(message).concat()
}

/// Like [`encode_message`], but returns the encoding in chunks, so that entry data is not copied.
/// The first chunk starts with the message type.
#[must_use]
pub fn encode_message_chunks(message: &Message) -> Vec<Bytes> {
    let mut chunks = Vec::with_capacity(2 * message.entries.len() + 1);
    let snapshot = message.snapshot.as_ref().map(encode_snapshot);
    // Enough for about a dozen varints, most of them small.
    let mut out = Vec::with_capacity(96);
    wire::put_varint(&mut out, 1, message.msg_type as u64);
    wire::put_varint(&mut out, 2, message.to);
    wire::put_varint(&mut out, 3, message.from);
    wire::put_varint(&mut out, 4, message.term);
    wire::put_varint(&mut out, 5, message.log_term);
    wire::put_varint(&mut out, 6, message.index);
    for entry in message.entries.iter() {
        wire::put_header(&mut out, 7, entry_len(entry));
        put_entry_header(&mut out, entry);
        chunks.extend([std::mem::take(&mut out).into(), entry.data.clone()]);
    }
    wire::put_varint(&mut out, 8, message.commit);
    // The field is omitted if there is no snapshot, because older libraries interpret an empty
    // snapshot differently.
    if let Some(snapshot) = snapshot {
        wire::put_bytes(&mut out, 9, &snapshot);
    }
    wire::put_varint(&mut out, 10, u64::from(message.reject));
    wire::put_varint(&mut out, 11, message.reject_hint);
    put_optional(&mut out, 12, &message.context);
    // The `vote` field is unused, but etcd still writes it.
    wire::put_varint(&mut out, 13, 0);
    chunks.push(out.into());
    chunks
}

/// Returns whether an encoded Raft message is a heartbeat or a heartbeat response. Only the first
/// field is inspected, where etcd's library writes the type, so the result may be `false` for a
/// heartbeat from another encoder.
#[must_use]
pub fn is_heartbeat(encoded: &[u8]) -> bool {
    const TYPE: u8 = 1 << 3;
    let types = [MessageType::MsgHeartbeat, MessageType::MsgHeartbeatResponse];
    matches!(encoded, [TYPE, kind, ..] if types.iter().any(|known| *known as u8 == *kind))
}

fn read_message(encoded: &Bytes) -> Result<Message, RaftpbError> {
    let mut message = Message::default();
    read_fields("Message", encoded, |number, value| {
        match number {
            1 => message.msg_type = message_type(value.number()?)?,
            2 => message.to = value.number()?,
            3 => message.from = value.number()?,
            4 => message.term = value.number()?,
            5 => message.log_term = value.number()?,
            6 => message.index = value.number()?,
            7 => message.entries.push(decode_entry(&value.bytes()?)?),
            8 => message.commit = value.number()?,
            9 => {
                let snapshot = decode_snapshot(&value.bytes()?)?;
                // Older libraries put an empty snapshot into every message.
                if snapshot != empty_snapshot() {
                    message.set_snapshot(snapshot);
                }
            }
            10 => message.reject = value.number()? != 0,
            11 => message.reject_hint = value.number()?,
            12 => message.context = value.bytes()?,
            // Ignore the unused `vote` field and any fields that newer libraries add.
            _ => {}
        }
        Ok(())
    })?;
    Ok(message)
}

fn empty_snapshot() -> Snapshot {
    let mut metadata = SnapshotMetadata::default();
    metadata.set_conf_state(ConfState::default());
    let mut snapshot = Snapshot::default();
    snapshot.set_metadata(metadata);
    snapshot
}

fn message_type(number: u64) -> Result<MessageType, RaftpbError> {
    use MessageType::*;
    Ok(match number {
        0 => MsgHup,
        1 => MsgBeat,
        2 => MsgPropose,
        3 => MsgAppend,
        4 => MsgAppendResponse,
        5 => MsgRequestVote,
        6 => MsgRequestVoteResponse,
        7 => MsgSnapshot,
        8 => MsgHeartbeat,
        9 => MsgHeartbeatResponse,
        10 => MsgUnreachable,
        11 => MsgSnapStatus,
        12 => MsgCheckQuorum,
        13 => MsgTransferLeader,
        14 => MsgTimeoutNow,
        15 => MsgReadIndex,
        16 => MsgReadIndexResp,
        17 => MsgRequestPreVote,
        18 => MsgRequestPreVoteResponse,
        other => return reject("Message", format!("unknown type {other}")),
    })
}

/// Rejects Raft messages that only a faulty or malicious orderer would send. The `raft` crate
/// trusts its peers: it would treat a message with term 0 as a local message, and panic on a gap
/// between entries.
fn check_message(message: &Message) -> Result<(), RaftpbError> {
    use MessageType::*;
    let kind = message.msg_type;
    let reject = |reason: String| reject("Message", reason);
    match kind {
        MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum => {
            return reject(format!(
                "{kind:?} is a local message and must not be sent to another orderer"
            ));
        }
        // Followers forward envelopes, not Raft proposals, so that the leader validates everything
        // that enters the log.
        MsgPropose => {
            return reject("Raft proposals must not be forwarded between orderers".to_owned());
        }
        // Orderers do not use ReadIndex, and the `raft` crate assumes that such a request contains
        // an entry.
        MsgReadIndex | MsgReadIndexResp => {
            return reject("ReadIndex messages are not used between orderers".to_owned());
        }
        MsgTransferLeader => {}
        _ if message.term == 0 => return reject(format!("{kind:?} without a term")),
        _ => {}
    }
    if message.from == 0 {
        return reject(format!("{kind:?} without a sender"));
    }
    let numbers =
        [message.term, message.log_term, message.index, message.commit, message.reject_hint];
    let too_large = |number: &u64| *number > MAX_TERM_OR_INDEX;
    if let Some(number) = numbers.into_iter().find(too_large) {
        return reject(format!("{kind:?} with the out-of-range term or index number {number}"));
    }
    if kind == MsgAppend {
        check_entries(message)?;
    } else if !message.entries.is_empty() {
        return reject(format!("{kind:?} with entries"));
    }
    match message.snapshot.as_ref() {
        Some(snapshot) if kind == MsgSnapshot => check_snapshot(snapshot, message.term),
        Some(_) => reject(format!("{kind:?} with a snapshot")),
        None if kind == MsgSnapshot => reject("MsgSnapshot without a snapshot".to_owned()),
        None => Ok(()),
    }
}

/// Checks that the log entries in a Raft message have consecutive indexes, and that their terms
/// never decrease or exceed the message's term.
fn check_entries(message: &Message) -> Result<(), RaftpbError> {
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in message.entries.iter() {
        index += 1;
        if entry.index != index {
            let reason = format!("found entry {} but expected entry {index}", entry.index);
            return reject("Message", reason);
        }
        if entry.term < term || entry.term > message.term {
            let reason =
                format!("entry {index} has the invalid term {} after term {term}", entry.term);
            return reject("Message", reason);
        }
        term = entry.term;
        match entry.entry_type {
            EntryType::EntryNormal => {}
            // Validated on arrival, because every orderer must apply the change once it is in the
            // log.
            EntryType::EntryConfChange => _ = decode_conf_change(&entry.data)?,
            EntryType::EntryConfChangeV2 => {
                return reject("Entry", "joint membership changes are not supported");
            }
        }
    }
    Ok(())
}

fn check_snapshot(snapshot: &Snapshot, message_term: u64) -> Result<(), RaftpbError> {
    let metadata = snapshot.get_metadata();
    let reject = |reason: &str| reject("Snapshot", reason);
    if metadata.index == 0 || metadata.index > MAX_TERM_OR_INDEX {
        return reject("the snapshot index is out of range");
    }
    if metadata.term == 0 || metadata.term > message_term {
        return reject("the snapshot term is zero or ahead of the message term");
    }
    let members = metadata.get_conf_state();
    if members.learners.len() + members.voters_outgoing.len() + members.learners_next.len() > 0
        || members.auto_leave
    {
        return reject("learners and joint memberships are not supported");
    }
    let mut voters = members.voters.clone();
    voters.sort_unstable();
    voters.dedup();
    if voters.is_empty() || voters.len() < members.voters.len() || voters[0] == 0 {
        return reject("invalid voter set: it is empty, has duplicates or contains ID 0");
    }
    Ok(())
}

/// Encodes a log entry as etcd does in its WAL.
#[must_use]
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut out = Vec::with_capacity(entry_len(entry));
    put_entry_header(&mut out, entry);
    out.extend_from_slice(&entry.data);
    out
}

/// Decodes a log entry without validating its term, index or data.
///
/// # Errors
/// Returns an error if the entry is malformed or has an unknown type.
pub fn decode_entry(encoded: &Bytes) -> Result<Entry, RaftpbError> {
    let mut entry = Entry::default();
    read_fields("Entry", encoded, |number, value| {
        match number {
            1 => {
                entry.entry_type = match value.number()? {
                    0 => EntryType::EntryNormal,
                    1 => EntryType::EntryConfChange,
                    2 => EntryType::EntryConfChangeV2,
                    other => return reject("Entry", format!("unknown type {other}")),
                }
            }
            2 => entry.term = value.number()?,
            3 => entry.index = value.number()?,
            4 => entry.data = value.bytes()?,
            _ => {}
        }
        Ok(())
    })?;
    Ok(entry)
}

/// Encodes the part of a Raft log entry that precedes its data bytes.
fn put_entry_header(out: &mut Vec<u8>, entry: &Entry) {
    wire::put_varint(out, 1, entry.entry_type as u64);
    wire::put_varint(out, 2, entry.term);
    wire::put_varint(out, 3, entry.index);
    if !entry.data.is_empty() {
        wire::put_header(out, 4, entry.data.len());
    }
}

fn entry_len(entry: &Entry) -> usize {
    let data = match entry.data.len() {
        0 => 0,
        length => wire::bytes_field_len(length),
    };
    wire::varint_field_len(entry.entry_type as u64)
        + wire::varint_field_len(entry.term)
        + wire::varint_field_len(entry.index)
        + data
}

/// Decodes a snapshot without validating it.
///
/// # Errors
/// Returns an error if the snapshot is malformed.
pub fn decode_snapshot(encoded: &Bytes) -> Result<Snapshot, RaftpbError> {
    let mut snapshot = Snapshot::default();
    read_fields("Snapshot", encoded, |number, value| {
        match number {
            1 => snapshot.data = value.bytes()?,
            2 => {
                let metadata = snapshot.mut_metadata();
                read_fields("SnapshotMetadata", &value.bytes()?, |number, value| {
                    match number {
                        1 => metadata.set_conf_state(decode_conf_state(&value.bytes()?)?),
                        2 => metadata.index = value.number()?,
                        3 => metadata.term = value.number()?,
                        _ => {}
                    }
                    Ok(())
                })?;
            }
            _ => {}
        }
        Ok(())
    })?;
    Ok(snapshot)
}

/// Encodes a snapshot as etcd does in messages and snapshot files.
#[must_use]
pub fn encode_snapshot(snapshot: &Snapshot) -> Vec<u8> {
    let metadata = snapshot.get_metadata();
    let mut encoded_metadata = Vec::new();
    let members = encode_conf_state(metadata.get_conf_state());
    wire::put_bytes(&mut encoded_metadata, 1, &members);
    wire::put_varint(&mut encoded_metadata, 2, metadata.index);
    wire::put_varint(&mut encoded_metadata, 3, metadata.term);
    let mut out = Vec::with_capacity(snapshot.data.len() + encoded_metadata.len() + 16);
    put_optional(&mut out, 1, &snapshot.data);
    wire::put_bytes(&mut out, 2, &encoded_metadata);
    out
}

/// Decodes a `ConfState`, the membership of a Raft group.
fn decode_conf_state(encoded: &Bytes) -> Result<ConfState, RaftpbError> {
    let mut state = ConfState::default();
    read_fields("ConfState", encoded, |number, value| {
        match number {
            // etcd never uses protobuf's packed encoding for these repeated fields.
            1 => state.voters.push(value.number()?),
            2 => state.learners.push(value.number()?),
            3 => state.voters_outgoing.push(value.number()?),
            4 => state.learners_next.push(value.number()?),
            5 => state.auto_leave = value.number()? != 0,
            _ => {}
        }
        Ok(())
    })?;
    Ok(state)
}

/// Encodes the membership of a Raft group as etcd does.
#[must_use]
pub fn encode_conf_state(state: &ConfState) -> Vec<u8> {
    let mut out = Vec::new();
    let sets = [
        (1, &state.voters),
        (2, &state.learners),
        (3, &state.voters_outgoing),
        (4, &state.learners_next),
    ];
    for (number, members) in sets {
        for member in members {
            wire::put_varint(&mut out, number, *member);
        }
    }
    wire::put_varint(&mut out, 5, u64::from(state.auto_leave));
    out
}

/// Decodes a Raft membership change. Only adding and removing a voter are accepted, because Fabric
/// uses no other type, and the other type numbers differ between etcd and the `raft` crate.
fn decode_conf_change(encoded: &Bytes) -> Result<ConfChange, RaftpbError> {
    let mut change = ConfChange::default();
    read_fields("ConfChange", encoded, |number, value| {
        match number {
            1 => change.id = value.number()?,
            2 => {
                change.change_type = match value.number()? {
                    0 => ConfChangeType::AddNode,
                    1 => ConfChangeType::RemoveNode,
                    other => return reject("ConfChange", format!("type {other} is not supported")),
                }
            }
            3 => change.node_id = value.number()?,
            4 => change.context = value.bytes()?,
            _ => {}
        }
        Ok(())
    })?;
    if change.node_id == 0 {
        return reject("ConfChange", "missing node ID");
    }
    Ok(change)
}

/// Appends a bytes field unless it is empty. Go omits nil byte slices, and the difference between
/// nil and empty does not matter here.
fn put_optional(out: &mut Vec<u8>, number: u32, value: &[u8]) {
    if !value.is_empty() {
        wire::put_bytes(out, number, value);
    }
}

fn reject<T>(message: &'static str, reason: impl Into<String>) -> Result<T, RaftpbError> {
    let reason = reason.into();
    Err(RaftpbError::Unacceptable { message, reason })
}

/// The value of a protobuf field being decoded. Its accessors fail if the value has an unexpected
/// wire type.
struct FieldValue<'a> {
    message_name: &'static str,
    message: &'a Bytes,
    value: Value,
}

impl FieldValue<'_> {
    fn number(&self) -> Result<u64, RaftpbError> {
        match self.value {
            Value::Varint(value) => Ok(value),
            _ => Err(malformed(self.message_name)),
        }
    }

    fn bytes(&self) -> Result<Bytes, RaftpbError> {
        match &self.value {
            Value::Bytes(range) => Ok(self.message.slice(range.clone())),
            _ => Err(malformed(self.message_name)),
        }
    }
}

fn read_fields(
    message_name: &'static str,
    message: &Bytes,
    mut field: impl FnMut(u32, FieldValue<'_>) -> Result<(), RaftpbError>,
) -> Result<(), RaftpbError> {
    let mut fields = FieldReader::new(message);
    while let Some(next) = fields.next().map_err(|Malformed| malformed(message_name))? {
        let value = FieldValue { message_name, message, value: next.value };
        field(next.number, value)?;
    }
    Ok(())
}

fn malformed(message: &'static str) -> RaftpbError {
    RaftpbError::Malformed { message }
}

#[cfg(test)]
mod tests;

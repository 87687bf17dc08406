//! Encodes and decodes membership changes in log entries.
//!
//! The format is etcd's `raftpb.ConfChange`, because members that run other implementations read
//! and write the same entries. It is decoded by hand, because the `raft` crate's protobuf runtime
//! must never parse untrusted bytes.

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};

use self::EntryError::Malformed;
use crate::RaftId;

/// The addition or removal of a single group member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds the Raft member with this id. Has no effect if it is already a member.
    Add(RaftId),
    /// Removes the Raft member with this id. Has no effect if it is not a member.
    Remove(RaftId),
}

/// The reason why a log entry cannot be interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The entry changes several members at once (joint consensus), which is not supported.
    #[error("joint consensus changes (ConfChangeV2) are not supported")]
    JointConsensus,
    /// The membership change ends in the middle of a field.
    #[error("the Raft entry with the membership change is truncated")]
    Truncated,
    /// The membership change has an invalid field. The string describes the defect.
    #[error("{0}")]
    Malformed(&'static str),
}

/// The maximum size, in bytes, of the opaque context attached to a membership change.
pub const MAX_MEMBERSHIP_CONTEXT_BYTES: usize = 1 << 20;

const FIELD_ID: u64 = 1;
const FIELD_TYPE: u64 = 2;
const FIELD_NODE_ID: u64 = 3;
const FIELD_CONTEXT: u64 = 4;

const WIRE_VARINT: u64 = 0;
const WIRE_FIXED_64: u64 = 1;
const WIRE_LENGTH_DELIMITED: u64 = 2;
const WIRE_FIXED_32: u64 = 5;

const ADD_NODE: u64 = 0;
const REMOVE_NODE: u64 = 1;

/// Encodes a membership change as etcd does: numeric fields are always written, and the context
/// only if it is not empty.
fn encode(change: MembershipChange, context: &[u8]) -> Bytes {
    let (kind, member) = match change {
        MembershipChange::Add(member) => (ADD_NODE, member),
        MembershipChange::Remove(member) => (REMOVE_NODE, member),
    };
    let mut out = Vec::with_capacity(16 + context.len());
    for (field, value) in [(FIELD_ID, 0), (FIELD_TYPE, kind), (FIELD_NODE_ID, member.0)] {
        encode_varint(field << 3 | WIRE_VARINT, &mut out);
        encode_varint(value, &mut out);
    }
    if !context.is_empty() {
        encode_varint(FIELD_CONTEXT << 3 | WIRE_LENGTH_DELIMITED, &mut out);
        encode_varint(context.len() as u64, &mut out);
        out.extend_from_slice(context);
    }
    out.into()
}

/// Returns a log entry that holds the membership change and has no index or term yet.
pub(crate) fn to_entry(change: MembershipChange, context: &[u8]) -> Entry {
    Entry {
        entry_type: EntryType::EntryConfChange,
        data: encode(change, context),
        ..Default::default()
    }
}

/// Decodes the membership change in a log entry, with its context. Returns `None` for a normal
/// entry.
pub(crate) fn in_entry(entry: &Entry) -> Result<Option<(MembershipChange, Bytes)>, EntryError> {
    match entry.get_entry_type() {
        EntryType::EntryNormal => Ok(None),
        EntryType::EntryConfChange => decode(&entry.data).map(Some),
        EntryType::EntryConfChangeV2 => Err(EntryError::JointConsensus),
    }
}

/// Decodes the membership change in a Raft log entry. Returns `None` for a normal entry.
pub(crate) fn change_in(entry: &Entry) -> Result<Option<MembershipChange>, EntryError> {
    Ok(in_entry(entry)?.map(|(change, _)| change))
}

fn decode(bytes: &Bytes) -> Result<(MembershipChange, Bytes), EntryError> {
    let mut rest = &bytes[..];
    let mut kind = ADD_NODE;
    let mut member = 0;
    let mut context = Bytes::new();
    while !rest.is_empty() {
        let key = take_varint(&mut rest)?;
        match (key >> 3, key & 7) {
            (FIELD_TYPE, WIRE_VARINT) => kind = take_varint(&mut rest)?,
            (FIELD_NODE_ID, WIRE_VARINT) => member = take_varint(&mut rest)?,
            (FIELD_CONTEXT, WIRE_LENGTH_DELIMITED) => {
                context = bytes.slice_ref(take_bytes(&mut rest)?)
            }
            (0, _) => {
                return Err(Malformed("the membership change has a field with number 0"));
            }
            (_, WIRE_VARINT) => drop(take_varint(&mut rest)?),
            (_, WIRE_LENGTH_DELIMITED) => drop(take_bytes(&mut rest)?),
            (_, WIRE_FIXED_64) => rest = rest.get(8..).ok_or(EntryError::Truncated)?,
            (_, WIRE_FIXED_32) => rest = rest.get(4..).ok_or(EntryError::Truncated)?,
            _ => {
                return Err(Malformed("the membership change has an unknown wire type"));
            }
        }
    }
    if context.len() > MAX_MEMBERSHIP_CONTEXT_BYTES {
        return Err(Malformed("the membership change's context is too long"));
    }
    if member == 0 {
        return Err(Malformed("the membership change has no member id"));
    }
    match kind {
        ADD_NODE => Ok((MembershipChange::Add(RaftId(member)), context)),
        REMOVE_NODE => Ok((MembershipChange::Remove(RaftId(member)), context)),
        _ => Err(Malformed("the membership change neither adds nor removes a member")),
    }
}

pub(crate) fn to_raft(change: MembershipChange) -> ConfChangeV2 {
    let (change_type, member) = match change {
        MembershipChange::Add(member) => (ConfChangeType::AddNode, member),
        MembershipChange::Remove(member) => (ConfChangeType::RemoveNode, member),
    };
    let single = ConfChangeSingle { change_type, node_id: member.0, ..Default::default() };
    let mut changes = ConfChangeV2::default();
    changes.set_changes(vec![single].into());
    changes
}

/// Applies a membership change to a sorted list of member ids.
pub(crate) fn apply(members: &mut Vec<RaftId>, change: MembershipChange) {
    let (MembershipChange::Add(member) | MembershipChange::Remove(member)) = change;
    match (change, members.binary_search(&member)) {
        (MembershipChange::Add(_), Err(position)) => members.insert(position, member),
        (MembershipChange::Remove(_), Ok(position)) => drop(members.remove(position)),
        _ => {}
    }
}

fn take_varint(rest: &mut &[u8]) -> Result<u64, EntryError> {
    decode_varint(rest)
        .map_err(|_| Malformed("the membership change has a truncated or overlong varint"))
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], EntryError> {
    let length = usize::try_from(take_varint(rest)?)
        .map_err(|_| Malformed("a field length is too large"))?;
    let (bytes, tail) = rest.split_at_checked(length).ok_or(EntryError::Truncated)?;
    *rest = tail;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoding_matches_etcd() {
        assert_eq!(&encode(MembershipChange::Add(RaftId(3)), b"")[..], [0x08, 0, 0x10, 0, 0x18, 3]);
        assert_eq!(
            &encode(MembershipChange::Remove(RaftId(300)), b"x")[..],
            [0x08, 0, 0x10, 1, 0x18, 0xac, 2, 0x22, 1, b'x']
        );
    }

    #[test]
    fn only_add_and_remove_are_decoded() {
        let decoded = |bytes: &[u8]| decode(&Bytes::copy_from_slice(bytes));
        assert_eq!(decoded(&[0x18, 7]), Ok((MembershipChange::Add(RaftId(7)), Bytes::new())));
        assert!(decoded(&[0x10, 2, 0x18, 7]).is_err());
        assert!(decoded(&[0x10, 0]).is_err());
        assert!(decoded(&[0x18]).is_err());
        assert!(
            decoded(&[0x22, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01]).is_err()
        );
    }

    proptest! {
        #[test]
        fn what_was_encoded_is_decoded(member in 1_u64.., add: bool, context: Vec<u8>) {
            let member = RaftId(member);
            let change =
                if add { MembershipChange::Add(member) } else { MembershipChange::Remove(member) };
            prop_assert_eq!(decode(&encode(change, &context)), Ok((change, Bytes::from(context))));
        }

        #[test]
        fn nonsense_is_refused_or_understood(bytes: Vec<u8>) {
            let _ = decode(&Bytes::from(bytes));
        }
    }
}

//! The on-disk format of the WAL.
//!
//! A segment is a sequence of records. A record consists of a CRC-32C, the body length and the
//! body. The body holds a kind, flags, a group id and a kind-specific payload. All numbers are
//! little-endian. The checksum also covers the segment number and offset, so a record is valid only
//! at the location where it was written.
//!
//! Start and batch records carry the segment's random salt in place of a group id. After a damaged
//! record, recovery searches for a batch record at every offset, including inside entries. The salt
//! keeps clients from forging one.
//!
//! The kinds of record are:
//!
//! * Start: the first record of every segment, with the magic number, the version and the length of
//!   the previous segment.
//! * Batch: all earlier data was durable when this record was written.
//! * Recovery state, install, entry, hard state and compact: the parts of a
//!   [`WalWrite`](super::WalWrite).
//! * Copy: an entry relocated so that an old segment can be deleted. It replaces only the older
//!   copy of that entry.
//! * Remove: the group has been removed.
//!
//! The last record of a write carries a flag, and a write without that record is discarded. Any
//! change to this format requires a new version number. Only the current version can be read.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState};

use super::WalDefect::{Damaged, Malformed};
use super::{CatchUpTarget, Compaction, RecoveryState, Snapshot, WalDefect};
use crate::{GroupId, LogIndex, RaftId, Term};

/// The length of a WAL record's header, which holds the checksum and the body length.
pub(super) const HEADER_LENGTH: usize = 8;
/// The length of the prefix of every WAL record's body, which holds the kind, flags and group id.
const PREFIX_LENGTH: usize = 18;
pub(super) const BATCH_RECORD_LENGTH: usize = HEADER_LENGTH + PREFIX_LENGTH;
/// The length of the first record of a WAL segment, which holds the magic number, the format
/// version and the previous segment's length.
pub(super) const START_LENGTH: usize = HEADER_LENGTH + PREFIX_LENGTH + MAGIC.len() + 4 + 8;
/// The maximum length of a WAL record's body. It leaves headroom above
/// [`MAX_ENTRY_BYTES`](crate::MAX_ENTRY_BYTES), the limit for entries and snapshots.
pub(super) const MAX_BODY_LENGTH: u64 = (300 << 20) as u64;

/// The largest Raft index or term that is accepted when decoding the WAL. Real values never get
/// this large, and larger ones could overflow.
const MAX_NUMBER: u64 = 1 << 62;

pub(crate) const MAGIC: &[u8; 8] = b"quorate\n";
pub(super) const VERSION: u32 = 1;
const FLAG_LAST: u8 = 1;

const KIND_START: u8 = 1;
const KIND_BATCH: u8 = 2;
const KIND_RECOVERY_STATE: u8 = 3;
const KIND_INSTALL: u8 = 4;
const KIND_ENTRY: u8 = 5;
const KIND_HARD_STATE: u8 = 6;
const KIND_COMPACT: u8 = 7;
const KIND_COPY: u8 = 8;
const KIND_REMOVE: u8 = 9;

/// The kind and payload of a WAL record.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Record {
    Start { previous_length: u64 },
    Batch,
    RecoveryState(RecoveryState),
    Install(Snapshot),
    Entry(Entry),
    HardState(HardState),
    Compact(Compaction),
    Copy(Entry),
    Remove,
}

/// A WAL record with its Raft group id and the flag that marks the last record of an atomic write.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FramedRecord {
    pub(super) group: GroupId,
    pub(super) last: bool,
    pub(super) record: Record,
}

/// Random bytes in a WAL segment's first record and in its batch markers, which keep clients from
/// forging such records inside an entry.
pub(super) type Salt = [u8; 16];

/// Reads the salt (random marker bytes) and the format version from the start of a WAL segment.
/// Returns `None` if the magic number is missing.
///
/// Does not verify the checksum, because another version may compute it differently.
pub(super) fn peek_start(bytes: &[u8]) -> Option<(Salt, u32)> {
    let (prefix, rest) = bytes.split_at_checked(HEADER_LENGTH + PREFIX_LENGTH)?;
    let version = rest.strip_prefix(MAGIC)?.first_chunk()?;
    Some((*prefix.last_chunk()?, u32::from_le_bytes(*version)))
}

/// Encodes a record, appends it to `out`, and returns its length. `offset` is the position of
/// `out[0]` in the segment.
pub(super) fn put(
    out: &mut Vec<u8>,
    segment: u64,
    offset: u64,
    group: GroupId,
    last: bool,
    record: &Record,
) -> u64 {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_LENGTH]);
    out.push(kind(record));
    out.push(if last { FLAG_LAST } else { 0 });
    out.extend_from_slice(&group.0);
    match record {
        Record::Start { previous_length } => {
            out.extend_from_slice(MAGIC);
            out.extend_from_slice(&VERSION.to_le_bytes());
            put_u64(out, *previous_length);
        }
        Record::Batch | Record::Remove => {}
        Record::RecoveryState(recovery_state) => {
            out.push(match recovery_state {
                RecoveryState::Normal => 0,
                RecoveryState::Joining(_) => 1,
                RecoveryState::Recovering(_) => 2,
                RecoveryState::Bootstrapping => 3,
                RecoveryState::AwaitingFounders(_) => 4,
            });
            if let RecoveryState::AwaitingFounders(absent) = recovery_state {
                put_u64(out, *absent);
            }
            if let Some(target) = recovery_state.catch_up_target() {
                put_u64(out, target.term);
                put_u64(out, target.index);
            }
        }
        Record::Install(snapshot) => put_snapshot(out, snapshot),
        Record::Entry(entry) | Record::Copy(entry) => {
            put_u64(out, entry.index);
            put_u64(out, entry.term);
            out.push(match entry.get_entry_type() {
                EntryType::EntryNormal => 0,
                EntryType::EntryConfChange => 1,
                EntryType::EntryConfChangeV2 => 2,
            });
            out.extend_from_slice(&entry.data);
        }
        Record::HardState(state) => {
            put_u64(out, state.term);
            put_u64(out, state.vote);
            put_u64(out, state.commit);
        }
        Record::Compact(compaction) => {
            put_u64(out, compaction.keep_from);
            put_u64(out, compaction.prev_term);
            put_snapshot(out, &compaction.snapshot);
        }
    }
    let length = (out.len() - start - HEADER_LENGTH) as u32;
    let body = &out[start + HEADER_LENGTH..];
    let crc = checksum(segment, offset + start as u64, length, body);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    out[start + 4..start + HEADER_LENGTH].copy_from_slice(&length.to_le_bytes());
    (out.len() - start) as u64
}

pub(super) fn put_batch(out: &mut Vec<u8>, segment: u64, offset: u64, salt: Salt) {
    put(out, segment, offset, GroupId(salt), true, &Record::Batch);
}

pub(super) fn put_start(out: &mut Vec<u8>, segment: u64, previous_length: u64, salt: Salt) {
    let record = Record::Start { previous_length };
    put(out, segment, 0, GroupId(salt), true, &record);
}

/// Encodes a snapshot file: [`MAGIC`] followed by one WAL record that holds the snapshot. The
/// checksum uses the snapshot's index in place of a segment number.
pub(crate) fn encode_snapshot_file(snapshot: &Snapshot) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    let index = snapshot.index.0;
    let record = Record::Install(snapshot.clone());
    put(&mut out, index, 0, GroupId([0; 16]), true, &record);
    out
}

/// Decodes a snapshot file for the given index.
pub(crate) fn decode_snapshot_file(bytes: &[u8], index: u64) -> Result<Snapshot, WalDefect> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(Malformed("the magic number is missing"))?;
    let (header, body) =
        rest.split_first_chunk::<HEADER_LENGTH>().ok_or(Damaged("the file is truncated"))?;
    if body_length(*header) != body.len() as u64 {
        return Err(Damaged("the file is truncated"));
    }
    if !is_checksum_valid(index, MAGIC.len() as u64, *header, body) {
        return Err(Damaged("the checksum does not match"));
    }
    match decode(body)?.record {
        Record::Install(snapshot) if snapshot.index == LogIndex(index) => Ok(snapshot),
        _ => Err(Malformed("the file does not contain the expected snapshot")),
    }
}

fn kind(record: &Record) -> u8 {
    match record {
        Record::Start { .. } => KIND_START,
        Record::Batch => KIND_BATCH,
        Record::RecoveryState(_) => KIND_RECOVERY_STATE,
        Record::Install(_) => KIND_INSTALL,
        Record::Entry(_) => KIND_ENTRY,
        Record::HardState(_) => KIND_HARD_STATE,
        Record::Compact(_) => KIND_COMPACT,
        Record::Copy(_) => KIND_COPY,
        Record::Remove => KIND_REMOVE,
    }
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

fn put_snapshot(out: &mut Vec<u8>, snapshot: &Snapshot) {
    put_u64(out, snapshot.index.0);
    put_u64(out, snapshot.term.0);
    put_u64(out, snapshot.members.len() as u64);
    for member in &snapshot.members {
        put_u64(out, member.0);
    }
    out.extend_from_slice(&snapshot.data);
}

/// Computes the checksum of a record's location, length and body.
fn checksum(segment: u64, offset: u64, length: u32, body: &[u8]) -> u32 {
    let mut location = [0; 20];
    location[..8].copy_from_slice(&segment.to_le_bytes());
    location[8..16].copy_from_slice(&offset.to_le_bytes());
    location[16..].copy_from_slice(&length.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&location), body)
}

pub(super) fn body_length(header: [u8; HEADER_LENGTH]) -> u64 {
    u32::from_le_bytes([header[4], header[5], header[6], header[7]]).into()
}

/// Returns whether the checksum in `header` matches `body` at the given segment and offset.
pub(super) fn is_checksum_valid(
    segment: u64,
    offset: u64,
    header: [u8; HEADER_LENGTH],
    body: &[u8],
) -> bool {
    let crc = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    crc == checksum(segment, offset, body.len() as u32, body)
}

/// Returns whether `bytes` is a valid WAL batch marker, which shows that all earlier data was
/// durable, for this salt, segment and offset.
pub(super) fn is_batch(
    segment: u64,
    offset: u64,
    salt: Salt,
    bytes: &[u8; BATCH_RECORD_LENGTH],
) -> bool {
    let Some((&header, body)) = bytes.split_first_chunk::<HEADER_LENGTH>() else {
        return false;
    };
    body[0] == KIND_BATCH
        && body_length(header) == PREFIX_LENGTH as u64
        && body.ends_with(&salt)
        && is_checksum_valid(segment, offset, header, body)
}

/// Decodes a record body whose checksum has been verified.
pub(super) fn decode(body: &[u8]) -> Result<FramedRecord, WalDefect> {
    let mut rest = body;
    let kind = take_u8(&mut rest)?;
    let flags = take_u8(&mut rest)?;
    let group = GroupId(take(&mut rest)?);
    if flags & !FLAG_LAST != 0 {
        return Err(Malformed("unknown record flags"));
    }
    let record = match kind {
        KIND_START => {
            if take::<8>(&mut rest)? != *MAGIC {
                return Err(Malformed("wrong magic number"));
            }
            if u32::from_le_bytes(take(&mut rest)?) != VERSION {
                return Err(Malformed("unsupported format version"));
            }
            Record::Start { previous_length: take_u64(&mut rest)? }
        }
        KIND_BATCH => Record::Batch,
        KIND_RECOVERY_STATE => Record::RecoveryState(match take_u8(&mut rest)? {
            0 => RecoveryState::Normal,
            1 => RecoveryState::Joining(take_catch_up_target(&mut rest)?),
            2 => RecoveryState::Recovering(take_catch_up_target(&mut rest)?),
            3 => RecoveryState::Bootstrapping,
            4 => RecoveryState::AwaitingFounders(take_u64(&mut rest)?),
            _ => return Err(Malformed("unknown recovery state")),
        }),
        KIND_INSTALL => Record::Install(take_snapshot(&mut rest)?),
        KIND_ENTRY => Record::Entry(take_entry(&mut rest)?),
        KIND_COPY => Record::Copy(take_entry(&mut rest)?),
        KIND_HARD_STATE => Record::HardState(HardState {
            term: take_number(&mut rest)?,
            vote: take_u64(&mut rest)?,
            commit: take_number(&mut rest)?,
            ..Default::default()
        }),
        KIND_COMPACT => Record::Compact(Compaction {
            keep_from: take_number(&mut rest)?,
            prev_term: take_number(&mut rest)?,
            snapshot: take_snapshot(&mut rest)?,
        }),
        KIND_REMOVE => Record::Remove,
        _ => return Err(Malformed("unknown record kind")),
    };
    if !rest.is_empty() {
        return Err(Malformed("the record has trailing bytes"));
    }
    Ok(FramedRecord { group, last: flags & FLAG_LAST != 0, record })
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], WalDefect> {
    let (bytes, tail) =
        rest.split_first_chunk::<N>().ok_or(Malformed("the record is too short for its kind"))?;
    *rest = tail;
    Ok(*bytes)
}

fn take_u8(rest: &mut &[u8]) -> Result<u8, WalDefect> {
    Ok(take::<1>(rest)?[0])
}

fn take_u64(rest: &mut &[u8]) -> Result<u64, WalDefect> {
    Ok(u64::from_le_bytes(take(rest)?))
}

/// Reads an index or term and checks that it does not exceed [`MAX_NUMBER`].
fn take_number(rest: &mut &[u8]) -> Result<u64, WalDefect> {
    match take_u64(rest)? {
        number @ ..=MAX_NUMBER => Ok(number),
        _ => Err(Malformed("an index or term is out of range")),
    }
}

fn take_catch_up_target(rest: &mut &[u8]) -> Result<CatchUpTarget, WalDefect> {
    let term = take_number(rest)?;
    let index = take_number(rest)?;
    Ok(CatchUpTarget { term, index })
}

fn take_entry(rest: &mut &[u8]) -> Result<Entry, WalDefect> {
    let mut entry =
        Entry { index: take_number(rest)?, term: take_number(rest)?, ..Default::default() };
    if entry.index == 0 {
        return Err(Malformed("an entry has index 0"));
    }
    entry.set_entry_type(match take_u8(rest)? {
        0 => EntryType::EntryNormal,
        1 => EntryType::EntryConfChange,
        2 => EntryType::EntryConfChangeV2,
        _ => return Err(Malformed("unknown entry type")),
    });
    entry.data = Bytes::copy_from_slice(std::mem::take(rest));
    Ok(entry)
}

fn take_snapshot(rest: &mut &[u8]) -> Result<Snapshot, WalDefect> {
    let index = take_number(rest)?;
    let term = take_number(rest)?;
    let count = take_u64(rest)?;
    if count > (rest.len() / 8) as u64 {
        return Err(Malformed("the snapshot's member count exceeds the record length"));
    }
    let members = (0..count).map(|_| take_u64(rest).map(RaftId)).collect::<Result<_, _>>()?;
    Ok(Snapshot {
        index: LogIndex(index),
        term: Term(term),
        members,
        data: Bytes::copy_from_slice(std::mem::take(rest)),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use proptest::prelude::*;

    use super::*;

    fn snapshots() -> impl Strategy<Value = Snapshot> {
        (
            0..=MAX_NUMBER,
            0..=MAX_NUMBER,
            prop::collection::vec(any::<u64>().prop_map(RaftId), 0..100),
            any::<Vec<u8>>(),
        )
            .prop_map(|(index, term, members, data)| Snapshot {
                index: LogIndex(index),
                term: Term(term),
                members,
                data: data.into(),
            })
    }

    fn entries() -> impl Strategy<Value = Entry> {
        (1..=MAX_NUMBER, 1..=MAX_NUMBER, any::<bool>(), any::<Vec<u8>>()).prop_map(
            |(index, term, change, data)| {
                let mut entry = Entry { index, term, data: data.into(), ..Default::default() };
                if change {
                    entry.set_entry_type(EntryType::EntryConfChange);
                }
                entry
            },
        )
    }

    fn catch_up_targets() -> impl Strategy<Value = CatchUpTarget> {
        (0..=MAX_NUMBER, 0..=MAX_NUMBER).prop_map(|(term, index)| CatchUpTarget { term, index })
    }

    fn records() -> impl Strategy<Value = Record> {
        prop_oneof![
            any::<u64>().prop_map(|previous_length| Record::Start { previous_length }),
            Just(Record::Batch),
            Just(Record::Remove),
            prop_oneof![
                Just(RecoveryState::Normal),
                Just(RecoveryState::Bootstrapping),
                any::<u64>().prop_map(RecoveryState::AwaitingFounders),
                catch_up_targets().prop_map(RecoveryState::Joining),
                catch_up_targets().prop_map(RecoveryState::Recovering)
            ]
            .prop_map(Record::RecoveryState),
            snapshots().prop_map(Record::Install),
            entries().prop_map(Record::Entry),
            entries().prop_map(Record::Copy),
            (0..=MAX_NUMBER, any::<u64>(), 0..=MAX_NUMBER).prop_map(|(term, vote, commit)| {
                Record::HardState(HardState { term, vote, commit, ..Default::default() })
            }),
            (0..=MAX_NUMBER, 0..=MAX_NUMBER, snapshots()).prop_map(
                |(keep_from, prev_term, snapshot)| {
                    Record::Compact(Compaction { snapshot, keep_from, prev_term })
                }
            ),
        ]
    }

    proptest! {
        #[test]
        fn what_was_put_is_decoded_at_its_place_only(
            record in records(), group: [u8; 16], last: bool, segment: u64, offset in 0_u64..1 << 32
        ) {
            let mut bytes = Vec::new();
            put(&mut bytes, segment, offset, GroupId(group), last, &record);
            let (header, body) = bytes.split_first_chunk::<HEADER_LENGTH>().unwrap();
            prop_assert_eq!(body_length(*header), body.len() as u64);
            prop_assert!(is_checksum_valid(segment, offset, *header, body));
            prop_assert!(!is_checksum_valid(segment, offset + 1, *header, body));
            prop_assert!(!is_checksum_valid(segment ^ 1, offset, *header, body));
            let expected = FramedRecord { group: GroupId(group), last, record };
            prop_assert_eq!(decode(body).unwrap(), expected);
        }

        #[test]
        fn no_flipped_bit_goes_unnoticed(
            record in records(), at: prop::sample::Index, bit in 0_u8..8
        ) {
            let mut bytes = Vec::new();
            put(&mut bytes, 7, 0, GroupId([1; 16]), true, &record);
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            let (header, body) = bytes.split_first_chunk::<HEADER_LENGTH>().unwrap();
            let length_differs = body_length(*header) != body.len() as u64;
            prop_assert!(length_differs || !is_checksum_valid(7, 0, *header, body));
        }

        #[test]
        fn nonsense_is_refused_or_understood(body: Vec<u8>, kind in 0_u8..12) {
            let _ = decode(&body);
            let mut framed = vec![kind, 1];
            framed.extend_from_slice(&[0; 16]);
            framed.extend_from_slice(&body);
            if let Ok(framed) = decode(&framed) {
                let mut bytes = Vec::new();
                put(&mut bytes, 0, 0, framed.group, framed.last, &framed.record);
                prop_assert_eq!(decode(&bytes[HEADER_LENGTH..]).unwrap(), framed);
            }
        }
    }

    #[test]
    fn malformed_body_is_rejected_with_its_defect() {
        let body = |kind, flags, numbers: &[u64], tail: &[u8]| {
            let mut body = [&[kind, flags][..], &[0; 16]].concat();
            numbers.iter().for_each(|&number| put_u64(&mut body, number));
            [&body[..], tail].concat()
        };
        assert!(decode(&body(KIND_ENTRY, 0, &[1 << 62, 1], &[2])).is_ok());
        assert!(decode(&body(KIND_INSTALL, 0, &[1, 1, 2, 7, 8], &[])).is_ok());
        for (body, reason) in [
            (body(KIND_REMOVE, 2, &[], &[]), "unknown record flags"),
            (body(10, 0, &[], &[]), "unknown record kind"),
            (body(KIND_REMOVE, 0, &[], &[0]), "the record has trailing bytes"),
            (body(KIND_HARD_STATE, 0, &[1, 1], &[]), "the record is too short for its kind"),
            (body(KIND_START, 0, &[0], &[]), "wrong magic number"),
            (body(KIND_START, 0, &[], b"quorate\n\x02\0\0\0"), "unsupported format version"),
            (body(KIND_RECOVERY_STATE, 0, &[], &[5]), "unknown recovery state"),
            (body(KIND_ENTRY, 0, &[0, 1], &[0]), "an entry has index 0"),
            (body(KIND_ENTRY, 0, &[1, 1], &[3]), "unknown entry type"),
            (body(KIND_ENTRY, 0, &[(1 << 62) + 1, 1], &[0]), "an index or term is out of range"),
            (
                body(KIND_INSTALL, 0, &[1, 1, 2, 7], &[0; 7]),
                "the snapshot's member count exceeds the record length",
            ),
        ] {
            assert_eq!(decode(&body), Err(Malformed(reason)));
        }
    }

    #[test]
    fn snapshot_file_must_hold_the_snapshot_with_its_index() {
        let record = Record::Install(crate::fixtures::snapshot(4, 1, &[1]));
        let mut bytes = MAGIC.to_vec();
        put(&mut bytes, 5, 0, GroupId([0; 16]), true, &record);
        let expected = Malformed("the file does not contain the expected snapshot");
        assert_eq!(decode_snapshot_file(&bytes, 5), Err(expected));
    }
}

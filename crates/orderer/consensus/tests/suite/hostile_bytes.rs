//! Fuzzes WAL recovery with corrupt segments and with forged segments that have valid checksums.
//! Recovery must either fail or produce groups that run without panicking.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::disk::DirectoryDisk;
use quorate_consensus::eraftpb::MessageType;
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{
    CommittedKind, Group, GroupId, LogIndex, MembershipChange, Options, RaftId, RecoveredGroup,
    Snapshot, Term, Wal, WalOptions,
};
use quorate_testkit::hostile::{InputFormat, Mutator, fuzz};
use quorate_testkit::tier;

use crate::group::message;

const GROUP: GroupId = GroupId([7; 16]);

fn options() -> Options {
    Options { election_tick: 5, max_inflight: 3, ..crate::group::options(1) }
}

fn open(dir: &Path) -> Result<(Wal, Vec<RecoveredGroup>), Box<dyn Error>> {
    let disk = Arc::new(DirectoryDisk::open(dir)?);
    Ok(Wal::open_inline(disk, WalOptions::default())?)
}

/// Processes the group's pending writes and committed entries, discarding outgoing messages.
fn settle(group: &mut Group, log: &Wal) {
    // Limit the iterations, because a forged WAL can put the group in any state.
    for _ in 0..200 {
        let Ok(Some(ready)) = group.ready() else {
            return;
        };
        if let Some(write) = ready.write {
            log.append(group.id(), write, Box::new(|_| ()));
            group.persisted(ready.number);
        }
        if let Some(snapshot) = ready.snapshot {
            group.applied(snapshot.index);
        }
        for entry in ready.committed {
            if let CommittedKind::MembershipChange { change, .. } = entry.kind {
                group.apply_membership(change);
            }
            group.applied(entry.index);
        }
    }
}

/// Returns a WAL segment that contains records of every kind.
fn sample() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(dir.path()).unwrap();
    let mut group = Group::create(GROUP, options(), &[RaftId(1)], Arc::new(log.clone())).unwrap();
    settle(&mut group, &log);
    group.campaign();
    settle(&mut group, &log);
    for number in 0..20_u8 {
        group.propose(Bytes::from(vec![number; 40])).unwrap();
        settle(&mut group, &log);
        if number == 12 {
            let write = group
                .take_snapshot(group.status().applied, Bytes::from_static(b"snapshot"))
                .unwrap();
            log.append(GROUP, write, Box::new(|result| result.unwrap()));
        }
    }
    group.propose_membership(MembershipChange::Add(RaftId(2)), Bytes::new()).unwrap();
    settle(&mut group, &log);
    let removed = GroupId([9; 16]);
    log.append(removed, Default::default(), Box::new(|result| result.unwrap()));
    log.remove(removed, Box::new(|result| result.unwrap()));
    // Add the initial records of a joining member.
    let other = GroupId([8; 16]);
    let mut joining = Group::join(other, options(), Arc::new(log.clone())).unwrap();
    settle(&mut joining, &log);
    drop((group, joining, log));
    let mut names: Vec<_> = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .filter(|name| name != "LOCK")
        .collect();
    names.sort();
    fs::read(dir.path().join(names.pop().unwrap())).unwrap()
}

/// Splits a segment into its record bodies.
fn bodies(segment: &[u8]) -> Vec<Vec<u8>> {
    let mut bodies = Vec::new();
    let mut rest = segment;
    while rest.len() > 8 {
        let length = u32::from_le_bytes(rest[4..8].try_into().unwrap()) as usize;
        bodies.push(rest[8..8 + length].to_vec());
        rest = &rest[8 + length..];
    }
    bodies
}

/// Builds a segment from record bodies, with valid position-dependent checksums.
fn segment(number: u64, bodies: &[Vec<u8>]) -> Vec<u8> {
    let mut out = Vec::new();
    for body in bodies {
        let length = u32::try_from(body.len()).unwrap();
        let mut position = number.to_le_bytes().to_vec();
        position.extend((out.len() as u64).to_le_bytes());
        position.extend(length.to_le_bytes());
        let sum = crc32c::crc32c_append(crc32c::crc32c(&position), body);
        out.extend(sum.to_le_bytes());
        out.extend(length.to_le_bytes());
        out.extend(body);
    }
    out
}

/// Opens a WAL that consists of the given segment and exercises every recovered group.
fn exercise_wal(dir: &Path, name: &str, bytes: &[u8]) {
    for entry in fs::read_dir(dir).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    fs::write(dir.join(name), bytes).unwrap();
    let Ok((log, found)) = open(dir) else {
        return;
    };
    for found in found {
        if let Ok(again) = log.recover(found.group()) {
            assert_eq!(again.as_ref(), Some(&found));
        }
        let applied = found.last_index();
        for applied in [0, applied.0 / 2, applied.0].map(LogIndex) {
            let entries = Arc::new(log.clone());
            let Ok(mut group) = Group::recover(found.clone(), options(), applied, entries) else {
                continue;
            };
            settle(&mut group, &log);
            let term = group.status().term;
            for kind in
                [MessageType::MsgHeartbeat, MessageType::MsgRequestVote, MessageType::MsgAppend]
            {
                let _ = group.step(message(kind, 2, 1, term.0));
                settle(&mut group, &log);
            }
            for _ in 0..30 {
                group.tick();
                settle(&mut group, &log);
            }
            let _ = group.propose(Bytes::from_static(b"more"));
            settle(&mut group, &log);
        }
    }
}

const SEGMENT: &str = "0000000000000001.segment";

#[test]
fn other_format_versions_are_rejected() {
    let sample = sample();
    for version in [0, 2, 3] {
        let mut bodies = bodies(&sample);
        bodies[0][26] = version;
        let mut bytes = segment(1, &bodies);
        // Another version may also compute checksums differently.
        for checksum_mask in [0, 0xff] {
            bytes[0] ^= checksum_mask;
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(SEGMENT);
            fs::write(&path, &bytes).unwrap();
            let expected = format!(
                "{} has log format version {version}, but this program reads only version 1. Run \
                 the binary that wrote it. In a cluster of at least three, you can instead restart \
                 with an empty WAL, on one orderer at a time while all others run",
                path.display()
            );
            assert_eq!(open(dir.path()).err().unwrap().to_string(), expected);
            assert_eq!(fs::read(&path).unwrap(), bytes);
        }
    }
}

/// An early development build wrote version 1 too, with a shorter record for a joining member.
#[test]
fn intact_record_with_another_layout_is_not_a_torn_write() {
    let mut bodies = bodies(&sample());
    let is_joining = |body: &Vec<u8>| body[0] == 3 && body[18] == 1;
    let joining = bodies.iter().rposition(is_joining).unwrap();
    bodies.truncate(joining + 1);
    bodies[joining].truncate(19);
    let bytes = segment(1, &bodies);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(SEGMENT);
    fs::write(&path, &bytes).unwrap();
    let error = open(dir.path()).err().unwrap().to_string();
    assert!(error.contains("this is not an interrupted write"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), bytes);
}

#[test]
fn damaged_segments() {
    let sample = sample();
    assert_eq!(segment(1, &bodies(&sample)), sample);
    let dir = tempfile::tempdir().unwrap();
    fuzz("segment", InputFormat::Plain, &[sample], 1_500, |bytes| {
        exercise_wal(dir.path(), SEGMENT, bytes);
    });
}

#[test]
fn forged_segments() {
    let bodies = bodies(&sample());
    let dir = tempfile::tempdir().unwrap();
    let mut number = 0;
    fuzz("records", InputFormat::Plain, &bodies, 1_000, |body| {
        number += 1;
        let mut forged = bodies.clone();
        let at = number % bodies.len();
        forged[at] = body.to_vec();
        exercise_wal(dir.path(), SEGMENT, &segment(1, &forged));
    });
    // Set each integer field of each record kind to boundary values.
    let install = [
        &[4, 1][..],
        &GROUP.0,
        &9_u64.to_le_bytes(),
        &2_u64.to_le_bytes(),
        &1_u64.to_le_bytes(),
        &1_u64.to_le_bytes(),
        b"snapshot",
    ]
    .concat();
    let mut kinds: Vec<Vec<u8>> = vec![install];
    for body in &bodies {
        if kinds.iter().all(|known| known[0] != body[0]) {
            kinds.push(body.clone());
        }
    }
    for body in kinds {
        for (at, limit) in (18..body.len().min(66)).step_by(8).flat_map(|at| {
            let limits = [0, 1, 2, u64::MAX, u64::MAX - 1, 1 << 63, 1 << 32, 1 << 62];
            limits.map(|limit| (at, limit))
        }) {
            let mut forged = body.clone();
            let end = (at + 8).min(forged.len());
            forged[at..end].copy_from_slice(&limit.to_le_bytes()[..end - at]);
            for position in [1, 4, bodies.len() / 2, bodies.len()] {
                let mut records = bodies.clone();
                records.insert(position, forged.clone());
                exercise_wal(dir.path(), SEGMENT, &segment(1, &records));
            }
        }
    }
    // Reorder, duplicate and drop valid records.
    let mut forger = Mutator::new(3 ^ tier::seed(), InputFormat::Plain, &bodies);
    for _ in 0..tier::scale(100, 1_000) {
        let mut shuffled = bodies.clone();
        for _ in 0..=forger.below(3) {
            let from = forger.below(shuffled.len());
            let to = forger.below(shuffled.len());
            match forger.below(3) {
                0 => shuffled.swap(from, to),
                1 => shuffled.insert(from, shuffled[to].clone()),
                _ => drop(shuffled.remove(from)),
            }
        }
        exercise_wal(dir.path(), SEGMENT, &segment(1, &shuffled));
    }
}

#[test]
fn damaged_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let files = SnapshotFiles::open(dir.path()).unwrap();
    let snapshot = Snapshot {
        index: LogIndex(5),
        term: Term(2),
        members: vec![RaftId(1), RaftId(2), RaftId(3)],
        data: Bytes::from_static(b"a block"),
    };
    files.save(&snapshot).unwrap();
    let mut entries = fs::read_dir(dir.path()).unwrap();
    let name = entries.next().unwrap().unwrap().path();
    let sample = fs::read(&name).unwrap();
    fuzz("snapshot", InputFormat::Plain, &[sample], 2_000, |bytes| {
        fs::write(&name, bytes).unwrap();
        if let Some(read) = files.newest().unwrap() {
            assert_eq!(read, snapshot);
        }
        let _ = SnapshotFiles::open(dir.path());
    });
}

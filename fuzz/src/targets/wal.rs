//! WAL segments, through recovery and into running Raft groups.
//!
//! Each part but the last is the body of a record, to which the target adds the length and the
//! checksum. A start record begins a new segment. The last part is appended as it is, like a torn
//! write.

use std::sync::Arc;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use quorate_consensus::disk::Disk as _;
use quorate_consensus::simulation::SimDisk;
use quorate_consensus::{Group, LogIndex, Wal, WalOptions};

use crate::support::{drive, parts, raft_options};

const START_KIND: u8 = 1;
const START_BODY_BYTES: usize = 38;

pub(crate) fn run(input: &[u8]) -> Option<()> {
    (recover(input) > 0).then_some(())
}

/// Returns the number of groups in the log.
fn recover(input: &[u8]) -> usize {
    let disk = Arc::new(SimDisk::new(1));
    for (number, segment) in (1_u64..).zip(segments(input)) {
        let file = disk.create(&format!("{number:016x}.segment")).unwrap();
        file.write_at(0, &segment).unwrap();
    }
    let Ok((log, groups)) = Wal::open_inline(disk.clone(), WalOptions::default()) else {
        return 0;
    };
    drop(log);
    let (log, again) = Wal::open_inline(disk, WalOptions::default()).unwrap();
    assert_eq!(again, groups, "recovery is not idempotent");

    for recovered in again {
        let entries = Arc::new(log.clone());
        let applied = recovered.snapshot().map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let Ok(group) = Group::recover(recovered, raft_options(), applied, entries) else {
            continue;
        };
        let mut group = group.with_seed(1);
        for _ in 0..12 {
            if !drive(&mut group, &log) {
                break;
            }
            group.tick();
            let _ = group.propose(Bytes::from_static(b"block"));
        }
    }
    groups.len()
}

fn segments(input: &[u8]) -> Vec<Vec<u8>> {
    let mut bodies = parts(input);
    let tail = bodies.pop().unwrap();
    let mut segments = Vec::new();
    let mut segment = Vec::new();
    for body in bodies {
        let mut body = body.to_vec();
        if body.len() == START_BODY_BYTES && body[0] == START_KIND && !segment.is_empty() {
            // A start record ends with the length of the previous segment.
            body[START_BODY_BYTES - 8..].copy_from_slice(&(segment.len() as u64).to_le_bytes());
            segments.push(std::mem::take(&mut segment));
        }
        let number = (segments.len() as u64 + 1).to_le_bytes();
        let offset = (segment.len() as u64).to_le_bytes();
        let length = (body.len() as u32).to_le_bytes();
        let checksum = crc32c_append(crc32c(&[&number[..], &offset, &length].concat()), &body);
        segment.extend_from_slice(&[&checksum.to_le_bytes()[..], &length, &body].concat());
    }
    segment.extend_from_slice(tail);
    segments.push(segment);
    segments
}

//! Cluster `StepRequest`s and the Raft messages in them, delivered to a group of three members.
//! Each part is one request. An empty part lets an election timeout pass and proposes an entry.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::{Group, GroupId, RaftId, Wal};
use quorate_fabric::raftpb::{check_well_formed, decode_message, encode_message};
use quorate_orderer::fuzzing;

use crate::support::{drive, parts, raft_options};

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let log = Wal::in_memory();
    let entries = Arc::new(log.clone());
    let members = [1, 2, 3].map(RaftId);
    let mut group =
        Group::create(GroupId([1; 16]), raft_options(), &members, entries).unwrap().with_seed(1);
    let mut is_accepted = false;
    for part in parts(input) {
        if !drive(&mut group, &log) {
            return None;
        }
        if part.is_empty() {
            let _ = group.propose(Bytes::from_static(b"block"));
            (0..10).for_each(|_| group.tick());
            continue;
        }
        let part = Bytes::copy_from_slice(part);
        let (is_decoded, encoded) = fuzzing::step(part);
        is_accepted |= is_decoded && encoded.is_none();
        if let Some(encoded) = encoded
            && let Ok(message) = decode_message(&encoded)
        {
            is_accepted = true;
            check_well_formed(&encoded).unwrap();
            let again = decode_message(&encode_message(&message).into());
            assert_eq!(again.as_ref(), Ok(&message));
            let _ = group.step(message);
        }
    }
    drive(&mut group, &log);
    is_accepted.then_some(())
}

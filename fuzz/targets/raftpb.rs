//! Cluster `StepRequest`s and the Raft messages in them, delivered to a group of three members.
//! Each part is one request. An empty part lets an election timeout pass and proposes an entry.

#![no_main]

use std::sync::Arc;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use quorate_consensus::{Group, GroupId, RaftId, Wal};
use quorate_fabric::raftpb::{check_well_formed, decode_message, encode_message};
use quorate_fuzz::{drive, parts, raft_options};
use quorate_orderer::fuzzing;

fuzz_target!(|input: &[u8]| {
    let log = Wal::in_memory();
    let entries = Arc::new(log.clone());
    let members = [1, 2, 3].map(RaftId);
    let mut group =
        Group::create(GroupId([1; 16]), raft_options(), &members, entries).unwrap().with_seed(1);
    for part in parts(input) {
        if !drive(&mut group, &log) {
            return;
        }
        if part.is_empty() {
            let _ = group.propose(Bytes::from_static(b"block"));
            (0..10).for_each(|_| group.tick());
        } else if let Some(encoded) = fuzzing::step(Bytes::copy_from_slice(part))
            && let Ok(message) = decode_message(&encoded)
        {
            check_well_formed(&encoded).unwrap();
            let again = decode_message(&encode_message(&message).into());
            assert_eq!(again.as_ref(), Ok(&message));
            let _ = group.step(message);
        }
    }
    drive(&mut group, &log);
});

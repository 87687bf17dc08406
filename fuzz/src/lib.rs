//! Helpers shared by the fuzz targets.

use std::path::{Path, PathBuf};

use quorate_consensus::{CommittedKind, Group, Options, RaftId, Wal};
use quorate_fabric::config::ChannelConfig;
use quorate_identity::UnixTime;

/// A time at which the certificates in the fixtures and the seeds are valid.
pub const NOW: UnixTime = UnixTime(1_795_200_000);

/// Separates the parts of an input. Unlike length prefixes, it survives insertions and deletions.
const SEPARATOR: &[u8] = b"\n%%\n";

/// Splits an input at each separator. Returns at least one part.
pub fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    let mut at = 0;
    while at < input.len() {
        if input[at] == SEPARATOR[0] && input[at..].starts_with(SEPARATOR) {
            parts.push(&input[..at]);
            input = &input[at + SEPARATOR.len()..];
            at = 0;
        } else {
            at += 1;
        }
    }
    parts.push(input);
    parts
}

/// Returns the path of a file in `fixtures/fabric`.
pub fn fixture_path(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/fabric")).join(name)
}

/// Reads a file in `fixtures/fabric`.
pub fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(fixture_path(name)).unwrap()
}

/// Reads a file in `fuzz/seeds`.
pub fn seed(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/seeds/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Returns the configuration in a recorded genesis block.
pub fn channel_config(name: &str) -> ChannelConfig {
    let block = fixture(&format!("genesis/{name}.block"));
    ChannelConfig::from_block(&prost::Message::decode(&block[..]).unwrap()).unwrap()
}

/// Returns the options of Raft member 1.
pub fn raft_options() -> Options {
    Options {
        id: RaftId(1),
        name: "fuzz".to_owned(),
        election_tick: 5,
        heartbeat_tick: 1,
        max_inflight: 3,
        max_size_per_message: 1 << 20,
    }
}

/// Writes and applies everything that a Raft group has ready, and drops its outgoing messages.
/// Returns `false` if the group has failed.
pub fn drive(group: &mut Group, log: &Wal) -> bool {
    loop {
        let ready = match group.ready() {
            Ok(Some(ready)) => ready,
            Ok(None) => return true,
            Err(_) => return false,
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

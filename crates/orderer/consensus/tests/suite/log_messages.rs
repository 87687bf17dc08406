//! Checks the Raft log messages that operators' scripts match on.

use std::sync::Arc;

use quorate_consensus::{
    CommittedKind, Group, GroupId, LOG_TARGET, MembershipChange, Options, RaftId, Wal,
};
use quorate_testkit::log_capture::LogCapture;

use crate::group::options;

fn drive(group: &mut Group, log: &Wal) {
    while let Some(ready) = group.ready().unwrap() {
        if let Some(write) = ready.write {
            log.append(group.id(), write, Box::new(|result| result.unwrap()));
            group.persisted(ready.number);
        }
        for entry in ready.committed {
            if let CommittedKind::MembershipChange { change, .. } = entry.kind {
                group.apply_membership(change);
            }
            group.applied(entry.index);
        }
    }
}

#[test]
fn quorum_loss_is_logged_with_node_and_channel() {
    let capture = LogCapture::start(|metadata| metadata.target() == LOG_TARGET);
    let log = Wal::in_memory();
    let options = Options { max_size_per_message: 1024, ..options(1) };
    let entries = Arc::new(log.clone());
    let mut group = Group::create(GroupId([1; 16]), options, &[RaftId(1)], entries).unwrap();
    drive(&mut group, &log);
    group.campaign();
    drive(&mut group, &log);
    group.propose_membership(MembershipChange::Add(RaftId(2)), Default::default()).unwrap();
    drive(&mut group, &log);
    for _ in 0..30 {
        group.tick();
        drive(&mut group, &log);
    }
    let lines = capture.take();
    for expected in [
        "INFO 1 became leader at term 2 channel=\"testchannel\" node=1",
        "WARN 1 stepped down to follower since quorum is not active channel=\"testchannel\" node=1",
    ] {
        assert!(lines.iter().any(|line| line == expected), "{expected} not found in {lines:#?}");
    }
    assert!(!lines.iter().any(|line| line.starts_with("ERROR")), "{lines:#?}");
}

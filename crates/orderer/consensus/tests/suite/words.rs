//! What consensus says in the log: operators' scripts look for these words.

use std::sync::Arc;

use quorate_consensus::{Group, GroupId, LOG_TARGET, Log, Options};
use quorate_testkit::ear::Ear;

fn drive(group: &mut Group, log: &Log) {
    while let Some(ready) = group.ready().unwrap() {
        if let Some(write) = ready.write {
            log.append(group.id(), write, Box::new(|result| result.unwrap()));
            group.written(ready.number);
        }
        for entry in ready.committed {
            if let quorate_consensus::CommittedKind::Membership { change, .. } = entry.kind {
                group.apply_membership(change);
            }
            group.applied(entry.index);
        }
    }
}

#[test]
fn a_leader_without_a_quorum_says_so_with_its_id_and_its_channel() {
    let ear = Ear::open(|of| of.target() == LOG_TARGET);
    let log = Log::in_memory();
    let options = Options {
        id: 1,
        name: "testchannel".to_owned(),
        election_tick: 10,
        heartbeat_tick: 1,
        max_inflight: 5,
        max_size_per_message: 1024,
    };
    let mut group = Group::create(GroupId([1; 16]), options, &[1], Arc::new(log.clone())).unwrap();
    drive(&mut group, &log);
    group.campaign();
    drive(&mut group, &log);
    group
        .propose_membership(quorate_consensus::Membership::Add(2), Default::default())
        .unwrap();
    drive(&mut group, &log);
    for _ in 0..30 {
        group.tick();
        drive(&mut group, &log);
    }
    let heard = ear.take();
    for expected in [
        "INFO 1 became leader at term 2 channel=\"testchannel\" node=1",
        "WARN 1 stepped down to follower since quorum is not active channel=\"testchannel\" node=1",
    ] {
        assert!(
            heard.iter().any(|line| line == expected),
            "{expected} is not in {heard:#?}"
        );
    }
    assert!(
        !heard.iter().any(|line| line.starts_with("ERROR")),
        "{heard:#?}"
    );
}

//! The encryption of records, key rotation, and records that a worker cannot read.

use quorate_identity::SealingKey;
use quorate_notary::cluster::NotServing;
use quorate_storage::Engine;

use super::fixture::Cluster;
use crate::support::{party, request, spend, state};

#[tokio::test]
async fn records_contain_no_plaintext() {
    let cluster = Cluster::serving(2).await;
    let wire = spend(&["input"]).with_references(&["reference"]).build();
    cluster.assert_signs(0, &wire).await;
    let signature = request(&wire, "PartyA").request_signature.signature;
    let secrets = [
        wire.id().as_bytes().to_vec(),
        state("input").tx.as_bytes().to_vec(),
        state("reference").tx.as_bytes().to_vec(),
        signature.as_bytes().to_vec(),
        party("PartyA").name.to_string().into_bytes(),
        b"Worker0".to_vec(),
        cluster.status(0).history.digest.as_bytes().to_vec(),
    ];
    // The next record has that digest as its base.
    cluster.assert_signs(0, &spend(&["other"]).build()).await;
    let log = cluster.log.records().concat();
    for secret in secrets {
        assert!(!log.windows(secret.len()).any(|bytes| bytes == secret));
    }
}

#[tokio::test]
async fn key_is_rotated_by_restarting_one_worker_at_a_time() {
    let mut cluster = Cluster::serving(2).await;
    let old = cluster.members[0].keys[0].clone();
    let new = SealingKey::generate();
    let steps = [[old.clone(), new.clone()], [new.clone(), old]];
    for (step, keys) in steps.iter().enumerate() {
        for worker in [0, 1] {
            cluster.members[worker].keys = keys.to_vec();
            cluster.restart(worker).await;
            let spend = spend(&[&format!("{step} {worker}")]);
            cluster.assert_signs(worker, &spend.build()).await;
            cluster.assert_conflicts(1 - worker, &spend.build()).await;
        }
    }
    // A worker that is past the old records no longer needs their key.
    cluster.members[0].keys = vec![new];
    cluster.restart(0).await;
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;
}

#[tokio::test]
async fn worker_with_wrong_key_halts_before_it_writes() {
    let mut cluster = Cluster::serving(2).await;
    let right = cluster.members[2].keys[0].clone();
    cluster.members[2].keys = vec![SealingKey::generate()];
    cluster.start(2).await;
    cluster.wait_for_halt(2, &right.id().to_string()).await;
    assert_eq!(cluster.send(2, &spend(&["a"]).build()).await, None);
    cluster.assert_signs(0, &spend(&["a"]).build()).await;

    cluster.members[2].keys = vec![right];
    cluster.restart(2).await;
    cluster.assert_conflicts(2, &spend(&["a"]).build()).await;
}

/// No new record is in the log, so only the checkpoint shows that the key is wrong.
#[tokio::test]
async fn restart_with_wrong_key_does_not_halt_the_others() {
    let mut cluster = Cluster::serving(3).await;
    cluster.assert_signs(2, &spend(&["a"]).build()).await;
    let right = cluster.members[2].keys[0].id().to_string();
    cluster.members[2].keys = vec![SealingKey::generate()];
    cluster.restart(2).await;
    cluster.wait_for_halt(2, &right).await;
    cluster.assert_signs(0, &spend(&["b"]).build()).await;
}

#[tokio::test]
async fn worker_halts_on_key_that_was_activated_too_early() {
    let mut cluster = Cluster::serving(2).await;
    let new = SealingKey::generate();
    cluster.members[0].keys.insert(0, new.clone());
    cluster.restart(0).await;
    cluster.wait_for_halt(1, &new.id().to_string()).await;
    cluster.members[1].keys.push(new);
    cluster.restart(1).await;
    cluster.converge().await;
}

#[tokio::test]
async fn unreadable_record_halts_workers_until_its_block_is_skipped() {
    let mut cluster = Cluster::new(Engine::Sqlite).await;
    cluster.start(0).await;
    let is_alone = Some(NotServing::Unconfirmed);
    cluster.wait_for(0, |it| it.not_serving == is_alone && it.block > Some(0)).await;
    let mut modified = cluster.log.records().remove(0);
    *modified.last_mut().unwrap() ^= 1;
    let unreadable = [
        (modified, "it was modified"),
        (vec![255; 100], "it has format version 255"),
        (Vec::new(), "it is malformed"),
    ];
    for (record, reason) in unreadable {
        let block = cluster.log.add_block(vec![record]);
        let reason = format!("block {block}: {reason}");
        cluster.wait_for_halt(0, &reason).await;
        assert_eq!(cluster.status(0).block, Some(block - 1));
        for member in &mut cluster.members {
            member.skip_unreadable_blocks.insert(block);
        }
        cluster.restart(0).await;
    }
    cluster.start(1).await;
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;
}

//! Tests that units of work are atomic and isolated from each other.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_flow::{
    ClientId, Envelope, FlowOutcome, FlowStatus, Origin, Partition, PartitionSet, ScopedClientId,
    StepCommit,
};
use quorate_identity::SecureHash;
use quorate_ledger::AttachmentId;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{AttachmentFilter, CommitError, Engine, RejectionError, Store, UnitOfWork};
use quorate_testkit::assert_contains;
use rstest::rstest;

use crate::support::*;

/// Returns the number of journal rows, as JSON.
async fn journal_rows(node: &Node) -> String {
    let sql = "select count(*) as n from journal";
    node.store.ad_hoc_query(sql, 1).await.unwrap().concat()
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn flow_is_stored_from_first_step_to_result(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let first =
        StepCommit { progress: Some("signing".into()), ..start(flow(1), Some("payment-1")) };
    node.commit(UnitOfWork::step(first.clone())).await;
    let second = StepCommit {
        checkpoint: b"later".to_vec(),
        entries: vec![(1, b"second".to_vec()), (2, b"third".to_vec())],
        status: FlowStatus::Hospitalised,
        ..step(flow(1))
    };
    node.commit(UnitOfWork::step(second)).await;

    let unfinished = node.store.unfinished_flows(PartitionSet::ALL, None, 10).await.unwrap();
    let [checkpoint] = &unfinished.flows[..] else { panic!("{unfinished:?}") };
    assert_eq!(checkpoint.start, first.start.clone().unwrap());
    assert_eq!(checkpoint.status, FlowStatus::Hospitalised);
    assert_eq!(checkpoint.header, b"later");
    assert_eq!(checkpoint.progress.as_deref(), Some("signing"));
    let entries = ["first", "second", "third"].map(Vec::from);
    assert_eq!(checkpoint.entries, Vec::from_iter((0..).zip(entries)));
    assert_eq!(journal_rows(&node).await, r#"{"n":2}"#, "one row per step");

    node.commit(UnitOfWork::step(end(flow(1), "42"))).await;
    assert!(node.unfinished().await.is_empty());
    assert_eq!(journal_rows(&node).await, r#"{"n":0}"#);
    let sql = "SELECT LENGTH(checkpoint) AS n FROM flows";
    let checkpoints = node.store.ad_hoc_query(sql, 2).await.unwrap();
    assert_eq!(checkpoints, [r#"{"n":0}"#]);
    let id = ScopedClientId { user: "user1".into(), id: ClientId::new("payment-1").unwrap() };
    let record = node.store.flow_by_client_id(&id).await.unwrap().unwrap();
    let result = "42".into();
    assert_eq!(record.outcome, Some(FlowOutcome::Completed { result }));
    assert_eq!((&*record.owner, record.generation), ("a:/opt/node", 1));
    assert!(record.finished_at.is_some());
    let user = |name: &str| Origin::Rpc { user: name.into() };
    let user1 = user("user1");
    let user2 = user("user2");
    for (origin, expected) in
        [(None, Some(&record)), (Some(&user1), Some(&record)), (Some(&user2), None)]
    {
        let ended = node.store.finished_flows_with_client_ids(origin, None, 10);
        let ended = ended.await.unwrap();
        assert_eq!(ended.iter().collect::<Vec<_>>(), Vec::from_iter(expected));
    }

    // A running flow cannot be removed.
    node.commit(UnitOfWork::step(start(flow(2), Some("payment-2")))).await;
    let remove_flows = || UnitOfWork { forgotten: vec![flow(1), flow(2)], ..UnitOfWork::default() };
    assert_eq!(node.commit(remove_flows()).await.forgotten, [flow(1)]);
    assert_eq!(node.commit(remove_flows()).await.forgotten, []);
    assert_eq!(node.store.flow_by_client_id(&id).await.unwrap(), None);
    assert!(node.store.flow(flow(2)).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_steps_are_heap_only_updates() {
    let db = database(Postgres).await;
    let node = node(&db).await;
    // A trigger reads the counters in the writer's session, because others see them only later.
    db.run_sql(
        "CREATE TABLE updates (total BIGINT, hot BIGINT);
         CREATE FUNCTION count_updates() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             INSERT INTO updates VALUES (pg_stat_get_xact_tuples_updated(TG_RELID),
                 pg_stat_get_xact_tuples_hot_updated(TG_RELID));
             RETURN NULL;
         END $$;
         CREATE TRIGGER count_updates AFTER UPDATE ON flows EXECUTE FUNCTION count_updates()",
    )
    .await;
    // Rows of about a payment's size, on several pages.
    let first = |number: u64| StepCommit {
        checkpoint: vec![1; 1_400],
        ..start(flow(number), Some(&format!("payment-{number}")))
    };
    node.commit(steps((0..20).map(first).collect())).await;
    let second = |number: u64| StepCommit {
        status: FlowStatus::Hospitalised,
        checkpoint: vec![2; 1_400],
        progress: Some("signing".into()),
        ..step(flow(number))
    };
    node.commit(steps((0..20).map(second).collect())).await;
    let counts = node.store.ad_hoc_query("SELECT total, hot FROM updates", 2).await.unwrap();
    assert_eq!(counts, [r#"{"total":20,"hot":20}"#]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn finished_flow_without_client_id_is_deleted(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.start_flow(flow(1)).await;
    let unit = steps(vec![start(flow(2), None), end(flow(2), "1")]);
    node.commit(unit).await;
    assert_eq!(node.store.flow(flow(2)).await.unwrap(), None);
    let failed =
        StepCommit { outcome: Some(FlowOutcome::Failed { error: "{}".into() }), ..step(flow(1)) };
    node.commit(UnitOfWork::step(failed)).await;
    assert_eq!(node.store.flow(flow(1)).await.unwrap(), None);
    assert_eq!(journal_rows(&node).await, r#"{"n":0}"#);
    // A finished flow accepts no more steps.
    let error = node.commit_error(UnitOfWork::step(step(flow(1)))).await;
    let rejection = rejection(error);
    assert!(matches!(*rejection, RejectionError::NoSuchFlow(id) if id == flow(1)), "{rejection}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn a_client_id_belongs_to_one_flow(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let start_flow = |number| UnitOfWork::step(start(flow(number), Some("same")));
    let results =
        tokio::join!(node.writer.commit(start_flow(1)), node.writer.commit(start_flow(2)));
    let rejection = match results {
        (Ok(_), Err(error)) | (Err(error), Ok(_)) => rejection(error),
        results => panic!("{results:?}"),
    };
    assert!(
        matches!(&*rejection, RejectionError::ClientIdTaken(id) if id.as_str() == "same"),
        "{rejection}"
    );
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn page_has_all_users_of_its_last_client_id(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    for (number, user, id) in [(1, "a", "same"), (2, "b", "same"), (3, "a", "then")] {
        let mut first = start(flow(number), Some(id));
        first.start.as_mut().unwrap().origin = Origin::Rpc { user: user.into() };
        node.commit(steps(vec![first, end(flow(number), "1")])).await;
    }
    let same = ClientId::new("same").unwrap();
    for (after, expected) in [(None, vec![flow(1), flow(2)]), (Some(&same), vec![flow(3)])] {
        let page = node.store.finished_flows_with_client_ids(None, after, 1).await.unwrap();
        assert_eq!(Vec::from_iter(page.iter().map(|record| record.flow)), expected);
    }
}

/// When many units share a transaction, only the invalid units are rejected, each as a whole.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn invalid_unit_does_not_affect_its_batch(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.start_flow(flow(1_000)).await;
    let units = (0..100).map(|number| {
        let mut unit = start_and_send(number);
        match number % 10 {
            // A duplicate journal entry, and a step of an unknown flow.
            3 => unit
                .steps
                .push(StepCommit { entries: vec![(0, b"again".to_vec())], ..step(flow(1_000)) }),
            7 => unit.steps.push(step(flow(2_000))),
            _ => {}
        }
        unit
    });
    let results = node.commit_concurrently(units.collect()).await;
    for (number, result) in results.into_iter().enumerate() {
        match number % 10 {
            3 | 7 => {
                assert!(matches!(result, Err(CommitError::Rejected(_))), "{number}: {result:?}")
            }
            _ => assert_eq!(result.unwrap().outgoing.len(), 1, "{number}"),
        }
    }
    // One row and one message for each good unit, and nothing of the bad ones.
    assert_eq!(node.unfinished().await.len(), 81);
    let page = node.store.outbox(&stream(), 0, 1_000).await.unwrap();
    let numbers: Vec<u64> = page.iter().map(|queued| queued.sequence).collect();
    assert_eq!(numbers, (1..=80).collect::<Vec<_>>());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn unfinished_flows_are_read_by_partition(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let partitions = [0, 5, 63].map(|index| Partition::new(index).unwrap());
    let flows = partitions.map(|partition| flow(1).in_partition(partition));
    for flow in flows {
        node.start_flow(flow).await;
    }
    let read = async |partitions| {
        let page = node.store.unfinished_flows(partitions, None, 10).await;
        Vec::from_iter(page.unwrap().flows.iter().map(|it| it.flow))
    };
    let outer = PartitionSet::from_iter([partitions[0], partitions[2]]);
    assert_eq!(read(outer).await, [flows[0], flows[2]]);
    assert_eq!(read(PartitionSet::ALL).await, flows);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_flow_does_not_break_pagination(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.commit(starting(0..7)).await;
    // Corrupt one flow's row.
    let id = match engine {
        Postgres => "'\\x00000000000000000000000000000004'",
        Sqlite => "x'00000000000000000000000000000004'",
    };
    let sql = format!("UPDATE flows SET status = 'MOLTEN' WHERE flow_id = {id}");
    db.run_sql(&sql).await;
    let mut found = Vec::new();
    let mut broken = Vec::new();
    let mut after = None;
    loop {
        let page = node.store.unfinished_flows(PartitionSet::ALL, after, 3).await.unwrap();
        for checkpoint in page.flows {
            found.push(checkpoint.flow);
            broken.extend(checkpoint.damage.map(|reason| (checkpoint.flow, reason)));
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(found, [0, 1, 2, 3, 4, 5, 6].map(flow));
    let [(which, reason)] = broken.as_slice() else {
        panic!("{broken:?}");
    };
    assert_eq!(*which, flow(4));
    assert_contains(reason, "MOLTEN");
    let sql = "select status, count(*) as flows from flows group by status order by flows;";
    let rows = node.store.ad_hoc_query(sql, 10).await.unwrap();
    let [molten, others] = rows.as_slice() else {
        panic!("{rows:?}");
    };
    assert_eq!(molten, r#"{"status":"MOLTEN","flows":1}"#);
    assert!(others.ends_with(r#""flows":6}"#), "{others}");
    let sql = "select flow_id from flows order by flow_id";
    let expected = format!(r#"{{"flow_id":"\\x{}"}}"#, "0".repeat(32));
    assert_eq!(node.store.ad_hoc_query(sql, 1).await.unwrap(), [expected]);
    for invalid_sql in ["delete from flows", "select 1; delete from flows", "select * from floes"] {
        let result = node.store.ad_hoc_query(invalid_sql, 10).await;
        assert!(result.is_err(), "{invalid_sql}");
    }
    let alone = node.store.checkpoint(flow(4)).await.unwrap();
    assert_eq!(alone.unwrap().damage.as_ref(), Some(reason));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_journal_affects_only_its_flow(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.start_flow(flow(1)).await;
    node.start_flow(flow(2)).await;
    db.run_sql(
        "UPDATE journal SET entries = substr(entries, 2)
         WHERE flow_id = (SELECT flow_id FROM flows ORDER BY flow_id DESC LIMIT 1)",
    )
    .await;
    let unfinished = node.store.unfinished_flows(PartitionSet::ALL, None, 10).await.unwrap();
    let [intact, damaged] = &unfinished.flows[..] else { panic!("{unfinished:?}") };
    assert_eq!(intact.damage, None);
    assert_eq!(intact.entries, [(0, b"first".to_vec())]);
    assert_eq!(damaged.flow, flow(2));
    let reason = damaged.damage.as_deref().unwrap();
    assert!(reason.starts_with("its journal: "), "{reason}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn attachments_and_settings_are_kept(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let id = AttachmentId::new(SecureHash::sha256(b"bytes"));
    let other = AttachmentId::new(SecureHash::sha256(b"others"));
    node.commit(UnitOfWork::attachment(b"bytes", "user me".into())).await;
    node.commit(UnitOfWork::attachment(b"bytes", "user me".into())).await;
    let content = node.store.attachment(&id).await.unwrap().unwrap().handle.content;
    assert_eq!(node.store.read_attachment(content, 0..5).await.unwrap(), b"bytes");
    let missing = node.store.missing_attachments(&[id, other]).await;
    assert_eq!(missing.unwrap(), [other]);
    let everything = AttachmentFilter::default();
    let all = node.store.attachments(&everything).await.unwrap();
    assert_eq!((all.len(), all[0].id, all[0].size), (1, id, 5));
    let uploader = Some(all[0].uploader.clone());
    let stored_at = Some(all[0].stored_at);
    for (uploader, from, until, found) in [
        (uploader, stored_at, None, 1),
        (Some("user".into()), None, None, 0),
        (None, None, stored_at, 0),
    ] {
        let filter = AttachmentFilter { uploader, from, until };
        let listed = node.store.attachments(&filter).await.unwrap();
        assert_eq!(listed.len(), found, "{filter:?}");
    }
    let draining = async || node.store.setting("draining").await.unwrap();
    assert_eq!(draining().await, None);
    node.set("draining", "true").await;
    node.set("draining", "false").await;
    assert_eq!(draining().await.as_deref(), Some("false"));
    node.set("draught-2", "two").await;
    node.set("draught-1", "one").await;
    let values = node.store.settings("draught-").await.unwrap();
    assert_eq!(values, ["one", "two"]);
    node.commit(UnitOfWork::setting("draining", None)).await;
    assert_eq!(draining().await, None);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn settings_prefix_is_literal(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let names = ["a_1", "a%1", "a\\1", "A_1"];
    for name in names {
        node.set(name, name).await;
    }
    for name in names {
        let values = node.store.settings(name.trim_end_matches('1')).await;
        assert_eq!(values.unwrap(), [name]);
    }
}

/// PostgreSQL crashes and restarts under load. Every acknowledged unit is stored exactly once,
/// every other unit at most once, and sequence numbers have no gaps.
#[tokio::test(flavor = "multi_thread")]
async fn server_crash_loses_and_duplicates_nothing() {
    use quorate_testkit::postgres::{Postgres, PostgresOptions};
    use quorate_testkit::{logs, tier};
    logs::init();
    let server = tokio::task::spawn_blocking(|| {
        // The operating system's cache survives the crash of a process, and recovery with `fsync`
        // takes seconds.
        let options = PostgresOptions { durable: tier::is_full(), settings: Vec::new() };
        let server = Postgres::start(&options).unwrap();
        server.create_database("node").unwrap();
        std::sync::Arc::new(server)
    });
    let server = server.await.unwrap();
    let mut options: quorate_storage::Options = server.url("node").parse().unwrap();
    options.group_commit.retry_timeout = Duration::from_secs(30);
    let store = Store::connect(options, vec![coins()]).await.unwrap();
    quorate_storage::migrate::execute(&store).await.unwrap();
    let node = start_writer(store, "a").await;

    // The clients count their attempts, and write until the receiver is dropped.
    let (count, mut attempts) = tokio::sync::watch::channel(0);
    let mut clients = Vec::new();
    for client in 0..8u64 {
        let writer = node.writer.clone();
        let count = count.clone();
        clients.push(tokio::spawn(async move {
            let mut confirmed = Vec::new();
            let mut unknown = Vec::new();
            for number in (0..1_000u64).take_while(|_| !count.is_closed()) {
                let number = client * 1_000 + number;
                match writer.commit(start_and_send(number)).await {
                    Ok(committed) => confirmed.push((number, committed.outgoing[0].sequence)),
                    Err(CommitError::Unknown(_)) => unknown.push(number),
                    Err(error) => panic!("{error:?}"),
                }
                count.send_modify(|count| *count += 1);
            }
            (confirmed, unknown)
        }));
    }
    drop(count);
    let mut wait_for_writes = async || {
        let target = *attempts.borrow() + tier::scale(60, 240);
        let reached = attempts.wait_for(|count| *count >= target).await;
        drop(reached.expect("the clients are still writing"));
    };
    for _ in 0..tier::scale(2, 4) {
        wait_for_writes().await;
        let server = server.clone();
        let restart = move || server.kill().and_then(|()| server.ensure_running());
        tokio::task::spawn_blocking(restart).await.unwrap().unwrap();
    }
    wait_for_writes().await;
    drop(attempts);
    let mut confirmed = Vec::new();
    let mut unknown = Vec::new();
    for client in clients {
        let (sure, unsure) = client.await.unwrap();
        confirmed.extend(sure);
        unknown.extend(unsure);
    }
    let mut page = Err(());
    for _ in 0..50 {
        // Right after a crash the readers' connections are dead too.
        if let Ok(found) = node.store.outbox(&stream(), 0, 10_000).await {
            page = Ok(found);
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut sent = BTreeMap::new();
    for (queued, expected) in page.unwrap().into_iter().zip(1_u64..) {
        let sequence = queued.sequence;
        assert_eq!(sequence, expected, "the sequence numbers have a gap");
        let previous = sent.insert(Envelope::decode(&queued.envelope).unwrap().sequence, sequence);
        assert_eq!(previous, None, "a message was queued twice");
    }
    for (number, sequence) in &confirmed {
        let found = sent.get(number);
        assert_eq!(found, Some(sequence), "confirmed unit {number} is missing");
    }
    unknown.retain(|number| sent.contains_key(number));
    let explained = confirmed.len() + unknown.len();
    assert_eq!(sent.len(), explained, "a failed unit was written");
}

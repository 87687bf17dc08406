//! Tests the search for flows, their timelines and history, and the samples of their activity.

use std::time::Duration;

use quorate_flow::{FlowOutcome, FlowStatus, Origin, StepCommit, TimelineEvent, TimelineKind};
use quorate_ledger::Timestamp;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::FlowOrder::{LongestSuspended, Newest};
use quorate_storage::{Activity, Engine, FlowFilter, FlowOrder, OutdatedHistory, UnitOfWork};
use quorate_testkit::poll;
use rstest::rstest;

use crate::support::*;

const BANK: &str = "O=Bank, L=Osaka, C=JP";

/// Returns the numbers of the matching flows, which it reads in pages of one.
async fn search(node: &Node, order: FlowOrder, set: impl FnOnce(&mut FlowFilter)) -> Vec<u8> {
    let mut filter = FlowFilter::default();
    let mut found = Vec::new();
    let mut after = None;
    set(&mut filter);
    let mut total = None;
    loop {
        let page = node.store.search_flows(&filter, order, after, 1, 100);
        let page = page.await.unwrap();
        found.extend(page.flows.iter().map(|it| it.record.flow.as_bytes()[15]));
        let counted = found.len() as u64 + page.remaining;
        assert_eq!(counted, *total.get_or_insert(counted));
        after = page.next;
        if after.is_none() {
            return found;
        }
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn flows_are_filtered_and_paged(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut steps = [(1, "100%"), (2, "1000"), (3, "Rent"), (4, "a_b")]
        .map(|(number, id)| start(flow(number), Some(id)));
    steps[0].parties.insert(BANK.parse().unwrap());
    steps[1].parties.insert(format!("CN=Worker, {BANK}").parse().unwrap());
    steps[1].status = FlowStatus::Paused;
    let oldest = steps[3].start.as_mut().unwrap();
    oldest.started_at = Timestamp::from_seconds(5);
    oldest.class = "coin.Melt".into();
    oldest.origin = Origin::Service;
    for step in steps.into_iter().chain([end(flow(3), "1")]) {
        node.commit(UnitOfWork::step(step)).await;
    }
    let updated = async |number| {
        let listed = node.store.listed_flow(flow(number)).await;
        listed.unwrap().unwrap().updated_at
    };
    while updated(1).await <= updated(4).await {
        node.commit(UnitOfWork::step(step(flow(1)))).await;
    }

    assert_eq!(search(&node, LongestSuspended, |_| ()).await, [2, 4, 1]);
    let check = async |set: &dyn Fn(&mut FlowFilter), expected: &[u8]| {
        assert_eq!(search(&node, Newest, set).await, expected);
    };
    check(&|_| (), &[3, 2, 1, 4]).await;
    check(&|it| it.statuses = vec![FlowStatus::Paused], &[2]).await;
    check(&|it| it.statuses = vec![FlowStatus::Completed], &[3]).await;
    check(&|it| it.class = Some("coin.Melt".into()), &[4]).await;
    check(&|it| it.origin = Some(Origin::Service), &[4]).await;
    check(&|it| it.party = BANK.parse().ok(), &[1]).await;
    let early = Timestamp::from_seconds(6);
    let latest = updated(1).await;
    check(&|it| it.started_before = Some(early), &[4]).await;
    check(&|it| it.suspended_before = Some(latest), &[2, 4]).await;
    for (text, expected) in [
        ("0%", &[1][..]),
        ("_", &[4]),
        ("rENT", &[3]),
        ("bank", &[2, 1]),
        (flow(2).to_string().as_str(), &[2]),
        ("00000000", &[3, 2, 1, 4]),
        // A search must not reveal arguments.
        ("amount", &[]),
    ] {
        check(&|it| it.text = Some(text.into()), expected).await;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn timeline_is_bounded_and_outlives_its_flow(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let event = |text: &str| TimelineEvent {
        at: Timestamp::from_seconds(1),
        kind: TimelineKind::Progress,
        text: text.into(),
    };
    let commit = async |step, timeline| {
        node.commit(UnitOfWork::step(StepCommit { timeline, ..step })).await;
        node.store.listed_flow(flow(1)).await.unwrap().unwrap()
    };
    commit(start(flow(1), Some("id")), vec![event("one")]).await;
    let listed = commit(step(flow(1)), vec![event("two\n1 Tforged\0")]).await;
    assert_eq!(listed.timeline, [event("one"), event("two 1 Tforged ")]);
    assert!(!listed.timeline_truncated);
    let stored = node.store.ad_hoc_query("SELECT timeline FROM flows", 1);
    let golden = r#"{"timeline":"3e8 Pone\n3e8 Ptwo 1 Tforged \n"}"#;
    assert_eq!(stored.await.unwrap(), [golden]);

    let long = event(&"é".repeat(200));
    commit(step(flow(1)), vec![long.clone(); 30]).await;
    let listed = commit(end(flow(1), "1"), vec![event("last")]).await;
    assert_eq!(listed.timeline, [vec![long; 9], vec![event("last")]].concat());
    assert!(listed.timeline_truncated);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn history_is_searched_with_the_stored_flows_and_limited(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let failure = Some(FlowOutcome::Failed { error: format!("no\0{}", "é".repeat(9_000)) });
    let failed_at_once = |number, origin| {
        let mut step = StepCommit { outcome: failure.clone(), ..start(flow(number), None) };
        step.start.as_mut().unwrap().origin = origin;
        step
    };
    let peer = || Origin::Peer { name: BANK.parse().unwrap() };
    let mut own = start(flow(7), None);
    own.start.as_mut().unwrap().origin = Origin::Service;
    let steps = [
        start(flow(1), None),
        end(flow(1), "1"),
        failed_at_once(2, peer()),
        start(flow(3), None),
        failed_at_once(4, peer()),
        start(flow(5), Some("id")),
        end(flow(5), "5"),
        failed_at_once(6, Origin::Service),
        own,
        end(flow(7), "7"),
        // A peer can cause the same id again.
        failed_at_once(2, peer()),
    ];
    for step in steps {
        node.commit(UnitOfWork::step(step)).await;
    }
    let all = async || search(&node, Newest, |_| ()).await;
    assert_eq!(all().await, [6, 5, 4, 3, 2, 1]);
    node.commit(UnitOfWork { forgotten: vec![flow(5)], ..UnitOfWork::new() }).await;
    assert_eq!(
        (all().await, node.store.flow(flow(5)).await.unwrap()),
        (vec![6, 5, 4, 3, 2, 1], None)
    );
    assert_eq!(search(&node, Newest, |it| it.statuses = vec![FlowStatus::Failed]).await, [6, 4, 2]);
    let listed = node.store.listed_flow(flow(4)).await.unwrap().unwrap().record.outcome;
    assert_eq!(listed, Some(FlowOutcome::Failed { error: format!("no {}", "é".repeat(1_997)) }));

    let long_ago = Timestamp::from_seconds(1_700_000_001);
    let later = node.store.now().await.unwrap() + Duration::from_secs(1);
    for (rule, left) in [
        (OutdatedHistory::CompletedBefore(long_ago), 6),
        (OutdatedHistory::FailuresBeyond(1), 5),
        (OutdatedHistory::FailuresBeyond(1), 5),
        (OutdatedHistory::CompletedBeyond(2), 5),
        (OutdatedHistory::CompletedBeyond(1), 4),
        (OutdatedHistory::CompletedBefore(later), 3),
        (OutdatedHistory::FailedBefore(later), 1),
    ] {
        for outdated in node.store.outdated_flow_history(rule).await.unwrap() {
            node.commit(UnitOfWork::cleanup(outdated)).await;
        }
        assert_eq!(all().await.len(), left, "{rule:?}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn activity_is_summed_over_instances_and_expires(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let store = &node.store;
    let minute = store.now().await.unwrap().as_seconds() / 60 * 60;
    let at = |seconds| Timestamp::from_seconds(minute + seconds);
    let mut sample = Activity { completed: 3, unfinished: 2, ..Activity::default() };
    store.measure_database(&mut sample).await.unwrap();
    assert!(sample.database_bytes > Some(0) && sample.lag_micros.is_none(), "{sample:?}");
    assert!(sample.round_trip_micros > Some(0), "{sample:?}");
    sample.lag_micros = Some(7);
    for (instance, ends) in [("a", [-700_000, 10, 20]), ("a", [10, 20, 60]), ("b", [20, 60, 70])] {
        store.save_activity(instance, &ends.map(|it| (at(it), sample.clone()))).await.unwrap();
    }
    store.quarantine("a test").await.unwrap();
    store.save_activity("c", &[(at(10), sample.clone())]).await.unwrap();
    let steps = store.activity(at(-800_000), at(70), Duration::from_secs(60)).await.unwrap();
    let found = Vec::from_iter(steps.iter().map(|it| (it.ends_at, it.intervals, it.sum.completed)));
    assert_eq!(found, [(at(60), 3, 15), (at(70), 1, 3)]);
    assert_eq!(steps[0].sum.database_bytes, sample.database_bytes);
    assert_eq!(steps[0].sum.round_trip_micros, sample.round_trip_micros);
    assert_eq!(steps[0].sum.lag_micros, sample.lag_micros);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_scans_leave_a_read_connection_free() {
    let db = database(Postgres).await;
    let store = db.store().await;
    let blocker = db.session("BEGIN; LOCK TABLE flows; SELECT pg_sleep(60)");
    let sleeping = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    let sql = format!("SELECT CAST(pid AS BIGINT) FROM {sleeping}");
    poll::until("the tables are locked", async || {
        !store.ad_hoc_query(&sql, 1).await.unwrap().is_empty()
    })
    .await;

    let filter = FlowFilter::default();
    let read = tokio::select! {
        biased;
        _ = store.search_flows(&filter, Newest, None, 1, 1) => panic!("the search did not wait"),
        _ = store.search_flows(&filter, Newest, None, 1, 1) => panic!("the search did not wait"),
        read = store.setting("absent") => read,
    };
    db.run_sql(&format!("SELECT pg_terminate_backend(pid) FROM {sleeping}")).await;
    blocker.await.unwrap();
    assert_eq!(read.unwrap(), None);
}

/// A takeover lists all unfinished flows, so a damaged one must not hide the others.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_text_does_not_fail_the_search() {
    let db = database(Sqlite).await;
    let node = node(&db).await;
    node.commit(UnitOfWork::step(start(flow(1), None))).await;
    db.run_sql("UPDATE flows SET origin = CAST(x'ff' AS TEXT)").await;
    assert_eq!(search(&node, Newest, |_| ()).await, [1]);
}

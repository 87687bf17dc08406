//! Tests the search for flows, and their timelines.

use quorate_flow::{FlowStatus, Origin, StepCommit, TimelineEvent, TimelineKind};
use quorate_ledger::Timestamp;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::FlowOrder::{LongestSuspended, Newest};
use quorate_storage::{Engine, FlowFilter, FlowOrder, UnitOfWork};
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

//! Tests of the failover history.

use std::time::Duration;

use quorate_flow::PartitionSet;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{self, Candidate, LossReason, Owner, Policy, Timeline};
use quorate_storage::{Engine, Store};
use rstest::rstest;

use crate::shared_leases::{
    EXCLUSIVE, HOUR, SHARED, age, candidate, claiming, join, releasing, set,
};
use crate::support::*;

async fn timeline(store: &Store) -> Timeline {
    let members = candidate(store, "observer", SHARED).observe().await;
    lease::timeline(store, &members.unwrap()).await.unwrap()
}

/// Describes each transfer as `from>to partitions reason`, with `?` if its gap is unknown.
pub(crate) async fn transfers(store: &Store) -> Vec<String> {
    let name = |owner: Option<Owner>| owner.map_or(String::new(), |it| it.instance[..1].into());
    let transfers = timeline(store).await.transfers.into_iter();
    Vec::from_iter(transfers.map(|it| {
        let from = name(it.from);
        let to = name(it.to);
        let gap = it.gap.map_or("?", |_| "");
        format!("{from}>{to} {} {}{gap}", it.partitions, it.reason)
    }))
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn exclusive_leases_record_reasons_and_gaps(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    assert_eq!(timeline(&store).await.periods, []);
    take_lease(&store, "a").await;
    db.run_sql("UPDATE ownership_events SET occurred_at = 0").await;
    age(&db, "machine = 'a'", HOUR).await;
    assert_eq!(transfers(&store).await[1], "a> 0-63 expired");
    assert!(timeline(&store).await.transfers[1].gap >= Some(HOUR));

    let fence = acquired(candidate(&store, "b", EXCLUSIVE).try_acquire().await);
    for reason in [LossReason::Failed(Some("database")), LossReason::Shutdown] {
        lease::step_down(&store, &fence, reason).await.unwrap();
    }
    take_lease(&store, "a").await;
    let fence = take_lease(&store, "c").await;
    let released = lease::step_down(&store, &fence, LossReason::Handover);
    released.await.unwrap();
    let expected = [
        ">a 0-63 started?",
        "a>b 0-63 expired",
        "b>a 0-63 failed",
        "a>c 0-63 forced",
        "c> 0-63 handover",
    ];
    assert_eq!(transfers(&store).await, expected);
    let Timeline { transfers, periods, .. } = timeline(&store).await;
    assert!(transfers[1].gap >= Some(HOUR) && !transfers[1].planned);
    assert_eq!(periods[0].until, Some(transfers[1].lost_at));
    assert_eq!(transfers[2].error_code.as_deref(), Some("database"));
    assert!(transfers[4].gap < Some(Duration::from_secs(60)) && transfers[4].planned);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn shared_leases_record_partition_moves(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let a = join(&store, "a").await;
    let b = join(&store, "b").await;
    a.commit(claiming(PartitionSet::ALL)).await;
    for step in [set(56..60), set(60..64)] {
        a.commit(releasing(step)).await;
        b.commit(claiming(PartitionSet::ALL)).await;
    }
    lease::set_drained(&store, "node", "b:/opt/node", true).await.unwrap();
    b.commit(releasing(set([0, 63]))).await;
    a.commit(claiming(set([63]))).await;
    let lapsed = lease::all(&store, "node").await.unwrap().remove(0);
    assert!(candidate(&store, "b", SHARED).revoke(&lapsed).await.unwrap());
    b.commit(claiming(set(0..50))).await;
    let expected = [
        ">a 0-63 started?",
        "a>b 56-63 rebalanced",
        "b>a 63 drained",
        "a>b 0-49 expired",
        "a> 50-55,63 expired",
    ];
    assert_eq!(transfers(&store).await, expected);

    // Only the events from the revocation onwards stay within the limit.
    db.run_sql("UPDATE ownership_events SET number = number + 2000 WHERE number > 7").await;
    b.commit(claiming(PartitionSet::ALL)).await;
    assert_eq!(transfers(&store).await, ["a>b 0-55,63 expired"]);
    let periods = timeline(&store).await.periods.into_iter();
    let of_b = periods.filter(|period| period.owner.generation == 2);
    assert_eq!(Vec::from_iter(of_b.map(|it| it.partitions.len())), [7, 57, 64]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn changes_without_events_are_inferred(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    take_lease(&store, "a").await;
    take_lease(&store, "b").await;
    db.run_sql("DELETE FROM ownership_events WHERE number > 1").await;
    assert_eq!(transfers(&store).await[1..], ["a>b 0-63 unknown?"]);
    take_lease(&store, "c").await;
    db.run_sql("UPDATE leases SET released = 1").await;
    let expected = ["a>b 0-63 unknown?", "b>c 0-63 forced", "c> 0-63 unknown?"];
    assert_eq!(transfers(&store).await[1..], expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_is_unknown_unless_both_its_ends_are_recorded() {
    for (deleted, expected) in [(2, "a>b 0-63 unknown?"), (3, "a>b 0-63 forced?")] {
        let db = database(Sqlite).await;
        let store = db.store().await;
        take_lease(&store, "a").await;
        take_lease(&store, "b").await;
        db.run_sql(&format!("DELETE FROM ownership_events WHERE number = {deleted}")).await;
        assert_eq!(transfers(&store).await, [">a 0-63 started?", expected]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_records_why_the_holder_lost_its_lease() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let dead = "process_started = process_started + 1";
    let lapsed = "host = 'elsewhere', renewed_at = renewed_at - wait_interval";
    for (holder_state, successor, profile, expected) in [
        ("host = host", "a", "node", "a>a 0-63 failed"),
        (dead, "a", "node", "a>a 0-63 restarted"),
        // A command has no profile.
        (dead, "a", "", "a>a 0-63 crashed"),
        (dead, "b", "node", "a>b 0-63 crashed"),
        (lapsed, "b", "node", "a>b 0-63 expired"),
    ] {
        let mut first = candidate(&store, "a", EXCLUSIVE);
        acquired(first.try_acquire().await);
        db.run_sql(&format!("UPDATE leases SET {holder_state} WHERE released = 0")).await;
        let mut successor = candidate(&store, successor, EXCLUSIVE);
        successor.set_profile(profile.to_owned());
        let fence = acquired(successor.try_acquire().await);
        assert_eq!(transfers(&store).await.last().unwrap(), expected);
        lease::release(&store, &fence).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_that_was_renewed_since_it_was_observed_keeps_its_partitions() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let fence = take_lease(&store, "a").await;
    let mut observer = Candidate::new(&store, "node", holder("b"), Policy::Always);
    let members = observer.observe().await.unwrap();
    assert!(members[0].expires_in.is_zero());
    clock_tick(&store).await;
    lease::renew(&store, &fence).await.unwrap();
    let timeline = lease::timeline(&store, &members).await.unwrap();
    assert_eq!(timeline.periods[0].until, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_within_five_seconds_form_one_transfer() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let a = join(&store, "a").await;
    let b = join(&store, "b").await;
    a.commit(claiming(PartitionSet::ALL)).await;
    db.run_sql("UPDATE ownership_events SET occurred_at = 0").await;
    let set_time_of_last_event = async |millis: i64| {
        let last = "number = (SELECT MAX(number) FROM ownership_events)";
        let sql = format!("UPDATE ownership_events SET occurred_at = {millis}000 WHERE {last}");
        db.run_sql(&sql).await;
    };
    for (from, to, partition, lost_at, gained_at) in [
        (&a, &b, 0, 10_000, 11_000),
        (&a, &b, 1, 16_000, 19_000),
        (&a, &b, 2, 24_001, 24_100),
        // A partition that moves again begins another transfer.
        (&b, &a, 2, 24_200, 24_300),
        (&a, &b, 2, 24_400, 24_500),
    ] {
        from.commit(releasing(set([partition]))).await;
        set_time_of_last_event(lost_at).await;
        to.commit(claiming(set([partition]))).await;
        set_time_of_last_event(gained_at).await;
    }
    let expected =
        ["a>b 0-1 rebalanced", "a>b 2 rebalanced", "b>a 2 rebalanced", "a>b 2 rebalanced"];
    assert_eq!(transfers(&store).await[1..], expected);
    let merged = timeline(&store).await.transfers.remove(1);
    assert_eq!(merged.lost_at.as_micros(), 10_000_000);
    assert_eq!(merged.gained_at.unwrap().as_micros(), 19_000_000);
    assert_eq!(merged.gap, Some(Duration::from_secs(3)));
}

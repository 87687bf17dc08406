//! Tests of the failover history.

use std::time::Duration;

use quorate_flow::PartitionSet;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{self, LossReason, Owner, Timeline};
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

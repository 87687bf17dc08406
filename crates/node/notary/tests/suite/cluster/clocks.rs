//! Time windows when a clock is wrong, or a record is delayed.

use std::time::{Duration, Instant};

use quorate_ledger::{TimeWindow, WireTransaction};
use quorate_testkit::poll;
use rstest::rstest;

use super::fixture::{Cluster, HOUR, WORKERS};
use crate::history::Decision::{OutsideTimeWindow, Signed};
use crate::support::{at, spend};

/// Returns a transaction without states, whose window is in seconds from the true time.
fn within(cluster: &Cluster, from: i64, until: i64) -> WireTransaction {
    let window = cluster.clocks.window(from, until);
    spend(&[]).within(window).build()
}

#[rstest]
#[case::slow(-HOUR)]
#[case::fast(HOUR)]
#[tokio::test]
async fn wrong_clock_affects_only_time_windows_at_its_worker(#[case] skew: i64) {
    let cluster = Cluster::serving(WORKERS).await;
    // The clock goes wrong while it is confirmed.
    cluster.assert_signs(0, &within(&cluster, -5, 5)).await;
    cluster.clocks.skew(0, skew * 1_000);
    let valid_by_wrong_clock = within(&cluster, skew - 5, skew + 5);
    let valid = within(&cluster, -5, 5);
    assert_eq!(cluster.send(0, &valid_by_wrong_clock).await, None);
    assert_eq!(cluster.send(0, &valid).await, None);
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    for worker in [1, 2] {
        let decision = cluster.decide(worker, &valid_by_wrong_clock).await;
        assert_eq!(decision, OutsideTimeWindow);
        cluster.assert_signs(worker, &within(&cluster, -5, 5)).await;
    }
    cluster.assert_signs(1, &valid).await;
    cluster.assert_signs(0, &valid).await;
    assert!(cluster.status(0).clock_problem.is_some());

    cluster.clocks.advance(Duration::from_secs(10));
    cluster.clocks.skew(0, 0);
    cluster.assert_signs(0, &within(&cluster, -5, 5)).await;
    assert_eq!(cluster.status(0).clock_problem, None);
}

/// The slow clock continues from the last time in the log, so the log alone cannot expose it.
#[tokio::test]
async fn clock_that_stood_still_during_outage_signs_nothing_expired() {
    let mut cluster = Cluster::serving(2).await;
    let expired = within(&cluster, -5, 60);
    cluster.assert_signs(0, &within(&cluster, -5, 5)).await;
    cluster.kill(0).await;
    cluster.kill(1).await;
    cluster.clocks.advance(Duration::from_secs(3_600));
    cluster.clocks.skew(0, -HOUR * 1_000);
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.converge().await;
    assert_eq!(cluster.send(0, &expired).await, None);
    cluster.start(2).await;
    assert_eq!(cluster.decide(1, &expired).await, OutsideTimeWindow);
    cluster.assert_signs(2, &within(&cluster, -5, 5)).await;
}

/// No other worker writes during the pause, so nothing in the log reveals it.
#[tokio::test]
async fn worker_signs_nothing_expired_after_a_short_pause() {
    let cluster = Cluster::serving(2).await;
    let expired = within(&cluster, -5, 5);
    cluster.assert_signs(0, &within(&cluster, -5, 60)).await;
    cluster.clocks.pause(0, Duration::from_secs(8));
    assert_eq!(cluster.send(0, &expired).await, None);
}

/// To the replicas, a held record looks like the first one that a worker writes after a pause.
#[tokio::test]
async fn worker_commits_nothing_expired_after_a_long_pause() {
    let mut cluster = Cluster::serving(2).await;
    let expired = within(&cluster, -5, 30);
    cluster.assert_signs(0, &within(&cluster, -5, 60)).await;
    cluster.hold_request(0, &expired).await;
    for state in ["a", "b"] {
        cluster.clocks.advance(Duration::from_secs(20));
        cluster.assert_signs(1, &spend(&[state]).build()).await;
    }
    cluster.log.release();
    cluster.start(2).await;
    assert_eq!(cluster.decide(1, &expired).await, OutsideTimeWindow);
}

#[rstest]
#[case::correct_clocks(0)]
#[case::refusing_clock_is_set_back(-HOUR)]
#[tokio::test]
async fn held_record_does_not_commit_after_refusal_as_expired(#[case] skew: i64) {
    let mut cluster = Cluster::serving(WORKERS).await;
    let wire = within(&cluster, -5, 5);
    cluster.assert_signs(0, &within(&cluster, -5, 5)).await;
    cluster.hold_request(0, &wire).await;
    cluster.clocks.advance(Duration::from_secs(10));
    assert_eq!(cluster.decide(1, &wire).await, OutsideTimeWindow);
    cluster.clocks.skew(1, skew * 1_000);
    cluster.assert_signs(1, &spend(&["a"]).build()).await;
    cluster.log.release();
    cluster.clocks.skew(1, 0);
    assert_eq!(cluster.decide(2, &wire).await, OutsideTimeWindow);
}

#[rstest]
#[case::long_time(3_600, 0)]
#[case::many_blocks(0, 101)]
#[tokio::test]
async fn long_held_record_is_skipped(#[case] seconds: u64, #[case] blocks: u64) {
    let mut cluster = Cluster::serving(2).await;
    cluster.hold_request(0, &spend(&["a"]).build()).await;
    cluster.clocks.advance(Duration::from_secs(seconds));
    for _ in 0..blocks {
        cluster.log.add_block(Vec::new());
    }
    cluster.assert_signs(1, &spend(&["b"]).build()).await;
    cluster.log.release();
    cluster.assert_signs(1, &spend(&["a"]).build()).await;
}

/// The log's time is ahead of the worker's clock, by less than the tolerance.
#[tokio::test]
async fn refusal_never_names_a_time_inside_the_window() {
    let cluster = Cluster::serving(2).await;
    cluster.clocks.skew(1, 900);
    cluster.assert_signs(0, &within(&cluster, -5, 5)).await;
    cluster.assert_signs(1, &within(&cluster, -5, 5)).await;
    let until = at(cluster.clocks.now().as_micros() + 500_000);
    let wire = spend(&[]).within(TimeWindow::until_time(until)).build();
    assert_eq!(cluster.send(0, &wire).await, None);
    cluster.clocks.advance(Duration::from_millis(500));
    assert_eq!(cluster.decide(0, &wire).await, OutsideTimeWindow);
}

/// An attempt can also fail because the machine is slow, so the test repeats it.
#[tokio::test]
async fn workers_that_probe_at_the_same_time_confirm_each_other() {
    let cluster = Cluster::serving(2).await;
    let long = || within(&cluster, -5, 60);
    poll::until("both workers sign at the first attempt", async || {
        cluster.assert_signs(0, &long()).await;
        cluster.assert_signs(1, &long()).await;
        let [first, second] = [5, 6].map(|until| within(&cluster, -5, until));
        cluster.log.set(|faults| faults.has_no_quorum = true);
        let release = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            cluster.log.set(|faults| faults.has_no_quorum = false);
            cluster.log.release();
        };
        let sent = tokio::join!(cluster.send(0, &first), cluster.send(1, &second), release);
        sent == (Some(Signed), Some(Signed), ())
    })
    .await;
}

/// Both workers ask for a confirmation. If each reply asked again, the log would grow at full speed.
#[tokio::test]
async fn two_workers_with_different_clocks_do_not_flood_the_log() {
    let cluster = Cluster::serving(2).await;
    cluster.clocks.advance(Duration::from_secs(10));
    cluster.clocks.skew(0, HOUR * 1_000);
    let wire = within(&cluster, -5, 5);
    let decisions = tokio::join!(cluster.send(0, &wire), cluster.send(1, &wire));
    assert_eq!(decisions, (None, None));
    let started = Instant::now();
    let height = cluster.log.height();
    assert_eq!(cluster.send(0, &wire).await, None);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let blocks = cluster.log.height() - height;
    assert!(blocks <= 10 * (1 + started.elapsed().as_secs()), "{blocks}");
}

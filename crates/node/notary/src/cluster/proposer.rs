//! Appends a worker's records to the log, one at a time, and resends each until it is applied.

use std::time::Duration;

use quorate_storage::NotaryResult;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::clock_check::CLOCK_TOLERANCE;
use super::log::LogError;
use super::record::{Entry, Record, RecordId};
use super::replica::{MAX_TIME_LAG, Outcome};
use super::view::{NotServing, Pending, Shared, View};

/// How long an idle worker waits between records. Each costs a block on every orderer's disk.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// How long a record may take to be applied before it is sent to another orderer.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

/// The delay before a record is resent after an orderer has rejected it.
const REJECTION_DELAY: Duration = Duration::from_millis(100);

/// How long a record is resent before its requests are declined. It outlasts a leader election.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

/// The largest factor by which failed appends stretch [`RESEND_INTERVAL`] and [`APPEND_TIMEOUT`].
/// Each copy is another block to apply, so resends at a fixed rate would keep a slow worker behind.
const MAX_BACKOFF: u32 = 4;

/// The interval between clock probes while requests have time windows.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The longest pause of this machine that the replicas may not detect from the other workers' times.
const MAX_UNDETECTED_PAUSE: Duration = HEARTBEAT_INTERVAL
    .saturating_add(APPEND_TIMEOUT.saturating_mul(MAX_BACKOFF))
    .saturating_add(MAX_TIME_LAG)
    .saturating_add(CLOCK_TOLERANCE);

/// How often an idle worker updates its status with the log's height.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

/// Requests for one record, and the channel for their results.
pub(super) type Proposal = (Vec<Entry>, oneshot::Sender<Vec<NotaryResult>>);

/// The channel on which a caller of `Worker::barrier` waits.
pub(super) type Barrier = oneshot::Sender<Result<(), NotServing>>;

pub(super) struct Proposer<'a> {
    shared: &'a Shared,
    view: watch::Receiver<View>,
    next_heartbeat: Instant,
    next_probe: Instant,
    /// The current factor, from 1 to [`MAX_BACKOFF`].
    backoff: u32,
    /// The dispute about which this worker has already asked the others.
    announced_dispute: Option<String>,
}

impl<'a> Proposer<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            view: shared.view(),
            next_heartbeat: Instant::now(),
            next_probe: Instant::now(),
            backoff: 1,
            announced_dispute: None,
        }
    }

    /// Serves proposals and barriers, and writes heartbeats in between, for ever.
    pub(super) async fn run(
        mut self,
        mut proposals: mpsc::Receiver<Proposal>,
        mut barriers: mpsc::Receiver<Barrier>,
    ) {
        let mut waiting = Vec::new();
        let limit = barriers.max_capacity();
        loop {
            tokio::select! {
                Some((entries, reply)) = proposals.recv() => {
                    let _ = reply.send(self.decide(entries).await);
                }
                1.. = barriers.recv_many(&mut waiting, limit) => {
                    let result = self.append_if_serving(Vec::new(), false).await.map(drop);
                    for barrier in waiting.drain(..) {
                        let _ = barrier.send(result.clone());
                    }
                }
                _ = self.view.changed() => {}
                () = sleep(STATUS_INTERVAL) => self.shared.update(|_| {}),
            }
            self.heartbeat_if_due().await;
        }
    }

    async fn heartbeat_if_due(&mut self) {
        let (is_due, wants_reply, dispute) = {
            let view = self.view.borrow_and_update();
            if view.base(self.shared.context.log.height()).is_err() {
                return;
            }
            let needs_digest_replies = view.first_own_block.is_none()
                || view.dispute.is_some() && view.dispute != self.announced_dispute;
            let is_due = needs_digest_replies
                || view.reply_wanted.is_some()
                || view.append_failure.is_some()
                || Instant::now() >= self.next_heartbeat;
            // Probe at most once per interval. Otherwise two workers whose clocks differ would
            // reply to each other's probes for ever.
            let needs_probe = view.has_clock_problem && Instant::now() >= self.next_probe;
            let wants_reply = needs_digest_replies || needs_probe;
            (is_due, wants_reply, view.dispute.clone())
        };
        if is_due && self.append(Vec::new(), wants_reply).await.is_ok() {
            self.announced_dispute = dispute;
        }
    }

    /// Returns a result for each entry, which is [`NotaryResult::Undecided`] after any failure.
    async fn decide(&mut self, entries: Vec<Entry>) -> Vec<NotaryResult> {
        let has_windows = entries.iter().any(|entry| entry.window.is_some());
        // A pause stops both clocks of a machine, so only a new probe reveals a short one.
        let soon = self.shared.now().wall + MAX_UNDETECTED_PAUSE;
        let mut ends = entries.iter().filter_map(|entry| entry.window?.until());
        if ends.any(|end| end <= soon) {
            self.shared.update(|view| view.clock.cancel());
        }
        if has_windows {
            self.confirm_clock().await;
        }
        let wants_reply = has_windows && Instant::now() >= self.next_probe;
        let count = entries.len();
        let results = self.append_if_serving(entries, wants_reply).await;
        results.unwrap_or_else(|_| vec![NotaryResult::Undecided; count])
    }

    /// Waits briefly for a confirmation of the clock, unless there is one or the last attempt failed.
    async fn confirm_clock(&mut self) {
        let shared = self.shared;
        let is_confirmed = |view: &View| view.clock.is_confirmed(shared.now());
        let is_settled = |view: &View| view.has_clock_problem || is_confirmed(view);
        if is_settled(&self.view.borrow()) {
            return;
        }
        if self.append_if_serving(Vec::new(), true).await.is_err() {
            return;
        }
        // Reply while waiting, because another worker may be waiting for this one in the same way.
        let deadline = Instant::now() + CLOCK_TOLERANCE;
        let must_act = |view: &View| is_confirmed(view) || view.reply_wanted.is_some();
        loop {
            let _ = timeout_at(deadline, self.view.wait_for(must_act)).await;
            let is_over = is_confirmed(&self.view.borrow()) || Instant::now() >= deadline;
            if is_over || self.append(Vec::new(), false).await.is_err() {
                break;
            }
        }
        shared.update(|view| view.has_clock_problem = !is_confirmed(view));
    }

    async fn append_if_serving(
        &mut self,
        entries: Vec<Entry>,
        wants_reply: bool,
    ) -> Result<Vec<NotaryResult>, NotServing> {
        self.shared.check_serving()?;
        let results = self.append(entries, wants_reply).await?;
        // The same blocks may have revealed a divergence.
        self.shared.check_serving()?;
        Ok(results)
    }

    /// Appends a record and returns its results. After an error, the record may still be applied.
    async fn append(
        &mut self,
        entries: Vec<Entry>,
        wants_reply: bool,
    ) -> Result<Vec<NotaryResult>, NotServing> {
        let shared = self.shared;
        let id: RecordId = shared.context.entropy.bytes();
        let sent = shared.now();
        let outcome = None;
        shared.update(|view| view.pending = Some(Pending { id, sent, outcome }));
        let started = Instant::now();
        let limit = APPEND_TIMEOUT * self.backoff;
        let mut failure: Option<LogError> = None;
        let mut is_retry = self.view.borrow().append_failure.is_some();
        loop {
            let record = {
                let view = self.view.borrow_and_update();
                let base = view.base(shared.context.log.height())?;
                // A reload of the database resets the view.
                let pending = view.pending.as_ref().ok_or(NotServing::CatchingUp)?;
                if let Some(Outcome::Applied { results, .. }) = &pending.outcome {
                    let results = results.clone();
                    drop(view);
                    if started.elapsed() < APPEND_TIMEOUT {
                        self.backoff = 1;
                    }
                    self.on_applied(wants_reply);
                    return Ok(results);
                }
                let now = shared.now();
                Record {
                    id,
                    worker: shared.name.clone(),
                    base,
                    time: now.wall,
                    confirmed_by: view.clock.confirmed_by(now).cloned().collect(),
                    wants_reply,
                    entries: entries.clone(),
                }
            };
            if started.elapsed() >= limit {
                // A rejected copy adds no block, and the end of an outage must be noticed promptly.
                self.backoff =
                    if failure.is_some() { 1 } else { MAX_BACKOFF.min(self.backoff * 2) };
                let silence = || format!("no record was ordered within {limit:?}");
                let reason = failure.map_or_else(silence, |error| error.to_string());
                shared.update(|view| view.append_failure = Some(reason.clone()));
                return Err(NotServing::NoQuorum(reason));
            }
            if is_retry {
                shared.metrics.resends.inc();
            }
            failure = self.send(&record, is_retry).await.or(failure);
            is_retry = !self.clear_stale_outcome();
        }
    }

    /// Sends one copy of the pending record, and waits until it has an outcome or should be resent.
    /// Returns the log's error, if there was one.
    async fn send(&mut self, record: &Record, is_retry: bool) -> Option<LogError> {
        let sealed = record.seal(&self.shared.options.keys);
        let sent = self.shared.context.log.append(sealed, is_retry);
        let rejected = async {
            let Err(error) = sent.await else {
                return std::future::pending().await;
            };
            sleep(REJECTION_DELAY).await;
            error
        };
        let has_outcome = |view: &View| view.pending.as_ref().is_none_or(|it| it.outcome.is_some());
        tokio::select! {
            _ = self.view.wait_for(has_outcome) => None,
            () = sleep(RESEND_INTERVAL * self.backoff) => None,
            error = rejected => Some(error),
        }
    }

    /// Returns whether a copy of the pending record was ordered, but skipped as stale.
    fn clear_stale_outcome(&self) -> bool {
        let mut was_stale = false;
        self.shared.update(|view| {
            if let Some(pending) = &mut view.pending {
                was_stale = pending.outcome.take_if(|it| *it == Outcome::Stale).is_some();
            }
        });
        was_stale
    }

    fn on_applied(&mut self, was_probe: bool) {
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        if was_probe {
            self.next_probe = Instant::now() + PROBE_INTERVAL;
        }
        self.shared.update(|view| {
            view.pending = None;
            view.append_failure = None;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use quorate_ledger::TimeWindow;

    use super::*;
    use crate::cluster::fixture::{Fixture, record};

    const SECOND: Duration = Duration::from_secs(1);

    /// A record that the proposer has submitted.
    struct Sent {
        /// How long the test waited for it.
        after_millis: u128,
        is_retry: bool,
        record: Record,
    }

    /// A running proposer. The test acts as the follower and as the other worker.
    struct Harness {
        fixture: Fixture,
        proposals: mpsc::Sender<Proposal>,
        block: u64,
    }

    impl Harness {
        /// Starts a proposer, and applies its first record.
        async fn start() -> Self {
            let fixture = Fixture::serving().await;
            let shared = Arc::clone(&fixture.shared);
            let (proposals, queue) = mpsc::channel(1);
            fixture.tasks.spawn("proposer", async move {
                Proposer::new(&shared).run(queue, mpsc::channel(1).1).await
            });
            let mut harness = Self { fixture, proposals, block: 0 };
            assert!(harness.order().await.record.wants_reply, "a new worker asks for digests");
            harness
        }

        /// Proposes one entry, whose time window, if any, ends after `ends_in`.
        async fn propose(&self, ends_in: Option<Duration>) -> oneshot::Receiver<Vec<NotaryResult>> {
            let Record { mut entries, time, .. } = record();
            entries[0].window = ends_in.map(|it| TimeWindow::until_time(time + it));
            let (reply, results) = oneshot::channel();
            self.proposals.send((entries, reply)).await.unwrap();
            results
        }

        async fn next(&mut self) -> Sent {
            let started = Instant::now();
            let next = timeout_at(started + 60 * SECOND, self.fixture.appended.recv());
            let (sealed, is_retry) = next.await.unwrap().unwrap();
            let (record, _) = Record::open(&sealed, &self.fixture.shared.options.keys).unwrap();
            Sent { after_millis: started.elapsed().as_millis(), is_retry, record }
        }

        /// Returns the delay before each of the next `count` records, none of which is ordered.
        async fn delays(&mut self, count: usize) -> Vec<u128> {
            let mut delays = Vec::new();
            for _ in 0..count {
                delays.push(self.next().await.after_millis);
            }
            delays
        }

        /// Applies `record` as the next block, and commits its entries.
        fn apply(&mut self, record: &Record) {
            let shared = &self.fixture.shared;
            let results = vec![NotaryResult::Committed; record.entries.len()];
            let outcome = Outcome::Applied { agrees: true, results };
            self.block += 1;
            shared.update(|view| {
                view.block = Some(self.block);
                match record.worker == shared.name {
                    true => view.on_own_record(self.block, record, outcome),
                    false => view.on_other_record(self.block, record, &outcome, shared.now()),
                }
            });
        }

        async fn order(&mut self) -> Sent {
            let sent = self.next().await;
            self.apply(&sent.record);
            sent
        }

        /// Orders the next record. Returns its delay, its number of entries and `wants_reply`.
        async fn step(&mut self) -> (u128, usize, bool) {
            let Sent { after_millis, record, .. } = self.order().await;
            (after_millis, record.entries.len(), record.wants_reply)
        }

        /// Applies a record of the other worker, whose clock is slow by `lag`.
        fn other_writes(&mut self, lag: Duration, wants_reply: bool) {
            let mut record = Record { wants_reply, ..record() };
            record.base.block = self.block;
            record.time = record.time - lag;
            self.apply(&record);
        }

        fn has_clock_problem(&self) -> bool {
            self.fixture.shared.status().borrow().clock_problem.is_some()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_worker_writes_heartbeats_and_replies_at_once() {
        let mut worker = Harness::start().await;
        assert_eq!(worker.step().await, (10_000, 0, false));
        worker.other_writes(Duration::ZERO, true);
        assert_eq!(worker.step().await, (0, 0, false));
        worker.other_writes(Duration::ZERO, false);
        assert_eq!(worker.step().await, (10_000, 0, false));
    }

    #[tokio::test(start_paused = true)]
    async fn worker_asks_for_digests_once_per_dispute() {
        let mut worker = Harness::start().await;
        for dispute in ["first", "second"] {
            worker.fixture.shared.update(|view| view.dispute = Some(dispute.to_owned()));
            assert_eq!(worker.step().await, (0, 0, true));
            assert_eq!(worker.step().await, (10_000, 0, false));
        }
        worker.fixture.shared.update(|view| view.dispute = None);
        assert_eq!(worker.step().await, (10_000, 0, false));
    }

    #[tokio::test(start_paused = true)]
    async fn lost_record_is_resent_to_another_orderer_and_stale_record_to_the_same() {
        let mut worker = Harness::start().await;
        let results = worker.propose(None).await;
        let first = worker.next().await;
        let second = worker.next().await;
        worker.fixture.shared.update(|view| view.on_own_record(2, &first.record, Outcome::Stale));
        let third = worker.next().await;
        let fourth = worker.order().await;
        let copies = [&first, &second, &third, &fourth];
        let expected = [(0, false), (500, true), (0, false), (500, true)];
        assert_eq!(copies.map(|it| (it.after_millis, it.is_retry)), expected);
        assert!(copies.iter().all(|it| it.record == first.record));
        assert_eq!(results.await.unwrap(), [NotaryResult::Committed]);
        assert_eq!(worker.fixture.shared.metrics.resends.get(), 2);
    }

    #[rstest::rstest]
    #[case::prompt_record_ends_it(Duration::ZERO, 500)]
    #[case::slow_record_does_not(APPEND_TIMEOUT, 2_000)]
    #[tokio::test(start_paused = true)]
    async fn resends_back_off(#[case] delay: Duration, #[case] later_interval: u128) {
        let mut worker = Harness::start().await;
        let results = worker.propose(None).await;
        let expected = [&[0][..], &[500; 6], &[1_000; 6], &[2_000; 11]].concat();
        assert_eq!(worker.delays(expected.len()).await, expected);
        assert_eq!(results.await.unwrap(), [NotaryResult::Undecided]);

        let first_copy = worker.next().await;
        sleep(delay).await;
        while worker.fixture.appended.try_recv().is_ok() {}
        worker.apply(&first_copy.record);
        let _results = worker.propose(None).await;
        assert_eq!(worker.delays(2).await, [0, later_interval]);
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_record_is_resent_without_backoff() {
        let mut worker = Harness::start().await;
        worker.fixture.log.is_rejecting.store(true, Ordering::Relaxed);
        let _results = worker.propose(None).await;
        assert_eq!(worker.delays(31).await[1..], [100; 30]);
        let reason = NotServing::NoQuorum("no leader".to_owned());
        assert_eq!(worker.fixture.shared.check_serving(), Err(reason));
        worker.fixture.log.is_rejecting.store(false, Ordering::Relaxed);
        assert_eq!(worker.delays(2).await, [100, 500]);
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_of_the_clock_is_reused_unless_a_window_ends_soon() {
        let mut worker = Harness::start().await;
        let late = Some(27 * SECOND);
        for ends_in in [late, Some(26 * SECOND)] {
            let _results = worker.propose(ends_in).await;
            assert_eq!(worker.step().await, (0, 0, true));
            sleep(SECOND / 2).await;
            worker.other_writes(Duration::ZERO, false);
            let sent = worker.order().await;
            assert_eq!(sent.after_millis, 0);
            assert_eq!(sent.record.confirmed_by, ["B"]);
            assert!(!worker.has_clock_problem());
        }
        // A record with a time window doubles as a probe, once per interval.
        sleep(PROBE_INTERVAL).await;
        for (ends_in, is_probe) in [(None, false), (late, true), (late, false)] {
            let _results = worker.propose(ends_in).await;
            assert_eq!(worker.step().await, (0, 1, is_probe));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn worker_with_unconfirmed_clock_waits_once_and_keeps_probing() {
        let mut worker = Harness::start().await;
        let hour = 3_600 * SECOND;
        let _results = worker.propose(Some(hour)).await;
        assert_eq!(worker.step().await, (0, 0, true));
        sleep(SECOND / 4).await;
        worker.other_writes(hour, true);
        assert_eq!(worker.step().await, (0, 0, false), "it replies while it waits");
        assert_eq!(worker.step().await, (750, 1, true));
        assert!(worker.has_clock_problem());
        let _results = worker.propose(Some(hour)).await;
        assert_eq!(worker.step().await, (0, 1, false));

        for is_probe in [false, true] {
            worker.other_writes(hour, true);
            assert_eq!(worker.step().await, (0, 0, is_probe));
            sleep(PROBE_INTERVAL).await;
        }
        assert!(worker.has_clock_problem());
        worker.other_writes(Duration::ZERO, false);
        assert!(!worker.has_clock_problem());
    }
}

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_flow::{Partition, StreamId};
use quorate_identity::X500Name;
use quorate_runtime::{ManualClock, Metrics};
use quorate_storage::lease::{AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{Options, Received, Relevance, RpcAuditFilter, RpcInvocation, migrate};

use super::*;

const START: &str = "2026-11-20T14:00:00Z";

fn mode(schedule: &str, seconds: u64) -> MaintenanceMode {
    MaintenanceMode {
        archive: None,
        schedule: schedule.parse().unwrap(),
        duration: Duration::from_secs(seconds),
        rpc_audit_retention: Period::Days(100),
        processed_messages: Some(ProcessedMessageCleanup {
            general_retention_days: None,
            sender_retention_days: 7,
        }),
    }
}

/// The maintenance scheduler, running on a manually advanced clock.
struct TestScheduler {
    maintenance: Arc<MaintenanceScheduler>,
    clock: ManualClock,
    /// The number of maintenance windows that have started.
    started: Arc<AtomicUsize>,
}

impl TestScheduler {
    /// Starts a scheduler whose windows are configured to take `expected_seconds` but take
    /// `actual_seconds`.
    fn start(schedule: &str, expected_seconds: u64, actual_seconds: u64) -> Self {
        let start: Timestamp = START.parse().unwrap();
        let (clock, manual) = Clock::manual(start.as_micros());
        let maintenance = Arc::new(MaintenanceScheduler {
            mode: mode(schedule, expected_seconds),
            clock: clock.clone(),
            shutdown: Shutdown::new(),
            metrics: MaintenanceMetrics::new(&Metrics::new()),
        });
        let started = Arc::new(AtomicUsize::new(0));
        let running = maintenance.clone();
        let count = started.clone();
        tokio::spawn(async move {
            let window = || {
                count.fetch_add(1, Ordering::SeqCst);
                running.clock.sleep(Duration::from_secs(actual_seconds))
            };
            running.run_windows(window).await;
        });
        Self { maintenance, clock: manual, started }
    }

    /// Advances the clock one second at a time, letting tasks run after each step.
    async fn advance(&self, seconds: u64) {
        for _ in 0..seconds {
            self.run_ready_tasks().await;
            self.clock.advance(Duration::from_secs(1));
        }
        self.run_ready_tasks().await;
    }

    async fn run_ready_tasks(&self) {
        // The runtime is single-threaded, so every ready task has run after a few yields.
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }

    /// Returns the numbers of started, finished, overrun and missed maintenance windows.
    fn counts(&self) -> (usize, u64, u64, u64) {
        let metrics = &self.maintenance.metrics;
        (
            self.started.load(Ordering::SeqCst),
            metrics.windows.get(),
            metrics.overruns.get(),
            metrics.missed.get(),
        )
    }
}

#[tokio::test]
async fn windows_start_on_schedule() {
    let scheduler = TestScheduler::start("0 30 14,15 * * 5", 600, 60);
    scheduler.advance(29 * 60 + 59).await;
    assert_eq!(scheduler.counts(), (0, 0, 0, 0));
    scheduler.advance(1).await;
    assert_eq!(scheduler.counts(), (1, 0, 0, 0));
    assert_eq!(scheduler.maintenance.metrics.running.get(), 1);
    scheduler.advance(60).await;
    assert_eq!(scheduler.counts(), (1, 1, 0, 0));
    assert_eq!(scheduler.maintenance.metrics.running.get(), 0);
    scheduler.advance(3_600).await;
    assert_eq!(scheduler.counts(), (2, 2, 0, 0));
}

#[tokio::test]
async fn overrun_is_counted_and_skips_windows() {
    // A window every minute, expected to take 10 s but taking 130 s. Two windows are missed, and
    // the next starts on time.
    let scheduler = TestScheduler::start("0 * * * * *", 10, 130);
    scheduler.advance(60 + 129).await;
    assert_eq!(scheduler.counts(), (1, 0, 0, 0));
    scheduler.advance(1).await;
    assert_eq!(scheduler.counts(), (1, 1, 1, 2));
    scheduler.advance(49).await;
    assert_eq!(scheduler.counts(), (1, 1, 1, 2));
    scheduler.advance(1).await;
    assert_eq!(scheduler.counts(), (2, 1, 1, 2));
}

#[tokio::test]
async fn late_window_is_missed() {
    let scheduler = TestScheduler::start("0 30 14,15 * * 5", 600, 1);
    scheduler.advance(1).await;
    // Simulate a suspended host or a corrected clock.
    let later: Timestamp = "2026-11-20T14:40:00Z".parse().unwrap();
    scheduler.clock.set_wall_micros(later.as_micros());
    scheduler.advance(CLOCK_POLL_INTERVAL.as_secs()).await;
    assert_eq!(scheduler.counts(), (0, 0, 0, 1));
    scheduler.advance(50 * 60).await;
    assert_eq!(scheduler.counts(), (1, 1, 0, 1));
}

#[tokio::test]
async fn clock_set_back_repeats_windows() {
    let scheduler = TestScheduler::start("0 30 14,15 * * 5", 600, 1);
    scheduler.advance(31 * 60).await;
    assert_eq!(scheduler.counts(), (1, 1, 0, 0));
    let earlier: Timestamp = "2026-11-20T14:20:00Z".parse().unwrap();
    scheduler.clock.set_wall_micros(earlier.as_micros());
    scheduler.advance(11 * 60).await;
    assert_eq!(scheduler.counts(), (2, 2, 0, 0));
}

#[tokio::test]
async fn shutdown_interrupts_wait() {
    let scheduler = TestScheduler::start("0 0 0 29 2 *", 600, 1);
    scheduler.advance(1).await;
    assert_eq!(Arc::strong_count(&scheduler.maintenance), 2);
    scheduler.maintenance.shutdown.request("the test has finished");
    scheduler.run_ready_tasks().await;
    assert_eq!(Arc::strong_count(&scheduler.maintenance), 1);
}

#[test]
fn retention_uses_longer_period_and_event_horizon() {
    let days = |days: u64| Duration::from_secs(days * 86_400);
    let cleanup = |general, sender| ProcessedMessageCleanup {
        general_retention_days: general,
        sender_retention_days: sender,
    };
    assert_eq!(cleanup(None, 7).retention(days(30)), days(37));
    assert_eq!(cleanup(None, 7).retention(days(36_500)), days(372));
    assert_eq!(cleanup(Some(334), 445).retention(days(30)), days(445));
    assert_eq!(cleanup(Some(500), 7).retention(days(30)), days(500));
    let tasks = MaintenanceTask::from_config(&mode("0 0 0 * * *", 1), days(30));
    let now: Timestamp = START.parse().unwrap();
    assert_eq!(tasks.len(), 2);
    assert_eq!(tasks[0].cutoff(now), now - days(100));
    assert_eq!(tasks[1].cutoff(now), now - days(37));
}

/// Runs the maintenance tasks against real tables. Expired rows are deleted, and everything else is
/// kept.
#[tokio::test(flavor = "multi_thread")]
async fn tasks_delete_only_expired_rows() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/node.db", dir.path().display());
    let options: Options = url.parse().unwrap();
    let store = Store::connect(options, Vec::new()).await.unwrap();
    migrate::execute(&store).await.unwrap();
    let holder = Holder::this_process("machine", "/opt/node");
    let mut candidate = Candidate::new(&store, "node", holder, Policy::Always);
    let AcquireOutcome::Acquired(fence) = candidate.try_acquire().await.unwrap() else {
        panic!("the lease is unexpectedly held")
    };
    let (writer, service) = store.writer(fence, Relevance::default());
    let service = tokio::spawn(service.run());
    let peer: X500Name = "O=PartyB, L=Osaka, C=JP".parse().unwrap();
    for epoch in 1..=3 {
        let message = Received {
            stream: StreamId { peer: peer.clone(), partition: Partition::FIRST },
            epoch: [epoch; 16],
            sequence: 1,
            envelope: vec![epoch].into(),
            witness: None,
            is_repeat: false,
            connection: None,
        };
        let unit = UnitOfWork::receive(vec![message]);
        writer.commit(unit).await.unwrap();
    }
    let count = 2 * quorate_storage::MAX_CLEANUP_ROWS + 1;
    let calls = (0..count).map(|number| RpcInvocation {
        id: u128::from(number).to_be_bytes(),
        username: "ops".into(),
        interface: "test",
        action: "nodeInfo".into(),
        parameters: String::new(),
        allowed: true,
    });
    let calls = UnitOfWork { rpc_audit: calls.collect(), ..UnitOfWork::default() };
    writer.commit(calls).await.unwrap();
    // Wait until the database clock is past the timestamps of all rows.
    let written = store.now().await.unwrap();
    while store.now().await.unwrap() <= written {}

    let cleaner = TableCleaner { store: store.clone(), writer, shutdown: Shutdown::new() };
    let metrics = MaintenanceMetrics::new(&Metrics::new());
    let unexpired = [
        MaintenanceTask::RpcAudit { retention: Period::Days(1) },
        MaintenanceTask::ProcessedMessages { retention: Duration::from_secs(60) },
    ];
    for task in unexpired {
        assert_eq!(cleaner.perform(task, &metrics).await.unwrap(), 0);
    }
    let all = RpcAuditFilter::default();
    let calls = store.rpc_audit(&all, None, 10_000).await.unwrap();
    assert_eq!(calls.len(), count as usize);

    // A `Period` is at least one day, so query the store directly with the current time as the
    // cutoff.
    let now = store.now().await.unwrap();
    let outdated = store.outdated_rpc_audit(now).await.unwrap();
    let unit = UnitOfWork::cleanup(outdated);
    let removed = cleaner.writer.commit(unit).await.unwrap().removed_rows;
    assert_eq!(removed, u64::from(quorate_storage::MAX_CLEANUP_ROWS));
    let expired = MaintenanceTask::ProcessedMessages { retention: Duration::ZERO };
    assert_eq!(cleaner.perform(expired, &metrics).await.unwrap(), 2);
    assert_eq!(cleaner.perform(expired, &metrics).await.unwrap(), 0);
    assert_eq!(store.inbox(None, 10).await.unwrap().len(), 3);
    drop(cleaner);
    service.await.unwrap();
}

//! Tests that the lease allows only one writer, even if holders are slow, suspended or killed.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{Checkpoint, FlowId, PartitionSet};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{
    DatabaseUrl, Engine, Error, Operation, Options, ResponseBuilder, Store, UnitOfWork, WriterExit,
    migrate,
};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, tier};
use rstest::rstest;
use rustix::process::Signal;
use tokio::time::{Instant, timeout};

use crate::shared_leases::{HOUR, SHARED, age, claiming, join};
use crate::support::*;

/// Limits a takeover that a defect would delay for an hour.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a candidate for the exclusive lease, which expires after `wait_millis`.
fn candidate(store: &Store, holder: Holder, wait_millis: u64) -> Candidate {
    let policy = Policy::Exclusive {
        update_interval: Duration::from_millis(wait_millis / 3),
        wait_interval: Duration::from_millis(wait_millis),
    };
    Candidate::new(store, "node", holder, policy)
}

fn ids(flows: &[Checkpoint]) -> Vec<FlowId> {
    flows.iter().map(|checkpoint| checkpoint.flow).collect()
}

/// Returns a holder on another host, whose liveness cannot be checked locally.
fn remote_holder(machine: &str) -> Holder {
    let mut holder = holder(machine);
    holder.process.host = "elsewhere".into();
    holder
}

/// The error for a corrupt lease row contains an SQL statement that repairs the row.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_lease_error_gives_working_remedy(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut first = candidate(&store, remote_holder("a"), 60_000);
    acquired(first.try_acquire().await);
    db.run_sql("UPDATE leases SET generation = -1").await;
    let mut second = candidate(&store, remote_holder("b"), 60_000);
    let message = second.try_acquire().await.unwrap_err().to_string();
    let (_, remedy) = message.split_once(" run ").expect("a remedy");
    let (remedy, _) = remedy.split_once(", and").expect("an SQL statement");
    db.run_sql(remedy).await;
    let fence = acquired(second.try_acquire().await);
    assert_eq!(fence.generation(), 2);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn lease_is_held_until_expired_or_released(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    assert_eq!(lease::current(&store, "node").await.unwrap(), None);
    let mut first = candidate(&store, remote_holder("a"), 60_000);
    let fence = acquired(first.try_acquire().await);
    assert_eq!((fence.generation(), fence.instance()), (1, "a:/opt/node"));

    let mut second = candidate(&store, remote_holder("b"), 60_000);
    let AcquireOutcome::Held { lease, expires_in } = second.try_acquire().await.unwrap() else {
        panic!("the lease is held")
    };
    assert_eq!((lease.holder.machine.as_str(), lease.generation), ("a", 1));
    assert!(expires_in > Duration::from_secs(50) && lease.age() < Duration::from_secs(10));
    lease::renew(&store, &fence).await.unwrap();
    assert_eq!(lease::current(&store, "other").await.unwrap(), None);

    lease::release(&store, &fence).await.unwrap();
    let renewal = lease::renew(&store, &fence).await;
    assert!(matches!(renewal, Err(Error::Fenced { .. })));
    let fence = acquired(second.try_acquire().await);
    assert_eq!(fence.generation(), 2);
    let terms = lease::history(&store, "node", 10).await.unwrap();
    let terms: Vec<_> =
        terms.iter().map(|term| (term.generation, term.holder.machine.as_str())).collect();
    assert_eq!(terms, [(2, "b"), (1, "a")]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn takeover_waits_for_lease_expiry(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut first = candidate(&store, remote_holder("a"), 600);
    let fence = acquired(first.try_acquire().await);
    let mut second = candidate(&store, remote_holder("b"), 600);
    let mut renewed = Instant::now();
    // A stalled host can let the lease expire between a renewal and the next attempt. So the test
    // checks only that the takeover, whenever it happens, comes a full interval after the last
    // renewal.
    let next = 'takeover: {
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            renewed = Instant::now();
            lease::renew(&store, &fence).await.unwrap();
            if let AcquireOutcome::Acquired(next) = second.try_acquire().await.unwrap() {
                break 'takeover next;
            }
        }
        let next = timeout(TAKEOVER_TIMEOUT, second.acquire()).await;
        next.expect("the lease expires").unwrap()
    };
    let waited = renewed.elapsed();
    assert!(waited > Duration::from_millis(500), "{waited:?}");
    assert_eq!(next.generation(), 2);
    let error = lease::renew(&store, &fence).await.unwrap_err();
    assert_contains(&error, "generation 2 of b:/opt/node");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn dead_local_holder_is_replaced_immediately(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut dead = holder("a");
    let mut child = Command::new("true").spawn().unwrap();
    dead.process.id = child.id();
    child.wait().unwrap();
    acquired(candidate(&store, dead, 3_600_000).try_acquire().await);
    let mut second = candidate(&store, holder("a"), 3_600_000);
    acquired(second.try_acquire().await);
    // The new holder is this process, which is alive.
    let mut third = candidate(&store, holder("b"), 3_600_000);
    let outcome = third.try_acquire().await.unwrap();
    assert!(matches!(outcome, AcquireOutcome::Held { .. }));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_one_candidate_acquires_lease(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    for round in 1..=3u64 {
        let mut candidates = Vec::new();
        for number in 0..6 {
            let store = store.clone();
            candidates.push(tokio::spawn(async move {
                let holder = remote_holder(&format!("machine {number}"));
                match candidate(&store, holder, 60_000).try_acquire().await {
                    // On a heavily loaded host, another candidate can block the attempt for too
                    // long.
                    Err(Error::TakeoverBlocked { .. }) => None,
                    outcome => Some(outcome.unwrap()),
                }
            }));
        }
        let mut fences = Vec::new();
        for candidate in candidates {
            if let Some(AcquireOutcome::Acquired(fence)) = candidate.await.unwrap() {
                fences.push(fence);
            }
        }
        assert_eq!(fences.len(), 1);
        assert_eq!(fences[0].generation(), round);
        lease::release(&store, &fences[0]).await.unwrap();
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn old_generation_is_fenced(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let old = node(&db).await;
    old.start_flow(flow(1)).await;
    let fence = take_lease(&old.store, "b").await;
    let error = old.commit_error(starting(2..3)).await;
    assert!(is_fenced(&error), "{error}");
    let WriterExit::Fenced(reason) = old.service.await.unwrap() else {
        panic!("the writer must stop")
    };
    assert_contains(&reason, "generation 2 of b:/opt/node");
    assert!(old.writer.commit(starting(2..3)).await.is_err());
    let new = with_fence(old.store.clone(), fence);
    new.start_flow(flow(3)).await;
    let flows = new.unfinished().await;
    assert_eq!(ids(&flows), [flow(1), flow(3)]);
    let record = new.store.flow(flow(3)).await.unwrap().unwrap();
    assert_eq!((&*record.owner, record.generation), ("b:/opt/node", 2));
    // Releasing the lease also fences the writer.
    let released = lease::release(&new.store, new.writer.fence());
    released.await.unwrap();
    let error = new.commit_error(UnitOfWork::step(step(flow(3)))).await;
    assert!(is_fenced(&error), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn generation_is_not_reused_after_row_deletion(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let old = node(&db).await;
    old.start_flow(flow(1)).await;
    db.run_sql("DELETE FROM leases").await;
    let fence = take_lease(&old.store, "b").await;
    assert_eq!(fence.generation(), 2);
    let error = old.commit_error(UnitOfWork::step(step(flow(1)))).await;
    assert!(is_fenced(&error), "{error}");
}

const CHILD_URL: &str = "TEST_CHILD_URL";
const CHILD_MODE: &str = "TEST_CHILD_MODE";

/// Returns a unit that runs `callback` in a transaction that locks all commit logs. Without the
/// operation, the writer would run it before the transaction.
fn calling_in_transaction(callback: ResponseBuilder) -> UnitOfWork {
    let mut unit = UnitOfWork::of(Operation::PauseFlows);
    unit.notary = notarising(Vec::new(), callback).notary;
    unit
}

/// The body of the child process that the tests below start. It acquires the lease and commits one
/// unit. It then blocks inside a second commit, with a shared lease in `shared` mode. In `flood`
/// mode it commits forever instead, and in `busy` mode it does so with slow transactions. In `sql`
/// mode it has a shared lease, and runs each line of its input on the SQLite file.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "started by other tests"]
async fn child_process() {
    let url = std::env::var(CHILD_URL).expect("only another test may start this one");
    let mut options: Options = url.parse().unwrap();
    // Only the takeover may end this process's transaction.
    options.idle_transaction_timeout = Duration::from_secs(3_600);
    let store = Store::connect(options.clone(), vec![coins()]).await.unwrap();
    migrate::check_current(&store).await.unwrap();
    let mode = std::env::var(CHILD_MODE).unwrap();
    let mut candidate = match mode.as_str() {
        "shared" | "busy" | "sql" => Candidate::new(&store, "node", holder("a"), SHARED),
        _ => candidate(&store, holder("a"), 60_000),
    };
    let node = with_fence(store, acquired(candidate.try_acquire().await));
    node.commit(claiming(PartitionSet::ALL)).await;
    node.start_flow(flow(1)).await;
    if let ("sql", DatabaseUrl::Sqlite { path }) = (mode.as_str(), &options.url) {
        let connection = rusqlite::Connection::open(path).unwrap();
        for line in std::io::stdin().lines() {
            connection.execute_batch(&line.unwrap()).unwrap();
            println!("child: done");
        }
        return;
    }
    if mode == "busy" {
        println!("child: writing");
        let slow = |_: &[_]| {
            std::thread::sleep(Duration::from_millis(50));
            Ok(Vec::new())
        };
        let commit_forever = async || {
            loop {
                node.commit(calling_in_transaction(Arc::new(slow))).await;
            }
        };
        // With several callers, the writer rarely finds its queue empty.
        futures::future::join_all([(); 3].map(|()| commit_forever())).await;
    }
    if mode == "flood" {
        println!("child: writing");
        for number in 10..u64::MAX {
            node.commit(start_and_send(number)).await;
            println!("child: {number}");
        }
    }
    let stop = |_: &[_]| {
        println!("child: stopping");
        // The parent stops this process here, and closes the pipe after resuming it.
        std::io::stdin().read_line(&mut String::new()).unwrap();
        // After resuming, nothing in this transaction may become durable.
        Ok(Vec::new())
    };
    let mut unit = calling_in_transaction(Arc::new(stop));
    unit.steps.push(start(flow(2), None));
    match node.writer.commit(unit).await {
        Ok(_) => println!("child: committed"),
        Err(error) => println!("child: refused, fenced {}", is_fenced(&error)),
    }
}

struct Process {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl Process {
    fn start(db: &Db, mode: &str) -> Self {
        Self::start_program(&std::env::current_exe().unwrap(), db, mode)
    }

    fn start_program(program: &Path, db: &Db, mode: &str) -> Self {
        let url = match (&db.server, &db.options.url) {
            (Some(server), _) => server.url(&db.name),
            (None, url) => url.to_string(),
        };
        let mut child = Command::new(program)
            .arg("leases::child_process")
            .args(["--exact", "--ignored", "--nocapture"])
            .env(CHILD_URL, url)
            .env(CHILD_MODE, mode)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    /// Returns the child's next status line.
    fn next_message(&mut self) -> Option<String> {
        let message = |line: String| Some(line.split_once("child: ")?.1.trim().to_owned());
        self.lines.find_map(|line| message(line.ok()?))
    }

    /// Makes a child in `sql` mode run `sql`.
    fn run_sql(&mut self, sql: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{sql}").unwrap();
        assert_eq!(self.next_message().as_deref(), Some("done"), "{sql}");
    }

    fn suspend(&self) {
        self.signal(Signal::STOP);
        self.wait_until_stopped();
    }

    fn wait_until_stopped(&self) {
        let stat = format!("/proc/{}/stat", self.child.id());
        for _ in 0..1_000 {
            let state = std::fs::read_to_string(&stat).unwrap();
            if state[state.rfind(')').unwrap()..].starts_with(") T") {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the child did not stop");
    }

    fn signal(&self, signal: Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The child may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A holder suspended inside an open transaction neither delays the takeover nor commits after it
/// resumes.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn suspended_holder_does_not_block_takeover(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut process = Process::start(&db, "stop");
    assert_eq!(process.next_message().as_deref(), Some("stopping"));
    process.signal(Signal::STOP);
    process.wait_until_stopped();

    // With this policy, the candidate does not wait for the lease to expire.
    let mut candidate = Candidate::new(&store, "node", holder("b"), Policy::Always);
    let attempt = timeout(TAKEOVER_TIMEOUT, candidate.try_acquire()).await;
    let fence = acquired(attempt.expect("the takeover is not blocked"));
    assert_eq!(fence.generation(), 2);
    let node = with_fence(store, fence);
    node.start_flow(flow(3)).await;

    if engine == Postgres {
        process.signal(Signal::CONT);
        drop(process.child.stdin.take());
        // The writer plans the commit again before it reaches the fence.
        let mut messages = std::iter::from_fn(|| process.next_message());
        assert_eq!(messages.find(|it| it != "stopping").unwrap(), "refused, fenced true");
    } else {
        // SQLite is shared only within one host, so the takeover kills the holder.
        assert_eq!(process.child.wait().unwrap().signal(), Some(9));
    }
    let flows = node.unfinished().await;
    assert_eq!(ids(&flows), [flow(1), flow(3)]);
    node.start_flow(flow(4)).await;
}

/// An instance suspended inside a transaction blocks the others only briefly, long before its lease
/// lapses.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn suspended_shared_holder_is_evicted(
    #[values((Sqlite, false), (Sqlite, true), (Postgres, true))] case: (Engine, bool),
) {
    let (engine, by_commit) = case;
    let db = database(engine).await;
    let store = db.store().await;
    let node = join(&store, "b").await;
    let mut process = Process::start(&db, "shared");
    assert_eq!(process.next_message().as_deref(), Some("stopping"));
    if engine == Sqlite {
        let is_killed = lease::evict_stalled_writer(&store).await.unwrap();
        assert!(!is_killed, "the process is only slow");
    }
    process.signal(Signal::STOP);
    process.wait_until_stopped();

    if by_commit {
        let committed = timeout(TAKEOVER_TIMEOUT, node.set("name", "value")).await;
        committed.expect("the commit is not blocked");
    } else {
        lease::renew(&store, node.writer.fence()).await.unwrap();
    }
    assert_eq!(ids(&node.unfinished().await), [flow(1)]);
    if engine == Postgres {
        // The instance has kept its lease, so it retries.
        process.signal(Signal::CONT);
        drop(process.child.stdin.take());
        let mut messages = std::iter::from_fn(|| process.next_message());
        assert_eq!(messages.find(|it| it != "stopping").unwrap(), "committed");
    } else {
        assert_eq!(process.child.wait().unwrap().signal(), Some(9));
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn suspended_holder_does_not_block_revocation(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut process = Process::start(&db, "stop");
    assert_eq!(process.next_message().as_deref(), Some("stopping"));
    process.signal(Signal::STOP);
    process.wait_until_stopped();

    // A standby neither waits for an exclusive holder nor kills it while its lease is live.
    let mut standby = candidate(&store, holder("b"), 60_000);
    standby.stand_by().await.unwrap();
    assert!(engine == Postgres || !lease::evict_stalled_writer(&store).await.unwrap());
    let lease = lease::current(&store, "node").await.unwrap().unwrap();
    let revoked = timeout(TAKEOVER_TIMEOUT, standby.revoke(&lease)).await;
    assert!(revoked.expect("the revocation is not blocked").unwrap());
}

const LAPSE: &str = "UPDATE leases SET renewed_at = 0";

#[rstest]
#[case::lapsed(LAPSE, false, true)]
#[case::lapsed_exclusive("UPDATE leases SET renewed_at = 0, shared = 0", true, false)]
#[case::suspended_standby("UPDATE leases SET released = 1, shared = 0", true, true)]
#[case::revoked("UPDATE leases SET released = 1, wait_interval = 0, renewed_at = 0", false, false)]
#[case::starting("DELETE FROM leases", false, false)]
#[case::suspended_while_starting("DELETE FROM leases", true, true)]
#[tokio::test(flavor = "multi_thread")]
async fn lease_decides_whether_the_lock_holder_is_killed(
    #[case] change: &str,
    #[case] is_suspended: bool,
    #[case] is_killed: bool,
) {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let mut process = Process::start(&db, "sql");
    process.run_sql(&format!("{change}; BEGIN IMMEDIATE"));
    if is_suspended {
        process.suspend();
    }
    assert_eq!(lease::evict_stalled_writer(&store).await.unwrap(), is_killed);
    if is_killed {
        assert_eq!(process.child.wait().unwrap().signal(), Some(9));
    } else {
        process.signal(Signal::CONT);
        process.run_sql("COMMIT");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_program_is_never_killed() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let this_program = std::env::current_exe().unwrap();
    let directory = tempfile::tempdir_in(this_program.parent().unwrap()).unwrap();
    let program = directory.path().join("another program");
    std::fs::hard_link(&this_program, &program).unwrap();
    let mut process = Process::start_program(&program, &db, "sql");
    process.run_sql("DELETE FROM leases; BEGIN IMMEDIATE");
    process.suspend();
    assert!(!lease::evict_stalled_writer(&store).await.unwrap());
}

/// The eviction is not polled while the process acts, so the process is never too late.
#[rstest]
#[case::unlocks(false, "ROLLBACK")]
#[case::renews(
    false,
    "UPDATE leases SET renewals = 99, renewed_at = 1 << 60; COMMIT; BEGIN IMMEDIATE"
)]
#[case::resumes(true, "")]
#[tokio::test(flavor = "multi_thread")]
async fn lock_holder_that_makes_progress_is_spared(#[case] is_suspended: bool, #[case] sql: &str) {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let mut process = Process::start(&db, "sql");
    if !is_suspended {
        process.run_sql(LAPSE);
    }
    process.run_sql("BEGIN IMMEDIATE");
    if is_suspended {
        process.suspend();
    }
    let mut eviction = Box::pin(lease::evict_stalled_writer(&store));
    // This is shorter than the time for which the eviction watches the process.
    let observation = Duration::from_millis(if is_suspended { 80 } else { 500 });
    tokio::select! {
        biased;
        () = tokio::time::sleep(observation) => {}
        evicted = &mut eviction => panic!("{evicted:?}"),
    }
    process.signal(Signal::CONT);
    process.run_sql(sql);
    assert!(!eviction.await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn busy_process_does_not_starve_others_on_sqlite() {
    const ROUNDS: u64 = 5;
    let _machine = quorate_testkit::machine::exclusive();
    let db = database(Sqlite).await;
    let store = db.store().await;
    let node = join(&store, "b").await;
    let mut process = Process::start(&db, "busy");
    assert_eq!(process.next_message().as_deref(), Some("writing"));
    let commits = async || -> u64 {
        let sql = "SELECT SUM(commits) AS n FROM commit_logs WHERE is_latest = 1";
        let rows = store.ad_hoc_query(sql, 1).await;
        let mut digits = rows.unwrap().remove(0);
        digits.retain(|c| c.is_ascii_digit());
        digits.parse().unwrap()
    };
    let mut commits_waited = 0;
    for round in 0..2 * ROUNDS {
        let last = commits().await;
        until("the other process is writing", async || commits().await > last).await;
        let before = commits().await;
        match round % 2 {
            0 => _ = lease::renew(&store, node.writer.fence()).await.unwrap(),
            _ => node.set("name", "value").await,
        }
        commits_waited += commits().await - before;
    }
    assert!(commits_waited <= 10 * ROUNDS, "{commits_waited}");
}

/// A process killed while writing leaves only complete units, including all acknowledged ones, and
/// does not block the takeover.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_writer_leaves_whole_units(#[values(Sqlite, Postgres)] engine: Engine) {
    for round in 0..tier::scale(1, 3u64) {
        let db = database(engine).await;
        let store = db.store().await;
        let mut process = Process::start(&db, "flood");
        assert_eq!(process.next_message().as_deref(), Some("writing"));
        let mut confirmed = 0;
        for _ in 0..20 + 7 * round {
            confirmed = process.next_message().unwrap().parse().unwrap();
        }
        process.signal(Signal::KILL);
        while let Some(message) = process.next_message() {
            // The last line may be cut off.
            confirmed = message.parse::<u64>().unwrap_or(0).max(confirmed);
        }
        process.child.wait().unwrap();
        let mut candidate = candidate(&store, holder("b"), 3_600_000);
        let fence = timeout(TAKEOVER_TIMEOUT, candidate.acquire()).await;
        let fence = fence.expect("a dead process is known to be dead").unwrap();
        let node = with_fence(store, fence);
        let flows = node.unfinished().await.len() as u64;
        let messages = node.queued_after(0).await as u64;
        assert_eq!(flows, messages + 1);
        assert!(messages >= confirmed - 9, "{messages} messages, {confirmed} confirmed");
        node.start_flow(flow(5)).await;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn every_commit_is_a_heartbeat(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let heartbeats = node.writer.heartbeats();
    assert_eq!(*heartbeats.borrow(), None);
    let before = lease::current(&node.store, "node").await.unwrap().unwrap();
    clock_tick(&node.store).await;
    let started = Instant::now();
    node.set("name", "value").await;
    let heartbeat = heartbeats.borrow().expect("a commit is a heartbeat");
    assert!(started <= heartbeat && heartbeat <= Instant::now());
    let after = lease::current(&node.store, "node").await.unwrap().unwrap();
    assert!(after.renewed_at > before.renewed_at);
}

/// After a takeover, an instance may have thousands of units to commit to a slow database. The
/// backlog must not delay the lease renewal.
#[tokio::test(flavor = "multi_thread")]
async fn renewal_does_not_wait_for_whole_backlog() {
    const UNITS: usize = 300;
    let db = database(Postgres).await;
    let node = node(&db).await;
    db.run_sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN PERFORM pg_sleep(0.01); RETURN NEW; END';
         CREATE TRIGGER slow BEFORE INSERT ON settings FOR EACH ROW EXECUTE FUNCTION slow()",
    )
    .await;
    let units: Vec<_> = (0..UNITS)
        .map(|number| {
            let writer = node.writer.clone();
            let unit = UnitOfWork::setting(number.to_string(), Some("x".into()));
            tokio::spawn(async move { writer.commit(unit).await })
        })
        .collect();
    let written = || units.iter().filter(|unit| unit.is_finished()).count();
    while written() == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // The next transaction is in progress, and all remaining units are queued.
    lease::renew(&node.store, node.writer.fence()).await.unwrap();
    let before = written();
    assert!(before < UNITS, "the renewal waited for all units");
    for unit in units {
        unit.await.unwrap().unwrap();
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn process_reacquires_own_lease_immediately(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let take = async |machine: &str| candidate(&store, holder(machine), 60_000).try_acquire().await;
    let first = acquired(take("a").await);
    // Another instance in this process cannot take the lease.
    assert!(matches!(take("b").await, Ok(AcquireOutcome::Held { .. })));
    let second = acquired(take("a").await);
    assert!(second.generation() > first.generation());
}

#[tokio::test(flavor = "multi_thread")]
async fn process_of_unknown_identity_waits_for_its_own_lease() {
    let db = database(Sqlite).await;
    let mut remote = candidate(&db.store().await, remote_holder("a"), 3_600_000);
    acquired(remote.try_acquire().await);
    assert!(matches!(remote.try_acquire().await, Ok(AcquireOutcome::Held { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_is_valid_until_it_lapses_or_its_process_is_known_to_be_dead() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    join(&store, "a").await;
    let mut lease = lease::current(&store, "node").await.unwrap().unwrap();
    let own = lease.holder.process.clone();
    let almost = HOUR - Duration::from_micros(1);
    for (age, started, host, is_valid) in [
        (almost, own.started, own.host.as_str(), true),
        (HOUR, own.started, &own.host, false),
        (HOUR * 2, own.started, &own.host, false),
        // The PID now belongs to another process.
        (almost, own.started + 1, &own.host, false),
        (almost, own.started + 1, "elsewhere", true),
        (almost, own.started + 1, "", true),
        (almost, 0, &own.host, true),
    ] {
        lease.renewed_at = lease.database_now - age;
        lease.holder.process.started = started;
        lease.holder.process.host = host.to_owned();
        assert_eq!(lease.is_valid_for_holder(), is_valid, "{lease:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn next_term_replaces_only_the_holders_current_term() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let mut own = candidate(&store, holder("a"), 3_600_000);
    let first = acquired(own.try_acquire().await);
    let mut other = candidate(&store, holder("b"), 3_600_000);
    assert_eq!(other.next_term(&first).await.unwrap(), None);

    let second = own.next_term(&first).await.unwrap().unwrap();
    assert_eq!(second.generation(), 2);
    assert!(matches!(lease::renew(&store, &first).await, Err(Error::Fenced { .. })));
    assert_eq!(own.next_term(&first).await.unwrap(), None);
    with_fence(store.clone(), second.clone()).start_flow(flow(1)).await;
    assert_eq!(crate::timeline::transfers(&store).await[1..], ["a>a 0-63 reloaded"]);

    lease::release(&store, &second).await.unwrap();
    assert_eq!(own.next_term(&second).await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn candidate_uses_its_new_store() {
    let db = database(Sqlite).await;
    let old = db.store().await;
    let mut candidate = candidate(&old, holder("a"), 60_000);
    candidate.set_store(&db.store().await);
    old.close().await;
    acquired(candidate.try_acquire().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_reports_a_database_that_it_cannot_open() {
    let db = database(Sqlite).await;
    let mut standby = candidate(&db.store().await, holder("a"), 60_000);
    drop(db);
    // A slow attempt is skipped.
    let error = until("the heartbeat fails", async || standby.stand_by().await.err()).await;
    assert!(matches!(error, Error::Open { .. }), "{error}");
}

/// Only a locked SQLite file is a reason to ask the operator to stop the holder.
#[rstest]
#[case::sqlite(
    Sqlite,
    "CREATE TRIGGER refuse BEFORE UPDATE ON row_locks BEGIN SELECT RAISE(ABORT, 'no'); END"
)]
// SQLite reports a table without free ids as a full disk.
#[case::full_disk(
    Sqlite,
    "CREATE TABLE spent_ids (id INTEGER PRIMARY KEY AUTOINCREMENT);
     INSERT INTO spent_ids VALUES (9223372036854775807);
     CREATE TRIGGER refuse BEFORE UPDATE ON row_locks BEGIN INSERT INTO spent_ids VALUES (NULL); END"
)]
#[case::postgres(
    Postgres,
    "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
     CREATE TRIGGER refuse BEFORE UPDATE ON row_locks EXECUTE FUNCTION refuse()"
)]
#[tokio::test(flavor = "multi_thread")]
async fn failed_takeover_is_not_blamed_on_the_holder(#[case] engine: Engine, #[case] fault: &str) {
    let db = database(engine).await;
    let store = db.store().await;
    acquired(candidate(&store, remote_holder("a"), 60_000).try_acquire().await);
    age(&db, "true", HOUR).await;
    db.run_sql(fault).await;
    let error = candidate(&store, holder("b"), 60_000).try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Database { .. }), "{error}");
}

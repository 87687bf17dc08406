//! Tests of several instances on one resource: standbys, shared leases and partitions.

use std::time::Duration;

use quorate_flow::{Partition, PartitionSet};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Holder, Lease, Member, Policy};
use quorate_storage::{Engine, Error, Operation, Store, UnitOfWork};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, tier};
use rstest::rstest;

use crate::support::*;

pub(crate) const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) const SHARED: Policy =
    Policy::Shared { update_interval: Duration::from_secs(600), wait_interval: HOUR };

pub(crate) const EXCLUSIVE: Policy =
    Policy::Exclusive { update_interval: Duration::from_secs(600), wait_interval: HOUR };

pub(crate) fn candidate(store: &Store, machine: &str, policy: Policy) -> Candidate {
    Candidate::new(store, "node", holder(machine), policy)
}

/// Acquires a shared lease for `machine` and starts a writer.
pub(crate) async fn join(store: &Store, machine: &str) -> Node {
    let fence = acquired(candidate(store, machine, SHARED).try_acquire().await);
    with_fence(store.clone(), fence)
}

pub(crate) fn claiming(claimed: PartitionSet) -> UnitOfWork {
    UnitOfWork::of(Operation::ClaimPartitions(claimed))
}

pub(crate) fn releasing(released: PartitionSet) -> UnitOfWork {
    UnitOfWork::of(Operation::ReleasePartitions(released))
}

pub(crate) fn set(ids: impl IntoIterator<Item = u8>) -> PartitionSet {
    ids.into_iter().map(|id| Partition::new(id).unwrap()).collect()
}

async fn member(observer: &mut Candidate, machine: &str) -> Member {
    let mut members = observer.observe().await.unwrap().into_iter();
    members.find(|member| member.lease.holder.machine == machine).unwrap()
}

async fn leases(store: &Store) -> Vec<Lease> {
    lease::all(store, "node").await.unwrap()
}

/// Repeats a standby's heartbeat until it is stored, because a slow one is skipped on SQLite.
async fn send_heartbeat(store: &Store, standby: &mut Candidate) {
    let renewals = async || Vec::from_iter(leases(store).await.iter().map(|it| it.renewed_at));
    let before = renewals().await;
    until("the heartbeat is stored", async || {
        standby.stand_by().await.unwrap();
        renewals().await != before
    })
    .await;
}

/// Moves the last heartbeat of the leases that match `condition` back.
pub(crate) async fn age(db: &Db, condition: &str, by: Duration) {
    let micros = by.as_micros();
    let sql = format!("UPDATE leases SET renewed_at = renewed_at - {micros} WHERE {condition}");
    db.run_sql(&sql).await;
}

#[track_caller]
fn held_by(attempt: Result<AcquireOutcome, Error>) -> String {
    match attempt.unwrap() {
        AcquireOutcome::Held { lease, .. } => lease.holder.machine,
        other => panic!("{other:?}"),
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn standby_is_visible_but_takes_no_generation(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut standby = candidate(&store, "b", EXCLUSIVE);
    standby.set_profile("waiting".into());
    send_heartbeat(&store, &mut standby).await;
    assert_eq!(lease::current(&store, "node").await.unwrap(), None);
    let mut active = candidate(&store, "a", EXCLUSIVE);
    let fence = acquired(active.try_acquire().await);
    assert_eq!((fence.generation(), fence.is_shared()), (1, false));

    // A standby in the holder's base directory, as beside a recovery command, leaves it alone.
    candidate(&store, "a", EXCLUSIVE).stand_by().await.unwrap();
    lease::set_profile(&store, &fence, "serving").await.unwrap();
    let first = leases(&store).await;
    let summary = |lease: &Lease| (lease.profile.clone(), lease.released, lease.partitions);
    assert_eq!(summary(&first[0]), ("serving".into(), false, PartitionSet::ALL));
    assert_eq!(summary(&first[1]), ("waiting".into(), true, PartitionSet::EMPTY));

    clock_tick(&store).await;
    send_heartbeat(&store, &mut standby).await;
    let renewed = member(&mut active, "b").await;
    assert!(renewed.lease.renewed_at > first[1].renewed_at && !renewed.expires_in.is_zero());
    assert_eq!(renewed.lease.present_since, first[1].present_since);
    age(&db, "machine = 'b'", HOUR).await;
    assert!(member(&mut active, "b").await.expires_in.is_zero());
    send_heartbeat(&store, &mut standby).await;
    assert!(member(&mut active, "b").await.lease.present_since > first[1].present_since);
    standby.leave().await.unwrap();
    assert!(member(&mut active, "b").await.expires_in.is_zero());

    lease::release(&store, &fence).await.unwrap();
    assert_eq!(leases(&store).await[0].partitions, PartitionSet::EMPTY);
    let error = lease::set_profile(&store, &fence, "late").await;
    assert!(matches!(error, Err(Error::Fenced { .. })));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn shared_and_exclusive_leases_conflict(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let a = join(&store, "a").await;
    let b = join(&store, "b").await;
    assert!(a.writer.fence().is_shared());
    a.set("name", "a").await;
    b.set("name", "b").await;
    let mut twin = holder("a");
    twin.process.host = "elsewhere".into();
    let mut twin = Candidate::new(&store, "node", twin, SHARED);
    assert_eq!(held_by(twin.try_acquire().await), "a");

    // The newest generation has lapsed, but an older one is live.
    age(&db, "machine = 'b'", HOUR).await;
    let mut exclusive = candidate(&store, "c", EXCLUSIVE);
    assert_eq!(held_by(exclusive.try_acquire().await), "a");
    lease::release(&store, a.writer.fence()).await.unwrap();
    let c = with_fence(store.clone(), acquired(exclusive.try_acquire().await));
    assert!(is_fenced(&b.commit_error(UnitOfWork::new()).await));
    let mut shared = candidate(&store, "a", SHARED);
    assert_eq!(held_by(shared.try_acquire().await), "c");

    age(&db, "machine = 'c'", HOUR).await;
    let a = join(&store, "a").await;
    let b = join(&store, "b").await;
    assert!(is_fenced(&c.commit_error(UnitOfWork::new()).await));
    assert_eq!(take_lease(&store, "d").await.generation(), 6);
    for node in [a, b] {
        assert!(is_fenced(&node.commit_error(UnitOfWork::new()).await));
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn racing_candidates_never_mix_policies(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut generations = Vec::new();
    for round in 0..tier::scale(4, 40) {
        let attempts = Vec::from_iter((0..4).map(|number| {
            let policy = [SHARED, EXCLUSIVE][(round + number) % 2];
            let mut candidate = candidate(&store, &number.to_string(), policy);
            tokio::spawn(async move { candidate.try_acquire().await.unwrap() })
        }));
        let mut fences = Vec::new();
        for attempt in attempts {
            if let AcquireOutcome::Acquired(fence) = attempt.await.unwrap() {
                fences.push(fence);
            }
        }
        let shared = Vec::from_iter(fences.iter().map(|fence| fence.is_shared()));
        assert!(shared == [false] || shared == [true, true], "{shared:?}");
        for fence in fences {
            lease::renew(&store, &fence).await.unwrap();
            lease::release(&store, &fence).await.unwrap();
            generations.push(fence.generation());
        }
    }
    generations.sort_unstable();
    assert_eq!(generations, Vec::from_iter(1..=generations.len() as u64));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_free_partitions_are_granted(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let a = join(&store, "a").await;
    let b = join(&store, "b").await;
    let claim = async |node: &Node, set| node.commit(claiming(set)).await.claimed;
    assert_eq!(claim(&a, set([0, 1, 63])).await, set([0, 1, 63]));
    assert_eq!(claim(&a, set([1, 2])).await, set([1, 2]));
    b.commit(releasing(PartitionSet::ALL)).await;
    assert_eq!(claim(&b, PartitionSet::ALL).await, set(3..63));
    a.commit(releasing(set([1]))).await;
    assert_eq!(claim(&b, set([0, 1])).await, set([1]));

    // A lapsed lease keeps its partitions until it is revoked, and a renewal prevents that.
    let mut observer = candidate(&store, "b", SHARED);
    age(&db, "machine = 'a'", HOUR).await;
    let lapsed = member(&mut observer, "a").await;
    assert!(lapsed.expires_in.is_zero());
    assert_eq!(lapsed.lease.partitions, set([0, 2, 63]));
    assert_eq!(claim(&b, set([0])).await, PartitionSet::EMPTY);
    lease::renew(&store, a.writer.fence()).await.unwrap();
    assert!(!observer.revoke(&lapsed.lease).await.unwrap());
    let lapsed = member(&mut observer, "a").await;
    assert!(observer.revoke(&lapsed.lease).await.unwrap());
    assert!(is_fenced(&a.commit_error(UnitOfWork::new()).await));

    // The instance's next term does not inherit the partitions.
    let _a = join(&store, "a").await;
    assert_eq!(claim(&b, PartitionSet::ALL).await, PartitionSet::ALL);
    let sql = "SELECT id FROM partitions WHERE epoch = 2";
    assert_eq!(store.ad_hoc_query(sql, 100).await.unwrap().len(), 4);
}

/// Instances claim partitions and revoke each other's live leases at random. Each counts up a
/// setting per partition from the value that it read after the claim, so a commit by a second
/// writer would make the owner's expected value wrong.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn no_partition_has_two_writers(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let instance = async |machine: &str, victim: &str| {
        let mut node = join(&store, machine).await;
        let mut commits = 0;
        let mut observer = candidate(&store, machine, SHARED);
        for round in 0..tier::scale(8, 100) {
            let work = async {
                let granted = node.writer.commit(claiming(set(0..3))).await?.claimed;
                for name in granted.iter().map(|partition| partition.index().to_string()) {
                    let mut value = store.setting(&name).await.unwrap();
                    for step in 0..2 {
                        let next = Some(format!("{machine} {round} {step}"));
                        let mut unit = UnitOfWork::setting(&name, next.clone());
                        unit.expected_settings = vec![(name.clone(), value)];
                        node.writer.commit(unit).await?;
                        value = next;
                        commits += 1;
                    }
                }
                node.writer.commit(releasing(set([(round % 3) as u8]))).await
            };
            if let Err(error) = work.await {
                assert!(is_fenced(&error), "{error:?}");
                node = join(&store, machine).await;
            }
            let members = observer.observe().await.unwrap();
            let victim = members.iter().find(|it| it.lease.holder.machine == victim);
            if let Some(victim) = victim.filter(|_| round % 2 == 1) {
                observer.revoke(&victim.lease).await.unwrap();
            }
        }
        commits
    };
    let (a, b, c) = tokio::join!(instance("a", "b"), instance("b", "c"), instance("c", "a"));
    assert!(a + b + c > 0);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn other_resources_own_no_partitions(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    take_lease(&store, "a").await;
    let worker = async |machine, resource: &str, policy| {
        let mut candidate = Candidate::new(&store, resource, holder(machine), policy);
        with_fence(store.clone(), acquired(candidate.try_acquire().await))
    };
    let workers = [
        worker("a", "worker 1", SHARED).await,
        worker("b", "worker 1", SHARED).await,
        worker("a", "worker 2", Policy::Always).await,
    ];
    for worker in &workers {
        worker.set("name", "value").await;
    }
    let committed = workers[0].commit(claiming(PartitionSet::ALL)).await;
    assert_eq!(committed.claimed, PartitionSet::EMPTY);
    assert_eq!(leases(&store).await[0].partitions, PartitionSet::ALL);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn outage_does_not_make_leases_lapse(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let a = join(&store, "a").await;
    join(&store, "b").await;
    join(&store, "dead").await;
    age(&db, "machine = 'dead'", HOUR).await;
    age(&db, "true", HOUR * 2).await;
    let mut observer = candidate(&store, "a", SHARED);
    assert!(!member(&mut observer, "b").await.expires_in.is_zero());
    lease::renew(&store, a.writer.fence()).await.unwrap();
    for _ in 0..2 {
        assert!(!member(&mut observer, "b").await.expires_in.is_zero());
        assert!(member(&mut observer, "dead").await.expires_in.is_zero());
    }

    // The grace period is one update interval.
    let brief = Policy::Shared { update_interval: Duration::from_millis(200), wait_interval: HOUR };
    age(&db, "machine = 'a'", HOUR * 3).await;
    let mut observer = candidate(&store, "a", brief);
    assert!(!member(&mut observer, "b").await.expires_in.is_zero());
    until("the lease lapses", async || {
        lease::renew(&store, a.writer.fence()).await.unwrap();
        member(&mut observer, "b").await.expires_in.is_zero()
    })
    .await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn flags_outlive_terms_and_prevent_pruning(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    for machine in ["a", "b", "c"] {
        join(&store, machine).await;
    }
    let name = |machine| Holder::instance(&holder(machine));
    let prefer = async |machine: &'static str| {
        let known = lease::set_preferred(&store, "node", &name(machine)).await;
        known.unwrap()
    };
    let drain = async |machine| lease::set_drained(&store, "node", &name(machine), true).await;
    assert!(drain("a").await.unwrap() && !drain("unknown").await.unwrap());
    assert!(prefer("c").await && prefer("b").await && !prefer("unknown").await);

    age(&db, "true", HOUR * 25).await;
    join(&store, "a").await;
    let flags = async || {
        let leases = leases(&store).await.into_iter();
        Vec::from_iter(leases.map(|lease| (lease.drained, lease.preferred)))
    };
    assert_eq!(flags().await, [(true, false), (false, true)]);
    lease::clear_preferred(&store, "node", &name("b")).await.unwrap();
    assert_eq!(flags().await, [(true, false), (false, false)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_instance_is_listed_for_a_day() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    join(&store, "silent").await;
    for (hours, expected) in [(23, 2), (2, 1)] {
        age(&db, "machine = 'silent'", HOUR * hours).await;
        join(&store, "a").await;
        assert_eq!(leases(&store).await.len(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_on_one_machine_differ_by_base_directory() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let first = join(&store, "a").await;
    let neighbour = Holder::this_process("a", "/opt/other");
    acquired(Candidate::new(&store, "node", neighbour, SHARED).try_acquire().await);
    first.set("name", "value").await;
    lease::release(&store, first.writer.fence()).await.unwrap();
    let error = lease::renew(&store, first.writer.fence()).await.unwrap_err();
    assert_contains(&error, "to the other active instances");
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_during_a_takeover_stops_it_unless_it_is_forced() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let a = join(&store, "a").await;
    let b = join(&store, "b").await;
    age(&db, "true", HOUR).await;
    // The instance `b` renews its lease after the candidate has read it.
    db.run_sql(
        "CREATE TRIGGER renew AFTER UPDATE OF released ON leases WHEN NEW.machine = 'a'
         BEGIN UPDATE leases SET renewals = renewals + 1 WHERE machine = 'b'; END",
    )
    .await;
    assert_eq!(held_by(candidate(&store, "c", EXCLUSIVE).try_acquire().await), "b");
    assert!(leases(&store).await.iter().all(|lease| !lease.released));
    take_lease(&store, "c").await;
    for node in [a, b] {
        assert!(is_fenced(&node.commit_error(UnitOfWork::new()).await));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_instance_lengthens_its_lease() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let fence = acquired(candidate(&store, "a", SHARED).try_acquire().await);
    for factor in [1, 2, 4] {
        lease::record_renewal(&store, HOUR, HOUR);
        assert_eq!(lease::overload_factor(&store), factor);
    }
    lease::renew_for(&store, &fence, Some(HOUR * 4)).await.unwrap();
    lease::renew(&store, &fence).await.unwrap();
    assert_eq!(leases(&store).await[0].wait_interval, HOUR * 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_resources_neither_claim_nor_release_the_nodes_partitions() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    join(&store, "a").await.commit(claiming(set([0]))).await;
    // Both leases have generation 1.
    let mut worker = Candidate::new(&store, "worker", holder("b"), SHARED);
    let worker = with_fence(store.clone(), acquired(worker.try_acquire().await));
    assert_eq!(worker.commit(claiming(set([1]))).await.claimed, PartitionSet::EMPTY);
    worker.commit(releasing(set([0]))).await;
    assert_eq!(crate::timeline::transfers(&store).await, [">a 0 started?"]);
}

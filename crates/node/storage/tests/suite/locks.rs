//! Tests that soft locks are exclusive and that lock requests are idempotent.

use std::collections::BTreeSet;

use quorate_flow::{Finality, LockTarget, StatesToRecord};
use quorate_ledger::vault::{Criteria, SoftLockFilter, VaultQuery};
use quorate_ledger::{StateAndRef, StateRef};
use quorate_runtime::Metrics;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{CommitError, Engine, LockError, LockRequest, RejectionError, UnitOfWork};
use rstest::rstest;

use crate::group_commit::commit_backlog;
use crate::support::*;

fn amounts(states: &[StateAndRef]) -> Vec<i64> {
    states.iter().map(|state| amount(&state.state)).collect()
}

/// Returns the available and the requested amount.
#[track_caller]
fn shortage(error: LockError) -> (i64, i64) {
    match error {
        LockError::Insufficient { available, requested } => (available, requested),
        other => panic!("{other}"),
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn coins_are_locked_until_their_flow_ends(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.issue("USD", &[5, 3, 4]).await;
    node.issue("EUR", &[100]).await;
    for number in 1..=3 {
        node.start_flow(flow(number)).await;
    }
    let first = node.lock(lock_request(1, 0, sum(6))).await;
    assert_eq!(amounts(&first), [5, 3]);
    // A repeated request, as after a crash, gets the same coins. A different request cannot get
    // them.
    assert_eq!(node.lock(lock_request(1, 0, sum(6))).await, first);
    let error = node.lock_error(lock_request(2, 0, sum(6))).await;
    assert_eq!(shortage(error), (4, 6));
    let error = node.lock_error(lock_request(1, 1, sum(6))).await;
    assert!(matches!(error, LockError::Insufficient { available: 4, .. }), "{error}");

    node.commit(UnitOfWork::step(end(flow(1), "1"))).await;
    assert_eq!(amounts(&node.lock(lock_request(2, 0, sum(6))).await), [5, 3]);
    let error = node.lock_error(lock_request(1, 2, sum(1))).await;
    assert!(matches!(error, LockError::FlowEnded(_)), "{error}");
    node.commit(UnitOfWork::step(end(flow(2), "2"))).await;
    let all = node.lock(lock_request(3, 0, LockTarget::Count(3))).await;
    assert_eq!(amounts(&all), [5, 3, 4]);
    let locked = Criteria::SoftLocked(SoftLockFilter::LockedBy((*flow(3).as_bytes()).into()));
    assert_eq!(node.count(&VaultQuery::new(locked)).await, 3);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn specific_states_are_locked_atomically(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let issue = node.issue("USD", &[1, 2, 3]).await;
    node.start_flow(flow(1)).await;
    node.start_flow(flow(2)).await;
    let references = |indexes: &[u32]| {
        LockTarget::References(indexes.iter().map(|i| output(&issue, *i)).collect())
    };
    let locked = node.lock(lock_request(1, 0, references(&[2, 0]))).await;
    assert_eq!(amounts(&locked), [1, 3]);
    assert_eq!(node.lock(lock_request(1, 0, references(&[2, 0]))).await, locked);
    let error = node.lock_error(lock_request(2, 0, references(&[1, 2]))).await;
    assert_eq!(shortage(error), (1, 2));
    // A flow may lock states that it already holds. No flow can lock a consumed state.
    let locked = node.lock(lock_request(1, 1, references(&[0, 1]))).await;
    assert_eq!(amounts(&locked), [1, 2]);
    node.record(&transaction(&[output(&issue, 0)], [])).await;
    let error = node.lock_error(lock_request(1, 2, references(&[0]))).await;
    assert_eq!(shortage(error), (0, 1));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn selection_falls_back_to_largest_coins(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut coins = vec![1; 60];
    coins.extend([50, 2, 40]);
    node.issue("USD", &coins).await;
    node.start_flow(flow(1)).await;
    let few = |at_least| LockRequest { max_states: 3, ..lock_request(1, 0, sum(at_least)) };
    let error = node.lock_error(few(93)).await;
    assert_eq!(shortage(error), (152, 93));
    assert_eq!(amounts(&node.lock(few(92)).await), [50, 2, 40]);
    let text = LockTarget::Sum { schema: "coin".into(), column: "currency".into(), at_least: 1 };
    let error = node.lock_error(lock_request(1, 1, text)).await;
    let LockError::Commit(CommitError::Rejected(rejection)) = error else { panic!("{error}") };
    assert!(matches!(*rejection, RejectionError::Query(_)));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn no_coin_is_locked_twice(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    for _ in 0..10 {
        node.issue("USD", &[1; 30]).await;
    }
    node.commit(starting(0..200)).await;
    let mut waiting = Vec::new();
    for number in 0..200u64 {
        let writer = node.writer.clone();
        waiting.push(tokio::spawn(async move {
            // Some flows send the same request twice concurrently.
            let twin = async {
                match number % 4 {
                    0 => Some(writer.lock_states(lock_request(number, 0, sum(2))).await),
                    _ => None,
                }
            };
            let (one, two) =
                tokio::join!(writer.lock_states(lock_request(number, 0, sum(2))), twin);
            if let (Ok(one), Some(Ok(two))) = (&one, &two) {
                assert_eq!(one, two);
            }
            one
        }));
    }
    let mut taken = BTreeSet::<StateRef>::new();
    let mut served = 0;
    for result in waiting {
        match result.await.unwrap() {
            Ok(states) => {
                served += 1;
                assert_eq!(states.len(), 2);
                for StateAndRef { reference, .. } in states {
                    assert!(taken.insert(reference), "{reference} was given twice");
                }
            }
            Err(LockError::Insufficient { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!((served, taken.len()), (150, 300));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn locks_share_the_commit_of_a_step(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.issue("USD", &[3, 4]).await;
    let issued = transaction(&[], [coin(5, "USD", &us())]);
    let mut first = start(flow(1), Some("order"));
    first.recordings = recording(&issued, StatesToRecord::OnlyRelevant, Finality::Final).recordings;
    first.locked.insert(output(&issued, 0), 0);
    let with_lock = |step, request| UnitOfWork { lock: Some(request), ..UnitOfWork::step(step) };
    let committed = node.commit(with_lock(first, lock_request(1, 1, sum(3)))).await;
    let locked = committed.locked.unwrap();
    assert_eq!(amounts(&locked), [3]);
    assert_eq!(node.lock(lock_request(1, 1, sum(3))).await, locked);

    // A rejected step locks nothing, and a failed request does not reject its step.
    let rejected = with_lock(start(flow(2), Some("order")), lock_request(2, 0, sum(4)));
    node.commit_error(rejected).await;
    let too_much = with_lock(start(flow(3), None), lock_request(3, 0, sum(5)));
    assert_eq!(node.commit(too_much).await.locked, None);
    assert_eq!(amounts(&node.lock(lock_request(3, 1, sum(4))).await), [4]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn flow_that_locks_and_ends_in_one_commit_leaves_no_lock(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let issued = transaction(&[], [coin(5, "USD", &us())]);
    let mut first = start(flow(1), None);
    first.recordings = recording(&issued, StatesToRecord::OnlyRelevant, Finality::Final).recordings;
    first.locked.insert(output(&issued, 0), 0);
    let unit = steps(vec![first, end(flow(1), "null"), start(flow(2), None)]);
    node.commit(unit).await;
    assert_eq!(amounts(&node.lock(lock_request(2, 0, sum(5))).await), [5]);
}

/// `RecoverFinality` can complete an issuance while its flow waits for the deposit.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn step_cannot_lock_its_output_once_that_is_in_the_vault(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[values(false, true)] is_spent: bool,
) {
    let node = new_node(engine).await;
    let issued = transaction(&[], [coin(5, "USD", &us())]);
    let record = |it: &_| recording(it, StatesToRecord::OnlyRelevant, Finality::Final);
    node.commit(record(&issued)).await;
    if is_spent {
        node.commit(record(&transaction(&[output(&issued, 0)], []))).await;
    }

    let mut late = start(flow(1), None);
    late.recordings = record(&issued).recordings;
    late.locked.insert(output(&issued, 0), 0);
    let error = node.commit_error(UnitOfWork::step(late)).await;
    let is_outdated = |it: &RejectionError| matches!(it, RejectionError::AlreadyProduced(_));
    assert!(matches!(&error, CommitError::Rejected(it) if is_outdated(it)), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn named_state_is_locked_before_an_earlier_request_can_select_it(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[values(false, true)] is_produced_in_same_step: bool,
    #[values(
        None,
        Some(Criteria::unconsumed()),
        Some(Criteria::SoftLocked(SoftLockFilter::Unlocked))
    )]
    criteria: Option<Criteria>,
) {
    let db = database(engine).await;
    // This migrates the database.
    db.store().await;
    let mut issuer = start(flow(2), None);
    let issued = if is_produced_in_same_step {
        let issued = transaction(&[], [coin(5, "USD", &us())]);
        issuer.recordings =
            recording(&issued, StatesToRecord::AllVisible, Finality::Final).recordings;
        issued
    } else {
        node(&db).await.issue("USD", &[5]).await
    };
    let mut named = lock_request(2, 0, LockTarget::References(vec![output(&issued, 0)]));
    named.criteria = criteria.unwrap_or(named.criteria);
    let with_lock = |step, request| UnitOfWork { lock: Some(request), ..UnitOfWork::step(step) };
    let units =
        vec![with_lock(start(flow(1), None), lock_request(1, 0, sum(5))), with_lock(issuer, named)];
    let results = commit_backlog(&db, &Metrics::new(), units).await;
    let locked = Vec::from_iter(results.into_iter().map(|result| result.unwrap().locked));
    assert_eq!(locked[0], None);
    assert_eq!(amounts(locked[1].as_ref().unwrap()), [5]);
}

/// The final recording alone would not put this output into the vault.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn accepted_output_is_locked_in_the_commit_that_produces_it(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let issued = transaction(&[], [coin(5, "USD", &them())]);
    node.commit(recording(&issued, StatesToRecord::AllVisible, Finality::InFlight)).await;
    let mut step = start(flow(1), None);
    step.recordings = recording(&issued, StatesToRecord::None, Finality::Final).recordings;
    let named = lock_request(1, 0, LockTarget::References(vec![output(&issued, 0)]));
    let committed = node.commit(UnitOfWork { lock: Some(named), ..UnitOfWork::step(step) }).await;
    assert_eq!(amounts(committed.locked.as_ref().unwrap()), [5]);
}

/// A state is spent from the start if its consumer was recorded first.
#[rstest]
#[case::spent("USD", true)]
#[case::other_currency("GBP", false)]
#[tokio::test(flavor = "multi_thread")]
async fn unsuitable_state_is_not_locked_in_the_commit_that_produces_it(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[case] currency: &str,
    #[case] is_spent: bool,
) {
    let node = new_node(engine).await;
    let issued = transaction(&[], [coin(5, "USD", &us()), coin(6, currency, &us())]);
    let record = |it: &_| recording(it, StatesToRecord::OnlyRelevant, Finality::Final);
    if is_spent {
        node.commit(record(&transaction(&[output(&issued, 1)], []))).await;
    }

    let mut issuer = start(flow(1), None);
    issuer.recordings = record(&issued).recordings;
    let both = LockTarget::References(vec![output(&issued, 0), output(&issued, 1)]);
    let lock = Some(lock_request(1, 0, both));
    assert_eq!(node.commit(UnitOfWork { lock, ..UnitOfWork::step(issuer) }).await.locked, None);
    node.commit(UnitOfWork::step(start(flow(2), None))).await;
    assert_eq!(amounts(&node.lock(lock_request(2, 0, sum(5))).await), [5]);
}

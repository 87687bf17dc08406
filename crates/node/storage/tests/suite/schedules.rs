//! Scheduled states: one flow per state, cancellation and backfills.

use quorate_flow::{Finality, FlowOutcome, FlowStart, ScheduledAttempt, StatesToRecord};
use quorate_ledger::scheduled::{DUE_AT_COLUMN, FLOW_COLUMN};
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::{SignedTransaction, StateRef, Timestamp, notary_change};
use quorate_storage::Engine::{self, Postgres, Sqlite};
use quorate_storage::{CommitError, Operation, RejectionError, UnitOfWork, lease, migrate};
use rstest::rstest;

use crate::support::*;

const FLOW: &str = "coin.Expire";

/// Restarts `node` with a new schema, in which each coin schedules `flow` at its amount.
async fn install(db: &Db, node: Node, name: &'static str, flow: &'static str) -> Node {
    lease::release(&node.store, node.writer.fence()).await.unwrap();
    let columns = vec![
        Column::required(DUE_AT_COLUMN, ColumnKind::BigInt),
        Column::required(FLOW_COLUMN, ColumnKind::Text),
    ];
    let schema = MappedSchema {
        name,
        table: name,
        versions: vec![SchemaChange::AddTable { columns }],
        map: Mapper::new(move |state| Some(vec![amount(state).into(), flow.into()])),
        ..coins()
    };
    let store = db.store_with(vec![schema]).await;
    migrate::execute(&store).await.unwrap();
    start_writer(store, "a").await
}

async fn scheduled(node: &Node) -> Vec<i64> {
    let states = node.store.scheduled_states(FLOW, 10).await.unwrap();
    states.iter().map(|it| it.due_at.as_micros()).collect()
}

fn firing(number: u64, state: StateRef) -> UnitOfWork {
    let mut step = step(flow(number));
    step.start =
        Some(FlowStart::scheduled(state, FLOW, ScheduledAttempt::default(), Timestamp::EPOCH));
    UnitOfWork::step(step)
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn unconsumed_state_starts_one_flow(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = install(&db, node(&db).await, "coin_foreign", "coins.Expire").await;
    let old = transaction(&[], [coin(1, "USD", &them()), coin(2, "USD", &us())]);
    node.commit(recording(&old, StatesToRecord::AllVisible, Finality::Final)).await;
    assert_eq!(node.store.next_scheduled_flow("").await.unwrap(), None);

    let node = install(&db, node, "coin_due", FLOW).await;
    let backfilled = node.store.scheduled_states(FLOW, 10).await.unwrap();
    let is_own = backfilled.iter().map(|it| it.has_host(&us().owning_key));
    assert_eq!(Vec::from_iter(is_own), [false, true]);
    node.commit(UnitOfWork::of(Operation::Unschedule(vec![output(&old, 0)]))).await;

    let new = transaction(&[], [3, 4, 5].map(|due| coin(due, "USD", &us())));
    // A consumption may be recorded before its state.
    node.record(&transaction(&[output(&new, 0)], [])).await;
    node.record(&new).await;
    assert_eq!(scheduled(&node).await, [2, 4, 5]);
    node.record(&transaction(&[output(&new, 1)], [])).await;

    let mut units = Vec::from_iter((0..4).map(|number| firing(number, output(&old, 1))));
    units.push(firing(4, output(&new, 1)));
    let mut results = node.commit_concurrently(units).await;
    results.retain(|result| match result {
        Err(CommitError::Rejected(reason)) => !matches!(**reason, RejectionError::NotScheduled(_)),
        _ => true,
    });
    assert!(matches!(results[..], [Ok(_)]));
    assert_eq!(node.unfinished().await.len(), 1);

    // Neither a repeated recording nor another backfill schedules a state again.
    node.record(&old).await;
    let node = install(&db, node, "coin_due_again", FLOW).await;
    assert_eq!(scheduled(&node).await, [5]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn failed_flow_backs_off_until_its_state_is_consumed(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let node = install(&db, node(&db).await, "coin_due", FLOW).await;
    let state = output(&node.issue("USD", &[1]).await, 0);
    let failure = async |number| {
        let attempt = node.store.scheduled_states(FLOW, 1).await.unwrap()[0].attempt;
        let start = FlowStart::scheduled(state, FLOW, attempt, Timestamp::EPOCH);
        let outcome = FlowOutcome::Failed { error: String::new() };
        let retry = start.scheduled_retry(&outcome, Timestamp::EPOCH);
        let mut step = step(flow(number));
        step.start = Some(start);
        step.outcome = Some(outcome);
        let mut unit = UnitOfWork::step(step);
        unit.rescheduled.extend(retry);
        unit
    };
    for number in 0..14 {
        node.commit(failure(number).await).await;
        assert_eq!(scheduled(&node).await, [(1_i64 << number).min(3600) * 1_000_000]);
    }
    // A scheduler that has read the first attempt must not start a later one.
    assert!(node.writer.commit(firing(20, state)).await.is_err());

    let mut unit = failure(21).await;
    unit.consumed_elsewhere.push((state, transaction(&[state], []).id()));
    node.commit(unit).await;
    assert!(scheduled(&node).await.is_empty());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn moved_state_does_not_repeat_its_flow_unattended(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let node = install(&db, node(&db).await, "coin_due", FLOW).await;
    let mut latest = node.issue("USD", &[1, 2]).await;
    node.commit(firing(0, output(&latest, 1))).await;
    for target in [them(), notary()] {
        let states = latest.wire().outputs_with_refs();
        let change = notary_change::builder(&states, &target)
            .and_then(|it| it.submitter(us().owning_key).build([1; 32]));
        latest = SignedTransaction::unsigned(change.unwrap());
        node.record(&latest).await;
        let due = node.store.scheduled_states(FLOW, 10).await.unwrap();
        assert_eq!(Vec::from_iter(due.iter().map(|it| it.attempt.starts_paused)), [false, true]);
    }
}

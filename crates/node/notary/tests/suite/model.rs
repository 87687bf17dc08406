//! Compares the notary with a minimal reference model, using random overlapping requests and
//! restarts.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use quorate_ledger::{NotarisationResponse, NotaryError, StateRef, TimeWindow, WireTransaction};
use quorate_notary::Options;
use quorate_storage::Engine;
use quorate_testkit::postgres::Postgres;
use quorate_testkit::tier;

use crate::history::{Decision, Model};
use crate::support::*;

/// One step of a test case.
#[derive(Debug, Clone)]
enum Event {
    /// Submits a new transaction with inputs and references from a small set of states. Its
    /// optional time window is in seconds from `NOON`.
    New { inputs: BTreeSet<u8>, references: BTreeSet<u8>, window: Option<(i64, i64)> },
    /// Resubmits an earlier transaction.
    Repeat(prop::sample::Index),
    /// Closes the gate so that requests accumulate, or opens it so that they are processed.
    Gate { open: bool },
    /// Crashes and restarts the notary.
    Restart,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let states = || prop::collection::btree_set(0u8..12, 0..3);
    let window =
        prop::option::weighted(0.3, (-2i64..=1).prop_flat_map(|from| (Just(from), from + 1..=3)));
    let new = (states(), states(), window)
        .prop_filter("it needs a notary", |(inputs, references, window)| {
            !inputs.is_empty() || !references.is_empty() || window.is_some()
        })
        .prop_map(|(inputs, references, window)| Event::New {
            references: references.difference(&inputs).copied().collect(),
            inputs,
            window,
        });
    let event = prop_oneof![
        12 => new,
        4 => any::<prop::sample::Index>().prop_map(Event::Repeat),
        2 => any::<bool>().prop_map(|open| Event::Gate { open }),
        1 => Just(Event::Restart),
    ];
    prop::collection::vec(event, 1..60)
}

/// Returns the error with which the model rejects the transaction, or `None` if it is notarised.
fn expected_error(model: &mut Model, wire: &WireTransaction) -> Option<NotaryError> {
    let tx = wire.id();
    let window = wire.time_window();
    let now = at(NOON);
    let is_within_window = window.is_none_or(|window| window.contains(now));
    match model.decide(&wire.into(), is_within_window) {
        Decision::Signed => None,
        Decision::Conflict(consumed) => Some(NotaryError::Conflict { tx, consumed }),
        Decision::OutsideTimeWindow => {
            Some(NotaryError::TimeWindowInvalid { window: window.unwrap(), now })
        }
    }
}

fn transaction(
    inputs: &BTreeSet<u8>,
    references: &BTreeSet<u8>,
    window: Option<(i64, i64)>,
) -> WireTransaction {
    let states = |numbers: &BTreeSet<u8>| -> Vec<StateRef> {
        let states = numbers.iter().map(|n| state(&format!("state {n}")));
        states.collect()
    };
    let mut draft = spend(&[]);
    draft.inputs = states(inputs);
    draft.references = states(references);
    draft.window = window.map(|(from, until)| {
        TimeWindow::between(at(NOON + from * 1_000_000), at(NOON + until * 1_000_000)).unwrap()
    });
    draft.build()
}

async fn run(engine: Engine, events: Vec<Event>) -> Result<(), TestCaseError> {
    let db = database(engine).await;
    let options = Options { batch_size: 5, batch_input_states: 8, ..Options::default() };
    let mut service = TestNotary::open(&db, options.clone()).await;
    let from = party("PartyA").name;
    let mut model = Model::default();
    let mut known: Vec<WireTransaction> = Vec::new();
    let mut expected = Vec::new();
    for event in events {
        let wire = match event {
            Event::New { inputs, references, window } => {
                known.push(transaction(&inputs, &references, window));
                known[known.len() - 1].clone()
            }
            Event::Repeat(_) if known.is_empty() => continue,
            Event::Repeat(which) => which.get(&known).clone(),
            Event::Gate { open: true } => {
                service.gate.open();
                continue;
            }
            Event::Gate { open: false } => {
                service.gate.close();
                continue;
            }
            Event::Restart => {
                let sequences = service.sequences();
                service.close().await;
                service = TestNotary::open(&db, options.clone()).await;
                service.set_sequences(sequences);
                service.replay_inbox().await;
                continue;
            }
        };
        let session = service.submit_tx(&wire).await;
        expected.push((session, wire.id(), expected_error(&mut model, &wire)));
    }
    service.gate.open();
    if let Some((last, ..)) = expected.last() {
        service.wait_for_response(*last).await;
    }
    let mut responses = service.responses(&from).await;
    prop_assert_eq!(responses.len(), expected.len());
    for (session, tx, rejection) in expected {
        match (responses.remove(&session), rejection) {
            (Some(NotarisationResponse::Signed(signatures)), None) => {
                prop_assert!(signatures[0].verify(&tx).is_ok());
            }
            (Some(NotarisationResponse::SignedRefusal(refusal)), Some(expected_error)) => {
                prop_assert_eq!(refusal.error, expected_error);
            }
            (response, expected_error) => {
                prop_assert!(false, "{tx}: {response:?} instead of {expected_error:?}");
            }
        }
    }
    prop_assert!(service.inbox().await.is_empty());
    service.close().await;
    Ok(())
}

fn check(engine: Engine, cases: u32) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let config =
        Config { cases, failure_persistence: None, max_shrink_iters: 200, ..Config::default() };
    let mut runner = TestRunner::new(config);
    let result = runner.run(&events(), |events| runtime.block_on(run(engine, events)));
    if let Err(error) = result {
        panic!("{error}");
    }
}

#[test]
fn responses_match_model_on_sqlite() {
    check(Engine::Sqlite, tier::scale(10, 32));
}

#[test]
fn responses_match_model_on_postgres() {
    // Keeps the server running between cases.
    let _server = Postgres::shared().unwrap();
    check(Engine::Postgres, tier::scale(2, 5));
}

//! Responses to individual notarisation requests.

use quorate_ledger::NotaryError::{General, RequestSignatureInvalid, TransactionInvalid};
use quorate_ledger::{
    ComponentGroup, FilteredTransaction, HashedTxId, NotarisationMessage, NotarisationPayload,
    NotaryError, TimeWindow,
};
use quorate_notary::Options;
use quorate_storage::Engine;
use quorate_storage::Engine::{Postgres, Sqlite};
use rstest::rstest;

use crate::support::*;

/// Asserts that `error` is of the given `kind`, and that its reason contains `expected`.
#[track_caller]
fn assert_reason(error: &NotaryError, kind: fn(String) -> NotaryError, expected: &str) {
    let (General(reason) | RequestSignatureInvalid(reason) | TransactionInvalid(reason)) = error
    else {
        panic!("{error}")
    };
    assert_eq!(*error, kind(reason.clone()));
    assert!(reason.contains(expected), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn first_spender_wins_and_is_named_in_conflicts(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let first = spend(&["1", "2"]).with_references(&["r"]).build();
    assert_signs(service.notarise(&first).await, &first);

    let second = spend(&["2", "3"]).build();
    let found = conflict(service.notarise(&second).await);
    assert_eq!(found, [(state("2"), HashedTxId::of(&first.id()), false)]);
    // The rejected transaction consumed nothing.
    let third = spend(&["3"]).build();
    assert_signs(service.notarise(&third).await, &third);
    // A state that was only referenced can be consumed. After that it cannot be referenced.
    let fourth = spend(&["r"]).build();
    assert_signs(service.notarise(&fourth).await, &fourth);
    let fifth = spend(&["5"]).with_references(&["r", "other"]).build();
    let found = conflict(service.notarise(&fifth).await);
    assert_eq!(found, [(state("r"), HashedTxId::of(&fourth.id()), true)]);

    assert_eq!(service.metric("quorate_notary_commits_total"), 3.0);
    assert_eq!(service.metric("quorate_notary_conflicts_total"), 2.0);
    let states = service.metric("quorate_notary_input_states_total");
    assert_eq!(states, 3.0 + 2.0 + 1.0 + 1.0 + 3.0);
    service.close().await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn notarisation_is_idempotent(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let window = TimeWindow::until_time(at(NOON + 1_000_000));
    let first = spend(&["1"]).with_references(&["r"]).within(window).build();
    assert_signs(service.notarise(&first).await, &first);
    let thief = spend(&["1"]).within(window).build();
    let rejected = rejection(service.notarise(&thief).await);

    // The reference state is spent, the time window expires, and the notary restarts.
    let spender = spend(&["r"]).build();
    assert_signs(service.notarise(&spender).await, &spender);
    service.close().await;
    let service = TestNotary::open(&db, Options::default()).await;
    service.time.set_wall_micros(NOON + 3_600_000_000);
    let repeat = |wire| service.exchange("PartyB", Some(request(wire, "PartyB").encode()));
    assert_signs(repeat(&first).await, &first);
    assert_eq!(rejection(repeat(&thief).await), rejected);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn time_window_is_enforced() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let hour = 3_600_000_000;
    let over = TimeWindow::between(at(NOON - hour), at(NOON)).unwrap();
    let wire = spend(&["1"]).within(over).build();
    let error = rejection(service.notarise(&wire).await);
    let expected = NotaryError::TimeWindowInvalid { window: over, now: at(NOON) };
    assert_eq!(error, expected);
    assert!(!error.is_transient(), "an expired window is permanent");

    let ahead = TimeWindow::from_time(at(NOON + hour));
    let wire = spend(&["1"]).within(ahead).build();
    let error = rejection(service.notarise(&wire).await);
    assert!(error.is_transient(), "a retry can succeed: {error}");
    // The rejections consumed nothing, and the same transaction is signed once its window opens.
    service.time.set_wall_micros(NOON + hour);
    assert_signs(service.notarise(&wire).await, &wire);
    assert_eq!(service.metric("quorate_notary_refusals_total"), 2.0);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_request_is_rejected_and_consumes_nothing() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let submit = async |message: NotarisationMessage| {
        rejection(service.exchange("PartyA", Some(message.encode())).await)
    };
    let wire = spend(&["1"]).with_references(&["2"]).build();
    let good = request(&wire, "PartyA");

    // Another notary's transaction.
    let mut foreign = spend(&["1"]);
    foreign.notary = party("OtherNotary");
    let error = submit(request(&foreign.build(), "PartyA")).await;
    let expected = NotaryError::WrongNotary { wanted: Some(party("OtherNotary")), asked: notary() };
    assert_eq!(error, expected);

    // A request that the sender did not sign: it was stolen, or the key has changed.
    let error = submit(request(&wire, "PartyB")).await;
    assert_reason(&error, RequestSignatureInvalid, "PartyA");
    // A signature over a different request.
    let mut other = request(&spend(&["1"]).build(), "PartyA");
    other.payload = good.payload.clone();
    let error = submit(other).await;
    assert!(matches!(error, RequestSignatureInvalid(_)), "{error}");

    // A tear-off that hides a component that the notary must see.
    for hidden in [ComponentGroup::Inputs, ComponentGroup::References, ComponentGroup::Notary] {
        let filtered = FilteredTransaction::build(&wire, |c| c.group() != hidden).unwrap();
        let message =
            NotarisationMessage::new(NotarisationPayload::Filtered(filtered), &key("PartyA"));
        assert_reason(&submit(message).await, TransactionInvalid, "visible");
    }

    // A transaction that needs no notarisation: a signature could be mistaken for the consent of
    // the notary's node.
    let issue = request(&spend(&[]).build(), "PartyA");
    assert_reason(&submit(issue).await, TransactionInvalid, "needs no notary");

    // An invalid payload, and a missing payload.
    let error = rejection(service.exchange("PartyA", Some(b"nonsense".to_vec())).await);
    assert!(matches!(error, TransactionInvalid(_)), "{error}");
    let error = rejection(service.exchange("PartyA", None).await);
    assert_reason(&error, General, "empty");

    // A requester whose key the notary does not know.
    let message = request(&wire, "Outsider").encode();
    let error = rejection(service.exchange("Outsider", Some(message)).await);
    assert_reason(&error, General, "Outsider");
    assert_reason(&error, General, "node info");

    assert_eq!(service.metric("quorate_notary_refusals_total"), 10.0);
    assert_signs(service.notarise(&wire).await, &wire);
    service.close().await;
}

/// A request that is modified in transit is never signed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: sends a request for each byte"]
async fn a_request_with_one_byte_changed_is_never_signed() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let window = TimeWindow::until_time(at(NOON + 1_000_000));
    let wire = spend(&["1", "2"]).with_references(&["3"]).within(window).build();
    let bytes = request(&wire, "PartyA").encode();
    let from = party("PartyA").name;
    let mut sessions = Vec::new();
    for position in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[position] ^= 1 << (position % 8);
        sessions.push((position, service.send(&from, Some(changed)).await));
    }
    // Requests are decided in order.
    assert_signs(service.notarise(&wire).await, &wire);
    let mut answers = service.responses(&from).await;
    for (position, session) in sessions {
        let error = rejection(answers.remove(&session).unwrap());
        assert!(
            matches!(
                error,
                TransactionInvalid(_)
                    | RequestSignatureInvalid(_)
                    | NotaryError::WrongNotary { .. }
            ),
            "byte {position}: {error}"
        );
    }
    assert!(service.inbox().await.is_empty());
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_validating_notary_signs_only_what_a_flow_has_verified() {
    let db = database(Sqlite).await;
    let options = Options { validating: true, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    let wire = spend(&["1"]).build();
    let tear_off = request(&wire, "PartyA");
    let full = full_request(&wire);

    // Requests that arrive as plain messages are not verified, so even a full transaction is
    // rejected.
    for message in [&tear_off, &full] {
        let error = rejection(service.exchange("PartyA", Some(message.encode())).await);
        assert_reason(&error, TransactionInvalid, "validating");
    }
    let by_flow = async |message: &NotarisationMessage| {
        let decided = service.handle.notarise(party("PartyA"), message.clone());
        decided.await.expect("the notary is running")
    };
    let error = rejection(by_flow(&tear_off).await);
    assert!(matches!(error, TransactionInvalid(_)), "{error}");
    let as_invalid = async || {
        let reason = "the application is missing".to_owned();
        let refused = service.handle.refuse(party("PartyA"), full.clone(), reason);
        refused.await.expect("the notary is running")
    };
    for _ in 0..2 {
        assert_reason(&rejection(as_invalid().await), TransactionInvalid, "missing");
    }
    assert_signs(by_flow(&full).await, &wire);
    assert_signs(by_flow(&full).await, &wire);
    // A worker that cannot verify the transaction does not contradict the one that committed it.
    assert_signs(as_invalid().await, &wire);
    // A flow cannot submit a request on behalf of another party.
    let stolen = service.handle.notarise(party("PartyB"), full.clone()).await;
    let error = rejection(stolen.unwrap());
    assert!(matches!(error, RequestSignatureInvalid(_)), "{error}");
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_listed_as_validating_refuses_unverified_requests() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let wire = spend(&["1"]).build();

    service.listed_as_validating.send_replace(true);
    for message in [request(&wire, "PartyA"), full_request(&wire)] {
        let error = rejection(service.exchange("PartyA", Some(message.encode())).await);
        assert_reason(&error, General, "validating");
    }
    service.listed_as_validating.send_replace(false);
    assert_signs(service.notarise(&wire).await, &wire);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn first_of_request_and_cancellation_wins(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let cancelled = spend(&["1"]).build();
    let committed = spend(&["1", "2"]).build();
    let service = TestNotary::open(&db, Options::default()).await;
    for _repetition in 0..2 {
        let cancel = |wire| service.exchange("PartyB", Some(cancellation(wire, "PartyB").encode()));
        assert_eq!(rejection(cancel(&cancelled).await), NotaryError::Cancelled);
        assert!(rejection(service.notarise(&cancelled).await).is_final());
        assert_signs(service.notarise(&committed).await, &committed);
        assert_signs(cancel(&committed).await, &committed);
    }
    service.close().await;
}

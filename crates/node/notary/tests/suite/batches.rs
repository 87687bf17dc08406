//! Batching of notarisation requests.

use quorate_ledger::{HashedTxId, NotaryError};
use quorate_notary::Options;
use quorate_storage::Engine;
use quorate_storage::Engine::{Postgres, Sqlite};
use rstest::rstest;

use crate::support::*;

/// Blocks the notary at the gate with a first batch, so that the following requests form a single
/// batch.
async fn block_first_batch(service: &TestNotary) {
    service.gate.close();
    let seen = service.gate.batches().len();
    let first = spend(&[]).with_references(&["first"]).build();
    service.submit_tx(&first).await;
    service.gate.wait_for_batches(seen + 1).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn batch_shares_one_signature(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let service = TestNotary::open(&db, Options::default()).await;
    block_first_batch(&service).await;
    let first = spend(&["1", "x"]).build();
    let second = spend(&["2"]).build();
    let rival = spend(&["3", "x"]).build();
    let reader = spend(&["4"]).with_references(&["2"]).build();
    let third = spend(&["3"]).build();
    let mut sessions = Vec::new();
    for wire in [&first, &second, &rival, &reader, &third, &first] {
        sessions.push(service.submit_tx(wire).await);
    }
    service.gate.open();
    let mut responses = Vec::new();
    for session in sessions {
        responses.push(service.wait_for_response(session).await);
    }
    assert_eq!(service.gate.batches()[1..], [(6, 2 + 1 + 2 + 2 + 1 + 2)]);

    // The earlier request wins a conflict, even within a batch.
    let conflicts = |index: usize| conflict(responses[index].clone());
    assert_eq!(conflicts(2), [(state("x"), HashedTxId::of(&first.id()), false)]);
    assert_eq!(conflicts(3), [(state("2"), HashedTxId::of(&second.id()), true)]);
    let signed = [(0, &first), (1, &second), (4, &third), (5, &first)];
    let signatures = signed.map(|(index, wire)| {
        assert_signs(responses[index].clone(), wire);
        signature(responses[index].clone())
    });
    let bytes = signatures[0].signature.as_bytes();
    for signature in &signatures {
        assert_eq!(signature.signature.as_bytes(), bytes);
        assert!(signature.proof.is_some());
        assert!(signature.verify(&rival.id()).is_err());
    }
    // Each transaction has its own proof.
    assert!(signatures[0].verify(&second.id()).is_err());
    service.close().await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn decision_response_and_inbox_commit_atomically(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let from = party("PartyA").name;
    let wire = spend(&["1"]).build();
    service.gate.close();
    let session = service.submit_tx(&wire).await;
    service.gate.wait_for_batches(1).await;
    // Before the commit, the request is still in the inbox and no response is queued.
    assert_eq!(service.inbox().await.len(), 1);
    assert!(service.responses(&from).await.is_empty());
    // The process crashes here. The next process finds the request.
    service.close().await;

    let service = TestNotary::open(&db, Options::default()).await;
    service.replay_inbox().await;
    assert_signs(service.wait_for_response(session).await, &wire);
    assert!(service.inbox().await.is_empty());
    service.close().await;

    // After another restart, the response is still in the outbox and is not duplicated.
    let service = TestNotary::open(&db, Options::default()).await;
    assert_eq!(service.responses(&from).await.len(), 1);
    assert!(service.inbox().await.is_empty());
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_respect_limits() {
    let db = database(Sqlite).await;
    let options = Options { batch_size: 3, batch_input_states: 4, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    block_first_batch(&service).await;
    let sizes = [1, 1, 1, 1, 2, 2, 3, 9, 1, 4, 1];
    let mut last = None;
    for (number, size) in sizes.into_iter().enumerate() {
        let names: Vec<String> = (0..size).map(|i| format!("{number}/{i}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        last = Some(service.submit_tx(&spend(&names).build()).await);
    }
    service.gate.open();
    signature(service.wait_for_response(last.unwrap()).await);
    // A batch has at most three requests or four states. A larger request forms its own batch.
    let expected = [(3, 3), (2, 3), (1, 2), (1, 3), (1, 9), (1, 1), (1, 4), (1, 1)];
    assert_eq!(service.gate.batches()[1..], expected);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_is_retried_during_outage() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    service.gate.fail_next(2);
    let wire = spend(&["1"]).build();
    assert_signs(service.notarise(&wire).await, &wire);
    assert_eq!(service.gate.batches().len(), 3);
    assert_eq!(service.metric("quorate_notary_database_retries_total"), 2.0);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_request_does_not_fail_its_batch() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    block_first_batch(&service).await;
    let wires: Vec<_> = (0..4).map(|n| spend(&[&n.to_string()]).build()).collect();
    service.gate.reject(wires[2].id());
    let mut sessions = Vec::new();
    for wire in &wires {
        sessions.push(service.submit_tx(wire).await);
    }
    service.gate.open();
    for (number, session) in sessions.into_iter().enumerate() {
        let response = service.wait_for_response(session).await;
        if number == 2 {
            let error = rejection(response);
            assert!(matches!(&error, NotaryError::General(_)), "{error}");
        } else {
            assert_signs(response, &wires[number]);
        }
    }
    assert!(service.inbox().await.is_empty());
    service.close().await;
}

//! The cut-off after a key succession, at a notary with a database.

use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationRequest, NotaryError, StateRef,
};
use quorate_notary::Options;
use quorate_storage::Engine;
use quorate_testkit::poll;
use rstest::rstest;

use crate::support::{
    self, TestNotary, assert_signs, database, key, key_successions, party, rejection, request,
    spend,
};

#[rstest]
#[tokio::test]
async fn cut_off_refuses_only_new_transactions_and_survives_a_restart(
    #[values(Engine::Sqlite, Engine::Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let notary = TestNotary::open(&db, Options::default()).await;
    let committed = spend(&["a"]).build();
    assert_signs(notary.notarise(&committed).await, &committed);

    notary.key_successions.send_replace(key_successions(2));
    for count in [0, 1] {
        let theft = request(&spend(&["b"]).after_key_successions(count).build(), "PartyA");
        let response = notary.exchange("PartyA", Some(theft.encode())).await;
        assert_eq!(rejection(response), NotaryError::CutOff);
    }
    let theft = request(&spend(&["b"]).build(), "PartyB").encode();
    assert_eq!(rejection(notary.exchange("PartyB", Some(theft)).await), NotaryError::CutOff);
    assert_signs(notary.notarise(&committed).await, &committed);
    let current = spend(&["b"]).after_key_successions(2).build();
    let theft = request(&current, "PartyB").encode();
    let refusal = rejection(notary.exchange("PartyB", Some(theft)).await);
    assert!(matches!(refusal, NotaryError::RequestSignatureInvalid(_)), "{refusal}");
    assert_signs(notary.notarise(&current).await, &current);
    assert_eq!(notary.metric("quorate_notary_conflicts_total"), 0.0);

    // This instance knows no key succession.
    let sequences = notary.sequences();
    notary.close().await;
    let notary = TestNotary::open(&db, Options::default()).await;
    notary.set_sequences(sequences);
    assert_eq!(rejection(notary.notarise(&spend(&["c"]).build()).await), NotaryError::CutOff);
}

#[tokio::test]
async fn idle_notary_spends_the_marker() {
    let db = database(Engine::Sqlite).await;
    let notary = TestNotary::open(&db, Options::default()).await;
    notary.key_successions.send_replace(key_successions(1));
    let marker = StateRef::cut_off_marker(0);
    let is_spent = async || notary.store.spent_state(&marker).await.unwrap().is_some();
    poll::until("the marker is spent", is_spent).await;
}

#[tokio::test]
async fn member_can_neither_cause_nor_prevent_a_cut_off() {
    let db = database(Engine::Sqlite).await;
    let mut notary = TestNotary::open(&db, Options::default()).await;
    for tx in [StateRef::cut_off_marker(0).tx, NotarisationRequest::for_cut_off(0).tx()] {
        let payload = NotarisationPayload::Cancellation { tx, notary: support::notary() };
        let message = NotarisationMessage::new(payload, &key("PartyA")).encode();
        assert_eq!(
            rejection(notary.exchange("PartyA", Some(message)).await),
            NotaryError::Cancelled
        );
    }
    let ahead = spend(&["a"]).after_key_successions(1).build();
    assert_signs(notary.notarise(&ahead).await, &ahead);
    assert_eq!(notary.ahead.try_recv(), Ok(party("PartyA").name));
    let usual = spend(&["b"]).build();
    assert_signs(notary.notarise(&usual).await, &usual);

    notary.key_successions.send_replace(key_successions(1));
    assert_eq!(rejection(notary.notarise(&spend(&["c"]).build()).await), NotaryError::CutOff);
}

//! The notary's backpressure, shutdown and metrics.

use std::time::Duration;

use quorate_ledger::{NotarisationResponse, NotaryError};
use quorate_notary::Options;
use quorate_storage::Engine;
use quorate_storage::Engine::{Postgres, Sqlite};
use rstest::rstest;

use crate::support::*;

fn retry_delay(response: &NotarisationResponse) -> Option<Duration> {
    match response {
        NotarisationResponse::Refused(NotaryError::Overloaded { retry_after_millis }) => {
            Some(Duration::from_millis(*retry_after_millis))
        }
        _ => None,
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn full_queue_returns_retry_delay(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let options = Options { queue_size: 2, batch_size: 5, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    service.gate.close();
    let mut wires = vec![spend(&["0"]).build()];
    let mut sessions = vec![service.submit_tx(&wires[0]).await];
    service.gate.wait_for_batches(1).await;
    // One request is being processed and two are queued. Submitting the others does not block,
    // although the notary is stalled.
    for number in 1..20 {
        wires.push(spend(&[&number.to_string()]).build());
        sessions.push(service.submit_tx(&wires[number]).await);
    }
    assert_eq!(service.metric("quorate_notary_request_queue_size"), 2.0);
    assert_eq!(service.metric("quorate_notary_overloads_total"), 17.0);
    let by_flow = service.handle.notarise(party("PartyA"), full_request(&wires[19]));
    assert!(retry_delay(&by_flow.await.unwrap()).is_some());

    service.gate.open();
    let mut declined = Vec::new();
    for (session, wire) in sessions.into_iter().zip(&wires) {
        let response = service.wait_for_response(session).await;
        match retry_delay(&response) {
            None => assert_signs(response, wire),
            Some(wait) => {
                let range = Duration::from_secs(1)..=Duration::from_millis(1_500);
                assert!(range.contains(&wait), "{wait:?}");
                declined.push(wire);
            }
        }
    }
    assert_eq!(declined.len(), 17);
    assert!(service.inbox().await.is_empty());
    // An overload rejection is not final: a retry succeeds.
    for wire in declined {
        assert_signs(service.notarise(wire).await, wire);
    }
    assert_eq!(service.metric("quorate_notary_refusals_total"), 0.0);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_eta_is_rejected_as_overload() {
    let db = database(Sqlite).await;
    let options = Options { batch_size: 2, eta_threshold: Duration::ZERO, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    // Lets the notary measure how long a batch takes.
    let wire = spend(&["first"]).build();
    assert_signs(service.notarise(&wire).await, &wire);
    service.gate.close();
    let mut sessions = vec![service.submit_tx(&spend(&["1"]).build()).await];
    service.gate.wait_for_batches(2).await;
    for number in 2..6 {
        let wire = spend(&[&number.to_string()]).build();
        sessions.push(service.submit_tx(&wire).await);
    }
    service.gate.open();
    let mut responses = Vec::new();
    for session in sessions {
        responses.push(retry_delay(&service.wait_for_response(session).await).is_some());
    }
    // Requests that fit in the next batch are admitted regardless of the estimated wait.
    assert_eq!(responses, [false, false, false, true, true]);
    service.close().await;
}

#[track_caller]
fn assert_member_metric(service: &TestNotary, metric: &str, member: &'static str, value: u64) {
    let member = party(member).name;
    let line = format!("quorate_notary_member_{metric}{{member=\"{member}\"}} {value}\n");
    quorate_testkit::assert_contains(&service.metrics.render(), &line);
}

#[rstest]
#[case::length(Options { queue_size: 9, ..Options::default() }, 5)]
#[case::wait(Options { eta_threshold: Duration::ZERO, ..Options::default() }, 2)]
#[tokio::test(flavor = "multi_thread")]
async fn flooding_member_does_not_block_another(#[case] options: Options, #[case] queued: u64) {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options { batch_size: 2, ..options }).await;
    service.notarise(&spend(&["first"]).build()).await;
    service.gate.close();
    service.submit_tx(&spend(&["second"]).build()).await;
    service.gate.wait_for_batches(2).await;
    for _ in 0..20 {
        service.submit_tx(&spend(&["contested"]).build()).await;
    }
    let other = party("PartyB").name;
    let wire = spend(&["contested"]).build();
    let session = service.send(&other, Some(request(&wire, "PartyB").encode())).await;
    assert_member_metric(&service, "queue_size", "PartyA", queued);
    assert_member_metric(&service, "overloads_total", "PartyA", 20 - queued);
    service.gate.open();
    // The request wins the state, so it has overtaken the flood.
    assert_signs(service.wait_for_response_to(&other, session).await, &wire);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_over_its_rate_is_declined_and_spends_nothing() {
    let db = database(Sqlite).await;
    let options = Options { member_states_per_second: 1, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    service.gate.close();
    service.send(&party("PartyA").name, Some(b"malformed".to_vec())).await;
    service.gate.wait_for_batches(1).await;
    let inputs = (0..500).map(|number| state(&number.to_string())).collect();
    let large = TxSpec { inputs, ..spend(&[]) }.build();
    let small = spend(&["coin"]).build();
    let sessions = [service.submit_tx(&large).await, service.submit_tx(&small).await];
    service.gate.open();
    assert_signs(service.wait_for_response(sessions[0]).await, &large);
    for response in [
        service.wait_for_response(sessions[1]).await,
        service.notarise(&small).await,
        service.handle.notarise(party("PartyA"), full_request(&small)).await.unwrap(),
    ] {
        assert!(retry_delay(&response) >= Some(Duration::from_secs(60)), "{response:?}");
    }
    let wire = spend(&["coin"]).build();
    assert_signs(service.exchange("PartyB", Some(request(&wire, "PartyB").encode())).await, &wire);
    assert_member_metric(&service, "states_total", "PartyA", 501);
    assert_member_metric(&service, "states_total", "PartyB", 1);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancellation_costs_one_state_and_has_no_effect_if_declined() {
    let db = database(Sqlite).await;
    let options = Options { member_states_per_second: 1, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    let message = cancellation(&spend(&["other"]).build(), "PartyA").encode();
    assert_eq!(rejection(service.exchange("PartyA", Some(message)).await), NotaryError::Cancelled);
    assert_member_metric(&service, "states_total", "PartyA", 1);

    let inputs = (0..500).map(|number| state(&number.to_string())).collect();
    let large = TxSpec { inputs, ..spend(&[]) }.build();
    assert_signs(service.notarise(&large).await, &large);
    let wire = spend(&["coin"]).build();
    let declined = service.exchange("PartyA", Some(cancellation(&wire, "PartyA").encode())).await;
    assert!(retry_delay(&declined).is_some(), "{declined:?}");
    assert_signs(service.exchange("PartyB", Some(request(&wire, "PartyB").encode())).await, &wire);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_notary_leaves_requests_in_inbox() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let wire = spend(&["1"]).build();
    let from = party("PartyA").name;
    let message = request(&wire, "PartyA");
    let stored = service.receive(&from, Some(message.encode())).await;
    let handle = service.handle.clone();
    service.close().await;
    handle.submit(stored.inbox, stored.envelope).await;
    assert_eq!(handle.notarise(party("PartyA"), message).await, None);
    drop(handle);
    let service = TestNotary::open(&db, Options::default()).await;
    assert_eq!(service.inbox().await.len(), 1);
    service.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metric_names_are_stable() {
    let db = database(Sqlite).await;
    let service = TestNotary::open(&db, Options::default()).await;
    let wire = spend(&["1"]).build();
    assert_signs(service.notarise(&wire).await, &wire);
    for name in [
        "commits_total",
        "conflicts_total",
        "refusals_total",
        "overloads_total",
        "input_states_total",
        "database_retries_total",
        "request_queue_size",
        "request_processing_eta_seconds",
        "processed_batch_size_count",
        "commit_seconds_count",
        "batch_sign_seconds_count",
    ] {
        service.metric(&format!("quorate_notary_{name}"));
    }
    let requests = service.metric("quorate_notary_processed_batch_size_sum");
    assert_eq!(requests, 1.0);
    service.close().await;
}

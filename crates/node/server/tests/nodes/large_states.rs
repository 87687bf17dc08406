//! Tests that the largest valid transactions block neither the vault feed nor a query.

use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_rpc::TrackFrom;
use quorate_rpc::api::VaultCursor;
use serde_json::{Value, json};

use crate::blobs::{self, Create};
use crate::world::*;

/// Two states of this size, or one with its JSON, exceed a gRPC message.
const SIZE: usize = 5_300_000;

#[tokio::test(flavor = "multi_thread")]
async fn clients_read_past_large_states() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let (node, notary) = tokio::join!(blobs::start(&world, "PartyA"), world.start("Notary"));
    let client = node.client().await;
    let old = Create { sizes: vec![SIZE], ..Create::under("Notary") }.run(&client).await;
    let replace = Create { inputs: old.clone(), sizes: vec![SIZE, 1], ..Create::under("Notary") };
    let new = replace.run(&client).await;

    // A client can resume after any part.
    let mut cursor = VaultCursor::START;
    let mut cursors = Vec::new();
    for expected in
        [(old[0], SIZE, false), (old[0], SIZE, true), (new[0], SIZE, true), (new[1], 1, false)]
    {
        let mut tracker = client.vault_track(TrackFrom::Cursor(cursor)).await.unwrap();
        let update = tracker.next().await.unwrap();
        let states = update.consumed.iter().chain(&update.produced);
        let states = states.map(|state| (state.reference, state.data.len(), update.more));
        assert_eq!(Vec::from_iter(states), [expected]);
        cursor = update.cursor;
        cursors.push(cursor);
    }

    let path = format!("/api/v1/vault/updates?cursor={}", cursors[1]);
    let (_, body) = http(node.addresses.web.unwrap(), "GET", &path, Some("admin:secret"), "").await;
    let batch: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(batch["cursor"], json!(cursors[2]));
    assert_eq!(batch["updates"][0]["more"], true);
    assert_eq!(batch["updates"][0]["produced"][0]["content"].as_str().unwrap().len(), SIZE);

    let mut query = VaultQuery::new(Criteria::All);
    for expected in [old[0], new[0], new[1]] {
        let page = client.vault_query(query.clone()).await.unwrap();
        assert_eq!(Vec::from_iter(page.states.iter().map(|it| it.state.reference)), [expected]);
        query.page.after = page.next;
    }
    assert_eq!(query.page.after, None);

    assert_eq!(client.transaction(new[0].tx).await.unwrap().signed.id(), new[0].tx);
    assert!(client.transaction_details(new[0].tx, 0).await.unwrap().signed.is_some());
    stop_all([node, notary]).await;
}

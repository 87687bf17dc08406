//! Tests that a member cannot exhaust a node's memory, or its supply of usable coins.

use std::sync::Arc;

use quorate_cash::{CashContract, IssuanceReference, Token};
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme};
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{
    AttachmentId, Contract, SignedTransaction, StateRef, TransactionBuilder, TransactionState, TxId,
};
use quorate_testkit::assert_contains;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::world::*;

/// The victim's database has 72 MB of transactions and claims 600 MB of attachments, as after a series
/// of payments from the attacker. Their content is invalid, so the errors show that the victim decoded
/// none.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: writes 72 MB to PostgreSQL"]
async fn offers_that_name_large_stored_data_are_rejected_without_loading_it() {
    let specs = vec![
        node_spec("Attacker").on_postgres(),
        node_spec("Victim").on_postgres(),
        node_spec("Notary").notary(),
    ];
    let world = TestNetwork::new(specs).await;
    let nodes = world.start_all(["Attacker", "Victim", "Notary"]).await;
    let hashes: Vec<SecureHash> = (0..12).map(|n| SecureHash::sha256(&[n])).collect();
    let ids: Vec<String> = hashes.iter().map(|hash| format!("('{hash}')")).collect();
    let rows = format!(
        "SELECT decode(id, 'hex') AS id, CAST(repeat('x', 6000000) AS BYTEA) AS content
         FROM (VALUES {}) v (id)",
        ids.join(", ")
    );
    let attachments = format!(
        "INSERT INTO attachments (id, uploader, stored_at, content_id, size, proof)
             SELECT id, 'flow', 0, substr(id, 1, 16), 50000000, id FROM ({rows}) r"
    );
    let plant = format!(
        "{attachments};
         INSERT INTO transactions (tx_id, bytes, status, visibility, recorded_at, generation)
             SELECT id, content, 1, 0, 0, 1 FROM ({rows}) r;
         INSERT INTO distributions (tx_id, peer, seq, exchanged_at, sent, visibility)
             SELECT id, '{}', 1, 0, 0, 0 FROM attachments",
        name("Attacker")
    );
    world.sql("Victim", &plant).await;

    let client = nodes[0].client().await;
    let notary = client.notary_identities().await.unwrap().remove(0);
    let key = KeyPair::generate(SignatureScheme::Ed25519);
    let token = Token {
        unit: "GBP".parse().unwrap(),
        issuer: Party::new(name("Forger"), key.public().clone()),
        reference: IssuanceReference::default(),
    };
    let coin = token.held_by(&token.issuer, 1);
    let small = TransactionBuilder::new(notary.clone())
        .add_output(TransactionState::new(&coin, CashContract.code(), notary))
        .add_command(token.issue_command());
    let unsigned =
        |builder: TransactionBuilder| SignedTransaction::unsigned(builder.build([7; 32]).unwrap());
    let signed = |builder| unsigned(builder).sign(&key).unwrap();
    let with_attachments = |count: usize| {
        let attachments = hashes[..count].iter().map(|hash| AttachmentId::new(*hash));
        attachments.fold(small.clone(), TransactionBuilder::add_attachment)
    };
    let parents = hashes.iter().map(|hash| StateRef::new(TxId::new(*hash), 0));
    let with_parents = parents.fold(small.clone(), TransactionBuilder::add_reference);
    let in_backchain = signed(with_attachments(12));
    let child = small.clone().add_reference(StateRef::new(in_backchain.id(), 0));
    // The attacker records its history before it has the attachments, so it need not deposit them.
    let transaction = unsigned(small.clone());
    let offer =
        json!({ "peer": name("Victim"), "history": [in_backchain], "transaction": transaction });
    run_err(&client, "test.Offer", offer).await;
    world.sql("Attacker", &attachments).await;
    for (transaction, reason) in [
        (unsigned(with_parents.clone()), "lacks the signatures"),
        (signed(with_parents), "too large to send or verify"),
        (signed(with_attachments(2)), "including its attachments"),
        (signed(child), "its attachments have 600000000 bytes"),
    ] {
        let offer = json!({ "peer": name("Victim"), "history": [], "transaction": transaction });
        let sessions = (0..4).map(|_| run_err(&client, "test.Offer", offer.clone()));
        for error in futures::future::join_all(sessions).await {
            assert_contains(&error, reason);
        }
    }
    stop_all(nodes).await;
}

struct AvoidApp;

impl App for AvoidApp {
    fn name(&self) -> &str {
        "avoid"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Avoid>();
    }
}

#[derive(Serialize, Deserialize)]
struct Avoid {
    states: Vec<StateRef>,
}

impl Flow for Avoid {
    const NAME: &'static str = "avoid.Avoid";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.avoid_states(self.states).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn avoided_and_excluded_coins_are_not_selected_although_they_are_oldest() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let mut apps = world.apps("PartyA");
    apps.push(Arc::new(AvoidApp));
    let a = world.launch("PartyA", &world.directory("PartyA"), apps).await;
    let a = a.unwrap().wait_until_active().await.unwrap();
    let client = a.client().await;
    let oldest = StateRef::new(issue(&client, "10").await, 0);
    issue(&client, "10").await;
    let is_unconsumed = async || {
        let criteria = Criteria::unconsumed().and(Criteria::Refs(vec![oldest]));
        let page = client.vault_query(VaultQuery::new(criteria)).await;
        page.unwrap().total == Some(1)
    };
    let mut restricted = payment("10", "PartyA");
    restricted["exclude"] = json!([oldest]);
    restricted["issuers"] = json!([name("PartyA"), name("Notary")]);
    run_ok(&client, "cash.Payment", restricted).await;
    assert!(is_unconsumed().await);

    run_ok(&client, "avoid.Avoid", json!({ "states": [oldest] })).await;
    pay(&client, "10", "PartyA").await.unwrap();
    assert!(is_unconsumed().await);
    // An avoided coin is still the last resort.
    pay(&client, "11", "PartyA").await.unwrap();
    assert!(!is_unconsumed().await);
    stop_all([a, notary]).await;
}

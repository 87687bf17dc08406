//! Tests transactions whose flow ends before the notary's decision is known.

use std::sync::Arc;
use std::time::Duration;

use quorate_cash::cash::{self, Cash};
use quorate_cash::iou::{self, Iou};
use quorate_flow::standard::{collect_signatures, notarise, receive_transaction};
use quorate_flow::{
    App, Context, Envelope, Finality, Flow, FlowError, FlowRegistry, SignaturePolicy,
    StatesToRecord,
};
use quorate_identity::X500Name;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{
    Contract, SignedTransaction, StateRef, TransactionBuilder, TransactionState, TxId, UniqueId,
};
use quorate_rpc::api::{ClientId, FlowKey, FlowState};
use quorate_rpc::{Client, ErrorCode};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::stand_in::NotaryStandIn;
use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn killed_payment_is_resolved_when_the_notary_returns() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let stand_in = NotaryStandIn::start(world.node_options("Notary")).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let payer = a.client().await;
    let payee = b.client().await;
    issue(&payer, "50").await;
    let id = ClientId::new("rent").unwrap();
    let started =
        payer.start_flow_with_client_id(id.clone(), "cash.Payment", payment("20", "PartyB"));
    let flow = started.await.unwrap().id().clone();
    wait_until_queued(&payer, "Notary", 1).await;
    stand_in.stop().await;

    let store = connect_store(&world.directory("PartyA")).await;
    let queued = queued_for(&store, "Notary").await;
    let request = Envelope::decode(&queued[0].envelope).unwrap();
    assert_eq!(request.owner.instance, "", "host and directory are private");
    store.close().await;

    // The refusal must not depend on the flow being in memory.
    assert!(payer.pause_flow(flow.clone()).await.unwrap());
    a.stop().await;
    let a = world.start("PartyA").await;
    let payer = a.client().await;
    let refusal = payer.kill_flow(flow.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), Some(ErrorCode::Conflict));
    let refusal = refusal.to_string();
    let tx: TxId = refusal.split(' ').find_map(|word| word.parse().ok()).expect(&refusal);
    let responder = payee.flows().await.unwrap().remove(0).flow_id;
    let refusal = payee.kill_flow(responder.clone()).await.unwrap_err();
    assert_contains(&refusal.to_string(), &tx.to_string());

    assert!(payee.force_kill_flow(responder).await.unwrap());
    assert!(payer.force_kill_flow(flow).await.unwrap());
    let key = FlowKey::Client(id);
    let status = payer.flow_status(key.clone(), TIMEOUT).await.unwrap();
    assert_eq!(status.state, FlowState::Killed);
    let error = status.error.unwrap();
    assert!(error.starts_with("outcome unknown"), "{error}");
    assert_contains(&error, &tx.to_string());

    a.stop().await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let payer = a.client().await;
    let stored = payer.flow_status(key, Duration::ZERO).await.unwrap();
    assert_eq!(stored.error, Some(error));
    until("both vaults show the payment", async || {
        (balance(&payer).await, balance(&payee).await) == (3_000, 2_000)
    })
    .await;
    assert!(payee.transaction(tx).await.unwrap().is_final);
    stop_all([a, b, notary]).await;
}

/// Buys an IOU as `cash.Swap` does, but has the swap notarised alone and never tells the seller.
#[derive(Serialize, Deserialize)]
struct BuyAndVanish {
    seller: X500Name,
    iou: UniqueId,
    /// A state of 50.00 GBP that the buyer owns.
    coin: StateRef,
    /// Another party whose signature the swap requires. The seller never sees that signature.
    cosigner: Option<X500Name>,
}

impl Flow for BuyAndVanish {
    const NAME: &'static str = "hostile.BuyAndVanish";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let me = ctx.me();
        let seller = ctx.party(&self.seller).await?;
        let session = ctx.session_for(&seller.name, "cash.Swap").await?;
        let opening = json!({ "buy": { "iou": self.iou, "price": "50.00 GBP" } });
        let reference: StateRef = session.send_and_receive(&opening).await?;
        let received = receive_transaction(&ctx, &session, SignaturePolicy::All).await?;
        let input = received.transaction.wire().output(reference.index).unwrap();
        ctx.record(vec![received.transaction], StatesToRecord::None, Finality::Final).await?;
        let coin = ctx.states(vec![self.coin]).await?.remove(0);
        let iou = input.read::<Iou>().unwrap();
        let notary = input.state.notary.clone();
        let price = coin.read::<Cash>().unwrap().token().held_by(&seller, 5_000);
        let iou_code = input.state.contract.code;
        let cash_code = coin.state.contract.code;
        let mut movers = vec![me.owning_key.clone()];
        if let Some(cosigner) = &self.cosigner {
            movers.push(ctx.party(cosigner).await?.owning_key);
        }
        let wire = TransactionBuilder::new(notary.clone())
            .add_input(&input)
            .add_input(&coin)
            .add_output(TransactionState::new(&iou.with_lender(&me), iou_code, notary.clone()))
            .add_output(TransactionState::new(&price, cash_code, notary))
            .add_command(iou::transfer_command(&iou))
            .add_command(cash::move_command(movers))
            .parameters(ctx.network_parameters().await?.unwrap())
            .submitter(ctx.me().owning_key)
            .build(ctx.entropy().await?)
            .unwrap();
        let signatures = ctx.sign(&wire, vec![me.owning_key]).await?;
        let signed = SignedTransaction::new(wire, signatures).unwrap();
        let signed = collect_signatures(&ctx, &signed, &[session]).await?;
        notarise(&ctx, &signed).await?;
        Ok(signed.id())
    }
}

struct HostileApp;

impl App for HostileApp {
    fn name(&self) -> &str {
        "hostile"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<BuyAndVanish>();
    }
}

async fn unconsumed_states(client: &Client) -> u64 {
    let query = VaultQuery::new(Criteria::unconsumed());
    client.vault_query(query).await.unwrap().total.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `killed_payment_is_resolved_when_the_notary_returns`"]
async fn seller_learns_of_swaps_that_the_buyer_notarises_alone() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("PartyC"));
    let world = TestNetwork::new(specs).await;
    let [b, c, notary] = world.start_all(["PartyB", "PartyC", "Notary"]).await;
    let mut apps = world.apps("PartyA");
    apps.push(Arc::new(HostileApp));
    let directory = world.directory("PartyA");
    let a = world.launch("PartyA", &directory, apps).await.unwrap();
    let a = a.wait_until_active().await.unwrap();
    let buyer = a.client().await;
    let seller = b.client().await;
    let borrower = c.client().await;

    let mut swaps: Vec<TxId> = Vec::new();
    for cosigner in [None, Some(name("PartyC"))] {
        let terms = json!({
            "amount": 50, "currency": "GBP", "lender": name("PartyB"), "issuer": name("PartyA"),
        });
        let iou = run_ok(&borrower, "cash.IssueIOU", terms).await["iou"].clone();
        until("the seller has recorded the IOU", async || seller.flows().await.unwrap().is_empty())
            .await;
        let coin = StateRef::new(issue(&buyer, "50").await, 0);
        let arguments =
            json!({ "seller": name("PartyB"), "iou": iou, "coin": coin, "cosigner": cosigner });
        let tx = run_ok(&buyer, BuyAndVanish::NAME, arguments).await;
        swaps.push(serde_json::from_value(tx).unwrap());
    }

    // Both IOUs are spent, but only the swap with all its signatures can pay the seller.
    until("the seller's vault shows both swaps", async || {
        balance(&seller).await == 5_000 && unconsumed_states(&seller).await == 1
    })
    .await;
    assert!(seller.transaction(swaps[0]).await.unwrap().is_final);
    let arguments = json!({ "transaction": swaps[1] });
    let recovered = run_ok(&seller, "quorate.RecoverFinality", arguments).await;
    assert_contains(&recovered[0]["error"], "signature");
    // The seller's flow marks the inputs as spent, and the resolver adds the signature afterwards.
    until("the seller has stored the notary's signature", async || {
        seller.transaction(swaps[1]).await.unwrap().signed.missing_signers().len() == 1
    })
    .await;
    assert!(!seller.transaction(swaps[1]).await.unwrap().is_final);
    stop_all([a, b, c, notary]).await;
}

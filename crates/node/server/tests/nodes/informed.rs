//! Tests parties that `finalise` only informs.

use std::sync::Arc;

use quorate_cash::Payment;
use quorate_cash::cash::{self, Cash};
use quorate_flow::standard::{finalise, receive_finality};
use quorate_flow::{
    App, Context, Flow, FlowError, FlowRegistry, Responder, Session, StatesToRecord,
};
use quorate_ledger::{
    Contract, SignedTransaction, StateRef, TransactionBuilder, TransactionState, TxId,
};
use quorate_testkit::poll::until;
use rstest::rstest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::notary_retirement::retire;
use crate::world::*;

/// Gives a coin of 10.00 GBP to PartyB, as an auction refunds a bidder. PartyC is an observer.
#[derive(Serialize, Deserialize)]
struct Refund {
    coin: StateRef,
}

impl Flow for Refund {
    const NAME: &'static str = "auction.Refund";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let me = ctx.me().owning_key;
        let bidder = ctx.party(&name("PartyB")).await?;
        let coin = ctx.states(vec![self.coin]).await?.remove(0);
        let refund = coin.read::<Cash>().unwrap().token().held_by(&bidder, 1_000);
        let notary = coin.state.notary.clone();
        let wire = TransactionBuilder::new(notary.clone())
            .add_input(&coin)
            .add_output(TransactionState::new(&refund, coin.state.contract.code, notary))
            .add_command(cash::move_command([me.clone()]))
            .submitter(me.clone())
            .build(ctx.entropy().await?)
            .unwrap();
        let signatures = ctx.sign(&wire, vec![me]).await?;
        let signed = SignedTransaction::new(wire, signatures).unwrap();
        let bidder = ctx.session_for(&bidder.name, Payment::NAME).await?.informed();
        let observer = ctx.session(&name("PartyC")).await?.informed();
        Ok(finalise(&ctx, &signed, &[bidder, observer]).await?.id())
    }
}

impl Responder for Refund {
    const INITIATED_BY: &'static str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::AllVisible).await.map(drop)
    }
}

struct AuctionApp;

impl App for AuctionApp {
    fn name(&self) -> &str {
        "auction"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Refund>().responder::<Refund>();
    }
}

async fn start_with_app(world: &TestNetwork, organisation: &'static str) -> ActiveNode {
    let mut apps = world.apps(organisation);
    apps.push(Arc::new(AuctionApp));
    let started = world.launch(organisation, &world.directory(organisation), apps).await;
    started.unwrap().wait_until_active().await.unwrap()
}

#[rstest]
#[case::sqlite(node_spec("PartyA"))]
#[case::postgres(node_spec("PartyA").on_postgres())]
#[tokio::test(flavor = "multi_thread")]
async fn absent_and_refusing_parties_block_nothing_and_are_informed_later(
    #[case] sender: NodeSpec,
) {
    let specs =
        vec![sender, node_spec("PartyB"), node_spec("PartyC"), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    // PartyB is absent. PartyC refuses, because it lacks the application.
    let [c, notary] = world.start_all(["PartyC", "Notary"]).await;
    let a = start_with_app(&world, "PartyA").await;
    let client = a.client().await;
    let arguments = json!({ "coin": StateRef::new(issue(&client, "10").await, 0) });
    let tx: TxId =
        serde_json::from_value(run_ok(&client, Refund::NAME, arguments.clone()).await).unwrap();
    // The deliveries of this double spend must disappear with it.
    run_err(&client, Refund::NAME, arguments).await;
    until("both deliveries have failed", async || {
        let (_, metrics) = http(a.operations, "GET", "/metrics", None, "").await;
        metrics.contains("quorate_deliveries_failing_parties 2")
    })
    .await;

    stop_all([a, c]).await;
    let b = world.start("PartyB").await;
    let c = start_with_app(&world, "PartyC").await;
    let a = start_with_app(&world, "PartyA").await;
    let store = connect_store(&world.directory("PartyA")).await;
    until("nothing is owed", async || store.delivery_recipients().await.unwrap().is_empty()).await;
    assert_eq!(balance(&b.client().await).await, 1_000);
    assert!(c.client().await.transaction(tx).await.unwrap().is_final);
    store.close().await;
    stop_all([a, b, c, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn party_is_informed_after_the_notary_has_retired() {
    let mut specs = two_parties_and_notary();
    specs.extend([node_spec("PartyC"), node_spec("Successor").notary()]);
    let world = TestNetwork::new(specs).await;
    let [notary, successor] = world.start_all(["Notary", "Successor"]).await;
    let a = start_with_app(&world, "PartyA").await;
    let client = a.client().await;
    let arguments = json!({ "coin": StateRef::new(issue(&client, "10").await, 0) });
    run_ok(&client, Refund::NAME, arguments).await;
    a.stop().await;
    let history = retire(&world, "Notary", false).await.unwrap();
    notary.stopped().await;
    world.remove_notary("Notary", history).await;

    let b = world.start("PartyB").await;
    let a = start_with_app(&world, "PartyA").await;
    let payee = b.client().await;
    until("the refund has arrived", async || balance(&payee).await == 1_000).await;
    stop_all([a, b, successor]).await;
}

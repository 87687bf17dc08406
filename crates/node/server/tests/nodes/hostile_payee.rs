//! Tests a payee that keeps a signed payment, and submits it after the payer has given up.

use std::sync::Arc;
use std::time::Duration;

use quorate_cash::{CashApp, Payment};
use quorate_flow::standard::{notarise, receive_finality_if};
use quorate_flow::{
    App, Context, Finality, Flow, FlowError, FlowRegistry, Responder, Session, StatesToRecord,
};
use quorate_ledger::{AttachmentId, Contract, SignedTransaction, StateRef, TxId};
use quorate_rpc::Client;
use quorate_rpc::api::{ClientId, FlowKey, FlowState};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use rstest::rstest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::notary_recovery::{delete, recover, resume};
use crate::stand_in::NotaryStandIn;
use crate::world::*;

/// Stores the offered payment as an attachment, and names that in its rejection. It stalls instead
/// if the payment has no change.
struct KeepAndReject;

impl Responder for KeepAndReject {
    const INITIATED_BY: &'static str = Payment::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let reject = |payment: SignedTransaction| async move {
            let bytes = payment.encode();
            let id = AttachmentId::of(&bytes);
            ctx.store_attachment(bytes).await?;
            if payment.wire().outputs().len() == 1 {
                ctx.progress(&format!("kept {id}"));
                ctx.sleep(Duration::from_secs(3600)).await?;
            }
            Err(FlowError::failed(format!("kept {id}")))
        };
        receive_finality_if(ctx, &session, StatesToRecord::None, reject).await.map(drop)
    }
}

/// Requests notarisation of a payment that was kept. Returns its ID and the notary's response.
#[derive(Serialize, Deserialize)]
struct Submit {
    kept: AttachmentId,
}

impl Flow for Submit {
    const NAME: &'static str = "cash.Submit";
    type Output = (TxId, String);

    async fn call(self, ctx: Context) -> Result<(TxId, String), FlowError> {
        let payment = SignedTransaction::decode(&ctx.attachment(self.kept).await?).unwrap();
        Ok((payment.id(), format!("{:?}", notarise(&ctx, &payment).await)))
    }
}

/// Records the backchain of a payment, as the payee could have done when it received the offer.
#[derive(Serialize, Deserialize)]
struct Record {
    backchain: Vec<SignedTransaction>,
}

impl Flow for Record {
    const NAME: &'static str = "cash.Record";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.record(self.backchain, StatesToRecord::None, Finality::Final).await
    }
}

struct HostileCash;

impl App for HostileCash {
    fn name(&self) -> &str {
        CashApp.name()
    }

    fn version(&self) -> u32 {
        CashApp.version()
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        CashApp.contracts()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.responder::<KeepAndReject>().flow::<Submit>().flow::<Record>();
    }
}

/// Starts PartyA with one coin of 1,000, the hostile PartyB and the notary.
async fn start(validating: bool) -> (TestNetwork, [ActiveNode; 3]) {
    let notary = node_spec("Notary").with(&format!("notary {{ validating = {validating} }}"));
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB"), notary]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let b = world.launch("PartyB", &world.directory("PartyB"), vec![Arc::new(HostileCash)]).await;
    let b = b.unwrap().wait_until_active().await.unwrap();
    let payer = a.client().await;
    let issued = issue(&payer, "1000").await;
    let moved = pay(&payer, "1000", "PartyA").await.unwrap();
    // A validating notary would otherwise refuse the attacker for lacking the backchain.
    let mut backchain = Vec::new();
    for id in [issued, moved] {
        backchain.push(payer.transaction(id).await.unwrap().signed);
    }
    run_ok(&b.client().await, Record::NAME, json!({ "backchain": backchain })).await;
    (world, [a, b, notary])
}

/// Submits the payment that `report` names, and returns its ID once the notary has refused it.
async fn assert_cannot_submit(attacker: &Client, report: &str) -> TxId {
    let (_, kept) = report.split_once("kept ").expect(report);
    let result = run_ok(attacker, Submit::NAME, json!({ "kept": kept[..64] })).await;
    let (tx, response): (TxId, String) = serde_json::from_value(result).unwrap();
    assert_contains(&response, "is not the submitter");
    tx
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn rejected_payment_cannot_be_notarised(#[values(true, false)] validating: bool) {
    let (world, [a, b, notary]) = start(validating).await;
    // The rejection must not wait for a decision of the notary.
    notary.stop().await;
    let stand_in = NotaryStandIn::start(world.node_options("Notary")).await;
    let payer = a.client().await;
    let id = ClientId::new("rent").unwrap();
    payer
        .start_flow_with_client_id(id.clone(), Payment::NAME, payment("1", "PartyB"))
        .await
        .unwrap();
    let status = payer.flow_status(FlowKey::Client(id), TIMEOUT).await.unwrap();
    assert_eq!(status.state, FlowState::Failed);

    stand_in.stop().await;
    let notary = world.start("Notary").await;
    assert_cannot_submit(&b.client().await, &status.error.unwrap()).await;
    pay(&payer, "1000", "PartyA").await.unwrap();
    assert_eq!(balance(&payer).await, 100_000);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_payment_is_cancelled_and_stays_so_after_the_notarys_recovery() {
    let (world, [a, b, notary]) = start(true).await;
    let payer = a.client().await;
    let attacker = b.client().await;
    let flow = start_flow(&payer, Payment::NAME, payment("1000", "PartyB")).await;
    let progress = async || format!("{:?}", attacker.flows().await.unwrap());
    until("the payee has the payment", async || progress().await.contains("kept ")).await;
    assert!(payer.kill_flow(flow.id().clone()).await.unwrap());
    let tx = assert_cannot_submit(&attacker, &progress().await).await;
    until("the payer has cancelled it", async || payer.transaction(tx).await.is_err()).await;

    notary.stop().await;
    delete(&world.directory("Notary"), "persistence.db");
    recover(&world, "Notary", false).await;
    resume(&world, "Notary").await.unwrap();
    let store = connect_store(&world.directory("Notary")).await;
    assert!(store.spent_state(&StateRef::cancellation_marker(tx)).await.unwrap().is_some());
    assert_eq!(balance(&payer).await, 100_000);
    stop_all([a, b]).await;
}

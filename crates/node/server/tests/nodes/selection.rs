//! Tests payments that compete for cash, or that pay from many small coins.

use std::sync::Arc;

use futures::future::join_all;
use quorate_cash::{CashContract, IssuanceReference, Token, cash};
use quorate_flow::standard::finalise;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_ledger::vault::VaultQuery;
use quorate_ledger::{Contract, SignedTransaction, TransactionBuilder, TransactionState};
use quorate_rpc::Client;
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, tier};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::world::*;

struct DustApp;

impl App for DustApp {
    fn name(&self) -> &str {
        "dust"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<IssueDust>();
    }
}

/// Issues `count` coins of 0.01 GBP.
#[derive(Serialize, Deserialize)]
struct IssueDust {
    count: usize,
}

impl Flow for IssueDust {
    const NAME: &'static str = "dust.Issue";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let (me, notary) = (ctx.me(), ctx.notaries().await?.remove(0).identity);
        let token = Token {
            currency: "GBP".parse().unwrap(),
            issuer: me.clone(),
            reference: IssuanceReference::default(),
        };
        let coin =
            TransactionState::new(&token.held_by(&me, 1), CashContract.code(), notary.clone());
        let mut builder = TransactionBuilder::new(notary).add_command(cash::issue_command(&token));
        for _ in 0..self.count {
            builder = builder.add_output(coin.clone());
        }
        let wire = builder.build(ctx.entropy().await?).unwrap();
        let signatures = ctx.sign(wire.id(), vec![me.owning_key]).await?;
        finalise(
            &ctx,
            &SignedTransaction::new(wire, signatures).unwrap(),
            &[],
        )
        .await?;
        Ok(())
    }
}

async fn coins(client: &Client) -> u64 {
    let page = client.vault_query(VaultQuery::default()).await;
    page.unwrap().total.unwrap()
}

async fn until_waiting(node: &ActiveNode, count: usize) {
    let line = format!("\nquorate_flows_waiting_for_states {count}\n");
    until("the payments wait", async || {
        let (_, metrics) = http(node.operations, "GET", "/metrics", None, "").await;
        metrics.contains(&line)
    })
    .await;
}

fn with_timeout(timeout: &str) -> Vec<NodeSpec> {
    let payer = node_spec("PartyA").with(&format!("softLockTimeout = {timeout}"));
    vec![payer, node_spec("PartyB"), node_spec("Notary").notary()]
}

/// The recipient is offline at first, so the first payment keeps the coin while the others arrive.
#[tokio::test(flavor = "multi_thread")]
async fn parallel_payments_from_one_coin_all_succeed() {
    // The large size exceeds the number of requests that the node serves at once.
    let count = tier::scale(10, 300);
    let world = TestNetwork::new(with_timeout("1h")).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "1000000").await;
    pay(&client, "1", "PartyA").await.unwrap();
    assert_eq!(
        coins(&client).await,
        2,
        "change is not split without contention"
    );
    let holder = start_flow(&client, "cash.Payment", payment("2", "PartyB")).await;
    wait_until_queued(&client, "PartyB", 1).await;
    let start = async || start_flow(&client, "cash.Payment", payment("2", "PartyB")).await;
    let mut payments = Vec::new();
    for _ in 0..count {
        payments.push(start().await);
    }
    until_waiting(&a, count).await;
    let killed = payments.pop().unwrap();
    assert!(client.kill_flow(killed.id().clone()).await.unwrap());
    until_waiting(&a, count - 1).await;
    let error = pay(&client, "1000001", "PartyB").await.unwrap_err();
    assert_contains(
        &error,
        &format!(
            "1.00 GBP available, 999999.00 GBP locked by flow {}",
            holder.id()
        ),
    );

    // The waiting payments survive a restart.
    a.stop().await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let remaining = 100_000_000 - 200 * count as i64;
    until("the payments have finished", async || {
        balance(&client).await <= remaining && client.flows().await.unwrap().is_empty()
    })
    .await;
    assert_eq!(balance(&client).await, remaining);
    assert!(coins(&client).await > 2, "change is split under contention");

    let results = join_all((0..count).map(|_| pay(&client, "2", "PartyB"))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dust_is_merged_after_a_payment_and_before_one_that_needs_it() {
    let world = TestNetwork::new(with_timeout("0s")).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let mut apps = world.apps("PartyA");
    apps.push(Arc::new(DustApp));
    let a = world
        .launch("PartyA", &world.directory("PartyA"), apps)
        .await;
    let a = a.unwrap().wait_until_active().await.unwrap();
    let client = a.client().await;
    run_ok(&client, "dust.Issue", json!({ "count": 540 })).await;
    let large = issue(&client, "2").await;

    let paid = pay(&client, "2", "PartyB").await.unwrap();
    let paid = client.transaction(paid).await.unwrap().signed;
    assert_eq!(
        Vec::from_iter(paid.wire().inputs().iter().map(|it| it.tx)),
        [large]
    );
    // A tenth of the amount is 20 coins.
    assert_eq!(coins(&client).await, 521);

    let error = pay(&client, "5.41", "PartyB").await.unwrap_err();
    assert_contains(&error, "5.41 GBP requested, 5.40 GBP available");
    pay(&client, "5.40", "PartyB").await.unwrap();
    assert_eq!(coins(&client).await, 0);
    stop_all([a, b, notary]).await;
}

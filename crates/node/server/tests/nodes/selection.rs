//! Tests payments that compete for cash, or that pay from many small coins.

use std::sync::Arc;

use futures::future::join_all;
use quorate_cash::{CashContract, Currency, IssuanceReference, Token};
use quorate_flow::standard::finalise;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_ledger::limits::{MAX_COMMANDS, MAX_GROUPS};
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
        registry.flow::<IssueDust>().flow::<IssueCurrencies>();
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
        let me = ctx.me();
        let notary = ctx.notaries().await?.remove(0).identity;
        let token = Token {
            unit: "GBP".parse().unwrap(),
            issuer: me.clone(),
            reference: IssuanceReference::default(),
        };
        let coin =
            TransactionState::new(&token.held_by(&me, 1), CashContract.code(), notary.clone());
        let mut builder = TransactionBuilder::new(notary).add_command(token.issue_command());
        for _ in 0..self.count {
            builder = builder.add_output(coin.clone());
        }
        sign_and_finalise(&ctx, builder).await
    }
}

/// Issues one minor unit of each currency, whatever its code.
#[derive(Serialize, Deserialize)]
struct IssueCurrencies {
    currencies: Vec<Currency>,
}

impl Flow for IssueCurrencies {
    const NAME: &'static str = "dust.IssueCurrencies";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me();
        let notary = ctx.notaries().await?.remove(0).identity;
        let mut builder = TransactionBuilder::new(notary.clone());
        for currency in self.currencies {
            let token = Token {
                unit: currency,
                issuer: me.clone(),
                reference: IssuanceReference::default(),
            };
            let coin = token.held_by(&me, 1);
            let coin = TransactionState::new(&coin, CashContract.code(), notary.clone());
            builder = builder.add_command(token.issue_command()).add_output(coin);
        }
        sign_and_finalise(&ctx, builder).await
    }
}

async fn sign_and_finalise(ctx: &Context, builder: TransactionBuilder) -> Result<(), FlowError> {
    let wire = builder.build(ctx.entropy().await?).unwrap();
    let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
    finalise(ctx, &SignedTransaction::new(wire, signatures).unwrap(), &[]).await?;
    Ok(())
}

async fn start_with_dust_app(world: &TestNetwork) -> ActiveNode {
    let mut apps = world.apps("PartyA");
    apps.push(Arc::new(DustApp));
    let directory = world.directory("PartyA");
    let node = world.launch("PartyA", &directory, apps).await;
    node.unwrap().wait_until_active().await.unwrap()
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
    assert_eq!(coins(&client).await, 2, "change is not split without contention");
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
        &format!("1.00 GBP available, 999999.00 GBP locked by flow {}", holder.id()),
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
#[ignore = "full tier: issues and merges 540 coins"]
async fn dust_is_merged_after_a_payment_and_before_one_that_needs_it() {
    let world = TestNetwork::new(with_timeout("0s")).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_with_dust_app(&world).await;
    let client = a.client().await;
    run_ok(&client, "dust.Issue", json!({ "count": 540 })).await;
    let large = issue(&client, "2").await;

    let paid = pay(&client, "2", "PartyB").await.unwrap();
    let paid = client.transaction(paid).await.unwrap().signed;
    assert_eq!(Vec::from_iter(paid.wire().inputs().iter().map(|it| it.tx)), [large]);
    // A tenth of the amount is 20 coins.
    assert_eq!(coins(&client).await, 521);

    let error = pay(&client, "5.41", "PartyB").await.unwrap_err();
    assert_contains(&error, "5.41 GBP requested, 5.40 GBP available");
    pay(&client, "5.40", "PartyB").await.unwrap();
    assert_eq!(coins(&client).await, 0);
    stop_all([a, b, notary]).await;
}

/// The recipient is offline at first, so the first two payments keep their coins.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `parallel_payments_from_one_coin_all_succeed`"]
async fn parallel_payments_of_split_cash_all_succeed() {
    let mut specs = with_timeout("1h");
    specs.push(node_spec("OtherNotary").notary());
    let world = TestNetwork::new(specs).await;
    let [a, first, second] = world.start_all(["PartyA", "Notary", "OtherNotary"]).await;
    let client = a.client().await;
    let mut payments = Vec::new();
    for notary in ["Notary", "OtherNotary"] {
        let coin = json!({ "amount": 30, "currency": "GBP", "notary": name(notary) });
        run_ok(&client, "cash.Issue", coin).await;
        let mut arguments = payment("5", "PartyB");
        arguments["notary"] = json!(name(notary));
        payments.push(start_flow(&client, "cash.Payment", arguments).await);
    }
    wait_until_queued(&client, "PartyB", 2).await;
    let error = pay(&client, "61", "PartyB").await.unwrap_err();
    assert_contains(&error, "0.00 GBP available, 60.00 GBP locked by flows");
    for holder in &payments {
        assert_contains(&error, &holder.id().to_string());
    }

    for amount in ["40", "5", "5"] {
        payments.push(start_flow(&client, "cash.Payment", payment(amount, "PartyB")).await);
    }
    until_waiting(&a, 3).await;
    let b = world.start("PartyB").await;
    for flow in payments {
        flow.result(TIMEOUT).await.unwrap();
    }
    assert_eq!(coins(&client).await, 0);
    stop_all([a, b, first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: issues more currencies than an aggregate query can group"]
async fn balance_has_more_currencies_than_an_aggregate_has_groups() {
    let world = TestNetwork::new(with_timeout("0s")).await;
    let notary = world.start("Notary").await;
    let a = start_with_dust_app(&world).await;
    let client = a.client().await;
    let code = |number: usize| {
        let digits = [number / (26 * 26), number / 26 % 26, number % 26];
        String::from_iter(digits.map(|digit| char::from(b'A' + digit as u8)))
    };
    let mut codes = Vec::from_iter((0..MAX_GROUPS).map(code));
    codes.push("ZZZ".to_owned());
    for currencies in codes.chunks(MAX_COMMANDS) {
        let arguments = json!({ "currencies": currencies });
        run_ok(&client, "dust.IssueCurrencies", arguments).await;
    }
    let balances = run_ok(&client, "cash.Balance", json!({})).await;
    let listed = balances.as_array().unwrap().iter();
    let listed = Vec::from_iter(listed.map(|it| it["currency"].as_str().unwrap()));
    assert_eq!(listed, codes);
    stop_all([a, notary]).await;
}

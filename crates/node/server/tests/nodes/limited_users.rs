//! Tests of RPC users that are limited to accounts.

use std::time::Duration;

use quorate_flow::{Context, Flow, FlowError, LockTarget, Selection, SelectionRequest};
use quorate_identity::PublicKey;
use quorate_ledger::vault::{AggregateQuery, Criteria, VaultQuery};
use quorate_ledger::{Command, StateRef, TransactionBuilder};
use quorate_rpc::api::{ClientId, FlowKey, FlowQuery, FlowState, VaultCursor};
use quorate_rpc::{Client, ClientError, ErrorCode, Method, TrackFrom};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use rstest::rstest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::accounts::{create, issue_to, pay_from, wait_for_pounds};
use crate::world::*;

const USER: &str =
    "rpcUsers += { user = ann, password = secret, permissions = [ALL], accounts = [ann, later] }";

/// A careless flow, which tries to use the `state` of `owner` without `Context::own_key`. It first waits
/// until the node has the account `start`, and returns the operations that have succeeded.
#[derive(Serialize, Deserialize)]
pub(crate) struct UseState {
    owner: PublicKey,
    state: StateRef,
}

impl Flow for UseState {
    const NAME: &'static str = "test.UseState";
    type Output = Vec<String>;

    async fn call(self, ctx: Context) -> Result<Vec<String>, FlowError> {
        let start = "start".parse().unwrap();
        while ctx.owner_key(&ctx.me().name, Some(&start)).await.is_err() {
            ctx.sleep(Duration::from_millis(50)).await?;
        }
        let criteria = || Criteria::Refs(vec![self.state]);
        let count = json!({ "criteria": criteria(), "groupBy": ["stateType"] });
        let selection = SelectionRequest {
            alternatives: vec![criteria()],
            schema: "cash".to_owned(),
            column: "amount".to_owned(),
            at_least: 1,
            max_states: 1,
            wait: false,
        };
        let named = LockTarget::References(vec![self.state]);
        let builder = TransactionBuilder::new(ctx.default_notary().await?)
            .add_input(self.state)
            .add_command(Command::new("cash.Move", [self.owner.clone()]));
        let results = [
            ("query", !ctx.query(VaultQuery::new(criteria())).await?.states.is_empty()),
            ("aggregate", !ctx.aggregate(serde_json::from_value(count).unwrap()).await?.is_empty()),
            ("select", matches!(ctx.select_states(selection).await?, Selection::Locked(_))),
            ("lock", ctx.lock_states(Criteria::unconsumed(), named, 1).await.is_ok()),
            ("sign", ctx.build_and_sign_as(builder, vec![self.owner]).await.is_ok()),
        ];
        Ok(results.into_iter().filter(|(_, is_ok)| *is_ok).map(|(it, _)| it.to_owned()).collect())
    }
}

/// Starts PartyA, on which `ann` has 10 pounds, `ben` 20, and the node itself 40.
async fn bank(on_postgres: bool) -> (TestNetwork, [ActiveNode; 2]) {
    let spec = node_spec("PartyA").with(USER);
    let spec = if on_postgres { spec.on_postgres() } else { spec };
    let world = TestNetwork::new(vec![spec, node_spec("Notary").notary()]).await;
    let nodes = world.start_all(["PartyA", "Notary"]).await;
    let admin = nodes[0].client().await;
    for (account, pounds) in [("ann", 10), ("ben", 20)] {
        create(&admin, account).await;
        issue_to(&admin, account, pounds).await;
    }
    issue(&admin, "40.00").await;
    (world, nodes)
}

async fn as_ann(node: &ActiveNode) -> Client {
    node.client_as("ann", "secret").await.unwrap()
}

fn assert_denied<T: std::fmt::Debug>(result: Result<T, ClientError>) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::PermissionDenied), "{error}");
    assert_contains(&error, "is limited to accounts");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn user_pays_and_sees_only_for_its_accounts(#[values(false, true)] on_postgres: bool) {
    let (_world, nodes) = bank(on_postgres).await;
    let admin = nodes[0].client().await;
    let ann = as_ann(&nodes[0]).await;
    let key = create(&admin, "ann").await["key"].clone();
    let mut updates = ann.vault_track(TrackFrom::Cursor(VaultCursor::new(0, 0))).await.unwrap();

    for account in [json!("ben"), Value::Null] {
        let theft = json!({
            "amount": 1, "currency": "GBP", "account": account,
            "recipient": name("PartyA"), "recipientAccount": "ann",
        });
        let balance = json!({ "account": account });
        for (flow, arguments) in [("cash.Payment", theft), ("cash.Balance", balance)] {
            let error = run_err(&ann, flow, arguments).await;
            let ClientError::FlowFailed { failure: Some(failure), .. } = &error else {
                panic!("{error}");
            };
            assert_eq!(failure.code.as_deref(), Some("quorate.AccountNotPermitted"), "{error}");
        }
    }
    let minting = json!({ "amount": 1, "currency": "GBP", "account": "ann" });
    assert_contains(&run_err(&ann, "cash.Issue", minting).await, "may not act for the node");
    issue_to(&admin, "ben", 1).await;
    pay_from(&ann, "ann", 3, ("PartyA", "ben")).await;
    wait_for_pounds(&ann, "ann", "7.00").await;
    wait_for_pounds(&admin, "ben", "24.00").await;

    let everything = Criteria::All.or(Criteria::Not(Box::new(Criteria::Participants(Vec::new()))));
    let page = ann.vault_query(VaultQuery::new(everything.clone())).await.unwrap();
    assert_eq!(page.total, Some(2));
    assert!(page.states.iter().all(|it| json!(it.state.participants) == json!([key])));
    let mut query = VaultQuery::new(everything.clone());
    query.page.size = 1;
    query.page.after = ann.vault_query(query.clone()).await.unwrap().next;
    assert_eq!(ann.vault_query(query).await.unwrap().states, page.states[1..]);
    let count = json!({ "criteria": everything, "aggregates": ["count"] });
    let count: AggregateQuery = serde_json::from_value(count).unwrap();
    assert_eq!(ann.vault_aggregate(count).await.unwrap()[0].values[0].as_integer(), Some(2));
    let ben = serde_json::from_value(create(&admin, "ben").await["key"].clone()).unwrap();
    assert_eq!(ann.vault_balances(vec![ben]).await.unwrap().balances, []);
    let balances = ann.vault_balances(Vec::new()).await.unwrap().balances;
    assert_eq!(json!(Vec::from_iter(balances.iter().map(|it| &it.total.owner))), json!([key]));
    let issued = updates.next().await.unwrap();
    assert_eq!(issued.produced, [page.states[0].state.clone()]);
    let paid = updates.next().await.unwrap();
    assert_eq!(paid.consumed, issued.produced);
    assert_eq!(paid.produced, [page.states[1].state.clone()]);

    assert_denied(ann.transaction(paid.tx).await);
    assert_denied(ann.flows().await);
    assert_denied(run(&ann, "quorate.ListAccounts", json!({})).await);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn careless_flow_stays_limited_after_a_restart() {
    let (world, [a, notary]) = bank(false).await;
    let query = VaultQuery::new(Criteria::of_type("cash.Cash.State"));
    let coins = a.client().await.vault_query(query).await.unwrap().states;
    let ann = as_ann(&a).await;
    let id = |index: usize| ClientId::new(index.to_string()).unwrap();
    for (index, coin) in coins.iter().enumerate() {
        let flow = json!({ "owner": coin.state.participants[0], "state": coin.state.reference });
        ann.start_flow_with_client_id(id(index), UseState::NAME, flow).await.unwrap();
    }
    a.stop().await;

    let a = world.start("PartyA").await;
    create(&a.client().await, "start").await;
    let ann = as_ann(&a).await;
    let all = json!(["query", "aggregate", "select", "lock", "sign"]);
    for (index, expected) in [all, json!([]), json!([])].into_iter().enumerate() {
        assert_eq!(ann.flow_result(FlowKey::Client(id(index)), TIMEOUT).await.unwrap(), expected);
    }
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_of_other_users_seem_not_to_exist() {
    let (_world, nodes) = bank(false).await;
    let admin = nodes[0].client().await;
    let ann = as_ann(&nodes[0]).await;
    let nap = |millis: u32| json!({ "millis": millis });
    let stored = admin.start_flow_with_client_id(ClientId::new("a").unwrap(), "test.Nap", nap(1));
    let finished = [stored.await.unwrap(), start_flow(&admin, "test.Nap", nap(1)).await];
    for flow in &finished {
        flow.result(TIMEOUT).await.unwrap();
    }
    let running = [start_flow(&admin, "test.Nap", nap(600_000)).await];
    for flow in finished.iter().chain(&running) {
        let id = flow.status().await.unwrap().flow_id;
        let status = ann.flow_status(FlowKey::Flow(id.clone()), Duration::ZERO).await;
        assert_eq!(status.unwrap_err().code(), Some(ErrorCode::NotFound));
        assert_eq!(ann.flow_details(id).await.unwrap_err().code(), Some(ErrorCode::NotFound));
    }

    let own = start_flow(&ann, "test.Nap", nap(600_000)).await;
    let is_suspended = async || own.status().await.unwrap().state == FlowState::Suspended;
    until("the flow sleeps", is_suspended).await;
    let listed = ann.query_flows(FlowQuery::default()).await.unwrap().flows;
    let listed = Vec::from_iter(listed.into_iter().map(|it| it.status.flow_id));
    assert_eq!(listed, [own.status().await.unwrap().flow_id]);
    stop_all(nodes).await;
}

/// A method belongs here only if it applies the caller's limit, or returns what every member knows.
#[test]
fn methods_for_limited_users_are_documented() {
    let guide = include_str!("../../../../../docs/how-to/accounts.md");
    let (_, section) = guide.split_once("## Limit an RPC user").unwrap();
    for method in Method::all().filter(|it| it.spec().for_limited_users) {
        assert_contains(&section, &format!("`{method}`"));
    }
}

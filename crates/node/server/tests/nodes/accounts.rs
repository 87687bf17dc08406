//! Tests of accounts on complete nodes: restores and several instances.

use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_config::Mode;
use quorate_rpc::Client;
use quorate_testkit::poll::until;
use rstest::rstest;
use serde_json::{Value, json};

use crate::ledger_recovery::{back_up, lose_deposits, put_back, recover};
use crate::world::*;

pub(crate) async fn create(client: &Client, account: &str) -> Value {
    run_ok(client, "quorate.CreateAccount", json!({ "name": account })).await
}

async fn share(client: &Client, account: &str, with: &str) {
    run_ok(client, "quorate.ShareAccount", json!({ "name": account, "with": name(with) })).await;
}

pub(crate) async fn issue_to(client: &Client, account: &str, amount: u32) {
    run_ok(
        client,
        "cash.Issue",
        json!({ "amount": amount, "currency": "GBP", "account": account }),
    )
    .await;
}

pub(crate) async fn pay_from(
    client: &Client,
    account: &str,
    amount: u32,
    (host, payee): (&str, &str),
) {
    let payment = json!({
        "amount": amount, "currency": "GBP", "account": account,
        "recipient": name(host), "recipientAccount": payee,
    });
    run_ok(client, "cash.Payment", payment).await;
}

pub(crate) async fn wait_for_pounds(client: &Client, account: &str, expected: &str) {
    let balance = async || run_ok(client, "cash.Balance", json!({ "account": account })).await;
    until("the account has the cash", async || balance().await[0]["total"] == expected).await;
}

/// Makes `ann` on PartyA pay 30 of her 100 pounds to `ben` on PartyB, who returns 10.
pub(crate) async fn trade(a: &Client, b: &Client) {
    create(a, "ann").await;
    create(b, "ben").await;
    share(a, "ann", "PartyB").await;
    share(b, "ben", "PartyA").await;
    issue_to(a, "ann", 100).await;
    pay_from(a, "ann", 30, ("PartyB", "ben")).await;
    wait_for_pounds(b, "ben", "30.00").await;
    pay_from(b, "ben", 10, ("PartyA", "ann")).await;
    wait_for_pounds(a, "ann", "80.00").await;
}

#[rstest]
#[case::from_deposits(false)]
#[case::from_members(true)]
#[tokio::test(flavor = "multi_thread")]
async fn account_is_spendable_after_a_restore_to_before_its_creation(
    #[case] has_no_deposits: bool,
) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");
    let a = world.start("PartyA").await;
    trade(&a.client().await, &b.client().await).await;
    let ann = create(&a.client().await, "ann").await;
    a.stop().await;
    if has_no_deposits {
        lose_deposits(&world, "PartyA").await;
    }
    put_back(&world, "PartyA", &backup);

    recover(&world, "PartyA", RecoveryOptions::default()).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert_eq!(run_ok(&client, "quorate.ListAccounts", json!({})).await, json!([ann]));
    if has_no_deposits {
        // A recovery takes no observed states from a member, unless the operator asks for them.
        // PartyB ends the sessions that it has opened before it learns of the restore.
        let payee = b.client().await;
        let share = json!({ "name": "ben", "with": name("PartyA") });
        let shared = async || run(&payee, "quorate.ShareAccount", share.clone()).await.is_ok();
        until("the account is shared again", shared).await;
    }
    pay_from(&client, "ann", 80, ("PartyB", "ben")).await;
    wait_for_pounds(&b.client().await, "ben", "100.00").await;
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_instances_have_the_same_accounts() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").on_postgres().in_mode(Mode::HotHot);
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let [first, second] = world.start_instances("PartyA").await;
    let clients = [first.client().await, second.client().await];
    let (one, other) = tokio::join!(create(&clients[0], "ann"), create(&clients[1], "ann"));
    assert_eq!(one, other);
    trade(&clients[0], &b.client().await).await;
    pay_from(&clients[1], "ann", 80, ("PartyB", "ben")).await;
    assert_eq!(run_ok(&clients[1], "quorate.ListAccounts", json!({})).await, json!([one]));
    first.stop().await;
    second.stop().await;
    stop_all([b, notary]).await;
}

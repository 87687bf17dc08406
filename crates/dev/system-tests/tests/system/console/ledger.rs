//! Balances, the vault browser, search, and the page of a transaction.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_ledger::TxId;
use quorate_rpc::Client;
use quorate_rpc::api::TransactionStatus;
use quorate_testkit::poll::within;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::client::ConsoleClient;
use super::log_in;
use crate::faults::support::network::Network;

const TIMEOUT: Duration = Duration::from_secs(30);
const TELLER: &str = r#"rpcUsers += {
    user = teller, password = teller, permissions = ["InvokeRpc.vaultBalances"] }"#;

/// Runs a flow of the cash application and returns its transaction.
async fn run(client: &Client, flow: &str, arguments: &Value) -> Result<TxId> {
    let flow = client.start_flow(flow, arguments.clone()).await?;
    Ok(serde_json::from_value(flow.result(TIMEOUT).await?["tx"].take())?)
}

async fn shows(console: &ConsoleClient, page: &str, texts: &[&str]) -> Result<String> {
    let html = console.page(page).await?;
    for text in texts {
        ensure!(html.contains(text), "{page} lacks '{text}': {html}");
    }
    Ok(html)
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_appear_in_balances_vault_search_and_backchain() -> Result<()> {
    let nodes = ["Notary", "PartyA", "PartyB"].map(|it| NodeSpec::single(it).with_config(TELLER));
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let client = network.node("PartyA").client().await?;
    let console = log_in(network.node("PartyA").ports.web).await?;
    shows(&console, "ledger", &["No balances", "No transactions"]).await?;

    let dollars = json!({ "amount": "1250.45", "currency": "USD" });
    let issue = run(&client, "cash.Issue", &dollars).await?;
    let recipient = &network.node("PartyB").name;
    let payment = json!({ "amount": "0.05", "currency": "USD", "recipient": recipient });
    let mut paid = Vec::new();
    for _ in 0..9 {
        paid.push(run(&client, "cash.Payment", &payment).await?);
    }
    let texts = ["1,250.00 USD</td>", "<td>PartyA</td>", "0.05 USD to PartyB"];
    shows(&console, "ledger", &texts).await?;
    assert_eq!(client.vault_balances(Vec::new()).await?.balances[0].total.amount, "1250.00");
    let texts = ["<dd>1,250.45 USD", "<td>Notary<br>", "Consumed by", "has 1 ancestor."];
    shows(&console, &format!("transaction?id={}", paid[0]), &texts).await?;
    let texts = ["nearest 7 ancestors", "1 parent not shown"];
    shows(&console, &format!("transaction?id={}", paid[8]), &texts).await?;

    let yen = json!({ "amount": 100, "currency": "JPY" });
    for _ in 0..20 {
        run(&client, "cash.Issue", &yen).await?;
    }
    shows(&console, "ledger", &["2,000 JPY"]).await?;
    let first = console.page("vault?status=all").await?;
    let next = first.split_once(r#"rel="next" href=""#).and_then(|(_, it)| it.split_once('"'));
    let next = next.context("no next page")?.0.replace("&#38;", "&");
    for (page, states) in [
        (next.as_str(), 5),
        ("vault?type=cash.Cash.State&from=2020-01-01", 21),
        ("vault?status=consumed&party=O=PartyA,+L=London,+C=GB", 9),
        ("vault?party=O=Notary,+L=Zurich,+C=CH", 0),
        ("vault?before=2020-01-01", 0),
        ("vault?status=locked", 0),
    ] {
        assert_eq!(console.page(page).await?.matches("#output-").count(), states, "{page}");
    }
    for page in ["vault?after=x", "vault?from=x", "vault?type=%00", "transaction?id=x"] {
        assert_eq!(console.get(page).await?.status, 400, "{page}");
    }

    let teller = ConsoleClient::log_in(console.port, "teller", "teller").await?;
    shows(&teller, "ledger", &["2,000 JPY", "recentTransactions"]).await?;
    for page in ["vault", &format!("transaction?id={issue}")] {
        assert_eq!(teller.get(page).await?.status, 403, "{page}");
    }

    network.node("PartyB").signal(Signal::STOP)?;
    let flow = client.start_flow_with_client_id("rent".parse()?, "cash.Payment", payment);
    let flow = flow.await?;
    let in_flight = within(TIMEOUT, "the payment is in flight", async || {
        let newest = client.recent_transactions().await?.remove(0);
        ensure!(newest.status == TransactionStatus::InFlight);
        anyhow::Ok(newest.id)
    });
    let page = format!("transaction?id={}", in_flight.await?);
    shows(&console, &page, &["not final", ">Missing<"]).await?;
    shows(&console, "vault?status=locked", &["Locked by"]).await?;
    network.node("PartyB").signal(Signal::CONT)?;
    for (text, target) in [
        (format!("+{issue}"), format!("transaction?id={issue}")),
        (format!("{issue}(0)"), format!("transaction?id={issue}#output-0")),
        (format!("{issue}(1)"), String::new()),
        (flow.id().to_string(), format!("flow?id={}", flow.id())),
        ("rent".into(), format!("flow?id={}", flow.id())),
    ] {
        let response = console.get(&format!("search?q={text}")).await?;
        assert_eq!(response.header("location"), target, "{text}");
    }
    shows(&console, "search?q=%3Cb%3E", &["No match", "&#60;b&#62;"]).await?;
    flow.result(TIMEOUT).await?;
    network.finish().await
}

/// Returns the text of the accounts' table, with one space between cells.
async fn account_table(console: &ConsoleClient, page: &str) -> Result<String> {
    let html = console.page(page).await?;
    let (_, card) = html.split_once("account-balances").context("no accounts")?;
    let (card, _) = card.split_once("</section>").context("no end")?;
    let rows = card.split_once("</thead>").map_or("", |(_, rows)| rows);
    let texts = rows.split('<').filter_map(|tag| Some(tag.split_once('>')?.1));
    Ok(Vec::from_iter(texts.flat_map(str::split_whitespace)).join(" "))
}

#[tokio::test(flavor = "multi_thread")]
async fn balances_are_shown_by_account_and_token() -> Result<()> {
    let nodes = ["Notary", "PartyA", "PartyB"].map(NodeSpec::single);
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let a = network.node("PartyA").client().await?;
    let b = network.node("PartyB").client().await?;
    let name_of_a = network.node("PartyA").name.clone();
    let name_of_b = network.node("PartyB").name.clone();
    let console = log_in(network.node("PartyA").ports.web).await?;
    assert!(!console.page("ledger").await?.contains("account-balances"));

    let complete = async |client: &Client, flow: &str, arguments: Value| {
        anyhow::Ok(client.start_flow(flow, arguments).await?.result(TIMEOUT).await?)
    };
    let customers = (0..21).map(|number| format!("c{number:02}"));
    for name in customers.chain(["ann", "anna", "d"].map(String::from)) {
        complete(&a, "quorate.CreateAccount", json!({ "name": name })).await?;
    }
    complete(&a, "quorate.ShareAccount", json!({ "name": "ann", "with": name_of_b })).await?;
    // Another host's account is not listed.
    complete(&b, "quorate.CreateAccount", json!({ "name": "andy" })).await?;
    complete(&b, "quorate.ShareAccount", json!({ "name": "andy", "with": name_of_a })).await?;
    for (amount, currency, account) in [
        ("7", "USD", None),
        ("1250.45", "USD", Some("ann")),
        ("0.05", "USD", Some("ann")),
        ("3000", "JPY", Some("ann")),
        ("9", "GBP", Some("c20")),
    ] {
        let issue = json!({ "amount": amount, "currency": currency, "account": account });
        run(&a, "cash.Issue", &issue).await?;
    }
    let exit = json!({ "amount": 1000, "currency": "JPY", "account": "ann" });
    run(&a, "cash.Exit", &exit).await?;
    let gift = json!({
        "amount": 2, "currency": "EUR", "recipient": name_of_a, "recipientAccount": "ann",
    });
    complete(&b, "cash.IssueAndPay", gift).await?;

    let expected = "ann 2.00 EUR PartyB cash.Cash.State 1 2,000 JPY PartyA cash.Cash.State 1 \
                    1,250.50 USD PartyA cash.Cash.State 2 anna No balances";
    within(TIMEOUT, "the accounts have their cash", async || {
        let table = account_table(&console, "ledger?prefix=an").await?;
        ensure!(table == expected, "{table}");
        anyhow::Ok(())
    })
    .await?;
    let first = shows(&console, "ledger", &["7.00 USD</td>", "20 accounts on this page"]).await?;
    assert!(first.contains("EUR to account ") && first.contains("ledger?after=c17"), "{first}");
    assert_eq!(
        account_table(&console, "ledger?prefix=c&after=c19").await?,
        "c20 9.00 GBP PartyA cash.Cash.State 1 1 account on this page First page"
    );
    let texts = ["Balances of ann<", "1,250.50 USD", r#"State</td><td class="number">4<"#];
    let of_ann = shows(&console, "ledger?account=ann&prefix=z", &texts).await?;
    assert!(of_ann.contains("No matching accounts") && !of_ann.contains("7.00 USD</td>"));
    for (query, status) in
        [("account=andy", 404), ("account=%3C", 400), ("prefix=%00", 400), ("after=%00", 400)]
    {
        assert_eq!(console.get(&format!("ledger?{query}")).await?.status, status, "{query}");
    }
    let own_key = a.vault_balances(Vec::new()).await?.balances.remove(0).total.owner;
    assert!(a.vault_balances(vec![own_key]).await.is_err());
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a network and archives its history"]
async fn archived_transaction_is_distinguished_from_an_unknown_one() -> Result<()> {
    let nodes = ["Notary", "PartyA"].map(NodeSpec::single);
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let node = network.node("PartyA");
    let client = node.client().await?;
    let cash = json!({ "amount": 1, "currency": "USD" });
    let issue = run(&client, "cash.Issue", &cash).await?;
    run(&client, "cash.Exit", &cash).await?;
    let directory = node.directory.display().to_string();
    let mistyped = node.run(&["archive", "--keep-from=2200-01-01T00:00:00Z", "--to", &directory]);
    assert!(format!("{:#}", mistyped.unwrap_err()).contains("is in the future"));
    node.run(&["archive", &crate::keep_no_history(), "--to", &directory])?;

    let console = log_in(node.ports.web).await?;
    shows(&console, &format!("transaction?id={issue}"), &["Archived"]).await?;
    let unknown = format!("transaction?id={:064}", 1);
    let missing = console.get(&unknown).await?;
    assert_eq!(missing.status, 404);
    assert!(missing.body.contains("discards such a transaction"), "{}", missing.body);
    network.finish().await
}

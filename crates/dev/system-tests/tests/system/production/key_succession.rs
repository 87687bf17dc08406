//! The procedure of `docs/how-to/replace-an-identity-key.md`, against a thief who runs a copy of the node.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;

use anyhow::{Context as _, Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_identity::SecureHash;
use quorate_rpc::Client;
use quorate_rpc::control::CONTROL_SOCKET;
use quorate_testkit::poll::within;
use quorate_testkit::{directory, machine};
use serde_json::{Value, json};

use super::support::{Operator, Production, wait_for_members};
use crate::command::CommandOutput;
use crate::faults::recovery::lose_database;
use crate::faults::support::TIMEOUT;
use crate::faults::support::consistency::wait_until_idle;
use crate::faults::support::network::{Network, with_peers};

async fn run(client: &Client, flow: &str, arguments: Value) -> Result<Value> {
    let running = client.start_flow(flow, arguments.clone()).await?;
    running.result(TIMEOUT).await.with_context(|| format!("{flow} {arguments}"))
}

/// Runs a flow of the cash application with `amount` pounds, and returns its transaction.
async fn cash(client: &Client, flow: &str, amount: u32, mut arguments: Value) -> Result<String> {
    arguments["amount"] = json!(amount);
    arguments["currency"] = json!("GBP");
    let result = run(client, flow, arguments).await?;
    Ok(result["tx"].as_str().context("the result has no transaction")?.to_owned())
}

/// Returns the pounds of the node under its own key, under its fresh keys, and in the account `ben`.
async fn balances(client: &Client) -> Result<[f64; 3]> {
    let own = run(client, "cash.Balance", json!({})).await?;
    let ben = run(client, "cash.Balance", json!({ "account": "ben" })).await?;
    let amounts = [&own[0]["available"], &own[0]["fresh"], &ben[0]["total"]];
    Ok(amounts.map(|it| it.as_str().and_then(|it| it.parse().ok()).unwrap_or(0.0)))
}

fn command(node: &LocalNode, arguments: &[&str]) -> CommandOutput {
    node.command(arguments).output().unwrap().into()
}

/// Returns the transactions that a recovery has held, sorted.
fn held(output: &CommandOutput) -> Vec<&str> {
    let lines = output.out.lines().filter(|line| line.contains("a thief may have made it"));
    lines.filter_map(|line| line.trim().split(':').next()).collect()
}

async fn wait_for_log(network: &mut Network, label: &str, text: &str) -> Result<()> {
    let node = network.node(label);
    within(TIMEOUT, text, async || node.log().contains(text)).await.with_context(|| node.tail())
}

/// Does the operator's part, for the request of `node`.
fn grant(operator: &Operator, node: &LocalNode) -> Result<()> {
    let file = node.directory.join("certificates/key-succession.request");
    let hash = SecureHash::sha256(&fs::read(&file)?).to_string();
    let printed = fs::read_to_string(node.directory.join("registration.log"))?;
    ensure!(printed.contains(&hash), "{printed}");
    let file = file.to_str().context("the path is not UTF-8")?;
    operator.run(&["check-succession", file]).assert_success(&["PartyB"]);
    let other = SecureHash::ZERO.to_string();
    let root = ["root", "replace-key", "--dir=root-1", "--password-file=password"];
    operator
        .run(&[&root[..], &[file, "--hash", &other]].concat())
        .assert_failure(&["another hash"]);
    operator.run_root(&["replace-key", file, "--hash", &hash]);
    operator.run(&["publish", "root-1/key-successions"]).assert_success(&["new: 1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a production network"]
async fn member_keeps_its_states_after_a_theft() -> Result<()> {
    replace_stolen_key(false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a production network"]
async fn member_keeps_its_states_after_a_theft_and_the_loss_of_its_database() -> Result<()> {
    replace_stolen_key(true).await
}

async fn replace_stolen_key(loses_database: bool) -> Result<()> {
    let _machine = machine::shared();
    let nodes = with_peers(NodeSpec::single("PartyB"));
    let mut production = Production::launch(Engine::Sqlite, &nodes).await?;
    let Production { network, operator, .. } = &mut production;
    let [name_a, name_b] = ["PartyA", "PartyB"].map(|it| network.node(it).name.clone());
    let to_a = json!({ "recipient": name_a });
    let ben_to_a = json!({ "recipient": name_a, "account": "ben" });
    let fresh_to_a = json!({ "recipient": name_a, "fromFreshKeys": true });
    let to_ben = json!({ "recipient": name_b, "recipientAccount": "ben" });
    let to_fresh = json!({ "recipient": name_b, "toFreshKey": true });

    let a = network.client("PartyA")?;
    let b = network.client("PartyB")?;
    let ben = run(&b, "quorate.CreateAccount", json!({ "name": "ben" })).await?;
    run(&b, "quorate.ShareAccount", json!({ "name": "ben", "with": name_a })).await?;
    let own_issuance = cash(&b, "cash.Issue", 50, json!({})).await?;
    let bens_issuance = cash(&b, "cash.Issue", 100, json!({ "account": "ben" })).await?;
    cash(&a, "cash.Issue", 100, json!({})).await?;
    cash(&a, "cash.Payment", 10, to_ben.clone()).await?;
    cash(&a, "cash.Payment", 20, to_fresh.clone()).await?;
    wait_until_idle(network).await?;
    assert_eq!(balances(&b).await?, [50.0, 20.0, 110.0]);

    // The thief takes the node's place with a copy of its directory. It spends, and mints in secret.
    let node = network.node("PartyB");
    node.kill()?;
    let original = node.directory.with_extension("original");
    fs::remove_file(node.directory.join(CONTROL_SOCKET))?;
    directory::copy(&node.directory, &original)?;
    node.start().await?;
    let thief = network.client("PartyB")?;
    let theft = cash(&thief, "cash.Payment", 5, to_a.clone()).await?;
    let forgery = cash(&thief, "cash.Issue", 1_000, json!({})).await?;
    wait_until_idle(network).await?;

    operator.run(&["revoke", name_b.as_str()]).assert_success(&[]);
    wait_for_log(network, "PartyA", "is revoked").await?;
    wait_for_log(network, "PartyB", "this node's certificate is revoked").await?;
    let node = network.node("PartyB");
    node.kill()?;
    fs::remove_dir_all(&node.directory)?;
    fs::rename(&original, &node.directory)?;

    operator.recertify(node, &["replace", "--identity"]).await?;
    command(node, &["recover"]).assert_failure(&["key successions do not match"]);
    grant(operator, node)?;
    node.spawn()?;
    wait_for_log(network, "PartyB", "the node has a new identity key").await?;
    let node = network.node("PartyB");
    node.kill()?;
    let mut expected = vec![forgery.as_str()];
    if loses_database {
        lose_database(node)?;
        expected.extend([own_issuance.as_str(), bens_issuance.as_str()]);
        expected.sort_unstable();
    }
    // The report must also cover what an interrupted run has recorded.
    let output =
        node.command(&["recover"]).env("TEST_FAILPOINT", "recovery::after_recording").output()?;
    assert_eq!(output.status.signal(), Some(9), "{output:?}");
    let recovered = command(node, &["recover"]);
    assert_eq!(held(&recovered), expected, "{}", recovered.text());
    if loses_database {
        let accept =
            ["recover", "--fetch-only", "--accept", &own_issuance, "--accept", &bens_issuance];
        let recovered = command(node, &accept);
        assert_eq!(held(&recovered), [&forgery], "{}", recovered.text());
        // The accepted issuances were counted when they were held.
        recovered.assert_contains(&["1150.00 GBP issued by O=PartyB"]);
    } else {
        // The thief's payment has moved money, but has created none.
        recovered.assert_contains(&["lacked 2 transaction(s)", &theft, ": 1000.00 GBP issued by"]);
    }
    node.run(&["acknowledge", "recovery"])?;
    node.start().await?;
    wait_for_members(network, 3).await?;

    let b = network.client("PartyB")?;
    assert_eq!(balances(&b).await?, [45.0, 20.0, 110.0]);
    let again = run(&b, "quorate.CreateAccount", json!({ "name": "ben" })).await?;
    assert_eq!(again, ben);
    cash(&b, "cash.Payment", 40, to_a.clone()).await?;
    cash(&b, "cash.Payment", 105, ben_to_a.clone()).await?;
    cash(&b, "cash.Payment", 15, fresh_to_a.clone()).await?;
    cash(&a, "cash.Payment", 1, to_ben).await?;
    cash(&a, "cash.Payment", 2, to_fresh).await?;
    wait_until_idle(network).await?;
    assert_eq!(balances(&b).await?, [5.0, 7.0, 6.0]);

    // After the repair, a recovery needs no consent for what the node held under its old key.
    wait_for_log(network, "PartyB", "deposited transactions again").await?;
    let node = network.node("PartyB");
    lose_database(node)?;
    let recovered = command(node, &["recover"]);
    assert_eq!(held(&recovered), [&forgery], "{}", recovered.text());
    // No check can refuse what the current key has deposited, so the report shows it.
    recovered.assert_contains(&["with this node's signature", "1150.00 GBP issued by O=PartyB"]);
    node.start().await?;
    let b = network.client("PartyB")?;
    assert_eq!(balances(&b).await?, [5.0, 7.0, 6.0]);

    // The successor can be replaced too.
    let node = network.node("PartyB");
    node.kill()?;
    operator.run(&["revoke", name_b.as_str()]).assert_success(&[]);
    operator.recertify(node, &["replace", "--identity"]).await?;
    grant(operator, node)?;
    command(node, &["recover"]).assert_contains(&["the node can run again"]);
    node.start().await?;
    wait_for_members(network, 3).await?;
    let b = network.client("PartyB")?;
    cash(&b, "cash.Payment", 5, to_a).await?;
    cash(&b, "cash.Payment", 7, fresh_to_a).await?;
    cash(&b, "cash.Payment", 6, ben_to_a).await?;
    wait_until_idle(network).await?;
    assert_eq!(balances(&b).await?, [0.0; 3]);
    assert_eq!(run(&a, "cash.Balance", json!({})).await?[0]["total"], "250.00");
    production.network.finish().await
}

//! The Java, Python and TypeScript packages in `clients/`, and Schemathesis, against real nodes.
//! All packages run the same scenarios.

mod driver;
mod java;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec, RPC_USER};
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::{machine, tier};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use self::driver::{Project, ensure_error, package, python_tools, run};
use crate::faults::support::consistency::{check_ledgers, wait_until_idle};
use crate::faults::support::ensure_contains;
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::payments::Payer;
use crate::npm;

#[test]
fn packages_have_the_version_of_the_release() -> Result<()> {
    let release = env!("CARGO_PKG_VERSION");
    let read = |language, file| fs::read_to_string(package(language).join(file));
    // PEP 440 spells 1.0.0-rc.1 as 1.0.0rc1.
    let python = format!("\nversion = \"{}\"\n", release.replace("-rc.", "rc"));
    ensure_contains(&read("python", "pyproject.toml")?, &[&python])?;

    let manifest: Value = serde_json::from_str(&read("typescript", "package.json")?)?;
    let lock: Value = serde_json::from_str(&read("typescript", "package-lock.json")?)?;
    for entry in [&manifest, &lock, &lock["packages"][""]] {
        assert_eq!(entry["version"], release);
    }
    ensure_contains(&read("typescript", "README.md")?, &[&format!("client-{release}.tgz")])?;

    let maven = format!("quorate-client</artifactId>\n  <version>{release}</version>");
    ensure_contains(&read("java", "pom.xml")?, &[&maven])?;
    ensure_contains(&read("java", "README.md")?, &[&format!("quorate-client:{release}`")])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs a JDK and Gson"]
async fn java_client() -> Result<()> {
    run_scenarios(&Project::java().await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: installs Python packages"]
async fn python_client() -> Result<()> {
    run_scenarios(&Project::python().await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs Node.js and npm packages"]
async fn typescript_client() -> Result<()> {
    run_scenarios(&Project::typescript().await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: installs Python packages, and sends thousands of requests"]
async fn schemathesis() -> Result<()> {
    let _machine = machine::shared();
    let program = python_tools().await?.join("schemathesis");
    // PostgreSQL rejects texts that SQLite accepts, and the audit table stores the arguments.
    let audit = "enterpriseConfiguration.auditService.eventsToRecord = RPC";
    let nodes = with_peers(NodeSpec::single("PartyB").with_config(audit));
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let payer = Payer::new(&network, "PartyB", "PartyA", 2).await?;
    payer.pay(1, 1).await?;
    for file in ["schemathesis.toml", "schemathesis_hooks.py"] {
        fs::copy(npm::scripts("clients").join(file), network.path().join(file))?;
    }
    let url = url(network.node("PartyB").ports.web);
    let seed = tier::seed();
    let arguments = format!("run {url}/openapi.json --auth {RPC_USER}:{RPC_USER} --seed {seed}");
    println!("{}", run(network.path(), program, &arguments).await);
    payer.pay(2, 1).await?;
    network.finish().await
}

async fn run_scenarios(project: &Project) -> Result<()> {
    let _machine = machine::shared();
    proxy_error_counts_as_a_lost_response(project).await?;
    let nodes = with_peers(NodeSpec::single("PartyB"));
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    for _ in 0..2 {
        let output = project.run_example(network.node("PartyA").ports.web).await?;
        ensure_contains(&output, &["90.25 GBP"])?;
    }
    values_and_errors_arrive_unchanged(project, network.node("PartyB")).await?;
    reused_client_id_makes_the_outcome_unknown(project, network.node("PartyB")).await?;
    flow_feed_reports_ends_across_a_restart(project, &mut network).await?;
    restore_stops_retries_and_feeds(project, network.node("PartyB")).await?;
    tls_and_passwords_are_checked(project, network.node("PartyB")).await?;
    network.finish().await?;
    interrupted_payments_happen_once(project).await
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Returns client options whose first address has no server.
fn options(node: &LocalNode) -> Value {
    json!({ "addresses": [url(free_port()), url(node.ports.web)] })
}

fn issue(id: &str, amount: &str) -> Value {
    let arguments = json!({ "amount": amount, "currency": "USD" });
    json!({ "flow": "cash.Issue", "arguments": arguments, "clientId": id })
}

fn payment(id: Option<&str>) -> Value {
    let recipient = "O=PartyA, L=London, C=GB";
    let arguments = json!({ "amount": "1", "currency": "USD", "recipient": recipient });
    json!({ "flow": "cash.Payment", "arguments": arguments, "clientId": id })
}

/// Restarts an instance so that it sends itself SIGKILL, or SIGSTOP, at a failpoint. Returns the
/// length of its earlier output.
fn arm(node: &mut LocalNode, failpoint: &str, freeze: bool) -> Result<usize> {
    node.kill()?;
    let offset = node.console().len();
    let mut command = node.command(&[]);
    command.env("TEST_FAILPOINT", failpoint);
    node.spawn_command(command.envs(freeze.then_some(("TEST_FREEZE", "1"))))?;
    Ok(offset)
}

fn has_crashed(node: &LocalNode, offset: usize) -> bool {
    node.console()[offset..].contains("crashing at failpoint")
}

/// The failpoints lie between a request and its response. Both feeds poll during every fault.
async fn interrupted_payments_happen_once(project: &Project) -> Result<()> {
    let pair = NodeSpec::in_mode("PartyB", Mode::HotWarm, 2);
    let nodes = with_peers(pair.with_wait_interval(Duration::from_secs(8)));
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let addresses = Vec::from_iter(network.instances("PartyB").map(|node| url(node.ports.web)));
    let options = json!({ "addresses": addresses });
    let mut payer = project.connect(&options).await?;
    let mut vault = project.connect(&options).await?;
    let mut flows = project.connect(&options).await?;
    payer.call("runFlow", issue("funds", "100")).await?;
    vault.get("trackVault").await?;
    flows.get("watchFlows").await?;
    let start = vault.get("cursor").await?;
    for _ in 0..200 {
        vault.send("next", json!({})).await?;
        flows.send("next", json!({})).await?;
    }

    let mut updates = Vec::new();
    for (id, failpoint, freeze) in [
        (None, "commit::after_flow_start", false),
        (Some("not stored"), "commit::before_flow_start", false),
        (Some("stored"), "commit::after_flow_start", false),
        (Some("frozen"), "commit::after_flow_start", true),
        (Some("finished"), "commit::after_flow_end", false),
    ] {
        println!("payment {id:?}");
        network.node("PartyB-1").kill()?;
        network.node("PartyB-2").wait_until_active().await?;
        let offset = arm(network.node("PartyB-1"), failpoint, freeze)?;
        network.node("PartyB-1").join().await?;
        network.node("PartyB-2").kill()?;
        network.node("PartyB-1").wait_until_active().await?;
        network.node("PartyB-2").join().await?;
        assert!(!has_crashed(network.node("PartyB-1"), offset));

        let started = payer.call("startFlow", payment(id)).await;
        let mut result = None;
        if id.is_some() {
            let handle = started?;
            assert!(handle["reattached"] == true || failpoint != "commit::after_flow_start");
            let wait = json!({ "handle": handle, "millis": 90_000 });
            result = Some(payer.call("flowResult", wait).await?);
        } else {
            ensure_error(started, "OutcomeUnknownError", "no response")?;
        }
        assert!(has_crashed(network.node("PartyB-1"), offset));

        // A duplicate in either feed would appear in place of the next payment.
        let update = vault.reply().await?;
        assert!(result.is_none_or(|result| result["tx"] == update["tx"]));
        updates.push(update);
        loop {
            let flow = flows.reply().await?;
            // The feed may start just before the end of the issuance is logged.
            if flow["clientId"] != "funds" {
                assert_eq!(flow["clientId"], json!(id));
                if flow["state"] == "completed" {
                    break;
                }
            }
        }
    }
    network.node("PartyB-1").kill()?;
    let last = payer.call("runFlow", issue("last", "1")).await?;
    assert_eq!(vault.reply().await?["tx"], last["tx"]);
    assert_eq!(flows.reply().await?["clientId"], "last");
    payer.call("trackVault", json!({ "cursor": start })).await?;
    for update in updates {
        assert_eq!(payer.get("next").await?, update);
        assert_eq!(payer.get("cursor").await?, update["cursor"]);
    }

    wait_until_idle(&network).await?;
    check_ledgers(&network).await?;
    let received = network.client("PartyA")?.vault_balances(Vec::new()).await?;
    assert_eq!(received.balances[0].total.amount, "5.00");
    network.finish().await
}

async fn values_and_errors_arrive_unchanged(project: &Project, node: &LocalNode) -> Result<()> {
    let mut client = project.connect(&options(node)).await?;
    let failed = client.call("runFlow", payment(Some("no funds"))).await;
    ensure_error(failed, "FlowFailedError", "cash.Payment")?;
    client.call("runFlow", issue("a/b?c#d %2F+é", "1")).await?;
    client.call("runFlow", issue("..", "90071992547409.93")).await?;
    let reused = client.call("runFlow", issue("..", "1")).await;
    ensure_error(reused, "RejectedError", "CONFLICT")?;
    // A double cannot distinguish these amounts.
    for (cents, total) in [(1_i64 << 53, 0), ((1 << 53) + 1, 1)] {
        let value = json!({ "bigInt": cents });
        let column = json!({ "schema": "cash", "column": "amount", "op": "equal", "value": value });
        let query = json!({ "criteria": { "column": column } });
        assert_eq!(client.call("vaultQuery", query).await?["total"], total);
    }
    let upload = json!({ "content": [0, 255, 10] });
    let id = client.call("uploadAttachment", upload.clone()).await?;
    assert_eq!(client.call("openAttachment", id).await?, upload["content"]);
    let empty = client.call("setFlowsDrainingModeEnabled", json!({ "enabled": false }));
    assert_eq!(empty.await?, Value::Null);
    Ok(())
}

async fn reused_client_id_makes_the_outcome_unknown(
    project: &Project,
    node: &LocalNode,
) -> Result<()> {
    let mut client = project.connect(&options(node)).await?;
    let handle = client.call("startFlow", issue("reused", "1")).await?;
    let wait = json!({ "handle": handle, "millis": 90_000 });
    client.call("flowResult", wait.clone()).await?;
    assert_eq!(client.call("removeClientId", json!({ "clientId": "reused" })).await?, true);
    client.call("runFlow", issue("reused", "2")).await?;
    ensure_error(client.call("flowResult", wait).await, "OutcomeUnknownError", "now belongs to")
}

async fn flow_feed_reports_ends_across_a_restart(
    project: &Project,
    network: &mut Network,
) -> Result<()> {
    let mut client = project.connect(&options(network.node("PartyB"))).await?;
    for (id, state) in [(Some("waiting"), "completed"), (None, "gone")] {
        network.node("Notary").kill()?;
        let handle = client.call("startFlow", payment(id)).await?;
        let wait = |millis| json!({ "handle": handle, "millis": millis });
        ensure_error(client.call("flowResult", wait(100)).await, "TimedOutError", "is still")?;
        client.get("watchFlows").await?;
        assert_eq!(client.get("next").await?["flowId"], handle["flowId"]);
        network.node("Notary").start().await?;
        client.call("flowResult", wait(90_000)).await?;
        network.node("PartyB").kill()?;
        network.node("PartyB").start().await?;
        let ended = client.get("next").await?;
        assert_eq!(ended["flowId"], handle["flowId"]);
        assert_eq!(ended["state"], state);
    }
    Ok(())
}

async fn restore_stops_retries_and_feeds(project: &Project, node: &mut LocalNode) -> Result<()> {
    let offset = arm(node, "commit::before_flow_start", false)?;
    let mut client = project.connect(&options(node)).await?;
    client.get("trackVault").await?;
    client.send("runFlow", issue("lost", "1")).await?;
    until("the node crashes", async || has_crashed(node, offset)).await;
    node.kill()?;
    node.run(&["recover", "--no-fetch"])?;
    node.start().await?;
    ensure_error(client.reply().await, "OutcomeUnknownError", "restored")?;
    ensure_error(client.get("next").await, "RejectedError", "STALE_CURSOR")?;
    node.run(&["acknowledge", "recovery"])?;
    let repeated = client.call("startFlow", issue("lost", "1")).await?;
    assert_eq!(repeated["reattached"], false);
    Ok(())
}

/// Restarts a node with TLS and further settings, and returns the certificate to trust.
async fn enable_tls(node: &mut LocalNode, settings: &str) -> Result<PathBuf> {
    node.kill()?;
    let password = node.directory.join("password");
    fs::write(&password, "key store password")?;
    let password = format!("--key-store-password-file={}", password.display());
    node.run_keys(&["generate", "rpc", "--host=127.0.0.1", &password])?;
    let tls = r#"rpcSettings.useSsl = true
        rpcSettings.ssl.keyStorePath = "certificates/rpcsslkeystore.json"
        rpcSettings.ssl.keyStorePassword = "key store password""#;
    node.configure(&format!("{}{tls}\n{settings}", node.configuration))?;
    node.start().await?;
    Ok(node.directory.join("certificates/export/rpcssltrust.pem"))
}

async fn tls_and_passwords_are_checked(project: &Project, node: &mut LocalNode) -> Result<()> {
    let trusted = enable_tls(node, "").await?;
    let hello = async |host: &str, mut options: Value| {
        options["addresses"] = json!([format!("https://{host}:{}", node.ports.web)]);
        project.connect(&options).await?.get("hello").await
    };
    let accepted = hello("127.0.0.1", json!({ "caFile": trusted })).await?;
    assert_eq!(accepted["legalName"], node.name.to_string());
    let denied = hello("127.0.0.1", json!({ "caFile": trusted, "password": "wrong" })).await;
    ensure_error(denied, "RejectedError", "UNAUTHENTICATED")?;
    let [untrusted_reason, misnamed_reason] = project.tls_errors;
    let untrusted = hello("127.0.0.1", json!({ "callTimeoutMillis": 3000 })).await;
    ensure_error(untrusted, "TimedOutError", untrusted_reason)?;
    let misnamed =
        hello("localhost", json!({ "caFile": trusted, "callTimeoutMillis": 3000 })).await;
    ensure_error(misnamed, "TimedOutError", misnamed_reason)
}

/// A scripted server, which also checks the bearer token and returns the largest integer.
async fn proxy_error_counts_as_a_lost_response(project: &Project) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = url(listener.local_addr()?.port()) + "/node/";
    let options = json!({ "addresses": [address], "password": null, "token": "abc" });
    let mut client = project.connect(&options).await?;
    let hello = json!({ "apiVersion": 1, "incarnation": u64::MAX });
    let valid = (200, &*hello.to_string());
    let error_page = (502, "Bad Gateway");
    client.send("hello", json!({})).await?;
    client.send("terminate", json!({ "drain": false })).await?;
    for (status, body) in [valid, error_page, valid, valid, valid, error_page] {
        let mut stream = BufReader::new(listener.accept().await?.0);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > 2 {}
        ensure_contains(&head, &[" /node/api/v1/", "authorization: Bearer abc"])?;
        let headers = format!("connection: close\r\ncontent-length: {}", body.len());
        let response = format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    }
    assert_eq!(client.reply().await?, hello);
    ensure_error(client.reply().await, "OutcomeUnknownError", "HTTP 502")
}

//! Starts the servers for the Playwright scripts in `tests/console`, which make the checks.
//!
//! A script receives the addresses as JSON in its first argument. To inject a fault, it prints a
//! line such as `kill PartyB-1` to standard output, and waits for a line on standard input.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use prost::Message as _;
use quorate_devtools::local_network::{self, Balancer, Engine, Mode, NodeSpec};
use quorate_devtools::local_orderers::genesis_block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::HeaderType;
use quorate_fabric::proto::orderer::BatchTimeout;
use quorate_identity::{CertRole, Csr, KeyPair, SignatureScheme};
use quorate_testkit::ports::free_port;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use super::VIEWER;
use super::orderer::nested;
use crate::cluster::support::{self as cluster, ALL, STABLE_LEADER};
use crate::faults::support::network::{Network, with_peers};
use crate::npm;
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::{envelope, orderer_group, update};
use crate::production::support::Operator;

/// A legal name cannot contain `<`, `>` or `"`. This one has character references, URL and template
/// syntax, an apostrophe, and a word that is wider than a phone.
const HOSTILE_NAME: &str = "O=Evil &ltimg src&gt &#34 {{7*7}} %27/../?a&b#c \
    WWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWWW, \
    L=x' autofocus javascript:alert(1), C=GB";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs Node.js and Chromium"]
async fn consoles_work_in_chromium() -> Result<()> {
    let party_b = NodeSpec::in_mode("PartyB", Mode::HotWarm, 2).with_config(VIEWER);
    let party_c = NodeSpec::single("PartyC");
    let party_c = party_c.with_config(&format!("myLegalName = \"{HOSTILE_NAME}\""));
    run("tests.js", party_b, party_c, HOSTILE_NAME).await
}

/// `scripts/screenshots` runs this test.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs Node.js and Chromium"]
async fn screenshots_are_generated() -> Result<()> {
    let party_b = NodeSpec::in_mode("PartyB", Mode::HotHot, 3);
    let party_b = party_b.with_wait_interval(Duration::from_secs(4));
    run("screenshots.js", party_b, NodeSpec::single("PartyC"), "O=PartyC, L=Paris, C=FR").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs Node.js and Chromium"]
async fn single_sign_on_works_with_a_real_provider() -> Result<()> {
    const CLIENT_SECRET: &str = "needs+encoding: 100%";
    let party_b = NodeSpec::in_mode("PartyB", Mode::HotWarm, 2);
    let mut network = Network::new(Engine::Postgres, &with_peers(party_b))?;
    let balancer = Balancer::start(&network, "PartyB").await?;
    let arguments = "req -x509 -newkey rsa:2048 -nodes -keyout provider.key -out provider.crt \
        -subj /CN=localhost -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE";
    let mut openssl = std::process::Command::new("openssl");
    local_network::run(openssl.args(arguments.split(' ')).current_dir(network.path()))?;

    let ports = network.instances("PartyB").map(|it| it.ports.operations);
    let ports = ports.chain([balancer.address().port()]);
    let mut settings = settings(&network, &balancer);
    settings["redirectUrls"] = ports.map(|port| console_url(port) + "oidc-callback").collect();
    settings["clientSecret"] = CLIENT_SECRET.into();
    settings["issuers"] = json!({
        "PartyA": format!("http://localhost:{}", free_port()),
        "PartyB": format!("https://localhost:{}", free_port()),
    });
    let roles = json!([
        { "name": "operators", "permissions": ["ALL"] },
        { "name": "viewers", "permissions": ["InvokeRpc.nodeOverview"] },
    ]);
    let of_a = json!({
        "issuer": settings["issuers"]["PartyA"], "audience": "urn:quorate:PartyA", "roles": roles,
        "rolesClaim": "scope",
    });
    let of_b = json!({
        "issuer": settings["issuers"]["PartyB"], "audience": "urn:quorate:PartyB", "roles": roles,
        "caCertificatesPath": network.path().join("provider.crt"),
        "console": {
            "clientId": "console", "clientSecret": CLIENT_SECRET, "scopes": ["groups"],
            "redirectUrls": settings["redirectUrls"],
        },
    });
    // The HTTP client needs no system roots here, and must not use the proxy for loopback.
    let launcher = "env SSL_CERT_FILE=/dev/null SSL_CERT_DIR=/nonexistent NO_PROXY= \
        HTTP_PROXY=http://127.0.0.1:1 HTTPS_PROXY=http://127.0.0.1:1";
    for (label, oidc) in [("PartyA", &of_a), ("PartyB-1", &of_b), ("PartyB-2", &of_b)] {
        let node = network.node(label);
        let text = std::fs::read_to_string(node.directory.join("node.conf"))?;
        node.configure(&format!("{text}\noidc = {oidc}"))?;
        node.launcher = launcher.split(' ').map(Into::into).collect();
    }
    network.start().await?;
    run_script("oidc.js", &settings, &mut network, None).await?;

    let logs = String::from_iter(network.instances("PartyB").map(|node| node.log()));
    for expected in ["oidc:demo", "cannot fetch the OIDC provider's keys"] {
        ensure!(logs.contains(expected), "the logs lack {expected}");
    }
    // The second is the start of every JWT.
    ensure!(!logs.contains(CLIENT_SECRET) && !logs.contains("eyJhbGci"));
    network.finish().await
}

async fn run(script: &str, party_b: NodeSpec, party_c: NodeSpec, applicant: &str) -> Result<()> {
    let mut nodes = Vec::from(with_peers(party_b));
    nodes.push(party_c);
    let mut network = Network::new(Engine::Postgres, &nodes)?;
    for node in &mut network.nodes {
        node.launcher = vec!["env".into(), "TEST_INVOICES=1".into()];
    }
    let operator = start_network_services(&network.path().join("operator"), applicant).await?;
    network.start().await?;
    let balancer = Balancer::start(&network, "PartyB").await?;
    let mut cluster = start_orderers().await?;
    let mut settings = settings(&network, &balancer);
    settings["orderers"] = cluster.orderers.iter().map(|it| it.console_url()).collect();
    settings["adminTls"] = json!(cluster.orderers[0].admin_tls(""));
    settings["networkServices"] = console_url(operator.operations_port).into();
    run_script(script, &settings, &mut network, Some(&mut cluster)).await?;
    // Stop the services before `finish` deletes their directory.
    drop(operator);
    network.finish().await
}

async fn run_script(
    script: &str,
    settings: &Value,
    network: &mut Network,
    mut cluster: Option<&mut cluster::Network>,
) -> Result<()> {
    let modules = npm::packages("console").await;
    let mut child = Command::new("node")
        .arg(npm::scripts("console").join(script))
        .arg(settings.to_string())
        .env("NODE_PATH", modules)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut responses = child.stdin.take().unwrap();
    let mut requests = BufReader::new(child.stdout.take().unwrap()).lines();
    while let Some(request) = requests.next_line().await? {
        match (request.split_once(' '), &mut cluster) {
            (Some(("kill", label)), _) => network.node(label).kill()?,
            (Some(("freeze", label)), _) => network.node(label).signal(Signal::STOP)?,
            (Some(("start", label)), _) => _ = network.node(label).join().await?,
            (Some(("order", asset)), Some(cluster)) => order_transfer(cluster, asset).await,
            (Some(("restart-orderer", number)), Some(cluster)) => {
                restart(cluster, number.parse()?).await
            }
            _ => bail!("{script} made the unknown request {request:?}"),
        }
        responses.write_all(b"done\n").await?;
    }
    ensure!(child.wait().await?.success(), "{script} failed; see above");
    Ok(())
}

fn console_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}/console/")
}

fn settings(network: &Network, balancer: &Balancer) -> Value {
    let nodes = network.nodes.iter().map(|node| {
        let [web, operations] = [node.ports.web, node.ports.operations].map(console_url);
        let urls = json!({ "web": web, "operations": operations });
        (node.label.clone(), urls)
    });
    json!({
        "balancer": console_url(balancer.address().port()),
        "nodes": Value::from_iter(nodes),
        "hostileName": HOSTILE_NAME,
        "directory": network.path(),
        "target": Path::new(env!("CARGO_TARGET_TMPDIR")).parent(),
    })
}

/// Starts network services with two members, proposed parameters, and two pending requests: one
/// from `applicant`, and one with a warning. The nodes do not use these services.
async fn start_network_services(directory: &Path, applicant: &str) -> Result<Operator> {
    const NOTARY: &str = "O=Notary, L=London, C=GB";
    const MEMBER: &str = "O=PartyA, L=London, C=GB";
    let mut operator = Operator::new(directory, "")?;
    let succeed = |arguments: &[&str]| operator.run(arguments).assert_success(&[]);
    for (name, role) in [
        (NOTARY, CertRole::ServiceIdentity),
        (MEMBER, CertRole::NodeCa),
        (applicant, CertRole::NodeCa),
        ("O=N0tary, L=London, C=GB", CertRole::NodeCa),
    ] {
        let key = KeyPair::generate(SignatureScheme::Ed25519).into();
        let csr = Csr::create(&name.parse()?, None, role, &key)?;
        std::fs::write(directory.join("request.csr"), csr.to_pem())?;
        succeed(&["requests", "submit", "request.csr"]);
        if [NOTARY, MEMBER].contains(&name) {
            succeed(&["requests", "approve", name]);
        }
    }
    succeed(&["parameters", "set", "--notary", NOTARY]);
    let description = "--description=Drop silent members sooner";
    let deadline = "--deadline=2099-01-01T00:00:00Z";
    succeed(&["parameters", "propose", "--event-horizon=9", description, deadline]);
    operator.start().await?;
    Ok(operator)
}

/// Starts three orderers with several channels. Block 1 of [`CHANNEL`] changes its configuration.
async fn start_orderers() -> Result<cluster::Network> {
    let mut cluster = cluster::Network::create(3, 3, &STABLE_LEADER, |_| ()).await;
    for number in ALL {
        cluster.orderers[number].enable_console();
        cluster.run_and_join(number).await;
    }
    for channel in ["customs", "settlement", "trade-finance"] {
        let genesis = genesis_block(cluster.path(), channel)?;
        for orderer in &cluster.orderers {
            orderer.join(&genesis).await;
        }
    }
    let leader = cluster.leader(&ALL).await;
    let current = ChannelConfig::from_block(&cluster.latest_config(leader).await)?;
    let mut desired = current.proto().clone();
    let values = &mut orderer_group(&mut desired).values;
    let timeout = "75ms".to_owned();
    values.get_mut("BatchTimeout").unwrap().value = BatchTimeout { timeout }.encode_to_vec();
    let update = update(CHANNEL, &current, &desired, &cluster.admin);
    let client = cluster.orderers[leader].client();
    client.submit(update).await.unwrap();
    Ok(cluster)
}

/// Orders a block with one chaincode call, which has `asset` as an argument and as a written key.
async fn order_transfer(cluster: &cluster::Network, asset: &str) {
    let arguments = ["TransferAsset", asset, "Org1"].map(|text| nested(&[1], text.as_bytes()));
    let write = [nested(&[1], asset.as_bytes()), nested(&[3], br#"{"owner":"Org1"}"#)];
    let namespace = [nested(&[1], b"assets"), nested(&[2, 3], &write.concat())];
    let call = [nested(&[2, 2], b"assets"), nested(&[3], &arguments.concat())];
    let action =
        [nested(&[1, 1, 1], &call.concat()), nested(&[2, 1, 2, 1, 2], &namespace.concat())];
    let kind = HeaderType::EndorserTransaction;
    let data = nested(&[1, 2], &action.concat());
    let transaction = envelope(CHANNEL, kind, data, &cluster.admin);
    let client = cluster.orderers[cluster.leader(&ALL).await].client();
    client.submit(transaction).await.unwrap();
    cluster.wait_for_sync(&ALL).await;
}

/// Kills an orderer, and starts it again when the others have a leader.
async fn restart(cluster: &mut cluster::Network, number: usize) {
    cluster.orderers[number].kill();
    cluster.leader(&ALL).await;
    cluster.run(number).await;
    cluster.leader(&ALL).await;
}

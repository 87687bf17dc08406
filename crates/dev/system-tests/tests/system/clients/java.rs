//! What only the Java client has: client certificates, argument types, and calls that another
//! thread ends.

use anyhow::Result;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_testkit::machine;
use serde_json::{Value, json};

use super::driver::{Project, ensure_error, run};
use super::{enable_tls, issue, options, url};
use crate::faults::support::network::{Network, with_peers};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs a JDK and Gson"]
async fn threads_secrets_and_client_certificates() -> Result<()> {
    let project = Project::java().await?;
    let _machine = machine::shared();
    let nodes = with_peers(NodeSpec::single("PartyB"));
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    threads_share_a_client(&project, network.node("PartyB")).await?;
    arguments_lose_no_data(&project, network.node("PartyB")).await?;
    errors_do_not_quote_secrets(&project, network.node("PartyB")).await?;
    client_certificate_is_presented(&project, network.node("PartyB")).await?;
    network.finish().await
}

async fn threads_share_a_client(project: &Project, node: &LocalNode) -> Result<()> {
    let mut client = project.connect(&options(node)).await?;
    let handles = client.call("startFlowInThreads", issue("shared", "1")).await?;
    let handles = handles.as_array().unwrap();
    assert!(handles.iter().all(|handle| handle["flowId"] == handles[0]["flowId"]));
    assert_eq!(handles.iter().filter(|handle| handle["reattached"] == false).count(), 1);
    client.call("runFlow", issue("shared", "1")).await?;

    let end = |how| json!({ "how": how });
    client.get("trackVault").await?;
    let interrupted = client.call("endWait", end("interrupt")).await;
    ensure_error(interrupted, "QuorateError", "interrupted")?;
    assert_eq!(client.call("endWait", end("closeFeed")).await?, false);
    client.get("trackVault").await?;
    let closed = client.call("endWait", end("closeClient")).await;
    ensure_error(closed, "QuorateError", "the client is closed")?;
    ensure_error(client.get("hello").await, "QuorateError", "the client is closed")
}

async fn arguments_lose_no_data(project: &Project, node: &LocalNode) -> Result<()> {
    let mut client = project.connect(&options(node)).await?;
    // A double cannot represent this amount.
    let issued = client.call("issueDecimal", json!({ "amount": "90071992547409.93" })).await?;
    assert_eq!(issued["amount"], "90071992547409.93 CHF");

    let encoded = client.call("encodeArgument", json!({ "sample": "containers" })).await?;
    let map = json!({ "list": ["1000"] });
    let expected = json!([map, { "map": map, "other": { "number": 1 } }]);
    assert_eq!(encoded["arguments"]["value"], expected);
    for sample in ["anonymous", "local", "field"] {
        let rejected = client.call("encodeArgument", json!({ "sample": sample })).await;
        ensure_error(rejected, "IllegalArgumentError", "anonymous or local class")?;
    }
    Ok(())
}

async fn errors_do_not_quote_secrets(project: &Project, node: &LocalNode) -> Result<()> {
    for options in [
        json!({ "addresses": [url(node.ports.web)], "password": null, "token": "hunter2\n" }),
        json!({ "addresses": ["http://me:hunter2@localhost"] }),
        json!({ "addresses": ["http://me:hunter2 @localhost"] }),
    ] {
        let hello = async { project.connect(&options).await?.get("hello").await };
        let error = hello.await.unwrap_err().to_string();
        assert!(error.starts_with("IllegalArgument") && !error.contains("hunter2"), "{error}");
    }
    Ok(())
}

async fn client_certificate_is_presented(project: &Project, node: &mut LocalNode) -> Result<()> {
    let request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
    for arguments in [
        format!("{request} -subj /CN=ca -keyout ca.key -out ca.pem"),
        format!(
            "{request} -subj /CN=app -keyout app.key -out app.pem -CA ca.pem -CAkey ca.key \
             -addext basicConstraints=CA:false -addext extendedKeyUsage=clientAuth"
        ),
        "pkcs12 -export -in app.pem -inkey app.key -out app.p12 -passout pass:store".to_owned(),
    ] {
        run(&node.directory, "openssl", &arguments).await;
    }
    let trusted = enable_tls(node, "rpcSettings.ssl.clientCaPath = ca.pem").await?;
    let address = format!("https://127.0.0.1:{}", node.ports.web);
    let hello = async |mut options: Value| {
        options["addresses"] = json!([address]);
        options["caFile"] = json!(trusted);
        project.connect(&options).await?.get("hello").await
    };
    let store = node.directory.join("app.p12");
    let accepted = hello(json!({ "keyStore": store, "keyStorePassword": "store" })).await?;
    assert_eq!(accepted["legalName"], node.name.to_string());
    ensure_error(hello(json!({ "callTimeoutMillis": 3000 })).await, "TimedOutError", "no response")
}

//! Tests payments between nodes whose keys are in an HSM, before, during and after an HSM outage.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_identity::UnixTime;
use quorate_identity::node_keys::KeyPurpose;
use quorate_node_keys::{NodeKeysError, deposit_key, hsm, load_or_create, renew_certificates};
use quorate_rpc::Client;
use quorate_rpc::api::{FlowKey, FlowState};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::softhsm::{PIN, Tokens, library, with_token};
use serde_json::json;

use crate::database_outages::{DETECTION_LIMIT, wait_for_status};
use crate::fresh_keys::pay_with;
use crate::world::*;

const TOKEN: &str = "quorate nodes";

/// Returns the spec of a node that keeps all its keys in the token, under unique labels.
fn hsm_node(organisation: &'static str, conf: &Path) -> NodeSpec {
    let lower = organisation.to_ascii_lowercase();
    let conf = conf.display();
    let service = format!(r#"cryptoServiceName = PKCS11, cryptoServiceConf = "{conf}""#);
    node_spec(organisation).with(&format!(
        "{service}\nenterpriseConfiguration {{ tlsCryptoServiceConfig {{ {service} }}\n\
         identityKeyAlias = {lower}-identity, clientCaKeyAlias = {lower}-ca, \
         tlsKeyAlias = {lower}-tls }}"
    ))
}

fn write_hsm_conf(dir: &Path) -> PathBuf {
    let conf = dir.join("hsm.conf");
    let library = library().unwrap();
    let text =
        format!("library = \"{}\"\ntokenLabel = \"{TOKEN}\"\npin = \"{PIN}\"\n", library.display());
    std::fs::write(&conf, text).unwrap();
    conf
}

async fn state(client: &Client, key: FlowKey) -> FlowState {
    let status = client.flow_status(key, Duration::ZERO).await;
    status.unwrap().state
}

async fn pay_through_outage(tokens: Tokens) {
    let dir = tempfile::tempdir().unwrap();
    let conf = write_hsm_conf(dir.path());
    let world = TestNetwork::new(vec![
        hsm_node("PartyA", &conf).with("cryptoServiceFlowRetryCount = 1"),
        hsm_node("PartyB", &conf).with("cryptoServiceFlowRetryCount = -1"),
        hsm_node("Notary", &conf).notary(),
    ])
    .await;

    for organisation in ["PartyA", "PartyB", "Notary"] {
        let directory = world.directory(organisation);
        for file in ["nodekeystore.json", "sslkeystore.json"] {
            let text = std::fs::read_to_string(directory.join("certificates").join(file)).unwrap();
            assert!(text.contains("certificates") && !text.contains("privateKey"), "{text}");
        }
        let configuration = load_configuration(&directory);
        assert!(!format!("{configuration:?}{}", configuration.describe()).contains(PIN));
        let keys = hsm::list(&configuration.crypto_services).unwrap();
        assert_eq!(keys.len(), 9);
        assert_eq!(keys.iter().filter(|key| key.purpose.is_some()).count(), 3);
    }

    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    issue(&client_a, "100").await;
    pay(&client_a, "30", "PartyB").await.unwrap();
    until("the money is there", async || balance(&client_b).await == 3000).await;
    pay(&client_b, "10", "PartyA").await.unwrap();

    tokens.unplug().unwrap();
    let held = start_flow(&client_a, "cash.Payment", payment("20", "PartyB")).await;
    let key = || FlowKey::Flow(held.id().clone());
    until("the flow is in the hospital", async || {
        state(&client_a, key()).await == FlowState::Hospitalised
    })
    .await;
    let records = client_a.hospital().await.unwrap();
    let output = format!("{records:?}");
    assert!(output.contains("is temporarily unavailable") && !output.contains(PIN), "{output}");
    let failed = pay(&client_b, "5", "PartyA").await.unwrap_err();
    assert_contains(&failed, "is temporarily unavailable");
    wait_for_status(&a, 503, DETECTION_LIMIT).await;

    tokens.plug_in().unwrap();
    wait_for_status(&a, 200, TIMEOUT).await;
    assert!(client_a.retry_flow(held.id().clone()).await.unwrap());
    held.result(TIMEOUT).await.unwrap();
    until("both balances are correct", async || {
        balance(&client_a).await == 6000 && balance(&client_b).await == 4000
    })
    .await;
    pay(&client_b, "5", "PartyA").await.unwrap();
    crate::accounts::trade(&client_a, &client_b).await;
    pay_with(&client_b, "5", "PartyA", json!({ "toFreshKey": true })).await;
    until("PartyA has the cash", async || balance(&client_a).await == 15_000).await;
    pay_with(&client_a, "5", "PartyB", json!({ "fromFreshKeys": true })).await;
    stop_all([a, b, notary]).await;
}

#[test]
#[ignore = "full tier: waits for an outage of the HSM and for the retries after it"]
fn payments_survive_hsm_outage() {
    with_token(TOKEN, |tokens| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(pay_through_outage(tokens));
    });
}

#[test]
fn deposit_key_is_stable_and_never_generated_on_load() {
    with_token(TOKEN, |_| {
        let dir = tempfile::tempdir().unwrap();
        let conf = write_hsm_conf(dir.path());
        let text = format!(
            r#"myLegalName = "O=PartyA, L=London, C=GB", devMode = true
            p2pAddress = "localhost:10002", rpcSettings.address = "localhost:10003"
            cryptoServiceName = PKCS11, cryptoServiceConf = "{}""#,
            conf.display()
        );
        std::fs::write(dir.path().join("node.conf"), text).unwrap();
        let mut configuration = load_configuration(dir.path());
        let options = configuration.key_options();
        let now = UnixTime(quorate_runtime::Clock::system().now_seconds());
        let keys = load_or_create(&options, now).unwrap();
        let sealed = deposit_key(&options, &keys).unwrap().seal(b"deposit");

        hsm::generate(&configuration.crypto_services, false).unwrap();
        renew_certificates(&options, now).unwrap();
        let keys = load_or_create(&options, now).unwrap();
        assert_eq!(deposit_key(&options, &keys).unwrap().open(&sealed).unwrap(), b"deposit");

        // The node CA's key stands in for an identity key that was copied without its secret.
        for (purpose, alias) in &mut configuration.crypto_services.aliases.0 {
            if *purpose == KeyPurpose::LegalIdentity {
                *alias = KeyPurpose::NodeCa.alias().to_owned();
            }
        }
        let options = configuration.key_options();
        let error = deposit_key(&options, &keys).unwrap_err();
        assert!(matches!(error, NodeKeysError::DepositSecretMissing { .. }), "{error}");
        let listed = hsm::generate(&configuration.crypto_services, false).unwrap();
        assert!(listed.iter().any(|key| key.generated_deposit_secret && !key.generated));
        assert_eq!(deposit_key(&options, &keys).unwrap().open(&sealed), None);
    });
}

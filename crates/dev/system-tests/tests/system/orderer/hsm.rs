//! An orderer whose signing key is in SoftHSM.

use std::process::Command;

use quorate_fabric::config::ChannelConfig;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer_admin::grpc::SeekTarget;
use quorate_testkit::poll::until;
use quorate_testkit::softhsm::{self, PIN};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::orderer::single::seek;
use crate::orderer::support::{Node, bytes};
use crate::orderer_harness::fixture;

const TOKEN: &str = "orderer";

/// Fabric's subject key identifier for the signing key of orderer 0.
const SKI: &str = "d170eff8e39d788c2130af1b165e624045318cdac222b36c0d2a3ba011b67b72";

/// Imports the signing key of orderer `number` with the hexadecimal `id`.
fn import(number: usize, id: &str) {
    let orderers = fixture("crypto/ordererOrganizations/orderer.test/orderers");
    let output = Command::new("softhsm2-util")
        .arg("--import")
        .arg(orderers.join(format!("orderer{number}.orderer.test/msp/keystore/priv_sk")))
        .args(["--token", TOKEN, "--pin", PIN, "--label", "key", "--id", id])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn orderer() -> Node {
    let mut orderer = Node::on_free_ports(0);
    orderer.set_variable("FABRIC_LOGGING_SPEC", "debug");
    orderer.configuration["General"]["BCCSP"] = json!({
        "Default": "PKCS11",
        "SW": {"FileKeyStore": {"KeyStore": "missing"}},
        "PKCS11": {"Library": softhsm::library(), "Label": TOKEN, "Pin": PIN},
    });
    orderer
}

#[test]
fn ordering_resumes_after_an_hsm_outage() {
    softhsm::with_token(TOKEN, |tokens| {
        import(0, SKI);
        Runtime::new().unwrap().block_on(async {
            let mut orderer = orderer().start().await;
            orderer.join_recorded("fixture1").await;
            let connection = orderer.connect().await;
            // Each of these transactions fills a block.
            let transaction = bytes("statuses/requests/b-size-at-limit.pb");
            let submit = async || connection.submit_with_retry(transaction.clone()).await.0;
            for _ in 0..16 {
                assert_eq!(submit().await, 200);
            }
            orderer.wait_for_height("fixture1", 17).await;

            tokens.unplug().unwrap();
            until("the health check reports the HSM", async || {
                let (status, body) = orderer.get("/healthz").await.unwrap();
                status == 503 && body.contains("HSM")
            })
            .await;
            assert_eq!(submit().await, 200);
            orderer.wait_for_status("fixture1", "consenter", "failed").await;
            assert_eq!(submit().await, 503);
            assert_eq!(orderer.height_in("fixture1").await, 17);

            tokens.plug_in().unwrap();
            orderer.wait_for_height("fixture1", 18).await;
            assert_eq!(orderer.get("/healthz").await.unwrap().0, 200);
            assert_eq!(submit().await, 200);

            // The policy rejects high-S signatures, which are half of those that SoftHSM returns.
            let last = SeekTarget::Number(BlockNumber(18));
            let request = seek("fixture1", SeekTarget::Oldest, last, 0);
            let (blocks, _) = connection.deliver_with_retry(request).await;
            let config = ChannelConfig::from_block(&blocks[0].block()).unwrap();
            let policy = config.policies().get("/Channel/Orderer/BlockValidation").unwrap();
            for signed in &blocks[1..=18] {
                block::verify_signatures(&signed.block(), &policy).unwrap();
            }
            orderer.stop_cleanly().await;
            assert!(!orderer.all_logs().contains(PIN));
        });
    });
}

#[test]
fn short_hsm_outage_does_not_stop_the_channel() {
    softhsm::with_token(TOKEN, |tokens| {
        import(0, SKI);
        Runtime::new().unwrap().block_on(async {
            let orderer = orderer().start().await;
            orderer.join_recorded("fixture1").await;
            orderer.wait_until_leader("fixture1").await;
            let connection = orderer.connect().await;
            let transaction = bytes("statuses/requests/b-size-at-limit.pb");
            tokens.unplug().unwrap();
            orderer.wait_for_log("The HSM has failed").await;
            let restore = async {
                orderer.wait_for_log("Retrying a signature").await;
                tokens.plug_in().unwrap();
            };
            let (response, ()) = tokio::join!(connection.submit_with_retry(transaction), restore);
            assert_eq!(response.0, 200);
            orderer.wait_for_height("fixture1", 2).await;
            assert!(!orderer.all_logs().contains("is stopped until"));
        });
    });
}

#[test]
fn key_id_and_pin_are_checked_at_startup() {
    softhsm::with_token(TOKEN, |_| {
        import(0, &hex::encode("own"));
        import(1, &hex::encode("other"));
        Runtime::new().unwrap().block_on(async {
            let mut orderer = orderer();
            let missing = format!("no private key with the ID {SKI}");
            orderer.assert_start_fails(&missing).await;
            orderer.set("GENERAL_BCCSP_PKCS11_ALTID", "other");
            orderer.assert_start_fails("does not match the key").await;
            orderer.configuration["General"]["BCCSP"]["PKCS11"]["KeyIds"] =
                json!([{"SKI": SKI, "ID": "own"}]);
            orderer.run().await;
            orderer.stop_cleanly().await;
            orderer.set("GENERAL_BCCSP_PKCS11_PIN", &format!("{PIN}0"));
            orderer.assert_start_fails("rejected the PIN").await;
            assert!(!orderer.all_logs().contains(PIN));
        });
    });
}

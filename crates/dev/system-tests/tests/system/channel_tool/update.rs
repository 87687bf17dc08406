//! Submitting updates to an orderer whose response is lost.

use std::fs;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quorate_blockstore::{BlockStore, StoredBlock};
use quorate_fabric::proto::common::Status;
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_orderer::transport::grpc::{Broadcast, Caller, Requests, Responses};

use crate::channel_tool::fetch::{Orderer, node};
use crate::channel_tool::{fixture, quorate, quorate_command, text};

const UPDATE: &str = "config-updates/02-batch-timeout-by-org1-client";

fn recorded(path: &str) -> Bytes {
    fs::read(fixture(path)).unwrap().into()
}

/// Commits the update after an unrelated one, then closes the stream without a response. Later
/// submissions are rejected, because the update is already in effect.
struct Abrupt {
    store: BlockStore,
    was_called: AtomicBool,
}

impl Broadcast for Abrupt {
    fn broadcast(&self, _: Caller, _: Requests) -> Responses<BroadcastResponse> {
        if self.was_called.swap(true, Ordering::Relaxed) {
            let rejection = BroadcastResponse {
                status: Status::BadRequest.into(),
                info: "attempt to set key [Value]  /Channel/Orderer/BatchTimeout to version 1, but key is at version 1"
                    .to_owned(),
            };
            return stream::iter([Ok(rejection)]).boxed();
        }
        for path in ["config-updates/01-batch-size", UPDATE] {
            let block = StoredBlock::decode(recorded(&format!("{path}.block"))).unwrap();
            self.store.append(&block).unwrap();
        }
        stream::empty().boxed()
    }
}

async fn abrupt() -> Orderer {
    Orderer::with([recorded("genesis/fixture.block")], |store| {
        Arc::new(Abrupt { store, was_called: AtomicBool::new(false) })
    })
    .await
}

/// Returns the arguments that submit the update, with two addresses of the same orderer.
fn submission(orderer: &Orderer) -> Vec<String> {
    let admin = "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp";
    [
        "channel",
        "update",
        &text(&fixture(&format!("{UPDATE}.pb"))),
        "-c",
        "fixture",
        "-o",
        &orderer.address,
        "-o",
        &orderer.address.replace("127.0.0.1", "localhost"),
        "--tls-ca",
        &node("orderer1", "ca.crt"),
        "--client-cert",
        &node("orderer1", "server.crt"),
        "--client-key",
        &node("orderer1", "server.key"),
        "--msp-id",
        "OrdererOrgMSP",
        "--msp-dir",
        &text(&fixture(admin)),
    ]
    .map(str::to_owned)
    .to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn update_is_found_after_lost_response() {
    let orderer = abrupt().await;
    let submission = submission(&orderer);
    let arguments: Vec<&str> = submission.iter().map(String::as_str).collect();
    let outcome = quorate(orderer.dir(), &arguments, &[]);
    outcome.assert_stderr(&["but one may have accepted it"]);
    let shown = outcome.assert_success();
    assert!(shown.contains("in effect since block 2"), "{shown}");
    // An excessive timeout is a usage error.
    let endless = [&arguments[..], &["--timeout", "18446744073709551615"]].concat();
    let rejected = quorate(orderer.dir(), &endless, &[]);
    assert_eq!(rejected.code, 2, "{}", rejected.err);
}

#[tokio::test(flavor = "multi_thread")]
async fn update_completes_when_stdout_is_closed() {
    let orderer = abrupt().await;
    let submission = submission(&orderer);
    let arguments: Vec<&str> = submission.iter().map(String::as_str).collect();
    // Close the pipe, as `grep -q` does after a match.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let outcome = quorate_command(orderer.dir(), &arguments)
        .stdout(writer)
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert!(outcome.success(), "{outcome}");
    assert_eq!(orderer.height(), 3);
}

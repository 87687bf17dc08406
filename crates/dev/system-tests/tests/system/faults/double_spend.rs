//! A dishonest node bypasses its own vault and spends the same cash twice.

use anyhow::{Result, bail};
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_ledger::HashedTxId;
use quorate_rpc::ClientError;
use quorate_testkit::machine;
use serde_json::json;

use crate::faults::support::consistency::{reconcile, wait_until_idle};
use crate::faults::support::network::Network;
use crate::faults::support::payments::Payer;
use crate::faults::support::{TIMEOUT, ensure_contains};

#[tokio::test(flavor = "multi_thread")]
async fn notary_rejects_double_spend() -> Result<()> {
    let _machine = machine::shared();
    let nodes = ["Notary", "PartyA", "PartyB"];
    let mut network = Network::launch(Engine::Sqlite, &nodes.map(NodeSpec::single)).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let paid = payer.pay(0, 4_025).await?;

    let arguments = json!({ "tx": paid.tx });
    let theft = payer.client.start_flow("thief.SpendAgain", arguments);
    let (reason, failure) = match theft.await?.result(TIMEOUT).await {
        Err(ClientError::FlowFailed { reason, failure: Some(failure), .. }) => (reason, failure),
        other => bail!("the second spend did not fail: {other:?}"),
    };
    assert_eq!(failure.kind, quorate_rpc::api::FailureKind::Conflict);
    // The notary names the transaction that consumed the cash by its hashed id.
    ensure_contains(&reason, &["notary", &HashedTxId::of(&paid.tx).to_string()])?;

    wait_until_idle(&network).await?;
    network.terminate().await?;
    reconcile(&network, &[(&payer, &[paid])]).await?;
    network.finish().await
}

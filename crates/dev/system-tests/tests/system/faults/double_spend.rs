//! A dishonest node bypasses its own vault and spends the same cash twice.

use anyhow::{Result, bail, ensure};
use quorate_rpc::ClientError;
use quorate_testkit::machine;
use serde_json::json;

use crate::faults::support::network::{Engine, Network, NodePlan};
use crate::faults::support::payments::{Payer, issue};
use crate::faults::support::{TIMEOUT, ledger_dump};

#[tokio::test(flavor = "multi_thread")]
async fn notary_rejects_double_spend() -> Result<()> {
    let _machine = machine::shared();
    let nodes = ["Notary", "PartyA", "PartyB"];
    let mut network = Network::new(Engine::Sqlite, &nodes.map(NodePlan::single)).await?;
    network.start().await?;
    let payer = Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "payment",
    };
    issue(&payer.client, 1, 10_000).await?;
    let paid = payer.pay(0, 4_025).await?;

    let arguments = json!({ "tx": paid.tx });
    let theft = payer
        .client
        .start_flow("thief.SpendAgain", arguments)
        .await?;
    let reason = match theft.result(TIMEOUT).await {
        Err(ClientError::FlowFailed { reason, .. }) => reason,
        other => bail!("the second spend did not fail: {other:?}"),
    };
    ensure!(
        reason.contains("notary") && reason.contains(&paid.tx.to_string()),
        "expected the notary to name the transaction that consumed the cash: {reason}"
    );

    ledger_dump::wait_until_idle(&network).await?;
    network.stop().await?;
    let payments = [("PartyA", "PartyB", &[paid][..])];
    ledger_dump::reconcile(&network, &[("PartyA", 10_000)], &payments).await?;
    network.finish().await
}

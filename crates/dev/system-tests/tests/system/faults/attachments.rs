//! Tests that no process holds a large attachment in memory.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec, RPC_USER, run};
use quorate_identity::hash::Hasher;
use quorate_ledger::AttachmentId;
use quorate_testkit::machine;
use serde_json::json;
use tokio::time::sleep;

use crate::faults::recovery::{lose_database, measure, peak_memory};
use crate::faults::support::consistency::wait_until_idle;
use crate::faults::support::network::{Network, with_peers};

const ATTACHMENT_MEBIBYTES: u32 = 499;
const MAX_RESIDENT_KIB: u64 = 256 * 1024;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

fn check_memory(process: &str, kib: u64) -> Result<()> {
    println!("{process}: a peak of {kib} KiB");
    ensure!(kib < MAX_RESIDENT_KIB, "{process} has used {kib} KiB");
    Ok(())
}

fn check_node(node: &LocalNode) -> Result<()> {
    let peak = peak_memory(node.pid())?;
    check_memory(&node.label, peak.context("the kernel reported no VmHWM")?)
}

async fn shell(node: &LocalNode, words: &[&str]) -> Result<()> {
    let mut command = crate::quorate("shell");
    command.args(["-a", &node.rpc_address(), "--user", RPC_USER, "--password", RPC_USER]);
    command.args(words);
    check_memory(&words[..2].join(" "), measure(node, command).await?.1)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: writes an attachment of 499 MiB six times"]
async fn largest_attachment_survives_a_crash_and_a_recovery_in_bounded_memory() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &with_peers(NodeSpec::single("PartyB")))?;
    let limit = ["bootstrap", "--max-transaction-size", "524288000", "--dir"];
    run(crate::quorate("network").args(limit).arg(network.path()))?;
    for node in &mut network.nodes {
        node.launcher.extend(["env".to_owned(), "TEST_INVOICES=1".to_owned()]);
    }
    network.start().await?;

    let path = network.path().join("scan").display().to_string();
    let mut file = File::create(&path)?;
    let mut hasher = Hasher::default();
    for number in 0..ATTACHMENT_MEBIBYTES {
        let piece = number.to_le_bytes().repeat(1 << 18);
        hasher.update(&piece);
        file.write_all(&piece)?;
    }
    drop(file);
    let id = AttachmentId::new(hasher.hash());
    shell(network.node("PartyA"), &["attachments", "upload", &path]).await?;
    fs::remove_file(&path)?;

    let customer = network.node("PartyB");
    let invoice = json!({ "customer": customer.name, "items": {}, "attachment": id });
    let database = customer.directory.join("persistence.db");
    let sending = network.client("PartyA")?.start_flow("invoices.Send", invoice).await?;
    let deposited = fs::metadata(network.node("Notary").directory.join("persistence.db"))?.len();
    ensure!(deposited < 400 << 20, "the start has waited for a deposit of {deposited} bytes");
    let partly_received = async {
        while fs::metadata(&database)?.len() < 100 << 20 {
            sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(TRANSFER_TIMEOUT, partly_received).await??;
    let customer = network.node("PartyB");
    customer.kill()?;
    customer.start().await?;
    sending.result(TRANSFER_TIMEOUT).await?;
    wait_until_idle(&network).await?;
    network.nodes.iter().try_for_each(check_node)?;

    let customer = network.node("PartyB");
    lose_database(customer)?;
    let mut recover = customer.command(&["recover"]);
    recover.env("TEST_INVOICES", "1");
    check_memory("recover", measure(customer, recover).await?.1)?;
    customer.start().await?;
    // The shell verifies the hash.
    shell(customer, &["attachments", "save", &id.to_string(), &path]).await?;
    check_node(customer)?;
    network.finish().await
}

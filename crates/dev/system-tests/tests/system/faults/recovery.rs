//! Measures the duration and the peak memory of `quorate node recover`.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_devtools::process::Process;
use quorate_testkit::machine;
use serde_json::json;
use tokio::time::sleep;

use crate::faults::support::consistency::{check_ledgers, wait_until_idle};
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::payments::{CURRENCY, Payer};
use crate::faults::support::{TIMEOUT, ensure_contains};

const DEFAULT_TRANSACTIONS: u64 = 10_000;
const MAX_CONCURRENT_PAYMENTS: usize = 64;
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Kills a node and deletes its SQLite database. Its high-water mark stays.
pub(crate) fn lose_database(node: &mut LocalNode) -> Result<()> {
    node.kill()?;
    for entry in fs::read_dir(&node.directory)? {
        let entry = entry?;
        let file = entry.file_name();
        if file.to_string_lossy().starts_with("persistence.db") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the peak resident memory of a running process in KiB.
pub(crate) fn peak_memory(pid: impl std::fmt::Display) -> Result<Option<u64>> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    Ok(field.and_then(|text| text.trim_end_matches("kB").trim().parse().ok()))
}

/// Runs a command of `node`, which must succeed. Returns its output and its peak resident memory in KiB.
pub(crate) async fn measure(node: &LocalNode, mut command: Command) -> Result<(String, u64)> {
    let mut process = Process::new(node.directory.join("command.log"));
    process.spawn(&mut command)?;
    let pid = process.pid().context("the command has started")?;
    let mut peak = None;
    loop {
        // The kernel tracks the peak, but stops reporting it when the process exits.
        peak = peak_memory(pid)?.or(peak);
        if let Some(exit) = process.try_wait()? {
            let output = process.output_tail();
            ensure!(exit.success(), "{output}");
            return Ok((output, peak.context("the kernel reported no VmHWM")?));
        }
        sleep(MEMORY_POLL_INTERVAL).await;
    }
}

/// `TEST_TRANSACTIONS` sets the number of lost transactions, of which 30 % form one backchain.
/// Compare the peaks of two sizes to see whether the memory is bounded.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_recovery_of_lost_transactions() -> Result<()> {
    let _machine = machine::shared();
    let count = std::env::var("TEST_TRANSACTIONS");
    let count = count.map_or(Ok(DEFAULT_TRANSACTIONS), |text| text.parse());
    let count = count.context("TEST_TRANSACTIONS must be a number")?;
    let pairs = count * 35 / 100;
    let plan = with_peers(NodeSpec::single("PartyB"));
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;

    let started = Instant::now();
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    // Each payment spends the change of the previous one.
    for number in 1..count - 2 * pairs {
        payer.pay(number, 1).await?;
    }
    let arguments = json!({ "amount": "1", "currency": CURRENCY, "recipient": payer.recipient });
    let client = &payer.client;
    let issue_and_pay = async |_| {
        let flow = client.start_flow("cash.IssueAndPay", arguments.clone());
        anyhow::Ok(flow.await?.result(TIMEOUT).await?)
    };
    let payments = stream::iter(0..pairs).map(issue_and_pay);
    let payments = payments.buffer_unordered(MAX_CONCURRENT_PAYMENTS);
    payments.try_collect::<Vec<_>>().await?;
    let making = started.elapsed();
    wait_until_idle(&network).await?;
    let before = check_ledgers(&network).await?;

    for party in ["PartyA", "PartyB"] {
        let node = network.node(party);
        lose_database(node)?;
        let started = Instant::now();
        let (output, peak) = measure(node, node.command(&["recover"])).await?;
        let recovering = started.elapsed();
        println!(
            "{party}: {count} transactions made in {making:.1?}, recovered in {recovering:.1?} \
             with a peak of {peak} KiB"
        );
        ensure_contains(&output, &[&format!("Transactions recovered: {count}\n")])?;
        // In a small run, starting the process may take longer than the transactions.
        ensure!(count < DEFAULT_TRANSACTIONS || recovering < making);
        node.start().await?;
    }
    for (before, after) in before.iter().zip(check_ledgers(&network).await?) {
        ensure!(before.unconsumed == after.unconsumed, "a vault has changed");
    }
    network.finish().await
}

//! CPU starvation must slow a node down, not stop it.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, Mode};
use quorate_devtools::process::Process;
use quorate_testkit::machine;
use tokio::time::sleep;

use crate::faults::instances::{Traffic, party_b};
use crate::faults::slow_instance::STEP_DOWN_REASON;
use crate::faults::support::network::{Network, with_peers};

const BUSY_PROCESSES: usize = 50;
/// Ends with the test's process, even if that is killed.
const BUSY_LOOP: &str = "while kill -0 $PPID; do :; done";
/// Payments must complete in both directions in each window.
const WINDOW: Duration = Duration::from_secs(30);
const WINDOWS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starves the machine of CPU"]
async fn hot_hot_keeps_paying_under_cpu_starvation() -> Result<()> {
    let _machine = machine::exclusive();
    let network = Network::launch(Engine::Postgres, &with_peers(party_b(Mode::HotHot))).await?;
    network.wait_until_balanced("PartyB").await?;
    let traffic = Traffic::start(&network).await?;
    traffic.settle().await?;

    let mut busy = Vec::new();
    for _ in 0..BUSY_PROCESSES {
        let mut process = Process::new(network.path().join("busy.log"));
        process.spawn(Command::new("sh").args(["-c", BUSY_LOOP]))?;
        busy.push(process);
    }
    let mut stalled = Vec::new();
    for window in 1..=WINDOWS {
        let before = traffic.counts();
        sleep(WINDOW).await;
        let after = traffic.counts();
        let received = after[0] - before[0];
        let made = after[1] - before[1];
        let output: String = network.instances("PartyB").map(|node| node.console()).collect();
        let step_downs = output.matches("is no longer active").count();
        println!(
            "window {window}: {made} payments out, {received} in, {step_downs} step-downs so far"
        );
        ensure!(!output.contains(STEP_DOWN_REASON), "starvation has made an instance hand over");
        if made == 0 || received == 0 {
            stalled.push(window);
        }
    }
    drop(busy);

    network.wait_until_balanced("PartyB").await?;
    let payments = traffic.audit(&network).await?;
    println!("the books are exact after {payments} payments");
    ensure!(stalled.is_empty(), "payments stopped in windows {stalled:?}, of {WINDOW:?} each");
    network.finish().await
}

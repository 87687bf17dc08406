//! A hot-hot instance that is slow or frozen does not delay the others, and a slow one hands over.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quorate_cash::IssueAndPay;
use quorate_devtools::local_network::{Engine, Mode};
use quorate_flow::{Flow, Partition};
use quorate_identity::X500Name;
use quorate_rpc::Client;
use quorate_rpc::api::ClientId;
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::faults::instances::{check_limit, party_b};
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::payments::CURRENCY;
use crate::faults::support::{TIMEOUT, ensure_contains, millis};

/// The slow instance's round-trip time to the database.
pub(super) const FAR: Duration = Duration::from_millis(100);
/// What a slow instance prints when it steps down.
pub(super) const STEP_DOWN_REASON: &str = "it is far slower than the others";
/// The part of the warning that precedes the measured times.
const WARNING: &str = "its round trip to the database took";

/// Longer than the fail-back delay.
const STANDBY_TIME: Duration = Duration::from_secs(35);
/// How soon the other instances must own the victim's partitions.
const HANDOVER_LIMIT: Duration = Duration::from_secs(15);
/// How long the victim may delay a payment that does not depend on it. In a debug build, adopting
/// its partitions takes much CPU time.
const DELAY_LIMIT: Duration =
    Duration::from_millis(if cfg!(debug_assertions) { 1_000 } else { 500 });
/// How long payments are timed before the fault, and after the handover.
const SAMPLE_TIME: Duration = Duration::from_secs(4);
const VICTIM_PAUSE: Duration = Duration::from_millis(100);

const BYSTANDER: &str = "PartyB-1";
const VICTIM: &str = "PartyB-3";

/// Checks that PartyB's slow instance `victim` steps down, says why, and stays a standby.
pub(super) async fn check_handover(network: &Network, victim: &str) -> Result<()> {
    let node = network.instances("PartyB").find(|it| it.label == victim).context("no victim")?;
    let other = network.instances("PartyB").find(|it| it.label != victim).context("no other")?;
    println!("the handover took {}", millis(wait_for_adoption(network, victim).await?));
    within(TIMEOUT, "the instance says why it has stepped down", async || {
        ensure_contains(&node.console(), &[STEP_DOWN_REASON])?;
        ensure_contains(&node.log(), &[WARNING])?;
        ensure_contains(&node.get("/healthz").await?.1, &["\"slow\""])?;
        let health = block_in_place(|| node.command(&["health"]).output())?;
        ensure_contains(&String::from_utf8_lossy(&health.stdout), &[WARNING])
    })
    .await?;

    sleep(STANDBY_TIME).await;
    let step_downs = node.console().matches(STEP_DOWN_REASON).count();
    ensure!(step_downs == 1 && node.role().await == "standby", "it has rejoined: {}", node.tail());
    let mut transfers = other.client().await?.failover_history().await?.transfers;
    transfers.retain(|it| it.reason == "slow");
    let name = Some(node.instance_name());
    let is_recorded = !transfers.is_empty() && transfers.iter().all(|it| it.from == name);
    ensure!(is_recorded && transfers.iter().all(|it| it.planned), "{transfers:?}");
    Ok(())
}

/// Waits until PartyB's other instances own all partitions. Returns the time waited.
async fn wait_for_adoption(network: &Network, victim: &str) -> Result<Duration> {
    let started = Instant::now();
    within(TIMEOUT, "the other instances own all partitions", async || {
        let mut owned = 0;
        for node in network.instances("PartyB").filter(|node| node.label != victim) {
            owned += node.partitions().await;
        }
        owned == Partition::COUNT
    })
    .await?;
    Ok(started.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn slow_instance_does_not_delay_other_payments() -> Result<()> {
    check_other_payments("slow", |network| {
        network.database_proxy(VICTIM).set_round_trip(FAR);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn frozen_instance_does_not_delay_other_payments() -> Result<()> {
    check_other_payments("frozen", |network| network.node(VICTIM).signal(Signal::STOP)).await
}

/// Times the bystander's payments before a fault of the victim, and until after its handover. The
/// victim makes payments too, whose responses arrive on the bystander's connections.
async fn check_other_payments(fault: &str, inject: fn(&mut Network) -> Result<()>) -> Result<()> {
    let _machine = machine::exclusive();
    let front = free_port();
    let plan = with_peers(party_b(Mode::HotHot).behind(&[front]));
    let mut network = Network::new(Engine::Postgres, &plan)?;
    network.add_database_proxies("PartyB")?;
    // The peers connect only to the bystander.
    let _balancer = Proxy::start_on(front, network.node(BYSTANDER).ports.p2p)?;
    network.start().await?;
    network.wait_until_balanced("PartyB").await?;
    let recipient = network.node("PartyA").name.clone();
    let bystander = network.node(BYSTANDER).client().await?;
    let victim = network.node(VICTIM).client().await?;
    // A first payment also opens connections and prepares statements.
    issue_and_pay(&bystander, &recipient).await?;
    issue_and_pay(&victim, &recipient).await?;

    let measure = async {
        let (usual, ()) = slowest_during(&bystander, &recipient, sleep(SAMPLE_TIME)).await?;
        inject(&mut network)?;
        let handover = async {
            let elapsed = wait_for_adoption(&network, VICTIM).await;
            sleep(SAMPLE_TIME).await;
            elapsed
        };
        let (worst, handover) = slowest_during(&bystander, &recipient, handover).await?;
        anyhow::Ok((usual, worst, handover?))
    };
    let (usual, worst, handover) = tokio::select! {
        measured = measure => measured?,
        never = keep_paying(&victim, &recipient) => match never {},
    };
    println!("the slowest payment took {}, and {} before the fault", millis(worst), millis(usual));
    let subject = format!("delay of other payments by a {fault} instance");
    check_limit(&subject, &[worst.saturating_sub(usual)], DELAY_LIMIT)?;
    check_limit(&format!("handover of a {fault} instance"), &[handover], HANDOVER_LIMIT)?;
    network.finish().await
}

/// Pays until `period` ends. Returns the duration of the slowest payment, and the period's result.
async fn slowest_during<T>(
    client: &Client,
    recipient: &X500Name,
    period: impl Future<Output = T>,
) -> Result<(Duration, T)> {
    let has_ended = Cell::new(false);
    let payments = async {
        let mut slowest = Duration::ZERO;
        while !has_ended.get() {
            let started = Instant::now();
            issue_and_pay(client, recipient).await?;
            slowest = slowest.max(started.elapsed());
        }
        anyhow::Ok(slowest)
    };
    let period = async {
        let result = period.await;
        has_ended.set(true);
        result
    };
    let (slowest, result) = tokio::join!(payments, period);
    Ok((slowest?, result))
}

/// Ignores failures, because the instance stops serving.
async fn keep_paying(client: &Client, recipient: &X500Name) -> Infallible {
    loop {
        let _ = issue_and_pay(client, recipient).await;
        sleep(VICTIM_PAUSE).await;
    }
}

/// Pays with a new coin, which no other flow can have locked.
async fn issue_and_pay(client: &Client, recipient: &X500Name) -> Result<()> {
    static PAYMENTS: AtomicU64 = AtomicU64::new(0);
    let id = ClientId::new(format!("payment {}", PAYMENTS.fetch_add(1, Ordering::Relaxed)))?;
    let arguments = json!({ "amount": 1, "currency": CURRENCY, "recipient": recipient });
    let flow = client.start_flow_with_client_id(id, IssueAndPay::NAME, arguments).await?;
    flow.result(TIMEOUT).await?;
    Ok(())
}

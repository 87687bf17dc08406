//! A hot-hot instance that is slow or frozen does not delay the others, and a slow one hands over.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quorate_cash::IssueAndPay;
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec};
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
/// The pause between the payments that are not timed.
const PAYMENT_PAUSE: Duration = Duration::from_millis(100);

const BYSTANDER: &str = "PartyB-1";
const VICTIM: &str = "PartyB-2";

/// Checks that PartyB's slow instance `victim` steps down, says why, and stays a standby.
pub(super) async fn check_handover(network: &Network, victim: &str) -> Result<()> {
    let node = network.instances("PartyB").find(|it| it.label == victim).context("no victim")?;
    let other = network.instances("PartyB").find(|it| it.label != victim).context("no other")?;
    println!("the handover took {}", millis(wait_for_adoption(network, victim).await?));
    wait_for_reason(node).await?;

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

/// Waits until `node` reports that it has stepped down because it is slow.
async fn wait_for_reason(node: &LocalNode) -> Result<()> {
    within(TIMEOUT, "the instance says why it has stepped down", async || {
        ensure_contains(&node.console(), &[STEP_DOWN_REASON])?;
        ensure_contains(&node.log(), &[WARNING])?;
        ensure_contains(&node.get("/healthz").await?.1, &["\"slow\""])?;
        let health = block_in_place(|| node.command(&["health"]).output())?;
        ensure_contains(&String::from_utf8_lossy(&health.stdout), &[WARNING])
    })
    .await?;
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

/// The victim's lease outlasts the test, so a payment that waited for it would time out.
#[tokio::test(flavor = "multi_thread")]
async fn payments_complete_beside_a_frozen_owner() -> Result<()> {
    const FORWARDED: &str = "quorate_p2p_forwarded_total";
    const UNFORWARDED: &str = "quorate_p2p_unforwarded_total";
    let _machine = machine::shared();
    let (mut network, _balancer) = launch(NodeSpec::in_mode("PartyB", Mode::HotHot, 2)).await?;
    let party_a = network.node("PartyA").name.clone();
    let party_b = network.node("PartyB").name.clone();
    let peer = network.node("PartyA").client().await?;
    // With an open forwarding connection, the bystander later meets the forwarding timeout.
    pay_until_counted(&peer, &party_b, network.node(BYSTANDER), FORWARDED).await?;
    network.node(VICTIM).signal(Signal::STOP)?;

    let bystander = network.node(BYSTANDER);
    pay_until_counted(&peer, &party_b, bystander, UNFORWARDED).await?;
    let client = bystander.client().await?;
    for _ in 0..4 {
        issue_and_pay(&client, &party_a).await?;
    }
    ensure!(bystander.partitions().await == Partition::COUNT / 2, "partitions have moved");
    network.finish().await
}

/// Pays until the counter `name` of `node` has increased. The last payment may not have ended.
async fn pay_until_counted(
    client: &Client,
    recipient: &X500Name,
    node: &LocalNode,
    name: &str,
) -> Result<()> {
    let before = counter(node, name).await?;
    let description = format!("{name} increases");
    let counted = within(TIMEOUT, &description, async || {
        counter(node, name).await.is_ok_and(|count| count > before)
    });
    tokio::select! {
        counted = counted => Ok(counted?),
        never = keep_paying(client, recipient) => match never {},
    }
}

async fn counter(node: &LocalNode, name: &str) -> Result<f64> {
    let (_, page) = node.get("/metrics").await?;
    let line = page.lines().find(|line| line.starts_with(name));
    let (_, value) = line.and_then(|line| line.rsplit_once(' ')).context("no such metric")?;
    Ok(value.parse()?)
}

/// Starts a network whose peers connect only to the bystander, through the returned proxy.
async fn launch(party_b: NodeSpec) -> Result<(Network, Proxy)> {
    let front = free_port();
    let mut network = Network::new(Engine::Postgres, &with_peers(party_b.behind(&[front])))?;
    network.add_database_proxies("PartyB")?;
    let balancer = Proxy::start_on(front, network.node(BYSTANDER).ports.p2p)?;
    network.start().await?;
    network.wait_until_balanced("PartyB").await?;
    Ok((network, balancer))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn slow_instance_does_not_delay_other_payments() -> Result<()> {
    let _machine = machine::exclusive();
    let (mut network, _balancer) = launch(party_b(Mode::HotHot)).await?;
    check_other_payments(&mut network, "slow", |network| {
        network.database_proxy(VICTIM).set_round_trip(FAR);
        Ok(())
    })
    .await?;
    // A crash or a lapsed lease would also have moved the partitions.
    wait_for_reason(network.node(VICTIM)).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn frozen_instance_does_not_delay_other_payments() -> Result<()> {
    let _machine = machine::exclusive();
    let (mut network, _balancer) = launch(party_b(Mode::HotHot)).await?;
    let freeze = |network: &mut Network| network.node(VICTIM).signal(Signal::STOP);
    check_other_payments(&mut network, "frozen", freeze).await?;
    network.finish().await
}

/// Times the bystander's payments before a fault of the victim, and until after its handover.
///
/// The victim pays too, so that it commits. PartyA also pays PartyB, so that messages for the victim
/// arrive on the bystander's connections even if the victim is frozen between two payments.
async fn check_other_payments(
    network: &mut Network,
    fault: &str,
    inject: fn(&mut Network) -> Result<()>,
) -> Result<()> {
    let party_a = network.node("PartyA").name.clone();
    let party_b = network.node("PartyB").name.clone();
    let peer = network.node("PartyA").client().await?;
    let bystander = network.node(BYSTANDER).client().await?;
    let victim = network.node(VICTIM).client().await?;
    // A first payment also opens connections and prepares statements.
    issue_and_pay(&bystander, &party_a).await?;
    issue_and_pay(&victim, &party_a).await?;
    issue_and_pay(&peer, &party_b).await?;

    let measure = async {
        let (before, ()) = time_payments(&bystander, &party_a, sleep(SAMPLE_TIME)).await?;
        inject(network)?;
        let handover = async {
            let elapsed = wait_for_adoption(network, VICTIM).await;
            sleep(SAMPLE_TIME).await;
            elapsed
        };
        let (after, handover) = time_payments(&bystander, &party_a, handover).await?;
        anyhow::Ok((before, after, handover?))
    };
    let (before, after, handover) = tokio::select! {
        measured = measure => measured?,
        never = keep_paying(&victim, &party_a) => match never {},
        never = keep_paying(&peer, &party_b) => match never {},
    };
    // One slow payment before the fault must not raise the limit.
    let median = before[before.len() / 2];
    let worst = after[after.len() - 1];
    println!(
        "the slowest payment took {}; before the fault, the median was {} and the maximum {}",
        millis(worst),
        millis(median),
        millis(before[before.len() - 1])
    );
    let subject = format!("delay of other payments by a {fault} instance");
    check_limit(&subject, &[worst.saturating_sub(median)], DELAY_LIMIT)?;
    check_limit(&format!("handover of a {fault} instance"), &[handover], HANDOVER_LIMIT)
}

/// Pays until `period` ends. Returns the payments' durations in ascending order, and the period's
/// result.
async fn time_payments<T>(
    client: &Client,
    recipient: &X500Name,
    period: impl Future<Output = T>,
) -> Result<(Vec<Duration>, T)> {
    let has_ended = Cell::new(false);
    let payments = async {
        let mut durations = Vec::new();
        while !has_ended.get() {
            let started = Instant::now();
            issue_and_pay(client, recipient).await?;
            durations.push(started.elapsed());
        }
        durations.sort_unstable();
        anyhow::Ok(durations)
    };
    let period = async {
        let result = period.await;
        has_ended.set(true);
        result
    };
    let (durations, result) = tokio::join!(payments, period);
    Ok((durations?, result))
}

/// Ignores failures, because the victim stops serving.
async fn keep_paying(client: &Client, recipient: &X500Name) -> ! {
    loop {
        let _ = issue_and_pay(client, recipient).await;
        sleep(PAYMENT_PAUSE).await;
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

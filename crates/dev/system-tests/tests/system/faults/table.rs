//! The failure table of the reference, with one test per row.
//!
//! Where a healthy instance exists, payments continue. Otherwise health names the cause in time.
//! No running process fails its liveness probe, service returns when the fault ends, and the books
//! are exact. A new kind of fault also needs a variant of [`Fault`].

mod injection;
mod orderer;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use quorate_devtools::local_network::LocalNode;
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};

use self::injection::{Fault, LEASE, Scenario, Target};
use self::orderer::{Orderer, OrdererFault};
use crate::faults::instances::Traffic;
use crate::faults::slow_instance;
use crate::faults::support::network::Network;
use crate::faults::support::{TIMEOUT, ensure_contains};

const GUIDE: &str = include_str!("../../../../../../docs/reference/failure-scenarios.md");
const MONITORING_GUIDE: &str = include_str!("../../../../../../docs/how-to/monitor-a-node.md");

/// A request for health that starts within this time must name the fault.
const DETECTION_LIMIT: Duration = Duration::from_secs(10);
/// Every fault outlasts a lease.
const MIN_FAULT_DURATION: Duration = LEASE.saturating_add(Duration::from_secs(2));
/// An instance without peers would hand over within this time.
const HANDOVER_TIME: Duration = Duration::from_secs(15);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive samples that must show a stuck flow. They span a retry of the flow.
const STUCK_SAMPLES: usize = 8;

/// Every write transaction updates `leases`.
const FILL_DISK: &str = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN RAISE disk_full USING MESSAGE = 'No space left on device'; END$$;
    CREATE TRIGGER no_room BEFORE UPDATE ON leases FOR EACH ROW EXECUTE FUNCTION no_room()";
const FREE_DISK: &str = "DROP FUNCTION no_room CASCADE";

/// What must happen while a fault lasts.
#[derive(Debug, Clone, Copy)]
enum Outcome {
    /// Running and new payments complete in both directions.
    Continues,
    /// Likewise, and the victim is a standby, because it is slow.
    HandsOver,
    /// On every instance of the target, `/healthz` has this text in a `component: reason`.
    Names(&'static str),
    /// Likewise, and no instance steps down.
    StaysAndNames(&'static str),
    /// The target has no process that could respond, so PartyA's `/healthz` has this text.
    MembersName(&'static str),
    /// Likewise, but the text is in a warning, because PartyA can still pay other members.
    PeersWarn(&'static str),
    /// The orderer's `/readyz` has this text. Its `/healthz` is the liveness probe.
    NotReady(&'static str),
}

/// Declares `ROWS` and a test for each row. The target selects the runner through its `check`.
macro_rules! table {
    ($($name:ident: $text:literal, $target:expr, $fault:expr => $outcome:expr;)*) => {
        const ROWS: &[(&str, Outcome)] = {
            use Outcome::*;
            &[$(($text, $outcome)),*]
        };
        $(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "full tier: waits for leases and health checks"]
            async fn $name() -> Result<()> {
                #[allow(unused_imports, reason = "a row uses one kind of fault")]
                use self::{Fault::*, OrdererFault::*, Outcome::*, Target::*};
                let _machine = machine::shared();
                $target.check($fault, $outcome).await
            }
        )*
    };
}

table! {
    hot_hot_hangs_on_full_server:
        "A hot-hot instance hangs while PostgreSQL has no free connection",
        HotHot, FreezeOnFullServer => Continues;
    hot_warm_hangs_on_full_server:
        "A hot-warm instance hangs while PostgreSQL has no free connection",
        HotWarm, FreezeOnFullServer => Continues;
    hot_hot_is_killed:
        "A hot-hot instance is killed",
        HotHot, Kill => Continues;
    hot_warm_is_killed:
        "A hot-warm instance is killed",
        HotWarm, Kill => Continues;
    hot_cold_hangs:
        "A hot-cold instance hangs",
        HotCold, Freeze => Continues;
    hot_hot_loses_database:
        "A hot-hot instance gets no response from the database",
        HotHot, DatabaseSilent => Continues;
    hot_warm_loses_database:
        "A hot-warm instance cannot connect to the database",
        HotWarm, DatabaseCut => Continues;
    hot_hot_is_far_from_database:
        "One of three hot-hot instances is 100 ms from the database",
        HotHot, DatabaseFar => HandsOver;
    worker_is_killed:
        "One of two notary workers is killed",
        Worker, Kill => Continues;
    worker_hangs:
        "One of two notary workers hangs",
        Worker, Freeze => Continues;
    worker_loses_database:
        "One of two notary workers cannot connect to its databases",
        Worker, DatabaseCut => Continues;
    vault_is_locked:
        "A session locks a table of the vault",
        HotHot, Lock("partyb", "vault_states") => StaysAndNames("table vault_states");
    outbox_is_locked:
        "A session locks the queue of outgoing messages",
        Single, Lock("partyb", "outbox") => Names("table outbox");
    spent_states_are_locked:
        "A session locks the notary workers' spent states",
        Worker, Lock("shared", "notary_states") => Names("table notary_states");
    database_crashes:
        "The database server crashes",
        HotWarm, DatabaseCrash => Names("cannot connect to the database");
    notary_loses_database:
        "The only notary gets no response from the database",
        Notary, DatabaseSilent => Names("database:");
    database_disk_is_full:
        "The database's disk is full",
        Single, Sql(FILL_DISK, FREE_DISK) => Names("No space left on device");
    address_is_closed:
        "Nothing listens at the advertised address",
        Single, AddressClosed => Names("does not respond at an advertised address");
    hot_warm_loses_its_address:
        "Peers can no longer connect to a hot-warm instance",
        HotWarm, AddressClosed => Continues;
    notary_has_wrong_kind:
        "The notary's kind contradicts the network parameters",
        Notary, Setting("notary.validating = true") => Names("notary.validating contradicts");
    copy_starts_elsewhere:
        "A copy of a member starts at another address",
        Single, StartCopy => Continues;
    only_instance_is_paused:
        "The only instance of a node is paused for longer than its lease",
        NoStandby, Freeze => PeersWarn("wait for O=PartyB");
    only_notary_is_killed:
        "The only notary is killed",
        Notary, Kill => MembersName("no notary is available");
    isolated_hot_hot_instance:
        "A hot-hot instance loses its path to all peers",
        HotHot, PeersSilent => Continues;
    isolated_hot_warm_instance:
        "A hot-warm instance loses its path to all peers",
        HotWarm, PeersSilent => Continues;
    isolated_hot_cold_instance:
        "A hot-cold instance loses its path to all peers",
        HotCold, PeersSilent => Continues;
    isolated_node:
        "All instances lose their path to all peers",
        HotHot, PeersSilentForAll => StaysAndNames("no notary is available");
    orderer_has_new_key:
        "An orderer restarts with a TLS key that its channel does not list",
        Orderer, NewTlsKey => NotReady("another TLS certificate");
    orderer_is_ahead:
        "A restored orderer is ahead of its leader",
        Orderer, OthersRestored => NotReady("leader has not committed");
    orderer_leads_restored_majority:
        "An orderer leads a majority that was restored, and has since elected a leader of its own",
        Orderer, LeadsRestored => NotReady("followers have committed other Raft entries");
}

#[test]
fn guide_has_the_same_rows() {
    let mut expected = String::from("| Fault | Outcome |\n|---|---|\n");
    for (fault, outcome) in ROWS {
        let outcome = match outcome {
            Outcome::Continues => "Payments continue".to_owned(),
            Outcome::HandsOver => "Payments continue. It hands over, and warns: `slow`".to_owned(),
            Outcome::Names(cause) => format!("Health reports `{cause}`"),
            Outcome::StaysAndNames(cause) => format!("No failover. Health reports `{cause}`"),
            Outcome::MembersName(cause) => format!("The members' health reports `{cause}`"),
            Outcome::PeersWarn(cause) => format!("Its peers warn: `{cause}`"),
            Outcome::NotReady(cause) => format!("Its `/readyz` reports `{cause}`"),
        };
        expected += &format!("| {fault} | {outcome} |\n");
    }
    expected.push('\n');
    assert!(GUIDE.contains(&expected), "failure-scenarios.md must contain:\n{expected}");
}

impl Target {
    async fn check(self, fault: Fault, outcome: Outcome) -> Result<()> {
        let mut scenario = Scenario::launch(self, fault).await?;
        let traffic = match fault {
            // A misconfigured node may reject payments. Other faults may only delay them.
            Fault::Setting(_) => Traffic::tolerant(&scenario.network).await?,
            _ => Traffic::start(&scenario.network).await?,
        };
        wait_for_service(&scenario.network, &traffic).await.context("before the fault")?;
        let victim = match self {
            Self::HotCold | Self::HotWarm | Self::HotHot => {
                traffic.serving_instance(&scenario.network).await?
            }
            _ => scenario.network.nodes[0].label.clone(),
        };

        scenario.begin_fault(&victim).await?;
        let network = &scenario.network;
        let earliest_end = Instant::now() + MIN_FAULT_DURATION;
        let observe = async {
            outcome.check(network, scenario.organisation, &victim, &traffic).await?;
            sleep_until(earliest_end).await;
            anyhow::Ok(())
        };
        let running = network.nodes.iter().filter(|it| it.label != victim || !fault.stops_victim());
        let result = tokio::select! {
            observed = observe => observed,
            probed = try_join_all(running.map(probe_liveness)) => probed.map(drop),
        };
        result.context("during the fault")?;

        scenario.end_fault(&victim).await?;
        let network = &scenario.network;
        wait_for_service(network, &traffic).await.context("after the fault")?;
        traffic.audit(network).await?;
        if self == Self::HotHot {
            network.wait_until_balanced("PartyB").await?;
        }
        scenario.network.finish().await
    }
}

impl Outcome {
    async fn check(
        self,
        network: &Network,
        target: &str,
        victim: &str,
        traffic: &Traffic,
    ) -> Result<()> {
        match self {
            Self::Continues => traffic.wait_for_successes().await?,
            Self::HandsOver => {
                slow_instance::check_handover(network, victim).await?;
                traffic.wait_for_successes().await?;
            }
            Self::Names(cause) => {
                let instances = network.instances(target);
                try_join_all(instances.map(|node| wait_for_cause(node, cause))).await?;
            }
            Self::StaysAndNames(cause) => {
                let before = generations(network, target).await?;
                let instances = network.instances(target);
                try_join_all(instances.map(|node| wait_for_cause(node, cause))).await?;
                sleep(HANDOVER_TIME).await;
                let after = generations(network, target).await?;
                ensure!(before == after, "the lease generations {before:?} became {after:?}");
            }
            Self::NotReady(_) => unreachable!("only orderers have this outcome"),
            Self::MembersName(cause) | Self::PeersWarn(cause) => {
                let payer = network.instances("PartyA").next().context("no PartyA")?;
                match self {
                    Self::MembersName(_) => wait_for_cause(payer, cause).await?,
                    _ => wait_for_warning(payer, cause).await?,
                }
                within(DETECTION_LIMIT, "a flow is stuck", async || check_stuck(payer).await)
                    .await?;
                for _ in 0..STUCK_SAMPLES {
                    sleep(PROBE_INTERVAL).await;
                    check_stuck(payer).await?;
                }
            }
        }
        Ok(())
    }
}

async fn wait_for_cause(node: &LocalNode, cause: &str) -> Result<()> {
    let description = format!("{} names the cause", node.label);
    let named = within(DETECTION_LIMIT, &description, async || {
        ensure_contains(&failed_checks(node).await?, &[cause])
    });
    Ok(named.await?)
}

async fn generations(network: &Network, organisation: &str) -> Result<Vec<Value>> {
    let reports = try_join_all(network.instances(organisation).map(LocalNode::readiness)).await?;
    let generations = Vec::from_iter(reports.iter().map(|(_, it)| it["generation"].clone()));
    ensure!(generations.iter().all(Value::is_u64), "an instance is not active: {reports:?}");
    Ok(generations)
}

async fn wait_for_warning(node: &LocalNode, cause: &str) -> Result<()> {
    let client = node.client().await?;
    let warned = within(DETECTION_LIMIT, "a warning names the cause", async || {
        ensure_contains(&node.get("/healthz").await?.1, &["peers-unreachable"])?;
        ensure_contains(&format!("{:?}", client.node_overview().await?.warnings), &[cause])
    });
    Ok(warned.await?)
}

/// Returns a line of `component: reason` for each failed health check.
async fn failed_checks(node: &LocalNode) -> Result<String> {
    let (status, body) = node.get("/healthz").await?;
    let report: Value = serde_json::from_str(&body)?;
    let mut lines = String::new();
    for check in report["failed_checks"].as_array().into_iter().flatten() {
        let component = check["component"].as_str().unwrap_or_default();
        lines += &format!("{component}: {}\n", check["reason"]);
    }
    ensure!(lines.is_empty() == (status == 200), "status {status} with {body}");
    Ok(lines)
}

async fn check_stuck(node: &LocalNode) -> Result<()> {
    let (_, metrics) = node.get("/metrics").await?;
    let stuck = metrics.lines().find_map(|line| line.strip_prefix("quorate_flows_stuck "));
    ensure!(stuck.is_some_and(|count| count != "0"), "quorate_flows_stuck is {stuck:?}");
    Ok(())
}

fn liveness_page() -> String {
    let query = MONITORING_GUIDE.split('`').find(|code| code.starts_with("?exclude="));
    format!("/healthz{}", query.expect("monitor-a-node.md must have the liveness URL"))
}

/// The tests that use the URL run only in the full tier.
#[test]
fn guide_has_the_liveness_url() {
    assert!(liveness_page().contains("exclude=database"));
}

/// Polls the liveness URL that the guide recommends. Returns only if a probe fails.
async fn probe_liveness(node: &LocalNode) -> Result<()> {
    let page = liveness_page();
    loop {
        let (status, body) = node.get(&page).await.with_context(|| node.tail())?;
        ensure!(status == 200, "{} fails its liveness probe: {body}", node.label);
        sleep(PROBE_INTERVAL).await;
    }
}

/// Waits until payments succeed and every instance is healthy.
async fn wait_for_service(network: &Network, traffic: &Traffic) -> Result<()> {
    traffic.wait_for_successes().await?;
    for node in &network.nodes {
        within(TIMEOUT, &format!("{} is healthy", node.label), async || {
            let failures = failed_checks(node).await?;
            ensure!(failures.is_empty(), "{failures}");
            anyhow::Ok(())
        })
        .await?;
    }
    Ok(())
}

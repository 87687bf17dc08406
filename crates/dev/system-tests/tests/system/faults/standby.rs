//! Behaviour of an instance that does not hold the lease, and of clients and peers after a
//! takeover.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_cash::{Payment, PaymentResult};
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_flow::Flow;
use quorate_rpc::api::ClientId;
use quorate_rpc::{Event, TrackFrom};
use quorate_testkit::poll::within;
use quorate_testkit::{machine, tier};
use rustix::process::Signal;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::faults::support::consistency::NodeDatabase;
use crate::faults::support::network::{
    Network, PROMPT_TAKEOVER, SHORT_WAIT_INTERVAL, TAKEOVER_LIMIT, party_b_pair, with_peers,
};
use crate::faults::support::payments::{CURRENCY, Payer, issue};
use crate::faults::support::{TIMEOUT, ensure_contains, hand_over, millis};

/// Time limit for a payment when the recipient's first address hangs. Well below the timeout of one
/// connection attempt.
const FALLBACK_PAYMENT_LIMIT: Duration = Duration::from_secs(5);

/// Returns the names and numbers of an instance's P2P, RPC and web ports.
fn service_ports(node: &LocalNode) -> [(&'static str, u16); 3] {
    let ports = &node.ports;
    [("P2P", ports.p2p), ("RPC", ports.rpc), ("web", ports.web)]
}

async fn check_closed(node: &LocalNode) -> Result<()> {
    let label = &node.label;
    for (service, port) in service_ports(node) {
        let opened = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
        ensure!(opened.is_err(), "{label} has its {service} port open");
    }
    Ok(())
}

/// Of three instances, the two standbys open no service port and report the lease holder. Exactly
/// one takes over after a kill, a shutdown or a handover, without waiting for the lease to expire.
#[tokio::test(flavor = "multi_thread")]
async fn standby_opens_no_ports_and_reports_holder() -> Result<()> {
    let _machine = machine::shared();
    let node = NodeSpec::hot_cold("PartyB", &["", "", ""]);
    let wait_interval = node.wait_interval;
    let mut network = Network::launch(Engine::Sqlite, &[node]).await?;

    let hot = network.node("PartyB-1");
    let holder = hot.instance_name();
    for (service, port) in service_ports(hot) {
        let opened = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
        ensure!(opened.is_ok(), "the active {service} port is closed");
    }
    for label in ["PartyB-2", "PartyB-3"] {
        let cold = network.node(label);
        check_closed(cold).await?;
        let (status, report) = cold.readiness().await?;
        assert_eq!(status, 503, "{report}");
        assert_eq!(report["status"], "standby");
        assert_eq!(report["holder"], holder.as_str());
        assert_eq!(report["generation"], 1);
        let expires_in = report["takeoverInMillis"].as_u64().unwrap_or(u64::MAX);
        let expires_in = Duration::from_millis(expires_in);
        ensure!(expires_in <= wait_interval, "{report}");
        ensure!(report["heldSince"].is_string(), "{report}");
        ensure!(report["renewedAt"].is_string(), "{report}");
        assert_eq!(cold.get("/healthz").await?.0, 200);
        let (_, version) = cold.get("/version").await?;
        let version: serde_json::Value = serde_json::from_str(&version)?;
        assert_eq!(version["CommitSHA"], quorate_cli::REVISION);
        ensure_contains(&cold.run(&["status"])?, &["role: standby", &holder])?;
    }

    let mut hot = "PartyB-1".to_owned();
    for end in ["kill", "terminate", "hand over"] {
        let node = network.node(&hot);
        match end {
            "kill" => node.kill()?,
            "terminate" => node.signal(Signal::TERM)?,
            _ => hand_over(node)?,
        }
        let ended = Instant::now();
        let next = within(TIMEOUT, "another instance takes over", async || {
            for node in &network.nodes {
                if node.label != hot && node.role().await == "active" {
                    return Some(node.label.clone());
                }
            }
            None
        })
        .await?;
        let elapsed = millis(ended.elapsed());
        println!("{end}: another one serves after {elapsed}");
        let former = std::mem::replace(&mut hot, next);
        if end == "terminate" {
            // It releases the lease before it exits.
            network.node(&former).wait_for_exit().await?;
        }
        network.node(&former).spawn()?;
        network.node(&former).wait_for_role("standby").await?;
    }
    for node in &network.nodes {
        if node.role().await == "standby" {
            check_closed(node).await?;
        }
    }
    let roles = network.roles("PartyB").await;
    assert_eq!(roles, ["active", "standby", "standby"]);
    network.finish().await
}

/// A standby without its database reports itself unhealthy, and recovers without a restart.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `standby_that_cannot_acquire_lease_is_unhealthy` with real processes"]
async fn standby_reports_database_outage() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Postgres, &[party_b_pair()])?;
    network.add_database_proxies("PartyB")?;
    network.start().await?;
    for (is_cut, code) in [(true, 503), (false, 200)] {
        let proxy = network.database_proxy("PartyB-2");
        let (exit_code, expected_health, expected_console) = if is_cut {
            proxy.cut();
            (2, "[errorCode=database]", "[errorCode=database, ")
        } else {
            proxy.resume();
            (0, "OK - PartyB: standby, standing by", "is on standby: ")
        };
        let cold = network.node("PartyB-2");
        within(TIMEOUT, "the standby reports its state", async || {
            let (status, health) = cold.get("/healthz").await.unwrap();
            let console = cold.console();
            let last = console.lines().last().unwrap_or_default();
            ensure!(status == code && last.contains(expected_console), "{health}\n{last}");
            Ok(())
        })
        .await?;
        let health = cold.command(&["health"]).output()?;
        let output = String::from_utf8_lossy(&health.stdout).into_owned();
        ensure!(health.status.code() == Some(exit_code), "{output}");
        ensure_contains(&output, &[expected_health])?;
    }
    network.node("PartyB-2").wait_for_role("standby").await?;
    network.finish().await
}

/// `whenHeld = EXIT` exits soon after starting. `whenHeld = MANUAL` waits for an operator.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a standby for each setting"]
async fn when_held_selects_wait_exit_or_manual() -> Result<()> {
    let _machine = machine::shared();
    let instances = ["", "whenHeld = EXIT", "whenHeld = MANUAL"];
    let plan = [NodeSpec::hot_cold("PartyB", &instances)];
    let mut network = Network::new(Engine::Sqlite, &plan)?;
    network.node("PartyB-1").start().await?;
    let holder = network.node("PartyB-1").instance_name();

    let leaving = network.node("PartyB-2");
    leaving.spawn()?;
    let status = leaving.wait_for_exit().await?;
    ensure!(!status.success(), "PartyB-2 ended with {status}");
    ensure_contains(&leaving.tail(), &[&holder, "whenHeld"])?;

    let manual = network.node("PartyB-3");
    manual.spawn()?;
    manual.wait_for_role("standby").await?;
    assert_eq!(manual.readiness().await?.1["waitsForPromotion"], true);
    // The manual standby does not take over even after a clean shutdown. Another instance proves
    // that the lease is free.
    network.node("PartyB-1").signal(Signal::TERM)?;
    network.node("PartyB-1").wait_for_exit().await?;
    network.node("PartyB-2").start().await?;
    network.node("PartyB-2").kill()?;
    let mut database = NodeDatabase::open(&network.node("PartyB").database).await?;
    database.execute("UPDATE leases SET renewed_at = 0").await?;
    let manual = network.node("PartyB-3");
    within(TIMEOUT, "the standby reports lease expiry", async || {
        let (_, report) = manual.readiness().await.unwrap();
        report["takeoverInMillis"] == 0 && report["failure"].is_string()
    })
    .await?;
    assert_eq!(manual.role().await, "standby");
    let started = Instant::now();
    ensure_contains(&manual.run(&["promote"])?, &["takes over"])?;
    manual.wait_until_active().await?;
    let elapsed = millis(started.elapsed());
    println!("promoted with no active instance: active after {elapsed}");

    // A forced promotion takes the lease from an active instance immediately.
    let plain = network.node("PartyB-1");
    plain.spawn()?;
    plain.wait_for_role("standby").await?;
    let started = Instant::now();
    plain.run(&["promote", "--force"])?;
    plain.wait_until_active().await?;
    let elapsed = millis(started.elapsed());
    println!("promoted by force: serves after {elapsed}");
    let fenced = network.node("PartyB-3");
    let status = fenced.wait_for_exit().await?;
    ensure!(!status.success(), "it was fenced, and ended with {status}");
    ensure_contains(&fenced.tail(), &["[errorCode=lease-lost"])?;
    network.finish().await
}

/// Stops the holder `from` and waits until `to` serves; returns how long that took. Checks, by the
/// database's clock, that the short lease had expired.
async fn take_over_from_stopped(network: &mut Network, from: &str, to: &str) -> Result<Duration> {
    let mut database = NodeDatabase::open(&network.node(from).database).await?;
    let renewed_at = database.renewed_at().await?;
    network.node(from).signal(Signal::STOP)?;
    let elapsed = network.node(to).wait_until_active().await?;
    println!("{to} took over after {}", millis(elapsed));
    let terms = database.terms().await?;
    let term = terms.last().context("the lease has a history")?;
    let age = Duration::from_micros((term.acquired_at - renewed_at).try_into()?);
    // SQLite's clock counts milliseconds.
    ensure!(
        age + Duration::from_millis(1) >= SHORT_WAIT_INTERVAL,
        "{to} took the lease {age:?} after a renewal, before it expired"
    );
    Ok(elapsed)
}

/// If the holder hangs, the standby takes over promptly after the wait interval.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn standby_takes_over_when_lease_expires() -> Result<()> {
    let _machine = machine::exclusive();
    let plan = [party_b_pair().with_wait_interval(SHORT_WAIT_INTERVAL)];
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let elapsed = take_over_from_stopped(&mut network, "PartyB-1", "PartyB-2").await?;
    let limit = SHORT_WAIT_INTERVAL + PROMPT_TAKEOVER;
    ensure!(elapsed <= limit, "the takeover took {elapsed:?}");
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_clock_does_not_affect_lease() -> Result<()> {
    check_clock_skew("+1h", 3_600).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `fast_clock_does_not_affect_lease`"]
async fn slow_clock_does_not_affect_lease() -> Result<()> {
    check_clock_skew("-1h", -3_600).await
}

/// The database's clock decides when a lease expires, so an instance whose clock is off by an hour
/// takes over neither early nor late. `ahead` is `offset` in seconds.
async fn check_clock_skew(offset: &'static str, ahead: i64) -> Result<()> {
    let _machine = machine::shared();
    let plan = [party_b_pair().with_wait_interval(SHORT_WAIT_INTERVAL)];
    let mut network = Network::new(Engine::Postgres, &plan)?;
    network.node("PartyB-2").clock = Some(offset);
    network.start().await?;
    let quiet_period = tier::scale(plan[0].update_interval, SHORT_WAIT_INTERVAL * 2);
    tokio::time::sleep(quiet_period).await;
    assert_eq!(network.node("PartyB-1").role().await, "active");

    // Suspend the instance with the correct clock first, then the one with the skewed clock.
    for (from, to) in [("PartyB-1", "PartyB-2"), ("PartyB-2", "PartyB-1")] {
        let elapsed = take_over_from_stopped(&mut network, from, to).await?;
        let limit = SHORT_WAIT_INTERVAL + TAKEOVER_LIMIT;
        ensure!(elapsed <= limit, "{to} took over after {elapsed:?}");
        let client = network.node(to).client().await?;
        network.node(to).run(&["health"])?;
        let there = client.current_node_time().await?.as_micros() / 1_000_000;
        let here = std::time::SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let shown = there - i64::try_from(here)?;
        let expected = if to == "PartyB-2" { ahead } else { 0 };
        ensure!((shown - expected).abs() < 60, "its clock is ahead by {shown} s");
        drop(client);
        let fenced = network.node(from);
        fenced.signal(Signal::CONT)?;
        fenced.wait_for_exit().await?;
        fenced.spawn()?;
        fenced.wait_for_role("standby").await?;
    }
    network.finish().await
}

/// After a takeover, a client finds its flow, the result, and the vault updates since its last
/// cursor.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of the client's checks in `payments_survive_common_faults`"]
async fn client_resumes_flows_and_updates_after_takeover() -> Result<()> {
    let _machine = machine::shared();
    let plan = with_peers(party_b_pair());
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let first = network.node("PartyB-1").client().await?;
    let both = network.client("PartyB")?;
    let mut tracker = first.vault_track(TrackFrom::Now).await?;
    issue(&first, 5).await?;
    for _ in 0..3 {
        tracker.next().await?;
    }
    let seen = tracker.cursor().expect("three updates were seen");
    both.node_info().await?;
    let mut events = both.events();

    // The peer is down, so the flow is still running when the client disconnects and the instance
    // is killed.
    network.node("PartyA").kill()?;
    let recipient = network.node("PartyA").name.clone();
    let arguments = json!({ "amount": "12.34", "currency": CURRENCY, "recipient": recipient });
    let id = ClientId::new("the one")?;
    let started =
        first.start_flow_with_client_id(id.clone(), Payment::NAME, arguments.clone()).await?;
    drop((tracker, first));
    network.node("PartyB-1").kill()?;
    network.node("PartyA").spawn()?;
    network.node("PartyB-2").wait_until_active().await?;
    network.node("PartyA").wait_until_active().await?;

    let second = network.node("PartyB-2").client().await?;
    within(TIMEOUT, "the flow finishes without a client", async || {
        let flows = second.finished_flows_with_client_ids().await.unwrap();
        flows.iter().any(|flow| flow.client_id == id)
    })
    .await?;
    let again = second.start_flow_with_client_id(id.clone(), Payment::NAME, arguments).await?;
    ensure!(again.handle().reattached, "the same client id has started a second flow");
    assert_eq!(again.id(), started.id());
    let paid: PaymentResult = serde_json::from_value(again.result(TIMEOUT).await?)?;
    assert_eq!(paid.amount.quantity, 1_234);

    let mut tracker = second.vault_track(TrackFrom::Cursor(seen)).await?;
    let mut missed = Vec::new();
    for _ in 0..3 {
        missed.push(timeout(TIMEOUT, tracker.next()).await??);
    }
    ensure!(missed.iter().all(|update| update.cursor > seen), "{missed:?}");
    assert_eq!(missed[2].tx, paid.tx, "two issues were left, then the payment");

    // The client that has both addresses received a disconnect and a connect event.
    let mut received = Vec::new();
    while received.len() < 2 {
        received.extend(timeout(TIMEOUT, events.next()).await?);
    }
    let address_of = |event: &Event| match event {
        Event::Connected { address, .. } | Event::Disconnected { address, .. } => address.clone(),
    };
    let ports = network.rpc_ports("PartyB");
    let expected = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
    let addresses: Vec<_> = received.iter().map(address_of).collect();
    assert_eq!(addresses, expected, "{received:?}");
    let disconnected_first = matches!(received[0], Event::Disconnected { .. });
    assert!(disconnected_first, "{received:?}");
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits 40 s for a lease with the default intervals to expire"]
async fn standby_takes_over_with_default_intervals() -> Result<()> {
    let _machine = machine::shared();
    let mut node = party_b_pair().with_wait_interval(Duration::from_secs(40));
    node.update_interval = Duration::from_secs(20);
    let mut network = Network::launch(Engine::Sqlite, &[node]).await?;
    network.node("PartyB-1").signal(Signal::STOP)?;
    let stopped = Instant::now();
    let bound = Duration::from_secs(40) + TAKEOVER_LIMIT;
    within(bound, "the standby takes over", async || {
        network.node("PartyB-2").role().await == "active"
    })
    .await?;
    let elapsed = millis(stopped.elapsed());
    println!("takeover from a stopped holder after {elapsed}");
    network.finish().await
}

/// Peers reach the new active instance even if the node's first address hangs, as it does when a
/// host loses power.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn peers_skip_unresponsive_address() -> Result<()> {
    let _machine = machine::exclusive();
    let plan = with_peers(party_b_pair());
    // Uses PostgreSQL because on SQLite the new holder may kill a suspended process that has the
    // file locked.
    let mut network = Network::launch(Engine::Postgres, &plan).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    payer.pay(1, 100).await?;
    network.node("PartyB-1").signal(Signal::STOP)?;
    network.node("PartyB-2").run(&["promote", "--force"])?;
    network.node("PartyB-2").wait_until_active().await?;
    // Restart PartyA to force a new connection. An existing connection would first have to time
    // out.
    network.node("PartyA").kill()?;
    network.node("PartyA").start().await?;
    let elapsed = payer.pay(2, 100).await?.elapsed;
    println!("a payment past a hung instance took {}", millis(elapsed));
    ensure!(elapsed <= FALLBACK_PAYMENT_LIMIT, "it took {elapsed:?}");
    let is_running = network.node("PartyB-1").is_running()?;
    ensure!(is_running, "the hung instance has exited");
    network.finish().await
}

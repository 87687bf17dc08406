//! Behaviour of an instance that does not hold the lease, and of clients and peers after a
//! takeover.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_cash::{Payment, PaymentResult};
use quorate_flow::Flow;
use quorate_rpc::api::ClientId;
use quorate_rpc::{Event, TrackFrom};
use quorate_testkit::{machine, tier};
use rustix::process::Signal;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::faults::support::gate::ProxyMode;
use crate::faults::support::ledger_dump::NodeDatabase;
use crate::faults::support::network::{
    Engine, LONG_WAIT_INTERVAL, Machine, Network, NodePlan, PROMPT_TAKEOVER, SHORT_WAIT_INTERVAL,
    TAKEOVER_LIMIT, UPDATE_INTERVAL, client_for, run,
};
use crate::faults::support::payments::{CURRENCY, Payer, issue};
use crate::faults::support::{TIMEOUT, millis, until};

/// Time limit for a payment when the recipient's first address hangs. Well below the timeout of one
/// connection attempt.
const FALLBACK_PAYMENT_LIMIT: Duration = Duration::from_secs(5);

/// Returns the names and numbers of an instance's P2P, RPC and web ports.
fn service_ports(machine: &Machine) -> [(&'static str, u16); 3] {
    let ports = &machine.ports;
    [("P2P", ports.p2p), ("RPC", ports.rpc), ("web", ports.web)]
}

async fn check_closed(machine: &Machine) -> Result<()> {
    for (service, port) in service_ports(machine) {
        let opened = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
        ensure!(
            opened.is_err(),
            "{} has its {service} port open",
            machine.label
        );
    }
    Ok(())
}

/// Of three instances, the two standbys open no service port and report the lease holder. Exactly
/// one takes over after a kill, a shutdown or a handover, without waiting for the lease to expire.
#[tokio::test(flavor = "multi_thread")]
async fn standby_opens_no_ports_and_reports_holder() -> Result<()> {
    let _machine = machine::shared();
    let node = NodePlan::hot_cold("PartyB", &["", "", ""]);
    let mut network = Network::new(Engine::Sqlite, &[node]).await?;
    network.start().await?;

    let hot = network.machine("PartyB/1");
    let holder = hot.instance.clone();
    for (service, port) in service_ports(hot) {
        let opened = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
        ensure!(opened.is_ok(), "the hot one's {service} port is closed");
    }
    for label in ["PartyB/2", "PartyB/3"] {
        let cold = network.machine(label);
        check_closed(cold).await?;
        let (status, report) = cold.readiness().await?;
        assert_eq!(status, 503, "{report}");
        assert_eq!(report["status"], "standby");
        assert_eq!(report["holder"], holder.as_str());
        assert_eq!(report["generation"], 1);
        let expires_in = report["takeoverInMillis"].as_u64().unwrap_or(u64::MAX);
        ensure!(
            u128::from(expires_in) <= LONG_WAIT_INTERVAL.as_millis(),
            "{report}"
        );
        ensure!(
            report["heldSince"].is_string() && report["renewedAt"].is_string(),
            "{report}"
        );
        assert_eq!(cold.get("/healthz").await?.0, 200);
        let (_, version) = cold.get("/version").await?;
        let version: serde_json::Value = serde_json::from_str(&version)?;
        assert_eq!(version["CommitSHA"], quorate_cli::REVISION);
        let status = run(&mut cold.command(&["status"]))?;
        ensure!(
            status.contains("role: standby") && status.contains(&holder),
            "{status}"
        );
    }

    let mut hot = "PartyB/1".to_owned();
    for end in ["kill", "terminate", "hand over"] {
        let machine = network.machine(&hot);
        match end {
            "kill" => machine.kill()?,
            "terminate" => machine.signal(Signal::TERM)?,
            _ => drop(run(&mut machine.command(&["handover"]))?),
        }
        let ended = Instant::now();
        let mut next = None;
        until("a takeover", TIMEOUT, async || {
            for machine in &network.machines {
                if machine.label != hot && machine.role().await.as_deref() == Some("active") {
                    next = Some(machine.label.clone());
                    return Ok(Ok(()));
                }
            }
            Ok(Err("the others still stand by".to_owned()))
        })
        .await?;
        println!(
            "{end}: another one serves after {}",
            millis(ended.elapsed())
        );
        let former = std::mem::replace(&mut hot, next.unwrap_or_default());
        if end == "terminate" {
            // It releases the lease before it exits.
            network.machine(&former).wait_for_exit().await?;
        }
        network.machine(&former).spawn()?;
        network.machine(&former).wait_for_role("standby").await?;
    }
    let mut roles = Vec::new();
    for machine in &network.machines {
        roles.push(machine.role().await.unwrap_or_default());
        if machine.role().await.as_deref() == Some("standby") {
            check_closed(machine).await?;
        }
    }
    roles.sort_unstable();
    assert_eq!(roles, ["active", "standby", "standby"]);
    network.finish().await
}

/// A standby without its database reports itself unhealthy, and recovers without a restart.
#[tokio::test(flavor = "multi_thread")]
async fn standby_reports_database_outage() -> Result<()> {
    let _machine = machine::shared();
    let node = NodePlan::hot_cold("PartyB", &["", ""]).with_database_proxy();
    let mut network = Network::new(Engine::Postgres, &[node]).await?;
    network.start().await?;
    let cold = network.machine("PartyB/2");
    for (mode, code) in [(ProxyMode::Cut, 503), (ProxyMode::Open, 200)] {
        let gate = cold.database_proxy.as_ref();
        gate.context("it has a gate")?.set(mode);
        let (exit_code, expected_health, expected_console) = match mode {
            ProxyMode::Open => (0, "OK - PartyB: standby, standing by", "is on standby: "),
            _ => (2, "[errorCode=database]", "[errorCode=database, "),
        };
        until("its health and console", TIMEOUT, async || {
            let (status, health) = cold.get("/healthz").await?;
            let console = fs::read_to_string(cold.console())?;
            let last = console.lines().last().unwrap_or_default();
            Ok(if status == code && last.contains(expected_console) {
                Ok(())
            } else {
                Err(format!("{health}\n{last}"))
            })
        })
        .await?;
        let health = cold.command(&["health"]).output()?;
        let output = String::from_utf8_lossy(&health.stdout).into_owned();
        ensure!(
            health.status.code() == Some(exit_code) && output.contains(expected_health),
            "{output}"
        );
    }
    cold.wait_for_role("standby").await?;
    network.finish().await
}

/// `whenHeld = EXIT` exits soon after starting. `whenHeld = MANUAL` waits for an operator.
#[tokio::test(flavor = "multi_thread")]
async fn when_held_selects_wait_exit_or_manual() -> Result<()> {
    let _machine = machine::shared();
    let plan = [NodePlan::hot_cold(
        "PartyB",
        &["", "whenHeld = EXIT", "whenHeld = MANUAL"],
    )];
    let mut network = Network::new(Engine::Sqlite, &plan).await?;
    network.machine("PartyB/1").spawn()?;
    network.machine("PartyB/1").wait_until_active().await?;
    let holder = network.machine("PartyB/1").instance.clone();

    let leaving = network.machine("PartyB/2");
    leaving.spawn()?;
    let status = leaving.wait_for_exit().await?;
    ensure!(
        !status.success(),
        "it could not serve, and ended with {status}"
    );
    let console = leaving.tail();
    ensure!(
        console.contains(&holder) && console.contains("whenHeld"),
        "{console}"
    );

    let manual = network.machine("PartyB/3");
    manual.spawn()?;
    manual.wait_for_role("standby").await?;
    assert_eq!(manual.readiness().await?.1["waitsForPromotion"], true);
    // The manual standby does not take over even after a clean shutdown. Another instance proves
    // that the lease is free.
    network.machine("PartyB/1").signal(Signal::TERM)?;
    network.machine("PartyB/1").wait_for_exit().await?;
    network.machine("PartyB/2").spawn()?;
    network.machine("PartyB/2").wait_until_active().await?;
    network.machine("PartyB/2").kill()?;
    let mut database = NodeDatabase::open(&network.machine("PartyB").database).await?;
    database.execute("UPDATE leases SET renewed_at = 0").await?;
    until(
        "the standby reports an expired lease",
        TIMEOUT,
        async || {
            let (_, report) = network.machine("PartyB/3").readiness().await?;
            let expired = report["takeoverInMillis"] == 0 && report["failure"].is_string();
            Ok(if expired {
                Ok(())
            } else {
                Err(report.to_string())
            })
        },
    )
    .await?;
    assert_eq!(
        network.machine("PartyB/3").role().await.as_deref(),
        Some("standby")
    );
    let started = Instant::now();
    let output = run(&mut network.machine("PartyB/3").command(&["promote"]))?;
    ensure!(output.contains("takes over"), "{output}");
    network.machine("PartyB/3").wait_until_active().await?;
    println!(
        "promoted with no active instance: active after {}",
        millis(started.elapsed())
    );

    // A forced promotion takes the lease from an active instance immediately.
    let plain = network.machine("PartyB/1");
    plain.spawn()?;
    plain.wait_for_role("standby").await?;
    let started = Instant::now();
    run(&mut plain.command(&["promote", "--force"]))?;
    plain.wait_until_active().await?;
    println!(
        "promoted by force: serves after {}",
        millis(started.elapsed())
    );
    let fenced = network.machine("PartyB/3");
    let status = fenced.wait_for_exit().await?;
    ensure!(!status.success(), "it was fenced, and ended with {status}");
    let last = fenced.tail();
    ensure!(last.contains("[errorCode=lease-lost"), "{last}");
    network.finish().await
}

/// Stops the holder `from` and waits until `to` serves; returns how long that took. Checks, by the
/// database's clock, that the short lease had expired.
async fn take_over_from_stopped(network: &mut Network, from: &str, to: &str) -> Result<Duration> {
    let mut database = NodeDatabase::open(&network.machine(from).database).await?;
    let renewed_at = database.renewed_at().await?;
    network.machine(from).signal(Signal::STOP)?;
    let elapsed = network.machine(to).wait_until_active().await?;
    println!("{to} took over after {}", millis(elapsed));
    let term = database
        .terms()
        .await?
        .pop()
        .context("the lease has a history")?;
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
async fn standby_takes_over_when_lease_expires() -> Result<()> {
    let _machine = machine::exclusive();
    let plan = [NodePlan::hot_cold("PartyB", &["", ""]).with_short_lease()];
    let mut network = Network::new(Engine::Sqlite, &plan).await?;
    network.start().await?;
    let elapsed = take_over_from_stopped(&mut network, "PartyB/1", "PartyB/2").await?;
    ensure!(
        elapsed <= SHORT_WAIT_INTERVAL + PROMPT_TAKEOVER,
        "it took {elapsed:?}"
    );
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_clock_does_not_affect_lease() -> Result<()> {
    check_clock_skew("+1h", 3_600).await
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_clock_does_not_affect_lease() -> Result<()> {
    check_clock_skew("-1h", -3_600).await
}

/// The database's clock decides when a lease expires, so an instance whose clock is off by an hour
/// takes over neither early nor late. `ahead` is `offset` in seconds.
async fn check_clock_skew(offset: &'static str, ahead: i64) -> Result<()> {
    let _machine = machine::shared();
    let plan = [NodePlan::hot_cold("PartyB", &["", ""]).with_short_lease()];
    let mut network = Network::new(Engine::Postgres, &plan).await?;
    network.machine("PartyB/2").clock = Some(offset);
    network.start().await?;
    tokio::time::sleep(tier::scale(UPDATE_INTERVAL, SHORT_WAIT_INTERVAL * 2)).await;
    assert_eq!(
        network.machine("PartyB/1").role().await.as_deref(),
        Some("active")
    );

    // Suspend the instance with the correct clock first, then the one with the skewed clock.
    for (from, to) in [("PartyB/1", "PartyB/2"), ("PartyB/2", "PartyB/1")] {
        let elapsed = take_over_from_stopped(&mut network, from, to).await?;
        ensure!(
            elapsed <= SHORT_WAIT_INTERVAL + TAKEOVER_LIMIT,
            "{to} took over after {elapsed:?}"
        );
        let address = format!("127.0.0.1:{}", network.machine(to).ports.rpc);
        let client = client_for([address])?;
        run(&mut network.machine(to).command(&["health"]))?;
        let there = client.current_node_time().await?.as_micros() / 1_000_000;
        let here = std::time::SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let shown = there - i64::try_from(here)?;
        let expected = if to == "PartyB/2" { ahead } else { 0 };
        ensure!(
            (shown - expected).abs() < 60,
            "its clock is ahead by {shown} s"
        );
        drop(client);
        let fenced = network.machine(from);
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
async fn client_resumes_flows_and_updates_after_takeover() -> Result<()> {
    let _machine = machine::shared();
    let plan = [
        NodePlan::single("Notary"),
        NodePlan::single("PartyA"),
        NodePlan::hot_cold("PartyB", &["", ""]),
    ];
    let mut network = Network::new(Engine::Sqlite, &plan).await?;
    network.start().await?;
    let address = |machine: &Machine| format!("127.0.0.1:{}", machine.ports.rpc);
    let first = client_for([address(network.machine("PartyB/1"))])?;
    let both = network.client("PartyB")?;
    let mut tracker = first.vault_track(TrackFrom::Now).await?;
    issue(&first, 5, 10_000).await?;
    for _ in 0..3 {
        tracker.next().await?;
    }
    let seen = tracker.cursor().expect("three updates were seen");
    both.node_info().await?;
    let mut events = both.events();

    // The peer is down, so the flow is still running when the client disconnects and the instance
    // is killed.
    network.machine("PartyA").kill()?;
    let recipient = network.machine("PartyA").name.clone();
    let arguments = json!({ "amount": "12.34", "currency": CURRENCY, "recipient": recipient });
    let id = ClientId::new("the one")?;
    let started = first
        .start_flow_with_client_id(id.clone(), Payment::NAME, arguments.clone())
        .await?;
    drop((tracker, first));
    network.machine("PartyB/1").kill()?;
    network.machine("PartyA").spawn()?;
    network.machine("PartyB/2").wait_until_active().await?;
    network.machine("PartyA").wait_until_active().await?;

    let second = client_for([address(network.machine("PartyB/2"))])?;
    until(
        "the flow finishes without a waiting client",
        TIMEOUT,
        async || {
            let flows = second.finished_flows_with_client_ids().await?;
            let ended = flows.iter().any(|flow| flow.client_id == id);
            Ok(if ended {
                Ok(())
            } else {
                Err(format!("{flows:?}"))
            })
        },
    )
    .await?;
    let again = second
        .start_flow_with_client_id(id.clone(), Payment::NAME, arguments)
        .await?;
    ensure!(
        again.handle().reattached,
        "the same client id has started a second flow"
    );
    assert_eq!(again.id(), started.id());
    let paid: PaymentResult = serde_json::from_value(again.result(TIMEOUT).await?)?;
    assert_eq!(paid.amount.quantity, 1_234);

    let mut tracker = second.vault_track(TrackFrom::Cursor(seen)).await?;
    let mut missed = Vec::new();
    for _ in 0..3 {
        missed.push(timeout(TIMEOUT, tracker.next()).await??);
    }
    ensure!(
        missed.iter().all(|update| update.cursor > seen),
        "{missed:?}"
    );
    assert_eq!(
        missed[2].tx, paid.tx,
        "two issues were left, then the payment"
    );

    // The client that has both addresses received a disconnect and a connect event.
    let mut received = Vec::new();
    while received.len() < 2 {
        received.extend(timeout(TIMEOUT, events.next()).await?);
    }
    let address_of = |event: &Event| match event {
        Event::Connected { address, .. } | Event::Disconnected { address, .. } => address.clone(),
    };
    let (one, two) = (
        address(network.machine("PartyB/1")),
        address(network.machine("PartyB/2")),
    );
    let addresses: Vec<_> = received.iter().map(address_of).collect();
    assert_eq!(addresses, [one, two], "{received:?}");
    assert!(
        matches!(received[0], Event::Disconnected { .. }),
        "{received:?}"
    );
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits 40 s for a lease with the default intervals to expire"]
async fn standby_takes_over_with_default_intervals() -> Result<()> {
    let _machine = machine::shared();
    let mut node = NodePlan::hot_cold("PartyB", &["", ""]);
    node.intervals = (Duration::from_secs(20), Duration::from_secs(40));
    let mut network = Network::new(Engine::Sqlite, &[node]).await?;
    network.start().await?;
    network.machine("PartyB/1").signal(Signal::STOP)?;
    let stopped = Instant::now();
    let bound = Duration::from_secs(40) + TAKEOVER_LIMIT;
    until("a takeover", bound, async || {
        let role = network.machine("PartyB/2").role().await.unwrap_or_default();
        Ok(if role == "active" { Ok(()) } else { Err(role) })
    })
    .await?;
    println!(
        "takeover from a stopped holder after {}",
        millis(stopped.elapsed())
    );
    network.finish().await
}

/// Peers reach the new active instance even if the node's first address hangs, as it does when a
/// host loses power.
#[tokio::test(flavor = "multi_thread")]
async fn peers_skip_unresponsive_address() -> Result<()> {
    let _machine = machine::exclusive();
    let plan = [
        NodePlan::single("Notary"),
        NodePlan::single("PartyA"),
        NodePlan::hot_cold("PartyB", &["", ""]),
    ];
    // Uses PostgreSQL because on SQLite the new holder may kill a suspended process that has the
    // file locked.
    let mut network = Network::new(Engine::Postgres, &plan).await?;
    network.start().await?;
    let payer = Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "payment",
    };
    issue(&payer.client, 1, 10_000).await?;
    payer.pay(1, 100).await?;
    network.machine("PartyB/1").signal(Signal::STOP)?;
    run(&mut network.machine("PartyB/2").command(&["promote", "--force"]))?;
    network.machine("PartyB/2").wait_until_active().await?;
    // Restart PartyA to force a new connection. An existing connection would first have to time
    // out.
    network.machine("PartyA").kill()?;
    network.machine("PartyA").spawn()?;
    network.machine("PartyA").wait_until_active().await?;
    let paid = payer.pay(2, 100).await?;
    println!(
        "a payment past a silent machine took {}",
        millis(paid.elapsed)
    );
    ensure!(
        paid.elapsed <= FALLBACK_PAYMENT_LIMIT,
        "it took {:?}",
        paid.elapsed
    );
    ensure!(
        network.machine("PartyB/1").is_running()?,
        "the silent machine has ended"
    );
    network.finish().await
}

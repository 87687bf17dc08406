//! Failover after the leader's process ends must not wait for Raft's election timeout.
//!
//! The full tier uses Fabric's default timeout of 5 s. The default tier uses 20 s, so that the
//! bound holds on a loaded machine.

use std::time::Duration;

use quorate_devtools::local_orderers::ChannelSpec;
use quorate_orderer_admin::grpc::{SeekRequest, SeekTarget};
use quorate_testkit::poll::{TIMEOUT, until};
use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_ledgers, failover_limit};
use crate::orderer_harness::client::Submissions;
use crate::orderer_harness::{CHANNEL, Orderer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_after_kill_is_fast() {
    // Failover does not wait for the election timeout, which is at least five seconds.
    check_failovers(async |leader| leader.kill(), "it is presumed dead").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_transfers_leadership() {
    let stop = async |leader: &mut Orderer| {
        leader.stop().await;
        let log = leader.log();
        let (_, end) = log.split_once("because this orderer is shutting down").unwrap();
        assert!(end.contains("Raft leader changed: 0 -> "), "{log}");
        assert!(!end.contains("Could not transfer the leadership of every channel"));
    };
    check_failovers(stop, "Raft leader changed: ").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_cluster_delivers_only_after_its_first_leader() {
    let mut network = Network::create(2, 2, &SETTINGS, |_| ()).await;
    network.run_and_join(0).await;
    let client = network.orderers[0].client();
    let reader = network.admin.clone();
    let request = || SeekRequest::new(CHANNEL, SeekTarget::Oldest, SeekTarget::Oldest);
    let error = client.deliver(request(), &reader).await.unwrap_err();
    assert!(error.contains("ServiceUnavailable"), "{error}");

    network.run_and_join(1).await;
    network.leader(&[0, 1]).await;
    network.orderers[1].kill();
    network.orderers[0].wait_for_log("No leader is present").await;
    client.deliver(request(), &reader).await.unwrap();
}

/// Terminates the leader repeatedly under load, and checks the failover time and that nothing is
/// lost. Each time, a surviving orderer must log `why`.
async fn check_failovers(end: impl AsyncFn(&mut Orderer), why: &str) {
    let settings = ChannelSpec { tick: 500, election_tick: tier::scale(40, 10), ..SETTINGS };
    let mut network = Network::start(3, 3, &settings).await;
    let load = Load::start(&network, &ALL, 4, 1);
    let mut probes = Submissions::new();
    let mut times = Vec::new();
    for number in 0..tier::scale(2, 3) {
        let leader = network.leader(&ALL).await;
        // A leader transfers leadership only to a follower that it counts as active.
        network.orderers[leader].wait_for_active_nodes(CHANNEL, 3).await;
        load.wait_for_progress(100).await;
        let survivor = (leader + 1) % 3;
        let count_reasons = |survivor: &Orderer| survivor.log().matches(why).count();
        let before = count_reasons(&network.orderers[survivor]);
        let start = Instant::now();
        end(&mut network.orderers[leader]).await;
        let client = network.orderers[survivor].client();
        // Probe until the new leader acknowledges an envelope. The interval is constant, because
        // the time is measured.
        loop {
            let name = format!("probe {} of end {number}", probes.len());
            if client.submit_recorded(name, &network.admin, &mut probes).await {
                break;
            }
            assert!(start.elapsed() < TIMEOUT, "no new leader acknowledged an envelope");
            sleep(Duration::from_millis(50)).await;
        }
        times.push(start.elapsed());
        until(why, async || count_reasons(&network.orderers[survivor]) > before).await;
        network.run(leader).await;
        network.wait_for_sync(&ALL).await;
    }
    let mut submissions = load.stop().await;
    submissions.extend(probes);
    println!("served after {times:?}");
    check_ledgers(&network, &ALL, &submissions).await;
    assert!(times.iter().all(|time| *time <= failover_limit(&settings)), "{times:?}");
    // The host may be loaded, but at least one failover must beat the election timeout.
    let election_timeout = Duration::from_millis(settings.tick * settings.election_tick);
    assert!(times.iter().any(|time| *time < election_timeout), "{times:?}");
}

//! Failover after the leader's process ends must not wait for Raft's election timeout.
//!
//! The full tier uses Fabric's default timeout of 5 s. The default tier uses 20 s, so that the
//! bound holds on a loaded machine.

use std::time::Duration;

use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

use crate::cluster::support::checker::check_ledgers;
use crate::cluster::support::client::{Load, Submissions, SubmitOutcome, transaction};
use crate::cluster::support::network::{CHANNEL, ChannelSettings, Network, Orderer};
use crate::cluster::support::{TIMEOUT, until};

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
        let (_, end) = log
            .split_once("because this orderer is shutting down")
            .unwrap();
        assert!(end.contains("Raft leader changed: 0 -> "), "{log}");
        assert!(!end.contains("Could not transfer the leadership of every channel"));
    };
    check_failovers(stop, "Raft leader changed: ").await;
}

/// Terminates the leader repeatedly under load, and checks the failover time and that nothing is
/// lost. Each time, a surviving orderer must log `why`.
async fn check_failovers(end: impl AsyncFn(&mut Orderer), why: &str) {
    let rules = ChannelSettings {
        tick: 500,
        election_tick: tier::scale(40, 10),
        ..ChannelSettings::default()
    };
    let all = [0, 1, 2];
    let mut network = Network::start(3, 3, &rules).await;
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 1);
    let mut probes = Submissions::new();
    let mut times = Vec::new();
    for number in 0..tier::scale(2, 3) {
        let leader = network.leader(&all).await;
        // A leader transfers leadership only to a follower that it counts as active.
        let active = format!("consensus_etcdraft_active_nodes{{channel=\"{CHANNEL}\"}}");
        until("the leader counts three active nodes", async || {
            (network.orderers[leader].metric(&active).await == Some(3)).then_some(())
        })
        .await;
        load.wait_for_progress(100).await;
        let survivor = (leader + 1) % 3;
        let count_reasons = |survivor: &Orderer| survivor.log().matches(why).count();
        let before = count_reasons(&network.orderers[survivor]);
        let start = Instant::now();
        end(&mut network.orderers[leader]).await;
        let client = network.orderers[survivor].client();
        // Probe until the new leader acknowledges an envelope.
        loop {
            let name = format!("probe {} of end {number}", probes.len());
            let response = client.submit(transaction(&name, &network.admin)).await;
            let served = response.is_ok();
            probes.push(match response {
                Ok(()) => (name, SubmitOutcome::Acknowledged),
                Err(_) => (name, SubmitOutcome::Unknown),
            });
            if served {
                break;
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "no new leader acknowledged an envelope"
            );
            sleep(Duration::from_millis(50)).await;
        }
        times.push(start.elapsed());
        until(why, async || {
            (count_reasons(&network.orderers[survivor]) > before).then_some(())
        })
        .await;
        network.run(leader).await;
        network.wait_for_sync(&all).await;
    }
    let mut submissions = load.stop().await;
    submissions.extend(probes);
    println!("served after {times:?}");
    check_ledgers(&network, &all, &submissions).await;
    assert!(
        times.iter().all(|time| *time <= rules.failover_limit()),
        "{times:?}"
    );
    // The host may be loaded, but at least one failover must beat the election timeout.
    let election_timeout = Duration::from_millis(rules.tick * rules.election_tick);
    assert!(
        times.iter().any(|time| *time < election_timeout),
        "{times:?}"
    );
}

//! Failover after the leader's process ends must not wait for Raft's election timeout.
//!
//! The full tier uses Fabric's default timeout of 5 s. The default tier uses 20 s, so that the bound holds on a loaded machine.

use std::time::Duration;

use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

use crate::support::client::{Answer, Books, Load, transaction};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Orderer, Rules};
use crate::support::{PATIENCE, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_serves_soon_after_the_death_of_the_old_one() {
    // Nobody waits for Raft's time-outs, which are five seconds at least.
    takeovers(async |leader| leader.kill(), "it is taken for gone").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_stopped_hands_over_before() {
    let stop = async |leader: &mut Orderer| {
        leader.stop().await;
        let log = leader.log();
        let (_, end) = log.split_once("because this orderer stops").unwrap();
        assert!(end.contains("Raft leader changed: 0 -> "), "{log}");
        assert!(!end.contains("Not every channel could be handed over"));
    };
    takeovers(stop, "Raft leader changed: ").await;
}

/// Ends the leader several times while clients send, and looks how soon another one serves and whether anything is lost.
/// Each time an orderer that stays has to say `why` there is another leader, however busy the machine is.
async fn takeovers(end: impl AsyncFn(&mut Orderer), why: &str) {
    let rules = Rules {
        tick: 500,
        election_tick: tier::scale(40, 10),
        ..Rules::default()
    };
    let all = [0, 1, 2];
    let mut network = Network::start(3, 3, &rules).await;
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 1);
    let mut probes = Books::new();
    let mut times = Vec::new();
    for number in 0..tier::scale(2, 3) {
        let leader = network.leader(&all).await;
        // A leader transfers leadership only to a follower that it counts as active.
        let active = format!("consensus_etcdraft_active_nodes{{channel=\"{CHANNEL}\"}}");
        until("the leader counts three active nodes", async || {
            (network.orderers[leader].metric(&active).await == Some(3)).then_some(())
        })
        .await;
        load.progress(100).await;
        let survivor = (leader + 1) % 3;
        let told = |survivor: &Orderer| survivor.log().matches(why).count();
        let before = told(&network.orderers[survivor]);
        let begin = Instant::now();
        end(&mut network.orderers[leader]).await;
        let line = network.orderers[survivor].line();
        // Until one is acknowledged that nobody but the new leader can have ordered.
        loop {
            let name = format!("probe {} of end {number}", probes.len());
            let answer = line.submit(transaction(&name, &network.admin)).await;
            let served = answer.is_ok();
            probes.push(match answer {
                Ok(()) => (name, Answer::Acknowledged),
                Err(_) => (name, Answer::Unknown),
            });
            if served {
                break;
            }
            assert!(begin.elapsed() < PATIENCE, "nobody serves");
            sleep(Duration::from_millis(50)).await;
        }
        times.push(begin.elapsed());
        until(why, async || {
            (told(&network.orderers[survivor]) > before).then_some(())
        })
        .await;
        network.run(leader).await;
        network.level(&all).await;
    }
    let mut books = load.stop().await;
    books.extend(probes);
    println!("served after {times:?}");
    judge(&network, &all, &books).await;
    assert!(
        times.iter().all(|time| *time <= rules.takeover()),
        "{times:?}"
    );
    // The machine may be busy; not all of the time.
    let election_timeout = Duration::from_millis(rules.tick * rules.election_tick);
    assert!(
        times.iter().any(|time| *time < election_timeout),
        "{times:?}"
    );
}

//! The rows whose target is one of three orderers.

use std::fs;

use anyhow::{Result, ensure};
use quorate_devtools::local_orderers::ChannelSpec;
use quorate_orderer_admin::status::{OrdererOverview, RaftOverview};
use quorate_testkit::directory;
use quorate_testkit::poll::{until, within};

use super::{DETECTION_LIMIT, Outcome};
use crate::cluster::support::{ALL, Interruption, Load, Network, SETTINGS, check_ledgers};
use crate::faults::support::ensure_contains;
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::Submissions;

const VICTIM: usize = 0;
const OTHERS: [usize; 2] = [1, 2];

pub(super) struct Orderer;

#[derive(Debug, Clone, Copy)]
pub(super) enum OrdererFault {
    NewTlsKey,
    /// The other two orderers are restored from older copies.
    OthersRestored,
    /// The same, but the target wins the next election.
    LeadsRestored,
}

impl Orderer {
    pub(super) async fn check(self, fault: OrdererFault, outcome: Outcome) -> Result<()> {
        let Outcome::NotReady(cause) = outcome else { unreachable!("{outcome:?} is for nodes") };
        // A leader's snapshot would replace the entries that contradict it, and so repair the fault.
        let settings = ChannelSpec { snapshot_bytes: 1 << 30, ..SETTINGS };
        let mut network = Network::start(3, 3, &settings).await;
        let load = Load::start(&network, &ALL, 2, 1);
        load.wait_for_acks(5).await;
        let mut submissions = match fault {
            OrdererFault::NewTlsKey => renew_key(&mut network, load, cause).await?,
            OrdererFault::OthersRestored => follow_restored(&mut network, load, cause).await?,
            OrdererFault::LeadsRestored => lead_restored(&mut network, load, cause).await?,
        };
        network.orderers[VICTIM].wait_until_ready().await;
        let load = Load::start(&network, &ALL, 2, 2);
        load.wait_for_acks(5).await;
        submissions.extend(load.stop().await);
        check_ledgers(&network, &ALL, &submissions).await;
        Ok(())
    }
}

async fn renew_key(network: &mut Network, load: Load, cause: &str) -> Result<Submissions> {
    let original = network.path().join("original-tls");
    directory::copy(&network.orderers[VICTIM].tls(""), &original)?;
    let spare = network.next_tls(VICTIM);
    network.restart_with_certificate(VICTIM, &spare).await;
    wait_for_cause(network, VICTIM, cause).await?;
    load.wait_for_acks(5).await;
    network.restart_with_certificate(VICTIM, &original).await;
    Ok(load.stop().await)
}

async fn follow_restored(network: &mut Network, load: Load, cause: &str) -> Result<Submissions> {
    let (submissions, _) = order_blocks_after_backup(network, load).await?;
    let lost_term = settled_term(network, &ALL).await;
    roll_back_others(network).await?;
    // With a higher term, the victim could win an election. `lead_restored` covers that.
    reach_term(network, &OTHERS, lost_term).await;
    network.run(VICTIM).await;
    wait_for_cause(network, VICTIM, cause).await?;
    undo_rollback(network).await?;
    Ok(submissions)
}

async fn lead_restored(network: &mut Network, load: Load, cause: &str) -> Result<Submissions> {
    let (submissions, block_term) = order_blocks_after_backup(network, load).await?;
    let lost_term = reach_term(network, &ALL, block_term + 2).await;
    roll_back_others(network).await?;
    // The restored orderers commit an entry of a later term in the place of a block. Split votes can
    // take them to the lost term, so that the victim's log would not be the newer one.
    while reach_term(network, &OTHERS, block_term + 1).await >= lost_term {
        network.kill_all(&OTHERS);
        restore_others(network, "older")?;
        network.run_all(&OTHERS).await;
    }
    // The remaining restored orderer cannot win the victim's vote.
    network.switch.isolate([OTHERS[1]], Interruption::Cut);
    network.run(VICTIM).await;
    until("the victim leads", async || raft_state(network, VICTIM).await.role == "leader").await;
    network.switch.heal();
    wait_for_cause(network, VICTIM, cause).await?;
    for number in OTHERS {
        wait_for_cause(network, number, "cannot follow the leader").await?;
    }
    undo_rollback(network).await?;
    Ok(submissions)
}

/// Returns the submissions, and the Raft term at their end.
async fn order_blocks_after_backup(
    network: &mut Network,
    load: Load,
) -> Result<(Submissions, u64)> {
    network.stop_all().await;
    save_others(network, "older")?;
    network.run_all(&ALL).await;
    load.wait_for_acks(10).await;
    // The load pauses, because the next block of the restored majority would fork the channel.
    let submissions = load.stop().await;
    network.wait_for_sync(&ALL).await;
    Ok((submissions, settled_term(network, &ALL).await))
}

/// Leaves the victim stopped, and the others running on their backups.
async fn roll_back_others(network: &mut Network) -> Result<()> {
    // A graceful stop would transfer the leadership, and so start another term.
    network.kill_all(&ALL);
    save_others(network, "newer")?;
    restore_others(network, "older")?;
    network.run_all(&OTHERS).await;
    Ok(())
}

/// Restarts these orderers until their Raft term is at least `term`, and returns it.
async fn reach_term(network: &mut Network, among: &[usize], term: u64) -> u64 {
    loop {
        let reached = settled_term(network, among).await;
        if reached >= term {
            return reached;
        }
        network.kill_all(among);
        network.run_all(among).await;
    }
}

async fn undo_rollback(network: &mut Network) -> Result<()> {
    network.stop_all().await;
    restore_others(network, "newer")?;
    network.run_all(&ALL).await;
    Ok(())
}

async fn raft_state(network: &Network, number: usize) -> RaftOverview {
    until("the orderer reports its Raft state", async || {
        let (_, body) = network.orderers[number].get("/healthz/detailed").await.ok()?;
        let mut overview: OrdererOverview = serde_json::from_str(&body).ok()?;
        overview.channels.remove(CHANNEL)?.raft
    })
    .await
}

/// Returns the Raft term, once these orderers have a leader and have committed all of its entries.
async fn settled_term(network: &Network, among: &[usize]) -> u64 {
    until("the orderers have committed their leader's entries", async || {
        let leader = raft_state(network, network.leader(among).await).await;
        for &number in among {
            let own = raft_state(network, number).await;
            if (own.term, own.commit) != (leader.term, leader.log.1) {
                return None;
            }
        }
        (leader.role == "leader").then_some(leader.term)
    })
    .await
}

async fn wait_for_cause(network: &Network, number: usize, cause: &str) -> Result<()> {
    within(DETECTION_LIMIT, "the orderer names the cause", async || {
        let (status, body) = network.orderers[number].get("/readyz").await?;
        ensure!(status == 503, "{body}");
        ensure_contains(&body, &[cause])
    })
    .await?;
    for orderer in &network.orderers {
        let (status, body) = orderer.get("/healthz").await?;
        ensure!(status == 200, "{} fails its liveness probe: {body}", orderer.label);
    }
    Ok(())
}

fn save_others(network: &Network, label: &str) -> Result<()> {
    for number in OTHERS {
        let copy = network.path().join(format!("{label}-{number}"));
        directory::copy(&network.orderers[number].data(""), &copy)?;
    }
    Ok(())
}

fn restore_others(network: &Network, label: &str) -> Result<()> {
    for number in OTHERS {
        let data = network.orderers[number].data("");
        fs::remove_dir_all(&data)?;
        directory::copy(&network.path().join(format!("{label}-{number}")), &data)?;
    }
    Ok(())
}

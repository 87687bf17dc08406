//! The rows whose target is one of three orderers.

use std::fs;

use anyhow::{Result, ensure};
use quorate_testkit::directory;
use quorate_testkit::poll::within;

use super::{DETECTION_LIMIT, Outcome};
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_ledgers};
use crate::faults::support::ensure_contains;
use crate::orderer_harness::client::Submissions;

const VICTIM: usize = 0;
const OTHERS: [usize; 2] = [1, 2];

pub(super) struct Orderer;

#[derive(Debug, Clone, Copy)]
pub(super) enum OrdererFault {
    NewTlsKey,
    /// The other two orderers are restored from older copies.
    OthersRestored,
}

impl Orderer {
    pub(super) async fn check(self, fault: OrdererFault, outcome: Outcome) -> Result<()> {
        let Outcome::NotReady(cause) = outcome else { unreachable!("{outcome:?} is for nodes") };
        let mut network = Network::start(3, 3, &SETTINGS).await;
        let load = Load::start(&network, &ALL, 2, 1);
        load.wait_for_acks(5).await;
        let mut submissions = match fault {
            OrdererFault::NewTlsKey => renew_key(&mut network, load, cause).await?,
            OrdererFault::OthersRestored => roll_back_others(&mut network, load, cause).await?,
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
    wait_for_cause(network, cause).await?;
    load.wait_for_acks(5).await;
    network.restart_with_certificate(VICTIM, &original).await;
    Ok(load.stop().await)
}

async fn roll_back_others(network: &mut Network, load: Load, cause: &str) -> Result<Submissions> {
    network.stop_all().await;
    save_others(network, "older")?;
    network.run_all(&ALL).await;
    load.wait_for_acks(10).await;
    // The load pauses, because the next block of the restored majority would fork the channel.
    let submissions = load.stop().await;
    network.wait_for_sync(&ALL).await;
    network.stop_all().await;
    save_others(network, "newer")?;
    restore_others(network, "older")?;
    network.run_all(&OTHERS).await;
    // With a higher term, the victim would win an election, and so be ahead of no leader.
    let lost_term = highest_term(network, VICTIM);
    while highest_term(network, network.leader(&OTHERS).await) < lost_term {
        network.kill_all(&OTHERS);
        network.run_all(&OTHERS).await;
    }
    network.run(VICTIM).await;
    wait_for_cause(network, cause).await?;
    network.stop_all().await;
    restore_others(network, "newer")?;
    network.run_all(&ALL).await;
    Ok(submissions)
}

/// Returns the highest Raft term in the log of an orderer's last run.
fn highest_term(network: &Network, number: usize) -> u64 {
    let log = network.orderers[number].log();
    let terms = log.split(" at term ").skip(1).filter_map(|rest| {
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse().ok()
    });
    terms.max().expect("the orderer has logged its term")
}

async fn wait_for_cause(network: &Network, cause: &str) -> Result<()> {
    within(DETECTION_LIMIT, "the orderer names the cause", async || {
        let (status, body) = network.orderers[VICTIM].get("/readyz").await?;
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

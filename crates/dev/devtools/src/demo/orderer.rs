//! The orderer demo: three orderers order 10,000 signed messages while their leader is killed.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use quorate_testkit::poll::within;

use crate::local_orderers::failover::{ChainSummary, FailoverLoad};
use crate::local_orderers::{CHANNEL, ChannelSpec, ClusterSpec, LocalOrderers};

/// The demo's load. The leader is killed after 40 % of the messages.
const LOAD: FailoverLoad = FailoverLoad {
    messages: 10_000,
    bytes: 256,
    in_flight: 256,
    interval: None,
    kill_after: 4_000,
};
/// Timeout for all orderers to reach the same height.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(directory: Option<PathBuf>, keep: bool) -> Result<ExitCode> {
    let plan = ClusterSpec {
        directory,
        keep,
        count: 3,
        spares: 0,
        channel: ChannelSpec::with_batching(500, 200),
        committed: true,
    };
    let started_at = Instant::now();
    let print_event =
        |text: String| println!("{:7.3} s  {text}", started_at.elapsed().as_secs_f64());
    let mut cluster = LocalOrderers::prepare(&plan)?;
    print_event(format!(
        "generated certificates, a genesis block and three configurations in {}",
        cluster.path().display()
    ));
    cluster.start().await?;
    let leader = cluster.leader().await?;
    print_event(format!(
        "three orderers serve channel `{CHANNEL}`; {} is the leader",
        cluster.orderers[leader].label
    ));

    let mut killed = leader;
    let outcome = LOAD
        .run(&mut cluster, |cluster, leader, done| {
            killed = leader;
            print_event(format!(
                "{done} messages acknowledged; {} is killed with kill -9",
                cluster.orderers[leader].label
            ));
        })
        .await?;
    let new_leader = cluster.leader().await?;
    print_event(format!(
        "{} messages acknowledged, {} without a response; {} is the new leader; the longest \
         gap between responses was {:.2} s",
        outcome.acknowledged.len(),
        outcome.unacknowledged,
        cluster.orderers[new_leader].label,
        outcome.longest_gap.as_secs_f64()
    ));
    cluster.orderers[killed].spawn()?;
    cluster.orderers[killed].wait_until_serving().await?;
    cluster.wait_for_leader(killed).await?;
    let height = wait_for_equal_heights(&cluster).await?;
    print_event(format!(
        "{} has restarted; all three have {height} blocks",
        cluster.orderers[killed].label
    ));

    let mut chains = Vec::new();
    for index in 0..cluster.orderers.len() {
        chains.push(ChainSummary::read(&cluster, index, height).await?);
        print_event(format!(
            "{}: {height} blocks read, hashes and signatures verified",
            cluster.orderers[index].label
        ));
    }
    let same = chains.iter().all(|chain| chain.hashes == chains[0].hashes);
    let lost = outcome.lost(&chains[0]);
    let duplicates = chains[0].duplicates();
    print_event(format!(
        "{} distinct messages in the chain; {lost} acknowledged messages lost, {duplicates} \
         duplicated; the three chains are {}",
        chains[0].messages.len(),
        if same { "identical" } else { "DIFFERENT" }
    ));
    cluster.stop().await?;
    Ok(if same && lost == 0 && duplicates == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Waits until all orderers have the same number of blocks, and returns that number.
async fn wait_for_equal_heights(cluster: &LocalOrderers) -> Result<u64> {
    let common_height = async || {
        let mut heights = Vec::new();
        for orderer in &cluster.orderers {
            heights.push(orderer.height(CHANNEL).await?);
        }
        ensure!(heights.iter().all(|height| *height == heights[0]), "they have {heights:?}");
        anyhow::Ok(heights[0])
    };
    let description = "the orderers have equal heights";
    Ok(within(CATCH_UP_TIMEOUT, description, common_height).await?)
}

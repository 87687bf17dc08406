//! Measures leader failover under a steady load: how long clients wait, and whether acknowledged
//! messages are lost.

use std::fmt;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{Arguments, Settings, prepare};
use crate::bench::progress;
use crate::local_orderers::CHANNEL;
use crate::local_orderers::failover::{ChainSummary, FailoverLoad};

/// Timeout for an acknowledged message to appear in the chain.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Poll interval while waiting for acknowledged messages to appear in the chain.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Messages per second if `--rate` is not given.
const DEFAULT_RATE: u32 = 200;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    #[serde(flatten)]
    settings: Settings,
    rate: u32,
    /// The longest gap between two Broadcast acknowledgements, which measures the leader failover.
    gap_seconds: f64,
    acknowledged: usize,
    /// Number of messages that got no response or were rejected for lack of a leader. A client
    /// would resend them.
    unanswered: usize,
    /// Number of acknowledged messages that are missing from the chain.
    lost: usize,
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    ensure!(
        arguments.orderers >= 3,
        "--kill-leader requires --orderers 3 or more: a smaller cluster loses its quorum \
         when one orderer fails"
    );
    let (mut cluster, settings) = prepare(arguments, 0, arguments.committed).await?;
    let rate = arguments.rate.unwrap_or(DEFAULT_RATE).max(1);
    let messages = rate as usize * arguments.seconds as usize;
    let load = FailoverLoad {
        messages,
        bytes: arguments.bytes as usize,
        in_flight: arguments.in_flight as usize,
        interval: Some(Duration::from_secs(1) / rate),
        kill_after: (messages / 4).max(1),
    };
    cluster.start().await?;
    let describe = || format!("sending {messages} messages and killing the leader");
    let outcome = progress::during(describe, load.run(&mut cluster, |_, _, _| ())).await?;
    let new_leader = cluster.leader().await?;
    // The most recently acknowledged messages may not be in a block yet.
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    let lost = loop {
        let height = cluster.orderers[new_leader].height(CHANNEL).await?;
        let chain = ChainSummary::read(&cluster, new_leader, height).await?;
        match outcome.lost(&chain) {
            0 => break 0,
            lost if Instant::now() > deadline => break lost,
            _ => sleep(POLL_INTERVAL).await,
        }
    };
    cluster.stop().await?;
    let report = Report {
        settings,
        rate,
        gap_seconds: outcome.longest_gap.as_secs_f64(),
        acknowledged: outcome.acknowledged.len(),
        unanswered: outcome.unacknowledged,
        lost,
    };
    arguments.output.print(&report)?;
    Ok(ExitCode::SUCCESS)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Killed      at {}/s, leader failover took {:.2} s: {} messages acknowledged, {} \
             of them lost, {} to be resent",
            self.rate, self.gap_seconds, self.acknowledged, self.lost, self.unanswered
        )
    }
}

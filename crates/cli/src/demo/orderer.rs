//! The ordering service: three orderers, ten thousand signed messages, and the leader dies on the way.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::local_orderers::takeover::{Chain, Takeover};
use crate::local_orderers::{CHANNEL, LocalOrderers, OrderersPlan};

/// What is sent: the leader dies after two fifths of it.
const LOAD: Takeover = Takeover {
    messages: 10_000,
    bytes: 256,
    in_flight: 256,
    pause: None,
    kill_after: 4_000,
};
/// How long the orderers may take to have the same blocks.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause between two looks at them.
const POLL: Duration = Duration::from_millis(50);

pub(super) async fn show(directory: Option<PathBuf>, keep: bool) -> Result<ExitCode> {
    let plan = OrderersPlan {
        directory,
        keep,
        count: 3,
        spares: 0,
        max_message_count: 500,
        batch_timeout: Duration::from_millis(200),
        committed: true,
    };
    let began = Instant::now();
    let say = |text: String| println!("{:7.3} s  {text}", began.elapsed().as_secs_f64());
    let mut cluster = LocalOrderers::prepare(&plan)?;
    say(format!(
        "made certificates, a genesis block and three configurations in {}",
        cluster.path().display()
    ));
    cluster.start().await?;
    let leader = cluster.leader().await?;
    say(format!(
        "three orderers serve channel `{CHANNEL}`; {} leads",
        cluster.orderers[leader].label
    ));

    let mut killed = leader;
    let seen = LOAD
        .run(&mut cluster, |cluster, leader, done| {
            killed = leader;
            say(format!(
                "{done} messages acknowledged; {} is killed with kill -9",
                cluster.orderers[leader].label
            ));
        })
        .await?;
    let successor = cluster.leader().await?;
    say(format!(
        "{} messages acknowledged, {} without an answer; {} leads now; the longest pause between two answers was {:.2} s",
        seen.acknowledged(),
        seen.unanswered,
        cluster.orderers[successor].label,
        seen.gap.as_secs_f64()
    ));
    cluster.orderers[killed].spawn()?;
    cluster.orderers[killed].serving().await?;
    cluster.orderers[killed].has_leader().await?;
    let height = level(&cluster).await?;
    say(format!(
        "{} is back; all three have {height} blocks",
        cluster.orderers[killed].label
    ));

    let mut chains = Vec::new();
    for index in 0..cluster.orderers.len() {
        chains.push(Chain::read(&cluster, index, height).await?);
        say(format!(
            "{}: {height} blocks read, hashes and signatures verified",
            cluster.orderers[index].label
        ));
    }
    let same = chains.iter().all(|chain| chain.hashes == chains[0].hashes);
    let (lost, doubled) = (seen.lost(&chains[0]), chains[0].doubled());
    say(format!(
        "{} different messages in the chain; {lost} acknowledged ones lost, {doubled} doubled; the three chains are {}",
        chains[0].messages(),
        if same { "identical" } else { "DIFFERENT" }
    ));
    cluster.stop().await?;
    Ok(if same && lost == 0 && doubled == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Waits until all orderers have the same number of blocks; which.
async fn level(cluster: &LocalOrderers) -> Result<u64> {
    let began = Instant::now();
    loop {
        let mut heights = Vec::new();
        for orderer in &cluster.orderers {
            heights.push(orderer.height().await?);
        }
        if heights.iter().all(|height| *height == heights[0]) {
            return Ok(heights[0]);
        }
        ensure!(
            began.elapsed() < PATIENCE,
            "the orderers have {heights:?} blocks, after {} s",
            PATIENCE.as_secs()
        );
        tokio::time::sleep(POLL).await;
    }
}

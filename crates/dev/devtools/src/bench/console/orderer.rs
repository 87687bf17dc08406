//! Fills an orderer for the console benchmark, and requests its pages as an administrator.

use std::cell::Cell;
use std::path::PathBuf;
use std::pin::pin;

use anyhow::{Result, ensure};
use futures::{TryFutureExt as _, TryStreamExt as _, stream};
use quorate_fabric::proto::common::Status;
use quorate_runtime::Entropy;
use quorate_testkit::poll::within;
use tokio::time::timeout;

use super::SETUP_TIMEOUT;
use crate::bench::progress;
use crate::local_orderers::{
    CHANNEL, ChannelSpec, ClusterSpec, LocalOrderer, LocalOrderers, genesis_block, signed_message,
};

/// The number of full blocks in [`CHANNEL`]. The other channels have only their genesis block.
const BLOCKS: u32 = 25;
const MESSAGES_PER_BLOCK: u32 = 500;
const MESSAGE_BYTES: usize = 1024;
/// Longer than it takes to fill a block.
const BATCH_TIMEOUT_MILLIS: u64 = 10_000;

pub(super) fn pages() -> Vec<String> {
    let lists = ["", "?page=2", "?name=channel-0999", "?show=problems", "leaders", "certificates"];
    let mut pages = Vec::from(lists.map(String::from));
    pages.extend([
        format!("channel?name={CHANNEL}"),
        format!("blocks?channel={CHANNEL}"),
        format!("block?channel={CHANNEL}&number=0"),
        format!("block?channel={CHANNEL}&number=1"),
        format!("transaction?channel={CHANNEL}&block=0&index=0"),
        format!("transaction?channel={CHANNEL}&block=1&index=0"),
    ]);
    pages
}

/// Starts one orderer that leads `channels` channels.
pub(super) async fn fill(directory: PathBuf, channels: u32) -> Result<LocalOrderers> {
    let mut cluster = LocalOrderers::prepare(&ClusterSpec {
        directory: Some(directory),
        keep: false,
        count: 1,
        spares: 0,
        channel: ChannelSpec::with_batching(MESSAGES_PER_BLOCK, BATCH_TIMEOUT_MILLIS),
        committed: false,
    })?;
    cluster.orderers[0].enable_console();
    cluster.start().await?;
    let ordering = timeout(SETUP_TIMEOUT, order_blocks(&cluster));
    progress::during(|| format!("ordering {BLOCKS} blocks"), ordering).await??;
    let orderer = &cluster.orderers[0];
    let is_ready = async || get(orderer, "/readyz").await;
    let (admin, joined) = (orderer.admin_client()?, Cell::new(1));
    let joining = async {
        for number in 1..channels {
            let block = genesis_block(cluster.path(), &format!("channel-{number:04}"))?;
            admin.join(&block).await?;
            joined.set(number + 1);
        }
        anyhow::Ok(within(SETUP_TIMEOUT, "every channel has a leader", is_ready).await?)
    };
    progress::during(|| format!("{} of {channels} channels", joined.get()), joining).await?;
    Ok(cluster)
}

async fn order_blocks(cluster: &LocalOrderers) -> Result<()> {
    let (signers, entropy) = (cluster.issue_signers(1)?, Entropy::system());
    let sign = |_| signed_message(&signers[0], &entropy, "bench", MESSAGE_BYTES);
    let block = (0..MESSAGES_PER_BLOCK).map(sign).collect::<Result<Vec<_>>>()?;
    let messages = vec![block; BLOCKS as usize].concat();
    let mut client = cluster.connect(0).await?;
    let mut responses = pin!(client.broadcast(stream::iter(messages)).try_flatten_stream());
    while let Some(response) = responses.try_next().await? {
        ensure!(
            response.status() == Status::Success,
            "the orderer rejected a message: {response:?}"
        );
    }
    let orderer = &cluster.orderers[0];
    let is_stored = async || orderer.height(CHANNEL).await.is_ok_and(|it| it > u64::from(BLOCKS));
    within(SETUP_TIMEOUT, "the blocks are stored", is_stored).await?;
    Ok(())
}

/// Returns the body at `path` on the operations port. Fails unless the status is 200.
pub(super) async fn get(orderer: &LocalOrderer, path: &str) -> Result<String> {
    let (status, body) = orderer.get(path).await?;
    ensure!(status == 200, "{path} returned {status}: {body}");
    Ok(body)
}

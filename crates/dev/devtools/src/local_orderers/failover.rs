//! Generates load on a local orderer cluster, kills the leader part-way through and verifies the
//! resulting chain. Used by demos and benchmarks.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use quorate_blockstore::StoredBlock;
use quorate_blockstore::verify::ChainVerifier;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::Status;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer_admin::grpc::{DeliverResponse, SeekTarget};
use quorate_runtime::Entropy;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::{CHANNEL, LocalOrderers, signed_message};

/// Timeout for a Broadcast or Deliver response. It allows for a leader election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before reconnecting after an orderer reported that it has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Describes a Broadcast load and the point at which the leader is killed.
pub(crate) struct FailoverLoad {
    /// Number of messages to broadcast during a leader failover. Each is sent exactly once.
    pub(crate) messages: usize,
    /// Payload size of each message, in bytes.
    pub(crate) bytes: usize,
    /// Maximum number of unacknowledged messages.
    pub(crate) in_flight: usize,
    /// Interval between two messages, or `None` to send as fast as possible.
    pub(crate) interval: Option<Duration>,
    /// Number of acknowledgements after which the leader is killed.
    pub(crate) kill_after: usize,
}

/// What a Broadcast client observed while the leader was killed under load ([`FailoverLoad`]).
#[derive(Default)]
pub(crate) struct FailoverOutcome {
    /// The numbers of the broadcast messages for which the orderer returned SUCCESS.
    pub(crate) acknowledged: Vec<usize>,
    /// Number of messages that were in flight when the stream ended or the orderer had no leader.
    /// They may or may not be in the chain.
    pub(crate) unacknowledged: usize,
    /// The longest gap between two Broadcast acknowledgements, which measures the leader failover.
    pub(crate) longest_gap: Duration,
}

impl FailoverLoad {
    /// Sends all messages through a follower, so that the connection survives the leader. After
    /// killing the leader, calls `on_kill` with the cluster, the leader's index and the number of
    /// acknowledgements so far.
    pub(crate) async fn run(
        &self,
        cluster: &mut LocalOrderers,
        on_kill: impl FnOnce(&LocalOrderers, usize, usize),
    ) -> Result<FailoverOutcome> {
        let leader = cluster.leader().await?;
        let follower = (leader + 1) % cluster.orderers.len();
        let entropy = Entropy::system();
        let identity = cluster.user.clone();
        let mut outcome = FailoverOutcome::default();
        let mut next = 0;
        let mut on_kill = Some(on_kill);
        let started_at = Instant::now();
        let mut last_ack = started_at;
        let time_until_due = |next: usize| match self.interval {
            Some(interval) => (interval * u32::try_from(next).unwrap_or(u32::MAX))
                .saturating_sub(started_at.elapsed()),
            None => Duration::ZERO,
        };
        while next < self.messages {
            let mut client = cluster.connect(follower).await?;
            let (sender, receiver) = mpsc::channel(self.in_flight);
            let mut responses = client.broadcast(ReceiverStream::new(receiver)).await?;
            let mut pending = VecDeque::new();
            loop {
                let may_send = |pending: &VecDeque<_>, next| {
                    pending.len() < self.in_flight && next < self.messages
                };
                while may_send(&pending, next) && time_until_due(next).is_zero() {
                    let text = format!("message {next};");
                    let envelope = signed_message(&*identity, &entropy, &text, self.bytes)?;
                    if sender.send(envelope).await.is_err() {
                        break;
                    }
                    pending.push_back(next);
                    next += 1;
                }
                let can_send = may_send(&pending, next);
                if pending.is_empty() {
                    // If the stream has closed, the remaining messages are sent over a new
                    // connection.
                    if !can_send || sender.is_closed() {
                        break;
                    }
                    sleep(time_until_due(next)).await;
                    continue;
                }
                let wait = if can_send { time_until_due(next) } else { RESPONSE_TIMEOUT };
                let response = match timeout(wait, responses.message()).await {
                    Ok(response) => response,
                    Err(_) if can_send => continue,
                    Err(_) => bail!("timed out waiting for a Broadcast response"),
                };
                match response {
                    Ok(Some(response)) if response.status() == Status::Success => {
                        let number = pending
                            .pop_front()
                            .context("received a response although no message was pending")?;
                        outcome.acknowledged.push(number);
                        outcome.longest_gap = outcome.longest_gap.max(last_ack.elapsed());
                        last_ack = Instant::now();
                    }
                    Ok(Some(response)) if response.status() != Status::ServiceUnavailable => {
                        let status = response.status();
                        let info = &response.info;
                        bail!("the orderer rejected a message: {status:?} {info}");
                    }
                    // The stream has failed, so the outcome of all pending messages is unknown.
                    _ => {
                        outcome.unacknowledged += pending.len();
                        sleep(RETRY_DELAY).await;
                        break;
                    }
                }
                let done = outcome.acknowledged.len();
                if done == self.kill_after
                    && let Some(on_kill) = on_kill.take()
                {
                    cluster.orderers[leader].kill()?;
                    on_kill(cluster, leader, done);
                }
            }
        }
        ensure!(
            on_kill.is_none(),
            "the leader was never killed, because only {} messages were acknowledged",
            outcome.acknowledged.len()
        );
        Ok(outcome)
    }
}

impl FailoverOutcome {
    /// Returns the number of acknowledged messages that are missing from `chain`.
    pub(crate) fn lost(&self, chain: &ChainSummary) -> usize {
        let is_lost = |number: &&usize| !chain.messages.contains_key(*number);
        self.acknowledged.iter().filter(is_lost).count()
    }
}

/// The block hashes and messages in one orderer's chain.
#[derive(Default)]
pub(crate) struct ChainSummary {
    /// The header hash of each block.
    pub(crate) hashes: Vec<[u8; 32]>,
    /// The number of occurrences of each message, by message number.
    pub(crate) messages: BTreeMap<usize, usize>,
}

impl ChainSummary {
    /// Reads and verifies the first `height` blocks of the orderer at `index`.
    pub(crate) async fn read(cluster: &LocalOrderers, index: usize, height: u64) -> Result<Self> {
        let mut client = cluster.connect(index).await?;
        let request = cluster.seek_request(SeekTarget::Oldest, BlockNumber(height - 1))?;
        let mut responses = client.deliver(tokio_stream::iter([request])).await?;
        let mut chain = Self::default();
        let mut verifier: Option<ChainVerifier> = None;
        while chain.hashes.len() < height as usize {
            let response = timeout(RESPONSE_TIMEOUT, responses.message()).await??;
            let Some(DeliverResponse::Block(bytes)) = response else {
                bail!("the orderer closed the Deliver stream early");
            };
            let stored = StoredBlock::decode(bytes)?;
            let block = stored.block();
            match &mut verifier {
                Some(verifier) => verifier.verify(std::slice::from_ref(&block))?,
                None => {
                    // The genesis block is unsigned. It is trusted because this process created it.
                    block::check_data_hash(&block)?;
                    let config = ChannelConfig::from_block(&block)?;
                    let header = Some(stored.header().clone());
                    verifier = Some(ChainVerifier::new(CHANNEL, Some(config.into()), header));
                }
            }
            chain.hashes.push(*stored.header_hash());
            for envelope in block.data.iter().flat_map(|data| &data.data) {
                let envelope = RawEnvelope::decode(envelope.clone())?;
                let parts = EnvelopeParts::parse(&envelope)?;
                let text = String::from_utf8_lossy(&parts.data);
                let number = text
                    .strip_prefix("message ")
                    .and_then(|rest| rest.split(';').next())
                    .and_then(|number| number.parse().ok());
                if let Some(number) = number {
                    *chain.messages.entry(number).or_default() += 1;
                }
            }
        }
        Ok(chain)
    }

    /// Returns the number of messages that occur more than once in the chain.
    pub(crate) fn duplicates(&self) -> usize {
        self.messages.values().filter(|count| **count > 1).count()
    }
}

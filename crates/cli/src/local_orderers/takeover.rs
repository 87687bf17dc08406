//! A load during which the leader is killed, and the chain that comes of it: what demonstrations show and measurements measure.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::Status;
use quorate_orderer::grpc::{DeliverResponse, Position, SeekRequest};
use quorate_orderer::replication::ChainVerifier;
use quorate_orderer::store::StoredBlock;
use quorate_runtime::{Clock, Entropy};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::{CHANNEL, LocalOrderers, message};

/// How long the service may be without a leader, and a message without an answer.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause before an orderer that found no leader is asked again.
const RETRY: Duration = Duration::from_millis(50);

/// What is sent, and when the leader dies.
pub(crate) struct Takeover {
    /// How many messages, each of them once.
    pub(crate) messages: usize,
    /// Bytes of each.
    pub(crate) bytes: usize,
    /// Messages without an answer at a time.
    pub(crate) in_flight: usize,
    /// Pause between two messages; none unless given.
    pub(crate) pause: Option<Duration>,
    /// After so many acknowledgements the leader is killed.
    pub(crate) kill_after: usize,
}

/// What clients saw of it.
pub(crate) struct Witnessed {
    /// Of each message, whether SUCCESS was said of it.
    acknowledged: Vec<bool>,
    /// Messages that were on their way when a connection ended, or found no leader. They may be in the chain.
    pub(crate) unanswered: usize,
    /// The longest time between two acknowledgements.
    pub(crate) gap: Duration,
}

impl Takeover {
    /// Sends everything through an orderer that does not lead, so that the connection outlives the leader, and calls `killed`
    /// with the leader's number and what was acknowledged until then.
    pub(crate) async fn run(
        &self,
        cluster: &mut LocalOrderers,
        killed: impl FnOnce(&LocalOrderers, usize, usize),
    ) -> Result<Witnessed> {
        let leader = cluster.leader().await?;
        let through = (leader + 1) % cluster.orderers.len();
        let (entropy, identity) = (Entropy::system(), cluster.identity());
        let mut seen = Witnessed {
            acknowledged: vec![false; self.messages],
            unanswered: 0,
            gap: Duration::ZERO,
        };
        let (mut next, mut done, mut killed) = (0, 0, Some(killed));
        let began = Instant::now();
        let mut last_answer = began;
        // How long until the next message is due.
        let due = |next: usize| match self.pause {
            Some(pause) => {
                (pause * u32::try_from(next).unwrap_or(u32::MAX)).saturating_sub(began.elapsed())
            }
            None => Duration::ZERO,
        };
        while next < self.messages {
            let mut client = cluster.connect(through).await?;
            let (sender, receiver) = mpsc::channel(self.in_flight);
            let mut answers = client.broadcast(ReceiverStream::new(receiver)).await?;
            let mut under_way = VecDeque::new();
            loop {
                let may_send = |under_way: &VecDeque<_>, next| {
                    under_way.len() < self.in_flight && next < self.messages
                };
                while may_send(&under_way, next) && due(next).is_zero() {
                    let text = format!("message {next};");
                    let envelope = message(&*identity, &entropy, &text, self.bytes)?;
                    if sender.send(envelope).await.is_err() {
                        break;
                    }
                    under_way.push_back(next);
                    next += 1;
                }
                let sends = may_send(&under_way, next);
                if under_way.is_empty() {
                    // Whatever is left goes over the next connection if this one has ended.
                    if !sends || sender.is_closed() {
                        break;
                    }
                    sleep(due(next)).await;
                    continue;
                }
                let patience = if sends { due(next) } else { PATIENCE };
                let answer = match timeout(patience, answers.message()).await {
                    Ok(answer) => answer,
                    Err(_) if sends => continue,
                    Err(_) => bail!("an orderer has not answered in time"),
                };
                match answer {
                    Ok(Some(answer)) if answer.status() == Status::Success => {
                        let number = under_way.pop_front().context("an answer to nothing")?;
                        seen.acknowledged[number] = true;
                        done += 1;
                        seen.gap = seen.gap.max(last_answer.elapsed());
                        last_answer = Instant::now();
                    }
                    Ok(Some(answer)) if answer.status() != Status::ServiceUnavailable => {
                        bail!(
                            "a message was refused: {:?} {}",
                            answer.status(),
                            answer.info
                        );
                    }
                    // Those behind it may or may not have been taken.
                    _ => {
                        seen.unanswered += under_way.len();
                        sleep(RETRY).await;
                        break;
                    }
                }
                if done == self.kill_after
                    && let Some(killed) = killed.take()
                {
                    cluster.orderers[leader].kill()?;
                    killed(cluster, leader, done);
                }
            }
        }
        ensure!(
            killed.is_none(),
            "the leader was not killed: {done} acknowledgements"
        );
        Ok(seen)
    }
}

impl Witnessed {
    /// How many messages were acknowledged.
    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.iter().filter(|one| **one).count()
    }

    /// How many of them are not in this chain.
    pub(crate) fn lost(&self, chain: &Chain) -> usize {
        let acknowledged = self.acknowledged.iter().enumerate();
        acknowledged
            .filter(|(number, acknowledged)| **acknowledged && !chain.messages.contains_key(number))
            .count()
    }
}

/// What one orderer has.
pub(crate) struct Chain {
    /// Of each block.
    pub(crate) hashes: Vec<[u8; 32]>,
    /// How often each message is there.
    messages: BTreeMap<usize, usize>,
}

impl Chain {
    /// Reads and verifies the first blocks of one orderer.
    pub(crate) async fn read(cluster: &LocalOrderers, index: usize, height: u64) -> Result<Self> {
        let mut client = cluster.connect(index).await?;
        let seek = SeekRequest::new(CHANNEL, Position::Oldest, Position::Number(height - 1));
        let request = seek.sign(
            cluster.identity().as_ref(),
            &Entropy::system().bytes::<24>(),
            Clock::system().now_micros(),
        )?;
        let mut answers = client.deliver(tokio_stream::iter([request])).await?;
        let mut chain = Self {
            hashes: Vec::new(),
            messages: BTreeMap::new(),
        };
        let mut verifier: Option<ChainVerifier> = None;
        while chain.hashes.len() < height as usize {
            let answer = timeout(PATIENCE, answers.message()).await??;
            let Some(DeliverResponse::Block(bytes)) = answer else {
                bail!("the orderer ended the stream early");
            };
            let stored = StoredBlock::decode(bytes)?;
            let block = stored.block();
            match &mut verifier {
                Some(verifier) => verifier.verify(std::slice::from_ref(&block))?,
                None => {
                    // The genesis block is what we have made ourselves.
                    block::check_data_hash(&block)?;
                    let config = ChannelConfig::from_block(&block)?;
                    verifier = Some(ChainVerifier::new(
                        CHANNEL,
                        Some(config.into()),
                        Some(stored.header().clone()),
                    ));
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

    /// How many different messages there are.
    pub(crate) fn messages(&self) -> usize {
        self.messages.len()
    }

    /// How many of them are there more than once.
    pub(crate) fn doubled(&self) -> usize {
        self.messages.values().filter(|times| **times > 1).count()
    }
}

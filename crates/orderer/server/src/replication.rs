//! Pulls a channel's blocks from other orderers, by Deliver, and believes none of them unverified.
//!
//! A [`Puller`] asks all known orderers how far they are, takes one that is far enough, looks whether the others have the
//! same chain, and reads from it until something goes wrong; then it tries the others. Whether a chain may be followed at
//! all (join block, membership) is the business of whoever holds the puller. Start with [`Puller::pull`]; [`ChainVerifier`]
//! is the rule by which blocks are believed.

mod probe;
mod progress;
#[cfg(test)]
pub(crate) mod tests;
mod verify;
mod witness;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, Stream};
use prost::Message as _;
use quorate_fabric::config::{ChannelConfig, OrdererEndpoint};
use quorate_fabric::msp::Signer;
use quorate_fabric::proto::common::Block;
use quorate_identity::mutual_tls::ClientTls;
use quorate_identity::x509::Certificate;
use quorate_runtime::{Clock, Entropy, Tasks};

pub(crate) use progress::Pace;
pub use progress::Progress;
pub(crate) use verify::signed;
pub use verify::{ChainVerifier, VerifyError};

use crate::listener::go_duration;
use crate::options;
use crate::store::StoredBlock;
use probe::{Probed, Received, Session};

const LOG: &str = "orderer.common.cluster.puller";

/// The pause after the first failed attempt; it doubles up to [`PullerOptions::retry_timeout`].
pub const RETRY_MIN: Duration = Duration::from_millis(100);

/// Bytes of blocks that are verified together, and longer ones alone: the last one's signature speaks for all of them.
const VERIFIED_TOGETHER: usize = 4 << 20;

/// So many configurations, at most, are looked at to find out who has signed the newest one.
const MAX_CONFIGURATIONS: usize = 100;

/// So many times in a row is nothing taken of two forks until people are told again: only they can mend it, and not within a
/// few seconds.
const FORKS_A_LINE: u32 = 20;

/// So long may the blocks take that are verified together. An orderer that takes longer is left if another one may be faster.
const SLOW: Duration = Duration::from_secs(2);

/// So long is one orderer read from; then comes another one if there is one, and its blocks have to follow. So whoever gives
/// other blocks than it has shown is found out.
const TURN: Duration = Duration::from_secs(600);

/// The settings of `General.Cluster` that concern replication.
#[derive(Debug, Clone)]
pub struct PullerOptions {
    /// `DialTimeout`: how long connecting may take.
    pub dial_timeout: Duration,
    /// `ReplicationPullTimeout`: how long the next block may take.
    pub pull_timeout: Duration,
    /// `ReplicationRetryTimeout`: the longest pause between attempts.
    pub retry_timeout: Duration,
    /// `ReplicationMaxRetries`: failed attempts in a row before [`Puller::pull`] gives up; 0: it never does.
    pub max_retries: u32,
    /// `ReplicationBufferSize`: bytes of blocks that are read while earlier ones are verified and stored.
    pub buffer_bytes: usize,
    /// The longest block, in bytes.
    pub max_message_size: usize,
}

impl PullerOptions {
    /// Those of a configuration.
    #[must_use]
    pub fn of(general: &options::General) -> Self {
        let cluster = &general.cluster;
        Self {
            dial_timeout: cluster.dial_timeout,
            pull_timeout: cluster.replication_pull_timeout,
            retry_timeout: cluster.replication_retry_timeout,
            max_retries: cluster.replication_max_retries,
            buffer_bytes: usize::try_from(cluster.replication_buffer_size).unwrap_or(usize::MAX),
            max_message_size: usize::try_from(general.max_recv_msg_size).unwrap_or(usize::MAX),
        }
    }
}

/// Why a block could not be had.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PullFailure {
    /// The orderers refuse to give us the channel.
    #[error("forbidden pulling the channel")]
    Forbidden,
    /// The orderers do not serve the channel, or do not have the block.
    #[error("not found")]
    NotFound,
    /// The orderers have no leader, or are starting.
    #[error("service unavailable")]
    ServiceUnavailable,
    /// Another status, by its name.
    #[error("faulty node, received: status:{0}")]
    Status(String),
    /// No connection, or it broke.
    #[error("{0}")]
    Connection(String),
    /// The orderer said nothing for too long.
    #[error("didn't receive a response within {0}")]
    Silence(String),
    /// The orderer does not have the block yet.
    #[error("minimum requested sequence is {wanted} but {endpoint} is at sequence {last}")]
    Behind {
        /// The block that was wanted.
        wanted: u64,
        /// Who.
        endpoint: String,
        /// Its newest block.
        last: u64,
    },
    /// The orderer has later blocks, and not this one any more.
    #[error(
        "block [{wanted}] was pruned at {endpoint}, which is at block [{last}]; if no other orderer has it, stop this one \
         and give it the archived blocks with `quorate orderer restore`"
    )]
    Pruned {
        /// The block that was wanted.
        wanted: u64,
        /// Who.
        endpoint: String,
        /// Its newest block.
        last: u64,
    },
    /// What came is not what was asked for.
    #[error("{0}")]
    BadBlock(String),
    /// The blocks are not what the channel's orderers made.
    #[error("Failed verifying received blocks: {0}")]
    Unverified(String),
    /// Other orderers have another chain, and not more than half have that of the one that was to be read from.
    #[error("{0}")]
    Fork(String),
    /// The request could not be signed.
    #[error("Failed creating seek envelope: {0}")]
    Unsigned(String),
    /// No orderer is known.
    #[error("no orderer of the channel is known")]
    NoSources,
}

/// Pulls the blocks of one channel.
pub struct Puller {
    channel: String,
    options: PullerOptions,
    tls: Option<ClientTls>,
    plaintext: bool,
    extra_roots: Vec<Certificate>,
    signer: Arc<dyn Signer>,
    clock: Clock,
    entropy: Entropy,
    tasks: Tasks,
    sources: Vec<OrdererEndpoint>,
    verifier: Option<ChainVerifier>,
    session: Option<Session>,
    /// Read and verified, in order.
    ready: VecDeque<StoredBlock>,
    /// Handed out last: whoever could not store it asks for it again, and the verifier has gone on.
    handed_out: Option<StoredBlock>,
    /// Who was chosen since everybody had been: chosen again when nobody else is left. So those that fail keep us from nobody,
    /// be they the fastest.
    tried: BTreeSet<String>,
    /// Who was read from last: asked as well if none of the sources has anything. Those that a configuration on the way names
    /// may be gone by now.
    former: Option<OrdererEndpoint>,
    /// Bytes a second that came from orderers that were slow; 0 for those that did not answer, or have pruned what is wanted.
    rates: BTreeMap<String, u64>,
    /// How often nothing was taken of two forks since the last block came.
    forks: u32,
}

/// What a puller needs of the process.
#[derive(Clone)]
pub struct PullerContext {
    /// Timeouts and sizes.
    pub options: PullerOptions,
    /// What we show, and by what time certificates are judged; the roots are each source's. `None`: plain TCP.
    pub tls: Option<ClientTls>,
    /// Whether orderers that do not speak TLS with clients are asked without: where ours does not either. Blocks prove
    /// themselves, and others can read what such an orderer gives out in any case.
    pub plaintext: bool,
    /// `General.Cluster.RootCAs`: trusted besides the sources' own roots.
    pub extra_roots: Vec<Certificate>,
    /// Who asks.
    pub signer: Arc<dyn Signer>,
    /// Dates the requests.
    pub clock: Clock,
    /// For nonces, and for choosing among orderers.
    pub entropy: Entropy,
    /// Who owns the connections.
    pub tasks: Tasks,
}

impl Puller {
    /// A puller that is connected to nobody yet. Without a verifier it believes whatever has the right hashes: for probing
    /// only.
    #[must_use]
    pub fn new(
        context: PullerContext,
        channel: &str,
        sources: Vec<OrdererEndpoint>,
        verifier: Option<ChainVerifier>,
    ) -> Self {
        Self {
            channel: channel.to_owned(),
            options: context.options,
            tls: context.tls,
            plaintext: context.plaintext,
            extra_roots: context.extra_roots,
            signer: context.signer,
            clock: context.clock,
            entropy: context.entropy,
            tasks: context.tasks,
            sources,
            verifier,
            session: None,
            ready: VecDeque::new(),
            handed_out: None,
            tried: BTreeSet::new(),
            former: None,
            rates: BTreeMap::new(),
            forks: 0,
        }
    }

    /// The orderers that are asked from now on, see [`ChannelConfig::orderer_endpoints`].
    pub fn update_sources(&mut self, sources: Vec<OrdererEndpoint>) {
        let same = |old: &OrdererEndpoint, new: &OrdererEndpoint| {
            old.address == new.address && old.authorities == new.authorities
        };
        let unchanged = self.sources.len() == sources.len()
            && self
                .sources
                .iter()
                .zip(&sources)
                .all(|(old, new)| same(old, new));
        if !unchanged {
            self.sources = sources;
            self.session = None;
        }
    }

    /// How many blocks each orderer that answers has.
    ///
    /// # Errors
    /// Nobody answered: [`PullFailure::Forbidden`] if anybody said so, else [`PullFailure::ServiceUnavailable`] or
    /// [`PullFailure::NotFound`] likewise, else the last failure.
    pub async fn heights(&self) -> Result<BTreeMap<String, u64>, PullFailure> {
        let found = self.probe(0).await?;
        Ok(found
            .into_iter()
            .map(|probed| (probed.endpoint, probed.last.saturating_add(1)))
            .collect())
    }

    /// The block of that number, verified. Blocks are pulled one after the other, and the last one as often as it is
    /// wanted; with a verifier no other order is possible. Dropping the future loses nothing but work.
    ///
    /// # Errors
    /// The last failure, when there were `max_retries` in a row; each of them was logged.
    pub async fn pull(&mut self, number: u64) -> Result<StoredBlock, PullFailure> {
        if let Some(same) = self
            .handed_out
            .as_ref()
            .filter(|last| last.number() == number)
        {
            return Ok(same.clone());
        }
        let mut failures = 0u32;
        loop {
            match self.attempt(number).await {
                Ok(block) => {
                    self.forks = 0;
                    self.handed_out = Some(block.clone());
                    return Ok(block);
                }
                Err(failure) => {
                    failures += 1;
                    if let PullFailure::Pruned { endpoint, .. } = &failure {
                        self.rates.insert(endpoint.clone(), 0);
                    }
                    self.ready.clear();
                    let channel = &self.channel;
                    if matches!(failure, PullFailure::Fork(_)) {
                        if self.forks.is_multiple_of(FORKS_A_LINE) {
                            tracing::error!(target: LOG, %channel, "{failure}");
                        }
                        self.forks += 1;
                    }
                    if self.options.max_retries > 0 && failures >= self.options.max_retries {
                        if !matches!(failure, PullFailure::Behind { .. }) {
                            tracing::error!(target: LOG, %channel, "Failed pulling block [{number}]: retry count exhausted({failures})");
                        }
                        return Err(failure);
                    }
                    let pause = self
                        .options
                        .retry_timeout
                        .min(RETRY_MIN * 2u32.saturating_pow(failures.min(16) - 1));
                    let pause = self.entropy.jitter(pause);
                    tracing::debug!(target: LOG, %channel, "Failed pulling block [{number}]: {failure}, going to try again in {}", go_duration(pause));
                    self.clock.sleep(pause).await;
                }
            }
        }
    }

    /// Whether [`Puller::pull`] has the next block at hand and need not wait for it.
    pub fn has_next(&self) -> bool {
        !self.ready.is_empty()
    }

    /// How many blocks the orderer has that is read from, as it said when it was connected; `None` between two of them.
    pub fn source_height(&self) -> Option<u64> {
        self.session
            .as_ref()
            .map(|session| session.last.saturating_add(1))
    }

    /// Blocks `from`, `from + 1`, … up to but not including `until`; ends after the first failure.
    pub fn blocks(
        self,
        from: u64,
        until: u64,
    ) -> impl Stream<Item = Result<StoredBlock, PullFailure>> + Send {
        stream::unfold(Some((self, from)), move |state| async move {
            let (mut puller, number) = state.filter(|(_, number)| *number < until)?;
            let pulled = puller.pull(number).await;
            let next = pulled.is_ok().then_some((puller, number + 1));
            Some((pulled, next))
        })
    }

    /// The newest configuration block of the channel, as the orderer has it that is furthest ahead and can show one. With
    /// `trusted`, a configuration of the channel, it is proved: signed by orderers that this one knows, or a configuration that
    /// followed from it. Without, nothing is proved but that its hashes are right.
    ///
    /// # Errors
    /// [`PullFailure`], as [`Puller::pull`].
    pub async fn last_config_block(
        &self,
        trusted: Option<&ChannelConfig>,
    ) -> Result<StoredBlock, PullFailure> {
        let mut probed = self.probe(0).await?;
        probed.sort_by_key(|probed| std::cmp::Reverse(probed.last));
        let mut last = PullFailure::NoSources;
        for probed in probed {
            let endpoint = probed.endpoint.clone();
            match self.config_block_of(probed, trusted).await {
                Ok(block) => return Ok(block),
                Err(failure) => {
                    tracing::debug!(target: LOG, channel = %self.channel, "No config block from {endpoint}: {failure}");
                    last = failure;
                }
            }
        }
        Err(last)
    }

    async fn config_block_of(
        &self,
        probed: Probed,
        trusted: Option<&ChannelConfig>,
    ) -> Result<StoredBlock, PullFailure> {
        let unverified = |error: VerifyError| PullFailure::Unverified(error.to_string());
        let found = self.config_block_at(&probed, probed.last).await?;
        let mut block = found.clone();
        for _ in 0..MAX_CONFIGURATIONS {
            let judged = verify::config_block(&block.block(), trusted).map_err(unverified);
            let Err(failure) = judged else {
                return Ok(found);
            };
            // Whoever has signed it may have come after `trusted`. Then the configuration before it knows him, and is to be
            // proved in its turn.
            let Some((known, before)) = trusted.zip(block.number().checked_sub(1)) else {
                return Err(failure);
            };
            let earlier = self.config_block_at(&probed, before).await?;
            // Nobody signs a genesis block, so it proves nothing.
            if earlier.number() == 0 || earlier.number() > before {
                return Err(failure);
            }
            let config = ChannelConfig::from_block(&earlier.block()).map_err(|source| {
                let number = earlier.number();
                unverified(VerifyError::Config { number, source })
            })?;
            // The same orderers have signed configurations of other channels, and older ones: who is named there may have no
            // say here.
            if config.channel_id() != known.channel_id() || config.sequence() <= known.sequence() {
                return Err(failure);
            }
            verify::config_block(&block.block(), Some(&config)).map_err(unverified)?;
            block = earlier;
        }
        Err(PullFailure::Unverified(format!(
            "none of the last {MAX_CONFIGURATIONS} configurations is signed by an orderer that is known here"
        )))
    }

    /// The configuration block in force at a block, as an orderer has it.
    async fn config_block_at(
        &self,
        probed: &Probed,
        number: u64,
    ) -> Result<StoredBlock, PullFailure> {
        let block = self.single(probed, number).await?;
        match block.last_config() {
            Some(own) if own == number => Ok(block),
            Some(earlier) => self.single(probed, earlier).await,
            None => Err(PullFailure::BadBlock(format!(
                "block [{number}] of {} does not say where the last config block is",
                probed.endpoint
            ))),
        }
    }

    async fn attempt(&mut self, number: u64) -> Result<StoredBlock, PullFailure> {
        if self.ready.front().map(StoredBlock::number) == Some(number)
            && let Some(block) = self.ready.pop_front()
        {
            return Ok(block);
        }
        self.ready.clear();
        let continues = |session: &Session| session.next == number;
        let mut session = match self.session.take().filter(continues) {
            Some(session) => session,
            None => self.connect(number).await?,
        };
        if self.fill(&mut session, number).await? {
            self.session = Some(session);
        }
        self.ready
            .pop_front()
            .ok_or_else(|| PullFailure::BadBlock("nothing was received".to_owned()))
    }

    /// A stream from one of the orderers that have the block, if the others do not contradict it.
    async fn connect(&mut self, number: u64) -> Result<Session, PullFailure> {
        let found = self.probe(number).await?;
        if found.iter().all(|one| self.tried.contains(&one.endpoint)) {
            self.tried.clear();
        }
        for source in &self.sources {
            let answers = found.iter().any(|one| one.endpoint == source.address);
            let may_have_it = answers && !self.tried.contains(&source.address);
            let rate = self.rates.get(&source.address).copied();
            match rate {
                Some(0) if may_have_it => drop(self.rates.remove(&source.address)),
                None if !answers => drop(self.rates.insert(source.address.clone(), 0)),
                _ => {}
            }
        }
        // Who was never found to be slow comes first, and who was tried last.
        let rate = |one: &Probed| {
            let rate = self.rates.get(&one.endpoint).copied().unwrap_or(u64::MAX);
            (!self.tried.contains(&one.endpoint)).then_some(rate)
        };
        let highest = found.iter().map(rate).max();
        let (mut best, mut others): (Vec<_>, Vec<_>) = found
            .into_iter()
            .partition(|one| Some(rate(one)) == highest);
        let choice = self.entropy.below(best.len() as u64);
        let chosen = best.swap_remove(usize::try_from(choice).unwrap_or(0));
        others.append(&mut best);
        self.tried.insert(chosen.endpoint.clone());
        self.hear(&chosen, others).await?;
        let mut sources = self.sources.iter();
        if let Some(source) = sources.find(|one| one.address == chosen.endpoint) {
            self.former = Some(source.clone());
        }
        let channel = &self.channel;
        tracing::info!(target: LOG, %channel, "Connected to {} with last block seq of {}", chosen.endpoint, chosen.last);
        self.open(chosen, number).await
    }

    /// Takes as many blocks as are verified together, or as the orderer has, or as it has given in a while. The answer is
    /// whether to go on with it.
    async fn fill(&mut self, session: &mut Session, number: u64) -> Result<bool, PullFailure> {
        let channel = self.channel.clone();
        let most = self.options.buffer_bytes.min(VERIFIED_TOGETHER);
        let began = self.clock.monotonic();
        let (mut received, mut bytes) = (Vec::new(), 0usize);
        let mut next = number;
        let goes_on = loop {
            let block = match self.receive(session, next).await {
                Ok(block) => block,
                // What came before is of use.
                Err(failure) if !received.is_empty() => {
                    tracing::debug!(target: LOG, %channel, "{} is left after block [{}]: {failure}", session.endpoint, next - 1);
                    break false;
                }
                Err(failure) => return Err(failure),
            };
            let size = block.block.encoded_len();
            tracing::info!(target: LOG, %channel, "Got block [{next}] of size {} KB from {}", size / 1024, session.endpoint);
            received.push(block);
            bytes = bytes.saturating_add(size);
            next = next.saturating_add(1);
            session.next = next;
            if next > session.last {
                break true;
            }
            let took = self.clock.monotonic().saturating_sub(began);
            if took >= SLOW {
                break !self.may_be_faster_than(&session.endpoint, bytes, took);
            }
            if bytes >= most {
                break true;
            }
        };
        self.verify(&received).inspect_err(|failure| {
            tracing::error!(target: LOG, %channel, "{failure}; they came from {}", session.endpoint);
        })?;
        for block in received {
            self.ready.push_back(block.stored()?);
        }
        let lasted = self.clock.monotonic().saturating_sub(session.began);
        Ok(goes_on && lasted < TURN)
    }

    /// Whether another orderer is not known to be slow, or not nearly as slow as this one.
    fn may_be_faster_than(&mut self, endpoint: &str, bytes: usize, took: Duration) -> bool {
        let rate = (bytes as u64).saturating_mul(1000)
            / u64::try_from(took.as_millis()).unwrap_or(u64::MAX).max(1);
        self.rates.insert(endpoint.to_owned(), rate.max(1));
        let others = self
            .sources
            .iter()
            .map(|source| self.rates.get(&source.address));
        let faster = others
            .into_iter()
            .any(|other| other.is_none_or(|other| other / 2 > rate));
        if faster {
            tracing::info!(target: LOG, channel = %self.channel,
                "{endpoint} gives {} KB/s only; another orderer is tried", rate / 1024);
        }
        faster
    }

    fn verify(&mut self, received: &[Received]) -> Result<(), PullFailure> {
        let blocks: Vec<&Block> = received.iter().map(|received| &received.block).collect();
        let verified = match &mut self.verifier {
            Some(verifier) => verifier.verify(&blocks),
            None => verify::hashes(None, &blocks),
        };
        verified.map_err(|error| PullFailure::Unverified(error.to_string()))
    }
}

//! Pulls a channel's blocks from other orderers over Deliver, and verifies every block.
//!
//! A [`Puller`] probes the height of all known orderers, chooses one that has the next block, and
//! checks that the others have the same chain. It reads from that orderer until an error occurs and
//! then tries the others. The caller decides whether the chain should be followed at all, based on
//! the join block and membership. Start reading at [`Puller::pull`]. [`ChainVerifier`] implements
//! the verification.

mod fork_check;
mod probe;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_blockstore::verify::{self, ChainVerifier, VerifyError};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::config::{ChannelConfig, OrdererEndpoint};
use quorate_fabric::msp::Signer;
use quorate_fabric::proto::common::Block;
use quorate_identity::mutual_tls::ClientTls;
use quorate_identity::x509::Certificate;
use quorate_runtime::{Backoff, Clock, Entropy, Tasks};

use crate::config;
use probe::{ProbedOrderer, PullSession, ReceivedBlock};

const LOG: &str = "orderer.common.cluster.puller";

/// The backoff after the first failed attempt to pull a block. It doubles up to
/// [`PullerOptions::retry_timeout`].
pub(crate) const RETRY_MIN: Duration = Duration::from_millis(100);

/// A batch of pulled blocks is verified once it reaches this size in bytes. The last block's
/// signature authenticates the whole batch.
const MAX_VERIFY_BATCH_BYTES: usize = 4 << 20;

/// Maximum number of earlier configurations that are fetched to link another orderer's newest
/// configuration block, by signatures, to a configuration that this orderer trusts.
const MAX_CONFIGURATIONS: usize = 100;

/// A fork between the other orderers' chains is logged once per this many failed attempts to pull a
/// block. Only an operator can repair it, which takes longer than a few retries.
const FORK_FAILURES_PER_LOG: u32 = 20;

/// If receiving one batch of blocks takes longer than this, replication switches to another orderer
/// that may be faster.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_secs(2);

/// How long replication waits for an orderer that did not have the next block when it was chosen,
/// if the block is known to exist. An orderer that was only a moment behind delivers it in time.
const LAGGING_SOURCE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long replication reads blocks from one orderer before it switches to another, if there is
/// one. The next orderer's blocks must continue the chain, which exposes an orderer that delivers
/// different blocks than it showed when the chains were compared.
const SOURCE_ROTATION_INTERVAL: Duration = Duration::from_secs(600);

/// The replication settings from `General.Cluster`.
#[derive(Debug, Clone)]
pub struct PullerOptions {
    /// `DialTimeout`: the timeout for establishing a connection.
    pub dial_timeout: Duration,
    /// `ReplicationPullTimeout`: the timeout for receiving the next block.
    pub pull_timeout: Duration,
    /// `ReplicationRetryTimeout`: the maximum backoff between attempts.
    pub retry_timeout: Duration,
    /// `ReplicationMaxRetries`: the number of consecutive failed attempts after which
    /// pulling gives up. 0 means unlimited.
    pub max_retries: u32,
    /// `ReplicationBufferSize`: the bytes of blocks that are prefetched while earlier blocks are
    /// verified and stored.
    pub buffer_bytes: usize,
    /// The maximum size of a received block, in bytes.
    pub max_message_size: usize,
}

impl PullerOptions {
    /// Extracts the replication settings from the `General` section of the orderer configuration.
    #[must_use]
    pub(crate) fn from_config(general: &config::General) -> Self {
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

/// The reason why a block could not be pulled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PullError {
    /// The orderers deny this orderer access to the channel.
    #[error("forbidden pulling the channel")]
    Forbidden,
    /// The orderers do not serve the channel or do not have the block.
    #[error("not found")]
    NotFound,
    /// The orderers have no leader or are still starting.
    #[error("service unavailable")]
    ServiceUnavailable,
    /// The orderer that was asked for blocks returned an unexpected Deliver status, given by name.
    #[error("faulty node, received: status:{0}")]
    Status(String),
    /// The connection to the orderer that was asked for blocks could not be established or broke.
    #[error("{0}")]
    Connection(String),
    /// The orderer that was asked for a block did not respond within `ReplicationPullTimeout`.
    #[error("didn't receive a response within {0}")]
    Timeout(String),
    /// The orderer that was asked for a block does not have it yet.
    #[error("minimum requested sequence is {requested} but {endpoint} is at sequence {last}")]
    Behind {
        /// The number of the requested block.
        requested: BlockNumber,
        /// The address of the orderer that was asked for the block.
        endpoint: String,
        /// The number of the orderer's newest block.
        last: BlockNumber,
    },
    /// The orderer has later blocks but has pruned the requested one.
    #[error(
        "block [{requested}] was pruned at {endpoint}, which is at block [{last}]: if no \
         other orderer has it, stop this orderer and import the archived blocks with `quorate \
         orderer restore`"
    )]
    Pruned {
        /// The number of the requested block.
        requested: BlockNumber,
        /// The address of the orderer that was asked for the block.
        endpoint: String,
        /// The number of the orderer's newest block.
        last: BlockNumber,
    },
    /// The received block is malformed or is not the requested one.
    #[error("{0}")]
    BadBlock(String),
    /// The received blocks failed hash or signature verification.
    #[error("Failed verifying received blocks: {0}")]
    Unverified(String),
    /// The orderers' chains have forked, and the one chosen to pull from is not in the majority.
    #[error("{0}")]
    Fork(String),
    /// This orderer could not sign its Deliver request.
    #[error("Failed creating seek envelope: {0}")]
    Signing(String),
    /// There are no orderer addresses to pull from.
    #[error("no orderer endpoints are known for the channel")]
    NoSources,
}

/// Pulls and verifies the blocks of one channel.
pub(crate) struct Puller {
    channel: String,
    context: PullerContext,
    sources: Vec<OrdererEndpoint>,
    verifier: Option<ChainVerifier>,
    session: Option<PullSession>,
    /// Verified blocks that have not been returned yet, in order.
    ready: VecDeque<StoredBlock>,
    /// The block that `pull` returned last. It is kept because a caller that failed to store it
    /// requests it again, and the verifier has already moved past it.
    last_returned: Option<StoredBlock>,
    /// The orderers that blocks were recently requested from. They are chosen again only when all
    /// others have been tried, so that a fast but failing orderer cannot starve the rest.
    tried: BTreeSet<String>,
    /// The orderer that was last read from, asked as a fallback if no configured orderer has the
    /// block. The orderers listed in an old configuration may no longer exist.
    previous_source: Option<OrdererEndpoint>,
    /// The measured bytes per second of slow orderers. The rate is 0 for an orderer that did not
    /// respond or has pruned the requested block.
    rates: BTreeMap<String, u64>,
    /// The number of attempts to pull that have failed, since the last block was returned, because
    /// the other orderers' chains have forked.
    fork_failures: u32,
    /// The newest block that the caller knows to exist.
    target: BlockNumber,
    /// The newest block that any orderer reported when the current source was chosen.
    newest_reported: BlockNumber,
}

/// The process-wide resources needed to pull blocks.
#[derive(Clone)]
pub struct PullerContext {
    /// The timeouts and size limits for pulling blocks from other orderers.
    pub options: PullerOptions,
    /// The TLS client credentials and the clock for certificate validation, or `None` for plain
    /// TCP. The trusted root CAs are set per orderer that is pulled from.
    pub tls: Option<ClientTls>,
    /// Whether to fall back to plain TCP for orderers whose general listener has no TLS. Set if
    /// this orderer's general listener has none either. This is safe because blocks are verified,
    /// and such an orderer's traffic is unencrypted anyway.
    pub plaintext: bool,
    /// `General.Cluster.RootCAs`: CAs that are trusted in addition to the TLS root CAs of the
    /// orderer that is pulled from.
    pub extra_roots: Vec<Certificate>,
    /// The identity that signs Deliver requests.
    pub signer: Arc<dyn Signer>,
    /// The clock for request timestamps and backoff.
    pub clock: Clock,
    /// The source of nonces and of the random choice among orderers.
    pub entropy: Entropy,
    /// The task group that runs the connections to the orderers that blocks are pulled from.
    pub tasks: Tasks,
}

impl Puller {
    /// Creates a client that pulls a channel's blocks, without connecting yet. Without a verifier
    /// it checks hashes but not signatures, which is suitable only for querying other orderers.
    #[must_use]
    pub(crate) fn new(
        context: PullerContext,
        channel: &str,
        sources: Vec<OrdererEndpoint>,
        verifier: Option<ChainVerifier>,
    ) -> Self {
        Self {
            channel: channel.to_owned(),
            context,
            sources,
            verifier,
            session: None,
            ready: VecDeque::new(),
            last_returned: None,
            tried: BTreeSet::new(),
            previous_source: None,
            rates: BTreeMap::new(),
            fork_failures: 0,
            target: BlockNumber::ZERO,
            newest_reported: BlockNumber::ZERO,
        }
    }

    /// Declares that the blocks up to `last` exist, so that an orderer that lacks them is not
    /// waited for.
    pub(crate) fn set_target(&mut self, last: BlockNumber) {
        self.target = last;
    }

    /// Replaces the orderers to pull from, see [`ChannelConfig::orderer_endpoints`].
    pub(crate) fn update_sources(&mut self, sources: Vec<OrdererEndpoint>) {
        let mut pairs = self.sources.iter().zip(&sources);
        let changed =
            pairs.any(|(old, new)| old.address != new.address || old.tls_cas != new.tls_cas);
        if changed || self.sources.len() != sources.len() {
            self.sources = sources;
            self.session = None;
        }
    }

    /// Returns the ledger height of each orderer that responds, by address.
    ///
    /// # Errors
    /// Returns an error if no orderer reports its height. In order of preference, the error is
    /// [`PullError::Forbidden`], [`PullError::ServiceUnavailable`] or [`PullError::NotFound`] if
    /// any orderer returned that status, and otherwise the last failure.
    pub(crate) async fn heights(&self) -> Result<BTreeMap<String, BlockNumber>, PullError> {
        let found = self.probe(BlockNumber::ZERO).await?;
        Ok(found
            .into_iter()
            .map(|probed| (probed.endpoint, probed.last.saturating_add(1)))
            .collect())
    }

    /// Returns the greatest ledger height among the orderers. Fails as [`Puller::heights`] does.
    pub(crate) async fn max_height(&self) -> Result<BlockNumber, PullError> {
        let heights = self.heights().await?;
        Ok(heights.into_values().max().unwrap_or_default())
    }

    /// Returns the verified block with the given `number`.
    ///
    /// With a verifier, blocks must be pulled in order, although the last block may be requested
    /// repeatedly. This method is cancellation-safe.
    ///
    /// # Errors
    /// Returns the last error after `max_retries` consecutive failures. Each failure is logged.
    pub(crate) async fn pull(&mut self, number: BlockNumber) -> Result<StoredBlock, PullError> {
        if let Some(last) = &self.last_returned
            && last.number() == number
        {
            return Ok(last.clone());
        }
        let mut failures = 0u32;
        loop {
            let failure = match self.try_pull(number).await {
                Ok(block) => {
                    self.fork_failures = 0;
                    self.last_returned = Some(block.clone());
                    return Ok(block);
                }
                Err(failure) => failure,
            };
            failures += 1;
            if let PullError::Pruned { endpoint, .. } = &failure {
                self.rates.insert(endpoint.clone(), 0);
            }
            self.ready.clear();
            let channel = &self.channel;
            if matches!(failure, PullError::Fork(_)) {
                if self.fork_failures.is_multiple_of(FORK_FAILURES_PER_LOG) {
                    tracing::error!(target: LOG, %channel, "{failure}");
                }
                self.fork_failures += 1;
            }
            let options = &self.context.options;
            if options.max_retries > 0 && failures >= options.max_retries {
                if !matches!(failure, PullError::Behind { .. }) {
                    tracing::error!(target: LOG, %channel,
                        "Failed pulling block [{number}]: retry count exhausted({failures})");
                }
                return Err(failure);
            }
            let backoff = Backoff::new(RETRY_MIN, options.retry_timeout);
            let backoff = self.context.entropy.jitter(backoff.delay(failures - 1));
            tracing::debug!(target: LOG, %channel,
                "Failed pulling block [{number}]: {failure}, going to try again in {}",
                GoDuration::from(backoff));
            self.context.clock.sleep(backoff).await;
        }
    }

    /// Returns whether the next block is buffered, so that [`Puller::pull`] returns it without
    /// waiting.
    pub(crate) fn has_next(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the ledger height that the orderer being pulled from reported when it was chosen, or
    /// `None` if no orderer is being pulled from.
    pub(crate) fn source_height(&self) -> Option<BlockNumber> {
        Some(self.session.as_ref()?.last.saturating_add(1))
    }

    /// Returns the channel's newest configuration block, from the most up-to-date orderer that can
    /// deliver one.
    ///
    /// If `trusted` is given, the block must be signed by orderers of that configuration, or of a
    /// later configuration that is verified in the same way. Otherwise only the block's hashes are
    /// checked.
    ///
    /// # Errors
    /// Returns an error if no orderer delivers a valid configuration block.
    pub(crate) async fn last_config_block(
        &self,
        trusted: Option<&ChannelConfig>,
    ) -> Result<StoredBlock, PullError> {
        let mut probed = self.probe(BlockNumber::ZERO).await?;
        probed.sort_by_key(|probed| std::cmp::Reverse(probed.last));
        let mut last = PullError::NoSources;
        for probed in probed {
            let endpoint = probed.endpoint.clone();
            match self.config_block_of(probed, trusted).await {
                Ok(block) => return Ok(block),
                Err(failure) => {
                    tracing::debug!(target: LOG, channel = %self.channel,
                        "No config block from {endpoint}: {failure}");
                    last = failure;
                }
            }
        }
        Err(last)
    }

    async fn config_block_of(
        &self,
        probed: ProbedOrderer,
        trusted: Option<&ChannelConfig>,
    ) -> Result<StoredBlock, PullError> {
        let unverified = |error: VerifyError| PullError::Unverified(error.to_string());
        let found = self.config_block_at(&probed, probed.last).await?;
        let mut block = found.clone();
        for _ in 0..MAX_CONFIGURATIONS {
            let verified = verify::verify_config_block(&block.block(), trusted).map_err(unverified);
            let Err(failure) = verified else {
                return Ok(found);
            };
            // The signer may have been added after `trusted`. The preceding configuration then
            // lists the signer, and must be verified in turn.
            let Some((trusted_config, previous_number)) = trusted.zip(block.number().prev()) else {
                return Err(failure);
            };
            let earlier = self.config_block_at(&probed, previous_number).await?;
            // A genesis block is unsigned, so it proves nothing.
            if earlier.number() == BlockNumber::ZERO || earlier.number() > previous_number {
                return Err(failure);
            }
            let number = earlier.number().0;
            let config = ChannelConfig::from_block(&earlier.block())
                .map_err(|source| unverified(VerifyError::Config { number, source }))?;
            // The same orderers have also signed older configurations and those of other channels.
            // The orderers listed there may not be entitled to sign this block.
            if config.channel_id() != trusted_config.channel_id()
                || config.sequence() <= trusted_config.sequence()
            {
                return Err(failure);
            }
            verify::verify_config_block(&block.block(), Some(&config)).map_err(unverified)?;
            block = earlier;
        }
        Err(PullError::Unverified(format!(
            "none of the last {MAX_CONFIGURATIONS} configurations is signed by an orderer \
             that this orderer trusts"
        )))
    }

    /// Fetches from an orderer the configuration block that was in effect at block `number`.
    async fn config_block_at(
        &self,
        probed: &ProbedOrderer,
        number: BlockNumber,
    ) -> Result<StoredBlock, PullError> {
        let block = self.fetch_block(probed, number).await?;
        match block.last_config() {
            Some(own) if own == number => Ok(block),
            Some(earlier) => self.fetch_block(probed, earlier).await,
            None => Err(PullError::BadBlock(format!(
                "block [{number}] from {} has no last config index",
                probed.endpoint
            ))),
        }
    }

    async fn try_pull(&mut self, number: BlockNumber) -> Result<StoredBlock, PullError> {
        if let Some(block) = self.ready.pop_front_if(|block| block.number() == number) {
            return Ok(block);
        }
        self.ready.clear();
        let continues = |session: &PullSession| session.next == number;
        let mut session = match self.session.take().filter(continues) {
            Some(session) => session,
            None => self.connect(number).await?,
        };
        let endpoint = session.endpoint.clone();
        let last = session.last;
        let is_lagging = last < number && number <= self.target.max(self.newest_reported);
        let filling = self.fill_buffer(&mut session, number);
        let keep_session = if is_lagging {
            let behind = PullError::Behind { requested: number, endpoint, last };
            let filled = tokio::time::timeout(LAGGING_SOURCE_TIMEOUT, filling).await;
            filled.unwrap_or(Err(behind))?
        } else {
            filling.await?
        };
        if keep_session {
            self.session = Some(session);
        }
        self.ready
            .pop_front()
            .ok_or_else(|| PullError::BadBlock("no block was received".to_owned()))
    }

    /// Chooses an orderer that has block `number`, checks its chain for a fork, and opens a stream
    /// from it.
    async fn connect(&mut self, number: BlockNumber) -> Result<PullSession, PullError> {
        let found = self.probe(number).await?;
        self.newest_reported = found.iter().map(|probed| probed.last).fold(number, Ord::max);
        let is_tried = |candidate: &ProbedOrderer| self.tried.contains(&candidate.endpoint);
        if found.iter().all(is_tried) {
            self.tried.clear();
        }
        for source in &self.sources {
            let responded = found.iter().any(|probed| probed.endpoint == source.address);
            let is_eligible = responded && !self.tried.contains(&source.address);
            let rate = self.rates.get(&source.address).copied();
            match rate {
                Some(0) if is_eligible => drop(self.rates.remove(&source.address)),
                None if !responded => drop(self.rates.insert(source.address.clone(), 0)),
                _ => {}
            }
        }
        // Prefer orderers that are not known to be slow. Orderers already tried in this round come
        // last.
        let rate = |candidate: &ProbedOrderer| {
            let rate = self.rates.get(&candidate.endpoint).copied();
            (!self.tried.contains(&candidate.endpoint)).then_some(rate.unwrap_or(u64::MAX))
        };
        let highest = found.iter().map(rate).max();
        let (mut best, mut others): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|candidate| Some(rate(candidate)) == highest);
        let choice = self.context.entropy.below(best.len() as u64);
        let chosen = best.swap_remove(usize::try_from(choice).unwrap_or(0));
        others.append(&mut best);
        self.tried.insert(chosen.endpoint.clone());
        self.check_for_fork(&chosen, others).await?;
        let mut sources = self.sources.iter();
        if let Some(source) = sources.find(|candidate| candidate.address == chosen.endpoint) {
            self.previous_source = Some(source.clone());
        }
        let channel = &self.channel;
        tracing::info!(target: LOG, %channel,
            "Connected to {} with last block seq of {}", chosen.endpoint, chosen.last);
        self.open(chosen, number).await
    }

    /// Receives and verifies one batch of blocks, which ends at the size limit, at the orderer's
    /// newest block, or after [`SLOW_BATCH_THRESHOLD`]. Returns whether to keep reading from this
    /// orderer.
    async fn fill_buffer(
        &mut self,
        session: &mut PullSession,
        number: BlockNumber,
    ) -> Result<bool, PullError> {
        let channel = self.channel.clone();
        let max_bytes = MAX_VERIFY_BATCH_BYTES.min(self.context.options.buffer_bytes);
        let clock = self.context.clock.clone();
        let started = clock.monotonic();
        let mut received = Vec::new();
        let mut bytes = 0usize;
        let mut next = number;
        let keep_session = loop {
            let block = match self.receive(session, next).await {
                Ok(block) => block,
                // Keep the blocks that were already received.
                Err(failure) if !received.is_empty() => {
                    tracing::debug!(target: LOG, %channel,
                        "Stopped pulling from {} after block [{}]: {failure}",
                        session.endpoint, next.0 - 1);
                    break false;
                }
                Err(failure) => return Err(failure),
            };
            let size = block.block.encoded_len();
            tracing::info!(target: LOG, %channel,
                "Got block [{next}] of size {} KB from {}", size / 1024, session.endpoint);
            received.push(block);
            bytes = bytes.saturating_add(size);
            next = next.saturating_add(1);
            session.next = next;
            if next > session.last {
                break true;
            }
            let elapsed = clock.monotonic().saturating_sub(started);
            if elapsed >= SLOW_BATCH_THRESHOLD {
                break !self.may_be_faster_than(&session.endpoint, bytes, elapsed);
            }
            if bytes >= max_bytes {
                break true;
            }
        };
        self.verify(&received).inspect_err(|failure| {
            tracing::error!(target: LOG, %channel,
                "{failure} (received from {})", session.endpoint);
        })?;
        for block in received {
            self.ready.push_back(block.into_stored()?);
        }
        let session_age = clock.monotonic().saturating_sub(session.started_at);
        Ok(keep_session && session_age < SOURCE_ROTATION_INTERVAL)
    }

    /// Records the block download rate of a slow orderer. Returns whether another orderer has an
    /// unknown rate or is more than twice as fast.
    fn may_be_faster_than(&mut self, endpoint: &str, bytes: usize, elapsed: Duration) -> bool {
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let rate = (bytes as u64).saturating_mul(1000) / millis.max(1);
        self.rates.insert(endpoint.to_owned(), rate.max(1));
        let faster = self.sources.iter().any(|source| {
            let other = self.rates.get(&source.address);
            other.is_none_or(|other| other / 2 > rate)
        });
        if faster {
            tracing::info!(target: LOG, channel = %self.channel,
                "{endpoint} delivers only {} KB/s, trying another orderer", rate / 1024);
        }
        faster
    }

    fn verify(&mut self, received: &[ReceivedBlock]) -> Result<(), PullError> {
        let blocks: Vec<&Block> = received.iter().map(|received| &received.block).collect();
        let verified = match &mut self.verifier {
            Some(verifier) => verifier.verify(&blocks),
            None => verify::verify_hashes(None, &blocks),
        };
        verified.map_err(|error| PullError::Unverified(error.to_string()))
    }
}

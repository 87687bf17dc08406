//! The Deliver client for one orderer: connects, probes its height and reads its blocks.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _};
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::OrdererEndpoint;
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::envelope::{self, RawEnvelope};
use quorate_fabric::proto::common::{Block, ChannelHeader, HeaderType, Status};
use quorate_fabric::proto::orderer::{
    SeekInfo, SeekNewest, SeekPosition, SeekSpecified, seek_info, seek_position,
};
use quorate_identity::mutual_tls::{ClientTls, Roots};
use quorate_identity::x509::Pool;
use quorate_orderer_admin::grpc::{
    AtomicBroadcastClient, ConnectError, DeliverResponse, Destination, Link, RequestStreamGuard,
    dial, single_request_stream,
};
use quorate_runtime::Tasks;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{LOG, PullError, Puller};

/// Maximum number of orderers that are asked for their ledger height concurrently.
pub(super) const MAX_PROBES: usize = 16;
/// The error text of a TLS handshake with a server that does not use TLS.
pub(super) const NO_TLS: &str = "first record does not look like a TLS handshake";
/// The length of the nonce in a signature header, as in Fabric.
const NONCE_BYTES: usize = 24;

/// An orderer that responded to a request for its newest block, with that block.
pub(super) struct ProbedOrderer {
    pub(super) endpoint: String,
    link: Link,
    pub(super) newest: StoredBlock,
    pub(super) last: BlockNumber,
}

/// A decoded block together with its bytes as received.
pub(super) struct ReceivedBlock {
    pub(super) block: Block,
    encoded: Bytes,
}

impl ReceivedBlock {
    /// Returns the block if it has the expected `number`, and an error that names `endpoint`
    /// otherwise.
    fn expect_number(self, number: BlockNumber, endpoint: &str) -> Result<Self, PullError> {
        match &self.block.header {
            Some(header) if header.number == number.0 => Ok(self),
            header => Err(PullError::BadBlock(format!(
                "got unexpected sequence from {endpoint} - ({}) instead of ({number})",
                header.as_ref().map_or(0, |header| header.number)
            ))),
        }
    }

    pub(super) fn into_stored(self) -> Result<StoredBlock, PullError> {
        StoredBlock::from_decoded(&self.block, self.encoded)
            .map_err(|error| PullError::BadBlock(error.to_string()))
    }
}

/// An open Deliver stream from one orderer.
pub(super) struct PullSession {
    pub(super) endpoint: String,
    /// The number of the other orderer's newest block before this stream was opened.
    pub(super) last: BlockNumber,
    /// The number of the next block on the stream.
    pub(super) next: BlockNumber,
    /// The monotonic time at which the stream was opened.
    pub(super) started_at: Duration,
    responses: DeliverStream,
    _request: RequestStreamGuard,
}

type DeliverStream =
    Pin<Box<dyn Stream<Item = Result<DeliverResponse, tonic::Status>> + Send + Sync>>;

/// Prefetches up to `bytes` bytes of blocks, or one larger block, while earlier blocks are verified
/// and stored.
fn read_ahead(mut responses: DeliverStream, bytes: usize, tasks: &Tasks) -> DeliverStream {
    let budget = u32::try_from(bytes).unwrap_or(u32::MAX).max(1);
    let semaphore = Arc::new(Semaphore::new(budget as usize));
    // The semaphore limits the size of this queue.
    let (sender, receiver) = mpsc::unbounded_channel();
    tasks.spawn("prefetch blocks", async move {
        let reading = async {
            while let Some(response) = responses.next().await {
                let length = match &response {
                    Ok(DeliverResponse::Block(block)) => block.len(),
                    _ => 0,
                };
                let length = u32::try_from(length).unwrap_or(u32::MAX);
                let permit = semaphore.clone().acquire_many_owned(length.clamp(1, budget));
                let permit = permit.await.expect("the semaphore is never closed");
                if sender.send((response, permit)).is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = reading => {}
            // The consumer has dropped the stream.
            () = sender.closed() => {}
        }
    });
    let responses = UnboundedReceiverStream::new(receiver);
    Box::pin(responses.map(|(response, _permit)| response))
}

impl Puller {
    /// Asks all known orderers for their newest block, and returns those that have block
    /// `requested`, at least one. If none has it, also asks the orderer that was last read from.
    pub(super) async fn probe(
        &self,
        requested: BlockNumber,
    ) -> Result<Vec<ProbedOrderer>, PullError> {
        let mut results = self.probe_all(self.sources.clone(), requested).await;
        if results.iter().all(|(_, response)| response.is_err()) {
            let is_source = |candidate: &OrdererEndpoint| {
                let mut sources = self.sources.iter();
                sources.any(|source| source.address == candidate.address)
            };
            let previous = self.previous_source.clone();
            let previous = Vec::from_iter(previous.filter(|previous| !is_source(previous)));
            results.extend(self.probe_all(previous, requested).await);
        }
        let mut found = Vec::<ProbedOrderer>::new();
        let mut failures = Vec::new();
        for (source, response) in results {
            let channel = &self.channel;
            let endpoint = &source.address;
            match response {
                Ok(probed) if found.iter().any(|known| known.endpoint == probed.endpoint) => {
                    tracing::warn!(target: LOG, %channel,
                        "Duplicate endpoint found({endpoint}), skipping it");
                }
                Ok(probed) => {
                    tracing::info!(target: LOG, %channel,
                        "{endpoint} is at block sequence of {}", probed.last);
                    found.push(probed);
                }
                Err(failure) => {
                    match &failure {
                        PullError::Behind { .. } => {
                            tracing::debug!(target: LOG, %channel,
                                "Skipping pulling from {endpoint}: {failure}");
                        }
                        PullError::Connection(_) => {
                            tracing::warn!(target: LOG, %channel,
                                "Failed connecting to {endpoint}: {failure}");
                        }
                        _ => {
                            tracing::warn!(target: LOG, %channel,
                                "Received error of type '{failure}' from {endpoint}");
                        }
                    }
                    failures.push(failure);
                }
            }
        }
        if !found.is_empty() {
            return Ok(found);
        }
        // An orderer that is merely behind was reachable, so do not log a connection failure.
        let behind =
            failures.iter().position(|failure| matches!(failure, PullError::Behind { .. }));
        if let Some(behind) = behind {
            return Err(failures.swap_remove(behind));
        }
        let endpoints: Vec<_> = self.sources.iter().map(|source| &source.address).collect();
        tracing::warn!(target: LOG, channel = %self.channel,
            "Could not connect to any endpoint of {endpoints:?}");
        let by_priority =
            [PullError::Forbidden, PullError::ServiceUnavailable, PullError::NotFound];
        let most_specific = by_priority.into_iter().find(|failure| failures.contains(failure));
        Err(most_specific.or(failures.pop()).unwrap_or(PullError::NoSources))
    }

    async fn probe_all(
        &self,
        sources: Vec<OrdererEndpoint>,
        requested: BlockNumber,
    ) -> Vec<(OrdererEndpoint, Result<ProbedOrderer, PullError>)> {
        stream::iter(sources)
            .map(|source| async move {
                let response = self.probe_one(&source, requested).await;
                (source, response)
            })
            .buffered(MAX_PROBES)
            .collect()
            .await
    }

    async fn probe_one(
        &self,
        source: &OrdererEndpoint,
        requested: BlockNumber,
    ) -> Result<ProbedOrderer, PullError> {
        let link = self.dial(source).await?;
        let newest = seek_position::Type::Newest(SeekNewest {});
        let range = (newest, BlockNumber::MAX);
        let seeking = self.seek(&source.address, link.clone(), range, BlockNumber::ZERO);
        let mut session = seeking.await?;
        let newest = self.next_block(&mut session).await?.into_stored()?;
        let last = newest.number();
        if last < requested {
            return Err(PullError::Behind { requested, endpoint: source.address.clone(), last });
        }
        Ok(ProbedOrderer { endpoint: source.address.clone(), link, newest, last })
    }

    /// Opens a stream of all blocks from `number` on.
    pub(super) async fn open(
        &self,
        probed: ProbedOrderer,
        number: BlockNumber,
    ) -> Result<PullSession, PullError> {
        let endpoint = probed.endpoint;
        let link = probed.link;
        let last = probed.last;
        tracing::info!(target: LOG, channel = %self.channel,
            "Sending request for block [{number}] to {endpoint}");
        let range = (specified(number), BlockNumber::MAX);
        let session = self.seek(&endpoint, link, range, number).await?;
        let options = &self.context.options;
        let tasks = &self.context.tasks;
        let responses = read_ahead(session.responses, options.buffer_bytes, tasks);
        Ok(PullSession { last, responses, ..session })
    }

    /// Fetches one block from an orderer whose height is known. A pruned block is not logged as an
    /// error, because this call is not used to replicate the chain.
    pub(super) async fn fetch_block(
        &self,
        probed: &ProbedOrderer,
        number: BlockNumber,
    ) -> Result<StoredBlock, PullError> {
        if number == probed.last {
            return Ok(probed.newest.clone());
        }
        let range = (specified(number), number);
        let endpoint = &probed.endpoint;
        let link = probed.link.clone();
        let mut session = self.seek(endpoint, link, range, number).await?;
        let received = self.next_block(&mut session).await?;
        received.expect_number(number, endpoint)?.into_stored()
    }

    /// Receives the next block of the stream, which must have the given `number`.
    pub(super) async fn receive(
        &self,
        session: &mut PullSession,
        number: BlockNumber,
    ) -> Result<ReceivedBlock, PullError> {
        let received = self.next_block(session).await;
        let received = received.map_err(|failure| match failure {
            PullError::NotFound if number <= session.last => PullError::Pruned {
                requested: number,
                endpoint: session.endpoint.clone(),
                last: session.last,
            },
            failure => failure,
        });
        let received = received.inspect_err(|failure| {
            let channel = &self.channel;
            let endpoint = &session.endpoint;
            if number > session.last {
                // The orderer has sent all its blocks. A follower that is up to date waits like
                // this before every new block.
                tracing::debug!(target: LOG, %channel,
                    "No further block from {endpoint}: {failure}");
            } else {
                tracing::error!(target: LOG, %channel,
                    "Failed receiving next block from {endpoint}: {failure}");
            }
        })?;
        received.expect_number(number, &session.endpoint)
    }

    async fn dial(&self, source: &OrdererEndpoint) -> Result<Link, PullError> {
        let context = &self.context;
        let address = &source.address;
        let Some(destination) = Destination::parse(address) else {
            let reason = format!("the address {address} does not have the form host:port");
            return Err(PullError::Connection(reason));
        };
        let tls = context.tls.as_ref().map(|tls| {
            let cas = source.tls_cas.iter().chain(&context.extra_roots);
            let pool: Pool = cas.cloned().collect();
            ClientTls { roots: Roots::from(pool), ..tls.clone() }
        });
        let limit = context.options.dial_timeout;
        let dialling = async {
            match dial(&destination, tls.as_ref(), &context.tasks).await {
                Err(ConnectError(reason)) if context.plaintext && reason.ends_with(NO_TLS) => {
                    dial(&destination, None, &context.tasks).await
                }
                dialled => dialled,
            }
        };
        let (link, driver) = match timeout(limit, dialling).await {
            Ok(Ok(dialled)) => dialled,
            Ok(Err(ConnectError(reason))) => return Err(PullError::Connection(reason.to_string())),
            Err(_) => {
                let reason = format!("no connection within {}", GoDuration::from(limit));
                return Err(PullError::Connection(reason));
            }
        };
        let shutdown = context.tasks.shutdown().clone();
        let name = format!("replication from {destination}");
        // The task exits when the last clone of the link is dropped.
        context.tasks.spawn(name, async move {
            if let Some(Err(reason)) = shutdown.run(driver).await {
                tracing::debug!(target: LOG, "The connection to {destination} ended: {reason}");
            }
        });
        Ok(link)
    }

    /// Opens a Deliver stream for the blocks from `start` up to and including block `stop`.
    async fn seek(
        &self,
        endpoint: &str,
        link: Link,
        (start, stop): (seek_position::Type, BlockNumber),
        next: BlockNumber,
    ) -> Result<PullSession, PullError> {
        let request = self.request(&link, start, stop)?;
        let (requests, keep_open) = single_request_stream(request);
        let options = &self.context.options;
        let mut client = AtomicBroadcastClient::new(link, options.max_message_size);
        let limit = options.pull_timeout;
        match timeout(limit, client.deliver(requests)).await {
            Ok(Ok(responses)) => Ok(PullSession {
                endpoint: endpoint.to_owned(),
                last: BlockNumber::ZERO,
                next,
                started_at: self.context.clock.monotonic(),
                responses: Box::pin(responses),
                _request: keep_open,
            }),
            Ok(Err(status)) => Err(status_error(&status)),
            Err(_) => Err(PullError::Timeout(GoDuration::from(limit).to_string())),
        }
    }

    /// Builds a signed seek request for the blocks from `start` to `stop`, bound to the client
    /// certificate of `link`.
    fn request(
        &self,
        link: &Link,
        start: seek_position::Type,
        stop: BlockNumber,
    ) -> Result<RawEnvelope, PullError> {
        let position = |at| Some(SeekPosition { r#type: Some(at) });
        let seek = SeekInfo {
            start: position(start),
            stop: position(specified(stop)),
            behavior: seek_info::SeekBehavior::BlockUntilReady.into(),
            error_response: seek_info::SeekErrorResponse::BestEffort.into(),
            ..SeekInfo::default()
        };
        let now = self.context.clock.now_micros();
        let header = ChannelHeader {
            r#type: HeaderType::DeliverSeekInfo.into(),
            channel_id: self.channel.clone(),
            timestamp: Some(prost_types::Timestamp {
                seconds: now.div_euclid(1_000_000),
                nanos: i32::try_from(now.rem_euclid(1_000_000) * 1_000).unwrap_or(0),
            }),
            tls_cert_hash: link.client_certificate_hash.map_or_else(Vec::new, Vec::from),
            ..ChannelHeader::default()
        };
        let nonce: [u8; NONCE_BYTES] = self.context.entropy.bytes();
        envelope::sign(&header, seek.encode_to_vec(), &nonce, &*self.context.signer)
            .map_err(|error| PullError::Signing(error.to_string()))
    }

    async fn next_block(&self, session: &mut PullSession) -> Result<ReceivedBlock, PullError> {
        let limit = self.context.options.pull_timeout;
        let response = match timeout(limit, session.responses.next()).await {
            Ok(Some(Ok(response))) => response,
            Ok(None) => {
                let reason = "the stream was closed by the peer";
                return Err(PullError::Connection(reason.to_owned()));
            }
            Ok(Some(Err(status))) => return Err(status_error(&status)),
            Err(_) => return Err(PullError::Timeout(GoDuration::from(limit).to_string())),
        };
        match response {
            DeliverResponse::Block(encoded) => {
                let block = quorate_fabric::block::parse(encoded.clone())
                    .map_err(|error| PullError::BadBlock(error.to_string()))?;
                let missing = match &block {
                    Block { data: None, .. } => "block data is nil",
                    Block { header: None, .. } => "block header is nil",
                    Block { metadata: Some(metadata), .. } if !metadata.metadata.is_empty() => {
                        return Ok(ReceivedBlock { block, encoded });
                    }
                    _ => "block metadata is empty",
                };
                Err(PullError::BadBlock(missing.to_owned()))
            }
            DeliverResponse::Status(status) => {
                let failure = match status {
                    Status::Forbidden => PullError::Forbidden,
                    Status::NotFound => PullError::NotFound,
                    Status::ServiceUnavailable => PullError::ServiceUnavailable,
                    other => PullError::Status(other.as_str_name().to_owned()),
                };
                tracing::warn!(target: LOG, channel = %self.channel,
                    "Received status:{} from {}: {failure}",
                    status.as_str_name(), session.endpoint);
                Err(failure)
            }
        }
    }
}

fn specified(number: BlockNumber) -> seek_position::Type {
    seek_position::Type::Specified(SeekSpecified { number: number.0 })
}

fn status_error(status: &tonic::Status) -> PullError {
    let code = status.code();
    let message = status.message();
    PullError::Connection(format!("rpc error: code = {code:?} desc = {message}"))
}

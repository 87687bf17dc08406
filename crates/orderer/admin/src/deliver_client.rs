//! A Deliver and Broadcast client for command-line tools. It fetches one block or submits one
//! envelope at a time, and works with both Quorate and Fabric orderers.
//!
//! The client trusts the orderer and checks only that a returned block has the requested number.
//! Start reading at [`DeliverClient::connect`].

use std::sync::Arc;
use std::time::Duration;

use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::{SignError, Signer};
use quorate_fabric::proto::common::Status;
use quorate_identity::mutual_tls::ClientTls;
use quorate_runtime::{Clock, Entropy, Tasks};
use tokio::time::timeout;

use crate::grpc::{
    AtomicBroadcastClient, DeliverResponse, Destination, Link, SeekRequest, SeekTarget, dial,
    single_request_stream,
};

/// The length of the nonce in a signature header, in bytes, as in Fabric.
pub const NONCE_BYTES: usize = 24;

/// The maximum size of a received block, in bytes. Fabric's clients use the same limit.
pub const MAX_BLOCK_BYTES: usize = 100 * 1024 * 1024;

/// The maximum size of a Broadcast response, in bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

const NO_RESPONSE: &str = "the stream was closed without a response";

/// Selects the block of a channel to fetch from an orderer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockSelector {
    /// Selects the lowest-numbered block of the channel that the orderer still stores.
    Oldest,
    /// Selects the channel's newest block at the time of the request.
    Newest,
    /// Selects the block that contains the channel's current configuration.
    Config,
    /// Selects the block with the given block number.
    Number(BlockNumber),
}

/// The block to fetch, and what the orderer does if it lacks that block or knows no leader.
#[derive(Clone, Copy)]
pub struct BlockRequest {
    /// The block of the channel that the orderer is asked to send.
    pub which: BlockSelector,
    /// Whether the orderer waits for a requested block that does not exist yet.
    pub wait: bool,
    /// Whether to accept a block from an orderer that knows no leader.
    pub best_effort: bool,
}

impl BlockRequest {
    /// Creates a block request that fails instead of waiting if the block does not exist yet.
    pub(crate) fn immediate(which: BlockSelector) -> Self {
        Self { which, wait: false, best_effort: false }
    }

    /// Creates a block request that fails if the block does not exist yet, and that an orderer
    /// serves even if it knows no Raft leader.
    pub(crate) fn best_effort(which: BlockSelector) -> Self {
        Self { best_effort: true, ..Self::immediate(which) }
    }
}

/// The status that an orderer returned instead of a block. Displays as Fabric's name for the
/// status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RejectionStatus {
    /// The Deliver request is malformed, is too old, or lacks the hash of the connection's TLS
    /// client certificate.
    #[error("BAD_REQUEST")]
    BadRequest,
    /// The client is not authorised to read the channel.
    #[error("FORBIDDEN")]
    Forbidden,
    /// The orderer does not have the channel or the requested block.
    #[error("NOT_FOUND")]
    NotFound,
    /// The orderer has no known leader for the channel, or is still starting.
    #[error("SERVICE_UNAVAILABLE")]
    ServiceUnavailable,
    /// A Fabric status without a variant of its own, identified by its name.
    #[error("{0}")]
    Other(&'static str),
}

impl From<Status> for RejectionStatus {
    fn from(status: Status) -> Self {
        match status {
            Status::BadRequest => Self::BadRequest,
            Status::Forbidden => Self::Forbidden,
            Status::NotFound => Self::NotFound,
            Status::ServiceUnavailable => Self::ServiceUnavailable,
            other => Self::Other(other.as_str_name()),
        }
    }
}

/// An error from fetching a block from an orderer or submitting an envelope to it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeliverError {
    /// The orderer's address is not of the form `host:port`.
    #[error("invalid address `{0}`: expected host:port")]
    InvalidAddress(String),
    /// The connection to the orderer could not be established.
    #[error("cannot connect to the orderer {address}: {reason}")]
    Unreachable {
        /// The orderer's address.
        address: String,
        /// The error from the operating system or the TLS library.
        reason: String,
    },
    /// The orderer did not respond in time.
    #[error("the orderer {address} did not respond within {timeout}")]
    Timeout {
        /// The orderer's address.
        address: String,
        /// How long the client waited for the orderer, formatted as a Go duration.
        timeout: String,
    },
    /// The connection to the orderer was lost, or the orderer terminated the gRPC call.
    #[error("the call to the orderer {address} failed: {reason}")]
    CallFailed {
        /// The orderer's address.
        address: String,
        /// The gRPC status code and message.
        reason: String,
    },
    /// The orderer rejected the Deliver request.
    #[error("the orderer {address} returned {status}")]
    Rejected {
        /// The orderer's address.
        address: String,
        /// The status that the orderer returned.
        status: RejectionStatus,
    },
    /// The orderer returned a status other than `SUCCESS` for a submitted envelope.
    #[error("the orderer {address} rejected the message: {status}: {info}")]
    BroadcastRejected {
        /// The orderer's address.
        address: String,
        /// The name of the status that the orderer returned.
        status: &'static str,
        /// The orderer's explanation of the rejection.
        info: String,
    },
    /// The orderer's response is not a valid block, or is not the requested block.
    #[error("the orderer {address} did not send the requested block: {reason}")]
    InvalidBlock {
        /// The orderer's address.
        address: String,
        /// The reason why the orderer's response is not accepted as the requested block.
        reason: String,
    },
    /// The client's identity could not sign the request to the orderer.
    #[error("cannot sign the request to the orderer")]
    Sign(#[from] SignError),
}

impl DeliverError {
    /// Returns whether the orderer responded that it knows no leader, or is still starting.
    pub fn is_leaderless(&self) -> bool {
        matches!(self, Self::Rejected { status: RejectionStatus::ServiceUnavailable, .. })
    }
}

/// The credentials, settings and runtime services that a [`DeliverClient`] needs.
pub struct DeliverContext {
    /// The TLS roots that verify the orderer and the client certificate to present, or `None` for
    /// plain TCP.
    pub tls: Option<ClientTls>,
    /// The identity that signs Deliver requests to the orderer.
    pub signer: Arc<dyn Signer>,
    /// The timeout for connecting to the orderer and for each of its responses.
    pub timeout: Duration,
    /// The clock that provides request timestamps.
    pub clock: Clock,
    /// The source of randomness for nonces.
    pub entropy: Entropy,
    /// The task group in which the connection's background I/O task runs.
    pub tasks: Tasks,
}

/// A connection to one orderer, for fetching blocks and submitting envelopes one at a time.
pub struct DeliverClient {
    address: String,
    link: Link,
    context: DeliverContext,
}

impl DeliverClient {
    /// Connects to the orderer at `address` (`host:port`).
    ///
    /// # Errors
    /// Returns an error if the address is invalid, or if the connection fails or times out.
    pub async fn connect(address: &str, context: DeliverContext) -> Result<Self, DeliverError> {
        let destination = Destination::parse(address)
            .filter(|destination| !destination.host.is_empty())
            .ok_or_else(|| DeliverError::InvalidAddress(address.to_owned()))?;
        let connecting = dial(&destination, context.tls.as_ref(), &context.tasks);
        let (link, driver) =
            with_timeout(address, context.timeout, connecting).await?.map_err(|error| {
                DeliverError::Unreachable { address: address.to_owned(), reason: error.to_string() }
            })?;
        let shutdown = context.tasks.shutdown().clone();
        // The driver exits when the client, which holds the only link, is dropped. Its result can
        // be discarded because connection errors also surface on the streams.
        context.tasks.spawn("deliver", async move {
            tokio::select! {
                biased;
                () = shutdown.requested() => {}
                result = driver => drop(result),
            }
        });
        Ok(Self { address: address.to_owned(), link, context })
    }

    /// Returns the public key (DER-encoded SubjectPublicKeyInfo) of the orderer's TLS certificate,
    /// by which other orderers identify it. Returns `None` without TLS.
    pub fn server_key(&self) -> Option<&[u8]> {
        let server = self.link.server.as_ref()?;
        Some(&server.public_key)
    }

    /// Returns the hash that binds a Deliver request to this connection. Returns `None` without a
    /// client certificate.
    pub fn client_certificate_hash(&self) -> Option<[u8; 32]> {
        self.link.client_certificate_hash
    }

    /// Returns a gRPC client on this connection, for sending many envelopes or receiving many
    /// blocks on one stream. Responses are limited to `max_response_bytes`. Calls end when this
    /// client's tasks stop.
    pub fn grpc_client(&self, max_response_bytes: usize) -> AtomicBroadcastClient<Link> {
        AtomicBroadcastClient::new(self.link.clone(), max_response_bytes)
    }

    /// Fetches one block of `channel`. An orderer waits only for the block directly after its
    /// newest one, and at most for the client's timeout.
    ///
    /// # Errors
    /// Returns an error if the request fails, times out or is rejected. Reconnect after an error.
    pub async fn fetch_block(
        &self,
        channel: &str,
        request: BlockRequest,
    ) -> Result<StoredBlock, DeliverError> {
        let position = match request.which {
            BlockSelector::Oldest => SeekTarget::Oldest,
            BlockSelector::Newest => SeekTarget::Newest,
            BlockSelector::Number(number) => SeekTarget::Number(number),
            BlockSelector::Config => {
                let newest = self.fetch_at(channel, SeekTarget::Newest, request).await?;
                let number = newest.last_config().ok_or_else(|| {
                    self.invalid_block("the newest block's metadata has no last config index")
                })?;
                SeekTarget::Number(number)
            }
        };
        self.fetch_at(channel, position, request).await
    }

    /// Submits one envelope for ordering. The meaning of `SUCCESS` depends on the orderer: a Fabric
    /// orderer has enqueued the message, whereas a Quorate orderer may be configured to respond
    /// only once the message is in a block.
    ///
    /// # Errors
    /// Returns an error if the request fails or is rejected. After
    /// [`DeliverError::BroadcastRejected`] with `BAD_REQUEST` or `FORBIDDEN`, this submission is
    /// certain not to be ordered. After any other error, the envelope may still be ordered.
    pub async fn submit(&self, envelope: RawEnvelope) -> Result<(), DeliverError> {
        let mut client = self.grpc_client(MAX_RESPONSE_BYTES);
        let (requests, _stream_guard) = single_request_stream(envelope);
        let mut responses = self.await_call(client.broadcast(requests)).await?;
        match self.await_call(responses.message()).await? {
            Some(response) if response.status() == Status::Success => Ok(()),
            Some(response) => Err(DeliverError::BroadcastRejected {
                address: self.address.clone(),
                status: response.status().as_str_name(),
                info: response.info,
            }),
            None => Err(self.call_failed(NO_RESPONSE)),
        }
    }

    /// Waits for one step of a gRPC call, up to the client's timeout.
    async fn await_call<T>(
        &self,
        step: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, DeliverError> {
        let result = with_timeout(&self.address, self.context.timeout, step).await?;
        result
            .map_err(|error| self.call_failed(&format!("{:?}: {}", error.code(), error.message())))
    }

    fn call_failed(&self, reason: &str) -> DeliverError {
        DeliverError::CallFailed { address: self.address.clone(), reason: reason.to_owned() }
    }

    async fn fetch_at(
        &self,
        channel: &str,
        position: SeekTarget,
        request: BlockRequest,
    ) -> Result<StoredBlock, DeliverError> {
        let request = SeekRequest {
            fail_if_not_ready: !request.wait,
            best_effort: request.best_effort,
            tls_certificate_hash: self.client_certificate_hash(),
            ..SeekRequest::new(channel, position, position)
        };
        let nonce: [u8; NONCE_BYTES] = self.context.entropy.bytes();
        let now = self.context.clock.now_micros();
        let request = request.sign(&*self.context.signer, &nonce, now)?;

        let mut client = self.grpc_client(MAX_BLOCK_BYTES);
        let (requests, _stream_guard) = single_request_stream(request);
        let mut responses = self.await_call(client.deliver(requests)).await?;
        match self.await_call(responses.message()).await? {
            Some(DeliverResponse::Block(bytes)) => {
                let block = StoredBlock::decode(bytes)
                    .map_err(|error| self.invalid_block(&error.to_string()))?;
                let number = block.number();
                if matches!(position, SeekTarget::Number(requested) if requested != number) {
                    return Err(self.invalid_block(&format!("received block {number} instead")));
                }
                Ok(block)
            }
            Some(DeliverResponse::Status(Status::Success)) => {
                Err(self.invalid_block("received status SUCCESS without a block"))
            }
            Some(DeliverResponse::Status(status)) => {
                Err(DeliverError::Rejected { address: self.address.clone(), status: status.into() })
            }
            None => Err(self.call_failed(NO_RESPONSE)),
        }
    }

    fn invalid_block(&self, reason: &str) -> DeliverError {
        DeliverError::InvalidBlock { address: self.address.clone(), reason: reason.to_owned() }
    }
}

async fn with_timeout<T>(
    address: &str,
    time_limit: Duration,
    work: impl Future<Output = T>,
) -> Result<T, DeliverError> {
    timeout(time_limit, work).await.map_err(|_| DeliverError::Timeout {
        address: address.to_owned(),
        timeout: GoDuration::from(time_limit).to_string(),
    })
}

//! The server side of `Cluster.Step`.
//!
//! The messages of a stream are processed in order. By default the server sends no responses, and
//! the first rejected message ends the stream with gRPC status 2 (`UNKNOWN`) and the reason. A
//! caller can use the [`super::EXTENSION_HEADER`] header to request a response to each transaction,
//! or a heartbeat stream that survives rejections. Polling the response stream drives the reading,
//! so a stream needs no task of its own.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use quorate_consensus::RaftId;
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::envelope::RawEnvelope;
use quorate_runtime::metrics::IntCounter;
use tonic::codegen::http;
use tonic::metadata::MetadataValue;
use tonic::server::{NamedService, StreamingService};
use tonic::{Code, Request, Response, Status, Streaming};

use super::connection::LOG;
use super::expiry::ExpiryWatch;
use super::wire::{self, Step};
use super::{Dispatch, Forwarded, StepError, TransportState};
use crate::transport::grpc::StreamMetrics;
use crate::transport::listener::Peer;
use crate::transport::raw_codec::RawCodec;

/// Maximum message size in bytes for a caller that is not a consenter of any channel. It is large
/// enough for the caller to get a proper rejection.
pub(crate) const MAX_NON_MEMBER_MESSAGE_BYTES: usize = 64 * 1024;

/// Maximum number of channels for which rejected Raft heartbeats on one incoming stream are logged.
/// Each channel is logged once.
const MAX_LOGGED_REJECTIONS: usize = 1_000;

/// The gRPC service `orderer.Cluster`, created by [`super::Transport::service`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StepService {
    pub(super) core: Arc<TransportState>,
    pub(super) dispatch: Arc<dyn Dispatch>,
    pub(super) metrics: StreamMetrics,
}

impl NamedService for StepService {
    const NAME: &'static str = "orderer.Cluster";
}

impl tower::Service<http::Request<tonic::body::Body>> for StepService {
    type Response = http::Response<tonic::body::Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            if request.uri().path() != "/orderer.Cluster/Step" {
                return Ok(
                    Status::unimplemented("unknown method of service orderer.Cluster").into_http(),
                );
            }
            let peer = request.extensions().get::<Peer>();
            let is_member = peer
                .and_then(|peer| peer.certificate.as_deref())
                .is_some_and(|certificate| {
                    service.core.is_known_client(&certificate.info.public_key)
                });
            let limit = if is_member {
                service.core.context.options.max_message_size
            } else {
                MAX_NON_MEMBER_MESSAGE_BYTES
            };
            let mut grpc = tonic::server::Grpc::new(RawCodec).max_decoding_message_size(limit);
            Ok(grpc.streaming(service, request).await)
        })
    }
}

impl StreamingService<Bytes> for StepService {
    type Response = Bytes;
    type ResponseStream = BoxStream<'static, Result<Bytes, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let requested = request.metadata().get(super::EXTENSION_HEADER);
        let negotiated = [super::TRANSACTIONS, super::HEARTBEATS]
            .into_iter()
            .find(|known| requested.is_some_and(|requested| requested == known));
        let call = StepCall {
            core: self.core.clone(),
            peer: request.extensions().get::<Peer>().cloned(),
            sends_responses: negotiated == Some(super::TRANSACTIONS),
            is_heartbeat_stream: negotiated == Some(super::HEARTBEATS),
            _ingress: IngressGuard::new(self.core.clone()),
            metrics: self.metrics.start_call(),
            started: Instant::now(),
        };
        let dispatch = self.dispatch.clone();
        Box::pin(async move {
            let mut response = Response::new(call.serve(dispatch, request.into_inner()));
            if let Some(negotiated) = negotiated {
                let value = MetadataValue::from_static(negotiated);
                response
                    .metadata_mut()
                    .insert(super::EXTENSION_HEADER, value);
            }
            Ok(response)
        })
    }
}

/// A guard that counts an incoming stream in the metrics while the stream is open.
struct IngressGuard(Arc<TransportState>);

impl IngressGuard {
    fn new(core: Arc<TransportState>) -> Self {
        core.context.metrics.ingress_stream_count.inc();
        Self(core)
    }
}

impl Drop for IngressGuard {
    fn drop(&mut self) {
        self.0.context.metrics.ingress_stream_count.dec();
    }
}

struct StepCall {
    core: Arc<TransportState>,
    peer: Option<Peer>,
    /// Whether the calling orderer asked for a response to every transaction that it forwards.
    sends_responses: bool,
    /// Whether the stream carries the heartbeats of many channels, so that a rejected message must
    /// not end it.
    is_heartbeat_stream: bool,
    _ingress: IngressGuard,
    metrics: crate::transport::grpc::CallTracker,
    started: Instant,
}

impl StepCall {
    fn serve(
        self,
        dispatch: Arc<dyn Dispatch>,
        requests: Streaming<Bytes>,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        tracing::debug!(target: LOG, "Connection from {}({})", self.name(), self.address());
        let reader = StepReader::new(&self, dispatch.clone(), requests);
        let forwarded = stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            let next = reader.next().await.transpose()?;
            let is_ok = next.is_ok();
            Some((next, is_ok.then_some(reader)))
        });
        let outcomes = dispatch.submit(forwarded.boxed(), self.sends_responses);
        let responses = stream::unfold(Some((self, outcomes)), |open| async move {
            let (mut call, mut outcomes) = open?;
            let end = loop {
                let outcome = match outcomes.next().await {
                    None => break Ok(()),
                    Some(Err(status)) => break Err(status),
                    Some(Ok(outcome)) => outcome,
                };
                if let Err(rejection) = &outcome {
                    tracing::warn!(target: LOG, "Handling of Submit() from {} failed: {rejection}", call.address());
                }
                if call.sends_responses {
                    call.metrics.record_sent();
                    let response = wire::encode_response(&outcome);
                    return Some((Ok(response), Some((call, outcomes))));
                }
                if let Err(rejection) = outcome {
                    break Err(Status::unknown(rejection.to_string()));
                }
            };
            call.finish(end).err().map(|status| (Err(status), None))
        });
        responses.boxed()
    }

    fn address(&self) -> String {
        let peer = self.peer.as_ref();
        peer.map_or_else(String::new, |peer| peer.address.to_string())
    }

    fn name(&self) -> &str {
        let peer = self.peer.as_ref();
        let certificate = peer.and_then(|peer| peer.certificate.as_deref());
        certificate.map_or("", |certificate| &certificate.info.common_name)
    }

    /// Records the outcome of the stream in the metrics and the log.
    fn finish(&mut self, outcome: Result<(), Status>) -> Result<(), Status> {
        let elapsed = GoDuration::from(self.started.elapsed());
        let code = outcome.as_ref().map_or_else(Status::code, |()| Code::Ok);
        self.metrics.finish(code);
        let (name, address) = (self.name(), self.address());
        match &outcome {
            Ok(()) => tracing::debug!(target: LOG, "{name}({address}) disconnected"),
            Err(status) => tracing::info!(
                target: "comm.grpc.server",
                { grpc.service = "orderer.Cluster",
                grpc.method = "Step",
                grpc.peer_address = %address,
                grpc.peer_subject = %name,
                error = %status.message(),
                grpc.code = ?status.code(),
                grpc.call_duration = %elapsed },
                "streaming call completed"
            ),
        }
        outcome
    }
}

/// Reads another orderer's `Cluster.Step` stream. Dispatches consensus messages to their channels
/// directly and yields the transactions.
struct StepReader {
    core: Arc<TransportState>,
    dispatch: Arc<dyn Dispatch>,
    requests: Streaming<Bytes>,
    peer: Option<Peer>,
    address: String,
    expiry: Option<ExpiryWatch>,
    received: IntCounter,
    is_heartbeat_stream: bool,
    /// The channels for which a heartbeat rejection has been logged.
    rejected_channels: BTreeSet<String>,
}

impl StepReader {
    fn new(call: &StepCall, dispatch: Arc<dyn Dispatch>, requests: Streaming<Bytes>) -> Self {
        let (core, address) = (call.core.clone(), call.address());
        let peer = call.peer.as_ref();
        let certificate = peer.and_then(|peer| peer.certificate.as_deref());
        let expiry = certificate.map(|certificate| {
            let threshold = core.context.options.certificate_warning;
            ExpiryWatch::new(&certificate.info, address.clone(), threshold)
        });
        Self {
            core,
            dispatch,
            requests,
            peer: call.peer.clone(),
            address,
            expiry,
            received: call.metrics.received().clone(),
            is_heartbeat_stream: call.is_heartbeat_stream,
            rejected_channels: BTreeSet::new(),
        }
    }

    /// Returns the next forwarded transaction, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<Forwarded>, Status> {
        loop {
            let bytes = match self.requests.message().await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => return Ok(None),
                Err(status) => {
                    tracing::warn!(target: LOG, "Stream read from {} failed: {}", self.address, status.message());
                    return Err(status);
                }
            };
            self.received.inc();
            match Step::decode(bytes).map_err(|error| decode_status(&error))? {
                Step::Consensus {
                    channel,
                    payload,
                    metadata,
                } => {
                    self.warn_if_expiring(&channel);
                    let result = self.authenticate(&channel).and_then(|from| {
                        self.dispatch.consensus(&channel, from, payload, metadata)
                    });
                    match result {
                        Err(rejection) if self.is_heartbeat_stream => {
                            if self.rejected_channels.len() < MAX_LOGGED_REJECTIONS
                                && self.rejected_channels.insert(channel.clone())
                            {
                                tracing::warn!(target: LOG, %channel, "Rejecting heartbeats from {}: {rejection}", self.address);
                            }
                        }
                        result => result.map_err(rejection_status)?,
                    }
                }
                Step::Submit {
                    channel,
                    last_validation_seq,
                    term,
                    envelope,
                } => {
                    self.warn_if_expiring(&channel);
                    let envelope =
                        RawEnvelope::decode(envelope).map_err(|error| decode_status(&error))?;
                    let from = self.authenticate(&channel).map_err(|rejection| {
                        tracing::warn!(target: LOG, "Handling of Submit() from {} failed: {rejection}", self.address);
                        rejection_status(rejection)
                    })?;
                    return Ok(Some(Forwarded {
                        channel,
                        from,
                        last_validation_seq,
                        term,
                        envelope,
                    }));
                }
                Step::Neither => {
                    let text = "message is neither a Submit nor a Consensus request";
                    return Err(Status::unknown(text));
                }
            }
        }
    }

    fn authenticate(&self, channel: &str) -> Result<RaftId, StepError> {
        let peer = self.peer.as_ref();
        let certificate = peer.and_then(|peer| peer.certificate.as_deref());
        let key = certificate.map(|certificate| certificate.info.public_key.as_slice());
        self.core.authenticate(channel, key)
    }

    fn warn_if_expiring(&mut self, channel: &str) {
        let now = self.core.context.clock.now_seconds();
        let watch = self.expiry.as_mut();
        if let Some(warning) = watch.and_then(|watch| watch.check(now, channel)) {
            tracing::warn!(target: LOG, "{warning}");
        }
    }
}

fn decode_status(reason: &dyn std::fmt::Display) -> Status {
    Status::internal(format!(
        "grpc: failed to unmarshal the received message: {reason}"
    ))
}

fn rejection_status(rejection: StepError) -> Status {
    Status::new(Code::Unknown, rejection.0)
}

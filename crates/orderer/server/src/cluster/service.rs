//! The server side of `Cluster.Step`.
//!
//! The messages of a stream are processed in order. By default the server sends no responses, and
//! an undeliverable message ends the stream with gRPC status 2 (`UNKNOWN`) and the reason. A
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
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::envelope::RawEnvelope;
use quorate_runtime::metrics::IntCounter;
use tonic::codegen::http;
use tonic::metadata::MetadataValue;
use tonic::server::{NamedService, StreamingService};
use tonic::{Code, Request, Response, Status, Streaming};

use super::connection::{GaugeGuard, LOG};
use super::expiry::ExpiryWatch;
use super::wire::{self, ConsensusRequest, Step, SubmitRequest};
use super::{Dispatch, EXTENSION_HEADER, Forwarded, StepError, TransportState};
use crate::channel::SubmitError;
use crate::transport::grpc::CallTracker;
use crate::transport::listener::{Peer, PeerCertificate};
use crate::transport::raw_codec::RawCodec;
use crate::transport::rejection::oversized_message;

/// Maximum message size in bytes for a caller that is not a consenter of any channel. It is large
/// enough for the caller to get a proper rejection.
const MAX_NON_MEMBER_MESSAGE_BYTES: usize = 64 * 1024;

/// Maximum number of channels for which rejected Raft heartbeats on one incoming stream are logged.
/// Each channel is logged once.
const MAX_LOGGED_REJECTIONS: usize = 1_000;

/// The gRPC service `orderer.Cluster`, created by [`super::Transport::service`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StepService {
    pub(super) core: Arc<TransportState>,
    pub(super) dispatch: Arc<dyn Dispatch>,
}

impl NamedService for StepService {
    const NAME: &'static str = "orderer.Cluster";
}

impl tower::Service<http::Request<tonic::body::Body>> for StepService {
    type Response = http::Response<tonic::body::Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            if request.uri().path() != "/orderer.Cluster/Step" {
                let unknown = Status::unimplemented("unknown method of service orderer.Cluster");
                return Ok(unknown.into_http());
            }
            let caller = Caller::new(request.extensions().get());
            let key = caller.public_key();
            let limit = if key.is_some_and(|key| service.core.is_known_client(key)) {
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
        let requested = request.metadata().get(EXTENSION_HEADER);
        let negotiated = [super::TRANSACTIONS, super::HEARTBEATS]
            .into_iter()
            .find(|known| requested.is_some_and(|requested| requested == known));
        let core = self.core.clone();
        let dispatch = self.dispatch.clone();
        let caller = Caller::new(request.extensions().get());
        let call = StepCall {
            caller: caller.clone(),
            sends_responses: negotiated == Some(super::TRANSACTIONS),
            _ingress: GaugeGuard::new(core.context.metrics.ingress_stream_count.clone()),
            metrics: core.context.steps.start_call(),
            started: Instant::now(),
        };
        let expiry = caller.certificate.as_ref().map(|certificate| {
            let threshold = core.context.options.certificate_warning;
            ExpiryWatch::new(&certificate.info, caller.address.clone(), threshold)
        });
        let reader = StepReader {
            core,
            dispatch,
            requests: request.into_inner(),
            caller,
            expiry,
            received: call.metrics.received().clone(),
            is_heartbeat_stream: negotiated == Some(super::HEARTBEATS),
            rejected_channels: BTreeSet::new(),
        };
        Box::pin(async move {
            let mut response = Response::new(call.serve(reader));
            if let Some(negotiated) = negotiated {
                let value = MetadataValue::from_static(negotiated);
                response.metadata_mut().insert(EXTENSION_HEADER, value);
            }
            Ok(response)
        })
    }
}

/// The client of an incoming `Cluster.Step` stream.
#[derive(Clone)]
struct Caller {
    address: String,
    certificate: Option<Arc<PeerCertificate>>,
}

impl Caller {
    fn new(peer: Option<&Peer>) -> Self {
        Self {
            address: peer.map_or_else(String::new, |peer| peer.address.to_string()),
            certificate: peer.and_then(|peer| peer.certificate.clone()),
        }
    }

    fn name(&self) -> &str {
        let certificate = self.certificate.as_deref();
        certificate.map_or("", |certificate| &certificate.info.common_name)
    }

    fn public_key(&self) -> Option<&[u8]> {
        Some(self.certificate.as_deref()?.info.public_key.as_slice())
    }

    fn log_failed_submit(&self, reason: &dyn std::fmt::Display) {
        tracing::warn!(target: LOG, "Handling of Submit() from {} failed: {reason}", self.address);
    }
}

struct StepCall {
    caller: Caller,
    /// Whether the calling orderer asked for a response to every transaction that it forwards.
    sends_responses: bool,
    _ingress: GaugeGuard,
    metrics: CallTracker,
    started: Instant,
}

impl StepCall {
    fn serve(self, reader: StepReader) -> BoxStream<'static, Result<Bytes, Status>> {
        let caller = &self.caller;
        let dispatch = reader.dispatch.clone();
        tracing::debug!(target: LOG, "Connection from {}({})", caller.name(), caller.address);
        let forwarded = stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            let next = reader.next().await.transpose()?;
            let is_ok = next.is_ok();
            Some((next, is_ok.then_some(reader)))
        });
        let outcomes = dispatch.submit(forwarded.boxed(), !self.sends_responses);
        let responses = stream::unfold(Some((self, outcomes)), |open| async move {
            let (mut call, mut outcomes) = open?;
            let end = loop {
                let outcome = match outcomes.next().await {
                    None => break Ok(()),
                    Some(Err(status)) => break Err(status),
                    Some(Ok(outcome)) => outcome,
                };
                if let Err(rejection) = &outcome {
                    call.caller.log_failed_submit(rejection);
                }
                if call.sends_responses {
                    call.metrics.record_sent();
                    let response = wire::encode_response(&outcome);
                    return Some((Ok(response), Some((call, outcomes))));
                }
                // An invalid transaction is only dropped, as in Fabric. Ending the stream would
                // also lose the acknowledged transactions behind it.
                if let Err(SubmitError::Unavailable(reason)) = outcome {
                    break Err(Status::unknown(reason));
                }
            };
            call.finish(end).err().map(|status| (Err(status), None))
        });
        responses.boxed()
    }

    /// Records the outcome of an incoming `Cluster.Step` stream in the metrics and the log.
    fn finish(&mut self, outcome: Result<(), Status>) -> Result<(), Status> {
        let elapsed = GoDuration::from(self.started.elapsed());
        let code = outcome.as_ref().map_or_else(Status::code, |()| Code::Ok);
        self.metrics.finish(code);
        let name = self.caller.name();
        let address = &self.caller.address;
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
    caller: Caller,
    expiry: Option<ExpiryWatch>,
    received: IntCounter,
    /// Whether the stream carries the heartbeats of many channels, so that a rejected message must
    /// not end it.
    is_heartbeat_stream: bool,
    /// The channels for which a heartbeat rejection has been logged.
    rejected_channels: BTreeSet<String>,
}

impl StepReader {
    /// Returns the next forwarded transaction, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<Forwarded>, Status> {
        loop {
            let message = self.requests.message().await.map_err(|status| {
                let address = &self.caller.address;
                let reason = status.message();
                if status.code() == Code::OutOfRange {
                    return oversized_message(&status, address);
                }
                tracing::warn!(target: LOG, "Stream read from {address} failed: {reason}");
                status
            });
            let Some(bytes) = message? else {
                return Ok(None);
            };
            self.received.inc();
            match Step::decode(bytes).map_err(decode_status)? {
                Step::Consensus(request) => self.on_consensus(request).map_err(rejection_status)?,
                Step::Submit(request) => return self.on_submit(request).map(Some),
                Step::Neither => {
                    let text = "message is neither a Submit nor a Consensus request";
                    return Err(Status::unknown(text));
                }
            }
        }
    }

    fn on_consensus(&mut self, request: ConsensusRequest) -> Result<(), StepError> {
        let channel = request.channel;
        let payload = request.payload;
        let metadata = request.metadata;
        self.warn_if_expiring(&channel);
        let from = self.core.authenticate(&channel, self.caller.public_key());
        match from.and_then(|from| self.dispatch.consensus(&channel, from, payload, metadata)) {
            Err(rejection) if self.is_heartbeat_stream => {
                if self.rejected_channels.len() < MAX_LOGGED_REJECTIONS
                    && self.rejected_channels.insert(channel.clone())
                {
                    tracing::warn!(target: LOG, %channel,
                        "Rejecting heartbeats from {}: {rejection}", self.caller.address);
                }
                Ok(())
            }
            result => result,
        }
    }

    fn on_submit(&mut self, request: SubmitRequest) -> Result<Forwarded, Status> {
        let channel = request.channel;
        self.warn_if_expiring(&channel);
        let envelope = RawEnvelope::decode(request.envelope).map_err(decode_status)?;
        let from = self.core.authenticate(&channel, self.caller.public_key());
        let from = from.inspect_err(|rejection| self.caller.log_failed_submit(rejection));
        Ok(Forwarded {
            channel,
            from: from.map_err(rejection_status)?,
            last_validation_seq: request.last_validation_seq,
            term: request.term,
            envelope,
        })
    }

    fn warn_if_expiring(&mut self, channel: &str) {
        if let Some(watch) = &mut self.expiry {
            watch.warn_if_due(&self.core.context.clock, channel);
        }
    }
}

fn decode_status(reason: impl std::fmt::Display) -> Status {
    Status::internal(format!("grpc: failed to unmarshal the received message: {reason}"))
}

fn rejection_status(rejection: StepError) -> Status {
    Status::unknown(rejection.0)
}

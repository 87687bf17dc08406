//! The server side of the `orderer.AtomicBroadcast` gRPC service.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_orderer_admin::grpc::{DeliverResponse, WireResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::codegen::{Body as HttpBody, Service, StdError, http};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Code, Request, Status, Streaming};

use super::call_metrics::{CallTracker, StreamMetrics};
use super::codec::ServerCodec;
use crate::metrics::Grpc as GrpcMetrics;
use crate::transport::listener::Peer;
use crate::transport::rejection::oversized_message;

/// The log target that Fabric uses for failures to send a block.
const LOG_TARGET: &str = "common.deliver";

/// The value of the `service` label in Fabric's gRPC metrics.
const METRICS_LABEL: &str = "orderer_AtomicBroadcast";

/// The stream of envelopes from a client. It ends when the client closes its side of the call, or
/// after the first error.
pub type Requests = BoxStream<'static, Result<RawEnvelope, Status>>;

/// The stream of responses to a client. It is polled only when the connection can accept more data,
/// which provides backpressure. An error ends the call with that status, and the end of the stream
/// ends the call with `OK`.
pub type Responses<R> = BoxStream<'static, Result<R, Status>>;

/// The address and TLS certificate of the client that made a call.
pub type Caller = Peer;

/// The handler of the Broadcast method, which accepts envelopes for ordering.
pub trait Broadcast: Send + Sync + 'static {
    /// Handles one Broadcast call. Dropping the returned stream ends the call.
    fn broadcast(&self, caller: Caller, requests: Requests) -> Responses<BroadcastResponse>;
}

/// The handler of the Deliver method, which streams blocks to clients.
pub trait Deliver: Send + Sync + 'static {
    /// Handles one Deliver call. Dropping the returned stream ends the call.
    fn deliver(&self, caller: Caller, requests: Requests) -> Responses<DeliverResponse>;
}

/// The `orderer.AtomicBroadcast` service, to be added to a gRPC server's routes. Cheap to clone.
#[derive(Clone)]
pub struct AtomicBroadcastServer {
    broadcast: Arc<dyn Broadcast>,
    deliver: Arc<dyn Deliver>,
    broadcast_metrics: StreamMetrics,
    deliver_metrics: StreamMetrics,
    max_request_bytes: usize,
    max_response_bytes: usize,
    call_permits: Arc<Semaphore>,
}

/// The maximum number of concurrent calls across all connections.
const MAX_CALLS: usize = 32_768;

impl AtomicBroadcastServer {
    /// Creates the service. Requests are limited to `max_request_bytes` (`General.MaxRecvMsgSize`).
    pub fn new(
        broadcast: Arc<dyn Broadcast>,
        deliver: Arc<dyn Deliver>,
        max_request_bytes: usize,
        metrics: &GrpcMetrics,
    ) -> Self {
        Self {
            broadcast,
            deliver,
            broadcast_metrics: StreamMetrics::new(metrics, METRICS_LABEL, "Broadcast"),
            deliver_metrics: StreamMetrics::new(metrics, METRICS_LABEL, "Deliver"),
            max_request_bytes,
            max_response_bytes: usize::MAX,
            call_permits: Arc::new(Semaphore::new(MAX_CALLS)),
        }
    }

    /// Limits responses to `bytes` (`General.MaxSendMsgSize`). A call that produces a larger
    /// response fails with `RESOURCE_EXHAUSTED`.
    #[must_use]
    pub fn max_response_bytes(self, bytes: usize) -> Self {
        Self { max_response_bytes: bytes, ..self }
    }

    async fn serve<R: WireResponse, B>(
        &self,
        request: http::Request<B>,
        metrics: &StreamMetrics,
        handler: Handler<R>,
    ) -> http::Response<Body>
    where
        B: HttpBody + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let Ok(permit) = self.call_permits.clone().try_acquire_owned() else {
            let message =
                format!("call rejected: the limit of {MAX_CALLS} concurrent calls is reached");
            return Status::resource_exhausted(message).into_http();
        };
        let mut grpc = Grpc::new(ServerCodec::<R>::default())
            .max_decoding_message_size(self.max_request_bytes);
        let method = MethodCall {
            call: Some((metrics.start_call(), permit, handler)),
            max_response_bytes: self.max_response_bytes,
        };
        grpc.streaming(method, request).await
    }
}

impl NamedService for AtomicBroadcastServer {
    const NAME: &'static str = "orderer.AtomicBroadcast";
}

impl<B> Service<http::Request<B>> for AtomicBroadcastServer
where
    B: HttpBody + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let server = self.clone();
        Box::pin(async move {
            Ok(match request.uri().path() {
                "/orderer.AtomicBroadcast/Broadcast" => {
                    let broadcast = server.broadcast.clone();
                    let handler: Handler<_> =
                        Box::new(move |caller, requests| broadcast.broadcast(caller, requests));
                    server.serve(request, &server.broadcast_metrics, handler).await
                }
                "/orderer.AtomicBroadcast/Deliver" => {
                    let deliver = server.deliver.clone();
                    let handler: Handler<_> =
                        Box::new(move |caller, requests| deliver.deliver(caller, requests));
                    server.serve(request, &server.deliver_metrics, handler).await
                }
                path => {
                    let method = path.rsplit('/').next().unwrap_or_default();
                    let service = <Self as NamedService>::NAME;
                    let message = format!("unknown method {method} for service {service}");
                    Status::unimplemented(message).into_http()
                }
            })
        })
    }
}

/// A function that handles one call by mapping its request stream to a response stream.
type Handler<R> = Box<dyn FnOnce(Caller, Requests) -> Responses<R> + Send>;

/// Adapts one call of a method to tonic's `StreamingService` trait.
struct MethodCall<R> {
    /// The call's metrics recorder, concurrency permit and handler, or `None` once it has started.
    call: Option<(CallTracker, OwnedSemaphorePermit, Handler<R>)>,
    max_response_bytes: usize,
}

impl<R: WireResponse> StreamingService<RawEnvelope> for MethodCall<R> {
    type Response = R;
    type ResponseStream = Responses<R>;
    type Future = std::future::Ready<Result<tonic::Response<Responses<R>>, Status>>;

    fn call(&mut self, request: Request<Streaming<RawEnvelope>>) -> Self::Future {
        let Some((call, permit, handler)) = self.call.take() else {
            return std::future::ready(Err(Status::internal("the call has already been started")));
        };
        let caller = request.extensions().get::<Peer>().cloned();
        let caller = caller.unwrap_or_else(unknown_caller);
        let address = caller.address;
        let limit = self.max_response_bytes;
        let record_request = call.request_recorder();
        let requests = request.into_inner().map(move |request| {
            request.inspect(|_| record_request()).map_err(|status| match status.code() {
                Code::OutOfRange => oversized_message(&status, address),
                _ => status,
            })
        });
        let validate = move |response: R| check_response_size(response, limit, address);
        let responses = handler(caller, requests.boxed());
        let responses = with_call_metrics(responses, call, permit, validate);
        std::future::ready(Ok(tonic::Response::new(responses)))
    }
}

/// Rejects a response larger than `limit` bytes with the same message as Go's gRPC library. tonic's
/// own limit is not used because it would also discard earlier responses that are still buffered.
fn check_response_size<R: WireResponse>(
    response: R,
    limit: usize,
    client_address: SocketAddr,
) -> Result<R, Status> {
    let length = response.wire_len();
    if length <= limit {
        return Ok(response);
    }
    let message = format!("trying to send message larger than max ({length} vs. {limit})");
    tracing::warn!(target: LOG_TARGET,
        "Error sending to {client_address}: {message}; General.MaxSendMsgSize is the limit");
    Err(Status::resource_exhausted(message))
}

/// Returns a placeholder caller for requests that did not arrive through the orderer's listener,
/// which happens in tests.
fn unknown_caller() -> Caller {
    Peer { address: SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0), certificate: None }
}

/// Applies `validate` to each response, and records the sent messages and the call's final status
/// in the metrics. Holds `permit` until the call ends.
fn with_call_metrics<R: WireResponse>(
    responses: Responses<R>,
    call: CallTracker,
    permit: OwnedSemaphorePermit,
    validate: impl Fn(R) -> Result<R, Status> + Copy + Send + 'static,
) -> Responses<R> {
    let state = (responses, call, permit);
    futures::stream::unfold(state, move |(mut responses, mut call, permit)| async move {
        let next = responses.next().await;
        let next = next.map(|response| response.and_then(validate));
        match &next {
            Some(Ok(response)) => {
                call.record_sent();
                if response.is_last() {
                    call.record_request_completed();
                }
            }
            Some(Err(status)) => call.finish(status.code()),
            None => call.finish(Code::Ok),
        }
        next.map(|next| (next, (responses, call, permit)))
    })
    .boxed()
}

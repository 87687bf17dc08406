//! A gRPC client for the `orderer.AtomicBroadcast` service.

use futures::Stream;
use futures::future::ready;
use futures::stream::{self, StreamExt as _};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::orderer::BroadcastResponse;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, Bytes, StdError};
use tonic::{Request, Status, Streaming};

use super::messages::{ClientCodec, DeliverResponse, WireResponse};

/// Keeps the sending side of a streaming gRPC call open until this guard is dropped.
#[must_use = "dropping the guard closes the request stream"]
pub struct RequestStreamGuard {
    _close_on_drop: DropGuard,
}

/// Returns a stream that yields `request` and then stays open until the returned guard is dropped.
/// Closing the stream immediately would end the call, and never closing it would keep the
/// connection alive after its last user is gone.
pub fn single_request_stream<T: Send + 'static>(
    request: T,
) -> (impl Stream<Item = T> + Send + 'static, RequestStreamGuard) {
    let token = CancellationToken::new();
    let cancelled = stream::once(token.clone().cancelled_owned());
    let empty_tail = cancelled.filter_map(|()| ready(None));
    let _close_on_drop = token.drop_guard();
    (stream::iter([request]).chain(empty_tail), RequestStreamGuard { _close_on_drop })
}

/// A client for an orderer's Broadcast and Deliver methods, over any gRPC transport. Cheap to clone
/// if the transport is.
///
/// Both methods are bidirectional streams. Dropping the returned stream ends the call.
#[derive(Debug, Clone)]
pub struct AtomicBroadcastClient<T> {
    grpc: Grpc<T>,
}

impl<T> AtomicBroadcastClient<T>
where
    T: GrpcService<Body>,
    T::Error: Into<StdError>,
    T::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
{
    /// Creates a client that accepts responses of up to `max_response_bytes`. The limit must cover
    /// a whole block plus a few bytes of framing.
    pub fn new(connection: T, max_response_bytes: usize) -> Self {
        Self { grpc: Grpc::new(connection).max_decoding_message_size(max_response_bytes) }
    }

    /// Submits envelopes for ordering. The server sends one response per envelope, in order, and
    /// ends the call after any response other than `SUCCESS`.
    ///
    /// # Errors
    /// Returns an error if the call cannot be started. Later errors are yielded by the response
    /// stream.
    pub async fn broadcast(
        &mut self,
        envelopes: impl Stream<Item = RawEnvelope> + Send + 'static,
    ) -> Result<Streaming<BroadcastResponse>, Status> {
        self.call("/orderer.AtomicBroadcast/Broadcast", envelopes).await
    }

    /// Requests blocks. For each request (an envelope containing a `SeekInfo`), the server sends
    /// blocks followed by a status. It ends the call after any status other than `SUCCESS`.
    ///
    /// # Errors
    /// Returns an error if the call cannot be started. Later errors are yielded by the response
    /// stream.
    pub async fn deliver(
        &mut self,
        requests: impl Stream<Item = RawEnvelope> + Send + 'static,
    ) -> Result<Streaming<DeliverResponse>, Status> {
        self.call("/orderer.AtomicBroadcast/Deliver", requests).await
    }

    async fn call<R: WireResponse + Sync>(
        &mut self,
        path: &'static str,
        requests: impl Stream<Item = RawEnvelope> + Send + 'static,
    ) -> Result<Streaming<R>, Status> {
        self.grpc.ready().await.map_err(|error| {
            Status::unavailable(format!("the connection is not ready: {}", error.into()))
        })?;
        let request = Request::new(requests);
        let path = PathAndQuery::from_static(path);
        let call = self.grpc.streaming(request, path, ClientCodec::default());
        Ok(call.await?.into_inner())
    }
}

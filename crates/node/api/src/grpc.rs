//! The gRPC transport, which translates between protobuf messages and the RPC dispatcher.
//!
//! Start reading at [`router`]. Most routes come from the method table. The handlers in this file
//! serve the methods that stream, and those that start or await a flow.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::routing::{MethodRouter, any};
use axum::{Extension, Router};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prost::Message;
use prost::bytes::Bytes;
use quorate_rpc::methods::{self, GrpcCall, Visitor};
use quorate_rpc::wire::{self, BytesCodec, Wire, proto};
use quorate_rpc::{
    API_VERSION, AttachmentContent, ErrorCode, MAX_MESSAGE_BYTES, Method, RpcError, api,
};
use quorate_runtime::Tasks;
use quorate_runtime::listener::BindError;
use tonic::codec::Codec;
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::Layer as _;
use tower::service_fn;

use super::GRPC_INTERFACE;
use super::access::Caller;
use super::dispatcher::{RpcDispatcher, ServerState};
use super::feed::{self, Feed};
use super::listen::{ListenOptions, Listener};

/// The keep-alive ping interval for idle gRPC clients, and also the timeout for their response.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The maximum number of concurrent calls on one connection. The client queues any further calls.
const MAX_STREAMS: u32 = 4096;
/// The size in bytes at which a list response is split into another message.
const PART_BYTES: usize = 1024 * 1024;
/// The largest flow status, in bytes, that is sent with its result to RPC clients that watch all
/// flows. Such a client receives many statuses at once and holds them all in memory.
const MAX_FLOW_BYTES: usize = 1024 * 1024;
/// The HTTP/2 flow control window: the number of bytes that a client may send before the server has
/// read them.
const WINDOW_BYTES: u32 = 1024 * 1024;

/// A gRPC server whose port is bound but not yet served.
pub struct RpcServer {
    port: Listener,
}

impl RpcServer {
    /// Binds the gRPC port.
    pub async fn bind(options: &ListenOptions) -> Result<Self, BindError> {
        let port = Listener::open("RPC server", options, &[b"h2"]).await?;
        Ok(Self { port })
    }

    /// Returns the bound address, including the actual port.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Serves clients until `tasks` is stopped.
    ///
    /// Calls in progress are then completed. Streams and long polls are closed with `NOT_READY`, so
    /// that their clients fail over to another address.
    pub fn serve(self, tasks: &Tasks, dispatcher: Arc<RpcDispatcher>) {
        let owner = tasks.child("rpc");
        let known = dispatcher.known_logins.clone();
        let router = router(ServerState { dispatcher, shutdown: owner.shutdown().clone() });
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        self.port.serve(&owner, known, move |stream, connection| {
            let router = Extension(connection).layer(router.clone());
            http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        });
    }
}

type Reply<T> = Result<T, Status>;

fn router(server: ServerState) -> Router {
    let mut routes = RpcRoutes(vec![
        ("Hello", unary(hello)),
        ("StartFlow", unary(start_flow)),
        ("FlowStatus", unary(flow_status)),
        ("ListFlows", streaming(list_flows)),
        ("Hospital", streaming(hospital)),
        ("DumpCheckpoints", streaming(dump_checkpoints)),
        ("WatchFlows", streaming(watch_flows)),
        ("VaultTrack", streaming(vault_track)),
        ("WatchNetworkMap", streaming(watch_network_map)),
        ("OpenAttachment", streaming(open_attachment)),
        ("UploadAttachment", any(upload_attachment)),
    ]);
    methods::visit_all(&mut routes);
    // tonic's empty router responds to unknown paths with the status `UNIMPLEMENTED`.
    let mut router = Routes::default().into_axum_router();
    for (rpc, route) in routes.0 {
        let path = format!("/{GRPC_INTERFACE}/{rpc}");
        router = router.route(&path, route.with_state(server.clone()));
    }
    router.layer(middleware::from_fn_with_state(server, authenticate))
}

/// The gRPC route for each method that `node.proto` declares.
struct RpcRoutes(Vec<(&'static str, MethodRouter<ServerState>)>);

impl Visitor for RpcRoutes {
    fn visit_grpc<C: GrpcCall>(&mut self) {
        self.0.push((C::RPC, unary(table_call::<C>)));
    }
}

async fn table_call<C: GrpcCall>(
    server: ServerState,
    caller: Caller,
    request: C::ProtoRequest,
) -> Reply<C::ProtoResponse> {
    let method = C::METHOD;
    let bytes = Some(request.encoded_len() as u64);
    server.dispatcher.admit_body(&caller, method, bytes).await?;
    let request: C = wire::decode(request)?;
    Ok(server.call(&caller, request).await?.into_proto())
}

/// Authenticates a call before its body is read. Otherwise, unauthenticated clients could make the
/// server buffer thousands of large messages.
async fn authenticate(
    State(server): State<ServerState>,
    request: Request,
    next: Next,
) -> axum::response::Response {
    let (mut parts, body) = request.into_parts();
    match server.dispatcher.authenticate(&parts, GRPC_INTERFACE).await {
        Ok(caller) => {
            parts.extensions.insert(caller);
            next.run(Request::from_parts(parts, body)).await
        }
        Err(error) => Status::from(error).into_http(),
    }
}

/// Returns the gRPC framing for requests of type `Q` and responses of type `P`.
fn framing<Q: Message + Default + 'static, P: Message + 'static>() -> Grpc<ProstCodec<P, Q>> {
    limited(ProstCodec::default())
}

fn limited<C: Codec>(codec: C) -> Grpc<C> {
    Grpc::new(codec)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Returns a route that responds to one message with one message.
fn unary<Q, P, F>(handler: fn(ServerState, Caller, Q) -> F) -> MethodRouter<ServerState>
where
    Q: Message + Default + 'static,
    P: Message + 'static,
    F: Future<Output = Reply<P>> + Send + 'static,
{
    encoded_unary(Arc::new(move |server, caller, request| {
        Box::pin(async move {
            let request =
                Q::decode(request).map_err(|error| Status::internal(error.to_string()))?;
            let response = check_size(handler(server, caller, request).await?)?;
            Ok(Response::new(Bytes::from(response.encode_to_vec())))
        })
    }))
}

/// Handles a call whose request and response are encoded protobuf messages.
type EncodedHandler =
    dyn Fn(ServerState, Caller, Bytes) -> BoxFuture<'static, Reply<Response<Bytes>>> + Send + Sync;

/// The part of [`unary`] that is the same for all methods, and is therefore compiled only once.
fn encoded_unary(handler: Arc<EncodedHandler>) -> MethodRouter<ServerState> {
    any(
        move |State(server): State<ServerState>,
              Extension(caller): Extension<Caller>,
              request: Request| {
            let service = service_fn(move |message: tonic::Request<Bytes>| {
                handler(server.clone(), caller.clone(), message.into_inner())
            });
            async move { limited(BytesCodec).unary(service, request).await }
        },
    )
}

/// Returns a route that responds to one message with a stream of messages.
fn streaming<Q, P, F>(handler: fn(ServerState, Caller, Q) -> F) -> MethodRouter<ServerState>
where
    Q: Message + Default + 'static,
    P: Message + 'static,
    F: Future<Output = Reply<Feed<P>>> + Send + 'static,
{
    any(
        move |State(server): State<ServerState>,
              Extension(caller): Extension<Caller>,
              request: Request| {
            let service = service_fn(move |message: tonic::Request<Q>| {
                let reply = handler(server.clone(), caller.clone(), message.into_inner());
                async move { reply.await.map(stream_response) }
            });
            async move { framing::<Q, P>().server_streaming(service, request).await }
        },
    )
}

fn stream_response<P: Message + 'static>(
    messages: Feed<P>,
) -> Response<BoxStream<'static, Reply<P>>> {
    Response::new(messages.map(|message| check_size(message?)).boxed())
}

/// Rejects an oversized RPC response, with a clearer error than the gRPC library would give.
fn check_size<M: Message>(message: M) -> Reply<M> {
    let bytes = message.encoded_len();
    if bytes <= MAX_MESSAGE_BYTES {
        return Ok(message);
    }
    let message =
        format!("the response has {bytes} bytes, which exceeds the limit of {MAX_MESSAGE_BYTES}");
    let remedy = "request a smaller page, or less data per call";
    let error = RpcError::new(ErrorCode::TooLarge, message).with_remedy(remedy);
    Err(error.into())
}

async fn hello(
    server: ServerState,
    caller: Caller,
    request: proto::HelloRequest,
) -> Reply<proto::HelloReply> {
    let incarnation = server.dispatcher.hello(&caller)?;
    let client_version = request.api_version;
    if client_version == 0 || client_version > API_VERSION {
        tracing::debug!(
            client_version,
            ours = API_VERSION,
            "a client uses a different API version"
        );
    }
    Ok(proto::HelloReply {
        api_version: API_VERSION,
        release: server.dispatcher.release.clone(),
        legal_name: server.dispatcher.legal_name.to_string(),
        incarnation,
    })
}

async fn start_flow(
    server: ServerState,
    caller: Caller,
    request: proto::StartFlowRequest,
) -> Reply<proto::FlowHandle> {
    let method = Method::StartFlow;
    let bytes = Some(request.encoded_len() as u64);
    server.dispatcher.admit_body(&caller, method, bytes).await?;
    let request = wire::decode(request)?;
    let handle = server.call(&caller, methods::StartFlow { request }).await?;
    Ok(handle.into_proto())
}

async fn flow_status(
    server: ServerState,
    caller: Caller,
    request: proto::FlowStatusRequest,
) -> Reply<proto::FlowStatus> {
    let wait_millis = api::WaitMillis(request.wait_millis);
    let flow = match api::FlowKey::from_proto("key", request.key)? {
        api::FlowKey::Flow(flow_id) => {
            let request = methods::FlowStatus { flow_id, wait_millis };
            server.call(&caller, request).await?
        }
        api::FlowKey::Client(client_id) => {
            let request = methods::ReattachFlowWithClientId { client_id, wait_millis };
            server.call(&caller, request).await?
        }
    };
    Ok(match request.in_short {
        true => abbreviate(flow),
        false => flow.into_proto(),
    })
}

async fn list_flows(
    server: ServerState,
    caller: Caller,
    _: proto::Empty,
) -> Reply<Feed<proto::FlowList>> {
    let flows = server.call(&caller, methods::StateMachinesSnapshot {}).await?;
    Ok(in_parts(flows, |flows| proto::FlowList { flows }))
}

async fn hospital(
    server: ServerState,
    caller: Caller,
    _: proto::Empty,
) -> Reply<Feed<proto::HospitalList>> {
    let records = server.call(&caller, methods::HospitalSnapshot {}).await?;
    Ok(in_parts(records, |records| proto::HospitalList { records }))
}

async fn dump_checkpoints(
    server: ServerState,
    caller: Caller,
    _: proto::Empty,
) -> Reply<Feed<proto::Checkpoints>> {
    let all = server.call(&caller, methods::DumpCheckpoints {}).await?;
    Ok(in_parts(all, |checkpoints| proto::Checkpoints { checkpoints }))
}

async fn watch_flows(
    server: ServerState,
    caller: Caller,
    request: proto::WatchFlowsRequest,
) -> Reply<Feed<proto::FlowUpdates>> {
    let updates = feed::flows(server, caller, request.cursor).await?;
    let messages = updates.map_ok(|api::FlowUpdates { cursor, all, flows }| {
        let parts = split_into_parts(flows.into_iter().map(abbreviate).collect());
        let count = parts.len();
        stream::iter(parts).enumerate().map(move |(index, flows)| {
            Ok(proto::FlowUpdates { cursor, flows, all, more: index + 1 < count })
        })
    });
    Ok(messages.try_flatten().boxed())
}

async fn vault_track(
    server: ServerState,
    caller: Caller,
    request: proto::VaultTrackRequest,
) -> Reply<Feed<proto::VaultUpdate>> {
    let cursor =
        api::VaultCursor::new(request.incarnation, request.cursor).with_revision(request.revision);
    let after = (!request.from_now).then_some(cursor);
    let (start, updates) = feed::vault(server, caller, after).await?;
    let position = proto::VaultUpdate {
        cursor: start.position,
        incarnation: start.incarnation,
        revision: start.revision,
        position_only: true,
        ..Default::default()
    };
    let updates = updates.map_ok(api::VaultUpdate::into_proto);
    Ok(stream::iter([Ok(position)]).chain(updates).boxed())
}

async fn watch_network_map(
    server: ServerState,
    caller: Caller,
    _: proto::Empty,
) -> Reply<Feed<proto::NetworkMap>> {
    let maps = feed::network_map(server, caller, None).await?;
    Ok(maps.map_ok(|map| map.nodes.into_proto()).boxed())
}

async fn open_attachment(
    server: ServerState,
    caller: Caller,
    request: proto::AttachmentRequest,
) -> Reply<Feed<proto::AttachmentChunk>> {
    let id = Wire::from_proto("id", request.id)?;
    let content = server.call(&caller, methods::OpenAttachment { id }).await?;
    let mut size = content.size;
    let chunks = content.into_chunks().map_ok(move |piece| {
        let parts = piece.chunks(api::ATTACHMENT_CHUNK_BYTES).map(<[u8]>::to_vec);
        let chunks = parts.map(|data| Ok(proto::AttachmentChunk { data, size: size.take() }));
        stream::iter(Vec::<Result<_, RpcError>>::from_iter(chunks))
    });
    Ok(chunks.try_flatten().boxed())
}

async fn upload_attachment(
    State(server): State<ServerState>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> axum::http::Response<tonic::body::Body> {
    let service = service_fn(move |chunks: tonic::Request<Streaming<proto::AttachmentChunk>>| {
        receive_attachment(server.clone(), caller.clone(), chunks.into_inner())
    });
    framing().client_streaming(service, request).await
}

async fn receive_attachment(
    server: ServerState,
    caller: Caller,
    mut chunks: Streaming<proto::AttachmentChunk>,
) -> Reply<Response<proto::AttachmentIdReply>> {
    let method = Method::UploadAttachment;
    server.dispatcher.admit_body(&caller, method, None).await?;
    let first = chunks.message().await?;
    let size = first.as_ref().and_then(|chunk| chunk.size);
    let failed =
        |status: Status| RpcError::invalid(format!("the upload failed: {}", status.message()));
    let data = stream::iter(first.map(Ok)).chain(chunks).map_ok(|chunk| chunk.data).map_err(failed);
    let content = AttachmentContent::upload(size, data);
    let id = server.call(&caller, methods::UploadAttachment { content }).await?;
    Ok(Response::new(id.into_proto()))
}

/// Returns a list as a gRPC response stream, split into several messages if it is large.
fn in_parts<T: Wire<P>, P: Message, M: Send + 'static>(
    items: Vec<T>,
    message: fn(Vec<P>) -> M,
) -> Feed<M> {
    let parts = split_into_parts(items.into_iter().map(T::into_proto).collect());
    let messages: Vec<_> = parts.into_iter().map(|part| Ok(message(part))).collect();
    stream::iter(messages).boxed()
}

/// Converts a flow status for RPC clients that watch all flows, dropping the result and truncating
/// the error if the status is too large.
///
/// Results and errors can have any size, and must neither break a watcher's stream nor exhaust its
/// memory.
fn abbreviate(flow: api::FlowStatus) -> proto::FlowStatus {
    let mut flow: proto::FlowStatus = flow.into_proto();
    if flow.encoded_len() > MAX_FLOW_BYTES {
        flow.result_json = None;
        if let Some(error) = &mut flow.error {
            error.truncate(error.floor_char_boundary(PART_BYTES));
        }
    }
    flow
}

/// Splits a list into one or more parts of about [`PART_BYTES`] each. The list of all flows, for
/// example, may not fit into one message.
fn split_into_parts<M: Message>(items: Vec<M>) -> Vec<Vec<M>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size = item.encoded_len();
        if bytes > 0 && bytes + size > PART_BYTES {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
        bytes += size;
        part.push(item);
    }
    parts.push(part);
    parts
}

//! The gRPC transport, which translates between protobuf messages and the RPC dispatcher.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{self, State};
use axum::middleware::{self, Next};
use futures::stream::{self, Stream, StreamExt};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_ledger::vault::Cursor;
use quorate_rpc::api;
use quorate_rpc::wire::proto::node_rpc_server::{NodeRpc, NodeRpcServer};
use quorate_rpc::wire::{self, WireError, proto};
use quorate_rpc::{API_VERSION, ErrorCode, MAX_MESSAGE_BYTES, RpcError};
use quorate_runtime::listener::BindError;
use quorate_runtime::{Shutdown, Tasks};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::GRPC_INTERFACE;
use super::access::{self, Caller};
use super::dispatcher::{self, RpcDispatcher};
use super::feed::{FlowFeed, NetworkMapFeed, VaultFeed};
use super::listen::{ListenOptions, Listener};

/// The keep-alive ping interval for idle clients, and the timeout for their response.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(20));
/// The maximum number of concurrent calls on one connection. The client queues any further calls.
const MAX_STREAMS: u32 = 4096;
/// The size in bytes at which a list response is split into another message.
const PART_BYTES: usize = 1024 * 1024;
/// The largest flow status, in bytes, that is sent to watchers with its result. A watcher receives
/// many flows at once and must hold them all in memory.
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
        let auth_layer = middleware::from_fn_with_state(Arc::clone(&dispatcher), auth_middleware);
        let grpc_service = GrpcService {
            dispatcher,
            shutdown: owner.shutdown().clone(),
        };
        let service = NodeRpcServer::new(grpc_service)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let router = Routes::new(service).into_axum_router().layer(auth_layer);
        let (interval, keep_alive_timeout) = KEEP_ALIVE;
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new())
            .keep_alive_interval(interval)
            .keep_alive_timeout(keep_alive_timeout)
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        self.port.serve(&owner, move |stream, connection| {
            let router = router.clone().layer(Extension(connection));
            http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        });
    }
}

/// Drops the JSON form of the states if a vault update exceeds the message size limit.
///
/// The JSON only repeats the states' bytes, and a large transaction must not block the stream
/// forever.
fn fit_to_message(mut update: proto::VaultUpdate) -> proto::VaultUpdate {
    if prost::Message::encoded_len(&update) > MAX_MESSAGE_BYTES {
        let states = update.produced.iter_mut().chain(&mut update.consumed);
        states.for_each(|state| state.content_json = None);
    }
    update
}

/// Converts a flow status for watchers, dropping the result and truncating the error if the status
/// is too large.
///
/// Results and errors can have any size, and must neither break a watcher's stream nor exhaust its
/// memory.
fn abbreviate(flow: api::FlowStatus) -> proto::FlowStatus {
    let mut flow = proto::FlowStatus::from(flow);
    if prost::Message::encoded_len(&flow) > MAX_FLOW_BYTES {
        flow.result_json = None;
        if let Some(error) = &mut flow.error {
            error.truncate(error.floor_char_boundary(PART_BYTES));
        }
    }
    flow
}

/// Splits a list into one or more parts of about [`PART_BYTES`] each. The list of all flows, for
/// example, may not fit into one message.
fn split_into_parts<T, M: prost::Message + From<T>>(items: Vec<T>) -> Vec<Vec<M>> {
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for item in items.into_iter().map(M::from) {
        let size = item.encoded_len();
        if bytes > 0 && bytes + size > PART_BYTES {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        if let Some(part) = parts.last_mut() {
            part.push(item);
        }
    }
    parts
}

#[derive(Clone)]
struct GrpcService {
    dispatcher: Arc<RpcDispatcher>,
    shutdown: Shutdown,
}

type Reply<T> = Result<Response<T>, Status>;
type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Converts the error for an invalid request field into a gRPC status.
fn invalid_argument(error: WireError) -> Status {
    RpcError::invalid(error.to_string()).to_status()
}

/// Wraps a message in a response. An oversized message yields an error that is more helpful than
/// the transport's own.
fn reply<M: prost::Message>(message: M) -> Reply<M> {
    let bytes = message.encoded_len();
    if bytes <= MAX_MESSAGE_BYTES {
        return Ok(Response::new(message));
    }
    Err(RpcError::new(
        ErrorCode::TooLarge,
        format!("the response has {bytes} bytes, which exceeds the limit of {MAX_MESSAGE_BYTES}"),
    )
    .with_remedy("request a smaller page, or less data per call")
    .to_status())
}

fn respond<T, M: prost::Message + From<T>>(outcome: Result<T, RpcError>) -> Reply<M> {
    match outcome {
        Ok(value) => reply(M::from(value)),
        Err(error) => Err(error.to_status()),
    }
}

/// Returns a list as a stream of as many messages as it needs.
fn respond_in_parts<T, P, M>(
    outcome: Result<Vec<T>, RpcError>,
    list: impl Fn(Vec<P>) -> M + Send + 'static,
) -> Reply<ResponseStream<M>>
where
    P: prost::Message + From<T> + 'static,
    M: 'static,
{
    let items = outcome.map_err(|error| error.to_status())?;
    let messages = split_into_parts(items)
        .into_iter()
        .map(move |part| Ok(list(part)));
    Ok(Response::new(Box::pin(stream::iter(messages))))
}

fn respond_bool(outcome: Result<bool, RpcError>) -> Reply<proto::BoolReply> {
    match outcome {
        Ok(value) => reply(proto::BoolReply { value }),
        Err(error) => Err(error.to_status()),
    }
}

/// Authenticates a call before its body is read. Otherwise, unauthenticated clients could make the
/// server buffer thousands of large messages.
async fn auth_middleware(
    State(dispatcher): State<Arc<RpcDispatcher>>,
    mut request: extract::Request,
    next: Next,
) -> axum::response::Response {
    let caller = authenticate(&dispatcher, &request);
    match caller {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(error) => error.to_status().into_http(),
    }
}

fn authenticate(
    dispatcher: &RpcDispatcher,
    request: &extract::Request,
) -> Result<Caller, RpcError> {
    let connection = request
        .extensions()
        .get::<access::Connection>()
        .ok_or_else(|| RpcError::internal("the request has no connection information"))?;
    let authorization = request.headers().get("authorization");
    let traceparent = request.headers().get("traceparent");
    dispatcher.authenticate(
        connection,
        authorization.map(|value| value.as_bytes()),
        GRPC_INTERFACE,
        request.uri().path(),
        traceparent.map(|value| value.as_bytes()),
    )
}

/// Returns the caller that [`auth_middleware`] has authenticated.
fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| RpcError::internal("the request bypassed authentication").to_status())
}

#[tonic::async_trait]
impl NodeRpc for GrpcService {
    async fn hello(&self, request: Request<proto::HelloRequest>) -> Reply<proto::HelloReply> {
        let caller = caller(&request)?;
        self.dispatcher
            .hello(&caller)
            .map_err(|error| error.to_status())?;
        let client_version = request.get_ref().api_version;
        if client_version == 0 || client_version > API_VERSION {
            tracing::debug!(
                client_version,
                ours = API_VERSION,
                "a client uses a different API version"
            );
        }
        reply(proto::HelloReply {
            api_version: API_VERSION,
            release: self.dispatcher.release().to_owned(),
            legal_name: self.dispatcher.legal_name().to_string(),
        })
    }

    async fn start_flow(
        &self,
        request: Request<proto::StartFlowRequest>,
    ) -> Reply<proto::FlowHandle> {
        let caller = caller(&request)?;
        let start = api::StartFlow::try_from(request.into_inner()).map_err(invalid_argument)?;
        respond(self.dispatcher.start_flow(&caller, start).await)
    }

    async fn flow_status(
        &self,
        request: Request<proto::FlowStatusRequest>,
    ) -> Reply<proto::FlowStatus> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let key = api::FlowKey::try_from(request.key).map_err(invalid_argument)?;
        let wait = Duration::from_millis(request.wait_millis);
        let outcome = tokio::select! {
            outcome = self.dispatcher.flow_status(&caller, key, wait) => outcome,
            () = self.shutdown.requested(), if !wait.is_zero() => Err(dispatcher::stopping_error()),
        };
        match outcome {
            Ok(flow) if request.in_short => reply(abbreviate(flow)),
            outcome => respond(outcome),
        }
    }

    async fn remove_client_id(
        &self,
        request: Request<proto::ClientIdRequest>,
    ) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let id = wire::client_id(request.client_id).map_err(invalid_argument)?;
        let removed = self
            .dispatcher
            .remove_client_id(&caller, id, request.as_admin);
        respond_bool(removed.await)
    }

    async fn finished_flows_with_client_ids(
        &self,
        request: Request<proto::FinishedFlowsRequest>,
    ) -> Reply<proto::FinishedFlows> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let after = request.after.map(wire::client_id).transpose();
        let after = after.map_err(invalid_argument)?;
        let finished =
            self.dispatcher
                .finished_flows_with_client_ids(&caller, after, request.as_admin);
        respond(finished.await)
    }

    type ListFlowsStream = ResponseStream<proto::FlowList>;

    async fn list_flows(&self, request: Request<proto::Empty>) -> Reply<Self::ListFlowsStream> {
        let caller = caller(&request)?;
        respond_in_parts(self.dispatcher.flows(&caller).await, |flows| {
            proto::FlowList { flows }
        })
    }

    type WatchFlowsStream = ResponseStream<proto::FlowUpdates>;

    async fn watch_flows(
        &self,
        request: Request<proto::WatchFlowsRequest>,
    ) -> Reply<Self::WatchFlowsStream> {
        let caller = caller(&request)?;
        let after = request.get_ref().cursor;
        let feed = FlowFeed::open(&self.dispatcher, &caller, after, self.shutdown.clone());
        let feed = feed.await.map_err(|error| error.to_status())?;
        let updates = feed.into_stream().flat_map(|update| {
            let messages: Vec<Result<_, Status>> = match update {
                Ok(api::FlowUpdates { cursor, all, flows }) => {
                    let flows: Vec<_> = flows.into_iter().map(abbreviate).collect();
                    let parts = split_into_parts(flows);
                    let mut remaining = parts.len();
                    let messages = parts.into_iter().map(|flows| {
                        remaining -= 1;
                        Ok(proto::FlowUpdates {
                            cursor,
                            flows,
                            all,
                            more: remaining > 0,
                        })
                    });
                    messages.collect()
                }
                Err(error) => vec![Err(error.to_status())],
            };
            stream::iter(messages)
        });
        Ok(Response::new(Box::pin(updates)))
    }

    async fn kill_flow(&self, request: Request<proto::FlowIdRequest>) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let flow =
            wire::parse_field("flow_id", &request.get_ref().flow_id).map_err(invalid_argument)?;
        respond_bool(self.dispatcher.kill_flow(&caller, flow).await)
    }

    async fn pause_flow(&self, request: Request<proto::FlowIdRequest>) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let flow =
            wire::parse_field("flow_id", &request.get_ref().flow_id).map_err(invalid_argument)?;
        respond_bool(self.dispatcher.pause_flow(&caller, flow).await)
    }

    async fn retry_flow(&self, request: Request<proto::FlowIdRequest>) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let flow =
            wire::parse_field("flow_id", &request.get_ref().flow_id).map_err(invalid_argument)?;
        respond_bool(self.dispatcher.retry_flow(&caller, flow).await)
    }

    async fn control_flows(
        &self,
        request: Request<proto::ControlFlowsRequest>,
    ) -> Reply<proto::CountReply> {
        let caller = caller(&request)?;
        let action =
            api::FlowControl::try_from(request.get_ref().action()).map_err(invalid_argument)?;
        match self.dispatcher.control_flows(&caller, action).await {
            Ok(count) => reply(proto::CountReply { count }),
            Err(error) => Err(error.to_status()),
        }
    }

    type HospitalStream = ResponseStream<proto::HospitalList>;

    async fn hospital(&self, request: Request<proto::Empty>) -> Reply<Self::HospitalStream> {
        let caller = caller(&request)?;
        respond_in_parts(self.dispatcher.hospital(&caller).await, |records| {
            proto::HospitalList { records }
        })
    }

    type DumpCheckpointsStream = ResponseStream<proto::Checkpoints>;

    async fn dump_checkpoints(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<Self::DumpCheckpointsStream> {
        let caller = caller(&request)?;
        respond_in_parts(
            self.dispatcher.dump_checkpoints(&caller).await,
            |checkpoints| proto::Checkpoints { checkpoints },
        )
    }

    async fn registered_flows(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::RegisteredFlowsReply> {
        let caller = caller(&request)?;
        respond(self.dispatcher.registered_flows(&caller).await)
    }

    async fn vault_query(
        &self,
        request: Request<proto::VaultQueryRequest>,
    ) -> Reply<proto::VaultPage> {
        let caller = caller(&request)?;
        let query = wire::parse_json("query_json", &request.get_ref().query_json)
            .map_err(invalid_argument)?;
        respond(self.dispatcher.vault_query(&caller, query).await)
    }

    type VaultTrackStream = ResponseStream<proto::VaultUpdate>;

    async fn vault_track(
        &self,
        request: Request<proto::VaultTrackRequest>,
    ) -> Reply<Self::VaultTrackStream> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let after = (!request.from_now).then_some(Cursor(request.cursor));
        let feed = VaultFeed::open(&self.dispatcher, &caller, after, self.shutdown.clone()).await;
        let feed = feed.map_err(|error| error.to_status())?;
        let position = proto::VaultUpdate {
            cursor: feed.position().0,
            position_only: true,
            ..Default::default()
        };
        let updates = feed.into_stream().map(|update| match update {
            Ok(update) => Ok(fit_to_message(proto::VaultUpdate::from(update))),
            Err(error) => Err(error.to_status()),
        });
        let updates = stream::iter([Ok(position)]).chain(updates);
        Ok(Response::new(Box::pin(updates)))
    }

    async fn transaction(
        &self,
        request: Request<proto::TransactionRequest>,
    ) -> Reply<proto::TransactionReply> {
        let caller = caller(&request)?;
        let id = wire::parse_field("tx", &request.get_ref().tx).map_err(invalid_argument)?;
        respond(self.dispatcher.transaction(&caller, id).await)
    }

    async fn upload_attachment(
        &self,
        request: Request<Streaming<proto::AttachmentChunk>>,
    ) -> Reply<proto::AttachmentIdReply> {
        let caller = caller(&request)?;
        self.dispatcher
            .admit_upload(&caller)
            .await
            .map_err(|error| error.to_status())?;
        let mut chunks = request.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            dispatcher::check_attachment_size(bytes.len() + chunk.data.len().max(1))
                .map_err(|error| error.to_status())?;
            bytes.extend_from_slice(&chunk.data);
        }
        match self.dispatcher.upload_attachment(&caller, bytes).await {
            Ok(id) => reply(proto::AttachmentIdReply { id: id.to_string() }),
            Err(error) => Err(error.to_status()),
        }
    }

    async fn attachment_exists(
        &self,
        request: Request<proto::AttachmentRequest>,
    ) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let id = wire::parse_field("id", &request.get_ref().id).map_err(invalid_argument)?;
        respond_bool(self.dispatcher.attachment_exists(&caller, id).await)
    }

    async fn query_attachments(
        &self,
        request: Request<proto::AttachmentQuery>,
    ) -> Reply<proto::AttachmentList> {
        let caller = caller(&request)?;
        let query = request.into_inner().into();
        respond(self.dispatcher.query_attachments(&caller, query).await)
    }

    type OpenAttachmentStream = ResponseStream<proto::AttachmentChunk>;

    async fn open_attachment(
        &self,
        request: Request<proto::AttachmentRequest>,
    ) -> Reply<Self::OpenAttachmentStream> {
        let caller = caller(&request)?;
        let id = wire::parse_field("id", &request.get_ref().id).map_err(invalid_argument)?;
        let outcome = self.dispatcher.open_attachment(&caller, id).await;
        let bytes = outcome.map_err(|error| error.to_status())?;
        let chunks: Vec<_> = bytes
            .chunks(api::ATTACHMENT_CHUNK_BYTES)
            .map(|data| {
                Ok(proto::AttachmentChunk {
                    data: data.to_vec(),
                })
            })
            .collect();
        Ok(Response::new(Box::pin(stream::iter(chunks))))
    }

    async fn node_info(&self, request: Request<proto::Empty>) -> Reply<proto::NodeInfoReply> {
        let caller = caller(&request)?;
        respond(self.dispatcher.node_info(&caller).await)
    }

    async fn network_map_snapshot(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::NetworkMap> {
        let caller = caller(&request)?;
        respond(self.dispatcher.network_map_snapshot(&caller).await)
    }

    type WatchNetworkMapStream = ResponseStream<proto::NetworkMap>;

    async fn watch_network_map(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<Self::WatchNetworkMapStream> {
        let caller = caller(&request)?;
        let feed =
            NetworkMapFeed::open(&self.dispatcher, &caller, None, self.shutdown.clone()).await;
        let feed = feed.map_err(|error| error.to_status())?;
        let maps = feed.into_stream().map(|map| {
            let message: Reply<proto::NetworkMap> = respond(map.map(|map| map.nodes));
            message.map(Response::into_inner)
        });
        Ok(Response::new(Box::pin(maps)))
    }

    async fn notary_identities(&self, request: Request<proto::Empty>) -> Reply<proto::PartyList> {
        let caller = caller(&request)?;
        respond(self.dispatcher.notary_identities(&caller).await)
    }

    async fn network_parameters(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::NetworkParametersReply> {
        let caller = caller(&request)?;
        respond(self.dispatcher.network_parameters(&caller).await)
    }

    async fn accept_new_network_parameters(
        &self,
        request: Request<proto::AcceptParametersRequest>,
    ) -> Reply<proto::Empty> {
        let caller = caller(&request)?;
        let hash = wire::parse_field("parameters_hash", &request.get_ref().parameters_hash);
        let hash = hash.map_err(invalid_argument)?;
        let outcome = self
            .dispatcher
            .accept_new_network_parameters(&caller, hash)
            .await;
        outcome.map_err(|error| error.to_status())?;
        reply(proto::Empty {})
    }

    async fn party_from_name(
        &self,
        request: Request<proto::PartyFromNameRequest>,
    ) -> Reply<proto::PartyReply> {
        let caller = caller(&request)?;
        let name = wire::parse_field("name", &request.get_ref().name).map_err(invalid_argument)?;
        match self.dispatcher.party_from_name(&caller, name).await {
            Ok(party) => reply(proto::PartyReply {
                party: party.map(wire::party_to_proto),
            }),
            Err(error) => Err(error.to_status()),
        }
    }

    async fn current_node_time(&self, request: Request<proto::Empty>) -> Reply<proto::TimeReply> {
        let caller = caller(&request)?;
        match self.dispatcher.current_node_time(&caller).await {
            Ok(now) => reply(proto::TimeReply {
                micros: now.as_micros(),
            }),
            Err(error) => Err(error.to_status()),
        }
    }

    async fn diagnostics(&self, request: Request<proto::Empty>) -> Reply<proto::DiagnosticsReply> {
        let caller = caller(&request)?;
        respond(self.dispatcher.diagnostics(&caller).await)
    }

    async fn set_flows_draining_mode(
        &self,
        request: Request<proto::SetDrainingRequest>,
    ) -> Reply<proto::Empty> {
        let caller = caller(&request)?;
        let enabled = request.get_ref().enabled;
        let outcome = self
            .dispatcher
            .set_flows_draining_mode(&caller, enabled)
            .await;
        outcome.map_err(|error| error.to_status())?;
        reply(proto::Empty {})
    }

    async fn is_flows_draining_mode(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        respond_bool(self.dispatcher.is_flows_draining_mode(&caller).await)
    }

    async fn graceful_shutdown(
        &self,
        request: Request<proto::ShutdownRequest>,
    ) -> Reply<proto::Empty> {
        let caller = caller(&request)?;
        let outcome = self
            .dispatcher
            .graceful_shutdown(&caller, request.get_ref().drain)
            .await;
        outcome.map_err(|error| error.to_status())?;
        reply(proto::Empty {})
    }
}

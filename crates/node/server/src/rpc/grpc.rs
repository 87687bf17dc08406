//! The gRPC edge: translates between messages and the desk.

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
use quorate_runtime::{Shutdown, Tasks};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::GRPC_INTERFACE;
use super::access::{self, Caller};
use super::desk::{self, Desk};
use super::feed::{FlowFeed, NetworkMapFeed, VaultFeed};
use super::listen::{BindError, ListenOptions, Port};

/// How often a silent client is pinged, and how long it may take to answer.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(20));
/// Calls under way on one connection; further ones wait at the client.
const MAX_STREAMS: u32 = 4096;
/// After how many bytes of a list the next message begins.
const PART_BYTES: usize = 1024 * 1024;
/// Largest flow that is told with its result to whoever watches flows: he hears of many at once, and has to hold them all.
const MAX_FLOW_BYTES: usize = 1024 * 1024;
/// HTTP/2 windows: what a client may send ahead.
const WINDOW_BYTES: u32 = 1024 * 1024;

/// The gRPC port, open but not yet served.
pub struct RpcServer {
    port: Port,
}

impl RpcServer {
    /// Opens the port.
    pub async fn bind(options: &ListenOptions) -> Result<Self, BindError> {
        let port = Port::open("RPC server", options, &[b"h2"]).await?;
        Ok(Self { port })
    }

    /// The address that was opened, with the real port.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Serves until the owner stops. Calls under way then are finished; streams and long polls
    /// are ended with `NOT_READY`, so that their clients go elsewhere.
    pub fn serve(self, tasks: &Tasks, desk: Arc<Desk>) {
        let owner = tasks.child("rpc");
        let admission = middleware::from_fn_with_state(Arc::clone(&desk), admit);
        let edge = Edge {
            desk,
            shutdown: owner.shutdown().clone(),
        };
        let service = NodeRpcServer::new(edge)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let router = Routes::new(service).into_axum_router().layer(admission);
        let (interval, patience) = KEEP_ALIVE;
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.timer(TokioTimer::new())
            .keep_alive_interval(interval)
            .keep_alive_timeout(patience)
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        self.port.serve(&owner, move |stream, connection| {
            let router = router.clone().layer(Extension(connection));
            http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        });
    }
}

/// An update that a message can carry. The readable fields repeat what the states' bytes say, so
/// they are what is left out where there is too much of both: a stream must not stop at a large
/// transaction for ever.
fn fitted(mut update: proto::VaultUpdate) -> proto::VaultUpdate {
    if prost::Message::encoded_len(&update) > MAX_MESSAGE_BYTES {
        let states = update.produced.iter_mut().chain(&mut update.consumed);
        states.for_each(|state| state.content_json = None);
    }
    update
}

/// A flow for whoever watches flows. Applications end theirs with results and errors of any size, which must neither stop
/// him nor fill his memory.
fn in_short(flow: api::FlowStatus) -> proto::FlowStatus {
    let mut flow = proto::FlowStatus::from(flow);
    if prost::Message::encoded_len(&flow) > MAX_FLOW_BYTES {
        flow.result_json = None;
        if let Some(error) = &mut flow.error {
            error.truncate(error.floor_char_boundary(PART_BYTES));
        }
    }
    flow
}

/// A list for as many messages as it takes, one at least: all flows that a node has can be more than one message carries.
fn in_parts<T, M: prost::Message + From<T>>(items: Vec<T>) -> Vec<Vec<M>> {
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
struct Edge {
    desk: Arc<Desk>,
    shutdown: Shutdown,
}

type Reply<T> = Result<Response<T>, Status>;
type Out<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A message of a client that has a field that cannot be.
fn invalid(error: WireError) -> Status {
    RpcError::invalid(error.to_string()).to_status()
}

/// An answer as a message, or a refusal that tells more than the transport's own.
fn reply<M: prost::Message>(message: M) -> Reply<M> {
    let bytes = message.encoded_len();
    if bytes <= MAX_MESSAGE_BYTES {
        return Ok(Response::new(message));
    }
    Err(RpcError::new(
        ErrorCode::TooLarge,
        format!("the answer has {bytes} bytes; at most {MAX_MESSAGE_BYTES} are sent"),
    )
    .with_remedy("ask for a smaller page, or for less at once")
    .to_status())
}

fn answer<T, M: prost::Message + From<T>>(outcome: Result<T, RpcError>) -> Reply<M> {
    match outcome {
        Ok(value) => reply(M::from(value)),
        Err(error) => Err(error.to_status()),
    }
}

/// An answer that is a list, in as many messages as it takes.
fn answer_in_parts<T, P, M>(
    outcome: Result<Vec<T>, RpcError>,
    list: impl Fn(Vec<P>) -> M + Send + 'static,
) -> Reply<Out<M>>
where
    P: prost::Message + From<T> + 'static,
    M: 'static,
{
    let items = outcome.map_err(|error| error.to_status())?;
    let messages = in_parts(items).into_iter().map(move |part| Ok(list(part)));
    Ok(Response::new(Box::pin(stream::iter(messages))))
}

fn yes_or_no(outcome: Result<bool, RpcError>) -> Reply<proto::BoolReply> {
    match outcome {
        Ok(value) => reply(proto::BoolReply { value }),
        Err(error) => Err(error.to_status()),
    }
}

/// Finds out who calls before anything is read of what he sends: strangers could have thousands of
/// large messages put together here.
async fn admit(
    State(desk): State<Arc<Desk>>,
    mut request: extract::Request,
    next: Next,
) -> axum::response::Response {
    let caller = identify(&desk, &request);
    match caller {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(error) => error.to_status().into_http(),
    }
}

fn identify(desk: &Desk, request: &extract::Request) -> Result<Caller, RpcError> {
    let connection = request
        .extensions()
        .get::<access::Connection>()
        .ok_or_else(|| RpcError::internal("the connection has no address"))?;
    let authorization = request.headers().get("authorization");
    let traceparent = request.headers().get("traceparent");
    desk.identify(
        connection,
        authorization.map(|value| value.as_bytes()),
        GRPC_INTERFACE,
        request.uri().path(),
        traceparent.map(|value| value.as_bytes()),
    )
}

/// Whom [`admit`] has found.
fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    caller.ok_or_else(|| RpcError::internal("nobody has asked who calls").to_status())
}

#[tonic::async_trait]
impl NodeRpc for Edge {
    async fn hello(&self, request: Request<proto::HelloRequest>) -> Reply<proto::HelloReply> {
        let caller = caller(&request)?;
        self.desk
            .hello(&caller)
            .map_err(|error| error.to_status())?;
        let theirs = request.get_ref().api_version;
        if theirs == 0 || theirs > API_VERSION {
            tracing::debug!(
                theirs,
                ours = API_VERSION,
                "a client speaks another version of the API"
            );
        }
        reply(proto::HelloReply {
            api_version: API_VERSION,
            release: self.desk.release().to_owned(),
            legal_name: self.desk.legal_name().to_string(),
        })
    }

    async fn start_flow(
        &self,
        request: Request<proto::StartFlowRequest>,
    ) -> Reply<proto::FlowHandle> {
        let caller = caller(&request)?;
        let start = api::StartFlow::try_from(request.into_inner()).map_err(invalid)?;
        answer(self.desk.start_flow(&caller, start).await)
    }

    async fn flow_status(
        &self,
        request: Request<proto::FlowStatusRequest>,
    ) -> Reply<proto::FlowStatus> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let key = api::FlowKey::try_from(request.key).map_err(invalid)?;
        let wait = Duration::from_millis(request.wait_millis);
        let outcome = tokio::select! {
            outcome = self.desk.flow_status(&caller, key, wait) => outcome,
            () = self.shutdown.requested(), if !wait.is_zero() => Err(desk::stopping()),
        };
        match outcome {
            Ok(flow) if request.in_short => reply(in_short(flow)),
            outcome => answer(outcome),
        }
    }

    async fn remove_client_id(
        &self,
        request: Request<proto::ClientIdRequest>,
    ) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let id = wire::client_id(request.client_id).map_err(invalid)?;
        let removed = self.desk.remove_client_id(&caller, id, request.as_admin);
        yes_or_no(removed.await)
    }

    async fn finished_flows_with_client_ids(
        &self,
        request: Request<proto::FinishedFlowsRequest>,
    ) -> Reply<proto::FinishedFlows> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let after = request.after.map(wire::client_id).transpose();
        let after = after.map_err(invalid)?;
        let finished = self
            .desk
            .finished_flows_with_client_ids(&caller, after, request.as_admin);
        answer(finished.await)
    }

    type ListFlowsStream = Out<proto::FlowList>;

    async fn list_flows(&self, request: Request<proto::Empty>) -> Reply<Self::ListFlowsStream> {
        let caller = caller(&request)?;
        answer_in_parts(self.desk.flows(&caller).await, |flows| proto::FlowList {
            flows,
        })
    }

    type WatchFlowsStream = Out<proto::FlowUpdates>;

    async fn watch_flows(
        &self,
        request: Request<proto::WatchFlowsRequest>,
    ) -> Reply<Self::WatchFlowsStream> {
        let caller = caller(&request)?;
        let after = request.get_ref().cursor;
        let feed = FlowFeed::open(&self.desk, &caller, after, self.shutdown.clone());
        let feed = feed.await.map_err(|error| error.to_status())?;
        let updates = feed.into_stream().flat_map(|update| {
            let messages: Vec<Result<_, Status>> = match update {
                Ok(api::FlowUpdates { cursor, all, flows }) => {
                    let flows: Vec<_> = flows.into_iter().map(in_short).collect();
                    let parts = in_parts(flows);
                    let mut left = parts.len();
                    let messages = parts.into_iter().map(|flows| {
                        left -= 1;
                        Ok(proto::FlowUpdates {
                            cursor,
                            flows,
                            all,
                            more: left > 0,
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
        let flow = wire::parsed("flow_id", &request.get_ref().flow_id).map_err(invalid)?;
        yes_or_no(self.desk.kill_flow(&caller, flow).await)
    }

    async fn pause_flow(&self, request: Request<proto::FlowIdRequest>) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let flow = wire::parsed("flow_id", &request.get_ref().flow_id).map_err(invalid)?;
        yes_or_no(self.desk.pause_flow(&caller, flow).await)
    }

    async fn retry_flow(&self, request: Request<proto::FlowIdRequest>) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let flow = wire::parsed("flow_id", &request.get_ref().flow_id).map_err(invalid)?;
        yes_or_no(self.desk.retry_flow(&caller, flow).await)
    }

    async fn control_flows(
        &self,
        request: Request<proto::ControlFlowsRequest>,
    ) -> Reply<proto::CountReply> {
        let caller = caller(&request)?;
        let action = api::FlowControl::try_from(request.get_ref().action()).map_err(invalid)?;
        match self.desk.control_flows(&caller, action).await {
            Ok(count) => reply(proto::CountReply { count }),
            Err(error) => Err(error.to_status()),
        }
    }

    type HospitalStream = Out<proto::HospitalList>;

    async fn hospital(&self, request: Request<proto::Empty>) -> Reply<Self::HospitalStream> {
        let caller = caller(&request)?;
        answer_in_parts(self.desk.hospital(&caller).await, |records| {
            proto::HospitalList { records }
        })
    }

    type DumpCheckpointsStream = Out<proto::Checkpoints>;

    async fn dump_checkpoints(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<Self::DumpCheckpointsStream> {
        let caller = caller(&request)?;
        answer_in_parts(self.desk.dump_checkpoints(&caller).await, |checkpoints| {
            proto::Checkpoints { checkpoints }
        })
    }

    async fn registered_flows(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::RegisteredFlowsReply> {
        let caller = caller(&request)?;
        answer(self.desk.registered_flows(&caller).await)
    }

    async fn vault_query(
        &self,
        request: Request<proto::VaultQueryRequest>,
    ) -> Reply<proto::VaultPage> {
        let caller = caller(&request)?;
        let query = wire::json("query_json", &request.get_ref().query_json).map_err(invalid)?;
        answer(self.desk.vault_query(&caller, query).await)
    }

    type VaultTrackStream = Out<proto::VaultUpdate>;

    async fn vault_track(
        &self,
        request: Request<proto::VaultTrackRequest>,
    ) -> Reply<Self::VaultTrackStream> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let after = (!request.from_now).then_some(Cursor(request.cursor));
        let feed = VaultFeed::open(&self.desk, &caller, after, self.shutdown.clone()).await;
        let feed = feed.map_err(|error| error.to_status())?;
        let position = proto::VaultUpdate {
            cursor: feed.position().0,
            position_only: true,
            ..Default::default()
        };
        let updates = feed.into_stream().map(|update| match update {
            Ok(update) => Ok(fitted(proto::VaultUpdate::from(update))),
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
        let id = wire::parsed("tx", &request.get_ref().tx).map_err(invalid)?;
        answer(self.desk.transaction(&caller, id).await)
    }

    async fn upload_attachment(
        &self,
        request: Request<Streaming<proto::AttachmentChunk>>,
    ) -> Reply<proto::AttachmentIdReply> {
        let caller = caller(&request)?;
        self.desk
            .admit_upload(&caller)
            .await
            .map_err(|error| error.to_status())?;
        let mut chunks = request.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            desk::attachment_size(bytes.len() + chunk.data.len().max(1))
                .map_err(|error| error.to_status())?;
            bytes.extend_from_slice(&chunk.data);
        }
        match self.desk.upload_attachment(&caller, bytes).await {
            Ok(id) => reply(proto::AttachmentIdReply { id: id.to_string() }),
            Err(error) => Err(error.to_status()),
        }
    }

    async fn attachment_exists(
        &self,
        request: Request<proto::AttachmentRequest>,
    ) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        let id = wire::parsed("id", &request.get_ref().id).map_err(invalid)?;
        yes_or_no(self.desk.attachment_exists(&caller, id).await)
    }

    async fn query_attachments(
        &self,
        request: Request<proto::AttachmentQuery>,
    ) -> Reply<proto::AttachmentList> {
        let caller = caller(&request)?;
        let query = request.into_inner().into();
        answer(self.desk.query_attachments(&caller, query).await)
    }

    type OpenAttachmentStream = Out<proto::AttachmentChunk>;

    async fn open_attachment(
        &self,
        request: Request<proto::AttachmentRequest>,
    ) -> Reply<Self::OpenAttachmentStream> {
        let caller = caller(&request)?;
        let id = wire::parsed("id", &request.get_ref().id).map_err(invalid)?;
        let outcome = self.desk.open_attachment(&caller, id).await;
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
        answer(self.desk.node_info(&caller).await)
    }

    async fn network_map_snapshot(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::NetworkMap> {
        let caller = caller(&request)?;
        answer(self.desk.network_map_snapshot(&caller).await)
    }

    type WatchNetworkMapStream = Out<proto::NetworkMap>;

    async fn watch_network_map(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<Self::WatchNetworkMapStream> {
        let caller = caller(&request)?;
        let feed = NetworkMapFeed::open(&self.desk, &caller, None, self.shutdown.clone()).await;
        let feed = feed.map_err(|error| error.to_status())?;
        let maps = feed.into_stream().map(|map| {
            let message: Reply<proto::NetworkMap> = answer(map.map(|map| map.nodes));
            message.map(Response::into_inner)
        });
        Ok(Response::new(Box::pin(maps)))
    }

    async fn notary_identities(&self, request: Request<proto::Empty>) -> Reply<proto::PartyList> {
        let caller = caller(&request)?;
        answer(self.desk.notary_identities(&caller).await)
    }

    async fn network_parameters(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::NetworkParametersReply> {
        let caller = caller(&request)?;
        answer(self.desk.network_parameters(&caller).await)
    }

    async fn accept_new_network_parameters(
        &self,
        request: Request<proto::AcceptParametersRequest>,
    ) -> Reply<proto::Empty> {
        let caller = caller(&request)?;
        let hash = wire::parsed("parameters_hash", &request.get_ref().parameters_hash);
        let hash = hash.map_err(invalid)?;
        let outcome = self.desk.accept_new_network_parameters(&caller, hash).await;
        outcome.map_err(|error| error.to_status())?;
        reply(proto::Empty {})
    }

    async fn party_from_name(
        &self,
        request: Request<proto::PartyFromNameRequest>,
    ) -> Reply<proto::PartyReply> {
        let caller = caller(&request)?;
        let name = wire::parsed("name", &request.get_ref().name).map_err(invalid)?;
        match self.desk.party_from_name(&caller, name).await {
            Ok(party) => reply(proto::PartyReply {
                party: party.map(wire::party_out),
            }),
            Err(error) => Err(error.to_status()),
        }
    }

    async fn current_node_time(&self, request: Request<proto::Empty>) -> Reply<proto::TimeReply> {
        let caller = caller(&request)?;
        match self.desk.current_node_time(&caller).await {
            Ok(now) => reply(proto::TimeReply {
                micros: now.as_micros(),
            }),
            Err(error) => Err(error.to_status()),
        }
    }

    async fn diagnostics(&self, request: Request<proto::Empty>) -> Reply<proto::DiagnosticsReply> {
        let caller = caller(&request)?;
        answer(self.desk.diagnostics(&caller).await)
    }

    async fn set_flows_draining_mode(
        &self,
        request: Request<proto::SetDrainingRequest>,
    ) -> Reply<proto::Empty> {
        let caller = caller(&request)?;
        let enabled = request.get_ref().enabled;
        let outcome = self.desk.set_flows_draining_mode(&caller, enabled).await;
        outcome.map_err(|error| error.to_status())?;
        reply(proto::Empty {})
    }

    async fn is_flows_draining_mode(
        &self,
        request: Request<proto::Empty>,
    ) -> Reply<proto::BoolReply> {
        let caller = caller(&request)?;
        yes_or_no(self.desk.is_flows_draining_mode(&caller).await)
    }

    async fn graceful_shutdown(
        &self,
        request: Request<proto::ShutdownRequest>,
    ) -> Reply<proto::Empty> {
        let caller = caller(&request)?;
        let outcome = self
            .desk
            .graceful_shutdown(&caller, request.get_ref().drain)
            .await;
        outcome.map_err(|error| error.to_status())?;
        reply(proto::Empty {})
    }
}

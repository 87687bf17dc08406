//! The node's API for applications and operators, served over gRPC and as JSON over HTTP.
//!
//! [`NodeOperations`] is the interface to the node's core, whose implementation this module does
//! not know. [`RpcServer`] and [`WebServer`] bind the ports and only translate requests. Both pass
//! every call to one [`RpcDispatcher`], which checks credentials, permissions and limits, and
//! writes the audit log.

mod access;
mod dispatcher;
mod feed;
mod grpc;
mod listen;
mod openapi;
pub(crate) mod operations;
pub(crate) mod queries;
pub(crate) mod read_only;
pub(crate) mod rpc_audit;
mod web;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_ledger::{AttachmentId, Timestamp, TxId};
use quorate_rpc::RpcError;
use quorate_rpc::api;
use quorate_runtime::{Clock, Entropy, Traces};

pub use access::{Caller, RpcUser, Users, UsersError};
pub use dispatcher::RpcDispatcher;
pub use grpc::RpcServer;
pub use listen::ListenOptions;
pub use openapi::description as openapi_description;
pub use web::WebServer;

/// The future that an RPC operation returns.
pub type RpcFuture<'a, T> = BoxFuture<'a, Result<T, RpcError>>;

/// The operations that the node's core offers to the RPC servers.
///
/// Permissions, argument sizes and concurrency limits have already been checked when a method is
/// called.
///
/// A client may disconnect at any time, so a returned future may be dropped at any await point. The
/// operation must then take effect either completely or not at all.
pub trait NodeOperations: Send + Sync + 'static {
    /// Checks that this instance is serving. An error, usually `NOT_READY`, is returned for every
    /// call and makes clients try the node's other addresses.
    fn ready(&self) -> Result<(), RpcError> {
        Ok(())
    }

    /// Returns whether calls must be [recorded](Self::record_call) for auditing.
    fn records_calls(&self) -> bool {
        false
    }

    /// Durably records a call before it is executed. Calls that will be rejected for a missing
    /// permission are recorded too.
    ///
    /// If recording fails, the call is not executed and the client receives this error.
    fn record_call(&self, call: AuditedCall) -> RpcFuture<'_, ()> {
        drop(call);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Starts a flow and returns once the start is durable. If the client id is already known,
    /// returns the existing flow, whether it is running or finished.
    ///
    /// # Errors
    /// * `NOT_FOUND` if the flow class is not registered. The error suggests similar names.
    /// * `INVALID_ARGUMENT` if the arguments do not match the flow's fields.
    /// * `CONFLICT` if the client id belongs to a flow with a different class or different
    ///   arguments.
    /// * `PERMISSION_DENIED` if the client id belongs to another user.
    /// * `DRAINING_SETTING` if the node is in draining mode.
    fn start_flow<'a>(
        &'a self,
        caller: &'a Caller,
        request: api::StartFlow,
    ) -> RpcFuture<'a, api::FlowHandle>;

    /// Returns the status of a running or finished flow, waiting up to `wait` for it to finish.
    ///
    /// Returns `NOT_FOUND` if the flow is unknown or the client id belongs to another user.
    fn flow_status<'a>(
        &'a self,
        user: &'a str,
        key: api::FlowKey,
        wait: Duration,
    ) -> RpcFuture<'a, api::FlowStatus>;

    /// Deletes a client id and the flow outcome stored under it. If `user` is `None`, the client id
    /// may belong to any user.
    ///
    /// Returns `false` if there is no such client id, and `CONFLICT` while its flow is running.
    fn remove_client_id<'a>(
        &'a self,
        user: Option<&'a str>,
        id: api::ClientId,
    ) -> RpcFuture<'a, bool>;

    /// Returns the finished flows that have client ids, for `user` or, if `None`, for all users.
    ///
    /// The flows are sorted by client id, starting after `after`. The result may be truncated. An
    /// empty result means that there are no more flows.
    fn finished_flows_with_client_ids<'a>(
        &'a self,
        user: Option<&'a str>,
        after: Option<api::ClientId>,
    ) -> RpcFuture<'a, Vec<api::FinishedFlow>>;

    /// Returns all unfinished flows.
    fn flows(&self) -> RpcFuture<'_, Vec<api::FlowStatus>>;

    /// Returns the current status of the flows that have started, changed or finished since the
    /// cursor `after`, whichever user started them. Waits up to `wait` for a change.
    ///
    /// The result may be truncated, and its cursor shows where to continue. If `after` is 0, too
    /// old or from another process, the result is a snapshot of all unfinished flows and is marked
    /// as such.
    fn flow_updates(&self, after: u64, wait: Duration) -> RpcFuture<'_, api::FlowUpdates>;

    /// Kills a flow. Returns `false` if the flow is not running.
    fn kill_flow(&self, flow: api::FlowId) -> RpcFuture<'_, bool>;

    /// Pauses a flow until it is retried. Returns `false` if the flow cannot be paused now.
    fn pause_flow(&self, flow: api::FlowId) -> RpcFuture<'_, bool>;

    /// Resumes a paused or hospitalised flow. Returns `false` if the flow is neither.
    fn retry_flow(&self, flow: api::FlowId) -> RpcFuture<'_, bool>;

    /// Pauses or retries all flows that `action` selects, and returns their number.
    fn control_flows(&self, action: api::FlowControl) -> RpcFuture<'_, u64>;

    /// Returns the records of the flow hospital.
    fn hospital(&self) -> RpcFuture<'_, Vec<api::HospitalRecord>>;

    /// Returns the checkpoints of unfinished flows in human-readable form.
    fn dump_checkpoints(&self) -> RpcFuture<'_, Vec<api::Checkpoint>>;

    /// Returns the flow classes that can be started by RPC.
    fn registered_flows(&self) -> RpcFuture<'_, Vec<api::RegisteredFlow>>;

    /// Returns one page of the vault states that match `query`.
    fn vault_query(&self, query: VaultQuery) -> RpcFuture<'_, api::VaultPage>;

    /// Returns the cursor of the latest vault update, or zero if there is none.
    fn vault_cursor(&self) -> RpcFuture<'_, Cursor>;

    /// Returns up to `limit` vault updates after the cursor `after`, oldest first. Waits up to
    /// `wait` for the first one.
    ///
    /// The returned cursor is that of the last update, or `after` if there is none. Repeating a
    /// call with the same cursor returns the same updates.
    fn vault_updates(
        &self,
        after: Cursor,
        limit: usize,
        wait: Duration,
    ) -> RpcFuture<'_, api::VaultUpdates>;

    /// Returns a recorded transaction, or `NOT_FOUND` if the node does not have it.
    fn transaction(&self, id: TxId) -> RpcFuture<'_, api::Transaction>;

    /// Stores an attachment and returns once it is durable. Uploading the same attachment again is
    /// not an error.
    fn upload_attachment<'a>(
        &'a self,
        caller: &'a Caller,
        bytes: Vec<u8>,
    ) -> RpcFuture<'a, AttachmentId>;

    /// Returns whether the node has the attachment.
    fn attachment_exists(&self, id: AttachmentId) -> RpcFuture<'_, bool>;

    /// Returns the metadata of the matching attachments, oldest first.
    ///
    /// The result size is limited. To get more, query again from the time of the last result.
    fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> RpcFuture<'_, Vec<api::AttachmentInfo>>;

    /// Returns the content of an attachment, or `NOT_FOUND` if the node does not have it.
    fn open_attachment(&self, id: AttachmentId) -> RpcFuture<'_, Vec<u8>>;

    /// Returns the node's own entry in the network map.
    fn node_info(&self) -> RpcFuture<'_, api::NodeInfo>;

    /// Returns all entries of the network map.
    fn network_map_snapshot(&self) -> RpcFuture<'_, Vec<api::NodeInfo>>;

    /// Returns the network map as soon as its hash differs from `known`, or after `wait` at the
    /// latest.
    fn network_map_updates(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> RpcFuture<'_, api::NetworkMap>;

    /// Returns the identities of the network's notaries.
    fn notary_identities(&self) -> RpcFuture<'_, Vec<Party>>;

    /// Returns the current network parameters and any proposed update.
    fn network_parameters(&self) -> RpcFuture<'_, api::NetworkParameters>;

    /// Durably accepts the proposed network parameters with this hash. They take effect at their
    /// deadline.
    ///
    /// Returns `NOT_FOUND` if there is no proposal with this hash.
    fn accept_new_network_parameters(&self, hash: SecureHash) -> RpcFuture<'_, ()>;

    /// Returns the party with this legal name, if it is in the network map.
    fn party_from_name(&self, name: X500Name) -> RpcFuture<'_, Option<Party>>;

    /// Returns the current time on the node's clock.
    fn current_node_time(&self) -> RpcFuture<'_, Timestamp>;

    /// Returns the node's version, role, lease, flow counts and queues. Available even while the
    /// instance is not serving.
    fn diagnostics(&self) -> RpcFuture<'_, api::Diagnostics>;

    /// Durably turns draining mode on or off. No new flow starts while it is on.
    fn set_flows_draining_mode(&self, enabled: bool) -> RpcFuture<'_, ()>;

    /// Returns whether draining mode is on.
    fn is_flows_draining_mode(&self) -> RpcFuture<'_, bool>;

    /// Requests a shutdown of the node. With `drain`, the node first waits for its flows to finish.
    ///
    /// Returns once the request is accepted, before the node stops.
    fn graceful_shutdown(&self, drain: bool) -> RpcFuture<'_, ()>;
}

/// The audit record of an RPC call. It contains no flow arguments or other potentially secret data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditedCall {
    /// The name of the calling user.
    pub user: Arc<str>,
    /// The interface that the call came through: [`GRPC_INTERFACE`] or [`WEB_INTERFACE`].
    pub interface: &'static str,
    /// The name of the RPC operation.
    pub action: &'static str,
    /// The call's parameters in shell syntax. For a flow start, these are only the class and the
    /// client id.
    pub parameters: String,
    /// Whether the user has the permission for the call.
    pub allowed: bool,
}

/// The interface name recorded for gRPC calls. It is the name of the gRPC service.
pub const GRPC_INTERFACE: &str = "quorate.rpc.v1.NodeRpc";

/// The interface name recorded for calls to the HTTP API.
pub const WEB_INTERFACE: &str = "JSON over HTTP";

/// The settings shared by the gRPC and HTTP servers.
pub struct RpcOptions {
    /// The users who may call the API.
    pub users: Users,
    /// The node's legal name.
    pub legal_name: X500Name,
    /// The release version of the software, shown to clients and on the status page.
    pub release: String,
    /// The exporter that receives a trace span for each call.
    pub traces: Traces,
    /// The source of random trace and span ids.
    pub entropy: Entropy,
    /// The clock that timestamps the spans.
    pub clock: Clock,
}

/// Creates the RPC dispatcher for a node.
///
/// Share one dispatcher between the gRPC and HTTP servers, so that failed logins on both count
/// towards the same limits.
pub fn new_dispatcher(node: Arc<dyn NodeOperations>, options: RpcOptions) -> Arc<RpcDispatcher> {
    Arc::new(RpcDispatcher::new(node, options))
}

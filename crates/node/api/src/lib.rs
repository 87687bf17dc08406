//! The node's API for applications and operators, served over gRPC and as JSON over HTTP.
//!
//! The methods are declared in the table in [`quorate_rpc::methods`]. [`RpcServer`] and
//! [`WebServer`] build their routes from that table and only translate requests. Both pass every
//! call to one [`RpcDispatcher`], which checks credentials, permissions and limits, and writes the
//! audit log. The dispatcher then calls the node's [`NodeOperations`]. The web console is a third
//! transport, in the same process: see [`ConsoleHost`]. The [`ControlSocket`] serves the HTTP routes
//! to local commands.
//!
//! `access` has the users and permissions, [`logins`] issues the console's session tokens, and
//! `oidc` verifies the tokens of an OIDC provider. Implementing the methods is left to `api` in
//! `quorate-node`.
//!
//! Start reading at [`RpcDispatcher`].

mod access;
mod audit_limit;
mod console;
mod dispatcher;
mod feed;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod grpc;
mod known_logins;
mod listen;
mod login_queue;
pub mod logins;
mod oidc;
mod openapi;
mod shares;
mod socket;
mod web;

use std::sync::Arc;

use quorate_identity::X500Name;
use quorate_rpc::methods::Operations;
use quorate_rpc::{ErrorCode, RpcError, RpcResult, async_trait};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy, Traces};

pub use access::Permissions;
pub use access::{Caller, MAX_CREDENTIAL_BYTES, RpcUser, Users, UsersError};
pub use console::{ConsoleApi, ConsoleHost, ConsolePort, ConsoleUser};
pub use dispatcher::{RpcDispatcher, stopping_error};
pub use feed::check_cursor;
pub use grpc::RpcServer;
pub use known_logins::KnownLogins;
pub use listen::ListenOptions;
pub use oidc::{Oidc, OidcCallback, OidcClient, OidcRole, OidcSettings};
pub use shares::{Permit, Shares};
pub use socket::ControlSocket;
pub use web::WebServer;

/// The functions that the RPC dispatcher needs from a node, in addition to the RPC methods.
#[async_trait]
pub trait NodeOperations: Operations<Caller> + 'static {
    /// Checks that this instance is serving. An error, usually `NOT_READY`, is returned for every
    /// call and makes clients try the node's other addresses.
    fn ready(&self) -> RpcResult<()> {
        Ok(())
    }

    /// Returns the incarnation of the node's database, which changes whenever it is restored.
    fn incarnation(&self) -> u64 {
        0
    }

    /// Returns whether RPC calls must be [recorded](Self::record_call) for auditing.
    fn records_calls(&self) -> bool {
        false
    }

    /// Durably records an RPC call for auditing before it is executed. Calls that will be rejected
    /// for a missing permission are recorded too.
    ///
    /// If recording fails, the call is not executed and the client receives this error.
    async fn record_call(&self, _call: AuditedCall) -> RpcResult<()> {
        Ok(())
    }
}

/// The audit record of an RPC call. It contains no flow arguments or other potentially secret data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditedCall {
    /// The name of the calling user.
    pub user: Arc<str>,
    /// The interface that the call came through, such as [`GRPC_INTERFACE`].
    pub interface: &'static str,
    /// The name of the RPC operation.
    pub action: &'static str,
    /// The call's parameters in shell syntax. For a flow start, these are only the flow class and
    /// the client id.
    pub parameters: String,
    /// Whether the RPC user has the permission that the audited call requires.
    pub allowed: bool,
}

/// The interface name in the audit records of gRPC calls. It is the name of the gRPC service.
pub const GRPC_INTERFACE: &str = "quorate.rpc.v1.NodeRpc";

/// The interface name in the audit records of calls to the HTTP API.
pub const WEB_INTERFACE: &str = "JSON over HTTP";

/// The interface name in the audit records of the web console's calls.
pub const CONSOLE_INTERFACE: &str = "console";

/// The interface name of calls on the control socket.
pub const SOCKET_INTERFACE: &str = "control socket";

/// The start of every OIDC user's name. A configured user's name cannot contain a colon, so the two
/// kinds never share client ids, flows or audit records.
const OIDC_USER_PREFIX: &str = "oidc:";

/// The settings shared by the gRPC and HTTP servers.
pub struct RpcOptions {
    /// The users who may call the API.
    pub users: Users,
    /// The clients from which users have logged in. All ports of an instance share them.
    pub known_logins: KnownLogins,
    /// The OIDC provider whose users may also call the API.
    pub oidc: Option<Arc<Oidc>>,
    /// The node's legal name.
    pub legal_name: X500Name,
    /// The release version of the software, shown to clients and on the status page.
    pub release: String,
    /// The exporter that receives a trace span for each RPC call.
    pub traces: Traces,
    /// The source of random trace and span ids.
    pub entropy: Entropy,
    /// The clock that timestamps the trace spans of RPC calls and expires tokens.
    pub clock: Clock,
}

/// Creates the RPC dispatcher for a node.
///
/// Share one dispatcher between the gRPC and HTTP servers, so that failed logins on both count
/// towards the same limits.
pub fn new_dispatcher(node: Arc<dyn NodeOperations>, options: RpcOptions) -> Arc<RpcDispatcher> {
    let mut unknown = options.users.unknown_operations();
    unknown.extend(options.oidc.iter().flat_map(|oidc| oidc.unknown_operations()));
    for operation in unknown {
        tracing::warn!(
            %operation,
            "an RPC user's permission names an operation that this node does not have; \
             the permission grants nothing"
        );
    }
    Arc::new(RpcDispatcher::new(node, options))
}

/// Converts a database error to an RPC error. Clients retry the call if the error is transient.
pub fn store_error(error: quorate_storage::Error) -> RpcError {
    let code = if error.is_transient() { ErrorCode::Overloaded } else { ErrorCode::Internal };
    RpcError::new(code, error_chain(&error))
}

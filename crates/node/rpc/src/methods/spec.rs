//! The names, permissions and routes of the RPC methods, as data.

use std::fmt;
use std::str::FromStr;

use super::{METHODS, Method};
use crate::client::{CallSpec, Client};

/// Corda's main RPC interface.
pub const CORDA_RPC_OPS: &str = "net.corda.core.messaging.CordaRPCOps";
/// Corda's RPC interface for dumping checkpoints.
pub const FLOW_MANAGER_RPC_OPS: &str = "net.corda.core.messaging.flows.FlowManagerRPCOps";
pub(super) const FLOW_RPC_OPS: &str = "net.corda.client.rpc.proxy.FlowRPCOps";
pub(super) const FLOW_STATUS_RPC_OPS: &str = "net.corda.client.rpc.proxy.NodeFlowStatusRpcOps";

/// The prefix of the HTTP paths of all RPC methods.
pub const HTTP_PREFIX: &str = "/api/v1";

/// An HTTP request method, as distinct from an RPC [`Method`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpVerb {
    /// HTTP `GET`. RPC arguments that are not in the path are in the query string.
    Get,
    /// HTTP `POST`. The RPC arguments are either all in the path or all in a JSON body.
    Post,
    /// HTTP `PUT`. The RPC arguments are either all in the path or all in a JSON body.
    Put,
    /// HTTP `DELETE`. RPC arguments that are not in the path are in the query string.
    Delete,
}

/// The properties of an RPC method.
#[derive(Debug, Clone, Copy)]
pub struct MethodSpec {
    /// The method's name in the permission `InvokeRpc.<name>`, in the shell and in the audit log.
    pub name: &'static str,
    /// A one-line description of the RPC method, for the shell's help and the OpenAPI document.
    pub help: &'static str,
    /// Whether the method changes nothing. Corda's `READ_ONLY` permission grants such methods, and
    /// a read-only node rejects the others.
    pub read_only: bool,
    /// The HTTP request method, such as `GET`, of this RPC method's route in the JSON API.
    pub http_verb: HttpVerb,
    /// The path of the RPC method's HTTP route, below `/api/v1`. `{name}` stands for an argument.
    pub http_path: &'static str,
    /// The HTTP status of a successful call, by default 200. With 202 and 204, there is no body.
    pub http_status: u16,
    /// The RPC method's arguments as shell help shows them, by default none. `?` marks optional
    /// ones.
    pub usage: &'static str,
    /// Alternative names of the RPC method that are accepted in permissions and in the shell.
    pub aliases: &'static [&'static str],
    /// The Corda interface that the method belongs to, or would belong to, in permissions of the
    /// form `InvokeRpc:<interface>#<name>`. The default is [`CORDA_RPC_OPS`].
    pub interface: &'static str,
    /// Whether the RPC method is irreversible for the node, or can access the client ids or the
    /// permissions of all users. The wildcards `*`, `#ALL` and `#READ_ONLY` never grant such a method.
    pub admin_only: bool,
    /// Whether the client may retry the call after its response was lost. The default is `true`.
    pub idempotent: bool,
    /// Whether the RPC method is served even if the node instance is not ready or is overloaded.
    pub always_available: bool,
    /// Whether the method changes the node, and is not one that applications call for each
    /// transaction. The audit log records every such call that may have had an effect, so a user's
    /// rate of them is limited. The default is `true` unless the method is read-only.
    pub administrative: bool,
    /// Whether only the control socket serves the method. No permission grants it, and it is absent
    /// from gRPC, the web port, the OpenAPI document and the shell.
    pub local_only: bool,
    /// Whether a user who is limited to accounts may be permitted to call the method. The method must
    /// then return nothing about other accounts, or about other users' flows.
    pub for_limited_users: bool,
}

impl MethodSpec {
    pub(super) const fn new(
        name: &'static str,
        help: &'static str,
        read_only: bool,
        http_verb: HttpVerb,
        http_path: &'static str,
    ) -> Self {
        Self {
            name,
            help,
            read_only,
            http_verb,
            http_path,
            http_status: 200,
            usage: "",
            aliases: &[],
            interface: CORDA_RPC_OPS,
            admin_only: false,
            idempotent: true,
            always_available: false,
            administrative: !read_only,
            local_only: false,
            for_limited_users: false,
        }
    }
}

impl Method {
    /// Iterates over the RPC methods that users can be permitted to call, in the order in which the
    /// shell's help lists them. This omits the [local-only](MethodSpec::local_only) methods.
    pub fn all() -> impl Iterator<Item = Self> {
        METHODS.iter().filter(|(_, spec)| !spec.local_only).map(|(method, _)| *method)
    }

    /// Returns the RPC method's properties, such as its name, help text and HTTP route.
    pub fn spec(self) -> &'static MethodSpec {
        &METHODS[self as usize].1
    }

    /// Returns the method's primary name, such as `vaultQuery`.
    pub fn name(self) -> &'static str {
        self.spec().name
    }

    /// Returns the method's primary name and its aliases.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name()).chain(self.spec().aliases.iter().copied())
    }

    /// Returns the permission that allows the method, such as `InvokeRpc.vaultQuery`.
    pub fn permission(self) -> String {
        format!("InvokeRpc.{self}")
    }

    /// Returns the deadline and retry policy of a call that starts now.
    pub(crate) fn call_spec(self, client: &Client) -> CallSpec {
        client.call_spec(self.name(), self.spec().idempotent)
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The error returned when a string is not the name or alias of an RPC operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no operation '{0}'")]
pub struct UnknownMethodError(pub String);

impl FromStr for Method {
    type Err = UnknownMethodError;

    fn from_str(name: &str) -> Result<Self, UnknownMethodError> {
        Self::all()
            .find(|method| method.names().any(|known| known == name))
            .ok_or_else(|| UnknownMethodError(name.chars().take(64).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique() {
        let mut names = BTreeSet::new();
        for method in Method::all() {
            for name in method.names() {
                assert!(names.insert(name), "duplicate name {name}");
                assert_eq!(name.parse::<Method>(), Ok(method));
            }
        }
        assert!("vaultquery".parse::<Method>().is_err());
    }

    #[test]
    fn local_only_methods_have_no_name_for_users() {
        for (_, spec) in METHODS.iter().filter(|(_, spec)| spec.local_only) {
            assert!(spec.name.parse::<Method>().is_err(), "{}", spec.name);
        }
    }
}

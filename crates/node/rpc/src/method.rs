//! The names of the RPC operations, as used in permissions, the shell and the audit log.
//!
//! Operations that Corda also has use Corda's names, so that existing `permissions` settings in
//! `node.conf` and familiar shell commands keep working.

use std::fmt;
use std::str::FromStr;

/// An operation of the RPC API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Method {
    /// Starts a flow, or reattaches to an existing flow by client id.
    StartFlow,
    /// Returns the status of a flow by flow id, including its result if it has finished.
    FlowStatus,
    /// Returns the status and result of the flow that the user started with a given client id.
    ReattachFlowWithClientId,
    /// Removes one of the user's client ids and the flow result stored under it.
    RemoveClientId,
    /// Removes any user's client id and the flow result stored under it.
    RemoveClientIdAsAdmin,
    /// Lists the user's finished flows whose results are stored under client ids.
    FinishedFlowsWithClientIds,
    /// Lists the finished flows of all users whose results are stored under client ids.
    FinishedFlowsWithClientIdsAsAdmin,
    /// Lists all current flows.
    StateMachinesSnapshot,
    /// Lists all current flows and then streams their changes.
    StateMachinesFeed,
    /// Kills a flow.
    KillFlow,
    /// Pauses a flow until it is retried.
    PauseFlow,
    /// Resumes a paused or hospitalised flow.
    RetryFlow,
    /// Pauses all flows.
    PauseAllFlows,
    /// Pauses all flows that are in the flow hospital.
    PauseAllHospitalizedFlows,
    /// Resumes all paused flows.
    RetryAllPausedFlows,
    /// Resumes all flows that were paused while in the flow hospital.
    RetryAllPausedHospitalizedFlows,
    /// Lists the flows in the flow hospital with their errors.
    HospitalSnapshot,
    /// Returns all flow checkpoints in human-readable form.
    DumpCheckpoints,
    /// Lists the flow classes that clients can start.
    RegisteredFlows,
    /// Returns the vault states that match a query.
    VaultQuery,
    /// Streams vault updates, starting from a cursor.
    VaultTrack,
    /// Returns a recorded transaction by id.
    Transaction,
    /// Uploads an attachment to the node.
    UploadAttachment,
    /// Returns whether the node has an attachment.
    AttachmentExists,
    /// Lists the attachments that match a filter.
    QueryAttachments,
    /// Downloads the contents of an attachment.
    OpenAttachment,
    /// Returns the node's own entry in the network map.
    NodeInfo,
    /// Returns all entries of the network map.
    NetworkMapSnapshot,
    /// Returns all entries of the network map and then streams its changes.
    NetworkMapFeed,
    /// Lists the notaries of the network.
    NotaryIdentities,
    /// Returns the current network parameters and any proposed update.
    NetworkParameters,
    /// Accepts a proposed update to the network parameters.
    AcceptNewNetworkParameters,
    /// Looks up the party with a given legal name.
    WellKnownPartyFromX500Name,
    /// Returns the current time according to the node's clock.
    CurrentNodeTime,
    /// Returns the node's version, role, lease, flow counts and message queues.
    NodeDiagnosticInfo,
    /// Enables or disables flow draining mode.
    SetFlowsDrainingModeEnabled,
    /// Returns whether flow draining mode is enabled.
    IsFlowsDrainingModeEnabled,
    /// Shuts the node down gracefully.
    Terminate,
}

/// The names, help text and retry policy of an RPC operation.
struct MethodSpec {
    method: Method,
    name: &'static str,
    /// Alternative names that are accepted in permissions and in the shell.
    aliases: &'static [&'static str],
    /// The arguments in shell notation. A `?` marks an optional argument.
    arguments: &'static str,
    about: &'static str,
    /// Whether the call can safely be retried after its response was lost.
    idempotent: bool,
}

const fn spec(
    method: Method,
    name: &'static str,
    arguments: &'static str,
    about: &'static str,
) -> MethodSpec {
    MethodSpec {
        method,
        name,
        aliases: &[],
        arguments,
        about,
        idempotent: true,
    }
}

impl MethodSpec {
    const fn aliases(mut self, aliases: &'static [&'static str]) -> Self {
        self.aliases = aliases;
        self
    }

    const fn not_idempotent(mut self) -> Self {
        self.idempotent = false;
        self
    }
}

#[rustfmt::skip]
static METHODS: [MethodSpec; 38] = [
    spec(Method::StartFlow, "startFlow", "flow: <class>, arguments?: {…}, clientId?: <id>",
        "Start a flow, or reattach to the flow with this client id")
        .aliases(&["startFlowDynamic", "startTrackedFlow", "startTrackedFlowDynamic", "startFlowWithClientId",
            "startFlowDynamicWithClientId"])
        .not_idempotent(),
    spec(Method::FlowStatus, "flowStatus", "flowId: <id>, waitMillis?: <n>",
        "Show the status of a flow, and its result if it has finished")
        .aliases(&["flowResult"]),
    spec(Method::ReattachFlowWithClientId, "reattachFlowWithClientId", "clientId: <id>, waitMillis?: <n>",
        "Show the status and result of the flow that you started with a client id"),
    spec(Method::RemoveClientId, "removeClientId", "clientId: <id>",
        "Remove one of your client ids and its stored result"),
    spec(Method::RemoveClientIdAsAdmin, "removeClientIdAsAdmin", "clientId: <id>",
        "Remove any user's client id and its stored result"),
    spec(Method::FinishedFlowsWithClientIds, "finishedFlowsWithClientIds", "",
        "List your finished flows whose results are stored under client ids"),
    spec(Method::FinishedFlowsWithClientIdsAsAdmin, "finishedFlowsWithClientIdsAsAdmin", "",
        "List all users' finished flows whose results are stored under client ids"),
    spec(Method::StateMachinesSnapshot, "stateMachinesSnapshot", "",
        "List all current flows")
        .aliases(&["flowList"]),
    spec(Method::StateMachinesFeed, "stateMachinesFeed", "",
        "List all current flows, then stream their changes")
        .aliases(&["flowWatch"]),
    spec(Method::KillFlow, "killFlow", "flowId: <id>",
        "Kill a flow"),
    spec(Method::PauseFlow, "pauseFlow", "flowId: <id>",
        "Pause a flow until it is retried"),
    spec(Method::RetryFlow, "retryFlow", "flowId: <id>",
        "Resume a paused or hospitalised flow"),
    spec(Method::PauseAllFlows, "pauseAllFlows", "",
        "Pause all flows"),
    spec(Method::PauseAllHospitalizedFlows, "pauseAllHospitalizedFlows", "",
        "Pause all flows in the flow hospital"),
    spec(Method::RetryAllPausedFlows, "retryAllPausedFlows", "",
        "Resume all paused flows"),
    spec(Method::RetryAllPausedHospitalizedFlows, "retryAllPausedHospitalizedFlows", "",
        "Resume all flows that were paused in the flow hospital"),
    spec(Method::HospitalSnapshot, "hospitalSnapshot", "",
        "List the flows in the flow hospital with their errors"),
    spec(Method::DumpCheckpoints, "dumpCheckpoints", "",
        "Show all flow checkpoints in readable form"),
    spec(Method::RegisteredFlows, "registeredFlows", "",
        "List the flows that can be started"),
    spec(Method::VaultQuery, "vaultQuery",
        "contractStateType?: <type>, status?: UNCONSUMED|CONSUMED|ALL, page?: <n>, pageSize?: <n>, query?: {…}",
        "Query states in the vault")
        .aliases(&["vaultQueryBy", "vaultQueryByCriteria", "vaultQueryByWithPagingSpec", "vaultQueryByWithSorting"]),
    spec(Method::VaultTrack, "vaultTrack", "contractStateType?: <type>, cursor?: <n>, fromNow?: true",
        "Stream vault updates, starting from a cursor")
        .aliases(&["vaultTrackBy", "vaultTrackByCriteria", "vaultTrackByWithPagingSpec", "vaultTrackByWithSorting"]),
    spec(Method::Transaction, "transaction", "id: <hash>",
        "Show a recorded transaction")
        .aliases(&["internalFindVerifiedTransaction", "findTransaction"]),
    spec(Method::UploadAttachment, "uploadAttachment", "file: <path>",
        "Upload a file as an attachment")
        .aliases(&["uploadAttachmentWithMetadata"]),
    spec(Method::AttachmentExists, "attachmentExists", "id: <hash>",
        "Check whether the node has an attachment"),
    spec(Method::QueryAttachments, "queryAttachments", "uploader?: user <name>|flow <id>, from?: <time>, until?: <time>",
        "List attachments with their uploader and upload time"),
    spec(Method::OpenAttachment, "openAttachment", "id: <hash>, file: <path>",
        "Save an attachment to a file"),
    spec(Method::NodeInfo, "nodeInfo", "",
        "Show the node's own entry in the network map")
        .aliases(&["waitUntilNetworkReady"]),
    spec(Method::NetworkMapSnapshot, "networkMapSnapshot", "",
        "List all entries of the network map")
        .aliases(&["partiesFromName", "partyFromKey", "nodeInfoFromParty"]),
    spec(Method::NetworkMapFeed, "networkMapFeed", "",
        "List all entries of the network map, then stream its changes"),
    spec(Method::NotaryIdentities, "notaryIdentities", "",
        "List the notaries of the network")
        .aliases(&["notaryPartyFromX500Name"]),
    spec(Method::NetworkParameters, "networkParameters", "",
        "Show the current network parameters and any proposed update")
        .aliases(&["getNetworkParameters", "networkParametersFeed"]),
    spec(Method::AcceptNewNetworkParameters, "acceptNewNetworkParameters", "parametersHash: <hash>",
        "Accept proposed network parameters"),
    spec(Method::WellKnownPartyFromX500Name, "wellKnownPartyFromX500Name", "name: \"O=…, L=…, C=…\"",
        "Look up the party with a legal name")
        .aliases(&["partyFromName"]),
    spec(Method::CurrentNodeTime, "currentNodeTime", "",
        "Show the current time on the node"),
    spec(Method::NodeDiagnosticInfo, "nodeDiagnosticInfo", "",
        "Show the node's version, role, lease, flow counts and message queues")
        .aliases(&["diagnostics"]),
    spec(Method::SetFlowsDrainingModeEnabled, "setFlowsDrainingModeEnabled", "enabled: true|false",
        "Enable or disable draining mode, in which no new flows start"),
    spec(Method::IsFlowsDrainingModeEnabled, "isFlowsDrainingModeEnabled", "",
        "Check whether draining mode is enabled"),
    spec(Method::Terminate, "terminate", "drainPendingFlows: true|false",
        "Stop the node, optionally waiting for its flows to finish")
        .aliases(&["gracefulShutdown", "shutdown"])
        .not_idempotent(),
];

impl Method {
    /// Iterates over all operations, in the order in which help lists them.
    pub fn all() -> impl Iterator<Item = Self> {
        METHODS.iter().map(|spec| spec.method)
    }

    fn spec(self) -> &'static MethodSpec {
        // A test checks that the table is in the same order as the enum.
        &METHODS[self as usize]
    }

    /// Returns the operation's primary name, such as `vaultQuery`.
    pub fn name(self) -> &'static str {
        self.spec().name
    }

    /// Returns the alternative names of the operation.
    pub fn aliases(self) -> &'static [&'static str] {
        self.spec().aliases
    }

    /// Returns the operation's arguments in shell notation, for help output.
    pub fn arguments(self) -> &'static str {
        self.spec().arguments
    }

    /// Returns a one-line description of the operation, for help output.
    pub fn about(self) -> &'static str {
        self.spec().about
    }

    /// Returns whether the call can safely be retried after its response was lost. This is false
    /// for starting a flow, which is safe to retry only with a client id.
    pub fn is_idempotent(self) -> bool {
        self.spec().idempotent
    }

    /// Returns the permission that allows the operation, such as `InvokeRpc.vaultQuery`.
    pub fn permission(self) -> String {
        format!("InvokeRpc.{}", self.name())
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
        METHODS
            .iter()
            .find(|spec| spec.name == name || spec.aliases.contains(&name))
            .map(|spec| spec.method)
            .ok_or_else(|| UnknownMethodError(name.chars().take(64).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn table_matches_enum_order_and_names_are_unique() {
        let mut names = BTreeSet::new();
        for (index, spec) in METHODS.iter().enumerate() {
            assert_eq!(spec.method as usize, index, "{}", spec.name);
            for name in std::iter::once(&spec.name).chain(spec.aliases) {
                assert!(names.insert(*name), "duplicate name {name}");
                assert_eq!(name.parse::<Method>(), Ok(spec.method));
            }
        }
        assert!("vaultquery".parse::<Method>().is_err());
    }
}

//! The table that declares each RPC method once.
//!
//! From each entry follow a [`Method`] variant, a request struct that implements [`Call`], a
//! function of [`Operations`] for the node to implement, and a function of [`Client`]. The node
//! builds its gRPC routes, HTTP routes and OpenAPI document by [visiting](visit_all) the entries,
//! and the shell builds its `run` command in the same way.
//!
//! An entry has these keys, followed by any optional fields of [`MethodSpec`]:
//!
//! | Key | Meaning |
//! |---|---|
//! | `call` | The function's name, arguments and result. The arguments are the request's fields. |
//! | `name`, `help`, `read_only`, `http` | See [`MethodSpec`]. |
//! | `grpc` | The `rpc` line of `node.proto`, with the fields of its request message. |
//! | `policy` | `default`, or `custom` if `methods/policy.rs` overrides parts of [`Call`]. |
//!
//! `grpc: custom` marks a method that streams, or that starts or awaits a flow and so has its own
//! rules for retries. Its client function and gRPC handler are written by hand. `grpc: none` goes with
//! [`local_only`](MethodSpec::local_only), and the client function is in [`crate::control`].
//!
//! Methods that Corda also has use Corda's names, so that existing `permissions` settings in
//! `node.conf` and familiar shell commands keep working.

mod declare;
mod policy;
mod signature;
mod spec;

use futures::future::BoxFuture;
use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::{AttachmentId, Timestamp, TxId, vault};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::declare::{GrpcCall, Visitor};
use self::declare::{grpc_binding, methods, policy};
pub use self::policy::{Access, Call};
pub use self::signature::Signature;
pub use self::spec::{
    CORDA_RPC_OPS, FLOW_MANAGER_RPC_OPS, HTTP_PREFIX, HttpVerb, MethodSpec, UnknownMethodError,
};
use self::spec::{FLOW_RPC_OPS, FLOW_STATUS_RPC_OPS};
use crate::api;
use crate::attachment_content::AttachmentContent;
use crate::client::{Client, ClientError};
use crate::error::{ErrorCode, RpcError, RpcResult};
use crate::wire::{Wire, WireError, message, proto};

methods! {
    /// Starts a flow and returns once the start is durable. If the caller has already used the
    /// client id, returns the existing flow, whether it is running or finished.
    ///
    /// # Errors
    /// * `NOT_FOUND` if the flow class is not registered. The error suggests similar names.
    /// * `INVALID_ARGUMENT` if the arguments do not match the flow's fields.
    /// * `CONFLICT` if the client id belongs to a flow with a different class or arguments.
    /// * `CONFLICT` if the flow of the client id was lost in a database restore, and ledger recovery
    ///   brought back its transaction. The error names the transaction.
    /// * `OUTCOME_UNKNOWN` if the request is a retry, the database has been restored since the first
    ///   attempt, and the client id is unknown.
    /// * `DRAINING` if the node is in draining mode.
    StartFlow {
        call: #[serde(transparent)] fn start_flow(request: api::StartFlow) -> api::FlowHandle,
        name: "startFlow",
        help: "Start a flow, or reattach to the flow with this client id",
        read_only: false,
        http: Post "/flows",
        grpc: custom,
        policy: custom,
        usage: "flow: <class>, arguments?: {…}, clientId?: <id>",
        aliases: &[
            "startFlowDynamic", "startTrackedFlow", "startTrackedFlowDynamic",
            "startFlowWithClientId", "startFlowDynamicWithClientId",
        ],
        idempotent: false,
        // The flow driver records each flow that starts.
        administrative: false,
        for_limited_users: true,
    }

    /// Returns the status of a running or finished flow, after waiting for it to finish. Returns
    /// `NOT_FOUND` if the flow is unknown, or `PERMISSION_DENIED` if the user also lacks
    /// `InvokeRpc.flowStatus`.
    FlowStatus {
        call: fn flow_status(
            flow_id: api::FlowId,
            #[serde(default)] wait_millis: api::WaitMillis,
        ) -> api::FlowStatus,
        name: "flowStatus",
        help: "Show the status of a flow, and its result if it has finished",
        read_only: true,
        http: Get "/flows/{flowId}",
        grpc: custom,
        policy: custom,
        usage: "flowId: <id>, waitMillis?: <n>",
        aliases: &["flowResult"],
        interface: FLOW_STATUS_RPC_OPS,
        for_limited_users: true,
    }

    /// Returns the status of the flow that the caller started with this client id, after waiting
    /// for it to finish. Returns `NOT_FOUND` if the client id is unknown or belongs to another
    /// user.
    ReattachFlowWithClientId {
        call: fn flow_status_by_client_id(
            client_id: api::ClientId,
            #[serde(default)] wait_millis: api::WaitMillis,
        ) -> api::FlowStatus,
        name: "reattachFlowWithClientId",
        help: "Show the status and result of the flow that you started with a client id",
        read_only: true,
        http: Get "/client-ids/{clientId}",
        grpc: custom,
        policy: custom,
        usage: "clientId: <id>, waitMillis?: <n>",
        for_limited_users: true,
    }

    /// Removes one of the caller's client ids and the flow outcome stored under it. Returns `false`
    /// if there is no such client id or it names another flow than `flowId`, and `CONFLICT` while
    /// its flow is running.
    RemoveClientId {
        call: fn remove_client_id(
            client_id: api::ClientId,
            /// Removes nothing unless the client id still belongs to this flow.
            flow_id: Option<api::FlowId>,
        ) -> bool,
        name: "removeClientId",
        help: "Remove one of your client ids and its stored result",
        read_only: false,
        http: Delete "/client-ids/{clientId}",
        grpc: { RemoveClientId(RemoveClientIdRequest { client_id, flow_id }) -> BoolReply },
        policy: custom,
        usage: "clientId: <id>, flowId?: <id>",
        administrative: false,
        for_limited_users: true,
    }

    /// Like `removeClientId`, but the client id may belong to any user, or to a flow that was lost
    /// in a database restore. Without `user`, returns `CONFLICT` if several users have the id.
    RemoveClientIdAsAdmin {
        call: fn remove_client_id_as_admin(
            client_id: api::ClientId,
            /// The user whose client id it is. It is required for another user's lost flow.
            user: Option<String>,
        ) -> bool,
        name: "removeClientIdAsAdmin",
        help: "Remove any user's client id and its stored result",
        read_only: false,
        http: Delete "/admin/client-ids/{clientId}",
        grpc: { RemoveClientIdAsAdmin(UserClientIdRequest { client_id, user }) -> BoolReply },
        policy: custom,
        usage: "clientId: <id>, user?: <name>",
        admin_only: true,
    }

    /// Lists the caller's finished flows that have client ids, sorted by client id. The response
    /// may be truncated: repeat the request with the last client id until the response is empty.
    FinishedFlowsWithClientIds {
        call: fn finished_flows(
            /// Return flows after this client id.
            after: Option<api::ClientId>,
        ) -> Vec<api::FinishedFlow>,
        name: "finishedFlowsWithClientIds",
        help: "List your finished flows whose results are stored under client ids",
        read_only: true,
        http: Get "/client-ids",
        grpc: { FinishedFlowsWithClientIds(FinishedFlowsRequest { after }) -> FinishedFlows },
        policy: default,
        for_limited_users: true,
    }

    /// Like `finishedFlowsWithClientIds`, but lists the flows of all users.
    FinishedFlowsWithClientIdsAsAdmin {
        call: fn finished_flows_as_admin(
            /// Return flows after this client id.
            after: Option<api::ClientId>,
        ) -> Vec<api::FinishedFlow>,
        name: "finishedFlowsWithClientIdsAsAdmin",
        help: "List all users' finished flows whose results are stored under client ids",
        read_only: true,
        http: Get "/admin/client-ids",
        grpc: {
            FinishedFlowsWithClientIdsAsAdmin(FinishedFlowsRequest { after }) -> FinishedFlows
        },
        policy: default,
        admin_only: true,
    }

    /// Lists all unfinished flows.
    StateMachinesSnapshot {
        call: fn flows() -> Vec<api::FlowStatus>,
        name: "stateMachinesSnapshot",
        help: "List all current flows",
        read_only: true,
        http: Get "/flows",
        grpc: custom,
        policy: default,
        aliases: &["flowList"],
    }

    /// Returns a page of the unfinished flows of all instances, and of the finished flows that are
    /// retained under client ids. Users who may start flows but lack `InvokeRpc.queryFlows` find
    /// only the flows that they started.
    QueryFlows {
        call: #[serde(transparent)] fn query_flows(query: api::FlowQuery) -> api::FlowPage,
        name: "queryFlows",
        help: "Search unfinished and finished flows",
        read_only: true,
        http: Post "/flow-query",
        grpc: { QueryFlows(QueryFlowsRequest { query }) -> FlowPage },
        policy: custom,
        usage: "states?: [<state>, …], class?: <class>, party?: <name>, text?: <text>, \
                suspendedBefore?: <time>, startedBefore?: <time>, \
                order?: newest|longestSuspended, after?: <cursor>, limit?: <n>",
        interface: FLOW_STATUS_RPC_OPS,
        for_limited_users: true,
    }

    /// Returns a flow with its timeline, or `NOT_FOUND`. The permission to start the flow's class
    /// also allows the call.
    FlowDetails {
        call: fn flow_details(flow_id: api::FlowId) -> api::FlowDetails,
        name: "flowDetails",
        help: "Show a flow with the timeline of its steps",
        read_only: true,
        http: Get "/flows/{flowId}/details",
        grpc: { FlowDetails(FlowIdRequest { flow_id }) -> FlowDetailsReply },
        policy: custom,
        usage: "flowId: <id>",
        interface: FLOW_STATUS_RPC_OPS,
        for_limited_users: true,
    }

    /// Returns the current status of the flows that have started, changed or finished since the
    /// cursor, whichever user started them. Waits for a change.
    ///
    /// The result may be truncated, and its cursor shows where to continue. If the cursor is 0, too
    /// old or unknown, the result is a snapshot of all unfinished flows and is marked as such. In
    /// hot-warm and hot-hot, all instances know each other's cursors.
    StateMachinesFeed {
        call: fn flow_updates(
            #[serde(default)] cursor: u64,
            #[serde(default)] wait_millis: api::WaitMillis,
        ) -> api::FlowUpdates,
        name: "stateMachinesFeed",
        help: "List all current flows, then stream their changes",
        read_only: true,
        http: Get "/flow-updates",
        grpc: custom,
        policy: custom,
        aliases: &["flowWatch"],
    }

    /// Kills a flow. Returns `false` if no such flow is running.
    ///
    /// # Errors
    /// `CONFLICT` if a transaction of the flow is already final or may still be notarised. The
    /// error names the transaction.
    KillFlow {
        call: fn kill_flow(flow_id: api::FlowId) -> bool,
        name: "killFlow",
        help: "Kill a flow",
        read_only: false,
        http: Post "/flows/{flowId}/kill",
        grpc: { KillFlow(FlowIdRequest { flow_id }) -> BoolReply },
        policy: custom,
        usage: "flowId: <id>",
    }

    /// Kills a flow even if one of its transactions is already final or may still be notarised. The
    /// flow's error then starts with `outcome unknown` and names the transaction. Returns `false`
    /// if no such flow is running.
    ForceKillFlow {
        call: fn force_kill_flow(flow_id: api::FlowId) -> bool,
        name: "forceKillFlow",
        help: "Kill a flow although its transaction may take effect",
        read_only: false,
        http: Post "/flows/{flowId}/force-kill",
        grpc: { ForceKillFlow(FlowIdRequest { flow_id }) -> BoolReply },
        policy: custom,
        usage: "flowId: <id>",
        admin_only: true,
    }

    /// Pauses a flow until it is retried. Returns `false` if the flow cannot be paused now.
    PauseFlow {
        call: fn pause_flow(flow_id: api::FlowId) -> bool,
        name: "pauseFlow",
        help: "Pause a flow until it is retried",
        read_only: false,
        http: Post "/flows/{flowId}/pause",
        grpc: { PauseFlow(FlowIdRequest { flow_id }) -> BoolReply },
        policy: custom,
        usage: "flowId: <id>",
        interface: FLOW_RPC_OPS,
    }

    /// Resumes a paused or hospitalised flow. Returns `false` if the flow is in neither state.
    RetryFlow {
        call: fn retry_flow(flow_id: api::FlowId) -> bool,
        name: "retryFlow",
        help: "Resume a paused or hospitalised flow",
        read_only: false,
        http: Post "/flows/{flowId}/retry",
        grpc: { RetryFlow(FlowIdRequest { flow_id }) -> BoolReply },
        policy: custom,
        usage: "flowId: <id>",
        interface: FLOW_RPC_OPS,
    }

    /// Pauses all flows and returns their number.
    PauseAllFlows {
        call: fn pause_all_flows() -> u64,
        name: "pauseAllFlows",
        help: "Pause all flows",
        read_only: false,
        http: Post "/flow-control/pauseAll",
        grpc: { PauseAllFlows(Empty {}) -> CountReply },
        policy: default,
        interface: FLOW_RPC_OPS,
    }

    /// Pauses all flows in the flow hospital and returns their number.
    PauseAllHospitalizedFlows {
        call: fn pause_all_hospitalized_flows() -> u64,
        name: "pauseAllHospitalizedFlows",
        help: "Pause all flows in the flow hospital",
        read_only: false,
        http: Post "/flow-control/pauseAllHospitalized",
        grpc: { PauseAllHospitalizedFlows(Empty {}) -> CountReply },
        policy: default,
        interface: FLOW_RPC_OPS,
    }

    /// Resumes all paused flows and returns their number.
    RetryAllPausedFlows {
        call: fn retry_all_paused_flows() -> u64,
        name: "retryAllPausedFlows",
        help: "Resume all paused flows",
        read_only: false,
        http: Post "/flow-control/retryAllPaused",
        grpc: { RetryAllPausedFlows(Empty {}) -> CountReply },
        policy: default,
        interface: FLOW_RPC_OPS,
    }

    /// Resumes all flows that were paused in the flow hospital and returns their number.
    RetryAllPausedHospitalizedFlows {
        call: fn retry_all_paused_hospitalized_flows() -> u64,
        name: "retryAllPausedHospitalizedFlows",
        help: "Resume all flows that were paused in the flow hospital",
        read_only: false,
        http: Post "/flow-control/retryAllPausedHospitalized",
        grpc: { RetryAllPausedHospitalizedFlows(Empty {}) -> CountReply },
        policy: default,
        interface: FLOW_RPC_OPS,
    }

    /// Lists the flows in the flow hospital with their errors.
    HospitalSnapshot {
        call: fn hospital() -> Vec<api::HospitalRecord>,
        name: "hospitalSnapshot",
        help: "List the flows in the flow hospital with their errors",
        read_only: true,
        http: Get "/hospital",
        grpc: custom,
        policy: default,
        interface: FLOW_STATUS_RPC_OPS,
    }

    /// Returns the checkpoints of unfinished flows in human-readable form.
    DumpCheckpoints {
        call: fn dump_checkpoints() -> Vec<api::Checkpoint>,
        name: "dumpCheckpoints",
        help: "Show all flow checkpoints in readable form",
        read_only: true,
        http: Get "/checkpoints",
        grpc: custom,
        policy: default,
        interface: FLOW_MANAGER_RPC_OPS,
    }

    /// Lists the flow classes that clients can start, with the JSON Schemas of their arguments.
    RegisteredFlows {
        call: fn registered_flows() -> Vec<api::RegisteredFlow>,
        name: "registeredFlows",
        help: "List the flows that can be started",
        read_only: true,
        http: Get "/registered-flows",
        grpc: { RegisteredFlows(Empty {}) -> RegisteredFlowsReply },
        policy: default,
        for_limited_users: true,
    }

    /// Like `registeredFlows`, but lists only the classes that the caller may start. Any `StartFlow`
    /// permission allows the call.
    StartableFlows {
        call: fn startable_flows() -> Vec<api::RegisteredFlow>,
        name: "startableFlows",
        help: "List the flows that you may start",
        read_only: true,
        http: Get "/startable-flows",
        grpc: { StartableFlows(Empty {}) -> RegisteredFlowsReply },
        policy: custom,
        for_limited_users: true,
    }

    /// Returns one page of the vault states that match the query. They are unconsumed unless the
    /// criteria ask for consumed states.
    VaultQuery {
        call: #[serde(transparent)] fn vault_query(query: vault::VaultQuery) -> api::VaultPage,
        name: "vaultQuery",
        help: "Query states in the vault",
        read_only: true,
        http: Post "/vault/query",
        grpc: { VaultQuery(VaultQueryRequest { query as query_json }) -> VaultPage },
        policy: custom,
        usage: "contractStateType?: <type>, status?: UNCONSUMED|CONSUMED|ALL, after?: <cursor>, \
                linearIds?: [<id>, …], externalIds?: [<id>, …], \
                page?: <n>, pageSize?: <n>, query?: {…}",
        aliases: &[
            "vaultQueryBy", "vaultQueryByCriteria", "vaultQueryByWithPagingSpec",
            "vaultQueryByWithSorting",
        ],
        for_limited_users: true,
    }

    /// Returns counts, sums, minima, maxima and averages of the vault states that match the query,
    /// for each group. The states are unconsumed unless the criteria ask for consumed states.
    VaultAggregate {
        call: #[serde(transparent)] fn vault_aggregate(
            query: vault::AggregateQuery,
        ) -> Vec<vault::Group>,
        name: "vaultAggregate",
        help: "Count, sum or average states in the vault, by group",
        read_only: true,
        http: Post "/vault/aggregate",
        grpc: { VaultAggregate(VaultAggregateRequest { query as query_json }) -> GroupList },
        policy: custom,
        usage: "aggregates?: [count, {sum|min|max|avg: <field>}, …], groupBy?: [<field>, …], \
                criteria?: {…}, after?: [<value>, …]",
        for_limited_users: true,
    }

    /// Returns the fungible assets that the node or some accounts own, by state type, unit, issuer
    /// and owner.
    VaultBalances {
        call: fn vault_balances(
            /// The keys of at most 50 accounts. Without any, the owner is the node itself.
            #[serde(default)] accounts: Vec<PublicKey>,
        ) -> api::Balances,
        name: "vaultBalances",
        help: "Show the balances of the node or of accounts, by unit and issuer",
        read_only: true,
        http: Post "/vault/balances",
        grpc: { VaultBalances(VaultBalancesRequest { accounts }) -> Balances },
        policy: default,
        usage: "accounts?: [<key>, …]",
        for_limited_users: true,
    }

    /// Lists the flows that unconsumed states have scheduled and that have not started, earliest
    /// first. The list has at most 100 entries for each of at most 100 flow classes.
    ScheduledFlows {
        call: fn scheduled_flows() -> Vec<api::ScheduledFlow>,
        name: "scheduledFlows",
        help: "List the next flows that vault states have scheduled",
        read_only: true,
        http: Get "/vault/scheduled-flows",
        grpc: { ScheduledFlows(Empty {}) -> ScheduledFlowList },
        policy: default,
    }

    /// Returns the vault updates after the cursor, oldest first. Waits for the first one.
    ///
    /// The returned cursor is that of the last update, or the starting cursor if there is none.
    /// Repeating a call with the same cursor returns the same updates. Returns `STALE_CURSOR` if the
    /// node's database has been restored since the cursor was issued, or if archiving has changed the
    /// later updates.
    VaultTrack {
        call: fn vault_updates(
            /// Return updates after this cursor. Defaults to the latest update.
            cursor: Option<api::VaultCursor>,
            /// The maximum number of updates to return (at most 1000).
            #[serde(default = "default_updates_per_poll")] limit: usize,
            #[serde(default)] wait_millis: api::WaitMillis,
        ) -> api::VaultUpdates,
        name: "vaultTrack",
        help: "Stream vault updates, starting from a cursor",
        read_only: true,
        http: Get "/vault/updates",
        grpc: custom,
        policy: custom,
        usage: "contractStateType?: <type>, cursor?: <cursor>, fromNow?: true",
        aliases: &[
            "vaultTrackBy", "vaultTrackByCriteria", "vaultTrackByWithPagingSpec",
            "vaultTrackByWithSorting",
        ],
        for_limited_users: true,
    }

    /// Returns a recorded transaction, or `NOT_FOUND` if the node does not have it.
    Transaction {
        call: fn transaction(id: TxId) -> api::Transaction,
        name: "transaction",
        help: "Show a recorded transaction",
        read_only: true,
        http: Get "/transactions/{id}",
        grpc: { Transaction(TransactionRequest { id as tx }) -> TransactionReply },
        policy: default,
        usage: "id: <hash>",
        aliases: &["internalFindVerifiedTransaction", "findTransaction"],
    }

    /// Returns a transaction with up to 20 each of its inputs, reference states and outputs,
    /// decoded. Returns `NOT_FOUND` if the transaction is neither stored nor archived.
    TransactionDetails {
        call: fn transaction_details(
            id: TxId,
            /// The number of inputs, of reference states and of outputs to skip.
            #[serde(default)] offset: u32,
        ) -> api::TransactionDetails,
        name: "transactionDetails",
        help: "Show a transaction's status and the content of its inputs and outputs",
        read_only: true,
        http: Get "/transactions/{id}/details",
        grpc: {
            TransactionDetails(TransactionDetailsRequest { id as tx, offset })
                -> TransactionDetailsReply
        },
        policy: default,
        usage: "id: <hash>, offset?: <n>",
    }

    /// Lists a transaction and its nearest ancestors in breadth-first order: at most 30
    /// transactions in 8 generations.
    Backchain {
        call: fn backchain(id: TxId) -> Vec<api::TransactionSummary>,
        name: "backchain",
        help: "List a transaction and its nearest ancestors",
        read_only: true,
        http: Get "/transactions/{id}/backchain",
        grpc: { Backchain(TransactionRequest { id as tx }) -> TransactionList },
        policy: default,
        usage: "id: <hash>",
    }

    /// Lists the 5 oldest transactions in flight, followed by the transactions of the last 15 vault
    /// updates, newest first.
    RecentTransactions {
        call: fn recent_transactions() -> Vec<api::TransactionSummary>,
        name: "recentTransactions",
        help: "List transactions in flight and the last ones that changed the vault",
        read_only: true,
        http: Get "/transactions",
        grpc: { RecentTransactions(Empty {}) -> TransactionList },
        policy: default,
    }

    /// Stores an attachment and returns its id once it is durable. Uploading the same attachment
    /// again is not an error.
    UploadAttachment {
        call: fn upload_attachment(content: AttachmentContent) -> AttachmentId,
        name: "uploadAttachment",
        help: "Upload a file as an attachment",
        read_only: false,
        http: Post "/attachments",
        grpc: custom,
        policy: custom,
        usage: "file: <path>",
        aliases: &["uploadAttachmentWithMetadata"],
        http_status: 201,
        // The attachment is stored with its uploader and the time.
        administrative: false,
    }

    /// Returns whether the node has the attachment with this id.
    AttachmentExists {
        call: fn attachment_exists(id: AttachmentId) -> bool,
        name: "attachmentExists",
        help: "Check whether the node has an attachment",
        read_only: true,
        http: Get "/attachments/{id}/exists",
        grpc: { AttachmentExists(AttachmentRequest { id }) -> BoolReply },
        policy: default,
        usage: "id: <hash>",
    }

    /// Lists the attachments that match the filter, oldest first. A response holds at most 10,000
    /// entries. To get more, query again from the time of the last entry.
    QueryAttachments {
        call: #[serde(transparent)] fn query_attachments(
            query: api::AttachmentQuery,
        ) -> Vec<api::AttachmentInfo>,
        name: "queryAttachments",
        help: "List attachments with their uploader and upload time",
        read_only: true,
        http: Get "/attachments",
        grpc: { QueryAttachments(AttachmentQuery) -> AttachmentList },
        policy: custom,
        usage: "uploader?: user <name>|flow <id>, from?: <time>, until?: <time>",
    }

    /// Returns the content of an attachment, or `NOT_FOUND` if the node does not have it.
    OpenAttachment {
        call: fn open_attachment(id: AttachmentId) -> AttachmentContent,
        name: "openAttachment",
        help: "Save an attachment to a file",
        read_only: true,
        http: Get "/attachments/{id}",
        grpc: custom,
        policy: default,
        usage: "id: <hash>, file: <path>",
    }

    /// Returns the node's own entry in the network map.
    NodeInfo {
        call: fn node_info() -> api::NodeInfo,
        name: "nodeInfo",
        help: "Show the node's own entry in the network map",
        read_only: true,
        http: Get "/node",
        grpc: { NodeInfo(Empty {}) -> NodeInfoReply },
        policy: default,
        aliases: &["waitUntilNetworkReady"],
        for_limited_users: true,
    }

    /// Returns all entries of the network map.
    NetworkMapSnapshot {
        call: fn network_map_snapshot() -> Vec<api::NodeInfo>,
        name: "networkMapSnapshot",
        help: "List all entries of the network map",
        read_only: true,
        http: Get "/network-map",
        grpc: { NetworkMapSnapshot(Empty {}) -> NetworkMap },
        policy: default,
        aliases: &["partiesFromName", "partyFromKey", "nodeInfoFromParty"],
        for_limited_users: true,
    }

    /// Returns the network map as soon as it has changed, or when the wait ends.
    NetworkMapFeed {
        call: fn network_map_updates(
            /// Wait for a network map whose hash differs from this one.
            hash: Option<SecureHash>,
            #[serde(default)] wait_millis: api::WaitMillis,
        ) -> api::NetworkMap,
        name: "networkMapFeed",
        help: "List all entries of the network map, then stream its changes",
        read_only: true,
        http: Get "/network-map-updates",
        grpc: custom,
        policy: custom,
        for_limited_users: true,
    }

    /// Lists the notaries of the network.
    NotaryIdentities {
        call: fn notary_identities() -> Vec<Party>,
        name: "notaryIdentities",
        help: "List the notaries of the network",
        read_only: true,
        http: Get "/notaries",
        grpc: { NotaryIdentities(Empty {}) -> PartyList },
        policy: default,
        aliases: &["notaryPartyFromX500Name"],
        for_limited_users: true,
    }

    /// Probes the workers of all notaries. On a notary, also returns its workers' counters, lag and
    /// recent conflicts. A worker that responds slowly is `unknown` until the call is repeated.
    NotaryStatus {
        call: fn notary_status() -> api::NotaryStatus,
        name: "notaryStatus",
        help: "Show the notaries' workers, and this notary's lag and recent conflicts",
        read_only: true,
        http: Get "/notary-status",
        grpc: { NotaryStatus(Empty {}) -> NotaryStatusReply },
        policy: default,
    }

    /// Returns the current network parameters and any proposed update.
    NetworkParameters {
        call: fn network_parameters() -> api::NetworkParameters,
        name: "networkParameters",
        help: "Show the current network parameters and any proposed update",
        read_only: true,
        http: Get "/network-parameters",
        grpc: { NetworkParameters(Empty {}) -> NetworkParametersReply },
        policy: default,
        aliases: &["getNetworkParameters", "networkParametersFeed"],
        for_limited_users: true,
    }

    /// Durably accepts the proposed network parameters with this hash. They take effect at the
    /// update deadline. Returns `NOT_FOUND` if there is no such proposal.
    AcceptNewNetworkParameters {
        call: fn accept_new_network_parameters(parameters_hash: SecureHash) -> (),
        name: "acceptNewNetworkParameters",
        help: "Accept proposed network parameters",
        read_only: false,
        http: Post "/network-parameters/{parametersHash}/accept",
        grpc: {
            AcceptNewNetworkParameters(AcceptParametersRequest { parameters_hash }) -> Empty
        },
        policy: default,
        usage: "parametersHash: <hash>",
        http_status: 204,
        admin_only: true,
    }

    /// Looks up the party with this legal name in the network map.
    WellKnownPartyFromX500Name {
        call: fn party_from_name(name: X500Name) -> Option<Party>,
        name: "wellKnownPartyFromX500Name",
        help: "Look up the party with a legal name",
        read_only: true,
        http: Get "/parties",
        grpc: { PartyFromName(PartyFromNameRequest { name }) -> PartyReply },
        policy: default,
        usage: "name: \"O=…, L=…, C=…\"",
        aliases: &["partyFromName"],
        for_limited_users: true,
    }

    /// Returns the only legal name with this organisation, in any letter case. Former members count
    /// too, so that a namesake does not replace a member that has left. Returns `NOT_FOUND` if there
    /// is no such name, and `CONFLICT` if there are several.
    ResolvePartyName {
        call: fn resolve_party_name(organisation: String) -> X500Name,
        name: "resolvePartyName",
        help: "Look up the only legal name with an organisation",
        read_only: true,
        http: Get "/legal-name",
        grpc: { ResolvePartyName(ResolvePartyNameRequest { organisation }) -> LegalNameReply },
        policy: default,
        usage: "organisation: <name>",
        for_limited_users: true,
    }

    /// Returns the outbound queue of each peer for which a message was ever queued.
    PeerQueues {
        call: fn peer_queues() -> Vec<api::PeerQueue>,
        name: "peerQueues",
        help: "Show the outbound message queue of each peer",
        read_only: true,
        http: Get "/peer-queues",
        grpc: { PeerQueues(Empty {}) -> PeerQueueList },
        policy: default,
    }

    /// Returns the node's health, warnings and topology. Available in every role.
    /// If a database does not respond, the result says so.
    NodeOverview {
        call: fn node_overview() -> api::NodeOverview,
        name: "nodeOverview",
        help: "Show the node's health, warnings and topology",
        read_only: true,
        http: Get "/overview",
        grpc: { NodeOverview(Empty {}) -> NodeOverviewReply },
        policy: default,
        always_available: true,
    }

    /// Returns the work of all instances over time, in at most 361 steps. Available in every role.
    NodeActivity {
        call: fn node_activity(
            /// The length of the range, from 60 to 604,800. Defaults to 600.
            #[schemars(range(min = api::MIN_ACTIVITY_SECONDS, max = api::MAX_ACTIVITY_SECONDS))]
            seconds: Option<u32>,
        ) -> api::NodeActivity,
        name: "nodeActivity",
        help: "Show throughput, latency, queues and the state of the database over time",
        read_only: true,
        http: Get "/activity",
        grpc: { NodeActivity(NodeActivityRequest { seconds }) -> NodeActivityReply },
        policy: default,
        usage: "seconds?: <number>",
        always_available: true,
    }

    /// Returns the responding instance's effective configuration, without secrets.
    NodeConfiguration {
        call: fn node_configuration() -> api::NodeConfiguration,
        name: "nodeConfiguration",
        help: "Show the effective configuration, without secrets",
        read_only: true,
        http: Get "/configuration",
        grpc: { NodeConfiguration(Empty {}) -> NodeConfigurationReply },
        policy: default,
        admin_only: true,
    }

    /// Returns a page of the RPC calls that all instances have recorded, newest first. Calls are
    /// recorded only with `auditService.eventsToRecord`.
    AuditLog {
        call: fn audit_log(
            /// Return only the calls of this user.
            user: Option<String>,
            /// Return only the calls of this method.
            action: Option<String>,
            /// Also return the allowed calls that change nothing. `action` implies this.
            #[serde(default)] include_queries: bool,
            /// The `next` cursor of the previous page.
            after: Option<String>,
        ) -> api::AuditPage,
        name: "auditLog",
        help: "List the recorded RPC calls, newest first",
        read_only: true,
        http: Get "/admin/audit-log",
        grpc: { AuditLog(AuditLogRequest { user, action, include_queries, after }) -> AuditLogReply },
        policy: default,
        usage: "user?: <name>, action?: <method>, includeQueries?: true|false, after?: <cursor>",
        admin_only: true,
    }

    /// Returns the current time according to the node's clock.
    CurrentNodeTime {
        call: fn current_node_time() -> Timestamp,
        name: "currentNodeTime",
        help: "Show the current time on the node",
        read_only: true,
        http: Get "/time",
        grpc: { CurrentNodeTime(Empty {}) -> TimeReply },
        policy: default,
        for_limited_users: true,
    }

    /// Returns the node's version, role, lease, flow counts and message queues. Available even
    /// while the instance is not serving, when diagnostics are needed most.
    NodeDiagnosticInfo {
        call: fn diagnostics() -> api::Diagnostics,
        name: "nodeDiagnosticInfo",
        help: "Show the node's version, role, lease, flow counts and message queues",
        read_only: true,
        http: Get "/diagnostics",
        grpc: { Diagnostics(Empty {}) -> DiagnosticsReply },
        policy: default,
        aliases: &["diagnostics"],
        always_available: true,
    }

    /// Lists the application versions that the responding instance runs, and the packages that it has
    /// rejected.
    InstalledApps {
        call: fn installed_apps() -> api::InstalledApps,
        name: "installedApps",
        help: "List the installed applications and the rejected packages",
        read_only: true,
        http: Get "/apps",
        grpc: { InstalledApps(Empty {}) -> InstalledAppsReply },
        policy: default,
    }

    /// Durably and permanently retires a package on all instances. They then restart their services,
    /// and `installedApps` shows the result. Returns `NOT_FOUND` if no such package is installed.
    RetireApp {
        call: fn retire_app(
            name: String,
            version: u32,
            /// Refuse later upgrades from the package's contracts, even in a backchain. If absent,
            /// any previous deadline remains.
            upgrade_deadline: Option<Timestamp>,
        ) -> (),
        name: "retireApp",
        help: "Permanently stop using a package for new flows and transactions",
        read_only: false,
        http: Post "/apps/retire",
        grpc: { RetireApp(RetireAppRequest { name, version, upgrade_deadline }) -> Empty },
        policy: default,
        usage: "name: <application>, version: <number>, upgradeDeadline?: <time>",
        http_status: 204,
        admin_only: true,
    }

    /// Durably turns draining mode on or off. No new flow starts while it is on.
    SetFlowsDrainingModeEnabled {
        call: fn set_flows_draining_mode(enabled: bool) -> (),
        name: "setFlowsDrainingModeEnabled",
        help: "Enable or disable draining mode, in which no new flows start",
        read_only: false,
        http: Put "/draining",
        grpc: { SetFlowsDrainingMode(SetDrainingRequest { enabled }) -> Empty },
        policy: default,
        usage: "enabled: true|false",
        http_status: 204,
    }

    /// Returns whether draining mode is on.
    IsFlowsDrainingModeEnabled {
        call: fn is_flows_draining_mode() -> bool,
        name: "isFlowsDrainingModeEnabled",
        help: "Check whether draining mode is enabled",
        read_only: true,
        http: Get "/draining",
        grpc: { IsFlowsDrainingMode(Empty {}) -> BoolReply },
        policy: default,
    }

    /// Returns the node's instances, which of them owned which partitions when, why that changed,
    /// and the gaps in between. The history covers the last 2,000 gains and losses of partitions.
    FailoverHistory {
        call: fn failover_history() -> api::FailoverHistory,
        name: "failoverHistory",
        help: "Show the node's instances and its recent failovers",
        read_only: true,
        http: Get "/failover-history",
        grpc: { FailoverHistory(Empty {}) -> FailoverHistoryReply },
        policy: default,
    }

    /// Makes the active instance of a hot-cold or hot-warm node release its lease. Returns once the
    /// instance has accepted the request, before it closes its ports.
    ///
    /// Returns `CONFLICT` unless the responding instance is `instance` and is active in the lease
    /// generation `generation`, so a repeated request never affects a successor.
    HandOver {
        call: fn hand_over(
            /// A machine name, or `machine:base_directory`.
            instance: String,
            generation: u64,
        ) -> (),
        name: "handOver",
        help: "Make the active instance release its lease, so that a standby takes over",
        read_only: false,
        http: Post "/instances/handover",
        grpc: { HandOver(HandOverRequest { instance, generation }) -> Empty },
        policy: custom,
        usage: "instance: <name>, generation: <n>",
        idempotent: false,
        http_status: 202,
    }

    /// Durably makes an instance the preferred one, or clears the preference for that instance.
    /// Returns `NOT_FOUND` if it is unknown, and `CONFLICT` unless the node runs hot-warm.
    SetInstancePreferred {
        call: fn set_instance_preferred(
            /// A machine name, or `machine:base_directory`.
            instance: String,
            preferred: bool,
        ) -> (),
        name: "setInstancePreferred",
        help: "Set or clear the preference for a hot-warm instance",
        read_only: false,
        http: Put "/instances/preferred",
        grpc: {
            SetInstancePreferred(SetInstancePreferredRequest { instance, preferred }) -> Empty
        },
        policy: custom,
        usage: "instance: <name>, preferred: true|false",
        http_status: 204,
    }

    /// Durably drains an instance, which moves its work to the others, or lets it take work again.
    /// Returns `NOT_FOUND` if it is unknown, and `CONFLICT` except in hot-warm and hot-hot.
    SetInstanceDrained {
        call: fn set_instance_drained(
            /// A machine name, or `machine:base_directory`.
            instance: String,
            drained: bool,
        ) -> (),
        name: "setInstanceDrained",
        help: "Move an instance's work to the others, or let it take work again",
        read_only: false,
        http: Put "/instances/drained",
        grpc: { SetInstanceDrained(SetInstanceDrainedRequest { instance, drained }) -> Empty },
        policy: custom,
        usage: "instance: <name>, drained: true|false",
        http_status: 204,
    }

    /// Removes an instance that is down from all lists, with its flags. Its history stays, and it is
    /// listed again if it starts. Returns `NOT_FOUND` if it is unknown, and `CONFLICT` if it is not down.
    RemoveInstance {
        call: fn remove_instance(
            /// A machine name, or `machine:base_directory`.
            instance: String,
        ) -> (),
        name: "removeInstance",
        help: "Remove an instance that is down from the lists",
        read_only: false,
        http: Post "/instances/remove",
        grpc: { RemoveInstance(RemoveInstanceRequest { instance }) -> Empty },
        policy: custom,
        usage: "instance: <name>",
        http_status: 204,
    }

    /// Requests a shutdown of this instance. With `drain`, it first rejects new flows and waits for
    /// the running ones, unless another hot-hot instance can continue them.
    ///
    /// Returns once the node has accepted the request, not once it has stopped. The client does not
    /// retry the call, because a retry could stop the instance that has taken over.
    Terminate {
        call: fn graceful_shutdown(
            drain: bool,
            /// With `drain`, the instance stops after this time even if flows are unfinished. They
            /// resume later from their checkpoints.
            timeout_seconds: Option<u32>,
        ) -> (),
        name: "terminate",
        help: "Stop the node, optionally waiting for its flows to finish",
        read_only: false,
        http: Post "/terminate",
        grpc: { GracefulShutdown(ShutdownRequest { drain, timeout_seconds }) -> Empty },
        policy: custom,
        usage: "drainPendingFlows: true|false, timeoutSeconds?: <number>",
        aliases: &["gracefulShutdown", "shutdown"],
        idempotent: false,
        http_status: 202,
    }

    /// Returns the instance's role and readiness report. Needs no database.
    InstanceReport {
        call: fn instance_report() -> api::InstanceReport,
        name: "instanceReport",
        help: "Show the instance's role and readiness report",
        read_only: true,
        http: Get "/local/report",
        grpc: none,
        policy: default,
        local_only: true,
    }

    /// Returns the node's instances. Unlike `FailoverHistory`, it reads only their lease rows.
    ListInstances {
        call: fn list_instances() -> Vec<api::InstanceStatus>,
        name: "listInstances",
        help: "List the node's instances",
        read_only: true,
        http: Get "/local/instances",
        grpc: none,
        policy: default,
        local_only: true,
    }

    /// Allows this standby to take the lease, and describes what happens next. Returns `CONFLICT` in
    /// any other role, and in hot-hot.
    Promote {
        call: fn promote(
            /// Whether the standby fences off the lease holder instead of waiting for the lease.
            force: bool,
        ) -> String,
        name: "promote",
        help: "Allow a standby to become the active instance",
        read_only: false,
        http: Post "/local/promote",
        grpc: none,
        policy: custom,
        idempotent: false,
        local_only: true,
    }

    /// Runs the instance's self-check. An active instance runs a flow that sends messages to its own
    /// node. A standby reports anything that would prevent it from taking over.
    CheckHealth {
        call: fn check_health() -> api::HealthCheck,
        name: "checkHealth",
        help: "Run the instance's self-check",
        read_only: true,
        http: Get "/local/health",
        grpc: none,
        policy: default,
        local_only: true,
    }

    /// Checks that peers respond, or that notaries sign. Returns `CONFLICT` unless the instance is
    /// active and the network map has a target.
    Ping {
        call: fn ping(
            /// The legal name or organisation of the peer or notary. Defaults to all of them.
            name: Option<String>,
            /// Whether notaries are asked for a signature, instead of peers for a response.
            notaries: bool,
        ) -> Vec<api::PingResult>,
        name: "ping",
        help: "Check that peers respond, or that notaries sign",
        read_only: false,
        http: Post "/local/ping",
        grpc: none,
        policy: default,
        local_only: true,
    }

    /// Returns the results of the health checks, and the metrics.
    MonitoringSnapshot {
        call: fn monitoring_snapshot() -> api::MonitoringSnapshot,
        name: "monitoringSnapshot",
        help: "Show the health checks and the metrics",
        read_only: true,
        http: Get "/local/monitoring",
        grpc: none,
        policy: default,
        local_only: true,
    }

    /// Returns the status of a notary cluster's worker. Only an active instance has one.
    NotaryWorkerStatus {
        call: fn notary_worker_status() -> api::NotaryWorkerStatus,
        name: "notaryWorkerStatus",
        help: "Show the status of a notary cluster's worker",
        read_only: true,
        http: Get "/local/notary-worker",
        grpc: none,
        policy: default,
        local_only: true,
    }
}

fn default_updates_per_poll() -> usize {
    api::DEFAULT_UPDATES_PER_POLL
}

/// The attachment filter is itself the gRPC request message, so it is converted as a whole.
impl Wire<proto::AttachmentQuery> for QueryAttachments {
    fn into_proto(self) -> proto::AttachmentQuery {
        self.query.into_proto()
    }

    fn from_proto(field: &'static str, query: proto::AttachmentQuery) -> Result<Self, WireError> {
        Wire::from_proto(field, query).map(|query| Self { query })
    }
}

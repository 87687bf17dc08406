//! The types that describe a node's health, its topology and its notaries.

use quorate_identity::X500Name;
use quorate_ledger::{StateRef, Timestamp, TxId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of a node, as one of its instances observes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeOverview {
    /// The legal name of the node.
    pub legal_name: X500Name,
    /// The responding instance, as `machine:base_directory`.
    pub instance: String,
    /// `single`, `hot-cold`, `hot-warm` or `hot-hot`.
    pub mode: String,
    /// Whether the node can do its work.
    pub health: NodeHealth,
    /// The main reason for `health`, as one sentence.
    pub summary: String,
    /// The conditions on which an operator should act.
    pub warnings: Vec<NodeWarning>,
    /// The instances that have run in the last hour, sorted by name. If the database is
    /// unavailable, only the responding instance is listed.
    pub instances: Vec<InstanceOverview>,
    /// The node's database, followed by the notary workers' shared database if there is one.
    pub databases: Vec<DatabaseOverview>,
    /// The notaries of the network.
    pub notaries: Vec<NotaryOverview>,
    /// Up to eight other nodes, without notary workers. Stalled peers come first, then those with
    /// which the node has exchanged messages.
    pub peers: Vec<PeerOverview>,
    /// The number of peers, including those that are not listed.
    pub peer_count: u64,
}

/// Whether a node can do its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NodeHealth {
    /// The node serves clients and peers, and no fault is known.
    Healthy,
    /// The node has an active instance, but has lost redundancy or cannot do all of its work.
    Degraded,
    /// No instance is active, or the responding instance cannot use a database or its keys.
    Unavailable,
}

/// A condition on which an operator should act.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeWarning {
    /// `quarantine`, `database-unavailable`, `instance-failure`, `certificate-expiry`,
    /// `mixed-releases`, `package-rejected` or `asynchronous-replication`. Later releases may add
    /// codes.
    pub code: String,
    /// Whether the condition already prevents work.
    pub critical: bool,
    /// What is wrong.
    pub message: String,
    /// What the operator can do. Commands and settings are in backticks.
    pub remedy: String,
}

/// One instance in the overview of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceOverview {
    /// The instance's name, as `machine:base_directory`.
    pub instance: String,
    /// `active`, `standby`, `starting` or `down`. During a quarantine, `unknown` replaces `down`. The
    /// responding instance may also be `read-only`, `quarantined` or `stopping`.
    pub role: String,
    /// The release that it runs or ran last. A recovery command has none.
    pub release: Option<String>,
    /// The partitions that it serves, from 0 to 63.
    pub partitions: Vec<u32>,
    /// Whether an operator has drained it.
    pub drained: bool,
    /// Whether an operator has made it the preferred instance.
    pub preferred: bool,
}

/// A database and its replication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DatabaseOverview {
    /// `PostgreSQL` or `SQLite`.
    pub engine: String,
    /// The URL, without credentials and parameters.
    pub url: String,
    /// Why the responding instance cannot read the database. If set, the fields below are unknown.
    pub failure: Option<String>,
    /// Why the database is quarantined, if it is.
    pub quarantine: Option<String>,
    /// The number of connected replicas.
    pub replicas: u64,
    /// The number of physical replication slots, which also exist for disconnected replicas.
    pub slots: u64,
    /// Whether commits wait for a replica.
    pub synchronous: bool,
}

/// The result of the latest probe of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Reachability {
    /// There is no recent result. Only an active instance sends probes.
    Unknown,
    /// The node responds. A notary worker also reports that it signs.
    Up,
    /// The notary worker responds, but does not sign.
    NotSigning,
    /// The node does not respond, or refuses the probe.
    Down,
}

/// Another node, and the messages that wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerOverview {
    /// The legal name of the peer.
    pub name: X500Name,
    /// Whether the peer responds to the responding instance.
    pub reachability: Reachability,
    /// The number of messages that the peer has not acknowledged.
    pub queued: u64,
    /// Whether a message has waited for ten seconds or more.
    pub stalled: bool,
}

/// How a notary stores spent states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NotaryKind {
    /// One node keeps the spent states in its own database.
    Single,
    /// Several workers share one database of spent states.
    SharedDatabase,
    /// Each worker applies the blocks of an ordering channel to its own database.
    Cluster,
}

/// A notary and the nodes that provide it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotaryOverview {
    /// The legal name of the notary.
    pub name: X500Name,
    /// Whether the notary verifies whole transactions.
    pub validating: bool,
    /// How the notary stores spent states. Only a node that provides the notary knows this.
    pub kind: Option<NotaryKind>,
    /// The nodes that provide the notary, sorted by name.
    pub workers: Vec<NotaryWorker>,
}

/// A node that provides a notary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotaryWorker {
    /// The legal name of the node.
    pub name: X500Name,
    /// Whether the worker responds and signs.
    pub reachability: Reachability,
    /// The duration of the latest probe, if the worker responded.
    pub round_trip_micros: Option<u64>,
    /// Why the probe failed or, for this node, why it declines requests.
    pub problem: Option<String>,
    /// The worker's counters. It reports them only to the workers of the same notary.
    pub counters: Option<NotaryCounters>,
}

/// The work of one instance of a notary worker since its process started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotaryCounters {
    /// The number of requests that it has signed.
    pub signed: u64,
    /// The number of requests that it has rejected because a state was already spent.
    pub conflicts: u64,
    /// The number of requests that wait for a batch.
    pub queued: u64,
    /// The number of blocks that a cluster's worker has applied.
    pub applied_blocks: Option<u64>,
    /// The number of blocks that a cluster's worker knows of and has not applied yet.
    pub lag_blocks: Option<u64>,
}

/// The notaries of the network, and the recent conflicts of the one that this node provides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotaryStatus {
    /// The notaries of the network.
    pub notaries: Vec<NotaryOverview>,
    /// The latest conflicts of the workers that respond, newest first. Each worker keeps 20 in
    /// memory while it is active.
    pub conflicts: Vec<NotaryConflict>,
}

/// A request that a notary rejected because another transaction had spent one of its states.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotaryConflict {
    /// The time of the decision, by the worker's clock.
    pub at: Timestamp,
    /// The worker that rejected the request.
    pub worker: X500Name,
    /// The party that sent the request.
    pub requester: X500Name,
    /// The rejected transaction.
    pub tx: TxId,
    /// The first of the states that were already spent.
    pub state: StateRef,
    /// The number of states that were already spent.
    pub state_count: u64,
}

/// The longest range of `nodeActivity`, in seconds. Older samples are deleted.
pub const MAX_ACTIVITY_SECONDS: u32 = 7 * 86_400;

/// The shortest range of [`NodeActivity`], in seconds.
pub const MIN_ACTIVITY_SECONDS: u32 = 60;

/// The recent work of all instances of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeActivity {
    /// The start of the range.
    pub since: Timestamp,
    /// The end of the range, which is up to 12 seconds in the past.
    pub until: Timestamp,
    /// The length of a step, which is a multiple of ten seconds.
    pub step_seconds: u32,
    /// At most one sample for each step, oldest first. A step in which no instance was active has none.
    pub samples: Vec<ActivitySample>,
    /// The latest sample of ten seconds, unless no instance was active in the last 30 seconds.
    pub latest: Option<ActivitySample>,
}

/// The work of all instances in one step. The lengths of queues are averages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ActivitySample {
    /// The end of the measured time.
    pub at: Timestamp,
    /// For how much of the step an instance was active.
    pub interval_millis: u64,
    /// The number of flows that completed.
    pub completed: u64,
    /// The number of flows that failed or were killed.
    pub failed: u64,
    /// The mean duration of the flows that finished, if any did.
    pub mean_micros: Option<u64>,
    /// The highest 95th percentile of their duration on one instance in ten seconds. It is estimated.
    pub p95_micros: Option<u64>,
    /// The number of unfinished flows.
    pub unfinished: u64,
    /// The number of flows that have waited for `flowMonitorSuspensionLoggingThresholdMillis`.
    pub stuck: u64,
    /// The number of flows in the flow hospital.
    pub hospitalised: u64,
    /// The number of messages that peers have not acknowledged.
    pub outbound: u64,
    /// The number of requests that the node's notary signed.
    pub notarised: u64,
    /// The mean duration of the notary's batches, if there were any.
    pub notary_batch_micros: Option<u64>,
    /// The number of requests in the notary's queue.
    pub notary_queued: u64,
    /// The mean duration of database commits, if there were any.
    pub commit_micros: Option<u64>,
    /// The longest measured duration of an empty query.
    pub round_trip_micros: Option<u64>,
    /// The size of the node's database.
    pub database_bytes: Option<u64>,
    /// The longest lag of a connected replica. The database user needs the role `pg_monitor` for this.
    pub replication_lag_micros: Option<u64>,
}

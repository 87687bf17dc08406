//! The types of `queryFlows` and `flowDetails`.

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{FlowState, FlowStatus};

/// The number of flows in a page, unless the query sets a limit.
pub const DEFAULT_FLOWS_PER_PAGE: u32 = 50;
/// The maximum number of flows in a page.
pub const MAX_FLOWS_PER_PAGE: u32 = 500;
/// The number at which a flow query stops counting the flows after its page.
pub const MAX_COUNTED_FLOWS: u32 = 100_000;

/// Selects the flows that meet all given conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct FlowQuery {
    /// The states to match. If empty, all states match.
    pub states: Vec<FlowState>,
    /// The full name of the flow class.
    pub class: Option<String>,
    /// A party with which the flow has had a session.
    pub party: Option<X500Name>,
    /// A flow id or its first eight digits, a transaction id, or a part of the class, client id,
    /// progress, error or a party's name. Arguments and results are not searched.
    pub text: Option<String>,
    /// Matches unfinished flows that have made no step since this time.
    pub suspended_before: Option<Timestamp>,
    /// Matches flows that started before this time.
    pub started_before: Option<Timestamp>,
    /// The order of the result. Defaults to `newest`.
    pub order: Option<FlowOrder>,
    /// The `next` cursor of the previous page.
    pub after: Option<String>,
    /// The page size, from 1 to 500. Defaults to 50.
    #[schemars(range(min = 1, max = MAX_FLOWS_PER_PAGE))]
    pub limit: Option<u32>,
}

/// The order of a flow query's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum FlowOrder {
    /// The flow that started last comes first.
    Newest,
    /// The flow whose last step is the oldest comes first. Finished flows are omitted.
    LongestSuspended,
}

/// One page of a flow query's result.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowPage {
    /// The flows as of their last commits, without their results.
    pub flows: Vec<FlowEntry>,
    /// The number of matching flows after this page. Counting stops at 100,000.
    pub remaining: u64,
    /// The cursor of the next page, if there is one.
    pub next: Option<String>,
}

/// A flow's status, with its origin and counterparties.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowEntry {
    /// The status of the flow.
    pub status: FlowStatus,
    /// `user NAME`, the legal name of the initiating party, or `the node`. Absent if the flow is not
    /// stored.
    pub started_by: Option<String>,
    /// Up to 32 of the parties with which the flow has had sessions.
    pub parties: Vec<X500Name>,
    /// The time of the flow's last step.
    pub updated_at: Timestamp,
}

/// A flow with its timeline. Arguments and results of over 65,536 characters may be omitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowDetails {
    /// The flow's status, origin and counterparties.
    pub flow: FlowEntry,
    /// The flow's arguments, if the caller started the flow or may call `dumpCheckpoints`.
    pub arguments: Option<Value>,
    /// The committed events, oldest first.
    pub timeline: Vec<FlowEvent>,
    /// Whether events before those in `timeline` are no longer stored.
    pub timeline_truncated: bool,
}

/// An event in a flow's timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlowEvent {
    /// The time of the event, to the millisecond.
    pub at: Timestamp,
    /// What happened.
    pub kind: FlowEventKind,
    /// The detail that the kind describes.
    pub text: String,
}

/// The kind of an event in a flow's timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum FlowEventKind {
    /// The flow reported the text as its progress.
    Progress,
    /// The flow suspended. The text describes the message or timer that it awaits.
    Waiting,
    /// The flow began to sign or finalise a transaction. The text is the transaction's id.
    Transaction,
    /// The flow was hospitalised. The text is the reason.
    Hospitalised,
    /// An operator paused the flow.
    Paused,
}

//! The settings, resource budgets and output actions that all flows of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_ledger::Timestamp;

use super::guest_memory::GuestMemory;
use super::interface::{Action, Limits, RetryPolicy};
use crate::availability::Availability;
use crate::commit::InboxId;
use crate::ids::{FlowId, PartitionSet, SessionId};
use crate::network::NetworkView;
use crate::quota::Quota;
use crate::registry::FlowRegistry;
use crate::session::SenderInfo;

/// Everything outside a flow that the flow's state transitions read or write.
pub(super) struct Environment {
    pub(super) registry: Arc<FlowRegistry>,
    pub(super) network: Arc<NetworkView>,
    pub(super) availability: Arc<Availability>,
    pub(super) sender: Arc<SenderInfo>,
    pub(super) limits: Limits,
    pub(super) retries: RetryPolicy,
    /// The memory used by pending messages and suspended flows, in bytes.
    pub(super) memory_budget: Quota,
    pub(super) guest_memory: GuestMemory,
    /// The bytes stored on behalf of each peer's flows. There is a quota per peer but no overall
    /// limit.
    pub(super) storage_usage: Quota,
    /// The local flow that initiated each session. Responders need no entry, because their IDs are
    /// derived from their sessions.
    pub(super) routes: BTreeMap<SessionId, FlowId>,
    /// The partitions whose flows may run, including those that are being adopted.
    pub(super) owned: PartitionSet,
    /// The partitions whose stored messages have not all been delivered yet.
    pub(super) adopting: PartitionSet,
    /// The time of the event that the flow state machine is handling.
    pub(super) now: Timestamp,
    /// The actions for the node to perform that the event being handled has produced so far.
    pub(super) actions: Vec<Action>,
}

impl Environment {
    /// Emits the action that deletes a message from the inbox without replying to its sender.
    pub(super) fn discard(&mut self, inbox: InboxId) {
        self.actions.push(Action::Discard { inbox, reply: None });
    }
}

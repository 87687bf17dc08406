//! What a channel reports to operators: its metrics and its Raft status.

use quorate_consensus::{RaftId, Status};
use quorate_fabric::BlockNumber;
use quorate_orderer_admin::status::Progress;

use super::consenters::Member;

/// The current values of a channel's metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Gauges {
    /// The number of consenters in the channel.
    pub cluster_size: u64,
    /// Whether this orderer is the channel's Raft leader.
    pub is_leader: bool,
    /// The number of consenters that have recently responded to the leader.
    pub active_nodes: u64,
    /// The number of the newest block in the channel's ledger.
    pub committed_block_number: u64,
    /// The number of the block in the channel's newest Raft snapshot.
    pub snapshot_block_number: u64,
    /// The number of leader changes since the channel started.
    pub leader_changes: u64,
    /// The number of messages that could not be ordered since the channel started.
    pub proposal_failures: u64,
    /// The number of normal messages received from clients or other orderers since the channel
    /// started.
    pub normal_proposals_received: u64,
    /// The number of configuration updates received since the channel started.
    pub config_proposals_received: u64,
}

/// The status of a channel's Raft group, as seen by one consenter.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// The Raft state. Only a leader knows the replication progress of the other members.
    pub status: Status,
    /// Whether this member takes part in elections. A member that is recovering from WAL loss does
    /// not.
    pub can_vote: bool,
    /// The Raft IDs of the consenters that have recently responded to the leader.
    pub active: Vec<RaftId>,
    /// All consenters of the channel.
    pub consenters: Vec<Member>,
    /// The number of the block in the channel's newest Raft snapshot, or 0 if there is none.
    pub snapshot_block: BlockNumber,
    /// The progress of a running catch-up, which fetches blocks that are no longer in the Raft log.
    pub progress: Option<Progress>,
}

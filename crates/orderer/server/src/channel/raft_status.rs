//! A consenter's Raft status, as reported to operators.

use quorate_consensus::Status;
use quorate_orderer_admin::status::Progress;

use super::core::Channel;
use crate::channel::Member;

/// The status of a channel's Raft group, as seen by one consenter.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// The Raft state. Only a leader knows the replication progress of the other members.
    pub status: Status,
    /// Whether this member takes part in elections. A member that is recovering from WAL loss does
    /// not.
    pub can_vote: bool,
    /// The Raft IDs of the active consenters.
    pub active: Vec<u64>,
    /// All consenters of the channel.
    pub consenters: Vec<Member>,
    /// The block number of the newest snapshot, or 0 if there is none.
    pub snapshot_block: u64,
    /// The progress of a running catch-up, which fetches blocks that are no longer in the Raft log.
    pub progress: Option<Progress>,
}

impl Channel {
    /// Returns the status of the channel's Raft group.
    pub fn raft_status(&self) -> RaftStatus {
        RaftStatus {
            status: self.group.status(),
            can_vote: self.group.can_vote(),
            active: self.activity.active().to_vec(),
            consenters: self.consenters.members(),
            snapshot_block: self.gauges().snapshot_block_number,
            progress: None,
        }
    }
}

//! Proposes the Raft membership change that a configuration block requires, until it is applied.

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::{MembershipChange, RaftId};

use super::Context;
use crate::channel::events::Action;
use crate::channel::label::log;

/// The addition or removal of a Raft member that this leader is proposing, if any.
#[derive(Debug, Default)]
pub(super) struct MembershipProposal {
    change: Option<MembershipChange>,
    /// Set while a removal is delayed so that the removed member can receive the configuration
    /// block: the time at which it is proposed regardless.
    removal_deadline: Option<Duration>,
}

impl MembershipProposal {
    /// Starts a Raft membership change. The removal of another member is left to
    /// [`Self::propose_removal_if_ready`], and any other change is proposed at once.
    pub(super) fn start(change: MembershipChange, cx: &mut Context<'_>) -> Self {
        let removal_deadline = match change {
            MembershipChange::Remove(id) if id != cx.label.raft_id() => {
                cx.outbox.push(Action::WatchPeer { peer: Some(id), timeout: Duration::ZERO });
                Some(cx.now.monotonic + cx.chain.timing().heartbeat_interval())
            }
            _ => {
                propose(change, cx);
                None
            }
        };
        Self { change: Some(change), removal_deadline }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.change.is_some()
    }

    /// Proposes a delayed removal once the removed member has the configuration block, is inactive,
    /// or the deadline has passed.
    ///
    /// A removed member receives no more Raft messages. Without the block that removes it, it would
    /// keep waiting for a leader and its clients would keep waiting for responses.
    pub(super) fn propose_removal_if_ready(&mut self, cx: &mut Context<'_>) {
        let (Some(change), Some(deadline)) = (self.change, self.removal_deadline) else {
            return;
        };
        let is_behind = cx.group.status().members.iter().any(|member| {
            change == MembershipChange::Remove(member.id)
                && member.recent_active
                && member.matched < cx.applied
        });
        if !is_behind || deadline <= cx.now.monotonic {
            self.removal_deadline = None;
            propose(change, cx);
        }
    }

    /// Proposes the delayed removal of `peer` at once, because its connection is down.
    pub(super) fn on_unreachable(&mut self, peer: RaftId, cx: &mut Context<'_>) {
        let removal = MembershipChange::Remove(peer);
        if self.change == Some(removal) && self.removal_deadline.take().is_some() {
            propose(removal, cx);
        }
    }

    /// Proposes the pending membership change again, because Raft may have dropped the proposal.
    pub(super) fn tick(&self, cx: &mut Context<'_>) {
        if let (Some(change), None) = (self.change, self.removal_deadline) {
            propose(change, cx);
        }
    }

    pub(super) fn on_applied(&mut self, change: MembershipChange) {
        self.change.take_if(|pending| *pending == change);
    }
}

/// Returns the next change that the Raft group needs in order to match the consenter set.
pub(super) fn unfinished_change(cx: &Context<'_>) -> Option<MembershipChange> {
    let status = cx.group.status();
    let members: Vec<RaftId> = status.members.iter().map(|member| member.id).collect();
    let desired = cx.chain.consenters().ids();
    let missing = desired.iter().copied().find(|id| !members.contains(id));
    let surplus = members.iter().copied().find(|id| !desired.contains(id));
    missing.map(MembershipChange::Add).or(surplus.map(MembershipChange::Remove))
}

fn propose(change: MembershipChange, cx: &mut Context<'_>) {
    if let Err(error) = cx.group.propose_membership(change, Bytes::new()) {
        log!(debug, cx.label, "Failed to propose the membership change, will retry: {error}");
    }
}

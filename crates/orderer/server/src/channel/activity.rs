//! Tracks which consenters of a channel are active, that is, have recently responded to the leader.
//!
//! The leader computes the active set and sends it to the followers. Configuration validation uses
//! the set to reject updates that would leave the cluster without a quorum.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::{GroupState, RaftId, Status};
use quorate_fabric::proto::etcdraft::ClusterMetadata;

/// Ticks for which the number of active nodes must stay unchanged before the leader sends the
/// active set to its followers.
const STABLE_TICKS: u32 = 3;

/// Consecutive ticks at which the leader may find a follower's Raft `recent_active` flag unset
/// before that follower counts as inactive.
///
/// Raft clears its `recent_active` flags once per election timeout, and live followers set them
/// again within a tick or two. Without this tolerance every reset would look like the loss of all
/// followers, and with a short timeout the count would never be stable.
const MAX_MISSED_OBSERVATIONS: u32 = 2;

/// The set of active consenters, as observed by the leader or as received from the leader by a
/// follower.
#[derive(Debug, Default)]
pub(super) struct ActivityTracker {
    active: Vec<RaftId>,
    stable_ticks: u32,
    /// Per follower, the consecutive ticks at which Raft did not report it as recently active.
    missed: BTreeMap<RaftId, u32>,
    /// Raft IDs that do not count as active, even if those consenters respond.
    excluded: Vec<RaftId>,
    /// The active consenters, as `ClusterMetadata` for the next Raft message to each follower.
    pending_metadata: BTreeMap<RaftId, Bytes>,
}

impl ActivityTracker {
    /// Returns the Raft IDs of the nodes known to be active. The result is empty while there is no
    /// leader.
    pub(super) fn active(&self) -> &[RaftId] {
        &self.active
    }

    /// Picks the best other member for a leadership transfer, excluding `tried`. Prefers active
    /// members, then the longest replicated log.
    pub(super) fn pick_transferee(&self, status: &Status, tried: &[RaftId]) -> Option<RaftId> {
        let members = status.members.iter();
        let untried = members.filter(|other| other.id != status.id && !tried.contains(&other.id));
        let best = untried.max_by_key(|member| {
            let is_active = member.recent_active || self.active.contains(&member.id);
            (is_active, member.matched, std::cmp::Reverse(member.id))
        });
        best.map(|member| member.id)
    }

    /// Replaces the set of consenters that do not count as active.
    ///
    /// A consenter that still runs with its certificates from before a rotation is lost as soon as
    /// it restarts with them. Fabric's orderers no longer accept its messages either.
    pub(super) fn set_excluded(&mut self, excluded: Vec<RaftId>) {
        self.excluded = excluded;
    }

    /// Updates the set of active consenters from the Raft status after a tick. Returns the active
    /// IDs when they have been stable for long enough to be sent to the followers.
    pub(super) fn observe(&mut self, status: &Status) -> Option<&[RaftId]> {
        let is_leaderless = status.role.leader == RaftId::NONE;
        if is_leaderless {
            self.active.clear();
        }
        if is_leaderless || status.role.state != GroupState::Leader {
            self.pending_metadata.clear();
            self.missed.clear();
            return None;
        }
        let mut current = vec![status.id];
        let mut missed = BTreeMap::new();
        for member in status.members.iter().filter(|other| other.id != status.id) {
            let misses = match self.missed.get(&member.id) {
                _ if member.recent_active => 0,
                Some(misses) => misses.saturating_add(1),
                // The tolerance does not apply to a node that was never active.
                None => MAX_MISSED_OBSERVATIONS + 1,
            };
            if misses <= MAX_MISSED_OBSERVATIONS && !self.excluded.contains(&member.id) {
                current.push(member.id);
            }
            missed.insert(member.id, misses);
        }
        self.missed = missed;
        let stable = current.len() == self.active.len();
        self.active = current;
        if !stable {
            self.stable_ticks = 0;
            return None;
        }
        if self.stable_ticks < STABLE_TICKS {
            self.stable_ticks += 1;
            return None;
        }
        self.stable_ticks = 0;
        let active_nodes = self.active.iter().map(|id| id.0).collect();
        let message = Bytes::from(ClusterMetadata { active_nodes }.encode_to_vec());
        let followers = self.missed.keys();
        self.pending_metadata = followers.map(|id| (*id, message.clone())).collect();
        Some(&self.active)
    }

    /// Takes the encoded list of active consenters to attach to the next Raft message for consenter
    /// `to`. The result is usually empty.
    pub(super) fn take_metadata(&mut self, to: RaftId) -> Bytes {
        self.pending_metadata.remove(&to).unwrap_or_default()
    }

    /// Replaces the set of active consenters with the one that the leader sent in `metadata`, and
    /// returns it.
    ///
    /// # Errors
    /// Returns an error if `metadata` is not an encoded `ClusterMetadata`.
    pub(super) fn update_from_leader(
        &mut self,
        metadata: &[u8],
    ) -> Result<&[RaftId], prost::DecodeError> {
        let active = ClusterMetadata::decode(metadata)?.active_nodes;
        self.active = active.into_iter().map(RaftId).collect();
        Ok(&self.active)
    }
}

#[cfg(test)]
mod tests {
    use quorate_consensus::{LogIndex, MemberProgress, Role, Term};

    use super::*;

    fn status(state: GroupState, leader: u64, active_ids: &[u64]) -> Status {
        Status {
            id: RaftId(2),
            role: Role { leader: RaftId(leader), state },
            term: Term(1),
            commit: LogIndex(1),
            applied: LogIndex(1),
            first: LogIndex(1),
            last: LogIndex(1),
            members: (1..=3)
                .map(|id| MemberProgress {
                    id: RaftId(id),
                    matched: LogIndex(1),
                    next: LogIndex(2),
                    recent_active: active_ids.contains(&id),
                })
                .collect(),
        }
    }

    #[test]
    fn stable_active_set_is_sent_once_per_follower() {
        let mut activity = ActivityTracker::default();
        let leading = |active_ids: &[u64]| status(GroupState::Leader, 2, active_ids);
        let all = [2, 1, 3].map(RaftId);
        // The first observation changes the set, the next three make it stable, and the fifth sends
        // it.
        for _ in 0..4 {
            assert_eq!(activity.observe(&leading(&[1, 3])), None);
        }
        assert_eq!(activity.take_metadata(RaftId(1)), Bytes::new());
        assert_eq!(activity.observe(&leading(&[1, 3])), Some(&all[..]));
        let metadata = activity.take_metadata(RaftId(1));
        assert_eq!(activity.take_metadata(RaftId(1)), Bytes::new());
        assert!(!activity.take_metadata(RaftId(3)).is_empty());

        let mut follower = ActivityTracker::default();
        assert_eq!(follower.update_from_leader(&metadata).unwrap(), all);
        let following = status(GroupState::Follower, 2, &[]);
        assert_eq!(follower.observe(&following), None);
        assert_eq!(follower.active(), all);
        follower.observe(&status(GroupState::PreCandidate, 0, &[]));
        assert!(follower.active().is_empty());
        assert!(follower.update_from_leader(b"\xff").is_err());

        // Node 1 goes silent. Two misses are tolerated, and the third removes it from the leader's
        // active set.
        for _ in 0..2 {
            assert_eq!(activity.observe(&leading(&[3])), None);
            assert_eq!(activity.active(), all);
        }
        activity.observe(&leading(&[3]));
        assert_eq!(activity.active(), [2, 3].map(RaftId));
    }

    #[test]
    fn rotated_consenter_is_excluded_until_it_presents_new_certificate() {
        let mut activity = ActivityTracker::default();
        let leading = status(GroupState::Leader, 2, &[1, 3]);
        // The leader never excludes itself, because a node that receives the set knows that the
        // leader is up.
        for (rotated, active) in [
            (vec![], &[2, 1, 3][..]),
            (vec![1], &[2, 3]),
            (vec![2], &[2, 1, 3]),
            (vec![], &[2, 1, 3]),
        ] {
            activity.set_excluded(rotated.into_iter().map(RaftId).collect());
            activity.observe(&leading);
            let expected: Vec<_> = active.iter().copied().map(RaftId).collect();
            assert_eq!(activity.active(), expected);
        }
    }

    /// With an election timeout of five ticks, Raft clears all `recent_active` flags on every fifth
    /// tick.
    #[test]
    fn raft_activity_reset_does_not_mark_nodes_inactive() {
        let mut activity = ActivityTracker::default();
        let mut broadcasts = 0;
        for tick in 0..25 {
            let active_ids: &[u64] = if tick % 5 == 0 { &[] } else { &[1, 3] };
            let observed = activity.observe(&status(GroupState::Leader, 2, active_ids));
            broadcasts += u32::from(observed.is_some());
            if tick > 0 {
                assert_eq!(activity.active(), [2, 1, 3].map(RaftId), "at tick {tick}");
            }
        }
        assert!(broadcasts > 3, "the active set was sent {broadcasts} times");
    }
}

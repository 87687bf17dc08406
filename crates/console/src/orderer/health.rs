//! Derives a channel's health from what this orderer knows about it.
//!
//! Only the leader measures which consenters respond and how far they lag. A Raft follower has the
//! leader's last list of active consenters, and an orderer outside the consenter set has nothing.

use quorate_orderer_admin::status::{ChannelOverview, ConsenterOverview};

use super::{Tone, consenter_name};

/// The number of consenters that are listed for one channel.
const MAX_CONSENTERS: usize = 100;

/// A channel's status, with the figures that follow from it.
pub(super) struct Channel {
    pub(super) name: String,
    pub(super) overview: ChannelOverview,
    pub(super) quorum: Option<Quorum>,
    pub(super) tone: Tone,
    pub(super) status: &'static str,
    pub(super) explanation: &'static str,
}

/// The number of a channel's consenters that respond to its leader.
#[derive(Clone, Copy)]
pub(super) struct Quorum {
    pub(super) active: usize,
    pub(super) total: usize,
}

impl Quorum {
    /// Returns `None` unless this orderer has a list of active consenters from a leader.
    fn of(overview: &ChannelOverview) -> Option<Self> {
        let raft = overview.raft.as_ref()?;
        // The list may still contain a consenter that was just removed.
        let active = raft.consenters.iter().filter(|member| raft.active.contains(&member.id));
        raft.active
            .contains(&raft.leader)
            .then(|| Self { active: active.count(), total: raft.consenters.len() })
    }

    /// Returns how many more consenters can fail, or `None` if there is no majority.
    pub(super) fn margin(&self) -> Option<usize> {
        self.active.checked_sub(self.total / 2 + 1)
    }
}

pub(super) struct Consenter {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) tone: Tone,
    pub(super) status: &'static str,
    pub(super) lag: Option<u64>,
}

impl Channel {
    pub(super) fn new((name, overview): (String, ChannelOverview)) -> Self {
        let quorum = Quorum::of(&overview);
        let (tone, status, explanation) = classify(&overview, quorum);
        Self { name, overview, quorum, tone, status, explanation }
    }

    pub(super) fn has_problem(&self) -> bool {
        self.tone <= Tone::Warn
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.overview.replication.is_some() || self.overview.status == "onboarding"
    }

    pub(super) fn is_led_here(&self) -> bool {
        let raft = self.overview.raft.as_ref();
        raft.is_some_and(|raft| raft.leader == raft.id)
    }

    pub(super) fn leader(&self) -> String {
        match &self.overview.raft {
            None => "Unknown".to_owned(),
            Some(raft) if raft.leader == 0 => "None".to_owned(),
            Some(raft) if raft.leader == raft.id => "This orderer".to_owned(),
            Some(raft) => {
                let leader = self.members().find(|member| member.id == raft.leader);
                consenter_name(raft.leader, leader.map_or("", |leader| &leader.address))
            }
        }
    }

    /// Returns the lag of the slowest consenter in Raft entries, if this orderer is the leader.
    pub(super) fn lag(&self) -> Option<u64> {
        let lags = self.members().filter_map(|member| member.lag);
        self.is_led_here().then(|| lags.max().unwrap_or(0))
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &ConsenterOverview> {
        self.overview.raft.iter().flat_map(|raft| &raft.consenters)
    }

    pub(super) fn consenters(&self) -> Vec<Consenter> {
        let consenters = self.members().take(MAX_CONSENTERS).map(|member| {
            let (tone, status) = match self.quorum.and(self.overview.raft.as_ref()) {
                _ if member.rotated => (Tone::Warn, "Needs its new certificate"),
                None => (Tone::Neutral, "Unknown"),
                Some(raft) if raft.active.contains(&member.id) => (Tone::Ok, "Active"),
                Some(_) => (Tone::Bad, "Not responding"),
            };
            Consenter {
                id: member.id,
                name: consenter_name(member.id, &member.address),
                tone,
                status,
                lag: member.lag.or(self.is_led_here().then_some(0)),
            }
        });
        consenters.collect()
    }
}

/// Returns the severity, name and explanation of the channel's most serious condition.
fn classify(
    overview: &ChannelOverview,
    quorum: Option<Quorum>,
) -> (Tone, &'static str, &'static str) {
    let is_stalled = overview.replication.is_some_and(|progress| progress.seconds_left.is_none());
    let copying = if is_stalled { Tone::Warn } else { Tone::Info };
    match (overview.status.as_str(), &overview.raft, quorum) {
        ("failed", ..) => (
            Tone::Bad,
            "Failed",
            "This orderer has stopped serving the channel. Its log has the details.",
        ),
        (_, Some(raft), _) if raft.leader == 0 => (
            Tone::Bad,
            "No leader",
            "Check that a majority of the consenters is running, and that this orderer reaches them.",
        ),
        (.., Some(quorum)) if quorum.margin().is_none() => (
            Tone::Bad,
            "No quorum",
            "Too few consenters respond to the leader. Start or reconnect the others.",
        ),
        _ if overview.advice.is_some() => (Tone::Warn, "Action needed", ""),
        (_, Some(raft), _) if !raft.votes => (
            Tone::Warn,
            "Recovering",
            "This consenter is new or has lost its WAL. It does not vote until it has caught up.",
        ),
        (.., Some(quorum)) if quorum.active < quorum.total => {
            (Tone::Warn, "Degraded", "The channel has a quorum, but not all consenters are active.")
        }
        ("onboarding", ..) => {
            (copying, "Onboarding", "This orderer copies the channel's blocks from other orderers.")
        }
        _ if overview.replication.is_some() => {
            (copying, "Catching up", "This orderer copies missing blocks from other orderers.")
        }
        (.., Some(_)) => {
            (Tone::Ok, "Healthy", "The channel has a leader, and all consenters are active.")
        }
        (_, Some(_), None) => (
            Tone::Info,
            "New leader",
            "The leader has not yet reported which consenters are active.",
        ),
        ("inactive", ..) => (Tone::Neutral, "Inactive", "This orderer does not serve the channel."),
        _ if overview.consensus_relation == "consenter" => (
            Tone::Bad,
            "Not responding",
            "The channel reported no Raft status. If this persists, check the log, disk and HSM.",
        ),
        _ => (
            Tone::Neutral,
            "Following",
            "This orderer only copies blocks. Open a consenter's console for the leader and quorum.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn follower_reports_only_what_the_leader_has_sent() {
        for (leader, active, status, margin) in [
            (2, &[1, 2, 3, 4][..], "Healthy", Some(1)),
            (2, &[1, 2, 3, 9], "Degraded", Some(0)),
            (2, &[1, 2], "No quorum", None),
            (2, &[], "New leader", None),
            (0, &[1, 2, 3, 4], "No leader", None),
        ] {
            let consenters = [1, 2, 3, 4].map(|id| json!({"id": id, "address": ""}));
            let overview = json!({
                "consensusRelation": "consenter", "status": "active", "height": 1, "firstBlock": 0,
                "raft": {
                    "id": 1, "leader": leader, "role": "follower", "term": 1, "commit": 1,
                    "applied": 1, "log": [1, 1], "snapshotBlock": 0, "votes": true,
                    "active": active, "consenters": consenters,
                },
            });
            let channel = Channel::new((String::new(), serde_json::from_value(overview).unwrap()));
            assert_eq!(channel.status, status);
            assert_eq!(channel.quorum.and_then(|quorum| quorum.margin()), margin);
            assert_eq!(channel.lag(), None);
        }
    }
}

//! Channels as people see them who look after the orderer.

use quorate_consensus::GroupState;
use quorate_identity::UnixTime;

use super::{Part, Registrar, describe};
use crate::channel::Standing;
use crate::cluster::Member;
use crate::status::{ChannelOverview, ConsenterOverview, RaftOverview};

impl Registrar {
    /// What there is to know about a channel; `None` if there is no such channel.
    pub async fn overview(&self, channel: &str) -> Option<ChannelOverview> {
        let part = self.part(channel)?;
        let info = describe(channel, &part);
        let mut overview = ChannelOverview {
            consensus_relation: info.consensus_relation.as_str().to_owned(),
            status: info.status.as_str().to_owned(),
            height: info.height,
            first_block: self.store(channel).map_or(0, |store| store.first()),
            reason: None,
            advice: None,
            replication: None,
            raft: None,
        };
        match part {
            Part::Consenter(consenter) => {
                if let Some(standing) = consenter.handle.standing().await {
                    overview.replication = standing.progress;
                    let own = |one: &&Member| one.id == standing.status.id;
                    let own = standing.consenters.iter().find(own);
                    let former = own.filter(|own| !self.premises.shows_those_of(own));
                    overview.advice = former.map(|own| rotated(&own.address()));
                    let rotated = self.premises.transport.rotated(channel);
                    let shown_until = |id| {
                        if id == standing.status.id {
                            let own = self.premises.own_certificate.as_ref();
                            return own.map(|own| own.not_after);
                        }
                        self.premises.transport.shown_until(channel, id)
                    };
                    overview.raft = Some(raft(&standing, &rotated, shown_until));
                }
            }
            Part::Follower(follower) => {
                overview.replication = follower.state().progress;
                overview.advice = follower.rotated_at().map(rotated);
            }
            Part::Inactive(inactive) => overview.advice = inactive.rotated_at().map(rotated),
            Part::Failed { reason, .. } => overview.reason = Some(reason),
            Part::Leaving(_) => {}
        }
        Some(overview)
    }

    /// Why a channel has failed, if it has.
    pub fn failure(&self, channel: &str) -> Option<String> {
        match self.part(channel)? {
            Part::Failed { reason, .. } => Some(reason),
            _ => None,
        }
    }
}

/// What to do where the channel has another certificate for this orderer than it shows.
pub(super) fn rotated(address: &str) -> String {
    format!(
        "the channel has another TLS certificate for {address} than this orderer shows: give it that one (General.TLS, \
         General.Cluster) and start it again, before anything is done to another orderer"
    )
}

/// `rotated` are those whom we still know by their former certificates.
fn raft(
    standing: &Standing,
    rotated: &[u64],
    shown_until: impl Fn(u64) -> Option<UnixTime>,
) -> RaftOverview {
    let status = &standing.status;
    let leads = status.role.state == GroupState::Leader;
    let lag = |id: u64| {
        let member = status.members.iter().find(|member| member.id == id)?;
        leads.then(|| status.commit.saturating_sub(member.matched))
    };
    RaftOverview {
        id: status.id,
        leader: status.role.leader,
        role: match status.role.state {
            GroupState::Leader => "leader",
            GroupState::Follower => "follower",
            GroupState::Candidate => "candidate",
            GroupState::PreCandidate => "pre-candidate",
        }
        .to_owned(),
        term: status.term,
        commit: status.commit,
        applied: status.applied,
        log: (status.first, status.last),
        snapshot_block: standing.snapshot_block,
        votes: standing.remembers,
        active: standing.active.clone(),
        consenters: standing
            .consenters
            .iter()
            .map(|member| ConsenterOverview {
                id: member.id,
                address: member.address(),
                lag: if member.id == status.id {
                    None
                } else {
                    lag(member.id)
                },
                certificate_expires: shown_until(member.id).map(|UnixTime(end)| end),
                // A leader hears from everybody, and others from few.
                rotated: leads && member.id != status.id && rotated.contains(&member.id),
            })
            .collect(),
    }
}

//! Builds the channel status reports for operators.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_consensus::{GroupState, RaftId};
use quorate_identity::UnixTime;
use quorate_orderer_admin::status::{ChannelOverview, ConsenterOverview, RaftOverview};
use quorate_runtime::operations::ReadinessReport;
use serde_json::json;

use super::{ChannelRole, Registrar, channel_info};
use crate::api::participation::ChannelStatus;
use crate::channel::{Member, RaftStatus};

/// Whether this orderer presents a pair of client and server certificates. Channels usually list
/// the same pair, so one report parses it only once.
type PresentedCertificates = BTreeMap<(Bytes, Bytes), bool>;

impl Registrar {
    /// Returns the detailed status of a channel, or `None` if the channel does not exist.
    pub(crate) async fn overview(&self, channel: &str) -> Option<ChannelOverview> {
        let role = self.role(channel)?;
        let raft_status = raft_status(&role).await;
        Some(self.describe(channel, &role, raft_status, &mut BTreeMap::new()))
    }

    /// Returns the detailed status of the channels that `select` accepts, in order of their names.
    /// A channel whose task does not respond within `timeout` is reported without its Raft status.
    pub(crate) async fn overviews(
        &self,
        select: impl Fn(&str) -> bool,
        timeout: Duration,
    ) -> Vec<(String, ChannelOverview)> {
        let table = self.table.load_full();
        let roles = Vec::from_iter(table.roles.iter().filter(|(name, _)| select(name)));
        let requests = FuturesUnordered::new();
        for (index, (_, role)) in roles.iter().enumerate() {
            requests.push(async move { (index, raft_status(role).await) });
        }
        let mut responses = requests.take_until(Box::pin(self.context.clock.sleep(timeout)));
        let mut statuses = vec![None; roles.len()];
        while let Some((index, status)) = responses.next().await {
            statuses[index] = status;
        }
        let mut presented = BTreeMap::new();
        let overviews = roles.iter().zip(statuses).map(|(&(name, role), status)| {
            (name.clone(), self.describe(name, role, status, &mut presented))
        });
        overviews.collect()
    }

    fn describe(
        &self,
        channel: &str,
        role: &ChannelRole,
        raft_status: Option<RaftStatus>,
        presented: &mut PresentedCertificates,
    ) -> ChannelOverview {
        let info = channel_info(channel, role);
        let mut overview = ChannelOverview {
            consensus_relation: info.consensus_relation.as_str().to_owned(),
            status: info.status.as_str().to_owned(),
            height: info.height.0,
            first_block: role.store().map_or(0, |store| store.first_block().0),
            reason: None,
            advice: role.rotated_address().map(rotated),
            replication: None,
            raft: None,
        };
        match role {
            ChannelRole::Consenter(consenter) => {
                if let Some(raft_status) = raft_status {
                    overview.replication = raft_status.progress;
                    let own = |member: &&Member| member.id == raft_status.status.id;
                    let own = raft_status.consenters.iter().find(own);
                    let mismatched = own.filter(|own| {
                        let pair = (own.client_cert.clone(), own.server_cert.clone());
                        let check = || self.context.presents_certificates_of(own);
                        !*presented.entry(pair).or_insert_with(check)
                    });
                    overview.advice = mismatched.map(|own| rotated(&own.address()));
                    let rotated = self.context.transport.rotated(channel);
                    let certificate_expiry = |id| {
                        if id == raft_status.status.id {
                            return self.context.own_credentials.as_ref()?.expires_at();
                        }
                        self.context.transport.peer_certificate_expiry(channel, id)
                    };
                    overview.raft = Some(raft_overview(&raft_status, &rotated, certificate_expiry));
                }
                if let Some(divergence) = consenter.handle.divergence() {
                    overview.advice = Some(divergence.to_string());
                }
            }
            ChannelRole::Follower(follower) => overview.replication = follower.state().progress,
            ChannelRole::Failed { reason, .. } => overview.reason = Some(reason.clone()),
            ChannelRole::Inactive(_) | ChannelRole::Removing(_) => {}
        }
        overview
    }
}

async fn raft_status(role: &ChannelRole) -> Option<RaftStatus> {
    match role {
        ChannelRole::Consenter(consenter) => consenter.handle.raft_status().await,
        _ => None,
    }
}

/// Returns the advice for an orderer whose TLS certificate differs from the one that the channel
/// lists for `address`.
pub(super) fn rotated(address: &str) -> String {
    format!(
        "the channel has another TLS certificate for {address} than the one this orderer \
         presents: install the channel's certificate (General.TLS, General.Cluster) and \
         restart this orderer before you change any other orderer"
    )
}

/// Builds the Raft part of a channel's status. `rotated` lists the consenters that still use their
/// certificates from before a rotation.
fn raft_overview(
    raft_status: &RaftStatus,
    rotated: &[RaftId],
    certificate_expiry: impl Fn(RaftId) -> Option<UnixTime>,
) -> RaftOverview {
    let status = &raft_status.status;
    let is_leader = status.role.state == GroupState::Leader;
    let lag = |id: RaftId| {
        let member = status.members.iter().find(|member| member.id == id)?;
        (is_leader && id != status.id).then(|| status.commit.entries_since(member.matched))
    };
    RaftOverview {
        id: status.id.0,
        leader: status.role.leader.0,
        role: match status.role.state {
            GroupState::Leader => "leader",
            GroupState::Follower => "follower",
            GroupState::Candidate => "candidate",
            GroupState::PreCandidate => "pre-candidate",
        }
        .to_owned(),
        term: status.term.0,
        commit: status.commit.0,
        applied: status.applied.0,
        log: (status.first.0, status.last.0),
        snapshot_block: raft_status.snapshot_block.0,
        votes: raft_status.can_vote,
        active: raft_status.active.iter().map(|id| id.0).collect(),
        consenters: raft_status
            .consenters
            .iter()
            .map(|member| ConsenterOverview {
                id: member.id.0,
                address: member.address(),
                lag: lag(member.id),
                certificate_expires: certificate_expiry(member.id).map(|UnixTime(end)| end),
                // Only the leader exchanges messages with every consenter, so only it can report
                // this reliably.
                rotated: is_leader && member.id != status.id && rotated.contains(&member.id),
            })
            .collect(),
    }
}

/// Builds the `/readyz` report, including the state of each channel for troubleshooting.
///
/// The orderer is ready if it serves every channel in which it is a consenter, each of these
/// channels has a leader, no channel has failed, and no channel is recovering from WAL loss. The
/// last condition protects rolling replacements: the next orderer must not be stopped until this
/// one counts towards the quorum.
pub(crate) fn readiness_report(registrar: &Registrar) -> ReadinessReport {
    let mut channels = serde_json::Map::new();
    let mut all_have_leader = true;
    let mut unavailable = false;
    let mut failed = false;
    let mut recovering = Vec::new();
    for name in registrar.channels() {
        let Some(info) = registrar.info(&name) else {
            continue;
        };
        let mut reason = registrar.role(&name).and_then(|role| role.rotated_address().map(rotated));
        let leader = registrar.consenter(&name).map(|channel| {
            let leader = *channel.leader().borrow();
            all_have_leader &= leader != RaftId::NONE;
            if channel.is_recovering() {
                recovering.push(name.clone());
            }
            if let Some(divergence) = channel.divergence() {
                unavailable = true;
                reason = Some(divergence.to_string());
            }
            leader.0
        });
        unavailable |= registrar.is_degraded(&name);
        failed |= info.status == ChannelStatus::Failed;
        let mut entry = json!({
            "consensusRelation": info.consensus_relation.as_str(),
            "status": info.status.as_str(),
            "height": info.height.0,
            "leader": leader,
        });
        if let Some(reason) = reason {
            entry["reason"] = reason.into();
        }
        channels.insert(name, entry);
    }
    let status = match (failed, unavailable, recovering.is_empty(), all_have_leader) {
        (true, ..) => "failed",
        (false, true, ..) => "unavailable",
        (false, false, false, _) => "recovering",
        (false, false, true, false) => "leaderless",
        (false, false, true, true) => "serving",
    };
    let ready_report = ReadinessReport::new(status == "serving", status)
        .with_detail("channels", serde_json::Value::Object(channels));
    if recovering.is_empty() {
        return ready_report;
    }
    ready_report.with_detail(
        "reason",
        format!(
            "this orderer has no WAL for channel {} and is waiting for a leader to restore \
             it. A Quorate leader does so automatically. A Fabric leader does so only after \
             an election, so restart that leader, provided that a majority of the consenters \
             still have their WALs. Do not replace another orderer until this one has \
             recovered",
            recovering.join(", ")
        ),
    )
}

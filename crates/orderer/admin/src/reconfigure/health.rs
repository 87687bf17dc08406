//! Probes the health of a channel's consenters through client requests, and checks whether changing
//! the consenter set is safe.
//!
//! A failed consenter goes unnoticed while the others form a quorum, but it still counts when the
//! set changes. Raft cannot recover from a change that loses the quorum, so health is checked
//! first. A healthy consenter responds, knows the leader, is up to date and presents the TLS
//! certificate in the channel configuration. A consenter with a different certificate works only
//! until its next restart.
//!
//! The probes use only the Deliver service, so they also work with Fabric orderers.

use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::config::raft_config::{MembershipChange, loses_quorum};
use quorate_fabric::proto::etcdraft::Consenter;
use quorate_identity::mutual_tls::public_key;
use quorate_runtime::net;

use super::session::ChannelSession;
use crate::deliver_client::{BlockRequest, BlockSelector};

/// Timeout after which a probed consenter is considered unreachable.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of blocks by which a healthy consenter may lag. Some lag is expected, because the
/// consenters are not probed at the same instant.
const MAX_LAG_BLOCKS: u64 = 1000;

/// The result of probing one consenter.
#[derive(Debug)]
pub struct ConsenterHealth {
    /// The `host:port` at which other orderers reach the consenter (its cluster address).
    pub name: String,
    /// The `host:port` at which clients reach the consenter or, if that is unknown, the one at
    /// which other orderers reach it.
    pub endpoint: String,
    /// Whether the probe found the consenter healthy, and if not, why.
    pub state: HealthState,
}

impl fmt::Display for ConsenterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if self.endpoint != self.name {
            write!(f, " (probed at {})", self.endpoint)?;
        }
        write!(f, ": {}", self.state)
    }
}

/// Whether a consenter is healthy, and if not, why.
#[derive(Debug)]
pub enum HealthState {
    /// The consenter is healthy. Holds the number of its newest block.
    Healthy(BlockNumber),
    /// The consenter is running, but is this many blocks behind the most advanced healthy one.
    Behind(u64),
    /// The consenter responds, but does not know a Raft leader for the channel.
    Leaderless,
    /// The consenter's TLS public key does not match its certificate in the channel configuration,
    /// typically because it has not been restarted since a rotation.
    CertificateMismatch,
    /// The consenter did not respond, or returned an unexpected error.
    Unreachable(String),
}

impl HealthState {
    /// Returns whether the consenter responds, knows the leader, is up to date and has the
    /// configured certificate.
    pub fn is_healthy(&self) -> bool {
        matches!(self, Self::Healthy(_))
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healthy(_) => f.write_str("healthy"),
            Self::Behind(missing) => write!(f, "{missing} blocks behind"),
            Self::Leaderless => f.write_str("knows no leader"),
            Self::CertificateMismatch => f.write_str(
                "its TLS certificate differs from the one in the channel configuration; \
                 install that certificate and restart it",
            ),
            Self::Unreachable(reason) => f.write_str(reason),
        }
    }
}

/// Returns the `host:port` at which other orderers reach a consenter.
pub(super) fn cluster_address(consenter: &Consenter) -> String {
    net::join(&consenter.host, consenter.port)
}

/// Returns whether `address` is the consenter's [`cluster_address`].
pub(super) fn is_at(consenter: &Consenter, address: &str) -> bool {
    net::is_same_address(&cluster_address(consenter), address)
}

fn is_on_host(consenter: &Consenter, host: &str) -> bool {
    net::unbracketed(&consenter.host) == net::unbracketed(host)
}

/// Returns the address at which clients reach each consenter, in configuration order. Falls back to
/// the address that other orderers use (the cluster address), which is usually the same.
///
/// If several orderers share a host and use separate cluster listeners, the configuration does not
/// show which endpoint belongs to which consenter. Those endpoints are identified by their TLS
/// certificates.
pub(super) async fn client_endpoints(
    session: &ChannelSession,
    config: &ChannelConfig,
) -> Vec<String> {
    let consenters = &config.raft_metadata().consenters;
    let known = config.orderer_endpoints().into_iter();
    let known: Vec<String> = known.map(|endpoint| endpoint.address).collect();
    let ambiguous: Vec<&Consenter> = consenters
        .iter()
        .filter(|member| match_endpoint(&known, consenters, |_, _| false, member).is_none())
        .collect();
    let probes = known
        .iter()
        .filter(|endpoint| {
            ambiguous.iter().any(|member| is_candidate_endpoint(endpoint, member, consenters))
        })
        .map(async |endpoint| {
            let key = session.server_key(endpoint, PROBE_TIMEOUT).await;
            (endpoint, key.ok().flatten())
        });
    let presented = join_all(probes).await;
    let presents = |endpoint: &str, member: &Consenter| {
        let found = presented.iter().find(|(probed, _)| *probed == endpoint);
        let key = found.and_then(|(_, key)| key.as_ref());
        // The client endpoint may present the consenter's client certificate instead of its server
        // certificate.
        key.is_some_and(|key| {
            has_public_key(&member.server_tls_cert, key)
                || has_public_key(&member.client_tls_cert, key)
        })
    };
    consenters
        .iter()
        .map(|member| {
            let found = match_endpoint(&known, consenters, presents, member);
            found.cloned().unwrap_or_else(|| cluster_address(member))
        })
        .collect()
}

/// Finds a consenter's client endpoint. The rules, in order of preference, are:
///
/// 1. The endpoint that equals the consenter's cluster address.
/// 2. The endpoint on the same host that presents the consenter's certificate.
/// 3. The only unmatched endpoint on that host, if the consenter is the only unmatched one there.
fn match_endpoint<'a>(
    endpoints: &'a [String],
    consenters: &[Consenter],
    presents: impl Fn(&str, &Consenter) -> bool,
    consenter: &Consenter,
) -> Option<&'a String> {
    let at_own_address =
        |member: &Consenter| endpoints.iter().find(|endpoint| is_at(member, endpoint));
    if let Some(own_address) = at_own_address(consenter) {
        return Some(own_address);
    }
    let candidates: Vec<&String> = endpoints
        .iter()
        .filter(|endpoint| is_candidate_endpoint(endpoint, consenter, consenters))
        .collect();
    let mut iter = candidates.iter().copied();
    if let Some(presented) = iter.find(|endpoint| presents(endpoint, consenter)) {
        return Some(presented);
    }
    let mut unmatched_consenters = consenters.iter().filter(|member| {
        is_on_host(member, &consenter.host)
            && at_own_address(member).is_none()
            && !candidates.iter().any(|endpoint| presents(endpoint, member))
    });
    let mut unmatched_endpoints = candidates
        .iter()
        .copied()
        .filter(|endpoint| !consenters.iter().any(|member| presents(endpoint, member)));
    match (unmatched_consenters.nth(1), unmatched_endpoints.next(), unmatched_endpoints.next()) {
        (None, Some(only), None) => Some(only),
        _ => None,
    }
}

/// Returns whether `endpoint` could be the address at which clients reach `consenter`: it is on the
/// same host, and is not the cluster address of any consenter.
fn is_candidate_endpoint(endpoint: &str, consenter: &Consenter, consenters: &[Consenter]) -> bool {
    endpoint.rsplit_once(':').is_some_and(|(host, _)| is_on_host(consenter, host))
        && !consenters.iter().any(|member| is_at(member, endpoint))
}

/// Returns whether a PEM or DER certificate contains the public key `key`.
pub(super) fn has_public_key(certificate: &[u8], key: &[u8]) -> bool {
    public_key(certificate).is_ok_and(|own_key| own_key == key)
}

/// Probes all consenters concurrently and returns their health in configuration order.
pub(super) async fn probe_consenters(
    session: &ChannelSession,
    config: &ChannelConfig,
) -> Vec<ConsenterHealth> {
    let consenters = config.raft_metadata().consenters.iter();
    let endpoints = client_endpoints(session, config).await;
    let probes = consenters.zip(endpoints).map(async |(consenter, endpoint)| {
        let newest = BlockRequest::immediate(BlockSelector::Newest);
        let own_address = cluster_address(consenter);
        let (block, presented) = tokio::join!(
            session.fetch_block(&endpoint, newest, PROBE_TIMEOUT),
            // The cluster address may be unreachable from here. In that case, rely on the
            // Deliver response alone.
            session.server_key(&own_address, PROBE_TIMEOUT),
        );
        let presented = presented.ok().flatten();
        let state = match block {
            _ if presented.is_some_and(|key| !has_public_key(&consenter.server_tls_cert, &key)) => {
                HealthState::CertificateMismatch
            }
            Ok(block) => HealthState::Healthy(block.number()),
            Err(error) if error.is_leaderless() => HealthState::Leaderless,
            Err(error) => HealthState::Unreachable(quorate_runtime::tasks::error_chain(&error)),
        };
        ConsenterHealth { name: own_address, endpoint, state }
    });
    let mut members = join_all(probes).await;
    let newest = members.iter().filter_map(|member| match member.state {
        HealthState::Healthy(number) => Some(number),
        _ => None,
    });
    let newest = newest.max().unwrap_or_default();
    for member in &mut members {
        if let HealthState::Healthy(number) = member.state
            && newest.blocks_since(number) > MAX_LAG_BLOCKS
        {
            member.state = HealthState::Behind(newest.blocks_since(number));
        }
    }
    members
}

/// The reason why changing the consenter set is currently unsafe.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsafeChange {
    /// After the consenter change, the channel would have no leader until an unhealthy consenter
    /// recovers.
    #[error("the channel would lose its quorum: {0}")]
    QuorumLoss(String),
    /// After the consenter change, the channel would keep its quorum, but unhealthy consenters
    /// reduce its fault tolerance.
    #[error("{0}")]
    UnhealthyConsenters(String),
}

/// Returns why `change` is unsafe given the health of `members`, or `None` if it is safe. `ids` are
/// the members' Raft ids, in the same order.
pub(super) fn check_change(
    members: &[ConsenterHealth],
    ids: &[u64],
    change: &MembershipChange,
) -> Option<UnsafeChange> {
    use quorate_fabric::config::raft_config::ConsenterChange::{
        Added, None as Same, Removed, Rotated,
    };
    let leaving = match change.change {
        Same => return None,
        Added(_) => None,
        Removed(id) | Rotated(id) => Some(id),
    };
    let members_with_ids = || members.iter().zip(ids);
    let active: Vec<u64> = members_with_ids()
        .filter(|(member, _)| member.state.is_healthy())
        .map(|(_, id)| *id)
        .collect();
    let list = |selected: Vec<&ConsenterHealth>| {
        let lines = selected.iter().map(|member| format!("  {member}"));
        lines.collect::<Vec<_>>().join("\n")
    };
    let unhealthy = members_with_ids().filter(|(member, _)| !member.state.is_healthy());
    let total = change.consenter_ids.len();
    if loses_quorum(change.change, total, &active) {
        let missing = list(unhealthy.map(|(member, _)| member).collect());
        let summary = match change.change {
            Added(_) => format!(
                "only {} of {total} consenters would be healthy until the new one has joined \
                 and caught up",
                active.len()
            ),
            _ => format!("too few of the resulting {total} consenters would be healthy"),
        };
        return Some(UnsafeChange::QuorumLoss(format!(
            "{summary}, and a quorum needs {}; recover these consenters first:\n{missing}",
            total / 2 + 1
        )));
    }
    // The consenter being removed or rotated may be unhealthy, since that is often the reason for
    // the change.
    let others: Vec<&ConsenterHealth> =
        unhealthy.filter(|(_, id)| Some(**id) != leaving).map(|(member, _)| member).collect();
    (!others.is_empty()).then(|| {
        UnsafeChange::UnhealthyConsenters(format!(
            "all consenters must be healthy before the set is changed, and these are not:\n{}",
            list(others)
        ))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::panic)]

    use quorate_fabric::config::raft_config::ConsenterChange;

    use super::*;

    /// Checks `change` against consenters 1, 2, and so on. Each letter of `states` describes one
    /// consenter: `h` healthy, `u` unreachable, `l` leaderless, `b` behind, `c` certificate
    /// mismatch.
    fn check_states(states: &str, change: ConsenterChange, total: u64) -> Option<UnsafeChange> {
        let members: Vec<ConsenterHealth> = (1..)
            .zip(states.chars())
            .map(|(number, state)| ConsenterHealth {
                name: format!("o{number}:1"),
                endpoint: format!("o{number}:1"),
                state: match state {
                    'h' => HealthState::Healthy(BlockNumber(9)),
                    'b' => HealthState::Behind(5000),
                    'l' => HealthState::Leaderless,
                    'c' => HealthState::CertificateMismatch,
                    _ => HealthState::Unreachable("away".to_owned()),
                },
            })
            .collect();
        let ids: Vec<u64> = (1..=members.len() as u64).collect();
        let change = MembershipChange {
            change,
            consenter_ids: (0..total).collect(),
            next_consenter_id: 9,
            new_consenter_index: None,
        };
        check_change(&members, &ids, &change)
    }

    #[test]
    fn consenter_is_matched_only_to_its_own_endpoint() {
        let consenter = |port| Consenter { host: "here".to_owned(), port, ..Consenter::default() };
        // Each endpoint is paired with the cluster port of the consenter whose certificate it
        // presents.
        let check = |endpoints: &[(&str, u32)], ports: &[u32], expected: Option<&str>| {
            let presents =
                |endpoint: &str, entry: &Consenter| endpoints.contains(&(endpoint, entry.port));
            let known: Vec<String> = endpoints.iter().map(|entry| entry.0.to_owned()).collect();
            let consenters: Vec<Consenter> = ports.iter().copied().map(consenter).collect();
            let found = match_endpoint(&known, &consenters, presents, &consenters[0]);
            assert_eq!(found.map(String::as_str), expected, "{endpoints:?} {ports:?}");
        };
        let first = "here:7050";
        let second = "here:8050";
        check(&[("here:1", 0), ("here:2", 0)], &[1, 2], Some("here:1"));
        // The consenter has a separate cluster listener.
        check(&[(first, 0), ("there:1", 0)], &[1], Some(first));
        check(&[(first, 0), ("here:2", 0)], &[1, 2], Some(first));
        // The endpoints on the host belong, or may belong, to another consenter.
        check(&[("here:2", 0)], &[1, 2], None);
        check(&[(first, 0)], &[1, 2], None);
        check(&[(first, 0), (second, 0)], &[1], None);
        check(&[(first, 0), (second, 0)], &[1, 2], None);
        // Certificates identify endpoints. An endpoint with no matching certificate is assigned by
        // elimination.
        check(&[(first, 2), (second, 1)], &[1, 2], Some(second));
        check(&[(first, 0), (second, 2)], &[1, 2], Some(first));
        check(&[(first, 2)], &[1, 2], None);
        check(&[("here:2", 1), ("there:1", 1)], &[1, 2], None);
    }

    #[test]
    fn brackets_do_not_affect_the_match() {
        for host in ["::1", "[::1]"] {
            let all = [Consenter { host: host.to_owned(), port: 1, ..Consenter::default() }];
            assert_eq!(cluster_address(&all[0]), "[::1]:1");
            for endpoint in ["[::1]:1", "::1:1", "[::1]:7050"] {
                let known = [endpoint.to_owned()];
                assert_eq!(match_endpoint(&known, &all, |_, _| false, &all[0]), Some(&known[0]));
            }
        }
    }

    #[test]
    fn quorum_loss_lists_unhealthy_consenters() {
        use ConsenterChange::{Added, Removed, Rotated};
        for (states, change, total) in [
            ("hhu", Added(4), 4),
            ("hhl", Added(4), 4),
            ("hhb", Added(4), 4),
            ("hhu", Removed(1), 2),
            ("hhu", Rotated(1), 3),
            ("hhc", Rotated(1), 3),
            ("hhc", Added(4), 4),
            ("huu", Removed(2), 2),
        ] {
            match check_states(states, change, total) {
                Some(UnsafeChange::QuorumLoss(reason)) => {
                    assert!(reason.contains("o3:1: "), "{reason}")
                }
                other => panic!("{states} {change:?}: {other:?}"),
            }
        }
    }

    #[test]
    fn unhealthy_consenter_can_be_removed_or_rotated() {
        use ConsenterChange::{Added, None, Removed, Rotated};
        for (states, change, total) in [
            ("hhu", Removed(3), 2),
            ("hhu", Rotated(3), 3),
            ("hhh", Added(4), 4),
            ("hhh", Removed(1), 2),
            ("uuu", None, 3),
            ("h", Added(2), 2),
            ("h", Rotated(1), 1),
            // Rotating again undoes an unfinished rotation.
            ("hhc", Rotated(3), 3),
            ("c", Rotated(1), 1),
        ] {
            let found = check_states(states, change, total);
            assert_eq!(found, Option::None, "{states} {change:?}");
        }
        // Five consenters tolerate one failure, but the failed consenter should still be repaired
        // first.
        for (change, total) in [(Added(6), 6), (Removed(1), 4)] {
            let found = check_states("hhhhu", change, total);
            let Some(UnsafeChange::UnhealthyConsenters(reason)) = &found else {
                panic!("{found:?}");
            };
            assert!(reason.contains("o5:1: away"), "{reason}");
        }
    }
}

//! Validates the consenter set and the Raft options of an etcdraft channel, and changes to them.
//!
//! A consenter is identified by its client TLS certificate and keeps its Raft ID for as long as it
//! keeps that certificate. If an update removes exactly one consenter and adds one, the new
//! consenter takes over the old one's ID. Larger changes are rejected, because Raft changes its
//! membership one node at a time. Start with [`check_change`]. [`membership_change`] computes the
//! effect of an accepted change on the Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_identity::UnixTime;

use super::certificates::{
    ConsenterAddress, ExpiryPolicy, MAX_QUOTED_BYTES, TlsCaPools, check_certificates,
};
use super::duration::GoDuration;
use super::error::{Context, decode, reject};
use super::{BFT, BFT_UNSUPPORTED, ChannelConfig, ConfigError, ETCDRAFT};
use crate::proto::etcdraft::{BlockMetadata, ConfigMetadata, Consenter};

/// The total size in bytes of the blocks written between two Raft snapshots, if the channel does
/// not configure `SnapshotIntervalSize`.
pub const DEFAULT_SNAPSHOT_INTERVAL_SIZE: u32 = 16 * 1024 * 1024;

/// The parsed options of a channel's Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftOptions {
    /// The duration of one Raft tick.
    pub tick_interval: Duration,
    /// The number of ticks without contact with a leader before a follower starts an election.
    /// Greater than `heartbeat_tick`.
    pub election_tick: u32,
    /// The number of ticks between the leader's heartbeats.
    pub heartbeat_tick: u32,
    /// The maximum number of blocks that are proposed but not yet committed.
    pub max_inflight_blocks: u32,
    /// The total size of the blocks, in bytes, that are written between two Raft snapshots.
    pub snapshot_interval_size: u32,
}

/// The shortest recommended election timeout. With a shorter one, a slow disk, a busy machine or
/// one lost packet can trigger an election.
const MIN_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest recommended election timeout. With a longer one, clients give up long before a new
/// leader is elected.
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The recommended minimum number of heartbeat intervals in one election timeout.
const MIN_HEARTBEATS_PER_ELECTION: u32 = 5;

impl RaftOptions {
    /// Returns warnings, with recommended values, about timing options that can leave the channel
    /// without a leader for a long time or permanently. These are not errors, because Fabric
    /// accepts such options and test networks use them.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut out = Vec::new();
        let election = self.tick_interval.saturating_mul(self.election_tick);
        let summary = format!(
            "the election timeout is {election:?} (ElectionTick {} x TickInterval {:?})",
            self.election_tick, self.tick_interval
        );
        if election < MIN_ELECTION_TIMEOUT {
            out.push(format!(
                "{summary}: a slow disk or network will be mistaken for a failed leader, and \
                 the channel may never have a stable leader; use at least \
                 {MIN_ELECTION_TIMEOUT:?}, preferably 5s"
            ));
        }
        if election > MAX_ELECTION_TIMEOUT {
            out.push(format!(
                "{summary}: ordering stops for that long whenever the leader fails; use at \
                 most {MAX_ELECTION_TIMEOUT:?}, preferably 5s"
            ));
        }
        if self.election_tick / MIN_HEARTBEATS_PER_ELECTION < self.heartbeat_tick {
            out.push(format!(
                "ElectionTick {} is less than {MIN_HEARTBEATS_PER_ELECTION} times \
                 HeartbeatTick {}: a few lost heartbeats will depose a healthy leader; use \
                 ElectionTick 10 and HeartbeatTick 1",
                self.election_tick, self.heartbeat_tick
            ));
        }
        out
    }
}

/// The change to the Raft group that results from a new consenter set. Consenters are identified by
/// Raft ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsenterChange {
    /// The update keeps the same consenters, although their order, their addresses and the Raft
    /// options may differ.
    None,
    /// The consenter with this Raft ID is added.
    Added(u64),
    /// The consenter with this Raft ID is removed.
    Removed(u64),
    /// The certificates of the consenter with this Raft ID are rotated. The members of the Raft
    /// group stay the same.
    Rotated(u64),
}

/// The assignment of Raft IDs to consenters after a change of the consenter set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipChange {
    /// Which consenter, if any, the configuration update adds, removes or gives new certificates.
    pub change: ConsenterChange,
    /// The Raft IDs of the new consenter set, in the order of that set.
    pub consenter_ids: Vec<u64>,
    /// The Raft ID that the next added consenter will get. IDs are never reused.
    pub next_consenter_id: u64,
    /// The index of the added or rotated consenter in the new consenter set, if there is one.
    pub new_consenter_index: Option<usize>,
}

/// Decodes a channel's etcdraft consensus metadata.
///
/// # Errors
/// Returns an error if the consensus type is not etcdraft, or if the metadata is not a valid
/// `ConfigMetadata` message.
pub fn metadata(config: &ChannelConfig) -> Result<ConfigMetadata, ConfigError> {
    let orderer = config.orderer();
    if orderer.consensus_type != ETCDRAFT {
        return reject(config.explain_consensus_type(format!(
            "the consensus type of channel {} is {:?}, but this orderer only supports \
             {ETCDRAFT}",
            config.channel_id(),
            orderer.consensus_type
        )));
    }
    decode(&orderer.consensus_metadata)
}

/// Parses a channel's Raft options.
///
/// # Errors
/// Returns an error if the options are missing or out of range.
pub fn options(metadata: &ConfigMetadata) -> Result<RaftOptions, ConfigError> {
    let Some(options) = &metadata.options else {
        return reject("nil Raft config metadata options");
    };
    let heartbeat = options.heartbeat_tick;
    let election = options.election_tick;
    let inflight = options.max_inflight_blocks;
    if [heartbeat, election, inflight].contains(&0) {
        return reject(format!(
            "none of HeartbeatTick ({heartbeat}), ElectionTick ({election}) and MaxInflightBlocks \
             ({inflight}) can be zero"
        ));
    }
    if election <= heartbeat {
        return reject(format!(
            "ElectionTick ({election}) must be greater than HeartbeatTick ({heartbeat})"
        ));
    }
    let text = &options.tick_interval;
    let tick_interval: GoDuration = text.parse().map_err(|error| {
        ConfigError::new(format!("failed to parse TickInterval ({text}) to time duration: {error}"))
    })?;
    if tick_interval == GoDuration(0) {
        return reject("TickInterval cannot be zero");
    }
    let Some(tick_interval) = tick_interval.to_std() else {
        return reject(format!("TickInterval cannot be negative ({text})"));
    };
    Ok(RaftOptions {
        tick_interval,
        election_tick: election,
        heartbeat_tick: heartbeat,
        max_inflight_blocks: inflight,
        snapshot_interval_size: match options.snapshot_interval_size {
            0 => DEFAULT_SNAPSHOT_INTERVAL_SIZE,
            size => size,
        },
    })
}

/// Validates a channel's consensus metadata at time `now`: the Raft options, the consenter set, and
/// that the TLS CAs of the orderer organisations issued every consenter's certificates. Expired
/// certificates are accepted, so that a channel can keep running and be repaired after its
/// certificates expire.
///
/// # Errors
/// Returns an error if the options, the consenter set or a certificate is invalid.
pub fn check(config: &ChannelConfig, now: UnixTime) -> Result<(), ConfigError> {
    let metadata = metadata(config)?;
    check_metadata(&metadata, &TlsCaPools::from_config(config), now)
}

/// Validates the change of consensus metadata from configuration `old` to configuration `new` at
/// time `now`. `consenter_ids` are the Raft IDs of the old consenter set, in its order.
/// `active_nodes` are the Raft IDs of the consenters that are currently active.
///
/// # Errors
/// Returns an error if the metadata is malformed, a certificate was not issued by an orderer
/// organisation, a new consenter's certificate has expired, more than one consenter changes, or the
/// change would leave too few active nodes for a quorum.
pub fn check_change(
    old: &ChannelConfig,
    new: &ChannelConfig,
    consenter_ids: &[u64],
    active_nodes: &[u64],
    now: UnixTime,
) -> Result<(), ConfigError> {
    let validate = || -> Result<(), ConfigError> {
        let Some(metadata) = changed_metadata(new)? else {
            return Ok(());
        };
        let tls_cas = TlsCaPools::from_config(new);
        check_metadata(&metadata, &tls_cas, now).context("invalid new config metadata")?;
        let before = old.raft_metadata();
        // The next consenter ID does not affect this validation.
        let block_metadata = BlockMetadata {
            consenter_ids: consenter_ids.to_vec(),
            next_consenter_id: 0,
            raft_index: 0,
        };
        let change = membership_change(&block_metadata, &before.consenters, &metadata.consenters)?;
        if let Some(new_consenter_index) = change.new_consenter_index {
            let consenter = &metadata.consenters[new_consenter_index];
            let address = ConsenterAddress(consenter);
            check_certificates(consenter, &tls_cas, now, ExpiryPolicy::Reject)
                .context(format_args!("consenter {address} has invalid certificates"))?;
        }
        if loses_quorum(change.change, metadata.consenters.len(), active_nodes) {
            return reject(format!(
                "{} out of {} nodes are alive, configuration will result in quorum loss",
                active_nodes.len(),
                before.consenters.len()
            ));
        }
        Ok(())
    };
    validate().context("consensus metadata update for channel config update is invalid")
}

/// Validates the consensus metadata of a channel that the `system` channel is about to create.
///
/// # Errors
/// Returns an error if the metadata is malformed, or if it lists a consenter that is not a
/// consenter of the system channel.
pub fn check_creation(
    system: &ChannelConfig,
    new: &ChannelConfig,
    now: UnixTime,
) -> Result<(), ConfigError> {
    let validate = || -> Result<(), ConfigError> {
        if new.consensus_type() == BFT {
            return reject(BFT_UNSUPPORTED);
        }
        let Some(metadata) = changed_metadata(new)? else {
            return Ok(());
        };
        check_metadata(&metadata, &TlsCaPools::from_config(new), now)
            .context("invalid new config metadata")?;
        let known = system.raft_metadata().consenters.iter();
        let known: BTreeSet<_> = known.map(|known| &known.client_tls_cert).collect();
        let is_known = |consenter: &Consenter| known.contains(&consenter.client_tls_cert);
        if !metadata.consenters.iter().all(is_known) {
            return reject("new channel has consenter that is not part of system consenter set");
        }
        Ok(())
    };
    validate().context("consensus metadata update for channel creation is invalid")
}

/// Decodes the consensus metadata of a proposed configuration. Returns `None` if the metadata was
/// removed along with the etcdraft type, or is SmartBFT's. The maintenance mode rules reject both.
fn changed_metadata(new: &ChannelConfig) -> Result<Option<ConfigMetadata>, ConfigError> {
    let orderer = new.orderer();
    let is_removed = orderer.consensus_metadata.is_empty() && orderer.consensus_type != ETCDRAFT;
    if is_removed || orderer.consensus_type == BFT {
        return Ok(None);
    }
    decode(&orderer.consensus_metadata)
        .map(Some)
        .context("failed to unmarshal new etcdraft metadata configuration")
}

/// Computes the consenters' Raft IDs after the consenter set `new` replaces `old`. `metadata` holds
/// the Raft IDs of `old`.
///
/// # Errors
/// Returns an error if more than one consenter is added or removed, or if `metadata` does not match
/// `old`.
pub fn membership_change(
    metadata: &BlockMetadata,
    old: &[Consenter],
    new: &[Consenter],
) -> Result<MembershipChange, ConfigError> {
    if metadata.consenter_ids.len() != old.len() {
        return reject(format!(
            "the block metadata does not match the configuration: it has {} Raft IDs for {} \
             consenters",
            metadata.consenter_ids.len(),
            old.len()
        ));
    }
    let mut unmatched: BTreeMap<&[u8], u64> = old
        .iter()
        .zip(&metadata.consenter_ids)
        .map(|(consenter, id)| (&consenter.client_tls_cert[..], *id))
        .collect();
    let kept: Vec<Option<u64>> =
        new.iter().map(|consenter| unmatched.remove(&consenter.client_tls_cert[..])).collect();
    let added: Vec<usize> = (0..new.len()).filter(|&index| kept[index].is_none()).collect();
    let removed: Vec<u64> = unmatched.into_values().collect();
    let mut next_consenter_id = metadata.next_consenter_id;
    let change = match (&added[..], &removed[..]) {
        ([], []) => ConsenterChange::None,
        ([_], []) => {
            next_consenter_id = next_consenter_id.saturating_add(1);
            ConsenterChange::Added(metadata.next_consenter_id)
        }
        ([], [id]) => ConsenterChange::Removed(*id),
        ([_], [id]) => ConsenterChange::Rotated(*id),
        _ => {
            return reject(format!(
                "update of more than one consenter at a time is not supported, requested changes: \
                 add {} node(s), remove {} node(s)",
                added.len(),
                removed.len()
            ));
        }
    };
    let new_consenter_id = match change {
        ConsenterChange::Added(id) | ConsenterChange::Rotated(id) => id,
        ConsenterChange::None | ConsenterChange::Removed(_) => 0,
    };
    Ok(MembershipChange {
        change,
        consenter_ids: kept.into_iter().map(|id| id.unwrap_or(new_consenter_id)).collect(),
        next_consenter_id,
        new_consenter_index: added.first().copied(),
    })
}

/// Returns whether a consenter change would leave too few active consenters for a quorum.
/// `consenters` is the size of the new set, and `active` lists the Raft IDs of the active nodes. A
/// set of one or two consenters tolerates no failure anyway, so growing to that size and rotating
/// certificates at that size are always allowed.
#[must_use]
pub fn loses_quorum(change: ConsenterChange, consenters: usize, active: &[u64]) -> bool {
    let quorum = consenters / 2 + 1;
    let tolerates_a_fault = consenters > 2;
    let active: BTreeSet<u64> = active.iter().copied().collect();
    let active_without = |id: u64| active.len() - usize::from(active.contains(&id));
    match change {
        ConsenterChange::None => false,
        ConsenterChange::Added(_) => tolerates_a_fault && active.len() < quorum,
        ConsenterChange::Rotated(id) => tolerates_a_fault && active_without(id) < quorum,
        ConsenterChange::Removed(id) => active_without(id) < quorum,
    }
}

fn check_metadata(
    metadata: &ConfigMetadata,
    tls_cas: &TlsCaPools,
    now: UnixTime,
) -> Result<(), ConfigError> {
    options(metadata)?;
    if metadata.consenters.is_empty() {
        return reject("empty consenter set");
    }
    for consenter in &metadata.consenters {
        let address = ConsenterAddress(consenter);
        check_certificates(consenter, tls_cas, now, ExpiryPolicy::Accept)
            .context(format_args!("consenter {address} has invalid certificate"))?;
    }
    check_duplicates(&metadata.consenters)
}

/// Checks that no two consenters share a client or server certificate.
fn check_duplicates(consenters: &[Consenter]) -> Result<(), ConfigError> {
    let mut seen: BTreeSet<&[u8]> = BTreeSet::new();
    for consenter in consenters {
        let certificates = [&consenter.server_tls_cert[..], &consenter.client_tls_cert[..]];
        if certificates.iter().any(|certificate| seen.contains(certificate)) {
            let [server, client] = certificates.map(|certificate| {
                String::from_utf8_lossy(&certificate[..certificate.len().min(MAX_QUOTED_BYTES)])
            });
            return reject(format!(
                "duplicate consenter: server cert: {server}, client cert: {client}"
            ));
        }
        seen.extend(certificates);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;
    use crate::proto::etcdraft::Options;

    fn consenters(names: &str) -> Vec<Consenter> {
        names
            .chars()
            .map(|name| Consenter {
                host: "127.0.0.1".to_owned(),
                port: 7050,
                client_tls_cert: vec![name as u8],
                server_tls_cert: vec![name as u8],
            })
            .collect()
    }

    fn change(ids: &[u64], old: &str, new: &str) -> Result<MembershipChange, ConfigError> {
        let metadata =
            BlockMetadata { consenter_ids: ids.to_vec(), next_consenter_id: 9, raft_index: 5 };
        membership_change(&metadata, &consenters(old), &consenters(new))
    }

    #[test]
    fn membership_change_keeps_ids_and_allows_one_change() {
        for (new, expected, ids, next) in [
            ("abc", ConsenterChange::None, vec![2, 4, 5], 9),
            ("cab", ConsenterChange::None, vec![5, 2, 4], 9),
            ("abcd", ConsenterChange::Added(9), vec![2, 4, 5, 9], 10),
            ("dabc", ConsenterChange::Added(9), vec![9, 2, 4, 5], 10),
            ("ac", ConsenterChange::Removed(4), vec![2, 5], 9),
            ("adc", ConsenterChange::Rotated(4), vec![2, 4, 5], 9),
            ("dac", ConsenterChange::Rotated(4), vec![4, 2, 5], 9),
        ] {
            let found = change(&[2, 4, 5], "abc", new).unwrap();
            assert_eq!(
                (found.change, found.consenter_ids, found.next_consenter_id),
                (expected, ids, next),
                "{new}"
            );
        }
        for (new, counts) in [
            ("abcde", "add 2 node(s), remove 0 node(s)"),
            ("a", "add 0 node(s), remove 2 node(s)"),
            ("ade", "add 2 node(s), remove 2 node(s)"),
            ("abde", "add 2 node(s), remove 1 node(s)"),
        ] {
            assert_eq!(
                change(&[2, 4, 5], "abc", new).unwrap_err().to_string(),
                format!(
                    "update of more than one consenter at a time is not supported, requested \
                     changes: {counts}"
                )
            );
        }
        assert!(change(&[2, 4], "abc", "abc").is_err());
    }

    #[test]
    fn change_must_keep_active_quorum() {
        use ConsenterChange::{Added, None, Removed, Rotated};
        for (change, consenters, active, loses) in [
            (None, 3, &[][..], false),
            // Growing to two consenters is always allowed. Growing to three requires two active
            // nodes.
            (Added(2), 2, &[1], false),
            (Added(3), 3, &[1], true),
            (Added(3), 3, &[1, 2], false),
            (Added(4), 4, &[1, 2], true),
            (Added(4), 4, &[1, 2, 3], false),
            // A node that is reported twice counts once.
            (Added(4), 4, &[1, 2, 2], true),
            // Removing an inactive node keeps the quorum. Removing an active node leaves too few.
            (Removed(3), 2, &[1, 2], false),
            (Removed(2), 2, &[1, 2], true),
            (Removed(2), 1, &[1], false),
            (Removed(1), 1, &[1], true),
            // The rotated consenter is unavailable while it restarts with its new certificate.
            (Rotated(1), 1, &[1], false),
            (Rotated(1), 2, &[1], false),
            (Rotated(1), 3, &[1, 2], true),
            (Rotated(3), 3, &[1, 2], false),
        ] {
            assert_eq!(
                loses_quorum(change, consenters, active),
                loses,
                "{change:?} to {consenters} with {active:?}"
            );
        }
    }

    #[test]
    fn unset_snapshot_interval_uses_default() {
        let metadata = |snapshot_interval_size| ConfigMetadata {
            consenters: Vec::new(),
            options: Some(Options {
                tick_interval: "500ms".to_owned(),
                election_tick: 10,
                heartbeat_tick: 1,
                max_inflight_blocks: 5,
                snapshot_interval_size,
            }),
        };
        let parsed = options(&metadata(0)).unwrap();
        assert_eq!(parsed.tick_interval, Duration::from_millis(500));
        assert_eq!(parsed.snapshot_interval_size, 16 << 20);
        assert_eq!(options(&metadata(7)).unwrap().snapshot_interval_size, 7);
    }
}

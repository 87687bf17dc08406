//! The status report of an orderer, which `/healthz/detailed` returns and `quorate orderer status`
//! displays.
//!
//! This module defines only the serialisable data types. The orderer's channel registrar supplies
//! the data about channels.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The [`OrdererOverview::status`] of an orderer that has not opened its channels yet.
pub const STARTING: &str = "Starting";

/// The status of an orderer: its health checks, certificates and channels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OrdererOverview {
    /// `OK` if all health checks pass, and otherwise `Service Unavailable`. The value is
    /// [`STARTING`] until the orderer has opened its channels.
    pub status: String,
    /// Whether the orderer is ready for client traffic.
    pub ready: bool,
    /// The version of the `quorate` binary.
    pub version: String,
    /// The result of each `/healthz` check by name: `OK`, or the reason for the failure.
    pub checks: BTreeMap<String, String>,
    /// The expiry times of the orderer's own certificates.
    pub certificates: Vec<CertificateExpiry>,
    /// The status of each of the orderer's channels, by channel name.
    pub channels: BTreeMap<String, ChannelOverview>,
}

/// The expiry time of one of an orderer's certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateExpiry {
    /// The certificate's purpose: `enrollment`, `enrollment CA`, `server TLS`, `client TLS` or
    /// `TLS CA`. A CA is the earliest-expiring one among the issuers of those certificates.
    pub role: String,
    /// The last second in which the certificate is valid, in seconds since the Unix epoch.
    pub expires: i64,
    /// The seconds until the certificate expires. Negative once it has expired.
    pub seconds_left: i64,
}

/// The status of one channel on an orderer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChannelOverview {
    /// The orderer's role in the channel, as in the participation API, for example `consenter` or
    /// `follower`.
    pub consensus_relation: String,
    /// The channel's status, as in the participation API: `active`, `onboarding`, `inactive` or
    /// `failed`.
    pub status: String,
    /// The height of the ledger, in blocks.
    pub height: u64,
    /// The number of the oldest block that has not been pruned.
    pub first_block: u64,
    /// The reason for the failure, if the channel has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Advice to the operator about a problem that needs action even though the channel appears to
    /// work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// The orderer's progress in copying the channel's missing blocks, while it is catching up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Progress>,
    /// The state of the channel's Raft group, if this orderer is a consenter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raft: Option<RaftOverview>,
}

/// The state of a Raft group as seen by one of its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RaftOverview {
    /// The Raft ID of this member.
    pub id: u64,
    /// The Raft ID of the leader, or 0 if no leader is known.
    pub leader: u64,
    /// This member's Raft role: `leader`, `follower`, `candidate` or `pre-candidate`.
    pub role: String,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last Raft log entry that this orderer knows to be committed.
    pub commit: u64,
    /// The index of the last Raft log entry that this orderer has applied.
    pub applied: u64,
    /// The indexes of the first and last entries in this member's Raft log.
    pub log: (u64, u64),
    /// The number of the last block that this orderer's latest Raft snapshot covers.
    pub snapshot_block: u64,
    /// Whether this orderer votes in Raft elections. It does not while it is recovering from the
    /// loss of its write-ahead log (WAL).
    pub votes: bool,
    /// The Raft IDs of the channel's consenters that have recently responded to the leader.
    pub active: Vec<u64>,
    /// All members of the Raft group.
    pub consenters: Vec<ConsenterOverview>,
}

/// The status of one member of a Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsenterOverview {
    /// The member's Raft ID.
    pub id: u64,
    /// The `host:port` of the member's cluster service.
    pub address: String,
    /// The number of committed Raft log entries that the member is not known to have. Only the
    /// leader reports this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The expiry time of the server certificate that the member presents, in seconds since the
    /// Unix epoch. Known only for connected members: a leader is connected to all live members, and
    /// a follower to only a few.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expires: Option<i64>,
    /// Whether the channel configuration has different TLS certificates for the consenter than
    /// those it last presented. If so, the member must be restarted with the new certificates. Only
    /// the leader reports this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rotated: bool,
}

/// An orderer's progress in copying a channel's missing blocks from other orderers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// The number of blocks in the local ledger.
    pub height: u64,
    /// The ledger height at which the orderer will have caught up with the other orderers.
    pub target: u64,
    /// The number of blocks received per second, averaged over the last few seconds.
    pub blocks_per_second: u64,
    /// The estimated seconds until the orderer has caught up, or `None` while no blocks arrive.
    pub seconds_left: Option<u64>,
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let height = self.height;
        let target = self.target;
        let rate = self.blocks_per_second;
        write!(f, "{height} of {target} blocks, {rate} blocks/s")?;
        match self.seconds_left {
            Some(seconds) => write!(f, ", about {} left", format_duration(seconds)),
            None => f.write_str(", no blocks received recently"),
        }
    }
}

fn format_duration(seconds: u64) -> String {
    match (seconds / 3600, seconds % 3600 / 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds} s"),
        (0, minutes, seconds) => format!("{minutes} min {seconds} s"),
        (hours, minutes, _) => format!("{hours} h {minutes} min"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_human_readable() {
        for (seconds, text) in [(5, "5 s"), (65, "1 min 5 s"), (7265, "2 h 1 min")] {
            assert_eq!(format_duration(seconds), text);
        }
    }
}

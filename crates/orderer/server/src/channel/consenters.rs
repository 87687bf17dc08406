//! The consenter set of a channel, its Raft IDs, and the changes that configuration blocks make to
//! it.
//!
//! Raft IDs are assigned from 1 in configuration order and are never reused. The configuration does
//! not contain them. Instead, the metadata of every block lists the IDs in the order of the
//! consenters.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::{LogIndex, MembershipChange, RaftId};
use quorate_fabric::config::ConfigError;
use quorate_fabric::config::raft_config::{self, ConsenterChange};
use quorate_fabric::proto::common::{
    ConfigEnvelope, ConfigGroup, ConfigUpdate, ConfigUpdateEnvelope, ConfigValue, Payload,
};
use quorate_fabric::proto::etcdraft::{BlockMetadata, ConfigMetadata, Consenter};
use quorate_identity::SecureHash;

/// A consenter as listed in the channel configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The consenter's Raft ID.
    pub id: RaftId,
    /// The host of the consenter's cluster service.
    pub host: String,
    /// The port of the consenter's cluster service.
    pub port: u16,
    /// The consenter's TLS client certificate, in PEM or DER.
    pub client_cert: Bytes,
    /// The consenter's TLS server certificate, in PEM or DER.
    pub server_cert: Bytes,
}

impl Member {
    /// Returns the address of the consenter's cluster service as `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        quorate_runtime::net::join(&self.host, self.port)
    }
}

/// The consenters of a channel, indexed by Raft ID.
#[derive(Debug, Clone, PartialEq)]
pub struct Consenters {
    /// The consenters' Raft IDs, in the order in which block metadata lists them.
    ids: Vec<RaftId>,
    next_id: RaftId,
    by_id: BTreeMap<RaftId, Consenter>,
}

/// The effect of a configuration block on the consenter set.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The channel's consenter set after the configuration block.
    pub consenters: Consenters,
    /// The membership change that the Raft group must commit, if any.
    pub membership: Option<MembershipChange>,
    /// The Raft ID of the consenter whose certificates were replaced, if any. The consenter keeps
    /// its ID, so no Raft membership change is needed.
    pub rotated: Option<RaftId>,
}

/// An error in deriving a channel's consenter set.
#[derive(Debug, thiserror::Error)]
pub enum ConsentersError {
    /// The metadata of the newest block and the configuration disagree on the number of consenters.
    #[error(
        "the block metadata lists {ids} consenter IDs, but the configuration has \
         {consenters} consenters"
    )]
    Count {
        /// The number of Raft IDs in the block metadata.
        ids: usize,
        /// The number of consenters in the configuration.
        consenters: usize,
    },
    /// A configuration block changes more consenters than Raft can change in one step.
    #[error("the new consenter set is not a valid change of the previous set")]
    Change(#[from] ConfigError),
}

impl Consenters {
    /// Builds the consenter set from the configuration and the `metadata` of the newest block.
    /// Without metadata, as in a genesis block, Raft IDs are assigned from 1.
    ///
    /// # Errors
    /// Returns [`ConsentersError::Count`] if the metadata and the configuration disagree on the
    /// number of consenters.
    pub fn new(
        metadata: Option<&BlockMetadata>,
        config: &ConfigMetadata,
    ) -> Result<Self, ConsentersError> {
        let count = config.consenters.len();
        let (ids, next_id) = match metadata {
            Some(metadata) if !metadata.consenter_ids.is_empty() => {
                let ids: Vec<_> = metadata.consenter_ids.iter().copied().map(RaftId).collect();
                (ids, RaftId(metadata.next_consenter_id))
            }
            _ => {
                let count = u64::try_from(count).unwrap_or(u64::MAX);
                ((1..=count).map(RaftId).collect(), RaftId(count + 1))
            }
        };
        if ids.len() != count {
            return Err(ConsentersError::Count { ids: ids.len(), consenters: count });
        }
        Ok(Self::with_ids(ids, next_id, config))
    }

    fn with_ids(ids: Vec<RaftId>, next_id: RaftId, config: &ConfigMetadata) -> Self {
        let consenters = config.consenters.iter().cloned();
        Self { by_id: ids.iter().copied().zip(consenters).collect(), ids, next_id }
    }

    /// Returns the consenters' Raft IDs, in the order of the channel configuration.
    pub fn ids(&self) -> &[RaftId] {
        &self.ids
    }

    /// Returns the number of consenters.
    pub fn count(&self) -> usize {
        self.ids.len()
    }

    /// Returns whether a consenter has the Raft ID `id`.
    pub fn contains(&self, id: RaftId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the Raft ID of the first consenter that matches `predicate`.
    pub fn find(&self, predicate: impl Fn(&Consenter) -> bool) -> Option<RaftId> {
        let mut ids = self.ids.iter().copied();
        ids.find(|id| self.by_id.get(id).is_some_and(&predicate))
    }

    /// Builds the consenter metadata for a block committed at `raft_index`.
    pub fn metadata(&self, raft_index: LogIndex) -> BlockMetadata {
        BlockMetadata {
            consenter_ids: self.ids.iter().map(|id| id.0).collect(),
            next_consenter_id: self.next_id.0,
            raft_index: raft_index.0,
        }
    }

    /// Returns the addresses and TLS certificates of the consenters, for the cluster transport.
    pub fn members(&self) -> Vec<Member> {
        self.by_id
            .iter()
            .map(|(id, consenter)| Member {
                id: *id,
                host: consenter.host.clone(),
                port: u16::try_from(consenter.port).unwrap_or(0),
                client_cert: consenter.client_tls_cert.clone().into(),
                server_cert: consenter.server_tls_cert.clone().into(),
            })
            .collect()
    }

    /// Returns the consenters with the certificates that they had before their latest rotation, or
    /// `None` if no consenter was rotated. `history` holds the consenter sets of earlier
    /// configurations, newest first.
    ///
    /// Consenters are matched by Raft ID, not by address. When a certificate is replaced in two
    /// steps (add a consenter with the new certificate, then remove the old one), two consenters
    /// with different keys share an address for a while. Messages for one must never reach an
    /// orderer that runs as the other. A previous certificate with a different address is ignored
    /// too, because it belongs to another host.
    pub fn before_rotation(&self, history: &[Self]) -> Option<Vec<Member>> {
        let mut members = self.members();
        let mut rotated = false;
        for (member, (id, current)) in members.iter_mut().zip(&self.by_id) {
            let mut earlier = history.iter().filter_map(|history| history.by_id.get(id));
            let last = earlier.find(|candidate| {
                candidate.client_tls_cert != current.client_tls_cert
                    || candidate.server_tls_cert != current.server_tls_cert
            });
            if let Some(last) = last
                && (&last.host, last.port) == (&current.host, current.port)
            {
                member.client_cert = last.client_tls_cert.clone().into();
                member.server_cert = last.server_tls_cert.clone().into();
                rotated = true;
            }
        }
        rotated.then_some(members)
    }

    /// Computes the change from this consenter set to the one in `new`. If one consenter is added
    /// and another is removed, the new consenter takes over the Raft ID.
    ///
    /// # Errors
    /// Returns [`ConsentersError::Change`] if the change is more than Raft can make in one step.
    pub fn change(&self, new: &ConfigMetadata) -> Result<Change, ConsentersError> {
        let old = self.ids.iter().filter_map(|id| self.by_id.get(id));
        let old: Vec<Consenter> = old.cloned().collect();
        let change =
            raft_config::membership_change(&self.metadata(LogIndex::ZERO), &old, &new.consenters)?;
        let (membership, rotated) = match change.change {
            ConsenterChange::None => (None, None),
            ConsenterChange::Added(id) => (Some(MembershipChange::Add(RaftId(id))), None),
            ConsenterChange::Removed(id) => (Some(MembershipChange::Remove(RaftId(id))), None),
            ConsenterChange::Rotated(id) => (None, Some(RaftId(id))),
        };
        let ids = change.consenter_ids.into_iter().map(RaftId).collect();
        Ok(Change {
            consenters: Self::with_ids(ids, RaftId(change.next_consenter_id), new),
            membership,
            rotated,
        })
    }
}

/// Returns the Raft ID, from 1 to `count`, of the consenter that campaigns first in a new channel,
/// which avoids split votes. This is Fabric's rule, so Quorate and Fabric orderers pick the same
/// consenter.
pub fn first_candidate(channel: &str, count: usize) -> RaftId {
    let count = u64::try_from(count).unwrap_or(u64::MAX).max(1);
    let hash = SecureHash::sha256(channel.as_bytes());
    // Fabric decodes an unterminated varint as zero.
    let number = prost::encoding::decode_varint(&mut &hash.as_bytes()[24..]).unwrap_or(0);
    RaftId(number % count + 1)
}

/// Returns the bytes that identify the update that produced `config`, and whether that update
/// writes `ConsensusType`.
///
/// An update writes `ConsensusType` if the version in its write set differs from the version in its
/// read set, which defaults to 0.
pub fn last_update(config: &ConfigEnvelope) -> (Vec<u8>, bool) {
    let Some(envelope) = &config.last_update else {
        return (Vec::new(), false);
    };
    let update = Payload::decode(envelope.payload.clone())
        .and_then(|payload| ConfigUpdateEnvelope::decode(payload.data.as_slice()))
        .and_then(|update| ConfigUpdate::decode(update.config_update.as_slice()));
    let writes_consensus_type = update.is_ok_and(|update| {
        let read = consensus_type(update.read_set.as_ref()).map_or(0, |value| value.version);
        consensus_type(update.write_set.as_ref()).is_some_and(|written| written.version != read)
    });
    (envelope.encode_to_vec(), writes_consensus_type)
}

/// Returns the `Orderer/ConsensusType` value in the root group of a channel configuration.
pub(super) fn consensus_type(channel: Option<&ConfigGroup>) -> Option<&ConfigValue> {
    channel?.groups.get("Orderer")?.values.get("ConsensusType")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_candidate_matches_fabric() {
        // Values taken from the logs of Fabric's orderers.
        assert_eq!(first_candidate("systemchannel", 3), RaftId(2));
        assert_eq!(first_candidate("testchannel", 3), RaftId(2));
        assert_eq!(first_candidate("participation-trophy", 3), RaftId(1));
        // In both recorded traces of this channel, orderer1 (Raft ID 2) campaigns first.
        assert_eq!(first_candidate("fixture", 3), RaftId(2));
        assert_eq!(first_candidate("anything", 1), RaftId(1));
    }

    /// Parses consenters that are written as `address=certificate`, or as one name for both.
    fn config(consenters: &str) -> ConfigMetadata {
        let consenters = consenters.split(' ').map(|text| {
            let (host, certificate) = text.split_once('=').unwrap_or((text, text));
            Consenter {
                host: host.to_owned(),
                port: 7050,
                client_tls_cert: certificate.as_bytes().to_vec(),
                server_tls_cert: certificate.as_bytes().to_vec(),
            }
        });
        ConfigMetadata { consenters: consenters.collect(), options: None }
    }

    #[test]
    fn ids_are_never_reused_and_rotation_keeps_the_id() {
        let initial = Consenters::new(None, &config("a b c")).unwrap();
        assert_eq!(initial.ids(), [1, 2, 3].map(RaftId));

        let grown = initial.change(&config("a b c d")).unwrap();
        assert_eq!(grown.membership, Some(MembershipChange::Add(RaftId(4))));
        assert_eq!(grown.consenters.ids(), [1, 2, 3, 4].map(RaftId));

        let shrunk = grown.consenters.change(&config("a c d")).unwrap();
        assert_eq!(shrunk.membership, Some(MembershipChange::Remove(RaftId(2))));
        assert_eq!(shrunk.consenters.ids(), [1, 3, 4].map(RaftId));

        let readded = shrunk.consenters.change(&config("a c d b")).unwrap();
        assert_eq!(readded.membership, Some(MembershipChange::Add(RaftId(5))));
        let metadata = readded.consenters.metadata(LogIndex(7));
        assert_eq!(metadata.consenter_ids, [1, 3, 4, 5]);
        assert_eq!((metadata.next_consenter_id, metadata.raft_index), (6, 7));

        let rotated = readded.consenters.change(&config("a e d b")).unwrap();
        assert_eq!(rotated.membership, None);
        assert_eq!(rotated.rotated, Some(RaftId(3)));
        assert_eq!(rotated.consenters.find(|c| c.host == "e"), Some(RaftId(3)));

        let replaced_two = rotated.consenters.change(&config("a x y b"));
        assert!(matches!(replaced_two, Err(ConsentersError::Change(_))));
        // The set round-trips through block metadata.
        let stored = rotated.consenters.metadata(LogIndex(9));
        let restored = Consenters::new(Some(&stored), &config("a e d b"));
        assert_eq!(restored.unwrap(), rotated.consenters);
        assert!(Consenters::new(Some(&metadata), &config("a")).is_err());
    }

    /// Applies `configurations` in order and returns the certificates from before the latest
    /// rotation as `id=certificate`.
    fn before_rotation(configurations: &[&str]) -> Option<String> {
        let mut newest_first: Vec<Consenters> = Vec::new();
        for configuration in configurations {
            let config = config(configuration);
            let next = match newest_first.first() {
                None => Consenters::new(None, &config).unwrap(),
                Some(last) => last.change(&config).unwrap().consenters,
            };
            newest_first.insert(0, next);
        }
        let (current, history) = newest_first.split_first().unwrap();
        let members = current.before_rotation(history)?;
        let rendered = members.iter().map(|member| {
            assert_eq!(member.client_cert, member.server_cert);
            let certificate = String::from_utf8_lossy(&member.server_cert);
            format!("{}={certificate}", member.id)
        });
        Some(rendered.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn previous_certificates_are_matched_by_raft_id() {
        let cases: [(&[&str], Option<&str>); 9] = [
            (&["x=a y=b", "x=a y=b"], None),
            // Rotation in one update, followed by other changes, including a reordering of the
            // consenters.
            (&["x=a y=b", "x=c y=b"], Some("1=a 2=b")),
            (&["x=a y=b", "x=c y=b", "y=b x=c"], Some("1=a 2=b")),
            (&["x=a y=b", "x=c y=b", "x=c y=d"], Some("1=a 2=b")),
            (&["x=a y=b", "x=c y=b", "x=d y=b"], Some("1=c 2=b")),
            // Replacement in two steps (add, then remove), each followed by an unrelated update.
            (&["x=a y=b", "x=a y=b x=c", "x=a y=b x=c"], None),
            (&["x=a y=b", "x=a y=b x=c", "y=b x=c", "y=b x=c"], None),
            // Replacement in two steps (remove, then add).
            (&["x=a y=b", "y=b", "y=b x=c"], None),
            // A consenter at another address takes over the Raft ID.
            (&["x=a y=b", "z=c y=b"], None),
        ];
        for (configurations, expected) in cases {
            let found = before_rotation(configurations);
            assert_eq!(found.as_deref(), expected, "{configurations:?}");
        }
    }
}

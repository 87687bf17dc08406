//! From a chain on disk to a running consenter.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{Entries, Group, GroupError, LogError, Options as GroupOptions, Snapshot};
use quorate_fabric::block;
use quorate_fabric::config::{ChannelConfig, ConfigError, raft_config};
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::BlockHeader;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::CertificateFacts;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::blocking;

use super::incarnation::{Incarnation, IncarnationError};
use super::wiring::{ChannelPeers, ChannelReplication};
use super::{LOG, Premises};
use crate::channel::consenters::{Consenters, ConsentersError};
use crate::channel::core::{Setup, SetupError};
use crate::channel::{ChannelHandle, ChannelMetrics, Creation, Start, start};
use crate::cluster::{Member, ROTATION_OVERLAP};
use crate::store::{BlockStore, StoreError, StoredBlock};

/// Bytes of entries in one append message to another consenter. One entry is a block, and a larger one travels alone.
const MAX_APPEND_BYTES: u64 = 1 << 20;

/// So many former configurations are looked at for ourselves, at most: who was rotated is mostly started again soon.
const MAX_FORMER_CONFIGURATIONS: usize = 16;

/// Why a channel that is on disk cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The ledger.
    #[error("the ledger cannot be used")]
    Store(#[from] StoreError),
    /// There is no configuration block.
    #[error(
        "the ledger has {height} blocks and no configuration block among them; remove the channel and join it again"
    )]
    NoConfiguration {
        /// Blocks in the ledger.
        height: u64,
    },
    /// A block of ours cannot be read.
    #[error("block {number} of the ledger cannot be understood")]
    Block {
        /// Which.
        number: u64,
        /// Why.
        #[source]
        source: block::BlockError,
    },
    /// The configuration.
    #[error("the configuration in block {number} cannot be used")]
    Config {
        /// The configuration block.
        number: u64,
        /// Why.
        #[source]
        source: ConfigError,
    },
    /// Block metadata and configuration.
    #[error("the consenters of the channel cannot be told")]
    Consenters(#[from] ConsentersError),
    /// The Raft group.
    #[error("the channel's Raft group cannot be started")]
    Group(#[from] GroupError),
    /// The log.
    #[error("the consensus log cannot be read")]
    Log(#[from] LogError),
    /// The name of the group.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// The folder for snapshots.
    #[error("the folder of the channel's snapshots cannot be used")]
    Snapshots(#[source] std::io::Error),
    /// The channel itself.
    #[error(transparent)]
    Setup(#[from] SetupError),
}

/// When an orderer made the first message of a block, in seconds since the epoch.
fn made_at(block: &StoredBlock) -> Option<i64> {
    let data = block.block().data?;
    let envelope = RawEnvelope::decode(data.data.first()?.clone()).ok()?;
    let header = EnvelopeParts::parse(&envelope).ok()?.channel_header;
    header.timestamp.map(|made| made.seconds)
}

/// A chain on disk, with the configuration in force at its end.
pub(super) struct Chain {
    pub(super) store: BlockStore,
    pub(super) config: Arc<ChannelConfig>,
    newest: Arc<StoredBlock>,
    last_config: u64,
}

impl Chain {
    /// Reads the end of a chain; `None` if it has no blocks yet.
    pub(super) fn read(store: BlockStore) -> Result<Option<Self>, StartError> {
        let height = store.height();
        let Some(newest) = height.checked_sub(1) else {
            return Ok(None);
        };
        let missing = || StartError::NoConfiguration { height };
        let newest = store.read(newest)?.ok_or_else(missing)?;
        let last_config = store.last_config_number().ok_or_else(missing)?;
        let block = store.read(last_config)?.ok_or_else(missing)?;
        let config =
            ChannelConfig::from_block(&block.block()).map_err(|source| StartError::Config {
                number: last_config,
                source,
            })?;
        Ok(Some(Self {
            store,
            config: Arc::new(config),
            newest,
            last_config,
        }))
    }

    fn metadata(
        &self,
    ) -> Result<Option<quorate_fabric::proto::etcdraft::BlockMetadata>, StartError> {
        block::consenter_metadata(&self.newest.block()).map_err(|source| StartError::Block {
            number: self.newest.number(),
            source,
        })
    }

    /// Our Raft id in this channel, if we are one of its consenters. We are recognised by the public key of the
    /// certificate that our cluster listener shows.
    pub(super) fn raft_id(&self, premises: &Premises) -> Result<Option<u64>, StartError> {
        let consenters = Consenters::new(self.metadata()?.as_ref(), self.config.raft_metadata())?;
        Ok(consenters.find(|consenter| premises.is_ours(&consenter.server_tls_cert)))
    }

    /// Where the channel has a consenter with another TLS certificate that we were before: we can be so again with that
    /// certificate only. To be asked where we are none.
    ///
    /// Either the channel has changed and our files have not, and then a former configuration has us; or the other way round,
    /// and then we have been in the Raft group, and a consenter has our name.
    pub(super) fn rotated_at(&self, premises: &Premises) -> Result<Option<String>, StartError> {
        let mut number = self.last_config;
        for _ in 0..MAX_FORMER_CONFIGURATIONS {
            let Some((block, former)) = self.before(number)? else {
                break;
            };
            number = block.number();
            let mut consenters = former.raft_metadata().consenters.iter();
            if let Some(own) = consenters.find(|one| premises.is_ours(&one.server_tls_cert)) {
                let mut present = self.config.raft_metadata().consenters.iter();
                let rotated = present.any(|one| (&one.host, one.port) == (&own.host, own.port));
                return Ok(rotated.then(|| format!("{}:{}", own.host, own.port)));
            }
        }
        // A file that cannot be read is no reason not to follow.
        let incarnation = premises.incarnations.read(self.config.channel_id()).ok();
        if !incarnation
            .flatten()
            .is_some_and(|incarnation| incarnation.has_begun())
        {
            return Ok(None);
        }
        let mut namesakes = self.config.raft_metadata().consenters.iter().filter(|one| {
            let name = CertificateFacts::read(&one.server_tls_cert).map(|facts| facts.common_name);
            let own = premises.own_certificate.as_ref();
            name.is_ok_and(|name| {
                !name.is_empty() && own.is_some_and(|own| own.common_name == name)
            })
        });
        Ok(match (namesakes.next(), namesakes.next()) {
            (Some(only), None) => Some(format!("{}:{}", only.host, only.port)),
            _ => None,
        })
    }

    /// The configuration that was in force until the configuration block `number`, with its block; none if that was the first
    /// one, or what was before is kept no longer.
    fn before(&self, number: u64) -> Result<Option<(Arc<StoredBlock>, ChannelConfig)>, StartError> {
        let Some(last) = number.checked_sub(1) else {
            return Ok(None);
        };
        let read = |number| match self.store.read(number) {
            Err(StoreError::Pruned { .. }) => Ok(None),
            read => read,
        };
        let Some(last) = read(last)? else {
            return Ok(None);
        };
        let number = last.last_config().unwrap_or(0).min(last.number());
        let block = read(number)?;
        Ok(block.and_then(|block| {
            let config = ChannelConfig::from_block(&block.block()).ok()?;
            Some((block, config))
        }))
    }

    /// The consenters with the certificates that they had before they were rotated, as far as that was so lately that the
    /// former ones still count. `None` if none was.
    fn lately_rotated(
        &self,
        members: &Consenters,
        now: UnixTime,
    ) -> Result<Option<Vec<Member>>, StartError> {
        let mut earlier = Vec::new();
        let mut number = self.last_config;
        for _ in 0..MAX_FORMER_CONFIGURATIONS {
            let block = self.store.read(number)?;
            let made = block.and_then(|block| made_at(&block));
            if made.is_none_or(|made| now.0.abs_diff(made) >= ROTATION_OVERLAP.as_secs()) {
                break;
            }
            let Some((block, former)) = self.before(number)? else {
                break;
            };
            number = block.number();
            // Who cannot be told is not known by a former certificate; that is no reason not to order.
            let metadata = block::consenter_metadata(&block.block()).ok().flatten();
            let Ok(former) = Consenters::new(metadata.as_ref(), former.raft_metadata()) else {
                break;
            };
            earlier.push(former);
        }
        Ok(members.before_rotation(&earlier))
    }

    /// The header of the newest block.
    pub(super) fn newest_header(&self) -> BlockHeader {
        self.newest.header().clone()
    }

    /// Starts our part in the channel as its consenter `raft_id`; `creation` creates channels if it is a system channel.
    pub(super) fn serve(
        self,
        raft_id: u64,
        premises: &Arc<Premises>,
        creation: Arc<dyn Creation>,
        tasks: &Tasks,
    ) -> Result<ChannelHandle, StartError> {
        let creation = self.config.consortiums().map(|_| creation);
        let name = self.config.channel_id().to_owned();
        let metadata = self.metadata()?;
        let raft_index = metadata.as_ref().map_or(0, |metadata| metadata.raft_index);
        let options = raft_config::options(self.config.raft_metadata()).map_err(|source| {
            StartError::Config {
                number: self.last_config,
                source,
            }
        })?;
        let options = GroupOptions {
            id: raft_id,
            name: name.clone(),
            election_tick: options.election_tick as usize,
            heartbeat_tick: options.heartbeat_tick as usize,
            max_inflight: options.max_inflight_blocks as usize,
            max_size_per_message: MAX_APPEND_BYTES,
        };
        let members = Consenters::new(metadata.as_ref(), self.config.raft_metadata())?;
        let now = UnixTime(premises.clock.now_seconds());
        if let Some(former) = self.lately_rotated(&members, now)? {
            // The transport learns the present ones from the channel, and so what has changed.
            premises.transport.configure(&name, &former);
        }
        let (incarnation, group, born) =
            self.group(&name, options, members.ids(), raft_index, premises)?;
        let id = incarnation.group();
        let covered = group.snapshot().map_or(0, |snapshot| snapshot.index);
        let snapshots =
            SnapshotFiles::open(premises.snapshots.join(&name)).map_err(StartError::Snapshots)?;
        let snapshot_block = group.snapshot().and_then(|snapshot| {
            StoredBlock::decode(snapshot.data.clone())
                .ok()
                .map(|block| block.number())
        });
        let channels = match &creation {
            Some(_) => premises.ledgers.channels()?.into_iter().collect(),
            None => BTreeSet::new(),
        };
        let setup = Setup {
            raft_id,
            config: self.config,
            newest: self.newest,
            last_config: self.last_config,
            bytes_since_snapshot: premises.log.entry_bytes(id, covered + 1),
            snapshot_block: snapshot_block.unwrap_or(0),
            group,
            born,
            signer: premises.signer.clone(),
            entropy: premises.entropy.clone(),
            rules: premises.rules,
            tick_override: premises.tick_override,
            eviction_suspicion: premises.eviction_suspicion,
            channels,
        };
        let peers = Arc::new(ChannelPeers {
            channel: name.clone(),
            transport: premises.transport.clone(),
            disowned: AtomicBool::new(false),
        });
        let replication = Arc::new(ChannelReplication {
            channel: name.clone(),
            store: self.store.clone(),
            premises: premises.clone(),
        });
        let (marking, marked) = (tasks.clone(), (premises.clone(), name));
        let begun = move || {
            if !incarnation.has_begun() {
                let (premises, channel) = marked;
                marking.spawn("mark of a Raft group's beginning", async move {
                    let marked = blocking("mark of a Raft group's beginning", move || {
                        premises.incarnations.begun(&channel, incarnation)
                    });
                    marked.await.unwrap_or(Ok(()))
                });
            }
        };
        let handle = start(
            Start {
                setup,
                store: self.store,
                log: premises.log.clone(),
                group: id,
                snapshots,
                peers,
                replication,
                creation,
                clock: premises.clock.clone(),
                metrics: ChannelMetrics::of(&premises.metrics),
                begun: Some(Box::new(begun)),
            },
            tasks,
        )?;
        Ok(handle)
    }

    /// The channel's Raft group: as the log has it; new where the channel is; and silent in elections where the log has
    /// lost it, or Fabric's program has kept it. Also whether it is born now.
    fn group(
        &self,
        name: &str,
        options: GroupOptions,
        members: &[u64],
        raft_index: u64,
        premises: &Premises,
    ) -> Result<(Incarnation, Group, bool), StartError> {
        let incarnation = match premises.incarnations.read(name)? {
            Some(kept) => kept,
            None => premises.incarnations.draw(name, &premises.entropy)?,
        };
        let id = incarnation.group();
        let entries: Arc<dyn Entries> = Arc::new(premises.log.clone());
        let continues = incarnation.continues_after(self.newest.number());
        let (group, born) = if let Some(recovered) = premises.claim(id)? {
            (
                Group::recover(recovered, options, raft_index, entries)?,
                false,
            )
        } else if incarnation.has_begun() {
            tracing::error!(target: LOG, channel = name,
                "The consensus log of channel {name} in Consensus.WALDir ({}) is lost: this orderer takes no part in \
                 elections until a leader has given back what it may have confirmed. Restore the log if it was only moved \
                 away; otherwise nothing has to be done while more than half of the consenters run besides this one. If so \
                 many have lost theirs that no leader can be elected, all of them begin a new Raft group with `quorate \
                 orderer restore --begin-at`",
                premises.wal.display());
            (Group::forgotten(id, options, entries)?, false)
        } else if continues && raft_index > 0 {
            tracing::warn!(target: LOG, channel = name,
                "Channel {name} goes on from block [{}], as it was restored on all consenters that had lost their logs",
                self.newest.number());
            let snapshot = Snapshot {
                index: raft_index,
                term: 1,
                members: members.to_vec(),
                data: self.newest.encoded().clone(),
            };
            (Group::continued(id, options, snapshot, entries)?, false)
        } else if !continues && premises.wal.join(name).is_dir() {
            // We write nothing there: Fabric's program has made promises here, and its log is not read.
            tracing::warn!(target: LOG, channel = name,
                "Fabric's orderer has ordered channel {name} here, and its log in {} is not read: this orderer takes no part \
                 in elections until a leader has given it what may have been confirmed",
                premises.wal.join(name).display());
            (Group::forgotten(id, options, entries)?, false)
        } else if self.store.height() == 1 {
            (Group::create(id, options, members, entries)?, true)
        } else {
            (Group::join(id, options, entries)?, false)
        };
        Ok((incarnation, group, born))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::store::Ledgers;

    fn fixture(path: &str) -> StoredBlock {
        let folder = env!("CARGO_MANIFEST_DIR");
        let path = format!("{folder}/../../../fixtures/fabric/{path}.block");
        StoredBlock::decode(std::fs::read(path).unwrap().into()).unwrap()
    }

    fn consenters(block: &StoredBlock) -> Consenters {
        let block = block.block();
        let config = ChannelConfig::from_block(&block).unwrap();
        let metadata = block::consenter_metadata(&block).unwrap();
        Consenters::new(metadata.as_ref(), config.raft_metadata()).unwrap()
    }

    #[test]
    fn whoever_was_rotated_lately_is_found_in_the_chain() {
        let folder = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open(folder.path()).unwrap();
        let store = ledgers.get_or_create("fixture").unwrap();
        let blocks = [
            "genesis/fixture",
            "config-updates/01-batch-size",
            "config-updates/02-batch-timeout-by-org1-client",
            "config-updates/03-orderer-addresses",
            "config-updates/04-add-consenter-orderer3",
            "config-updates/05-orderer-endpoints",
            "config-updates/06-remove-consenter-orderer0",
            "config-updates/07-rotate-orderer1-same-key",
            "config-updates/08-rotate-orderer2-new-key",
            "config-updates/09-snapshot-interval-size",
        ]
        .map(fixture);
        for block in &blocks {
            store.append(block).unwrap();
        }
        store.sync().unwrap();
        let chain = Chain::read(store).unwrap().unwrap();
        let made = made_at(&blocks[9]).unwrap();
        let rotated = |now| chain.lately_rotated(&consenters(&blocks[9]), UnixTime(now));
        let before = consenters(&blocks[6]).members();
        assert_eq!(rotated(made).unwrap(), Some(before));
        let overlap = i64::try_from(ROTATION_OVERLAP.as_secs()).unwrap();
        assert_eq!(rotated(made + overlap).unwrap(), None);
    }

    #[test]
    fn whoever_was_rotated_before_the_chain_was_pruned_is_not_looked_for() {
        let folder = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open_with(folder.path(), 30_000, None).unwrap();
        let store = ledgers.get_or_create("fixture").unwrap();
        for number in 0..25 {
            let block = fixture(&format!("chain/{number:02}"));
            store.append(&block).unwrap();
        }
        store.sync().unwrap();
        // The configuration in force is that of block 15, which is kept; what was before it is not.
        assert!(store.prune(24).unwrap().first > 16);
        let chain = Chain::read(store).unwrap().unwrap();
        assert_eq!(chain.last_config, 15);
        assert!(chain.before(15).unwrap().is_none());
        let metadata = chain.metadata().unwrap();
        let members = Consenters::new(metadata.as_ref(), chain.config.raft_metadata()).unwrap();
        let made = made_at(&chain.store.read(15).unwrap().unwrap()).unwrap();
        let rotated = chain.lately_rotated(&members, UnixTime(made)).unwrap();
        assert_eq!(rotated, None);
    }
}

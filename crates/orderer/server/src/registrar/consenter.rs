//! Starts a consenter from a channel's ledger on disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use quorate_blockstore::{BlockStore, StoreError, StoredBlock};
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{
    EntryReader, Group, LogIndex, Options as GroupOptions, RaftId, Snapshot, Term,
};
use quorate_fabric::config::{ChannelConfig, ConfigError, raft_config};
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::etcdraft::BlockMetadata;
use quorate_fabric::{BlockNumber, block};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::CertificateSummary;
use quorate_runtime::Tasks;
use quorate_runtime::net;

use super::error::{StartError, try_blocking};
use super::incarnation::Incarnation;
use super::wiring::{ChannelPeers, ChannelReplication};
use super::{LOG, RegistrarContext};
use crate::channel::consenters::Consenters;
use crate::channel::{
    ChannelCreator, ChannelHandle, ChannelMetrics, ChannelSetup, ChannelStart, Member, start,
};
use crate::cluster::ROTATION_OVERLAP;

/// Maximum size of the entries in one Raft append message, in bytes. Each entry is a block, and a
/// larger entry is sent alone.
const MAX_APPEND_BYTES: u64 = 1 << 20;

/// Maximum number of previous channel configurations searched for a change of a consenter's TLS
/// certificate. A rotated orderer is usually restarted soon after the update.
const MAX_PREVIOUS_CONFIGS: usize = 16;

fn config_error(number: BlockNumber) -> impl FnOnce(ConfigError) -> StartError {
    move |source| StartError::Config { number, source }
}

/// Returns the timestamp of a block's first message, as Unix time in seconds.
fn created_at(block: &StoredBlock) -> Option<i64> {
    let data = block.block().data?;
    let envelope = RawEnvelope::decode(data.data.first()?.clone()).ok()?;
    let header = EnvelopeParts::parse(&envelope).ok()?.channel_header;
    header.timestamp.map(|timestamp| timestamp.seconds)
}

/// A channel's ledger, with the configuration in effect at its newest block.
pub(super) struct StoredChain {
    pub(super) store: BlockStore,
    pub(super) config: Arc<ChannelConfig>,
    pub(super) newest: Arc<StoredBlock>,
    last_config: BlockNumber,
}

impl StoredChain {
    /// Reads the newest block and the current configuration. Returns `None` if the ledger is empty.
    pub(super) fn read(store: BlockStore) -> Result<Option<Self>, StartError> {
        let height = store.height();
        let Some(newest) = height.prev() else {
            return Ok(None);
        };
        let missing = || StartError::NoConfiguration { height };
        let newest = store.read(newest)?.ok_or_else(missing)?;
        let last_config = store.last_config_number().ok_or_else(missing)?;
        let block = store.read(last_config)?.ok_or_else(missing)?;
        let config =
            ChannelConfig::from_block(&block.block()).map_err(config_error(last_config))?;
        Ok(Some(Self { store, config: Arc::new(config), newest, last_config }))
    }

    fn metadata(&self) -> Result<Option<BlockMetadata>, StartError> {
        block::consenter_metadata(&self.newest.block())
            .map_err(|source| StartError::Block { number: self.newest.number(), source })
    }

    /// Returns this orderer's Raft ID if it is a consenter of the channel. The orderer is
    /// identified by the public key of its cluster listener's certificate.
    pub(super) fn raft_id(&self, context: &RegistrarContext) -> Result<Option<RaftId>, StartError> {
        let consenters = Consenters::new(self.metadata()?.as_ref(), self.config.raft_metadata())?;
        Ok(consenters.find(|consenter| context.is_own_certificate(&consenter.server_tls_cert)))
    }

    /// Returns the address of the consenter entry that belongs to this orderer but lists a
    /// different TLS certificate, if any. Call this only if the orderer is not a consenter.
    ///
    /// There are two cases. If the channel was updated but the orderer's files were not, a previous
    /// configuration lists the orderer. If the files were updated but the channel was not, the
    /// orderer's recorded Raft ID is still in use. If that ID is uncertain, the common name selects
    /// the entry, or else the result lists all candidates, separated by ` or `.
    pub(super) fn find_rotated_address(
        &self,
        context: &RegistrarContext,
    ) -> Result<Option<String>, StartError> {
        let channel = self.config.channel_id();
        // An unreadable incarnation file must not prevent the orderer from following the channel.
        let mut incarnation = context.incarnations.read(channel).ok().flatten();
        let mut number = self.last_config;
        for _ in 0..MAX_PREVIOUS_CONFIGS {
            let Some((block, previous)) = self.previous_config(number)? else {
                break;
            };
            number = block.number();
            let mut consenters = previous.raft_metadata().consenters.iter();
            if let Some(own) =
                consenters.find(|consenter| context.is_own_certificate(&consenter.server_tls_cert))
            {
                let mut current = self.config.raft_metadata().consenters.iter();
                let rotated = current
                    .any(|consenter| (&consenter.host, consenter.port) == (&own.host, own.port));
                if !rotated && let Some(incarnation) = &mut incarnation {
                    // A consenter that replaces this one in a single update inherits its Raft ID.
                    context.incarnations.set_raft_id(channel, incarnation, None)?;
                }
                return Ok(rotated.then(|| net::join(&own.host, own.port)));
            }
        }
        let Some(incarnation) = incarnation.filter(Incarnation::has_started) else {
            return Ok(None);
        };
        let ids = incarnation.raft_ids();
        let consenters = Consenters::new(self.metadata()?.as_ref(), self.config.raft_metadata())?;
        let mut candidates = consenters.members();
        candidates.retain(|member| ids.is_empty() || ids.contains(&member.id));
        let name = context.own_certificate.as_ref().map_or("", |own| own.common_name.as_str());
        let mut same_name = candidates.iter().filter(|member| {
            let theirs = CertificateSummary::parse(&member.server_cert);
            !name.is_empty() && theirs.is_ok_and(|theirs| theirs.common_name == name)
        });
        if let (Some(only), None) = (same_name.next(), same_name.next()) {
            return Ok(Some(only.address()));
        }
        let none_removed = !ids.is_empty() && candidates.len() == ids.len();
        Ok(none_removed
            .then(|| Vec::from_iter(candidates.iter().map(Member::address)).join(" or ")))
    }

    /// Returns the configuration that preceded configuration block `number`, with its block.
    /// Returns `None` if there is none or it was pruned.
    fn previous_config(
        &self,
        number: BlockNumber,
    ) -> Result<Option<(Arc<StoredBlock>, ChannelConfig)>, StartError> {
        let Some(last) = number.prev() else {
            return Ok(None);
        };
        let read = |number| match self.store.read(number) {
            Err(StoreError::Pruned { .. }) => Ok(None),
            read => read,
        };
        let Some(last) = read(last)? else {
            return Ok(None);
        };
        let number = last.last_config().unwrap_or_default().min(last.number());
        let block = read(number)?;
        Ok(block.and_then(|block| {
            let config = ChannelConfig::from_block(&block.block()).ok()?;
            Some((block, config))
        }))
    }

    /// Returns the consenters with their certificates from before any rotation that is still within
    /// [`ROTATION_OVERLAP`], or `None` if there is no such rotation.
    fn members_before_recent_rotation(
        &self,
        members: &Consenters,
        now: UnixTime,
    ) -> Result<Option<Vec<Member>>, StartError> {
        let mut earlier = Vec::new();
        let mut number = self.last_config;
        for _ in 0..MAX_PREVIOUS_CONFIGS {
            let block = self.store.read(number)?;
            let timestamp = block.and_then(|block| created_at(&block));
            if timestamp
                .is_none_or(|timestamp| now.0.abs_diff(timestamp) >= ROTATION_OVERLAP.as_secs())
            {
                break;
            }
            let Some((block, previous)) = self.previous_config(number)? else {
                break;
            };
            number = block.number();
            // If the previous consenter set is unreadable, its certificates are not accepted. That
            // must not prevent ordering.
            let metadata = block::consenter_metadata(&block.block()).ok().flatten();
            let Ok(previous) = Consenters::new(metadata.as_ref(), previous.raft_metadata()) else {
                break;
            };
            earlier.push(previous);
        }
        Ok(members.before_rotation(&earlier))
    }

    /// Starts the channel with this orderer as consenter `raft_id`. `creator` is used only if this
    /// is a system channel.
    pub(super) fn serve(
        self,
        raft_id: RaftId,
        context: &Arc<RegistrarContext>,
        creator: Arc<dyn ChannelCreator>,
        tasks: &Tasks,
    ) -> Result<ChannelHandle, StartError> {
        let creator = self.config.consortiums().map(|_| creator);
        let name = self.config.channel_id().to_owned();
        let metadata = self.metadata()?;
        let raft_index =
            metadata.as_ref().map_or(LogIndex::ZERO, |metadata| LogIndex(metadata.raft_index));
        let options = raft_config::options(self.config.raft_metadata())
            .map_err(config_error(self.last_config))?;
        let options = GroupOptions {
            id: raft_id,
            name: name.clone(),
            election_tick: options.election_tick as usize,
            heartbeat_tick: options.heartbeat_tick as usize,
            max_inflight: options.max_inflight_blocks as usize,
            max_size_per_message: MAX_APPEND_BYTES,
        };
        let members = Consenters::new(metadata.as_ref(), self.config.raft_metadata())?;
        let now = UnixTime(context.clock.now_seconds());
        if let Some(previous) = self.members_before_recent_rotation(&members, now)? {
            // The channel then configures the current certificates, from which the transport
            // detects the rotation.
            context.transport.configure(&name, &previous);
        }
        let (incarnation, group, is_new_group) =
            self.open_group(&name, options, members.ids(), raft_index, context)?;
        let id = incarnation.group();
        let covered = group.snapshot().map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let snapshots = SnapshotFiles::open(context.consensus.snap_dir.join(&name))
            .map_err(StartError::Snapshots)?;
        let snapshot_block = group.snapshot().and_then(|snapshot| {
            let block = StoredBlock::decode(snapshot.data.clone()).ok()?;
            Some(block.number())
        });
        let channels = match &creator {
            Some(_) => context.ledgers.channels()?.into_iter().collect(),
            None => BTreeSet::new(),
        };
        let setup = ChannelSetup {
            raft_id,
            config: self.config,
            newest: self.newest,
            last_config: self.last_config,
            bytes_since_snapshot: context.log.entry_bytes(id, covered + 1),
            snapshot_block: snapshot_block.unwrap_or_default(),
            group,
            is_new_group,
            signer: context.signer.clone(),
            entropy: context.entropy.clone(),
            rules: context.rules,
            options: context.consensus.channel,
            channels,
        };
        let peers = Arc::new(ChannelPeers {
            channel: name.clone(),
            transport: context.transport.clone(),
            rejected_as_non_member: AtomicBool::new(false),
        });
        let replication = Arc::new(ChannelReplication {
            channel: name.clone(),
            store: self.store.clone(),
            context: context.clone(),
        });
        let spawner = tasks.clone();
        let mark = (context.clone(), name);
        let on_first_write = move || {
            if !incarnation.has_started() {
                let (context, channel) = mark;
                spawner.spawn("mark Raft group as started", async move {
                    let mark = move || context.incarnations.mark_started(&channel, incarnation);
                    try_blocking("mark Raft group as started", mark).await
                });
            }
        };
        let channel = ChannelStart {
            setup,
            store: self.store,
            log: context.log.clone(),
            group: id,
            snapshots,
            peers,
            replication,
            creator,
            clock: context.clock.clone(),
            metrics: ChannelMetrics::new(&context.metrics),
            on_first_write: Some(Box::new(on_first_write)),
        };
        Ok(start(channel, tasks)?)
    }

    /// Opens the channel's Raft group, and also returns whether the group is newly created.
    ///
    /// The group is recovered from the WAL if possible. If its WAL is lost, the member starts in
    /// recovery and does not vote. Otherwise it creates a group for a new channel, continues after
    /// a restore, or joins the existing group.
    fn open_group(
        &self,
        name: &str,
        options: GroupOptions,
        members: &[RaftId],
        raft_index: LogIndex,
        context: &RegistrarContext,
    ) -> Result<(Incarnation, Group, bool), StartError> {
        let mut incarnation = match context.incarnations.read(name)? {
            Some(existing) => existing,
            None => context.incarnations.generate(name, &context.entropy)?,
        };
        context.incarnations.set_raft_id(name, &mut incarnation, Some(options.id))?;
        let id = incarnation.group();
        let entries: Arc<dyn EntryReader> = Arc::new(context.log.clone());
        let continues = incarnation.continues_after(self.newest.number());
        let mut is_new_group = false;
        let group = if let Some(recovered) = context.claim_group(id)? {
            Group::recover(recovered, options, raft_index, entries)?
        } else if incarnation.has_started() {
            tracing::error!(target: LOG, channel = name,
                "The WAL of channel {name} in Consensus.WALDir ({}) is lost: this orderer \
                 takes no part in elections until a leader has restored the entries that it \
                 may have acknowledged. If the WAL was only moved, put it back. Otherwise no \
                 action is needed as long as the other running consenters are a majority. If \
                 too many consenters have lost their WALs to elect a leader, start a new Raft \
                 group on all of them with `quorate orderer restore --begin-at`",
                context.consensus.wal_dir.display());
            Group::rejoin_after_wal_loss(id, options, entries)?
        } else if continues && raft_index > LogIndex::ZERO {
            tracing::warn!(target: LOG, channel = name,
                "Channel {name} continues from block [{}] with a new Raft group, because it \
                 was restored on all consenters after WAL loss",
                self.newest.number());
            let snapshot = Snapshot {
                index: raft_index,
                term: Term(1),
                members: members.to_vec(),
                data: self.newest.encoded().clone(),
            };
            Group::from_snapshot(id, options, snapshot, entries)?
        } else if self.store.height() == BlockNumber(1) {
            is_new_group = true;
            Group::create_or_rejoin(id, options, members, entries)?
        } else if self.is_newest_addition(options.id)? {
            Group::join(id, options, entries)?
        } else {
            Group::rejoin_after_wal_loss(id, options, entries)?
        };
        Ok((incarnation, group, is_new_group))
    }

    /// Returns whether `raft_id` is the consenter that a configuration update added last. The group
    /// may need its vote before it has ever run. Any other consenter without Raft state is assumed
    /// to have lost it.
    fn is_newest_addition(&self, raft_id: RaftId) -> Result<bool, StartError> {
        let founders = self.previous_config(BlockNumber(1))?;
        let founders = founders.map_or(0, |(_, genesis)| genesis.raft_metadata().consenters.len());
        let next_id = self.metadata()?.unwrap_or_default().next_consenter_id;
        Ok(raft_id.0 > founders as u64 && raft_id.0.saturating_add(1) == next_id)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use quorate_blockstore::Ledgers;

    use super::*;
    use crate::registrar::tests::fixture_block;

    fn consenters(block: &StoredBlock) -> Consenters {
        let block = block.block();
        let config = ChannelConfig::from_block(&block).unwrap();
        let metadata = block::consenter_metadata(&block).unwrap();
        Consenters::new(metadata.as_ref(), config.raft_metadata()).unwrap()
    }

    #[test]
    fn recent_addition_and_rotation_are_found_in_ledger() {
        let dir = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open(dir.path()).unwrap();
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
        .map(fixture_block);
        for block in &blocks {
            store.append(block).unwrap();
        }
        store.sync().unwrap();
        let chain = StoredChain::read(store).unwrap().unwrap();
        let is_new = [2, 3, 4].map(|id| chain.is_newest_addition(RaftId(id)).unwrap());
        assert_eq!(is_new, [false, false, true]);
        let timestamp = created_at(&blocks[9]).unwrap();
        let rotated =
            |now| chain.members_before_recent_rotation(&consenters(&blocks[9]), UnixTime(now));
        let expected = consenters(&blocks[6]).members();
        assert_eq!(rotated(timestamp).unwrap(), Some(expected));
        let overlap = i64::try_from(ROTATION_OVERLAP.as_secs()).unwrap();
        assert_eq!(rotated(timestamp + overlap).unwrap(), None);
    }

    #[test]
    fn rotation_search_stops_at_pruned_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open_with_file_size(dir.path(), 30_000).unwrap();
        let store = ledgers.get_or_create("fixture").unwrap();
        for number in 0..25 {
            let block = fixture_block(&format!("chain/{number:02}"));
            store.append(&block).unwrap();
        }
        store.sync().unwrap();
        // The current configuration block (15) is retained, but the blocks before it are pruned.
        assert!(store.prune(BlockNumber(24)).unwrap().first > 16);
        let chain = StoredChain::read(store).unwrap().unwrap();
        assert_eq!(chain.last_config, BlockNumber(15));
        assert!(chain.previous_config(BlockNumber(15)).unwrap().is_none());
        let metadata = chain.metadata().unwrap();
        let members = Consenters::new(metadata.as_ref(), chain.config.raft_metadata()).unwrap();
        let timestamp = created_at(&chain.store.read(BlockNumber(15)).unwrap().unwrap()).unwrap();
        let rotated = chain.members_before_recent_rotation(&members, UnixTime(timestamp)).unwrap();
        assert_eq!(rotated, None);
    }
}

//! Imports the Raft state that Fabric's orderer or an export has left, and moves its files aside.
//!
//! A channel's incarnation file decides which WAL is current. An import writes it last, and an
//! export deletes it last, so both can be repeated after a crash. See decision 0039.

use std::path::PathBuf;

use quorate_blockstore::etcd::{EtcdError, EtcdFiles};
use quorate_blockstore::{Ledgers, StoreError};
use quorate_consensus::{GroupId, MemberState, Wal, WalError};
use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::Block;
use quorate_runtime::{Clock, Entropy};
use tracing::{error, info};

use super::tls::TlsConfigs;
use super::{LOG_TARGET, OrdererError};
use crate::config::Options;
use crate::registrar::{IncarnationError, Incarnations};

/// The message for a state for which [`is_outdated`] returns `true`.
pub(super) const OUTDATED: &str = "the WAL of the only consenter is older than its ledger";

/// An error while Fabric's Raft state is imported. The next start repeats the import.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// One of Fabric's files cannot be read or moved.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Quorate's WAL cannot be read or written.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The ID of the channel's Raft group cannot be read or written.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// A directory that Fabric's orderer creates for each channel that it orders does not exist.
    #[error(
        "{} does not exist, although this orderer is a consenter of that channel. Set both keys \
         to the absolute paths that Fabric's orderer used. If the files are lost, create the \
         directory and leave it empty",
        .0.display()
    )]
    MissingDirectory(PathBuf),
}

/// Refuses a takeover with a wrong `Consensus.WALDir` or `SnapDir`. It would record the Raft state
/// as lost, and correcting the path would not undo that.
pub(super) fn check_directories(
    options: &Options,
    ledgers: &Ledgers,
    clock: &Clock,
) -> Result<(), OrdererError> {
    if !ledgers.ownership().fabric_has_run() {
        return Ok(());
    }
    let files = options.consensus.fabric_files();
    let joins = ledgers.join_blocks()?;
    let tls = TlsConfigs::load(options, clock)?;
    for channel in ledgers.channels()? {
        let dirs = [files.wal_dir.join(&channel), files.snap_dir.join(&channel)];
        if let Some(missing) = dirs.into_iter().find(|dir| !dir.is_dir())
            && !joins.contains_key(&channel)
            && !Incarnations::exists(&options.file_ledger.location, &channel)
            && !matches!(files.read(&channel), Ok(Some(_)))
            && current_config(ledgers, &channel).is_some_and(|config| tls.is_consenter(&config))
        {
            return Err(TakeoverError::MissingDirectory(missing).into());
        }
    }
    Ok(())
}

/// Returns `None` for an empty or damaged ledger, which the registrar handles.
fn current_config(ledgers: &Ledgers, channel: &str) -> Option<ChannelConfig> {
    let store = ledgers.get(channel).ok()??;
    let number = store.last_config_number().unwrap_or_default();
    let stored = store.read(number).ok()??;
    ChannelConfig::from_block(&stored.block()).ok()
}

/// Returns whether a member would elect itself and reuse the Raft indexes of blocks up to `newest`.
/// Fabric acknowledges such entries and writes no block. In a larger group, the member only lags.
pub(super) fn is_outdated(state: &MemberState, newest: &Block) -> bool {
    let metadata = block::consenter_metadata(newest).ok().flatten();
    metadata.is_some_and(|metadata| state.end().1.0 < metadata.raft_index)
        && state.members().len() == 1
}

/// The import of all channels. It runs at every start, and before an export.
pub(super) struct Takeover<'a> {
    pub(super) files: EtcdFiles<'a>,
    pub(super) ledgers: &'a Ledgers,
    pub(super) incarnations: &'a Incarnations,
    pub(super) log: &'a Wal,
    pub(super) options: &'a Options,
    pub(super) clock: &'a Clock,
    pub(super) entropy: &'a Entropy,
}

impl Takeover<'_> {
    pub(super) fn run(&self) -> Result<(), TakeoverError> {
        let channels = self.ledgers.channels()?;
        let ownership = self.ledgers.ownership();
        for channel in &channels {
            if self.files.wal_dir.join(channel).is_dir() {
                self.import(channel)?;
            }
        }
        // Fabric keeps the files of removed channels. If it has not run on these ledgers, a WAL
        // without a ledger may instead mean that `FileLedger.Location` is wrong.
        if ownership.fabric_has_run() {
            self.files.set_aside(|name| !channels.contains(name))?;
        }
        ownership.finish_takeover()?;
        Ok(self.files.set_aside(|name| channels.contains(name))?)
    }

    fn import(&self, channel: &str) -> Result<(), TakeoverError> {
        let mut own = None;
        if let Some(incarnation) = self.incarnations.read(channel)? {
            // Fabric's WAL predates the incarnation, unless Fabric was forced to start without an
            // export. An incarnation without a group comes from a restore, which takes precedence.
            if self.ledgers.ownership().fabric_has_run() {
                own = self.log.recover(incarnation.group())?;
            }
            if own.is_none() {
                return Ok(());
            }
        }
        let state = match self.files.read(channel) {
            Ok(Some(state)) => state,
            Ok(None) => return Ok(()),
            Err(EtcdError::Store(error)) => return Err(error.into()),
            Err(error) => return self.mark_lost(channel, &error.to_string()),
        };
        if let Some(own) = own {
            if self.log.export(&own)?.is_some_and(|own| own.supersedes(&state)) {
                return Ok(());
            }
            let reason = "Fabric's orderer ran without an export, so neither WAL is complete";
            return self.mark_lost(channel, reason);
        }
        if state == MemberState::default() {
            self.incarnations.generate(channel, self.entropy)?;
            return Ok(());
        }
        // The registrar reports a damaged ledger, which must not stop the other channels.
        if let Ok(Some(store)) = self.ledgers.get(channel)
            && store.newest().is_some_and(|newest| is_outdated(&state, &newest.block()))
        {
            // Fabric keeps the WAL of a removed consenter. The remaining member is another orderer,
            // which needs this one's vote if it is added again.
            if self.is_follower(channel) {
                return Ok(());
            }
            return self.mark_lost(channel, OUTDATED);
        }
        let term = state.hard_state.term;
        let last = state.end().1;
        let group = GroupId(self.entropy.bytes());
        let owners = state.possible_owners();
        self.log.import(group, state)?;
        self.incarnations.adopt(channel, group, &owners)?;
        info!(target: LOG_TARGET, channel,
            "Imported Fabric's Raft state of channel {channel}: term {term}, last index {last}");
        Ok(())
    }

    /// Returns whether the channel's configuration is known not to list this orderer.
    fn is_follower(&self, channel: &str) -> bool {
        let tls = TlsConfigs::load(self.options, self.clock).ok();
        tls.zip(current_config(self.ledgers, channel))
            .is_some_and(|(tls, config)| !tls.is_consenter(&config))
    }

    /// Records a group that is not in the WAL, so that the consenter recovers before it votes.
    fn mark_lost(&self, channel: &str, reason: &str) -> Result<(), TakeoverError> {
        error!(target: LOG_TARGET, channel,
            "Cannot import Fabric's Raft state of channel {channel}: {reason}");
        Ok(self.incarnations.adopt(channel, GroupId(self.entropy.bytes()), &[])?)
    }
}

//! Stores the ID of each channel's Raft group in the shared WAL, and whether the group has started.
//!
//! The file is `<FileLedger.Location>/incarnation/<channel>.incarnation`. It is kept outside
//! `Consensus.WALDir` because its purpose is to detect the loss of the WAL. It is written before
//! the group is created, and marked as started once the group's first write is durable. Only then
//! can the group have voted or acknowledged entries. So a started mark without a group in the WAL
//! means that Raft state was lost.
//!
//! Removing a channel deletes the file. A channel that is joined again gets a new group ID, so that
//! its old Raft state cannot be mistaken for the new.

use std::path::{Path, PathBuf};

use quorate_blockstore::{MarkerFiles, StoreError};
use quorate_consensus::{GroupId, RaftId};
use quorate_fabric::BlockNumber;
use quorate_runtime::Entropy;
use serde::{Deserialize, Serialize};

/// The directory in `FileLedger.Location` for the files that record each channel's Raft group ID.
/// It is also the extension of those files.
const KIND: &str = "incarnation";
const VERSION: u32 = 1;
/// The maximum size of the file that records a channel's Raft group ID, in bytes. A larger file is
/// rejected as corrupt.
const MAX_FILE_BYTES: usize = 4096;

/// An error in reading or writing an incarnation file, which stores the ID of a channel's Raft
/// group.
#[derive(Debug, thiserror::Error)]
pub enum IncarnationError {
    /// The file that records the channel's Raft group ID cannot be accessed on disk.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The file that records the channel's Raft group ID is corrupt or has an unknown format.
    #[error(
        "cannot read {}: {reason}. Restore the file from a backup, or remove the channel \
         from this orderer and join it again with its newest configuration block",
        .path.display()
    )]
    Corrupt {
        /// The path of the file that records the channel's Raft group ID.
        path: PathBuf,
        /// What is wrong with the file's content.
        reason: String,
    },
}

/// The directory of incarnation files, which store the Raft group ID of each channel.
pub(crate) struct Incarnations {
    files: MarkerFiles,
}

/// The Raft group ID of one channel, and whether the group has started.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Incarnation {
    version: u32,
    group: String,
    begun: bool,
    /// The number of the block after which all consenters start a new group, because all of them
    /// lost their WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    continues_after: Option<u64>,
    /// This orderer's Raft ID, if known. Fabric's WAL does not record it, so after an import this
    /// lists all candidates until the orderer has run as a consenter.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    raft_ids: Vec<u64>,
}

impl Incarnations {
    /// Opens the directory in `FileLedger.Location` that records each channel's Raft group ID,
    /// creating it if necessary.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or opened.
    pub(crate) fn open(location: &Path) -> Result<Self, StoreError> {
        let files = MarkerFiles::open(location, KIND)?;
        Ok(Self { files })
    }

    /// Reads a channel's recorded Raft group ID and start mark, or returns `None` if it has no
    /// file.
    pub(crate) fn read(&self, channel: &str) -> Result<Option<Incarnation>, IncarnationError> {
        let Some(text) = self.files.read(channel)? else {
            return Ok(None);
        };
        let corrupt =
            |reason: String| IncarnationError::Corrupt { path: self.files.path(channel), reason };
        if text.len() > MAX_FILE_BYTES {
            let reason = format!("the file is too large ({} bytes)", text.len());
            return Err(corrupt(reason));
        }
        let incarnation: Incarnation =
            serde_json::from_slice(&text).map_err(|error| corrupt(error.to_string()))?;
        if incarnation.version != VERSION {
            return Err(corrupt(format!(
                "the file has version {}, but only version {VERSION} is supported",
                incarnation.version
            )));
        }
        if incarnation.parse().is_none() {
            let reason = "the group ID is not 32 hexadecimal digits";
            return Err(corrupt(reason.to_owned()));
        }
        Ok(Some(incarnation))
    }

    /// Generates a new Raft group ID for a channel and stores it durably.
    pub(crate) fn generate(
        &self,
        channel: &str,
        entropy: &Entropy,
    ) -> Result<Incarnation, IncarnationError> {
        let incarnation = Incarnation {
            version: VERSION,
            group: hex::encode(entropy.bytes::<16>()),
            begun: false,
            continues_after: None,
            raft_ids: Vec::new(),
        };
        self.save(channel, &incarnation)?;
        Ok(incarnation)
    }

    /// Returns whether a Raft group ID is recorded for a channel, without changing `location`.
    pub(crate) fn exists(location: &Path, channel: &str) -> bool {
        MarkerFiles::at(location, KIND).path(channel).exists()
    }

    /// Records `group` as the channel's started Raft group, in one durable write.
    /// This orderer has one of `raft_ids`, unless that list is empty.
    pub(crate) fn adopt(
        &self,
        channel: &str,
        group: GroupId,
        raft_ids: &[RaftId],
    ) -> Result<(), IncarnationError> {
        let incarnation = Incarnation {
            version: VERSION,
            group: group.to_string(),
            begun: true,
            continues_after: None,
            raft_ids: raft_ids.iter().map(|id| id.0).collect(),
        };
        self.save(channel, &incarnation)
    }

    /// Records that this orderer lost the channel's Raft state and must catch up before it votes.
    /// Returns `false` if the file already records a started group or a reset to a new group.
    ///
    /// # Errors
    /// Returns an error if the file is corrupt or cannot be read or written.
    pub(crate) fn mark_lost(
        &self,
        channel: &str,
        entropy: &Entropy,
    ) -> Result<bool, IncarnationError> {
        let existing = match self.read(channel)? {
            Some(existing) if existing.has_started() || existing.continues_after.is_some() => {
                return Ok(false);
            }
            // An interrupted earlier call may have generated the ID without marking it.
            Some(existing) => existing,
            None => self.generate(channel, entropy)?,
        };
        self.mark_started(channel, existing)?;
        Ok(true)
    }

    /// Records that all consenters of the channel start a new Raft group after block `newest`. The
    /// previous group's votes and entries are abandoned.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub(crate) fn mark_continued(
        &self,
        channel: &str,
        newest: BlockNumber,
        entropy: &Entropy,
    ) -> Result<(), IncarnationError> {
        let mut generated = self.generate(channel, entropy)?;
        generated.continues_after = Some(newest.0);
        self.save(channel, &generated)
    }

    /// Records that the channel's Raft group has made its first durable WAL write.
    pub(super) fn mark_started(
        &self,
        channel: &str,
        mut incarnation: Incarnation,
    ) -> Result<(), IncarnationError> {
        incarnation.begun = true;
        self.save(channel, &incarnation)
    }

    /// Records or clears this orderer's Raft ID. For a group that has not started, the write is
    /// left to [`Self::mark_started`].
    pub(super) fn set_raft_id(
        &self,
        channel: &str,
        incarnation: &mut Incarnation,
        id: Option<RaftId>,
    ) -> Result<(), IncarnationError> {
        let ids = Vec::from_iter(id.map(|id| id.0));
        let previous = std::mem::replace(&mut incarnation.raft_ids, ids);
        if incarnation.begun && incarnation.raft_ids != previous {
            self.save(channel, incarnation)?;
        }
        Ok(())
    }

    /// Durably deletes the file that records a channel's Raft group ID.
    pub(crate) fn remove(&self, channel: &str) -> Result<(), IncarnationError> {
        Ok(self.files.remove(channel)?)
    }

    /// Returns the names of the channels whose Raft group ID is recorded in a file.
    pub(crate) fn channels(&self) -> Result<Vec<String>, IncarnationError> {
        Ok(self.files.channels()?)
    }

    fn save(&self, channel: &str, incarnation: &Incarnation) -> Result<(), IncarnationError> {
        let text =
            serde_json::to_vec(incarnation).expect("strings and numbers always serialise to JSON");
        Ok(self.files.save(channel, &text)?)
    }
}

impl Incarnation {
    /// Returns the ID of the Raft group in the WAL.
    pub(crate) fn group(&self) -> GroupId {
        let bytes = self.parse();
        GroupId(bytes.expect("the group ID was validated when it was read or generated"))
    }

    /// Returns the Raft IDs of which one is this orderer's, or none if that is unknown.
    pub(crate) fn raft_ids(&self) -> Vec<RaftId> {
        self.raft_ids.iter().copied().map(RaftId).collect()
    }

    fn parse(&self) -> Option<[u8; 16]> {
        let mut bytes = [0; 16];
        hex::decode_to_slice(&self.group, &mut bytes).ok()?;
        Some(bytes)
    }

    /// Returns whether an operator reset the channel to start a new Raft group after block
    /// `newest`, and that group has not started yet.
    pub(crate) fn continues_after(&self, newest: BlockNumber) -> bool {
        !self.begun && self.continues_after == Some(newest.0)
    }

    /// Returns whether the group has ever made a durable WAL write.
    pub(crate) fn has_started(&self) -> bool {
        self.begun
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use quorate_blockstore::Ledgers;

    use super::*;

    #[test]
    fn group_id_persists_until_removed() {
        let location = tempfile::tempdir().unwrap();
        let entropy = Entropy::seeded(1);
        let incarnations = Incarnations::open(location.path()).unwrap();
        assert!(incarnations.read("one").unwrap().is_none());
        let generated = incarnations.generate("one", &entropy).unwrap();
        let group = generated.group();
        let read = incarnations.read("one").unwrap().unwrap();
        assert!(read.group() == group && !read.has_started());
        incarnations.mark_started("one", read).unwrap();
        let incarnations = Incarnations::open(location.path()).unwrap();
        let read = incarnations.read("one").unwrap().unwrap();
        assert!(read.group() == group && read.has_started());
        assert_eq!(incarnations.channels().unwrap(), ["one"]);
        incarnations.remove("one").unwrap();
        incarnations.remove("one").unwrap();
        assert!(incarnations.read("one").unwrap().is_none());
        assert!(incarnations.channels().unwrap().is_empty());
        assert!(incarnations.generate("one", &entropy).unwrap().group() != group);
    }

    #[test]
    fn mark_lost_is_idempotent_and_resumable() {
        let location = tempfile::tempdir().unwrap();
        let entropy = Entropy::seeded(1);
        let incarnations = Incarnations::open(location.path()).unwrap();
        // Simulate a call that was interrupted after generating the ID.
        let generated = incarnations.generate("one", &entropy).unwrap();
        assert!(incarnations.mark_lost("one", &entropy).unwrap());
        let read = incarnations.read("one").unwrap().unwrap();
        assert!(read.group() == generated.group() && read.has_started());
        assert!(!incarnations.mark_lost("one", &entropy).unwrap());
        // A group that restarts on all consenters has no Raft state to lose.
        incarnations.mark_continued("two", BlockNumber(7), &entropy).unwrap();
        assert!(!incarnations.mark_lost("two", &entropy).unwrap());
        let read = incarnations.read("two").unwrap().unwrap();
        assert!(read.continues_after(BlockNumber(7)));
    }

    #[test]
    fn incarnation_file_is_not_listed_as_channel() {
        let location = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open(location.path()).unwrap();
        let incarnations = Incarnations::open(location.path()).unwrap();
        incarnations.generate("one", &Entropy::seeded(1)).unwrap();
        assert!(ledgers.channels().unwrap().is_empty());
        assert!(ledgers.join_blocks().unwrap().is_empty());
    }

    #[test]
    fn invalid_file_is_rejected() {
        let location = tempfile::tempdir().unwrap();
        let incarnations = Incarnations::open(location.path()).unwrap();
        let long = format!(
            r#"{{"version":1,"group":"00000000000000000000000000000000","begun":true}}{}"#,
            " ".repeat(MAX_FILE_BYTES)
        );
        for text in [
            "",
            "{}",
            r#"{"version":2,"group":"00000000000000000000000000000000","begun":true}"#,
            r#"{"version":1,"group":"0","begun":true}"#,
            r#"{"version":1,"group":"00000000000000000000000000000000","begun":true,"more":1}"#,
            &long,
        ] {
            std::fs::write(location.path().join("incarnation/one.incarnation"), text).unwrap();
            let Err(error) = incarnations.read("one") else {
                panic!("invalid file was accepted: {text}");
            };
            assert!(matches!(error, IncarnationError::Corrupt { .. }), "{error}");
        }
    }
}

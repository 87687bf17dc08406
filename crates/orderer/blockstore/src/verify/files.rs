//! Offline verification of a channel's block files.
//!
//! Each block is checked against its own data hash, the previous block's hash, the signature policy
//! of the configuration in effect at that height, its last-config metadata, and the block index.
//! Ledgers written by a Fabric orderer are verified in the same way, except that they have no
//! Quorate index. Verification modifies nothing, and continues after a finding as long as the
//! record boundaries are intact.
//!
//! Start reading at [`verify_chain`].

use std::path::{Path, PathBuf};

use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::{Block, HeaderType};
use quorate_fabric::{BlockNumber, block};
use quorate_runtime::tasks::error_chain;
use serde::Serialize;

use super::verify_block_signatures;
use crate::{BlockRecord, ChainReader, IndexCheck, ScanItem, StoreError};

/// The maximum number of problems and notes listed in a chain's verification report. Further damage
/// is only counted.
pub const MAX_FINDINGS: usize = 100;

/// Whether something found while verifying a chain's block files is damage or only a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The chain is corrupt, or differs from what the channel's orderers produced.
    Damage,
    /// A note about the verified chain that does not indicate damage and requires no action.
    Note,
}

/// A problem or observation found while verifying a chain.
#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    /// Whether the finding is damage or only informational.
    pub severity: Severity,
    /// The number of the block that belongs at the position in the block files where the problem
    /// is.
    pub block: u64,
    /// The path of the block file in which verification found the damage or made the note.
    pub path: PathBuf,
    /// The byte offset of the block's record in the file.
    pub offset: u64,
    /// A description of the damage, or the note, that verifying the chain produced.
    pub message: String,
}

/// The result of verifying one channel's chain.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The name of the channel whose chain was verified.
    pub channel: String,
    /// The number of the first block in the block files. Older blocks were pruned.
    pub first: u64,
    /// The height of the chain, including pruned blocks.
    pub height: u64,
    /// The number of config blocks verified.
    pub configurations: u64,
    /// The number of bytes read from the block files.
    pub bytes: u64,
    /// The header hash of the newest block, in hexadecimal.
    pub head: Option<String>,
    /// The problems and notes that verifying the chain produced, in block order.
    pub findings: Vec<Finding>,
    /// The number of problems left out of the report because it already listed [`MAX_FINDINGS`].
    pub unreported: u64,
    /// The newest block, if it can be decoded.
    #[serde(skip)]
    pub newest: Option<Block>,
    /// The newest config block, even if its configuration is not supported.
    #[serde(skip)]
    pub config_block: Option<Block>,
}

impl Report {
    /// Returns `true` if verification found no damage.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        let is_note = |finding: &Finding| finding.severity == Severity::Note;
        self.unreported == 0 && self.findings.iter().all(is_note)
    }
}

/// Verifies the chain in `dir`, which is `<FileLedger.Location>/chains/<channel>` or a copy of that
/// directory. Calls `progress` with the verified and the total bytes after each block.
///
/// # Errors
/// Returns an error if an I/O operation fails or the directory cannot be read as a chain.
pub fn verify_chain(
    dir: &Path,
    channel: &str,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Report, StoreError> {
    let reader = ChainReader::open(dir, channel)?;
    let mut verifier = FileVerifier {
        report: Report {
            channel: channel.to_owned(),
            first: reader.first_block(),
            height: reader.first_block(),
            configurations: 0,
            bytes: 0,
            head: None,
            findings: Vec::new(),
            unreported: 0,
            newest: None,
            config_block: None,
        },
        previous_hash: reader.previous_hash(),
        config: None,
        last_config: None,
        raft_index: 0,
        missing_config_reported: false,
        reader,
    };
    verifier.run(progress)?;
    Ok(verifier.report)
}

struct FileVerifier {
    reader: ChainReader,
    report: Report,
    /// The header hash of the previous block. `None` before the genesis block and after a record
    /// that cannot be decoded.
    previous_hash: Option<[u8; 32]>,
    config: Option<ChannelConfig>,
    /// The number of the config block currently in effect, if known.
    last_config: Option<BlockNumber>,
    raft_index: u64,
    /// Whether the report already states that block signatures cannot be verified because no
    /// channel configuration is known.
    missing_config_reported: bool,
}

impl FileVerifier {
    fn run(&mut self, progress: &mut dyn FnMut(u64, u64)) -> Result<(), StoreError> {
        self.load_retained_config();
        let mut end = None;
        let total = self.reader.remaining_bytes();
        while let Some(step) = self.reader.next_item()? {
            match step {
                ScanItem::Record(record) => {
                    self.verify_record(&record)?;
                    self.report.height += 1;
                    self.report.bytes += record.end - record.offset;
                    progress(self.report.bytes, total);
                    end = Some((record.file, record.end));
                    self.report.newest = record.block.ok();
                }
                ScanItem::Truncated { file, offset, has_more_files } => {
                    self.report_truncated_record(file, offset, has_more_files);
                    end = Some((file, offset));
                    break;
                }
            }
        }
        let height = self.report.height;
        if let (Some(durable), Some((file, offset))) = (self.reader.durable_height(), end)
            && durable > height
        {
            let last = durable - 1;
            let message = format!(
                "the chain ends here, but the index records that blocks up to {last} were durable"
            );
            self.add_finding(Severity::Damage, file, offset, message);
        }
        Ok(())
    }

    /// Loads the channel configuration from the config block that pruning kept, if the chain was
    /// pruned.
    fn load_retained_config(&mut self) {
        let blocks = self.reader.retained_blocks();
        if let Some(retained) = blocks.iter().max_by_key(|block| block.number())
            && let Ok(config) = ChannelConfig::from_block(&retained.block())
        {
            self.last_config = Some(retained.number());
            self.report.config_block = Some(retained.block());
            self.config = Some(config);
        }
    }

    fn verify_record(&mut self, record: &BlockRecord) -> Result<(), StoreError> {
        let number = self.report.height;
        match self.reader.check_index(number, record)? {
            IndexCheck::Match | IndexCheck::NotCovered => {}
            IndexCheck::ChecksumMismatch => {
                let message = "the block's bytes changed after they were written: the checksum \
                               does not match the index";
                self.add_damage(record, message);
            }
            IndexCheck::MissingEntry | IndexCheck::LocationMismatch => {
                let message = format!(
                    "the index {} has no entry for the block at this position; delete the index \
                     file, and the orderer will rebuild it at startup",
                    self.reader.index_path().display()
                );
                self.add_damage(record, message);
            }
        }
        let block = match &record.block {
            Ok(block) => block,
            Err(reason) => {
                self.add_damage(record, format!("the record is not a valid block: {reason}"));
                self.previous_hash = None;
                return Ok(());
            }
        };
        let Ok(header) = block::header(block) else {
            // A decoded record always has a header.
            return Ok(());
        };
        if header.number != number {
            let found = header.number;
            let message = format!("unexpected block number {found} in the block header");
            self.add_damage(record, message);
        }
        let mut hashes_valid = true;
        if let Err(reason) = block::check_data_hash(block) {
            hashes_valid = false;
            self.add_damage(record, reason.to_string());
        }
        if let Some(previous_hash) = self.previous_hash
            && header.previous_hash != previous_hash[..]
        {
            hashes_valid = false;
            let message = format!(
                "the block's previous hash is {}, but the hash of the preceding block is {}",
                hex::encode(&header.previous_hash),
                hex::encode(previous_hash)
            );
            self.add_damage(record, message);
        }
        let hash = block::header_hash(header);
        self.previous_hash = Some(hash);
        self.report.head = Some(hex::encode(hash));
        if hashes_valid {
            self.verify_signatures_and_metadata(block, record);
        }
        Ok(())
    }

    /// Verifies the signatures and metadata of a block whose hashes have already been verified.
    fn verify_signatures_and_metadata(&mut self, block: &Block, record: &BlockRecord) {
        let number = self.report.height;
        match &self.config {
            // Genesis blocks are unsigned.
            _ if number == 0 => {}
            Some(config) => {
                if let Err(reason) = verify_block_signatures(block, config) {
                    self.add_damage(record, error_chain(&reason));
                }
            }
            None if self.missing_config_reported => {}
            None => {
                self.missing_config_reported = true;
                let message = "cannot verify the signatures of this block and the following \
                               blocks: no channel configuration is known at this height";
                self.add_damage(record, message);
            }
        }
        if is_config_block(block) {
            self.report.configurations += 1;
            self.report.config_block = Some(block.clone());
            self.last_config = Some(BlockNumber(number));
            match ChannelConfig::from_block(block) {
                Ok(config) if config.channel_id() == self.report.channel => {
                    self.config = Some(config);
                    self.missing_config_reported = false;
                }
                Ok(config) => {
                    let other = config.channel_id();
                    let message =
                        format!("the config block belongs to a different channel, {other}");
                    self.add_damage(record, message);
                }
                Err(reason) => {
                    self.config = None;
                    let reason = error_chain(&reason);
                    let message = format!("the block's channel configuration is invalid: {reason}");
                    self.add_damage(record, message);
                }
            }
        }
        match (block::last_config(block), self.last_config) {
            (Ok(claimed), Some(expected)) if claimed != expected => {
                let message = format!(
                    "the block's last config index is {claimed}, but config block {expected} \
                     was in effect"
                );
                self.add_damage(record, message);
            }
            (Err(reason), _) if number > 0 => self.add_damage(record, reason.to_string()),
            _ => {}
        }
        match block::consenter_metadata(block) {
            Ok(Some(metadata)) if metadata.raft_index < self.raft_index => {
                let message = format!(
                    "the block's Raft index {} is lower than the preceding block's Raft index {}",
                    metadata.raft_index, self.raft_index
                );
                self.add_damage(record, message);
            }
            Ok(Some(metadata)) => self.raft_index = metadata.raft_index,
            Ok(None) => {}
            Err(reason) => self.add_damage(record, reason.to_string()),
        }
    }

    fn report_truncated_record(&mut self, file: u32, offset: u64, has_more_files: bool) {
        let durable = self.reader.durable_height();
        let is_torn_tail =
            !has_more_files && durable.is_none_or(|durable| self.report.height >= durable);
        if is_torn_tail {
            let message = "the last record was only partially written; the orderer will truncate \
                           it at startup and recover the block";
            self.add_finding(Severity::Note, file, offset, message.to_owned());
        } else {
            let message =
                "the record has an invalid length, so the rest of the chain cannot be verified";
            self.add_finding(Severity::Damage, file, offset, message.to_owned());
        }
    }

    fn add_damage(&mut self, record: &BlockRecord, message: impl Into<String>) {
        self.add_finding(Severity::Damage, record.file, record.offset, message.into());
    }

    fn add_finding(&mut self, severity: Severity, file: u32, offset: u64, message: String) {
        if self.report.findings.len() >= MAX_FINDINGS {
            self.report.unreported += u64::from(severity == Severity::Damage);
            return;
        }
        self.report.findings.push(Finding {
            severity,
            block: self.report.height,
            path: self.reader.path(file),
            offset,
            message,
        });
    }
}

/// Returns `true` if the block updates its own channel's configuration. Returns `false` for a
/// system channel block that contains the initial configuration of another channel.
fn is_config_block(block: &Block) -> bool {
    block::single_message(block)
        .is_some_and(|parts| parts.channel_header.has_type(HeaderType::Config))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use std::fs;

    use quorate_testkit::tier;

    use super::*;
    use crate::tests::{append_all, recorded_blocks};
    use crate::{Ledgers, StoredBlock};

    struct StoredChain {
        location: tempfile::TempDir,
        channel: String,
    }

    impl StoredChain {
        fn new(blocks: &[StoredBlock]) -> Self {
            let location = tempfile::tempdir().unwrap();
            let config = ChannelConfig::from_block(&blocks[0].block()).unwrap();
            let channel = config.channel_id().to_owned();
            let store = Ledgers::open(location.path()).unwrap().get_or_create(&channel).unwrap();
            append_all(&store, blocks);
            store.sync().unwrap();
            Self { location, channel }
        }

        fn chain_dir(&self) -> PathBuf {
            self.location.path().join("chains").join(&self.channel)
        }

        fn file(&self) -> PathBuf {
            self.chain_dir().join("blockfile_000000")
        }

        fn report(&self) -> Report {
            verify_chain(&self.chain_dir(), &self.channel, &mut |_, _| {}).unwrap()
        }
    }

    #[test]
    fn fabric_chain_is_intact_with_and_without_index() {
        let stored = StoredChain::new(&recorded_blocks());
        for _ in 0..2 {
            let report = stored.report();
            assert!(report.is_intact(), "{:?}", report.findings);
            assert_eq!((report.first, report.height), (0, 32));
            assert!(report.configurations > 1);
            let blocks = recorded_blocks();
            assert_eq!(report.head.unwrap(), hex::encode(blocks[31].header_hash()));
            let _ = fs::remove_file(stored.chain_dir().join("index.quorate"));
        }
    }

    #[test]
    fn flipped_byte_is_detected_and_located() {
        let stored = StoredChain::new(&recorded_blocks());
        let original = fs::read(stored.file()).unwrap();
        // A prime stride hits every kind of field across the file.
        for position in (0..original.len()).step_by(tier::scale(7_919, 997)) {
            let mut flipped = original.clone();
            flipped[position] ^= 0x04;
            fs::write(stored.file(), &flipped).unwrap();
            let report = stored.report();
            assert!(!report.is_intact(), "byte {position}");
            let is_damage = |finding: &&Finding| finding.severity == Severity::Damage;
            let first = report.findings.iter().find(is_damage).unwrap();
            assert!(first.offset <= position as u64, "byte {position}: {first:?}");
            assert_eq!(first.path, stored.file());
        }
    }

    #[test]
    fn invalid_signature_is_detected() {
        let mut blocks = recorded_blocks();
        let mut forged = blocks[9].block();
        let other_signatures = blocks[8].block().metadata.unwrap().metadata[0].clone();
        forged.metadata.as_mut().unwrap().metadata[0] = other_signatures;
        blocks[9] = StoredBlock::new(&forged).unwrap();
        let report = StoredChain::new(&blocks).report();
        assert_eq!(report.findings.len(), 1, "{:?}", report.findings);
        assert_eq!(report.findings[0].block, 9);
        let message = &report.findings[0].message;
        let expected = "do not satisfy the channel's block validation policy";
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn torn_tail_is_tolerated_but_lost_durable_block_is_not() {
        let stored = StoredChain::new(&recorded_blocks());
        let original = fs::read(stored.file()).unwrap();
        let mut torn = original.clone();
        torn.extend_from_slice(&[0xff, 0x7f, 1, 2, 3]);
        fs::write(stored.file(), &torn).unwrap();
        let report = stored.report();
        assert!(report.is_intact());
        assert_eq!(report.findings.len(), 1);
        assert_eq!(report.findings[0].offset, original.len() as u64);

        fs::write(stored.file(), &original[..original.len() - 10]).unwrap();
        assert!(!stored.report().is_intact());
    }
}

//! Keeps deposits in temporary files until a recovery can record them. They arrive in any order, in
//! pieces and in several copies. Memory holds only the ids of the lost transactions, their parents and attachments.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fs, io};

use quorate_flow::standard::dependencies_of;
use quorate_flow::{Deposit, pieces};
use quorate_identity::SecureHash;
use quorate_ledger::{AttachmentId, TxId, canonical};
use quorate_node_flow_runner::deposits::parcel::{AttachmentPiece, Item, Piece};
use tempfile::TempDir;

pub(super) struct Spool {
    directory: TempDir,
    /// The parts that have arrived of each incomplete item.
    parts: BTreeMap<SecureHash, BTreeSet<u32>>,
    parents: BTreeMap<TxId, Vec<TxId>>,
    /// The size of each attachment of which a piece has arrived.
    attachments: BTreeMap<AttachmentId, u64>,
}

impl Spool {
    pub(super) fn new(directory: TempDir) -> Self {
        Self {
            directory,
            parts: BTreeMap::new(),
            parents: BTreeMap::new(),
            attachments: BTreeMap::new(),
        }
    }

    fn path(&self, name: impl std::fmt::Display) -> PathBuf {
        self.directory.path().join(name.to_string())
    }

    /// Returns the item of `piece`, if all its other pieces have arrived.
    pub(super) fn assemble(&mut self, piece: Piece) -> io::Result<Option<Item>> {
        let (hash, index, count, bytes) = match piece {
            Piece::Whole(bytes) => return borsh::from_slice(&bytes).map(Some),
            Piece::Part { hash, index, count, bytes } => (hash, index, count, bytes),
        };
        fs::write(self.path(format!("{hash}.{index}")), bytes)?;
        let arrived = self.parts.entry(hash).or_default();
        arrived.insert(index);
        if arrived.range(..count).count() < count as usize {
            return Ok(None);
        }
        self.parts.remove(&hash);
        let mut whole = Vec::new();
        for index in 0..count {
            let path = self.path(format!("{hash}.{index}"));
            whole.extend(fs::read(&path)?);
            fs::remove_file(path)?;
        }
        borsh::from_slice(&whole).map(Some)
    }

    /// Adds a transaction, and merges it with an earlier copy.
    pub(super) fn add(&mut self, mut deposit: Deposit) -> io::Result<()> {
        let id = deposit.transaction.id();
        let parents = Vec::from_iter(dependencies_of(&deposit.transaction));
        if self.parents.insert(id, parents).is_some() {
            let earlier = self.get(id)?;
            let signatures = earlier.transaction.signatures().iter().cloned();
            if let Ok(merged) = deposit.transaction.with_signatures(signatures) {
                deposit.transaction = merged;
            }
            deposit.states = deposit.states.max(earlier.states);
            deposit.client_tag = deposit.client_tag.or(earlier.client_tag);
            deposit.recipients.extend(earlier.recipients);
            deposit.deliveries.extend(earlier.deliveries);
            deposit.deliveries.sort();
            deposit.deliveries.dedup();
        }
        fs::write(self.path(id), canonical::encode(&deposit))
    }

    pub(super) fn get(&self, id: TxId) -> io::Result<Deposit> {
        borsh::from_slice(&fs::read(self.path(id))?)
    }

    pub(super) fn remove(&mut self, id: TxId) {
        self.parents.remove(&id);
    }

    fn piece_path(&self, id: AttachmentId, offset: u64) -> PathBuf {
        self.path(format!("{id}.attachment.{offset}"))
    }

    pub(super) fn add_attachment(&mut self, piece: AttachmentPiece) -> io::Result<()> {
        self.attachments.insert(piece.id, piece.size);
        fs::write(self.piece_path(piece.id, piece.offset), piece.bytes)
    }

    /// Returns the files with the pieces of an attachment in order, if all have arrived.
    pub(super) fn attachment(&self, id: AttachmentId) -> Option<Vec<PathBuf>> {
        let ranges = pieces(*self.attachments.get(&id)?);
        let paths = Vec::from_iter(ranges.map(|range| self.piece_path(id, range.start)));
        paths.iter().all(|path| path.exists()).then_some(paths)
    }

    /// Returns the transactions, each after its parents.
    pub(super) fn in_order(&self) -> Vec<TxId> {
        let mut order = Vec::new();
        let mut visited = BTreeSet::new();
        let mut stack = Vec::from_iter(self.parents.keys().map(|id| (*id, false)));
        while let Some((id, has_parents_in_order)) = stack.pop() {
            if has_parents_in_order {
                order.push(id);
            } else if let Some(parents) = self.parents.get(&id)
                && visited.insert(id)
            {
                stack.push((id, true));
                stack.extend(parents.iter().map(|parent| (*parent, false)));
            }
        }
        order
    }
}

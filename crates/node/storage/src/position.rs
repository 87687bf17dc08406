//! Positions, which name a commit, and frontiers, which name the last known commit of each writer.
//!
//! This module does no I/O. `commit_log` reads positions from a database and compares them with it.

use std::collections::BTreeMap;
use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::Timestamp;

/// The number of slots, which limits how many writers use one database at the same time.
pub const SLOTS: u8 = 64;

/// Maximum number of writers of one instance. Each takes one slot.
pub const MAX_WRITERS: usize = 16;

/// Names one commit of one database. Kept outside the database, it is evidence that this commit
/// happened, and so did every commit that had ended before it began.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Position {
    /// The random id that the database received when its tables were created.
    pub database: [u8; 16],
    /// The slot of the writer's commit log. It is below [`SLOTS`].
    pub slot: u8,
    /// The random id of the commit log.
    pub log: [u8; 16],
    /// The generation of the writer's lease. A rollback can cause a generation to be issued twice.
    pub generation: u64,
    /// The start of the lease's term. It increases from term to term, also across a recorded
    /// restore.
    pub started: Timestamp,
    /// The number of the commit in its slot. A log's first commit is the one that opens it.
    pub commit: u64,
}

/// At most one [`Position`] for each slot of a database. Writers commit independently, so no single
/// position covers all that a reader has seen. See [`crate::Store::verify_frontier`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Frontier(BTreeMap<u8, Position>);

impl Frontier {
    /// The length of the longest Borsh encoding, in bytes: a count, and the fields of each
    /// position.
    pub const MAX_BYTES: usize = 4 + SLOTS as usize * (16 + 1 + 16 + 8 + 8 + 8);

    /// Returns the positions in the order of their slots.
    pub fn positions(&self) -> impl Iterator<Item = &Position> {
        self.0.values()
    }

    /// Returns whether the frontier has no position.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, slot: u8) -> Option<&Position> {
        self.0.get(&slot)
    }

    /// Replaces the position in the slot of `position`.
    pub(crate) fn insert(&mut self, position: Position) {
        self.0.insert(position.slot, position);
    }

    /// Returns this frontier, raised to the positions in `seen`. One state of the database must
    /// have had those as its latest commits, and must have passed the check against `checked`,
    /// which is an earlier value of this frontier.
    ///
    /// Returns `None` if a position would have to give way to one of another log, but was not
    /// checked. The two may then be from different histories, and either could be the only evidence
    /// of a loss. Their numbers prove nothing, because a rollback reissues numbers.
    pub(crate) fn raised(&self, checked: &Self, seen: &Self) -> Option<Self> {
        let mut raised = self.clone();
        for position in seen.positions() {
            match self.get(position.slot) {
                Some(current) if current.log == position.log => {
                    if current.commit < position.commit {
                        raised.insert(position.clone());
                    }
                }
                Some(current) if checked.get(position.slot) != Some(current) => return None,
                _ => raised.insert(position.clone()),
            }
        }
        Some(raised)
    }
}

impl From<Position> for Frontier {
    fn from(position: Position) -> Self {
        Self::from_iter([position])
    }
}

/// Of several positions in one slot, the last is kept.
impl FromIterator<Position> for Frontier {
    fn from_iter<I: IntoIterator<Item = Position>>(positions: I) -> Self {
        Self(positions.into_iter().map(|position| (position.slot, position)).collect())
    }
}

impl BorshSerialize for Frontier {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        Vec::from_iter(self.positions()).serialize(writer)
    }
}

impl BorshDeserialize for Frontier {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let positions = Vec::<Position>::deserialize_reader(reader)?;
        let is_ordered = positions.is_sorted_by(|one, next| one.slot < next.slot);
        if !is_ordered || positions.last().is_some_and(|last| last.slot >= SLOTS) {
            let reason = "the slots of a frontier are out of order or out of range";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(Self::from_iter(positions))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn position(slot: u8, log: u8, commit: u64) -> Position {
        let started = Timestamp::from_micros(4);
        Position { database: [1; 16], slot, log: [log; 16], generation: 2, started, commit }
    }

    /// Returns a frontier with a log and a commit for each of the first slots.
    fn frontier(commits: &[(u8, u64)]) -> Frontier {
        (0..).zip(commits).map(|(slot, (log, commit))| position(slot, *log, *commit)).collect()
    }

    #[test]
    fn each_slot_rises_by_itself() {
        let current = frontier(&[(1, 5), (2, 5)]);
        let raised = current.raised(&Frontier::default(), &frontier(&[(1, 4), (2, 6), (3, 1)]));
        assert_eq!(raised, Some(frontier(&[(1, 5), (2, 6), (3, 1)])));
    }

    #[test]
    fn only_a_checked_position_gives_way_to_another_log() {
        let current = frontier(&[(1, 5)]);
        // The number goes back after a recorded restore.
        for seen in [frontier(&[(2, 3)]), frontier(&[(2, 9)])] {
            assert_eq!(current.raised(&current, &seen).as_ref(), Some(&seen));
            for checked in [frontier(&[]), frontier(&[(1, 4)]), frontier(&[(2, 2)])] {
                assert_eq!(current.raised(&checked, &seen), None, "{checked:?}");
            }
        }
    }

    #[test]
    fn encoding_is_canonical_and_limited() {
        let full = frontier(&[(1, 1); SLOTS as usize]);
        let bytes = borsh::to_vec(&full).unwrap();
        assert_eq!(bytes.len(), Frontier::MAX_BYTES);
        assert_eq!(borsh::from_slice::<Frontier>(&bytes).unwrap(), full);
        for slots in [[1, 0], [1, 1], [0, SLOTS]] {
            let bytes = borsh::to_vec(&slots.map(|slot| position(slot, 1, 1))[..]).unwrap();
            assert!(borsh::from_slice::<Frontier>(&bytes).is_err(), "{slots:?}");
        }
    }
}

//! A checksum of a set of entries that does not depend on how they are divided into tables.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A key and its value.
pub(super) type Entry = (Vec<u8>, Vec<u8>);

/// The sum of the hashes of some entries. It detects faults, but not forgeries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct EntrySum(u64);

impl EntrySum {
    pub(super) const ZERO: Self = Self(0);

    #[must_use]
    pub(super) fn with(self, key: &[u8], value: &[u8]) -> Self {
        Self(self.0.wrapping_add(xxh3_64_with_seed(value, xxh3_64(key))))
    }
}

/// What a table, the write buffer or a whole tree contains.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct Summary {
    pub(super) sum: EntrySum,
    /// The entry with the highest key.
    pub(super) last: Option<Entry>,
}

impl Summary {
    /// Reads the entries of one table or write buffer. Fails unless their keys ascend, because a
    /// lookup would miss an entry that is out of order.
    pub(super) fn of<B: AsRef<[u8]>>(
        entries: impl Iterator<Item = io::Result<(B, B)>>,
    ) -> io::Result<Self> {
        let mut sum = EntrySum::ZERO;
        let mut last: Option<(B, B)> = None;
        for entry in entries {
            let (key, value) = entry?;
            if last.is_some_and(|(previous, _)| previous.as_ref() >= key.as_ref()) {
                return Err(io::Error::other("a key is repeated or out of order"));
            }
            sum = sum.with(key.as_ref(), value.as_ref());
            last = Some((key, value));
        }
        let last = last.map(|(key, value)| (key.as_ref().to_vec(), value.as_ref().to_vec()));
        Ok(Self { sum, last })
    }

    /// Adds the entries of `other`.
    pub(super) fn merge(&mut self, other: &Self) {
        self.sum = EntrySum(self.sum.0.wrapping_add(other.sum.0));
        if other.last > self.last {
            self.last.clone_from(&other.last);
        }
    }
}

//! The block storage of the ordering service: one chain of blocks per channel, in Fabric's block
//! file format.
//!
//! * [`Ledgers`] owns the `FileLedger.Location` directory. It creates and removes channels in
//!   a crash-safe way, and keeps the join blocks of channels that are still onboarding.
//! * [`BlockStore`] is one channel's chain, and supports appending, syncing, reading, waiting for
//!   new blocks and pruning.
//! * [`StoredBlock`] is a block in the encoded form in which it is sent.
//! * [`ChainReader`] scans a chain's files read-only, without relying on the index.
//! * [`verify`] checks hashes and signatures, both of received blocks and of block files.
//! * [`backup`] copies chains and detects forks between copies.
//! * [`ownership`] and [`etcd`] pass the directories and the Raft state from and to Fabric.
//!
//! Callers must verify a block's signatures, policies and consenter metadata before appending it.
//! The store checks only the block number and the previous hash.
//!
//! All disk I/O is blocking. The only asynchronous feature is the notification of height changes.
//!
//! Start reading at [`Ledgers`].

pub mod backup;
mod base;
mod block;
mod chain;
mod copy;
mod error;
pub mod etcd;
mod files;
mod format;
mod index;
mod ledgers;
mod markers;
pub mod ownership;
mod reader;
mod recovery;
#[cfg(test)]
mod tests;
pub mod verify;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use block::{BlockFormatError, StoredBlock};
pub use chain::{BlockStore, ChainMetrics, PruneSummary};
pub use copy::{CopyError, CopyExtent, CopySummary, copy, header_hashes};
pub use error::StoreError;
pub use format::RecordFormatError;
pub use ledgers::{Ledgers, PendingOperations};
pub use markers::MarkerFiles;
pub use reader::{BlockRecord, ChainReader, IndexCheck, ScanItem};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code that can panic leaves the protected data inconsistent, so ignore poisoning.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! A uniqueness provider for workers that share only an ordered [`Log`].
//!
//! This is state machine replication. A [`Worker`] appends each batch of requests to the log as an
//! encrypted record. Every worker follows the log and applies the same deterministic decisions to
//! its own database. A worker returns a decision only after it has applied its own record.
//!
//! A worker's *replica* has two parts: a *history* with one page for each block that spent states,
//! and a [`Checkpoint`] with all other state. The *digest* is a hash chain over the pages. Every
//! record contains its worker's digest, so that the others can compare it.
//!
//! The decisions depend only on the log, and on no local clock or setting except
//! `skipUnreadableBlocks`. One database transaction stores a block's page and the
//! checkpoint. After each start, a worker signs nothing until another worker has shown the same
//! digest. It stops while at least as many workers dispute its digest as share it, itself included.
//!
//! * `record` has the format and encryption of records.
//! * `replica` decides the requests. It has no I/O and reads no clock. Start reading there.
//! * `follower` applies blocks to the database, and `proposer` appends records. They share a `view`.
//! * `index` finds spends in the history for the worker, and `spent_reader` does so for commands.
//! * `clock_check` compares this worker's clock with those of the others.
//! * [`snapshot`] copies a replica to and from a file.
//!
//! The crate `notary-cluster` implements [`Log`]. `docs/decisions/0038-notary-cluster.md` gives the
//! reasons for the rules.

mod clock_check;
#[cfg(test)]
mod fixture;
mod follower;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
#[cfg(test)]
mod hostile_bytes;
mod index;
mod log;
mod proposer;
mod record;
mod replica;
#[cfg(any(test, feature = "fuzzing"))]
mod samples;
pub mod snapshot;
mod spent_reader;
mod view;
mod worker;

pub use index::{INDEX_DIRECTORY, IndexError, build_index};
pub use log::{Log, LogBlock, LogError, LogPosition, MAX_RECORD_BYTES};
pub use record::{NoRecordKey, RecordError, RecordKeys};
pub use replica::Checkpoint;
pub use spent_reader::{SpentReader, find_spent_state};
pub use view::{NotServing, WorkerContext, WorkerOptions, WorkerStatus};
pub use worker::Worker;

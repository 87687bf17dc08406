//! A uniqueness provider for workers that share only an ordered [`Log`].
//!
//! This is state machine replication. A [`Worker`] appends each batch of requests to the log as an
//! encrypted record. Every worker follows the log and applies the same deterministic decisions to
//! its own database. A worker returns a decision only after it has applied its own record.
//!
//! * `record` has the format and encryption of records.
//! * `replica` decides records. It has no I/O and reads no clock. Start reading there.
//! * `follower` applies blocks to the database, and `proposer` appends records. They share a `view`.
//! * `clock_check` compares this worker's clock with those of the others.
//! * [`snapshot`] copies a replica to and from a file.
//!
//! The log's transport is in `notary-cluster`. Decision 0038 gives the reasons for the rules.

mod clock_check;
mod follower;
mod log;
mod proposer;
mod record;
mod replica;
pub mod snapshot;
mod view;
mod worker;

pub use log::{Log, LogBlock, LogError, LogPosition, MAX_RECORD_BYTES};
pub use record::{NoRecordKey, RecordError, RecordKeys};
pub use replica::Checkpoint;
pub use view::{NotServing, WorkerContext, WorkerOptions, WorkerStatus};
pub use worker::Worker;

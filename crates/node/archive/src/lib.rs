//! Moves the history that no live state needs to files, and back, while the node serves.
//!
//! The operator's command or a maintenance window [submits](Job::submit) a [`Job`] to the database, and the
//! [`Archiver`] of one instance runs it. After every commit, each stored transaction has its whole
//! backchain, so a job can stop at any point. The next owner then continues it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `job` | The request, its progress and its result |
//! | `archiver` | Runs jobs, and stores their progress |
//! | `export` | Writes a file, reads it back, and only then prunes |
//! | `import` | Reverses the pruning |
//! | `file`, `reader` | The file format, and its verification |
//! | `pacer` | Leaves most of the time to payments, and tracks the progress |
//!
//! The store decides what can be archived ([`Store::plan_archive`](quorate_storage::Store::plan_archive)).
//! Decisions 0035 and 0072 explain the design. Start reading at [`Archiver::run`].

mod archiver;
mod error;
mod export;
mod file;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod import;
mod job;
mod pacer;
mod reader;
mod run;

pub use archiver::Archiver;
pub use error::ArchiveError;
pub use file::{ArchiveHeader, FileError};
pub use job::{Job, JobState, Progress, Task};
pub use reader::{VerifiedArchive, verify};

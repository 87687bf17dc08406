//! What a simulator provides to this crate (decision 0063).
//!
//! It offers an `Arc<dyn Databases>` and an `Arc<dyn ProcessTable>` as
//! [services](quorate_runtime::simulation::service). It runs each [`Request`] on a
//! [`SqliteConnection`] of its own, at a time of its choice.
//!
//! A SQLite database that [stands in for a server](Databases::is_server) must have these SQL
//! functions, which replace PostgreSQL's system views:
//!
//! | Function | Result |
//! |---|---|
//! | `terminate_writer(millis, pid)` | Ends the session with the write lock if it has waited `millis` for its client, or belongs to process `pid`. Returns its number, or null |
//! | `timeline()` | A number that increases with every failover |
//! | `is_synchronous()` | 1 if a failover loses no commit, and otherwise 0 |

use std::path::Path;

pub use crate::driver::sqlite::{
    Databases, Outcome, Request, Requests, SqliteConnection, SqliteSettings,
};
use crate::position::Frontier;
pub use crate::processes::{ProcessStatus, ProcessTable};

/// Returns the frontier in a high-water mark file. It is empty if the file cannot be read.
pub fn read_mark(path: &Path) -> Frontier {
    crate::mark::read(path)
}

//! Decides whether an instance may use its databases: whether they are reachable and replicated, not
//! quarantined or sealed, and list the applications that the instance runs.

pub(super) mod apps;
pub(super) mod database;
pub(super) mod quarantine;
pub mod seal;
pub(super) mod spent_states;

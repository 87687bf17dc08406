//! Decides whether an instance may use its databases: whether they are reachable and replicated, not
//! quarantined or sealed, and list the applications that the instance runs.

pub(super) mod apps;
pub(super) mod connections;
pub(super) mod quarantine;
pub(super) mod replication;
pub mod seal;
pub(super) mod spent_states;

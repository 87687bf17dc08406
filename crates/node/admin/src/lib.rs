//! The operator's commands that back up and recover a node or a notary.
//!
//! They run in the command's own process, and work on the node's files and databases. Arguments and
//! output are left to `quorate-cli`. The steps that all recoveries share, such as taking the lease and
//! lifting a quarantine, are in [`quorate_node::restore`]. The commands that query other members do so
//! through a [`quorate_node::OfflineNode`], and `quorate-node-network` has the serving side.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`backup`] | Backs up and restores a node |
//! | [`recovery`] | Fetches lost transactions from members, and compares the vault with the notaries; verifies a ledger |
//! | [`notary`] | Initialises, recovers, resumes, migrates and snapshots a notary |
//! | [`support_bundle`] | Collects diagnostic information, without secrets |
//!
//! Start reading at the module of a command.

pub mod backup;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod notary;
pub mod recovery;
pub mod support_bundle;

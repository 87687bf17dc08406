//! The life of a node process: preparation, competing for the lease, serving and stopping.
//!
//! This is the only module that knows all components and connects them. `instance` builds a
//! [`Node`], `roles` follows the lease, and `active` starts and stops the services of the lease
//! holder, using the steps in `startup`. Start reading at [`Node::run`].

mod active;
pub mod control;
mod database;
mod instance;
mod key_health;
mod notary;
mod offline;
mod ping;
mod prepared;
mod quarantine;
pub(crate) mod restore;
mod roles;
mod spent_states;
mod startup;

pub use active::ListenAddresses;
pub use database::wait_for_databases;
pub use instance::{Node, NodeOptions, write_node_info};
pub use offline::OfflineNode;
pub use restore::{RecoveryError, mark_restored};
pub use roles::LifecycleEvent;
pub(crate) use spent_states::SpentStates;

pub(crate) use notary::NOTARY_SETTING;
pub(crate) use prepared::{IDENTITY_SETTING, LEASE_RESOURCE};

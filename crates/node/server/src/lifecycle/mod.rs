//! The life of a node process: preparation, competing for the lease, serving and stopping.
//!
//! This is the only module that knows all components and connects them. `instance` builds a
//! [`Node`], `roles` follows the lease, and `active` starts and stops the services of the lease
//! holder, using the steps in `startup`. Start reading at [`Node::run`].

mod active;
pub mod control;
mod instance;
mod notary;
mod prepared;
mod restore;
mod roles;
mod startup;

pub use active::ListenAddresses;
pub use instance::{Node, NodeOptions, write_node_info};
pub use restore::{MarkRestoredError, mark_restored};
pub use roles::LifecycleEvent;

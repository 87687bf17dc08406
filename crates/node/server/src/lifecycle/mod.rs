//! The life of a node process: preparation, competing for the lease, serving and stopping.
//!
//! This is the only module that knows all components and connects them. Each module imports only
//! modules below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `roles` | Alternates between the standby and the active role, and reports the role |
//! | `cluster_worker` | Runs a notary cluster's worker |
//! | `active` | Starts and stops the services; adopts and releases partitions |
//! | `commands` | Opens a node in a command's process; the steps that all recoveries share |
//! | `instance` | Builds a [`Node`] |
//! | `overview` | Computes the node's health for operators |
//! | `databases` | Outages, replication, the quarantine, the seal and the installed applications |
//! | `control` | The control socket's handle on the running process |
//! | `checks` | Background checks of peers, addresses, keys and more |
//! | `membership` | This instance's lease, and its view of the other instances |
//! | `prepared` | The parts of a node that outlive role changes |
//! | `warnings` | The warnings that background tasks raise |
//! | `placement` | Decides which instance is active and which partitions it owns |
//! | `notary` | The notary workers' shared database |
//!
//! Start reading at [`Node::run`].

mod active;
mod certificates;
mod checks;
mod cluster_worker;
mod commands;
pub mod control;
mod databases;
mod forwarding;
mod instance;
mod membership;
mod notary;
mod overview;
mod placement;
mod prepared;
mod roles;
mod rpc_tls;
mod warnings;

pub use active::rpc_servers::ListenAddresses;
pub use commands::departures::Departures;
pub use commands::findings::{Findings, ForgeryExtent};
pub use commands::network_cache::clear_network_cache;
pub use commands::new_key::NewKeyRecord;
pub use commands::offline::OfflineNode;
pub use commands::restore::{RecoveryError, mark_restored};
pub use commands::{acknowledge, restore};
pub use databases::connections::wait_for_databases;
pub use databases::quarantine::{FETCH_ONLY_REASON, NODE_MARK};
pub use databases::seal;
pub use databases::spent_states::SpentStates;
pub use instance::{LogConnector, Node, NodeOptions, write_node_info};
pub use notary::{NOTARY_MARK, NOTARY_SETTING};
pub use prepared::{IDENTITY_SETTING, LEASE_RESOURCE, ServingOperations};
pub use roles::reporting::LifecycleEvent;

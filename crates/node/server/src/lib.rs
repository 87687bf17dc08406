//! A ledger node for one organisation, assembled from the other Quorate crates.
//!
//! [`Node`] is one process that runs a node. It prepares itself and waits for the lease. While it
//! holds the lease, it runs the flow driver, the message router, the notary and the RPC servers.
//! The crate knows nothing about the ordering service or Fabric. A worker of a notary cluster gets
//! its channel from a [`LogConnector`].
//!
//! Each module imports only modules below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`archive`] | `quorate node archive`, which moves unneeded history to files and back |
//! | [`backup`] | Backs up and restores a node |
//! | `support_bundle` | Collects diagnostic information, without secrets |
//! | [`recovery`] | `quorate node recover`, which fetches lost transactions from other members |
//! | [`notary`] | The commands that initialise, recover, migrate and snapshot a notary |
//! | `lifecycle` | Startup, the standby, active and read-only roles, the [`control`] socket |
//! | [`bootstrap`] | Generates the directories, keys and parameters of a whole network |
//! | [`cordapps`] | Loads application packages from the database, and installs new ones |
//! | [`config`] | Decodes `node.conf` into the options of the modules below |
//! | `error` | [`NodeError`] and its error codes |
//! | [`api`] | The gRPC and HTTP servers, and the operations that they offer |
//! | `flows` | Runs the flow state machine and serves the requests of flows |
//! | [`network`] | The network map, parameter updates and message routing |
//! | [`keys`] | Loads the node's keys from key stores and HSMs, and registers them |
//! | [`maintenance`] | Scheduled database cleanup |
//! | `metrics` | Prometheus metrics |
//!
//! Start reading at [`Node::prepare`] and [`Node::run`].

pub mod api;
pub mod archive;
pub mod backup;
pub mod bootstrap;
pub mod config;
pub mod cordapps;
mod error;
mod flows;
pub mod keys;
mod lifecycle;
pub mod maintenance;
mod metrics;
pub mod network;
pub mod notary;
pub mod recovery;
mod support_bundle;

pub use cordapps::CORDAPPS_DIRECTORY;
pub use error::{FailureReason, NodeError};
pub use flows::applications::AppError;
pub use flows::monitor::FlowMonitorOptions;
pub use flows::system::NotaryHealthCheck;
pub use lifecycle::{
    LifecycleEvent, ListenAddresses, LogConnector, Node, NodeOptions, OfflineNode, RecoveryError,
    clear_network_cache, control, mark_restored, wait_for_databases, write_node_info,
};
pub use support_bundle::write_support_bundle;

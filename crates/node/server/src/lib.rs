//! A ledger node for one organisation, assembled from the other Quorate crates.
//!
//! [`Node`] is one process that runs a node. It prepares itself and waits for the lease. While it
//! holds the lease, it runs the flow driver, the message router, the notary and the RPC servers.
//! The crate knows nothing about the ordering service or Fabric.
//!
//! Each module imports only modules below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `lifecycle` | Startup, the standby, active and read-only roles, the [`control`] socket |
//! | [`bootstrap`] | Generates the directories, keys and parameters of a whole network |
//! | [`config`] | Decodes `node.conf` into the options of the modules below |
//! | `error` | [`NodeError`] and its error codes |
//! | [`api`] | The gRPC and HTTP servers, and the operations that they offer |
//! | `flows` | Runs the flow state machine and serves the requests of flows |
//! | [`network`] | The network map, parameter updates and message routing |
//! | [`keys`] | Loads the node's keys from key stores and HSMs |
//! | [`maintenance`] | Scheduled database cleanup |
//! | `metrics` | Prometheus metrics |
//!
//! Start reading at [`Node::prepare`] and [`Node::run`].

pub mod api;
pub mod bootstrap;
pub mod config;
mod error;
mod flows;
pub mod keys;
mod lifecycle;
pub mod maintenance;
mod metrics;
pub mod network;

pub use error::{FailureReason, NodeError};
pub use flows::applications::AppError;
pub use flows::system::NotaryHealthCheck;
pub use lifecycle::{
    LifecycleEvent, ListenAddresses, MarkRestoredError, Node, NodeOptions, control, mark_restored,
    write_node_info,
};

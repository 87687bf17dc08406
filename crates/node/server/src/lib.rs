//! A ledger node for one organisation, assembled from the other Quorate crates.
//!
//! [`Node`] is one process that runs a node. It prepares itself and waits for the lease. While it
//! holds the lease, it runs the flow driver, the message router, the notary and the RPC servers.
//! The crate knows nothing about the ordering service or Fabric. A worker of a notary cluster gets
//! its channel from a [`LogConnector`].
//!
//! The services themselves are in the `quorate-node-*` crates: the flow runner, the network, the
//! API servers, keys, maintenance and the configuration. The commands that back up and recover a
//! node are in `quorate-node-admin`, and open it as an [`OfflineNode`].
//!
//! Each module imports only modules below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `lifecycle` | Startup, the standby, active and read-only roles, the [`control`] socket |
//! | [`cordapps`] | Loads application packages from the database, and installs new ones |
//! | `api` | Implements the RPC methods |
//! | `error` | [`NodeError`] and its error codes |
//! | `metrics` | The Prometheus metrics of the instance's role |
//!
//! Start reading at [`Node::prepare`] and [`Node::run`].

mod api;
pub mod cordapps;
mod error;
mod lifecycle;
mod metrics;
mod short_names;

pub use cordapps::CORDAPPS_DIRECTORY;
pub use error::{FailureReason, NodeError};
pub use lifecycle::{
    Departures, FETCH_ONLY_REASON, Findings, ForgeryExtent, IDENTITY_SETTING, LEASE_RESOURCE,
    LifecycleEvent, ListenAddresses, LogConnector, NODE_MARK, NOTARY_MARK, NOTARY_SETTING,
    NewKeyRecord, Node, NodeOptions, OfflineNode, RecoveryError, ServingOperations, SpentStates,
    acknowledge, clear_network_cache, control, mark_restored, restore, seal, wait_for_databases,
    write_node_info,
};

//! A ledger node for one organisation, assembled from the other Quorate crates.
//!
//! [`Node`] is one process that runs a node. It prepares itself and waits for the lease. While it
//! holds the lease, it runs the flow driver, the message router, the notary and the RPC servers.
//!
//! The components live in their own crates. This crate connects them and adds:
//!
//! * the instance's roles: standby, active and read-only
//! * the flow driver and the services that flows request from their node
//! * message routing between the durable queues, peers, flows and the notary
//! * the [`network_map`], including parameter updates and node infos received from peers
//! * the configuration ([`config`]) and key loading ([`node_keys`])
//! * the gRPC and HTTP servers ([`rpc`])
//! * scheduled [`maintenance`], recovery after a database restore, and error codes
//! * the network bootstrapper ([`bootstrap`])
//!
//! The crate knows nothing about the ordering service or Fabric.
//!
//! Start reading at [`Node::run`].

mod active;
mod agreement;
mod applications;
pub mod bootstrap;
mod changes;
pub mod config;
pub mod control;
pub mod crypto_service;
mod driver;
mod host;
mod instance;
mod introductions;
pub mod maintenance;
mod message_spans;
mod metrics;
pub mod network_map;
pub mod node_keys;
mod notary;
mod operations;
mod queries;
mod read_only;
mod reason;
mod restored;
mod roles;
mod router;
pub mod rpc;
mod rpc_audit;
mod system_flows;

pub use active::ListenAddresses;
pub use applications::{AppError, Applications};
pub use instance::{LifecycleEvent, Node, NodeError, NodeOptions, write_node_info};
pub use reason::FailureReason;
pub use restored::{MarkRestoredError, mark_restored};

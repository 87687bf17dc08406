//! One organisation's ledger node: the parts composed.
//!
//! [`Node`] is one process serving a node. It prepares itself, waits for the lease, and as its holder runs everything that
//! serves: the flow machine with its driver, the post office between queues and peers, the notary, the doors for clients. The
//! parts themselves live in crates of their own; here is only what joins them: roles (`instance`, `roles`, `active`,
//! `read_only`), the flow driver (`driver`), answers to flows (`host`), messages (`post`), the notary and its fellow workers
//! (`notary`), the cleaning up at certain times ([`maintenance`]), the network map ([`network_map`]), what the node's operator
//! agrees to of it (`agreement`), whom other nodes have introduced (`introductions`), the making of networks ([`bootstrap`]),
//! configuration ([`config`]), what follows the restoration of a backup (`restored`), the codes of errors (`reason`), and the
//! API's server ([`rpc`]). It knows nothing of ordering channels or Fabric.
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
mod journeys;
pub mod maintenance;
mod metrics;
pub mod network_map;
pub mod node_keys;
mod notary;
mod operations;
mod post;
mod read_only;
mod reading;
mod reason;
mod restored;
mod roles;
pub mod rpc;
mod rpc_audit;
mod system_flows;

pub use active::Addresses;
pub use applications::{AppError, Applications};
pub use instance::{Milestone, Node, NodeError, NodeOptions, write_node_info};
pub use reason::Reason;
pub use restored::{RestoredError, begin_anew};

//! The node's view of the network, and its message exchange with other nodes.
//!
//! The network [`map`] lists the members and parameters. `agreement` tracks which proposed
//! parameters the operator has accepted. `router` moves messages between the durable queues and
//! peers. [`peer_queries`] exchanges requests that bypass the queues, and `witness` detects a
//! rollback of the database from what peers have received. [`ledger_queries`] returns lost
//! transactions to a member. [`map_service`] follows the network map service.
//! [`services`] locates that service and the [`doorman`], with which a node registers.
//! Connections are left to `quorate-messaging`.

pub(crate) mod agreement;
pub mod doorman;
pub mod ledger_queries;
pub mod map;
pub mod map_service;
pub mod peer_queries;
pub(crate) mod router;
pub mod services;
pub(crate) mod witness;

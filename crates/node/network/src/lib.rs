//! A node's view of the network, and its message exchange with other nodes.
//!
//! Connections are left to `quorate-messaging`, and the handling of messages to
//! `quorate-node-flow-runner` and `quorate-notary`.
//!
//! * The network [`map`] lists the members and parameters, and is where CRLs enter the node.
//!   [`agreement`] tracks which proposed parameters the operator has accepted, and
//!   [`platform_version`] whether this release can use them.
//! * [`map_service`] polls the network map service, caches its map and publishes the node info.
//!   [`services`] locates that service and the [`doorman`], with which a node registers.
//! * [`notary_history`] holds the final histories of retired notaries.
//! * [`router`] moves messages between the durable queues and peers. [`witness`] detects a rollback of
//!   the database from what peers have received.
//! * [`peer_queries`] exchanges requests that bypass the queues. A query implements
//!   [`PeerQuery`](peer_queries::PeerQuery), and `quorate-node` registers it in `lifecycle/active/startup`.
//!   [`ledger_queries`] returns lost transactions to a member, and [`notary_evidence`] to a notary.
//!   [`unrecorded_signatures`] adds what flows have received but not recorded.
//!   With [`deposit_queries`], a notary's worker keeps encrypted copies for the members.
//!
//! Start reading at [`map`] and [`router`].

pub mod agreement;
pub mod deposit_queries;
pub mod deposit_space;
pub mod doorman;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod key_succession_query;
pub mod ledger_queries;
pub mod map;
pub mod map_service;
pub mod metrics;
pub mod module_query;
pub mod notary_evidence;
pub mod notary_history;
pub mod notary_queries;
pub mod peer_queries;
pub mod platform_version;
#[cfg(any(test, feature = "fuzzing"))]
mod query_samples;
pub mod router;
pub mod services;
pub mod unrecorded_signatures;
pub mod witness;

//! The node's view of the network, and its message exchange with other nodes.
//!
//! The network [`map`] lists the members and parameters. `agreement` tracks which proposed
//! parameters the operator has accepted. `router` moves messages between the durable queues and
//! peers. Connections are left to `quorate-messaging`.

pub(crate) mod agreement;
pub mod map;
pub(crate) mod router;

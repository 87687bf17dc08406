//! Queries: requests and responses between peers that are neither queued nor stored.
//!
//! A query uses the P2P port and its mutual TLS, but a connection of its own, so it does not affect
//! the peer's AMQP connection. [`query_frame`](crate::transport::query_frame) defines the format.

mod client;
mod probe;
mod server;

use std::time::Duration;

pub use client::{QueryClient, QueryError};
pub use probe::probe_directly;
pub use server::QueryHandler;
pub(crate) use server::QueryServer;

/// How long a server waits for the next request before it closes a query connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of one peer's queries that a server processes at a time. Others wait.
const MAX_QUERIES_PER_PEER: usize = 4;

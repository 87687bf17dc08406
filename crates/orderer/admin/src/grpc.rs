//! Connections to orderers, and the streaming Broadcast and Deliver calls.
//!
//! [`dial`] establishes a [`Link`], on which an [`AtomicBroadcastClient`] makes calls. The client
//! is written by hand, because a generated one would drop unknown fields that the sender of an
//! envelope signed, and would decode every block. Retries and block verification are left to the
//! caller.

mod client;
mod link;
mod messages;
mod read_ahead;
mod seek;

pub use client::{AtomicBroadcastClient, RequestStreamGuard, single_request_stream};
pub use link::{ConnectError, Destination, Driver, Link, MAX_FRAME_BYTES, check_connection, dial};
pub use messages::{DeliverResponse, WireResponse, decode_error_status};
pub use read_ahead::ReadAheadStream;
pub use seek::{SeekRequest, SeekTarget};

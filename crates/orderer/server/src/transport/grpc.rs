//! The wire layer of the orderer's gRPC services.
//!
//! `AtomicBroadcast` is implemented by hand. A generated service would decode each envelope and
//! drop unknown fields that the sender signed, so they would be missing from the block. It would
//! also decode each stored block only to encode it again. Instead, requests arrive as
//! [`RawEnvelope`]s, and blocks are sent as the bytes that the ledger provides.
//!
//! The service logic lives behind the [`Broadcast`] and [`Deliver`] traits, which map a request
//! stream to a response stream and depend on gRPC only through [`tonic::Status`].
//! [`AtomicBroadcastClient`] is the client side, used by tools, replication and load generators.
//!
//! [`RawEnvelope`]: quorate_fabric::envelope::RawEnvelope

mod calls;
mod client;
mod messages;
mod seek;
mod server;
#[cfg(test)]
mod tests;

pub use calls::{CallTracker, StreamMetrics};
pub use client::AtomicBroadcastClient;
pub(crate) use client::{RequestStreamGuard, single_request_stream};
pub use messages::DeliverResponse;
pub use seek::{SeekRequest, SeekTarget};
pub use server::{AtomicBroadcastServer, Broadcast, Caller, Deliver, Requests, Responses};

pub use generated::*;

/// Generated clients and servers, for services that do not need to preserve the exact message
/// bytes.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/orderer.rs"));
}

//! The wire layer of the orderer's gRPC services.
//!
//! `AtomicBroadcast` is implemented by hand. A generated service would decode each envelope and
//! drop unknown fields that the sender signed, so they would be missing from the block. It would
//! also decode each stored block only to encode it again. Instead, requests arrive as
//! [`RawEnvelope`]s, and blocks are sent as the bytes that the ledger provides.
//!
//! The service logic lives behind the [`Broadcast`] and [`Deliver`] traits, which map a request
//! stream to a response stream and depend on gRPC only through [`tonic::Status`].
//! The client side is in [`quorate_orderer_admin::grpc`].
//!
//! [`RawEnvelope`]: quorate_fabric::envelope::RawEnvelope

mod call_metrics;
mod codec;
mod health;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use call_metrics::{CallTracker, StreamMetrics};
pub(crate) use health::health_service;
pub use server::{AtomicBroadcastServer, Broadcast, Caller, Deliver, Requests, Responses};

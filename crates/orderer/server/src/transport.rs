//! The network layer below the orderer's services. It knows nothing about channels.
//!
//! [`listener`] accepts connections for the gRPC services, and [`grpc`] turns their calls into
//! streams of envelopes. `https` serves the admin and operations endpoints.

pub mod grpc;
pub(crate) mod https;
pub mod listener;
pub mod raw_codec;
pub(crate) mod rejection;

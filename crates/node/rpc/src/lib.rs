//! The RPC API of a Quorate node, for applications and operators. This crate contains the data
//! types, their protobuf encoding, and a client that survives failovers. The server is part of the
//! node.
//!
//! Start reading at [`api`] for the request and response types, at [`Client`] for making calls, and
//! at [`Method`] for the operation names that permissions and the shell use. Only the node's gRPC
//! server needs [`wire`].

pub mod api;
mod client;
mod error;
mod method;
pub mod wire;

pub use client::{
    Client, ClientError, Event, Events, FlowWatcher, NetworkMapWatcher, Options, OptionsError,
    Password, RunningFlow, Tls, TrackFrom, VaultTracker,
};
pub use error::{ErrorCode, RpcError};
pub use method::{Method, UnknownMethodError};

/// The version of the RPC API. The client and the server exchange their versions when connecting.
pub const API_VERSION: u32 = 1;

/// The maximum size of a gRPC message in either direction, in bytes. It fits the largest allowed
/// transaction or attachment plus encoding overhead.
pub const MAX_MESSAGE_BYTES: usize = 10_485_760 + 64 * 1024;

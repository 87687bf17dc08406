//! The RPC API of a Quorate node, for applications and operators. This crate contains the data
//! types, their protobuf encoding, and a client that survives failovers. The server is in
//! `quorate-node-api`.
//!
//! Start reading at [`methods`] for the list of RPC methods, at [`api`] for the data types, and at
//! [`Client`] for making calls. [`wire`] has the gRPC encoding and the checks of JSON input. No other code uses
//! the generated protobuf types. The operator's local commands use [`control`].

#![warn(missing_docs)]

pub mod api;
mod attachment_content;
mod calls;
mod client;
pub mod control;
mod error;
pub mod methods;
pub mod wire;

pub use attachment_content::AttachmentContent;
pub use calls::{
    AttachmentDownload, FlowWatcher, NetworkMapWatcher, RunningFlow, TrackFrom, VaultTracker,
};
pub use client::{Client, ClientError, Event, Events, Options, OptionsError, Password, Tls};
pub use error::{ErrorCode, RpcError, RpcResult};
pub use methods::{Method, UnknownMethodError};
/// The attribute macro to put on each implementation of [`methods::Operations`].
pub use tonic::async_trait;

/// The version of the RPC API. The client and the server exchange their versions when connecting.
pub const API_VERSION: u32 = 1;

/// The maximum size of a gRPC message in either direction, in bytes. It fits the largest allowed
/// transaction or attachment plus encoding overhead.
pub const MAX_MESSAGE_BYTES: usize = 10_485_760 + 64 * 1024;

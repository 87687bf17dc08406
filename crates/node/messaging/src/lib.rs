//! Authenticated, ordered message delivery between parties.
//!
//! Messages are sent over AMQP 1.0 with mutual TLS. This crate deals only in bytes and legal names,
//! and has no knowledge of flows, sessions or database tables. It reads outgoing messages from an
//! [`OutboundQueue`] and passes incoming messages to an [`Inbound`], both of which provide their
//! own durability.
//!
//! It guarantees the following:
//!
//! * A message is acknowledged only after the receiver's [`Inbound::deliver`] has confirmed that it
//!   is durable.
//! * The messages of one peer are delivered in queue order, at least once. A message may be
//!   delivered again after a lost connection, and (sender, epoch, sequence) identifies the
//!   duplicate.
//! * The sender named in a message matches the TLS certificate of the connection on which it
//!   arrived.
//! * A peer that is down, slow or malicious affects only its own bridge or connection.
//!
//! A node may run behind its own [`firewall`], which consists of a float in the DMZ and a bridge in
//! the internal network. The firewall only relays bytes, so the guarantees above hold end to end
//! between nodes.
//!
//! Start reading at [`Messaging`] and [`Handle`]. There is one sending task per peer and one
//! receiving task per inbound connection. A frame guard validates all input before it reaches the
//! AMQP library, which is not hardened against untrusted peers.

mod accept;
mod bridge;
mod bridged;
mod dial;
mod exchange;
pub mod firewall;
#[cfg(fuzzing)]
pub mod fuzzing;
mod guard;
mod inbound;
mod message;
mod options;
mod security;
mod sender_link;
mod service;
mod status;
mod tunnel;
mod wire;

pub use exchange::{DeliveryError, Epoch, Inbound, Incoming, OutboundQueue, Outgoing, QueueError};
pub use options::*;
pub use security::Security;
pub use service::{BindError, Handle, Messaging};
pub use status::{BridgeState, Change, Direction, EVENT_BUFFER, Event, PeerStatus, Status};

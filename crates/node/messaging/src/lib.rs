//! Authenticated, ordered message delivery between parties.
//!
//! Messages are sent over AMQP 1.0 with mutual TLS. This crate deals only in bytes and legal names,
//! and has no knowledge of flows, sessions or database tables. It reads outgoing messages from an
//! [`OutboundQueue`] and passes incoming messages to an [`Inbound`], both of which provide their
//! own durability.
//!
//! It guarantees the following:
//!
//! * A message is acknowledged only after the receiver has confirmed that it is durable, through
//!   the [`Durable`] future that [`Inbound::deliver`] returns.
//! * The messages of one stream are delivered in order, at least once. A message may be delivered
//!   again after a lost connection, and its sender and [`MessageId`] identify the duplicate.
//! * The sender named in a message matches the TLS certificate of the connection on which it
//!   arrived.
//! * A peer that is down, slow or malicious affects only its own connections.
//!
//! The same port also serves queries, which are not durable. See [`QueryClient`].
//!
//! A node may run behind its own [`firewall`], which consists of a float in the DMZ and a bridge in
//! the internal network. The firewall only relays bytes, so the guarantees above hold end to end
//! between nodes.
//!
//! Start reading at [`Messaging`] and [`Handle`]. Each module imports only those listed below it:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `service`, `firewall` | The two entry points: a node's messaging, and a firewall process |
//! | `inbound` | One receiving task per connection |
//! | `forwarding` | Passes messages to the instance that owns their stream |
//! | `query` | Requests and responses that bypass the queues |
//! | `outbound` | One sending task per peer |
//! | `context`, `peers`, `streams` | The state that those tasks share |
//! | `revocation` | Closes the open connections of revoked peers |
//! | `tunnel` | The protocol between float, bridge and node |
//! | `security` | TLS credentials, and the way in which peers reach the node |
//! | `broker` | An external broker as the tunnel's transport between bridge and node |
//! | `amqp` | The message format, and the guard between untrusted peers and the AMQP library |
//! | `options`, `instances`, `queues`, `status` | The types of the public API |
//! | `transport` | Addresses, TCP, TLS handshakes and connection limits |

mod amqp;
mod broker;
mod context;
pub mod firewall;
mod forwarding;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod inbound;
mod instances;
mod options;
mod outbound;
mod peers;
mod query;
mod queues;
mod revocation;
mod security;
mod service;
mod status;
mod streams;
mod transport;
mod tunnel;

pub use broker::{Broker, BrokerConfig, BrokerConnector, BrokerTlsError, BrokerUnreachable};
pub use instances::{ForwardingOptions, OtherInstance};
pub use options::{DEFAULT_IDLE_TIMEOUT, MAX_ADDRESSES_PER_PEER, Options, OptionsError};
pub use query::{QueryClient, QueryError, QueryHandler, probe_directly};
pub use queues::{
    DeliveryError, Durable, Epoch, Inbound, Incoming, MAX_RETURNED_WITNESS_BYTES,
    MAX_WITNESS_BYTES, MessageId, OutboundQueue, Outgoing, PerStream, QueueError, Stored,
    StreamNumber,
};
pub use security::Security;
pub use service::{BindError, Handle, Messaging};
pub use status::{Change, Direction, Event, OutboundState, PeerStatus, Status};
pub use transport::query_frame::MAX_QUERY_BYTES;
pub use transport::{AddressError, HostAndPort};

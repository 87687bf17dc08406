//! The tunnel protocol that connects the float, the bridge and the node within an organisation's
//! firewall.
//!
//! The float in the DMZ and the node only listen, and the bridge dials both. No connection is
//! therefore ever opened from the DMZ to the internal network. The listening side sends its
//! requests over connections that the bridge has opened in advance. There are three kinds of
//! connection:
//!
//! * One *control* connection per link carries the served identities ([`frame::Service`]) and
//!   heartbeats.
//! * A few *spare* connections stay idle until the listening side needs one, and the bridge then
//!   opens a replacement. From then on, the connection carries the TLS records of one peer and
//!   closes with it.
//! * For each *inbound peer*, the bridge opens a new connection to the node.
//!
//! Each peer has its own connection instead of being multiplexed. TCP therefore provides flow
//! control, connection shutdown and fairness, and a slow or malicious peer affects only its own
//! connection. TLS runs end to end between the two nodes, so the firewall can neither read nor forge
//! messages and acknowledgements.
//!
//! [`hub::Hub`] is the listening end, and [`reconnect::Reconnector`] is the dialling end. [`node`]
//! adds the checks and the handshake reports of a node at its listening end.

pub(crate) mod control;
pub(crate) mod frame;
pub(crate) mod hub;
pub(crate) mod node;
pub(crate) mod reconnect;
pub(crate) mod relay;

use std::time::Duration;

/// Maximum interval between frames on a bridge's control connection. An idle side sends a
/// heartbeat.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The silence on a control connection after which a bridge passes no new peers to that instance of
/// a node. It is shorter than the silence after which peers dial again.
pub(crate) const SILENCE_LIMIT: Duration = Duration::from_millis(1500);
/// The time after which a bridge's control connection that receives nothing is considered dead.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each step of opening a bridge's connection to a float or node: the TLS handshake,
/// the first frame and the response.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of idle connections that a bridge keeps open to each float or node, ready for new peers.
pub(crate) const SPARE_CONNECTIONS: usize = 8;

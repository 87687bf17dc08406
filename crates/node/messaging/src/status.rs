//! Status snapshots for metrics and the shell, and events for peer connects and disconnects.

use std::fmt;
use std::net::SocketAddr;

use quorate_identity::X500Name;

use crate::transport::HostAndPort;

/// A snapshot of the state of the messaging service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The address on which the P2P messaging service listens.
    pub listening: SocketAddr,
    /// The number of inbound connections with an incomplete TLS handshake.
    pub pending_handshakes: usize,
    /// The number of inbound connections from authenticated peers.
    pub inbound_connections: usize,
    /// The number of connected firewall bridges, or `None` if the node is not behind a firewall.
    pub bridges: Option<usize>,
    /// The status of each peer that this node sends to or has received from, sorted by legal name.
    pub peers: Vec<PeerStatus>,
}

/// The inbound and outbound messaging status of one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The legal name of the peer that this messaging status describes.
    pub peer: X500Name,
    /// The peer's addresses, in the order in which they are tried.
    pub addresses: Vec<HostAndPort>,
    /// The state of the connection on which this node sends to the peer.
    pub outbound: OutboundState,
    /// Whether the peer has an open inbound connection to this node.
    pub inbound_connected: bool,
    /// The number of messages that were sent on the current connection and are not yet
    /// acknowledged.
    pub unsettled: usize,
    /// The number of messages sent to the peer since startup, including resends.
    pub sent: u64,
    /// The number of messages that the peer has accepted since startup.
    pub accepted: u64,
    /// The number of messages accepted from the peer since startup, including duplicates.
    pub received: u64,
    /// The reason for the last disconnect, failed connection attempt or rejected message. It is
    /// cleared when the peer next accepts a message.
    pub last_error: Option<String>,
}

/// The state of the task that sends to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum OutboundState {
    /// There is nothing to send to the peer, and no connection is open.
    #[default]
    Idle,
    /// Messages are queued, but no address of the peer is known.
    NoAddress,
    /// This node is connecting to the peer at this address, to send its queued messages.
    Connecting(HostAndPort),
    /// This node is connected to the peer at this address and can send messages.
    Connected(HostAndPort),
    /// The last attempt to send to the peer failed, and this node is waiting to retry.
    Waiting,
    /// The peer permanently rejected the message with this sequence number, or the message is too
    /// large and could not be replaced. It stays queued, is retried with backoff and blocks all
    /// later messages, so an operator must intervene.
    Rejected(u64),
    /// This node no longer sends to the peer, because its messaging service has shut down.
    Stopped,
}

/// An event that reports that a connection to or from a peer was opened or closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The legal name of the peer whose connection was opened or closed.
    pub peer: X500Name,
    /// Whether the peer (inbound) or this node (outbound) opened the connection.
    pub direction: Direction,
    /// Whether the connection to or from the peer was opened or closed.
    pub change: Change,
}

/// The direction of a peer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// The peer opened the connection, to send messages to this node.
    Inbound,
    /// This node opened the connection, to send messages to the peer.
    Outbound,
}

/// A change in the state of a peer connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The peer connection was opened. Holds the remote address.
    Connected(HostAndPort),
    /// The peer connection was closed. Holds the reason.
    Disconnected(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peer = &self.peer;
        match (&self.change, self.direction) {
            (Change::Connected(address), Direction::Inbound) => {
                write!(f, "{peer} connected from {address}")
            }
            (Change::Connected(address), Direction::Outbound) => {
                write!(f, "connected to {peer} at {address}")
            }
            (Change::Disconnected(reason), Direction::Inbound) => {
                write!(f, "{peer} disconnected: {reason}")
            }
            (Change::Disconnected(reason), Direction::Outbound) => {
                write!(f, "disconnected from {peer}: {reason}")
            }
        }
    }
}

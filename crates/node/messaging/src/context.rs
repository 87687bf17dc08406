//! The dependencies, limits and peer records that all tasks of a node's messaging service share.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_runtime::Entropy;
use quorate_runtime::listener::Slots;
use tokio::sync::Semaphore;

use crate::instances::Instances;
use crate::options::Options;
use crate::peers::Peers;
use crate::queues::{Inbound, OutboundQueue};
use crate::revocation::OpenConnections;
use crate::security::Security;
use crate::streams::OwnedStreams;
use crate::transport::limiter::ConnectionLimiter;
use crate::tunnel::hub::Hub;

pub(crate) struct Context {
    pub(crate) options: Options,
    pub(crate) security: Security,
    pub(crate) inbound: Arc<dyn Inbound>,
    pub(crate) queue: Arc<dyn OutboundQueue>,
    pub(crate) entropy: Entropy,
    pub(crate) address: SocketAddr,
    pub(crate) peers: Peers,
    pub(crate) instances: Instances,
    pub(crate) streams: OwnedStreams,
    /// Limits concurrent outbound connection attempts, across all peers.
    pub(crate) dialing: Semaphore,
    /// The inbound connections whose TLS handshake is in progress.
    pub(crate) pending: Slots,
    /// Likewise, for the clients that a firewall forwards. They must not evict its bridges.
    pub(crate) pending_forwarded: Slots,
    /// The authenticated inbound connections.
    pub(crate) connections: ConnectionLimiter,
    pub(crate) open: OpenConnections,
    /// The registry of connected firewall bridges, if the node is behind a firewall.
    pub(crate) bridges: Option<Arc<Hub>>,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("own_name", &self.options.own_name)
            .field("address", &self.address)
            .finish()
    }
}

//! An external AMQP 1.0 broker as the transport between node instances and firewall bridges.
//!
//! The broker replaces only TCP. TLS and the tunnel protocol run unchanged over byte streams that
//! are carried in AMQP messages, so the broker can neither read nor forge peer traffic, and it
//! holds nothing that must survive. A lost, repeated or reordered message resets its stream, and
//! the sending node then resends from its database.
//!
//! A process connects to every configured broker and uses them all at once, so bridges find every
//! instance even if the brokers are not clustered. On each broker it has a temporary queue, its
//! *inbox*, and a subscription to the *control address*, on which bridges discover instances.
//!
//! Start reading at [`Broker`]. `connection` is the AMQP client, `session` implements the bridge
//! control protocol and dispatches stream segments, and `stream` drives one byte stream.

mod config;
mod connection;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod message;
mod session;
mod stream;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_identity::X500Name;
use quorate_runtime::{Entropy, Tasks};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::transport::BoxStream;
use message::Instance;
use session::{Role, SessionHandle};

pub use config::{BrokerConfig, BrokerConnector, BrokerTlsError};

/// How long no broker may be usable before [`Broker::check`] fails. It allows for one reconnect.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);
/// The time after which a bridge forgets an instance that no longer responds to its queries.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of routes, one per instance and broker, that a bridge uses at a time.
const MAX_ROUTES: usize = 256;
/// Maximum number of new streams, or of announcements, that wait to be handled.
const BACKLOG: usize = 256;

/// The error for a process that is connected to none of its brokers.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "none of the message brokers at {addresses} is usable; the log has the reason for each address"
)]
pub struct BrokerUnreachable {
    addresses: String,
}

/// A handle to a process's connections to its brokers. It is cheap to clone.
#[derive(Clone)]
pub struct Broker {
    shared: Arc<Shared>,
    unreachable: BrokerUnreachable,
}

/// The state that the connections to all brokers share.
struct Shared {
    role: watch::Sender<Role>,
    /// The number of brokers that currently deliver messages.
    usable: watch::Sender<usize>,
    entropy: Entropy,
}

impl Broker {
    /// Connects to every broker, and reconnects whenever necessary. After shutdown is requested,
    /// each connection stays open until its streams have closed, so that work can drain.
    pub fn start(connector: BrokerConnector, entropy: Entropy, tasks: &Tasks) -> Self {
        let broker = Self::new(&connector.config.addresses, entropy);
        let connector = Arc::new(connector);
        for address in &connector.config.addresses {
            let shared = broker.shared.clone();
            let shutdown = tasks.shutdown().clone();
            let maintain =
                connection::maintain(connector.clone(), address.clone(), shared, shutdown);
            tasks.spawn_essential(format!("connection to broker {address}"), maintain);
        }
        broker
    }

    fn new(addresses: &[impl ToString], entropy: Entropy) -> Self {
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        let addresses = addresses.join(", ");
        Self {
            shared: Arc::new(Shared {
                role: watch::Sender::new(Role::Standby),
                usable: watch::Sender::new(0),
                entropy,
            }),
            unreachable: BrokerUnreachable { addresses },
        }
    }

    /// Checks that a broker is usable. Cancellation-safe.
    ///
    /// # Errors
    /// Returns an error if none becomes usable within one second.
    pub async fn check(&self) -> Result<(), BrokerUnreachable> {
        let mut usable = self.shared.usable.subscribe();
        let connected = timeout(RECONNECT_GRACE, usable.wait_for(|count| *count > 0)).await;
        connected.map(drop).map_err(|_| self.unreachable.clone())
    }

    /// Waits until [`Broker::check`] fails. Cancellation-safe.
    pub async fn lost(&self) -> BrokerUnreachable {
        let mut usable = self.shared.usable.subscribe();
        loop {
            // The sender is in `self`, so the wait cannot fail.
            let _ = usable.wait_for(|count| *count == 0).await;
            if let Err(error) = self.check().await {
                return error;
            }
        }
    }

    /// Announces this process to the bridges as an active instance of the node `name`, until the
    /// receiver is dropped. It yields the streams that bridges open, with the broker's address.
    pub(crate) fn listen(&self, name: X500Name) -> mpsc::Receiver<(BoxStream, SocketAddr)> {
        let (accepted, streams) = mpsc::channel(BACKLOG);
        let id = self.shared.entropy.bytes();
        let role = Role::Instance { id, name, accepted };
        self.shared.role.send_replace(role);
        streams
    }

    /// Discovers the active instances of the node `only`, or of all nodes, and runs `link` for each
    /// route to one. `link` must return once its route has [expired](Route::expired).
    pub(crate) async fn discover<F: Future<Output = ()>>(
        &self,
        only: Option<X500Name>,
        mut link: impl FnMut(Arc<Route>) -> F,
    ) {
        let (announced, mut announcements) = mpsc::channel(BACKLOG);
        self.shared.role.send_replace(Role::Bridge { announced });
        let mut routes = BTreeMap::<Instance, Arc<Route>>::new();
        let mut links = FuturesUnordered::new();
        loop {
            let (instance, session) = tokio::select! {
                Some(instance) = links.next() => {
                    routes.remove(&instance);
                    continue;
                }
                Some(announcement) = announcements.recv() => announcement,
                else => return,
            };
            if let Some(route) = routes.get(&instance) {
                // In a cluster, each inbox is visible through every broker. One route is enough.
                route.announced.send_replace(());
            } else if only.as_ref().is_some_and(|only| *only != instance.name) {
                continue;
            } else if routes.len() >= MAX_ROUTES {
                let node = &instance.name;
                tracing::warn!(%node, "ignored an instance: {MAX_ROUTES} routes are in use");
            } else {
                let route = Arc::new(Route {
                    instance: instance.clone(),
                    session,
                    announced: watch::Sender::new(()),
                });
                routes.insert(instance.clone(), route.clone());
                let linked = link(route);
                links.push(async move {
                    linked.await;
                    instance
                });
            }
        }
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = &self.unreachable.addresses;
        f.debug_tuple("Broker").field(addresses).finish()
    }
}

/// A bridge's route to one active instance through one broker. The instance's name is only a claim,
/// so the streams must be authenticated.
pub(crate) struct Route {
    instance: Instance,
    session: SessionHandle,
    announced: watch::Sender<()>,
}

impl Route {
    /// Opens a stream to the instance. If the instance does not respond, the stream soon ends.
    pub(crate) async fn connect(&self) -> io::Result<BoxStream> {
        self.session.open(self.instance.clone()).await
    }

    /// Waits until the broker is lost or the instance has stopped announcing itself.
    pub(crate) async fn expired(&self) {
        let mut announced = self.announced.subscribe();
        let silent = async { while timeout(ROUTE_TIMEOUT, announced.changed()).await.is_ok() {} };
        tokio::select! {
            () = silent => {}
            () = self.session.closed() => {}
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.instance.name;
        let broker = self.session.broker;
        write!(f, "{name} through the broker {broker}")
    }
}

#[cfg(test)]
mod tests;

//! The listening end of the tunnel, with which a float or a node accepts connections from bridges.
//!
//! A bridge is linked for as long as its control connection is open. Each link's spare connections
//! are used in FIFO order, and the links are used round-robin.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use quorate_identity::X500Name;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::lock;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::STEP_TIMEOUT;
use super::control::{Control, ControlHandler};
use super::frame::{
    FrameError, Greeting, InboundPeer, OpenRequest, OpenResponse, Purpose, Service, SessionId,
    read_frame, write_frame,
};
use crate::transport::{BoxStream, sanitise};

/// Maximum number of firewall bridges that can be connected to one float or node at a time.
const MAX_LINKS: usize = 32;
/// Maximum number of pre-opened idle connections that a float or node keeps per bridge.
const MAX_SPARES: usize = 64;

/// Tracks the bridges connected to a float or node, and the idle connections they opened for peers.
pub(crate) struct Hub {
    links: Mutex<Links>,
    /// Notified when a bridge opens an idle connection for peers, connects or disconnects.
    ready: Notify,
    services: watch::Sender<Vec<Service>>,
    /// The node identities that this process announces to bridges. Empty for a float.
    own_services: Vec<Service>,
}

#[derive(Default)]
struct Links {
    by_session: BTreeMap<SessionId, Link>,
    round_robin: usize,
}

struct Link {
    name: X500Name,
    from: String,
    services: Vec<Service>,
    spares: VecDeque<BoxStream>,
}

/// An error from opening a peer connection through a firewall bridge.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("no suitable firewall bridge is connected")]
    NoBridge,
    #[error("timed out waiting for a spare connection from a firewall bridge")]
    NoSpare,
    #[error("the firewall bridge did not respond in time to a request for a connection")]
    Timeout,
    #[error("{0}")]
    Rejected(String),
}

impl Hub {
    /// Creates a registry of bridges that announces the node identities `own_services` to them. A
    /// float passes none.
    pub(crate) fn new(own_services: Vec<Service>) -> Arc<Self> {
        Arc::new(Self {
            links: Mutex::default(),
            ready: Notify::new(),
            services: watch::Sender::default(),
            own_services,
        })
    }

    /// Subscribes to the list of node identities that the connected firewall bridges serve.
    pub(crate) fn services(&self) -> watch::Receiver<Vec<Service>> {
        self.services.subscribe()
    }

    /// Returns the number of connected firewall bridges.
    pub(crate) fn count(&self) -> usize {
        lock(&self.links).by_session.len()
    }

    /// Handles a new connection from an authenticated bridge. A control connection is served until
    /// it closes, and an idle connection is stored for a later peer. A connection for an inbound
    /// peer is returned.
    pub(crate) async fn receive(
        self: &Arc<Self>,
        mut stream: BoxStream,
        name: &X500Name,
        from: &str,
        shutdown: &Shutdown,
    ) -> Option<(InboundPeer, BoxStream)> {
        let Ok(greeting) = timeout(STEP_TIMEOUT, Greeting::read(&mut stream)).await else {
            tracing::debug!(bridge = %name, from, "a tunnel connection sent no greeting in time");
            return None;
        };
        match greeting {
            Err(FrameError::Closed) => {}
            Err(error) => {
                tracing::warn!(bridge = %name, from, "rejected a tunnel connection: {error}");
            }
            Ok(Purpose::InboundPeer(arrival)) => return Some((arrival, stream)),
            Ok(Purpose::Spare { session }) => {
                // A spare connection whose link has just closed is dropped.
                if let Some(link) = lock(&self.links).by_session.get_mut(&session)
                    && link.spares.len() < MAX_SPARES
                {
                    link.spares.push_back(stream);
                }
                self.ready.notify_waiters();
            }
            Ok(Purpose::Control { session }) => {
                self.run_control(stream, session, name, from, shutdown).await;
            }
        }
        None
    }

    async fn run_control(
        self: &Arc<Self>,
        stream: BoxStream,
        session: SessionId,
        name: &X500Name,
        from: &str,
        shutdown: &Shutdown,
    ) {
        let (control, queue) = Control::new();
        {
            let mut links = lock(&self.links);
            if links.by_session.len() >= MAX_LINKS || links.by_session.contains_key(&session) {
                tracing::warn!(
                    bridge = %name, from,
                    "rejected a bridge: the limit of {MAX_LINKS} linked bridges is reached"
                );
                return;
            }
            let link = Link {
                name: name.clone(),
                from: from.to_owned(),
                services: Vec::new(),
                spares: VecDeque::new(),
            };
            links.by_session.insert(session, link);
        }
        tracing::info!(bridge = %name, from, "a bridge is linked");
        self.ready.notify_waiters();
        control.announce(self.own_services.clone()).await;
        let handler = BridgeSession { hub: self, session };
        let reason = tokio::select! {
            biased;
            () = shutdown.requested() => "this process is stopping".to_owned(),
            reason = control.run(stream, queue, &handler) => reason,
        };
        lock(&self.links).by_session.remove(&session);
        self.publish_services();
        self.ready.notify_waiters();
        tracing::info!(bridge = %name, from, "a bridge is no longer linked: {reason}");
    }

    /// Publishes the node identities that the connected firewall bridges currently serve.
    fn publish_services(&self) {
        update_services(&self.services, || {
            let links = lock(&self.links);
            let services = links.by_session.values().flat_map(|link| &link.services);
            services.cloned().collect()
        });
    }

    /// Sends `request` on an idle connection from a bridge. If `node` is given, the bridge must
    /// serve that node. Returns the connection, which then carries the peer's traffic.
    pub(crate) async fn open(
        &self,
        node: Option<&X500Name>,
        request: &OpenRequest,
    ) -> Result<BoxStream, OpenError> {
        loop {
            let spare = timeout(STEP_TIMEOUT, self.take_spare(node)).await;
            let spare = spare.map_err(|_| OpenError::NoSpare)?;
            let mut stream = spare.ok_or(OpenError::NoBridge)?;
            let exchange = async {
                write_frame(&mut stream, request).await?;
                read_frame::<OpenResponse>(&mut stream).await
            };
            match timeout(2 * STEP_TIMEOUT, exchange).await {
                Ok(Ok(OpenResponse::Opened)) => return Ok(stream),
                Ok(Ok(OpenResponse::Failed(reason))) => {
                    return Err(OpenError::Rejected(sanitise(&reason)));
                }
                // The spare connection broke while it was idle. Others may be broken too, but the
                // loop soon discards them.
                Ok(Err(error)) => tracing::debug!("a spare connection was broken: {error}"),
                Err(_) => return Err(OpenError::Timeout),
            }
        }
    }

    /// Waits for an idle connection from a bridge. Returns `None` if no suitable bridge is
    /// connected.
    async fn take_spare(&self, node: Option<&X500Name>) -> Option<BoxStream> {
        loop {
            let ready = self.ready.notified();
            tokio::pin!(ready);
            // Register before checking the links, so that no notification is missed.
            ready.as_mut().enable();
            {
                let mut links = lock(&self.links);
                links.round_robin = links.round_robin.wrapping_add(1);
                let round_robin = links.round_robin;
                let all = links.by_session.values_mut();
                let mut eligible: Vec<_> = all.filter(|link| link.serves(node)).collect();
                if eligible.is_empty() {
                    return None;
                }
                let count = eligible.len();
                eligible.rotate_left(round_robin % count);
                if let Some(spare) = eligible.iter_mut().find_map(|link| link.spares.pop_front()) {
                    return Some(spare);
                }
            }
            ready.await;
        }
    }
}

impl Link {
    fn serves(&self, node: Option<&X500Name>) -> bool {
        node.is_none_or(|node| self.services.iter().any(|service| service.identity == *node))
    }
}

/// Publishes the node identities that `served` returns, without duplicates. Two instances of one
/// node may briefly be linked at the same time.
pub(crate) fn update_services(
    sender: &watch::Sender<Vec<Service>>,
    served: impl FnOnce() -> Vec<Service>,
) {
    sender.send_if_modified(|services| {
        // Collect the identities while holding the channel's lock, so that a stale list cannot
        // overwrite a newer one.
        let unique = Vec::from_iter(BTreeSet::from_iter(served()));
        let changed = *services != unique;
        *services = unique;
        changed
    });
}

/// Handles the control connection of one firewall bridge, on a float or node.
struct BridgeSession<'a> {
    hub: &'a Arc<Hub>,
    session: SessionId,
}

impl ControlHandler for BridgeSession<'_> {
    fn set_services(&self, services: Vec<Service>) {
        if let Some(link) = lock(&self.hub.links).by_session.get_mut(&self.session) {
            tracing::info!(
                bridge = %link.name,
                from = link.from,
                identities = services.len(),
                "a bridge announced its identities"
            );
            link.services = services;
        }
        self.hub.publish_services();
        self.hub.ready.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// Two bridges may announce their node identities at once. They do not repeat an announcement,
    /// so a lost update would leave a node unreachable for as long as both stay connected.
    #[test]
    fn concurrent_announcements_are_both_published() {
        let name = |organisation| X500Name::new(organisation, "Osaka", "JP").unwrap();
        let services = ["One", "Two"].map(|it| Service { identity: name(it), names: Vec::new() });
        for _ in 0..200 {
            let hub = Hub::new(Vec::new());
            for session in 0..2 {
                let link = Link {
                    name: name("Bridge"),
                    from: String::new(),
                    services: Vec::new(),
                    spares: VecDeque::new(),
                };
                lock(&hub.links).by_session.insert([session; 16], link);
            }
            let has_announced =
                |session: u8| !lock(&hub.links).by_session[&[session; 16]].services.is_empty();
            let receiver = hub.services();
            thread::scope(|scope| {
                // Holding the read guard blocks both threads from publishing.
                let read_guard = receiver.borrow();
                for (session, service) in (0..).zip(&services) {
                    let hub = &hub;
                    scope.spawn(move || {
                        let session = [session; 16];
                        BridgeSession { hub, session }.set_services(vec![service.clone()]);
                    });
                    while !has_announced(session) {
                        thread::yield_now();
                    }
                }
                drop(read_guard);
            });
            assert_eq!(receiver.borrow().len(), services.len());
        }
    }
}

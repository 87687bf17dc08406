//! The accept loop of every server, and the eviction of connections at a limit.
//!
//! A [`Listener`] binds a port and runs each connection in a task of its own. TLS, the protocol and
//! the choice of limits are left to the caller.
//!
//! Servers that unauthenticated clients can reach limit their connections with [`Slots`], where a
//! new connection evicts an old one. Waiting for a free slot would let any client lock out all
//! others. A timeout would not help, because an attacker can keep reconnecting.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::net;
use crate::tasks::{Tasks, lock};
use crate::telemetry::LogLimiter;

/// The number of connections that the kernel queues until they are accepted.
const BACKLOG: u32 = 1024;
/// The delay after `accept` fails. The usual cause is a lack of file descriptors or memory, which
/// an immediate retry would not fix.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The error returned when a server cannot bind its address.
#[derive(Debug, thiserror::Error)]
#[error("the {endpoint} cannot listen on {address}")]
pub struct BindError {
    /// The name of the endpoint, such as `operations endpoint`.
    pub endpoint: &'static str,
    /// The configured listen address.
    pub address: String,
    /// The I/O error from resolving or binding the address.
    #[source]
    pub source: io::Error,
}

/// A bound TCP port. The kernel queues its connections until [`Listener::serve`] accepts them.
#[derive(Debug)]
pub struct Listener {
    endpoint: &'static str,
    socket: TcpListener,
    address: SocketAddr,
}

impl Listener {
    /// Binds `address` (`host:port`). Port 0 selects a free port, and an empty host binds all
    /// interfaces. `endpoint` names the server in logs and errors.
    ///
    /// # Errors
    /// Returns an error if the address cannot be resolved or bound.
    pub async fn bind(endpoint: &'static str, address: &str) -> Result<Self, BindError> {
        let resolved = net::resolve(address).await.and_then(net::preferred);
        let bound = resolved.and_then(|resolved| Self::bind_resolved(endpoint, resolved));
        bound.map_err(|source| BindError { endpoint, address: address.to_owned(), source })
    }

    /// Binds an IP address and port. Both `0.0.0.0` and `::` mean every IPv4 and IPv6 address of
    /// this host, and are reported as `0.0.0.0`.
    ///
    /// # Errors
    /// Returns an error if the port is in use or privileged, or the address is not this host's.
    pub fn bind_resolved(endpoint: &'static str, address: SocketAddr) -> io::Result<Self> {
        let mut address = net::canonical(address);
        let socket = if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
            match listen((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
                // The host may lack IPv6.
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => listen(address)?,
                bound => bound?,
            }
        } else {
            listen(address)?
        };
        address.set_port(socket.local_addr()?.port());
        Ok(Self { endpoint, socket, address })
    }

    /// Returns the server's name for logs and errors, such as `operations endpoint`.
    pub fn endpoint(&self) -> &'static str {
        self.endpoint
    }

    /// Returns the bound address, with the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs [`accept_loop`] on this port, and then closes the port.
    pub async fn serve<F>(self, tasks: Tasks, admit: impl FnMut(TcpStream, SocketAddr) -> Option<F>)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        accept_loop(self.endpoint, &tasks, || self.accept(), admit).await;
    }

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (tcp, peer) = self.socket.accept().await?;
        Ok((tcp, net::canonical(peer)))
    }

    /// Accepts and immediately closes every connection, until the future is dropped.
    pub async fn reject_connections(&self) -> ! {
        loop {
            next_connection(self.endpoint, || self.socket.accept()).await;
        }
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if address.is_ipv6() {
        // The default depends on `net.ipv6.bindv6only`.
        socket2::SockRef::from(&socket).set_only_v6(false)?;
    }
    // A restarted server must be able to bind its port while connections of the previous process
    // are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Accepts connections with `accept` until `tasks` shuts down. `admit` returns the future that
/// serves a connection, which is spawned in `tasks`, or `None` to close the connection.
///
/// Open connections are not affected when this future returns or is dropped. Each of them has to
/// react to the shutdown itself.
pub async fn accept_loop<S, P, A, F>(
    endpoint: &str,
    tasks: &Tasks,
    mut accept: impl FnMut() -> A,
    mut admit: impl FnMut(S, P) -> Option<F>,
) where
    P: Display,
    A: Future<Output = io::Result<(S, P)>>,
    F: Future<Output = ()> + Send + 'static,
{
    let shutdown = tasks.shutdown();
    while let Some((stream, peer)) = shutdown.run(next_connection(endpoint, &mut accept)).await {
        let name = format!("connection from {peer}");
        if let Some(connection) = admit(stream, peer) {
            tasks.spawn(name, connection);
        }
        // A burst of connections would otherwise evict those that have not been served yet.
        tokio::task::yield_now().await;
    }
}

async fn next_connection<T, A>(endpoint: &str, mut accept: impl FnMut() -> A) -> T
where
    A: Future<Output = io::Result<T>>,
{
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    loop {
        let error = match accept().await {
            Ok(connection) => return connection,
            Err(error) => error,
        };
        if let ConnectionAborted | ConnectionRefused | ConnectionReset = error.kind() {
            tracing::debug!(endpoint, "a connection was closed before it was accepted: {error}");
        } else {
            tracing::warn!(
                endpoint,
                "cannot accept connections: {error}; check the limit on open files"
            );
            sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

/// The minimum interval between two warnings about the evictions of one [`Slots`].
const EVICTION_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A limit on a set of connections, such as pending handshakes. When it is reached, a new
/// connection evicts an old one. Clones share the limit and the connections that count towards it.
///
/// `T` is the state of a connection that decides whether it may be evicted.
#[derive(Debug, Clone)]
pub struct Slots<T = IpAddr> {
    limit: usize,
    occupied: Arc<Mutex<Occupied<T>>>,
}

#[derive(Debug)]
struct Occupied<T> {
    next_id: u64,
    /// Each connection's state and eviction signal, oldest first.
    by_id: BTreeMap<u64, (T, CancellationToken)>,
    warnings: LogLimiter,
}

/// A permit for one open connection under the connection limit [`Slots`]. Dropping it releases it.
#[derive(Debug)]
pub struct Slot<T = IpAddr> {
    id: u64,
    evicted: CancellationToken,
    occupied: Arc<Mutex<Occupied<T>>>,
}

/// The error for a connection that was closed to admit a newer one at the connection limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this connection was evicted by a new connection: the connection limit is reached")]
pub struct Evicted;

impl<T> Slots<T> {
    /// Creates a connection limit of `limit` slots. A `limit` of 0 is treated as 1.
    pub fn new(limit: usize) -> Self {
        let warnings = LogLimiter::new(1, EVICTION_WARNING_INTERVAL);
        let occupied = Occupied { next_id: 0, by_id: BTreeMap::new(), warnings };
        Self { limit: limit.max(1), occupied: Arc::new(Mutex::new(occupied)) }
    }

    /// Returns the number of open connections that count towards the limit.
    pub fn count(&self) -> usize {
        lock(&self.occupied).by_id.len()
    }

    /// Admits a connection under the connection limit. At the limit, evicts the oldest connection
    /// whose state satisfies `may_evict`, or returns `None` if there is no such connection.
    pub fn try_acquire(&self, state: T, may_evict: impl Fn(&T) -> bool) -> Option<Slot<T>> {
        let mut occupied = lock(&self.occupied);
        if occupied.by_id.len() >= self.limit {
            let (&id, _) = occupied.by_id.iter().find(|(_, (old, _))| may_evict(old))?;
            occupied.by_id.remove(&id)?.1.cancel();
        }
        let slot = Slot {
            id: occupied.next_id,
            evicted: CancellationToken::new(),
            occupied: self.occupied.clone(),
        };
        occupied.next_id += 1;
        occupied.by_id.insert(slot.id, (state, slot.evicted.clone()));
        Some(slot)
    }

    /// Admits a connection under the connection limit. At the limit, `choose` receives the states
    /// of all connections, oldest first, and returns the one to evict.
    pub fn acquire_evicting(&self, state: T, choose: impl FnOnce(Vec<&T>) -> Eviction) -> Slot<T> {
        let mut occupied = lock(&self.occupied);
        if occupied.by_id.len() >= self.limit {
            let Eviction { index, client, connections } =
                choose(occupied.by_id.values().map(|(old, _)| old).collect());
            let id = occupied.by_id.keys().nth(index).copied();
            if let Some((_, evicted)) = id.and_then(|id| occupied.by_id.remove(&id)) {
                evicted.cancel();
            }
            if let Some(suppressed) = occupied.warnings.admit() {
                let limit = self.limit;
                tracing::warn!(
                    %client, connections, limit,
                    "a port has too many connections, and closes those of the client with the \
                     most; if this is a flood, restrict who can reach the port{suppressed}"
                );
            }
        }
        drop(occupied);
        let slot = self.try_acquire(state, |_| true);
        slot.expect("there is at least one slot, and every connection may be evicted")
    }
}

/// The connection that makes room for a new one.
#[derive(Debug, Default)]
pub struct Eviction {
    /// The connection's position among the open ones, oldest first.
    pub index: usize,
    /// The connection's client, for the log.
    pub client: String,
    /// The number of connections of that client, for the log.
    pub connections: usize,
}

/// Returns the items of the holder that has the most, in their original order. Of several such
/// holders, the one whose item comes first is chosen.
pub fn largest_share<T, H: Ord>(items: Vec<T>, holder: impl Fn(&T) -> H) -> Vec<T> {
    let mut counts = BTreeMap::<H, usize>::new();
    for item in &items {
        *counts.entry(holder(item)).or_default() += 1;
    }
    let most = counts.values().max();
    let largest = items.iter().map(&holder).find(|it| counts.get(it) == most);
    items.into_iter().filter(|item| Some(holder(item)) == largest).collect()
}

/// Returns the client to which limits apply. One IPv6 host can use a whole /64 network.
pub fn client(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Slots {
    /// Admits a connection from `peer`. At the limit, evicts the oldest connection of the
    /// [`client`] that has the most, so that a flood from a few addresses evicts only its own.
    pub fn acquire_for(&self, peer: IpAddr) -> Slot {
        self.acquire_evicting(client(peer), |clients| {
            let numbered = Vec::from_iter(clients.into_iter().enumerate());
            let share = largest_share(numbered, |(_, client)| *client);
            share.first().map_or_else(Eviction::default, |&(index, client)| Eviction {
                index,
                client: client.to_string(),
                connections: share.len(),
            })
        })
    }
}

impl<T> Slot<T> {
    /// Runs `future`, such as the connection's handshake, and then frees the connection's slot.
    ///
    /// # Errors
    /// Drops `future` and returns an error if the slot is given to a newer connection.
    pub async fn run<F: Future>(self, future: F) -> Result<F::Output, Evicted> {
        tokio::select! {
            biased;
            () = self.evicted.cancelled() => Err(Evicted),
            output = future => Ok(output),
        }
    }
}

impl<T> Drop for Slot<T> {
    fn drop(&mut self) {
        lock(&self.occupied).by_id.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unbracketed_ipv6_host_is_not_an_empty_host() {
        // Fabric's `General.ListenAddress` has no brackets.
        let host_has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        assert_eq!(Listener::bind("test", "::1:0").await.is_ok(), host_has_ipv6);
        assert!(Listener::bind("test", ":0").await.is_ok());
    }

    #[tokio::test]
    async fn wildcard_accepts_both_families_and_reports_ipv4_peers_as_ipv4() {
        for wildcard in ["0.0.0.0", "[::]", "::", ""] {
            let listener = Listener::bind("test", &format!("{wildcard}:0")).await.unwrap();
            let port = listener.address().port();
            assert!(Listener::bind("test", &format!("localhost:{port}")).await.is_err());
            let (sender, mut peers) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(listener.serve(Tasks::new("test"), move |_, peer| {
                sender.send(peer).unwrap();
                Some(async {})
            }));
            for host in ["127.0.0.1", "::1"] {
                if std::net::TcpListener::bind((host, 0)).is_ok() {
                    let client = TcpStream::connect((host, port)).await.unwrap();
                    assert_eq!(peers.recv().await, client.local_addr().ok());
                }
            }
        }
    }

    #[tokio::test]
    async fn oldest_evictable_connection_loses_its_slot() {
        let slots = Slots::new(3);
        let acquire = |evictable| slots.try_acquire(evictable, |evictable| *evictable);
        let [kept, older, newer] = [false, true, true].map(|state| acquire(state).unwrap());
        let _fourth = acquire(false).unwrap();
        assert_eq!(older.run(async {}).await, Err(Evicted));
        assert_eq!(newer.run(async {}).await, Ok(()));
        assert_eq!(slots.count(), 2);
        let _fifth = acquire(false).unwrap();
        assert!(acquire(true).is_none());
        assert_eq!(kept.run(async {}).await, Ok(()));
    }
}

//! Network addresses and outgoing TCP connections.
//!
//! Addresses mean what they mean to Go's `net` package, because the orderer reads Fabric's
//! configuration. Timeouts and TLS are left to the caller.

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::sleep;

/// How long a connection attempt runs before the next IP address is tried in parallel.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// Maximum number of IP addresses that are tried for one host name.
const MAX_ATTEMPTS: usize = 32;

/// Removes the brackets of an IPv6 address. Other hosts are unchanged.
pub fn unbracketed(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

/// Returns `host` in the form to which a port can be appended: an IPv6 address is in brackets.
pub fn bracketed(host: &str) -> String {
    let host = unbracketed(host);
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// Returns `host:port`, with an IPv6 address in brackets whether or not `host` has them.
pub fn join(host: &str, port: impl Display) -> String {
    format!("{}:{port}", bracketed(host))
}

/// Returns whether two `host:port` addresses are equal, apart from the brackets of an IPv6 address.
pub fn is_same_address(left: &str, right: &str) -> bool {
    fn split(address: &str) -> Option<(&str, &str)> {
        address.rsplit_once(':').map(|(host, port)| (unbracketed(host), port))
    }
    left == right || split(left).is_some_and(|left| Some(left) == split(right))
}

/// Returns whether `host` is `localhost` or a loopback address. It resolves no name, because the
/// result could change later.
pub fn is_loopback(host: &str) -> bool {
    let address = unbracketed(host).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Converts an IPv4-mapped address, which a dual-stack socket reports for an IPv4 peer, to IPv4.
pub fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Resolves `host:port`. An empty host is the wildcard address, and an empty port is 0.
///
/// # Errors
/// Returns an error if the address is malformed or the host is unknown.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "expected host:port");
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port: u16 = if port.is_empty() { 0 } else { port.parse().map_err(|_| invalid())? };
    let host = if host.is_empty() { "0.0.0.0" } else { unbracketed(host) };
    let mut found: Vec<_> = lookup_host((host, port)).await?.map(canonical).collect();
    if found == [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))] {
        // The wildcard must also work on a host without IPv6.
        found.push((Ipv4Addr::UNSPECIFIED, port).into());
    }
    Ok(found)
}

/// Selects the address of a host for a listener or for datagrams: the first IPv4 address, or else
/// the first address.
///
/// # Errors
/// Returns an error if there is no address.
pub fn preferred(found: impl IntoIterator<Item = SocketAddr>) -> io::Result<SocketAddr> {
    found.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or_else(no_address)
}

/// Connects to `host:port`. Dropping the future cancels the attempt.
///
/// # Errors
/// Returns the errors of [`resolve`] and [`connect_any`].
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    connect_any(resolve(address).await?).await
}

/// Connects to the first address that accepts. The attempts overlap (Happy Eyeballs, RFC 8305), so
/// that an address which drops packets does not use up the caller's timeout.
///
/// # Errors
/// Returns the last error if all attempts fail.
pub async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut untried = addresses.into_iter().take(MAX_ATTEMPTS);
    let mut attempts = FuturesUnordered::new();
    let mut last_error = no_address();
    loop {
        attempts.extend(untried.next().map(TcpStream::connect));
        tokio::select! {
            finished = attempts.next() => match finished {
                Some(Ok(tcp)) => return Ok(tcp),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = sleep(FALLBACK_DELAY), if untried.len() > 0 => {}
        }
    }
}

fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address")
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn silent_address_does_not_block_the_next() {
        // A listener whose backlog is full drops packets.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let silent = socket.local_addr().unwrap();
        let _full = socket.listen(1).unwrap();
        let mut queued = Vec::new();
        while let Ok(tcp) = timeout(FALLBACK_DELAY, TcpStream::connect(silent)).await {
            queued.push(tcp.unwrap());
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let connecting = timeout(Duration::from_secs(10), connect_any(vec![silent, open]));
        assert_eq!(connecting.await.unwrap().unwrap().peer_addr().unwrap(), open);
        for host in ["", "[::]", "localhost", "[::ffff:127.0.0.1]"] {
            connect(&format!("{host}:{}", open.port())).await.unwrap();
        }
    }
}

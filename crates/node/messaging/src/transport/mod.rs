//! Byte streams between processes: addresses, TCP connections, TLS handshakes and connection
//! limits. Peer connections and the firewall's tunnel both run on them.

pub(crate) mod accept;
mod address;
pub(crate) mod limiter;
pub(crate) mod query_frame;

use std::io;
use std::time::Duration;

use quorate_runtime::{net, simulation};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub use address::{AddressError, HostAndPort};

/// Idle time before TCP keepalive probes start. AMQP heartbeats detect failures sooner, so this
/// matters only for connections whose handshake is incomplete.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Maximum length in characters of a text received from another process.
const MAX_REMOTE_TEXT_CHARS: usize = 500;

/// A bidirectional byte stream of any type.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection, which uses TLS between processes and an in-memory stream within one process.
pub(crate) type BoxStream = Box<dyn Stream>;

/// An error from opening a TCP connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("cannot resolve {0}")]
    Resolve(HostAndPort, #[source] io::Error),
    #[error("cannot connect to {0}")]
    Connect(HostAndPort, #[source] io::Error),
}

/// Resolves `address` and connects to the first of its IP addresses that accepts.
pub(crate) async fn connect(address: &HostAndPort) -> Result<TcpStream, ConnectError> {
    let found = net::resolve(&address.to_string())
        .await
        .map_err(|error| ConnectError::Resolve(address.clone(), error))?;
    let failed = |error| ConnectError::Connect(address.clone(), error);
    let tcp = net::connect_any(found).await.map_err(failed)?;
    configure_socket(&tcp).map_err(failed)?;
    Ok(tcp)
}

/// Like [`connect`], for a direct connection to another node, which a simulation replaces.
pub(crate) async fn connect_to_node(address: &HostAndPort) -> Result<BoxStream, ConnectError> {
    let Some(system) = simulation::current() else {
        return Ok(Box::new(connect(address).await?));
    };
    let stream = system.connect(&address.to_string()).await;
    Ok(Box::new(stream.map_err(|error| ConnectError::Connect(address.clone(), error))?))
}

/// Sets `TCP_NODELAY` and TCP keepalive on an inbound or outbound connection.
pub(crate) fn configure_socket(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let keepalive =
        socket2::TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE / 3);
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}

/// Truncates a text from another process and replaces its control characters with spaces.
pub(crate) fn sanitise(text: &str) -> String {
    let text: String = text.chars().take(MAX_REMOTE_TEXT_CHARS).collect();
    text.replace(char::is_control, " ")
}

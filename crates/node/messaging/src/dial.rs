//! Opens an outbound connection to a peer: TCP, TLS, verification of the peer's name, AMQP, and the
//! sending link.

use std::fmt;
use std::io;
use std::time::Duration;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::{self, SenderSettleMode};
use fe2o3_amqp::{Connection, Sender, Session};
use quorate_identity::{X500Name, server_name};
use quorate_runtime::tasks::error_chain;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};

use crate::bridged;
use crate::guard::{MAX_FRAME_BYTES, Performative, Side};
use crate::message::address_of;
use crate::options::{HostAndPort, MESSAGE_OVERHEAD_BYTES};
use crate::security::peer_legal_name;
use crate::service::Shared;
use crate::wire::{GuardedStream, StreamMonitor};

/// Maximum number of IP addresses that are tried for one host name.
const MAX_RESOLVED_ADDRESSES: usize = 8;
/// Capacity in frames of the AMQP library's internal channels. It exceeds the frames of a full send
/// window, so that sending a message never waits for the socket.
pub(crate) const FRAME_QUEUE_CAPACITY: usize = 4096;
/// Timeout for the peer's part of a graceful AMQP close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle time before TCP keepalive probes start. AMQP heartbeats detect failures sooner, so this
/// matters only for connections whose handshake is incomplete.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// An open AMQP sending link to a peer, with its session and connection.
pub(crate) struct Link {
    pub(crate) sender: Sender,
    /// Held because dropping it would end the AMQP session.
    _session: SessionHandle<()>,
    pub(crate) connection: ConnectionHandle<()>,
    pub(crate) monitor: StreamMonitor,
}

/// An error from opening a connection to a peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("cannot resolve {0}")]
    Resolve(HostAndPort, #[source] io::Error),
    #[error("cannot connect to {0}")]
    Connect(HostAndPort, #[source] io::Error),
    #[error("timed out connecting to {0}")]
    Timeout(HostAndPort),
    #[error("the TLS handshake with {0} failed")]
    Tls(HostAndPort, #[source] io::Error),
    #[error("cannot connect to {0} through the firewall: {1}")]
    Firewall(HostAndPort, String),
    #[error("{address} is not {requested}: {found}")]
    WrongPeer {
        address: HostAndPort,
        requested: X500Name,
        found: String,
    },
    #[error("{address} rejected the AMQP connection at the {step} step: {reason}")]
    Amqp {
        address: HostAndPort,
        step: &'static str,
        reason: String,
    },
}

/// Opens a connection to `peer` at `address`, within the connect timeout. Dropping the future
/// closes the partly opened connection.
pub(crate) async fn dial(
    shared: &Shared,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<Link, DialError> {
    match timeout(
        shared.options.connect_timeout,
        open_link(shared, peer, address),
    )
    .await
    {
        Ok(outcome) => outcome,
        Err(_) => Err(DialError::Timeout(address.clone())),
    }
}

async fn open_link(
    shared: &Shared,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<Link, DialError> {
    let tls = match &shared.bridges {
        Some(bridges) => bridged::dial_via_bridge(shared, bridges, peer, address).await?,
        None => connect_tls(shared, peer, address).await?,
    };
    let max_message = (shared.options.max_message_bytes + MESSAGE_OVERHEAD_BYTES) as u64;
    let (mut stream, monitor) = GuardedStream::new(tls, Side::Sender, max_message);
    let amqp_error = |step, reason: String| {
        // The underlying stream error is more informative than the AMQP library's error.
        DialError::Amqp {
            address: address.clone(),
            step,
            reason: monitor.failure().unwrap_or(reason),
        }
    };
    authenticate(&mut stream)
        .await
        .map_err(|error| amqp_error("authentication", error.to_string()))?;
    let own_id = shared.options.own_name.sni_hash();
    let idle_timeout_millis =
        u32::try_from(shared.options.idle_timeout.as_millis()).unwrap_or(u32::MAX);
    let mut connection = Connection::builder()
        .container_id(own_id.clone())
        .hostname(Some(peer.sni_hash().as_str()))
        .max_frame_size(MAX_FRAME_BYTES as u32)
        .channel_max(0)
        .idle_time_out(idle_timeout_millis)
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .open_with_stream(stream)
        .await
        .map_err(|error| amqp_error("open", error_chain(&error)))?;
    let mut session = Session::builder()
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .begin(&mut connection)
        .await
        .map_err(|error| amqp_error("session", error_chain(&error)))?;
    let attached = Sender::builder()
        .name(format!("{own_id}-to-{}", peer.sni_hash()))
        .target(address_of(peer))
        .sender_settle_mode(SenderSettleMode::Unsettled)
        .max_message_size(max_message)
        .attach(&mut session)
        .await;
    match attached {
        Ok(sender) => Ok(Link {
            sender,
            _session: session,
            connection,
            monitor,
        }),
        Err(error) => {
            // A receiver reports its reason by closing the connection with an error.
            let reason = match timeout(CLOSE_TIMEOUT, connection.on_close()).await {
                Ok(Err(closed)) => describe_close(&closed),
                _ => error_chain(&error),
            };
            Err(amqp_error("link", reason))
        }
    }
}

/// Opens a direct TLS connection to `address` and verifies the peer's legal name.
async fn connect_tls(
    shared: &Shared,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<TlsStream<TcpStream>, DialError> {
    let tcp = connect(address).await?;
    let (expected, config) = shared.security.client_config_for(peer);
    let tls = TlsConnector::from(config)
        .connect(server_name(peer), tcp)
        .await
        .map_err(|error| DialError::Tls(address.clone(), error))?;
    // The TLS verifier has already rejected other names. This independent second check exists
    // because sending one organisation's messages to another would be the worst possible failure
    // here.
    let found = peer_legal_name(tls.get_ref().1.peer_certificates());
    verify_peer_name(address, peer, &expected, found)?;
    Ok(TlsStream::Client(tls))
}

/// Checks that the legal name `found` at `address` is one of the `expected` names for the requested
/// party.
pub(crate) fn verify_peer_name(
    address: &HostAndPort,
    requested: &X500Name,
    expected: &[X500Name],
    found: Result<X500Name, String>,
) -> Result<(), DialError> {
    let found = match found {
        Ok(name) if expected.contains(&name) => return Ok(()),
        Ok(name) => format!("it is {name}"),
        Err(reason) => reason,
    };
    Err(DialError::WrongPeer {
        address: address.clone(),
        requested: requested.clone(),
        found,
    })
}

pub(crate) async fn connect(address: &HostAndPort) -> Result<TcpStream, DialError> {
    let found = lookup_host((address.host.as_str(), address.port))
        .await
        .map_err(|error| DialError::Resolve(address.clone(), error))?;
    let mut last_error = io::Error::new(
        io::ErrorKind::NotFound,
        "the host name resolves to no address",
    );
    for candidate in found.take(MAX_RESOLVED_ADDRESSES) {
        match TcpStream::connect(candidate).await {
            Ok(tcp) => {
                configure_socket(&tcp)
                    .map_err(|error| DialError::Connect(address.clone(), error))?;
                return Ok(tcp);
            }
            Err(error) => last_error = error,
        }
    }
    Err(DialError::Connect(address.clone(), last_error))
}

/// Sets `TCP_NODELAY` and TCP keepalive on an inbound or outbound connection.
pub(crate) fn configure_socket(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE)
        .with_interval(TCP_KEEPALIVE / 3);
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}

impl Link {
    /// Closes the connection, with an AMQP close if `graceful` and immediately otherwise. Returns
    /// the peer's reason or the stream's error, if there is one.
    pub(crate) async fn close(mut self, graceful: bool) -> Option<String> {
        if !graceful {
            self.monitor.abort();
        }
        let closed = timeout(CLOSE_TIMEOUT, self.connection.close()).await;
        let reason = match &closed {
            Ok(Err(error @ fe2o3_amqp::connection::Error::RemoteClosedWithError(_))) => {
                Some(describe_close(error))
            }
            _ => None,
        };
        if closed.is_err() {
            self.monitor.abort();
            let _ = timeout(CLOSE_TIMEOUT, self.connection.on_close()).await;
        }
        reason.or_else(|| self.monitor.failure())
    }
}

/// Returns a readable description of why an AMQP connection was closed.
pub(crate) fn describe_close(error: &fe2o3_amqp::connection::Error) -> String {
    match error {
        fe2o3_amqp::connection::Error::RemoteClosedWithError(error) => describe_amqp_error(error),
        fe2o3_amqp::connection::Error::RemoteClosed => {
            "the peer has closed the connection".to_owned()
        }
        fe2o3_amqp::connection::Error::IllegalState => "the connection broke".to_owned(),
        other => error_chain(other),
    }
}

/// Returns a readable description of an AMQP error. The text comes from the peer, so it is
/// truncated and its control characters are replaced.
pub(crate) fn describe_amqp_error(error: &definitions::Error) -> String {
    const MAX_CHARS: usize = 500;
    let text = match &error.description {
        Some(description) if !description.is_empty() => description.clone(),
        _ => format!("{:?}", error.condition),
    };
    text.chars()
        .map(|character| {
            if character.is_control() {
                ' '
            } else {
                character
            }
        })
        .take(MAX_CHARS)
        .collect()
}

const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
const EXTERNAL: &str = "EXTERNAL";
const SASL_OUTCOME: u8 = 0x44;

#[derive(Debug, thiserror::Error)]
enum SaslError {
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("the peer does not support AMQP 1.0 with SASL")]
    NotSasl,
    #[error(
        "the peer does not accept authentication by TLS certificate (it offers no SASL \
         mechanism EXTERNAL)"
    )]
    NoExternal,
    #[error("the peer rejected this node's authentication (SASL code {0})")]
    Rejected(u8),
}

/// Authenticates with SASL EXTERNAL, which uses the identity in the TLS certificate. The AMQP
/// library supports this mechanism only on TLS connections that it opens itself, which would bypass
/// the frame guard.
async fn authenticate(stream: &mut GuardedStream) -> Result<(), SaslError> {
    stream.write_all(&SASL_HEADER).await?;
    stream.flush().await?;
    let mut header = [0; SASL_HEADER.len()];
    stream.read_exact(&mut header).await?;
    if header != SASL_HEADER {
        return Err(SaslError::NotSasl);
    }
    let mechanisms = sasl_frame(stream).await?;
    if !mechanisms
        .windows(EXTERNAL.len())
        .any(|window| window == EXTERNAL.as_bytes())
    {
        return Err(SaslError::NoExternal);
    }
    stream.write_all(&sasl_init()).await?;
    stream.flush().await?;
    let outcome = sasl_frame(stream).await?;
    match Performative::read(&outcome) {
        Ok((SASL_OUTCOME, fields)) => match fields.ubyte(&outcome, 0) {
            Some(0) => Ok(()),
            Some(code) => Err(SaslError::Rejected(code)),
            None => Err(SaslError::NotSasl),
        },
        _ => Err(SaslError::NotSasl),
    }
}

/// Reads the next SASL frame and returns its body. The frame guard has already checked the frame.
async fn sasl_frame(stream: &mut GuardedStream) -> Result<Vec<u8>, SaslError> {
    let mut header = [0; 8];
    stream.read_exact(&mut header).await?;
    let size = u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize;
    if header[5] != 1 || !(8..=1024).contains(&size) {
        return Err(SaslError::NotSasl);
    }
    let mut body = vec![0; size - 8];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Encodes the frame `sasl-init(mechanism = EXTERNAL, initial-response = "")`.
fn sasl_init() -> Vec<u8> {
    let mut list = vec![2, 0xa3, EXTERNAL.len() as u8]; // Two fields, of which the first is a short symbol.
    list.extend_from_slice(EXTERNAL.as_bytes());
    list.extend_from_slice(&[0xa0, 0]); // An empty initial response requests the certificate's identity.
    let mut frame = vec![
        0,
        0,
        0,
        0,
        2,
        1,
        0,
        0,
        0x00,
        0x53,
        0x41,
        0xc0,
        list.len() as u8,
    ];
    frame.extend_from_slice(&list);
    let size = frame.len() as u32;
    frame[..4].copy_from_slice(&size.to_be_bytes());
    frame
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("line", &self.monitor)
            .finish_non_exhaustive()
    }
}

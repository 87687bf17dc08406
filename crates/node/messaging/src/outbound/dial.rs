//! Opens an outbound connection to a peer: TCP, TLS, verification of the peer's name, AMQP, and the
//! sending link.

use std::io;
use std::time::Duration;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::{Connection, Sender, Session};
use quorate_identity::{X500Name, server_name};
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use crate::amqp::frame_guard::{MAX_FRAME_BYTES, Side};
use crate::amqp::message::{address_of, returned_witness};
use crate::amqp::sasl::authenticate;
use crate::amqp::stream::{GuardedStream, StreamMonitor};
use crate::amqp::{CLOSE_TIMEOUT, FRAME_QUEUE_CAPACITY, describe_close};
use crate::context::Context;
use crate::queues::QueueError;
use crate::streams::Generation;
use crate::transport::accept::{peer_path, with_readable_reason};
use crate::transport::{BoxStream, ConnectError, HostAndPort, connect_to_node};
use crate::tunnel::frame::{DialRequest, OpenRequest};
use crate::tunnel::hub::OpenError;
use crate::tunnel::node::report_handshake;

/// How long a connection attempt runs before another one starts in parallel. The first attempt then
/// no longer counts against `Options::max_dialing`.
pub(super) const DIAL_STAGGER: Duration = Duration::from_millis(500);

/// An open AMQP sending link to a peer, with its session and connection.
pub(super) struct Link {
    pub(super) sender: Sender,
    /// Held because dropping it would end the AMQP session.
    _session: SessionHandle<()>,
    pub(super) connection: ConnectionHandle<()>,
    pub(super) monitor: StreamMonitor,
    /// Determines which streams the link may carry.
    pub(super) generation: Generation,
}

/// An error from opening a connection to a peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("timed out connecting to {0}")]
    Timeout(HostAndPort),
    #[error("the TLS handshake with {0} failed")]
    Tls(HostAndPort, #[source] io::Error),
    #[error("cannot connect to {0} through the firewall")]
    Firewall(HostAndPort, #[source] OpenError),
    #[error("{address} is not the expected node {requested}: {found}")]
    WrongPeer { address: HostAndPort, requested: X500Name, found: String },
    #[error("{address} rejected the AMQP connection at the {step} step: {reason}")]
    Amqp { address: HostAndPort, step: &'static str, reason: String },
    #[error(transparent)]
    Witness(QueueError),
}

/// Opens a connection to `peer` at `address`, within the connect timeout. Dropping the future
/// closes the partly opened connection.
pub(super) async fn dial(
    context: &Context,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<Link, DialError> {
    let limit = context.options.connect_timeout;
    let opened = timeout(limit, open_link(context, peer, address)).await;
    opened.map_err(|_| DialError::Timeout(address.clone()))?
}

async fn open_link(
    context: &Context,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<Link, DialError> {
    let tls = connect_tls_hedged(context, peer, address).await?;
    let max_message = context.options.max_encoded_bytes();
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
    let own_id = context.options.own_name.sni_hash();
    let mut connection = Connection::builder()
        .container_id(own_id.clone())
        .hostname(Some(peer.sni_hash().as_str()))
        .max_frame_size(MAX_FRAME_BYTES as u32)
        .channel_max(0)
        .idle_time_out(context.options.idle_timeout_millis())
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .open_with_stream(stream)
        .await
        .map_err(|error| amqp_error("open", error_chain(&error)))?;
    let mut session = Session::builder()
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .begin(&mut connection)
        .await
        .map_err(|error| amqp_error("session", error_chain(&error)))?;
    // Read this before the link attaches, which is when the peer reads its witnesses and stored
    // messages.
    let generation = context.streams.generation();
    let attached = Sender::builder()
        .name(format!("{own_id}-to-{}", peer.sni_hash()))
        .target(address_of(peer))
        .sender_settle_mode(SenderSettleMode::Unsettled)
        .max_message_size(max_message)
        .attach(&mut session)
        .await;
    match attached {
        Ok(sender) => {
            let witness = sender.properties(|properties| returned_witness(properties.as_ref()));
            let checked = context.queue.check_witnesses(peer.clone(), witness).await;
            checked.map_err(DialError::Witness)?;
            Ok(Link { sender, _session: session, connection, monitor, generation })
        }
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

/// Like [`connect_tls`], but makes further attempts, one at a time, while the first one hangs. A
/// load balancer may have passed it to a frozen instance, whose kernel still accepts connections.
///
/// The first attempt is never cut short, so a slow link works too. Only the TLS handshake is
/// hedged, because a second AMQP link would supersede the first.
async fn connect_tls_hedged(
    context: &Context,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<BoxStream, DialError> {
    let started = Instant::now();
    let hedge = async {
        sleep(DIAL_STAGGER).await;
        loop {
            // Back off, in case the peer is only overloaded.
            let deadline = Instant::now() + DIAL_STAGGER.max(started.elapsed() / 4);
            let attempt = Box::pin(connect_tls(context, peer, address));
            if let Ok(Ok(stream)) = timeout_at(deadline, attempt).await {
                return stream;
            }
            sleep_until(deadline).await;
        }
    };
    tokio::select! {
        biased;
        first = connect_tls(context, peer, address) => first,
        stream = hedge => Ok(stream),
    }
}

/// Opens a TLS connection to `address`, directly or through a firewall bridge, and verifies the
/// peer's legal name.
pub(crate) async fn connect_tls(
    context: &Context,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<BoxStream, DialError> {
    let security = &context.security;
    let (stream, expected, found) = if let Some(bridges) = &context.bridges {
        let expected = security.serving_names(peer);
        let request = OpenRequest::Dial(DialRequest {
            address: address.to_string(),
            requested: peer.clone(),
            identity: context.options.own_name.clone(),
        });
        let tunnel = bridges
            .open(None, &request)
            .await
            .map_err(|error| DialError::Firewall(address.clone(), error))?;
        let connector = TlsConnector::from(security.client_config(&expected));
        let handshake = async {
            let connected = connector.connect(server_name(peer), tunnel).into_fallible().await;
            report_handshake(connected.map(Into::into)).await
        };
        let (stream, path) = Box::pin(handshake)
            .await
            .map_err(|error| DialError::Tls(address.clone(), with_readable_reason(error)))?;
        (stream, expected, Ok(path))
    } else {
        let tcp = connect_to_node(address).await?;
        let expected = security.serving_names(peer);
        let tls = TlsConnector::from(security.client_config(&expected))
            .connect(server_name(peer), tcp)
            .await
            .map_err(|error| DialError::Tls(address.clone(), with_readable_reason(error)))?;
        let found = peer_path(tls.get_ref().1);
        (Box::new(tls) as BoxStream, expected, found)
    };
    // The TLS verifier has already rejected other names. This independent
    // second check exists because sending one organisation's messages to another would be the worst
    // possible failure here.
    let found = match found {
        Ok(path) if expected.contains(path.name()) => {
            return Ok(context.open.register(stream, path));
        }
        Ok(path) => format!("it is {}", path.name()),
        Err(error) => error_chain(&error),
    };
    Err(DialError::WrongPeer { address: address.clone(), requested: peer.clone(), found })
}

impl Link {
    /// Closes the connection, with an AMQP close if `graceful` and immediately otherwise. Returns
    /// the peer's reason or the stream's error, if there is one.
    pub(super) async fn close(mut self, graceful: bool) -> Option<String> {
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

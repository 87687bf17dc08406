//! The AMQP client that connects a session to one broker.
//!
//! It has three links: a receiver on a temporary queue, a receiver on the control address, and a
//! sender on the anonymous relay, which routes each message by its `to` property. Each link has its
//! own connection, because the frame guard that protects the AMQP library admits only one.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::receiver::CreditMode;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::types::messaging::{self, Data, Properties, Source, Target, TerminusExpiryPolicy};
use fe2o3_amqp::types::primitives::{Binary, Symbol};
use fe2o3_amqp::{Connection, Receiver, Sender};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Backoff, Shutdown};
use rustls::pki_types::ServerName;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::Shared;
use super::config::BrokerConnector;
use super::message::{MAX_CHUNK_BYTES, Message};
use super::session::{Outgoing, Session};
use crate::amqp::frame_guard::{MAX_FRAME_BYTES, Side};
use crate::amqp::stream::{GuardedStream, StreamMonitor};
use crate::options::MESSAGE_OVERHEAD_BYTES;
use crate::transport::{BoxStream, ConnectError, HostAndPort, connect, sanitise};

/// Timeout for opening all three links.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a broker that delivers nothing, not even probes, counts as lost. Unlike
/// AMQP heartbeats, this also detects a broker that blocks publishers for lack of memory or disk.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// The link credit of each receiver, in messages.
const CREDIT: u32 = 256;
const MAX_MESSAGE_BYTES: u64 = (MAX_CHUNK_BYTES + MESSAGE_OVERHEAD_BYTES) as u64;

/// The reason why a broker cannot be used.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the connection or its TLS handshake failed")]
    Transport(#[from] io::Error),
    #[error("the connection attempt timed out")]
    Timeout,
    #[error("cannot {step}: {reason}")]
    Amqp { step: &'static str, reason: String },
    #[error("it did not create a temporary queue; use a broker that supports dynamic sources")]
    NoInbox,
    #[error("it has delivered no message for {DELIVERY_TIMEOUT:?}; check its resource alarms")]
    Silent,
}

/// Keeps a session with the broker at `address` until shutdown.
pub(super) async fn maintain(
    connector: Arc<BrokerConnector>,
    address: HostAndPort,
    shared: Arc<Shared>,
    shutdown: Shutdown,
) {
    let mut retries = 0_u32;
    let mut last_logged = None;
    loop {
        let mut is_usable = false;
        let on_usable = || {
            is_usable = true;
            shared.usable.send_modify(|count| *count += 1);
            tracing::info!(broker = %address, "connected to the broker");
        };
        let outcome = Box::pin(serve(&connector, &address, &shared, &shutdown, on_usable)).await;
        let Err(error) = outcome else {
            return;
        };
        if is_usable {
            shared.usable.send_modify(|count| *count -= 1);
            retries = 0;
            last_logged = None;
        }
        let reason = error_chain(&error);
        if last_logged.as_ref() != Some(&reason) {
            tracing::warn!(broker = %address, "cannot use the broker: {reason}; retrying");
            last_logged = Some(reason);
        }
        let delay = shared.entropy.jitter(RECONNECT_BACKOFF.delay(retries));
        if shutdown.run(sleep(delay)).await.is_none() {
            return;
        }
        retries = retries.saturating_add(1);
    }
}

/// Runs one session until shutdown or an error. Calls `on_usable` when both receivers work.
async fn serve(
    connector: &BrokerConnector,
    address: &HostAndPort,
    shared: &Shared,
    shutdown: &Shutdown,
    on_usable: impl FnOnce(),
) -> Result<(), ConnectionError> {
    let control_address = &connector.config.control_address;
    let id = hex::encode(shared.entropy.bytes::<8>());
    let open = |name, side| Transport::open(connector, address, format!("{name}-{id}"), side);
    let attach = async {
        let temporary = Source::builder()
            .dynamic(true)
            .expiry_policy(TerminusExpiryPolicy::LinkDetach)
            .capabilities(vec![Symbol::from("temporary-queue")])
            .build();
        let inbox = open("quorate-inbox", Side::Receiver).await?;
        let inbox = inbox.receiver(temporary, "create a temporary queue").await?;
        let control = open("quorate-control", Side::Receiver).await?;
        let step = "subscribe to controlAddress";
        let control = control.receiver(control_address.clone().into(), step).await?;
        let sender = open("quorate-sender", Side::Sender).await?.sender().await?;
        Ok::<_, ConnectionError>((inbox, control, sender))
    };
    let Some(attached) = shutdown.run(timeout(CONNECT_TIMEOUT, Box::pin(attach))).await else {
        return Ok(());
    };
    let (mut inbox, mut control, mut sender) = attached.map_err(|_| ConnectionError::Timeout)??;
    let source = inbox.link.source().as_ref();
    let inbox_address = source.and_then(|source| source.address.clone());
    let (session, deliver, outgoing) = Session::new(
        inbox.transport.broker,
        inbox_address.ok_or(ConnectionError::NoInbox)?,
        control_address.clone(),
        shared.role.subscribe(),
        shared.entropy.clone(),
    );
    let receive = async {
        tokio::try_join!(inbox.receive(&deliver), control.receive(&deliver))?;
        on_usable();
        tokio::select! {
            failed = inbox.receive_all(&deliver) => failed,
            failed = control.receive_all(&deliver) => failed,
        }
    };
    tokio::select! {
        () = session.run(shutdown) => Ok(()),
        Err(error) = receive => Err(error),
        sent = sender.send_all(outgoing) => sent,
    }
}

/// An AMQP connection with one session. Dropping it aborts the connection.
struct Transport {
    session: SessionHandle<()>,
    _connection: ConnectionHandle<()>,
    monitor: StreamMonitor,
    broker: SocketAddr,
}

struct Link<T> {
    link: T,
    transport: Transport,
}

fn amqp_error(step: &'static str, monitor: &StreamMonitor, error: &dyn Error) -> ConnectionError {
    // The stream's error is more informative than the AMQP library's.
    let reason = sanitise(&monitor.failure().unwrap_or_else(|| error_chain(error)));
    ConnectionError::Amqp { step, reason }
}

impl Transport {
    async fn open(
        connector: &BrokerConnector,
        address: &HostAndPort,
        container: String,
        side: Side,
    ) -> Result<Self, ConnectionError> {
        let tcp = connect(address).await?;
        let broker = tcp.peer_addr()?;
        let stream: BoxStream = match &connector.tls {
            Some(tls) => {
                let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(tls.clone()).connect(name, tcp).await?)
            }
            None => Box::new(tcp),
        };
        let (stream, monitor) = GuardedStream::new(stream, side, MAX_MESSAGE_BYTES);
        let mut connection = Connection::builder()
            .container_id(container)
            .hostname(Some(address.host.as_str()))
            .max_frame_size(MAX_FRAME_BYTES as u32)
            .channel_max(0)
            .sasl_profile(SaslProfile::Plain {
                username: connector.config.user.clone(),
                password: connector.config.password.expose().to_owned(),
            })
            .open_with_stream(stream)
            .await
            .map_err(|error| amqp_error("log in", &monitor, &error))?;
        let session = fe2o3_amqp::Session::begin(&mut connection)
            .await
            .map_err(|error| amqp_error("begin a session", &monitor, &error))?;
        Ok(Self { session, _connection: connection, monitor, broker })
    }

    async fn receiver(
        mut self,
        source: Source,
        step: &'static str,
    ) -> Result<Link<Receiver>, ConnectionError> {
        let link = Receiver::builder()
            .name("receiver")
            .source(source)
            .credit_mode(CreditMode::Auto(CREDIT))
            .auto_accept(true)
            .attach(&mut self.session)
            .await
            .map_err(|error| amqp_error(step, &self.monitor, &error))?;
        let transport = self;
        Ok(Link { link, transport })
    }

    async fn sender(mut self) -> Result<Link<Sender>, ConnectionError> {
        // Only the peer's acknowledgement counts, so none is requested from the broker.
        let link = Sender::builder()
            .name("sender")
            .target(Target::default())
            .sender_settle_mode(SenderSettleMode::Settled)
            .attach(&mut self.session)
            .await
            .map_err(|error| amqp_error("attach to the anonymous relay", &self.monitor, &error))?;
        let transport = self;
        Ok(Link { link, transport })
    }
}

impl Link<Receiver> {
    async fn receive(&mut self, deliver: &mpsc::Sender<Message>) -> Result<(), ConnectionError> {
        let monitor = &self.transport.monitor;
        let delivery = timeout(DELIVERY_TIMEOUT, self.link.recv::<Data>())
            .await
            .map_err(|_| ConnectionError::Silent)?
            .map_err(|error| amqp_error("receive", monitor, &error))?;
        monitor.message_consumed();
        match Message::decode(&delivery.body().0) {
            // The send fails only if the session has ended.
            Some(message) => drop(deliver.send(message).await),
            None => tracing::debug!("ignored a malformed message from the broker"),
        }
        Ok(())
    }

    async fn receive_all(&mut self, deliver: &mpsc::Sender<Message>) -> Result<!, ConnectionError> {
        loop {
            self.receive(deliver).await?;
        }
    }
}

impl Link<Sender> {
    async fn send_all(&mut self, mut outgoing: Outgoing) -> Result<(), ConnectionError> {
        while let Some((to, message)) = outgoing.next().await {
            let message = messaging::Message::builder()
                .properties(Properties::builder().to(to).build())
                .data(Binary::from(message.encode()))
                .build();
            let sent = self.link.send(message).await;
            sent.map_err(|error| amqp_error("send", &self.transport.monitor, &error))?;
        }
        Ok(())
    }
}

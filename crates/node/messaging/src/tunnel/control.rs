//! The protocol on the control connection between a firewall bridge and a float or node. It is the
//! same at both ends.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_identity::{Identity, RemoteError, RemoteSigner, SecureHash, SigningKey, TlsParty};
use quorate_runtime::tasks::{error_chain, lock};
use tokio::io::split;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::frame::{ControlFrame, MAX_ANNOUNCED_ROOTS, Service, read_frame, write_frame};
use super::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT};
use crate::transport::{Stream, sanitise};

/// Maximum number of frames queued for writing on a firewall bridge's control connection.
const MAX_QUEUED_FRAMES: usize = 512;
/// Maximum number of outstanding TLS signing requests from one end of a bridge's control
/// connection.
const MAX_PENDING_SIGNATURES: usize = 256;
/// End-to-end timeout for a firewall's request that the node sign a TLS handshake. It is longer
/// than most HSMs need, and shorter than a peer's handshake timeout.
const SIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why the node's key did not sign a TLS handshake for the firewall. Its text is sent to
/// the requesting process.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignError {
    #[error("the firewall link to the holder of the TLS key is down")]
    LinkDown,
    #[error("the firewall link broke during a TLS signing request")]
    LinkBroke,
    #[error("too many concurrent signing requests for TLS handshakes on the firewall link")]
    TooManyRequests,
    #[error("the signing request timed out on the firewall link to the holder of the TLS key")]
    Timeout,
    #[error("no bridge currently serves the node whose TLS key must sign the handshake")]
    NoBridge,
    #[error("no node with this identity is connected")]
    NoNode,
    #[error("this process has no keys for signing peer handshakes")]
    NoKeys,
    #[error("the requested key is not this node's TLS key")]
    WrongKey,
    #[error("only TLS 1.3 handshakes are signed")]
    NotHandshake,
    #[error("only TLS server handshakes are signed for the other end of this firewall link")]
    NotServerHandshake,
    #[error(transparent)]
    Key(Box<dyn Error + Send + Sync>),
    /// The remote bridge or node did not sign the TLS handshake. Holds the reason that it sent.
    #[error("{0}")]
    Remote(String),
}

pub(crate) type SignFuture = BoxFuture<'static, Result<Vec<u8>, SignError>>;

/// Produces TLS handshake signatures, either locally or by forwarding the request towards the node.
pub(crate) trait Signer: Send + Sync {
    /// Signs the TLS handshake `message` with the key of the certificate whose fingerprint is
    /// `key`.
    fn sign(&self, key: SecureHash, message: Vec<u8>) -> SignFuture;
}

/// Handles the requests that arrive on a firewall bridge's control connection.
pub(crate) trait ControlHandler: Signer {
    /// Replaces the set of node TLS identities that the remote node or bridge has announced.
    fn set_services(&self, services: Vec<Service>);
}

/// A handle for sending requests on the control connection between a firewall bridge and a float or
/// node. Its requests fail once the connection has closed.
pub(crate) struct Control {
    frames: mpsc::Sender<ControlFrame>,
    pending: Mutex<PendingSignatures>,
    last_received: Mutex<Instant>,
}

#[derive(Default)]
struct PendingSignatures {
    last_id: u64,
    responders: BTreeMap<u64, oneshot::Sender<Result<Vec<u8>, SignError>>>,
}

impl Control {
    /// Creates a control connection's handle, and the outgoing frame queue for [`Control::run`].
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<ControlFrame>) {
        let (frames, queue) = mpsc::channel(MAX_QUEUED_FRAMES);
        let control =
            Self { frames, pending: Mutex::default(), last_received: Mutex::new(Instant::now()) };
        (Arc::new(control), queue)
    }

    /// Returns the time since the last frame arrived.
    pub(crate) fn idle_time(&self) -> Duration {
        lock(&self.last_received).elapsed()
    }

    /// Sends the remote bridge or float the list of node TLS identities that this process serves.
    pub(crate) async fn announce(&self, mut services: Vec<Service>) {
        let mut roots = 0;
        services.retain(|service| {
            roots += service.roots.len();
            roots <= MAX_ANNOUNCED_ROOTS
        });
        if roots > MAX_ANNOUNCED_ROOTS {
            tracing::error!(
                "only {MAX_ANNOUNCED_ROOTS} of {roots} pairs of identity and root can be announced"
            );
        }
        // The send fails only if the connection has closed.
        let _ = self.frames.send(ControlFrame::Announce(services)).await;
    }

    /// Requests a TLS handshake signature from the remote bridge or node. If the future is dropped,
    /// the response is discarded.
    pub(crate) async fn sign(
        &self,
        key: SecureHash,
        message: Vec<u8>,
    ) -> Result<Vec<u8>, SignError> {
        let (responder, response) = oneshot::channel();
        let id = {
            let mut pending = lock(&self.pending);
            if self.frames.is_closed() {
                return Err(SignError::LinkDown);
            }
            if pending.responders.len() >= MAX_PENDING_SIGNATURES {
                // Free the slots of requests whose callers have stopped waiting.
                pending.responders.retain(|_, responder| !responder.is_closed());
                if pending.responders.len() >= MAX_PENDING_SIGNATURES {
                    return Err(SignError::TooManyRequests);
                }
            }
            pending.last_id += 1;
            let id = pending.last_id;
            pending.responders.insert(id, responder);
            id
        };
        let request = async {
            let frame = ControlFrame::Sign { id, key, message };
            let sent = self.frames.send(frame).await;
            sent.map_err(|_| SignError::LinkDown)?;
            // The queue also closes when `run` is cancelled. The timeout cannot cover that case,
            // because timers stop at shutdown while a `RemoteKey` still blocks its thread.
            tokio::select! {
                biased;
                response = response => response.map_err(|_| SignError::LinkBroke)?,
                () = self.frames.closed() => Err(SignError::LinkBroke),
            }
        };
        timeout(SIGN_TIMEOUT, request).await.unwrap_or_else(|_| {
            lock(&self.pending).responders.remove(&id);
            Err(SignError::Timeout)
        })
    }

    /// Exchanges firewall control frames on `stream` until the connection fails, and returns the
    /// reason.
    pub(crate) async fn run(
        &self,
        stream: impl Stream,
        mut queue: mpsc::Receiver<ControlFrame>,
        handler: &dyn ControlHandler,
    ) -> String {
        let (mut input, mut output) = split(stream);
        let (frame_sender, mut frames) = mpsc::channel(1);
        let read = async {
            loop {
                match timeout(HEARTBEAT_TIMEOUT, read_frame::<ControlFrame>(&mut input)).await {
                    Ok(Ok(frame)) => {
                        *lock(&self.last_received) = Instant::now();
                        if frame_sender.send(frame).await.is_err() {
                            return "the control connection has closed".to_owned();
                        }
                    }
                    Ok(Err(error)) => return error_chain(&error),
                    Err(_) => return format!("nothing was received for {HEARTBEAT_TIMEOUT:?}"),
                }
            }
        };
        let write = async {
            loop {
                let frame = match timeout(HEARTBEAT_INTERVAL, queue.recv()).await {
                    Ok(Some(frame)) => frame,
                    Ok(None) => return "the link is no longer needed".to_owned(),
                    Err(_) => ControlFrame::Heartbeat,
                };
                match timeout(HEARTBEAT_TIMEOUT, write_frame(&mut output, &frame)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return error_chain(&error),
                    Err(_) => return "timed out writing to the control connection".to_owned(),
                }
            }
        };
        let dispatch = async {
            let mut signing = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some((id, outcome)) = signing.next(), if !signing.is_empty() => {
                        let _ = self.frames.send(ControlFrame::Signed { id, outcome }).await;
                    }
                    frame = frames.recv() => match frame {
                        Some(ControlFrame::Heartbeat) => {}
                        Some(ControlFrame::Announce(services)) => handler.set_services(services),
                        Some(ControlFrame::Sign { id, .. })
                            if signing.len() >= MAX_PENDING_SIGNATURES =>
                        {
                            let outcome = Err(SignError::TooManyRequests.to_string());
                            let _ = self.frames.send(ControlFrame::Signed { id, outcome }).await;
                        }
                        Some(ControlFrame::Sign { id, key, message }) => {
                            let signature = handler.sign(key, message);
                            signing.push(async move {
                                (id, signature.await.map_err(|error| error.to_string()))
                            });
                        }
                        Some(ControlFrame::Signed { id, outcome }) => {
                            if let Some(responder) = lock(&self.pending).responders.remove(&id) {
                                // The caller may have stopped waiting.
                                let remote = |text: String| SignError::Remote(sanitise(&text));
                                let _ = responder.send(outcome.map_err(remote));
                            }
                        }
                        None => return "the control connection has closed".to_owned(),
                    }
                }
            }
        };
        tokio::select! {
            reason = read => reason,
            reason = write => reason,
            reason = dispatch => reason,
        }
    }
}

impl Signer for Arc<Control> {
    fn sign(&self, key: SecureHash, message: Vec<u8>) -> SignFuture {
        let control = Arc::clone(self);
        Box::pin(async move { Control::sign(&control, key, message).await })
    }
}

/// Builds TLS credentials for the node identity `service` that delegate signing to `signer`.
pub(crate) fn remote_tls_party(service: &Service, signer: Arc<dyn Signer>) -> io::Result<TlsParty> {
    let public = service.path.public_key().clone();
    let key = RemoteKey { key: service.key(), signer };
    let key = SigningKey::remote(public, Arc::new(key));
    let identity = Identity::new(key, service.path.clone()).map_err(io::Error::other)?;
    Ok(TlsParty::new(identity, service.trust()?)
        .with_served_names(service.names.clone())
        .tls13_only())
}

/// A proxy for a node's TLS key, with which the firewall has the node sign its handshakes.
///
/// The TLS library signs synchronously, so the thread blocks while other runtime threads take over
/// its tasks. The number of blocked threads is limited where the TLS library requests the
/// signature, for all remote keys together.
struct RemoteKey {
    key: SecureHash,
    signer: Arc<dyn Signer>,
}

impl RemoteSigner for RemoteKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError> {
        let signature = self.signer.sign(self.key, message.to_vec());
        tokio::task::block_in_place(|| Handle::current().block_on(signature))
            .map_err(|error| RemoteError { reason: error.to_string(), transient: true })
    }
}

impl fmt::Debug for RemoteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteKey").field("key", &self.key).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn signing_fails_at_once_when_the_connection_is_cancelled() {
        let (control, mut queue) = Control::new();
        let request = Control::sign(&control, SecureHash::sha256(b"key"), Vec::new());
        let (outcome, _) = tokio::join!(request, async move { queue.recv().await });
        assert!(matches!(outcome, Err(SignError::LinkBroke)), "{outcome:?}");
    }
}

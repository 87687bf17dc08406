//! The protocol on the tunnel's control connection, which is the same at both ends.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_identity::{RemoteError, RemoteSigner, SecureHash};
use quorate_runtime::tasks::error_chain;
use tokio::io::split;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::frame::{ControlFrame, MAX_SERVICES, Service, read_frame, sanitise, write_frame};
use super::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Stream};
use crate::service::lock;

/// Maximum number of control frames that are queued for writing.
const MAX_QUEUED_FRAMES: usize = 512;
/// Maximum number of outstanding signing requests from one side of a control connection.
const MAX_PENDING_SIGNATURES: usize = 256;
/// End-to-end timeout for a signing request through the tunnel. It is longer than most HSMs need,
/// and shorter than a peer's handshake timeout.
const SIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// Produces TLS handshake signatures, either locally or by forwarding the request.
pub(crate) trait Signer: Send + Sync {
    /// Signs the TLS handshake `message` with the key of the certificate whose fingerprint is
    /// `key`.
    fn sign(
        &self,
        key: SecureHash,
        message: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>>;
}

/// Handles the requests that arrive on a control connection.
pub(crate) trait ControlHandler: Signer {
    /// Replaces the set of identities that the other end of the connection serves.
    fn set_services(&self, services: Vec<Service>);
}

/// A handle for sending requests on a control connection. Its requests fail once the connection has
/// closed.
pub(crate) struct Control {
    frames: mpsc::Sender<ControlFrame>,
    pending: Mutex<PendingSignatures>,
}

#[derive(Default)]
struct PendingSignatures {
    last_id: u64,
    closed: bool,
    responders: BTreeMap<u64, oneshot::Sender<Result<Vec<u8>, String>>>,
}

impl Control {
    /// Creates a handle and the queue of outgoing frames to pass to [`Control::run`].
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<ControlFrame>) {
        let (frames, queue) = mpsc::channel(MAX_QUEUED_FRAMES);
        let control = Self {
            frames,
            pending: Mutex::default(),
        };
        (Arc::new(control), queue)
    }

    /// Announces the identities that this end of the connection serves.
    pub(crate) async fn announce(&self, mut services: Vec<Service>) {
        if services.len() > MAX_SERVICES {
            tracing::error!(
                "{} identities are served, but only {MAX_SERVICES} can be announced",
                services.len()
            );
            services.truncate(MAX_SERVICES);
        }
        // The send fails only if the connection has closed.
        let _ = self.frames.send(ControlFrame::Announce(services)).await;
    }

    /// Requests a signature from the other end of the connection. If the future is dropped, the
    /// response is discarded.
    pub(crate) async fn sign(&self, key: SecureHash, message: Vec<u8>) -> Result<Vec<u8>, String> {
        let (responder, response) = oneshot::channel();
        let id = {
            let mut pending = lock(&self.pending);
            if pending.closed {
                return Err("the link is down".to_owned());
            }
            if pending.responders.len() >= MAX_PENDING_SIGNATURES {
                // Free the slots of requests whose callers have stopped waiting.
                pending
                    .responders
                    .retain(|_, responder| !responder.is_closed());
                if pending.responders.len() >= MAX_PENDING_SIGNATURES {
                    return Err("too many concurrent signing requests".to_owned());
                }
            }
            pending.last_id += 1;
            let id = pending.last_id;
            pending.responders.insert(id, responder);
            id
        };
        let request = async {
            let sent = self
                .frames
                .send(ControlFrame::Sign { id, key, message })
                .await;
            sent.map_err(|_| "the link is down".to_owned())?;
            response
                .await
                .unwrap_or_else(|_| Err("the link broke".to_owned()))
        };
        match timeout(SIGN_TIMEOUT, request).await {
            Ok(outcome) => outcome,
            Err(_) => {
                lock(&self.pending).responders.remove(&id);
                Err("the signing request timed out".to_owned())
            }
        }
    }

    /// Exchanges control frames on `stream` until the connection fails, and returns the reason.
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
                        Some(ControlFrame::Sign { id, .. }) if signing.len() >= MAX_PENDING_SIGNATURES => {
                            let outcome = Err("too many concurrent signing requests".to_owned());
                            let _ = self.frames.send(ControlFrame::Signed { id, outcome }).await;
                        }
                        Some(ControlFrame::Sign { id, key, message }) => {
                            let signature = handler.sign(key, message);
                            signing.push(async move { (id, signature.await) });
                        }
                        Some(ControlFrame::Signed { id, outcome }) => {
                            if let Some(dispatch) = lock(&self.pending).responders.remove(&id) {
                                // The caller may have stopped waiting.
                                let _ = dispatch.send(outcome.map_err(|reason| sanitise(&reason)));
                            }
                        }
                        None => return "the control connection has closed".to_owned(),
                    }
                }
            }
        };
        let reason = tokio::select! {
            reason = read => reason,
            reason = write => reason,
            reason = dispatch => reason,
        };
        let mut pending = lock(&self.pending);
        pending.closed = true;
        pending.responders.clear();
        reason
    }
}

impl Signer for Arc<Control> {
    fn sign(
        &self,
        key: SecureHash,
        message: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let control = Arc::clone(self);
        Box::pin(async move { Control::sign(&control, key, message).await })
    }
}

/// A TLS key that is held at the other end of the tunnel and signs handshakes for this end.
///
/// The TLS library signs synchronously, so the thread blocks while other runtime threads take over
/// its tasks. The number of blocked threads is limited where the TLS library requests the
/// signature, for all remote keys together.
pub(crate) struct RemoteKey {
    pub(crate) key: SecureHash,
    pub(crate) signer: Arc<dyn Signer>,
}

impl RemoteSigner for RemoteKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError> {
        let signature = self.signer.sign(self.key, message.to_vec());
        tokio::task::block_in_place(|| Handle::current().block_on(signature)).map_err(|reason| {
            RemoteError {
                reason,
                transient: true,
            }
        })
    }
}

impl fmt::Debug for RemoteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteKey")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

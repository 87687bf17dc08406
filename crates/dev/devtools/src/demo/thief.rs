//! A dishonest member that asks a notary's workers to sign a second spend of consumed states.
//!
//! A node has no flow that does this, so the thief is not a node. It runs in the demo's process,
//! and uses the keys of a bootstrapped member to exchange ordinary peer messages with the workers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use quorate_flow::standard::NOTARISE;
use quorate_flow::{Envelope, Owner, SessionId, SessionMessage};
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD,
};
use quorate_identity::{NodeKeys, UnixTime, X500Name};
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError, RequestDigest,
    TransactionBuilder, WireTransaction,
};
use quorate_messaging::{
    DeliveryError, Durable, Epoch, Handle, Inbound, Incoming, MessageId, Messaging, Options,
    OutboundQueue, Outgoing, PerStream, QueueError, Security, StreamNumber,
};
use quorate_runtime::tasks::lock;
use quorate_runtime::{Clock, Entropy, Tasks};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::FLOW_TIMEOUT;
use crate::local_network::LocalNode;

/// Timeout for closing the thief's connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Thief {
    keys: NodeKeys,
    queues: Arc<Queues>,
    messaging: Handle,
    tasks: Tasks,
}

impl Thief {
    /// Listens in place of `member`, which must never be started.
    pub(super) fn start(member: &LocalNode) -> Result<Self> {
        let keys = NodeKeys::load(
            &member.directory.join("certificates"),
            DEVELOPMENT_KEY_STORE_PASSWORD,
            DEVELOPMENT_TRUST_STORE_PASSWORD,
        )?;
        let queues = Arc::new(Queues {
            epoch: Entropy::system().bytes(),
            sent: Mutex::default(),
            awaited: Mutex::default(),
        });
        let address = (member.ports.host, member.ports.p2p).into();
        let clock = Arc::new(|| UnixTime(Clock::system().now_seconds()));
        let messaging = Messaging::bind(
            Options::new(member.name.clone(), address),
            Security::from_node_keys(&keys, clock),
            queues.clone(),
            queues.clone(),
            Entropy::system(),
        )?;
        let tasks = Tasks::new("thief");
        Ok(Self { keys, queues, messaging: messaging.start(&tasks), tasks })
    }

    /// Asks `worker` to sign a new transaction with the inputs of `original`. Returns the error in
    /// the notary's signed refusal, or `None` if the notary signed the transaction.
    pub(super) async fn spend_again(
        &self,
        original: &WireTransaction,
        worker: &LocalNode,
    ) -> Result<Option<NotaryError>> {
        let notary = original.notary().context("the payment has no notary")?;
        let mut builder = TransactionBuilder::new(notary.clone());
        for input in original.inputs() {
            builder = builder.add_input(*input);
        }
        // A non-validating notary sees no outputs or commands, so it suffices that the ID differs.
        for command in original.commands() {
            builder = builder.add_command(command.clone());
        }
        let payload = NotarisationPayload::filtered(&builder.build(Entropy::system().bytes())?)?;
        let key = self.keys.legal_identity().key();
        let request =
            NotarisationMessage { request_signature: payload.request().try_sign(key)?, payload };
        let request = request.encode();
        let digest = RequestDigest::new(self.keys.name(), &request);
        let decision = async {
            loop {
                match self.ask(worker, request.clone()).await? {
                    NotarisationResponse::Signed(_) => return Ok(None),
                    NotarisationResponse::SignedRefusal(refusal) => {
                        let is_valid = refusal.is_valid(&notary.owning_key, &digest);
                        ensure!(is_valid, "the refusal does not have the notary's signature");
                        return Ok(Some(refusal.error));
                    }
                    NotarisationResponse::Refused(NotaryError::Overloaded {
                        retry_after_millis,
                    }) => sleep(Duration::from_millis(retry_after_millis)).await,
                    NotarisationResponse::Refused(error) => bail!("unsigned refusal: {error}"),
                }
            }
        };
        let failure = || format!("{} did not decide the double spend", worker.label);
        let decided = timeout(FLOW_TIMEOUT, decision).await;
        decided.with_context(failure)?.with_context(failure)
    }

    /// Sends a request in a new session, and returns the response.
    async fn ask(&self, worker: &LocalNode, request: Vec<u8>) -> Result<NotarisationResponse> {
        let session = SessionId::from_bytes(Entropy::system().bytes());
        let body = SessionMessage::Initiate {
            flow: NOTARISE.to_owned(),
            app_version: 1,
            first: Some(request),
        };
        let from = self.keys.name().clone();
        let to = &worker.name;
        let owner = Owner::anonymous(1);
        let envelope = Envelope::new(from, to.clone(), (session, true), 0, owner, body);
        let (sender, response) = oneshot::channel();
        lock(&self.queues.awaited).insert((to.clone(), session), sender);
        self.queues.push(to, &envelope);
        let address = std::net::SocketAddr::from((worker.ports.host, worker.ports.p2p));
        self.messaging.set_addresses(to, vec![address.into()]);
        self.messaging.notify(to);
        match response.await? {
            SessionMessage::Data { payload, .. } => Ok(NotarisationResponse::decode(&payload)?),
            other => bail!("the worker ended the session with {other:?}"),
        }
    }

    pub(super) async fn stop(self) {
        self.tasks.stop(STOP_TIMEOUT).await;
    }
}

/// The thief's messages. There are only a few, so they stay in memory.
struct Queues {
    epoch: Epoch,
    /// Every message to each worker, and whether the worker has accepted it.
    sent: Mutex<BTreeMap<X500Name, Vec<(Outgoing, bool)>>>,
    /// The sessions without a response, by the name in the TLS certificate that it must come with.
    awaited: Mutex<BTreeMap<(X500Name, SessionId), oneshot::Sender<SessionMessage>>>,
}

impl Queues {
    fn push(&self, peer: &X500Name, envelope: &Envelope) {
        let mut sent = lock(&self.sent);
        let queue = sent.entry(peer.clone()).or_default();
        let stream = StreamNumber::new(envelope.partition().index()).unwrap_or_default();
        let earlier = queue.iter().filter(|(message, _)| message.id.stream == stream).count();
        let id = MessageId { stream, epoch: self.epoch, sequence: earlier as u64 + 1 };
        queue.push((Outgoing { id, body: envelope.encode().into() }, false));
    }
}

impl OutboundQueue for Queues {
    fn fetch(
        &self,
        peer: &X500Name,
        after: PerStream<u64>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Outgoing>, QueueError>> {
        let sent = lock(&self.sent);
        let queue = sent.get(peer).into_iter().flatten();
        let waiting = queue.filter(|(_, is_accepted)| !is_accepted).map(|(message, _)| message);
        let next = waiting.filter(|message| message.id.sequence > after[message.id.stream]);
        ready(Ok(next.take(limit).cloned().collect())).boxed()
    }

    fn settled(&self, peer: &X500Name, id: MessageId) {
        for (message, is_accepted) in lock(&self.sent).get_mut(peer).into_iter().flatten() {
            *is_accepted |= message.id == id;
        }
    }

    fn replace_oversized(
        &self,
        _: &X500Name,
        _: MessageId,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        ready(Err(QueueError::new(reason))).boxed()
    }
}

impl Inbound for Queues {
    fn deliver(
        &self,
        from: X500Name,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>> {
        for envelope in batch.iter().flat_map(|it| Envelope::decode(&it.body)) {
            if let Some(sender) = lock(&self.awaited).remove(&(from.clone(), envelope.session)) {
                // The request may have timed out.
                let _ = sender.send(envelope.body);
            }
        }
        ready(Ok(ready(Ok(())).boxed())).boxed()
    }
}

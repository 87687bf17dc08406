//! The node's other instances, as the targets of forwarding.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::{KeyPair, PublicKey, X500Name};
use quorate_runtime::Backoff;
use quorate_runtime::metrics::IntCounter;
use quorate_runtime::tasks::lock;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::queues::StreamNumber;
use crate::transport::HostAndPort;

/// How long relays leave an instance alone after it has failed to respond.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));

/// The time without a failure after which [`RETRY_BACKOFF`] starts again.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// The consecutive failure that is logged. The first ones also occur when an instance starts or dies.
const LOGGED_FAILURE: u32 = 5;

/// The concurrent connection attempts to one instance. More would evict each other's handshakes
/// there, so that one peer's connections could make those of all peers fail.
const MAX_DIALS: usize = 16;

/// The settings of an instance that shares its node's streams with others.
#[derive(Debug, Clone)]
pub struct ForwardingOptions {
    /// The address on which to listen for the other instances. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Authenticates this instance to the others. Generate it for each lease term and never store
    /// it, so that neither a bridge nor a copy of the node has it.
    pub key: KeyPair,
    /// Counts the messages that their owner has acknowledged.
    pub forwarded: IntCounter,
    /// Counts the messages that this instance has stored because it could not forward them.
    pub unforwarded: IntCounter,
}

/// Another active instance of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherInstance {
    /// The name under which the log refers to it.
    pub name: String,
    /// The public half of its [`ForwardingOptions::key`].
    pub key: PublicKey,
    /// The addresses of its forwarding port. All are tried at once.
    pub addresses: Vec<HostAndPort>,
    /// The streams that it owns, as one bit for each [`StreamNumber`].
    pub streams: u64,
}

/// The node's other instances.
#[derive(Default)]
pub(crate) struct Instances(Mutex<Arc<[Target]>>);

/// An instance to which messages are forwarded.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) instance: OtherInstance,
    state: Arc<TargetState>,
}

/// Shared by all relays to one instance, because a peer's reconnection replaces them.
struct TargetState {
    dials: Semaphore,
    failed_dials: Mutex<Option<Failures>>,
    /// The peers whose messages were recently not acknowledged in time. A hostile peer can cause
    /// that, so it affects no other peer.
    timeouts: Mutex<BTreeMap<X500Name, Failures>>,
}

impl Default for TargetState {
    fn default() -> Self {
        Self {
            dials: Semaphore::new(MAX_DIALS),
            failed_dials: Mutex::default(),
            timeouts: Mutex::default(),
        }
    }
}

/// Consecutive failures, and the end of their backoff.
#[derive(Clone, Copy)]
struct Failures {
    count: u32,
    retry_at: Instant,
}

impl Failures {
    /// Adds a failure to `last`. Returns `None` during its backoff, which another relay has started.
    fn after(last: Option<Self>) -> Option<Self> {
        let now = Instant::now();
        let count = match last {
            Some(last) if now < last.retry_at => return None,
            Some(last) if last.is_recent() => last.count.saturating_add(1),
            _ => 1,
        };
        Some(Self { count, retry_at: now + RETRY_BACKOFF.delay(count - 1) })
    }

    fn is_recent(&self) -> bool {
        Instant::now() < self.retry_at + FAILURE_MEMORY
    }
}

impl Instances {
    pub(crate) fn replace(&self, instances: Vec<OtherInstance>) {
        let mut targets = lock(&self.0);
        let target = |instance: OtherInstance| {
            let known = targets.iter().find(|it| it.instance.key == instance.key);
            Target { instance, state: known.map(|it| it.state.clone()).unwrap_or_default() }
        };
        *targets = instances.into_iter().map(target).collect();
    }

    pub(crate) fn current(&self) -> Arc<[Target]> {
        lock(&self.0).clone()
    }

    pub(crate) fn contains(&self, key: &PublicKey) -> bool {
        lock(&self.0).iter().any(|target| target.instance.key == *key)
    }
}

impl Target {
    pub(crate) fn owns(&self, stream: StreamNumber) -> bool {
        self.instance.streams >> stream.get() & 1 == 1
    }

    /// Waits until another connection attempt may start. Cancellation-safe.
    pub(crate) async fn acquire_dial(&self) -> SemaphorePermit<'_> {
        self.state.dials.acquire().await.expect("the semaphore is never closed")
    }

    /// Returns the end of the backoff for the messages of `peer`, if it is in the future.
    pub(crate) fn retry_at(&self, peer: &X500Name) -> Option<Instant> {
        let failed_dials = *lock(&self.state.failed_dials);
        let timeouts = lock(&self.state.timeouts).get(peer).copied();
        let ends = failed_dials.into_iter().chain(timeouts).map(|it| it.retry_at);
        ends.max().filter(|end| *end > Instant::now())
    }

    /// Starts a backoff for the messages of `peer`.
    pub(crate) fn record_timeout(&self, peer: &X500Name) {
        let mut timeouts = lock(&self.state.timeouts);
        timeouts.retain(|_, failures| failures.is_recent());
        if let Some(failures) = Failures::after(timeouts.get(peer).copied()) {
            timeouts.insert(peer.clone(), failures);
            let instance = &self.instance.name;
            tracing::debug!(instance, %peer, "forwarded messages were not acknowledged in time");
        }
    }

    /// Starts a backoff for all peers.
    pub(crate) fn record_failed_dial(&self, reason: &str) {
        let mut failed_dials = lock(&self.state.failed_dials);
        let Some(failures) = Failures::after(*failed_dials) else { return };
        *failed_dials = Some(failures);
        let instance = &self.instance.name;
        match failures.count {
            LOGGED_FAILURE => tracing::warn!(
                instance,
                reason,
                "cannot forward messages to another instance, so they take longer; check that \
                 this host can reach its highAvailability.forwardingAddress"
            ),
            _ => tracing::debug!(instance, reason, "cannot forward messages to another instance"),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::SignatureScheme;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_delays_one_peer_and_failed_dial_delays_all() {
        let [hostile, honest]: [X500Name; 2] =
            ["O=Hostile, L=Oslo, C=NO", "O=Honest, L=Oslo, C=NO"].map(|it| it.parse().unwrap());
        let key = KeyPair::generate(SignatureScheme::Ed25519).public().clone();
        let instance = OtherInstance { name: String::new(), key, addresses: vec![], streams: 1 };
        let target = Target { instance, state: Arc::default() };

        target.record_timeout(&hostile);
        assert!(target.retry_at(&hostile).is_some());
        assert!(target.retry_at(&honest).is_none());

        tokio::time::advance(2 * FAILURE_MEMORY).await;
        target.record_timeout(&honest);
        assert_eq!(Vec::from_iter(lock(&target.state.timeouts).keys()), [&honest]);

        target.record_failed_dial("refused");
        assert!(target.retry_at(&hostile).is_some());
    }
}

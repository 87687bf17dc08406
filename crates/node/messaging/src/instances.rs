//! The node's other instances, as the targets of forwarding.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::Backoff;
use quorate_runtime::metrics::IntCounter;
use quorate_runtime::tasks::lock;
use tokio::time::Instant;

use crate::queues::StreamNumber;
use crate::transport::HostAndPort;

/// How long all relays leave an instance alone after it has failed to respond.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));

/// The time without a failure after which [`RETRY_BACKOFF`] starts again.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// The consecutive failure that is logged. The first ones also occur when an instance starts or dies.
const LOGGED_FAILURE: u32 = 5;

/// The random id of an instance's lease term. A copy of the node has other ids.
pub type TermId = [u8; 16];

/// The settings of an instance that shares its node's streams with others.
#[derive(Debug, Clone)]
pub struct ForwardingOptions {
    /// The address on which to listen for the other instances. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The lease term of this instance.
    pub term: TermId,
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
    /// Its lease term.
    pub term: TermId,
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
    /// Shared by all relays, because a peer's reconnection replaces them.
    failures: Arc<Mutex<Option<Failures>>>,
}

#[derive(Clone, Copy)]
struct Failures {
    count: u32,
    retry_at: Instant,
}

impl Instances {
    pub(crate) fn replace(&self, instances: Vec<OtherInstance>) {
        let mut targets = lock(&self.0);
        let target = |instance: OtherInstance| {
            let known = targets.iter().find(|it| it.instance.term == instance.term);
            Target { instance, failures: known.map(|it| it.failures.clone()).unwrap_or_default() }
        };
        *targets = instances.into_iter().map(target).collect();
    }

    pub(crate) fn current(&self) -> Arc<[Target]> {
        lock(&self.0).clone()
    }
}

impl Target {
    pub(crate) fn owns(&self, stream: StreamNumber) -> bool {
        self.instance.streams >> stream.get() & 1 == 1
    }

    /// Returns the end of the backoff, if it is in the future.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        lock(&self.failures).map(|it| it.retry_at).filter(|at| *at > Instant::now())
    }

    /// Starts a backoff, unless another relay has just done so.
    pub(crate) fn record_failure(&self, reason: &str) {
        let now = Instant::now();
        let mut failures = lock(&self.failures);
        let count = match *failures {
            Some(last) if now < last.retry_at => return,
            Some(last) if now < last.retry_at + FAILURE_MEMORY => last.count.saturating_add(1),
            _ => 1,
        };
        *failures = Some(Failures { count, retry_at: now + RETRY_BACKOFF.delay(count - 1) });
        let instance = &self.instance.name;
        match count {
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

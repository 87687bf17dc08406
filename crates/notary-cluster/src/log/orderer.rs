//! Connections to the channel's orderers, and each orderer's recent behaviour.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_fabric::msp::Signer;
use quorate_identity::mutual_tls::ClientTls;
use quorate_orderer_admin::deliver_client::{DeliverClient, DeliverContext, DeliverError};
use quorate_runtime::tasks::lock;
use quorate_runtime::{Backoff, Clock, Entropy, Tasks};
use tokio::time::Instant;

/// The timeout for connecting to an orderer and for each response. Requests do not wait this long
/// for a frozen orderer, because the other orderers are connected already.
pub(super) const ORDERER_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest timeout for connecting. It grows after each timeout, because an overloaded worker
/// might otherwise never finish a handshake.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay before a lost or refused connection is attempted again.
pub(super) const RECONNECT_DELAY: Duration = Duration::from_millis(150);

/// An orderer is avoided while it has left a record without a response for this long.
const SLOW_RESPONSE: Duration = Duration::from_millis(250);

/// How long an orderer is avoided after it rejected a record or its Broadcast call failed.
const FAILURE_PENALTY: Duration = Duration::from_secs(1);

/// The ordering channel, and this worker's credentials for it.
pub(super) struct Channel {
    pub(super) name: String,
    pub(super) orderers: Vec<Arc<Orderer>>,
    /// One more than the highest block number for which a valid signature was seen, or 0 until an
    /// orderer's newest block has been verified.
    pub(super) height: AtomicU64,
    pub(super) signer: Arc<dyn Signer>,
    pub(super) tls: ClientTls,
    pub(super) clock: Clock,
    pub(super) entropy: Entropy,
    pub(super) tasks: Tasks,
}

impl Channel {
    /// Describes the problem of each orderer, if none of them delivers blocks.
    pub(super) fn deliver_problem(&self) -> Option<String> {
        let problems: Option<Vec<String>> =
            self.orderers.iter().map(|orderer| orderer.health().deliver_problem.clone()).collect();
        Some(problems?.join("; "))
    }

    /// Opens a new connection to `orderer`. Cancellation-safe.
    pub(super) async fn connect(&self, orderer: &Orderer) -> Result<Connection, DeliverError> {
        let scope = TaskScope(self.tasks.child("orderer connection"));
        let timeouts = orderer.health().connect_timeouts;
        let context = DeliverContext {
            tls: Some(self.tls.clone()),
            signer: self.signer.clone(),
            timeout: Backoff::new(ORDERER_TIMEOUT, MAX_CONNECT_TIMEOUT).delay(timeouts),
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
            tasks: scope.0.clone(),
        };
        let client = DeliverClient::connect(&orderer.address, context).await;
        orderer.health().connect_timeouts = match client {
            Err(DeliverError::Timeout { .. }) => timeouts.saturating_add(1),
            _ => 0,
        };
        Ok(Connection { client: client?, _scope: scope })
    }
}

/// A connection to one orderer. Dropping it closes the socket and frees unsent data, even if the
/// orderer is frozen.
pub(super) struct Connection {
    pub(super) client: DeliverClient,
    _scope: TaskScope,
}

/// A task group that is shut down when this value is dropped.
pub(super) struct TaskScope(pub(super) Tasks);

impl TaskScope {
    /// Runs `task` until it finishes or the group is shut down.
    pub(super) fn spawn(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.0.shutdown().clone();
        self.0.spawn(name, async move {
            shutdown.run(task).await;
        });
    }
}

impl Drop for TaskScope {
    fn drop(&mut self) {
        self.0.shutdown().request("the tasks are no longer needed");
    }
}

/// One configured orderer.
pub(super) struct Orderer {
    pub(super) address: String,
    health: Mutex<Health>,
}

/// The recent behaviour of an orderer.
#[derive(Default)]
pub(super) struct Health {
    /// The number of the next block on its Deliver stream, or 0 if it has no stream.
    pub(super) delivered: u64,
    /// Why it delivers no blocks.
    pub(super) deliver_problem: Option<String>,
    /// Whether that problem is that it has fewer blocks than this worker.
    pub(super) is_behind: bool,
    /// Why it has no Broadcast stream.
    pub(super) broadcast_problem: Option<String>,
    /// When it last rejected a record, or its Broadcast call failed.
    pub(super) failed_at: Option<Instant>,
    /// When the oldest record without a response was sent to it.
    pub(super) waiting_since: Option<Instant>,
    /// The number of consecutive connection attempts that have timed out.
    connect_timeouts: u32,
}

impl Health {
    /// Returns whether the orderer is unlikely to accept a record now.
    pub(super) fn is_suspect(&self) -> bool {
        self.broadcast_problem.is_some()
            || self.failed_at.is_some_and(|time| time.elapsed() < FAILURE_PENALTY)
            || self.waiting_since.is_some_and(|time| time.elapsed() >= SLOW_RESPONSE)
    }
}

impl Orderer {
    pub(super) fn new(address: &str) -> Self {
        Self { address: address.to_owned(), health: Mutex::default() }
    }

    pub(super) fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }

    /// Returns the error for a call that ended with `status`, or without one.
    pub(super) fn call_failed(&self, status: Option<tonic::Status>) -> DeliverError {
        DeliverError::CallFailed {
            address: self.address.clone(),
            reason: match status {
                Some(status) => format!("{:?}: {}", status.code(), status.message()),
                None => "the orderer closed the stream".to_owned(),
            },
        }
    }
}

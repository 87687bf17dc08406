//! Finds an instance of a peer that accepts a connection, and decides when to try again.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, sleep, timeout};

use super::backoff::{Failure, ReconnectBackoff};
use super::dial::{DIAL_STAGGER, DialError, Link, dial};
use crate::context::Context;
use crate::peers::Peer;
use crate::status::OutboundState;
use crate::transport::HostAndPort;

/// The result of trying all addresses of a peer.
pub(super) enum DialOutcome {
    Connected(Box<Link>, HostAndPort),
    NoAddress,
    Failed,
    Stopped,
}

/// Dials the addresses of one peer in turn.
#[derive(Clone)]
pub(super) struct Dialer {
    context: Arc<Context>,
    peer: Arc<Peer>,
    shutdown: Shutdown,
    /// The index of the peer address to try next.
    next_address: usize,
    backoff: ReconnectBackoff,
}

impl Dialer {
    pub(super) fn new(context: Arc<Context>, peer: Arc<Peer>, shutdown: Shutdown) -> Self {
        Self { context, peer, shutdown, next_address: 0, backoff: ReconnectBackoff::default() }
    }

    /// Returns a copy that starts at the address that last succeeded. Use it to replace a healthy
    /// connection, because the next address may belong to a standby that drops packets.
    pub(super) fn at_last_address(&self) -> Self {
        Self { next_address: self.next_address.saturating_sub(1), ..self.clone() }
    }

    /// Tries each address of the peer, starting after the one that last succeeded. Attempts are
    /// staggered and the first to succeed wins, so an address that hangs, such as a powered-off
    /// host, does not block the others until its timeout. While one hangs, the failed addresses are
    /// tried again, because one of them may belong to the standby that is taking over.
    pub(super) async fn round(&mut self, update_state: bool) -> DialOutcome {
        let context = Arc::clone(&self.context);
        let peer = Arc::clone(&self.peer);
        let addresses = peer.state().addresses.clone();
        if addresses.is_empty() {
            return DialOutcome::NoAddress;
        }
        let indexes = 0..addresses.len();
        let indexes = indexes.map(|offset| (self.next_address + offset) % addresses.len());
        let mut order: VecDeque<_> = indexes.collect();
        let mut attempts = FuturesUnordered::new();
        let mut failed = Vec::new();
        // Addresses that time out are not retried, so that the round ends.
        let retry_until = Instant::now() + context.options.connect_timeout;
        loop {
            if let Some(index) = order.pop_front() {
                let attempt = dial_with_permit(&context, &peer, &addresses[index], update_state);
                attempts.push(async move { (index, attempt.await) });
            }
            loop {
                let more = !order.is_empty();
                let retries = !more && !failed.is_empty() && Instant::now() < retry_until;
                let delay = match retries {
                    true => self.next_delay(Failure::Unreachable),
                    false => DIAL_STAGGER,
                };
                tokio::select! {
                    biased;
                    () = self.shutdown.requested() => return DialOutcome::Stopped,
                    Some((index, dialled)) = attempts.next() => match dialled {
                        Ok(link) => {
                            self.next_address = index + 1;
                            let address = addresses[index].clone();
                            return DialOutcome::Connected(Box::new(link), address);
                        }
                        Err(error) => {
                            let address = &addresses[index];
                            let error = error_chain(&error);
                            tracing::debug!(peer = %peer.name, %address, "{error}");
                            peer.state().last_error = Some(error);
                            failed.push(index);
                            if more {
                                break;
                            }
                            if attempts.is_empty() {
                                return DialOutcome::Failed;
                            }
                            continue;
                        }
                    },
                    () = peer.reconnected.notified(), if !failed.is_empty() => {}
                    () = sleep(delay), if more || retries => if more { break },
                }
                // Retries must not keep this round alive with outdated addresses.
                if peer.state().addresses != addresses {
                    return DialOutcome::Failed;
                }
                order.extend(failed.drain(..));
                break;
            }
        }
    }

    /// Dials until a connection opens, without changing the peer's reported state. Stays pending
    /// after shutdown is requested.
    pub(super) async fn connect(&mut self) -> (Box<Link>, HostAndPort) {
        loop {
            match self.round(false).await {
                DialOutcome::Connected(link, address) => return (link, address),
                DialOutcome::Stopped => pending().await,
                DialOutcome::Failed | DialOutcome::NoAddress => {
                    sleep(self.next_delay(Failure::Unreachable)).await;
                }
            }
        }
    }

    /// Returns the delay before the next round.
    pub(super) fn next_delay(&mut self, failure: Failure) -> Duration {
        if failure == Failure::Unreachable {
            let reconnected_at = self.peer.state().reconnected_at;
            self.backoff.reset_if_reconnected(reconnected_at);
        }
        let options = &self.context.options;
        let entropy = &self.context.entropy;
        self.backoff.next_delay(Instant::now(), options, entropy, failure)
    }

    /// Forgets the failures so far.
    pub(super) fn reset_backoff(&mut self) {
        self.backoff = ReconnectBackoff::default();
    }

    /// Returns whether there has been a failure since the backoff was reset.
    pub(super) fn is_backing_off(&self) -> bool {
        !self.backoff.is_reset()
    }
}

/// Dials one address. Concurrent attempts are limited across all peers, so that handshakes after a
/// local failover do not starve other work. An attempt that hangs releases its permit after
/// `DIAL_STAGGER`.
async fn dial_with_permit(
    context: &Context,
    peer: &Peer,
    address: &HostAndPort,
    update_state: bool,
) -> Result<Link, DialError> {
    let permit = context.dialing.acquire().await;
    let permit = permit.expect("the semaphore is never closed");
    if update_state {
        peer.state().outbound = OutboundState::Connecting(address.clone());
    }
    let mut dialled = pin!(dial(context, &peer.name, address));
    if let Ok(result) = timeout(DIAL_STAGGER, &mut dialled).await {
        return result;
    }
    drop(permit);
    dialled.await
}

//! Replaces a connection whose peer has gone silent, long before the idle timeout closes it.
//!
//! A receiver sends heartbeats however busy its database is, so silence suggests that the instance
//! is frozen or cut off. It may also be a short stall. The connection therefore stays open while a
//! replacement is dialled, and the attempt is abandoned as soon as anything arrives.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::dial::Link;
use super::dialer::Dialer;
use crate::amqp::stream::IdleClock;
use crate::peers::Peer;
use crate::transport::HostAndPort;

/// The silence after which a replacement is dialled. It is four heartbeats, and shorter than the
/// time that the peer's other instances need to take over.
const SILENCE_LIMIT: Duration = Duration::from_secs(2);
/// How often a silent connection is checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The cap on how many times the limit is doubled.
const MAX_DOUBLINGS: u32 = 8;

/// Returns a new connection if `peer` accepts one while the current connection is silent and has
/// unacknowledged messages. Cancellation-safe.
///
/// `doublings` counts the preceding connections that were replaced before they had delivered
/// anything. Each doubles the silence limit until a message is accepted. A receiver with infrequent
/// heartbeats thus gets enough time to accept a large message.
pub(super) async fn find_replacement(
    dialer: &mut Dialer,
    peer: &Peer,
    idle: IdleClock,
    doublings: u32,
) -> (Box<Link>, HostAndPort) {
    let accepted_before = peer.accepted.load(Ordering::Relaxed);
    let limit = || match peer.accepted.load(Ordering::Relaxed) == accepted_before {
        true => SILENCE_LIMIT * (1 << doublings.min(MAX_DOUBLINGS)),
        false => SILENCE_LIMIT,
    };
    let is_silent = || idle.idle_time() >= limit() && peer.state().unsettled > 0;
    loop {
        while !is_silent() {
            let remaining = SILENCE_LIMIT.saturating_sub(idle.idle_time());
            sleep(remaining.max(POLL_INTERVAL)).await;
        }
        tracing::debug!(peer = %peer.name, "the connection is silent; dialling a replacement");
        let recovered = async {
            while is_silent() {
                sleep(POLL_INTERVAL).await;
            }
        };
        dialer.reset_backoff();
        tokio::select! {
            biased;
            replacement = dialer.connect() => return replacement,
            () = recovered => {}
        }
    }
}

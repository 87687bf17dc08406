//! Tracks which streams this instance may send, and on which connections (decision 0064).
//!
//! A stream's previous owner may have sent messages and witnesses to any peer. The sender checks
//! those witnesses only when a connection opens, and the peer accepts duplicates only of messages
//! that it had stored by then. A connection may therefore carry only the streams that this instance
//! has owned since the connection opened.

use std::time::Duration;

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::queues::{PerStream, StreamNumber};

/// How long a release waits for acknowledgements. It delays a planned handover.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of adoptions so far. Each connection records this number when it opens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation(u64);

/// Allows one message to be sent. Hold it until the message is settled.
pub(crate) struct SendPermit {
    _unsettled: watch::Receiver<()>,
}

/// The streams that this instance sends, to all peers. Initially, it sends every stream.
#[derive(Default)]
pub(crate) struct OwnedStreams(watch::Sender<Ownership>);

#[derive(Default)]
struct Ownership {
    generation: Generation,
    streams: PerStream<Stream>,
}

#[derive(Default)]
struct Stream {
    adopted_in: Generation,
    is_released: bool,
    /// Each permit holds a receiver, so the channel is closed when no message is unsettled.
    unsettled: watch::Sender<()>,
}

impl Stream {
    fn is_usable(&self, connection: Generation) -> bool {
        !self.is_released && self.adopted_in <= connection
    }
}

impl OwnedStreams {
    /// Allows connections that open from now on to send `streams`, which has one bit per stream.
    pub(crate) fn adopt(&self, streams: u64) {
        self.0.send_modify(|ownership| {
            ownership.generation.0 += 1;
            for number in StreamNumber::each_in(streams) {
                let stream = &mut ownership.streams[number];
                stream.adopted_in = ownership.generation;
                stream.is_released = false;
            }
        });
    }

    /// Grants no more permits for `streams`, and waits briefly until their sent messages are settled.
    pub(crate) async fn release(&self, streams: u64) {
        let mut released = Vec::new();
        self.0.send_modify(|ownership| {
            for number in StreamNumber::each_in(streams) {
                let stream = &mut ownership.streams[number];
                stream.is_released = true;
                released.push(std::mem::take(&mut stream.unsettled));
            }
        });
        let settled = join_all(released.iter().map(watch::Sender::closed));
        let _ = timeout(RELEASE_TIMEOUT, settled).await;
    }

    pub(crate) fn generation(&self) -> Generation {
        self.0.borrow().generation
    }

    /// Returns `None` if a connection of this generation must not send `stream`.
    pub(crate) fn permit(
        &self,
        stream: StreamNumber,
        connection: Generation,
    ) -> Option<SendPermit> {
        let stream = &self.0.borrow().streams[stream];
        stream
            .is_usable(connection)
            .then(|| SendPermit { _unsettled: stream.unsettled.subscribe() })
    }

    /// Changes `after`, so that a [fetch](crate::OutboundQueue::fetch) skips the streams that a
    /// connection of this generation must not send.
    pub(crate) fn skip_unusable(&self, after: &mut PerStream<u64>, connection: Generation) {
        let ownership = self.0.borrow();
        for number in StreamNumber::each_in(u64::MAX) {
            if !ownership.streams[number].is_usable(connection) {
                after[number] = u64::MAX;
            }
        }
    }

    pub(crate) fn changes(&self) -> OwnershipChanges {
        OwnershipChanges(self.0.subscribe())
    }
}

/// A subscription to adoptions and releases.
pub(crate) struct OwnershipChanges(watch::Receiver<Ownership>);

impl OwnershipChanges {
    /// Waits for a change that no earlier call has reported. Cancellation-safe.
    pub(crate) async fn next(&mut self) {
        let _ = self.0.changed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn release_waits_until_sent_messages_are_settled() {
        let streams = OwnedStreams::default();
        let permit = streams.permit(StreamNumber::default(), streams.generation()).unwrap();
        let mut release = pin!(streams.release(1));
        assert!(release.as_mut().now_or_never().is_none());
        assert!(streams.permit(StreamNumber::default(), streams.generation()).is_none());
        drop(permit);
        assert!(release.now_or_never().is_some());
    }
}

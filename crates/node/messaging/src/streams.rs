//! Tracks which streams this instance may send, and on which connections (decision 0064).
//!
//! A connection checks the peer's witnesses and learns its stored messages only when it opens. So it
//! may carry only the streams that this instance has owned ever since.

use std::time::Duration;

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::queues::{PerStream, StreamNumber};

/// How long a release waits for acknowledgements. It delays a planned handover.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of adoptions so far. Each connection keeps the one in which it opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation(u64);

/// Allows one message to be sent. Hold it until the message is settled.
pub(crate) struct SendPermit {
    _unsettled: watch::Receiver<()>,
}

/// The streams that this instance sends, to all peers. At first, it sends all.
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
    /// Each of the stream's permits holds a receiver.
    unsettled: watch::Sender<()>,
}

impl Stream {
    fn is_usable(&self, connection: Generation) -> bool {
        !self.is_released && self.adopted_in <= connection
    }
}

impl OwnedStreams {
    /// Allows connections that open from now on to send `streams`, which has one bit for each.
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

    /// Changes the argument of a [fetch](crate::OutboundQueue::fetch), so that it skips the streams
    /// that a connection of this generation must not send.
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

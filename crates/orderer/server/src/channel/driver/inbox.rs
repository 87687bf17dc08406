//! Queues a channel's incoming consensus messages. An idle channel processes Raft heartbeats only
//! at its next tick, to save wake-ups.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_consensus::RaftId;
use quorate_fabric::raftpb::is_heartbeat;
use quorate_runtime::Clock;
use quorate_runtime::tasks::lock;
use tokio::sync::mpsc;

use super::now;
use crate::channel::events::{Event, Now};

/// Capacity of a channel's queue of incoming consensus messages.
const MAX_QUEUED_MESSAGES: usize = 1024;

/// Maximum total size of a channel's queued consensus messages, in bytes. A larger message is
/// accepted if the queue is empty.
const MAX_QUEUED_MESSAGE_BYTES: usize = 64 << 20;

/// Maximum number of consensus messages dequeued at once.
const MAX_MESSAGE_BATCH: usize = 64;

/// Maximum size in bytes of a heartbeat that may be deferred to the next tick. At most one
/// heartbeat per consenter is deferred.
const MAX_DEFERRED_HEARTBEAT_BYTES: usize = 4096;

/// Creates the two ends of a channel's message queue.
pub(super) fn inbox(clock: Clock) -> (InboxSender, Inbox) {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let shared = Arc::new(Shared {
        clock,
        queued_bytes: AtomicUsize::new(0),
        may_defer: AtomicBool::new(false),
        deferred: Mutex::default(),
    });
    let inbox = Inbox { receiver, shared: shared.clone() };
    (InboxSender { sender, shared }, inbox)
}

/// A Raft message from another consenter that waits for the channel to process it.
#[derive(Clone)]
pub(super) struct Message {
    from: RaftId,
    payload: Bytes,
    metadata: Bytes,
}

impl Message {
    fn into_event(self) -> Event {
        Event::Message { from: self.from, payload: self.payload, metadata: self.metadata }
    }
}

struct Shared {
    clock: Clock,
    queued_bytes: AtomicUsize,
    may_defer: AtomicBool,
    /// Heartbeats and heartbeat responses, with their arrival times, that wait for the next tick
    /// instead of waking the channel. With a thousand channels most receive nothing else, and a
    /// wake-up costs more than processing the heartbeat.
    deferred: Mutex<Vec<(Now, Message)>>,
}

/// The sending end of a channel's consensus message queue, which the cluster transport uses.
pub(super) struct InboxSender {
    sender: mpsc::Sender<Message>,
    shared: Arc<Shared>,
}

impl InboxSender {
    /// Queues or defers a message. Never blocks, and drops the message if the queue is full.
    pub(super) fn send(&self, from: RaftId, payload: Bytes, metadata: Bytes) {
        let message = Message { from, payload, metadata };
        if self.try_defer(&message) {
            return;
        }
        let bytes = message.payload.len();
        let queued_bytes = &self.shared.queued_bytes;
        let queued = queued_bytes.load(Ordering::Relaxed);
        if queued > 0 && queued + bytes > MAX_QUEUED_MESSAGE_BYTES {
            return;
        }
        queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.sender.try_send(message).is_err() {
            queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Defers the message if it is a heartbeat, and returns whether it was deferred. A second
    /// heartbeat from the same consenter is not deferred, because it may need a prompt reaction.
    fn try_defer(&self, message: &Message) -> bool {
        let may_defer = self.shared.may_defer.load(Ordering::Relaxed)
            && message.payload.len() + message.metadata.len() <= MAX_DEFERRED_HEARTBEAT_BYTES
            && is_heartbeat(&message.payload);
        if !may_defer {
            return false;
        }
        let mut deferred = lock(&self.shared.deferred);
        let first = deferred.iter().all(|(_, other)| other.from != message.from);
        if first {
            deferred.push((now(&self.shared.clock), message.clone()));
        }
        first
    }
}

/// The receiving end of a channel's consensus message queue, which the driver task reads.
pub(super) struct Inbox {
    receiver: mpsc::Receiver<Message>,
    shared: Arc<Shared>,
}

impl Inbox {
    /// Waits for messages and appends them to `batch`. Returns `false` once the queue is closed and
    /// empty. Cancellation-safe.
    pub(super) async fn receive(&mut self, batch: &mut Vec<Message>) -> bool {
        self.receiver.recv_many(batch, MAX_MESSAGE_BATCH).await > 0
    }

    /// Converts a dequeued Raft message into an input for the channel's state machine, and stops
    /// counting its bytes against the queue's size limit.
    pub(super) fn release(&self, message: Message) -> Event {
        let queued_bytes = &self.shared.queued_bytes;
        queued_bytes.fetch_sub(message.payload.len(), Ordering::Relaxed);
        message.into_event()
    }

    pub(super) fn set_defer_heartbeats(&self, may_defer: bool) {
        self.shared.may_defer.store(may_defer, Ordering::Relaxed);
    }

    /// Takes the Raft heartbeats that were held until the next tick, with their arrival times.
    pub(super) fn take_heartbeats(&self) -> impl Iterator<Item = (Now, Event)> + use<> {
        let deferred = std::mem::take(&mut *lock(&self.shared.deferred));
        deferred.into_iter().map(|(arrived, message)| (arrived, message.into_event()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn quiescent_channel_defers_one_heartbeat_per_consenter() {
        let (clock, clock_control) = Clock::manual(0);
        let (sender, inbox) = inbox(clock);
        let try_defer = |from, payload: &Bytes, metadata: &Bytes| {
            sender.try_defer(&Message {
                from: RaftId(from),
                payload: payload.clone(),
                metadata: metadata.clone(),
            })
        };
        let heartbeat = Bytes::from_static(&[0x08, 8, 0x10, 2]);
        let vote = Bytes::from_static(&[0x08, 5, 0x10, 2]);
        let empty = Bytes::new();
        assert!(!try_defer(1, &heartbeat, &empty));
        inbox.set_defer_heartbeats(true);
        assert!(!try_defer(1, &vote, &empty));
        let long = Bytes::from(vec![0; MAX_DEFERRED_HEARTBEAT_BYTES]);
        assert!(!try_defer(1, &heartbeat, &long));
        assert!(try_defer(1, &heartbeat, &empty));
        clock_control.advance(Duration::from_millis(30));
        assert!(!try_defer(1, &heartbeat, &empty));
        assert!(try_defer(2, &heartbeat, &empty));
        let heartbeats = inbox.take_heartbeats();
        let arrived: Vec<_> = heartbeats.map(|(at, _)| at.monotonic).collect();
        assert_eq!(arrived[1], arrived[0] + Duration::from_millis(30));
    }
}

//! Queues the messages submitted to a channel for ordering, and routes each response to its sender.

use std::collections::HashMap;

use tokio::sync::{mpsc, oneshot};

use crate::channel::events::{Event, Ticket};
use crate::channel::ordering::STOPPED;
use crate::channel::{Submission, SubmitError};

/// Maximum number of messages that wait in a channel's queue to be accepted for ordering.
const MAX_QUEUED_SUBMISSIONS: usize = 1024;

/// Maximum number of submitted messages that a channel dequeues at once. If ordering pauses after
/// the first, the channel must keep the rest in memory.
const MAX_SUBMISSION_BATCH: usize = 256;

type SubmitResult = Result<(), SubmitError>;
type QueuedSubmission = (Submission, oneshot::Sender<SubmitResult>);

/// A message that is queued for ordering, whose result can be awaited.
#[derive(Debug)]
#[must_use = "the submission may fail, so its result should be awaited"]
pub struct PendingSubmission(oneshot::Receiver<SubmitResult>);

impl PendingSubmission {
    /// Waits until the channel acknowledges or fails a message that was queued for ordering.
    ///
    /// # Errors
    /// Returns an error if the message was rejected, or if the channel could not order it or has
    /// stopped.
    pub async fn wait(self) -> Result<(), SubmitError> {
        self.0.await.unwrap_or_else(|_| Err(stopped()))
    }
}

fn stopped() -> SubmitError {
    SubmitError::Unavailable(STOPPED.to_owned())
}

/// Creates the two ends of a channel's submission queue.
pub(super) fn submissions() -> (SubmissionSender, Submissions) {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_SUBMISSIONS);
    let submissions = Submissions {
        receiver,
        // No capacity is reserved, because with a thousand channels most are idle.
        received: Vec::new(),
        submitters: HashMap::new(),
        last_ticket: 0,
    };
    (SubmissionSender(sender), submissions)
}

/// The sending end of a channel's queue of messages to order.
pub(super) struct SubmissionSender(mpsc::Sender<QueuedSubmission>);

impl SubmissionSender {
    pub(super) async fn send(
        &self,
        submission: Submission,
    ) -> Result<PendingSubmission, SubmitError> {
        let (response, pending) = oneshot::channel();
        let sent = self.0.send((submission, response)).await;
        sent.map_err(|_| stopped())?;
        Ok(PendingSubmission(pending))
    }
}

/// The receiving end of a channel's submission queue. Dropping it fails all waiting submissions.
pub(super) struct Submissions {
    receiver: mpsc::Receiver<QueuedSubmission>,
    received: Vec<QueuedSubmission>,
    submitters: HashMap<Ticket, oneshot::Sender<SubmitResult>>,
    last_ticket: u64,
}

impl Submissions {
    /// Waits for messages to order, and gives each a ticket: an ID for routing its response.
    /// Returns `None` once the queue is closed and empty. Cancellation-safe.
    pub(super) async fn receive(&mut self) -> Option<Event> {
        let count = self.receiver.recv_many(&mut self.received, MAX_SUBMISSION_BATCH).await;
        let batch = self.received.drain(..).map(|(submission, response)| {
            self.last_ticket += 1;
            let ticket = Ticket(self.last_ticket);
            self.submitters.insert(ticket, response);
            (ticket, submission)
        });
        (count > 0).then(|| Event::Submit(batch.collect()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.receiver.is_empty()
    }

    pub(super) fn reply(&mut self, ticket: Ticket, result: SubmitResult) {
        if let Some(response) = self.submitters.remove(&ticket) {
            // The submitter may no longer be waiting.
            let _ = response.send(result);
        }
    }
}

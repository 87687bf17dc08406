//! Adds the batch timeout to the block cutter, and measures how long batches take to fill.

use std::time::Duration;

use quorate_fabric::config::BatchSize;

use super::AcceptedMessage;
use super::cutter::BlockCutter;

/// The messages that the leader has collected for the next block, and their batch timeout.
#[derive(Debug)]
pub(super) struct Batcher {
    cutter: BlockCutter<AcceptedMessage>,
    deadline: Option<Duration>,
    /// Whether the batch timeout expired while no more blocks could be proposed.
    is_overdue: bool,
    /// The arrival time of the first message in the pending batch.
    since: Option<Duration>,
    /// How long recent batches took to fill, kept until they are exported as metrics.
    fill_durations: Vec<Duration>,
}

impl Batcher {
    pub(super) fn new(limits: BatchSize) -> Self {
        Self {
            cutter: BlockCutter::new(limits),
            deadline: None,
            is_overdue: false,
            since: None,
            fill_durations: Vec::new(),
        }
    }

    pub(super) fn set_limits(&mut self, limits: BatchSize) {
        self.cutter.set_limits(limits);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cutter.is_empty()
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Records that the batch timed out but cannot be proposed yet.
    pub(super) fn mark_overdue(&mut self) {
        self.deadline = None;
        self.is_overdue = true;
    }

    /// Adds a message to the next block, and returns the batches that it completes.
    pub(super) fn add(
        &mut self,
        message: AcceptedMessage,
        now: Duration,
        timeout: Duration,
    ) -> Vec<Vec<AcceptedMessage>> {
        let size = message.envelope.size();
        let batches = self.cutter.ordered(message, size);
        for _ in &batches {
            self.record_fill(now);
            self.deadline = None;
        }
        if !self.is_empty() && self.deadline.is_none() {
            self.since = Some(now);
            self.deadline = Some(now + timeout);
        }
        batches
    }

    /// Removes and returns the messages collected for the next block, if there are any.
    pub(super) fn cut(&mut self, now: Duration) -> Option<Vec<AcceptedMessage>> {
        let batch = self.abandon();
        if batch.is_empty() {
            return None;
        }
        self.record_fill(now);
        Some(batch)
    }

    /// Removes and returns the pending batch's messages without recording a batch fill duration.
    pub(super) fn abandon(&mut self) -> Vec<AcceptedMessage> {
        self.deadline = None;
        self.is_overdue = false;
        self.cutter.cut()
    }

    pub(super) fn take_fill_durations(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.fill_durations)
    }

    fn record_fill(&mut self, now: Duration) {
        let since = self.since.take().unwrap_or(now);
        self.fill_durations.push(now.saturating_sub(since));
    }
}

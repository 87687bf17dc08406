//! The block cutter, which groups messages into batches by count and size.
//!
//! The cutter has no clock. Its owner starts the batch timer while messages are pending and calls
//! [`BlockCutter::cut`] when the timer expires. Configuration updates bypass the cutter: the owner
//! cuts the pending batch and then puts the update in a block of its own.

use quorate_fabric::config::BatchSize;

/// Collects messages for the next block and cuts a batch when a limit is reached.
///
/// `T` is the caller's message type, such as an envelope with its submitter. The cutter uses only
/// the size that the caller passes with it.
#[derive(Debug)]
pub(super) struct BlockCutter<T> {
    limits: BatchSize,
    pending: Vec<T>,
    pending_bytes: usize,
}

impl<T> BlockCutter<T> {
    pub(super) fn new(limits: BatchSize) -> Self {
        Self { limits, pending: Vec::new(), pending_bytes: 0 }
    }

    /// Replaces the batch size limits. They take effect with the next message.
    pub(super) fn set_limits(&mut self, limits: BatchSize) {
        self.limits = limits;
    }

    /// Adds a message of `bytes` bytes (payload and signature), and returns the batches that it
    /// completes, at most two, in order.
    ///
    /// A message larger than `preferred_max_bytes` gets a batch of its own. If a message would take
    /// the pending batch over that size, the pending batch is cut first.
    pub(super) fn ordered(&mut self, message: T, bytes: usize) -> Vec<Vec<T>> {
        let preferred = usize::try_from(self.limits.preferred_max_bytes).unwrap_or(usize::MAX);
        let count = usize::try_from(self.limits.max_message_count).unwrap_or(usize::MAX);
        let mut batches = Vec::new();
        if !self.pending.is_empty() && self.pending_bytes + bytes > preferred {
            batches.push(self.cut());
        }
        self.pending.push(message);
        self.pending_bytes += bytes;
        if bytes > preferred || self.pending.len() >= count {
            batches.push(self.cut());
        }
        batches
    }

    /// Removes and returns the pending batch, which may be empty.
    pub(super) fn cut(&mut self) -> Vec<T> {
        self.pending_bytes = 0;
        // The next batch probably has a similar length.
        let next = Vec::with_capacity(self.pending.len());
        std::mem::replace(&mut self.pending, next)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(max_message_count: u32, preferred_max_bytes: u32) -> BatchSize {
        BatchSize { max_message_count, absolute_max_bytes: 1000, preferred_max_bytes }
    }

    #[test]
    fn batches_are_cut_by_count_and_size() {
        type Case<'a> = (u32, u32, &'a [usize], &'a [&'a [usize]], &'a [usize]);
        let cases: &[Case<'_>] = &[
            // Columns: maximum count, preferred bytes, message sizes, expected batches, expected
            // pending messages.
            (3, 100, &[], &[], &[]),
            (3, 100, &[10, 10], &[], &[10, 10]),
            (3, 100, &[10, 10, 10], &[&[10, 10, 10]], &[]),
            (3, 100, &[10, 10, 10, 10], &[&[10, 10, 10]], &[10]),
            (1, 100, &[10, 10], &[&[10], &[10]], &[]),
            // A batch of exactly the preferred size fits, but one more byte does not.
            (9, 100, &[60, 40], &[], &[60, 40]),
            (9, 100, &[60, 41], &[&[60]], &[41]),
            (9, 100, &[100, 1], &[&[100]], &[1]),
            // An oversized message gets its own batch, after the pending messages.
            (9, 100, &[101], &[&[101]], &[]),
            (9, 100, &[5, 6, 101, 7], &[&[5, 6], &[101]], &[7]),
            // The size limit and the count limit both cut batches.
            (1, 100, &[101, 100], &[&[101], &[100]], &[]),
            (2, 100, &[60, 60, 40], &[&[60], &[60, 40]], &[]),
            // Empty messages count towards the message limit.
            (2, 100, &[0, 0, 0], &[&[0, 0]], &[0]),
        ];
        for (count, preferred, messages, batches, pending) in cases {
            let mut cutter = BlockCutter::new(limits(*count, *preferred));
            let mut cut: Vec<Vec<usize>> = Vec::new();
            for size in *messages {
                cut.extend(cutter.ordered(*size, *size));
            }
            assert_eq!(cutter.is_empty(), pending.is_empty());
            assert_eq!(cut, *batches, "{count} {preferred} {messages:?}");
            assert_eq!(cutter.cut(), *pending, "{count} {preferred} {messages:?}");
        }
    }

    #[test]
    fn new_limits_apply_to_later_messages() {
        let mut cutter = BlockCutter::new(limits(10, 100));
        assert!(cutter.ordered(1, 1).is_empty());
        cutter.set_limits(limits(2, 100));
        assert_eq!(cutter.ordered(2, 1), [vec![1, 2]]);
    }
}

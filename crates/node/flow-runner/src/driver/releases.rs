//! Decides when partitions that are being released have no work in progress any more.
//!
//! The next owner reads a partition's flows and messages from the database. It must not start while
//! this instance may still commit something for them.

use quorate_flow::{Partition, PartitionSet};
use tokio::sync::oneshot;

pub(super) struct Releases {
    /// The number of commits, requests and reads in progress, by partition index.
    outstanding: [usize; Partition::COUNT],
    /// The partitions that are being released, each set with the channel of its caller.
    waiting: Vec<(PartitionSet, oneshot::Sender<()>)>,
}

impl Releases {
    pub(super) fn new() -> Self {
        Self { outstanding: [0; Partition::COUNT], waiting: Vec::new() }
    }

    /// Records that a commit, request or read for `partitions` has started.
    pub(super) fn work_started(&mut self, partitions: impl Into<PartitionSet>) {
        for partition in partitions.into().iter() {
            self.outstanding[usize::from(partition.index())] += 1;
        }
    }

    /// Records that the result of a commit, request or read for `partitions` has arrived.
    pub(super) fn work_ended(&mut self, partitions: impl Into<PartitionSet>) {
        for partition in partitions.into().iter() {
            self.outstanding[usize::from(partition.index())] -= 1;
        }
    }

    /// Registers the release of `partitions`, which [`Self::take_idle`] returns later.
    pub(super) fn add(&mut self, partitions: PartitionSet, done: oneshot::Sender<()>) {
        self.waiting.push((partitions, done));
    }

    /// Removes and returns a release whose partitions have no work in progress.
    pub(super) fn take_idle(&mut self) -> Option<(PartitionSet, oneshot::Sender<()>)> {
        let is_idle = |partition: Partition| self.outstanding[usize::from(partition.index())] == 0;
        let mut waiting = self.waiting.iter();
        let index = waiting.position(|(partitions, _)| partitions.iter().all(is_idle))?;
        Some(self.waiting.remove(index))
    }
}

//! Tracks what the store holds for a flow, and the commit that is in progress.
//!
//! A commit starts with one of the `begin_` methods and ends with [`Commits::succeed`] or
//! [`Commits::fail`]. A flow has at most one commit in progress.

use super::Command;
use crate::commit::{Checkpoint, FlowStatus, StepCommit};
use crate::header::{FlowHeader, HospitalRecord};
use crate::ids::SessionId;

/// The header (sessions, deadline, etc.) of a flow's last checkpoint. A header that cannot be
/// decoded is preserved as raw bytes.
pub(super) enum DurableHeader {
    Decoded(Box<FlowHeader>),
    Unreadable {
        bytes: Vec<u8>,
        /// The sessions that the flow could have opened, at most one per recorded operation.
        sessions: Vec<SessionId>,
    },
}

/// What a flow does next once its checkpoint has been committed to the database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterCommit {
    /// After the commit, the flow waits for a message or a timer.
    Wait,
    /// After the commit, the node performs the flow's pending request, such as signing.
    Execute,
    /// After the commit, the flow's code continues to run.
    Continue,
    /// After the commit, the flow is removed from memory, because it has finished.
    End,
    /// After the commit, the flow does not run, because it was paused or hospitalised.
    StayStopped,
}

struct PendingCommit {
    after: AfterCommit,
    /// The flow's new checkpoint header, unless the commit keeps the current one.
    header: Option<Box<FlowHeader>>,
    new_entries: usize,
    /// The size of the new journal entries, in bytes.
    new_bytes: usize,
}

pub(super) struct Commits {
    /// True once the flow's first commit is durable.
    is_stored: bool,
    /// The status written by the flow's last commit.
    status: FlowStatus,
    header: DurableHeader,
    /// The number of the flow's operation results (journal entries) that are in the database.
    entries: usize,
    /// The size of those entries, in bytes.
    journal_bytes: usize,
    /// True if the stored checkpoint is corrupt. Only the commit that ends the flow may overwrite
    /// it.
    read_only: bool,
    pending: Option<PendingCommit>,
    /// A kill, pause or retry command that waits for the flow's commit to complete.
    deferred: Option<Command>,
}

impl Commits {
    /// Creates the commit tracker for a flow that has committed nothing yet.
    pub(super) fn new(header: DurableHeader) -> Self {
        Self {
            is_stored: false,
            status: FlowStatus::Runnable,
            header,
            entries: 0,
            journal_bytes: 0,
            read_only: false,
            pending: None,
            deferred: None,
        }
    }

    pub(super) fn restored(
        checkpoint: &Checkpoint,
        header: DurableHeader,
        journal_bytes: usize,
    ) -> Self {
        Self {
            is_stored: true,
            status: checkpoint.status,
            entries: checkpoint.entries.len(),
            journal_bytes,
            read_only: checkpoint.damage.is_some(),
            ..Self::new(header)
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        self.is_stored
    }

    pub(super) fn is_stored_as_suspended(&self) -> bool {
        self.status == FlowStatus::Suspended
    }

    pub(super) fn in_progress(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the size of the flow's replay journal in bytes, including the entries of the commit
    /// in progress. The size also estimates the flow's memory use.
    pub(super) fn journal_bytes(&self) -> usize {
        self.journal_bytes + self.pending.as_ref().map_or(0, |commit| commit.new_bytes)
    }

    /// Returns the header of the flow's last checkpoint, unless it is unreadable.
    pub(super) fn header(&self) -> Option<&FlowHeader> {
        match &self.header {
            DurableHeader::Decoded(header) => Some(header),
            DurableHeader::Unreadable { .. } => None,
        }
    }

    /// Returns the sessions that the flow has initiated according to its last checkpoint.
    pub(super) fn initiated(&self) -> Vec<SessionId> {
        match &self.header {
            DurableHeader::Decoded(header) => header.initiated().collect(),
            DurableHeader::Unreadable { sessions, .. } => sessions.clone(),
        }
    }

    /// Returns true if `checkpoint` predates the flow's last commit. A corrupt checkpoint may lack
    /// entries but must still be reported, so it never counts as stale.
    pub(super) fn is_stale(&self, checkpoint: &Checkpoint) -> bool {
        checkpoint.damage.is_none() && checkpoint.entries.len() < self.entries
    }

    /// Begins the commit of a flow's new checkpoint, and returns the checkpoint's encoded header.
    pub(super) fn begin_step(
        &mut self,
        step: &StepCommit,
        header: FlowHeader,
        after: AfterCommit,
    ) -> Vec<u8> {
        self.status = step.status;
        self.begin(after, Some(header), &step.entries)
    }

    /// Begins the commit that pauses or hospitalises the flow, and returns the checkpoint's encoded
    /// header. Returns `None` if the stored checkpoint is corrupt and must not be overwritten.
    pub(super) fn begin_stop(
        &mut self,
        status: FlowStatus,
        record: Option<&HospitalRecord>,
    ) -> Option<Vec<u8>> {
        self.status = status;
        if self.read_only {
            return None;
        }
        let mut header = self.header().cloned();
        if let Some(header) = &mut header {
            header.hospital_record = record.cloned();
        }
        Some(self.begin(AfterCommit::StayStopped, header, &[]))
    }

    /// Begins the commit that kills the flow, and returns its checkpoint's encoded header.
    pub(super) fn begin_kill(&mut self) -> Vec<u8> {
        self.begin(AfterCommit::End, None, &[])
    }

    fn begin(
        &mut self,
        after: AfterCommit,
        header: Option<FlowHeader>,
        entries: &[(u32, Vec<u8>)],
    ) -> Vec<u8> {
        let header = header.map(Box::new);
        let encoded = match (&header, &self.header) {
            (Some(header), _) | (None, DurableHeader::Decoded(header)) => header.encode(),
            (None, DurableHeader::Unreadable { bytes, .. }) => bytes.clone(),
        };
        self.pending = Some(PendingCommit {
            after,
            header,
            new_entries: entries.len(),
            new_bytes: size_of_entries(entries),
        });
        encoded
    }

    /// Records that the flow's commit is durable. Returns `None` if no commit was in progress.
    pub(super) fn succeed(&mut self) -> Option<AfterCommit> {
        let commit = self.pending.take()?;
        self.is_stored = true;
        self.entries += commit.new_entries;
        self.journal_bytes += commit.new_bytes;
        if let Some(header) = commit.header {
            self.header = DurableHeader::Decoded(header);
        }
        Some(commit.after)
    }

    /// Records that the flow's commit failed, and also returns the sessions that it would have
    /// created. Returns `None` if no commit was in progress.
    pub(super) fn fail(&mut self) -> Option<(AfterCommit, Vec<SessionId>)> {
        let commit = self.pending.take()?;
        let mut lost: Vec<SessionId> = Vec::new();
        if let (Some(header), Some(durable)) = (&commit.header, self.header()) {
            lost.extend(header.initiated());
            lost.retain(|id| !durable.sessions.contains_key(id));
        }
        Some((commit.after, lost))
    }

    /// Defers an operator command until the flow's commit completes. The latest command wins,
    /// except that a kill is never overridden.
    pub(super) fn defer(&mut self, command: Command) {
        if self.deferred != Some(Command::Kill) {
            self.deferred = Some(command);
        }
    }

    pub(super) fn take_deferred(&mut self) -> Option<Command> {
        self.deferred.take()
    }
}

pub(super) fn size_of_entries(entries: &[(u32, Vec<u8>)]) -> usize {
    entries.iter().map(|(_, entry)| entry.len()).sum()
}

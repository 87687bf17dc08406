//! Moves a member's durable Raft state between the WAL and another Raft implementation.

use std::sync::mpsc::sync_channel;

use raft::eraftpb::{Entry, HardState, Message};

use super::validation::{MAX_INDEX_OR_TERM, validate_append, validate_snapshot};
use crate::wal::RecoveryState;
use crate::{
    EntryReader as _, GroupId, LogIndex, MAX_BATCH_BYTES, MessageError, RaftId, RecoveredGroup,
    Snapshot, Term, Wal, WalError, WalWrite, membership,
};

/// Everything that Raft requires a member to keep across a restart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberState {
    /// The current term, the vote in that term and the commit index.
    pub hard_state: HardState,
    /// The newest snapshot, if any.
    pub snapshot: Option<Snapshot>,
    /// All entries after the snapshot, including those that are not committed.
    pub entries: Vec<Entry>,
}

impl MemberState {
    /// Returns the term and index of the snapshot, or zeros if there is none.
    pub fn start(&self) -> (Term, LogIndex) {
        let snapshot = self.snapshot.as_ref();
        snapshot.map_or_else(Default::default, |snapshot| (snapshot.term, snapshot.index))
    }

    /// Returns the term and index at which the log ends.
    pub fn end(&self) -> (Term, LogIndex) {
        let last = self.entries.last();
        last.map_or(self.start(), |last| (Term(last.term), LogIndex(last.index)))
    }

    /// Returns the members after all membership changes in the log.
    pub fn members(&self) -> Vec<RaftId> {
        self.members_after(&self.entries)
    }

    /// Returns the members that this state can belong to. A removed member receives no further
    /// data, so these are the members at the last data entry and those at the end of the log.
    pub fn possible_owners(&self) -> Vec<RaftId> {
        let is_data = |entry: &Entry| {
            !entry.data.is_empty() && matches!(membership::change_in(entry), Ok(None))
        };
        let last_data = self.entries.iter().rposition(is_data).unwrap_or(0);
        let mut owners = self.members_after(&self.entries[..last_data]);
        owners.extend(self.members());
        owners.sort_unstable();
        owners.dedup();
        owners
    }

    fn members_after(&self, entries: &[Entry]) -> Vec<RaftId> {
        let snapshot = self.snapshot.as_ref();
        let mut members = snapshot.map_or_else(Vec::new, |snapshot| snapshot.members.clone());
        for change in entries.iter().flat_map(membership::change_in).flatten() {
            membership::apply(&mut members, change);
        }
        members
    }

    /// Returns whether a member with this state cannot contradict a vote or an acknowledgement that
    /// it sent with the state `other`.
    pub fn supersedes(&self, other: &Self) -> bool {
        let ours = &self.hard_state;
        let theirs = &other.hard_state;
        let same_vote = ours.term == theirs.term && [0, ours.vote].contains(&theirs.vote);
        (ours.term > theirs.term || same_vote) && self.end() >= other.end()
    }

    /// Validates the snapshot and the entries as if a leader had sent them.
    ///
    /// # Errors
    /// Returns the first rule that the state breaks.
    pub fn validate(&self) -> Result<(), MessageError> {
        let (log_term, index) = self.start();
        let mut message = Message {
            term: self.hard_state.term,
            log_term: log_term.0,
            index: index.0,
            entries: self.entries.clone().into(),
            ..Default::default()
        };
        if message.term >= MAX_INDEX_OR_TERM {
            return Err(MessageError::Invalid("the term is out of range"));
        }
        if self.hard_state.commit > self.end().1.0 {
            return Err(MessageError::Invalid("committed entries are missing"));
        }
        if let Some(snapshot) = &self.snapshot {
            message.set_snapshot(snapshot.into());
            validate_snapshot(&message)?;
        }
        validate_append(&message)
    }
}

impl Wal {
    /// Reads the complete state of a group that is not running. Returns `None` if the member is
    /// recovering from WAL loss or has not ruled it out, because its state may lack earlier votes
    /// and entries.
    ///
    /// # Errors
    /// Returns an error if the entries cannot be read.
    pub fn export(&self, group: &RecoveredGroup) -> Result<Option<MemberState>, WalError> {
        if matches!(
            group.recovery_state,
            RecoveryState::Recovering(_) | RecoveryState::Bootstrapping
        ) {
            return Ok(None);
        }
        let mut state = MemberState {
            hard_state: group.hard_state.clone(),
            snapshot: group.snapshot.clone(),
            entries: Vec::new(),
        };
        let LogIndex(start) = state.start().1;
        let last = group.last_index;
        if start < last {
            state.entries = self.read_entries(group.group, start + 1..last + 1, u64::MAX)?;
        }
        state.hard_state.commit = state.hard_state.commit.max(start).min(last);
        Ok(Some(state))
    }

    /// Durably stores a [valid](MemberState::validate) state as the new group `group`. A crash can
    /// leave a part of it, so the caller must record the id only after this method has returned.
    ///
    /// # Errors
    /// Returns an error if the WAL cannot be written.
    pub fn import(&self, group: GroupId, state: MemberState) -> Result<(), WalError> {
        let persist = |write| {
            let (done, durable) = sync_channel(1);
            self.append(group, write, Box::new(move |result| drop(done.send(result))));
            durable.recv().unwrap_or(Err(WalError::Closed))
        };
        let mut write = WalWrite {
            recovery_state: Some(RecoveryState::Normal),
            hard_state: Some(HardState { commit: state.start().1.0, ..state.hard_state.clone() }),
            install: state.snapshot,
            ..Default::default()
        };
        let mut bytes = 0;
        for entry in state.entries {
            if bytes >= MAX_BATCH_BYTES {
                persist(std::mem::take(&mut write))?;
                bytes = 0;
            }
            bytes += (size_of::<Entry>() + entry.data.len()) as u64;
            write.entries.push(entry);
        }
        write.hard_state = Some(state.hard_state);
        persist(write)
    }
}

#[cfg(test)]
mod tests;

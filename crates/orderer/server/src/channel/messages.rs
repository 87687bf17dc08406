//! Decodes and checks the Raft messages from other consenters, and holds back the outgoing messages
//! that depend on a WAL write.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::eraftpb::Message;
use quorate_consensus::{Group, GroupError, RaftId};
use quorate_fabric::raftpb;

use super::label::{Label, log};

/// Interval between error logs about a lost WAL, until a leader has restored the entries.
const WAL_LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Decodes and holds back the Raft messages of one channel.
#[derive(Debug)]
pub(super) struct RaftMessages {
    label: Label,
    /// Votes and acknowledgements that must not be sent until the WAL write with the given number
    /// is durable.
    held: VecDeque<(u64, Vec<Message>)>,
    /// The earliest time of the next log message about a lost WAL, which every heartbeat would
    /// otherwise trigger.
    next_loss_report: Duration,
}

impl RaftMessages {
    pub(super) fn new(label: Label) -> Self {
        Self { label, held: VecDeque::new(), next_loss_report: Duration::ZERO }
    }

    /// Decodes a message that consenter `from` sent. Logs the reason and returns `None` if the
    /// message is malformed or names another sender.
    pub(super) fn decode(&self, from: RaftId, payload: &Bytes) -> Option<Message> {
        match raftpb::decode_message(payload) {
            Ok(message) if RaftId(message.from) == from => return Some(message),
            Ok(message) => log!(
                warn,
                self.label,
                "Rejected a consensus message that claims to be from node {} but was sent by \
                 node {from}",
                message.from
            ),
            Err(error) => {
                log!(warn, self.label, "Rejected a consensus message from node {from}: {error}")
            }
        }
        None
    }

    pub(super) fn step(&mut self, now: Duration, message: Message, group: &mut Group) {
        let from = message.from;
        match group.step(message) {
            Ok(()) => {}
            Err(lost @ GroupError::WalLost { .. }) => {
                if now >= self.next_loss_report {
                    self.next_loss_report = now + WAL_LOSS_REPORT_INTERVAL;
                    log!(
                        error,
                        self.label,
                        "The WAL of channel {} in Consensus.WALDir is not what it was when \
                         this orderer acknowledged entries: {lost}",
                        self.label.channel()
                    );
                }
            }
            Err(error) => {
                log!(debug, self.label, "Dropped a consensus message from node {from}: {error}")
            }
        }
    }

    /// Holds outgoing Raft `messages` back until WAL write `number` is durable.
    pub(super) fn hold(&mut self, number: u64, messages: Vec<Message>) {
        self.held.push_back((number, messages));
    }

    /// Takes the oldest Raft messages that wait for a WAL write, if that write's sequence number is
    /// at most `durable`.
    pub(super) fn release(&mut self, durable: u64) -> Option<Vec<Message>> {
        let (_, messages) = self.held.pop_front_if(|(number, _)| *number <= durable)?;
        Some(messages)
    }
}

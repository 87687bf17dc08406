//! The failpoints around a group commit, named after what the batch contains. In a shipped build,
//! these functions do nothing.
//!
//! Only a development dependency enables the failpoints.

use std::sync::Arc;

use quorate_flow::Finality;

use crate::prepare::{PreparedLock, PreparedUnit};

enum Content {
    FlowStart,
    FlowStep,
    FlowEnd,
    /// A message that is added to the inbox.
    Inbox,
    /// A message that is consumed without an inbox row.
    InboxBypass,
    Settlement,
    SoftLock,
    InFlightRecording,
    FinalRecording,
    NotaryDecision,
    /// A member's parcel on a notary's worker.
    Deposit,
    /// A response that neither a flow nor a decision in this database sends, such as a notary
    /// worker's.
    Response,
}

fn contents(units: &[Arc<PreparedUnit>], locks: &[Arc<PreparedLock>]) -> Vec<Content> {
    let mut contents = Vec::new();
    if !fail::has_failpoints() {
        return contents;
    }
    contents.extend(locks.iter().map(|_| Content::SoftLock));
    for unit in units {
        for step in &unit.steps {
            contents.push(match (&step.start, &step.outcome) {
                (Some(_), _) => Content::FlowStart,
                (None, None) => Content::FlowStep,
                (None, Some(_)) => Content::FlowEnd,
            });
        }
        if unit.lock.is_some() || unit.steps.iter().any(|step| !step.locked.is_empty()) {
            contents.push(Content::SoftLock);
        }
        for recording in &unit.recordings {
            match recording.finality {
                Finality::InFlight => contents.push(Content::InFlightRecording),
                Finality::Final => contents.push(Content::FinalRecording),
                _ => {}
            }
        }
        contents.extend(unit.received.iter().map(|_| Content::Inbox));
        if let Some(last) = unit.buffered.last() {
            let stream = &last.message.stream;
            let number = last.number;
            let mut consumed = units.iter().flat_map(|unit| &unit.consumed);
            let is_consumed = consumed.any(|id| (&id.stream, id.sequence) == (stream, number));
            contents.push(match is_consumed {
                true => Content::InboxBypass,
                false => Content::Inbox,
            });
        }
        contents.extend(unit.settled.iter().map(|_| Content::Settlement));
        contents.extend(unit.parcels.first().map(|_| Content::Deposit));
        if unit.notary.is_some() {
            contents.push(Content::NotaryDecision);
        } else if unit.steps.is_empty() && !unit.consumed.is_empty() && !unit.outgoing.is_empty() {
            contents.push(Content::Response);
        }
    }
    contents
}

/// Returns whether a failpoint of [`before_commit`] is set. A commit on PostgreSQL then takes a round
/// trip of its own, as if the network had cut the pipeline before its last statement.
pub(crate) fn is_set_before_commit() -> bool {
    fail::has_failpoints()
        && fail::list().iter().any(|(name, _)| name.starts_with("commit::before"))
}

/// Marks the point where a batch is written but not committed.
pub(crate) fn before_commit(units: &[Arc<PreparedUnit>], locks: &[Arc<PreparedLock>]) {
    for content in contents(units, locks) {
        match content {
            Content::FlowStart => fail::fail_point!("commit::before_flow_start"),
            Content::FlowStep => fail::fail_point!("commit::before_flow_step"),
            Content::FlowEnd => fail::fail_point!("commit::before_flow_end"),
            Content::Inbox => fail::fail_point!("commit::before_inbox"),
            Content::InboxBypass => fail::fail_point!("commit::before_inbox_bypass"),
            Content::Settlement => fail::fail_point!("commit::before_settlement"),
            Content::SoftLock => fail::fail_point!("commit::before_soft_lock"),
            Content::InFlightRecording => fail::fail_point!("commit::before_in_flight_recording"),
            Content::FinalRecording => fail::fail_point!("commit::before_final_recording"),
            Content::NotaryDecision => fail::fail_point!("commit::before_notary_decision"),
            Content::Deposit => fail::fail_point!("commit::before_deposit"),
            Content::Response => fail::fail_point!("commit::before_response"),
        }
    }
}

/// Marks the point where a batch is committed, but the high-water mark does not cover it yet.
pub(crate) fn after_commit(units: &[Arc<PreparedUnit>], locks: &[Arc<PreparedLock>]) {
    for content in contents(units, locks) {
        match content {
            Content::FlowStart => fail::fail_point!("commit::after_flow_start"),
            Content::FlowStep => fail::fail_point!("commit::after_flow_step"),
            Content::FlowEnd => fail::fail_point!("commit::after_flow_end"),
            Content::Inbox => fail::fail_point!("commit::after_inbox"),
            Content::InboxBypass => fail::fail_point!("commit::after_inbox_bypass"),
            Content::Settlement => fail::fail_point!("commit::after_settlement"),
            Content::SoftLock => fail::fail_point!("commit::after_soft_lock"),
            Content::InFlightRecording => fail::fail_point!("commit::after_in_flight_recording"),
            Content::FinalRecording => fail::fail_point!("commit::after_final_recording"),
            Content::NotaryDecision => fail::fail_point!("commit::after_notary_decision"),
            Content::Deposit => fail::fail_point!("commit::after_deposit"),
            Content::Response => fail::fail_point!("commit::after_response"),
        }
    }
}

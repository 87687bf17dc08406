//! Writes the audit records that link a transaction to its flow and to the flow's initiator.
//!
//! A record precedes its action, so a crash can repeat it but not omit it. Each record names the
//! initiator, because the flow's earlier records may be on another instance.

use quorate_flow::{ClientId, Finality, FlowId, Machine, Origin, StatesToRecord, StepCommit};
use quorate_ledger::TxId;
use quorate_runtime::telemetry::AUDIT_TARGET;

/// Describes the initiator of a flow.
pub(super) fn started_by(origin: &Origin) -> String {
    match origin {
        Origin::Rpc { user } => format!("user {user}"),
        Origin::Peer { name } => name.to_string(),
        Origin::Service => "the node".to_owned(),
        Origin::Scheduled { state, .. } => format!("state {state}"),
    }
}

/// Records a user's flow start and the final transactions of a step, without their backchains.
pub(super) fn log_step(machine: &Machine, step: &StepCommit) {
    if step.start.as_ref().is_some_and(|start| matches!(start.origin, Origin::Rpc { .. })) {
        log(machine, step.flow, None, "starting a flow");
    }
    for recording in &step.recordings {
        if recording.finality == Finality::Final && recording.states != StatesToRecord::None {
            log(machine, step.flow, Some(recording.transaction.id()), "recording a transaction");
        }
    }
}

/// Records that a flow is about to perform `action`.
pub(super) fn log(machine: &Machine, flow: FlowId, tx: Option<TxId>, action: &str) {
    let start = machine.start_record(flow);
    let tx = tx.map(tracing::field::display);
    let started_by = start.map(|start| started_by(&start.origin));
    let class = start.map(|start| start.class.as_str());
    let client_id = start.and_then(|start| start.client_id.as_ref()).map(ClientId::as_str);
    tracing::info!(target: AUDIT_TARGET, tx, %flow, started_by, class, client_id, "{action}");
}

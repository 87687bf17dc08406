//! Converts flow queries and their results between the API and the store, and applies the rules on
//! who may see what.

use quorate_flow::{FlowStatus, Origin, TimelineKind};
use quorate_ledger::Timestamp;
use quorate_node_api::{Caller, store_error};
use quorate_node_flow_runner::driver::rpc_origin;
use quorate_rpc::{Method, RpcError, RpcResult, api};
use quorate_storage::{FlowFilter, FlowOrder, FlowPosition, ListedFlow, Store};

use super::{status_from_record, to_api_flow_state};

/// The maximum number of flow classes in the list of scheduled flows, and of entries for each.
const MAX_SCHEDULED: u32 = 100;

pub(super) async fn scheduled(
    store: &Store,
) -> Result<Vec<api::ScheduledFlow>, quorate_storage::Error> {
    let mut flows = Vec::new();
    let mut after = String::new();
    for _ in 0..MAX_SCHEDULED {
        let Some((class, _)) = store.next_scheduled_flow(&after).await? else {
            break;
        };
        let states = store.scheduled_states(&class, MAX_SCHEDULED).await?;
        flows.extend(states.into_iter().map(|it| api::ScheduledFlow {
            due_at: it.due_at,
            flow: class.clone(),
            state: it.state,
        }));
        after = class;
    }
    flows.sort_by_key(|flow| flow.due_at);
    Ok(flows)
}

pub(super) async fn search(
    store: &Store,
    caller: &Caller,
    query: api::FlowQuery,
) -> RpcResult<api::FlowPage> {
    let mut statuses = FlowStatus::ALL.to_vec();
    statuses.retain(|status| query.states.contains(&to_api_flow_state(*status)));
    if statuses.is_empty() && !query.states.is_empty() {
        return Ok(api::FlowPage::default());
    }
    let only_own = caller.accounts().is_some() || caller.require(Method::QueryFlows).is_err();
    let filter = FlowFilter {
        statuses,
        class: query.class,
        origin: only_own.then(|| rpc_origin(&caller.user)),
        party: query.party,
        text: query.text,
        suspended_before: query.suspended_before,
        started_before: query.started_before,
    };
    let order = match query.order {
        None | Some(api::FlowOrder::Newest) => FlowOrder::Newest,
        Some(api::FlowOrder::LongestSuspended) => FlowOrder::LongestSuspended,
    };
    let after = query.after.as_deref().map(parse_cursor).transpose()?;
    let limit = query.limit.unwrap_or(api::DEFAULT_FLOWS_PER_PAGE);
    let page = store.search_flows(&filter, order, after, limit, api::MAX_COUNTED_FLOWS);
    let page = page.await.map_err(store_error)?;
    let mut flows: Vec<_> = page.flows.into_iter().map(entry).collect();
    for flow in &mut flows {
        flow.status.result = None;
    }
    let cursor = |(time, flow): FlowPosition| format!("{}_{flow}", time.as_micros());
    Ok(api::FlowPage { flows, remaining: page.remaining, next: page.next.map(cursor) })
}

fn parse_cursor(cursor: &str) -> RpcResult<FlowPosition> {
    let position = cursor.split_once('_').and_then(|(time, flow)| {
        Some((Timestamp::from_micros(time.parse().ok()?), flow.parse().ok()?))
    });
    position.ok_or_else(|| RpcError::invalid("after must be the cursor from the previous page"))
}

pub(super) fn details(flow: ListedFlow, caller: &Caller) -> api::FlowDetails {
    let start = &flow.record.start;
    // Arguments may be secret, so they need the permission that guards checkpoints.
    let may_see =
        start.origin == rpc_origin(&caller.user) || caller.require(Method::DumpCheckpoints).is_ok();
    let events = flow.timeline.iter().map(|event| api::FlowEvent {
        at: event.at,
        kind: match event.kind {
            TimelineKind::Progress => api::FlowEventKind::Progress,
            TimelineKind::Waiting => api::FlowEventKind::Waiting,
            TimelineKind::Transaction => api::FlowEventKind::Transaction,
            TimelineKind::Hospitalised => api::FlowEventKind::Hospitalised,
            TimelineKind::Paused => api::FlowEventKind::Paused,
        },
        text: event.text.clone(),
    });
    api::FlowDetails {
        arguments: may_see.then(|| super::stored_json(&start.arguments)),
        timeline: events.collect(),
        timeline_truncated: flow.timeline_truncated,
        flow: entry(flow),
    }
}

fn entry(mut flow: ListedFlow) -> api::FlowEntry {
    let started_by = match &flow.record.start.origin {
        Origin::Rpc { user } => format!("user {user}"),
        Origin::Peer { name } => name.to_string(),
        Origin::Service => "the node".to_owned(),
        Origin::Scheduled { state, .. } => format!("state {state}"),
    };
    let is_suspended = flow.record.status == FlowStatus::Suspended;
    let wait = flow.timeline.pop_if(|last| is_suspended && last.kind == TimelineKind::Waiting);
    let status = status_from_record(flow.record);
    api::FlowEntry {
        status: api::FlowStatus {
            waiting_for: wait.map(|event| event.text),
            error: flow.hospital_reason.or(status.error),
            ..status
        },
        started_by: Some(started_by),
        parties: flow.parties,
        updated_at: flow.updated_at,
    }
}

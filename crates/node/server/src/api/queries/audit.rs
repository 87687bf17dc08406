//! Reads pages of the RPC audit log.

use quorate_ledger::Timestamp;
use quorate_node_api::store_error;
use quorate_rpc::{Method, RpcError, RpcResult, api};
use quorate_storage::{InvocationId, RpcAuditFilter, Store};

const PAGE_SIZE: u32 = 100;

pub(super) async fn page(
    store: &Store,
    filter: RpcAuditFilter,
    include_queries: bool,
    after: Option<&str>,
) -> RpcResult<api::AuditPage> {
    if filter.username.iter().chain(&filter.action).any(|text| text.contains('\0')) {
        return Err(RpcError::invalid("a name must not contain a NUL character"));
    }
    let omits_queries = !include_queries && filter.action.is_none();
    let omitted = Method::all().filter(|method| omits_queries && method.spec().read_only);
    let omitted = Vec::from_iter(omitted.map(Method::name));
    let before = after.map(parse_cursor).transpose()?;
    let found = store.latest_rpc_audit(&filter, &omitted, before, PAGE_SIZE + 1);
    let mut found = found.await.map_err(store_error)?;
    let has_more = found.len() > PAGE_SIZE as usize;
    found.truncate(PAGE_SIZE as usize);
    let last = found.last().filter(|_| has_more);
    let next = last.map(|it| format!("{}_{}", it.recorded_at.as_micros(), hex::encode(it.id)));
    let records = found.into_iter().map(|record| api::AuditRecord {
        at: record.recorded_at,
        user: record.username,
        interface: record.interface,
        action: record.action,
        parameters: record.parameters,
        allowed: record.allowed,
    });
    Ok(api::AuditPage { records: records.collect(), next })
}

fn parse_cursor(cursor: &str) -> RpcResult<(Timestamp, InvocationId)> {
    let position = cursor.split_once('_').and_then(|(time, id)| {
        Some((Timestamp::from_micros(time.parse().ok()?), hex::decode(id).ok()?.try_into().ok()?))
    });
    position.ok_or_else(|| RpcError::invalid("after must be the cursor from the previous page"))
}

//! The update streams of both the gRPC and the HTTP server.
//!
//! A feed fetches the next batch only after the client has consumed the previous one
//! (backpressure), so a slow client holds at most one batch. A feed closes when the client
//! disconnects or when this instance stops serving.

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use quorate_identity::SecureHash;
use quorate_rpc::api::{self, VaultCursor, WaitMillis};
use quorate_rpc::methods::{Call, NetworkMapFeed, StateMachinesFeed, VaultTrack};
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult};

use super::access::Caller;
use super::dispatcher::ServerState;
use super::shares::Permit;

/// A stream of updates or response parts for an RPC client. An error is always the last item.
pub(crate) type Feed<T> = BoxStream<'static, RpcResult<T>>;

/// Repeats a long poll until it fails. `advance` updates the request to continue after a response,
/// and returns whether the client should receive that response.
fn repeat_poll<C: Call>(
    server: ServerState,
    caller: Caller,
    permit: Permit,
    first: C,
    advance: fn(&mut C, &C::Response) -> bool,
) -> Feed<C::Response> {
    let state = (server, caller, permit, first);
    let responses =
        stream::try_unfold(state, move |(server, caller, permit, mut request)| async move {
            loop {
                let response = server.poll(&caller, request.clone()).await?;
                if advance(&mut request, &response) {
                    return Ok(Some((response, (server, caller, permit, request))));
                }
            }
        });
    responses.boxed()
}

/// Opens a feed of the vault updates after `cursor`, or of future updates if it is `None`. Also
/// returns the cursor at which the feed starts.
pub(crate) async fn vault(
    server: ServerState,
    caller: Caller,
    cursor: Option<VaultCursor>,
) -> RpcResult<(VaultCursor, Feed<api::VaultUpdate>)> {
    let mut request =
        VaultTrack { cursor, limit: api::DEFAULT_UPDATES_PER_POLL, wait_millis: WaitMillis::MAX };
    let dispatcher = &server.dispatcher;
    let start = async {
        let probe = VaultTrack { cursor: None, limit: 1, wait_millis: WaitMillis(0) };
        let latest = dispatcher.execute(&caller, probe).await?.cursor;
        let start = check_cursor(cursor.unwrap_or(latest), latest.incarnation)?;
        if start > latest {
            let message =
                format!("cursor {start} is beyond the vault's latest update, which is {latest}");
            return Err(RpcError::invalid(message).with_remedy(
                "the cursor is from another node, or this node's database was restored from a \
                 backup",
            ));
        }
        Ok(start)
    };
    let parameters = request.audit_parameters();
    let opened = dispatcher.open_stream(&caller, Method::VaultTrack, parameters, start);
    let (start, permit) = opened.await?;
    request.cursor = Some(start);
    let batches = repeat_poll(server, caller, permit, request, |request, batch| {
        request.cursor = Some(batch.cursor);
        !batch.updates.is_empty()
    });
    let updates = batches.map_ok(|batch| stream::iter(batch.updates).map(Ok));
    Ok((start, updates.try_flatten().boxed()))
}

/// Opens a feed of the flow changes after `cursor`. With cursor 0, the feed starts with all
/// unfinished flows.
pub(crate) async fn flows(
    server: ServerState,
    caller: Caller,
    cursor: u64,
) -> RpcResult<Feed<api::FlowUpdates>> {
    let permit = open(&server, &caller, Method::StateMachinesFeed).await?;
    let request = StateMachinesFeed { cursor, wait_millis: WaitMillis::MAX };
    let feed = repeat_poll(server, caller, permit, request, |request, updates| {
        request.cursor = updates.cursor;
        // Send even an empty snapshot, so that the client learns that no flows remain.
        updates.all || !updates.flows.is_empty()
    });
    Ok(feed)
}

/// Opens a feed that yields the network map whenever it changes. It starts with the current map,
/// unless that has the hash `known`.
pub(crate) async fn network_map(
    server: ServerState,
    caller: Caller,
    known: Option<SecureHash>,
) -> RpcResult<Feed<api::NetworkMap>> {
    let permit = open(&server, &caller, Method::NetworkMapFeed).await?;
    let request = NetworkMapFeed { hash: known, wait_millis: WaitMillis::MAX };
    let feed = repeat_poll(server, caller, permit, request, |request, map| {
        request.hash.replace(map.hash) != Some(map.hash)
    });
    Ok(feed)
}

async fn open(server: &ServerState, caller: &Caller, method: Method) -> RpcResult<Permit> {
    let opened = server.dispatcher.open_stream(caller, method, String::new(), async { Ok(()) });
    Ok(opened.await?.1)
}

/// Checks that a vault cursor belongs to the database's `incarnation`, and returns it with that
/// incarnation. A cursor before the first update belongs to every incarnation.
pub fn check_cursor(cursor: VaultCursor, incarnation: u64) -> RpcResult<VaultCursor> {
    if cursor.incarnation == incarnation || cursor.position == 0 {
        return Ok(VaultCursor { incarnation, ..cursor });
    }
    let message = format!(
        "cursor {cursor} is from before this node's database was restored: updates before it may \
         have been lost, and updates after it would be skipped"
    );
    Err(RpcError::new(ErrorCode::StaleCursor, message).with_remedy(
        "discard what you derived from the updates; then track from now and query the vault \
         again, or track from cursor 0",
    ))
}

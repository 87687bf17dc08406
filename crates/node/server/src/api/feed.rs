//! The update streams of both the gRPC and the HTTP server.
//!
//! A feed fetches the next batch only after the client has consumed the previous one
//! (backpressure), so a slow client holds at most one batch. A feed closes when the client
//! disconnects or when this instance stops serving.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::stream::{self, Stream};
use quorate_identity::SecureHash;
use quorate_ledger::vault::Cursor;
use quorate_rpc::{Method, RpcError, api};
use quorate_runtime::Shutdown;
use tokio::sync::OwnedSemaphorePermit;

use super::access::Caller;
use super::dispatcher::{self, MAX_WAIT, RpcDispatcher};

/// A stream of vault updates that follow a cursor.
pub(super) struct VaultFeed {
    dispatcher: Arc<RpcDispatcher>,
    shutdown: Shutdown,
    cursor: Cursor,
    buffered: VecDeque<api::VaultUpdate>,
    finished: bool,
    _permit: OwnedSemaphorePermit,
}

impl VaultFeed {
    /// Opens a feed of the updates after the cursor `after`. If `after` is `None`, the feed starts
    /// with the next update.
    pub(super) async fn open(
        dispatcher: &Arc<RpcDispatcher>,
        caller: &Caller,
        after: Option<Cursor>,
        shutdown: Shutdown,
    ) -> Result<Self, RpcError> {
        let (cursor, permit) = dispatcher.open_vault_stream(caller, after).await?;
        Ok(Self {
            dispatcher: dispatcher.clone(),
            shutdown,
            cursor,
            buffered: VecDeque::new(),
            finished: false,
            _permit: permit,
        })
    }

    /// Returns the feed's current cursor.
    pub(super) fn position(&self) -> Cursor {
        self.cursor
    }

    async fn next(&mut self) -> Option<Result<api::VaultUpdate, RpcError>> {
        loop {
            if let Some(update) = self.buffered.pop_front() {
                return Some(Ok(update));
            }
            if self.finished {
                return None;
            }
            let result = tokio::select! {
                result = self.dispatcher.next_vault_updates(self.cursor) => result,
                () = self.shutdown.requested() => Err(dispatcher::stopping_error()),
            };
            match result {
                Ok(batch) => {
                    self.cursor = batch.cursor;
                    self.buffered.extend(batch.updates);
                }
                Err(error) => {
                    self.finished = true;
                    return Some(Err(error));
                }
            }
        }
    }

    /// Converts the feed into a stream. An error is always the last item.
    pub(super) fn into_stream(self) -> impl Stream<Item = Result<api::VaultUpdate, RpcError>> {
        stream::unfold(self, |mut feed| async move {
            let next = feed.next().await?;
            Some((next, feed))
        })
    }
}

/// A stream of new and changed flows.
pub(super) struct FlowFeed {
    dispatcher: Arc<RpcDispatcher>,
    shutdown: Shutdown,
    cursor: u64,
    finished: bool,
    _permit: OwnedSemaphorePermit,
}

impl FlowFeed {
    /// Opens a feed of the flow changes after the cursor `after`. With cursor 0, the feed starts
    /// with all unfinished flows.
    pub(super) async fn open(
        dispatcher: &Arc<RpcDispatcher>,
        caller: &Caller,
        after: u64,
        shutdown: Shutdown,
    ) -> Result<Self, RpcError> {
        Ok(Self {
            dispatcher: dispatcher.clone(),
            shutdown,
            cursor: after,
            finished: false,
            _permit: dispatcher
                .open_watch_stream(caller, Method::StateMachinesFeed)
                .await?,
        })
    }

    async fn next(&mut self) -> Option<Result<api::FlowUpdates, RpcError>> {
        while !self.finished {
            let result = tokio::select! {
                result = self.dispatcher.next_flow_updates(self.cursor, MAX_WAIT) => result,
                () = self.shutdown.requested() => Err(dispatcher::stopping_error()),
            };
            match result {
                Ok(updates) => {
                    self.cursor = updates.cursor;
                    // Send a full snapshot even if it is empty, so that the client learns that no
                    // flows remain.
                    if updates.all || !updates.flows.is_empty() {
                        return Some(Ok(updates));
                    }
                }
                Err(error) => {
                    self.finished = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }

    /// Converts the feed into a stream. An error is always the last item.
    pub(super) fn into_stream(self) -> impl Stream<Item = Result<api::FlowUpdates, RpcError>> {
        stream::unfold(self, |mut feed| async move {
            let next = feed.next().await?;
            Some((next, feed))
        })
    }
}

/// A stream that yields the network map whenever it changes.
pub(super) struct NetworkMapFeed {
    dispatcher: Arc<RpcDispatcher>,
    shutdown: Shutdown,
    known: Option<SecureHash>,
    finished: bool,
    _permit: OwnedSemaphorePermit,
}

impl NetworkMapFeed {
    /// Opens a feed that starts with the current network map, unless its hash equals `known`.
    pub(super) async fn open(
        dispatcher: &Arc<RpcDispatcher>,
        caller: &Caller,
        known: Option<SecureHash>,
        shutdown: Shutdown,
    ) -> Result<Self, RpcError> {
        Ok(Self {
            dispatcher: dispatcher.clone(),
            shutdown,
            known,
            finished: false,
            _permit: dispatcher
                .open_watch_stream(caller, Method::NetworkMapFeed)
                .await?,
        })
    }

    async fn next(&mut self) -> Option<Result<api::NetworkMap, RpcError>> {
        while !self.finished {
            let next = tokio::select! {
                next = self.dispatcher.next_network_map(self.known, MAX_WAIT) => next,
                () = self.shutdown.requested() => Err(dispatcher::stopping_error()),
            };
            match next {
                Ok(map) if Some(map.hash) == self.known => {}
                Ok(map) => {
                    self.known = Some(map.hash);
                    return Some(Ok(map));
                }
                Err(error) => {
                    self.finished = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }

    /// Converts the feed into a stream. An error is always the last item.
    pub(super) fn into_stream(self) -> impl Stream<Item = Result<api::NetworkMap, RpcError>> {
        stream::unfold(self, |mut feed| async move {
            let next = feed.next().await?;
            Some((next, feed))
        })
    }
}

//! Tracks locally started flows, the callers waiting for each start to become durable, and the
//! ownership of client ids.
//!
//! A client id is an idempotency key. Each user has their own client ids.
//! Repeating the same request returns that flow, whether it is still running or has finished and is
//! stored in the database. If two instances start a flow for one client id, the database rejects
//! the second commit, and that instance handles its requests again.

use std::collections::HashMap;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_flow::{
    AccountScope, FlowId, FlowStart, FlowStartError, Origin, PartitionSet, ScopedClientId,
    TraceContext,
};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{FlowRecord, Store};
use tokio::sync::oneshot;

/// The flow that a start request created or found by its client id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartedFlow {
    pub flow: FlowId,
    /// Whether the flow had already been started with the same client id.
    pub reattached: bool,
}

/// The reason why a flow was not started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Rejected(#[from] FlowStartError),
    /// The client id was already used for a request with a different class or different arguments.
    #[error(
        "the client id belongs to flow {flow}, which was started with {}; use another client id",
        match .class {
            Some(class) => format!("class {class}"),
            None => "different arguments".to_owned(),
        }
    )]
    ClientIdTaken {
        flow: FlowId,
        /// The class of the existing flow, if it differs from the requested class.
        class: Option<String>,
    },
    /// The database could not look up the client id or record the start of the flow.
    #[error("cannot record the flow start: {0}")]
    Store(String),
    #[error("this instance is stopping; retry on the instance that takes over")]
    Stopping,
}

pub(super) type StartReply = oneshot::Sender<Result<StartedFlow, StartError>>;

pub(super) struct StartRequest {
    pub(super) start: FlowStart,
    pub(super) scope: Option<AccountScope>,
    /// The trace span of the RPC call that starts the flow.
    pub(super) parent: Option<TraceContext>,
    pub(super) reply: StartReply,
}

/// What is needed to handle a [`StartRequest`] again, if its flow is abandoned before it is durable.
pub(super) struct Starter {
    pub(super) scope: Option<AccountScope>,
    pub(super) reply: StartReply,
}

/// A locally started flow that has not finished.
struct TrackedFlow {
    start: FlowStart,
    /// The callers waiting for the flow's start to be committed: first the original caller, then
    /// those that repeated the request.
    waiting: Vec<Starter>,
}

/// The result of looking up a client id in the database.
pub(super) type LookupResult = Result<Option<FlowRecord>, quorate_storage::Error>;

/// Tracks the unfinished flows that were started on this node, by flow id and by client id.
pub(super) struct StartRegistry {
    store: Store,
    flows: HashMap<FlowId, TrackedFlow>,
    by_client: HashMap<ScopedClientId, FlowId>,
    lookups: FuturesUnordered<BoxFuture<'static, (ScopedClientId, LookupResult)>>,
    /// The start requests that are waiting for a database lookup of their client id.
    pending_lookups: HashMap<ScopedClientId, Vec<StartRequest>>,
}

impl StartRegistry {
    /// Creates an empty registry of started flows. Finished flows are looked up in `store`.
    pub(super) fn new(store: Store) -> Self {
        Self {
            store,
            flows: HashMap::new(),
            by_client: HashMap::new(),
            lookups: FuturesUnordered::new(),
            pending_lookups: HashMap::new(),
        }
    }

    /// Tracks a flow. `starter` is the caller that has just started it, if any.
    pub(super) fn register(&mut self, flow: FlowId, start: &FlowStart, starter: Option<Starter>) {
        if matches!(start.origin, Origin::Peer { .. }) {
            return;
        }
        if let Some(client_id) = start.scoped_client_id() {
            self.by_client.insert(client_id, flow);
        }
        let tracked = self
            .flows
            .entry(flow)
            .or_insert_with(|| TrackedFlow { start: start.clone(), waiting: Vec::new() });
        tracked.waiting.extend(starter);
    }

    /// Stops tracking a finished flow. From now on, its client id is looked up in the database.
    pub(super) fn remove(&mut self, flow: FlowId) {
        let tracked = self.flows.remove(&flow);
        // If two instances started flows with one client id, this instance may have adopted the
        // flow that was committed. Keep its entry when the rejected flow is removed.
        if let Some(client_id) = tracked.and_then(|tracked| tracked.start.scoped_client_id())
            && self.by_client.get(&client_id) == Some(&flow)
        {
            self.by_client.remove(&client_id);
        }
    }

    /// Stops tracking a flow that no longer runs here. Returns the requests that still wait for its
    /// start to become durable, each of which must be passed to [`Self::admit`] again.
    pub(super) fn abandon(&mut self, flow: FlowId) -> Vec<StartRequest> {
        let waiting = self.take_waiting(flow).into_iter();
        let requests = waiting.filter_map(|Starter { scope, reply }| {
            Some(StartRequest { start: self.get(flow)?.clone(), scope, parent: None, reply })
        });
        let requests = requests.collect();
        self.remove(flow);
        requests
    }

    /// Calls [`Self::abandon`] for every flow in `partitions`.
    pub(super) fn release(&mut self, partitions: PartitionSet) -> Vec<StartRequest> {
        let mut flows: Vec<FlowId> = self.flows.keys().copied().collect();
        flows.retain(|flow| partitions.contains_flow(*flow));
        let flows = flows.into_iter();
        flows.flat_map(|flow| self.abandon(flow)).collect()
    }

    /// Returns true if the flow has a client id and its start is not durable yet.
    pub(super) fn is_claiming_client_id(&self, flow: FlowId) -> bool {
        let tracked = self.flows.get(&flow);
        tracked.is_some_and(|it| it.start.client_id.is_some() && !it.waiting.is_empty())
    }

    /// Returns the number of tracked flows named `class` that scheduled states have started.
    pub(super) fn count_scheduled(&self, class: &str) -> usize {
        let starts = self.flows.values().map(|tracked| &tracked.start);
        let scheduled = starts.filter(|start| matches!(start.origin, Origin::Scheduled { .. }));
        scheduled.filter(|start| start.class == class).count()
    }

    /// Returns the parameters with which a flow was started.
    pub(super) fn get(&self, flow: FlowId) -> Option<&FlowStart> {
        self.flows.get(&flow).map(|tracked| &tracked.start)
    }

    /// Returns the running flow that has this client id.
    pub(super) fn find_by_client_id(&self, client_id: &ScopedClientId) -> Option<FlowId> {
        self.by_client.get(client_id).copied()
    }

    /// Takes the callers waiting for the flow's start to become durable, with the original caller
    /// first. Each of them must be sent a reply.
    pub(super) fn take_waiting(&mut self, flow: FlowId) -> Vec<Starter> {
        let tracked = self.flows.get_mut(&flow);
        tracked.map_or_else(Vec::new, |tracked| std::mem::take(&mut tracked.waiting))
    }

    /// Returns `request` if the flow driver can start a new flow for it immediately.
    ///
    /// A request with a client id is never handed back. It is reattached to a running flow, or
    /// queued until the client id has been looked up in the database.
    pub(super) fn admit(&mut self, request: StartRequest) -> Option<StartRequest> {
        let request = self.reattach(request)?;
        let Some(client_id) = request.start.scoped_client_id() else {
            return Some(request);
        };
        let waiting = self.pending_lookups.entry(client_id.clone()).or_default();
        waiting.push(request);
        if waiting.len() == 1 {
            let store = self.store.clone();
            self.lookups.push(Box::pin(async move {
                let stored = match store.flow_by_client_id(&client_id).await {
                    // Only a flow that was found is returned to the client without a commit.
                    Ok(Some(_)) => store.covered().flow_by_client_id(&client_id).await,
                    other => other,
                };
                (client_id, stored)
            }));
        }
        None
    }

    /// Waits for the next client id lookup and returns its result with the requests that were
    /// waiting for it. Each request must be passed to [`Self::resolve`].
    ///
    /// This method is cancellation-safe.
    pub(super) async fn next_lookup(&mut self) -> (LookupResult, Vec<StartRequest>) {
        match self.lookups.next().await {
            Some((client_id, stored)) => {
                let requests = self.pending_lookups.remove(&client_id);
                (stored, requests.unwrap_or_default())
            }
            None => std::future::pending().await,
        }
    }

    /// Handles a flow start request after its client id was looked up in the database. Returns the
    /// request if a new flow must be started, and otherwise replies to the caller.
    pub(super) fn resolve(
        &mut self,
        stored: &LookupResult,
        request: StartRequest,
    ) -> Option<StartRequest> {
        // An earlier request for the same client id may have just started the flow.
        let request = self.reattach(request)?;
        let result = match stored {
            Ok(None) => return Some(request),
            Ok(Some(record)) => match_existing(record.flow, &record.start, &request.start),
            Err(error) => Err(StartError::Store(error_chain(error))),
        };
        let _ = request.reply.send(result);
        None
    }

    /// Handles a flow start request whose client id belongs to a running flow. A matching request
    /// gets its reply once that flow's start is durable. Any other request is returned to the
    /// caller.
    fn reattach(&mut self, request: StartRequest) -> Option<StartRequest> {
        let client_id = request.start.scoped_client_id();
        let Some(flow) = client_id.and_then(|id| self.find_by_client_id(&id)) else {
            return Some(request);
        };
        let Some(tracked) = self.flows.get_mut(&flow) else {
            return Some(request);
        };
        match match_existing(flow, &tracked.start, &request.start) {
            Ok(_) if !tracked.waiting.is_empty() => {
                tracked.waiting.push(Starter { scope: request.scope, reply: request.reply });
            }
            result => {
                let _ = request.reply.send(result);
            }
        }
        None
    }
}

/// Returns the existing flow for a reused client id if the start request has the same class and
/// arguments, and an error otherwise. Arguments are compared as JSON values, not as text.
fn match_existing(
    flow: FlowId,
    existing: &FlowStart,
    request: &FlowStart,
) -> Result<StartedFlow, StartError> {
    if existing.class != request.class {
        let class = Some(existing.class.clone());
        return Err(StartError::ClientIdTaken { flow, class });
    }
    let parse_arguments =
        |start: &FlowStart| serde_json::from_str::<serde_json::Value>(&start.arguments).ok();
    if existing.arguments != request.arguments
        && parse_arguments(existing) != parse_arguments(request)
    {
        return Err(StartError::ClientIdTaken { flow, class: None });
    }
    Ok(StartedFlow { flow, reattached: true })
}

/// Returns the origin of flows started by an RPC user.
pub fn rpc_origin(user: &str) -> Origin {
    Origin::Rpc { user: user.to_owned() }
}

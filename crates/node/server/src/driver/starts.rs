//! Which flows somebody here has started, who still waits to hear of that, and whose a client id is.
//!
//! A client id belongs to whoever was the first to start a flow under it. Whoever asks for the same again gets that flow:
//! the one that runs, or the one that the store keeps.

use std::collections::HashMap;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_flow::{ClientId, FlowId, FlowStart, Origin, StartRefused, TraceContext};
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::chain;
use quorate_storage::{FlowRecord, Store};
use tokio::sync::oneshot;

/// A flow was started, or found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Started {
    /// The flow.
    pub(crate) flow: FlowId,
    /// It had been started before, under the same client id.
    pub(crate) reattached: bool,
}

/// Why a flow was not started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The machine refused it.
    #[error(transparent)]
    Refused(#[from] StartRefused),
    /// The client id belongs to another request.
    #[error(
        "the client id belongs to flow {flow}, which was started with {}; use another client id",
        match .class {
            Some(class) => format!("class {class}"),
            None => "other arguments".to_owned(),
        }
    )]
    ClientIdTaken {
        /// The flow that has it.
        flow: FlowId,
        /// Its class, if that is what differs.
        class: Option<String>,
    },
    /// The client id is another user's.
    #[error("the client id belongs to another user; use another client id")]
    NotYours,
    /// The store could not say whether the client id is taken, or the start was not recorded.
    #[error("the start could not be recorded: {0}")]
    Store(String),
    /// The node is stopping.
    #[error("this instance is stopping; ask the one that takes over")]
    Stopping,
}

pub(super) type StartReply = oneshot::Sender<Result<Started, StartError>>;

/// A flow that somebody wants.
pub(super) struct Wanted {
    pub(super) start: FlowStart,
    /// The span that wants it.
    pub(super) parent: Option<TraceContext>,
    pub(super) reply: StartReply,
}

/// A flow that has not ended.
struct Known {
    start: FlowStart,
    /// Who waits for its start to be durable: whoever has started it, then who wants the same.
    waiting: Vec<StartReply>,
}

/// What the store has under a client id.
pub(super) type Stored = Result<Option<FlowRecord>, String>;

/// The flows that have not ended, but for those that answer peers.
pub(super) struct Starts {
    store: Store,
    flows: HashMap<FlowId, Known>,
    by_client: HashMap<ClientId, FlowId>,
    lookups: FuturesUnordered<BoxFuture<'static, (ClientId, Stored)>>,
    /// What is wanted under client ids that are being looked up.
    looking: HashMap<ClientId, Vec<Wanted>>,
}

impl Starts {
    /// None is known; ended ones are looked up in the store.
    pub(super) fn new(store: Store) -> Self {
        Self {
            store,
            flows: HashMap::new(),
            by_client: HashMap::new(),
            lookups: FuturesUnordered::new(),
            looking: HashMap::new(),
        }
    }

    /// Takes note of a flow, and of who has just started it.
    pub(super) fn remember(
        &mut self,
        flow: FlowId,
        start: &FlowStart,
        starter: Option<StartReply>,
    ) {
        if matches!(start.origin, Origin::Peer { .. }) {
            return;
        }
        if let Some(client_id) = &start.client_id {
            self.by_client.insert(client_id.clone(), flow);
        }
        let known = self.flows.entry(flow).or_insert_with(|| Known {
            start: start.clone(),
            waiting: Vec::new(),
        });
        known.waiting.extend(starter);
    }

    /// Forgets a flow that has ended. From now on the store tells of its client id.
    pub(super) fn forget(&mut self, flow: FlowId) {
        let known = self.flows.remove(&flow);
        if let Some(client_id) = known.and_then(|known| known.start.client_id) {
            self.by_client.remove(&client_id);
        }
    }

    /// How a flow was started.
    pub(super) fn get(&self, flow: FlowId) -> Option<&FlowStart> {
        self.flows.get(&flow).map(|known| &known.start)
    }

    /// The flow that has this client id, and who asked for it.
    pub(super) fn of_client(&self, client_id: &ClientId) -> Option<(FlowId, Origin)> {
        let flow = *self.by_client.get(client_id)?;
        Some((flow, self.get(flow)?.origin.clone()))
    }

    /// Who waits for the flow's start to be durable, whoever has started it first. They are to be answered now.
    pub(super) fn take_waiting(&mut self, flow: FlowId) -> Vec<StartReply> {
        match self.flows.get_mut(&flow) {
            Some(known) => std::mem::take(&mut known.waiting),
            None => Vec::new(),
        }
    }

    /// Gives back what is to be started. A client id is looked up first: its flow may be running, or have ended.
    pub(super) fn admit(&mut self, wanted: Wanted) -> Option<Wanted> {
        let wanted = self.reattach(wanted)?;
        let Some(client_id) = wanted.start.client_id.clone() else {
            return Some(wanted);
        };
        let waiting = self.looking.entry(client_id.clone()).or_default();
        waiting.push(wanted);
        if waiting.len() == 1 {
            let store = self.store.clone();
            self.lookups.push(Box::pin(async move {
                let stored = store.flow_by_client_id(&client_id).await;
                (client_id, stored.map_err(|error| chain(&error)))
            }));
        }
        None
    }

    /// What the store has under the next client id that has been looked up, and what is wanted under it: all of that has
    /// to be settled. Dropping the call halfway loses nothing.
    pub(super) async fn looked_up(&mut self) -> (Stored, Vec<Wanted>) {
        match self.lookups.next().await {
            Some((client_id, stored)) => {
                let wanted = self.looking.remove(&client_id);
                (stored, wanted.unwrap_or_default())
            }
            None => std::future::pending().await,
        }
    }

    /// Gives back what is to be started after its client id was looked up.
    pub(super) fn settle(&mut self, stored: &Stored, wanted: Wanted) -> Option<Wanted> {
        // Whoever came before may have started it.
        let wanted = self.reattach(wanted)?;
        let answer = match stored {
            Ok(None) => return Some(wanted),
            Ok(Some(record)) => found(record.flow, &record.start, &wanted.start),
            Err(error) => Err(StartError::Store(error.clone())),
        };
        let _ = wanted.reply.send(answer);
        None
    }

    /// Answers whoever wants a flow under a client id that one of these has, once its start is durable. Any other comes back.
    fn reattach(&mut self, wanted: Wanted) -> Option<Wanted> {
        let client_id = wanted.start.client_id.as_ref();
        let Some(&flow) = client_id.and_then(|id| self.by_client.get(id)) else {
            return Some(wanted);
        };
        let Some(known) = self.flows.get_mut(&flow) else {
            return Some(wanted);
        };
        match found(flow, &known.start, &wanted.start) {
            Ok(_) if !known.waiting.is_empty() => known.waiting.push(wanted.reply),
            answer => {
                let _ = wanted.reply.send(answer);
            }
        }
        None
    }
}

/// The answer to a start under a client id that a flow has: that flow, if the same user has asked for it in the same way.
/// Arguments are compared by what they mean.
fn found(flow: FlowId, known: &FlowStart, wanted: &FlowStart) -> Result<Started, StartError> {
    if !is_owner(Some(&wanted.origin), &known.origin) {
        return Err(StartError::NotYours);
    }
    if known.class != wanted.class {
        let class = Some(known.class.clone());
        return Err(StartError::ClientIdTaken { flow, class });
    }
    let read = |start: &FlowStart| serde_json::from_str::<serde_json::Value>(&start.arguments).ok();
    if known.arguments != wanted.arguments && read(known) != read(wanted) {
        return Err(StartError::ClientIdTaken { flow, class: None });
    }
    Ok(Started {
        flow,
        reattached: true,
    })
}

/// Whether the client id of a flow with this origin belongs to whoever asks. To administrators, who are `None`, all do.
pub(crate) fn is_owner(asking: Option<&Origin>, origin: &Origin) -> bool {
    asking.is_none_or(|asking| asking == origin)
}

/// The start of a flow that a client asks for.
pub(crate) fn start_by_client(
    user: &str,
    class: String,
    arguments: String,
    client_id: Option<ClientId>,
    now: Timestamp,
) -> FlowStart {
    FlowStart {
        class,
        arguments,
        client_id,
        origin: origin_of(user),
        started_at: now,
    }
}

/// The origin of what this user starts.
pub(crate) fn origin_of(user: &str) -> Origin {
    Origin::Rpc {
        user: user.to_owned(),
    }
}

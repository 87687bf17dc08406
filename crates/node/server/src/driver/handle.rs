//! The handle of the driver: what others ask of flows, and hear of them.

use std::sync::Arc;

use quorate_flow::{
    Checkpoint, ClientId, Envelope, FlowId, FlowOutcome, FlowStart, FlowView, HostError, InboxId,
    Origin, Reply, Surroundings, TraceContext,
};
use quorate_runtime::{Clock, Tasks};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use super::starts::{StartError, Started, Wanted};
use crate::changes::Changes;

/// Events that wait for the driver.
const QUEUE: usize = 8_192;

/// Bytes of messages that wait for the driver; beyond it whoever brings them waits. One message may exceed it.
const QUEUE_BYTES: usize = 32 * 1024 * 1024;

/// What an operator asks of one flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Kill,
    Pause,
    Retry,
}

pub(super) enum Input {
    Start(Wanted),
    Deliver {
        inbox: InboxId,
        envelope: Envelope,
        /// Its room in the queue.
        _room: OwnedSemaphorePermit,
    },
    Restore(Vec<Checkpoint>, oneshot::Sender<()>),
    HostResult {
        flow: FlowId,
        sequence: u32,
        result: Result<Reply, HostError>,
    },
    Loaded {
        flow: FlowId,
        result: Result<Box<Checkpoint>, String>,
        _place: OwnedSemaphorePermit,
    },
    Fetched {
        flow: FlowId,
        inbox: InboxId,
        result: Result<Box<Envelope>, String>,
        _place: OwnedSemaphorePermit,
    },
    /// What had been received before has been delivered.
    TakenUp,
    Order {
        flow: FlowId,
        order: Order,
        reply: oneshot::Sender<bool>,
    },
    Draining(bool),
    Surroundings(Arc<Surroundings>),
    /// All flows, and the number of the latest change that they show.
    Snapshot(oneshot::Sender<(u64, Vec<FlowView>)>),
    Views(Vec<FlowId>, oneshot::Sender<Vec<FlowView>>),
    OfClient(ClientId, oneshot::Sender<Option<(FlowId, Origin)>>),
}

/// Speaks to the driver. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Flows {
    pub(super) inputs: mpsc::Sender<Input>,
    /// For the bytes of messages in the queue.
    room: Arc<Semaphore>,
    pub(super) changes: Arc<Changes>,
    running: watch::Receiver<usize>,
    stops_after: watch::Sender<bool>,
    tasks: Tasks,
}

impl Flows {
    /// Starts a flow and resolves when its start is durable.
    pub(crate) async fn start(&self, start: FlowStart) -> Result<Started, StartError> {
        self.start_within(start, None).await
    }

    /// The same, because of a span of somebody else.
    pub(crate) async fn start_within(
        &self,
        start: FlowStart,
        parent: Option<TraceContext>,
    ) -> Result<Started, StartError> {
        let (reply, answer) = oneshot::channel();
        self.inputs
            .send(Input::Start(Wanted {
                start,
                parent,
                reply,
            }))
            .await
            .map_err(|_| StartError::Stopping)?;
        answer.await.map_err(|_| StartError::Stopping)?
    }

    /// Takes up flows of the store. All of them have to come before the first message.
    pub(crate) async fn restore(&self, flows: Vec<Checkpoint>) {
        let (done, taken_up) = oneshot::channel();
        let _ = self.inputs.send(Input::Restore(flows, done)).await;
        // So that not all of them wait in memory at once.
        let _ = taken_up.await;
    }

    /// Lets time go on for flows, once all messages have come that were in the inbox.
    pub(crate) async fn taken_up(&self) {
        let _ = self.inputs.send(Input::TakenUp).await;
    }

    /// Hands over a message that is durable in the inbox.
    pub(crate) async fn deliver(&self, inbox: InboxId, envelope: Envelope) {
        let size = envelope.body.size().clamp(1, QUEUE_BYTES);
        let room =
            Arc::clone(&self.room).acquire_many_owned(u32::try_from(size).unwrap_or(u32::MAX));
        let Ok(_room) = room.await else {
            return;
        };
        let message = Input::Deliver {
            inbox,
            envelope,
            _room,
        };
        // After the driver has stopped it waits in the inbox.
        let _ = self.inputs.send(message).await;
    }

    /// Gives an order for a flow; `false` if no such flow is running.
    pub(crate) async fn order(&self, flow: FlowId, order: Order) -> bool {
        let (reply, answer) = oneshot::channel();
        let sent = self.inputs.send(Input::Order { flow, order, reply }).await;
        sent.is_ok() && answer.await.unwrap_or(false)
    }

    /// Switches draining mode.
    pub(crate) async fn set_draining(&self, draining: bool) {
        let _ = self.inputs.send(Input::Draining(draining)).await;
    }

    /// Replaces what flows see of the network.
    pub(crate) async fn set_surroundings(&self, surroundings: Arc<Surroundings>) {
        let _ = self.inputs.send(Input::Surroundings(surroundings)).await;
    }

    /// All flows that have not ended, and the number of the latest change that they show; `None` if the driver has stopped.
    pub(crate) async fn snapshot(&self) -> Option<(u64, Vec<FlowView>)> {
        let (reply, answer) = oneshot::channel();
        let _ = self.inputs.send(Input::Snapshot(reply)).await;
        answer.await.ok()
    }

    /// All flows that have not ended.
    pub(crate) async fn views(&self) -> Vec<FlowView> {
        self.snapshot().await.unwrap_or_default().1
    }

    /// Those of the flows that have not ended.
    pub(crate) async fn views_of(&self, flows: Vec<FlowId>) -> Vec<FlowView> {
        let (reply, answer) = oneshot::channel();
        let _ = self.inputs.send(Input::Views(flows, reply)).await;
        answer.await.unwrap_or_default()
    }

    /// One flow that has not ended.
    pub(crate) async fn view(&self, flow: FlowId) -> Option<FlowView> {
        self.views_of(vec![flow]).await.pop()
    }

    /// The running flow that has this client id, and who asked for it.
    pub(crate) async fn of_client(&self, client_id: &ClientId) -> Option<(FlowId, Origin)> {
        let (reply, answer) = oneshot::channel();
        let asked = Input::OfClient(client_id.clone(), reply);
        let _ = self.inputs.send(asked).await;
        answer.await.ok().flatten()
    }

    /// How a flow without a client id ends; `None` if nothing is known of it.
    pub(crate) async fn outcome(&self, flow: FlowId) -> Option<FlowOutcome> {
        loop {
            let seen = self.changes.latest();
            if self.view(flow).await.is_none() {
                return self.changes.ended_lately(flow)?.outcome.clone();
            }
            self.changes.may_have_ended(flow, seen).await;
        }
    }

    /// Whether the driver takes up its work.
    pub(crate) async fn responds(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        let asked = self.inputs.send(Input::Views(Vec::new(), reply)).await;
        asked.is_ok() && answer.await.is_ok()
    }

    /// What has changed among the flows.
    pub(crate) fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Tasks that live as long as the driver.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// How many flows have not ended.
    pub(crate) fn running(&self) -> watch::Receiver<usize> {
        self.running.clone()
    }

    /// Whether the node stops when no flow runs any more. Whoever decides so says it here, for operators to see.
    pub(crate) fn stops_after(&self) -> &watch::Sender<bool> {
        &self.stops_after
    }
}

/// The channel between [`Flows`] and its [`Driver`](super::Driver), made before the driver so that the post can
/// be built with it.
pub(crate) struct Intake {
    pub(super) inputs: mpsc::Receiver<Input>,
    pub(super) running: watch::Sender<usize>,
    pub(super) flows: Flows,
}

/// A handle, and the receiving end to give to [`Driver::new`](super::Driver::new).
pub(crate) fn intake(clock: &Clock, tasks: &Tasks) -> (Flows, Intake) {
    let (sender, inputs) = mpsc::channel(QUEUE);
    let (running, running_watch) = watch::channel(0);
    let process_start = u64::try_from(clock.now_micros()).unwrap_or(1);
    let flows = Flows {
        inputs: sender,
        room: Arc::new(Semaphore::new(QUEUE_BYTES)),
        changes: Arc::new(Changes::after(process_start)),
        running: running_watch,
        stops_after: watch::Sender::new(false),
        tasks: tasks.clone(),
    };
    let intake = Intake {
        inputs,
        running,
        flows: flows.clone(),
    };
    (flows, intake)
}

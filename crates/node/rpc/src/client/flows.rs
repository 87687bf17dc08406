//! Flows: start, re-attach, wait for a result, and operate them.

use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

use super::{Call, Client, ClientError, FlowWatcher, empty, timed};
use crate::api::{self, ClientId, FlowHandle, FlowId, FlowKey, FlowState, FlowStatus, StartFlow};
use crate::method::Method;
use crate::wire::proto;

/// How long the node is asked to hold back one answer about a flow that has not ended.
const RESULT_POLL: Duration = Duration::from_secs(20);

/// A list that comes in several messages, put together by `add`.
async fn whole<M: Default>(
    parts: Response<Streaming<M>>,
    add: fn(&mut M, M),
) -> Result<Response<M>, Status> {
    let mut parts = parts.into_inner();
    let mut list = M::default();
    while let Some(part) = parts.message().await? {
        add(&mut list, part);
    }
    Ok(Response::new(list))
}

impl Client {
    /// Starts a flow. If the answer is lost, it is not known whether the flow was started: prefer
    /// [`Client::start_flow_with_client_id`].
    pub async fn start_flow(
        &self,
        flow: &str,
        arguments: Value,
    ) -> Result<RunningFlow, ClientError> {
        self.start(StartFlow {
            client_id: None,
            flow: flow.to_owned(),
            arguments,
        })
        .await
    }

    /// Starts a flow under the caller's own id for the request. Repeating the call, from this
    /// process or another, over any number of failovers, re-attaches to the same flow. The id belongs
    /// to the user who came first: others are refused.
    pub async fn start_flow_with_client_id(
        &self,
        client_id: ClientId,
        flow: &str,
        arguments: Value,
    ) -> Result<RunningFlow, ClientError> {
        self.start(StartFlow {
            client_id: Some(client_id),
            flow: flow.to_owned(),
            arguments,
        })
        .await
    }

    /// Starts a flow as the request says.
    pub async fn start(&self, request: StartFlow) -> Result<RunningFlow, ClientError> {
        let mut call = self.call_of(Method::StartFlow);
        call.repeatable = request.client_id.is_some();
        let request = proto::StartFlowRequest::from(request);
        let handle: FlowHandle = self
            .call(call, |mut stub, timeout| {
                let request = timed(request.clone(), timeout);
                async move { stub.start_flow(request).await }
            })
            .await?;
        Ok(RunningFlow {
            client: self.clone(),
            handle,
        })
    }

    /// Attaches to the flow that this user has started under a client id, whether it runs or has ended.
    pub async fn reattach_flow_with_client_id(
        &self,
        client_id: ClientId,
    ) -> Result<RunningFlow, ClientError> {
        let status = self
            .flow_status(FlowKey::Client(client_id.clone()), Duration::ZERO)
            .await?;
        Ok(RunningFlow {
            client: self.clone(),
            handle: FlowHandle {
                flow_id: status.flow_id,
                client_id: Some(client_id),
                reattached: true,
            },
        })
    }

    /// A flow as it stands. With a `wait`, the node holds its answer back until the flow has
    /// ended or the time is over.
    pub async fn flow_status(
        &self,
        key: FlowKey,
        wait: Duration,
    ) -> Result<FlowStatus, ClientError> {
        let mut call = self.call_of(Method::FlowStatus);
        call.deadline += wait;
        call.attempt += wait;
        self.flow_status_call(call, status_request(key, wait)).await
    }

    /// A flow as it stands, without a result of more than about 1 MiB.
    pub(super) async fn flow_in_short(&self, flow: FlowId) -> Result<FlowStatus, ClientError> {
        let request = proto::FlowStatusRequest {
            in_short: true,
            ..status_request(FlowKey::Flow(flow), Duration::ZERO)
        };
        let call = self.call_of(Method::FlowStatus);
        self.flow_status_call(call, request).await
    }

    async fn flow_status_call(
        &self,
        call: Call,
        request: proto::FlowStatusRequest,
    ) -> Result<FlowStatus, ClientError> {
        self.call(call, |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.flow_status(request).await }
        })
        .await
    }

    /// The result of a flow, waiting up to `patience` for its end, over failovers if need be.
    /// A flow without a result is an error that says why.
    pub async fn flow_result(
        &self,
        key: FlowKey,
        patience: Duration,
    ) -> Result<Value, ClientError> {
        let method = Method::FlowStatus.name();
        let started = Instant::now();
        let deadline = started + patience;
        loop {
            let wait = deadline
                .saturating_duration_since(Instant::now())
                .min(RESULT_POLL);
            let call = Call {
                method,
                started,
                // Even an impatient caller gets one honest question.
                deadline: deadline.max(Instant::now() + Duration::from_secs(1)),
                attempt: wait + self.inner.options.connect_timeout,
                repeatable: true,
            };
            let status = self
                .flow_status_call(call, status_request(key.clone(), wait))
                .await?;
            if status.state.ended() {
                return outcome(status);
            }
            if Instant::now() >= deadline {
                return Err(ClientError::TimedOut {
                    method,
                    waited: started.elapsed(),
                });
            }
        }
    }

    /// Forgets a client id of this user's and the result kept under it. False if there was none. A
    /// flow that still runs keeps its client id.
    pub async fn remove_client_id(&self, client_id: ClientId) -> Result<bool, ClientError> {
        let call = self.call_of(Method::RemoveClientId);
        self.remove(call, client_id, false).await
    }

    /// The same, whoever's it is.
    pub async fn remove_client_id_as_admin(
        &self,
        client_id: ClientId,
    ) -> Result<bool, ClientError> {
        let call = self.call_of(Method::RemoveClientIdAsAdmin);
        self.remove(call, client_id, true).await
    }

    async fn remove(
        &self,
        call: Call,
        client_id: ClientId,
        as_admin: bool,
    ) -> Result<bool, ClientError> {
        let request = proto::ClientIdRequest {
            client_id: client_id.into(),
            as_admin,
        };
        self.yes_or_no(call, |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.remove_client_id(request).await }
        })
        .await
    }

    /// All ended flows of this user whose outcomes are kept under client ids, in the order of those. The node is asked as
    /// often as it takes: one answer has a limit.
    pub async fn finished_flows_with_client_ids(
        &self,
    ) -> Result<Vec<api::FinishedFlow>, ClientError> {
        self.finished(Method::FinishedFlowsWithClientIds, false)
            .await
    }

    /// The same of all users.
    pub async fn finished_flows_with_client_ids_as_admin(
        &self,
    ) -> Result<Vec<api::FinishedFlow>, ClientError> {
        self.finished(Method::FinishedFlowsWithClientIdsAsAdmin, true)
            .await
    }

    async fn finished(
        &self,
        method: Method,
        as_admin: bool,
    ) -> Result<Vec<api::FinishedFlow>, ClientError> {
        let mut finished: Vec<api::FinishedFlow> = Vec::new();
        loop {
            let last = finished.last().map(|flow| flow.client_id.clone());
            let request = proto::FinishedFlowsRequest {
                after: last.clone().map(String::from),
                as_admin,
            };
            let call = self.call_of(method);
            let more: Vec<api::FinishedFlow> = self
                .call(call, |mut stub, timeout| {
                    let request = timed(request.clone(), timeout);
                    async move { stub.finished_flows_with_client_ids(request).await }
                })
                .await?;
            // Nothing, or nothing new: that must not go on for ever.
            if more.last().map(|flow| &flow.client_id) <= last.as_ref() {
                return Ok(finished);
            }
            finished.extend(more);
        }
    }

    /// All flows now.
    pub async fn flows(&self) -> Result<Vec<FlowStatus>, ClientError> {
        let call = self.call_of(Method::StateMachinesSnapshot);
        self.call(call, |mut stub, timeout| async move {
            let parts = stub.list_flows(empty(timeout)).await?;
            whole(parts, |list, part| list.flows.extend(part.flows)).await
        })
        .await
    }

    /// All flows now, and then each change, over reconnections.
    pub async fn watch_flows(&self) -> Result<FlowWatcher, ClientError> {
        FlowWatcher::open(self.clone()).await
    }

    /// Ends a flow. False if there is no such flow running.
    pub async fn kill_flow(&self, flow: FlowId) -> Result<bool, ClientError> {
        let call = self.call_of(Method::KillFlow);
        self.yes_or_no(call, |mut stub, timeout| {
            let request = timed(flow_id(&flow), timeout);
            async move { stub.kill_flow(request).await }
        })
        .await
    }

    /// Stops a flow until it is retried. False if it cannot be paused now.
    pub async fn pause_flow(&self, flow: FlowId) -> Result<bool, ClientError> {
        let call = self.call_of(Method::PauseFlow);
        self.yes_or_no(call, |mut stub, timeout| {
            let request = timed(flow_id(&flow), timeout);
            async move { stub.pause_flow(request).await }
        })
        .await
    }

    /// Continues a paused or hospitalised flow. False if it is neither.
    pub async fn retry_flow(&self, flow: FlowId) -> Result<bool, ClientError> {
        let call = self.call_of(Method::RetryFlow);
        self.yes_or_no(call, |mut stub, timeout| {
            let request = timed(flow_id(&flow), timeout);
            async move { stub.retry_flow(request).await }
        })
        .await
    }

    /// Does the same to many flows; answers how many.
    pub async fn control_flows(&self, action: api::FlowControl) -> Result<u64, ClientError> {
        let request = proto::ControlFlowsRequest {
            action: proto::FlowControl::from(action).into(),
        };
        let call = self.call_of(action.method());
        let reply = self
            .exchange(call, |mut stub, timeout| async move {
                stub.control_flows(timed(request, timeout)).await
            })
            .await?;
        Ok(reply.count)
    }

    /// The flows in the hospital.
    pub async fn hospital(&self) -> Result<Vec<api::HospitalRecord>, ClientError> {
        let call = self.call_of(Method::HospitalSnapshot);
        self.call(call, |mut stub, timeout| async move {
            let parts = stub.hospital(empty(timeout)).await?;
            whole(parts, |list, part| list.records.extend(part.records)).await
        })
        .await
    }

    /// All checkpoints in readable form.
    pub async fn dump_checkpoints(&self) -> Result<Vec<api::Checkpoint>, ClientError> {
        let call = self.call_of(Method::DumpCheckpoints);
        self.call(call, |mut stub, timeout| async move {
            let parts = stub.dump_checkpoints(empty(timeout)).await?;
            whole(parts, |list, part| {
                list.checkpoints.extend(part.checkpoints)
            })
            .await
        })
        .await
    }

    /// The flows that can be started.
    pub async fn registered_flows(&self) -> Result<Vec<api::RegisteredFlow>, ClientError> {
        let call = self.call_of(Method::RegisteredFlows);
        self.call(call, |mut stub, timeout| async move {
            stub.registered_flows(empty(timeout)).await
        })
        .await
    }
}

fn status_request(key: FlowKey, wait: Duration) -> proto::FlowStatusRequest {
    proto::FlowStatusRequest {
        key: Some(key.into()),
        wait_millis: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        in_short: false,
    }
}

fn flow_id(flow: &FlowId) -> proto::FlowIdRequest {
    proto::FlowIdRequest {
        flow_id: flow.as_str().to_owned(),
    }
}

fn outcome(status: FlowStatus) -> Result<Value, ClientError> {
    if status.state == FlowState::Completed {
        return Ok(status.result.unwrap_or(Value::Null));
    }
    Err(ClientError::FlowEnded {
        flow_id: status.flow_id,
        class: status.class,
        state: status.state,
        reason: status
            .error
            .unwrap_or_else(|| "no reason was given".to_owned()),
    })
}

/// A flow that this client has started or attached to.
#[derive(Debug, Clone)]
pub struct RunningFlow {
    client: Client,
    handle: FlowHandle,
}

impl RunningFlow {
    /// Ids, and whether the flow existed before.
    pub fn handle(&self) -> &FlowHandle {
        &self.handle
    }

    /// The flow's id.
    pub fn id(&self) -> &FlowId {
        &self.handle.flow_id
    }

    fn key(&self) -> FlowKey {
        match &self.handle.client_id {
            Some(id) => FlowKey::Client(id.clone()),
            None => FlowKey::Flow(self.handle.flow_id.clone()),
        }
    }

    /// The flow as it stands.
    pub async fn status(&self) -> Result<FlowStatus, ClientError> {
        self.client.flow_status(self.key(), Duration::ZERO).await
    }

    /// The flow's result, waiting up to `patience`. With a client id this finds the result also
    /// when the flow ended while the client was away, or on another instance.
    pub async fn result(&self, patience: Duration) -> Result<Value, ClientError> {
        self.client.flow_result(self.key(), patience).await
    }

    /// Forgets the client id and the result, once the application has dealt with it.
    pub async fn forget(self) -> Result<bool, ClientError> {
        match self.handle.client_id.clone() {
            Some(id) => self.client.remove_client_id(id).await,
            None => Ok(false),
        }
    }
}

//! Client calls for starting, reattaching to, awaiting and managing flows.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

use crate::api::{self, ClientId, FlowHandle, FlowId, FlowKey, FlowState, FlowStatus, StartFlow};
use crate::client::{CallSpec, Client, ClientError};
use crate::methods::Method;
use crate::wire::{Wire, proto};

/// The maximum duration of one long poll for the result of an unfinished flow.
const RESULT_LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads a list that is streamed as several messages, and combines the messages with `merge`.
async fn collect_stream<M: Default>(
    parts: Response<Streaming<M>>,
    merge: fn(&mut M, M),
) -> Result<Response<M>, Status> {
    let mut parts = parts.into_inner();
    let mut list = M::default();
    while let Some(part) = parts.message().await? {
        merge(&mut list, part);
    }
    Ok(Response::new(list))
}

impl Client {
    /// Starts a flow without a client id. If the response is lost, it is unknown whether the flow
    /// started, so prefer [`Client::start_flow_with_client_id`].
    pub async fn start_flow(
        &self,
        flow: &str,
        arguments: Value,
    ) -> Result<RunningFlow, ClientError> {
        self.start(StartFlow {
            client_id: None,
            flow: flow.to_owned(),
            arguments,
            incarnation: None,
        })
        .await
    }

    /// Starts a flow with `client_id` as the idempotency key. Repeating the call reattaches to the
    /// same flow, even from another process or after a failover. A client id belongs to the first
    /// user who uses it, and other users are rejected.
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
            incarnation: None,
        })
        .await
    }

    /// Starts the flow described by `request`. The call is retried only if the request has a client
    /// id. If the node's database was restored between the attempts and lacks the client id, the
    /// node returns [`OUTCOME_UNKNOWN`](crate::ErrorCode::OutcomeUnknown) and starts no flow.
    pub async fn start(&self, request: StartFlow) -> Result<RunningFlow, ClientError> {
        let mut call = Method::StartFlow.call_spec(self);
        call.idempotent = request.client_id.is_some();
        let request: proto::StartFlowRequest = request.into_proto();
        let (_, first_seen) = self.wait_for_login(&call).await?;
        let is_retry = AtomicBool::new(false);
        let handle: FlowHandle = self
            .call(call, request, |stub, mut request| {
                if is_retry.swap(true, Ordering::Relaxed) {
                    request.get_mut().incarnation.get_or_insert(first_seen);
                }
                async move { stub.generated().start_flow(request).await }
            })
            .await?;
        Ok(RunningFlow { client: self.clone(), handle })
    }

    /// Reattaches to the running or finished flow that this user started with `client_id`.
    pub async fn reattach_flow_with_client_id(
        &self,
        client_id: ClientId,
    ) -> Result<RunningFlow, ClientError> {
        let key = FlowKey::Client(client_id.clone());
        let status = self.flow_status(key, Duration::ZERO).await?;
        Ok(RunningFlow {
            client: self.clone(),
            handle: FlowHandle {
                flow_id: status.flow_id,
                client_id: Some(client_id),
                reattached: true,
            },
        })
    }

    /// Returns the status of a flow. If `wait` is not zero, the node delays its response until the
    /// flow finishes or `wait` elapses.
    pub async fn flow_status(
        &self,
        key: FlowKey,
        wait: Duration,
    ) -> Result<FlowStatus, ClientError> {
        let mut call = Method::FlowStatus.call_spec(self);
        call.deadline += wait;
        call.attempt_timeout += wait;
        self.flow_status_call(call, status_request(key, wait)).await
    }

    /// Returns the status of a flow, omitting a result larger than about 1 MiB.
    pub(super) async fn flow_summary(&self, flow: FlowId) -> Result<FlowStatus, ClientError> {
        let request = proto::FlowStatusRequest {
            in_short: true,
            ..status_request(FlowKey::Flow(flow), Duration::ZERO)
        };
        let call = Method::FlowStatus.call_spec(self);
        self.flow_status_call(call, request).await
    }

    async fn flow_status_call(
        &self,
        call: CallSpec,
        request: proto::FlowStatusRequest,
    ) -> Result<FlowStatus, ClientError> {
        self.call(call, request, |stub, request| async move {
            stub.generated().flow_status(request).await
        })
        .await
    }

    /// Waits up to `timeout` for a flow to finish, across failovers, and returns its result.
    /// Returns an error with the reason if the flow fails or is killed.
    pub async fn flow_result(&self, key: FlowKey, timeout: Duration) -> Result<Value, ClientError> {
        self.wait_for_result(key, timeout, Ok).await
    }

    /// Like [`Self::flow_result`], but passes each status through `check`.
    async fn wait_for_result(
        &self,
        key: FlowKey,
        timeout: Duration,
        check: impl Fn(FlowStatus) -> Result<FlowStatus, ClientError>,
    ) -> Result<Value, ClientError> {
        let method = Method::FlowStatus.name();
        let started = Instant::now();
        let deadline = started + timeout;
        loop {
            let wait =
                deadline.saturating_duration_since(Instant::now()).min(RESULT_LONG_POLL_TIMEOUT);
            let call = CallSpec {
                method,
                started,
                // Allow at least one second for the request, even if the caller's timeout is
                // shorter.
                deadline: deadline.max(Instant::now() + Duration::from_secs(1)),
                attempt_timeout: wait + self.options().connect_timeout,
                idempotent: true,
            };
            let request = status_request(key.clone(), wait);
            let status = check(self.flow_status_call(call, request).await?)?;
            if status.state.is_finished() {
                return into_result(status);
            }
            if Instant::now() >= deadline {
                let waited = started.elapsed();
                return Err(ClientError::TimedOut { method, waited });
            }
        }
    }

    /// Lists this user's finished flows whose outcomes are stored under client ids, sorted by
    /// client id. Fetches all pages from the node.
    pub async fn finished_flows_with_client_ids(
        &self,
    ) -> Result<Vec<api::FinishedFlow>, ClientError> {
        collect_pages(|after| self.finished_flows(after)).await
    }

    /// Lists the finished flows of all users whose outcomes are stored under client ids.
    pub async fn finished_flows_with_client_ids_as_admin(
        &self,
    ) -> Result<Vec<api::FinishedFlow>, ClientError> {
        collect_pages(|after| self.finished_flows_as_admin(after)).await
    }

    /// Returns the current status of all flows.
    pub async fn flows(&self) -> Result<Vec<FlowStatus>, ClientError> {
        let call = Method::StateMachinesSnapshot.call_spec(self);
        self.call(call, proto::Empty {}, |stub, request| async move {
            let parts = stub.generated().list_flows(request).await?;
            collect_stream(parts, |list, part| list.flows.extend(part.flows)).await
        })
        .await
    }

    /// Lists the flows in the flow hospital.
    pub async fn hospital(&self) -> Result<Vec<api::HospitalRecord>, ClientError> {
        let call = Method::HospitalSnapshot.call_spec(self);
        self.call(call, proto::Empty {}, |stub, request| async move {
            let parts = stub.generated().hospital(request).await?;
            collect_stream(parts, |list, part| list.records.extend(part.records)).await
        })
        .await
    }

    /// Returns all flow checkpoints in human-readable form.
    pub async fn dump_checkpoints(&self) -> Result<Vec<api::Checkpoint>, ClientError> {
        let call = Method::DumpCheckpoints.call_spec(self);
        self.call(call, proto::Empty {}, |stub, request| async move {
            let parts = stub.generated().dump_checkpoints(request).await?;
            collect_stream(parts, |list, part| list.checkpoints.extend(part.checkpoints)).await
        })
        .await
    }
}

/// Fetches every page of a list of finished flows. `page_after` takes the last client id so far.
async fn collect_pages<F>(
    page_after: impl Fn(Option<ClientId>) -> F,
) -> Result<Vec<api::FinishedFlow>, ClientError>
where
    F: Future<Output = Result<Vec<api::FinishedFlow>, ClientError>>,
{
    let mut flows: Vec<api::FinishedFlow> = Vec::new();
    loop {
        let last = flows.last().map(|flow| flow.client_id.clone());
        let page = page_after(last.clone()).await?;
        // Stop at an empty page, or at a page that makes no progress, to avoid an endless loop.
        if page.last().map(|flow| &flow.client_id) <= last.as_ref() {
            return Ok(flows);
        }
        flows.extend(page);
    }
}

fn status_request(key: FlowKey, wait: Duration) -> proto::FlowStatusRequest {
    proto::FlowStatusRequest {
        key: key.into_proto(),
        wait_millis: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        in_short: false,
    }
}

fn into_result(status: FlowStatus) -> Result<Value, ClientError> {
    if status.state == FlowState::Completed {
        return Ok(status.result.unwrap_or(Value::Null));
    }
    Err(ClientError::FlowFailed {
        flow_id: status.flow_id,
        class: status.class,
        state: status.state,
        failure: status.failure.map(Box::new),
        reason: status.error.unwrap_or_else(|| "no reason was given".to_owned()),
    })
}

/// A flow that this client has started or reattached to.
#[derive(Debug, Clone)]
pub struct RunningFlow {
    client: Client,
    handle: FlowHandle,
}

impl RunningFlow {
    /// Returns the flow id, the client id and whether that client id matched an existing flow.
    pub fn handle(&self) -> &FlowHandle {
        &self.handle
    }

    /// Returns the id of the flow.
    pub fn id(&self) -> &FlowId {
        &self.handle.flow_id
    }

    fn key(&self) -> FlowKey {
        match &self.handle.client_id {
            Some(id) => FlowKey::Client(id.clone()),
            None => FlowKey::Flow(self.handle.flow_id.clone()),
        }
    }

    /// A client id can be used again after a restore or its removal.
    fn check_is_same(&self, status: FlowStatus) -> Result<FlowStatus, ClientError> {
        if status.flow_id == *self.id() {
            return Ok(status);
        }
        Err(ClientError::FlowReplaced { flow_id: self.id().clone(), other: status.flow_id })
    }

    /// Returns the current status of the flow.
    pub async fn status(&self) -> Result<FlowStatus, ClientError> {
        self.check_is_same(self.client.flow_status(self.key(), Duration::ZERO).await?)
    }

    /// Waits up to `timeout` for the flow's result. If the flow has a client id, the result is
    /// available even if the flow finished on another instance or while the client was
    /// disconnected.
    pub async fn result(&self, timeout: Duration) -> Result<Value, ClientError> {
        self.client.wait_for_result(self.key(), timeout, |it| self.check_is_same(it)).await
    }

    /// Removes the flow's client id and stored result from the node. Call this after processing the
    /// result. Returns `false` if nothing was removed, as when another flow has the client id by now.
    pub async fn remove_client_id(self) -> Result<bool, ClientError> {
        let Some(id) = self.handle.client_id.clone() else {
            return Ok(false);
        };
        self.client.remove_client_id(id, Some(self.id().clone())).await
    }
}

//! Implements the RPC methods that need the active instance: those that change state or query
//! running flows. All other methods are delegated to [`Queries`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{FlowId, FlowStart, FlowStartError, FlowStatus, FlowView};
use quorate_identity::SecureHash;
use quorate_ledger::{Attachment, AttachmentId};
use quorate_messaging::OutboundState;
use quorate_rpc::methods::Operations;
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, api, async_trait};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Shutdown, ShutdownReason};
use quorate_storage::{CommitError, NewAttachment, UnitOfWork, Writer};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::dispatcher::stopping_error;
use super::queries::{
    DRAINING_SETTING, Queries, client_id, flow_id, flow_not_found, status_from_record,
    to_api_client_id, to_api_flow_id, to_api_flow_state,
};
use super::restored_ids::RestoredIds;
use super::rpc_audit::RpcAudit;
use super::{AuditedCall, Caller, NodeOperations};
use crate::flows::change_log::FlowChange;
use crate::flows::driver::{DriverHandle, OperatorAction, StartError, is_owner, rpc_origin};
use crate::flows::host::FlowHost;
use crate::network::agreement::ParametersAcceptor;
use crate::network::router::MessageRouter;

/// The advice returned to a client whose flow was rejected because the node is draining.
const DRAINING_REMEDY: &str = "to turn draining mode off, run \
    'run setFlowsDrainingModeEnabled enabled: false' in the shell";

/// The minimum interval between checks of the number of running flows while the node drains.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The RPC operations of an active instance. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ActiveOperations {
    pub(crate) flows: DriverHandle,
    pub(crate) queries: Queries,
    pub(crate) restored_ids: RestoredIds,
    pub(crate) acceptor: Arc<ParametersAcceptor>,
    pub(crate) writer: Writer,
    pub(crate) host: Arc<FlowHost>,
    pub(crate) router: Arc<MessageRouter>,
    /// Publishes whether flow draining mode is on. The mutex is held while the mode changes.
    pub(crate) draining: Arc<tokio::sync::Mutex<watch::Sender<bool>>>,
    /// The audit recorder, if RPC calls are audited.
    pub(crate) audit: Option<Arc<RpcAudit>>,
    /// The signal through which an RPC call shuts down the whole process.
    pub(crate) shutdown: Shutdown,
}

impl ActiveOperations {
    async fn find_flow(&self, user: &str, key: &api::FlowKey) -> RpcResult<api::FlowStatus> {
        let id = match key {
            api::FlowKey::Flow(id) => flow_id(id)?,
            api::FlowKey::Client(id) => match self.find_by_client_id(Some(user), id).await? {
                Some((flow, _)) => flow,
                None => {
                    self.restored_ids.check(&client_id(id)?, None).await?;
                    return Err(flow_not_found(key));
                }
            },
        };
        self.status(id).await?.ok_or_else(|| flow_not_found(key))
    }

    /// Returns the flow that has this client id, and whether it is still running. If `user` is set,
    /// only that user's flows are considered.
    async fn find_by_client_id(
        &self,
        user: Option<&str>,
        id: &api::ClientId,
    ) -> RpcResult<Option<(FlowId, bool)>> {
        let id = client_id(id)?;
        if let Some((flow, origin)) = self.flows.find_by_client_id(&id).await {
            let requester = user.map(rpc_origin);
            return Ok(is_owner(requester.as_ref(), &origin).then_some((flow, true)));
        }
        let finished = self.queries.find_by_client_id(user, &id).await?;
        Ok(finished.map(|flow| (flow, false)))
    }

    /// Returns the status of a flow that is running, recently finished or stored in the database.
    async fn status(&self, flow: FlowId) -> RpcResult<Option<api::FlowStatus>> {
        if let Some(view) = self.flows.view(flow).await {
            return Ok(Some(self.status_from_view(view)));
        }
        // A flow without a client id is deleted from the database when it finishes.
        if let Some(finished) = self.flows.changes().recently_finished(flow) {
            return Ok(Some(status_from_record(Arc::unwrap_or_clone(finished))));
        }
        self.queries.stored_flow(flow).await
    }

    /// Returns all unfinished flows and the sequence number of the latest flow change they reflect.
    async fn unfinished_flows(&self) -> RpcResult<(u64, Vec<api::FlowStatus>)> {
        let snapshot = self.flows.snapshot().await;
        let (latest, views) = snapshot.ok_or_else(stopping_error)?;
        let flows = views.into_iter().map(|view| self.status_from_view(view));
        Ok((latest, flows.collect()))
    }

    /// Returns the final or current status of each changed flow, once per flow. A flow that
    /// finishes during this call is reported with a later entry of the flow change log.
    async fn changed_flows(&self, changes: Vec<FlowChange>) -> Vec<api::FlowStatus> {
        let (mut running, mut flows) = (BTreeSet::new(), Vec::new());
        for (flow, record) in changes {
            if let Some(record) = record {
                running.remove(&flow);
                flows.push(status_from_record(Arc::unwrap_or_clone(record)));
            } else {
                running.insert(flow);
            }
        }
        if !running.is_empty() {
            let views = self.flows.views_of(running.into_iter().collect()).await;
            flows.extend(views.into_iter().map(|view| self.status_from_view(view)));
        }
        flows
    }

    fn status_from_view(&self, view: FlowView) -> api::FlowStatus {
        api::FlowStatus {
            flow_id: to_api_flow_id(view.flow),
            class: view.class,
            client_id: view.client_id.as_ref().and_then(to_api_client_id),
            state: to_api_flow_state(view.status),
            progress: view.progress,
            waiting_for: view.waiting_for,
            started_at: view.started_at,
            finished_at: None,
            result: None,
            error: view.hospital_reason,
            owner: Some(self.queries.instance_info.instance.clone()),
        }
    }

    async fn apply_action(&self, flow: &api::FlowId, action: OperatorAction) -> RpcResult<bool> {
        Ok(self.flows.apply_action(flow_id(flow)?, action).await)
    }

    /// Returns the status of a flow once it has finished, or after `wait` at the latest.
    async fn wait_for_flow(
        &self,
        user: &str,
        key: api::FlowKey,
        wait: Duration,
    ) -> RpcResult<api::FlowStatus> {
        let deadline = Instant::now() + wait;
        let changes = self.flows.changes();
        loop {
            // Read the change number before the status, so that a flow that finishes in between
            // is not missed.
            let seen = changes.latest();
            let status = self.find_flow(user, &key).await?;
            if status.state.is_finished() || Instant::now() >= deadline {
                return Ok(status);
            }
            let flow = flow_id(&status.flow_id)?;
            let finished = changes.wait_for_possible_finish(flow, seen);
            if timeout_at(deadline, finished).await.is_err() {
                return self.find_flow(user, &key).await;
            }
        }
    }

    /// Deletes a flow's client id if it belongs to `user`, or to any user if `user` is `None`.
    async fn forget_client_id(&self, user: Option<&str>, id: api::ClientId) -> RpcResult<bool> {
        let Some((flow, is_running)) = self.find_by_client_id(user, &id).await? else {
            return Ok(false);
        };
        if is_running {
            let message = format!(
                "the flow with client id '{id}' is still running; wait for it to finish, or kill it"
            );
            return Err(RpcError::new(ErrorCode::Conflict, message));
        }
        // Delete by flow id, because the client id may have been reused by now.
        let mut unit = UnitOfWork::new();
        unit.forgotten.push(flow);
        Ok(!self.commit(unit).await?.forgotten.is_empty())
    }

    /// Applies `action` to each flow that matches `filter`. Returns the number of flows affected.
    async fn apply_to_all(&self, action: OperatorAction, filter: fn(&FlowView) -> bool) -> u64 {
        let mut count = 0;
        for view in self.flows.views().await {
            if filter(&view) {
                count += u64::from(self.flows.apply_action(view.flow, action).await);
            }
        }
        count
    }

    /// Shuts the node down once its running flows have finished, unless draining mode is turned off
    /// first.
    async fn stop_when_drained(self) {
        let mut running = self.flows.running();
        let mut draining = self.draining.lock().await.subscribe();
        loop {
            let remaining = *running.borrow_and_update();
            if remaining == 0 {
                break;
            }
            tracing::info!(
                remaining,
                "draining: waiting for flows to finish; `flow list` shows them"
            );
            tokio::select! {
                // An immediate shutdown was requested in the meantime.
                () = self.shutdown.requested() => break,
                changed = running.changed() => if changed.is_err() { return },
                _ = draining.wait_for(|enabled| !enabled) => {
                    self.flows.stop_when_drained().send_replace(false);
                    tracing::info!("draining mode was turned off, so the shutdown is cancelled");
                    return;
                }
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        // Clear draining mode, so that the node accepts flows after a restart.
        let unit = UnitOfWork::setting(DRAINING_SETTING, None);
        if let Err(error) = self.writer.commit(unit).await {
            tracing::warn!(
                error = %error_chain(&error),
                "cannot clear draining mode, so it stays on after a restart"
            );
        }
        self.shutdown.request(ShutdownReason::OperatorAfterDrain);
    }

    /// Runs `work` in its own task, so that it completes even if the caller is cancelled. This
    /// keeps the database and the in-memory state consistent.
    async fn run_to_completion(
        &self,
        task_name: &str,
        work: impl Future<Output = RpcResult<()>> + Send + 'static,
    ) -> RpcResult<()> {
        let (done, result) = oneshot::channel();
        self.flows.tasks().spawn(task_name, async move {
            // The caller may have stopped waiting.
            let _ = done.send(work.await);
        });
        result.await.map_err(|_| stopping_error())?
    }

    async fn commit(&self, unit: UnitOfWork) -> RpcResult<quorate_storage::Committed> {
        self.writer.commit(unit).await.map_err(commit_error)
    }
}

/// Returns a flow's hospital record, or `None` if the flow is neither hospitalised nor retrying an
/// operation.
pub(crate) fn hospital_record(view: FlowView) -> Option<api::HospitalRecord> {
    let flow_id = to_api_flow_id(view.flow);
    if view.status == FlowStatus::Hospitalised {
        return Some(api::HospitalRecord {
            flow_id,
            class: view.class,
            admitted_at: view.since,
            attempts: view.admissions,
            error: view.hospital_reason.unwrap_or_default(),
            treatment: "observation".to_owned(),
            next_attempt_at: None,
        });
    }
    let failure = view.transient_failure?;
    Some(api::HospitalRecord {
        flow_id,
        class: view.class,
        admitted_at: failure.since,
        attempts: failure.failures,
        error: failure.reason,
        treatment: "retry".to_owned(),
        next_attempt_at: failure.next_attempt,
    })
}

fn start_error(error: StartError) -> RpcError {
    let code = match &error {
        StartError::Rejected(rejection) => match rejection {
            FlowStartError::UnknownFlow { .. } => ErrorCode::NotFound,
            FlowStartError::InvalidArguments { .. } => ErrorCode::InvalidArgument,
            FlowStartError::Busy { .. } => ErrorCode::Overloaded,
            FlowStartError::Draining => {
                let error = RpcError::new(ErrorCode::Draining, error.to_string());
                return error.with_remedy(DRAINING_REMEDY);
            }
        },
        StartError::ClientIdTaken { .. } => ErrorCode::Conflict,
        StartError::ClientIdOfOtherUser => ErrorCode::PermissionDenied,
        StartError::Store(_) => ErrorCode::Overloaded,
        StartError::Stopping => ErrorCode::NotReady,
    };
    RpcError::new(code, error.to_string())
}

fn commit_error(error: CommitError) -> RpcError {
    let code = match error {
        CommitError::Rejected(_) => ErrorCode::Conflict,
        CommitError::Transient(_) => ErrorCode::Overloaded,
        _ => ErrorCode::NotReady,
    };
    RpcError::new(code, error_chain(&error))
}

#[async_trait]
impl NodeOperations for ActiveOperations {
    fn incarnation(&self) -> u64 {
        self.restored_ids.incarnation()
    }

    fn records_calls(&self) -> bool {
        self.audit.is_some()
    }

    async fn record_call(&self, call: AuditedCall) -> RpcResult<()> {
        match &self.audit {
            Some(audit) => audit.record(call).await,
            None => Ok(()),
        }
    }
}

#[async_trait]
impl Operations<Caller> for ActiveOperations {
    fn fallback(&self, _: Method) -> RpcResult<&dyn Operations<Caller>> {
        Ok(&self.queries)
    }

    async fn start_flow(
        &self,
        caller: &Caller,
        request: api::StartFlow,
    ) -> RpcResult<api::FlowHandle> {
        let start = FlowStart {
            class: request.flow,
            arguments: request.arguments.to_string(),
            client_id: request.client_id.as_ref().map(client_id).transpose()?,
            origin: rpc_origin(&caller.user),
            started_at: self.queries.now(),
        };
        if let Some((id, requested)) = start.client_id.as_ref().zip(request.client_id.as_ref())
            && let Err(lost) = self.restored_ids.check(id, request.incarnation).await
            && self.find_by_client_id(None, requested).await?.is_none()
        {
            return Err(lost);
        }
        let parent = caller.trace.map(|trace| trace.own);
        let started = self.flows.start(start, parent).await.map_err(start_error)?;
        Ok(api::FlowHandle {
            flow_id: to_api_flow_id(started.flow),
            client_id: request.client_id,
            reattached: started.reattached,
        })
    }

    async fn flow_status(
        &self,
        caller: &Caller,
        id: api::FlowId,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowStatus> {
        let key = api::FlowKey::Flow(id);
        self.wait_for_flow(&caller.user, key, wait.duration()).await
    }

    async fn flow_status_by_client_id(
        &self,
        caller: &Caller,
        id: api::ClientId,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowStatus> {
        let key = api::FlowKey::Client(id);
        self.wait_for_flow(&caller.user, key, wait.duration()).await
    }

    async fn remove_client_id(&self, caller: &Caller, id: api::ClientId) -> RpcResult<bool> {
        self.forget_client_id(Some(&caller.user), id).await
    }

    async fn remove_client_id_as_admin(&self, _: &Caller, id: api::ClientId) -> RpcResult<bool> {
        let recovered = self.restored_ids.recovered(&client_id(&id)?).await?;
        let had_flow = self.forget_client_id(None, id).await?;
        if let Some((tag, _)) = recovered {
            let mut unit = UnitOfWork::new();
            unit.forgotten_client_tags.push(tag);
            self.commit(unit).await?;
        }
        Ok(had_flow || recovered.is_some())
    }

    async fn flows(&self, _: &Caller) -> RpcResult<Vec<api::FlowStatus>> {
        Ok(self.unfinished_flows().await?.1)
    }

    async fn flow_updates(
        &self,
        _: &Caller,
        after: u64,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowUpdates> {
        let deadline = Instant::now() + wait.duration();
        let changes = self.flows.changes();
        loop {
            let Some((cursor, changed)) = changes.since(after) else {
                // The cursor is too old or from another process, so return all flows.
                let (cursor, flows) = self.unfinished_flows().await?;
                return Ok(api::FlowUpdates {
                    cursor,
                    all: true,
                    flows,
                });
            };
            if !changed.is_empty() || Instant::now() >= deadline {
                return Ok(api::FlowUpdates {
                    cursor,
                    all: false,
                    flows: self.changed_flows(changed).await,
                });
            }
            let _ = timeout_at(deadline, changes.wait_for_change(cursor)).await;
        }
    }

    async fn kill_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        let killed = self.flows.kill_if_uncommitted(flow_id(&flow)?).await;
        killed.map_err(|commitments| {
            let message = format!("killing flow {flow} would not undo its work: {commitments}");
            RpcError::new(ErrorCode::Conflict, message).with_remedy(format!(
                "let the flow finish, or run 'flow kill --force {flow}' (forceKillFlow) and check \
                 the ledger before you repeat the request"
            ))
        })
    }

    async fn force_kill_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        self.apply_action(&flow, OperatorAction::Kill).await
    }

    async fn pause_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        self.apply_action(&flow, OperatorAction::Pause).await
    }

    async fn retry_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        let stopped = self.flows.view(flow_id(&flow)?).await.is_some_and(|view| {
            matches!(view.status, FlowStatus::Paused | FlowStatus::Hospitalised)
        });
        Ok(stopped && self.apply_action(&flow, OperatorAction::Retry).await?)
    }

    async fn pause_all_flows(&self, _: &Caller) -> RpcResult<u64> {
        let filter = |view: &FlowView| view.status != FlowStatus::Paused;
        Ok(self.apply_to_all(OperatorAction::Pause, filter).await)
    }

    async fn pause_all_hospitalized_flows(&self, _: &Caller) -> RpcResult<u64> {
        let filter = |view: &FlowView| view.status == FlowStatus::Hospitalised;
        Ok(self.apply_to_all(OperatorAction::Pause, filter).await)
    }

    async fn retry_all_paused_flows(&self, _: &Caller) -> RpcResult<u64> {
        let filter = |view: &FlowView| view.status == FlowStatus::Paused;
        Ok(self.apply_to_all(OperatorAction::Retry, filter).await)
    }

    async fn retry_all_paused_hospitalized_flows(&self, _: &Caller) -> RpcResult<u64> {
        let filter =
            |view: &FlowView| view.status == FlowStatus::Paused && view.hospital_reason.is_some();
        Ok(self.apply_to_all(OperatorAction::Retry, filter).await)
    }

    async fn hospital(&self, _: &Caller) -> RpcResult<Vec<api::HospitalRecord>> {
        let views = self.flows.views().await;
        Ok(views.into_iter().filter_map(hospital_record).collect())
    }

    async fn vault_updates(
        &self,
        _: &Caller,
        cursor: Option<api::VaultCursor>,
        limit: usize,
        wait: api::WaitMillis,
    ) -> RpcResult<api::VaultUpdates> {
        let deadline = Instant::now() + wait.duration();
        let after = self.queries.cursor_or_latest(cursor).await?;
        let mut live_updates = self.host.updates();
        loop {
            if let Some(updates) = self.queries.vault_updates_since(after, limit).await? {
                return Ok(updates);
            }
            // A lag error also means that there are new updates to read.
            if Instant::now() >= deadline
                || timeout_at(deadline, live_updates.recv()).await.is_err()
            {
                return Ok(api::VaultUpdates {
                    cursor: after,
                    updates: Vec::new(),
                });
            }
        }
    }

    async fn upload_attachment(&self, caller: &Caller, bytes: Vec<u8>) -> RpcResult<AttachmentId> {
        let attachment = Attachment::new(bytes)
            .map_err(|e| RpcError::new(ErrorCode::TooLarge, e.to_string()))?;
        let unit = UnitOfWork::attachment(NewAttachment {
            id: attachment.id(),
            bytes: attachment.content().into(),
            uploader: format!("user {}", caller.user),
        });
        self.commit(unit).await?;
        Ok(attachment.id())
    }

    async fn accept_new_network_parameters(&self, _: &Caller, hash: SecureHash) -> RpcResult<()> {
        let proposal = self.queries.proposed_parameters(hash)?;
        let acceptor = Arc::clone(&self.acceptor);
        self.run_to_completion("accept network parameters", async move {
            acceptor.accept(proposal).await.map_err(commit_error)
        })
        .await
    }

    async fn diagnostics(&self, _: &Caller) -> RpcResult<api::Diagnostics> {
        let mut diagnostics = self.queries.stored_diagnostics(api::Role::Active).await?;
        diagnostics.stops_when_drained = *self.flows.stop_when_drained().borrow();
        for view in self.flows.views().await {
            let state = to_api_flow_state(view.status);
            *diagnostics.flows_by_state.entry(state).or_default() += 1;
        }
        for queue in &mut diagnostics.queues {
            if let Some(link) = self.router.peer_status(&queue.peer) {
                queue.connected = matches!(link.outbound, OutboundState::Connected(..));
                queue.last_error = link.last_error;
            }
        }
        Ok(diagnostics)
    }

    async fn set_flows_draining_mode(&self, _: &Caller, enabled: bool) -> RpcResult<()> {
        let this = self.clone();
        self.run_to_completion("set draining mode", async move {
            // Hold the lock, so that the database and the flow driver apply concurrent calls in the
            // same order.
            let draining = this.draining.lock().await;
            let unit = UnitOfWork::setting(DRAINING_SETTING, Some(enabled.to_string()));
            this.commit(unit).await?;
            this.flows.set_draining(enabled).await;
            draining.send_replace(enabled);
            tracing::info!(enabled, "set the flow draining mode");
            Ok(())
        })
        .await
    }

    async fn graceful_shutdown(&self, caller: &Caller, drain: bool) -> RpcResult<()> {
        if !drain {
            self.shutdown.request(ShutdownReason::Operator);
            return Ok(());
        }
        self.set_flows_draining_mode(caller, true).await?;
        self.flows.stop_when_drained().send_replace(true);
        self.flows
            .tasks()
            .spawn("drain", self.clone().stop_when_drained());
        Ok(())
    }
}

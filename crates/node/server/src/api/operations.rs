//! Implements [`NodeOperations`] for the active instance. Flow operations go to the flow driver,
//! and read-only queries go to [`Queries`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{FlowId, FlowStatus, FlowView};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_ledger::{Attachment, AttachmentId, Timestamp, TxId};
use quorate_messaging::OutboundState;
use quorate_rpc::{ErrorCode, RpcError, api};
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, NewAttachment, UnitOfWork, Writer};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::queries::{
    DRAINING_SETTING, Queries, client_id, flow_id, flow_not_found, status_from_record,
    to_api_flow_state,
};
use super::rpc_audit::RpcAudit;
use super::{AuditedCall, Caller, NodeOperations, RpcFuture};
use crate::flows::change_log::FlowChange;
use crate::flows::driver::{
    DriverHandle, OperatorAction, StartError, client_flow_start, is_owner, rpc_origin,
};
use crate::flows::host::FlowHost;
use crate::network::agreement::ParametersAcceptor;
use crate::network::router::MessageRouter;

/// The advice returned to a client whose flow was rejected because the node is draining.
const DRAINING_REMEDY: &str = "to turn draining mode off, run 'run setFlowsDrainingModeEnabled enabled: false' in the \
     shell";

/// The minimum interval between checks of the number of running flows while the node drains.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The RPC operations of an active instance. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ActiveOperations {
    pub(crate) flows: DriverHandle,
    pub(crate) queries: Queries,
    pub(crate) acceptor: Arc<ParametersAcceptor>,
    pub(crate) writer: Writer,
    pub(crate) host: Arc<FlowHost>,
    pub(crate) router: Arc<MessageRouter>,
    /// Publishes whether draining mode is on. The lock is held while the mode changes.
    pub(crate) draining: Arc<tokio::sync::Mutex<watch::Sender<bool>>>,
    /// The audit recorder, if RPC calls are audited.
    pub(crate) audit: Option<Arc<RpcAudit>>,
    /// Shuts down the whole process.
    pub(crate) shutdown: Shutdown,
}

impl ActiveOperations {
    async fn find_flow(&self, user: &str, key: &api::FlowKey) -> Result<api::FlowStatus, RpcError> {
        let id = match key {
            api::FlowKey::Flow(id) => flow_id(id)?,
            api::FlowKey::Client(id) => match self.find_by_client_id(Some(user), id).await? {
                Some((flow, _)) => flow,
                None => return Err(flow_not_found(key)),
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
    ) -> Result<Option<(FlowId, bool)>, RpcError> {
        let id = client_id(id)?;
        if let Some((flow, origin)) = self.flows.find_by_client_id(&id).await {
            let requester = user.map(rpc_origin);
            return Ok(is_owner(requester.as_ref(), &origin).then_some((flow, true)));
        }
        let finished = self.queries.find_by_client_id(user, &id).await?;
        Ok(finished.map(|flow| (flow, false)))
    }

    /// Returns the status of a flow, whether it is running, recently finished or stored in the
    /// database.
    async fn status(&self, flow: FlowId) -> Result<Option<api::FlowStatus>, RpcError> {
        if let Some(view) = self.flows.view(flow).await {
            return Ok(Some(self.status_from_view(view)));
        }
        // A flow without a client id is deleted from the database when it finishes.
        if let Some(finished) = self.flows.changes().recently_finished(flow) {
            return Ok(Some(status_from_record(Arc::unwrap_or_clone(finished))));
        }
        self.queries.stored_flow(flow).await
    }

    /// Returns all unfinished flows and the number of the latest change that they reflect.
    async fn unfinished_flows(&self) -> Result<(u64, Vec<api::FlowStatus>), RpcError> {
        let snapshot = self.flows.snapshot().await;
        let (latest, views) = snapshot.ok_or_else(stopping_error)?;
        let flows = views.into_iter().map(|view| self.status_from_view(view));
        Ok((latest, flows.collect()))
    }

    /// Returns the final or current status of each changed flow, once per flow. A flow that
    /// finishes during this call is reported by a later change.
    async fn changed_flows(&self, changes: Vec<FlowChange>) -> Vec<api::FlowStatus> {
        let (mut running, mut flows) = (BTreeSet::new(), Vec::new());
        for (flow, record) in changes {
            match record {
                None => {
                    running.insert(flow);
                }
                Some(record) => {
                    running.remove(&flow);
                    flows.push(status_from_record(Arc::unwrap_or_clone(record)));
                }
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
            flow_id: api::FlowId::from_bytes(*view.flow.as_bytes()),
            class: view.class,
            client_id: view
                .client_id
                .and_then(|id| api::ClientId::new(id.as_str()).ok()),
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

    async fn apply_action(
        &self,
        flow: &api::FlowId,
        action: OperatorAction,
    ) -> Result<bool, RpcError> {
        Ok(self.flows.apply_action(flow_id(flow)?, action).await)
    }

    /// Runs `work` in its own task, so that it completes even if the caller is cancelled. This
    /// keeps the database and the in-memory state consistent.
    async fn run_to_completion(
        &self,
        task_name: &str,
        work: impl Future<Output = Result<(), RpcError>> + Send + 'static,
    ) -> Result<(), RpcError> {
        let (done, result) = oneshot::channel();
        self.flows.tasks().spawn(task_name, async move {
            // The caller may have stopped waiting.
            let _ = done.send(work.await);
        });
        result.await.map_err(|_| stopping_error())?
    }

    async fn commit(&self, unit: UnitOfWork) -> Result<quorate_storage::Committed, RpcError> {
        self.writer.commit(unit).await.map_err(commit_error)
    }
}

/// Returns a flow's hospital record, or `None` if the flow is neither hospitalised nor retrying an
/// operation.
pub(crate) fn hospital_record(view: FlowView) -> Option<api::HospitalRecord> {
    let flow_id = api::FlowId::from_bytes(*view.flow.as_bytes());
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

fn stopping_error() -> RpcError {
    RpcError::new(ErrorCode::NotReady, "this instance is stopping")
}

fn commit_error(error: CommitError) -> RpcError {
    let code = match error {
        CommitError::Rejected(_) => ErrorCode::Conflict,
        CommitError::Transient(_) => ErrorCode::Overloaded,
        _ => ErrorCode::NotReady,
    };
    RpcError::new(code, error_chain(&error))
}

impl NodeOperations for ActiveOperations {
    fn records_calls(&self) -> bool {
        self.audit.is_some()
    }

    fn record_call(&self, call: AuditedCall) -> RpcFuture<'_, ()> {
        Box::pin(async move {
            match &self.audit {
                Some(audit) => audit.record(call).await,
                None => Ok(()),
            }
        })
    }

    fn start_flow<'a>(
        &'a self,
        caller: &'a Caller,
        request: api::StartFlow,
    ) -> RpcFuture<'a, api::FlowHandle> {
        Box::pin(async move {
            let id = request.client_id.as_ref().map(client_id).transpose()?;
            let start = client_flow_start(
                &caller.user,
                request.flow,
                request.arguments.to_string(),
                id,
                self.queries.now(),
            );
            let started = self
                .flows
                .start_with_parent(start, caller.trace.map(|trace| trace.own))
                .await
                .map_err(|error| match &error {
                    StartError::Rejected(rejection) => {
                        use quorate_flow::FlowStartError as R;
                        let code = match rejection {
                            R::UnknownFlow { .. } => ErrorCode::NotFound,
                            R::InvalidArguments { .. } => ErrorCode::InvalidArgument,
                            R::Draining => ErrorCode::Draining,
                            R::Busy { .. } => ErrorCode::Overloaded,
                        };
                        let rpc_error = RpcError::new(code, error.to_string());
                        match rejection {
                            R::Draining => rpc_error.with_remedy(DRAINING_REMEDY),
                            _ => rpc_error,
                        }
                    }
                    StartError::ClientIdTaken { .. } => {
                        RpcError::new(ErrorCode::Conflict, error.to_string())
                    }
                    StartError::ClientIdOfOtherUser => {
                        RpcError::new(ErrorCode::PermissionDenied, error.to_string())
                    }
                    StartError::Store(_) => RpcError::new(ErrorCode::Overloaded, error.to_string()),
                    StartError::Stopping => RpcError::new(ErrorCode::NotReady, error.to_string()),
                })?;
            Ok(api::FlowHandle {
                flow_id: api::FlowId::from_bytes(*started.flow.as_bytes()),
                client_id: request.client_id,
                reattached: started.reattached,
            })
        })
    }

    fn flow_status<'a>(
        &'a self,
        user: &'a str,
        key: api::FlowKey,
        wait: Duration,
    ) -> RpcFuture<'a, api::FlowStatus> {
        Box::pin(async move {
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
                if tokio::time::timeout_at(deadline, changes.wait_for_possible_finish(flow, seen))
                    .await
                    .is_err()
                {
                    return self.find_flow(user, &key).await;
                }
            }
        })
    }

    fn remove_client_id<'a>(
        &'a self,
        user: Option<&'a str>,
        id: api::ClientId,
    ) -> RpcFuture<'a, bool> {
        Box::pin(async move {
            let flow = match self.find_by_client_id(user, &id).await? {
                None => return Ok(false),
                Some((_, true)) => {
                    return Err(RpcError::new(
                        ErrorCode::Conflict,
                        format!(
                            "the flow with client id '{id}' is still running; wait for it to \
                             finish, or kill it"
                        ),
                    ));
                }
                Some((flow, false)) => flow,
            };
            // Delete by flow id, because the client id may have been reused by now.
            let mut unit = UnitOfWork::new();
            unit.forgotten.push(flow);
            Ok(!self.commit(unit).await?.forgotten.is_empty())
        })
    }

    fn finished_flows_with_client_ids<'a>(
        &'a self,
        user: Option<&'a str>,
        after: Option<api::ClientId>,
    ) -> RpcFuture<'a, Vec<api::FinishedFlow>> {
        Box::pin(self.queries.finished_flows_with_client_ids(user, after))
    }

    fn flows(&self) -> RpcFuture<'_, Vec<api::FlowStatus>> {
        Box::pin(async move { Ok(self.unfinished_flows().await?.1) })
    }

    fn flow_updates(&self, after: u64, wait: Duration) -> RpcFuture<'_, api::FlowUpdates> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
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
                let _ = tokio::time::timeout_at(deadline, changes.wait_for_change(cursor)).await;
            }
        })
    }

    fn kill_flow(&self, flow: api::FlowId) -> RpcFuture<'_, bool> {
        Box::pin(async move { self.apply_action(&flow, OperatorAction::Kill).await })
    }

    fn pause_flow(&self, flow: api::FlowId) -> RpcFuture<'_, bool> {
        Box::pin(async move { self.apply_action(&flow, OperatorAction::Pause).await })
    }

    fn retry_flow(&self, flow: api::FlowId) -> RpcFuture<'_, bool> {
        Box::pin(async move {
            let stopped = self.flows.view(flow_id(&flow)?).await.is_some_and(|view| {
                matches!(view.status, FlowStatus::Paused | FlowStatus::Hospitalised)
            });
            Ok(stopped && self.apply_action(&flow, OperatorAction::Retry).await?)
        })
    }

    fn control_flows(&self, action: api::FlowControl) -> RpcFuture<'_, u64> {
        Box::pin(async move {
            use api::FlowControl as C;
            let (operator_action, predicate): (OperatorAction, fn(&FlowView) -> bool) = match action
            {
                C::PauseAll => (OperatorAction::Pause, |view| {
                    view.status != FlowStatus::Paused
                }),
                C::PauseAllHospitalized => (OperatorAction::Pause, |view| {
                    view.status == FlowStatus::Hospitalised
                }),
                C::RetryAllPaused => (OperatorAction::Retry, |view| {
                    view.status == FlowStatus::Paused
                }),
                C::RetryAllPausedHospitalized => (OperatorAction::Retry, |view| {
                    view.status == FlowStatus::Paused && view.hospital_reason.is_some()
                }),
            };
            let mut count = 0;
            for view in self.flows.views().await.into_iter().filter(predicate) {
                count += u64::from(self.flows.apply_action(view.flow, operator_action).await);
            }
            Ok(count)
        })
    }

    fn hospital(&self) -> RpcFuture<'_, Vec<api::HospitalRecord>> {
        Box::pin(async move {
            let views = self.flows.views().await;
            Ok(views.into_iter().filter_map(hospital_record).collect())
        })
    }

    fn dump_checkpoints(&self) -> RpcFuture<'_, Vec<api::Checkpoint>> {
        Box::pin(self.queries.dump_checkpoints())
    }

    fn registered_flows(&self) -> RpcFuture<'_, Vec<api::RegisteredFlow>> {
        Box::pin(self.queries.registered_flows())
    }

    fn vault_query(&self, query: VaultQuery) -> RpcFuture<'_, api::VaultPage> {
        Box::pin(self.queries.vault_query(query))
    }

    fn vault_cursor(&self) -> RpcFuture<'_, Cursor> {
        Box::pin(self.queries.vault_cursor())
    }

    fn vault_updates(
        &self,
        after: Cursor,
        limit: usize,
        wait: Duration,
    ) -> RpcFuture<'_, api::VaultUpdates> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            let mut live_updates = self.host.updates();
            loop {
                if let Some(updates) = self.queries.vault_updates_since(after, limit).await? {
                    return Ok(updates);
                }
                // A lag error also means that there are new updates to read.
                if Instant::now() >= deadline
                    || tokio::time::timeout_at(deadline, live_updates.recv())
                        .await
                        .is_err()
                {
                    return Ok(api::VaultUpdates {
                        cursor: after,
                        updates: Vec::new(),
                    });
                }
            }
        })
    }

    fn transaction(&self, id: TxId) -> RpcFuture<'_, api::Transaction> {
        Box::pin(self.queries.transaction(id))
    }

    fn upload_attachment<'a>(
        &'a self,
        caller: &'a Caller,
        bytes: Vec<u8>,
    ) -> RpcFuture<'a, AttachmentId> {
        Box::pin(async move {
            let attachment = Attachment::new(bytes)
                .map_err(|e| RpcError::new(ErrorCode::TooLarge, e.to_string()))?;
            let unit = UnitOfWork::attachment(NewAttachment {
                id: attachment.id(),
                bytes: attachment.content().into(),
                uploader: format!("user {}", caller.user),
            });
            self.commit(unit).await?;
            Ok(attachment.id())
        })
    }

    fn attachment_exists(&self, id: AttachmentId) -> RpcFuture<'_, bool> {
        Box::pin(self.queries.attachment_exists(id))
    }

    fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> RpcFuture<'_, Vec<api::AttachmentInfo>> {
        Box::pin(self.queries.query_attachments(query))
    }

    fn open_attachment(&self, id: AttachmentId) -> RpcFuture<'_, Vec<u8>> {
        Box::pin(self.queries.open_attachment(id))
    }

    fn node_info(&self) -> RpcFuture<'_, api::NodeInfo> {
        Box::pin(self.queries.node_info())
    }

    fn network_map_snapshot(&self) -> RpcFuture<'_, Vec<api::NodeInfo>> {
        Box::pin(self.queries.network_map_snapshot())
    }

    fn network_map_updates(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> RpcFuture<'_, api::NetworkMap> {
        Box::pin(self.queries.network_map_updates(known, wait))
    }

    fn notary_identities(&self) -> RpcFuture<'_, Vec<Party>> {
        Box::pin(self.queries.notary_identities())
    }

    fn network_parameters(&self) -> RpcFuture<'_, api::NetworkParameters> {
        Box::pin(self.queries.network_parameters())
    }

    fn accept_new_network_parameters(&self, hash: SecureHash) -> RpcFuture<'_, ()> {
        Box::pin(async move {
            let proposal = self.queries.proposed_parameters(hash)?;
            let acceptor = Arc::clone(&self.acceptor);
            self.run_to_completion("accept network parameters", async move {
                acceptor.accept(proposal).await.map_err(commit_error)
            })
            .await
        })
    }

    fn party_from_name(&self, name: X500Name) -> RpcFuture<'_, Option<Party>> {
        Box::pin(self.queries.party_from_name(name))
    }

    fn current_node_time(&self) -> RpcFuture<'_, Timestamp> {
        Box::pin(self.queries.current_node_time())
    }

    fn diagnostics(&self) -> RpcFuture<'_, api::Diagnostics> {
        Box::pin(async move {
            let mut diagnostics = self.queries.diagnostics(api::Role::Active).await?;
            diagnostics.stops_when_drained = *self.flows.stop_when_drained().borrow();
            for view in self.flows.views().await {
                let count = diagnostics
                    .flows_by_state
                    .entry(to_api_flow_state(view.status));
                *count.or_insert(0) += 1;
            }
            for queue in &mut diagnostics.queues {
                if let Some(link) = self.router.peer_status(&queue.peer) {
                    queue.connected = matches!(link.outbound, OutboundState::Connected(..));
                    queue.last_error = link.last_error;
                }
            }
            Ok(diagnostics)
        })
    }

    fn set_flows_draining_mode(&self, enabled: bool) -> RpcFuture<'_, ()> {
        let this = self.clone();
        Box::pin(self.run_to_completion("set draining mode", async move {
            // Hold the lock, so that the database and the flow driver apply concurrent calls in the
            // same order.
            let draining = this.draining.lock().await;
            this.commit(UnitOfWork::setting(
                DRAINING_SETTING,
                Some(enabled.to_string()),
            ))
            .await?;
            this.flows.set_draining(enabled).await;
            draining.send_replace(enabled);
            tracing::info!(enabled, "set the flow draining mode");
            Ok(())
        }))
    }

    fn is_flows_draining_mode(&self) -> RpcFuture<'_, bool> {
        Box::pin(self.queries.is_flows_draining_mode())
    }

    fn graceful_shutdown(&self, drain: bool) -> RpcFuture<'_, ()> {
        Box::pin(async move {
            if !drain {
                self.shutdown.request("an operator requested shutdown");
                return Ok(());
            }
            self.set_flows_draining_mode(true).await?;
            self.flows.stop_when_drained().send_replace(true);
            let this = self.clone();
            self.flows.tasks().spawn("drain", async move {
                let mut running = this.flows.running();
                let mut draining_rx = this.draining.lock().await.subscribe();
                loop {
                    let remaining = *running.borrow_and_update();
                    if remaining == 0 {
                        break;
                    }
                    tracing::info!(remaining, "draining: waiting for flows to finish; `flow list` shows them");
                    tokio::select! {
                        // An immediate shutdown was requested in the meantime.
                        () = this.shutdown.requested() => break,
                        changed = running.changed() => if changed.is_err() { return },
                        _ = draining_rx.wait_for(|draining_rx| !draining_rx) => {
                            this.flows.stop_when_drained().send_replace(false);
                            tracing::info!("draining mode was turned off, so the shutdown is cancelled");
                            return;
                        }
                    }
                    tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
                }
                // Clear draining mode, so that the node accepts flows after a restart.
                let unit = UnitOfWork::setting(DRAINING_SETTING, None);
                if let Err(error) = this.writer.commit(unit).await {
                    tracing::warn!(error = %error_chain(&error), "cannot clear draining mode, so it stays on after a restart");
                }
                this.shutdown.request("an operator requested shutdown, and all flows have finished");
            });
            Ok(())
        })
    }
}

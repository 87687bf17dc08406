//! Implements the RPC methods that need an active instance: those that change state or query
//! running flows. All other methods are delegated to [`Queries`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use quorate_flow::{FlowId, FlowStart, FlowStartError, FlowView, ScopedClientId};
use quorate_identity::SecureHash;
use quorate_ledger::{AttachmentId, Timestamp};
use quorate_node_api::{AuditedCall, Caller, NodeOperations, stopping_error, store_error};
use quorate_node_flow_runner::catalog::Catalog;
use quorate_node_flow_runner::driver::{DriverHandle, StartError, rpc_origin};
use quorate_node_flow_runner::host::FlowHost;
use quorate_node_flow_runner::node_flows::{FoundFlow, NodeFlows, NodeFlowsError, Request};
use quorate_node_network::agreement::ParametersAcceptor;
use quorate_node_network::unrecorded_signatures::UnrecordedSignatures;
use quorate_rpc::methods::Operations;
use quorate_rpc::{AttachmentContent, ErrorCode, Method, RpcError, RpcResult, api, async_trait};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Shutdown, ShutdownReason};
use quorate_storage::lease::Lease;
use quorate_storage::{CommitError, Draft, Operation, Topic, UnitOfWork, Writer};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::queries::{
    Queries, client_id, flow_id, flow_not_found, rpc_user, scoped_client_id, status_from_record,
    to_api_client_id, to_api_flow_id, to_api_flow_state,
};
use super::restored_ids::RestoredIds;
use super::rpc_audit::RpcAudit;
use super::stopping;
use crate::cordapps::started;

/// The maximum number of users that the error about an ambiguous client id lists.
const MAX_NAMED_USERS: u32 = 10;

/// The advice returned to a client whose flow was rejected because the node is draining.
const DRAINING_REMEDY: &str = "to turn draining mode off, run \
    'run setFlowsDrainingModeEnabled enabled: false' in the shell";

/// The interval between checks of the number of running flows while the node drains.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The RPC operations of an active instance. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ActiveOperations {
    pub(crate) flows: DriverHandle,
    pub(crate) node_flows: Arc<NodeFlows>,
    pub(crate) queries: Queries,
    pub(crate) restored_ids: RestoredIds,
    pub(crate) acceptor: Arc<ParametersAcceptor>,
    /// Makes the application switch read the list of packages at once.
    pub(crate) check_apps: Arc<Notify>,
    /// Returns whether the holder of a lease can own partitions.
    pub(crate) is_ready: fn(&Lease) -> bool,
    pub(crate) writer: Writer,
    pub(crate) host: Arc<FlowHost>,
    /// The audit recorder, if RPC calls are audited.
    pub(crate) audit: Option<Arc<RpcAudit>>,
    /// The signal through which an RPC call shuts down the whole process.
    pub(crate) shutdown: Shutdown,
    /// If set, the process exits once all flows have finished, or at this time.
    pub(crate) stop_when_drained: watch::Sender<Option<Instant>>,
}

impl ActiveOperations {
    async fn find_flow(&self, user: &str, key: &api::FlowKey) -> RpcResult<FlowId> {
        match key {
            api::FlowKey::Flow(id) => flow_id(id),
            api::FlowKey::Client(id) => {
                let id = scoped_client_id(user, id)?;
                if let Some((flow, _)) = self.find_by_client_id(&id).await? {
                    return Ok(flow);
                }
                self.restored_ids.check(&id, None).await?;
                Err(flow_not_found(key))
            }
        }
    }

    /// Returns a flow of any instance, unless it is hidden from `caller`.
    async fn visible_flow(&self, caller: &Caller, flow: FlowId) -> RpcResult<Option<FoundFlow>> {
        let found = self.node_flows.find(flow).await.map_err(store_error)?;
        Ok(found.filter(|found| {
            caller.may_see_flow(match found {
                FoundFlow::Local(view) => &view.origin,
                FoundFlow::Stored { flow, .. } => &flow.record.start.origin,
            })
        }))
    }

    /// Returns the flow that has this client id, and whether it is still running.
    async fn find_by_client_id(&self, id: &ScopedClientId) -> RpcResult<Option<(FlowId, bool)>> {
        if let Some(flow) = self.flows.find_by_client_id(id).await {
            return Ok(Some((flow, true)));
        }
        let stored = self.queries.find_by_client_id(id).await?;
        Ok(stored.map(|record| (record.flow, record.outcome.is_none())))
    }

    /// Returns the client id of the only user who has `id`, or else the caller's. The users of
    /// other recovered client ids are unknown, because their tags are hashes.
    async fn infer_user(&self, caller: &Caller, id: &api::ClientId) -> RpcResult<ScopedClientId> {
        let own = scoped_client_id(&caller.user, id)?;
        let flows = self.queries.store.flows_by_client_id(&own.id, MAX_NAMED_USERS).await;
        let flows = flows.map_err(store_error)?;
        let mut users = BTreeSet::from_iter(flows.iter().filter_map(|flow| rpc_user(&flow.start)));
        if users.is_empty() || self.restored_ids.recovered(&own).await?.is_some() {
            users.insert(own.user.as_str());
        }
        match Vec::from_iter(users).as_slice() {
            [user] => scoped_client_id(user, id),
            users => {
                let message = format!("several users have client id '{id}': {}", users.join(", "));
                Err(RpcError::new(ErrorCode::Conflict, message).with_remedy("specify the user"))
            }
        }
    }

    fn status(&self, found: FoundFlow) -> api::FlowStatus {
        match found {
            FoundFlow::Local(view) => self.status_from_view(view),
            FoundFlow::Stored { flow, waiting_for } => {
                let status = status_from_record(flow.record);
                api::FlowStatus {
                    waiting_for,
                    error: flow.hospital_reason.or(status.error),
                    ..status
                }
            }
        }
    }

    /// Fills in the status of the connections, which only the owner of each queue has.
    async fn add_links(&self, queues: &mut [api::PeerQueue]) {
        let peers = queues.iter().map(|queue| queue.peer.clone()).collect();
        let links = self.node_flows.ask_briefly(Request::PeerLinks(peers)).await;
        for link in links.links {
            if let Some(queue) = queues.iter_mut().find(|queue| queue.peer == link.peer) {
                queue.connected = link.connected;
                queue.last_error = link.last_error;
            }
        }
    }

    fn statuses(&self, flows: Vec<FoundFlow>) -> Vec<api::FlowStatus> {
        flows.into_iter().map(|flow| self.status(flow)).collect()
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
            failure: None,
            owner: Some(self.queries.instance_info.instance.clone()),
        }
    }

    /// Sends an operator's command to the flows' owners. Returns the number of flows affected.
    async fn control(&self, request: Request) -> RpcResult<u64> {
        let reply = self.node_flows.ask(request).await;
        Ok(reply.map_err(node_flows_error)?.applied)
    }

    /// Returns the status of a flow once it has finished, or after `wait` at the latest.
    async fn wait_for_flow(
        &self,
        caller: &Caller,
        key: api::FlowKey,
        wait: Duration,
    ) -> RpcResult<api::FlowStatus> {
        let deadline = Instant::now() + wait;
        let flow = self.find_flow(&caller.user, &key).await?;
        loop {
            let finished = self.node_flows.possible_finish(flow);
            let found = self.visible_flow(caller, flow).await?;
            let is_local = matches!(found, Some(FoundFlow::Local(_)));
            let status = self.status(found.ok_or_else(|| flow_not_found(&key))?);
            if status.state.is_finished() || Instant::now() >= deadline {
                return Ok(status);
            }
            let _updates = (!is_local).then(|| self.node_flows.follow_promptly());
            let _ = timeout_at(deadline, finished).await;
        }
    }

    /// Deletes the finished flow that has this client id. If `expected` is set, deletes no other flow.
    async fn forget_client_id(
        &self,
        scoped: &ScopedClientId,
        expected: Option<FlowId>,
    ) -> RpcResult<bool> {
        let found = self.find_by_client_id(scoped).await?;
        let found = found.filter(|(flow, _)| expected.is_none_or(|it| it == *flow));
        let Some((flow, is_running)) = found else {
            return Ok(false);
        };
        if is_running {
            let id = &scoped.id;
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

    /// Returns the number of the node's unfinished flows, or `None` if the database cannot be read.
    async fn remaining_flows(&self) -> Option<u64> {
        let local = *self.flows.running().borrow() as u64;
        if !self.node_flows.is_shared() {
            return Some(local);
        }
        let counts = self.node_flows.counts().await.ok()?;
        Some(local.max(counts.values().sum()))
    }

    /// Returns whether another hot-hot instance stays to continue this instance's flows.
    async fn has_successor(&self) -> bool {
        self.node_flows.is_shared()
            && stopping::has_successor(&self.queries.store, &self.writer, self.is_ready).await
    }

    /// Returns the deadline of the pending stop, if there is one.
    fn stop_deadline(&self) -> Option<Instant> {
        *self.stop_when_drained.borrow()
    }

    /// Carries out pending stops until the flow driver stops, including one from an earlier lease term.
    pub(crate) async fn stop_when_drained(self: Arc<Self>) {
        if let Some(reason) = self.flows.tasks().shutdown().run(self.wait_until_drained()).await {
            self.shutdown.request(reason);
        }
    }

    /// Waits until a stop is pending, and then until the flows have finished, another hot-hot instance
    /// can continue them, or the deadline has passed. Cancellation-safe.
    async fn wait_until_drained(&self) -> ShutdownReason {
        let mut requests = self.stop_when_drained.subscribe();
        let mut logged = None;
        loop {
            let Some(deadline) = self.stop_deadline() else {
                logged = None;
                if self.node_flows.is_shared() {
                    stopping::withdraw(&self.queries.store, &self.writer).await;
                }
                // This cannot fail, because `self` has a sender.
                let _ = requests.changed().await;
                continue;
            };
            let remaining = timeout_at(deadline, self.remaining_flows()).await.ok().flatten();
            if remaining == Some(0) {
                return ShutdownReason::OperatorAfterDrain;
            }
            if self.has_successor().await {
                return ShutdownReason::Operator;
            }
            if Instant::now() >= deadline {
                tracing::warn!(
                    remaining = logged,
                    "the timeout has passed; stopping with unfinished flows"
                );
                return ShutdownReason::Operator;
            }
            if std::mem::replace(&mut logged, remaining) != remaining {
                tracing::info!(
                    remaining,
                    "draining: waiting for flows to finish; `flow list` shows them"
                );
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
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

fn node_flows_error(error: NodeFlowsError) -> RpcError {
    match error {
        NodeFlowsError::Read(error) => store_error(error),
        NodeFlowsError::Commit(error) => commit_error(error),
        NodeFlowsError::Stopping => stopping_error(),
        NodeFlowsError::Json(_) => RpcError::new(ErrorCode::Internal, error_chain(&error)),
        NodeFlowsError::NoResponse(_) => RpcError::new(ErrorCode::Overloaded, error.to_string()),
    }
}

fn start_error(error: StartError, is_stopping: bool) -> RpcError {
    let code = match &error {
        StartError::Rejected(rejection) => match rejection {
            FlowStartError::UnknownFlow { .. } => ErrorCode::NotFound,
            FlowStartError::InvalidArguments { .. } => ErrorCode::InvalidArgument,
            FlowStartError::Busy { .. } => ErrorCode::Overloaded,
            // Turning draining mode off would cancel the operator's stop.
            FlowStartError::Draining if is_stopping => {
                let message = "the instance is stopping, and accepts no new flows";
                let error = RpcError::new(ErrorCode::Draining, message.to_owned());
                return error.with_remedy("retry later, or on another instance");
            }
            FlowStartError::Draining => {
                let error = RpcError::new(ErrorCode::Draining, error.to_string());
                return error.with_remedy(DRAINING_REMEDY);
            }
        },
        StartError::ClientIdTaken { .. } => ErrorCode::Conflict,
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
    fn ready(&self) -> RpcResult<()> {
        // A slow client's connection can outlive the flow driver.
        match self.flows.tasks().shutdown().is_requested() {
            true => Err(stopping_error()),
            false => Ok(()),
        }
    }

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
        if let Some(id) = start.scoped_client_id()
            && let Err(lost) = self.restored_ids.check(&id, request.incarnation).await
            && self.find_by_client_id(&id).await?.is_none()
        {
            return Err(lost);
        }
        let parent = caller.trace.map(|trace| trace.own);
        let scope = self.queries.scope_of(caller);
        let started = self.flows.start(start, scope, parent).await;
        let started =
            started.map_err(|error| start_error(error, self.stop_deadline().is_some()))?;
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
        self.wait_for_flow(caller, key, wait.duration()).await
    }

    async fn flow_status_by_client_id(
        &self,
        caller: &Caller,
        id: api::ClientId,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowStatus> {
        let key = api::FlowKey::Client(id);
        self.wait_for_flow(caller, key, wait.duration()).await
    }

    async fn remove_client_id(
        &self,
        caller: &Caller,
        id: api::ClientId,
        flow: Option<api::FlowId>,
    ) -> RpcResult<bool> {
        let expected = flow.as_ref().map(flow_id).transpose()?;
        self.forget_client_id(&scoped_client_id(&caller.user, &id)?, expected).await
    }

    async fn remove_client_id_as_admin(
        &self,
        caller: &Caller,
        id: api::ClientId,
        user: Option<String>,
    ) -> RpcResult<bool> {
        let id = match user {
            Some(user) => scoped_client_id(&user, &id)?,
            None => self.infer_user(caller, &id).await?,
        };
        let recovered = self.restored_ids.recovered(&id).await?;
        let had_flow = self.forget_client_id(&id, None).await?;
        if let Some((tag, _)) = recovered {
            self.commit(UnitOfWork::of(Operation::ForgetClientTag(tag))).await?;
        }
        Ok(had_flow || recovered.is_some())
    }

    async fn flows(&self, _: &Caller) -> RpcResult<Vec<api::FlowStatus>> {
        Ok(self.statuses(self.node_flows.list().await.map_err(node_flows_error)?))
    }

    async fn flow_details(&self, caller: &Caller, id: api::FlowId) -> RpcResult<api::FlowDetails> {
        let flow = flow_id(&id)?;
        let mut details = match self.queries.flow_details(caller, id).await {
            // The flow has not committed a step yet, or is not kept in the history.
            Err(error) if error.code == ErrorCode::NotFound => {
                let found = self.visible_flow(caller, flow).await?;
                let status = self.status(found.ok_or(error)?);
                api::FlowDetails {
                    timeline_truncated: status.state.is_finished(),
                    timeline: Vec::new(),
                    arguments: None,
                    flow: api::FlowEntry {
                        started_by: None,
                        parties: Vec::new(),
                        updated_at: status.finished_at.unwrap_or(status.started_at),
                        status,
                    },
                }
            }
            details => details?,
        };
        // Only the driver has the state since the flow's last commit.
        let stored = &mut details.flow.status;
        if !stored.state.is_finished()
            && let Some(mut view) = self.flows.view(flow).await
        {
            let failure = view.transient_failure.take();
            let mut live = self.status_from_view(view);
            live.error = live.error.or(failure.map(|failure| failure.reason));
            if live.state == stored.state {
                // The driver cannot name the awaited peer of a flow that it has not loaded.
                live.waiting_for = stored.waiting_for.take().or(live.waiting_for);
            }
            *stored = live;
        }
        Ok(details)
    }

    async fn flow_updates(
        &self,
        _: &Caller,
        after: u64,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowUpdates> {
        let deadline = Instant::now() + wait.duration();
        let changes = self.node_flows.changes().await.map_err(store_error)?;
        let _updates = self.node_flows.follow_promptly();
        loop {
            let Some((cursor, changed)) = changes.since(after) else {
                // The cursor is too old or from another log, so return all flows.
                let (cursor, flows) = self.node_flows.snapshot().await.map_err(node_flows_error)?;
                return Ok(api::FlowUpdates { cursor, all: true, flows: self.statuses(flows) });
            };
            if !changed.is_empty() || Instant::now() >= deadline {
                let flows = self.node_flows.changed(changed).await.map_err(store_error)?;
                return Ok(api::FlowUpdates { cursor, all: false, flows: self.statuses(flows) });
            }
            let _ = timeout_at(deadline, changes.wait_for_change(cursor)).await;
        }
    }

    async fn kill_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        let reply = self.node_flows.ask(Request::Kill(flow_id(&flow)?)).await;
        let reply = reply.map_err(node_flows_error)?;
        let Some(commitments) = reply.commitments else {
            return Ok(reply.applied > 0);
        };
        let message = format!("killing flow {flow} would not undo its work: {commitments}");
        let remedy = format!(
            "let the flow finish, or run 'flow kill --force {flow}' (forceKillFlow) and check the \
             ledger before you repeat the request"
        );
        Err(RpcError::new(ErrorCode::Conflict, message).with_remedy(remedy))
    }

    async fn force_kill_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        let flow = flow_id(&flow)?;
        // The kill deletes the flow's messages and journal.
        let network = Arc::clone(&self.queries.network.borrow());
        let store = &self.queries.store;
        let signatures = UnrecordedSignatures::of_flow(store, &network, flow).await;
        signatures
            .map_err(store_error)?
            .save(store, &self.writer)
            .await
            .map_err(node_flows_error)?;
        Ok(self.control(Request::ForceKill(flow)).await? > 0)
    }

    async fn pause_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        Ok(self.control(Request::Pause(flow_id(&flow)?)).await? > 0)
    }

    async fn retry_flow(&self, _: &Caller, flow: api::FlowId) -> RpcResult<bool> {
        Ok(self.control(Request::Retry(flow_id(&flow)?)).await? > 0)
    }

    async fn pause_all_flows(&self, _: &Caller) -> RpcResult<u64> {
        self.control(Request::PauseAll).await
    }

    async fn pause_all_hospitalized_flows(&self, _: &Caller) -> RpcResult<u64> {
        self.control(Request::PauseHospitalised).await
    }

    async fn retry_all_paused_flows(&self, _: &Caller) -> RpcResult<u64> {
        self.control(Request::RetryPaused).await
    }

    async fn retry_all_paused_hospitalized_flows(&self, _: &Caller) -> RpcResult<u64> {
        self.control(Request::RetryPausedHospitalised).await
    }

    async fn hospital(&self, _: &Caller) -> RpcResult<Vec<api::HospitalRecord>> {
        let reply = self.node_flows.ask(Request::Hospital).await;
        Ok(reply.map_err(node_flows_error)?.hospital)
    }

    async fn vault_updates(
        &self,
        caller: &Caller,
        cursor: Option<api::VaultCursor>,
        limit: usize,
        wait: api::WaitMillis,
    ) -> RpcResult<api::VaultUpdates> {
        let deadline = Instant::now() + wait.duration();
        let mut after = self.queries.cursor_or_latest(cursor).await?;
        self.queries.check_issued(after).await?;
        let mut own_updates = self.writer.own_vault_changes();
        let mut foreign_updates = self.writer.changes(Topic::Vault);
        loop {
            let updates = self.queries.vault_updates_since(caller, &mut after, limit);
            if let Some(updates) = updates.await? {
                return Ok(updates);
            }
            let updated = async {
                tokio::select! {
                    Ok(()) = own_updates.changed() => {}
                    Ok(()) = foreign_updates.changed() => {}
                    // The writer has stopped, so the instance is stopping too.
                    else => std::future::pending().await,
                }
            };
            if Instant::now() >= deadline || timeout_at(deadline, updated).await.is_err() {
                return Ok(api::VaultUpdates { cursor: after, updates: Vec::new() });
            }
        }
    }

    async fn upload_attachment(
        &self,
        caller: &Caller,
        content: AttachmentContent,
    ) -> RpcResult<AttachmentId> {
        let mut chunks = content.into_chunks();
        let mut draft = Draft::default();
        while let Some(chunk) = chunks.try_next().await? {
            draft.append(&self.writer, &chunk).await.map_err(commit_error)?;
        }
        let id = draft.handle().id;
        self.commit(draft.finish(format!("user {}", caller.user))).await?;
        Ok(id)
    }

    async fn accept_new_network_parameters(&self, _: &Caller, hash: SecureHash) -> RpcResult<()> {
        let proposal = self.queries.proposed_parameters(hash)?;
        let acceptor = Arc::clone(&self.acceptor);
        self.run_to_completion("accept network parameters", async move {
            acceptor.accept(proposal).await.map_err(commit_error)
        })
        .await
    }

    async fn peer_queues(&self, _: &Caller) -> RpcResult<Vec<api::PeerQueue>> {
        let mut queues = self.queries.stored_queues().await?;
        self.add_links(&mut queues).await;
        Ok(queues)
    }

    async fn diagnostics(&self, _: &Caller) -> RpcResult<api::Diagnostics> {
        let mut diagnostics = self.queries.stored_diagnostics(api::Role::Active).await?;
        diagnostics.stops_when_drained = self.stop_deadline().is_some();
        diagnostics.draining |= diagnostics.stops_when_drained;
        let counts = self.node_flows.counts().await.map_err(store_error)?;
        for (status, count) in counts {
            let state = to_api_flow_state(status);
            diagnostics.flows_by_state.insert(state, count);
        }
        self.add_links(&mut diagnostics.queues).await;
        Ok(diagnostics)
    }

    async fn retire_app(
        &self,
        _: &Caller,
        name: String,
        version: u32,
        upgrade_deadline: Option<Timestamp>,
    ) -> RpcResult<()> {
        let mut catalog = Catalog::read(&self.queries.store).await.map_err(store_error)?;
        let ready = started::read(&self.queries.store, &catalog).await.map_err(store_error)?;
        if let Some(successor) = catalog.awaited_successor(&name, version, &ready) {
            let message = format!(
                "version {successor} of '{name}' is still being installed, so new flows need \
                 version {version}"
            );
            let remedy = format!(
                "wait until `quorate app list` shows version {successor}, or retire that version first"
            );
            return Err(RpcError::new(ErrorCode::Conflict, message).with_remedy(remedy));
        }
        if !catalog.retire(&name, version, upgrade_deadline) {
            let message =
                format!("no package has version {version} of the application '{name:.64}'");
            let remedy = "`quorate app list` shows the installed packages";
            return Err(RpcError::new(ErrorCode::NotFound, message).with_remedy(remedy));
        }
        self.commit(catalog.to_unit()).await?;
        self.check_apps.notify_one();
        Ok(())
    }

    async fn set_flows_draining_mode(&self, _: &Caller, enabled: bool) -> RpcResult<()> {
        let node_flows = Arc::clone(&self.node_flows);
        self.run_to_completion("set draining mode", async move {
            node_flows.set_draining(enabled).await.map_err(commit_error)
        })
        .await
    }

    async fn is_flows_draining_mode(&self, caller: &Caller) -> RpcResult<bool> {
        Ok(self.stop_deadline().is_some() || self.queries.is_flows_draining_mode(caller).await?)
    }

    async fn graceful_shutdown(
        &self,
        _: &Caller,
        drain: bool,
        timeout_seconds: Option<u32>,
    ) -> RpcResult<()> {
        let deadline =
            Instant::now() + Duration::from_secs(timeout_seconds.unwrap_or(u32::MAX).into());
        // A draining hot-hot instance would hold the sessions that peers open in its partitions, so it
        // hands its flows over instead.
        if drain && !self.has_successor().await {
            let node_flows = Arc::clone(&self.node_flows);
            let recorded = self.run_to_completion("drain for a stop", async move {
                node_flows.drain_for_stop(deadline).await;
                Ok(())
            });
            // An instance that is stepping down may already have checked for a pending stop.
            if recorded.await.is_ok() && self.ready().is_ok() {
                return Ok(());
            }
        }
        self.shutdown.request(ShutdownReason::Operator);
        Ok(())
    }
}

//! What the active node answers to applications and operators: [`NodeOperations`] over the flow
//! driver, and what only reads ([`Reading`]).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{FlowId, FlowStatus, FlowView};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_ledger::{Attachment, AttachmentId, Timestamp, TxId};
use quorate_messaging::BridgeState;
use quorate_rpc::{ErrorCode, RpcError, api};
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::chain;
use quorate_storage::{CommitError, NewAttachment, UnitOfWork, Writer};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::agreement::Consent;
use crate::changes::Change;
use crate::driver::{Flows, Order, StartError, is_owner, origin_of, start_by_client};
use crate::host::Host;
use crate::post::Post;
use crate::reading::{DRAINING, Reading, client_id, flow_id, not_known, of_record, state_of};
use crate::rpc::{Answer, Call, Caller, NodeOperations};
use crate::rpc_audit::RpcAudit;

/// How operators end draining mode.
const DRAINING_REMEDY: &str =
    "in the shell, 'run setFlowsDrainingModeEnabled enabled: false' switches it off";

/// Between two looks at the number of running flows while the node drains.
const DRAIN_POLL: Duration = Duration::from_millis(100);

/// The node's operations while it is active. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Operations {
    pub(crate) flows: Flows,
    pub(crate) reading: Reading,
    pub(crate) consent: Arc<Consent>,
    pub(crate) writer: Writer,
    pub(crate) host: Arc<Host>,
    pub(crate) post: Post,
    /// Says whether the node drains. Held while that changes.
    pub(crate) draining: Arc<tokio::sync::Mutex<watch::Sender<bool>>>,
    /// Present if calls are to be recorded.
    pub(crate) audit: Option<Arc<RpcAudit>>,
    /// Ends the process.
    pub(crate) shutdown: Shutdown,
}

impl Operations {
    async fn find(&self, user: &str, key: &api::FlowKey) -> Result<api::FlowStatus, RpcError> {
        let id = match key {
            api::FlowKey::Flow(id) => flow_id(id)?,
            api::FlowKey::Client(id) => match self.of_client(Some(user), id).await? {
                Some((flow, _)) => flow,
                None => return Err(not_known(key)),
            },
        };
        self.status(id).await?.ok_or_else(|| not_known(key))
    }

    /// The flow that has a client id, if it is this user's or nobody asks whose it is; and whether it runs.
    async fn of_client(
        &self,
        user: Option<&str>,
        id: &api::ClientId,
    ) -> Result<Option<(FlowId, bool)>, RpcError> {
        let id = client_id(id)?;
        if let Some((flow, origin)) = self.flows.of_client(&id).await {
            let asking = user.map(origin_of);
            return Ok(is_owner(asking.as_ref(), &origin).then_some((flow, true)));
        }
        let ended = self.reading.of_client(user, &id).await?;
        Ok(ended.map(|flow| (flow, false)))
    }

    /// A flow as it stands: running, or as stored.
    async fn status(&self, flow: FlowId) -> Result<Option<api::FlowStatus>, RpcError> {
        if let Some(view) = self.flows.view(flow).await {
            return Ok(Some(self.of_view(view)));
        }
        // A flow without a client id leaves the store when it ends.
        if let Some(ended) = self.flows.changes().ended_lately(flow) {
            return Ok(Some(of_record(Arc::unwrap_or_clone(ended))));
        }
        self.reading.stored_flow(flow).await
    }

    /// All flows that have not ended, and the number of the latest change that they show.
    async fn running(&self) -> Result<(u64, Vec<api::FlowStatus>), RpcError> {
        let snapshot = self.flows.snapshot().await;
        let (latest, views) = snapshot.ok_or_else(stopping)?;
        let flows = views.into_iter().map(|view| self.of_view(view));
        Ok((latest, flows.collect()))
    }

    /// Each flow that has changed, once: how it has ended, or how it stands. One that ends just now is a later change.
    async fn changed(&self, changes: Vec<Change>) -> Vec<api::FlowStatus> {
        let (mut running, mut flows) = (BTreeSet::new(), Vec::new());
        for (flow, end) in changes {
            match end {
                None => {
                    running.insert(flow);
                }
                Some(end) => {
                    running.remove(&flow);
                    flows.push(of_record(Arc::unwrap_or_clone(end)));
                }
            }
        }
        if !running.is_empty() {
            let views = self.flows.views_of(running.into_iter().collect()).await;
            flows.extend(views.into_iter().map(|view| self.of_view(view)));
        }
        flows
    }

    fn of_view(&self, view: FlowView) -> api::FlowStatus {
        api::FlowStatus {
            flow_id: api::FlowId::from_bytes(*view.flow.as_bytes()),
            class: view.class,
            client_id: view
                .client_id
                .and_then(|id| api::ClientId::new(id.as_str()).ok()),
            state: state_of(view.status),
            progress: view.progress,
            waiting_for: view.waiting_for,
            started_at: view.started_at,
            finished_at: None,
            result: None,
            error: view.ailment,
            owner: Some(self.reading.identification.instance.clone()),
        }
    }

    async fn order(&self, flow: &api::FlowId, order: Order) -> Result<bool, RpcError> {
        Ok(self.flows.order(flow_id(flow)?, order).await)
    }

    /// Does something to its end, also if whoever asked for it goes away meanwhile: what is written down and what is remembered
    /// must not differ.
    async fn see_through(
        &self,
        what: &str,
        work: impl Future<Output = Result<(), RpcError>> + Send + 'static,
    ) -> Result<(), RpcError> {
        let (done, answer) = oneshot::channel();
        self.flows.tasks().spawn(what, async move {
            // Nobody may be waiting any more.
            let _ = done.send(work.await);
        });
        answer.await.map_err(|_| stopping())?
    }

    async fn commit(&self, unit: UnitOfWork) -> Result<quorate_storage::Committed, RpcError> {
        self.writer.commit(unit).await.map_err(not_written)
    }
}

/// What the hospital says of a flow, if it has to do with it.
pub(crate) fn hospital_record(view: FlowView) -> Option<api::HospitalRecord> {
    let flow_id = api::FlowId::from_bytes(*view.flow.as_bytes());
    if view.status == FlowStatus::Hospitalised {
        return Some(api::HospitalRecord {
            flow_id,
            class: view.class,
            admitted_at: view.since,
            attempts: view.visits,
            error: view.ailment.unwrap_or_default(),
            treatment: "observation".to_owned(),
            next_attempt_at: None,
        });
    }
    let setback = view.setback?;
    Some(api::HospitalRecord {
        flow_id,
        class: view.class,
        admitted_at: setback.since,
        attempts: setback.failures,
        error: setback.reason,
        treatment: "retry".to_owned(),
        next_attempt_at: setback.next_attempt,
    })
}

fn stopping() -> RpcError {
    RpcError::new(ErrorCode::NotReady, "this instance is stopping")
}

fn not_written(error: CommitError) -> RpcError {
    let code = match error {
        CommitError::Refused(_) => ErrorCode::Conflict,
        CommitError::Transient(_) => ErrorCode::Overloaded,
        _ => ErrorCode::NotReady,
    };
    RpcError::new(code, chain(&error))
}

impl NodeOperations for Operations {
    fn records_calls(&self) -> bool {
        self.audit.is_some()
    }

    fn record_call(&self, call: Call) -> Answer<'_, ()> {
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
    ) -> Answer<'a, api::FlowHandle> {
        Box::pin(async move {
            let id = request.client_id.as_ref().map(client_id).transpose()?;
            let start = start_by_client(
                &caller.user,
                request.flow,
                request.arguments.to_string(),
                id,
                self.reading.now(),
            );
            let started = self
                .flows
                .start_within(start, caller.trace.map(|trace| trace.own))
                .await
                .map_err(|error| match &error {
                    StartError::Refused(refused) => {
                        use quorate_flow::StartRefused as R;
                        let code = match refused {
                            R::UnknownFlow { .. } => ErrorCode::NotFound,
                            R::BadArguments { .. } => ErrorCode::InvalidArgument,
                            R::Draining => ErrorCode::Draining,
                            R::Busy { .. } => ErrorCode::Overloaded,
                        };
                        let refusal = RpcError::new(code, error.to_string());
                        match refused {
                            R::Draining => refusal.with_remedy(DRAINING_REMEDY),
                            _ => refusal,
                        }
                    }
                    StartError::ClientIdTaken { .. } => {
                        RpcError::new(ErrorCode::Conflict, error.to_string())
                    }
                    StartError::NotYours => {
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
    ) -> Answer<'a, api::FlowStatus> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            let changes = self.flows.changes();
            loop {
                // Before the look, so that no end falls between the two.
                let seen = changes.latest();
                let status = self.find(user, &key).await?;
                if status.state.ended() || Instant::now() >= deadline {
                    return Ok(status);
                }
                let flow = flow_id(&status.flow_id)?;
                if tokio::time::timeout_at(deadline, changes.may_have_ended(flow, seen))
                    .await
                    .is_err()
                {
                    return self.find(user, &key).await;
                }
            }
        })
    }

    fn remove_client_id<'a>(
        &'a self,
        user: Option<&'a str>,
        id: api::ClientId,
    ) -> Answer<'a, bool> {
        Box::pin(async move {
            let flow = match self.of_client(user, &id).await? {
                None => return Ok(false),
                Some((_, true)) => {
                    return Err(RpcError::new(
                        ErrorCode::Conflict,
                        format!("the flow of client id '{id}' runs; wait for its end, or kill it"),
                    ));
                }
                Some((flow, false)) => flow,
            };
            // By its own id: the client id may be somebody else's by now.
            let mut unit = UnitOfWork::new();
            unit.forgotten.push(flow);
            Ok(!self.commit(unit).await?.forgotten.is_empty())
        })
    }

    fn finished_flows_with_client_ids<'a>(
        &'a self,
        user: Option<&'a str>,
        after: Option<api::ClientId>,
    ) -> Answer<'a, Vec<api::FinishedFlow>> {
        Box::pin(self.reading.finished_flows_with_client_ids(user, after))
    }

    fn flows(&self) -> Answer<'_, Vec<api::FlowStatus>> {
        Box::pin(async move { Ok(self.running().await?.1) })
    }

    fn flow_updates(&self, after: u64, wait: Duration) -> Answer<'_, api::FlowUpdates> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            let changes = self.flows.changes();
            loop {
                let Some((cursor, changed)) = changes.since(after) else {
                    // Not a cursor of this process, or too old: everything.
                    let (cursor, flows) = self.running().await?;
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
                        flows: self.changed(changed).await,
                    });
                }
                let _ = tokio::time::timeout_at(deadline, changes.later_than(cursor)).await;
            }
        })
    }

    fn kill_flow(&self, flow: api::FlowId) -> Answer<'_, bool> {
        Box::pin(async move { self.order(&flow, Order::Kill).await })
    }

    fn pause_flow(&self, flow: api::FlowId) -> Answer<'_, bool> {
        Box::pin(async move { self.order(&flow, Order::Pause).await })
    }

    fn retry_flow(&self, flow: api::FlowId) -> Answer<'_, bool> {
        Box::pin(async move {
            let stopped = self.flows.view(flow_id(&flow)?).await.is_some_and(|view| {
                matches!(view.status, FlowStatus::Paused | FlowStatus::Hospitalised)
            });
            Ok(stopped && self.order(&flow, Order::Retry).await?)
        })
    }

    fn control_flows(&self, action: api::FlowControl) -> Answer<'_, u64> {
        Box::pin(async move {
            use api::FlowControl as C;
            let (order, wanted): (Order, fn(&FlowView) -> bool) = match action {
                C::PauseAll => (Order::Pause, |view| view.status != FlowStatus::Paused),
                C::PauseAllHospitalized => {
                    (Order::Pause, |view| view.status == FlowStatus::Hospitalised)
                }
                C::RetryAllPaused => (Order::Retry, |view| view.status == FlowStatus::Paused),
                C::RetryAllPausedHospitalized => (Order::Retry, |view| {
                    view.status == FlowStatus::Paused && view.ailment.is_some()
                }),
            };
            let mut count = 0;
            for view in self.flows.views().await.into_iter().filter(wanted) {
                count += u64::from(self.flows.order(view.flow, order).await);
            }
            Ok(count)
        })
    }

    fn hospital(&self) -> Answer<'_, Vec<api::HospitalRecord>> {
        Box::pin(async move {
            let views = self.flows.views().await;
            Ok(views.into_iter().filter_map(hospital_record).collect())
        })
    }

    fn dump_checkpoints(&self) -> Answer<'_, Vec<api::Checkpoint>> {
        Box::pin(self.reading.dump_checkpoints())
    }

    fn registered_flows(&self) -> Answer<'_, Vec<api::RegisteredFlow>> {
        Box::pin(self.reading.registered_flows())
    }

    fn vault_query(&self, query: VaultQuery) -> Answer<'_, api::VaultPage> {
        Box::pin(self.reading.vault_query(query))
    }

    fn vault_cursor(&self) -> Answer<'_, Cursor> {
        Box::pin(self.reading.vault_cursor())
    }

    fn vault_updates(
        &self,
        after: Cursor,
        limit: usize,
        wait: Duration,
    ) -> Answer<'_, api::VaultUpdates> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            let mut news = self.host.updates();
            loop {
                if let Some(updates) = self.reading.vault_updates_since(after, limit).await? {
                    return Ok(updates);
                }
                // A lagging receiver has missed some, so there is something to read.
                if Instant::now() >= deadline
                    || tokio::time::timeout_at(deadline, news.recv())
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

    fn transaction(&self, id: TxId) -> Answer<'_, api::Transaction> {
        Box::pin(self.reading.transaction(id))
    }

    fn upload_attachment<'a>(
        &'a self,
        caller: &'a Caller,
        bytes: Vec<u8>,
    ) -> Answer<'a, AttachmentId> {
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

    fn attachment_exists(&self, id: AttachmentId) -> Answer<'_, bool> {
        Box::pin(self.reading.attachment_exists(id))
    }

    fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> Answer<'_, Vec<api::AttachmentInfo>> {
        Box::pin(self.reading.query_attachments(query))
    }

    fn open_attachment(&self, id: AttachmentId) -> Answer<'_, Vec<u8>> {
        Box::pin(self.reading.open_attachment(id))
    }

    fn node_info(&self) -> Answer<'_, api::NodeInfo> {
        Box::pin(self.reading.node_info())
    }

    fn network_map_snapshot(&self) -> Answer<'_, Vec<api::NodeInfo>> {
        Box::pin(self.reading.network_map_snapshot())
    }

    fn network_map_updates(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> Answer<'_, api::NetworkMap> {
        Box::pin(self.reading.network_map_updates(known, wait))
    }

    fn notary_identities(&self) -> Answer<'_, Vec<Party>> {
        Box::pin(self.reading.notary_identities())
    }

    fn network_parameters(&self) -> Answer<'_, api::NetworkParameters> {
        Box::pin(self.reading.network_parameters())
    }

    fn accept_new_network_parameters(&self, hash: SecureHash) -> Answer<'_, ()> {
        Box::pin(async move {
            let proposal = self.reading.proposed_parameters(hash)?;
            let consent = Arc::clone(&self.consent);
            self.see_through("acceptance of network parameters", async move {
                consent.accept(proposal).await.map_err(not_written)
            })
            .await
        })
    }

    fn party_from_name(&self, name: X500Name) -> Answer<'_, Option<Party>> {
        Box::pin(self.reading.party_from_name(name))
    }

    fn current_node_time(&self) -> Answer<'_, Timestamp> {
        Box::pin(self.reading.current_node_time())
    }

    fn diagnostics(&self) -> Answer<'_, api::Diagnostics> {
        Box::pin(async move {
            let mut found = self.reading.diagnostics(api::Role::Active).await?;
            found.stops_when_drained = *self.flows.stops_after().borrow();
            for view in self.flows.views().await {
                let count = found.flows_by_state.entry(state_of(view.status));
                *count.or_insert(0) += 1;
            }
            for queue in &mut found.queues {
                if let Some(link) = self.post.link(&queue.peer) {
                    queue.connected = matches!(link.bridge, BridgeState::Connected(..));
                    queue.last_error = link.last_error;
                }
            }
            Ok(found)
        })
    }

    fn set_flows_draining_mode(&self, enabled: bool) -> Answer<'_, ()> {
        let this = self.clone();
        Box::pin(self.see_through("change of draining mode", async move {
            // Store and machine must hear of two calls in the same order.
            let draining = this.draining.lock().await;
            this.commit(UnitOfWork::setting(DRAINING, Some(enabled.to_string())))
                .await?;
            this.flows.set_draining(enabled).await;
            draining.send_replace(enabled);
            tracing::info!(enabled, "flows draining mode was set");
            Ok(())
        }))
    }

    fn is_flows_draining_mode(&self) -> Answer<'_, bool> {
        Box::pin(self.reading.is_flows_draining_mode())
    }

    fn graceful_shutdown(&self, drain: bool) -> Answer<'_, ()> {
        Box::pin(async move {
            if !drain {
                self.shutdown.request("an operator asked for it");
                return Ok(());
            }
            self.set_flows_draining_mode(true).await?;
            self.flows.stops_after().send_replace(true);
            let this = self.clone();
            self.flows.tasks().spawn("drain", async move {
                let mut running = this.flows.running();
                let mut drains = this.draining.lock().await.subscribe();
                loop {
                    let left = *running.borrow_and_update();
                    if left == 0 {
                        break;
                    }
                    tracing::info!(left, "draining: flows have not ended yet; `flow list` shows them");
                    tokio::select! {
                        // Somebody was not patient.
                        () = this.shutdown.requested() => break,
                        changed = running.changed() => if changed.is_err() { return },
                        _ = drains.wait_for(|drains| !drains) => {
                            this.flows.stops_after().send_replace(false);
                            tracing::info!("draining mode was switched off, so the node does not shut down");
                            return;
                        }
                    }
                    tokio::time::sleep(DRAIN_POLL).await;
                }
                // The next start serves again.
                let unit = UnitOfWork::setting(DRAINING, None);
                if let Err(error) = this.writer.commit(unit).await {
                    tracing::warn!(error = %chain(&error), "draining mode stays on for the next start");
                }
                this.shutdown.request("an operator asked for it, and all flows have ended");
            });
            Ok(())
        })
    }
}

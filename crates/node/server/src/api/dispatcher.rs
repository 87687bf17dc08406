//! The processing that every RPC call goes through, for both gRPC and HTTP.
//!
//! The dispatcher authenticates the caller and checks permissions, arguments and concurrency
//! limits. If auditing is enabled, it records the call in the database before executing it. It runs
//! the call with a timeout and writes a line to the audit log.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_flow::{FlowTrace, TraceContext};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_ledger::{AttachmentId, Timestamp, TxId};
use quorate_rpc::api;
use quorate_rpc::{ErrorCode, Method, RpcError};
use quorate_runtime::traces::{Span, SpanKind};
use quorate_runtime::{Clock, Entropy, Traces};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::access::{Authenticator, Caller, Connection};
use super::{AuditedCall, NodeOperations, RpcOptions};

/// The maximum number of RPC calls that the node executes concurrently.
const MAX_CONCURRENT_CALLS: usize = 4096;
/// The maximum number of concurrent long polls and streams.
const MAX_CONCURRENT_WAITS: usize = 8192;
/// The longest time that one long poll waits for an event.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(30);
/// The time limit for executing one call, in addition to any wait that the call requested.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of vault updates fetched at a time for a stream.
const UPDATE_BATCH_SIZE: usize = 100;
/// The maximum number of vault updates in the response to one poll.
const MAX_UPDATES_PER_POLL: usize = 1000;
/// The maximum number of characters of the request path that are logged for a failed login.
const MAX_LOGGED_METHOD_CHARS: usize = 64;

/// Authenticates, authorises, limits and audits the calls of both the gRPC and the HTTP server.
pub struct RpcDispatcher {
    node: Arc<dyn NodeOperations>,
    authenticator: Authenticator,
    call_permits: Arc<Semaphore>,
    wait_permits: Arc<Semaphore>,
    legal_name: X500Name,
    release: String,
    traces: Traces,
    entropy: Entropy,
    clock: Clock,
}

impl RpcDispatcher {
    pub(super) fn new(node: Arc<dyn NodeOperations>, options: RpcOptions) -> Self {
        for operation in options.users.unknown_operations() {
            tracing::warn!(
                %operation,
                "an RPC user's permission names an operation that this node does not have; \
                 the permission grants nothing"
            );
        }
        Self {
            node,
            authenticator: Authenticator::new(options.users),
            call_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS)),
            wait_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_WAITS)),
            legal_name: options.legal_name,
            release: options.release,
            traces: options.traces,
            entropy: options.entropy,
            clock: options.clock,
        }
    }

    pub(super) fn legal_name(&self) -> &X500Name {
        &self.legal_name
    }

    pub(super) fn release(&self) -> &str {
        &self.release
    }

    pub(super) fn ready(&self) -> Result<(), RpcError> {
        self.node.ready()
    }

    /// Authenticates a call. A failure is written to the audit log. A success appears in the call's
    /// own audit line.
    pub(super) fn authenticate(
        &self,
        connection: &Connection,
        authorization: Option<&[u8]>,
        interface: &'static str,
        method_path: &str,
        traceparent: Option<&[u8]>,
    ) -> Result<Caller, RpcError> {
        let mut result =
            self.authenticator
                .authenticate(connection, authorization, interface, Instant::now());
        if let Ok(caller) = &mut result
            && self.traces.is_enabled()
        {
            caller.trace = Some(self.new_call_trace(traceparent));
        }
        if let Err(error) = &result
            // Do not log missing credentials. A browser's first request never has any and gets a
            // 401 response.
            && let Some(authorization) = authorization
        {
            let user = self.authenticator.claimed_user(authorization);
            let method_path: String = method_path.chars().take(MAX_LOGGED_METHOD_CHARS).collect();
            tracing::warn!(
                target: AUDIT_TARGET,
                user = user.as_deref().unwrap_or("(unknown)"),
                origin = %connection.peer(),
                method = ?method_path,
                outcome = %error.code,
                "RPC login failed"
            );
        }
        result
    }

    /// Handles the `hello` call of a client that has just connected.
    pub(super) fn hello(&self, caller: &Caller) -> Result<(), RpcError> {
        let outcome = self.ready();
        log_call(caller, "hello", None, &outcome);
        outcome
    }

    /// Audits and authorises a call, then runs `work` with a timeout. `work` is called only if all
    /// checks pass.
    async fn dispatch<T, F>(
        &self,
        caller: &Caller,
        method: Method,
        parameters: impl FnOnce() -> String,
        work: impl FnOnce() -> F,
    ) -> Result<T, RpcError>
    where
        F: Future<Output = Result<T, RpcError>>,
    {
        self.audited(caller, method, None, async {
            let allowed = caller.may_invoke(method);
            self.record_call(caller, method, allowed, parameters)
                .await?;
            caller.require(method)?;
            self.ready()?;
            let _permit = self.try_acquire(&self.call_permits)?;
            with_timeout(CALL_TIMEOUT, work()).await
        })
        .await
    }

    /// Records the call in the database, if auditing is enabled. Must complete before the call is
    /// executed.
    async fn record_call(
        &self,
        caller: &Caller,
        method: Method,
        allowed: bool,
        parameters: impl FnOnce() -> String,
    ) -> Result<(), RpcError> {
        if !self.node.records_calls() {
            return Ok(());
        }
        let call = AuditedCall {
            user: caller.user.clone(),
            interface: caller.interface,
            action: method.name(),
            parameters: parameters(),
            allowed,
        };
        with_timeout(CALL_TIMEOUT, self.node.record_call(call)).await
    }

    async fn audited<T>(
        &self,
        caller: &Caller,
        method: Method,
        subject: Option<&str>,
        work: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        let started_at = self.clock.now_micros();
        let outcome = work.await;
        log_call(caller, method.name(), subject, &outcome);
        if let Some(trace) = &caller.trace {
            let mut attributes = vec![
                ("rpc.system", "quorate".to_owned()),
                ("rpc.service", caller.interface.to_owned()),
                ("rpc.method", method.name().to_owned()),
                ("enduser.id", caller.user.to_string()),
            ];
            attributes.extend(subject.map(|subject| ("rpc.about", subject.to_owned())));
            self.traces.record(Span {
                trace_id: trace.own.trace,
                span_id: trace.own.span,
                parent_id: trace.parent.map(|parent| parent.span),
                name: method.name().to_owned(),
                kind: SpanKind::Server,
                times: (started_at, self.clock.now_micros()),
                attributes,
                error: outcome.as_ref().err().map(|error| error.code.to_string()),
            });
        }
        outcome
    }

    /// Creates the trace context of a call. The call joins the caller's trace if `traceparent` is
    /// valid, and otherwise starts a new trace.
    fn new_call_trace(&self, traceparent: Option<&[u8]>) -> FlowTrace {
        let parent = traceparent.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        let parent: Option<TraceContext> = parent;
        let random: [u8; 32] = self.entropy.bytes();
        let (mut trace_id, mut span) = ([0; 16], [0; 8]);
        trace_id.copy_from_slice(&random[..16]);
        span.copy_from_slice(&random[16..24]);
        let trace_id = parent.map_or(trace_id, |parent| parent.trace);
        FlowTrace {
            own: TraceContext {
                trace: trace_id,
                span,
            },
            parent,
        }
    }

    fn try_acquire(&self, permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, RpcError> {
        permits.clone().try_acquire_owned().map_err(|_| {
            RpcError::new(
                ErrorCode::Overloaded,
                "the node has reached its limit of concurrent calls",
            )
            .with_remedy("try again in a moment")
        })
    }

    pub(super) async fn start_flow(
        &self,
        caller: &Caller,
        mut request: api::StartFlow,
    ) -> Result<api::FlowHandle, RpcError> {
        let flow = request.flow.clone();
        let subject = sanitise_for_log(&flow);
        self.audited(caller, Method::StartFlow, Some(&subject), async {
            let allowed = caller.require_start(&flow).is_ok();
            let client_id = request.client_id.as_ref().map(api::ClientId::as_str);
            self.record_call(caller, Method::StartFlow, allowed, || match client_id {
                // Omit the flow's arguments, which may contain secrets.
                Some(id) => format!("flow: {flow}, clientId: {id}"),
                None => format!("flow: {flow}"),
            })
            .await?;
            if flow.is_empty()
                || flow.len() > api::MAX_FLOW_NAME_BYTES
                || flow.contains(char::is_control)
            {
                return Err(RpcError::invalid(format!(
                    "a flow class name must have 1 to {} bytes and no control characters",
                    api::MAX_FLOW_NAME_BYTES
                )));
            }
            caller.require_start(&flow)?;
            self.ready()?;
            match &request.arguments {
                Value::Object(_) => {}
                Value::Null => request.arguments = Value::Object(serde_json::Map::new()),
                other => {
                    return Err(RpcError::invalid(format!(
                        "flow arguments must be a JSON object with the flow's fields, not {}",
                        json_type_name(other)
                    )));
                }
            }
            let _permit = self.try_acquire(&self.call_permits)?;
            with_timeout(CALL_TIMEOUT, self.node.start_flow(caller, request)).await
        })
        .await
    }

    /// Returns the status of a flow. The caller needs either the permission to start the flow's
    /// class or the permission for this operation.
    pub(super) async fn flow_status(
        &self,
        caller: &Caller,
        key: api::FlowKey,
        wait: Duration,
    ) -> Result<api::FlowStatus, RpcError> {
        let method = match key {
            api::FlowKey::Flow(_) => Method::FlowStatus,
            api::FlowKey::Client(_) => Method::ReattachFlowWithClientId,
        };
        let subject = key.to_string();
        self.audited(caller, method, Some(&subject), async {
            let wait = wait.min(MAX_WAIT);
            let parameters = || match &key {
                api::FlowKey::Flow(id) => format!("flowId: {id}"),
                api::FlowKey::Client(id) => format!("clientId: {id}"),
            };
            if caller.may_invoke(method) {
                self.record_call(caller, method, true, parameters).await?;
                self.ready()?;
            } else {
                self.ready()?;
                let own = self.status_if_startable(caller, method, key.clone()).await;
                self.record_call(caller, method, own.is_ok(), parameters)
                    .await?;
                let status = own?;
                if status.state.is_finished() {
                    return Ok(status);
                }
            }
            let permits = if wait.is_zero() {
                &self.call_permits
            } else {
                &self.wait_permits
            };
            let _permit = self.try_acquire(permits)?;
            let work = self.node.flow_status(&caller.user, key, wait);
            with_timeout(wait + CALL_TIMEOUT, work).await
        })
        .await
    }

    /// Returns the status of a flow if the caller may start its class. Otherwise returns the error
    /// for the missing permission of `method`.
    async fn status_if_startable(
        &self,
        caller: &Caller,
        method: Method,
        key: api::FlowKey,
    ) -> Result<api::FlowStatus, RpcError> {
        let _permit = self.try_acquire(&self.call_permits)?;
        let work = self.node.flow_status(&caller.user, key, Duration::ZERO);
        let status = with_timeout(CALL_TIMEOUT, work).await?;
        match caller.require_start(&status.class) {
            Ok(()) => Ok(status),
            Err(_) => Err(caller.require(method).err().unwrap_or_else(|| {
                RpcError::internal("the permission checks for this call gave inconsistent results")
            })),
        }
    }

    /// Removes one of the caller's own client ids. With `as_admin`, which needs its own permission,
    /// the client id may belong to any user.
    pub(super) async fn remove_client_id(
        &self,
        caller: &Caller,
        id: api::ClientId,
        as_admin: bool,
    ) -> Result<bool, RpcError> {
        let subject = sanitise_for_log(id.as_str());
        let (method, user) = match as_admin {
            true => (Method::RemoveClientIdAsAdmin, None),
            false => (Method::RemoveClientId, Some(&*caller.user)),
        };
        self.audited(caller, method, Some(&subject), async {
            let parameters = || format!("clientId: {id}");
            let allowed = caller.may_invoke(method);
            if allowed || as_admin {
                self.record_call(caller, method, allowed, parameters)
                    .await?;
                caller.require(method)?;
                self.ready()?;
            } else {
                self.ready()?;
                let key = api::FlowKey::Client(id.clone());
                let own = self.status_if_startable(caller, method, key).await;
                self.record_call(caller, method, own.is_ok(), parameters)
                    .await?;
                match own {
                    Err(error) if error.code == ErrorCode::NotFound => return Ok(false),
                    other => other?,
                };
            }
            let _permit = self.try_acquire(&self.call_permits)?;
            with_timeout(CALL_TIMEOUT, self.node.remove_client_id(user, id)).await
        })
        .await
    }

    /// Returns the caller's finished flows that have client ids. With `as_admin`, returns those of
    /// all users.
    pub(super) async fn finished_flows_with_client_ids(
        &self,
        caller: &Caller,
        after: Option<api::ClientId>,
        as_admin: bool,
    ) -> Result<Vec<api::FinishedFlow>, RpcError> {
        let (method, user) = match as_admin {
            true => (Method::FinishedFlowsWithClientIdsAsAdmin, None),
            false => (Method::FinishedFlowsWithClientIds, Some(&*caller.user)),
        };
        let parameters = match &after {
            Some(id) => format!("after: {id}"),
            None => String::new(),
        };
        self.dispatch(
            caller,
            method,
            || parameters,
            || self.node.finished_flows_with_client_ids(user, after),
        )
        .await
    }

    pub(super) async fn flows(&self, caller: &Caller) -> Result<Vec<api::FlowStatus>, RpcError> {
        self.dispatch(caller, Method::StateMachinesSnapshot, String::new, || {
            self.node.flows()
        })
        .await
    }

    pub(super) async fn flow_updates(
        &self,
        caller: &Caller,
        after: u64,
        wait: Duration,
    ) -> Result<api::FlowUpdates, RpcError> {
        let method = Method::StateMachinesFeed;
        self.audited(caller, method, None, async {
            let parameters = || format!("after: {after}");
            let _permit = self.admit_wait(caller, method, parameters).await?;
            self.next_flow_updates(after, wait).await
        })
        .await
    }

    pub(super) async fn kill_flow(
        &self,
        caller: &Caller,
        flow: api::FlowId,
    ) -> Result<bool, RpcError> {
        self.dispatch_flow_action(caller, Method::KillFlow, &flow, || {
            self.node.kill_flow(flow.clone())
        })
        .await
    }

    pub(super) async fn pause_flow(
        &self,
        caller: &Caller,
        flow: api::FlowId,
    ) -> Result<bool, RpcError> {
        self.dispatch_flow_action(caller, Method::PauseFlow, &flow, || {
            self.node.pause_flow(flow.clone())
        })
        .await
    }

    pub(super) async fn retry_flow(
        &self,
        caller: &Caller,
        flow: api::FlowId,
    ) -> Result<bool, RpcError> {
        self.dispatch_flow_action(caller, Method::RetryFlow, &flow, || {
            self.node.retry_flow(flow.clone())
        })
        .await
    }

    async fn dispatch_flow_action<F>(
        &self,
        caller: &Caller,
        method: Method,
        flow: &api::FlowId,
        work: impl FnOnce() -> F,
    ) -> Result<bool, RpcError>
    where
        F: Future<Output = Result<bool, RpcError>>,
    {
        self.audited(caller, method, Some(flow.as_str()), async {
            let allowed = caller.may_invoke(method);
            self.record_call(caller, method, allowed, || format!("flowId: {flow}"))
                .await?;
            caller.require(method)?;
            self.ready()?;
            let _permit = self.try_acquire(&self.call_permits)?;
            with_timeout(CALL_TIMEOUT, work()).await
        })
        .await
    }

    pub(super) async fn control_flows(
        &self,
        caller: &Caller,
        action: api::FlowControl,
    ) -> Result<u64, RpcError> {
        self.dispatch(caller, action.method(), String::new, || {
            self.node.control_flows(action)
        })
        .await
    }

    pub(super) async fn hospital(
        &self,
        caller: &Caller,
    ) -> Result<Vec<api::HospitalRecord>, RpcError> {
        self.dispatch(caller, Method::HospitalSnapshot, String::new, || {
            self.node.hospital()
        })
        .await
    }

    pub(super) async fn dump_checkpoints(
        &self,
        caller: &Caller,
    ) -> Result<Vec<api::Checkpoint>, RpcError> {
        self.dispatch(caller, Method::DumpCheckpoints, String::new, || {
            self.node.dump_checkpoints()
        })
        .await
    }

    pub(super) async fn registered_flows(
        &self,
        caller: &Caller,
    ) -> Result<Vec<api::RegisteredFlow>, RpcError> {
        self.dispatch(caller, Method::RegisteredFlows, String::new, || {
            self.node.registered_flows()
        })
        .await
    }

    pub(super) async fn vault_query(
        &self,
        caller: &Caller,
        query: VaultQuery,
    ) -> Result<api::VaultPage, RpcError> {
        let criteria = if self.node.records_calls() {
            serde_json::to_string(&query.criteria).unwrap_or_default()
        } else {
            String::new()
        };
        let work = || async {
            let checked = query.validate();
            checked.map_err(|error| RpcError::invalid(error.to_string()))?;
            self.node.vault_query(query).await
        };
        self.dispatch(
            caller,
            Method::VaultQuery,
            || format!("criteria: {criteria}"),
            work,
        )
        .await
    }

    /// Long-polls for vault updates. Returns up to `limit` updates, waiting up to `wait` for the
    /// first.
    pub(super) async fn vault_updates(
        &self,
        caller: &Caller,
        after: Option<Cursor>,
        limit: Option<usize>,
        wait: Duration,
    ) -> Result<api::VaultUpdates, RpcError> {
        let method = Method::VaultTrack;
        self.audited(caller, method, None, async {
            let parameters = || cursor_parameter(after);
            let _permit = self.admit_wait(caller, method, parameters).await?;
            let after = match after {
                Some(cursor) => cursor,
                None => with_timeout(CALL_TIMEOUT, self.node.vault_cursor()).await?,
            };
            let limit = limit
                .unwrap_or(UPDATE_BATCH_SIZE)
                .clamp(1, MAX_UPDATES_PER_POLL);
            let wait = wait.min(MAX_WAIT);
            let work = self.node.vault_updates(after, limit, wait);
            with_timeout(wait + CALL_TIMEOUT, work).await
        })
        .await
    }

    /// Admits a stream of vault updates. Returns its starting cursor and a permit that the stream
    /// must hold until it is closed.
    pub(super) async fn open_vault_stream(
        &self,
        caller: &Caller,
        after: Option<Cursor>,
    ) -> Result<(Cursor, OwnedSemaphorePermit), RpcError> {
        let method = Method::VaultTrack;
        self.audited(caller, method, None, async {
            let parameters = || cursor_parameter(after);
            let permit = self.admit_wait(caller, method, parameters).await?;
            let latest = with_timeout(CALL_TIMEOUT, self.node.vault_cursor()).await?;
            match after {
                Some(cursor) if cursor > latest => Err(RpcError::new(
                    ErrorCode::InvalidArgument,
                    format!(
                        "cursor {} is beyond the vault's latest update, which is {}",
                        cursor.0, latest.0
                    ),
                )
                .with_remedy(
                    "the cursor is from another node, or this node's database was restored \
                     from a backup",
                )),
                after => Ok((after.unwrap_or(latest), permit)),
            }
        })
        .await
    }

    /// Returns the next vault updates for an open stream, or an empty batch if none arrives within
    /// [`MAX_WAIT`].
    pub(super) async fn next_vault_updates(
        &self,
        after: Cursor,
    ) -> Result<api::VaultUpdates, RpcError> {
        self.ready()?;
        let work = self.node.vault_updates(after, UPDATE_BATCH_SIZE, MAX_WAIT);
        with_timeout(MAX_WAIT + CALL_TIMEOUT, work).await
    }

    /// Admits a stream of flow updates or network maps. Returns a permit that the stream must hold
    /// until it is closed.
    pub(super) async fn open_watch_stream(
        &self,
        caller: &Caller,
        method: Method,
    ) -> Result<OwnedSemaphorePermit, RpcError> {
        let permit = self.admit_wait(caller, method, String::new).await;
        log_call(caller, method.name(), None, &permit);
        permit
    }

    /// Returns the next flow changes for an open stream, or an empty batch if none arrives within
    /// `wait`.
    pub(super) async fn next_flow_updates(
        &self,
        after: u64,
        wait: Duration,
    ) -> Result<api::FlowUpdates, RpcError> {
        self.ready()?;
        let wait = wait.min(MAX_WAIT);
        with_timeout(wait + CALL_TIMEOUT, self.node.flow_updates(after, wait)).await
    }

    async fn admit_wait(
        &self,
        caller: &Caller,
        method: Method,
        parameters: impl FnOnce() -> String,
    ) -> Result<OwnedSemaphorePermit, RpcError> {
        let allowed = caller.may_invoke(method);
        self.record_call(caller, method, allowed, parameters)
            .await?;
        caller.require(method)?;
        self.ready()?;
        self.try_acquire(&self.wait_permits)
    }

    pub(super) async fn transaction(
        &self,
        caller: &Caller,
        id: TxId,
    ) -> Result<api::Transaction, RpcError> {
        self.dispatch(
            caller,
            Method::Transaction,
            || format!("id: {id}"),
            || self.node.transaction(id),
        )
        .await
    }

    /// Rejects an unauthorised upload before any of the attachment is read.
    pub(super) async fn admit_upload(&self, caller: &Caller) -> Result<(), RpcError> {
        let method = Method::UploadAttachment;
        let mut admitted = caller.require(method);
        if admitted.is_err() {
            // Record only a rejected upload here. An admitted upload is recorded once it has been
            // received completely.
            let recorded = self.record_call(caller, method, false, String::new).await;
            admitted = recorded.and(admitted);
        }
        let admitted = admitted.and_then(|()| self.ready());
        if admitted.is_err() {
            log_call(caller, method.name(), None, &admitted);
        }
        admitted
    }

    pub(super) async fn upload_attachment(
        &self,
        caller: &Caller,
        bytes: Vec<u8>,
    ) -> Result<AttachmentId, RpcError> {
        let size = bytes.len();
        let checked = check_attachment_size(size);
        let work = || async move {
            checked?;
            self.node.upload_attachment(caller, bytes).await
        };
        self.dispatch(
            caller,
            Method::UploadAttachment,
            || format!("bytes: {size}"),
            work,
        )
        .await
    }

    pub(super) async fn attachment_exists(
        &self,
        caller: &Caller,
        id: AttachmentId,
    ) -> Result<bool, RpcError> {
        let work = || self.node.attachment_exists(id);
        self.dispatch(
            caller,
            Method::AttachmentExists,
            || format!("id: {id}"),
            work,
        )
        .await
    }

    pub(super) async fn query_attachments(
        &self,
        caller: &Caller,
        query: api::AttachmentQuery,
    ) -> Result<Vec<api::AttachmentInfo>, RpcError> {
        let audited_request = query.clone();
        let work = || async {
            let uploader = query.uploader.as_deref().unwrap_or("user ");
            if !uploader.starts_with("user ") && !uploader.starts_with("flow ") {
                // Reject a malformed filter, which would otherwise silently match nothing.
                return Err(RpcError::invalid(format!(
                    "the uploader '{uploader}' must have the form 'user NAME' or 'flow ID'"
                )));
            }
            self.node.query_attachments(query).await
        };
        self.dispatch(
            caller,
            Method::QueryAttachments,
            || serde_json::to_string(&audited_request).unwrap_or_default(),
            work,
        )
        .await
    }

    pub(super) async fn open_attachment(
        &self,
        caller: &Caller,
        id: AttachmentId,
    ) -> Result<Vec<u8>, RpcError> {
        let work = || self.node.open_attachment(id);
        self.dispatch(caller, Method::OpenAttachment, || format!("id: {id}"), work)
            .await
    }

    pub(super) async fn node_info(&self, caller: &Caller) -> Result<api::NodeInfo, RpcError> {
        self.dispatch(caller, Method::NodeInfo, String::new, || {
            self.node.node_info()
        })
        .await
    }

    pub(super) async fn network_map_snapshot(
        &self,
        caller: &Caller,
    ) -> Result<Vec<api::NodeInfo>, RpcError> {
        let work = || self.node.network_map_snapshot();
        self.dispatch(caller, Method::NetworkMapSnapshot, String::new, work)
            .await
    }

    pub(super) async fn network_map_updates(
        &self,
        caller: &Caller,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> Result<api::NetworkMap, RpcError> {
        let method = Method::NetworkMapFeed;
        self.audited(caller, method, None, async {
            let _permit = self.admit_wait(caller, method, String::new).await?;
            self.next_network_map(known, wait).await
        })
        .await
    }

    /// Returns the next network map for an open stream, or the unchanged map if nothing changes
    /// within `wait`.
    pub(super) async fn next_network_map(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> Result<api::NetworkMap, RpcError> {
        self.ready()?;
        let wait = wait.min(MAX_WAIT);
        let work = self.node.network_map_updates(known, wait);
        with_timeout(wait + CALL_TIMEOUT, work).await
    }

    pub(super) async fn notary_identities(&self, caller: &Caller) -> Result<Vec<Party>, RpcError> {
        let work = || self.node.notary_identities();
        self.dispatch(caller, Method::NotaryIdentities, String::new, work)
            .await
    }

    pub(super) async fn network_parameters(
        &self,
        caller: &Caller,
    ) -> Result<api::NetworkParameters, RpcError> {
        let work = || self.node.network_parameters();
        self.dispatch(caller, Method::NetworkParameters, String::new, work)
            .await
    }

    pub(super) async fn accept_new_network_parameters(
        &self,
        caller: &Caller,
        hash: SecureHash,
    ) -> Result<(), RpcError> {
        let method = Method::AcceptNewNetworkParameters;
        let parameters = || format!("parametersHash: {hash}");
        let work = || self.node.accept_new_network_parameters(hash);
        self.dispatch(caller, method, parameters, work).await
    }

    pub(super) async fn party_from_name(
        &self,
        caller: &Caller,
        name: X500Name,
    ) -> Result<Option<Party>, RpcError> {
        let audited_request = name.clone();
        let work = || self.node.party_from_name(name);
        self.dispatch(
            caller,
            Method::WellKnownPartyFromX500Name,
            || format!("name: {audited_request}"),
            work,
        )
        .await
    }

    pub(super) async fn current_node_time(&self, caller: &Caller) -> Result<Timestamp, RpcError> {
        let work = || self.node.current_node_time();
        self.dispatch(caller, Method::CurrentNodeTime, String::new, work)
            .await
    }

    /// Returns the node's diagnostics. This call skips the readiness check, because diagnostics are
    /// needed most when the instance is not serving.
    pub(super) async fn diagnostics(&self, caller: &Caller) -> Result<api::Diagnostics, RpcError> {
        let method = Method::NodeDiagnosticInfo;
        self.audited(caller, method, None, async {
            let allowed = caller.may_invoke(method);
            self.record_call(caller, method, allowed, String::new)
                .await?;
            caller.require(method)?;
            with_timeout(CALL_TIMEOUT, self.node.diagnostics()).await
        })
        .await
    }

    pub(super) async fn set_flows_draining_mode(
        &self,
        caller: &Caller,
        enabled: bool,
    ) -> Result<(), RpcError> {
        let work = || self.node.set_flows_draining_mode(enabled);
        self.dispatch(
            caller,
            Method::SetFlowsDrainingModeEnabled,
            || format!("enabled: {enabled}"),
            work,
        )
        .await
    }

    pub(super) async fn is_flows_draining_mode(&self, caller: &Caller) -> Result<bool, RpcError> {
        let work = || self.node.is_flows_draining_mode();
        self.dispatch(
            caller,
            Method::IsFlowsDrainingModeEnabled,
            String::new,
            work,
        )
        .await
    }

    pub(super) async fn graceful_shutdown(
        &self,
        caller: &Caller,
        drain: bool,
    ) -> Result<(), RpcError> {
        let work = || self.node.graceful_shutdown(drain);
        self.dispatch(
            caller,
            Method::Terminate,
            || format!("drainPendingFlows: {drain}"),
            work,
        )
        .await
    }
}

/// The log target of audit lines, which lets operators filter or redirect them.
const AUDIT_TARGET: &str = "quorate::audit";

fn log_call<T>(
    caller: &Caller,
    method: &'static str,
    subject: Option<&str>,
    outcome: &Result<T, RpcError>,
) {
    let outcome = match outcome {
        Ok(_) => "OK",
        Err(error) => error.code.as_str(),
    };
    let user = sanitise_for_log(&caller.user);
    let subject = subject.unwrap_or_default();
    tracing::info!(target: AUDIT_TARGET, %user, origin = %caller.origin, method, subject, outcome, "RPC");
}

fn cursor_parameter(after: Option<Cursor>) -> String {
    after.map_or_else(String::new, |cursor| format!("after: {}", cursor.0))
}

/// Removes control characters from client-supplied text and truncates it for logging.
fn sanitise_for_log(text: &str) -> String {
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(api::MAX_FLOW_NAME_BYTES).collect()
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    match tokio::time::timeout(limit, work).await {
        Ok(outcome) => outcome,
        Err(_) => Err(RpcError::new(
            ErrorCode::TimedOut,
            format!(
                "the node did not complete the call within {} s",
                limit.as_secs()
            ),
        )
        // The call may have taken effect, so the caller must decide whether to retry.
        .with_retryable(false)),
    }
}

/// Returns the error that closes a stream or long poll when this instance stops.
pub(super) fn stopping_error() -> RpcError {
    RpcError::new(ErrorCode::NotReady, "this instance is stopping")
        .with_remedy("retry at the node's other addresses")
}

pub(super) fn check_attachment_size(bytes: usize) -> Result<(), RpcError> {
    if bytes == 0 {
        return Err(RpcError::invalid("an attachment must not be empty"));
    }
    if bytes > api::MAX_ATTACHMENT_BYTES {
        return Err(RpcError::new(
            ErrorCode::TooLarge,
            format!(
                "an attachment must not exceed {} bytes",
                api::MAX_ATTACHMENT_BYTES
            ),
        ));
    }
    Ok(())
}

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

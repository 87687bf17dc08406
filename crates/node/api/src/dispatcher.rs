//! The processing that every RPC call goes through, for both gRPC and HTTP.
//!
//! The dispatcher authenticates the caller and checks permissions, arguments and concurrency
//! limits. If auditing is enabled, it records the call in the database before executing it. It runs
//! the call with a timeout and writes a line to the audit log.
//!
//! Start reading at [`RpcDispatcher::call`]. What differs between methods comes from [`Call`].

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use futures::future::{Either, select};
use quorate_flow::{FlowTrace, TraceContext};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_rpc::methods::{Access, Call};
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, api};
use quorate_runtime::telemetry::AUDIT_TARGET;
use quorate_runtime::traces::{Span, SpanKind};
use quorate_runtime::{Clock, Entropy, Shutdown, Traces};

use super::access::{Authenticator, Caller, Connection, LocalConnection};
use super::audit_limit::{self, AdminCallLimit};
use super::known_logins::KnownLogins;
use super::oidc::{Oidc, bearer_token};
use super::shares::{Permit, Shares};
use super::{AuditedCall, CONSOLE_INTERFACE, NodeOperations, RpcOptions, SOCKET_INTERFACE};

/// The maximum number of RPC calls that the node executes concurrently.
const MAX_CONCURRENT_CALLS: usize = 8192;
/// The maximum number of concurrent long polls and streams on a node's RPC API.
const MAX_CONCURRENT_WAITS: usize = 16_384;
/// The time limit for executing one RPC call, in addition to any long-poll wait it requests.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of characters of the request path that are logged for a failed login.
const MAX_LOGGED_METHOD_CHARS: usize = 64;
/// The size in bytes up to which a request is parsed before its permission is checked, so that the
/// error and the audit record of a denied call can name its arguments.
const MAX_UNAUTHORISED_BODY_BYTES: u64 = 16 * 1024;

/// The state that the request handlers of one gRPC or HTTP server share.
#[derive(Clone)]
pub(crate) struct ServerState {
    pub(crate) dispatcher: Arc<RpcDispatcher>,
    pub(crate) shutdown: Shutdown,
}

impl ServerState {
    /// Passes an RPC call to the dispatcher. A long poll ends early if the server stops or the
    /// caller's token expires.
    pub(crate) async fn call<C: Call>(
        &self,
        caller: &Caller,
        request: C,
    ) -> RpcResult<C::Response> {
        let is_long_poll = request.wait().is_some();
        let call = pin!(self.dispatcher.call(caller, request));
        if !is_long_poll {
            return call.await;
        }
        match select(call, pin!(self.interruption(caller))).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((error, _)) => Err(error),
        }
    }

    /// Completes when the caller's token expires or the server stops.
    async fn interruption(&self, caller: &Caller) -> RpcError {
        tokio::select! {
            biased;
            error = self.dispatcher.expiry(caller) => error,
            () = self.shutdown.requested() => stopping_error(),
        }
    }

    /// Fetches the next batch of a stream that [`RpcDispatcher::open_stream`] has admitted.
    pub(crate) async fn poll<C: Call>(
        &self,
        caller: &Caller,
        request: C,
    ) -> RpcResult<C::Response> {
        self.dispatcher.ready()?;
        tokio::select! {
            // Otherwise, a stream that always has updates could outlive its token.
            biased;
            error = self.interruption(caller) => Err(error),
            outcome = self.dispatcher.execute(caller, request) => outcome,
        }
    }
}

/// Authenticates, authorises, limits and audits the calls of both the gRPC and the HTTP server.
pub struct RpcDispatcher {
    node: Arc<dyn NodeOperations>,
    authenticator: Authenticator,
    pub(crate) known_logins: KnownLogins,
    pub(crate) oidc: Option<Arc<Oidc>>,
    call_permits: Shares,
    wait_permits: Shares,
    admin_calls: AdminCallLimit,
    pub(crate) legal_name: X500Name,
    pub(crate) release: String,
    traces: Traces,
    entropy: Entropy,
    clock: Clock,
}

impl RpcDispatcher {
    pub fn new(node: Arc<dyn NodeOperations>, options: RpcOptions) -> Self {
        Self {
            node,
            authenticator: Authenticator::new(options.users, options.known_logins.clone()),
            known_logins: options.known_logins,
            oidc: options.oidc,
            call_permits: Shares::new(MAX_CONCURRENT_CALLS),
            wait_permits: Shares::new(MAX_CONCURRENT_WAITS),
            admin_calls: AdminCallLimit::default(),
            legal_name: options.legal_name,
            release: options.release,
            traces: options.traces,
            entropy: options.entropy,
            clock: options.clock,
        }
    }

    pub(crate) fn ready(&self) -> RpcResult<()> {
        self.node.ready()
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.node.incarnation()
    }

    /// Returns whether a call is being executed. Long polls and streams do not count.
    pub fn is_busy(&self) -> bool {
        self.call_permits.is_in_use()
    }

    /// Authenticates a call. A failure is written to the audit log. A success appears in the call's
    /// own audit line.
    pub(crate) async fn authenticate(
        &self,
        request: &Parts,
        interface: &'static str,
    ) -> RpcResult<Caller> {
        if request.extensions.get::<LocalConnection>().is_some() {
            return Ok(Caller::local_operator());
        }
        let connection = request
            .extensions
            .get::<Connection>()
            .ok_or_else(|| RpcError::internal("the request has no connection information"))?;
        let header = |name: &str| request.headers.get(name).map(|value| value.as_bytes());
        let authorization = header(AUTHORIZATION.as_str());
        let bearer = self.verify_bearer(connection, authorization.unwrap_or_default(), interface);
        let mut result = match bearer.await {
            Some(result) => result,
            None => {
                self.authenticator
                    .authenticate(connection, authorization, interface, Instant::now())
                    .await
            }
        };
        if let Ok(caller) = &mut result
            && self.traces.is_enabled()
        {
            caller.trace = Some(self.new_call_trace(header("traceparent")));
        }
        if let Err(error) = &result
            // Do not log missing credentials, because a browser's first request never has any.
            && let Some(authorization) = authorization
        {
            let user = self.authenticator.claimed_user(authorization);
            log_failed_login(user.as_deref(), connection, request.uri.path(), error);
        }
        result
    }

    /// Verifies the bearer token in an `authorization` header. Returns `None` if the header has
    /// none, or if this node does not accept bearer tokens.
    pub(crate) async fn verify_bearer(
        &self,
        connection: &Connection,
        authorization: &[u8],
        interface: &'static str,
    ) -> Option<RpcResult<Caller>> {
        let oidc = self.oidc.as_ref()?;
        let token = bearer_token(authorization)?;
        let user = oidc.verify_access_token(token).await?;
        Some(user.map(|user| oidc.caller(connection, &user, interface)))
    }

    /// Completes when the caller's token expires, and never for a user with a password.
    async fn expiry(&self, caller: &Caller) -> RpcError {
        let Some(expires_at) = caller.expires_at else {
            return std::future::pending().await;
        };
        let remaining = expires_at.since(Timestamp::from_micros(self.clock.now_micros()));
        if !remaining.is_zero() {
            self.clock.sleep(remaining).await;
        }
        RpcError::new(ErrorCode::Unauthenticated, "the token has expired")
            .with_remedy("repeat the request with a new token")
    }

    /// Verifies the password of a console login, and writes the outcome to the audit log.
    pub(crate) async fn log_in(
        &self,
        connection: &Connection,
        user: &str,
        password: &str,
    ) -> RpcResult<Caller> {
        let authenticator = &self.authenticator;
        let now = Instant::now();
        let result = authenticator.log_in(connection, user, password, CONSOLE_INTERFACE, now).await;
        match &result {
            Ok(caller) => log_call(caller, "login", None, result.as_ref().err()),
            Err(error) => {
                let user = authenticator.has_user(user).then_some(user);
                log_failed_login(user, connection, "/console/login", error);
            }
        }
        result
    }

    /// Returns the caller for a verified login session, or `None` if the user does not exist.
    pub(crate) fn resume(&self, connection: &Connection, user: &str) -> Option<Caller> {
        self.authenticator.resume(connection, user)
    }

    /// Starts a new trace for the caller's next call, if tracing is enabled.
    pub(crate) fn traced(&self, mut caller: Caller) -> Caller {
        caller.trace = self.traces.is_enabled().then(|| self.new_call_trace(None));
        caller
    }

    /// Logs `hello`, an RPC client's first call on a connection, and returns the incarnation of the
    /// database. Fails if this instance is not serving.
    pub(crate) fn hello(&self, caller: &Caller) -> RpcResult<u64> {
        let outcome = self.ready().map(|()| self.node.incarnation());
        log_call(caller, "hello", None, outcome.as_ref().err());
        outcome
    }

    /// Audits, authorises and validates a call, and executes it if all checks pass.
    ///
    /// This function is compiled once for each method, so it leaves the work to others that are not.
    async fn call<C: Call>(&self, caller: &Caller, mut request: C) -> RpcResult<C::Response> {
        let mut audit = AuditLine::new(self, caller, C::METHOD, request.log_subject());
        let outcome = async {
            let parameters = self.node.records_calls().then(|| request.audit_parameters());
            let authorised = self.authorise(caller, C::METHOD, request.access(), parameters);
            if let Some(lookup) = authorised.await? {
                if let Some(response) = C::response_from_lookup(&lookup) {
                    return Ok(response);
                }
                lookup?;
            }
            let _permit = self.admit_call(caller, C::METHOD, request.wait())?;
            request.validate()?;
            audit.may_have_effect = true;
            self.execute(caller, request).await
        }
        .await;
        audit.may_have_effect &= !outcome.as_ref().is_ok_and(C::had_no_effect);
        audit.finish(outcome.as_ref().err());
        outcome
    }

    /// Applies the user's limits to a call, and takes the concurrency permit that it needs. `wait`
    /// is set for a long poll.
    fn admit_call(
        &self,
        caller: &Caller,
        method: Method,
        wait: Option<Duration>,
    ) -> RpcResult<Option<Permit>> {
        if method.spec().always_available {
            return Ok(None);
        }
        let permits = if wait.is_some() { &self.wait_permits } else { &self.call_permits };
        let permit = self.admit(caller, permits)?;
        if method.spec().administrative && caller.interface != SOCKET_INTERFACE {
            self.admin_calls.admit(&caller.user)?;
        }
        Ok(Some(permit))
    }

    /// Executes a request that has already passed the permission and concurrency checks.
    pub(crate) async fn execute<C: Call>(
        &self,
        caller: &Caller,
        request: C,
    ) -> RpcResult<C::Response> {
        let limit = request.wait().unwrap_or_default() + CALL_TIMEOUT;
        with_timeout(limit, request.execute(&*self.node, caller)).await
    }

    /// Audits and authorises a stream, then awaits `start` for its starting position. Returns that
    /// position and a concurrency permit that the stream must hold until it is closed.
    pub(crate) async fn open_stream<T>(
        &self,
        caller: &Caller,
        method: Method,
        parameters: String,
        start: impl Future<Output = RpcResult<T>>,
    ) -> RpcResult<(T, Permit)> {
        let audit = AuditLine::new(self, caller, method, None);
        let outcome = async {
            self.require(caller, method, self.node.records_calls().then_some(parameters)).await?;
            let permit = self.admit(caller, &self.wait_permits)?;
            Ok((start.await?, permit))
        }
        .await;
        audit.finish(outcome.as_ref().err());
        outcome
    }

    /// Rejects an unauthorised request with a large body before the body is parsed. `bytes` is the
    /// size of the body, if it is known.
    pub(crate) async fn admit_body(
        &self,
        caller: &Caller,
        method: Method,
        bytes: Option<u64>,
    ) -> RpcResult<()> {
        if bytes.is_some_and(|bytes| bytes <= MAX_UNAUTHORISED_BODY_BYTES) {
            return Ok(());
        }
        let mut admitted = caller.require_for_some_arguments(method);
        if admitted.is_err() {
            // Record only a rejected request here. An admitted request is recorded once it has been
            // parsed.
            let parameters = self.node.records_calls().then(String::new);
            let recorded = self.record_call(caller, method, false, parameters).await;
            admitted = recorded.and(admitted);
        }
        let admitted = admitted.and_then(|()| self.ready());
        if admitted.is_err() {
            log_call(caller, method.name(), None, admitted.as_ref().err());
        }
        admitted
    }

    /// Records an RPC call for auditing and checks its permission. If the permission depends on a
    /// flow, returns the result of looking it up. The call must not run if that result is an error.
    async fn authorise(
        &self,
        caller: &Caller,
        method: Method,
        access: Access<'_>,
        parameters: Option<String>,
    ) -> RpcResult<Option<RpcResult<api::FlowStatus>>> {
        match access {
            Access::FlowClass(class) => {
                let permitted = caller.require_start(class);
                self.record_call(caller, method, permitted.is_ok(), parameters).await?;
                // The permission error quotes the name, so report an invalid name first.
                check_flow_name(class)?;
                permitted?;
            }
            Access::MethodOrFlowClass(key) => {
                let Err(denied) = caller.require(method) else {
                    self.record_call(caller, method, true, parameters).await?;
                    return Ok(None);
                };
                self.ready()?;
                let lookup = self.status_if_startable(caller, key, denied).await;
                self.record_call(caller, method, lookup.is_ok(), parameters).await?;
                return Ok(Some(lookup));
            }
            Access::MethodOrAnyFlowClass => {
                let permitted = caller.require_for_some_arguments(method);
                self.record_call(caller, method, permitted.is_ok(), parameters).await?;
                permitted?;
            }
            Access::Method => {
                self.require(caller, method, parameters).await?;
            }
        }
        Ok(None)
    }

    /// Records the call for auditing, and fails unless the caller may invoke `method`.
    async fn require(
        &self,
        caller: &Caller,
        method: Method,
        parameters: Option<String>,
    ) -> RpcResult<()> {
        let permitted = caller.require(method);
        self.record_call(caller, method, permitted.is_ok(), parameters).await?;
        permitted
    }

    /// Returns the status of a flow if the RPC user may start flows of its class. Otherwise returns
    /// `denied`, the error for the missing permission to invoke the method.
    ///
    /// An unknown flow id gives the same error, so that the user cannot find out which ids exist.
    /// Client ids need no such care, because only the user's own are looked up.
    async fn status_if_startable(
        &self,
        caller: &Caller,
        key: api::FlowKey,
        mut denied: RpcError,
    ) -> RpcResult<api::FlowStatus> {
        let _permit = self.admit(caller, &self.call_permits)?;
        let no_wait = api::WaitMillis(0);
        let is_flow_id = matches!(key, api::FlowKey::Flow(_));
        let lookup = match key {
            api::FlowKey::Flow(id) => self.node.flow_status(caller, id, no_wait),
            api::FlowKey::Client(id) => self.node.flow_status_by_client_id(caller, id, no_wait),
        };
        match with_timeout(CALL_TIMEOUT, lookup).await {
            Ok(status) if caller.require_start(&status.class).is_ok() => Ok(status),
            Err(error) if !is_flow_id || error.code != ErrorCode::NotFound => Err(error),
            _ => {
                let reason = ", and the flow is unknown or the user may not start its class";
                denied.message.push_str(reason);
                Err(denied)
            }
        }
    }

    /// Records the call in the database. `parameters` is `None` if auditing is disabled. Must
    /// complete before the call is executed.
    async fn record_call(
        &self,
        caller: &Caller,
        method: Method,
        allowed: bool,
        parameters: Option<String>,
    ) -> RpcResult<()> {
        let Some(parameters) = parameters else {
            return Ok(());
        };
        let call = AuditedCall {
            user: caller.user.clone(),
            interface: caller.interface,
            action: method.name(),
            parameters,
            allowed,
        };
        with_timeout(CALL_TIMEOUT, self.node.record_call(call)).await
    }

    /// Creates the trace context of a call. The call joins the caller's trace if `traceparent` is
    /// valid, and otherwise starts a new trace.
    fn new_call_trace(&self, traceparent: Option<&[u8]>) -> FlowTrace {
        let text = traceparent.and_then(|bytes| std::str::from_utf8(bytes).ok());
        let parent = text.and_then(|text| text.parse::<TraceContext>().ok());
        let random: [u8; 32] = self.entropy.bytes();
        let mut trace_id = [0; 16];
        let mut span = [0; 8];
        trace_id.copy_from_slice(&random[..16]);
        span.copy_from_slice(&random[16..24]);
        let trace = parent.map_or(trace_id, |parent| parent.trace);
        let own = TraceContext { trace, span };
        FlowTrace { own, parent }
    }

    /// Checks that this node instance is serving, and takes a concurrency permit for an RPC call.
    fn admit(&self, caller: &Caller, permits: &Shares) -> RpcResult<Permit> {
        self.ready()?;
        permits.try_acquire_for_user(&caller.user).ok_or_else(|| {
            let message = "this user has reached its limit of concurrent calls";
            RpcError::new(ErrorCode::Overloaded, message).with_remedy("try again in a moment")
        })
    }
}

/// Writes the outcome of a call to the audit log and the trace, when it is dropped.
///
/// The server drops a call when its client disconnects, and the call may have taken effect by then.
struct AuditLine<'a> {
    dispatcher: &'a RpcDispatcher,
    caller: &'a Caller,
    method: Method,
    subject: Option<String>,
    started_at: i64,
    outcome: &'static str,
    /// Whether the call has begun to run, and its response has not shown that it changed nothing.
    may_have_effect: bool,
}

impl<'a> AuditLine<'a> {
    fn new(
        dispatcher: &'a RpcDispatcher,
        caller: &'a Caller,
        method: Method,
        subject: Option<String>,
    ) -> Self {
        let started_at = dispatcher.clock.now_micros();
        Self {
            dispatcher,
            caller,
            method,
            subject,
            started_at,
            outcome: INTERRUPTED,
            may_have_effect: false,
        }
    }

    fn finish(mut self, error: Option<&RpcError>) {
        self.outcome = outcome_of(error);
    }
}

impl Drop for AuditLine<'_> {
    fn drop(&mut self) {
        let Self { dispatcher, caller, method, started_at, outcome, .. } = *self;
        let subject = self.subject.as_deref().map(sanitise_for_log);
        // Watchdogs and probes poll the control socket, which would fill the audit log.
        if caller.interface != SOCKET_INTERFACE || !method.spec().read_only {
            // The outcome cannot decide this, because even `NOT_READY` can follow an effect.
            let must_record = method.spec().administrative && self.may_have_effect;
            log_outcome(caller, method.name(), subject.as_deref(), outcome, must_record);
        }
        let Some(trace) = &caller.trace else {
            return;
        };
        let mut attributes = vec![
            ("rpc.system", "quorate".to_owned()),
            ("rpc.service", caller.interface.to_owned()),
            ("rpc.method", method.name().to_owned()),
            ("enduser.id", caller.user.to_string()),
        ];
        attributes.extend(subject.map(|subject| ("rpc.about", subject)));
        dispatcher.traces.record(Span {
            trace_id: trace.own.trace,
            span_id: trace.own.span,
            parent_id: trace.parent.map(|parent| parent.span),
            name: method.name().to_owned(),
            kind: SpanKind::Server,
            times: (started_at, dispatcher.clock.now_micros()),
            attributes,
            error: (outcome != SUCCEEDED).then(|| outcome.to_owned()),
        });
    }
}

/// The outcome of a call that returned no error. That of a failed call is its error code.
const SUCCEEDED: &str = "OK";
/// The outcome of a call that was dropped before it returned.
const INTERRUPTED: &str = "INTERRUPTED";

fn outcome_of(error: Option<&RpcError>) -> &'static str {
    error.map_or(SUCCEEDED, |error| error.code.as_str())
}

/// `user` is `None` for an unknown name, which may be a password typed into the wrong field.
pub(crate) fn log_failed_login(
    user: Option<&str>,
    connection: &Connection,
    path: &str,
    error: &RpcError,
) {
    let user = user.unwrap_or("(unknown)");
    let Some(count) = audit_limit::admit(user, "login", error.code.as_str()) else {
        tracing::debug!(user, origin = %connection.peer, reason = error.message, "RPC login failed");
        return;
    };
    let method_path: String = path.chars().take(MAX_LOGGED_METHOD_CHARS).collect();
    tracing::warn!(
        target: AUDIT_TARGET,
        user,
        origin = %connection.peer,
        method = ?method_path,
        outcome = %error.code,
        reason = error.message,
        count,
        "RPC login failed"
    );
}

pub(crate) fn log_call(
    caller: &Caller,
    method: &'static str,
    subject: Option<&str>,
    error: Option<&RpcError>,
) {
    log_outcome(caller, method, subject, outcome_of(error), false);
}

/// Writes a call to the audit log. Without `must_record`, similar calls are only counted.
fn log_outcome(
    caller: &Caller,
    method: &'static str,
    subject: Option<&str>,
    outcome: &str,
    must_record: bool,
) {
    let user = sanitise_for_log(&caller.user);
    let subject = subject.unwrap_or_default();
    let origin = &caller.origin;
    let may_have_run =
        [SUCCEEDED, INTERRUPTED, ErrorCode::TimedOut.as_str(), ErrorCode::Internal.as_str()]
            .contains(&outcome);
    let action = if may_have_run { method } else { "refused" };
    if caller.interface == SOCKET_INTERFACE || must_record {
        tracing::info!(target: AUDIT_TARGET, %user, %origin, method, subject, outcome, "RPC");
    } else if let Some(count) = audit_limit::admit(&user, action, outcome) {
        tracing::info!(target: AUDIT_TARGET, %user, %origin, method, subject, outcome, count, "RPC");
    } else {
        tracing::info!(%user, %origin, method, subject, outcome, "RPC");
    }
}

/// Removes control characters from client-supplied text and truncates it for logging.
fn sanitise_for_log(text: &str) -> String {
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(api::MAX_FLOW_NAME_BYTES).collect()
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = RpcResult<T>>,
) -> RpcResult<T> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(timeout_error(limit)))
}

fn timeout_error(limit: Duration) -> RpcError {
    let message = format!("the node did not complete the call within {} s", limit.as_secs());
    // The call may have taken effect, so the caller must decide whether to retry.
    RpcError::new(ErrorCode::TimedOut, message).with_retryable(false)
}

/// Returns the error that ends an RPC call, stream or long poll when this node instance stops.
pub fn stopping_error() -> RpcError {
    RpcError::new(ErrorCode::NotReady, "this instance is stopping")
        .with_remedy("retry at the node's other addresses")
}

fn check_flow_name(name: &str) -> RpcResult<()> {
    if name.is_empty() || name.len() > api::MAX_FLOW_NAME_BYTES || name.contains(char::is_control) {
        return Err(RpcError::invalid(format!(
            "a flow class name must have 1 to {} bytes and no control characters",
            api::MAX_FLOW_NAME_BYTES
        )));
    }
    Ok(())
}

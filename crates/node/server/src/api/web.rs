//! The HTTP transport: the API as JSON over HTTP, its OpenAPI description, and a status page at `/`
//! for users and load balancer probes.
//!
//! The router is built from [`openapi::ROUTES`], so the description always matches what is served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, FromRequestParts, Path, Request, State};
use axum::http::header::{
    ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, HOST, ORIGIN, WWW_AUTHENTICATE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, get, on};
use axum::{Extension, Json, Router};
use futures::stream::{Stream, StreamExt};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_identity::SecureHash;
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_rpc::{ErrorCode, MAX_MESSAGE_BYTES, Method, RpcError, api};
use quorate_runtime::listener::BindError;
use quorate_runtime::{Shutdown, Tasks};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::WEB_INTERFACE;
use super::access::{self, Caller};
use super::dispatcher::{self, RpcDispatcher};
use super::feed::{FlowFeed, NetworkMapFeed, VaultFeed};
use super::listen::{ListenOptions, Listener};
use super::openapi::{self, HttpMethod, ROUTES};

/// How long a client may take to send the headers of a request. This also limits the idle time
/// between requests on a connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a client may take to send the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between keep-alive messages on a stream of server-sent events.
const EVENT_KEEP_ALIVE: Duration = Duration::from_secs(15);

/// An HTTP server whose port is bound but not yet served.
pub struct WebServer {
    port: Listener,
}

impl WebServer {
    /// Binds the HTTP port.
    pub async fn bind(options: &ListenOptions) -> Result<Self, BindError> {
        let port = Listener::open("web server", options, &[b"http/1.1"]).await?;
        Ok(Self { port })
    }

    /// Returns the bound address, including the actual port.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Serves clients until `tasks` is stopped. Requests in progress are then completed, and event
    /// streams and long polls are closed.
    pub fn serve(self, tasks: &Tasks, dispatcher: Arc<RpcDispatcher>) {
        let owner = tasks.child("web");
        let shutdown = owner.shutdown().clone();
        let router = router(WebState {
            dispatcher,
            shutdown,
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT);
        self.port.serve(&owner, move |stream, connection| {
            let router = router.clone().layer(Extension(connection));
            http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        });
    }
}

#[derive(Clone)]
struct WebState {
    dispatcher: Arc<RpcDispatcher>,
    shutdown: Shutdown,
}

fn router(web: WebState) -> Router {
    let mut router = Router::new()
        .route("/", get(page))
        .route("/openapi.json", get(description));
    for route in &ROUTES {
        let path = format!("{}{}", openapi::PREFIX, route.path);
        router = router.route(&path, handler(route.method, route.http_method));
    }
    router
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn(reject_cross_origin))
        .layer(middleware::map_response(headers))
        .with_state(web)
}

fn handler(method: Method, http_method: HttpMethod) -> MethodRouter<WebState> {
    let filter = match http_method {
        HttpMethod::Get => MethodFilter::GET,
        HttpMethod::Post => MethodFilter::POST,
        HttpMethod::Put => MethodFilter::PUT,
        HttpMethod::Delete => MethodFilter::DELETE,
    };
    match method {
        Method::StartFlow => on(filter, start_flow),
        Method::FlowStatus => on(filter, flow_status),
        Method::ReattachFlowWithClientId => on(filter, reattach),
        Method::RemoveClientId => remove_client_id(filter, false),
        Method::RemoveClientIdAsAdmin => remove_client_id(filter, true),
        Method::FinishedFlowsWithClientIds => finished_flows(filter, false),
        Method::FinishedFlowsWithClientIdsAsAdmin => finished_flows(filter, true),
        Method::StateMachinesSnapshot => on(filter, flows),
        Method::StateMachinesFeed => on(filter, flow_updates),
        Method::KillFlow => on(filter, kill_flow),
        Method::PauseFlow => on(filter, pause_flow),
        Method::RetryFlow => on(filter, retry_flow),
        Method::PauseAllFlows => control_flows(filter, api::FlowControl::PauseAll),
        Method::PauseAllHospitalizedFlows => {
            control_flows(filter, api::FlowControl::PauseAllHospitalized)
        }
        Method::RetryAllPausedFlows => control_flows(filter, api::FlowControl::RetryAllPaused),
        Method::RetryAllPausedHospitalizedFlows => {
            control_flows(filter, api::FlowControl::RetryAllPausedHospitalized)
        }
        Method::HospitalSnapshot => on(filter, hospital),
        Method::DumpCheckpoints => on(filter, dump_checkpoints),
        Method::RegisteredFlows => on(filter, registered_flows),
        Method::VaultQuery => on(filter, vault_query),
        Method::VaultTrack => on(filter, vault_updates),
        Method::Transaction => on(filter, transaction),
        Method::UploadAttachment => on(filter, upload_attachment),
        Method::AttachmentExists => on(filter, attachment_exists),
        Method::QueryAttachments => on(filter, query_attachments),
        Method::OpenAttachment => on(filter, open_attachment),
        Method::NodeInfo => on(filter, node_info),
        Method::NetworkMapSnapshot => on(filter, network_map),
        Method::NetworkMapFeed => on(filter, network_map_updates),
        Method::NotaryIdentities => on(filter, notaries),
        Method::NetworkParameters => on(filter, network_parameters),
        Method::AcceptNewNetworkParameters => on(filter, accept_parameters),
        Method::WellKnownPartyFromX500Name => on(filter, party),
        Method::CurrentNodeTime => on(filter, time),
        Method::NodeDiagnosticInfo => on(filter, diagnostics),
        Method::SetFlowsDrainingModeEnabled => on(filter, set_draining),
        Method::IsFlowsDrainingModeEnabled => on(filter, is_draining),
        Method::Terminate => on(filter, terminate),
    }
}

/// An HTTP error response with the body `{"error": {"code", "message", "retryable", "remedy"}}`.
struct ErrorResponse(RpcError);

impl From<RpcError> for ErrorResponse {
    fn from(error: RpcError) -> Self {
        Self(error)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, Json(json!({ "error": self.0 }))).into_response();
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"quorate\", charset=\"UTF-8\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

type JsonResult<T> = Result<Json<T>, ErrorResponse>;

fn json_response<T>(outcome: Result<T, RpcError>) -> JsonResult<T> {
    outcome.map(Json).map_err(ErrorResponse)
}

/// Extracts the authenticated caller. It runs before any other part of the request is parsed.
struct Authenticated(Caller);

impl FromRequestParts<WebState> for Authenticated {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, web: &WebState) -> Result<Self, ErrorResponse> {
        let connection = parts
            .extensions
            .get::<access::Connection>()
            .ok_or_else(|| RpcError::internal("the request has no connection information"))?;
        let authorization = parts.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let traceparent = parts.headers.get("traceparent").map(HeaderValue::as_bytes);
        let path = parts.uri.path();
        let caller = web.dispatcher.authenticate(
            connection,
            authorization,
            WEB_INTERFACE,
            path,
            traceparent,
        )?;
        Ok(Self(caller))
    }
}

/// Extracts a JSON request body.
struct JsonBody<T>(T);

impl<T: DeserializeOwned> FromRequest<WebState> for JsonBody<T> {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, _: &WebState) -> Result<Self, ErrorResponse> {
        let content_type = request.headers().get(CONTENT_TYPE);
        let is_json = content_type
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.split(';').next())
            .is_some_and(|value| value.trim().eq_ignore_ascii_case("application/json"));
        if !is_json {
            return Err(
                RpcError::invalid("the request body is not declared as JSON")
                    .with_remedy("send the header Content-Type: application/json")
                    .into(),
            );
        }
        let bytes = body(request.into_body(), MAX_MESSAGE_BYTES).await?;
        let value = serde_json::from_slice(&bytes)
            .map_err(|error| RpcError::invalid(format!("invalid request body: {error}")))?;
        Ok(Self(value))
    }
}

async fn body(body: Body, limit: usize) -> Result<Bytes, RpcError> {
    match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, limit)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(_)) => Err(RpcError::new(
            ErrorCode::TooLarge,
            format!("the request body is truncated or exceeds {limit} bytes"),
        )),
        Err(_) => Err(RpcError::new(
            ErrorCode::TimedOut,
            "timed out reading the request body",
        )),
    }
}

/// Extracts the query string of a request.
struct Query<T>(T);

impl<T: DeserializeOwned> FromRequestParts<WebState> for Query<T> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, _: &WebState) -> Result<Self, ErrorResponse> {
        match axum::extract::Query::try_from_uri(&parts.uri) {
            Ok(axum::extract::Query(value)) => Ok(Self(value)),
            Err(error) => Err(RpcError::invalid(error.body_text()).into()),
        }
    }
}

fn parse_parameter<T>(name: &str, text: &str) -> Result<T, RpcError>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    text.parse()
        .map_err(|error| RpcError::invalid(format!("{name}: {error}")))
}

/// Rejects cross-origin requests, so that another site cannot use a browser's stored credentials
/// (CSRF).
async fn reject_cross_origin(request: Request, next: Next) -> Response {
    if is_cross_origin(request.headers()) {
        let error = RpcError::new(
            ErrorCode::PermissionDenied,
            "cross-origin requests are not allowed",
        );
        return ErrorResponse(error).into_response();
    }
    next.run(request).await
}

fn is_cross_origin(headers: &HeaderMap) -> bool {
    let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    headers.contains_key(ORIGIN) && {
        let authority = header(ORIGIN).and_then(|origin| origin.split_once("://"));
        authority.is_none_or(|(_, authority)| header(HOST) != Some(authority))
    }
}

async fn headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        HeaderName::from_static("x-content-type-options"),
        HeaderValue::from_static("nosniff"),
    );
    headers.insert(
        HeaderName::from_static("content-security-policy"),
        HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'"),
    );
    response
}

async fn not_found() -> ErrorResponse {
    ErrorResponse(
        RpcError::not_found("no such path").with_remedy("/openapi.json lists the available paths"),
    )
}

async fn method_not_allowed() -> Response {
    let error = RpcError::invalid("this path does not support this HTTP method")
        .with_remedy("/openapi.json lists the supported methods");
    let mut response = ErrorResponse(error).into_response();
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response
}

/// Serves the status page. The status code is 200 only if this instance is serving, which is all
/// that a load balancer checks.
async fn page(State(web): State<WebState>) -> (StatusCode, Html<String>) {
    let (status, state) = match web.dispatcher.ready() {
        Ok(()) => (StatusCode::OK, "serving".to_owned()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.message),
    };
    let name = escape_html(&web.dispatcher.legal_name().to_string());
    let state = escape_html(&state);
    let release = escape_html(web.dispatcher.release());
    let page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{name}</title>\
         <style>body{{font:16px/1.5 system-ui,sans-serif;max-width:40em;margin:4em auto;padding:0 1em}}</style>\
         <h1>{name}</h1><p>Quorate node, release {release}: <b>{state}</b>.</p>\
         <p>The API is below <code>{}</code>; <a href=\"/openapi.json\">openapi.json</a> describes it.</p></html>",
        openapi::PREFIX
    );
    (status, Html(page))
}

fn escape_html(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            '\'' => safe.push_str("&#39;"),
            c => safe.push(c),
        }
    }
    safe
}

async fn description(State(web): State<WebState>) -> Json<serde_json::Value> {
    Json(openapi::description(web.dispatcher.release()))
}

/// The query parameter that sets how long a long poll waits.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WaitParams {
    #[serde(default)]
    wait_millis: u64,
}

impl WaitParams {
    fn duration(&self) -> Duration {
        Duration::from_millis(self.wait_millis)
    }
}

/// Runs a long poll. If this instance stops first, returns an error that makes the client fail over
/// to another address.
async fn unless_stopping<T>(
    web: &WebState,
    work: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    tokio::select! {
        outcome = work => outcome,
        () = web.shutdown.requested() => Err(dispatcher::stopping_error()),
    }
}

async fn start_flow(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    JsonBody(request): JsonBody<api::StartFlow>,
) -> JsonResult<api::FlowHandle> {
    json_response(web.dispatcher.start_flow(&caller, request).await)
}

async fn flow_status(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(flow): Path<String>,
    Query(wait): Query<WaitParams>,
) -> JsonResult<api::FlowStatus> {
    let key = api::FlowKey::Flow(parse_parameter("flowId", &flow)?);
    let work = web.dispatcher.flow_status(&caller, key, wait.duration());
    json_response(unless_stopping(&web, work).await)
}

fn client_id(text: String) -> Result<api::ClientId, RpcError> {
    api::ClientId::new(text).map_err(|error| RpcError::invalid(error.to_string()))
}

async fn reattach(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(id): Path<String>,
    Query(wait): Query<WaitParams>,
) -> JsonResult<api::FlowStatus> {
    let key = api::FlowKey::Client(client_id(id)?);
    let work = web.dispatcher.flow_status(&caller, key, wait.duration());
    json_response(unless_stopping(&web, work).await)
}

fn remove_client_id(filter: MethodFilter, as_admin: bool) -> MethodRouter<WebState> {
    on(
        filter,
        move |State(web): State<WebState>,
              Authenticated(caller): Authenticated,
              Path(id): Path<String>| async move {
            let id = client_id(id)?;
            json_response(web.dispatcher.remove_client_id(&caller, id, as_admin).await)
        },
    )
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PageParams {
    after: Option<api::ClientId>,
}

fn finished_flows(filter: MethodFilter, as_admin: bool) -> MethodRouter<WebState> {
    on(
        filter,
        move |State(web): State<WebState>,
              Authenticated(caller): Authenticated,
              Query(params): Query<PageParams>| async move {
            let finished =
                web.dispatcher
                    .finished_flows_with_client_ids(&caller, params.after, as_admin);
            json_response(finished.await)
        },
    )
}

async fn flows(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<Vec<api::FlowStatus>> {
    json_response(web.dispatcher.flows(&caller).await)
}

async fn kill_flow(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(flow): Path<String>,
) -> JsonResult<bool> {
    let flow = parse_parameter("flowId", &flow)?;
    json_response(web.dispatcher.kill_flow(&caller, flow).await)
}

async fn pause_flow(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(flow): Path<String>,
) -> JsonResult<bool> {
    let flow = parse_parameter("flowId", &flow)?;
    json_response(web.dispatcher.pause_flow(&caller, flow).await)
}

async fn retry_flow(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(flow): Path<String>,
) -> JsonResult<bool> {
    let flow = parse_parameter("flowId", &flow)?;
    json_response(web.dispatcher.retry_flow(&caller, flow).await)
}

fn control_flows(filter: MethodFilter, action: api::FlowControl) -> MethodRouter<WebState> {
    on(
        filter,
        move |State(web): State<WebState>, Authenticated(caller): Authenticated| async move {
            json_response(web.dispatcher.control_flows(&caller, action).await)
        },
    )
}

async fn hospital(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<Vec<api::HospitalRecord>> {
    json_response(web.dispatcher.hospital(&caller).await)
}

async fn dump_checkpoints(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<Vec<api::Checkpoint>> {
    json_response(web.dispatcher.dump_checkpoints(&caller).await)
}

async fn registered_flows(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<Vec<api::RegisteredFlow>> {
    json_response(web.dispatcher.registered_flows(&caller).await)
}

async fn vault_query(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    JsonBody(query): JsonBody<VaultQuery>,
) -> JsonResult<api::VaultPage> {
    json_response(web.dispatcher.vault_query(&caller, query).await)
}

fn accepts_event_stream(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|value| value.contains("text/event-stream"))
}

/// Parses the `Last-Event-ID` header: the cursor or hash after which a browser's `EventSource`
/// resumes.
fn last_event_id<T>(headers: &HeaderMap) -> Result<Option<T>, RpcError>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    let Some(value) = headers.get("last-event-id") else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or_default();
    parse_parameter("Last-Event-ID", text).map(Some)
}

fn events<T: serde::Serialize + 'static>(
    updates: impl Stream<Item = Result<T, RpcError>> + Send + 'static,
    id: fn(&T) -> String,
) -> Response {
    let events = updates.map(move |update| match update {
        Ok(update) => Event::default().id(id(&update)).json_data(update),
        Err(error) => Event::default().event("error").json_data(error),
    });
    Sse::new(events)
        .keep_alive(KeepAlive::new().interval(EVENT_KEEP_ALIVE))
        .into_response()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct VaultPoll {
    cursor: Option<u64>,
    limit: Option<usize>,
    #[serde(default)]
    wait_millis: u64,
}

async fn vault_updates(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Query(poll): Query<VaultPoll>,
    headers: HeaderMap,
) -> Result<Response, ErrorResponse> {
    if accepts_event_stream(&headers) {
        let after = last_event_id(&headers)?.or(poll.cursor).map(Cursor);
        let feed = VaultFeed::open(&web.dispatcher, &caller, after, web.shutdown.clone()).await?;
        let id = |update: &api::VaultUpdate| update.cursor.to_string();
        return Ok(events(feed.into_stream(), id));
    }
    let wait = Duration::from_millis(poll.wait_millis);
    let after = poll.cursor.map(Cursor);
    let work = web
        .dispatcher
        .vault_updates(&caller, after, poll.limit, wait);
    let updates = unless_stopping(&web, work).await?;
    Ok(Json(updates).into_response())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct FlowPoll {
    #[serde(default)]
    cursor: u64,
    #[serde(default)]
    wait_millis: u64,
}

async fn flow_updates(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Query(poll): Query<FlowPoll>,
    headers: HeaderMap,
) -> Result<Response, ErrorResponse> {
    if accepts_event_stream(&headers) {
        let after = last_event_id(&headers)?.unwrap_or(poll.cursor);
        let feed = FlowFeed::open(&web.dispatcher, &caller, after, web.shutdown.clone()).await?;
        let id = |update: &api::FlowUpdates| update.cursor.to_string();
        return Ok(events(feed.into_stream(), id));
    }
    let wait = Duration::from_millis(poll.wait_millis);
    let work = web.dispatcher.flow_updates(&caller, poll.cursor, wait);
    let updates = unless_stopping(&web, work).await?;
    Ok(Json(updates).into_response())
}

async fn transaction(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(id): Path<String>,
) -> JsonResult<api::Transaction> {
    let id = parse_parameter("id", &id)?;
    json_response(web.dispatcher.transaction(&caller, id).await)
}

async fn upload_attachment(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    request: Request,
) -> Result<(StatusCode, Json<serde_json::Value>), ErrorResponse> {
    web.dispatcher.admit_upload(&caller).await?;
    let bytes = body(request.into_body(), api::MAX_ATTACHMENT_BYTES).await?;
    let id = web
        .dispatcher
        .upload_attachment(&caller, bytes.into())
        .await?;
    Ok((StatusCode::CREATED, Json(json!({ "id": id }))))
}

async fn attachment_exists(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(id): Path<String>,
) -> JsonResult<bool> {
    let id = parse_parameter("id", &id)?;
    json_response(web.dispatcher.attachment_exists(&caller, id).await)
}

async fn query_attachments(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Query(query): Query<api::AttachmentQuery>,
) -> JsonResult<Vec<api::AttachmentInfo>> {
    json_response(web.dispatcher.query_attachments(&caller, query).await)
}

async fn open_attachment(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(id): Path<String>,
) -> Result<Response, ErrorResponse> {
    let id = parse_parameter("id", &id)?;
    let bytes = web.dispatcher.open_attachment(&caller, id).await?;
    let kind = HeaderValue::from_static("application/octet-stream");
    Ok(([(CONTENT_TYPE, kind)], bytes).into_response())
}

async fn node_info(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<api::NodeInfo> {
    json_response(web.dispatcher.node_info(&caller).await)
}

async fn network_map(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<Vec<api::NodeInfo>> {
    json_response(web.dispatcher.network_map_snapshot(&caller).await)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NetworkMapPoll {
    hash: Option<SecureHash>,
    #[serde(default)]
    wait_millis: u64,
}

async fn network_map_updates(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Query(poll): Query<NetworkMapPoll>,
    headers: HeaderMap,
) -> Result<Response, ErrorResponse> {
    if accepts_event_stream(&headers) {
        let known = last_event_id(&headers)?.or(poll.hash);
        let feed =
            NetworkMapFeed::open(&web.dispatcher, &caller, known, web.shutdown.clone()).await?;
        return Ok(events(feed.into_stream(), |map| map.hash.to_string()));
    }
    let wait = Duration::from_millis(poll.wait_millis);
    let work = web.dispatcher.network_map_updates(&caller, poll.hash, wait);
    let map = unless_stopping(&web, work).await?;
    Ok(Json(map).into_response())
}

async fn notaries(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<Vec<quorate_identity::Party>> {
    json_response(web.dispatcher.notary_identities(&caller).await)
}

async fn network_parameters(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<api::NetworkParameters> {
    json_response(web.dispatcher.network_parameters(&caller).await)
}

async fn accept_parameters(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Path(hash): Path<String>,
) -> Result<StatusCode, ErrorResponse> {
    let hash = parse_parameter("parametersHash", &hash)?;
    web.dispatcher
        .accept_new_network_parameters(&caller, hash)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PartyName {
    name: String,
}

async fn party(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    Query(PartyName { name }): Query<PartyName>,
) -> JsonResult<Option<quorate_identity::Party>> {
    let name = parse_parameter("name", &name)?;
    json_response(web.dispatcher.party_from_name(&caller, name).await)
}

async fn time(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<quorate_ledger::Timestamp> {
    json_response(web.dispatcher.current_node_time(&caller).await)
}

async fn diagnostics(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<api::Diagnostics> {
    json_response(web.dispatcher.diagnostics(&caller).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Draining {
    enabled: bool,
}

async fn set_draining(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    JsonBody(draining): JsonBody<Draining>,
) -> Result<StatusCode, ErrorResponse> {
    let enabled = draining.enabled;
    web.dispatcher
        .set_flows_draining_mode(&caller, enabled)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn is_draining(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
) -> JsonResult<bool> {
    json_response(web.dispatcher.is_flows_draining_mode(&caller).await)
}

async fn terminate(
    State(web): State<WebState>,
    Authenticated(caller): Authenticated,
    JsonBody(shutdown): JsonBody<api::Shutdown>,
) -> Result<StatusCode, ErrorResponse> {
    web.dispatcher
        .graceful_shutdown(&caller, shutdown.drain)
        .await?;
    Ok(StatusCode::ACCEPTED)
}

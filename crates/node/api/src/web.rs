//! The HTTP transport: the API as JSON over HTTP, its OpenAPI description, and a status page at `/`
//! for users and load balancer probes.
//!
//! The routes and their description are both built from the method table, so they always match.
//! Start reading at [`router`]. Only `hello`, event streams and attachments have handlers of their
//! own.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, FromRequestParts, RawPathParams, Request, State};
use axum::http::header::{
    ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HOST, ORIGIN,
    WWW_AUTHENTICATE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use axum::{Extension, Json, Router};
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_rpc::methods::{self, Call, HttpVerb, Visitor};
use quorate_rpc::{
    AttachmentContent, ErrorCode, MAX_MESSAGE_BYTES, Method, RpcError, RpcResult, wire,
};
use quorate_runtime::Tasks;
use quorate_runtime::listener::BindError;
use serde_json::Value;
use tower::Layer as _;

use super::WEB_INTERFACE;
use super::access::Caller;
use super::console::ConsoleHost;
use super::dispatcher::{RpcDispatcher, ServerState};
use super::feed::{self, Feed};
use super::listen::{ListenOptions, Listener};
use super::oidc::bearer_token;
use super::openapi::{self, ErrorBody, Hello, UploadedAttachment};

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
    console: Option<ConsoleHost>,
}

impl WebServer {
    /// Binds the HTTP port.
    pub async fn bind(options: &ListenOptions) -> Result<Self, BindError> {
        let port = Listener::open("web server", options, &[b"http/1.1"]).await?;
        Ok(Self { port, console: None })
    }

    pub fn with_console(self, console: Option<ConsoleHost>) -> Self {
        Self { console, ..self }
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
        let known = dispatcher.known_logins.clone();
        let state = ServerState { dispatcher, shutdown };
        let console = self.console.map(|console| console.routes(Some(state.clone())));
        let status_page = Router::new().route("/", get(page));
        let router = router(state, status_page).merge(console.unwrap_or_default());
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        self.port.serve(&owner, known, move |stream, connection| {
            let router = Extension(connection).layer(router.clone());
            http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        });
    }
}

/// Returns the routes of all methods, including the local-only ones.
pub(crate) fn local_router(web: ServerState) -> Router {
    let mut routes = ApiRoutes(Router::new());
    methods::visit_local_only(&mut routes);
    router(web, routes.0)
}

fn router(web: ServerState, additional: Router<ServerState>) -> Router {
    let mut routes = ApiRoutes(additional);
    methods::visit_all(&mut routes);
    let ApiRoutes(router) = routes;
    router
        .route("/openapi.json", get(description))
        .route(&format!("{}/hello", openapi::PREFIX), get(hello))
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn(reject_cross_origin))
        .layer(middleware::map_response(headers))
        .with_state(web)
}

struct ApiRoutes(Router<ServerState>);

impl Visitor for ApiRoutes {
    fn visit<C: Call>(&mut self) {
        self.add(C::METHOD, |web, caller, request| Box::pin(json_call::<C>(web, caller, request)));
    }
}

/// Handles an authenticated call of one method. It is a function pointer, so that axum's handler
/// code is compiled once for all methods.
type JsonHandler = fn(ServerState, Caller, Request) -> BoxFuture<'static, Reply>;

impl ApiRoutes {
    fn add(&mut self, method: Method, json_call: JsonHandler) {
        let spec = method.spec();
        let filter = match spec.http_verb {
            HttpVerb::Get => MethodFilter::GET,
            HttpVerb::Post => MethodFilter::POST,
            HttpVerb::Put => MethodFilter::PUT,
            HttpVerb::Delete => MethodFilter::DELETE,
        };
        let handler = match method {
            Method::StateMachinesFeed => on(filter, flow_updates),
            Method::VaultTrack => on(filter, vault_updates),
            Method::NetworkMapFeed => on(filter, network_map_updates),
            Method::UploadAttachment => on(filter, upload_attachment),
            Method::OpenAttachment => on(filter, open_attachment),
            _ => on(filter, move |State(web), Authenticated(caller), request| {
                json_call(web, caller, request)
            }),
        };
        let path = format!("{}{}", openapi::PREFIX, spec.http_path);
        self.0 = std::mem::take(&mut self.0).route(&path, handler);
    }
}

type Reply = Result<Response, ErrorResponse>;

async fn hello(State(web): State<ServerState>, Authenticated(caller): Authenticated) -> Reply {
    let hello = Hello {
        incarnation: web.dispatcher.hello(&caller)?,
        api_version: quorate_rpc::API_VERSION,
        release: web.dispatcher.release.clone(),
        legal_name: web.dispatcher.legal_name.clone(),
    };
    Ok(Json(hello).into_response())
}

async fn json_call<C: Call>(web: ServerState, caller: Caller, request: Request) -> Reply {
    if openapi::has_request_body::<C>() {
        let bytes = request.body().size_hint().exact();
        web.dispatcher.admit_body(&caller, C::METHOD, bytes).await?;
    }
    let Arguments(request) = Arguments::<C>::from_request(request, &web).await?;
    respond(&web, &caller, request).await
}

async fn respond<C: Call>(web: &ServerState, caller: &Caller, request: C) -> Reply {
    let response = web.call(caller, request).await?;
    let status = StatusCode::from_u16(C::METHOD.spec().http_status).unwrap_or(StatusCode::OK);
    Ok(match openapi::has_response_body(C::METHOD) {
        true => (status, Json(response)).into_response(),
        false => status.into_response(),
    })
}

/// An HTTP error response with the body `{"error": {"code", "message", "retryable", "remedy"}}`.
pub(crate) struct ErrorResponse(pub(crate) RpcError);

impl From<RpcError> for ErrorResponse {
    fn from(error: RpcError) -> Self {
        Self(error)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, Json(ErrorBody { error: self.0 })).into_response();
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"quorate\", charset=\"UTF-8\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

/// Extracts the authenticated caller. It runs before any other part of the request is parsed.
struct Authenticated(Caller);

impl FromRequestParts<ServerState> for Authenticated {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, web: &ServerState) -> Result<Self, Response> {
        let mut response = match web.dispatcher.authenticate(parts, WEB_INTERFACE).await {
            Ok(caller) => return Ok(Self(caller)),
            Err(error) => ErrorResponse(error).into_response(),
        };
        let authorization = parts.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        if authorization.and_then(bearer_token).is_some()
            && web.dispatcher.oidc.is_some()
            && let Some(challenge) = response.headers_mut().get_mut(WWW_AUTHENTICATE)
        {
            // RFC 6750, section 3. OAuth libraries then request a new token.
            *challenge = HeaderValue::from_static("Bearer error=\"invalid_token\"");
        }
        Err(response)
    }
}

/// Extracts the arguments of an RPC call from the JSON body, or from the path and the query string.
struct Arguments<C>(C);

impl<C: Call> FromRequest<ServerState> for Arguments<C> {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, web: &ServerState) -> Result<Self, ErrorResponse> {
        if openapi::has_request_body::<C>() {
            return Ok(Self(parse_json(&json_body(request).await?)?));
        }
        let pairs = url_arguments(request, web, C::FIELD_COUNT).await?;
        let pairs = serde_urlencoded::Deserializer::new(form_urlencoded::parse(pairs.as_bytes()));
        match serde_path_to_error::deserialize(pairs) {
            Ok(request) => Ok(Self(request)),
            Err(error) => Err(RpcError::invalid(error.to_string()).into()),
        }
    }
}

/// Returns the arguments in the path and the query string of a request, as one query string.
async fn url_arguments(request: Request, web: &ServerState, count: usize) -> RpcResult<String> {
    let (mut parts, _) = request.into_parts();
    let path = RawPathParams::from_request_parts(&mut parts, web).await;
    let path = path.map_err(|error| RpcError::invalid(error.body_text()))?;
    // A method whose arguments are all in the path ignores the query string.
    let uses_query = count > path.iter().count();
    let query = parts.uri.query().filter(|_| uses_query);
    let mut pairs = form_urlencoded::Serializer::new(query.unwrap_or_default().to_owned());
    Ok(pairs.extend_pairs(path.iter()).finish())
}

async fn json_body(request: Request) -> RpcResult<Bytes> {
    let content_type = request.headers().get(CONTENT_TYPE);
    let is_json = content_type
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next())
        .is_some_and(|value| value.trim().eq_ignore_ascii_case("application/json"));
    if !is_json {
        let error = RpcError::invalid("the request body is not declared as JSON");
        return Err(error.with_remedy("send the header Content-Type: application/json"));
    }
    let bytes = body(request.into_body(), MAX_MESSAGE_BYTES).await?;
    wire::check_json_values("request body", &bytes)
        .map_err(|error| RpcError::invalid(error.to_string()))?;
    Ok(bytes)
}

fn parse_json<C: Call>(bytes: &[u8]) -> RpcResult<C> {
    let invalid = |error| RpcError::invalid(format!("invalid request body: {error}"));
    let call: C = serde_json::from_slice(bytes).map_err(invalid)?;
    let sent = serde_json::from_slice(bytes).map_err(invalid)?;
    let parsed = serde_json::to_value(&call).map_err(invalid)?;
    check_types("body", &sent, &parsed)?;
    Ok(call)
}

/// Rejects the undocumented forms that serde accepts: an array for a struct, whose meaning would
/// depend on the order of the Rust fields, and `{"name": null}` for `"name"`.
fn check_types(name: &str, sent: &Value, parsed: &Value) -> RpcResult<()> {
    let expected = match (sent, parsed) {
        (Value::Object(fields), Value::Object(_)) => {
            let mut fields = fields.iter();
            return fields.try_for_each(|(name, field)| check_types(name, field, &parsed[name]));
        }
        (Value::Array(sent), Value::Array(parsed)) => {
            let mut items = sent.iter().zip(parsed);
            return items.try_for_each(|(sent, parsed)| check_types(name, sent, parsed));
        }
        (Value::Array(_), Value::Object(_)) => "an object",
        (Value::Object(_), Value::String(_)) => "a string",
        _ => return Ok(()),
    };
    let message = format!("invalid request body: {name}: expected {expected}");
    Err(RpcError::invalid(message))
}

async fn body(body: Body, limit: usize) -> RpcResult<Bytes> {
    let read = tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, limit)).await;
    let timed_out = |_| RpcError::new(ErrorCode::TimedOut, "timed out reading the request body");
    read.map_err(timed_out)?.map_err(|_| {
        let message = format!("the request body is truncated or exceeds {limit} bytes");
        RpcError::new(ErrorCode::TooLarge, message)
    })
}

/// Rejects cross-origin requests, so that another site cannot use a browser's stored credentials
/// (CSRF).
async fn reject_cross_origin(request: Request, next: Next) -> Response {
    if is_cross_origin(request.headers()) {
        let message = "cross-origin requests are not allowed";
        let error = RpcError::new(ErrorCode::PermissionDenied, message);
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
    let no_sniff = HeaderValue::from_static("nosniff");
    headers.insert("x-content-type-options", no_sniff);
    let policy = HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'");
    headers.insert("content-security-policy", policy);
    response
}

async fn not_found() -> ErrorResponse {
    let remedy = "/openapi.json lists the available paths";
    ErrorResponse(RpcError::not_found("no such path").with_remedy(remedy))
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
async fn page(State(web): State<ServerState>) -> (StatusCode, Html<String>) {
    let (status, state) = match web.dispatcher.ready() {
        Ok(()) => (StatusCode::OK, "serving".to_owned()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.message),
    };
    let name = escape_html(&web.dispatcher.legal_name.to_string());
    let state = escape_html(&state);
    let release = escape_html(&web.dispatcher.release);
    let page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{name}</title>\
         <style>body{{font:16px/1.5 system-ui,sans-serif;max-width:40em;margin:4em auto;\
         padding:0 1em}}</style>\
         <h1>{name}</h1><p>Quorate node, release {release}: <b>{state}</b>.</p>\
         <p><a href=\"console/\">Open the console</a>.</p>\
         <p>The API is below <code>{}</code>; \
         <a href=\"/openapi.json\">openapi.json</a> describes it.</p></html>",
        openapi::PREFIX
    );
    (status, Html(page))
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
        .replace('\'', "&#39;")
}

async fn description(State(web): State<ServerState>) -> Json<Value> {
    Json(openapi::description(&web.dispatcher.release))
}

fn accepts_event_stream(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|value| value.contains("text/event-stream"))
}

/// Parses the `Last-Event-ID` header: the cursor or hash after which a browser's `EventSource`
/// resumes.
fn last_event_id<T>(headers: &HeaderMap) -> RpcResult<Option<T>>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    let Some(value) = headers.get("last-event-id") else {
        return Ok(None);
    };
    let text = value.to_str().unwrap_or_default();
    let id = text.parse().map(Some);
    id.map_err(|error| RpcError::invalid(format!("Last-Event-ID: {error}")))
}

fn events<T: serde::Serialize + 'static>(updates: Feed<T>, id: fn(&T) -> String) -> Response {
    let events = updates.map(move |update| match update {
        Ok(update) => Event::default().id(id(&update)).json_data(update),
        Err(error) => Event::default().event("error").json_data(error),
    });
    Sse::new(events).keep_alive(KeepAlive::new().interval(EVENT_KEEP_ALIVE)).into_response()
}

async fn vault_updates(
    State(web): State<ServerState>,
    Authenticated(caller): Authenticated,
    headers: HeaderMap,
    Arguments(poll): Arguments<methods::VaultTrack>,
) -> Reply {
    if !accepts_event_stream(&headers) {
        return respond(&web, &caller, poll).await;
    }
    let after = last_event_id(&headers)?.or(poll.cursor);
    let (_, updates) = feed::vault(web, caller, after).await?;
    Ok(events(updates, |update| update.cursor.to_string()))
}

async fn flow_updates(
    State(web): State<ServerState>,
    Authenticated(caller): Authenticated,
    headers: HeaderMap,
    Arguments(poll): Arguments<methods::StateMachinesFeed>,
) -> Reply {
    if !accepts_event_stream(&headers) {
        return respond(&web, &caller, poll).await;
    }
    let after = last_event_id(&headers)?.unwrap_or(poll.cursor);
    let updates = feed::flows(web, caller, after).await?;
    Ok(events(updates, |update| update.cursor.to_string()))
}

async fn network_map_updates(
    State(web): State<ServerState>,
    Authenticated(caller): Authenticated,
    headers: HeaderMap,
    Arguments(poll): Arguments<methods::NetworkMapFeed>,
) -> Reply {
    if !accepts_event_stream(&headers) {
        return respond(&web, &caller, poll).await;
    }
    let known = last_event_id(&headers)?.or(poll.hash);
    let maps = feed::network_map(web, caller, known).await?;
    Ok(events(maps, |map| map.hash.to_string()))
}

async fn upload_attachment(
    State(web): State<ServerState>,
    Authenticated(caller): Authenticated,
    request: Request,
) -> Reply {
    let method = Method::UploadAttachment;
    web.dispatcher.admit_body(&caller, method, None).await?;
    let body = request.into_body();
    let size = body.size_hint().exact();
    let truncated = |_| RpcError::invalid("the request body is truncated");
    let chunks = body.into_data_stream().map(move |chunk| chunk.map(Vec::from).map_err(truncated));
    let content = AttachmentContent::upload(size, chunks);
    let id = web.call(&caller, methods::UploadAttachment { content }).await?;
    Ok((StatusCode::CREATED, Json(UploadedAttachment { id })).into_response())
}

async fn open_attachment(
    State(web): State<ServerState>,
    Authenticated(caller): Authenticated,
    Arguments(request): Arguments<methods::OpenAttachment>,
) -> Reply {
    let content = web.call(&caller, request).await?;
    let length = content.size.map(|size| [(CONTENT_LENGTH, HeaderValue::from(size))]);
    let kind = HeaderValue::from_static("application/octet-stream");
    Ok(([(CONTENT_TYPE, kind)], length, Body::from_stream(content.into_chunks())).into_response())
}

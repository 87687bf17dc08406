//! Login, logout, cookies and CSRF protection. Start reading at [`authenticate_and_frame`].

use std::time::Duration;

use askama::Template;
use axum::body::{Body, to_bytes};
use axum::extract::{OriginalUri, Query, RawQuery, Request};
use axum::http::header::{AUTHORIZATION, COOKIE, HOST, REFRESH, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use cookie::{Cookie, SameSite};
use quorate_identity::SecureHash;
use quorate_node_api::{ConsoleApi, OidcCallback};
use quorate_rpc::RpcError;
use serde::Deserialize;

use super::action::{Notice, done};
use super::session::Session;
use crate::format;
use crate::page::{Frame, Page, PageError};

/// The maximum size of a form, in bytes. The limit is lower before the user has logged in.
const MAX_FORM_BYTES: usize = 256 * 1024;
const MAX_LOGIN_FORM_BYTES: usize = 8 * 1024;
/// How long a browser may take to send a form.
const FORM_TIMEOUT: Duration = Duration::from_secs(10);
/// The request header with which `console.js` marks the refresh of an open page.
const REFRESH_HEADER: &str = "x-console-refresh";
/// The request header with which `console.js` marks a form. The script opens the next page itself,
/// once an instance responds, so it receives status 204 with a `Location` instead of a redirect.
const SUBMIT_HEADER: &str = "x-console-submit";

const SESSION_COOKIE: &str = "session";
const NOTICE_COOKIE: &str = "notice";
/// Holds the state of a login while the browser is at the OIDC provider.
const PENDING_LOGIN_COOKIE: &str = "pending-login";

/// The query of the login page after an OIDC user has logged out.
const AFTER_OIDC_LOGOUT: &str = "after=oidc";
/// The pages that need no login session.
const PUBLIC_PAGES: [&str; 4] = ["/login", "/oidc-login", OidcCallback::PATH, "/oidc-logout"];

pub(super) fn routes() -> Router {
    Router::new()
        .route("/login", get(login_page).post(log_in))
        .route("/logout", post(log_out))
        .route("/oidc-login", get(start_oidc_login))
        .route(OidcCallback::PATH, get(finish_oidc_login))
        .route("/oidc-logout", get(log_out_of_provider))
}

/// The middleware of all pages. It requires a login session, checks forms, and adds the frame.
pub(super) async fn authenticate_and_frame(request: Request, next: Next) -> Response {
    let mut frame = Frame { server: "Node", ..Frame::default() };
    let is_from_script = request.headers().contains_key(SUBMIT_HEADER);
    let mut response = authenticate(request, next, &mut frame).await.into_response();
    if is_from_script && response.status() == StatusCode::SEE_OTHER {
        *response.status_mut() = StatusCode::NO_CONTENT;
    }
    frame.wrap(response).await
}

async fn authenticate(
    mut request: Request,
    next: Next,
    frame: &mut Frame,
) -> Result<Response, PageError> {
    let api = api_of(&request)?;
    frame.name = api.legal_name().organisation().to_owned();
    let cookies = Cookies::new(&api, request.headers());
    let is_query = request.method().is_safe();
    let mut session = None;
    if !PUBLIC_PAGES.contains(&request.uri().path()) {
        let token = cookies.get(request.headers(), SESSION_COOKIE);
        let authorization = request.headers().get(AUTHORIZATION);
        let authorization = authorization.map(HeaderValue::as_bytes).unwrap_or_default();
        session = Session::resume(&api, &token.unwrap_or_default(), authorization).await?;
        let Some(session) = &session else {
            return Ok(redirect_to_login(&request, &cookies));
        };
        frame.navigation = super::navigation(api.port);
        frame.has_search = session.is_on_web_port();
        frame.user = Some(session.name().to_owned());
        frame.csrf_token = session.can_log_out().then(|| session.csrf_token());
        request.extensions_mut().insert(session.clone());
    }
    if !is_query {
        request = check_form(request, session.as_ref()).await?;
    } else if !request.headers().contains_key(REFRESH_HEADER) {
        frame.notice = cookies.get(request.headers(), NOTICE_COOKIE);
    }
    let mut response = next.run(request).await;
    if let Some(Notice(notice)) = response.extensions_mut().remove() {
        cookies.set(&mut response, NOTICE_COOKIE, Some(notice));
    } else if frame.notice.is_some() {
        cookies.set(&mut response, NOTICE_COOKIE, None);
    }
    Ok(response)
}

/// Returns the node's API, unless the node is still starting or the connection is not secure enough.
fn api_of(request: &Request) -> Result<ConsoleApi, PageError> {
    let Some(api) = request.extensions().get::<ConsoleApi>() else {
        let message = "this instance is starting, or is waiting for its database";
        let error = PageError::new(StatusCode::SERVICE_UNAVAILABLE, message);
        return Err(error.with_remedy("see /readyz on this port for the reason"));
    };
    if api.requires_tls && !api.is_tls() {
        let error = PageError::new(StatusCode::FORBIDDEN, "this node accepts logins only over TLS");
        return Err(
            error.with_remedy("change http:// to https:// in the address, and keep the port")
        );
    }
    Ok(api.clone())
}

fn redirect_to_login(request: &Request, cookies: &Cookies) -> Response {
    let path = request.uri().path();
    let query = request.uri().query();
    let page = path.strip_prefix('/').unwrap_or(path);
    let original = request.extensions().get::<OriginalUri>();
    if page.contains('/') || original.is_some_and(|uri| uri.path().contains("//")) {
        // The relative URL of the login page would be wrong here.
        return PageError::no_such_page().into_response();
    }
    if !request.method().is_safe() {
        let mut response = Redirect::to("login").into_response();
        let notice = "Your session has ended, so nothing was changed.";
        cookies.set(&mut response, NOTICE_COOKIE, Some(notice.to_owned()));
        return response;
    }
    let next = query.map_or_else(|| page.to_owned(), |query| format!("{page}?{query}"));
    Redirect::to(&format::url("login", &[("next", &next)])).into_response()
}

/// Rejects a form from another origin, and one that lacks the session's CSRF token.
async fn check_form(request: Request, session: Option<&Session>) -> Result<Request, PageError> {
    let forbidden = |message| {
        PageError::new(StatusCode::FORBIDDEN, message).with_remedy("reload the page and try again")
    };
    let (parts, body) = request.into_parts();
    if is_cross_origin(&parts.headers) {
        return Err(forbidden(
            "the form was sent from another site, or a proxy has changed the Host header",
        ));
    }
    let limit = session.map_or(MAX_LOGIN_FORM_BYTES, |_| MAX_FORM_BYTES);
    let Ok(Ok(body)) = tokio::time::timeout(FORM_TIMEOUT, to_bytes(body, limit)).await else {
        return Err(PageError::invalid(format!(
            "the form is incomplete or larger than {limit} bytes"
        )));
    };
    let token = form_urlencoded::parse(&body).find(|(name, _)| name == "csrf");
    let token = token.map(|(_, token)| token).unwrap_or_default();
    if session.is_some_and(|session| !session.is_csrf_token(&token)) {
        return Err(forbidden("the form's CSRF token is missing or belongs to another session"));
    }
    Ok(Request::from_parts(parts, Body::from(body)))
}

/// Prefers `Sec-Fetch-Site`, which does not depend on a proxy keeping `Host`. Browsers send it only
/// over HTTPS and to localhost. A request with neither header is not from a browser.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let header = |name| Some(headers.get(name)?.to_str().unwrap_or_default());
    match (header("sec-fetch-site"), header("origin")) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            origin.split_once("://").is_none_or(|(_, host)| Some(host) != header("host"))
        }
        (None, None) => false,
    }
}

/// Reads and writes the cookies of one node.
struct Cookies {
    /// Differs between nodes, because a browser shares cookies between the ports of a host.
    prefix: String,
    is_secure: bool,
}

impl Cookies {
    fn new(api: &ConsoleApi, headers: &HeaderMap) -> Self {
        let node = SecureHash::sha256(api.legal_name().to_string().as_bytes()).to_string();
        // This header need not be trusted, because it can only make the cookie stricter.
        let forwarded = headers.get("x-forwarded-proto");
        Self {
            prefix: format!("quorate-{}-", &node[..8]),
            is_secure: api.is_tls() || forwarded.is_some_and(|protocol| protocol == "https"),
        }
    }

    fn get(&self, headers: &HeaderMap, name: &str) -> Option<String> {
        headers
            .get_all(COOKIE)
            .iter()
            .map(|header| String::from_utf8_lossy(header.as_bytes()))
            .flat_map(Cookie::split_parse_encoded)
            .flatten()
            .find(|cookie| cookie.name().strip_prefix(&self.prefix) == Some(name))
            .map(|cookie| cookie.value().to_owned())
    }

    /// Sets or removes a cookie. It has no `Path`, so the browser limits it to the console's
    /// directory, including any path prefix (RFC 6265, section 5.1.4).
    fn set(&self, response: &mut Response, name: &str, value: Option<String>) {
        let same_site = match name {
            // The provider's redirect to the console is a cross-site navigation.
            PENDING_LOGIN_COOKIE => SameSite::Lax,
            _ => SameSite::Strict,
        };
        let mut cookie = Cookie::build(format!("{}{name}", self.prefix))
            .http_only(true)
            .same_site(same_site)
            .secure(self.is_secure)
            .build();
        match value {
            Some(value) => cookie.set_value(value),
            None => cookie.make_removal(),
        }
        let header = HeaderValue::try_from(cookie.encoded().to_string());
        let header = header.expect("a percent-encoded cookie is a valid header value");
        response.headers_mut().append(SET_COOKIE, header);
    }
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginForm {
    user: String,
    error: Option<PageError>,
    /// The target of a link. The CSP would block a form's redirect to the provider.
    oidc_login_url: Option<String>,
    offers_oidc_logout: bool,
}

impl LoginForm {
    fn new(api: &ConsoleApi, destination: &Destination) -> Self {
        let url = || format::url("oidc-login", &[("next", &destination.next)]);
        Self {
            user: String::new(),
            error: None,
            oidc_login_url: api.has_oidc_login().then(url),
            offers_oidc_logout: false,
        }
    }
}

#[derive(Template)]
#[template(path = "logged-in.html")]
struct LoggedIn {
    url: String,
}

#[derive(Deserialize)]
struct Credentials {
    user: String,
    password: String,
}

/// The page to open after the login.
#[derive(Deserialize)]
struct Destination {
    #[serde(default)]
    next: String,
}

impl Destination {
    /// Returns a URL that cannot leave the console's directory.
    fn url(&self) -> String {
        let page = self.next.split('?').next().unwrap_or_default();
        let is_page = page.chars().all(|c| c.is_ascii_lowercase() || c == '-');
        match is_page && self.next.chars().all(|c| c.is_ascii_graphic()) {
            true => format!("./{}", self.next),
            false => "./".to_owned(),
        }
    }
}

async fn login_page(
    Extension(api): Extension<ConsoleApi>,
    Query(destination): Query<Destination>,
    RawQuery(query): RawQuery,
) -> Result<Page, PageError> {
    let form = LoginForm {
        offers_oidc_logout: query.as_deref() == Some(AFTER_OIDC_LOGOUT),
        ..LoginForm::new(&api, &destination)
    };
    Page::new("", "Log in", &form)
}

async fn log_in(
    Extension(api): Extension<ConsoleApi>,
    Query(destination): Query<Destination>,
    headers: HeaderMap,
    Form(Credentials { user, password }): Form<Credentials>,
) -> Response {
    match api.log_in(&user, &password).await.map_err(PageError::from) {
        Ok(token) => {
            let mut response = Redirect::to(&destination.url()).into_response();
            Cookies::new(&api, &headers).set(&mut response, SESSION_COOKIE, Some(token));
            response
        }
        Err(error) => {
            let status = error.status;
            let error = Some(error);
            let form = LoginForm { user, error, ..LoginForm::new(&api, &destination) };
            (status, Page::new("", "Log in", &form)).into_response()
        }
    }
}

async fn start_oidc_login(
    Extension(api): Extension<ConsoleApi>,
    Query(destination): Query<Destination>,
    headers: HeaderMap,
) -> Result<Response, PageError> {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let started = api.start_oidc_login(host.unwrap_or_default(), destination.url());
    let (url, pending) = started.await.map_err(oidc_error)?;
    let mut response = Redirect::to(&url).into_response();
    Cookies::new(&api, &headers).set(&mut response, PENDING_LOGIN_COOKIE, Some(pending));
    Ok(response)
}

async fn finish_oidc_login(
    Extension(api): Extension<ConsoleApi>,
    Query(callback): Query<OidcCallback>,
    headers: HeaderMap,
) -> Result<Response, PageError> {
    let cookies = Cookies::new(&api, &headers);
    let pending = cookies.get(&headers, PENDING_LOGIN_COOKIE).unwrap_or_default();
    let (url, token) = api.finish_oidc_login(&pending, callback).await.map_err(oidc_error)?;
    // A redirect would continue the provider's cross-site navigation, in which the browser does not
    // send the session cookie. A refresh is a new, same-site navigation.
    let refresh = [(REFRESH, format!("0; url={url}"))];
    let mut response = (refresh, Page::new("", "Logged in", &LoggedIn { url })?).into_response();
    cookies.set(&mut response, SESSION_COOKIE, Some(token));
    cookies.set(&mut response, PENDING_LOGIN_COOKIE, None);
    Ok(response)
}

async fn log_out_of_provider(Extension(api): Extension<ConsoleApi>) -> Result<Redirect, PageError> {
    let url = api.oidc_logout_url().await.map_err(oidc_error)?;
    Ok(Redirect::to(&url))
}

/// Avoids status 503, whose page repeats the request and could not follow it to the provider.
fn oidc_error(error: RpcError) -> PageError {
    let mut error = PageError::from(error);
    if error.status == StatusCode::SERVICE_UNAVAILABLE {
        error.status = StatusCode::BAD_GATEWAY;
    }
    error
}

async fn log_out(
    Extension(api): Extension<ConsoleApi>,
    session: Session,
    headers: HeaderMap,
) -> Response {
    let message = match session.log_out().await {
        Ok(()) => "You have logged out.",
        Err(error) if !session.can_log_out() => return PageError::from(error).into_response(),
        Err(_) => {
            "This browser has logged out. The instance cannot write to its database, so a copy of \
             the session cookie would stay valid until it expires."
        }
    };
    let mut response = match session.is_oidc_user() {
        true => done(&format!("login?{AFTER_OIDC_LOGOUT}"), message),
        false => done("login", message),
    };
    Cookies::new(&api, &headers).set(&mut response, SESSION_COOKIE, None);
    response
}

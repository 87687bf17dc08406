//! The network operator's page: pending requests, members and the update of the parameters.
//!
//! It is read-only, because the services have no administration API (decision 0042). It names the command
//! for each decision instead. Its password is the token of the operations endpoint.

use std::sync::{Arc, OnceLock};

use askama::Template;
use axum::Router;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_identity::{HmacKey, X500Name};
use quorate_network_services::doorman::{self, Kind, Review};
use quorate_network_services::members::{self, Member};
use quorate_network_services::{Error, Registry, parameters};
use quorate_runtime::config::Secret;
use quorate_runtime::tasks::error_chain;
use serde::Deserialize;

use crate::page::{Frame, NavItem, Page, PageError};
use crate::parameters::{changes, notaries, settings};
use crate::{format, site};

/// The maximum number of requests, and of members, on the page.
const MAX_ROWS: usize = 100;

/// The maximum length of a list of names or addresses.
const MAX_LIST_CHARS: usize = 1_000;

/// Keeps the page from taking the database connections that the network map needs.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

static NAVIGATION: [NavItem; 1] = [NavItem {
    label: "Network",
    url: "./",
    icon: "M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM12 8v4M6 16v-4h12v4",
}];

/// The registry of the services. It is set once its database is open.
pub type SharedRegistry = Arc<OnceLock<Arc<Registry>>>;

/// Returns the page, for the operations endpoint. Without a `token`, that must listen on a loopback address.
pub fn router(registry: SharedRegistry, token: Option<Secret>) -> Router {
    let pages = Router::new()
        .route("/", get(show))
        .fallback(async || PageError::no_such_page())
        .layer(middleware::from_fn_with_state(token, authorise_and_frame))
        .with_state(registry);
    site::mount(pages)
}

async fn authorise_and_frame(
    State(token): State<Option<Secret>>,
    request: Request,
    next: Next,
) -> Response {
    let mut frame = Frame { server: "Network", name: "Operator".to_owned(), ..Frame::default() };
    let response = match &token {
        Some(token) if !has_password(request.headers(), token) => {
            let error = PageError::new(StatusCode::UNAUTHORIZED, "this page needs a password")
                .with_remedy("enter any user name, and operations.token as the password");
            ([(header::WWW_AUTHENTICATE, "Basic realm=\"Quorate network\"")], error).into_response()
        }
        // Another site could otherwise read the page, by resolving its own name to a loopback address.
        None if !names_loopback(request.headers()) => PageError::new(
            StatusCode::FORBIDDEN,
            "without operations.token, this page is served only to localhost",
        )
        .into_response(),
        _ => {
            frame.navigation = &NAVIGATION;
            next.run(request).await
        }
    };
    frame.wrap(response).await
}

/// Checks HTTP Basic authentication (RFC 7617), in constant time.
fn has_password(headers: &HeaderMap, token: &Secret) -> bool {
    let encoded =
        headers.get(header::AUTHORIZATION).and_then(|it| it.as_bytes().strip_prefix(b"Basic "));
    let credentials = encoded.and_then(|it| BASE64_STANDARD.decode(it).ok()).unwrap_or_default();
    let password = credentials.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default();
    let expected = token.expose().as_bytes();
    let key = HmacKey::new(expected);
    key.verify(password, &key.hash(expected))
}

fn names_loopback(headers: &HeaderMap) -> bool {
    let host = headers
        .get(header::HOST)
        .and_then(|it| it.to_str().ok()?.parse::<axum::http::uri::Authority>().ok());
    host.is_some_and(|authority| {
        let name = authority.host().trim_matches(['[', ']']);
        name == "localhost" || name.parse::<std::net::IpAddr>().is_ok_and(|it| it.is_loopback())
    })
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Filter {
    name: String,
}

#[derive(Template)]
#[template(path = "network-services.html")]
struct OperatorPage {
    filter: Filter,
    requests: Vec<Review>,
    request_count: usize,
    members: Vec<Member>,
    member_count: usize,
    /// `None` until the operator has set the first parameters.
    overview: Option<parameters::Overview>,
}

impl OperatorPage {
    /// Returns the label and the tone of a pending request's kind.
    fn kind(review: &Review) -> (&'static str, &'static str) {
        match review.kind {
            Some(Ok(Kind::New)) => ("new", "info"),
            Some(Ok(Kind::Renewal)) => ("renewal", "ok"),
            Some(Err(_)) | None => ("conflict", "bad"),
        }
    }

    fn member_tone(member: &Member) -> &'static str {
        match member.status() {
            "listed" | "service" => "ok",
            "certified" => "info",
            "dropped" => "warn",
            _ => "bad",
        }
    }

    fn addresses(member: &Member) -> String {
        let addresses = member.node.iter().flat_map(|(_, info)| &info.addresses);
        format::truncate(
            Vec::from_iter(addresses.map(ToString::to_string)).join(", "),
            MAX_LIST_CHARS,
        )
    }

    fn organisations(names: &[X500Name]) -> String {
        format::truncate(
            Vec::from_iter(names.iter().map(X500Name::organisation)).join(", "),
            MAX_LIST_CHARS,
        )
    }
}

/// The page is not refreshed, because it classifies every pending request, and anybody can submit them.
async fn show(
    State(registry): State<SharedRegistry>,
    Query(filter): Query<Filter>,
) -> Result<Page, PageError> {
    let unavailable = |reason: String| PageError::new(StatusCode::SERVICE_UNAVAILABLE, reason);
    let failed = |error: Error| unavailable(error_chain(&error));
    let registry =
        registry.get().ok_or_else(|| unavailable("the services are still starting".to_owned()))?;
    let _turn = ONE_AT_A_TIME.lock().await;
    let text = filter.name.trim().to_lowercase();
    let matches = |name: &X500Name| name.as_str().to_lowercase().contains(&text);
    let mut requests = doorman::list(registry).await.map_err(failed)?;
    requests.retain(|it| it.kind.is_some() && matches(&it.request.name));
    // A flood of new applicants must not hide a member's renewal.
    requests.sort_by_key(|it| !matches!(it.kind, Some(Ok(Kind::Renewal))));
    let mut members = members::list(registry).await.map_err(failed)?;
    members.retain(|it| matches(&it.request.name));
    let overview = match parameters::show(registry).await {
        Err(Error::Unavailable(_)) => None,
        overview => Some(overview.map_err(failed)?),
    };
    let request_count = requests.len();
    let member_count = members.len();
    requests.truncate(MAX_ROWS);
    members.truncate(MAX_ROWS);
    Page::new(
        "./",
        "Network",
        &OperatorPage { filter, requests, request_count, members, member_count, overview },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_token_or_a_loopback_name_is_admitted() {
        let with = |name, value: &str| HeaderMap::from_iter([(name, value.parse().unwrap())]);
        let token = Secret::new("to:ken");
        for (credentials, is_valid) in
            [("ops:to:ken", true), (":to:ken", true), ("to:ken", false), ("ops:", false)]
        {
            let value = format!("Basic {}", BASE64_STANDARD.encode(credentials));
            assert_eq!(
                has_password(&with(header::AUTHORIZATION, &value), &token),
                is_valid,
                "{credentials}"
            );
        }
        assert!(!has_password(&HeaderMap::new(), &token));
        for (host, is_valid) in
            [("localhost:1", true), ("[::1]:1", true), ("127.0.0.1.example.com", false)]
        {
            assert_eq!(names_loopback(&with(header::HOST, host)), is_valid, "{host}");
        }
    }
}

//! `operations.token`, without which a client of the operations endpoint sees only whether the
//! process is healthy and ready.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};

use crate::config::{Section, Unprotected};
use crate::telemetry::MIN_TOKEN_BYTES;
use crate::{Secret, go_json, net};

/// Decodes `token` of the section `operations`, whose `address` has the host `host`.
pub fn decode_token(section: &Section<'_>, host: Option<&str>) -> Option<Secret> {
    let Some(token) = section.secret("token") else {
        if host.is_some_and(|host| !net::is_loopback(host)) {
            section.report_unprotected("address", Unprotected::OPEN_OPERATIONS_PORT);
        }
        return None;
    };
    let text = token.expose();
    if text.len() < MIN_TOKEN_BYTES
        || crate::config::is_weak_password(text)
        || !text.bytes().all(|byte| byte.is_ascii_graphic())
    {
        let reason = format!(
            "must have at least {MIN_TOKEN_BYTES} random ASCII characters, without spaces or line \
             breaks; use the output of `openssl rand -hex 16`"
        );
        section.report_problem("token", reason);
    }
    Some(token)
}

/// Makes the routes of the operations endpoint require `token` as a bearer token, if there is one.
pub fn require_token(router: Router, token: Option<&Secret>) -> Router {
    match token {
        Some(token) => router.route_layer(middleware::from_fn_with_state(token.clone(), check)),
        None => router,
    }
}

async fn check(State(token): State<Secret>, request: Request, next: Next) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION);
    let given = authorization.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let expected = token.expose().as_bytes();
    let has_token = given.is_some_and(|given| verify_slices_are_equal(expected, given).is_ok());
    let path = request.uri().path();
    // Changing the log levels needs a token of its own, in the same header.
    if has_token || (request.method() == Method::PUT && path == "/logspec") {
        return next.run(request).await;
    }
    if matches!(path, "/healthz" | "/readyz") {
        // Probes need only the status. The body names databases, peers and failures.
        return next.run(request).await.status().into_response();
    }
    let reason = "send the value of operations.token in the header 'Authorization: Bearer TOKEN'";
    let response = go_json::error_response(StatusCode::UNAUTHORIZED, reason);
    ([(header::WWW_AUTHENTICATE, "Bearer")], response).into_response()
}

//! Refuses clients that lack a certificate, and explains how to get access.

use askama::Template;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use quorate_orderer::console::{Administrator, Client};

use crate::page::Page;

/// Extracts the administrator who sent a request, and refuses all other clients.
pub(super) struct LedgerReader(pub(super) Administrator);

impl<S: Send + Sync> FromRequestParts<S> for LedgerReader {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        match parts.extensions.get().unwrap_or(&Client::Anonymous) {
            Client::Administrator(administrator) => Ok(Self(administrator.clone())),
            other => Err(refuse(other)),
        }
    }
}

#[derive(Default, Template)]
#[template(path = "orderer/refusal.html")]
struct Refusal {
    is_monitor: bool,
    needs_operations_tls: bool,
    needs_admin_tls: bool,
}

pub(super) fn refuse(client: &Client) -> Response {
    let (status, refusal) = match client {
        Client::Monitor { operations_tls, admin_tls } => (
            StatusCode::FORBIDDEN,
            Refusal {
                is_monitor: true,
                needs_operations_tls: !operations_tls,
                needs_admin_tls: !admin_tls,
            },
        ),
        _ => (StatusCode::UNAUTHORIZED, Refusal::default()),
    };
    (status, Page::new("./", "Certificate required", &refusal)).into_response()
}

//! The login session through which a page calls the node.

use std::ops::Deref;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use quorate_identity::{HmacKey, X500Name};
use quorate_node_api::{ConsoleApi, ConsolePort, ConsoleUser};
use quorate_rpc::RpcError;

use crate::page::PageError;

/// The message whose HMAC, keyed with the session's token, is the CSRF token.
const CSRF_MESSAGE: &[u8] = b"quorate csrf";

/// The user of the current request. It dereferences to [`ConsoleUser`], which makes the calls.
#[derive(Clone)]
pub(super) struct Session {
    user: ConsoleUser,
    api: ConsoleApi,
    csrf_key: HmacKey,
}

impl Session {
    /// Returns the session of a cookie's token, or else of a bearer token in `authorization`. An
    /// invalid cookie is ignored, but an invalid bearer token is an error.
    pub(super) async fn resume(
        api: &ConsoleApi,
        cookie: &str,
        authorization: &[u8],
    ) -> Result<Option<Self>, RpcError> {
        let (user, secret) = match api.authenticate(cookie).await {
            Some(user) => (Some(user), cookie.as_bytes()),
            None => (api.authenticate_bearer(authorization).await?, authorization),
        };
        Ok(user.map(|user| Self { user, api: api.clone(), csrf_key: HmacKey::new(secret) }))
    }

    /// Returns the legal name of the node.
    pub(super) fn legal_name(&self) -> &X500Name {
        self.api.legal_name()
    }

    /// Returns whether all pages are available, and not only those of the operations port.
    pub(super) fn is_on_web_port(&self) -> bool {
        self.api.port == ConsolePort::Web
    }

    /// Returns the value for the `csrf` field, which every POST form must have.
    pub(super) fn csrf_token(&self) -> String {
        self.csrf_key.hash(CSRF_MESSAGE).to_string()
    }

    pub(super) fn is_csrf_token(&self, text: &str) -> bool {
        text.parse().is_ok_and(|token| self.csrf_key.verify(CSRF_MESSAGE, &token))
    }
}

impl Deref for Session {
    type Target = ConsoleUser;

    fn deref(&self) -> &ConsoleUser {
        &self.user
    }
}

impl<S: Sync> FromRequestParts<S> for Session {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        parts.extensions.get().cloned().ok_or(StatusCode::FORBIDDEN)
    }
}

impl From<RpcError> for PageError {
    fn from(error: RpcError) -> Self {
        let status = StatusCode::from_u16(error.code.http_status());
        let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { remedy: error.remedy, ..Self::new(status, error.message) }
    }
}

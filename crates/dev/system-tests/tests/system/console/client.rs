//! An HTTP client for a local node's console.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a page, in bytes.
const MAX_PAGE_BYTES: usize = 16 * 1024 * 1024;

/// A client of the console on a port of 127.0.0.1. It does not follow redirects.
#[derive(Debug, Clone, Default)]
pub(super) struct ConsoleClient {
    /// The web or operations port. Change it to continue the session on another instance.
    pub(super) port: u16,
    /// The headers of every request, which include the session cookie.
    pub(super) headers: HeaderMap,
    /// The CSRF token that is added to every form.
    pub(super) csrf_token: String,
}

/// A response of the console.
#[derive(Debug)]
pub(super) struct ConsoleResponse {
    /// The HTTP status code.
    pub(super) status: u16,
    /// The response headers.
    pub(super) headers: HeaderMap,
    /// The HTML text.
    pub(super) body: String,
}

impl ConsoleResponse {
    /// Returns the first value of a header, or an empty string.
    pub(super) fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or("")
    }
}

impl ConsoleClient {
    /// Creates a client without a session.
    pub(super) fn anonymous(port: u16) -> Self {
        Self { port, ..Self::default() }
    }

    /// Creates a client with a session. Fails if the node rejects the login.
    pub(super) async fn log_in(port: u16, user: &str, password: &str) -> Result<Self> {
        let mut client = Self::anonymous(port);
        let response = client.post("login", &[("user", user), ("password", password)]).await?;
        ensure!(response.status == 303, "cannot log in: {response:?}");
        let cookie = response.header("set-cookie").split(';').next();
        client.headers.insert("cookie", cookie.unwrap_or_default().parse()?);
        let home = client.get("").await?;
        let page = if home.status == 303 {
            client.page(home.header("location")).await?
        } else {
            home.body
        };
        let token = page.split_once(r#"name="csrf" value=""#);
        let token = token.and_then(|(_, rest)| rest.split('"').next());
        client.csrf_token = token.context("the page has no CSRF token")?.to_owned();
        Ok(client)
    }

    /// Returns the HTML of a page, such as `flows?state=paused`. Fails unless the status is 200.
    pub(super) async fn page(&self, page: &str) -> Result<String> {
        let ConsoleResponse { status, body, .. } = self.get(page).await?;
        ensure!(status == 200, "/console/{page} returned {status}: {body}");
        Ok(body)
    }

    /// Sends a GET request for a page.
    pub(super) async fn get(&self, page: &str) -> Result<ConsoleResponse> {
        self.send("GET", page, String::new()).await
    }

    /// Submits a form to a page.
    pub(super) async fn post(
        &self,
        page: &str,
        fields: &[(&str, &str)],
    ) -> Result<ConsoleResponse> {
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("csrf", &self.csrf_token)
            .extend_pairs(fields)
            .finish();
        self.send("POST", page, form).await
    }

    async fn send(&self, method: &str, page: &str, form: String) -> Result<ConsoleResponse> {
        let url = format!("http://127.0.0.1:{}/console/{page}", self.port);
        let mut request = Request::builder()
            .method(method)
            .uri(&url)
            .header("content-type", "application/x-www-form-urlencoded")
            .body(Body::from(form))?;
        request.headers_mut().extend(self.headers.clone());
        let exchange = async {
            let client = Client::builder(TokioExecutor::new()).build_http();
            let (parts, body) = client.request(request).await?.into_parts();
            let body = to_bytes(Body::new(body), MAX_PAGE_BYTES).await?;
            Ok(ConsoleResponse {
                status: parts.status.as_u16(),
                headers: parts.headers,
                body: String::from_utf8(body.into())?,
            })
        };
        let response = tokio::time::timeout(TIMEOUT, exchange).await;
        response.with_context(|| format!("timed out fetching {url}"))?
    }
}

//! Performs the HTTP requests of flows, as one side effect per configured endpoint.
//!
//! The application is not trusted. It chooses only the method, a path below the endpoint's URL, the
//! query and the body. Errors reach its journal, so they contain neither the URL nor a header.
//! Retries are left to the flow state machine.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Method};
use futures::future::BoxFuture;
use quorate_flow::{
    FlowError, HTTP_EFFECT_SUFFIX, HostError, HttpMethod, HttpRequest, HttpResponse, SideEffect,
};
use quorate_runtime::http_client::{HttpClient, HttpError, HttpUrl};
use quorate_runtime::tasks::error_chain;
use serde_json::{Value, json};

/// The header that is the same in all attempts at one request.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
const MAX_URL_BYTES: usize = 8 * 1024;
const MAX_REQUEST_BYTES: usize = 1024 * 1024;
/// The statuses with which a server or a gateway reports a temporary condition.
const RETRIED_STATUSES: [u16; 5] = [408, 429, 502, 503, 504];
/// A shorter word of a secret header, such as `Bearer`, could occur in a response by chance.
const MIN_SECRET_BYTES: usize = 8;

/// One entry of the `httpEndpoints` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpEndpoint {
    /// The names of the application and of the endpoint, as in `oracle.rates`.
    pub name: String,
    /// The URL that all requests start with. It has no query.
    pub url: HttpUrl,
    /// The headers of every request. Secret values are marked as sensitive.
    pub headers: HeaderMap,
    /// A PEM file with the roots of the server's certificate, instead of the system's roots.
    pub ca_certificates: Option<PathBuf>,
    /// The time limit of one attempt.
    pub timeout: Duration,
    /// The size limit of a response body.
    pub max_response_bytes: usize,
}

/// The side effect that sends requests to one endpoint.
#[derive(Clone)]
pub struct HttpEffect {
    endpoint: Arc<HttpEndpoint>,
    client: HttpClient,
}

impl HttpEffect {
    /// Fails if the endpoint's CA file cannot be loaded.
    pub fn new(endpoint: &HttpEndpoint) -> Result<Self, HttpError> {
        Ok(Self {
            client: HttpClient::new(endpoint.timeout, endpoint.ca_certificates.as_deref())?,
            endpoint: Arc::new(endpoint.clone()),
        })
    }

    /// Returns the name under which flows request this side effect.
    pub fn name(&self) -> String {
        format!("{}{HTTP_EFFECT_SUFFIX}", self.endpoint.name)
    }

    fn describe(&self, reason: impl ToString) -> String {
        let name = &self.endpoint.name;
        let reason = reason.to_string();
        format!("the request to httpEndpoints.{name} failed: {reason}")
    }

    fn failure(&self, reason: impl ToString) -> HostError {
        FlowError::internal(self.describe(reason)).into()
    }

    fn url(&self, request: &HttpRequest) -> Result<HttpUrl, HostError> {
        let base = &self.endpoint.url;
        let path = request.path.strip_prefix('/').unwrap_or(&request.path);
        if !path.split_terminator('/').all(is_plain_segment) {
            return Err(self.failure(
                "each segment of the path must consist of ASCII letters, digits and -._~:@,=+, \
                 and not only of dots",
            ));
        }
        let mut url = match path {
            "" => base.as_url().clone(),
            _ => base.join(path).as_url().clone(),
        };
        if !request.query.is_empty() {
            url.query_pairs_mut().extend_pairs(&request.query);
        }
        if url.as_str().len() > MAX_URL_BYTES {
            return Err(self.failure(format!("the URL exceeds {MAX_URL_BYTES} bytes")));
        }
        url.as_str().parse().map_err(|error| self.failure(error))
    }

    /// Returns whether the server has repeated a credential, as some error pages do.
    fn reveals_secret(&self, body: &str) -> bool {
        let secrets = self.endpoint.headers.values().filter(|it| it.is_sensitive());
        let secrets = secrets.flat_map(|value| str::from_utf8(value.as_bytes()));
        let mut words = secrets.flat_map(str::split_whitespace);
        words.any(|word| word.len() >= MIN_SECRET_BYTES && body.contains(word))
    }

    async fn send(self, key: String, arguments: Value) -> Result<Value, HostError> {
        let request: HttpRequest =
            serde_json::from_value(arguments).map_err(|e| self.failure(e))?;
        let url = self.url(&request)?;
        let mut headers = self.endpoint.headers.clone();
        headers.insert(IDEMPOTENCY_KEY, key.parse().map_err(|e| self.failure(e))?);
        if request.body.is_some() {
            let json = HeaderValue::from_static("application/json");
            headers.entry(CONTENT_TYPE).or_insert(json);
        }
        let body = request.body.unwrap_or_default().into_bytes();
        if body.len() > MAX_REQUEST_BYTES {
            return Err(self.failure(format!("the body exceeds {MAX_REQUEST_BYTES} bytes")));
        }
        let method = match request.method {
            HttpMethod::Get => Method::GET,
            HttpMethod::Post => Method::POST,
            HttpMethod::Put => Method::PUT,
            HttpMethod::Patch => Method::PATCH,
            HttpMethod::Delete => Method::DELETE,
        };
        let limit = self.endpoint.max_response_bytes;
        let transient = |reason: &str| HostError::Transient(self.describe(reason));
        let response = self.client.send(method, &url, headers, body, limit).await;
        let response = response.map_err(|error| match error {
            HttpError::TooLarge(..) => {
                self.failure(format!("the response exceeds maxResponseSize, {limit} bytes"))
            }
            HttpError::Request(_, cause) => transient(&error_chain(&*cause)),
            _ => transient("this system has no CA certificates; set caCertificatesPath"),
        })?;
        let status = response.status().as_u16();
        if RETRIED_STATUSES.contains(&status) {
            return Err(transient(&format!("the server returned status {status}")));
        }
        let body = String::from_utf8_lossy(response.body()).into_owned();
        if self.reveals_secret(&body) {
            let reason = format!("the response (status {status}) contains a secret header's value");
            return Err(self.failure(reason));
        }
        Ok(json!(HttpResponse { status, body }))
    }
}

/// Allows only characters that need no encoding. Servers and proxies differ in how they interpret
/// `%2e%2e`, `..;`, backslashes and empty segments, and some would leave the base path.
fn is_plain_segment(segment: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~:@,=+".contains(&byte);
    segment.bytes().all(is_plain) && segment.bytes().any(|byte| byte != b'.')
}

impl SideEffect for HttpEffect {
    fn perform(
        &self,
        key: String,
        arguments: Value,
    ) -> BoxFuture<'static, Result<Value, HostError>> {
        Box::pin(self.clone().send(key, arguments))
    }
}

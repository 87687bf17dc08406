//! HTTP requests from flows. Each endpoint that the operator configures is a side effect of its
//! application. The node validates the request, and adds the base URL and the headers.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Context;
use crate::error::FlowError;

/// The text that follows an endpoint's name in the name of its side effect.
pub const HTTP_EFFECT_SUFFIX: &str = ".http";

/// The method of an [`HttpRequest`], as defined in RFC 9110 and RFC 5789.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum HttpMethod {
    /// Reads a resource.
    Get,
    /// Submits data to a resource.
    Post,
    /// Replaces a resource.
    Put,
    /// Changes part of a resource.
    Patch,
    /// Removes a resource.
    Delete,
}

/// The argument of [`Context::http`].
// A flow's journal holds a hash of the JSON form, so a new field must be omitted at its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpRequest {
    /// The request method.
    pub method: HttpMethod,
    /// The path below the endpoint's URL, such as `rates/GBP`, or empty for that URL itself. Its
    /// segments may contain ASCII letters, digits and `-._~:@,=+`, but not only dots.
    pub path: String,
    /// The names and values of the query parameters. The node encodes them.
    pub query: Vec<(String, String)>,
    /// The body. Its content type is `application/json`, unless the operator sets another.
    pub body: Option<String>,
}

impl HttpRequest {
    /// Creates a request without query parameters or a body.
    pub fn new(method: HttpMethod, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), query: Vec::new(), body: None }
    }

    /// Creates a `GET` request.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(HttpMethod::Get, path)
    }

    /// Creates a `POST` request.
    pub fn post(path: impl Into<String>) -> Self {
        Self::new(HttpMethod::Post, path)
    }

    /// Appends a query parameter.
    #[must_use]
    pub fn query(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.query.push((name.into(), value.into()));
        self
    }

    /// Sets the body to the JSON form of `value`. Fails if `value` has none.
    pub fn json(mut self, value: &impl Serialize) -> Result<Self, FlowError> {
        let body = serde_json::to_string(value)
            .map_err(|e| FlowError::internal(format!("cannot serialise an HTTP body: {e}")))?;
        self.body = Some(body);
        Ok(self)
    }
}

/// The result of [`Context::http`]. Response headers are not available to flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpResponse {
    /// The status code, such as 200.
    pub status: u16,
    /// The body. Bytes that are not UTF-8 are replaced by U+FFFD.
    pub body: String,
}

impl HttpResponse {
    /// Decodes the body from JSON. Fails unless the status is 2xx. Counterparties do not see the
    /// text of the error.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, FlowError> {
        if !(200..300).contains(&self.status) {
            let reason = format!("the HTTP endpoint returned status {}", self.status);
            return Err(FlowError::internal(reason));
        }
        serde_json::from_str(&self.body)
            .map_err(|e| FlowError::internal(format!("cannot decode an HTTP response: {e}")))
    }
}

impl Context {
    /// Sends a request to `endpoint`, such as `oracle.rates`, which the operator has configured as
    /// `httpEndpoints.oracle.rates`. The response is recorded for the flow's replay.
    ///
    /// The server may receive the request more than once, always with the same `Idempotency-Key`
    /// header. The node retries after connection errors, timeouts and the statuses 408, 429, 502,
    /// 503 and 504, and hospitalises the flow if they persist. It returns any other response, and
    /// never follows a redirect.
    ///
    /// # Errors
    /// Fails if the endpoint is not configured, the request is invalid, or the response is too
    /// large.
    pub async fn http(
        &self,
        endpoint: &str,
        request: &HttpRequest,
    ) -> Result<HttpResponse, FlowError> {
        let name = format!("{endpoint}{HTTP_EFFECT_SUFFIX}");
        self.side_effect(&name, request).await
    }
}

//! The operations endpoint, compatible with Fabric's.
//!
//! | path | method | response |
//! |---|---|---|
//! | `/healthz` | GET | 200 `{"status":"OK","time":…}`, or 503 with `failed_checks` |
//! | `/version` | GET | `{"CommitSHA":…,"Version":…}` |
//! | `/logspec` | GET, PUT | `{"spec":"orderer.consensus.etcdraft=debug:info"}`, or 204 after a change |
//! | `/metrics` | any | Prometheus text, only if `Metrics.Provider` is `prometheus` |
//! | `/healthz/detailed` | GET | Quorate only: checks, certificates and channels, see [`status`](quorate_orderer_admin::status) |
//! | `/readyz` | GET | Quorate only: 200 if ready for traffic, otherwise 503, with details in JSON |
//!
//! With TLS enabled, `/logspec`, `/metrics` and `/healthz/detailed` require a client certificate
//! and return 401 without one. The other paths need none, so that load balancers can use them. Log
//! specifications use Fabric's syntax.
//!
//! This module holds Fabric's access rules and error responses. The handlers that all servers have
//! in common are those of [`Operations`].

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use futures::future::BoxFuture;
use hyper::{Method, Request, StatusCode, header};
use quorate_orderer_admin::status::OrdererOverview;
use quorate_runtime::operations::{MAX_BODY_BYTES, Operations};
use quorate_runtime::telemetry::{LogSpec, SpecError};
use quorate_runtime::{Entropy, go_json};
use serde_json::{Value, json};

use crate::metrics::OrdererMetrics;
use crate::transport::https::{
    BodyError, ConnectionSecurity, REQUEST_ID_HEADER, not_found, read_body, set_request_id,
};

/// A function that produces the orderer's status report for `/healthz/detailed`.
pub(crate) type OverviewProvider =
    Arc<dyn Fn() -> BoxFuture<'static, OrdererOverview> + Send + Sync>;

/// The state that the operations endpoint reports and modifies.
#[derive(Clone)]
pub(crate) struct OperationsApi {
    /// The health checks, readiness, log levels and version.
    pub shared: Operations,
    /// Produces the response of `/healthz/detailed`.
    pub overview: OverviewProvider,
    /// The metrics that `/metrics` returns, or `None` if the metrics provider is not Prometheus.
    pub metrics: Option<OrdererMetrics>,
    /// The source of randomness for request IDs.
    pub entropy: Entropy,
}

impl OperationsApi {
    /// Builds the operations endpoint's router. Serve it with `https::serve`.
    pub(crate) fn router(self) -> Router {
        let operations = Arc::new(self);
        Router::new().fallback(
            move |Extension(security): Extension<ConnectionSecurity>, request: Request<Body>| {
                let operations = operations.clone();
                async move { operations.handle(security, request).await }
            },
        )
    }

    async fn handle(&self, security: ConnectionSecurity, request: Request<Body>) -> Response {
        let path = request.uri().path();
        let requires_certificate = matches!(path, "/logspec" | "/metrics" | "/healthz/detailed");
        let anonymous_tls = ConnectionSecurity::Tls { has_client_certificate: false };
        if requires_certificate && security == anonymous_tls {
            return StatusCode::UNAUTHORIZED.into_response();
        }
        let id = request.headers().get(REQUEST_ID_HEADER).cloned();
        let method = request.method().clone();
        let invalid_method = || format!("invalid request method: {method}");
        let mut response = match (path, &method) {
            ("/healthz", &Method::GET) => self.shared.healthz(&[]).await,
            // Always return 200, because this path is a report and not a health check.
            ("/healthz/detailed", &Method::GET) => {
                go_json::line_response(StatusCode::OK, &(self.overview)().await)
            }
            ("/readyz", &Method::GET) => self.shared.readyz(),
            ("/healthz" | "/healthz/detailed" | "/readyz", _) => {
                StatusCode::METHOD_NOT_ALLOWED.into_response()
            }
            ("/version", &Method::GET) => self.shared.version(),
            ("/version", _) => {
                go_json::response(StatusCode::BAD_REQUEST, &json!({"Error": invalid_method()}))
            }
            ("/logspec", &Method::GET) => self.shared.logspec(),
            ("/logspec", &Method::PUT) => match self.set_logspec(request.into_body()).await {
                Ok(()) => StatusCode::NO_CONTENT.into_response(),
                Err(error) => go_json::error_response(StatusCode::BAD_REQUEST, error),
            },
            ("/logspec", _) => go_json::error_response(StatusCode::BAD_REQUEST, invalid_method()),
            ("/metrics", _) => match &self.metrics {
                Some(metrics) => metrics_response(metrics),
                None => return not_found(),
            },
            _ => return not_found(),
        };
        set_request_id(&mut response, id, &self.entropy);
        response
    }

    async fn set_logspec(&self, body: Body) -> Result<(), LogSpecError> {
        let body = read_body(body, MAX_BODY_BYTES).await?;
        let spec = LogSpec::fabric(&parse_log_spec(&body)?)?;
        tracing::info!(
            target: "flogging.httpadmin",
            %spec,
            "log levels changed through the operations endpoint"
        );
        self.shared.logs.set(spec);
        Ok(())
    }
}

/// The reason why a `PUT /logspec` request is rejected. The client receives the message.
#[derive(Debug, thiserror::Error)]
enum LogSpecError {
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("EOF")]
    Empty,
    #[error("the request body is not valid JSON: {0}")]
    Json(serde_json::Error),
    #[error("json: cannot unmarshal {0} into Go value of type httpadmin.LogSpec")]
    NotAnObject(&'static str),
    #[error("json: cannot unmarshal {0} into Go struct field LogSpec.spec of type string")]
    NotAString(&'static str),
    #[error(transparent)]
    Spec(#[from] SpecError),
}

fn metrics_response(metrics: &OrdererMetrics) -> Response {
    metrics.count_scrape();
    let content_type = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
    ([(header::CONTENT_TYPE, content_type)], metrics.render()).into_response()
}

/// Extracts the log specification from a JSON request body, with the leniency and error messages of
/// Go's JSON decoder. Trailing data and unknown fields are ignored, field names are
/// case-insensitive, and `null` yields an empty string.
fn parse_log_spec(body: &[u8]) -> Result<String, LogSpecError> {
    let go_type_name = |value: &Value| match value {
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Null | Value::Object(_) => "object",
    };
    let mut values = serde_json::Deserializer::from_slice(body).into_iter::<Value>();
    let value = match values.next() {
        None => return Err(LogSpecError::Empty),
        Some(Ok(value)) => value,
        Some(Err(error)) if error.is_eof() => return Err(BodyError::Incomplete.into()),
        Some(Err(error)) => return Err(LogSpecError::Json(error)),
    };
    let members = match value {
        Value::Object(members) => members,
        Value::Null => return Ok(String::new()),
        other => return Err(LogSpecError::NotAnObject(go_type_name(&other))),
    };
    let mut members = members.into_iter();
    match members.find(|(name, _)| name.eq_ignore_ascii_case("spec")) {
        None | Some((_, Value::Null)) => Ok(String::new()),
        Some((_, Value::String(spec))) => Ok(spec),
        Some((_, other)) => Err(LogSpecError::NotAString(go_type_name(&other))),
    }
}

#[cfg(test)]
mod tests;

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

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use futures::future::BoxFuture;
use hyper::{Method, Request, StatusCode, header};
use quorate_orderer_admin::status::OrdererOverview;
use quorate_runtime::operations::{Health, Readiness, Version};
use quorate_runtime::telemetry::{LogControl, LogSpec};
use quorate_runtime::{Clock, Entropy};
use serde::Serialize;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::metrics::OrdererMetrics;
use crate::transport::https::{
    ConnectionSecurity, REQUEST_ID_HEADER, go_json, json_error, json_response, new_request_id,
    not_found, read_body,
};

/// The maximum size of a request body, in bytes. The only body accepted is a log specification.
const MAX_BODY_BYTES: usize = 16 * 1024;

/// A function that produces the orderer's current status overview.
pub type OverviewProvider = Arc<dyn Fn() -> BoxFuture<'static, OrdererOverview> + Send + Sync>;

/// The state that the operations endpoint reports and modifies.
#[derive(Clone)]
pub struct OperationsApi {
    /// The health checks that `/healthz` runs.
    pub health: Health,
    /// The readiness report that `/readyz` returns.
    pub readiness: Readiness,
    /// Produces the response of `/healthz/detailed`.
    pub overview: OverviewProvider,
    /// The metrics that `/metrics` returns, or `None` if the metrics provider is not Prometheus.
    pub metrics: Option<OrdererMetrics>,
    /// The log levels that `/logspec` reads and sets.
    pub logs: LogControl,
    /// The version and commit that `/version` returns.
    pub version: Version,
    /// The clock that provides the timestamps in responses.
    pub clock: Clock,
    /// The source of randomness for request IDs.
    pub entropy: Entropy,
}

impl OperationsApi {
    /// Builds the operations endpoint's router. Serve it with
    /// `https::serve`.
    pub fn router(self) -> Router {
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
        if requires_certificate
            && security
                == (ConnectionSecurity::Tls {
                    has_client_certificate: false,
                })
        {
            return StatusCode::UNAUTHORIZED.into_response();
        }
        let id = request.headers().get(REQUEST_ID_HEADER).cloned();
        let mut response = match path {
            "/healthz" => self.healthz(request.method()).await,
            "/healthz/detailed" => {
                let method = request.method().clone();
                self.healthz_detailed(&method).await
            }
            "/version" => self.version(request.method()),
            "/logspec" => self.logspec(request).await,
            "/readyz" => self.readyz(request.method()),
            "/metrics" => match &self.metrics {
                Some(metrics) => metrics_response(metrics),
                None => return not_found(),
            },
            _ => return not_found(),
        };
        let id = id.or_else(|| new_request_id(&self.entropy).parse().ok());
        if let Some(id) = id {
            response.headers_mut().insert(REQUEST_ID_HEADER, id);
        }
        response
    }

    async fn healthz(&self, method: &Method) -> Response {
        #[derive(Serialize)]
        struct FailedCheck {
            component: String,
            reason: String,
        }
        #[derive(Serialize)]
        struct HealthBody {
            status: &'static str,
            time: String,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            failed_checks: Vec<FailedCheck>,
        }
        if method != Method::GET {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        let failed_checks: Vec<FailedCheck> = self
            .health
            .run()
            .await
            .into_iter()
            .filter_map(|(component, outcome)| {
                let reason = outcome.err()?;
                Some(FailedCheck { component, reason })
            })
            .collect();
        let (code, status) = if failed_checks.is_empty() {
            (StatusCode::OK, "OK")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "Service Unavailable")
        };
        let time =
            OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.clock.now_micros()) * 1000)
                .ok()
                .and_then(|time| time.format(&Rfc3339).ok())
                .unwrap_or_default();
        json_response(
            code,
            go_json(&HealthBody {
                status,
                time,
                failed_checks,
            }),
        )
    }

    async fn healthz_detailed(&self, method: &Method) -> Response {
        if *method != Method::GET {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        // Always return 200, because this path is an informational report and not a health check.
        json_response(StatusCode::OK, go_json(&(self.overview)().await) + "\n")
    }

    fn version(&self, method: &Method) -> Response {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct ResponseBody<'a> {
            #[serde(rename = "CommitSHA")]
            commit: &'a str,
            version: &'a str,
        }
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct ErrorBody {
            error: String,
        }
        if method != Method::GET {
            let error = format!("invalid request method: {method}");
            return json_response(StatusCode::BAD_REQUEST, go_json(&ErrorBody { error }));
        }
        json_response(
            StatusCode::OK,
            go_json(&ResponseBody {
                commit: &self.version.commit,
                version: &self.version.version,
            }),
        )
    }

    fn readyz(&self, method: &Method) -> Response {
        if method != Method::GET {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        let report = self.readiness.report();
        let status = if report.ready {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        };
        json_response(status, go_json(&report.to_json()))
    }

    async fn logspec(&self, request: Request<Body>) -> Response {
        #[derive(Serialize)]
        struct ResponseBody {
            spec: String,
        }
        match *request.method() {
            Method::GET => {
                let spec = self.logs.spec().to_string();
                json_response(StatusCode::OK, go_json(&ResponseBody { spec }) + "\n")
            }
            Method::PUT => {
                let body = match read_body(request.into_body(), MAX_BODY_BYTES).await {
                    Ok(body) => body,
                    Err(error) => return json_error(StatusCode::BAD_REQUEST, error),
                };
                let spec = parse_log_spec(&body)
                    .and_then(|text| LogSpec::fabric(&text).map_err(|error| error.to_string()));
                match spec {
                    Ok(spec) => {
                        tracing::info!(target: "flogging.httpadmin", %spec, "log levels changed through the operations endpoint");
                        self.logs.set(spec);
                        StatusCode::NO_CONTENT.into_response()
                    }
                    Err(error) => json_error(StatusCode::BAD_REQUEST, error),
                }
            }
            ref other => json_error(
                StatusCode::BAD_REQUEST,
                format_args!("invalid request method: {other}"),
            ),
        }
    }
}

fn metrics_response(metrics: &OrdererMetrics) -> Response {
    metrics.count_scrape();
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8; escaping=underscores",
        )],
        metrics.render(),
    )
        .into_response()
}

/// Extracts the log specification from a JSON request body, with the leniency and error messages of
/// Go's JSON decoder. Trailing data and unknown fields are ignored, field names are
/// case-insensitive, and `null` yields an empty string.
fn parse_log_spec(body: &[u8]) -> Result<String, String> {
    let go_type_name = |value: &Value| match value {
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Null | Value::Object(_) => "object",
    };
    let value = match serde_json::Deserializer::from_slice(body)
        .into_iter::<Value>()
        .next()
    {
        None => return Err("EOF".to_owned()),
        Some(Ok(value)) => value,
        Some(Err(error)) if error.is_eof() => return Err("unexpected EOF".to_owned()),
        Some(Err(error)) => return Err(format!("the request body is not valid JSON: {error}")),
    };
    let members = match value {
        Value::Object(members) => members,
        Value::Null => return Ok(String::new()),
        other => {
            return Err(format!(
                "json: cannot unmarshal {} into Go value of type httpadmin.LogSpec",
                go_type_name(&other)
            ));
        }
    };
    match members
        .into_iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("spec"))
    {
        None | Some((_, Value::Null)) => Ok(String::new()),
        Some((_, Value::String(spec))) => Ok(spec),
        Some((_, other)) => Err(format!(
            "json: cannot unmarshal {} into Go struct field LogSpec.spec of type string",
            go_type_name(&other)
        )),
    }
}

#[cfg(test)]
mod tests;

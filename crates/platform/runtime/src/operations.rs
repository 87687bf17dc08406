//! The operations HTTP endpoint for load balancers, Prometheus and operators. It uses Hyperledger
//! Fabric's formats.
//!
//! | path | method | response |
//! |---|---|---|
//! | `/healthz` | GET | 200 `{"status":"OK","time":…}`, or 503 with `failed_checks`. `?exclude=NAME` ignores a check |
//! | `/healthz/detailed` | GET | the result of every check, and the readiness report |
//! | `/readyz` | GET | 200 if the process should receive traffic, otherwise 503, with details in JSON. With `?standby=ok`, also 200 on a standby without a failure |
//! | `/metrics` | GET | the Prometheus text format |
//! | `/logspec` | GET, PUT | `{"spec":"messaging=debug:info"}`, or 204 after a change, which needs [a token](LogControl::with_token_in) |
//! | `/version` | GET | `{"CommitSHA":…,"Version":…}` |
//!
//! *Healthy* means that no operator action is needed. *Ready* means that the process should receive
//! traffic. A standby is healthy but not ready. A supervisor that restarts unhealthy processes
//! should exclude the checks that a restart cannot fix.
//! Both health paths list any `warnings`, which never change the status code.
//!
//! Components register their checks with [`Health`], and the code that manages the process's role
//! sets the [`Readiness`] report. The endpoint is available in every role. It opens before the
//! other listeners and closes after them.
//!
//! The node and the firewall serve [`Operations::router`] behind [`require_token`]. The orderer
//! dispatches requests itself, because Fabric's access rules and error responses differ, and calls
//! the same handlers.

mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub use self::token::{decode_token, require_token};
pub use crate::health::{CheckError, CheckResult, Health, describe_check};
use crate::http::ClientAddress;
use crate::listener::{BindError, Listener};
use crate::tasks::lock;
use crate::telemetry::{AUDIT_TARGET, LogControl, MAX_CHANGES_PER_MINUTE, MIN_TOKEN_BYTES};
use crate::{Clock, Metrics, Tasks, go_json};

/// The maximum size of a request body, in bytes. The only body is the logging specification sent to
/// `/logspec`.
pub const MAX_BODY_BYTES: usize = 16 * 1024;

/// The time allowed for a client to send the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The field of a readiness report that describes a failure. A healthy standby does not have it.
pub const FAILURE_KEY: &str = "failure";

/// Reports whether the process should receive traffic, with details about its state.
#[derive(Debug, Clone, PartialEq)]
pub struct ReadinessReport {
    /// Whether the process should receive traffic. `/readyz` returns 200 if true and 503 if false.
    pub ready: bool,
    /// The process state as one word, such as `starting`, `active`, `standby` or `stopping`.
    pub status: String,
    /// Additional fields of the `/readyz` JSON response, such as the lease holder or the time until
    /// takeover.
    pub detail: Map<String, Value>,
}

impl ReadinessReport {
    /// Creates a `/readyz` report with only the ready flag and the status word.
    pub fn new(ready: bool, status: impl Into<String>) -> Self {
        Self { ready, status: status.into(), detail: Map::new() }
    }

    /// Adds a field to the JSON body of the `/readyz` response.
    pub fn with_detail(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.detail.insert(name.into(), value.into());
        self
    }

    /// Returns the JSON body of the `/readyz` response.
    pub fn to_json(&self) -> Value {
        let mut body = Map::new();
        body.insert("status".to_owned(), Value::from(self.status.clone()));
        body.insert("ready".to_owned(), Value::from(self.ready));
        for (name, value) in &self.detail {
            body.entry(name.clone()).or_insert_with(|| value.clone());
        }
        Value::Object(body)
    }
}

type Reporter = Arc<dyn Fn() -> ReadinessReport + Send + Sync>;

/// The readiness state of a process. Cheap to clone. The initial state is not ready, with the
/// status `starting`.
#[derive(Clone)]
pub struct Readiness {
    reporter: Arc<Mutex<Reporter>>,
}

impl Readiness {
    /// Creates a readiness state that reports not ready, with the status `starting`.
    pub fn new() -> Self {
        let starting: Reporter = Arc::new(|| ReadinessReport::new(false, "starting"));
        Self { reporter: Arc::new(Mutex::new(starting)) }
    }

    /// Sets a fixed readiness report, which applies until it is replaced.
    pub fn set(&self, report: ReadinessReport) {
        self.set_reporter(move || report.clone());
    }

    /// Sets a function that computes the readiness report for each request, for details that change
    /// over time. The function must not block.
    pub fn set_reporter(&self, reporter: impl Fn() -> ReadinessReport + Send + Sync + 'static) {
        *lock(&self.reporter) = Arc::new(reporter);
    }

    /// Returns the current readiness report.
    pub fn report(&self) -> ReadinessReport {
        let reporter = lock(&self.reporter).clone();
        reporter()
    }
}

impl Default for Readiness {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.report().fmt(f)
    }
}

/// The build information that `/version` returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The release version of the binary.
    pub version: String,
    /// The Git commit that the binary was built from, or an empty string.
    pub commit: String,
}

/// The health checks, readiness, metrics, log levels and version that the operations HTTP endpoint
/// serves.
#[derive(Debug, Clone)]
pub struct Operations {
    /// The health checks served at `/healthz`.
    pub health: Health,
    /// The readiness state served at `/readyz`.
    pub readiness: Readiness,
    /// The metrics registry served at `/metrics`.
    pub metrics: Metrics,
    /// The handle with which `/logspec` reads and changes log levels.
    pub logs: LogControl,
    /// The build information served at `/version`.
    pub version: Version,
    /// The clock for timestamps in responses.
    pub clock: Clock,
}

impl Operations {
    /// Returns the routes of the operations endpoint, for callers that run their own HTTP server.
    pub fn router(self) -> Router {
        Router::new()
            .route("/healthz", get(healthz))
            .route("/healthz/detailed", get(healthz_detailed))
            .route("/readyz", get(readyz))
            .route("/metrics", get(metrics))
            .route("/logspec", get(async |state: Shared| state.logspec()).put(write_logspec))
            .route("/version", get(async |state: Shared| state.version()))
            .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
            .with_state(Arc::new(self))
    }

    /// Binds `address` and serves the operations HTTP endpoint until `tasks` shuts down. Returns
    /// the bound address, including the assigned port.
    ///
    /// # Errors
    /// Returns an error if the address cannot be bound.
    pub async fn start(
        self,
        tasks: &Tasks,
        address: &str,
    ) -> Result<std::net::SocketAddr, BindError> {
        let server = Listener::bind("operations endpoint", address).await?;
        let local = server.address();
        crate::http::serve(server, tasks, self.router());
        Ok(local)
    }

    /// Handles `GET /healthz`, ignoring the checks of the `excluded` components.
    pub async fn healthz(&self, excluded: &[&str]) -> Response {
        // A struct keeps the fields in Fabric's order.
        #[derive(Serialize)]
        struct Body {
            status: &'static str,
            time: String,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            failed_checks: Vec<Value>,
            #[serde(skip_serializing_if = "BTreeSet::is_empty")]
            warnings: BTreeSet<&'static str>,
        }
        let outcomes = self.health.run_shared().await;
        let failed_checks: Vec<Value> = outcomes
            .iter()
            .filter(|(name, outcome)| outcome.is_err() && !excluded.contains(&name.as_str()))
            .map(|(name, outcome)| json!({"component": name, "reason": describe_check(outcome)}))
            .collect();
        let (code, status) = availability(failed_checks.is_empty());
        let body = Body {
            status,
            time: self.clock.rfc3339(),
            failed_checks,
            warnings: self.health.warnings(),
        };
        go_json::response(code, &body)
    }

    /// Handles `GET /readyz`.
    pub fn readyz(&self) -> Response {
        let report = self.readiness.report();
        go_json::response(availability(report.ready).0, &report.to_json())
    }

    /// Handles `GET /logspec`.
    pub fn logspec(&self) -> Response {
        let spec = self.logs.spec().to_string();
        go_json::line_response(StatusCode::OK, &json!({"spec": spec}))
    }

    /// Handles `GET /version`.
    pub fn version(&self) -> Response {
        let Version { version, commit } = &self.version;
        let body = json!({"CommitSHA": commit, "Version": version});
        go_json::response(StatusCode::OK, &body)
    }
}

type Shared = State<Arc<Operations>>;

fn availability(is_available: bool) -> (StatusCode, &'static str) {
    if is_available {
        (StatusCode::OK, "OK")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "Service Unavailable")
    }
}

async fn healthz(State(operations): Shared, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let excluded: Vec<&str> =
        query.split('&').filter_map(|part| part.strip_prefix("exclude=")).collect();
    operations.healthz(&excluded).await
}

async fn readyz(State(operations): Shared, RawQuery(query): RawQuery) -> Response {
    let report = operations.readiness.report();
    let can_take_over = report.status == "standby" && !report.detail.contains_key(FAILURE_KEY);
    let passes = report.ready || (can_take_over && query.as_deref() == Some("standby=ok"));
    go_json::response(availability(passes).0, &report.to_json())
}

async fn healthz_detailed(State(operations): Shared) -> Response {
    let outcomes = operations.health.run_shared().await;
    let (code, status) = availability(outcomes.values().all(Result::is_ok));
    let checks: BTreeMap<&String, String> =
        outcomes.iter().map(|(name, outcome)| (name, describe_check(outcome))).collect();
    let mut body = json!({
        "status": status,
        "time": operations.clock.rfc3339(),
        "checks": checks,
        "readiness": operations.readiness.report().to_json(),
    });
    let warnings = operations.health.warnings();
    if !warnings.is_empty() {
        body["warnings"] = json!(warnings);
    }
    go_json::response(code, &body)
}

async fn metrics(State(operations): Shared) -> Response {
    // The health checks are not exported, because they can delay a scrape by seconds.
    let report = operations.readiness.report();
    let help = "1 if /readyz returns 200, otherwise 0.";
    let ready = operations.metrics.gauge("quorate_ready", help);
    ready.set(report.ready.into());
    let help = "1 if /readyz reports a failure, otherwise 0.";
    let failed = operations.metrics.gauge("quorate_failed", help);
    failed.set(report.detail.contains_key(FAILURE_KEY).into());

    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
    (content_type, operations.metrics.render()).into_response()
}

#[derive(Deserialize)]
struct LogSpecRequest {
    spec: String,
}

async fn write_logspec(State(operations): Shared, request: Request) -> Response {
    let origin = request.extensions().get::<ClientAddress>().map(|client| client.0.to_string());
    let authorization = request.headers().get(header::AUTHORIZATION).cloned();
    let body = match tokio::time::timeout(BODY_TIMEOUT, Bytes::from_request(request, &())).await {
        Ok(Ok(body)) => body,
        Ok(Err(rejection)) => return rejection.into_response(),
        Err(_) => {
            let reason = "timed out reading the request body";
            return go_json::error_response(StatusCode::REQUEST_TIMEOUT, reason);
        }
    };
    let token = authorization.as_ref().and_then(|it| it.as_bytes().strip_prefix(b"Bearer "));
    if !operations.logs.accepts_token(token.unwrap_or_default()).await {
        let reason = format!(
            "changing log levels needs authorisation; put at least {MIN_TOKEN_BYTES} random \
             characters into logspec.token in the server's base directory, make the file \
             readable by the server, and send the header 'Authorization: Bearer TOKEN'"
        );
        let response = go_json::error_response(StatusCode::UNAUTHORIZED, reason);
        return ([(header::WWW_AUTHENTICATE, "Bearer")], response).into_response();
    }
    let bad_request = |reason: String| go_json::error_response(StatusCode::BAD_REQUEST, reason);
    let request: LogSpecRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => {
            return bad_request(format!(
                "the body must be {{\"spec\": \"<specification>\"}}: {error}"
            ));
        }
    };
    match request.spec.parse() {
        Ok(_) if !operations.logs.admit_change() => {
            let reason = format!(
                "the limit of {MAX_CHANGES_PER_MINUTE} changes of the log levels per minute, which \
                 protects the audit log, is reached; try again in a minute"
            );
            go_json::error_response(StatusCode::TOO_MANY_REQUESTS, reason)
        }
        Ok(spec) => {
            tracing::info!(target: AUDIT_TARGET, %spec, origin, "log levels changed with logspec.token");
            operations.logs.set(spec);
            let loggers = operations.logs.unmatched_loggers();
            if !loggers.is_empty() {
                tracing::warn!(
                    ?loggers,
                    "these loggers have not logged anything yet; check their names for typos"
                );
            }
            StatusCode::NO_CONTENT.into_response()
        }
        Err(error) => bad_request(format!("{error}")),
    }
}

#[cfg(test)]
mod tests;

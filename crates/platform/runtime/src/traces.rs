//! Exports OpenTelemetry spans over OTLP (HTTP with protobuf).
//!
//! Instrumented code builds a [`Span`] when an operation finishes and passes it to [`Traces`].
//! Recording never blocks: if the queue is full, the span is dropped and counted. A background task
//! sends spans in batches. An unreachable collector only causes spans to be lost. The exporter uses
//! plain HTTP, and relies on a collector on the same host for encryption.
//!
//! `opentelemetry-otlp` encodes, sends and retries the requests. The SDK's tracer and batch
//! processor are not used, because spans arrive with their ids already chosen, and because the
//! processor runs its own thread and does not expose the number of dropped spans.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use hyper::Uri;
use opentelemetry::trace::{SpanContext, SpanId, Status, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{Protocol, RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks};
use prometheus::IntCounter;
use tokio::sync::mpsc;
use tokio::time::sleep;

pub use opentelemetry::trace::SpanKind;

use crate::{Metrics, Shutdown, Tasks};

/// The maximum number of spans waiting to be exported.
const MAX_QUEUED_SPANS: usize = 8_192;

/// The maximum number of spans in one export request.
const MAX_BATCH_SPANS: usize = 512;

/// How long the exporter waits for more spans before it sends a partial batch.
const BATCH_DELAY: Duration = Duration::from_millis(500);

/// The timeout for sending one batch of trace spans to the collector, after which it is not
/// retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for exporting the queued spans after shutdown is requested.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const MAX_RETRIES: usize = 2;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum length of a trace span's attribute value, in characters. Longer values are
/// truncated.
const MAX_ATTRIBUTE_CHARS: usize = 256;

/// The URL at which an OTLP collector accepts spans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(Uri);

/// The error returned for an invalid address of an OpenTelemetry trace collector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{text}' is not a valid collector address: {reason}; use a URL such as \
     http://127.0.0.1:4318"
)]
pub struct EndpointError {
    text: String,
    reason: &'static str,
}

/// The default URL path at which collectors accept spans.
const TRACES_PATH: &str = "/v1/traces";

/// The default port of OTLP over HTTP.
const OTLP_HTTP_PORT: u16 = 4318;

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let invalid = |reason| EndpointError { text: text.chars().take(100).collect(), reason };
        if !text.starts_with("http://") {
            return Err(invalid(
                "only http:// is supported (use a local collector for encryption)",
            ));
        }
        let malformed =
            || invalid("the host is missing, or the URL contains whitespace or control characters");
        let uri: Uri = text.parse().map_err(|_| malformed())?;
        let (Some(authority), Some(host)) = (uri.authority(), uri.host().filter(|h| !h.is_empty()))
        else {
            return Err(malformed());
        };
        let port = match uri.port_u16() {
            Some(port) => port,
            None if authority == host => OTLP_HTTP_PORT,
            None => return Err(invalid("the port is invalid")),
        };
        let path = match uri.path_and_query().map(|path| path.as_str()) {
            None | Some("" | "/") => TRACES_PATH,
            Some(path) => path,
        };
        let url = format!("http://{host}:{port}{path}");
        url.parse().map(Self).map_err(|_| malformed())
    }
}

impl Endpoint {
    /// Returns whether the collector is on this machine.
    pub fn is_loopback(&self) -> bool {
        self.0.host().is_some_and(crate::net::is_loopback)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A finished, timed operation in a distributed trace.
#[derive(Debug, Clone, PartialEq)]
pub struct Span {
    /// The id of the trace that the span belongs to.
    pub trace_id: [u8; 16],
    /// The id of this span.
    pub span_id: [u8; 8],
    /// The id of the parent span, or `None` for a root span.
    pub parent_id: Option<[u8; 8]>,
    /// The name of the operation.
    pub name: String,
    /// The span's kind, such as server or producer.
    pub kind: SpanKind,
    /// The start and end times, in microseconds since the Unix epoch.
    pub times: (i64, i64),
    /// Key-value attributes of the operation. They must not contain secrets.
    pub attributes: Vec<(&'static str, String)>,
    /// The error message, if the operation failed.
    pub error: Option<String>,
}

impl From<Span> for SpanData {
    fn from(span: Span) -> Self {
        let time = |micros| UNIX_EPOCH + Duration::from_micros(u64::try_from(micros).unwrap_or(0));
        let (start, end) = span.times;
        Self {
            span_context: SpanContext::new(
                TraceId::from_bytes(span.trace_id),
                SpanId::from_bytes(span.span_id),
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: span.parent_id.map_or(SpanId::INVALID, SpanId::from_bytes),
            parent_span_is_remote: false,
            span_kind: span.kind,
            name: span.name.into(),
            start_time: time(start),
            end_time: time(end.max(start)),
            attributes: span.attributes.iter().map(attribute).collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span.error.map_or(Status::Unset, |error| Status::error(truncate(&error))),
            instrumentation_scope: InstrumentationScope::builder("quorate").build(),
        }
    }
}

fn attribute((key, value): &(&'static str, String)) -> KeyValue {
    KeyValue::new(*key, truncate(value))
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_ATTRIBUTE_CHARS).collect()
}

/// A handle for recording spans. Cheap to clone. If tracing is disabled, spans are discarded.
#[derive(Clone)]
pub struct Traces(Option<SpanSender>);

#[derive(Clone)]
struct SpanSender {
    queue: mpsc::Sender<Span>,
    dropped: IntCounter,
}

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_enabled() { "on" } else { "off" })
    }
}

impl Traces {
    /// Returns a handle that discards all spans.
    pub fn disabled() -> Self {
        Self(None)
    }

    /// Spawns a task in `tasks` that exports spans to `endpoint`. `resource` holds the attributes
    /// that describe the process, such as `service.name`.
    pub fn start(
        endpoint: Endpoint,
        resource: Vec<(&'static str, String)>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let dropped = metrics.counter(
            "quorate_traces_dropped_total",
            "Spans dropped because the collector was unreachable or too slow.",
        );
        let sent = metrics.counter("quorate_traces_sent_total", "Spans accepted by the collector.");
        // Explicit settings take precedence over `OTEL_*` variables, and the empty resource builder
        // does not read them.
        let retries = RetryPolicy::recommended()
            .with_max_retries(MAX_RETRIES)
            .with_initial_delay(RETRY_DELAY);
        let mut client = SpanExporter::builder()
            .with_http()
            .with_endpoint(endpoint.to_string())
            .with_protocol(Protocol::HttpBinary)
            .with_timeout(REQUEST_TIMEOUT)
            .with_retry_policy(retries)
            .build()
            .expect("the endpoint is a valid URL and the other settings are fixed");
        let resource = Resource::builder_empty().with_attributes(resource.iter().map(attribute));
        client.set_resource(&resource.build());
        let (queue, spans) = mpsc::channel(MAX_QUEUED_SPANS);
        let exporter =
            Exporter { endpoint, client, spans, in_flight: 0, sent, dropped: dropped.clone() };
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("traces", exporter.run(shutdown));
        Self(Some(SpanSender { queue, dropped }))
    }

    /// Returns whether tracing is enabled. Callers can skip building spans if it is not.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Queues a span for export, or drops it if the queue is full.
    pub fn record(&self, span: Span) {
        if let Some(sender) = &self.0
            && sender.queue.try_send(span).is_err()
        {
            sender.dropped.inc();
        }
    }
}

struct Exporter {
    endpoint: Endpoint,
    client: SpanExporter,
    spans: mpsc::Receiver<Span>,
    /// The number of spans in the export request that is being sent to the collector.
    in_flight: u64,
    sent: IntCounter,
    dropped: IntCounter,
}

impl Exporter {
    /// Exports trace spans until shutdown. Spans that are still unsent [`SHUTDOWN_TIMEOUT`] later
    /// are counted as dropped.
    async fn run(mut self, shutdown: Shutdown) {
        let deadline = async {
            shutdown.requested().await;
            sleep(SHUTDOWN_TIMEOUT).await;
        };
        tokio::select! {
            () = self.export_batches(&shutdown) => {}
            () = deadline => {}
        }
        self.spans.close();
        self.dropped.inc_by(self.in_flight + self.spans.len() as u64);
    }

    /// Exports spans in batches, until shutdown has been requested and the queue is empty.
    async fn export_batches(&mut self, shutdown: &Shutdown) {
        let mut outage_logged = false;
        loop {
            let mut batch = Vec::new();
            let fill = async {
                if self.spans.recv_many(&mut batch, MAX_BATCH_SPANS).await < MAX_BATCH_SPANS {
                    sleep(BATCH_DELAY).await;
                }
            };
            tokio::select! {
                () = shutdown.requested() => {}
                () = fill => {}
            }
            while batch.len() < MAX_BATCH_SPANS
                && let Ok(span) = self.spans.try_recv()
            {
                batch.push(span);
            }
            if batch.is_empty() {
                return;
            }
            self.in_flight = batch.len() as u64;
            let batch = batch.into_iter().map(SpanData::from).collect();
            let result = self.client.export(batch).await;
            let counter = if result.is_ok() { &self.sent } else { &self.dropped };
            counter.inc_by(std::mem::take(&mut self.in_flight));
            // Warn only once per outage, because only spans are lost.
            if let (Err(error), false) = (&result, outage_logged) {
                let collector = &self.endpoint;
                tracing::warn!(%collector, %error, "cannot export spans; dropping them");
            }
            outage_logged = result.is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed_and_validated() {
        for (text, expected) in [
            ("http://127.0.0.1:4318", "http://127.0.0.1:4318/v1/traces"),
            ("http://collector", "http://collector:4318/v1/traces"),
            ("http://[::1]/", "http://[::1]:4318/v1/traces"),
            ("http://c:80/otlp/v1/traces", "http://c:80/otlp/v1/traces"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), expected);
        }
        for text in ["https://c", "c:4318", "http://", "http://c:x", "http://a b"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_collector_loses_spans_without_delaying_shutdown() {
        let collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", collector.local_addr().unwrap());
        let metrics = Metrics::new();
        let tasks = Tasks::new("");
        let traces = Traces::start(url.parse().unwrap(), Vec::new(), &metrics, &tasks);
        let count = MAX_QUEUED_SPANS + 1;
        for _ in 0..count {
            traces.record(Span {
                trace_id: [1; 16],
                span_id: [2; 8],
                parent_id: None,
                name: "span".to_owned(),
                kind: SpanKind::Internal,
                times: (-1, i64::MAX),
                attributes: Vec::new(),
                error: None,
            });
        }
        assert!(tasks.stop(SHUTDOWN_TIMEOUT * 2).await.is_clean());
        let text = metrics.render();
        assert!(text.contains(&format!("dropped_total {count}\n")), "{text}");
    }
}

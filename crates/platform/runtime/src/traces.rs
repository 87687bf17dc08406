//! Exports OpenTelemetry spans over OTLP (HTTP with protobuf).
//!
//! Instrumented code builds a [`Span`] when an operation finishes and passes it to [`Traces`].
//! Recording never blocks: if the queue is full, the span is dropped and counted. A background task
//! sends spans in batches. An unreachable collector only causes spans to be lost. The exporter uses
//! plain HTTP, and relies on a collector on the same host for encryption.
//!
//! The few OTLP messages needed (OpenTelemetry's `traces.proto`, version 1) are encoded by hand,
//! because the SDK and its exporters would add their own clients and runtimes.

use std::fmt;
use std::io;
use std::str::FromStr;
use std::time::Duration;

use prometheus::IntCounter;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::{Metrics, Shutdown, Tasks};

/// The maximum number of spans waiting to be exported.
const MAX_QUEUED_SPANS: usize = 8_192;

/// The maximum number of spans in one export request.
const MAX_BATCH_SPANS: usize = 512;

/// How long the exporter waits for more spans before it sends a partial batch.
const BATCH_DELAY: Duration = Duration::from_millis(500);

/// The timeout for one export request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for an export request after shutdown is requested.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of attempts to send one batch.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of bytes read from the response's status line.
const MAX_STATUS_LINE_BYTES: u64 = 256;

/// Attribute values are truncated to this many characters.
const MAX_ATTRIBUTE_CHARS: usize = 256;

/// The address of an OTLP collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    host: String,
    port: u16,
    path: String,
}

/// The error returned for an invalid collector address.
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
        let invalid = |reason| EndpointError {
            text: text.chars().take(100).collect(),
            reason,
        };
        let Some(rest) = text.strip_prefix("http://") else {
            return Err(invalid(
                "only http:// is supported (use a local collector for encryption)",
            ));
        };
        let (authority, path) = match rest.split_once('/') {
            Some((authority, path)) => (authority, format!("/{path}")),
            None => (rest, String::new()),
        };
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => {
                let port = port.parse().map_err(|_| invalid("the port is invalid"))?;
                (host, port)
            }
            _ => (authority, OTLP_HTTP_PORT),
        };
        let is_illegal = |c: char| c.is_ascii_whitespace() || c.is_control();
        if host.is_empty() || host.contains(is_illegal) || path.contains(is_illegal) {
            return Err(invalid(
                "the host is missing, or the URL contains whitespace or control characters",
            ));
        }
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let path = match path.as_str() {
            "" | "/" => TRACES_PATH.to_owned(),
            _ => path,
        };
        Ok(Self {
            host: host.to_owned(),
            port,
            path,
        })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}:{}{}", self.host, self.port, self.path)
    }
}

/// The OpenTelemetry span kind, which gives the span's role in an exchange between processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanKind {
    /// An operation within the process.
    Internal = 1,
    /// The handling of a request from a client.
    Server = 2,
    /// The sending of a message.
    Producer = 4,
    /// The receipt of a message.
    Consumer = 5,
}

/// A finished, timed operation in a distributed trace.
#[derive(Debug, Clone, PartialEq, Eq)]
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
        let sent = metrics.counter(
            "quorate_traces_sent_total",
            "Spans accepted by the collector.",
        );
        let (queue, spans) = mpsc::channel(MAX_QUEUED_SPANS);
        let exporter = Exporter {
            endpoint,
            resource,
            spans,
            sent,
            dropped: dropped.clone(),
        };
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
    resource: Vec<(&'static str, String)>,
    spans: mpsc::Receiver<Span>,
    sent: IntCounter,
    dropped: IntCounter,
}

impl Exporter {
    /// Exports batches until shutdown is requested, then sends one final batch of queued spans.
    async fn run(mut self, shutdown: Shutdown) {
        let mut outage_logged = false;
        loop {
            let mut batch = Vec::new();
            let stopping = tokio::select! {
                () = shutdown.requested() => true,
                received = self.spans.recv_many(&mut batch, MAX_BATCH_SPANS) => received == 0,
            };
            if !stopping && batch.len() < MAX_BATCH_SPANS {
                tokio::select! {
                    () = shutdown.requested() => {}
                    () = tokio::time::sleep(BATCH_DELAY) => {}
                }
            }
            while batch.len() < MAX_BATCH_SPANS
                && let Ok(span) = self.spans.try_recv()
            {
                batch.push(span);
            }
            if !batch.is_empty() {
                let outcome = self.send(&batch, &shutdown).await;
                match outcome {
                    Ok(()) => {
                        self.sent.inc_by(batch.len() as u64);
                        outage_logged = false;
                    }
                    Err(error) => {
                        self.dropped.inc_by(batch.len() as u64);
                        // Warn only once per outage, because only spans are lost.
                        if !std::mem::replace(&mut outage_logged, true) {
                            tracing::warn!(collector = %self.endpoint, %error, "cannot export spans; dropping them");
                        }
                    }
                }
            }
            if stopping {
                return;
            }
        }
    }

    async fn send(&self, batch: &[Span], shutdown: &Shutdown) -> io::Result<()> {
        let body = request(&self.resource, batch);
        let mut attempt = 1;
        loop {
            let shutdown_timeout = async {
                shutdown.requested().await;
                tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
            };
            let post_result = tokio::select! {
                post_result = tokio::time::timeout(REQUEST_TIMEOUT, self.post(&body)) => post_result,
                () = shutdown_timeout => Ok(Err(io::ErrorKind::TimedOut.into())),
            };
            let error = match post_result {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                Err(_) => io::ErrorKind::TimedOut.into(),
            };
            // Do not retry a request that the collector rejected as invalid.
            if error.kind() == io::ErrorKind::InvalidData
                || attempt == MAX_ATTEMPTS
                || shutdown.is_requested()
            {
                return Err(error);
            }
            attempt += 1;
            tokio::select! {
                () = shutdown.requested() => {}
                () = tokio::time::sleep(RETRY_DELAY) => {}
            }
        }
    }

    /// Sends one request on a new connection. Requests are infrequent, about two per second, so
    /// connections are not reused.
    async fn post(&self, body: &[u8]) -> io::Result<()> {
        let Endpoint { host, port, path } = &self.endpoint;
        let mut stream = TcpStream::connect((host.as_str(), *port)).await?;
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: {host}:{port}\r\ncontent-type: application/x-protobuf\r\n\
             content-length: {}\r\nconnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(body).await?;
        let mut line = Vec::new();
        let mut response = stream.take(MAX_STATUS_LINE_BYTES);
        while !line.contains(&b'\n') && response.read_buf(&mut line).await? > 0 {}
        let line = String::from_utf8_lossy(&line);
        let status = line.split(' ').nth(1).unwrap_or_default();
        match status.as_bytes().first() {
            Some(b'2') => Ok(()),
            Some(b'5') => Err(io::Error::other(format!(
                "the collector returned HTTP status {status}"
            ))),
            _ if status == "429" => Err(io::Error::other("the collector is overloaded")),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "unexpected response from the collector: '{}'",
                    line.lines().next().unwrap_or_default()
                ),
            )),
        }
    }
}

/// A minimal protobuf encoder.
#[derive(Default)]
struct ProtoWriter(Vec<u8>);

impl ProtoWriter {
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push((value as u8 & 0x7f) | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    fn number(&mut self, field: u64, value: u64) -> &mut Self {
        self.varint(field << 3);
        self.varint(value);
        self
    }

    fn fixed(&mut self, field: u64, value: u64) -> &mut Self {
        self.varint(field << 3 | 1);
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }

    fn bytes(&mut self, field: u64, value: &[u8]) -> &mut Self {
        self.varint(field << 3 | 2);
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
        self
    }

    fn message(&mut self, field: u64, fill: impl FnOnce(&mut Self)) -> &mut Self {
        let mut inner = Self::default();
        fill(&mut inner);
        self.bytes(field, &inner.0)
    }

    /// Encodes an OTLP `KeyValue` with a string value.
    fn attribute(&mut self, field: u64, key: &str, value: &str) -> &mut Self {
        let value: String = value.chars().take(MAX_ATTRIBUTE_CHARS).collect();
        self.message(field, |pair| {
            pair.bytes(1, key.as_bytes());
            pair.message(2, |any| {
                any.bytes(1, value.as_bytes());
            });
        })
    }
}

/// The OTLP status code of a failed span.
const STATUS_ERROR: u64 = 2;

/// Encodes an OTLP `ExportTraceServiceRequest`.
fn request(resource: &[(&'static str, String)], spans: &[Span]) -> Vec<u8> {
    let mut request = ProtoWriter::default();
    request.message(1, |resource_spans| {
        resource_spans.message(1, |resource_message| {
            for (key, value) in resource {
                resource_message.attribute(1, key, value);
            }
        });
        resource_spans.message(2, |scope_spans| {
            scope_spans.message(1, |scope| {
                scope.bytes(1, b"quorate");
            });
            for span in spans {
                scope_spans.message(2, |message| write_span(message, span));
            }
        });
    });
    request.0
}

fn write_span(message: &mut ProtoWriter, span: &Span) {
    let nanos = |micros: i64| u64::try_from(micros).unwrap_or(0).saturating_mul(1_000);
    message.bytes(1, &span.trace_id).bytes(2, &span.span_id);
    if let Some(parent) = &span.parent_id {
        message.bytes(4, parent);
    }
    message
        .bytes(5, span.name.as_bytes())
        .number(6, span.kind as u64)
        .fixed(7, nanos(span.times.0))
        .fixed(8, nanos(span.times.1.max(span.times.0)));
    for (key, value) in &span.attributes {
        message.attribute(9, key, value);
    }
    if let Some(error) = &span.error {
        let error: String = error.chars().take(MAX_ATTRIBUTE_CHARS).collect();
        message.message(15, |status| {
            status.bytes(2, error.as_bytes()).number(3, STATUS_ERROR);
        });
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
            ("http://c:80/otlp/v1/traces", "http://c:80/otlp/v1/traces"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), expected);
        }
        for text in ["https://c", "c:4318", "http://", "http://c:x", "http://a b"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}

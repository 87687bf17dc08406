//! Metrics of streaming gRPC calls, under Fabric's metric names.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use quorate_runtime::metrics::IntCounter;
use tonic::Code;

use crate::metrics::Grpc;

/// The metrics of one streaming gRPC method.
#[derive(Clone)]
pub(crate) struct StreamMetrics {
    metrics: Grpc,
    received: IntCounter,
    sent: IntCounter,
    service: &'static str,
    method: &'static str,
}

impl StreamMetrics {
    /// Creates the metrics for `method` of `service`. `service` is the label value that Fabric
    /// uses, for example `orderer_AtomicBroadcast`.
    pub(crate) fn new(metrics: &Grpc, service: &'static str, method: &'static str) -> Self {
        Self {
            received: metrics.stream_messages_received.with([service, method]),
            sent: metrics.stream_messages_sent.with([service, method]),
            metrics: metrics.clone(),
            service,
            method,
        }
    }

    /// Counts the start of a gRPC call, and returns the object that records its further metrics.
    pub(crate) fn start_call(&self) -> CallTracker {
        let started = &self.metrics.stream_requests_received;
        started.with([self.service, self.method]).inc();
        CallTracker {
            metrics: self.clone(),
            started_at: Instant::now(),
            finished: false,
            pending_requests: Arc::default(),
            has_completed_request: false,
        }
    }
}

/// Records the metrics of one streaming call.
///
/// A tracker that is dropped before [`CallTracker::finish`] means that the client disconnected. The
/// call then counts as cancelled, unless the client had received all its responses. The exception
/// is needed because a client that half-closes and then disconnects is often gone before the server
/// sees the half-close.
pub(crate) struct CallTracker {
    metrics: StreamMetrics,
    started_at: Instant,
    finished: bool,
    /// The number of requests whose final response has not been sent.
    pending_requests: Arc<AtomicU64>,
    /// Whether at least one request has received its final response.
    has_completed_request: bool,
}

impl CallTracker {
    /// Returns the counter of messages received from clients.
    pub(crate) fn received(&self) -> &IntCounter {
        &self.metrics.received
    }

    /// Returns a closure that records one received request. Call it for every request whose
    /// completion will be [recorded](Self::record_request_completed).
    pub(crate) fn request_recorder(&self) -> impl Fn() + Send + 'static + use<> {
        let received = self.metrics.received.clone();
        let pending_requests = self.pending_requests.clone();
        move || {
            received.inc();
            pending_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records that the final response to a request was sent to the client.
    pub(crate) fn record_request_completed(&mut self) {
        self.pending_requests.fetch_sub(1, Ordering::Relaxed);
        self.has_completed_request = true;
    }

    /// Records that a message was sent to the client.
    pub(crate) fn record_sent(&self) {
        self.metrics.sent.inc();
    }

    /// Records the call's final status code and duration. Only the first invocation has an effect.
    pub(crate) fn finish(&mut self, code: Code) {
        if std::mem::replace(&mut self.finished, true) {
            return;
        }
        let stream = &self.metrics;
        let code = go_code_name(code);
        let metrics = &stream.metrics;
        let labels = [stream.service, stream.method, code.as_str()];
        metrics.stream_requests_completed.with(labels).inc();
        let duration = metrics.stream_request_duration.with(labels);
        duration.observe(self.started_at.elapsed());
    }
}

impl Drop for CallTracker {
    fn drop(&mut self) {
        let is_complete =
            self.has_completed_request && self.pending_requests.load(Ordering::Relaxed) == 0;
        self.finish(if is_complete { Code::Ok } else { Code::Cancelled });
    }
}

/// Returns the name that Go's gRPC library uses for a status code.
fn go_code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        // tonic names all other codes as Go does.
        _ => format!("{code:?}"),
    }
}

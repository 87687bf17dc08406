//! Trace spans for P2P messages.
//!
//! A send span lasts from the commit that queues a message until the peer acknowledges it. A
//! receive span lasts from a message's arrival until it is durable in the inbox. Only messages with
//! a trace context get spans, and only while tracing is enabled. A message that another instance
//! sends has no send span.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_flow::{Envelope, PartitionSet, SessionMessage, StreamId};
use quorate_runtime::tasks::lock;
use quorate_runtime::traces::{Span, SpanKind};
use quorate_runtime::{Clock, Traces};
use quorate_storage::Queued;

/// The maximum number of open trace spans for sent messages. Further messages get no span.
const MAX_OPEN_SPANS: usize = 10_000;

/// Records trace spans for sent and received messages.
pub struct MessageSpans {
    traces: Traces,
    clock: Clock,
    /// The open trace spans of unacknowledged messages, by stream and sequence number.
    open_spans: Mutex<BTreeMap<(StreamId, u64), Span>>,
}

impl MessageSpans {
    /// Creates a recorder of trace spans for P2P messages, which exports them to `traces`.
    pub fn new(traces: Traces, clock: Clock) -> Self {
        Self { traces, clock, open_spans: Mutex::default() }
    }

    /// Starts a trace span for each outgoing message that has been durably queued.
    pub(crate) fn start_send_spans<'a>(&self, queued: impl Iterator<Item = &'a Queued>) {
        if !self.traces.is_enabled() {
            return;
        }
        for message in queued {
            let Ok(envelope) = Envelope::decode(&message.envelope) else {
                continue;
            };
            let Some(span) = self.span(&envelope, SpanKind::Producer) else {
                continue;
            };
            let mut open_spans = lock(&self.open_spans);
            if open_spans.len() < MAX_OPEN_SPANS {
                open_spans.insert((message.stream.clone(), message.sequence), span);
            }
        }
    }

    /// Finishes the trace spans of the messages of `stream` up to the sequence number `up_to`.
    pub(crate) fn finish_send_spans(&self, stream: &StreamId, up_to: u64) {
        if !self.traces.is_enabled() {
            return;
        }
        let range = (stream.clone(), 0)..=(stream.clone(), up_to);
        let finished =
            lock(&self.open_spans).extract_if(range, |_, _| true).map(|(_, span)| span).collect();
        self.finish_spans(finished);
    }

    /// Finishes the trace spans of the messages in `partitions`, which another instance now sends.
    pub(crate) fn finish_released_spans(&self, partitions: PartitionSet) {
        let finished = lock(&self.open_spans)
            .extract_if(.., |(stream, _), _| partitions.contains(stream.partition))
            .map(|(_, span)| span)
            .collect();
        self.finish_spans(finished);
    }

    /// Starts and returns the trace spans of messages that have just arrived.
    pub(crate) fn start_receive_spans<'a>(
        &self,
        envelopes: impl Iterator<Item = &'a Envelope>,
    ) -> Vec<Span> {
        if !self.traces.is_enabled() {
            return Vec::new();
        }
        let span = |envelope| self.span(envelope, SpanKind::Consumer);
        envelopes.filter_map(span).collect()
    }

    /// Finishes the trace spans at the current time and exports them.
    pub(crate) fn finish_spans(&self, spans: Vec<Span>) {
        for mut span in spans {
            span.times.1 = self.clock.now_micros();
            self.traces.record(span);
        }
    }

    fn span(&self, envelope: &Envelope, kind: SpanKind) -> Option<Span> {
        let trace = envelope.trace?;
        let message_kind = match &envelope.body {
            SessionMessage::Initiate { flow, .. } => flow.as_str(),
            SessionMessage::Confirm => "confirm",
            SessionMessage::Reject { .. } => "reject",
            SessionMessage::Data { .. } => "data",
            SessionMessage::End => "end",
            SessionMessage::Lost => "lost",
            SessionMessage::Reset => "reset",
            SessionMessage::Draining => "draining",
            SessionMessage::Error { .. } => "error",
        };
        let (verb, offset) = match kind {
            SpanKind::Producer => ("send", 0),
            _ => ("receive", 8),
        };
        // Sender and receiver know the same deduplication hash. Each derives its span id from a
        // different part of it.
        let mut span = [0; 8];
        span.copy_from_slice(&envelope.dedup.as_bytes()[offset..offset + 8]);
        let session = envelope.session.to_string();
        Some(Span {
            trace_id: trace.trace,
            span_id: span,
            parent_id: Some(trace.span),
            name: format!("{verb} {message_kind}"),
            kind,
            times: (self.clock.now_micros(), 0),
            attributes: vec![
                ("messaging.system", "amqp".to_owned()),
                ("messaging.message.conversation_id", session),
                ("quorate.sender", envelope.sender.to_string()),
                ("quorate.recipient", envelope.recipient.to_string()),
            ],
            error: None,
        })
    }
}

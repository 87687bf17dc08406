//! Trace context for following flows across nodes with distributed tracing.
//!
//! A flow's span ID is derived from its flow ID, so the flow keeps the same span after a crash. The
//! parent span comes from the RPC call or message that started the flow, and is stored in the
//! checkpoint. This module only propagates IDs, and flow behaviour never depends on them.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use serde::{Deserialize, Serialize};

use crate::ids::FlowId;

/// The trace ID and span ID that are propagated between processes, as in the W3C `traceparent`
/// header.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct TraceContext {
    /// The trace ID, shared by all spans with the same root.
    pub trace: [u8; 16],
    /// The ID of the span within the trace.
    pub span: [u8; 8],
}

/// The error returned when a string is not a valid W3C `traceparent`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid traceparent: expected 00-<32 hex digits>-<16 hex digits>-<2 hex digits>")]
pub struct TraceContextError;

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace = hex::encode(self.trace);
        let span = hex::encode(self.span);
        write!(f, "00-{trace}-{span}-01")
    }
}

impl FromStr for TraceContext {
    type Err = TraceContextError;

    fn from_str(text: &str) -> Result<Self, TraceContextError> {
        fn bytes<const N: usize>(digits: Option<&str>) -> Option<[u8; N]> {
            let mut bytes = [0; N];
            hex::decode_to_slice(digits?, &mut bytes).ok()?;
            // An all-zero ID is invalid.
            (bytes != [0; N]).then_some(bytes)
        }
        let mut parts = text.split('-');
        let version = parts.next().filter(|version| version.len() == 2 && *version != "ff");
        let trace = bytes(parts.next());
        let span = bytes(parts.next());
        match (version, trace, span) {
            (Some(_), Some(trace), Some(span)) => Ok(Self { trace, span }),
            _ => Err(TraceContextError),
        }
    }
}

impl From<TraceContext> for String {
    fn from(context: TraceContext) -> Self {
        context.to_string()
    }
}

impl TryFrom<String> for TraceContext {
    type Error = TraceContextError;

    fn try_from(text: String) -> Result<Self, TraceContextError> {
        text.parse()
    }
}

/// The distributed tracing span of a flow, and that span's parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowTrace {
    /// The distributed tracing span that represents the flow itself.
    pub own: TraceContext,
    /// The span of the RPC call or flow that started this flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<TraceContext>,
}

impl FlowTrace {
    /// Derives the span of `flow` as a child of `parent`. Without a parent, the flow starts a new
    /// trace.
    pub fn new(flow: FlowId, parent: Option<TraceContext>) -> Self {
        let hash = SecureHash::sha256_parts(&[b"quorate span", flow.as_bytes()]);
        let mut span = [0; 8];
        span.copy_from_slice(&hash.as_bytes()[..8]);
        let trace = parent.map_or(*flow.as_bytes(), |parent| parent.trace);
        Self { own: TraceContext { trace, span }, parent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_round_trips() {
        let text = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let context: TraceContext = text.parse().unwrap();
        assert_eq!(context.to_string(), text);
        let zeros = "00-00000000000000000000000000000000-00f067aa0ba902b7-01";
        for invalid in [
            "",
            "00",
            "00-x-y-01",
            zeros,
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e47é-00f067aa0ba902b7-01",
        ] {
            assert!(invalid.parse::<TraceContext>().is_err(), "{invalid}");
        }
    }
}

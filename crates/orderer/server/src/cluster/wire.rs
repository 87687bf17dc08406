//! Encodes and decodes `StepRequest` by hand, so that payloads and envelopes are not copied and
//! unknown envelope fields are preserved.

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::Term;
use quorate_fabric::proto::common::Status;
use quorate_fabric::proto::orderer::{StepResponse, SubmitResponse, step_response};
use quorate_fabric::wire::{self, Field, FieldReader, Malformed, Value};

use crate::channel::checks::Rejection;
use crate::channel::{SubmitError, Transaction};

/// The number of Quorate's extra `SubmitRequest` field, which restricts the transaction to one Raft
/// term. The field is never sent to Fabric's orderers, which do not know it.
const TERM_FIELD: u32 = 1000;

/// A decoded `StepRequest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Consensus(ConsensusRequest),
    Submit(SubmitRequest),
    /// A request that has neither a consensus nor a submit payload.
    Neither,
}

/// A Raft message from another orderer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ConsensusRequest {
    pub channel: String,
    pub payload: Bytes,
    pub metadata: Bytes,
}

/// A transaction that another orderer forwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SubmitRequest {
    pub channel: String,
    pub last_validation_seq: u64,
    pub term: Option<Term>,
    pub envelope: Bytes,
}

/// The reason why bytes are not a valid `StepRequest`, worded as in Fabric's protobuf library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum StepDecodeError {
    #[error("proto:\u{a0}cannot parse invalid wire-format data")]
    Wire,
    #[error("string field contains invalid UTF-8")]
    Utf8,
}

impl From<Malformed> for StepDecodeError {
    fn from(_: Malformed) -> Self {
        Self::Wire
    }
}

impl Step {
    /// Decodes a `StepRequest`. If a field occurs twice, the last value wins.
    pub(super) fn decode(encoded: Bytes) -> Result<Self, StepDecodeError> {
        let mut step = Self::Neither;
        let mut fields = FieldReader::new(&encoded);
        while let Some(Field { number, value, .. }) = fields.next()? {
            match (number, value) {
                (1, Value::Bytes(inner)) => step = step.with_consensus(encoded.slice(inner))?,
                (2, Value::Bytes(inner)) => step = step.with_submit(encoded.slice(inner))?,
                _ => {}
            }
        }
        Ok(step)
    }

    fn with_consensus(self, encoded: Bytes) -> Result<Self, StepDecodeError> {
        let mut request = match self {
            Self::Consensus(request) => request,
            _ => ConsensusRequest::default(),
        };
        let mut fields = FieldReader::new(&encoded);
        while let Some(Field { number, value, .. }) = fields.next()? {
            match (number, value) {
                (1, Value::Bytes(range)) => request.channel = decode_string(&encoded[range])?,
                (2, Value::Bytes(range)) => request.payload = encoded.slice(range),
                (3, Value::Bytes(range)) => request.metadata = encoded.slice(range),
                _ => {}
            }
        }
        Ok(Self::Consensus(request))
    }

    fn with_submit(self, encoded: Bytes) -> Result<Self, StepDecodeError> {
        let mut request = match self {
            Self::Submit(request) => request,
            _ => SubmitRequest::default(),
        };
        let mut fields = FieldReader::new(&encoded);
        while let Some(Field { number, value, .. }) = fields.next()? {
            let envelope = &mut request.envelope;
            match (number, value) {
                (1, Value::Bytes(range)) => request.channel = decode_string(&encoded[range])?,
                (2, Value::Varint(value)) => request.last_validation_seq = value,
                (TERM_FIELD, Value::Varint(value)) => request.term = Some(Term(value)),
                // Protobuf merges repeated occurrences of a message field, which is equivalent to
                // concatenating their bytes.
                (3, Value::Bytes(range)) if envelope.is_empty() => *envelope = encoded.slice(range),
                (3, Value::Bytes(range)) => {
                    *envelope = [&envelope[..], &encoded[range]].concat().into();
                }
                _ => {}
            }
        }
        Ok(Self::Submit(request))
    }

    /// Encodes a decoded `StepRequest` again, or returns `None` if it has no payload.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn encode(self) -> Option<Bytes> {
        match self {
            Self::Consensus(step) => {
                let chunks = encode_consensus(&step.channel, &[step.payload], &step.metadata);
                Some(chunks.concat().into())
            }
            Self::Submit(step) => {
                let transaction = Transaction {
                    validated_at: Some(step.last_validation_seq),
                    term: step.term,
                    envelope: step.envelope,
                };
                Some(encode_submit(&step.channel, &transaction))
            }
            Self::Neither => None,
        }
    }
}

fn decode_string(bytes: &[u8]) -> Result<String, StepDecodeError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| StepDecodeError::Utf8)
}

/// Encodes a consensus request. The payload and the result are lists of chunks, so that blocks are
/// not copied.
pub(super) fn encode_consensus(channel: &str, payload: &[Bytes], metadata: &Bytes) -> Vec<Bytes> {
    let length = payload.iter().map(Bytes::len).sum();
    let other_fields_length = field_length(channel.len()) + field_length(metadata.len());
    let mut prefix = Vec::with_capacity(channel.len() + 16);
    let mut suffix = Vec::new();
    wire::put_header(&mut prefix, 1, other_fields_length + field_length(length));
    put_bytes_field(&mut prefix, 1, channel.as_bytes());
    if length > 0 {
        wire::put_header(&mut prefix, 2, length);
    }
    put_bytes_field(&mut suffix, 3, metadata);
    [&[Bytes::from(prefix)], payload, &[Bytes::from(suffix)]].concat()
}

/// Encodes a `StepRequest` that forwards a transaction to another orderer.
pub(super) fn encode_submit(channel: &str, transaction: &Transaction) -> Bytes {
    let envelope = &transaction.envelope;
    let mut before = Vec::new();
    let mut after = Vec::new();
    put_bytes_field(&mut before, 1, channel.as_bytes());
    if let Some(sequence @ 1..) = transaction.validated_at {
        wire::put_varint(&mut before, 2, sequence);
    }
    // A message field is encoded even when it is empty.
    wire::put_header(&mut before, 3, envelope.len());
    if let Some(term) = transaction.term {
        wire::put_varint(&mut after, TERM_FIELD, term.0);
    }
    let mut header = Vec::new();
    wire::put_header(&mut header, 2, before.len() + envelope.len() + after.len());
    Bytes::from([&header[..], &before[..], &envelope[..], &after[..]].concat())
}

/// Encodes the response to a forwarded transaction.
pub(super) fn encode_response(outcome: &Result<(), SubmitError>) -> Bytes {
    let (status, info) = match outcome {
        Ok(()) => (Status::Success, String::new()),
        Err(SubmitError::Unavailable(reason)) => (Status::ServiceUnavailable, reason.clone()),
        Err(SubmitError::Rejected(rejection)) => (rejection.status, rejection.info.clone()),
    };
    let response = StepResponse {
        payload: Some(step_response::Payload::SubmitRes(SubmitResponse {
            // The channel name is redundant, because each stream serves one channel.
            channel: String::new(),
            status: status.into(),
            info,
        })),
    };
    response.encode_to_vec().into()
}

/// Decodes the response to a forwarded transaction. Returns `None` if the bytes are not such a
/// response.
pub(super) fn decode_response(encoded: Bytes) -> Option<Result<(), Rejection>> {
    let response = StepResponse::decode(encoded).ok()?;
    let step_response::Payload::SubmitRes(submit_response) = response.payload?;
    Some(match submit_response.status() {
        Status::Success => Ok(()),
        status => Err(Rejection::new(status, submit_response.info)),
    })
}

/// Returns the encoded length of a bytes field, which is omitted if it is empty.
fn field_length(length: usize) -> usize {
    match length {
        0 => 0,
        _ => wire::bytes_field_len(length),
    }
}

fn put_bytes_field(target: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    if !bytes.is_empty() {
        wire::put_bytes(target, number, bytes);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_fabric::proto::orderer::step_request::Payload;
    use quorate_fabric::proto::{common, orderer};
    use quorate_testkit::hostile::{InputFormat, fuzz};

    use super::*;
    use crate::cluster::tests::captured_requests;

    fn submit(channel: &str, sequence: u64, term: Option<Term>, envelope: Bytes) -> Step {
        Step::Submit(SubmitRequest {
            channel: channel.to_owned(),
            last_validation_seq: sequence,
            term,
            envelope,
        })
    }

    #[test]
    fn captured_requests_round_trip_exactly() {
        let requests = captured_requests();
        assert!(requests.len() > 40);
        for (index, request) in requests.into_iter().enumerate() {
            let bytes = Bytes::from(request);
            let step = Step::decode(bytes.clone()).unwrap();
            let has_term = matches!(&step, Step::Submit(submit) if submit.term.is_some());
            assert!(!has_term, "request {index}");
            assert_eq!(step.encode(), Some(bytes), "request {index}");
        }
    }

    #[test]
    fn unknown_fields_of_an_envelope_survive() {
        let envelope = Bytes::from_static(&[0x0a, 1, 7, 0x9a, 6, 1, 9]);
        let sent = submit("c", 3, None, envelope);
        assert_eq!(Step::decode(sent.clone().encode().unwrap()), Ok(sent));
    }

    #[test]
    fn mutated_requests_do_not_panic() {
        let samples = captured_requests();
        let name = "step request";
        fuzz(name, InputFormat::Protobuf, &samples, 10_000, |bytes| {
            let _ = Step::decode(Bytes::copy_from_slice(bytes));
        });
    }

    #[test]
    fn mutated_responses_do_not_panic() {
        let rejection = Rejection::new(Status::Forbidden, "no");
        let samples = [Ok(()), Err(rejection)].map(|outcome| {
            let written = encode_response(&outcome.clone().map_err(SubmitError::Rejected));
            assert_eq!(decode_response(written.clone()), Some(outcome));
            written.to_vec()
        });
        let name = "step answer";
        fuzz(name, InputFormat::Protobuf, &samples, 10_000, |bytes| {
            let _ = decode_response(Bytes::copy_from_slice(bytes));
        });
    }

    proptest! {
        #[test]
        fn encoding_matches_prost(
            channel in "[a-z]{0,5}",
            sequence in any::<u64>(),
            payload in prop::collection::vec(any::<u8>(), 0..300),
            metadata in prop::collection::vec(any::<u8>(), 0..20),
        ) {
            let request = |payload| orderer::StepRequest { payload: Some(payload) }.encode_to_vec();
            let protobuf = request(Payload::ConsensusRequest(orderer::ConsensusRequest {
                channel: channel.clone(),
                payload: payload.clone().into(),
                metadata: metadata.clone().into(),
            }));
            let payload = Bytes::from(payload);
            let metadata = Bytes::from(metadata);
            let chunks = encode_consensus(&channel, std::slice::from_ref(&payload), &metadata);
            prop_assert_eq!(chunks.concat(), protobuf);
            let envelope = common::Envelope { payload, signature: metadata };
            let encoded = Bytes::from(envelope.encode_to_vec());
            let protobuf = request(Payload::SubmitRequest(orderer::SubmitRequest {
                channel: channel.clone(),
                last_validation_seq: sequence,
                payload: Some(envelope),
            }));
            let step = |term| submit(&channel, sequence, term, encoded.clone());
            prop_assert_eq!(step(None).encode(), Some(Bytes::from(protobuf)));
            for term in [None, Some(Term(sequence / 2))] {
                prop_assert_eq!(Step::decode(step(term).encode().unwrap()), Ok(step(term)));
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Step::decode(bytes.into());
        }
    }
}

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
    /// A Raft message.
    Consensus {
        channel: String,
        payload: Bytes,
        metadata: Bytes,
    },
    /// A forwarded transaction.
    Submit {
        channel: String,
        last_validation_seq: u64,
        term: Option<Term>,
        envelope: Bytes,
    },
    /// A request that has neither a consensus nor a submit payload.
    Neither,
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
        let (mut channel, mut payload, mut metadata) = match self {
            Self::Consensus {
                channel,
                payload,
                metadata,
            } => (channel, payload, metadata),
            _ => (String::new(), Bytes::new(), Bytes::new()),
        };
        let mut fields = FieldReader::new(&encoded);
        while let Some(Field { number, value, .. }) = fields.next()? {
            match (number, value) {
                (1, Value::Bytes(range)) => channel = decode_string(&encoded[range])?,
                (2, Value::Bytes(range)) => payload = encoded.slice(range),
                (3, Value::Bytes(range)) => metadata = encoded.slice(range),
                _ => {}
            }
        }
        Ok(Self::Consensus {
            channel,
            payload,
            metadata,
        })
    }

    fn with_submit(self, encoded: Bytes) -> Result<Self, StepDecodeError> {
        let (mut channel, mut last_validation_seq, mut term, mut envelope) = match self {
            Self::Submit {
                channel,
                last_validation_seq,
                term,
                envelope,
            } => (channel, last_validation_seq, term, envelope),
            _ => (String::new(), 0, None, Bytes::new()),
        };
        let mut fields = FieldReader::new(&encoded);
        while let Some(Field { number, value, .. }) = fields.next()? {
            match (number, value) {
                (1, Value::Bytes(range)) => channel = decode_string(&encoded[range])?,
                (2, Value::Varint(value)) => last_validation_seq = value,
                (TERM_FIELD, Value::Varint(value)) => term = Some(Term(value)),
                // Protobuf merges repeated occurrences of a message field, which is equivalent to
                // concatenating their bytes.
                (3, Value::Bytes(range)) if envelope.is_empty() => envelope = encoded.slice(range),
                (3, Value::Bytes(range)) => {
                    envelope = [envelope, encoded.slice(range)].concat().into()
                }
                _ => {}
            }
        }
        Ok(Self::Submit {
            channel,
            last_validation_seq,
            term,
            envelope,
        })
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
    let (mut prefix, mut suffix) = (Vec::with_capacity(channel.len() + 16), Vec::new());
    wire::put_header(&mut prefix, 1, other_fields_length + field_length(length));
    put_bytes_field(&mut prefix, 1, channel.as_bytes());
    if length > 0 {
        wire::put_header(&mut prefix, 2, length);
    }
    put_bytes_field(&mut suffix, 3, metadata);
    [&[Bytes::from(prefix)], payload, &[Bytes::from(suffix)]].concat()
}

/// Encodes a request that forwards a transaction.
pub(super) fn encode_submit(channel: &str, transaction: &Transaction) -> Bytes {
    let envelope = &transaction.envelope;
    let (mut before, mut after) = (Vec::new(), Vec::new());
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
    [&header[..], &before[..], &envelope[..], &after[..]]
        .concat()
        .into()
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
    #![allow(clippy::unwrap_used, clippy::panic)]

    use proptest::prelude::*;
    use prost::Message as _;
    use quorate_fabric::proto::{common, orderer};
    use quorate_testkit::hostile::{InputFormat, fuzz};

    use super::*;
    use crate::cluster::tests::captured_requests;

    fn transaction(sequence: u64, term: Option<Term>, envelope: Bytes) -> Transaction {
        Transaction {
            validated_at: Some(sequence),
            term,
            envelope,
        }
    }

    #[test]
    fn captured_requests_round_trip_exactly() {
        let requests = captured_requests();
        assert!(requests.len() > 40);
        for (index, request) in requests.into_iter().enumerate() {
            let bytes = Bytes::from(request);
            let reencoded = match Step::decode(bytes.clone()).unwrap() {
                Step::Consensus {
                    channel,
                    payload,
                    metadata,
                } => encode_consensus(&channel, &[payload], &metadata)
                    .concat()
                    .into(),
                Step::Submit {
                    channel,
                    last_validation_seq,
                    term: None,
                    envelope,
                } => encode_submit(&channel, &transaction(last_validation_seq, None, envelope)),
                other => panic!("request {index}: {other:?}"),
            };
            assert_eq!(reencoded, bytes, "request {index}");
        }
    }

    #[test]
    fn unknown_fields_of_an_envelope_survive() {
        let envelope = Bytes::from_static(&[0x0a, 1, 7, 0x9a, 6, 1, 9]);
        let sent = encode_submit("c", &transaction(3, None, envelope.clone()));
        let Ok(Step::Submit { envelope: read, .. }) = Step::decode(sent) else {
            panic!();
        };
        assert_eq!(read, envelope);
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
        let rejection = Rejection::new(Status::Forbidden, "no".to_owned());
        let outcomes = [
            (Ok(()), Ok(())),
            (
                Err(SubmitError::Rejected(rejection.clone())),
                Err(rejection),
            ),
        ];
        let samples = outcomes.map(|(outcome, expected)| {
            let written = encode_response(&outcome);
            assert_eq!(decode_response(written.clone()), Some(expected));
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
            let protobuf = request(orderer::step_request::Payload::ConsensusRequest(
                orderer::ConsensusRequest {
                    channel: channel.clone(),
                    payload: payload.clone().into(),
                    metadata: metadata.clone().into(),
                },
            ));
            prop_assert_eq!(&encode_consensus(&channel, &[payload.clone().into()], &metadata.clone().into()).concat()[..], &protobuf[..]);
            let envelope = common::Envelope { payload: payload.into(), signature: metadata.into() };
            let encoded = Bytes::from(envelope.encode_to_vec());
            let protobuf = request(orderer::step_request::Payload::SubmitRequest(orderer::SubmitRequest {
                channel: channel.clone(),
                last_validation_seq: sequence,
                payload: Some(envelope),
            }));
            let encoded_request = encode_submit(&channel, &transaction(sequence, None, encoded.clone()));
            prop_assert_eq!(&encoded_request[..], &protobuf[..]);
            for term in [None, Some(Term(sequence / 2))] {
                let encoded_request = encode_submit(&channel, &transaction(sequence, term, encoded.clone()));
                let (channel, envelope) = (channel.clone(), encoded.clone());
                let expected = Step::Submit { channel, last_validation_seq: sequence, term, envelope };
                prop_assert_eq!(Step::decode(encoded_request), Ok(expected));
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Step::decode(bytes.into());
        }
    }
}

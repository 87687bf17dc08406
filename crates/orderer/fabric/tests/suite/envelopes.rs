//! Compares envelope decoding, stored bytes and error texts with those recorded from Fabric.

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message as _;
use quorate_fabric::envelope::{
    self, ChannelHeader, ChannelId, EnvelopeParts, RawEnvelope, SignatureHeader, WireError,
};
use quorate_fabric::msp::{SignError, Signer};
use quorate_fabric::proto::common;
use serde_json::Value as Json;

use crate::support::{assert_error, json, normalised, read};

fn file(name: &str) -> Bytes {
    read(format!("statuses/{name}")).into()
}

fn broadcasts() -> Vec<Json> {
    let all = json("statuses/statuses.json");
    all["broadcast"].as_array().unwrap().clone()
}

fn requests(case: &Json) -> impl Iterator<Item = Bytes> {
    let names = case["requests"].as_array().unwrap();
    names.iter().map(|name| file(name.as_str().unwrap()))
}

#[test]
fn stored_bytes_match_fabric() {
    let mut checked = 0;
    for case in broadcasts() {
        let Some(stored) = case["stored_envelope"].as_str() else {
            continue;
        };
        let name = &case["name"];
        for received in requests(&case) {
            let envelope = RawEnvelope::decode(received.clone()).unwrap();
            if let Some(other) = stored.strip_prefix("re-encoded: ") {
                assert_eq!(envelope.encoded(), &file(other), "{name}");
            } else {
                assert_eq!(stored, "identical to the request", "{name}");
                assert_eq!(envelope.encoded(), &received, "{name}");
                let shared = |part: &Bytes| received.as_ptr_range().contains(&part.as_ptr());
                assert!(shared(envelope.encoded()), "{name}: copied");
                assert!(shared(envelope.payload()), "{name}: copied");
            }
            let generated = common::Envelope::decode(received).unwrap();
            assert_eq!(envelope.to_proto(), generated, "{name}");
            assert_eq!(envelope.size(), generated.payload.len() + generated.signature.len());
            checked += 1;
        }
    }
    assert!(checked > 40);
}

#[test]
fn decode_errors_match_fabric() {
    let mut checked = 0;
    for case in broadcasts() {
        let Some(info) = case["answers"][0]["info"].as_str() else {
            continue;
        };
        let Some(received) = requests(&case).next() else {
            continue;
        };
        let envelope = RawEnvelope::decode(received).unwrap();
        let parts = EnvelopeParts::parse(&envelope);
        if let Some(reason) = info.strip_prefix("could not determine channel ID: ") {
            let error = parts.unwrap_err().to_string();
            assert_eq!(error, normalised(reason), "{}", case["name"]);
            checked += 1;
            continue;
        }
        let parts = parts.unwrap_or_else(|e| panic!("{}: {e}", case["name"]));
        if let Some(channel) = case["channel"].as_str() {
            assert_eq!(parts.channel_header.channel_id, channel);
        }
        let signed = parts.signed_data(&envelope);
        if let Some(reason) = info.strip_prefix("could not convert message to signedData: ") {
            assert_eq!(signed.unwrap_err().to_string(), normalised(reason));
            checked += 1;
        } else {
            assert_eq!(signed.unwrap().data, envelope.payload());
        }
    }
    assert_eq!(checked, 11);
    let malformed = RawEnvelope::decode(file("requests/b-malformed-envelope.pb"));
    assert_error(malformed, "proto: cannot parse invalid wire-format data");
}

#[test]
fn headers_match_prost_decoding() {
    for case in broadcasts() {
        for received in requests(&case) {
            let Ok(envelope) = RawEnvelope::decode(received) else {
                continue;
            };
            let Ok(parts) = EnvelopeParts::parse(&envelope) else {
                continue;
            };
            let payload = common::Payload::decode(envelope.payload().clone()).unwrap();
            let header = payload.header.unwrap();
            let expected = common::ChannelHeader::decode(&header.channel_header[..]).unwrap();
            let read = &parts.channel_header;
            assert_eq!(read.header_type, expected.r#type);
            assert_eq!(read.version, expected.version);
            assert_eq!(read.timestamp, expected.timestamp);
            assert_eq!(read.channel_id, expected.channel_id);
            assert_eq!(read.tx_id, expected.tx_id);
            assert_eq!(read.epoch, expected.epoch);
            assert_eq!(read.extension, expected.extension);
            assert_eq!(read.tls_cert_hash, expected.tls_cert_hash);
            assert_eq!(parts.data, payload.data);
            assert_eq!(parts.signature_header, header.signature_header);
            if let Ok(expected) = common::SignatureHeader::decode(&header.signature_header[..]) {
                let read = parts.signature_header().unwrap();
                assert_eq!(read.creator[..], expected.creator[..]);
                assert_eq!(read.nonce[..], expected.nonce[..]);
            }
        }
    }
}

/// Non-canonical envelopes are re-encoded as Fabric stores them.
#[test]
fn non_canonical_envelopes_are_normalised() {
    let stored = |received: &[u8]| {
        let envelope = RawEnvelope::decode(Bytes::copy_from_slice(received)).unwrap();
        hex::encode(envelope.encoded())
    };
    // Canonical encodings are unchanged.
    assert_eq!(stored(&[]), "");
    assert_eq!(stored(&[0x0a, 1, 7, 0x12, 1, 8]), "0a0107120108");
    assert_eq!(stored(&[0x12, 1, 8]), "120108");
    assert_eq!(stored(&[0x0a, 1, 7, 0x78, 1]), "0a01077801");
    // Reordered, duplicate and empty fields, and overlong varints.
    assert_eq!(stored(&[0x12, 1, 8, 0x0a, 1, 7]), "0a0107120108");
    assert_eq!(stored(&[0x0a, 1, 6, 0x0a, 1, 7]), "0a0107");
    assert_eq!(stored(&[0x0a, 0, 0x12, 1, 8]), "120108");
    assert_eq!(stored(&[0x0a, 1, 7, 0x12, 0]), "0a0107");
    assert_eq!(stored(&[0x0a, 1, 7, 0x0a, 0]), "");
    assert_eq!(stored(&[0x8a, 0, 1, 7]), "0a0107");
    assert_eq!(stored(&[0x0a, 0x81, 0, 7]), "0a0107");
    // Unknown fields move to the end unchanged, including known field numbers with an unexpected
    // wire type.
    assert_eq!(stored(&[0x78, 1, 0x0a, 1, 7]), "0a01077801");
    assert_eq!(stored(&[0x0a, 1, 7, 0x78, 1, 0x12, 1, 8]), "0a01071201087801");
    assert_eq!(stored(&[0x08, 5, 0x0a, 1, 7]), "0a01070805");
    assert_eq!(stored(&[0xf8, 0x80, 0, 1, 0x0a, 1, 7]), "0a0107f8800001");
}

#[test]
fn repeated_headers_are_merged() {
    let encode = |channel_header, signature_header| {
        let header = Some(common::Header { channel_header, signature_header });
        let data = Vec::new();
        common::Payload { header, data }.encode_to_vec()
    };
    let channel_header =
        common::ChannelHeader { channel_id: "fixture".to_owned(), ..Default::default() };
    let first = encode(channel_header.encode_to_vec(), Vec::new());
    let second = encode(Vec::new(), b"\x0a\x01c".to_vec());
    let payload = [first, second].concat();
    let parts = EnvelopeParts::parse(&RawEnvelope::new(&payload, &[])).unwrap();
    assert_eq!(parts.channel_header.channel_id, "fixture");
    assert_eq!(parts.signature_header().unwrap().creator, "c");
}

#[test]
fn channel_name_errors_match_fabric() {
    for good in ["a", "fixture1", "my-channel.test", &"a".repeat(249)] {
        assert_eq!(good.parse::<ChannelId>().unwrap().as_str(), good);
    }
    let error = |name: &str| ChannelId::new(name).unwrap_err().to_string();
    assert_eq!(error(""), "channel ID illegal, cannot be empty");
    assert_eq!(error(&"a".repeat(250)), "channel ID illegal, cannot be longer than 249");
    for bad in ["Illegal_Name", "1a", ".", "-a", "a_b", "a/b", "é", "a\n"] {
        assert_eq!(error(bad), format!("'{bad}' contains illegal characters"));
    }
}

struct ReversingSigner;

impl Signer for ReversingSigner {
    fn creator(&self) -> Bytes {
        Bytes::from("somebody")
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        Ok(message.iter().rev().copied().collect())
    }
}

#[test]
fn signed_envelope_round_trips() {
    let header = common::ChannelHeader {
        r#type: common::HeaderType::EndorserTransaction as i32,
        channel_id: "fixture".to_owned(),
        tx_id: envelope::tx_id(b"nonce", b"somebody"),
        ..Default::default()
    };
    let built = envelope::sign(&header, b"data".to_vec(), b"nonce", &ReversingSigner).unwrap();
    let received = RawEnvelope::decode(built.encoded().clone()).unwrap();
    assert_eq!(received, built);
    let parts = EnvelopeParts::parse(&received).unwrap();
    let expected_type = common::HeaderType::EndorserTransaction;
    assert!(parts.channel_header.has_type(expected_type));
    assert_eq!(parts.channel_header.tx_id, header.tx_id);
    assert_eq!(parts.data, "data");
    let signed = parts.signed_data(&received).unwrap();
    assert_eq!(signed.identity, "somebody");
    assert!(signed.signature.iter().eq(signed.data.iter().rev()));
    assert_eq!(RawEnvelope::from(&received.to_proto()), built);
}

proptest! {
    #[test]
    fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
        let bytes = Bytes::from(bytes);
        let _ = (ChannelHeader::decode(&bytes), SignatureHeader::decode(&bytes));
        let _ = EnvelopeParts::parse(&RawEnvelope::new(&bytes, &[]));
        if let Ok(envelope) = RawEnvelope::decode(bytes) {
            // Normalisation is idempotent.
            let again = RawEnvelope::decode(envelope.encoded().clone()).unwrap();
            prop_assert_eq!(&again, &envelope);
            prop_assert_eq!(again.encoded().as_ptr(), envelope.encoded().as_ptr());
        }
    }

    #[test]
    fn fields_in_any_order_are_read_as_the_generated_type_reads_them(
        fields in proptest::collection::vec((prop::sample::select(vec![0x0au8, 0x12, 0x7a]), proptest::collection::vec(any::<u8>(), 0..4)), 0..6),
    ) {
        let mut bytes = Vec::new();
        for (tag, value) in &fields {
            bytes.push(*tag);
            bytes.push(value.len() as u8);
            bytes.extend_from_slice(value);
        }
        let envelope = RawEnvelope::decode(bytes.clone().into()).unwrap();
        let generated = common::Envelope::decode(&bytes[..]).unwrap();
        prop_assert_eq!(envelope.to_proto(), generated.clone());
        let unknown: Vec<u8> = fields
            .iter()
            .filter(|(tag, _)| *tag == 0x7a)
            .flat_map(|(tag, value)| [&[*tag, value.len() as u8][..], value].concat())
            .collect();
        prop_assert_eq!(&envelope.encoded()[..], &[generated.encode_to_vec(), unknown].concat()[..]);
    }

    #[test]
    fn bad_text_is_told_from_bad_bytes(bytes in proptest::collection::vec(any::<u8>(), 1..20)) {
        let encoded = [&[0x22, bytes.len() as u8][..], &bytes].concat();
        let expected = String::from_utf8(bytes).map_err(|_| WireError::Utf8);
        prop_assert_eq!(ChannelHeader::decode(&encoded.into()).map(|header| header.channel_id), expected);
    }
}

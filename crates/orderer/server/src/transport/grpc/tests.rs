//! Tests of the gRPC layer without a network. The client passes HTTP messages directly to the
//! server.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::sync::{Arc, Mutex};

use bytes::{BufMut, Bytes, BytesMut};
use futures::{StreamExt, stream};
use proptest::prelude::*;
use prost::Message;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::{Block, BlockData, BlockHeader, Status};
use quorate_fabric::proto::orderer::{self, BroadcastResponse, deliver_response};
use quorate_orderer_admin::grpc::{AtomicBroadcastClient, DeliverResponse, WireResponse as _};
use quorate_runtime::metrics::Metrics;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Streaming};

use super::*;
use crate::transport::raw_codec::RawCodec;

const MAX_BYTES: usize = 10_000;

/// A Broadcast handler that accepts and records every envelope.
#[derive(Default)]
struct RecordingBroadcast {
    accepted: Arc<Mutex<Vec<Bytes>>>,
}

impl Broadcast for RecordingBroadcast {
    fn broadcast(&self, _: Caller, requests: Requests) -> Responses<BroadcastResponse> {
        let accepted = self.accepted.clone();
        requests
            .map(move |request| {
                request.map(|envelope| {
                    accepted.lock().unwrap().push(envelope.encoded().clone());
                    BroadcastResponse { status: Status::Success.into(), info: String::new() }
                })
            })
            .boxed()
    }
}

/// A Deliver handler that responds to every request with the same block and `SUCCESS`.
struct FixedDeliver(Bytes);

impl Deliver for FixedDeliver {
    fn deliver(&self, _: Caller, requests: Requests) -> Responses<DeliverResponse> {
        let block = self.0.clone();
        requests
            .flat_map(move |request| {
                stream::iter(match request {
                    Ok(_) => vec![
                        Ok(DeliverResponse::Block(block.clone())),
                        Ok(DeliverResponse::Status(Status::Success)),
                    ],
                    Err(status) => vec![Err(status)],
                })
            })
            .boxed()
    }
}

struct Fixture {
    server: AtomicBroadcastServer,
    accepted: Arc<Mutex<Vec<Bytes>>>,
    metrics: Metrics,
}

fn fixture(block: Bytes) -> Fixture {
    let metrics = Metrics::new();
    let broadcast = RecordingBroadcast::default();
    let accepted = broadcast.accepted.clone();
    Fixture {
        server: AtomicBroadcastServer::new(
            Arc::new(broadcast),
            Arc::new(FixedDeliver(block)),
            MAX_BYTES,
            &crate::metrics::OrdererMetrics::new(&metrics, false).grpc,
        )
        .max_response_bytes(MAX_BYTES),
        accepted,
        metrics,
    }
}

fn block() -> Block {
    Block {
        header: Some(BlockHeader { number: 7, ..BlockHeader::default() }),
        data: Some(BlockData { data: vec![Bytes::from_static(b"an envelope")] }),
        metadata: None,
    }
}

/// Sends raw bytes as gRPC messages and returns the stream of raw responses.
async fn send_raw(
    server: &AtomicBroadcastServer,
    path: &'static str,
    messages: Vec<Bytes>,
) -> Result<Streaming<Bytes>, tonic::Status> {
    let mut grpc = tonic::client::Grpc::new(server.clone());
    grpc.ready().await.unwrap();
    grpc.streaming(Request::new(stream::iter(messages)), PathAndQuery::from_static(path), RawCodec)
        .await
        .map(tonic::Response::into_inner)
}

const BROADCAST: &str = "/orderer.AtomicBroadcast/Broadcast";
const DELIVER: &str = "/orderer.AtomicBroadcast/Deliver";

#[tokio::test]
async fn envelope_preserves_unknown_fields() {
    let fixture = fixture(Bytes::new());
    let mut sent = RawEnvelope::new(b"payload", b"signature").encoded().to_vec();
    // Append the unknown string field 99.
    sent.extend([0x9a, 0x06, 3, b'n', b'e', b'w']);
    let sent = Bytes::from(sent);
    let mut client = AtomicBroadcastClient::new(fixture.server.clone(), MAX_BYTES);
    let envelope = RawEnvelope::decode(sent.clone()).unwrap();
    let mut responses = client.broadcast(stream::iter([envelope.clone(), envelope])).await.unwrap();
    for _ in 0..2 {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!(response.status(), Status::Success);
    }
    assert!(responses.message().await.unwrap().is_none());
    assert_eq!(*fixture.accepted.lock().unwrap(), [sent.clone(), sent]);

    let text = fixture.metrics.render();
    for line in [
        r#"grpc_server_stream_requests_received{method="Broadcast",service="orderer_AtomicBroadcast"} 1"#,
        r#"grpc_server_stream_messages_received{method="Broadcast",service="orderer_AtomicBroadcast"} 2"#,
        r#"grpc_server_stream_messages_sent{method="Broadcast",service="orderer_AtomicBroadcast"} 2"#,
        r#"grpc_server_stream_requests_completed{code="OK",method="Broadcast",service="orderer_AtomicBroadcast"} 1"#,
        r#"grpc_server_stream_request_duration_count{code="OK",method="Broadcast",service="orderer_AtomicBroadcast"} 1"#,
    ] {
        assert!(text.contains(line), "{line} not found in\n{text}");
    }
}

#[tokio::test]
async fn block_bytes_are_sent_unchanged() {
    let block = block();
    let mut bytes = block.encode_to_vec();
    // Append an unknown field, which decoding and re-encoding would drop.
    bytes.extend([0x9a, 0x06, 3, b'n', b'e', b'w']);
    let bytes = Bytes::from(bytes);
    let fixture = fixture(bytes.clone());

    let mut client = AtomicBroadcastClient::new(fixture.server.clone(), MAX_BYTES);
    let request = RawEnvelope::new(b"seek", b"");
    let mut responses = client.deliver(stream::iter([request.clone()])).await.unwrap();
    assert_eq!(responses.message().await.unwrap(), Some(DeliverResponse::Block(bytes)));
    assert_eq!(responses.message().await.unwrap(), Some(DeliverResponse::Status(Status::Success)));
    assert!(responses.message().await.unwrap().is_none());

    // A client that uses generated protobuf types can decode the responses.
    let mut responses =
        send_raw(&fixture.server, DELIVER, vec![request.encoded().clone()]).await.unwrap();
    let mut received = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        received.push(orderer::DeliverResponse::decode(response).unwrap().r#type.unwrap());
    }
    assert_eq!(
        received,
        [deliver_response::Type::Block(block), deliver_response::Type::Status(200)]
    );
}

/// Uses the malformed Broadcast and Deliver envelopes recorded from Fabric.
#[tokio::test]
async fn malformed_message_fails_call_with_go_error() {
    let recorded = |name| {
        let path = format!(
            "{}/../../../fixtures/fabric/statuses/requests/{name}",
            env!("CARGO_MANIFEST_DIR")
        );
        Bytes::from(std::fs::read(path).unwrap())
    };
    let fixture = fixture(Bytes::new());
    for (path, request) in [
        (BROADCAST, recorded("b-malformed-envelope.pb")),
        (DELIVER, recorded("d-malformed-envelope.pb")),
    ] {
        let valid = RawEnvelope::new(b"payload", b"").encoded().clone();
        let mut responses = send_raw(&fixture.server, path, vec![valid, request]).await.unwrap();
        let status = loop {
            match responses.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("{path} unexpectedly succeeded"),
                Err(status) => break status,
            }
        };
        assert_eq!(status.code(), Code::Internal);
        // Go's protobuf library emits a normal or a non-breaking space, depending on the build.
        assert_eq!(
            status.message().replace('\u{a0}', " "),
            "grpc: failed to unmarshal the received message: proto: cannot parse invalid wire-format data"
        );
    }
    let text = fixture.metrics.render();
    let line = r#"grpc_server_stream_requests_completed{code="Internal",method="Deliver",service="orderer_AtomicBroadcast"} 1"#;
    assert!(text.contains(line), "{text}");
}

#[tokio::test]
async fn oversized_request_is_rejected() {
    let fixture = fixture(Bytes::new());
    let oversized = RawEnvelope::new(&[1; MAX_BYTES], b"").encoded().clone();
    let mut responses = send_raw(&fixture.server, BROADCAST, vec![oversized]).await.unwrap();
    let status = responses.message().await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(fixture.accepted.lock().unwrap().is_empty());
}

/// Checks that `General.MaxSendMsgSize` behaves as in Fabric.
#[tokio::test]
async fn oversized_block_fails_call_with_go_error() {
    // The field key and length add three bytes, so the first block fits exactly.
    for (length, fits) in [(MAX_BYTES - 3, true), (MAX_BYTES - 2, false)] {
        let fixture = fixture(Bytes::from(vec![1; length]));
        let request = RawEnvelope::new(b"seek", b"").encoded().clone();
        let mut responses = send_raw(&fixture.server, DELIVER, vec![request]).await.unwrap();
        match responses.message().await {
            Ok(Some(response)) => assert!(fits && response.len() == MAX_BYTES),
            Ok(None) => panic!("expected a block or an error"),
            Err(status) => {
                assert!(!fits, "{status}");
                assert_eq!(status.code(), Code::ResourceExhausted);
                assert_eq!(
                    status.message(),
                    "trying to send message larger than max (10001 vs. 10000)"
                );
            }
        }
    }
}

#[tokio::test]
async fn unknown_method_is_unimplemented() {
    let fixture = fixture(Bytes::new());
    let status =
        send_raw(&fixture.server, "/orderer.AtomicBroadcast/Shout", Vec::new()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
    assert_eq!(status.message(), "unknown method Shout for service orderer.AtomicBroadcast");
}

#[tokio::test]
async fn idle_disconnect_counts_as_cancelled() {
    let fixture = fixture(Bytes::new());
    let mut client = AtomicBroadcastClient::new(fixture.server.clone(), MAX_BYTES);
    let responses = client.broadcast(stream::pending()).await.unwrap();
    drop(responses);
    let text = fixture.metrics.render();
    let line = r#"grpc_server_stream_requests_completed{code="Canceled",method="Broadcast",service="orderer_AtomicBroadcast"} 1"#;
    assert!(text.contains(line), "{text}");
}

/// The server may see the disconnect before it sees that the client half-closed the call.
#[tokio::test]
async fn disconnect_after_last_response_counts_as_ok() {
    let fixture = fixture(Bytes::new());
    let mut client = AtomicBroadcastClient::new(fixture.server.clone(), MAX_BYTES);
    let request = RawEnvelope::new(b"seek", b"");
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = client.deliver(requests).await.unwrap();
    // Receive the block and the status.
    for _ in 0..2 {
        responses.message().await.unwrap().unwrap();
    }
    drop(responses);
    let text = fixture.metrics.render();
    let line = r#"grpc_server_stream_requests_completed{code="OK",method="Deliver",service="orderer_AtomicBroadcast"} 1"#;
    assert!(text.contains(line), "{text}");
}

#[test]
fn disconnect_before_last_response_counts_as_cancelled() {
    let metrics = Metrics::new();
    let grpc = crate::metrics::OrdererMetrics::new(&metrics, false).grpc;
    let mut call = StreamMetrics::new(&grpc, "orderer_AtomicBroadcast", "Deliver").start_call();
    let received = call.request_recorder();
    received();
    call.record_request_completed();
    received();
    drop(call);
    let text = metrics.render();
    let line = r#"grpc_server_stream_requests_completed{code="Canceled",method="Deliver",service="orderer_AtomicBroadcast"} 1"#;
    assert!(text.contains(line), "{text}");
}

fn encode_response(response: DeliverResponse) -> Bytes {
    let length = response.wire_len();
    let mut target = BytesMut::new();
    response.write(&mut target);
    assert_eq!(target.len(), length);
    target.freeze()
}

proptest! {
    #[test]
    fn delivered_blocks_are_protobuf(block in proptest::collection::vec(any::<u8>(), 0..300)) {
        let block = Bytes::from(block);
        let response = DeliverResponse::Block(block.clone());
        let message = encode_response(response.clone());
        let mut expected = vec![0x12];
        prost::encoding::encode_varint(block.len() as u64, &mut expected);
        expected.put(block);
        prop_assert_eq!(&message, &expected);
        prop_assert_eq!(DeliverResponse::read(message.clone()).unwrap(), response);
        // Every non-empty truncation of the message is rejected.
        for prefix_len in 1..message.len() {
            prop_assert!(DeliverResponse::read(message.slice(..prefix_len)).is_err());
        }
    }

    #[test]
    fn any_bytes_are_a_response_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        let bytes = Bytes::from(bytes);
        let decoded = DeliverResponse::read(bytes.clone());
        // The decoder accepts everything that prost accepts. It may accept more, because it does
        // not parse the block.
        if orderer::DeliverResponse::decode(bytes).is_ok() {
            prop_assert!(decoded.is_ok());
        }
    }
}

#[test]
fn status_response_encodes_as_protobuf() {
    for status in [Status::Unknown, Status::Success, Status::NotFound, Status::ServiceUnavailable] {
        let message = encode_response(DeliverResponse::Status(status));
        let expected = orderer::DeliverResponse {
            r#type: Some(deliver_response::Type::Status(status.into())),
        };
        assert_eq!(message, expected.encode_to_vec());
        assert_eq!(DeliverResponse::read(message).unwrap(), DeliverResponse::Status(status));
    }
    // Unrecognised status codes, including negative ones, and an empty message decode as `Unknown`.
    for number in [1, -1, i32::MIN, i32::MAX] {
        let message =
            orderer::DeliverResponse { r#type: Some(deliver_response::Type::Status(number)) };
        assert_eq!(
            DeliverResponse::read(message.encode_to_vec().into()).unwrap(),
            DeliverResponse::Status(Status::Unknown)
        );
    }
    assert_eq!(
        DeliverResponse::read(Bytes::new()).unwrap(),
        DeliverResponse::Status(Status::Unknown)
    );
}

//! Exposes the messages between instances and bridges to the fuzz targets.

use std::time::Duration;

use quorate_identity::X500Name;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::sync::{mpsc, watch};

use super::message::{Content, Instance, MAX_CHUNK_BYTES, Message, Segment};
use super::stream::Stream;

/// Returns a valid message of each kind. The segments form a complete stream.
pub fn broker_samples() -> Vec<Vec<u8>> {
    let name = X500Name::new("Bank", "Osaka", "JP").expect("the name is valid");
    let instance = Instance { id: [1; 16], name, inbox: "inbox".to_owned() };
    let stream = [2; 16];
    let mut messages = vec![
        Message::Probe,
        Message::Echo,
        Message::QueueQuery { reply_to: "bridge".to_owned() },
        Message::Open { stream, instance: instance.id, reply_to: "bridge".to_owned() },
        Message::QueueSnapshot(instance.clone()),
        Message::BridgeRequest(instance),
    ];
    let contents = [Content::Heartbeat, Content::Chunk(b"bytes".to_vec()), Content::Finish];
    for (sequence, content) in (0..).zip(contents) {
        let segment = Segment { sequence, consumed: 0, content };
        messages.push(Message::Segment { stream, segment });
    }
    messages.iter().map(Message::encode).collect()
}

/// Decodes messages, and passes their segments to one stream. Checks that the stream delivers a
/// prefix of the chunks. Returns whether all messages are valid.
pub async fn broker_messages(messages: &[&[u8]]) -> bool {
    let (segments, incoming) = mpsc::channel(messages.len().max(1));
    let mut chunks = Vec::new();
    for bytes in messages {
        let Some(message) = Message::decode(bytes) else {
            return false;
        };
        if let Message::Segment { segment, .. } = message.clone() {
            if let Content::Chunk(chunk) = &segment.content {
                chunks.extend_from_slice(chunk);
            }
            segments.try_send(segment).expect("the channel can hold every message");
        }
        assert_eq!(Message::decode(&message.encode()), Some(message));
    }
    let (outgoing, _sent) = mpsc::channel(messages.len() + 16);
    let (_clock, uptime) = watch::channel(Duration::ZERO);
    let (local, mut application) = duplex(MAX_CHUNK_BYTES);
    let stream = Stream::new([2; 16], "bridge".to_owned(), outgoing);
    let mut delivered = Vec::new();
    let read = async {
        let _ = application.shutdown().await;
        application.read_to_end(&mut delivered).await
    };
    let close = async move {
        // Closing the channel resets the stream, so it must first deliver what it has.
        tokio::task::yield_now().await;
        drop(segments);
    };
    let _ = tokio::join!(stream.run(None, local, incoming, uptime), read, close);
    assert!(chunks.starts_with(&delivered));
    true
}

//! A peer's AMQP frames, through the guard and into the AMQP library, and the tunnel's frames.
//!
//! For `r` (we receive) and `s` (we send), each part is a protocol header or a frame body. In upper
//! case the peer sends all frames without waiting for replies. `g` passes raw bytes to the guard.
//! `t` takes a frame of the firewall's tunnel, and `q` the frames of a query connection.

use std::time::Duration;

use fe2o3_amqp::acceptor::{
    ConnectionAcceptor, LinkAcceptor, LinkEndpoint, SaslAnonymousMechanism, SessionAcceptor,
};
use fe2o3_amqp::link::CreditMode;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::types::messaging::Data;
use fe2o3_amqp::{Connection, Sender, Session};
use quorate_messaging::fuzzing;
use tokio::io::{self, AsyncWriteExt as _, DuplexStream};
use tokio::time::{sleep, timeout};

use crate::support::parts;

const MAX_FRAME_BYTES: u32 = 64 * 1024;
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

pub(crate) fn run(input: &[u8]) -> Option<()> {
    match input {
        [mode @ (b'r' | b'R' | b's' | b'S'), rest @ ..] => {
            (connection(*mode, rest) == 2).then_some(())
        }
        [b'g', rest @ ..] => raw_bytes(rest),
        [b't', rest @ ..] => fuzzing::tunnel_frame(rest).then_some(()),
        [b'q', rest @ ..] => fuzzing::query_frames(rest).then_some(()),
        _ => None,
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![b"q\0\0\0\x05first\0\0\0\0\0\0\0\x06second".to_vec()]
}

/// Checks that the guard's result does not depend on how the bytes are split into reads.
fn raw_bytes(input: &[u8]) -> Option<()> {
    let mut bytes = input.to_vec();
    let at_once = fuzzing::guard(false, MAX_MESSAGE_BYTES)(&mut bytes);
    let mut guard = fuzzing::guard(false, MAX_MESSAGE_BYTES);
    let bytewise = (0..=bytes.len())
        .try_fold(0, |checked, end| Some(checked + guard(&mut bytes[checked..end])?));
    assert_eq!(at_once, bytewise);
    (at_once? == input.len()).then_some(())
}

/// Runs one connection on a paused clock. Returns the number of messages transferred.
fn connection(mode: u8, input: &[u8]) -> usize {
    let sending = mode.eq_ignore_ascii_case(&b's');
    let mut guard = fuzzing::guard(sending, MAX_MESSAGE_BYTES);
    let frames: Vec<_> = parts(input)
        .into_iter()
        .map(frame)
        .map_while(|mut frame| (guard(&mut frame)? == frame.len()).then_some(frame))
        .collect();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let (ours, theirs) = io::duplex(1 << 20);
    let (mut reader, mut writer) = io::split(theirs);
    runtime.spawn(async move { io::copy(&mut reader, &mut io::sink()).await });
    runtime.spawn(async move {
        for frame in frames {
            if mode.is_ascii_lowercase() {
                let_library_run().await;
            }
            writer.write_all(&frame).await?;
        }
        let_library_run().await;
        writer.shutdown().await
    });
    let mut messages = 0;
    let link = async {
        if sending { send(ours, &mut messages).await } else { receive(ours, &mut messages).await }
    };
    runtime.block_on(async {
        let _ = timeout(Duration::from_secs(1), link).await;
        // Let the library's tasks process the remaining frames.
        sleep(Duration::from_millis(50)).await;
    });
    messages
}

/// Yields instead of sleeping, because a paused clock advances only when all tasks are idle, and
/// the library busy-waits between its close frame and the peer's.
async fn let_library_run() {
    for _ in 0..3 {
        tokio::task::yield_now().await;
    }
}

fn frame(body: &[u8]) -> Vec<u8> {
    if body.starts_with(b"AMQP") {
        return body.to_vec();
    }
    let sasl = matches!(body, [0x00, 0x53, 0x40..=0x44, ..]);
    let size = body.len() as u32 + 8;
    [&size.to_be_bytes(), &[2, u8::from(sasl), 0, 0], body].concat()
}

/// Uses the library as `crates/node/messaging/src/inbound/link.rs` does.
async fn receive(stream: DuplexStream, messages: &mut usize) -> Option<()> {
    let acceptor = ConnectionAcceptor::builder()
        .container_id("fuzz")
        .sasl_acceptor(SaslAnonymousMechanism::new())
        .max_frame_size(MAX_FRAME_BYTES)
        .channel_max(0)
        .build();
    let mut connection = acceptor.accept(stream).await.ok()?;
    let mut session = SessionAcceptor::new().accept(&mut connection).await.ok()?;
    let acceptor = LinkAcceptor::builder().max_message_size(MAX_MESSAGE_BYTES).build();
    let LinkEndpoint::Receiver(mut receiver) = acceptor.accept(&mut session).await.ok()? else {
        return None;
    };
    receiver.set_credit_mode(CreditMode::Manual);
    receiver.set_credit(1024).await.ok()?;
    while let Ok(delivery) = receiver.recv::<Data>().await {
        let (info, message) = delivery.into_parts();
        *messages += usize::from(fuzzing::unpack(message));
        receiver.accept_all(vec![info]).await.ok()?;
    }
    connection.close().await.ok()
}

/// Uses the library as `crates/node/messaging/src/outbound/dial.rs` does after SASL.
async fn send(stream: DuplexStream, messages: &mut usize) -> Option<()> {
    let mut connection = Connection::builder()
        .container_id("fuzz")
        .max_frame_size(MAX_FRAME_BYTES)
        .channel_max(0)
        .open_with_stream(stream)
        .await
        .ok()?;
    let mut session = Session::begin(&mut connection).await.ok()?;
    let mut sender = Sender::builder()
        .name("link")
        .target("inbox")
        .sender_settle_mode(SenderSettleMode::Unsettled)
        .max_message_size(MAX_MESSAGE_BYTES)
        .attach(&mut session)
        .await
        .ok()?;
    let mut outcomes = Vec::new();
    for size in [1, 2000] {
        outcomes.push(sender.send_batchable("x".repeat(size)).await.ok()?);
    }
    for outcome in outcomes {
        *messages += usize::from(outcome.await.is_ok());
    }
    connection.close().await.ok()
}

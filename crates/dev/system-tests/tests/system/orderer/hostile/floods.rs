//! Floods of HTTP/2 frames that are cheap to send.

use std::cell::Cell;
use std::time::Duration;

use quorate_testkit::tier;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::frames::{
    CONTINUATION, DATA, HEADERS, PING, RST_STREAM, SETTINGS, call, frame, hello, message,
    message_head, open_call,
};
use super::victim::{TRANSACTION, Victim};
use crate::orderer::support::{BROADCAST, DELIVER, bytes};

/// Sends all rounds without reading, then drains the connection. Stops early if the connection
/// closes or the timeout expires.
async fn flood(victim: &Victim, rounds: usize, mut content: impl FnMut(usize) -> Vec<u8>) {
    let mut connection = victim.connect(None).await.unwrap();
    let sending = async {
        if connection.write_all(&hello()).await.is_err() {
            return;
        }
        for round in 0..rounds {
            if connection.write_all(&content(round)).await.is_err() {
                return;
            }
        }
        let _ = connection.flush().await;
        // Discard responses until the connection closes.
        let mut ignored = [0; 4096];
        while matches!(connection.read(&mut ignored).await, Ok(read) if read > 0) {}
    };
    let _ = timeout(Duration::from_millis(tier::scale(500, 5_000)), sending).await;
}

/// Floods the orderer until legitimate clients have been served.
async fn flood_while_serving(
    victim: &Victim,
    what: &str,
    rounds: usize,
    mut content: impl FnMut(usize) -> Vec<u8>,
) {
    let served = Cell::new(false);
    let floods = async {
        while !served.get() {
            flood(victim, rounds, &mut content).await;
        }
    };
    let others = async {
        victim.assert_serving(what).await;
        served.set(true);
    };
    tokio::join!(floods, others);
}

fn streams(round: usize, each: usize) -> impl Iterator<Item = u32> {
    (0..each).map(move |at| u32::try_from(2 * (round * each + at) + 1).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: keeps the CPUs busy with several floods"]
async fn frame_floods_do_not_block_clients() {
    let victim = Victim::start().await;

    // Streams that are reset immediately (rapid reset attack).
    flood_while_serving(&victim, "rapid resets", 500, |round| {
        let mut out = Vec::new();
        for stream in streams(round, 100) {
            out.extend(open_call(stream, BROADCAST));
            out.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
        }
        out
    })
    .await;

    // Too many open streams.
    flood_while_serving(&victim, "many streams", 400, |round| {
        let calls = streams(round, 100).flat_map(|stream| open_call(stream, DELIVER));
        calls.collect()
    })
    .await;
    victim.assert_serving("after many streams").await;

    // A CONTINUATION flood.
    flood_while_serving(&victim, "endless headers", 2_000, |round| {
        let filler = [&[0x00, 0x01, b'x', 0x7f, 0x80, 0x7e][..], &[b'y'; 16_255]].concat();
        match round {
            0 => frame(HEADERS, 0, 1, &call(BROADCAST)),
            _ => frame(CONTINUATION, 0, 1, &filler),
        }
    })
    .await;

    // Settings, pings, empty data, unknown frames.
    flood_while_serving(&victim, "settings", 2_000, |_| {
        frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 255, 255]).repeat(100)
    })
    .await;
    flood_while_serving(&victim, "pings", 2_000, |_| frame(PING, 0, 0, &[7; 8]).repeat(100)).await;
    flood_while_serving(&victim, "empty frames", 2_000, |round| match round {
        0 => open_call(1, BROADCAST),
        _ => frame(DATA, 0, 1, &[]).repeat(100),
    })
    .await;
    flood_while_serving(&victim, "unknown frames", 500, |_| {
        frame(77, 255, 3, &[1; 1000]).repeat(10)
    })
    .await;

    // Most of this memory is for 16,000 open calls.
    victim.assert_healthy(300 * 1024);
    victim.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_messages_are_rejected_without_buffering() {
    let victim = Victim::start().await;
    // Huge length prefixes without data.
    flood_while_serving(&victim, "claimed lengths", 1, |_| {
        let mut out = Vec::new();
        for stream in streams(0, 200) {
            out.extend(open_call(stream, BROADCAST));
            out.extend(frame(DATA, 0, stream, &message_head(u32::MAX - 7)));
        }
        out
    })
    .await;
    // Incomplete messages of almost 1 MiB, enough to fill the connection's flow-control window.
    flood_while_serving(&victim, "unfinished messages", 64, |round| {
        let stream = u32::try_from(2 * round + 1).unwrap();
        let mut out = open_call(stream, BROADCAST);
        out.extend(frame(DATA, 0, stream, &message_head(1_000_000)));
        for _ in 0..50 {
            out.extend(frame(DATA, 0, stream, &[7; 16_000]));
        }
        out
    })
    .await;
    // Valid messages whose responses are never read.
    let transaction = bytes(TRANSACTION);
    flood_while_serving(&victim, "answers that are not read", 3_000, |round| {
        let mut out = Vec::new();
        if round == 0 {
            out.extend(open_call(1, BROADCAST));
        }
        out.extend(message(1, &transaction));
        out
    })
    .await;
    victim.assert_healthy(300 * 1024);
    victim.stop().await;
}

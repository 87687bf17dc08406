//! Delivery guarantees: messages arrive in order, none is lost, and none is accepted before it is
//! durable, even if either side crashes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::{
    Party, Relay, TIMEOUT, free_address, localhost, name, no_connect_timeout, retry_rarely,
};
use quorate_messaging::{
    Change, DEFAULT_IDLE_TIMEOUT, DeliveryError, Direction, Options, OutboundState, StreamNumber,
};
use quorate_testkit::paused::pace_clock;
use quorate_testkit::poll::{until, within};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

/// Starts two parties, of which the first has the address of the second.
fn pair() -> (Party, Party) {
    let a = Party::start("PartyA");
    let b = Party::start("PartyB");
    a.add_peer(&b);
    (a, b)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_and_settle_once() {
    const COUNT: usize = 2000;
    let (a, b) = pair();
    b.add_peer(&a);
    for index in 0..COUNT {
        a.send(&b.name, format!("a{index}").into_bytes());
        b.send(&a.name, format!("b{index}").into_bytes());
    }
    a.wait_until_settled(&b.name).await;
    b.wait_until_settled(&a.name).await;
    for (receiver, sender, letter) in [(&b, &a, 'a'), (&a, &b, 'b')] {
        let seen = receiver.inbox.seen();
        assert_eq!(seen.len(), COUNT);
        assert_eq!(*receiver.inbox.duplicates.lock().unwrap(), [false; 0]);
        for (index, message) in seen.iter().enumerate() {
            assert_eq!((&message.from, message.epoch), (&sender.name, [7; 16]));
            assert_eq!(message.body, format!("{letter}{index}").into_bytes());
        }
        let reports = sender.queue.reports(&receiver.name);
        assert!(reports.is_sorted() && reports.last() == Some(&(COUNT as u64)), "{reports:?}");
        let status = sender.handle.peer_status(&receiver.name).unwrap();
        assert_eq!([status.sent, status.accepted, status.received], [COUNT as u64; 3]);
        assert_eq!((status.unsettled, status.last_error), (0, None));
        assert!(status.inbound_connected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_send_their_streams_side_by_side() {
    let [first, second, b] = ["PartyA", "PartyA", "PartyB"].map(Party::start);
    let mut events = b.handle.events();
    for _ in 0..3 {
        for (instance, streams) in [(&first, 0..32), (&second, 32..64)] {
            for stream in streams {
                instance.queue.put_in(&b.name, StreamNumber::new(stream).unwrap(), vec![stream]);
            }
            instance.add_peer(&b);
            instance.handle.notify(&b.name);
            instance.wait_until_settled(&b.name).await;
        }
    }
    assert_eq!(b.inbox.count(), 3 * 64);
    let changes = std::iter::from_fn(|| events.try_recv().ok());
    let is_connect = changes.map(|event| matches!(event.change, Change::Connected(_)));
    assert_eq!(Vec::from_iter(is_connect), [true, true]);
}

/// A copy of a node uses the same numbers as the original.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_is_a_repeat_only_if_it_was_stored_before_its_connection() {
    let [original, copy, b] = ["PartyA", "PartyA", "PartyB"].map(Party::start);
    original.add_peer(&b);
    copy.add_peer(&b);
    original.deliver(&b.name, 1).await;
    copy.deliver(&b.name, 2).await;
    original.deliver(&b.name, 1).await;
    assert_eq!(*b.inbox.duplicates.lock().unwrap(), [true, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_queued_during_fetch_is_sent() {
    let (a, b) = pair();
    *a.queue.delay.lock().unwrap() = Duration::from_millis(50);
    for _ in 0..5 {
        let before = a.queue.delayed.load(Ordering::SeqCst);
        a.send(&b.name, b"first".to_vec());
        until("the queue has started a delayed fetch", async || {
            a.queue.delayed.load(Ordering::SeqCst) > before
        })
        .await;
        a.send(&b.name, b"second".to_vec());
        a.wait_until_settled(&b.name).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_and_empty_messages_keep_their_bytes_and_order() {
    let (a, b) = pair();
    let limit = a.options.max_message_bytes;
    let bodies: Vec<Vec<u8>> = [0, 1, 65_000, 65_536, 66_000, 1 << 20, 3, limit, 7]
        .into_iter()
        .map(|size| (0..size).map(|index| (index * 31 % 251) as u8).collect())
        .collect();
    for body in &bodies {
        a.send(&b.name, body.clone());
    }
    a.wait_until_settled(&b.name).await;
    let seen: Vec<_> = b.inbox.seen().into_iter().map(|seen| seen.body).collect();
    assert!(seen == bodies, "sizes: {:?}", seen.iter().map(Vec::len).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn sender_reconnects_to_restarted_receiver() {
    pace_clock();
    let slow = |options: &mut Options| options.retry_min = Duration::from_secs(1);
    let a = Party::start_with("PartyA", slow);
    let mut b = Party::start("PartyB");
    a.add_peer(&b);
    let mut events = a.handle.events();
    a.send_many(&b.name, 500);
    until("some messages have arrived", async || b.inbox.count() > 100).await;
    b.kill().await;
    a.send_many(&b.name, 500);
    a.wait_for_state(&b.name, OutboundState::Waiting).await;
    b.restart();
    let listening = Instant::now();
    a.wait_for_bridge(&b.name, "connected again", |state| {
        matches!(state, OutboundState::Connected(_))
    })
    .await;
    let gap = listening.elapsed();
    assert!(gap < Duration::from_secs(10), "{gap:?}");
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), (1..=1000).collect::<Vec<_>>());
    let mut changes = Vec::new();
    while let Ok(event) = events.try_recv() {
        assert_eq!(event.peer, b.name);
        assert_eq!(event.direction, Direction::Outbound);
        changes.push(matches!(event.change, Change::Connected(_)));
    }
    assert_eq!(changes, [true, false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_sender_resends_unsettled_messages() {
    let (mut a, b) = pair();
    for round in 1..=5 {
        a.send_many(&b.name, 1000);
        until("some messages have arrived", async || b.inbox.count() > 1000 * round - 700).await;
        a.kill().await;
        a.restart();
        a.add_peer(&b);
        a.handle.notify(&b.name);
    }
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), (1..=5000).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_settle_only_when_durable() {
    let (a, b) = pair();
    b.inbox.open_gate(false);
    a.send_many(&b.name, 1000);
    // The window is full, and stays full.
    until("the window is full", async || {
        a.handle.peer_status(&b.name).unwrap().unsettled == a.options.window
    })
    .await;
    assert_eq!((a.queue.reports(&b.name), b.inbox.count()), (vec![], 0));
    b.inbox.open_gate(true);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.count(), 1000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transient_rejection_is_retried_in_order() {
    let (a, b) = pair();
    a.deliver(&b.name, 300).await;
    b.inbox.reject(Some(DeliveryError::temporary("the database is unavailable")));
    a.send_many(&b.name, 300);
    until("the sender reports the reason", async || {
        a.last_error(&b.name).contains("the database is unavailable")
    })
    .await;
    assert_eq!(b.inbox.count(), 300);
    b.inbox.reject(None);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), (1..=600).collect::<Vec<_>>());
    assert_eq!(a.last_error(&b.name), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_rejection_blocks_the_queue() {
    let (a, b) = pair();
    b.inbox.reject(Some(DeliveryError::permanent("the envelope has version 9")));
    a.send_many(&b.name, 3);
    a.wait_for_state(&b.name, OutboundState::Rejected(1)).await;
    until("the reason is shown", async || {
        let error = a.last_error(&b.name);
        error.contains("message 1 of stream 0 to") && error.contains("the envelope has version 9")
    })
    .await;
    assert_eq!((a.queue.remaining(&b.name), b.inbox.count()), (3, 0));
    b.inbox.reject(None);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_message_is_isolated_from_its_batch() {
    let a = Party::start("PartyA");
    let b = Party::start("PartyB");
    b.inbox.reject_message(Some(40));
    a.send_many(&b.name, 100);
    a.add_peer(&b);
    a.wait_for_state(&b.name, OutboundState::Rejected(40)).await;
    assert_eq!(b.inbox.sequences(), (1..=39).collect::<Vec<_>>());
    b.inbox.reject_message(None);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), (1..=100).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_rejects_oversized_message() {
    let small = |options: &mut Options| options.max_message_bytes = 1000;
    let a = Party::start_with("PartyA", small);
    let b = Party::start("PartyB");
    a.add_peer(&b);
    for size in [10, 1000, 1001, 10] {
        a.send(&b.name, vec![0; size]);
    }
    a.wait_for_state(&b.name, OutboundState::Rejected(3)).await;
    until("the first two are settled", async || a.queue.remaining(&b.name) == 2).await;
    let error = a.last_error(&b.name);
    assert!(error.contains("it has 1001 bytes, and this node's limit is 1000"), "{error}");
    a.queue.replace(&b.name, 3, vec![0; 5]);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), [1, 2, 3, 4]);

    // If the queue supplies a replacement for an oversized message, later messages are not blocked.
    *a.queue.replacement.lock().unwrap() = Some(vec![9]);
    for size in [10, 1001, 2000, 10] {
        a.send(&b.name, vec![0; size]);
    }
    a.wait_until_settled(&b.name).await;
    let bodies: Vec<_> = b.inbox.seen().iter().map(|seen| seen.body.len()).collect();
    assert_eq!(bodies, [10, 1000, 5, 10, 10, 1, 1, 10]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_message_blocks_only_its_queue() {
    let small = |options: &mut Options| options.max_message_bytes = 1000;
    let a = Party::start("PartyA");
    let c = Party::start("PartyC");
    let b = Party::start_with("PartyB", small);
    a.add_peer(&b);
    c.add_peer(&b);
    c.send(&b.name, vec![0; 1000]);
    c.wait_until_settled(&b.name).await;
    a.send(&b.name, vec![0; 1000]);
    a.wait_until_settled(&b.name).await;
    // One excess byte still fits in the link's allowance for headers.
    for size in [1001, 100_000] {
        let sequence = a.send(&b.name, vec![0; size]);
        a.wait_for_state(&b.name, OutboundState::Rejected(sequence)).await;
        until("the error names the limit", async || a.last_error(&b.name).contains("limit is 1"))
            .await;
        a.queue.replace(&b.name, sequence, vec![1]);
        a.wait_until_settled(&b.name).await;
    }
    c.send(&b.name, vec![0; 5]);
    c.wait_until_settled(&b.name).await;
    let status = c.handle.peer_status(&b.name).unwrap();
    assert_eq!(status.sent, 2, "the other peer's connection was never disturbed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_runs_ahead_of_durability_but_acknowledgement_does_not() {
    let (a, b) = pair();
    b.inbox.durable_limit.send_replace(Some(0));
    // Each message is a batch of its own.
    for count in 1..=3 {
        a.send_many(&b.name, 1);
        until("it is delivered", async || b.inbox.count() == count).await;
    }
    // The rejection of a later message must wait too.
    b.inbox.reject_message(Some(4));
    a.send_many(&b.name, 1);
    for durable in 1..=2 {
        b.inbox.durable_limit.send_replace(Some(durable));
        let last_report = || a.queue.reports(&b.name).last().copied();
        until("it is settled", async || last_report() >= Some(durable)).await;
        assert_eq!(last_report(), Some(durable));
    }
    b.inbox.durable_limit.send_replace(None);
    a.wait_for_state(&b.name, OutboundState::Rejected(4)).await;
    assert_eq!(a.queue.remaining(&b.name), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_addresses_are_skipped() {
    // A retry delay between two addresses would outlast the test.
    let a = Party::start_with("PartyA", retry_rarely);
    let mut b = Party::start("PartyB");
    let closed = free_address();
    // Simulates a load balancer without a backend: it accepts connections and closes them.
    let empty = TcpListener::bind(localhost()).await.unwrap();
    let closing_address = empty.local_addr().unwrap();
    let balancer = tokio::spawn(async move {
        loop {
            drop(empty.accept().await);
        }
    });
    a.add_peer_at(&b.name, &[closed, closing_address, b.address]);
    a.deliver(&b.name, 10).await;
    // The peer restarts at another address, and the bridge is given that address.
    b.kill().await;
    a.send_many(&b.name, 10);
    a.wait_for_state(&b.name, OutboundState::Waiting).await;
    b.address = free_address();
    b.restart();
    a.add_peer_at(&b.name, &[b.handle.address()]);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.count(), 20);
    balancer.abort();
}

/// A host that has lost power, or whose process is suspended, neither rejects connections nor
/// responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_address_does_not_delay_others() {
    let a = Party::start_with("PartyA", no_connect_timeout);
    let b = Party::start("PartyB");
    let mut silent = Vec::new();
    for _ in 0..2 {
        silent.push(TcpListener::bind(localhost()).await.unwrap());
    }
    let hanging = silent.iter().map(|tcp| tcp.local_addr().unwrap());
    let addresses: Vec<_> = hanging.chain([b.address]).collect();
    a.add_peer_at(&b.name, &addresses);
    a.deliver(&b.name, 10).await;
    a.wait_for_state(&b.name, OutboundState::Connected(b.address.into())).await;
    assert_eq!(b.inbox.count(), 10);
    assert_eq!(*b.inbox.duplicates.lock().unwrap(), [false; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inbound_connection_cancels_backoff() {
    let a = Party::start_with("PartyA", retry_rarely);
    let mut b = Party::start("PartyB");
    b.kill().await;
    // The peer restarts at its second address.
    a.enter_backoff(&b.name, &[free_address(), b.address]).await;
    b.restart();
    b.add_peer(&a);
    b.send_many(&a.name, 1);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inbound_connection_cancels_backoff_repeatedly() {
    let a = Party::start_with("PartyA", retry_rarely);
    let mut b = Party::start("PartyB");
    a.enter_backoff(&b.name, &[free_address()]).await;
    // The sender reconnects, and the peer crashes before it accepts any message.
    b.inbox.open_gate(false);
    a.add_peer(&b);
    until("a message is in flight", async || b.inbox.waiting() == 1).await;
    b.kill().await;
    a.wait_for_state(&b.name, OutboundState::Waiting).await;
    b.inbox.open_gate(true);
    b.restart();
    b.add_peer(&a);
    b.send_many(&a.name, 1);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.count(), 1);
}

/// Connections to the failed host hang, and its standby rejects connections until it has taken
/// over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_is_not_delayed_by_hanging_address() {
    let a = Party::start_with("PartyA", no_connect_timeout);
    let mut b = Party::start("PartyB");
    b.kill().await;
    let silent = TcpListener::bind(localhost()).await.unwrap();
    a.add_peer_at(&b.name, &[silent.local_addr().unwrap(), b.address]);
    a.send_many(&b.name, 10);
    until("the standby has rejected a connection", async || {
        a.last_error(&b.name).contains("cannot connect")
    })
    .await;
    b.restart();
    b.add_peer(&a);
    b.send_many(&a.name, 1);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.count(), 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_address_replaces_pending_dials() {
    let a = Party::start_with("PartyA", no_connect_timeout);
    let b = Party::start("PartyB");
    let silent = TcpListener::bind(localhost()).await.unwrap();
    a.add_peer_at(&b.name, &[silent.local_addr().unwrap(), free_address()]);
    a.send_many(&b.name, 1);
    until("the second address has rejected a connection", async || {
        a.last_error(&b.name).contains("cannot connect")
    })
    .await;
    a.add_peer(&b);
    b.add_peer(&a);
    b.send_many(&a.name, 1);
    a.wait_until_settled(&b.name).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_wait_for_peer_address() {
    let a = Party::start("PartyA");
    let b = Party::start("PartyB");
    a.send_many(&b.name, 1);
    a.wait_for_state(&b.name, OutboundState::NoAddress).await;
    a.add_peer(&b);
    a.wait_until_settled(&b.name).await;
    assert_eq!(a.handle.status().peers.len(), 1);
}

// Needs the real clock: the AMQP library busy-polls while its close frame is unanswered, so a
// paused clock would never advance.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_timeout_fires_during_large_message() {
    let quick = |options: &mut Options| options.idle_timeout = Duration::from_secs(1);
    for size in [10, 8 << 20] {
        // New parties, because an existing connection would bypass the relay.
        let a = Party::start_with("PartyA", quick);
        let b = Party::start_with("PartyB", quick);
        let relay = Relay::start(b.address).await;
        a.add_peer_at(&b.name, &[relay.address]);
        a.send(&b.name, vec![1]);
        a.wait_until_settled(&b.name).await;
        let mut events = a.handle.events();
        relay.black_hole();
        a.send(&b.name, vec![0; size]);
        // The relay drops all traffic, but the peer is reachable directly.
        a.add_peer_at(&b.name, &[b.address]);
        // The configured timeout ends the connection, long before the default one would.
        let event = timeout(DEFAULT_IDLE_TIMEOUT * 3 / 4, events.recv()).await;
        let change = event.expect("the connection is closed").unwrap().change;
        assert!(matches!(change, Change::Disconnected(_)), "{change:?}");
        a.wait_until_settled(&b.name).await;
        within(TIMEOUT, "the receiver has closed the dead connection", async || {
            b.handle.status().inbound_connections == 1
        })
        .await
        .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_idle_connection_open() {
    pace_clock();
    let quick = |options: &mut Options| options.idle_timeout = Duration::from_secs(1);
    let a = Party::start_with("PartyA", quick);
    let b = Party::start_with("PartyB", quick);
    a.add_peer(&b);
    a.deliver(&b.name, 1).await;
    let mut events = a.handle.events();
    let mut other_events = b.handle.events();
    // Checks that nothing happens during three idle timeouts, so there is no condition to wait for.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(
        events.try_recv().is_err() && other_events.try_recv().is_err(),
        "the connection was closed"
    );
}

#[tokio::test(start_paused = true)]
async fn idle_bridge_disconnects_and_reconnects() {
    pace_clock();
    let quick = |options: &mut Options| {
        options.idle_timeout = Duration::from_secs(1);
        options.idle_close = Duration::from_millis(300);
    };
    let a = Party::start_with("PartyA", quick);
    let b = Party::start("PartyB");
    a.add_peer(&b);
    for _ in 0..2 {
        a.deliver(&b.name, 1).await;
        a.wait_for_state(&b.name, OutboundState::Idle).await;
        until("the receiver has seen the disconnect", async || {
            b.handle.status().inbound_connections == 0
        })
        .await;
    }
    assert_eq!((b.inbox.count(), a.last_error(&b.name).as_str()), (2, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_queue_fetch_is_retried() {
    let (a, b) = pair();
    *a.queue.failing.lock().unwrap() = true;
    a.send_many(&b.name, 10);
    until("the failure is shown", async || {
        a.last_error(&b.name).contains("the database is unavailable")
    })
    .await;
    *a.queue.failing.lock().unwrap() = false;
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.count(), 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_epoch_restarts_sequence_numbers() {
    let (mut a, b) = pair();
    a.deliver(&b.name, 5).await;
    // The same party with a recreated database.
    a.queue = std::sync::Arc::default();
    *a.queue.epoch.lock().unwrap() = [8; 16];
    a.kill().await;
    a.restart();
    a.add_peer(&b);
    a.deliver(&b.name, 3).await;
    assert_eq!(b.inbox.sequences(), [1, 2, 3, 4, 5, 1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_drains_only_in_flight_messages() {
    let (a, b) = pair();
    b.inbox.open_gate(false);
    a.send_many(&b.name, 1000);
    until("the window is full", async || {
        a.handle.peer_status(&b.name).unwrap().unsettled == a.options.window
    })
    .await;
    let stopping = tokio::spawn({
        let handle = a.handle.clone();
        async move { handle.shutdown(TIMEOUT).await }
    });
    until("the port is closed", async || TcpStream::connect(a.address).await.is_err()).await;
    b.inbox.open_gate(true);
    let report = stopping.await.unwrap();
    assert!(report.is_clean(), "{report}");
    // In-flight messages were accepted and settled. The rest were not sent.
    assert_eq!(b.inbox.count(), a.options.window);
    assert_eq!(a.queue.remaining(&b.name), 1000 - a.options.window);
    assert_eq!(a.bridge(&b.name), OutboundState::Stopped);
    // The receiver also shuts down cleanly.
    let report = b.handle.shutdown(TIMEOUT).await;
    assert!(report.is_clean(), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_aborts_after_timeout() {
    let (a, b) = pair();
    b.inbox.open_gate(false);
    a.send_many(&b.name, 10);
    until("messages are in flight", async || {
        a.handle.peer_status(&b.name).is_some_and(|status| status.unsettled > 0)
    })
    .await;
    let report = a.handle.shutdown(Duration::from_millis(50)).await;
    assert_eq!(report.aborted, [format!("messaging/sender/to {}", b.name)]);
}

#[tokio::test(start_paused = true)]
async fn unreachable_peers_do_not_delay_healthy_peer() {
    pace_clock();
    let a = Party::start_with("PartyA", no_connect_timeout);
    let mut b = Party::start("PartyB");
    let unresponsive = TcpListener::bind(localhost()).await.unwrap();
    for index in 0..50 {
        let gone = name(&format!("Gone{index}"));
        let closed = ([127, 0, 0, 1], 1).into();
        a.add_peer_at(&gone, &[closed, unresponsive.local_addr().unwrap()]);
        a.send(&gone, vec![1]);
    }
    a.add_peer(&b);
    let started = Instant::now();
    a.deliver(&b.name, 100).await;
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    // The same holds later, when the hanging attempts could have occupied all dial slots.
    b.kill().await;
    b.restart();
    let started = Instant::now();
    a.deliver(&b.name, 100).await;
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn party_can_send_to_itself() {
    let a = Party::start("PartyA");
    a.add_peer(&a);
    a.deliver(&a.name, 10).await;
    assert_eq!(a.inbox.count(), 10);
    assert!(a.handle.shutdown(TIMEOUT).await.is_clean());
}

//! A queue moves between the instances of a sender, and a sender moves between the instances of a
//! receiver. A sender leaves a silent instance early, but not a slow one.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_messaging::{MessageId, Options, OutboundQueue, OutboundState, StreamNumber};
use quorate_testkit::poll::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::support::{Party, Relay, TIMEOUT, free_address, localhost, name, no_connect_timeout};

/// Timeouts that never expire, so that only the early detection of silence can pass a test.
fn patient(options: &mut Options) {
    no_connect_timeout(options);
    options.idle_timeout = 100 * TIMEOUT;
}

async fn assert_settles(sender: &Party, receiver: &Party) {
    let settled = timeout(TIMEOUT, sender.wait_until_settled(&receiver.name));
    settled.await.expect("the messages are delivered");
}

/// The bits of the streams 0 and 1.
const FIRST: u64 = 0b01;
const SECOND: u64 = 0b10;

fn send_in_second_stream(sender: &Party, receiver: &Party) {
    sender.queue.put_in(&receiver.name, StreamNumber::new(1).unwrap(), b"second".to_vec());
    sender.handle.notify(&receiver.name);
}

/// Sends some messages in stream 0, each after the previous one has arrived.
async fn assert_first_stream_flows(sender: &Party, receiver: &Party) {
    for _ in 0..3 {
        let count = receiver.inbox.count();
        sender.send_many(&receiver.name, 1);
        until("the message arrives", async || receiver.inbox.count() > count).await;
    }
}

fn has_second_stream(receiver: &Party) -> bool {
    receiver.inbox.seen().iter().any(|message| message.body == b"second")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_stream_resumes_at_first_queued_message() {
    let a = Party::start("PartyA");
    let b = Party::start("PartyB");
    a.add_peer(&b);
    a.deliver(&b.name, 3).await;
    // The receiver does not acknowledge, and that must not hold the release up.
    b.inbox.open_gate(false);
    a.send_many(&b.name, 1);
    until("a message is in flight", async || b.inbox.waiting() == 1).await;
    a.handle.release_streams(FIRST).await;
    b.inbox.open_gate(true);
    // Another instance learns that message 4 has arrived, and then the queue moves back.
    a.queue.settled(&b.name, MessageId { sequence: 4, ..MessageId::default() });
    a.handle.adopt_streams(FIRST);
    a.deliver(&b.name, 2).await;
    assert_eq!(b.inbox.sequences(), [1, 2, 3, 4, 5, 6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_adopted_streams_wait_for_a_new_connection() {
    let a = Party::start_with("PartyA", patient);
    let b = Party::start_with("PartyB", patient);
    a.add_peer(&b);
    a.deliver(&b.name, 1).await;
    a.queue.holds_dials.send_replace(true);

    a.handle.release_streams(SECOND).await;
    send_in_second_stream(&a, &b);
    assert_first_stream_flows(&a, &b).await;
    assert!(!has_second_stream(&b), "a released stream was sent");

    a.handle.adopt_streams(SECOND);
    a.handle.notify(&b.name);
    until("a new connection opens", async || a.queue.holds_dials.receiver_count() == 1).await;
    assert_first_stream_flows(&a, &b).await;
    assert!(!has_second_stream(&b), "an adopted stream was sent on the old connection");

    // The old connection has an unacknowledged message when the new one is ready.
    b.inbox.open_gate(false);
    a.send_many(&b.name, 1);
    until("a message is in flight", async || b.inbox.waiting() == 1).await;
    a.queue.holds_dials.send_replace(false);
    until("the connection is open", async || a.queue.holds_dials.receiver_count() == 0).await;
    b.inbox.open_gate(true);
    assert_settles(&a, &b).await;
    assert!(has_second_stream(&b));
    assert!(b.inbox.duplicates.lock().unwrap().is_empty());
    until("the old connection closes", async || b.handle.status().inbound_connections == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_streams_continue_while_no_new_connection_opens() {
    let a = Party::start_with("PartyA", patient);
    let b = Party::start_with("PartyB", patient);
    a.add_peer(&b);
    a.deliver(&b.name, 1).await;
    let failing_dials = &a.queue.failing_dials;
    failing_dials.store(usize::MAX, Ordering::SeqCst);
    a.handle.adopt_streams(SECOND);
    send_in_second_stream(&a, &b);
    until("two dials fail", async || failing_dials.load(Ordering::SeqCst) <= usize::MAX - 2).await;
    assert_first_stream_flows(&a, &b).await;
    assert!(!has_second_stream(&b));

    failing_dials.store(0, Ordering::SeqCst);
    assert_settles(&a, &b).await;
    assert!(has_second_stream(&b));
}

/// The old connection may hold the last slot that the peer allows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_connection_closes_if_no_new_one_opens_in_time() {
    let a = Party::start_with("PartyA", |it| it.connect_timeout = Duration::from_secs(1));
    let b = Party::start("PartyB");
    a.add_peer(&b);
    a.deliver(&b.name, 1).await;
    a.queue.failing_dials.store(usize::MAX, Ordering::SeqCst);
    a.handle.adopt_streams(SECOND);
    send_in_second_stream(&a, &b);
    a.wait_for_state(&b.name, OutboundState::Waiting).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopted_stream_uses_the_address_that_works() {
    let [a, b, other] = ["PartyA", "PartyB", "PartyB"].map(Party::start);
    a.add_peer_at(&b.name, &[b.address, other.address]);
    a.deliver(&b.name, 1).await;
    let used = a.bridge(&b.name);
    a.handle.adopt_streams(SECOND);
    send_in_second_stream(&a, &b);
    assert_settles(&a, &b).await;
    assert_eq!(a.bridge(&b.name), used);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_stops_dialling_when_its_messages_have_moved() {
    let a = Party::start("PartyA");
    let peer = name("PartyB");
    a.enter_backoff(&peer, &[free_address()]).await;
    a.queue.settled(&peer, MessageId { sequence: 1, ..MessageId::default() });
    a.handle.release_streams(FIRST).await;
    a.wait_for_state(&peer, OutboundState::Idle).await;
    assert_eq!(a.last_error(&peer), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_skips_messages_that_another_instance_has_settled() {
    let [a, other, b] = ["PartyA", "PartyA", "PartyB"].map(Party::start);
    a.add_peer(&b);
    other.add_peer(&b);
    a.deliver(&b.name, 1).await;
    other.deliver(&b.name, 2).await;
    other.handle.release_streams(FIRST).await;
    a.queue.put(&b.name, Vec::new());
    a.queue.settled(&b.name, MessageId { sequence: 2, ..MessageId::default() });
    a.deliver(&b.name, 1).await;
    assert_eq!(b.inbox.sequences(), [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_leaves_silent_instance_when_standby_takes_over() {
    let a = Party::start_with("PartyA", patient);
    let mut b = Party::start_with("PartyB", patient);
    let active = Party::start_with("PartyB", patient);
    let relay = Relay::start(active.address).await;
    b.kill().await;
    a.add_peer_at(&b.name, &[relay.address, b.address]);
    // The instances have separate inboxes here, so the first one must not accept the message.
    active.inbox.open_gate(false);
    a.send_many(&b.name, 1);
    until("a message is in flight", async || active.inbox.waiting() == 1).await;
    relay.black_hole();
    let refused = async || a.last_error(&b.name).contains("cannot connect");
    let refused = timeout(TIMEOUT, until("the standby has refused", refused));
    refused.await.expect("the sender dials the standby");
    // The sender keeps its connection until it has a better one.
    let connected = OutboundState::Connected(relay.address.into());
    assert_eq!(a.bridge(&b.name), connected);
    b.restart();
    assert_settles(&a, &b).await;
    assert_eq!(b.inbox.count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn connection_of_frozen_sender_does_not_delay_its_successor() {
    let _machine = quorate_testkit::machine::exclusive();
    let [frozen, successor, b] = ["PartyA", "PartyA", "PartyB"].map(Party::start);
    let relay = Relay::start(b.address).await;
    frozen.add_peer_at(&b.name, &[relay.address]);
    frozen.deliver(&b.name, 1).await;
    relay.black_hole();
    let mut events = successor.handle.events();
    successor.add_peer(&b);
    successor.send_many(&b.name, 2);
    events.recv().await.unwrap();
    let connected = Instant::now();
    assert_settles(&successor, &b).await;
    // An ordinary close would wait for one second.
    let elapsed = connected.elapsed();
    assert!(elapsed < Duration::from_millis(900), "{elapsed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_balancer_with_frozen_instance_does_not_block_dial() {
    let a = Party::start_with("PartyA", patient);
    let b = Party::start("PartyB");
    let balancer = TcpListener::bind(localhost()).await.unwrap();
    a.add_peer_at(&b.name, &[balancer.local_addr().unwrap()]);
    let healthy = b.address;
    let _balancing = AbortOnDropHandle::new(tokio::spawn(async move {
        let _frozen = balancer.accept().await.unwrap();
        while let Ok((mut client, _)) = balancer.accept().await {
            let mut server = TcpStream::connect(healthy).await.unwrap();
            let _ = copy_bidirectional(&mut client, &mut server).await;
        }
    }));
    a.send_many(&b.name, 1);
    assert_settles(&a, &b).await;
}

/// Starts a relay that stops reading for `stall` after the first 100 kB of each connection. The
/// other direction is unaffected, as when a large message saturates a slow uplink.
fn congested_relay(to: SocketAddr, stall: Duration) -> (SocketAddr, AbortOnDropHandle<()>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 * 1024).unwrap();
    socket.bind(localhost()).unwrap();
    let listener = socket.listen(8).unwrap();
    let address = listener.local_addr().unwrap();
    let accepting = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(to).await.unwrap();
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = server.into_split();
            tokio::spawn(async move { copy(&mut from_server, &mut to_client).await });
            tokio::spawn(async move {
                copy(&mut (&mut from_client).take(100_000), &mut to_server).await?;
                sleep(stall).await;
                copy(&mut from_client, &mut to_server).await?;
                to_server.shutdown().await
            });
        }
    });
    (address, AbortOnDropHandle::new(accepting))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: can fail on a loaded machine"]
async fn slow_link_and_slow_receiver_keep_their_connections() {
    const LONGER_THAN_SILENCE_LIMIT: Duration = Duration::from_secs(3);
    let a = Party::start("PartyA");
    let distant = Party::start("Distant");
    let busy = Party::start("Busy");
    let (address, _relay) = congested_relay(distant.address, LONGER_THAN_SILENCE_LIMIT);
    a.add_peer_at(&distant.name, &[address]);
    let relay = Relay::start(busy.address).await;
    a.add_peer_at(&busy.name, &[relay.address]);
    busy.inbox.open_gate(false);
    a.send(&busy.name, vec![1]);
    a.send(&distant.name, vec![1; 8 << 20]);
    assert_settles(&a, &distant).await;
    busy.inbox.open_gate(true);
    assert_settles(&a, &busy).await;
    assert_eq!(relay.closed.load(Ordering::SeqCst), 0);
    for peer in [&distant, &busy] {
        let sent = a.handle.peer_status(&peer.name).unwrap().sent;
        assert_eq!(sent, 1, "{}", peer.name);
    }
}

//! Tests the forwarding of a peer's messages to the instance that owns their stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_identity::{KeyPair, SignatureScheme};
use quorate_messaging::{ForwardingOptions, Messaging, Options, OtherInstance, StreamNumber};
use quorate_runtime::{Entropy, Metrics};
use quorate_testkit::poll::until;

use crate::support::*;

/// Gives an instance a new key.
fn forwarding(options: &mut Options) {
    let metrics = Metrics::new();
    options.forwarding = Some(ForwardingOptions {
        listen: localhost(),
        key: KeyPair::generate(SignatureScheme::Ed25519),
        forwarded: metrics.counter("forwarded", "Test"),
        unforwarded: metrics.counter("unforwarded", "Test"),
    });
}

fn describe(instance: &Party, streams: u64) -> OtherInstance {
    let (address, key) = instance.handle.forwarding_endpoint().unwrap();
    OtherInstance { name: "other".to_owned(), key, addresses: vec![address.into()], streams }
}

/// A peer that is connected to `front`, while `owner` has stream 0.
struct Node {
    peer: Party,
    front: Party,
    owner: Party,
}

impl Node {
    fn start() -> Self {
        let peer = Party::start("Peer");
        let front = Party::start_with("Bank", forwarding);
        let owner = front.start_instance(forwarding);
        // An acknowledgement is overdue only after the longest timeout.
        *front.inbox.commit_latency.lock().unwrap() = 100 * TIMEOUT;
        front.handle.set_instances(vec![describe(&owner, 1)]);
        owner.handle.set_instances(vec![describe(&front, !1)]);
        peer.add_peer(&front);
        Self { peer, front, owner }
    }

    async fn connected() -> Self {
        let node = Self::start();
        node.wait_for_relay().await;
        node
    }

    /// Sends messages until the relay has its connection.
    async fn wait_for_relay(&self) {
        until("a message is forwarded", async || {
            self.deliver(1).await;
            self.owner.inbox.count() > 0
        })
        .await;
    }

    async fn deliver(&self, count: usize) {
        self.peer.deliver(&self.front.name, count).await;
    }

    fn send(&self, stream: u8, body: Vec<u8>) {
        self.peer.queue.put_in(&self.front.name, StreamNumber::new(stream).unwrap(), body);
        self.peer.handle.notify(&self.front.name);
    }

    /// Returns the number of messages that the front and the owner have accepted.
    fn counts(&self) -> [usize; 2] {
        [self.front.inbox.count(), self.owner.inbox.count()]
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_receives_its_stream_and_decides_the_acknowledgement() {
    let node = Node::connected().await;
    let [front, owner] = node.counts();
    node.owner.inbox.durable_limit.send_replace(Some(0));
    node.send(0, vec![1]);
    node.send(1, vec![2]);
    until("each has one message", async || node.counts() == [front + 1, owner + 1]).await;
    assert_eq!(node.peer.queue.remaining(&node.front.name), 2);
    node.owner.inbox.durable_limit.send_replace(None);

    // These exceed the budget of forwarded bytes.
    (0..3).for_each(|_| node.send(0, vec![3; 3 << 20]));
    node.deliver(500).await;
    assert_eq!(node.counts(), [front + 1, owner + 504]);
    let counted = node.front.options.forwarding.as_ref().unwrap().forwarded.get();
    assert_eq!(counted, owner as u64 + 504);
    assert!(node.owner.inbox.seen().iter().all(|message| message.from == node.peer.name));
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_id_survives_forwarding_and_changes_with_the_connection() {
    let node = Node::connected().await;
    let last_id = |party: &Party| party.inbox.seen().last().unwrap().connection;
    node.send(1, vec![1]);
    node.deliver(1).await;
    node.peer.wait_until_settled(&node.front.name).await;
    let first = last_id(&node.front);
    assert_eq!(last_id(&node.owner), first);

    node.peer.handle.adopt_streams(0b10);
    node.send(1, vec![2]);
    node.peer.wait_until_settled(&node.front.name).await;
    let second = node.front.inbox.seen().into_iter().rfind(|message| message.body == [2]);
    assert_ne!(second.unwrap().connection, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_stores_what_a_frozen_or_dead_owner_has_not_acknowledged() {
    for is_dead in [false, true] {
        let node = Node::connected().await;
        let [front, owner] = node.counts();
        node.owner.inbox.open_gate(false);
        node.peer.send_many(&node.front.name, 10);
        until("the owner blocks", async || node.owner.inbox.waiting() > 0).await;
        if is_dead {
            node.owner.kill().await;
        }
        node.deliver(10).await;
        assert_eq!(node.counts(), [front + 20, owner]);
    }
}

/// The inbox panics if a message overtakes another of its stream.
#[tokio::test(flavor = "multi_thread")]
async fn stream_moves_only_after_its_forwarded_messages() {
    let node = Node::connected().await;
    let [front, owner] = node.counts();
    node.owner.inbox.open_gate(false);
    node.send(0, vec![1]);
    until("the owner blocks", async || node.owner.inbox.waiting() > 0).await;
    node.front.handle.set_instances(vec![describe(&node.owner, 0)]);
    node.send(0, vec![2]);
    // The second message has time to overtake.
    tokio::time::sleep(Duration::from_millis(100)).await;
    node.owner.inbox.open_gate(true);
    node.deliver(0).await;
    assert_eq!(node.counts(), [front + 1, owner + 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_moves_only_after_its_local_messages() {
    let node = Node::connected().await;
    let [front, owner] = node.counts();
    node.front.handle.set_instances(vec![describe(&node.owner, 0)]);
    node.front.inbox.durable_limit.send_replace(Some(0));
    node.send(0, vec![1]);
    until("the front has the message", async || node.front.inbox.count() > front).await;
    node.front.handle.set_instances(vec![describe(&node.owner, 1)]);
    node.send(0, vec![2]);
    // The second message has time to overtake.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(node.counts(), [front + 1, owner]);
    node.front.inbox.durable_limit.send_replace(None);
    node.deliver(0).await;
    assert_eq!(node.counts(), [front + 1, owner + 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_message_blocks_its_stream_and_earlier_ones_pass() {
    let node = Node::connected().await;
    let accepted: usize = node.counts().iter().sum();
    for instance in [&node.front, &node.owner] {
        instance.inbox.reject_message(Some(accepted as u64 + 3));
    }
    node.peer.send_many(&node.front.name, 5);
    until("the peer learns the reason", async || {
        node.peer.last_error(&node.front.name).contains("the message is invalid")
            && node.peer.queue.remaining(&node.front.name) == 3
    })
    .await;
    assert_eq!(node.counts().iter().sum::<usize>(), accepted + 2);
}

/// A bridge or a copy of the node has the node's TLS key, and may have read the leases.
#[tokio::test(flavor = "multi_thread")]
async fn holder_of_the_tls_key_cannot_receive_for_the_owner() {
    let node = Node::start();
    let owner = describe(&node.owner, 1);
    let impostor = node.front.start_instance(forwarding);
    impostor.handle.set_instances(vec![describe(&node.front, !1), owner.clone()]);
    let addresses = describe(&impostor, 1).addresses;
    node.front.handle.set_instances(vec![OtherInstance { addresses, ..owner }]);
    for _ in 0..20 {
        node.deliver(1).await;
    }
    assert_eq!([node.front.inbox.count(), impostor.inbox.count()], [20, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_of_the_tls_key_cannot_forward_in_a_peers_name() {
    let node = Node::start();
    let intruder = node.front.start_instance(forwarding);
    intruder.handle.set_instances(vec![describe(&node.owner, 1)]);
    node.peer.add_peer(&intruder);
    for _ in 0..20 {
        node.peer.deliver(&intruder.name, 1).await;
    }
    assert_eq!([intruder.inbox.count(), node.owner.inbox.count()], [20, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_cannot_forward_even_with_a_known_key() {
    let node = Node::start();
    // It accepts the owner's certificate as its own, so only its legal name is wrong.
    let mut intruder = Party::start_with("Other", forwarding);
    intruder.kill().await;
    intruder.options.additional_names = vec![intruder.name.clone()];
    intruder.options.own_name = node.owner.name.clone();
    intruder.restart();
    node.owner.handle.set_instances(vec![describe(&intruder, !1)]);
    let proxy = Relay::start(node.owner.handle.forwarding_endpoint().unwrap().0).await;
    let addresses = vec![proxy.address.into()];
    intruder.handle.set_instances(vec![OtherInstance { addresses, ..describe(&node.owner, 1) }]);
    node.peer.add_peer(&intruder);
    until("the owner closes the connection", async || {
        node.peer.deliver(&intruder.name, 1).await;
        assert_eq!(node.owner.inbox.count(), 0);
        proxy.closed.load(Ordering::SeqCst) > 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_does_not_reconnect_to_an_instance_whose_lease_has_ended() {
    let node = Node::start();
    let proxy = Relay::start(node.owner.handle.forwarding_endpoint().unwrap().0).await;
    let addresses = vec![proxy.address.into()];
    node.front.handle.set_instances(vec![OtherInstance { addresses, ..describe(&node.owner, 1) }]);
    node.wait_for_relay().await;

    node.front.handle.set_instances(Vec::new());
    proxy.disconnect();
    let closed = || proxy.closed.load(Ordering::SeqCst);
    until("the connection ends", async || closed() == 1).await;
    // The relay has time to reconnect. The proxy would count that connection when it ends.
    tokio::time::sleep(Duration::from_millis(300)).await;
    node.front.kill().await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(closed(), 1);
}

#[tokio::test]
async fn bind_error_names_the_forwarding_address() {
    let occupant = std::net::TcpListener::bind(localhost()).unwrap();
    let address = occupant.local_addr().unwrap();
    let mut options = Options::new(name("Bank"), localhost());
    forwarding(&mut options);
    options.forwarding.as_mut().unwrap().listen = address;
    let security = security(&keys(&name("Bank")));
    let inbox = Arc::new(Inbox::default());
    let queue = Arc::new(Queue::default());
    let bound = Messaging::bind(options, security, inbox, queue, Entropy::seeded(1));
    let error = bound.unwrap_err().to_string();
    assert!(error.contains(&address.to_string()), "{error}");
    assert!(error.contains("highAvailability.forwardingAddress"), "{error}");
}

//! CRLs and several roots apply to every kind of connection, directly and through the firewall.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_identity::{
    CertificateAuthority, Crl, CrlPolicy, NodeKeys, Revocation, SignatureScheme, TrustStore,
    UnixTime,
};
use quorate_messaging::{Broker, BrokerConfig, Messaging, Security};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Entropy, Secret, Tasks};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::rabbitmq::{self, RabbitMq};

use crate::firewall::dmz::Dmz;
use crate::queries::ask;
use crate::support::{NOW, Party, TIMEOUT, name, security};

fn add_crl(holder: &Party, revoked: &[&Party], days: i64) {
    let revoked = Vec::from_iter(revoked.iter().map(|party| Revocation {
        serial: party.keys.node_ca().path().leaf().serial().clone(),
        time: NOW,
    }));
    let ca = CertificateAuthority::development();
    let number = days.unsigned_abs();
    let crl = Crl::issue(ca.doorman(), &revoked, number, NOW, NOW.plus_days(days));
    holder.keys.trust().add_crl(&crl.unwrap(), NOW).unwrap();
}

async fn restart_with(party: &mut Party, security: Security) {
    party.kill().await;
    let options = party.options.clone();
    let inbox = &party.inbox;
    let queue = party.queue.clone();
    let service = Messaging::bind(options, security, inbox.clone(), queue, Entropy::seeded(1));
    let service = service.unwrap().with_queries(inbox.clone());
    party.tasks = Tasks::new("");
    party.handle = service.start(&party.tasks);
}

/// Opens a message connection and a query connection each way. `node` is reached at `address`.
async fn connect(node: &Party, address: SocketAddr, peer: &Party) {
    for (from, to, address) in [(node, peer, peer.address), (peer, node, address)] {
        from.add_peer_at(&to.name, &[address]);
        from.deliver(&to.name, 1).await;
        ask(from, &to.name, &[address], 1).await.unwrap();
    }
}

async fn assert_cut_off(node: &Party, address: SocketAddr, peer: &Party, reason: &str) {
    let open = || [node, peer].map(|party| party.handle.status().inbound_connections);
    // Idle connections would close by themselves, but only later.
    let closed = until("all connections are closed", async || open() == [0, 0]);
    tokio::time::timeout(TIMEOUT / 6, closed).await.unwrap();
    let refused = ask(node, &peer.name, &[peer.address], 1).await;
    assert_contains(&error_chain(&refused.unwrap_err()), reason);
    ask(peer, &node.name, &[address], 1).await.unwrap_err();
}

async fn assert_revocation_cuts_off(node: &Party, address: SocketAddr) {
    let [revoked, other] = ["PartyB", "Other"].map(Party::start);
    connect(node, address, &revoked).await;
    add_crl(node, &[&revoked], 1);
    assert_cut_off(node, address, &revoked, "revoked").await;
    connect(node, address, &other).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_peer_is_cut_off() {
    let node = Party::start("PartyA");
    assert_revocation_cuts_off(&node, node.address).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_peer_is_cut_off_behind_the_firewall() {
    let dmz = Dmz::new();
    let node = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("").await;
    let _bridge = dmz.bridge(&[&node], &[&float], "").await;
    assert_revocation_cuts_off(&node, float.listening().await).await;
    float.wait_for_audit("inbound", "refused", "revoked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_crl_suspends_connections_only_without_soft_fail() {
    let time = Arc::new(AtomicI64::new(NOW.0));
    let [mut strict, mut lenient] = ["Strict", "Lenient"].map(Party::start);
    for (party, policy) in [(&mut strict, CrlPolicy::Strict), (&mut lenient, CrlPolicy::Lenient)] {
        add_crl(party, &[], 1);
        let trust = party.keys.trust().clone().with_crl_policy(policy);
        let time = Arc::clone(&time);
        let clock = Arc::new(move || UnixTime(time.load(Ordering::SeqCst)));
        let security = Security::from_node_keys(&party.keys.clone().with_trust(trust), clock);
        restart_with(party, security).await;
    }
    connect(&strict, strict.address, &lenient).await;
    time.store(NOW.plus_days(2).0, Ordering::SeqCst);
    assert_cut_off(&strict, strict.address, &lenient, "CRL").await;
    add_crl(&strict, &[], 3);
    connect(&strict, strict.address, &lenient).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn firewall_follows_the_roots_of_the_node() {
    let scheme = SignatureScheme::Ed25519;
    let new = CertificateAuthority::generate(&name("Rotated"), scheme, NOW).unwrap();
    let old = CertificateAuthority::development();
    let restart_with_both_roots = async |party: &mut Party| {
        let trust = TrustStore::new(vec![new.root().clone(), old.root().clone()]);
        party.kill().await;
        party.keys = party.keys.clone().with_trust(trust.unwrap());
        party.restart();
    };
    let mut renewed = Party::start("Renewed");
    renewed.keys = NodeKeys::generate(&new, &renewed.name, scheme, NOW).unwrap();
    restart_with_both_roots(&mut renewed).await;

    let dmz = Dmz::new();
    let mut node = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("").await;
    let _bridge = dmz.bridge(&[&node], &[&float], "").await;
    let address = float.listening().await;
    assert_cut_off(&node, address, &renewed, "same network").await;
    restart_with_both_roots(&mut node).await;
    connect(&node, address, &renewed).await;
    connect(&node, address, &Party::start("Unchanged")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs RabbitMQ"]
async fn revoked_peer_is_cut_off_behind_a_broker() {
    let mut server = RabbitMq::new().unwrap();
    server.spawn().unwrap();
    server.wait_until_ready().unwrap();
    let user = rabbitmq::USER;
    let password = rabbitmq::PASSWORD;
    let addresses = vec![SocketAddr::from(([127, 0, 0, 1], server.port)).into()];
    let config = BrokerConfig {
        addresses,
        user: user.to_owned(),
        password: Secret::new(password),
        control_address: "/queues/quorate.bridge.control".to_owned(),
        trusted_certificates: None,
    };
    let dmz = Dmz::new();
    let tasks = Tasks::new("");
    let mut node = Party::start("Inside");
    let connector = config.load(Arc::new(|| NOW)).unwrap();
    let broker = Broker::start(connector, Entropy::system(), &tasks);
    let security = security(&node.keys).behind_broker(Some(dmz.node_link()), broker);
    restart_with(&mut node, security).await;
    let float = dmz.float("").await;
    let login =
        format!("outboundConfig.externalBroker {{ userName = {user}, password = {password:?} }}");
    let _bridge = dmz.bridge_as("bridge", &config.addresses, &[&float], &login).await;
    assert_revocation_cuts_off(&node, float.listening().await).await;
}

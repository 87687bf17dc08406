//! The requests that Fabric v3 added or changed.

use std::time::{Duration, Instant};

use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::{Block, HeaderType};
use quorate_fabric::proto::etcdraft::ConfigMetadata;
use quorate_fabric::proto::orderer::deliver_response::Type;
use quorate_fabric::proto::orderer::seek_info::SeekContentType;
use quorate_fabric::proto::orderer::{DeliverResponse, SeekInfo};
use quorate_orderer_admin::grpc::SeekTarget;
use quorate_testkit::ports::RecordedPorts;

use crate::orderer::participation::replay;
use crate::orderer::single::seek;
use crate::orderer::support::{
    CallEvent, GrpcConnection, Identity, Node, bytes, json_fixture, orderer_admin,
};
use crate::orderer_harness::client::{edit_raft, envelope, transaction_in, update};

const CHANNEL: &str = "fixture1";

async fn fetch(orderer: &Node, id: &str) -> Block {
    let response = orderer.admin().fetch(CHANNEL, id).await;
    assert_eq!(response.status, 200, "{id}: {}", response.body);
    assert_eq!(response.headers["content-type"], "application/octet-stream");
    Block::decode(&response.raw_body[..]).unwrap()
}

/// Changes the channel's Raft settings through the admin endpoint.
async fn update_raft(orderer: &Node, edit: impl FnOnce(&mut ConfigMetadata)) {
    let current = ChannelConfig::from_block(&fetch(orderer, "config").await).unwrap();
    let mut desired = current.proto().clone();
    edit_raft(&mut desired, edit);
    let update = update(CHANNEL, &current, &desired, &orderer_admin());
    let unsigned = RawEnvelope::new(update.payload(), &[]);
    assert_eq!(orderer.admin().update(unsigned.encoded()).await.status, 400);
    let response = orderer.admin().update(update.encoded()).await;
    assert_eq!(response.status, 201, "{}", response.body);
}

#[tokio::test]
async fn admin_responses_match_recording() {
    let orderer = Node::on_free_ports(0).start().await;
    let recorded = json_fixture("participation/participation-v3.json");
    let differences = replay(&orderer, recorded.as_array().unwrap()).await;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn updates_are_fetched_and_delivered() {
    let orderer = Node::on_free_ports(0).start().await;
    orderer.join_recorded(CHANNEL).await;
    update_raft(&orderer, |raft| raft.options.as_mut().unwrap().max_inflight_blocks += 1).await;
    let connection = orderer.connect().await;
    let transaction = transaction_in(CHANNEL, "data", &orderer_admin());
    assert_eq!(connection.submit(transaction.encoded().clone()).await.0, 200);
    orderer.wait_for_height(CHANNEL, 3).await;
    assert_eq!(orderer.admin().fetch(CHANNEL, "latest").await.status, 400);

    let request =
        RawEnvelope::decode(seek(CHANNEL, SeekTarget::Oldest, SeekTarget::Newest, 0)).unwrap();
    let mut info = SeekInfo::decode(EnvelopeParts::parse(&request).unwrap().data).unwrap();
    info.set_content_type(SeekContentType::HeaderWithSig);
    let request =
        envelope(CHANNEL, HeaderType::DeliverSeekInfo, info.encode_to_vec(), &orderer_admin());
    let mut call = connection.deliver().await;
    call.send(request.encoded().clone());
    for (id, number, is_config) in
        [("oldest", "0", true), ("config", "1", true), ("newest", "2", false)]
    {
        let mut block = fetch(&orderer, id).await;
        assert_eq!(block, fetch(&orderer, number).await);
        let CallEvent::Message(message) = call.next().await else {
            panic!("block {number} was not delivered");
        };
        block.data = block.data.filter(|_| is_config);
        assert_eq!(DeliverResponse::decode(message).unwrap().r#type, Some(Type::Block(block)));
    }

    let rotated = Node::on_free_ports(1).as_consenter();
    update_raft(&orderer, |raft| raft.consenters = vec![rotated]).await;
    assert_eq!(orderer.admin().fetch(CHANNEL, "newest").await.status, 404);
}

#[tokio::test]
async fn follower_rejects_update_and_fetch() {
    // The follower dials the recorded ports.
    let _ports = RecordedPorts::reserve();
    let orderer = Node::on_free_ports(3).start().await;
    orderer.join_recorded("fixturecrl").await;
    let update = bytes("statuses/requests/d-access-withdrawn-config-update.pb");
    assert_eq!(orderer.admin().update(&update).await.status, 403);
    assert_eq!(orderer.admin().fetch("fixturecrl", "0").await.status, 404);
}

#[tokio::test]
async fn clients_are_throttled_beside_a_cluster_listener() {
    let mut orderer = Node::on_free_ports(0).with("GENERAL_THROTTLING_RATE", "4");
    let tls = orderer.tls("");
    let port = orderer.use_cluster_listener(&tls);
    orderer.run().await;
    let connection = GrpcConnection::open(port, Some(&Identity::admin())).await.unwrap();
    let started = Instant::now();
    for _ in 0..3 {
        connection.submit(bytes("statuses/requests/b-unknown-channel.pb")).await;
    }
    assert!(started.elapsed() >= Duration::from_millis(500));
}

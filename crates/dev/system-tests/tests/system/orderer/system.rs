//! One orderer with a system channel: the recorded cases, block contents and invalid bootstrap
//! files.

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::CreatedChannel;
use quorate_fabric::proto::common::Block;
use quorate_fabric::proto::etcdraft::Options;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer_admin::grpc::SeekTarget;

use crate::orderer::single::{envelopes, none, seek};
use crate::orderer::support::replay::{self, Differences, cases, requests};
use crate::orderer::support::{GrpcConnection, Node, bytes, json_fixture, text};
use crate::orderer::system_network::{genesis_block, genesis_config};
use crate::orderer_harness::client::edit_raft;

const SYSTEM: &str = "syschannel";
const CREATED: &str = "fixturetx";

/// Fetches one block with Deliver.
pub(crate) async fn fetch(line: &GrpcConnection, channel: &str, number: u64) -> StoredBlock {
    let position = SeekTarget::Number(BlockNumber(number));
    let request = seek(channel, position, position, 0);
    let (blocks, status) = line.deliver_with_retry(request).await;
    assert_eq!(status, 200, "block {number} of {channel}");
    blocks.into_iter().next().unwrap()
}

fn creation(block: &Block) -> CreatedChannel {
    CreatedChannel::from_block(block).unwrap().unwrap()
}

#[tokio::test]
async fn system_channel_responses_match_recording() {
    let recorded = json_fixture("statuses/statuses.json");
    let mut node = Node::on_free_ports(0).for_replay();
    node.bootstrap(&bytes("genesis/syschannel.block"));
    let mut orderer = node.start().await;
    orderer.wait_for_log("Initialized the system channel 'syschannel' from bootstrap block").await;
    orderer.wait_until_leader(SYSTEM).await;
    let line = orderer.connect().await;
    let mut differences = Differences::new();
    for case in cases(&recorded, "broadcast", "system-channel") {
        differences.extend(replay::broadcast(&line, case).await);
        match text(case, "name") {
            "sys-normal-by-orderer" => {
                orderer.wait_for_height(SYSTEM, 2).await;
                assert_eq!(envelopes(&line, SYSTEM, 1).await, requests(case));
            }
            "sys-create" => {
                orderer.wait_for_height(SYSTEM, 3).await;
                // The channel exists as soon as its creation block is visible.
                assert_eq!(orderer.height_in(CREATED).await, 1);
                orderer.wait_for_log(&format!("Created and started new channel {CREATED}")).await;
                orderer.wait_until_leader(CREATED).await;
            }
            "sys-created-channel-transaction" => {
                orderer.wait_for_height(CREATED, 2).await;
                assert_eq!(envelopes(&line, CREATED, 1).await, requests(case));
            }
            _ => {}
        }
    }
    for case in cases(&recorded, "deliver", "system-channel") {
        let channel = text(case, "channel");
        let height = orderer.height_in(channel).await;
        assert_eq!(case["height_before"], height, "{channel}");
        differences.extend(replay::deliver(&line, case, none()).await);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));

    let transaction = fetch(&line, SYSTEM, 2).await.block();
    assert_matches_fabric_blocks(&transaction, &fetch(&line, CREATED, 0).await.block());

    // The bootstrap file is ignored once channels exist.
    orderer.kill();
    orderer.bootstrap(b"no block");
    orderer.run().await;
    orderer.wait_for_log("Not bootstrapping the system channel because of existing channels").await;
    orderer.wait_until_leader(CREATED).await;
    orderer.wait_until_leader(SYSTEM).await;
    assert_eq!(orderer.height_in(SYSTEM).await, 3);
    assert_eq!(orderer.height_in(CREATED).await, 2);
}

/// Compares the channel creation block and the new genesis block with Fabric's for the same
/// request. Nonces, signatures and hashes differ.
fn assert_matches_fabric_blocks(transaction: &Block, genesis: &Block) {
    let read = |path: &str| Block::decode(bytes(path)).unwrap();
    let theirs = read("statuses/system-channel/syschannel-orderer-transaction.block");
    let ours = creation(transaction);
    let created = creation(&theirs);
    assert_eq!(ours.config, created.config);
    assert_eq!(block::last_config(transaction).unwrap(), block::last_config(&theirs).unwrap());
    assert_eq!(
        block::consenter_metadata(transaction).unwrap(),
        block::consenter_metadata(&theirs).unwrap()
    );
    let metadata = |block: &Block| block.metadata.clone().unwrap().metadata;
    assert_eq!(metadata(transaction)[1..], metadata(&theirs)[1..]);

    let recorded = read("statuses/system-channel/fixturetx-genesis.block");
    assert_eq!(metadata(genesis), metadata(&recorded));
    assert_eq!(*genesis, ours.genesis);
    // Our derivation reproduces Fabric's genesis block exactly from Fabric's transaction.
    assert_eq!(
        created.genesis.encode_to_vec(),
        bytes("statuses/system-channel/fixturetx-genesis.block")
    );
}

async fn assert_bootstrap_fails(block: &[u8], expected: &str) {
    let mut node = Node::on_free_ports(0);
    node.bootstrap(block);
    node.assert_start_fails(expected).await;
}

/// The system channel's first block with other Raft options.
fn with_options(change: impl FnOnce(&mut Options)) -> Bytes {
    let mut config = genesis_config();
    edit_raft(&mut config, |raft| change(raft.options.as_mut().unwrap()));
    genesis_block(config)
}

#[tokio::test]
async fn invalid_bootstrap_file_fails_startup() {
    assert_bootstrap_fails(b"no block", "it is not a block").await;
    assert_bootstrap_fails(
        &bytes("genesis/fixture1.block"),
        "the block isn't a system channel block because it lacks ConsortiumsConfig",
    )
    .await;
    let invalid_ticks = with_options(|options| options.heartbeat_tick = options.election_tick);
    assert_bootstrap_fails(
        &invalid_ticks,
        "ElectionTick (10) must be greater than HeartbeatTick (10)",
    )
    .await;
    // And without the file.
    let mut node = Node::on_free_ports(0)
        .with("GENERAL_BOOTSTRAPMETHOD", "file")
        .with("GENERAL_BOOTSTRAPFILE", "/nowhere/genesis.block");
    let reason = "cannot read /nowhere/genesis.block";
    node.assert_start_fails(reason).await;
}

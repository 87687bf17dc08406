//! The blocks and channel configurations that a notary worker reads.
//!
//! `b` takes a block from an orderer. For `e`, the parts are envelopes, which the target puts into a
//! signed block. `g` takes a genesis block, and `c` a stored configuration.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::Block;
use quorate_fabric::{BlockNumber, block};
use quorate_notary::cluster::LogPosition;
use quorate_notary_cluster::fuzzing;

use crate::support::{fixture, input, local_msp, parts};

const CHANNEL: &str = "fixture";
const WORKER_MSP: &str = "Org1MSP";

static GENESIS: LazyLock<LogPosition> =
    LazyLock::new(|| fuzzing::genesis_position(&fixture("chain/00.block"), CHANNEL).unwrap());
static FIRST: LazyLock<Block> =
    LazyLock::new(|| Block::decode(&fixture("chain/01.block")[..]).unwrap());
static ORDERER: LazyLock<LocalMsp> = LazyLock::new(|| {
    local_msp("ordererOrganizations/orderer.test/orderers/orderer0.orderer.test", "OrdererOrgMSP")
});

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'b', rest @ ..] => {
            let block = block::parse(Bytes::copy_from_slice(rest)).ok()?;
            let result = fuzzing::append(GENESIS.clone(), CHANNEL, WORKER_MSP, &block);
            result.expect("a forged block must not stop the worker")?;
            assert_eq!(block.data, FIRST.data, "a forged block was accepted");
        }
        [b'e', rest @ ..] => {
            let envelopes = parts(rest).into_iter().map(Bytes::copy_from_slice).collect();
            let mut block = block::new_block(BlockNumber(1), &GENESIS.hash, envelopes);
            block::sign(&mut block, BlockNumber::ZERO, &Default::default(), b"nonce", &*ORDERER)
                .unwrap();
            let verified = fuzzing::append(GENESIS.clone(), CHANNEL, WORKER_MSP, &block).ok()??;
            // The worker must be able to restart at every block that it has accepted.
            fuzzing::append(verified.position, CHANNEL, WORKER_MSP, &block).unwrap();
        }
        [b'g', rest @ ..] => _ = fuzzing::genesis_position(rest, CHANNEL)?,
        [b'c', rest @ ..] => {
            let position = LogPosition { configuration: rest.into(), ..GENESIS.clone() };
            fuzzing::append(position, CHANNEL, WORKER_MSP, &FIRST).ok()??;
        }
        _ => return None,
    }
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let worker = local_msp("peerOrganizations/org1.test/users/User1@org1.test", WORKER_MSP);
    let record = fuzzing::record_envelope(b"record", CHANNEL, &worker).unwrap();
    vec![
        input(b'b', &[FIRST.encode_to_vec()]),
        input(b'e', &[record.encoded(), record.encoded()]),
        input(b'e', &[&GENESIS.configuration]),
        input(b'g', &[fixture("chain/00.block")]),
        input(b'c', &[&GENESIS.configuration]),
    ]
}

//! Checks the orderers' ledgers against each other and against the responses that clients received.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::{BlockHeader, Payload};

use super::load::Load;
use super::network::Network;
use crate::orderer_harness::client::{Submissions, SubmitOutcome, words};

/// The policy that block signatures must satisfy.
const BLOCK_VALIDATION: &str = "/Channel/Orderer/BlockValidation";

/// Checks that the given orderers have the same valid chain and that it contains every acknowledged
/// envelope exactly once. Returns the chain.
pub(crate) async fn check_ledgers(
    network: &Network,
    among: &[usize],
    submissions: &Submissions,
) -> Vec<StoredBlock> {
    let height = network.wait_for_sync(among).await;
    let mut first: Option<Vec<StoredBlock>> = None;
    for number in among {
        let client = network.orderers[*number].client();
        let chain = client.fetch_chain(height, &network.admin).await;
        let chain = chain.unwrap_or_else(|reason| panic!("orderer{number}: {reason}"));
        match &first {
            None => {
                verify(&chain);
                first = Some(chain);
            }
            Some(first) => assert_same_chain(first, &chain, *number),
        }
    }
    let chain = first.unwrap();
    check_submissions(&chain, submissions);
    chain
}

/// Stops `load` and checks its submissions with [`check_ledgers`].
pub(crate) async fn check_load(network: &Network, among: &[usize], load: Load) {
    check_ledgers(network, among, &load.stop().await).await;
}

/// Verifies the hash chain, and each block's signatures against the preceding configuration.
fn verify(chain: &[StoredBlock]) {
    let mut config: Option<ChannelConfig> = None;
    let mut previous: Option<BlockHeader> = None;
    for stored in chain {
        let block = stored.block();
        block::check_data_hash(&block).unwrap();
        if let Some(previous) = &previous {
            block::check_link(previous, &block).unwrap();
        }
        if let Some(config) = &config {
            let rule = config.policies().get(BLOCK_VALIDATION).unwrap();
            block::verify_signatures(&block, &rule).unwrap();
        }
        if block::is_config(&block) {
            config = Some(ChannelConfig::from_block(&block).unwrap());
        }
        previous = block.header.clone();
    }
}

/// Asserts that two chains have equal headers, data, consenter metadata and last config indexes.
/// Signatures are not compared.
fn assert_same_chain(left: &[StoredBlock], other: &[StoredBlock], number: usize) {
    assert_eq!(left.len(), other.len(), "orderer{number} has another chain");
    for (left, other) in left.iter().zip(other) {
        let left = left.block();
        let other = other.block();
        let at = left.header.as_ref().unwrap().number;
        assert_eq!(left.header, other.header, "block {at} of orderer{number}");
        assert_eq!(left.data, other.data, "block {at} of orderer{number}");
        assert_eq!(
            block::consenter_metadata(&left).unwrap(),
            block::consenter_metadata(&other).unwrap(),
            "consenter metadata of block {at} of orderer{number}"
        );
        assert_eq!(
            block::last_config(&left).unwrap(),
            block::last_config(&other).unwrap(),
            "last config of block {at} of orderer{number}"
        );
    }
}

fn check_submissions(chain: &[StoredBlock], submissions: &Submissions) {
    let mut ordered: BTreeMap<String, usize> = BTreeMap::new();
    for stored in chain {
        for envelope in stored.block().data.unwrap().data {
            let envelope = RawEnvelope::decode(envelope).unwrap();
            let payload = Payload::decode(envelope.payload().as_ref()).unwrap();
            if let Some(words) = words(&payload) {
                *ordered.entry(words).or_default() += 1;
            }
        }
    }
    let twice: Vec<_> = ordered.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "ordered more than once: {twice:?}");
    let lost: Vec<_> = submissions
        .iter()
        .filter(|(name, outcome)| {
            *outcome == SubmitOutcome::Acknowledged && !ordered.contains_key(name)
        })
        .collect();
    assert!(lost.is_empty(), "{} acknowledged and lost: {lost:?}", lost.len());
    let sent: BTreeSet<&String> = submissions.iter().map(|(name, _)| name).collect();
    let invented: Vec<_> = ordered.keys().filter(|name| !sent.contains(name)).collect();
    assert!(invented.is_empty(), "ordered but never submitted: {invented:?}");
    let acknowledged =
        submissions.iter().filter(|(_, outcome)| *outcome == SubmitOutcome::Acknowledged).count();
    println!(
        "{} blocks, {acknowledged} envelopes acknowledged and ordered, {} of {} \
         unacknowledged envelopes also ordered",
        chain.len(),
        ordered.len() - acknowledged,
        submissions.len() - acknowledged
    );
}

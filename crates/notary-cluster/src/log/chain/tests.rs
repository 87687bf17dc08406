use std::path::{Path, PathBuf};

use quorate_fabric::BlockNumber;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{BlockMetadataIndex, ConfigGroup};
use quorate_testkit::hostile::InputFormat::Protobuf;
use quorate_testkit::hostile::fuzz;

use super::*;

const CHANNEL: &str = "fixture";
const WORKER_MSP: &str = "Org1MSP";

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../fixtures/fabric/{path}"))
}

/// Returns a block that Fabric's orderers wrote.
fn recorded(number: u64) -> Block {
    let encoded = std::fs::read(fixture(&format!("chain/{number:02}.block"))).unwrap();
    Block::decode(encoded.as_slice()).unwrap()
}

fn worker() -> LocalMsp {
    let path = fixture("crypto/peerOrganizations/org1.test/users/User1@org1.test/msp");
    LocalMsp::load(&path, WORKER_MSP).unwrap()
}

fn orderer() -> LocalMsp {
    let path = "crypto/ordererOrganizations/orderer.test/orderers/orderer0.orderer.test/msp";
    LocalMsp::load(&fixture(path), "OrdererOrgMSP").unwrap()
}

fn new_chain() -> Chain {
    let genesis = genesis_position(&recorded(0).encode_to_vec(), CHANNEL).unwrap();
    Chain::resume(genesis, CHANNEL, WORKER_MSP).unwrap()
}

fn record(text: &str, signer: &LocalMsp) -> RawEnvelope {
    record_envelope(text.into(), CHANNEL, signer, b"nonce", 0).unwrap()
}

/// Returns the block after the end of `chain`, signed by `signer`.
fn next_block(chain: &Chain, envelopes: &[RawEnvelope], signer: &LocalMsp) -> Block {
    let data = envelopes.iter().map(|entry| entry.encoded().clone());
    let number = BlockNumber(chain.next());
    let mut block = block::new_block(number, &chain.position.hash, data.collect());
    block::sign(&mut block, BlockNumber::ZERO, &Default::default(), b"nonce", signer).unwrap();
    block
}

/// Returns the chain's current configuration envelope after `edit`.
fn reconfigured(chain: &Chain, edit: impl FnOnce(&mut ConfigGroup)) -> RawEnvelope {
    let current = RawEnvelope::decode(chain.position.configuration.to_vec().into()).unwrap();
    let mut data = ConfigEnvelope::decode(EnvelopeParts::parse(&current).unwrap().data).unwrap();
    edit(data.config.as_mut().unwrap().channel_group.as_mut().unwrap());
    let header = ChannelHeader {
        r#type: HeaderType::Config.into(),
        channel_id: CHANNEL.to_owned(),
        ..ChannelHeader::default()
    };
    envelope::sign(&header, data.encode_to_vec(), b"nonce", &orderer()).unwrap()
}

#[track_caller]
fn assert_invalid_copy(chain: &mut Chain, block: &Block, reason: &str) {
    let before = chain.position.clone();
    match chain.append(block) {
        Err(Rejection::Copy(fault)) => assert!(fault.to_string().contains(reason), "{fault}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(chain.position, before);
}

#[test]
fn chain_written_by_fabric_is_verified_from_any_position() {
    let mut chain = new_chain();
    let mut config_blocks = Vec::new();
    for number in 1..32 {
        let before = chain.position.clone();
        let verified = chain.append(&recorded(number)).unwrap().unwrap();
        assert_eq!(verified.position.block, number);
        assert!(verified.records.is_empty());
        if verified.position.configuration != before.configuration {
            config_blocks.push(number);
            chain = Chain::resume(verified.position, CHANNEL, WORKER_MSP).unwrap();
        }
        assert!(chain.append(&recorded(number)).unwrap().is_none());
        assert!(chain.append(&recorded(number - 1)).unwrap().is_none());
    }
    assert_eq!(config_blocks, [6, 13, 15, 26, 28]);
}

#[test]
fn genesis_block_must_be_block_0_of_the_channel() {
    let error = |number, channel| {
        let result = genesis_position(&recorded(number).encode_to_vec(), channel);
        result.unwrap_err().to_string()
    };
    assert!(error(0, "notary").contains("the channel `fixture`, not to `notary`"));
    assert!(error(6, CHANNEL).contains("expected block 0"));
    assert!(genesis_position(b"\xff", CHANNEL).is_err());
}

#[test]
fn only_marked_envelopes_of_workers_are_records() {
    let mut chain = new_chain();
    let worker = worker();
    let orderer = orderer();
    let unmarked = ChannelHeader { channel_id: CHANNEL.to_owned(), ..ChannelHeader::default() };
    let envelopes = [
        record("first", &worker),
        record("another organisation", &orderer),
        envelope::sign(&unmarked, b"unmarked".to_vec(), b"nonce", &worker).unwrap(),
        RawEnvelope::new(b"\xff", b"signature"),
        record("second", &worker),
    ];
    let block = next_block(&chain, &envelopes, &orderer);
    let records = chain.append(&block).unwrap().unwrap().records;
    assert_eq!(records, [b"first".to_vec(), b"second".to_vec()]);
}

#[test]
fn invalid_copy_leaves_the_chain_unchanged() {
    let mut chain = new_chain();
    let worker = worker();
    let envelopes = [record("first", &worker), record("second", &worker)];
    let valid = next_block(&chain, &envelopes, &orderer());

    let forged = next_block(&chain, &envelopes, &worker);
    assert_invalid_copy(&mut chain, &forged, "do not satisfy");
    assert!(chain.is_signed(&valid) && !chain.is_signed(&forged));
    let mut truncated = valid.clone();
    truncated.data.as_mut().unwrap().data.pop();
    assert_invalid_copy(&mut chain, &truncated, "doesn't match claimed hash");
    // This has the same data hash, and would decode as the second envelope alone.
    let mut merged = valid.clone();
    let data = &mut merged.data.as_mut().unwrap().data;
    *data = vec![data.concat().into()];
    assert_invalid_copy(&mut chain, &merged, "malformed envelope");
    assert_invalid_copy(&mut chain, &recorded(2), "expected block 1");
    assert_invalid_copy(&mut chain, &Block::default(), "missing block header");

    assert_eq!(chain.append(&valid).unwrap().unwrap().records.len(), 2);
}

#[test]
fn unsigned_block_cannot_use_much_memory_or_time() {
    // A block whose data or metadata is a list of empty entries.
    for key in [0x12, 0x1a] {
        let list = [0x0a, 0].repeat(block::MAX_ENTRIES + 1);
        let mut encoded = vec![key];
        prost::encode_length_delimiter(list.len(), &mut encoded).unwrap();
        let parsed = block::parse([encoded, list].concat().into());
        assert_eq!(parsed.err(), Some(block::ParseError::TooManyEntries));
    }
    let mut chain = new_chain();
    for (value_bytes, hash_bytes, signatures) in
        [(2 << 20, 32, 1), (1 << 19, 32, 1_000), (0, 1 << 19, 1_000)]
    {
        let mut forged = recorded(1);
        let mut metadata = block::metadata(&forged, BlockMetadataIndex::Signatures).unwrap();
        metadata.value = vec![0; value_bytes];
        metadata.signatures = vec![Default::default(); signatures];
        let entry = metadata.encode_to_vec().into();
        block::set_metadata(&mut forged, BlockMetadataIndex::Signatures, entry);
        forged.header.as_mut().unwrap().data_hash = vec![0; hash_bytes].into();
        assert_invalid_copy(&mut chain, &forged, "too large");
    }
}

#[test]
fn mutated_block_is_rejected_or_has_the_same_records() {
    let mut chain = new_chain();
    let worker = worker();
    let envelopes = [record("first", &worker), record("second", &worker)];
    let valid = next_block(&chain, &envelopes, &orderer());
    let genesis = chain.position.clone();
    let expected = new_chain().append(&valid).unwrap().unwrap();
    let samples = [valid.encode_to_vec()];
    fuzz("delivered block", Protobuf, &samples, 3_000, |bytes| {
        let Ok(block) = block::parse(bytes.to_vec().into()) else {
            return;
        };
        match chain.append(&block) {
            Ok(Some(verified)) => {
                assert_eq!(verified.position, expected.position);
                assert_eq!(verified.records, expected.records);
                chain.position = genesis.clone();
            }
            Ok(None) | Err(Rejection::Copy(_)) => assert_eq!(chain.position, genesis),
            Err(Rejection::Permanent(error)) => panic!("a forgery halts the worker: {error}"),
        }
    });
}

/// Any writer of the channel chooses the bytes of its envelopes.
#[test]
fn mutated_envelope_in_a_signed_block_does_not_panic() {
    let mut chain = new_chain();
    let orderer = orderer();
    let ours = record("record", &worker());
    let samples = [ours.payload().to_vec()];
    fuzz("ordered payload", Protobuf, &samples, 2_000, |payload| {
        if !payload.is_empty() {
            let envelopes = [RawEnvelope::new(payload, b"signature"), ours.clone()];
            let verified = chain.append(&next_block(&chain, &envelopes, &orderer));
            assert_eq!(verified.unwrap().unwrap().records.pop().unwrap(), b"record");
        }
    });
}

#[test]
fn mutated_configuration_does_not_panic() {
    let genesis = new_chain().position;
    let first = recorded(1);
    let samples = [genesis.configuration.to_vec()];
    fuzz("stored configuration", Protobuf, &samples, 1_000, |bytes| {
        let position = LogPosition { configuration: bytes.into(), ..genesis.clone() };
        if let Ok(mut chain) = Chain::resume(position, CHANNEL, WORKER_MSP) {
            let _ = chain.append(&first);
        }
    });
}

#[test]
fn signed_block_of_another_chain_is_a_fork() {
    let mut chain = new_chain();
    let ours = next_block(&chain, &[record("ours", &worker())], &orderer());
    chain.append(&ours).unwrap();
    for number in [1, 2] {
        let result = chain.append(&recorded(number));
        let is_fork = matches!(
            result,
            Err(Rejection::Permanent(LogError::Fork { block })) if block == number
        );
        assert!(is_fork, "{result:?}");
        let mut unsigned = recorded(number);
        unsigned.metadata = recorded(0).metadata;
        assert_invalid_copy(&mut chain, &unsigned, "do not satisfy");
    }
}

#[test]
fn configuration_block_changes_who_signs_later_blocks() {
    let mut chain = new_chain();
    let worker = worker();
    let orderer = orderer();
    let update = [reconfigured(&chain, |root| {
        let organisations = root.groups["Application"].groups.clone();
        root.groups.get_mut("Orderer").unwrap().groups = organisations;
    })];
    let self_signed = next_block(&chain, &update, &worker);
    assert_invalid_copy(&mut chain, &self_signed, "do not satisfy");
    chain.append(&next_block(&chain, &update, &orderer)).unwrap();

    let resumed = Chain::resume(chain.position.clone(), CHANNEL, WORKER_MSP).unwrap();
    for mut chain in [chain, resumed] {
        let envelopes = [record("record", &worker)];
        let by_former_orderer = next_block(&chain, &envelopes, &orderer);
        assert_invalid_copy(&mut chain, &by_former_orderer, "do not satisfy");
        chain.append(&next_block(&chain, &envelopes, &worker)).unwrap();
    }
}

/// The channel has the capability `V3_0` and no global orderer addresses.
#[test]
fn notary_channel_of_fabric_3_is_verified() {
    let read = |number| std::fs::read(fixture(&format!("notary/0{number}.block"))).unwrap();
    let resume = |position| Chain::resume(position, "notary", "NotaryWorkers").unwrap();
    let append = |position, number| {
        let block = block::parse(read(number).into()).unwrap();
        resume(position).append(&block).unwrap().unwrap()
    };
    let genesis = genesis_position(&read(0), "notary").unwrap();
    let update = append(genesis.clone(), 1);
    assert_ne!(update.position.configuration, genesis.configuration);
    assert!(update.records.is_empty());
    assert_eq!(append(update.position, 2).records.len(), 1);
}

#[test]
fn signed_configuration_without_a_validation_policy_is_a_permanent_error() {
    let mut chain = new_chain();
    let update = reconfigured(&chain, |root| drop(root.groups.remove("Orderer")));
    let result = chain.append(&next_block(&chain, &[update], &orderer()));
    let is_permanent =
        matches!(result, Err(Rejection::Permanent(LogError::InvalidBlock { block: 1, .. })));
    assert!(is_permanent, "{result:?}");
}

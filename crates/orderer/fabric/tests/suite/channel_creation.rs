//! Channel creation through the recorded system channel, and rejection of invalid join blocks.

use prost::Message as _;
use quorate_fabric::config::{ChannelConfig, ConfigError, ProposedUpdate};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::{Block, ConfigEnvelope};
use quorate_fabric::proto::orderer::{ChannelRestrictions, ConsensusType};
use quorate_fabric::{BlockNumber, block};

use crate::support::*;

/// Returns the channel creation requests of the `system-channel` setup, with Fabric's recorded
/// responses.
fn requests() -> Vec<(String, RawEnvelope, String)> {
    let statuses = json("statuses/statuses.json");
    let cases = statuses["broadcast"].as_array().unwrap().iter();
    let requests = cases.filter_map(|case| {
        let name = case["name"].as_str().unwrap();
        if !name.starts_with("sys-create") || name == "sys-created-channel-transaction" {
            return None;
        }
        let file = case["requests"][0].as_str().unwrap();
        let request = read_envelope(&format!("statuses/{file}"));
        let info = case["answers"][0]["info"].as_str().unwrap();
        Some((name.to_owned(), request, info.to_owned()))
    });
    requests.collect()
}

fn create(request: &RawEnvelope) -> Result<ProposedUpdate, ConfigError> {
    let system = read_config("genesis/syschannel.block");
    let proposed = system.propose_channel(request)?;
    system.check_creation(&proposed, 1, NOW)?;
    Ok(proposed)
}

#[test]
fn creation_results_match_fabric() {
    let requests = requests();
    assert_eq!(requests.len(), 12);
    for (name, request, info) in requests {
        match name.as_str() {
            "sys-create" => {
                let proposed = create(&request).unwrap();
                let block =
                    read_block("statuses/system-channel/syschannel-orderer-transaction.block");
                let inner = payload_data(&first_envelope(&block));
                let nested = RawEnvelope::decode(inner.clone()).unwrap();
                let recorded = ConfigEnvelope::decode(payload_data(&nested)).unwrap();
                assert_eq!(proposed.envelope, recorded);
                // The new channel's genesis block contains the nested CONFIG message.
                let genesis = read_block("statuses/system-channel/fixturetx-genesis.block");
                let built = block::new_block(BlockNumber::ZERO, &[], vec![inner]);
                assert_eq!(built.header, genesis.header);
                assert_eq!(built.data, genesis.data);
                assert_eq!(proposed.next.channel_id(), "fixturetx");
                assert_eq!(proposed.next.sequence(), 1);
            }
            // The repeated request is treated as an update of an existing channel.
            "sys-create-again" => {
                let channel = read_config("statuses/system-channel/fixturetx-genesis.block");
                let rejection = channel.propose_update(&request).unwrap_err();
                let rejection = rejection
                    .with_context("error applying config update to existing channel 'fixturetx'");
                assert_eq!(rejection.to_string(), info);
            }
            _ => assert_eq!(create(&request).unwrap_err().to_string(), info, "{name}"),
        }
    }
}

/// The system channel with one value of its orderer group replaced.
fn system_with(key: &str, value: &impl prost::Message) -> ChannelConfig {
    let system = read_config("genesis/syschannel.block");
    let mut config = system.proto().clone();
    let channel = config.channel_group.as_mut().unwrap();
    let orderer = channel.groups.get_mut("Orderer").unwrap();
    orderer.values.get_mut(key).unwrap().value = value.encode_to_vec();
    ChannelConfig::new("syschannel", config).unwrap()
}

#[test]
fn creation_preconditions_are_enforced() {
    let request = requests()
        .into_iter()
        .find_map(|(name, request, _)| (name == "sys-create").then_some(request))
        .unwrap();
    let rejection = |system: &ChannelConfig, channels| {
        let proposed = system.propose_channel(&request).unwrap();
        let result = system.check_creation(&proposed, channels, NOW);
        result.err().map(|error| error.to_string())
    };

    let two = system_with("ChannelRestrictions", &ChannelRestrictions { max_count: 2 });
    assert_eq!(rejection(&two, 2), None);
    assert_eq!(
        rejection(&two, 3).unwrap(),
        "channel creation would exceed maximimum number of channels: 2"
    );

    let normal = read_config("genesis/syschannel.block");
    let mut consensus = ConsensusType {
        r#type: "etcdraft".to_owned(),
        metadata: normal.orderer().consensus_metadata.clone(),
        state: 1,
    };
    assert_eq!(
        rejection(&system_with("ConsensusType", &consensus), 1).unwrap(),
        "channel creation is not permitted: maintenance mode"
    );

    // The system channel's consenters changed after the new channel was proposed.
    consensus.state = 0;
    let mut metadata = normal.raft_metadata().clone();
    metadata.consenters[0].client_tls_cert.push(b'\n');
    consensus.metadata = metadata.encode_to_vec();
    let proposed = normal.propose_channel(&request).unwrap();
    let changed = system_with("ConsensusType", &consensus);
    assert_error(
        changed.check_creation(&proposed, 1, NOW),
        "consensus metadata update for channel creation is invalid: new channel has consenter \
         that is not part of system consenter set",
    );

    let application = read_config("genesis/fixture1.block");
    assert_error(
        application.propose_channel(&request),
        "The ordering system channel does not appear to resources creating channels",
    );
}

#[test]
fn invalid_join_blocks_are_rejected_like_fabric() {
    for (name, incompatible, text) in [
        ("no-orderer-group", true, "config does not contain orderer config"),
        (
            "unsupported-channel-capability",
            true,
            "config requires unsupported channel capabilities: Channel capability V9_9 is \
             required but not supported: Channel capability V9_9 is required but not supported",
        ),
        (
            "unsupported-orderer-capability",
            true,
            "config requires unsupported orderer capabilities: Orderer capability V9_9 is \
             required but not supported: Orderer capability V9_9 is required but not supported",
        ),
        (
            "broken-policy",
            false,
            "initializing policymanager failed: policy Readers at path Channel/Application/Org1 \
             did not compile: Error unmarshalling to SignaturePolicy: proto: cannot parse invalid \
             wire-format data",
        ),
    ] {
        let block = read_block(&format!("participation/blocks/join-{name}.block"));
        let rejection = ChannelConfig::from_block(&block).unwrap_err();
        assert_eq!(normalised(&rejection.to_string()), text, "{name}");
        assert_eq!(rejection.is_incompatible(), incompatible, "{name}");
    }
    let other = read_config("participation/blocks/join-unknown-consensus-type.block");
    assert_eq!(other.consensus_type(), "BFT");
    assert!(other.raft_metadata().consenters.is_empty());
    let bare = read_config("participation/blocks/join-no-groups.block");
    assert!(bare.application().is_none() && bare.consortiums().is_none());
    // A channel creation block is not a configuration block.
    let creating = read_block("statuses/system-channel/syschannel-orderer-transaction.block");
    ChannelConfig::from_block(&creating).unwrap_err();
    ChannelConfig::from_block(&Block::default()).unwrap_err();
}

//! Configuration rules that have no recorded Fabric response. The tests build their own updates and
//! sign them with the fixture organisations' keys.

use std::collections::BTreeMap;

use prost::Message as _;
use quorate_fabric::block;
use quorate_fabric::config::raft_config::{check, check_change, membership_change};
use quorate_fabric::config::{
    ChannelConfig, ConfigError, ConsensusState, ProposedUpdate, compute_update, sign_update,
};
use quorate_fabric::envelope::{RawEnvelope, sign};
use quorate_fabric::msp::Signer as _;
use quorate_fabric::proto::common::{
    BlockMetadataIndex, Capabilities, ChannelHeader, Config, ConfigGroup, ConfigUpdateEnvelope,
    ConfigValue, Consenter, HeaderType, IdentifierHeader, MetadataSignature, OrdererAddresses,
    Orderers,
};
use quorate_fabric::proto::etcdraft::{BlockMetadata, ConfigMetadata};
use quorate_fabric::proto::msp::{FabricMspConfig, MspConfig};
use quorate_fabric::proto::orderer::{ConsensusType, KafkaBrokers};
use quorate_identity::UnixTime;
use quorate_testkit::assert_contains;

use crate::support::*;

fn base() -> ChannelConfig {
    read_config("genesis/fixture.block")
}

fn channel(config: &mut Config) -> &mut ConfigGroup {
    config.channel_group.as_mut().unwrap()
}

fn group<'a>(config: &'a mut Config, name: &str) -> &'a mut ConfigGroup {
    channel(config).groups.get_mut(name).unwrap()
}

fn set(group: &mut ConfigGroup, key: &str, value: &impl prost::Message) {
    let entry = group
        .values
        .entry(key.to_owned())
        .or_insert(ConfigValue { mod_policy: "Admins".to_owned(), ..ConfigValue::default() });
    entry.value = value.encode_to_vec();
}

fn set_consensus(config: &mut Config, value: &ConsensusType) {
    set(group(config, "Orderer"), "ConsensusType", value);
}

fn capabilities(names: &[&str]) -> Capabilities {
    let names = names.iter();
    Capabilities {
        capabilities: names.map(|name| ((*name).to_owned(), Default::default())).collect(),
    }
}

fn consensus(config: &ChannelConfig, change: impl FnOnce(&mut ConfigMetadata)) -> ConsensusType {
    let mut metadata = config.raft_metadata().clone();
    change(&mut metadata);
    ConsensusType {
        r#type: config.consensus_type().to_owned(),
        metadata: metadata.encode_to_vec(),
        state: i32::from(config.state() == ConsensusState::Maintenance),
    }
}

/// Returns an update that applies `change`, signed by the admins of both orderer organisations and
/// Org1.
fn update(config: &ChannelConfig, change: impl FnOnce(&mut Config)) -> RawEnvelope {
    let mut next = config.proto().clone();
    change(&mut next);
    let update = compute_update(config.channel_id(), config.proto(), &next).unwrap();
    let config_update = update.encode_to_vec();
    let admins = [
        orderer_admin("OrdererOrgMSP", "orderer.test"),
        orderer_admin("OrdererOrg2MSP", "orderer2.test"),
        org1_admin(),
    ];
    let signatures =
        admins.iter().map(|admin| sign_update(&config_update, b"nonce", admin).unwrap()).collect();
    let header = ChannelHeader {
        r#type: HeaderType::ConfigUpdate as i32,
        channel_id: config.channel_id().to_owned(),
        ..ChannelHeader::default()
    };
    let data = ConfigUpdateEnvelope { config_update, signatures };
    sign(&header, data.encode_to_vec(), b"nonce", &admins[0]).unwrap()
}

fn propose(
    config: &ChannelConfig,
    change: impl FnOnce(&mut Config),
) -> Result<ProposedUpdate, ConfigError> {
    config.propose_update(&update(config, change))
}

fn update_error(config: &ChannelConfig, change: impl FnOnce(&mut Config)) -> String {
    propose(config, change).unwrap_err().to_string()
}

/// Builds a changed configuration directly, bypassing update validation.
fn build_config(
    config: &ChannelConfig,
    change: impl FnOnce(&mut Config),
) -> Result<ChannelConfig, ConfigError> {
    let mut next = config.proto().clone();
    change(&mut next);
    ChannelConfig::new(config.channel_id(), next)
}

#[test]
fn computed_update_is_accepted() {
    let base = base();
    let proposed = propose(&base, |config| {
        let addresses = OrdererAddresses { addresses: vec!["127.0.0.1:1".to_owned()] };
        set(channel(config), "OrdererAddresses", &addresses);
    })
    .unwrap();
    assert_eq!(proposed.next.sequence(), 1);
    assert_eq!(proposed.next.orderer_addresses(), ["127.0.0.1:1"]);
    base.validate(&proposed.envelope).unwrap();
    // The same update cannot be applied twice.
    let again = update(&base, |config| channel(config).mod_policy = "Writers".to_owned());
    let next = base.propose_update(&again).unwrap().next;
    next.propose_update(&again).unwrap_err();
}

#[test]
fn channel_names_are_checked() {
    let proto = base().proto().clone();
    let rejection = ChannelConfig::new("Fixture", proto.clone()).unwrap_err();
    assert_eq!(
        rejection.to_string(),
        "initializing configtx manager failed: bad channel ID: 'Fixture' contains illegal \
         characters"
    );
    ChannelConfig::new("fixture", Config::default()).unwrap_err();
}

#[test]
fn msp_id_cannot_change() {
    let two = read_config("config-updates/25-add-orderer-org2.block");
    let rejection = update_error(&two, |config| {
        let orgs = &mut group(config, "Orderer").groups;
        let other = orgs["OrdererOrg2"].values["MSP"].clone();
        let org = orgs.get_mut("OrdererOrg").unwrap();
        org.values.insert("MSP".to_owned(), other);
    });
    assert_eq!(
        rejection,
        "orderer org OrdererOrg attempted to change MSP ID from OrdererOrgMSP to OrdererOrg2MSP"
    );
}

#[test]
fn orderer_org_may_share_cas_and_omit_policies() {
    let base = base();
    let proposed = propose(&base, |config| {
        let orgs = &mut group(config, "Orderer").groups;
        let mut msp = orgs["OrdererOrg"].values["MSP"].clone();
        let mut definition = MspConfig::decode(&msp.value[..]).unwrap();
        let mut inner = FabricMspConfig::decode(&definition.config[..]).unwrap();
        inner.name = "TwinMSP".to_owned();
        definition.config = inner.encode_to_vec();
        msp.value = definition.encode_to_vec();
        let twin = ConfigGroup {
            values: BTreeMap::from([("MSP".to_owned(), msp)]),
            mod_policy: "Admins".to_owned(),
            ..ConfigGroup::default()
        };
        orgs.insert("Twin".to_owned(), twin);
    })
    .unwrap();
    check_change(&base, &proposed.next, &[1, 2, 3], &[1, 2, 3], NOW).unwrap();
    base.validate(&proposed.envelope).unwrap();
    // A certificate from the shared CA is valid in whichever MSP the identity names.
    for msp_id in ["OrdererOrgMSP", "TwinMSP"] {
        let member = orderer_admin(msp_id, "orderer.test");
        let membership = proposed.next.membership();
        let identity = membership.identity(&member.creator()).unwrap();
        identity.validate().unwrap();
        assert_eq!(identity.msp_id(), msp_id);
    }
}

#[test]
fn capabilities_require_orderer_support() {
    let rejection =
        |change: &dyn Fn(&mut Config)| build_config(&base(), change).unwrap_err().to_string();
    assert_eq!(
        rejection(&|config| {
            group(config, "Orderer").values.remove("Capabilities");
        }),
        "cannot enable channel capabilities without orderer support first"
    );
    assert_eq!(
        rejection(&|config| {
            group(config, "Orderer").values.remove("Capabilities");
            channel(config).values.remove("Capabilities");
        }),
        "cannot enable application capabilities without orderer support first"
    );
}

#[test]
fn v1_3_channel_requires_addresses_and_fixed_consensus_type() {
    let old = |config: &mut Config| {
        set(channel(config), "Capabilities", &capabilities(&["V1_3"]));
        let orgs = &mut group(config, "Orderer").groups;
        let org = orgs.get_mut("OrdererOrg").unwrap();
        org.values.remove("Endpoints");
    };
    let older = build_config(&base(), old).unwrap();
    assert!(!older.capabilities().consensus_type_migration());
    let rejection = build_config(&older, |config| {
        let none = OrdererAddresses::default();
        set(channel(config), "OrdererAddresses", &none);
    });
    assert_error(rejection, "initializing channelconfig failed: Must set some OrdererAddresses");
    // The consensus type cannot change either.
    let rejection = update_error(&older, |config| {
        let solo = ConsensusType { r#type: "solo".to_owned(), ..ConsensusType::default() };
        set_consensus(config, &solo);
    });
    assert_eq!(rejection, "attempted to change consensus type from etcdraft to solo");
}

#[test]
fn maintenance_mode_requires_capability() {
    let older = build_config(&base(), |config| {
        let v1_1 = capabilities(&["V1_1"]);
        set(group(config, "Orderer"), "Capabilities", &v1_1);
    })
    .unwrap();
    let maintain = |config: &ChannelConfig, state: i32, name: &str| {
        let value = ConsensusType { state, r#type: name.to_owned(), ..consensus(config, |_| ()) };
        let proposed = propose(config, |next| set_consensus(next, &value));
        let result = config.check_maintenance(&proposed.unwrap());
        result.err().map(|error| error.to_string())
    };
    assert_eq!(
        maintain(&older, 1, "etcdraft").unwrap(),
        "config transaction inspection failed: next config attempted to change \
         ConsensusType.State to STATE_MAINTENANCE, but capability is disabled"
    );
    assert_eq!(
        maintain(&older, 0, "solo").unwrap(),
        "config transaction inspection failed: next config attempted to change ConsensusType.Type \
         from etcdraft to solo, but capability is disabled"
    );
    assert_eq!(maintain(&base(), 1, "etcdraft"), None);
    // Migration to solo is rejected because this orderer could no longer serve the channel.
    let maintained = read_config("config-updates/11-maintenance-on.block");
    assert_eq!(
        maintain(&maintained, 1, "solo").unwrap(),
        "config transaction inspection failed: attempted to change consensus type from etcdraft \
         to solo, transition not supported"
    );
}

#[test]
fn kafka_brokers_are_validated() {
    let with = |broker: &str| {
        let brokers = KafkaBrokers { brokers: vec![broker.to_owned()] };
        build_config(&base(), |config| set(group(config, "Orderer"), "KafkaBrokers", &brokers))
    };
    for good in ["kafka0.example.com:9092", "10.0.0.1:1", "k:0"] {
        with(good).unwrap();
    }
    for bad in ["kafka0", "kafka0:port", "kafka0:65536", "a:1:2", "-a:1", "a_b:1", "a.:1"] {
        assert_eq!(
            with(bad).unwrap_err().to_string(),
            format!(
                "initializing channelconfig failed: could not create channel Orderer sub-group \
                 config: Invalid broker entry: {bad}"
            )
        );
    }
}

#[test]
fn missing_mod_policy_blocks_updates() {
    let base = build_config(&base(), |config| {
        let orderer = group(config, "Orderer");
        orderer.values.get_mut("BatchSize").unwrap().mod_policy = "Nobody".to_owned();
    })
    .unwrap();
    let rejection = update_error(&base, |config| {
        let orderer = group(config, "Orderer");
        orderer.values.get_mut("BatchSize").unwrap().mod_policy = "Admins".to_owned();
    });
    assert_starts_with(
        rejection,
        "error authorizing update: error validating DeltaSet: unexpected missing policy Nobody \
         for item [Value]  /Channel/Orderer/BatchSize",
    );
}

/// Validates a change of the Raft metadata, assuming that all consenters are active.
fn check_consenters(
    config: &ChannelConfig,
    change: impl FnOnce(&mut ConfigMetadata),
) -> Result<(), String> {
    let value = consensus(config, change);
    let proposed = propose(config, |next| set_consensus(next, &value)).unwrap();
    let ids: Vec<u64> = (1..=config.raft_metadata().consenters.len() as u64).collect();
    check_change(config, &proposed.next, &ids, &ids, NOW).map_err(|error| error.to_string())
}

#[test]
fn expired_consenter_certificate_may_remain_but_not_be_added() {
    let expired = read("crypto/special/orderer4-tls-expired/server.crt");
    let with_expired = build_config(&base(), |config| {
        let value = consensus(&base(), |metadata| {
            metadata.consenters[0].client_tls_cert.clone_from(&expired);
            metadata.consenters[0].server_tls_cert.clone_from(&expired);
        });
        set_consensus(config, &value);
    })
    .unwrap();
    check(&with_expired, NOW).unwrap();
    // The expired certificate can be replaced.
    let fresh = read(
        "crypto/ordererOrganizations/orderer.test/orderers/orderer4.orderer.test/tls/server.crt",
    );
    check_consenters(&with_expired, |metadata| {
        metadata.consenters[0].client_tls_cert.clone_from(&fresh);
        metadata.consenters[0].server_tls_cert.clone_from(&fresh);
    })
    .unwrap();
    // Unrelated changes are still accepted.
    check_consenters(&with_expired, |metadata| metadata.consenters[1].port += 1).unwrap();
    // Adding the certificate also fails before its validity period starts.
    let before = UnixTime(NOW.0 - 7 * 24 * 3600);
    let error = check_change(&base(), &with_expired, &[1, 2, 3], &[1, 2, 3], before).unwrap_err();
    assert_contains(&error, "has expired or is not yet valid");
}

#[test]
fn consensus_metadata_cannot_be_emptied() {
    let base = base();
    let value = ConsensusType { metadata: Vec::new(), ..consensus(&base, |_| ()) };
    let proposed = propose(&base, |next| set_consensus(next, &value)).unwrap();
    let error = check_change(&base, &proposed.next, &[1, 2, 3], &[1, 2, 3], NOW).unwrap_err();
    assert_eq!(
        error.to_string(),
        "consensus metadata update for channel config update is invalid: invalid new config \
         metadata: nil Raft config metadata options"
    );
    let result = check_consenters(&base, |metadata| {
        metadata.options.as_mut().unwrap().tick_interval = "-1s".to_owned();
    });
    assert_ends_with(result.unwrap_err(), "TickInterval cannot be negative (-1s)");
}

#[test]
fn mismatched_block_metadata_is_rejected() {
    let base = base();
    let consenters = &base.raft_metadata().consenters;
    let metadata = BlockMetadata { consenter_ids: vec![1, 2], ..BlockMetadata::default() };
    membership_change(&metadata, consenters, consenters).unwrap_err();
}

fn enable_v3_0(config: &mut Config) {
    set(channel(config), "Capabilities", &capabilities(&["V3_0"]));
    channel(config).values.remove("OrdererAddresses");
}

#[test]
fn v3_0_requires_only_organisation_endpoints() {
    let v3 = propose(&base(), enable_v3_0).unwrap().next;
    let error = update_error(&v3, |config| {
        let addresses = vec!["a:1".to_owned()];
        set(channel(config), "OrdererAddresses", &OrdererAddresses { addresses });
    });
    assert_contains(&error, "global OrdererAddresses are not allowed with V3_0");
    let error = update_error(&v3, |config| {
        let org = group(config, "Orderer").groups.get_mut("OrdererOrg");
        org.unwrap().values.remove("Endpoints");
    });
    assert_ends_with(error, "organizations endpoints are empty: [OrdererOrg]");
}

#[test]
fn v3_0_excludes_idemix() {
    let add_idemix = |config: &mut Config| {
        let msp = MspConfig { r#type: 1, config: "IdemixMSP".to_owned().encode_to_vec() };
        let org = group(config, "Application").groups.get_mut("Org1");
        set(org.unwrap(), "MSP", &msp);
    };
    let with_idemix = build_config(&base(), add_idemix).unwrap();
    let error = build_config(&with_idemix, enable_v3_0).unwrap_err();
    assert_contains(&error, "cannot have Idemix organisations");
}

#[test]
fn ed25519_clients_require_v3_0() {
    let v2 = base();
    let v3 = build_config(&base(), enable_v3_0).unwrap();
    let may_write = |config: &ChannelConfig, data| {
        let writers = config.policies().get("/Channel/Writers").unwrap();
        writers.evaluate(&[data]).is_ok()
    };
    let mut data = signed(&special_signer("org1-ed25519"), b"message");
    assert!(may_write(&v3, data.clone()));
    assert!(!may_write(&v2, data.clone()));
    data.data = "another".into();
    assert!(!may_write(&v3, data));
}

#[test]
fn block_signed_by_fabric_with_ed25519_is_verified() {
    let config = read_config("formats/genesis.block");
    check(&config, UnixTime(NOW.0 + 365 * 24 * 3600)).unwrap();
    let policy = config.policies().get("/Channel/Orderer/BlockValidation");
    let block = read_block("formats/01.block");
    block::verify_signatures(&block, &policy.unwrap()).unwrap();
    config.validate(&config_of(&block)).unwrap();
}

#[test]
fn identifier_header_requires_v3_0_and_a_mapped_consenter() {
    let signer = orderer0();
    let consenter_mapping = vec![Consenter {
        id: 7,
        msp_id: "OrdererOrgMSP".to_owned(),
        identity: signer.identity().certificate().to_pem().into_bytes(),
        ..Consenter::default()
    }];
    let v2 = build_config(&base(), |config| {
        let orderers = Orderers { consenter_mapping };
        set(channel(config), "Orderers", &orderers);
        set(group(config, "Orderer"), "Orderers", &orderers);
    })
    .unwrap();
    let v3 = build_config(&v2, enable_v3_0).unwrap();
    for (config, identifier, is_valid) in [(&v3, 7, true), (&v3, 8, false), (&v2, 7, false)] {
        let mut block = read_block("chain/05.block");
        let index = BlockMetadataIndex::Signatures;
        let mut metadata = block::metadata(&block, index).unwrap();
        let nonce = vec![1];
        let identifier_header = IdentifierHeader { identifier, nonce }.encode_to_vec();
        let header = block::header(&block).unwrap();
        let input = block::signature_input(&metadata.value, &identifier_header, header);
        metadata.signatures = vec![MetadataSignature {
            signature_header: Vec::new(),
            signature: signer.sign(&input).unwrap(),
            identifier_header,
        }];
        block::set_metadata(&mut block, index, metadata.encode_to_vec().into());
        let policy = config.policies().get("/Channel/Orderer/BlockValidation");
        let result = block::verify_signatures(&block, &policy.unwrap());
        assert_eq!(result.is_ok(), is_valid, "{identifier}");
    }
}

#[test]
fn migration_to_smartbft_is_rejected_by_name() {
    let mut value = ConsensusType { state: 1, ..consensus(&base(), |_| {}) };
    let v3 = build_config(&base(), |config| {
        enable_v3_0(config);
        set_consensus(config, &value);
    })
    .unwrap();
    // SmartBFT's options are not valid etcdraft metadata.
    value.r#type = "BFT".to_owned();
    value.metadata = vec![8, 100];
    let proposed = propose(&v3, |config| set_consensus(config, &value)).unwrap();
    check_change(&v3, &proposed.next, &[1, 2, 3], &[1, 2, 3], NOW).unwrap();
    assert_contains(&v3.check_maintenance(&proposed).unwrap_err(), "SmartBFT");
    assert_contains(&check(&proposed.next, NOW).unwrap_err(), "SmartBFT");
}

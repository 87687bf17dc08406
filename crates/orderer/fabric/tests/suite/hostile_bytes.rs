//! Fuzzes the parsers of input from the network, from disk or from an operator by mutating recorded
//! samples.
//!
//! A failure prints the mutated input and the seed that reproduces it.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::config::{ChannelConfig, compute_update, raft_config};
use quorate_fabric::envelope::{self, ChannelId, EnvelopeParts, RawEnvelope};
use quorate_fabric::msp::{LocalMsp, Msp, Signer as _};
use quorate_fabric::policy::{Policies, SignedData, verified_identities};
use quorate_fabric::proto::common::{
    Block, ChannelHeader, Config, ConfigGroup, ConfigPolicy, ConfigSignature, ConfigUpdateEnvelope,
    Header, MspPrincipal, Payload, Policy, SignatureHeader,
};
use quorate_fabric::proto::msp::MspConfig;
use quorate_fabric::{block, raftpb};
use quorate_identity::UnixTime;
use quorate_identity::pem;
use quorate_identity::x509::{Certificate, PublicKey, RevocationList, SigningKey};
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_orderer_admin::{crypto_material, inspect};
use quorate_testkit::directory;
use quorate_testkit::hostile::InputFormat::{Der, Protobuf, Text};
use quorate_testkit::hostile::{fuzz, peak_resident_kib};
use time::OffsetDateTime;

use crate::support::*;

const NOW: UnixTime = UnixTime(1_795_200_000);

/// A profile of the recorded `configtx.yaml`.
const PROFILE: &str = "Fixture3";

/// Reads the files in a fixture directory whose names end with `suffix`.
fn samples(dir: &str, suffix: &str) -> Vec<Vec<u8>> {
    let mut paths: Vec<_> = std::fs::read_dir(fixtures().join(dir))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.to_str().unwrap().ends_with(suffix))
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    paths.into_iter().map(read).collect()
}

fn blocks() -> Vec<Vec<u8>> {
    let mut blocks = samples("genesis", ".block");
    blocks.extend(samples("chain", ".block"));
    blocks
}

static CHANNEL: LazyLock<ChannelConfig> = LazyLock::new(|| read_config("genesis/fixture.block"));

#[test]
fn envelopes() {
    let requests = samples("statuses/requests", ".pb");
    fuzz("envelope", Protobuf, &requests, 6_000, |bytes| {
        let Ok(envelope) = RawEnvelope::decode(Bytes::copy_from_slice(bytes)) else {
            return;
        };
        // The encoding stored in a block decodes to the same envelope.
        let again = RawEnvelope::decode(envelope.encoded().clone()).unwrap();
        assert_eq!(again.encoded(), envelope.encoded());
        assert_eq!(again.payload(), envelope.payload());
        assert_eq!(again.signature(), envelope.signature());
        let _ = inspect::envelope(envelope.encoded());
        if let Ok(parts) = EnvelopeParts::parse(&envelope) {
            let _ = ChannelId::new(&parts.channel_header.channel_id);
            let _ = parts.signature_header();
            if let Ok(signed) = parts.signed_data(&envelope) {
                let writers = CHANNEL.policies().get("/Channel/Writers").unwrap();
                let _ = writers.evaluate(&[signed]);
            }
        }
    });
}

#[test]
fn raft_messages() {
    let payloads: Vec<Vec<u8>> = samples("raftpb/captured", ".pb")
        .into_iter()
        .filter_map(|step| {
            use quorate_fabric::proto::orderer::{StepRequest, step_request::Payload};
            match StepRequest::decode(&step[..]).unwrap().payload {
                Some(Payload::ConsensusRequest(request)) => Some(request.payload.to_vec()),
                _ => None,
            }
        })
        .collect();
    fuzz("raft message", Protobuf, &payloads, 10_000, |bytes| {
        let bytes = Bytes::copy_from_slice(bytes);
        if let Ok(message) = raftpb::decode_message(&bytes) {
            let again = raftpb::encode_message(&message);
            assert_eq!(raftpb::decode_message(&again.into()).unwrap(), message);
        }
    });
}

#[test]
fn chain_blocks() {
    let policies = CHANNEL.policies();
    let rule = policies.get("/Channel/Orderer/BlockValidation").unwrap();
    fuzz("block", Protobuf, &blocks(), 400, |bytes| {
        let parsed = block::parse(bytes.to_vec().into()).ok();
        assert_eq!(parsed, Block::decode(bytes).ok());
        let Some(read) = parsed else {
            return;
        };
        let _ = block::header(&read);
        let _ = block::check_data_hash(&read);
        let _ = block::is_config(&read);
        let _ = block::last_config(&read);
        let _ = block::consenter_metadata(&read);
        let _ = block::verify_signatures(&read, &rule);
        let _ = inspect::block(&read);
        let _ = inspect::block_text(&read);
    });
}

#[test]
fn configuration_blocks() {
    let genesis = samples("genesis", ".block");
    fuzz("configuration block", Protobuf, &genesis, 500, |bytes| {
        let Ok(read) = Block::decode(bytes) else {
            return;
        };
        let Ok(config) = ChannelConfig::from_block(&read) else {
            return;
        };
        let _ = raft_config::check(&config, NOW);
        let _ = raft_config::options(config.raft_metadata());
        let _ = raft_config::check_change(&CHANNEL, &config, &[1, 2, 3], &[1, 2, 3], NOW);
        let _ = CHANNEL.check_successor(&config);
        let _ = config.orderer_endpoints();
        let _ = compute_update("fixture", CHANNEL.proto(), config.proto());
        let _ = inspect::config_text(config.proto());
    });
}

#[test]
fn configuration_updates() {
    let mut updates = samples("config-updates", ".pb");
    // Weight the samples towards a valid update, which reaches the most code.
    let good = read("config-updates/01-batch-size.pb");
    updates.extend(std::iter::repeat_n(good, updates.len()));
    fuzz("configuration update", Protobuf, &updates, 1_500, |bytes| {
        if let Ok(envelope) = RawEnvelope::decode(Bytes::copy_from_slice(bytes)) {
            if let Ok(proposed) = CHANNEL.propose_update(&envelope) {
                CHANNEL.validate(&proposed.envelope).unwrap();
            }
            let _ = CHANNEL.propose_channel(&envelope);
        }
    });
}

#[test]
fn membership_definitions() {
    let definitions: Vec<Vec<u8>> = ["fixture", "fixturecrl", "syschannel"]
        .iter()
        .flat_map(|name| definitions(&genesis(name)))
        .map(|(_, definition)| definition.encode_to_vec())
        .collect();
    fuzz("MSP", Protobuf, &definitions, 4_000, |bytes| {
        if let Ok(definition) = MspConfig::decode(bytes) {
            let _ = Msp::from_config(&definition);
        }
    });
}

#[test]
fn channel_policies() {
    let group = genesis("fixture");
    let mut found = Vec::new();
    collect_policies(&group, &mut found);
    let membership = membership(&group);
    let user = org1_user();
    let signed = signed(&user, b"message");
    fuzz("policy", Protobuf, &found, 6_000, |bytes| {
        let Ok(policy) = Policy::decode(bytes) else {
            return;
        };
        let mut group = ConfigGroup::default();
        let policy = ConfigPolicy { policy: Some(policy), ..ConfigPolicy::default() };
        group.policies.insert("P".to_owned(), policy.clone());
        let mut parent = ConfigGroup::default();
        parent.policies.insert("P".to_owned(), policy);
        parent.groups.insert("inner".to_owned(), group);
        if let Ok(policies) = Policies::new("Channel", &parent, membership.clone()) {
            let policy = policies.get("P").unwrap();
            let _ = policy.evaluate(std::slice::from_ref(&signed));
        }
    });
    let principals: Vec<Vec<u8>> = (0..5)
        .map(|kind| {
            MspPrincipal { principal_classification: kind, principal: user.creator().to_vec() }
                .encode_to_vec()
        })
        .collect();
    fuzz("principal", Protobuf, &principals, 6_000, |bytes| {
        if let Ok(principal) = MspPrincipal::decode(bytes) {
            let _ = user.identity().satisfies(&principal);
        }
    });
}

fn collect_policies(group: &ConfigGroup, found: &mut Vec<Vec<u8>>) {
    let policies = group.policies.values();
    found.extend(policies.filter_map(|entry| Some(entry.policy.as_ref()?.encode_to_vec())));
    for group in group.groups.values() {
        collect_policies(group, found);
    }
}

fn der(path: &str) -> Vec<u8> {
    pem::first(&read(path)).unwrap().0.bytes
}

#[test]
fn certificates() {
    let ca = "crypto/peerOrganizations/org1.test/ca/ca.org1.test-cert.pem";
    let parent = Certificate::from_pem(&read(ca)).unwrap();
    let mut certificates = vec![der(ca)];
    for name in ["org1-p384", "org1-rsa", "org1-ed25519", "org1-expired"] {
        let path = format!("crypto/special/{name}/cert.pem");
        if fixtures().join(&path).exists() {
            certificates.push(der(&path));
        }
    }
    certificates.push(der(
        "crypto/ordererOrganizations/orderer.test/orderers/orderer0.orderer.test/tls/server.crt",
    ));
    assert!(certificates.len() > 3);
    let membership = membership(&genesis("fixturecrl"));
    fuzz("certificate", Der, &certificates, 2_000, |bytes| {
        if let Ok(certificate) = Certificate::from_der(bytes) {
            let _ = certificate.verify_signed_by(&parent);
            let _ = certificate.serial_decimal();
            let _ = certificate.dns_names().count();
            let _ = certificate.ip_addresses().count();
        }
        let pem = pem::encode("CERTIFICATE", bytes);
        let creator = serialized("Org1MSP", pem.as_bytes());
        if let Ok(identity) = membership.identity(&creator) {
            let _ = identity.validate();
        }
        let _ = PublicKey::from_spki_der(bytes);
    });
    let lists = [der("crypto/special/org1-crl/crl.pem")];
    fuzz("revocation list", Der, &lists, 3_000, |bytes| {
        if let Ok(list) = RevocationList::read(bytes) {
            let _ = list.verify_signed_by(&parent);
            let _ = list.contains(&parent);
        }
    });
    let keys: Vec<Vec<u8>> = ["org1-p384", "org1-expired"]
        .iter()
        .map(|name| pem::first(&special(name).2).unwrap().0.bytes)
        .collect();
    fuzz("private key", Der, &keys, 6_000, |bytes| {
        let _ = SigningKey::from_der(bytes);
    });
    let texts = [read(ca), special("org1-p384").2];
    fuzz("PEM", Text, &texts, 2_000, |bytes| {
        let _ = pem::all(bytes).count();
        let _ = Certificate::from_pem(bytes);
        let _ = SigningKey::from_pem(bytes);
    });
    // DER-encoded ECDSA signatures.
    let user = org1_user();
    let signature = user.sign(b"message").unwrap();
    fuzz("signature", Der, &[signature], 2_000, |bytes| {
        let _ = user.identity().verify(b"message", bytes);
    });
}

#[test]
#[ignore = "full tier: each input is slow to process"]
fn operator_files() {
    let configtx = vec![read("configtx.yaml")];
    let files = DiskFiles(fixtures());
    let channel = ChannelId::new("fixture").unwrap();
    fuzz("configtx.yaml", Text, &configtx, 40, |bytes| {
        let Ok(text) = std::str::from_utf8(bytes) else {
            return;
        };
        if let Ok(profile) = Profile::from_yaml(text, PROFILE)
            && let Ok(block) = profile.genesis_block(&channel, &files, 1_795_200_000, &[7; 24])
        {
            let _ = ChannelConfig::from_block(&block);
        }
    });
    let crypto = vec![read("crypto/crypto-config.yaml")];
    let now = OffsetDateTime::from_unix_timestamp(1_795_200_000).unwrap();
    fuzz("crypto-config.yaml", Text, &crypto, 30, |bytes| {
        if let Ok(text) = std::str::from_utf8(bytes) {
            let _ = crypto_material::generate(text, now);
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let own = "crypto/peerOrganizations/org1.test/users/User1@org1.test/msp";
    directory::copy(&fixtures().join(own), dir.path()).unwrap();
    let units = vec![read(format!("{own}/config.yaml"))];
    fuzz("MSP's config.yaml", Text, &units, 150, |bytes| {
        std::fs::write(dir.path().join("config.yaml"), bytes).unwrap();
        let _ = LocalMsp::load(dir.path(), "Org1MSP");
    });
}

/// Each signature covers the whole update, so copying the signed bytes for every signature would
/// use gigabytes.
#[test]
fn many_signatures_use_limited_memory() {
    let good = read_envelope("config-updates/01-batch-size.pb");
    let parts = EnvelopeParts::parse(&good).unwrap();
    let mut update = ConfigUpdateEnvelope::decode(&parts.data[..]).unwrap();
    // Pad the update with an unknown field.
    update.config_update.extend([0xfa, 0x7d]);
    prost::encoding::encode_varint(2 << 20, &mut update.config_update);
    update.config_update.extend(vec![7; 2 << 20]);
    let user = org1_user();
    let header = SignatureHeader { creator: user.creator().to_vec(), nonce: vec![] };
    update.signatures = vec![
        ConfigSignature {
            signature_header: header.encode_to_vec(),
            signature: user.sign(b"something else").unwrap(),
        };
        4_000
    ];
    let header = ChannelHeader {
        r#type: parts.channel_header.header_type,
        channel_id: "fixture".to_owned(),
        ..ChannelHeader::default()
    };
    let message = envelope::sign(&header, update.encode_to_vec(), &[1; 24], &user).unwrap();
    let before = peak_resident_kib();
    let error = CHANNEL.propose_update(&message).unwrap_err();
    assert!(error.to_string().contains("not satisfied"), "{error}");
    let grown = peak_resident_kib() - before;
    assert!(grown < 200 * 1024, "{grown} KiB");
}

/// Memory use for nested groups with long names is linear in the message size, not quadratic.
#[test]
fn deep_config_trees_use_limited_memory() {
    let policy = genesis("fixture").policies["Readers"].clone();
    let mut group = ConfigGroup::default();
    for number in 0..2_000 {
        group.policies.insert(format!("p{number}"), policy.clone());
    }
    for _ in 0..40 {
        let mut parent = ConfigGroup::default();
        parent.groups.insert("g".repeat(249), group);
        group = parent;
    }
    let before = peak_resident_kib();
    let policies = Policies::new("Channel", &group, membership(&genesis("fixture"))).unwrap();
    assert!(policies.get("p1").is_none());
    let config = Config { sequence: 0, channel_group: Some(group) };
    assert!(ChannelConfig::new("fixture", config).is_err());
    let grown = peak_resident_kib() - before;
    assert!(grown < 300 * 1024, "{grown} KiB");
}

/// Every recursive parser limits its nesting depth.
#[test]
fn nesting_depth_is_limited() {
    // Nested principals, where each level is decoded separately from bytes.
    let user = org1_user();
    let mut principal = MspPrincipal { principal_classification: 4, principal: vec![] };
    for _ in 0..20_000 {
        let mut combined = Vec::new();
        prost::encoding::message::encode(1, &principal, &mut combined);
        principal.principal = combined;
        if principal.principal.len() > 100_000 {
            break;
        }
    }
    assert!(user.identity().satisfies(&principal).is_err());

    // Config envelopes nested through `last_update`.
    let mut data = read("config-updates/01-batch-size.pb");
    for _ in 0..2_000 {
        let header = Header {
            channel_header: ChannelHeader {
                r#type: 1,
                channel_id: "fixture".to_owned(),
                ..ChannelHeader::default()
            }
            .encode_to_vec(),
            signature_header: vec![],
        };
        let mut envelope = Vec::new();
        prost::encoding::bytes::encode(2, &data, &mut envelope);
        let payload = Payload { header: Some(header), data: envelope };
        data = RawEnvelope::new(&payload.encode_to_vec(), &[]).encoded().to_vec();
    }
    let _ = inspect::envelope(&data);

    // Nested policy rules.
    let open = "OR(".repeat(50_000);
    let close = ")".repeat(50_000);
    let deep = format!("{open}'OrdererOrgMSP.member'{close}");
    let configtx = String::from_utf8(read("configtx.yaml")).unwrap();
    let configtx = configtx.replacen("OR('OrdererOrgMSP.member')", &deep, 1);
    let channel = ChannelId::new("fixture").unwrap();
    if let Ok(profile) = Profile::from_yaml(&configtx, PROFILE) {
        let _ = profile.genesis_block(&channel, &DiskFiles(fixtures()), 0, &[]);
    }
}

#[test]
fn signer_counts_once_despite_invalid_signatures() {
    let membership = membership(&genesis("fixture"));
    let user = org1_user();
    let good = signed(&user, b"message");
    let wrong = SignedData { signature: user.sign(b"another").unwrap().into(), ..good.clone() };
    let count_verified = |signatures: Vec<_>| verified_identities(&membership, signatures).len();
    assert_eq!(count_verified(vec![wrong.clone(), good.clone(), good.clone()]), 1);
    assert_eq!(count_verified(vec![wrong; 100_000]), 0);
}

//! Replays config updates recorded from Fabric. Each update is validated against its base
//! configuration, and an accepted update must produce the recorded next configuration.

use proptest::prelude::*;
use prost::Message as _;
use quorate_fabric::block;
use quorate_fabric::config::raft_config::{self, check_change, membership_change};
use quorate_fabric::config::{
    ChannelConfig, ConfigError, ConsensusState, compute_update, merge_signatures,
    parse_config_update,
};
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::proto::common::{
    Block, Config, ConfigEnvelope, ConfigUpdate, ConfigUpdateEnvelope,
};
use quorate_fabric::proto::etcdraft::BlockMetadata;
use quorate_orderer_admin::desired::DesiredConfig;
use quorate_orderer_admin::genesis::DiskFiles;
use quorate_orderer_admin::inspect::{config_difference, config_update};
use quorate_testkit::assert_contains;

use crate::support::*;

/// Returns the Raft ids in effect after a block. For a genesis block they are 1, 2, and so on.
fn raft_ids(block: &Block, config: &ChannelConfig) -> BlockMetadata {
    let consenters = config.raft_metadata().consenters.len() as u64;
    block::consenter_metadata(block)
        .unwrap()
        .filter(|metadata| !metadata.consenter_ids.is_empty())
        .unwrap_or_else(|| BlockMetadata {
            consenter_ids: (1..=consenters).collect(),
            next_consenter_id: consenters + 1,
            raft_index: 0,
        })
}

/// Returns the path of the file that a case of `updates.json` names under `key`.
fn case_file(case: &serde_json::Value, key: &str) -> String {
    format!("config-updates/{}", case[key].as_str().unwrap())
}

fn context(context: &str) -> impl Fn(ConfigError) -> String {
    move |error| format!("{context}: {error}")
}

/// Checks that the envelope's sender has not expired and satisfies the Writers policy.
fn check_sender(config: &ChannelConfig, envelope: &RawEnvelope) -> Result<(), String> {
    let parts = EnvelopeParts::parse(envelope).unwrap();
    let signed = parts.signed_data(envelope).unwrap();
    let sender = config.membership().identity(&signed.identity);
    if sender.is_ok_and(|identity| identity.expires_at() < NOW) {
        return Err("broadcast client identity expired".to_owned());
    }
    let policy = match config.state() {
        ConsensusState::Normal => "/Channel/Writers",
        ConsensusState::Maintenance => "/Channel/Orderer/Writers",
    };
    let policy = config.policies().get(policy).unwrap();
    policy.evaluate(&[signed]).map_err(|error| format!("{error}: permission denied"))
}

/// Runs an orderer's checks on an update, in the same order as the orderer.
fn validate_update(
    config: &ChannelConfig,
    ids: &BlockMetadata,
    active: &[u64],
    envelope: &RawEnvelope,
) -> Result<ConfigEnvelope, String> {
    let channel = config.channel_id();
    check_sender(config, envelope).map_err(|error| {
        format!("config update for existing channel did not pass initial checks: {error}")
    })?;
    let applying = format!("error applying config update to existing channel '{channel}'");
    let proposed = config.propose_update(envelope).map_err(context(&applying))?;
    check_change(config, &proposed.next, &ids.consenter_ids, active, NOW)
        .map_err(context(&applying))?;
    config
        .check_maintenance(&proposed)
        .map_err(context("config update for existing channel did not pass maintenance checks"))?;
    Ok(proposed.envelope)
}

#[test]
fn update_results_match_fabric() {
    let updates = json("config-updates/updates.json");
    let updates = updates.as_array().unwrap();
    assert_eq!(updates.len(), 125);
    let mut wrong = Vec::new();
    for case in updates {
        let name = case["name"].as_str().unwrap();
        let base = read_block(&case_file(case, "base"));
        let config = ChannelConfig::from_block(&base).unwrap();
        assert_eq!(config.sequence(), case["base_sequence"].as_u64().unwrap());
        let ids = raft_ids(&base, &config);
        let mut active = ids.consenter_ids.clone();
        // In the cases that depend on cluster state, orderer2 was down.
        if case["accepted"] != true && case["depends_on"] != "config" {
            active.retain(|&id| id != 3);
        }
        let update = read_envelope(&case_file(case, "file"));
        let recorded = &normalised(case["answer"]["info"].as_str().unwrap());
        match validate_update(&config, &ids, &active, &update) {
            Err(found) if normalised(&found) == *recorded => {}
            Err(found) => wrong.push(format!("{name}:\n  {found}\n  {recorded}")),
            Ok(_) if case["accepted"] == false => {
                wrong.push(format!("{name}: accepted\n  {recorded}"));
            }
            Ok(envelope) => {
                let next = read_block(&case_file(case, "block"));
                let expected = config_of(&next);
                if envelope.config != expected.config {
                    wrong.push(format!("{name}: produces a different configuration"));
                }
                assert_eq!(envelope.last_update, expected.last_update, "{name}");
                config.validate(&expected).unwrap();

                let next_config = ChannelConfig::from_block(&next).unwrap();
                let change = membership_change(
                    &ids,
                    &config.raft_metadata().consenters,
                    &next_config.raft_metadata().consenters,
                )
                .unwrap();
                let recorded = block::consenter_metadata(&next).unwrap().unwrap();
                assert_eq!(change.consenter_ids, recorded.consenter_ids, "{name}");
                assert_eq!(change.next_consenter_id, recorded.next_consenter_id);
                raft_config::check(&next_config, NOW).unwrap();
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn recorded_config_blocks_are_valid_successors() {
    let index = json("chain/chain.json");
    let mut current: Option<(ChannelConfig, BlockMetadata)> = None;
    let mut seen = 0;
    for recorded in index["blocks"].as_array().unwrap() {
        let block = read_block(&format!("chain/{}", recorded["file"].as_str().unwrap()));
        if !block::is_config(&block) {
            continue;
        }
        let next = ChannelConfig::from_block(&block).unwrap();
        let ids = raft_ids(&block, &next);
        if let Some((config, old_ids)) = &current {
            config.validate(&config_of(&block)).unwrap();
            config.check_successor(&next).unwrap();
            let change = membership_change(
                old_ids,
                &config.raft_metadata().consenters,
                &next.raft_metadata().consenters,
            )
            .unwrap();
            assert_eq!(change.consenter_ids, ids.consenter_ids);
            assert_eq!(change.next_consenter_id, ids.next_consenter_id);
        }
        current = Some((next, ids));
        seen += 1;
    }
    assert!(seen > 5, "{seen}");
}

/// Returns the accepted updates, each with the configurations before and after it.
fn accepted() -> Vec<(String, Config, Config, ConfigUpdate)> {
    let updates = json("config-updates/updates.json");
    let cases = updates.as_array().unwrap().iter();
    let accepted = cases.filter(|case| case["accepted"] == true).map(|case| {
        let name = case["name"].as_str().unwrap();
        let config = |key| config_of(&read_block(&case_file(case, key))).config.unwrap();
        let envelope = read_envelope(&case_file(case, "file"));
        let signed = ConfigUpdateEnvelope::decode(payload_data(&envelope)).unwrap();
        let update = ConfigUpdate::decode(&signed.config_update[..]).unwrap();
        (name.to_owned(), config("base"), config("block"), update)
    });
    accepted.collect()
}

fn accepted_case(number: &str) -> (Config, Config, ConfigUpdate) {
    let mut cases = accepted().into_iter();
    let (_, before, after, update) = cases.find(|case| case.0.starts_with(number)).unwrap();
    (before, after, update)
}

fn unsigned(update: &ConfigUpdate) -> ConfigUpdateEnvelope {
    ConfigUpdateEnvelope { config_update: update.encode_to_vec(), signatures: Vec::new() }
}

#[test]
fn computed_updates_match_configtxlator() {
    let accepted = accepted();
    assert_eq!(accepted.len(), 29);
    for (name, before, after, recorded) in accepted {
        let computed = compute_update("fixture", &before, &after).unwrap();
        assert!(computed == recorded, "{name}");
    }
}

/// Returns the YAML that an operator would write for each accepted update.
fn operator_yaml() -> [(&'static str, &'static str); 29] {
    [
        ("01-batch-size", "Orderer: {BatchSize: {MaxMessageCount: 12}}"),
        ("02-batch-timeout-by-org1-client", "Orderer: {BatchTimeout: 250ms}"),
        ("03-orderer-addresses", "Orderer: {Addresses: {Add: ['127.0.0.1:21080']}}"),
        (
            "04-add-consenter-orderer3",
            "Orderer: {EtcdRaft: {Consenters: {'127.0.0.1:21080': {
               ClientTLSCert: crypto/ordererOrganizations/orderer.test/orderers/orderer3.orderer.test/tls/server.crt,
               ServerTLSCert: crypto/ordererOrganizations/orderer.test/orderers/orderer3.orderer.test/tls/server.crt}}}}",
        ),
        (
            "05-orderer-endpoints",
            "Orderer: {Organizations: {OrdererOrg: {OrdererEndpoints: {Add: \
             ['127.0.0.1:21080']}}}}",
        ),
        ("06-remove-consenter-orderer0", "Orderer: {EtcdRaft: {Consenters: {'127.0.0.1:21050': ~}}}"),
        (
            "07-rotate-orderer1-same-key",
            "Orderer: {EtcdRaft: {Consenters: {'127.0.0.1:21060': {
               ClientTLSCert: crypto/special/orderer1-tls-renewed-same-key/server.crt,
               ServerTLSCert: crypto/special/orderer1-tls-renewed-same-key/server.crt}}}}",
        ),
        (
            "08-rotate-orderer2-new-key",
            "Orderer: {EtcdRaft: {Consenters: {'127.0.0.1:21070': {
               ClientTLSCert: crypto/special/orderer2-tls-new-key/server.crt,
               ServerTLSCert: crypto/special/orderer2-tls-new-key/server.crt}}}}",
        ),
        ("09-snapshot-interval-size", "Orderer: {EtcdRaft: {Options: {SnapshotIntervalSize: 32 KB}}}"),
        ("10-election-tick", "Orderer: {EtcdRaft: {Options: {ElectionTick: 12}}}"),
        ("11-maintenance-on", "Orderer: {State: maintenance}"),
        ("12-maintenance-batch-size", "Orderer: {BatchSize: {MaxMessageCount: 14}}"),
        (
            "13-maintenance-acls-by-orderer",
            "Application: {ACLs: {qscc/GetChainInfo: /Channel/Application/Readers}}",
        ),
        ("14-maintenance-off", "Orderer: {State: normal}"),
        ("15-acls", "Application: {ACLs: {qscc/GetChainInfo: /Channel/Application/Admins}}"),
        (
            "16-application-capability-v2-5",
            "Application: {Capabilities: {V2_0: false, V2_5: true}}",
        ),
        (
            "17-anchor-peer",
            "Application: {Organizations: {Org1: {AnchorPeers: ['peer0.org1.test:7051']}}}",
        ),
        (
            "18-acls-by-expired-admin",
            "Application: {ACLs: {qscc/GetChainInfo: /Channel/Application/Writers}}",
        ),
        (
            "19-add-org2",
            "Application: {Organizations: {Org2: {ID: Org2MSP, MSPDir: \
             crypto/peerOrganizations/org2.test/msp}}}",
        ),
        ("20-acls-two-orgs", "Application: {ACLs: {qscc/GetChainInfo: /Channel/Application/Readers}}"),
        ("21-channel-capability", "Capabilities: {V1_4_3: true}"),
        (
            "22-org1-crl",
            "Application: {Organizations: {Org1: {MSPDir: crypto/special/org1-msp-with-crl}}}",
        ),
        (
            "23-org1-writers",
            "Application: {Organizations: {Org1: {Policies: {Writers: {Type: Signature,
               Rule: \"AND('Org1MSP.admin', 'Org1MSP.client')\"}}}}}",
        ),
        (
            "24-org1-writers-back",
            "Application: {Organizations: {Org1: {Policies: {Writers: {Type: Signature,
               Rule: \"OR('Org1MSP.admin', 'Org1MSP.client')\"}}}}}",
        ),
        (
            "25-add-orderer-org2",
            "Orderer: {Organizations: {OrdererOrg2: {ID: OrdererOrg2MSP,
               MSPDir: crypto/ordererOrganizations/orderer2.test/msp, OrdererEndpoints: ['127.0.0.1:21100']}}}",
        ),
        ("26-remove-orderer-org2", "Orderer: {Organizations: {OrdererOrg2: ~}}"),
        ("27-orderer-addresses-empty", "Orderer: {Addresses: []}"),
        ("28-application-capability-unknown", "Application: {Capabilities: {V9_9: true}}"),
        ("29-batch-size-last", "Orderer: {BatchSize: {MaxMessageCount: 15}}"),
    ]
}

#[test]
fn operator_yaml_produces_recorded_updates() {
    let files = DiskFiles(fixtures());
    for ((name, before, after, recorded), (same, desired)) in
        accepted().into_iter().zip(operator_yaml())
    {
        assert_eq!(name, same);
        let desired = DesiredConfig::from_yaml(desired).unwrap();
        let current = ChannelConfig::new("fixture", before).unwrap();
        let reached = desired.apply(&current, &files).unwrap();
        let computed = compute_update("fixture", current.proto(), &reached).unwrap();
        // Map encoding has no fixed order, so compare the decoded content.
        assert_eq!(config_update(&computed), config_update(&recorded), "{name}");
        // Applying the same YAML again changes nothing.
        let after = ChannelConfig::new("fixture", after).unwrap();
        let again = desired.apply(&after, &files).unwrap();
        assert!(again == *after.proto(), "{name} again");
    }
}

#[test]
fn invalid_yaml_error_names_the_setting() {
    let current = read_config("genesis/fixture.block");
    let files = DiskFiles(fixtures());
    for (desired, reason) in [
        ("Orderer: {BatchSizes: {}}", "BatchSizes"),
        ("Orderer: {BatchSize: {MaxMessageCount: many}}", "Orderer.BatchSize.MaxMessageCount"),
        ("Orderer: {BatchTimeout: 5}", "Orderer.BatchTimeout"),
        ("Orderer: {State: broken}", "broken"),
        (
            "Orderer: {EtcdRaft: {Consenters: {nowhere: ~}}}",
            "\"nowhere\" is not of the form host:port",
        ),
        (
            "Orderer: {EtcdRaft: {Consenters: {'a:1': {ClientTLSCert: none, ServerTLSCert: \
             none}}}}",
            "consenter a:1 from none",
        ),
        ("Orderer: {Addresses: ['a:0']}", "\"a:0\" is not of the form host:port"),
        ("Orderer: {Organizations: {New: {}}}", "set ID and MSPDir"),
        (
            "Orderer: {Organizations: {OrdererOrg: {AnchorPeers: []}}}",
            "AnchorPeers can only be set",
        ),
        (
            "Application: {Organizations: {Org1: {OrdererEndpoints: []}}}",
            "OrdererEndpoints can only be set",
        ),
        ("Application: {Organizations: {Org1: {MSPDir: nothing}}}", "org Org1 from nothing"),
        ("Policies: {Admins: {Type: ImplicitMeta, Rule: SOME Admins}}", "unknown rule type 'SOME'"),
    ] {
        let rejection = match DesiredConfig::from_yaml(desired) {
            Err(error) => error.to_string(),
            Ok(read) => read.apply(&current, &files).unwrap_err().to_string(),
        };
        assert!(rejection.contains(reason), "{desired}: {rejection}");
    }
}

#[test]
fn private_key_in_certificate_file_is_rejected() {
    let current = read_config("genesis/fixture.block");
    let dir = tempfile::tempdir().unwrap();
    let here = dir.path();
    let read = |path: &str| read(format!("crypto/{path}"));
    // Certificate and key in one file, as some other servers require.
    let tls = "ordererOrganizations/orderer.test/orderers/orderer3.orderer.test/tls";
    let certificate = read(&format!("{tls}/server.crt"));
    let both = [&certificate[..], &read(&format!("{tls}/server.key"))[..]].concat();
    std::fs::write(here.join("server.crt"), certificate).unwrap();
    std::fs::write(here.join("server.pem"), both).unwrap();
    let ca = "special/org1-ca";
    let both = ["cert.pem", "key.pem"].map(|file| read(&format!("{ca}/{file}")));
    std::fs::create_dir_all(here.join("msp/cacerts")).unwrap();
    std::fs::write(here.join("msp/cacerts/ca.pem"), both.concat()).unwrap();

    let consenter = |client: &str, server: &str| {
        format!(
            "Orderer: {{EtcdRaft: {{Consenters: {{'a:1': {{ClientTLSCert: {client}, \
             ServerTLSCert: {server}}}}}}}}}"
        )
    };
    let organization = "Application: {Organizations: {Org9: {ID: Org9MSP, MSPDir: msp}}}";
    let files = DiskFiles(here.to_owned());
    let apply = |desired: &str| DesiredConfig::from_yaml(desired).unwrap().apply(&current, &files);
    apply(&consenter("server.crt", "server.crt")).unwrap();
    for desired in [
        consenter("server.pem", "server.crt"),
        consenter("server.crt", "server.pem"),
        organization.to_owned(),
    ] {
        let rejection = format!("{:?}", apply(&desired).unwrap_err());
        assert_contains(&rejection, "contains a private key");
    }
}

#[test]
fn update_is_in_effect_until_overwritten() {
    let accepted = accepted();
    let holds = |config: &Config, update: &ConfigUpdate| {
        let config = ChannelConfig::new("fixture", config.clone()).unwrap();
        config.is_update_applied(&unsigned(update)).unwrap()
    };
    for (name, before, after, update) in &accepted {
        assert!(!holds(before, update), "{name}");
        assert!(holds(after, update), "{name}");
    }
    let (_, _, _, batch_size) = &accepted[0];
    for (name, _, after, _) in &accepted {
        // Update 12 changes the batch size again.
        assert_eq!(holds(after, batch_size), name.as_str() < "12", "{name}");
    }
}

#[test]
fn review_agrees_with_orderer() {
    let updates = json("config-updates/updates.json");
    let mut unauthorised = 0;
    for case in updates.as_array().unwrap() {
        let name = case["name"].as_str().unwrap();
        let config = read_config(&case_file(case, "base"));
        let envelope = read_envelope(&case_file(case, "file"));
        let checked = config.propose_update(&envelope);
        let Ok((_, signed)) = parse_config_update(&envelope) else {
            continue;
        };
        match (config.review(&signed), checked) {
            (Ok(review), Ok(proposed)) => {
                assert!(review.is_authorised(), "{name}");
                assert_eq!(review.next.proto(), proposed.next.proto());
                let difference = config_difference(config.proto(), review.next.proto());
                assert_ne!(difference, "", "{name}");
            }
            (Ok(review), Err(error)) => {
                assert!(!review.is_authorised(), "{name}: {error}");
                unauthorised += 1;
            }
            // The orderer adds context to the error, or fails earlier on the signatures.
            (Err(error), Err(rejection)) => assert!(
                rejection.to_string().contains(&error.to_string())
                    || rejection.to_string().contains("not satisfied"),
                "{name}: {error}, but {rejection}"
            ),
            (Err(error), Ok(_)) => panic!("{name}: {error}"),
        }
    }
    assert_eq!(unauthorised, 13);
}

#[test]
fn review_lists_required_signers_and_changes() {
    let (before, after, update) = accepted_case("21");
    let config = ChannelConfig::new("fixture", before.clone()).unwrap();
    let (_, all) =
        parse_config_update(&read_envelope("config-updates/21-channel-capability.pb")).unwrap();
    let with = |signatures: &[usize]| ConfigUpdateEnvelope {
        signatures: signatures.iter().map(|at| all.signatures[*at].clone()).collect(),
        ..all.clone()
    };
    let shown = |signed: &ConfigUpdateEnvelope| {
        let review = config.review(signed).unwrap();
        let policy_results = review.policy_checks.iter();
        policy_results.map(|checked| checked.requirement.to_string()).collect::<String>()
    };
    let requirement = "- /Channel/Admins: 2 of 2 required, 0 satisfied\n  - /Channel/Application/Admins: 2 \
         of 2 required, 0 satisfied\n    - /Channel/Application/Org1/Admins: a signature of \
         Org1MSP.admin\n    - /Channel/Application/Org2/Admins: a signature of \
         Org2MSP.admin\n  - /Channel/Orderer/Admins: 1 of 1 required, 0 satisfied\n    - \
         /Channel/Orderer/OrdererOrg/Admins: a signature of OrdererOrgMSP.admin\n";
    assert_eq!(shown(&unsigned(&update)), requirement);
    let signed = shown(&with(&[0, 1]));
    for line in [
        "- /Channel/Admins: 2 of 2 required, 1 satisfied",
        "  - /Channel/Application/Admins: 2 of 2 required, 1 satisfied",
        "    + /Channel/Application/Org1/Admins: a signature of Org1MSP.admin",
        "    - /Channel/Application/Org2/Admins: a signature of Org2MSP.admin",
        "  + /Channel/Orderer/Admins: 1 of 1 required, 1 satisfied",
    ] {
        assert!(signed.contains(line), "{line}: {signed}");
    }
    let merged = merge_signatures([with(&[0, 1]), with(&[2]), with(&[1])]).unwrap();
    assert_eq!(merged.signatures.len(), 3);
    let review = config.review(&merged).unwrap();
    assert!(review.is_authorised());
    let signers: Vec<_> = review
        .signers
        .iter()
        .map(|signer| (&signer.msp_id[..], &signer.rejection_reason))
        .collect();
    assert_eq!(signers, [("OrdererOrgMSP", &None), ("Org1MSP", &None), ("Org2MSP", &None)]);
    let other = ConfigUpdateEnvelope::default();
    assert!(merge_signatures([merged, other]).is_err());
    assert_eq!(config_difference(&before, &after), "Capabilities\n  capabilities\n    + V1_4_3\n");
}

#[test]
fn config_diff_is_readable() {
    let diff = |number: &str| {
        let (before, after, _) = accepted_case(number);
        config_difference(&before, &after)
    };
    assert_eq!(diff("01"), "Orderer\n  BatchSize\n    max_message_count: 10 -> 12\n");
    let added = diff("04");
    assert!(
        added.starts_with(
            "Orderer\n  ConsensusType\n    metadata\n      consenters\n        + 127.0.0.1:21080, \
             C=US"
        ) && added.contains("CN=orderer3.orderer.test (until Nov 17 ")
            && added.contains("serial number")
            && added.lines().count() == 5,
        "{added}"
    );
    let rotated = diff("08");
    assert!(
        rotated.contains("- 127.0.0.1:21070, ") && rotated.contains("+ 127.0.0.1:21070, "),
        "{rotated}"
    );
    assert_eq!(
        diff("23"),
        "Application\n  Org1\n    Writers\n      OR('Org1MSP.admin', 'Org1MSP.client') -> \
         AND('Org1MSP.admin', 'Org1MSP.client')\n"
    );
    let organisation = diff("19");
    assert!(
        organisation.starts_with("Application\n  + Org2\n    + MSP: ")
            && organisation.contains("    + Admins: OR('Org2MSP.admin')\n"),
        "{organisation}"
    );
}

#[test]
fn org_endpoints_fall_back_to_channel_addresses() {
    let endpoints = |config: &ChannelConfig| -> Vec<(String, usize)> {
        let endpoints = config.orderer_endpoints();
        let described = endpoints.into_iter();
        described.map(|endpoint| (endpoint.address, endpoint.tls_cas.len())).collect()
    };
    let config = read_config("config-updates/25-add-orderer-org2.block");
    let own: Vec<(String, usize)> =
        [21050, 21060, 21070, 21080].map(|port| (format!("127.0.0.1:{port}"), 1)).to_vec();
    let found = endpoints(&config);
    assert_eq!(found[..4], own);

    let mut without = config.proto().clone();
    let channel = without.channel_group.as_mut().unwrap();
    let orderer = channel.groups.get_mut("Orderer").unwrap();
    for org in orderer.groups.values_mut() {
        org.values.remove("Endpoints");
    }
    let without = ChannelConfig::new("fixture", without).unwrap();
    let all: Vec<(String, usize)> =
        config.orderer_addresses().iter().map(|address| (address.clone(), 2)).collect();
    assert!(!all.is_empty());
    assert_eq!(endpoints(&without), all);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn damaged_configurations_and_updates_are_refused_without_panic(
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        cut in any::<bool>(),
    ) {
        let damage = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            if cut {
                bytes.truncate(at);
            }
            bytes
        };
        let genesis = read_block("genesis/fixture.block");
        let base = ChannelConfig::from_block(&genesis).unwrap();
        let config = config_of(&genesis).config.unwrap();
        if let Ok(config) = Config::decode(&damage(&config.encode_to_vec())[..]) {
            let _ = ChannelConfig::new("fixture", config);
        }
        let update = read_envelope("config-updates/01-batch-size.pb");
        let payload = damage(update.payload());
        if let Ok(proposed) = base.propose_update(&RawEnvelope::new(&payload, update.signature())) {
            // The update was accepted, so the signed bytes must be intact.
            let good = config_of(&read_block("config-updates/01-batch-size.block"));
            prop_assert_eq!(proposed.envelope.config, good.config);
        }
    }
}

#[test]
fn config_must_match_its_last_update() {
    let base = read_config("genesis/fixture.block");
    let good = config_of(&read_block("config-updates/01-batch-size.block"));
    base.validate(&good).unwrap();
    let rejection = |change: &dyn Fn(&mut ConfigEnvelope)| {
        let mut envelope = good.clone();
        change(&mut envelope);
        base.validate(&envelope).unwrap_err().to_string()
    };
    assert_eq!(
        rejection(&|envelope| envelope.config.as_mut().unwrap().sequence = 3),
        "config currently at sequence 0, cannot validate config at sequence 3"
    );
    assert_eq!(
        rejection(&|envelope| {
            let config = envelope.config.as_mut().unwrap();
            let group = config.channel_group.as_mut().unwrap();
            group.groups.get_mut("Application").unwrap().mod_policy = "Readers".to_owned();
        }),
        "ConfigEnvelope LastUpdate did not produce the supplied config result"
    );
    assert_eq!(rejection(&|envelope| envelope.config = None), "config envelope has nil config");
    assert_eq!(
        rejection(&|envelope| envelope.last_update = None),
        "config envelope has no last update to validate against"
    );
}

#[test]
fn broadcast_update_errors_match_fabric() {
    let statuses = json("statuses/statuses.json");
    let config = read_config("genesis/fixture1.block");
    let ids = raft_ids(&read_block("genesis/fixture1.block"), &config);
    let mut checked = 0;
    for case in statuses["broadcast"].as_array().unwrap() {
        let name = case["name"].as_str().unwrap();
        // The orderer, not this crate, checks the message size and that the channel exists.
        let elsewhere = ["config-update-grows-too-large", "config-update-unknown-channel"];
        if !name.starts_with("config-update-") || elsewhere.contains(&name) {
            continue;
        }
        let file = case["requests"][0].as_str().unwrap();
        let request = read_envelope(&format!("statuses/{file}"));
        let rejection = validate_update(&config, &ids, &ids.consenter_ids, &request).unwrap_err();
        let recorded = case["answers"][0]["info"].as_str().unwrap();
        assert_eq!(normalised(&rejection), normalised(recorded), "{name}");
        checked += 1;
    }
    assert_eq!(checked, 7);
}

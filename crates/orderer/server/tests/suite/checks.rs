//! Compares message validation with the responses of Fabric's orderer to the same requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::RaftId;
use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{Block, Payload, SignatureHeader, Status};
use quorate_fabric::proto::msp::SerializedIdentity;
use quorate_identity::UnixTime;
use quorate_identity::x509::ecdsa_verifications;
use quorate_orderer::channel::checks::{
    self, Rejection, RequestClass, UpdateContext, ValidationRules,
};
use quorate_runtime::Entropy;

use crate::fixtures::{NOW, json, orderer_msp, read, read_named, recorded_update};

const NO_EXPIRATION_CHECKS: ValidationRules = ValidationRules { no_expiration_checks: true };

fn config_in(path: &str) -> ChannelConfig {
    ChannelConfig::from_block(&Block::decode(read(path)).unwrap()).unwrap()
}

/// Strips the part of an error text that comes from Go's libraries.
fn strip_go_errors(text: &str) -> String {
    let text = text.replace('\u{a0}', " ");
    for foreign in ["x509:", "time:"] {
        if let Some(at) = text.find(foreign) {
            return text[..at + foreign.len()].to_owned();
        }
    }
    text
}

fn validate(
    configs: &BTreeMap<&str, ChannelConfig>,
    signer: &LocalMsp,
    request: Bytes,
) -> Result<(), Rejection> {
    let envelope = RawEnvelope::decode(request).unwrap();
    let header = checks::channel_header(&envelope)?;
    let Some(config) = configs.get(header.channel_id.as_str()) else {
        return Err(Rejection {
            status: Status::BadRequest,
            info: "channel creation request not allowed because the orderer system channel is \
                   not defined"
                .to_owned(),
        });
    };
    let rules = ValidationRules::default();
    match checks::classify(&header)? {
        RequestClass::Normal => checks::validate_normal(config, &envelope, &rules, NOW),
        RequestClass::ConfigUpdate => {
            let entropy = Entropy::seeded(1);
            let context = UpdateContext {
                config,
                consenters: &[1].map(RaftId),
                active: &[1].map(RaftId),
                signer,
                entropy: &entropy,
            };
            checks::validate_update(&context, &envelope, &rules, NOW).map(|_| ())
        }
    }
}

#[test]
fn broadcast_responses_match_fabric() {
    let configs = ["fixture1", "fixturecrl", "fixture"]
        .map(|name| (name, config_in(&format!("genesis/{name}.block"))));
    let configs = BTreeMap::from(configs);
    let signer = orderer_msp(0);
    let statuses = json("statuses/statuses.json");
    let mut replayed = 0;
    for case in statuses["broadcast"].as_array().unwrap() {
        let name = case["name"].as_str().unwrap();
        let setup = case["setup"].as_str().unwrap();
        // Cases that depend on cluster state or on an unserved channel are handled outside message
        // validation.
        let pure = match setup {
            "single" => case["replay"] == "yes" || name == "config-update-grows-too-large",
            "three" => true,
            "no-leader" => name == "no-leader-bad-signature",
            _ => false,
        };
        let responses = case["answers"].as_array().unwrap();
        if !pure || responses.is_empty() {
            continue;
        }
        for (request, response) in case["requests"].as_array().unwrap().iter().zip(responses) {
            let request = read_named("statuses", request);
            let (status, info) = match validate(&configs, &signer, request) {
                Ok(()) => (Status::Success, String::new()),
                Err(rejection) => (rejection.status, rejection.info),
            };
            assert_eq!(response["status"], status as i64, "{name}: {info}");
            // The reported size includes the orderer's own signature, whose length varies.
            let expected = response["info"].as_str().unwrap();
            if name == "config-update-grows-too-large" {
                let text = "config update for existing channel did not pass final checks: \
                            message payload is ";
                assert!(info.starts_with(text), "{name}: {info}");
                assert!(info.ends_with(" bytes and exceeds maximum allowed 65536 bytes"));
            } else {
                assert_eq!(strip_go_errors(&info), strip_go_errors(expected), "{name}");
            }
            replayed += 1;
        }
    }
    assert!(replayed > 90, "only {replayed} requests were replayed");
}

#[test]
fn leader_verifies_one_signature_for_each_message_and_follower_none() {
    let request = read("statuses/requests/b-identity-org1-expired.pb");
    let envelope = RawEnvelope::decode(request).unwrap();
    let rules = ValidationRules::default();
    let before_expiry = UnixTime(NOW.0 - 24 * 3_600);
    let count = |check: fn(&_, &_, &_, _) -> Result<(), Rejection>| {
        // Each message has a new configuration, as after an update.
        let config = config_in("genesis/fixture1.block");
        let before = ecdsa_verifications();
        check(&config, &envelope, &rules, before_expiry).unwrap();
        ecdsa_verifications() - before
    };
    assert_eq!(count(checks::validate_without_signature), 0);
    // The first message also needs the sender's chain, unless another test has sent one.
    assert!(count(checks::validate_normal) <= 2);
    assert_eq!(count(checks::validate_normal), 1);
}

#[test]
fn expiration_checks_can_be_disabled() {
    let config = config_in("genesis/fixture1.block");
    let request = read("statuses/requests/b-identity-org1-expired.pb");
    let envelope = RawEnvelope::decode(request).unwrap();
    checks::validate_normal(&config, &envelope, &NO_EXPIRATION_CHECKS, NOW).unwrap();
}

/// As in Fabric, an expired certificate is reported as expired even if the channel does not know
/// its MSP.
#[test]
fn expired_non_member_is_reported_as_expired() {
    let config = config_in("genesis/fixture1.block");
    let expired =
        RawEnvelope::decode(read("statuses/requests/b-identity-org1-expired.pb")).unwrap();
    let mut payload = Payload::decode(expired.payload().as_ref()).unwrap();
    let header = payload.header.as_mut().unwrap();
    let mut signed = SignatureHeader::decode(header.signature_header.as_ref()).unwrap();
    let mut creator = SerializedIdentity::decode(signed.creator.as_ref()).unwrap();
    creator.mspid = "NobodyMSP".to_owned();
    signed.creator = creator.encode_to_vec();
    header.signature_header = signed.encode_to_vec();
    let non_member = RawEnvelope::new(&payload.encode_to_vec(), expired.signature());
    let validate = |rules| checks::validate_normal(&config, &non_member, &rules, NOW).unwrap_err();
    let rejection = validate(ValidationRules::default());
    assert_eq!(rejection.status, Status::BadRequest);
    assert_eq!(rejection.info, "broadcast client identity expired");
    assert_eq!(validate(NO_EXPIRATION_CHECKS).status, Status::Forbidden);
}

#[test]
fn config_update_responses_match_fabric() {
    let signer = orderer_msp(0);
    let entropy = Entropy::seeded(7);
    let rules = ValidationRules::default();
    let mut accepted = 0;
    for case in json("config-updates/updates.json").as_array().unwrap() {
        let name = case["name"].as_str().unwrap();
        let base = Block::decode(read_named("config-updates", &case["base"])).unwrap();
        let config = ChannelConfig::from_block(&base).unwrap();
        let consenters = block::consenter_metadata(&base)
            .unwrap()
            .map_or_else(|| vec![1, 2, 3], |metadata| metadata.consenter_ids);
        let consenters: Vec<_> = consenters.into_iter().map(RaftId).collect();
        let active = match name {
            name if name.contains("quorum-loss") => &consenters[..2],
            _ => &consenters[..],
        };
        let request = read_named("config-updates", &case["file"]);
        let envelope = RawEnvelope::decode(request).unwrap();
        let context = UpdateContext {
            config: &config,
            consenters: &consenters,
            active,
            signer: &signer,
            entropy: &entropy,
        };
        let header = checks::channel_header(&envelope).unwrap();
        assert_eq!(checks::classify(&header), Ok(RequestClass::ConfigUpdate));
        let response = &case["answer"];
        let expected = response["info"].as_str().unwrap();
        match checks::validate_update(&context, &envelope, &rules, NOW) {
            Ok(built) => {
                assert_eq!(response["status"], 200, "{name} was accepted, Fabric: {expected}");
                let stored = Block::decode(read_named("config-updates", &case["block"])).unwrap();
                let built = checks::config_envelope(&built).unwrap();
                let theirs = RawEnvelope::decode(stored.data.unwrap().data[0].clone()).unwrap();
                let theirs = checks::config_envelope(&theirs).unwrap();
                assert_eq!(built, theirs, "{name}");
                accepted += 1;
            }
            Err(rejection) => {
                assert_eq!(response["status"], rejection.status as i64, "{name}: {rejection}");
                assert_eq!(strip_go_errors(&rejection.info), strip_go_errors(expected), "{name}");
            }
        }
    }
    assert_eq!(accepted, 29);
}

#[test]
fn update_is_revalidated_against_current_config() {
    let signer = orderer_msp(0);
    let entropy = Entropy::seeded(7);
    let rules = ValidationRules::default();
    let base = config_in("genesis/fixture.block");
    let ids = [1, 2, 3].map(RaftId);
    let context = |config| UpdateContext {
        config,
        consenters: &ids,
        active: &ids,
        signer: &signer,
        entropy: &entropy,
    };
    let envelope = recorded_update("01-batch-size");
    let built = checks::validate_update(&context(&base), &envelope, &rules, NOW).unwrap();
    // The configuration is unchanged, so revalidation gives the same result.
    let again = checks::revalidate_config(&context(&base), &built, &rules, NOW).unwrap();
    assert_eq!(checks::config_envelope(&again).unwrap(), checks::config_envelope(&built).unwrap());
    // The same update has been applied in the meantime.
    let next = config_in("config-updates/01-batch-size.block");
    let rejection = checks::revalidate_config(&context(&next), &built, &rules, NOW).unwrap_err();
    assert_eq!(rejection.status, Status::BadRequest);
}

#[test]
fn maintenance_mode_is_checked_before_sender() {
    let config = config_in("config-updates/11-maintenance-on.block");
    for case in json("config-updates/maintenance.json").as_array().unwrap() {
        let Some(response) = case.get("broadcast_answer") else {
            continue;
        };
        let request = read_named("config-updates", &case["request"]);
        let envelope = RawEnvelope::decode(request).unwrap();
        let rejection =
            checks::validate_normal(&config, &envelope, &ValidationRules::default(), NOW)
                .unwrap_err();
        assert_eq!(response["status"], rejection.status as i64);
        assert_eq!(rejection.info, response["info"].as_str().unwrap());
    }
}

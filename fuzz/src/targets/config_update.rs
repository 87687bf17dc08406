//! A `ConfigUpdate`, applied to a recorded channel (`u`) or sent to the system channel to create a
//! channel (`c`). The target signs it as the administrators, so that mutations pass the policies.

use std::sync::LazyLock;

use prost::Message as _;
use quorate_consensus::RaftId;
use quorate_fabric::config::{ChannelConfig, compute_update, config_update_message, sign_update};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{ConfigUpdate, ConfigUpdateEnvelope};
use quorate_orderer::channel::checks::{self, UpdateContext, ValidationRules};
use quorate_orderer_admin::inspect;
use quorate_runtime::Entropy;

use crate::support::{NOW, channel_config, fixture_path};

const NONCE: &[u8] = &[1; 24];

static CHANNEL: LazyLock<ChannelConfig> = LazyLock::new(|| channel_config("fixture"));
static SYSTEM_CHANNEL: LazyLock<ChannelConfig> = LazyLock::new(|| channel_config("syschannel"));
static ADMINS: LazyLock<[LocalMsp; 2]> = LazyLock::new(|| {
    let orderer = "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp";
    let org1 = "crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp";
    [(orderer, "OrdererOrgMSP"), (org1, "Org1MSP")]
        .map(|(directory, id)| LocalMsp::load(&fixture_path(directory), id).unwrap())
});

pub(crate) fn run(input: &[u8]) -> Option<()> {
    match input {
        [b'u', rest @ ..] => apply(rest, false),
        [b'c', rest @ ..] => apply(rest, true),
        _ => None,
    }
}

fn apply(encoded: &[u8], create: bool) -> Option<()> {
    let update = ConfigUpdate::decode(encoded).ok()?;
    let _ = inspect::config_update(&update);
    let signed = ConfigUpdateEnvelope {
        config_update: encoded.to_vec(),
        signatures: ADMINS
            .iter()
            .map(|admin| sign_update(encoded, NONCE, admin).unwrap())
            .collect(),
    };
    let signer = &ADMINS[0];
    let request = config_update_message(&update.channel_id, &signed, NOW.0, NONCE, signer).unwrap();
    let context = UpdateContext {
        config: if create { &SYSTEM_CHANNEL } else { &CHANNEL },
        consenters: &[1, 2, 3].map(RaftId),
        active: &[1, 2, 3].map(RaftId),
        signer,
        entropy: &Entropy::seeded(1),
    };
    let rules = ValidationRules::default();
    let result = if create {
        checks::validate_creation(&context, &request, 1, &rules, NOW)
    } else {
        checks::validate_update(&context, &request, &rules, NOW)
    };
    let message = result.ok()?;

    // The other orderers must accept what this one has accepted.
    let next = checks::extract_config(&message).unwrap();
    if create {
        ChannelConfig::new(&update.channel_id, next.config.unwrap()).unwrap();
    } else {
        CHANNEL.validate(&next).unwrap();
        let next = ChannelConfig::from_envelope(&message).unwrap();
        next.orderer_endpoints();
        let _ = compute_update("fixture", CHANNEL.proto(), next.proto());
    }
    Some(())
}

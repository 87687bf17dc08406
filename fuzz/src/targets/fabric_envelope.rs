//! A client's envelope, through the orderer's checks and the `inspect` command.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{ChannelId, RawEnvelope};
use quorate_fabric::proto::common::Envelope;
use quorate_orderer::channel::checks::{self, RequestClass, ValidationRules};
use quorate_orderer_admin::inspect;

use crate::support::{NOW, channel_config};

static CONFIG: LazyLock<ChannelConfig> = LazyLock::new(|| channel_config("fixture"));

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let envelope = RawEnvelope::decode(Bytes::copy_from_slice(input)).ok()?;
    // Peers must read the same envelope from a block as the orderer has checked.
    let stored = RawEnvelope::decode(envelope.encoded().clone()).unwrap();
    assert_eq!(stored.encoded(), envelope.encoded());
    assert_eq!(stored.to_proto(), envelope.to_proto());
    if let Ok(reference) = Envelope::decode(input) {
        assert_eq!(reference, envelope.to_proto());
    }
    let _ = inspect::envelope(input);
    if let Ok(summary) = inspect::summary::Envelope::decode(&input.to_vec().into()) {
        let _ = (summary.id(), summary.creator(), summary.chaincode());
        let _ = (summary.invocation(), summary.configuration());
    }

    let header = checks::channel_header(&envelope).ok()?;
    let _ = ChannelId::new(&header.channel_id);
    match checks::classify(&header) {
        Ok(RequestClass::Normal) => {
            drop(checks::validate_normal(&CONFIG, &envelope, &ValidationRules::default(), NOW))
        }
        Ok(RequestClass::ConfigUpdate) => drop(CONFIG.propose_update(&envelope)),
        Err(_) => drop(checks::extract_config(&envelope)),
    }
    Some(())
}

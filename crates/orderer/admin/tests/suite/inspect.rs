//! Tests the JSON and text rendering of blocks and envelopes. The JSON is compared with
//! `configtxlator`'s output.

use proptest::prelude::*;
use prost::Message as _;
use quorate_fabric::proto::common::{
    Block, ChannelHeader, ConfigEnvelope, Envelope, Header, HeaderType, Payload,
};
use quorate_orderer_admin::inspect;
use quorate_testkit::{assert_contains, tier};
use serde_json::Value as Json;

use crate::fixture;

fn file(name: &str) -> Vec<u8> {
    std::fs::read(fixture(name)).unwrap()
}

#[test]
fn block_json_matches_configtxlator() {
    for name in ["fixture", "fixture1", "fixturecrl", "syschannel"] {
        let block = Block::decode(&file(&format!("genesis/{name}.block"))[..]).unwrap();
        let expected: Json =
            serde_json::from_slice(&file(&format!("genesis/{name}.json"))).unwrap();
        assert_eq!(inspect::block(&block), expected, "{name}");
    }
}

#[test]
fn update_json_matches_configtxlator() {
    let expected: Json = serde_json::from_slice(&file("genesis/fixturetx.json")).unwrap();
    assert_eq!(inspect::envelope(&file("genesis/fixturetx.pb")), expected);
}

#[test]
fn transactions_and_smartbft_values_match_configtxlator() {
    let block = Block::decode(&file("formats/messages.block")[..]).unwrap();
    let expected: Json = serde_json::from_slice(&file("formats/messages.json")).unwrap();
    assert_eq!(inspect::block(&block), expected);
}

#[test]
fn signed_updates_name_their_signers() {
    let shown = inspect::envelope(&file("config-updates/01-batch-size.pb"));
    let payload = &shown["payload"];
    let creator = &payload["header"]["signature_header"]["creator"];
    assert_eq!(creator["mspid"], "OrdererOrgMSP");
    let signature = &payload["data"]["signatures"][0];
    let signer = &signature["signature_header"]["creator"];
    assert_eq!(signer["mspid"], "OrdererOrgMSP");
    let size =
        &payload["data"]["config_update"]["write_set"]["groups"]["Orderer"]["values"]["BatchSize"];
    assert!(size["value"]["max_message_count"].is_u64(), "{size}");

    // The resulting config block contains the same update.
    let block = Block::decode(&file("config-updates/01-batch-size.block")[..]).unwrap();
    let block = inspect::block(&block);
    let last_update = &block["data"]["data"][0]["payload"]["data"]["last_update"];
    assert_eq!(last_update["payload"]["data"], payload["data"]);
}

#[test]
fn undecodable_bytes_are_shown_as_base64() {
    assert_eq!(inspect::envelope(&[0xff, 0xff]), "//8=");
    let envelope = Envelope { payload: vec![0xff, 0xff].into(), ..Default::default() };
    let shown = inspect::envelope(&envelope.encode_to_vec());
    assert_eq!(shown["payload"], "//8=");
    assert_eq!(inspect::envelope(&[]), Json::Null);
}

#[test]
fn envelope_nesting_is_limited() {
    // A malicious block could nest envelopes deeply enough to overflow the stack.
    let mut encoded = Vec::new();
    for _ in 0..20_000 {
        encoded = encode_envelope(HeaderType::OrdererTransaction, encoded);
    }
    let mut shown = &inspect::envelope(&encoded);
    let mut depth = 0;
    while shown.is_object() {
        shown = &shown["payload"]["data"];
        depth += 1;
    }
    assert_eq!(depth, 8);
    assert!(shown.is_string());
}

/// Returns an encoded envelope of the given type.
fn encode_envelope(header_type: HeaderType, data: Vec<u8>) -> Vec<u8> {
    let channel_header = ChannelHeader { r#type: header_type as i32, ..Default::default() };
    let payload = Payload {
        header: Some(Header {
            channel_header: channel_header.encode_to_vec(),
            signature_header: Vec::new(),
        }),
        data,
    };
    Envelope { payload: payload.encode_to_vec().into(), ..Default::default() }.encode_to_vec()
}

#[test]
fn text_shows_policies_and_certificates() {
    let block = Block::decode(&file("genesis/fixture1.block")[..]).unwrap();
    let text = inspect::block_text(&block);
    for line in [
        "block 0",
        "  previous hash: none",
        "    last config: block 0",
        "  envelope 0: ",
        "channel_id: fixture1",
        "policy: OR('Org1MSP.admin', 'Org1MSP.peer', 'Org1MSP.client')",
        "policy: MAJORITY Admins",
        "host: 127.0.0.1",
        "server_tls_cert: C=US, ST=California, L=San Francisco, CN=orderer0.orderer.test \
         (until Nov 17 13:08:00 2036 +00:00)",
    ] {
        assert_contains(&text, line);
    }
    assert!(!text.contains("LS0tLS1CRUdJTi"), "undecoded PEM in\n{text}");

    let envelope = Envelope::decode(block.data.unwrap().data[0].clone()).unwrap();
    let payload = Payload::decode(envelope.payload).unwrap();
    let config = ConfigEnvelope::decode(&payload.data[..]).unwrap().config.unwrap();
    assert!(inspect::config_text(&config).contains("tick_interval: 200ms"));
}

#[test]
fn text_shows_block_signer() {
    let block = Block::decode(&file("chain/05.block")[..]).unwrap();
    let text = inspect::block_text(&block);
    assert_contains(&text, "    raft: index ");
    assert_contains(&text, "    signed by OrdererOrgMSP: C=US, ");
    assert!(inspect::block_text(&Block::default()).starts_with("block without header"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tier::scale(32, 256)))]

    #[test]
    fn damage_never_panics(
        flips in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..20),
    ) {
        let mut bytes = file("genesis/fixture1.block");
        for (place, value) in flips {
            let length = bytes.len();
            bytes[place.index(length)] = value;
        }
        if let Ok(block) = Block::decode(&bytes[..]) {
            let _ = (inspect::block(&block), inspect::block_text(&block));
        }
        let _ = inspect::envelope(&bytes);
    }
}

//! Tests the Raft codec with captured, synthetic and invalid messages.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::path::PathBuf;

use proptest::prelude::*;
use prost::Message as _;
use quorate_testkit::assert_contains;
use serde_json::Value as Json;

use super::*;
use crate::proto::orderer::{StepRequest, step_request::Payload};

fn fixture_dir() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric/raftpb"))
}

fn load_cases(name: &str) -> Vec<Json> {
    let bytes = std::fs::read(fixture_dir().join(name)).unwrap();
    serde_json::from_slice(&bytes).unwrap()
}

/// Returns the encoded `raftpb` value of a synthetic (not captured) test case in the JSON fixtures.
fn synthetic(case: &Json) -> Bytes {
    match case["hex"].as_str() {
        Some(hex) => hex::decode(hex).unwrap().into(),
        None => {
            let file = case["file"].as_str().unwrap();
            std::fs::read(fixture_dir().join(file)).unwrap().into()
        }
    }
}

fn synthetic_named(name: &str) -> Bytes {
    let cases = load_cases("synthetic.json");
    synthetic(cases.iter().find(|case| case["name"] == name).unwrap())
}

/// Describes the message fields that etcd and the `raft` crate have in common, in the JSON format
/// of the fixtures.
fn describe(message: &Message) -> Json {
    let bytes = |bytes: &Bytes| match bytes.is_empty() {
        true => Json::Null,
        false => hex::encode(bytes).into(),
    };
    let sha256 =
        |bytes: &[u8]| hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes));
    let entries: Vec<Json> = message
        .entries
        .iter()
        .map(|entry| {
            serde_json::json!({
                "type": format!("{:?}", entry.entry_type),
                "term": entry.term, "index": entry.index, "data_len": entry.data.len(),
                "data_sha256": (!entry.data.is_empty()).then(|| sha256(&entry.data)),
            })
        })
        .collect();
    let snapshot = message.snapshot.as_ref().map_or(Json::Null, |snapshot| {
        let metadata = snapshot.get_metadata();
        serde_json::json!({
            "data_len": snapshot.data.len(), "index": metadata.index, "term": metadata.term,
            "voters": metadata.get_conf_state().voters,
        })
    });
    serde_json::json!({
        "type_number": message.msg_type as u64, "to": message.to, "from": message.from,
        "term": message.term, "log_term": message.log_term, "index": message.index,
        "commit": message.commit, "reject": message.reject, "reject_hint": message.reject_hint,
        "context": bytes(&message.context), "entries": entries, "snapshot": snapshot,
    })
}

/// Reduces a fixture's description to the fields that [`describe`] produces.
fn expected_description(fields: &Json) -> Json {
    let mut out = serde_json::Map::new();
    for name in [
        "type_number",
        "to",
        "from",
        "term",
        "log_term",
        "index",
        "commit",
        "reject",
        "reject_hint",
        "context",
    ] {
        out.insert(name.to_owned(), fields[name].clone());
    }
    let entries = fields["entries"].as_array().unwrap().iter().map(|entry| {
        serde_json::json!({
            "type": entry["type"], "term": entry["term"], "index": entry["index"],
            "data_len": entry["data_len"], "data_sha256": entry["data_sha256"],
        })
    });
    out.insert("entries".to_owned(), entries.collect());
    let snapshot = match &fields["snapshot"] {
        Json::Null => Json::Null,
        snapshot => serde_json::json!({
            "data_len": snapshot["data_len"], "index": snapshot["metadata"]["index"],
            "term": snapshot["metadata"]["term"],
            "voters": snapshot["metadata"]["conf_state"]["voters"],
        }),
    };
    out.insert("snapshot".to_owned(), snapshot);
    out.into()
}

#[test]
fn captured_messages_round_trip() {
    let mut messages = 0;
    for case in load_cases("captured.json") {
        let file = case["step_request"].as_str().unwrap();
        let request = Bytes::from(std::fs::read(fixture_dir().join(file)).unwrap());
        let Some(Payload::ConsensusRequest(request)) =
            StepRequest::decode(request).unwrap().payload
        else {
            continue;
        };
        let message = decode_message(&request.payload).unwrap_or_else(|e| panic!("{file}: {e}"));
        assert_eq!(describe(&message), expected_description(&case["fields"]), "{file}");
        assert_eq!(encode_message(&message), request.payload, "{file}");
        let heartbeat_types = [MessageType::MsgHeartbeat, MessageType::MsgHeartbeatResponse];
        let expect_heartbeat = heartbeat_types.contains(&message.msg_type);
        assert_eq!(is_heartbeat(&request.payload), expect_heartbeat, "{file}");
        messages += 1;
    }
    assert_eq!(messages, 40);
}

#[test]
fn synthetic_messages_round_trip() {
    // Two cases are non-canonical encodings of other cases, and `forget-leader` comes from a newer
    // library.
    let non_canonical = ["app-noop-empty-data", "heartbeat-with-empty-snapshot"];
    for case in load_cases("synthetic.json") {
        let name = case["name"].as_str().unwrap();
        let encoded = synthetic(&case);
        let reencoded = match case["message"].as_str().unwrap() {
            "raftpb.Message" if name == "forget-leader" => {
                let error = decode_message(&encoded).unwrap_err().to_string();
                assert!(error.contains("unknown type 23"), "{error}");
                continue;
            }
            "raftpb.Message" => {
                let message = read_message(&encoded).unwrap_or_else(|e| panic!("{name}: {e}"));
                if !non_canonical.contains(&name) {
                    assert_eq!(describe(&message), expected_description(&case["fields"]), "{name}");
                }
                encode_message(&message)
            }
            "raftpb.Entry" => {
                let mut reencoded = Vec::new();
                let entry = decode_entry(&encoded).unwrap();
                put_entry_header(&mut reencoded, &entry);
                reencoded.extend_from_slice(&entry.data);
                reencoded
            }
            "raftpb.ConfState" => encode_conf_state(&decode_conf_state(&encoded).unwrap()),
            _ => continue,
        };
        let expected = match name {
            "app-noop-empty-data" => synthetic_named("app-noop"),
            "heartbeat-with-empty-snapshot" => synthetic_named("heartbeat"),
            _ => encoded,
        };
        assert_eq!(reencoded, expected, "{name}");
    }
}

#[test]
fn empty_snapshot_from_older_orderer_is_ignored() {
    let older = decode_message(&synthetic_named("heartbeat-with-empty-snapshot")).unwrap();
    assert_eq!(older, decode_message(&synthetic_named("heartbeat")).unwrap());
}

#[test]
fn local_messages_are_rejected() {
    let local = [
        "empty",
        "hup",
        "beat",
        "prop",
        "unreachable",
        "snap-status",
        "check-quorum",
        "read-index",
        "read-index-resp",
    ];
    for name in local {
        let error = decode_message(&synthetic_named(name)).unwrap_err();
        assert!(matches!(error, RaftpbError::Unacceptable { .. }), "{name}: {error}");
    }
    for case in load_cases("synthetic.json") {
        let name = case["name"].as_str().unwrap();
        if case["message"] == "raftpb.Message" && !local.contains(&name) && name != "forget-leader"
        {
            decode_message(&synthetic(&case)).unwrap_or_else(|e| panic!("{name}: {e}"));
        }
    }
}

/// Asserts that the valid message `name` is rejected after `change`, with an error that contains
/// `expected`.
#[track_caller]
fn assert_rejected(name: &str, expected: &str, change: impl FnOnce(&mut Message)) {
    let mut message = decode_message(&synthetic_named(name)).unwrap();
    change(&mut message);
    let error = decode_message(&encode_message(&message).into()).unwrap_err();
    assert_contains(&error, expected);
}

#[test]
fn invalid_messages_are_rejected() {
    assert_rejected("app-several", "expected entry 22", |m| m.index += 1);
    assert_rejected("app-several", "expected entry 22", |m| {
        m.entries.remove(1);
    });
    assert_rejected("app-several", "after term 4", |m| m.entries[1].term = 3);
    assert_rejected("app-several", "invalid term 5", |m| m.term = 4);
    assert_rejected("heartbeat", "without a term", |m| m.term = 0);
    assert_rejected("heartbeat", "without a sender", |m| m.from = 0);
    assert_rejected("heartbeat", "number", |m| m.commit = u64::MAX);
    assert_rejected("heartbeat", "with entries", |m| {
        m.entries.push(Entry::default());
    });
    assert_rejected("heartbeat", "with a snapshot", |m| {
        m.mut_snapshot().data = Bytes::from("x");
    });
    assert_rejected("snap", "without a snapshot", |m| drop(m.take_snapshot()));
    let assert_members_rejected = |expected: &str, change: fn(&mut ConfState)| {
        assert_rejected("snap", expected, |m| {
            change(m.mut_snapshot().mut_metadata().mut_conf_state());
        });
    };
    assert_members_rejected("invalid voter set", |m| m.voters.clear());
    assert_members_rejected("invalid voter set", |m| m.voters.push(1));
    assert_members_rejected("invalid voter set", |m| m.voters.push(0));
    assert_members_rejected("learners", |m| m.learners.push(9));
    assert_members_rejected("joint", |m| m.auto_leave = true);
    assert_rejected("snap", "ahead", |m| {
        m.mut_snapshot().mut_metadata().term = 9;
    });
    assert_rejected("app-add-node", "ConfChange: type 2", |m| {
        m.entries[0].data = Bytes::from_static(&[0x08, 0, 0x10, 2, 0x18, 4]);
    });
    assert_rejected("app-add-node", "missing node ID", |m| {
        m.entries[0].data = Bytes::new();
    });
    assert_rejected("app-add-node", "joint", |m| {
        m.entries[0].entry_type = EntryType::EntryConfChangeV2;
    });
}

#[test]
fn entry_data_is_not_copied() {
    let encoded = synthetic_named("app-block");
    let message = decode_message(&encoded).unwrap();
    let data = &message.entries[0].data;
    assert!(encoded.as_ptr_range().contains(&data.as_ptr()));
}

proptest! {
    #[test]
    fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        let _ = (decode_message(&bytes), decode_entry(&bytes), decode_snapshot(&bytes));
        let _ = (decode_conf_state(&bytes), decode_conf_change(&bytes));
    }

    /// Corrupted valid messages exercise much more of the decoder than random bytes do.
    #[test]
    fn damage_never_panics(
        name in prop::sample::select(vec!["app-several", "snap", "app-add-node", "vote-transfer"]),
        flips in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = synthetic_named(name).to_vec();
        // Only the first bytes are corrupted, because the decoder does not inspect the block data
        // after them.
        let prefix_len = bytes.len().min(64);
        for (position, value) in flips {
            bytes[position.index(prefix_len)] = value;
        }
        if let Ok(message) = decode_message(&bytes.into()) {
            prop_assert_eq!(&decode_message(&encode_message(&message).into()).unwrap(), &message);
        }
    }
}

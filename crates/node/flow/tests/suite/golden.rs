//! Golden tests for version 1 of the journal, checkpoint and envelope formats.
//!
//! The expected bytes are in `tests/golden`. A difference means that running flows could not resume
//! after an upgrade, or that nodes of different versions could not communicate. Once a format is
//! released, a change needs a new version. `TEST_WRITE_GOLDEN=1 cargo test -p quorate-flow --test
//! suite golden` regenerates the files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::harness::{Harness, Op, greet_then, name, owner, party, session, text, transaction};
use quorate_flow::{
    Action, Checkpoint, ClientTag, Envelope, FlowError, FlowId, FlowStart, FlowStatus, Origin,
    Reply, SessionId, SessionMessage, describe_entry,
};
use quorate_identity::{KeyPair, SecureHash};
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::vault::{Page, StateStatus, VaultState};
use quorate_ledger::{
    AttachmentId, ConsumingTx, ContractRef, NotarisationRequest, NotarisationResponse, NotaryError,
    SignedTransaction, StateAndRef, StateRef, Timestamp, UniqueId, sign_transaction,
};
use quorate_testkit::assert_contains;
use serde::{Deserialize, Serialize};

fn golden_path(file: &str) -> PathBuf {
    PathBuf::from_iter([env!("CARGO_MANIFEST_DIR"), "tests/golden", file])
}

fn golden(file: &str, text: &str) {
    let path = golden_path(file);
    if std::env::var_os("TEST_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, text).expect("golden files can be written");
    }
    let golden = std::fs::read_to_string(&path).expect("the golden file is there");
    for (number, (now, expected)) in text.lines().zip(golden.lines()).enumerate() {
        assert_eq!(now, expected, "{file}, line {}", number + 1);
    }
    assert_eq!(text, golden, "{file}");
}

fn coded() -> FlowError {
    FlowError::failed("no coins").with_code("coins.None").retryable()
}

fn key() -> KeyPair {
    KeyPair::ed25519_from_seed(&[9; 32])
}

fn signed() -> SignedTransaction {
    transaction().sign(&key()).expect("one signature")
}

fn state() -> StateAndRef {
    signed().wire().output(0).expect("one output")
}

/// Returns every kind of reply and every kind of error.
fn replies() -> Vec<Reply> {
    let tx = signed().id();
    let peer = name("You");
    let as_reference = true;
    let consumed = BTreeMap::from([(StateRef::new(tx, 3), ConsumingTx::new(tx, as_reference))]);
    let conflict = NotaryError::Conflict { tx, consumed };
    let moment = Timestamp::from_micros(1_750_000_000_123_456);
    let page = Page {
        states: vec![VaultState {
            state: state(),
            status: StateStatus::Consumed,
            recorded_at: moment,
            consumed_at: Some(moment),
            consumed_by: Some(tx),
            locked_by: Some(UniqueId::from_bytes([6; 16])),
        }],
        total: Some(7),
        number: 2,
        size: 1,
        next: None,
    };
    let failures = [
        FlowError::Failed("said \"no\"".into()),
        FlowError::Counterparty {
            peer: peer.clone(),
            message: "they fail".into(),
            failure: coded().failure(),
        },
        FlowError::Rejected { peer: peer.clone(), reason: "no such flow".into() },
        FlowError::SessionEnded { peer: peer.clone() },
        FlowError::TimedOut { peer: peer.clone(), milliseconds: 1_500 },
        FlowError::Malformed { peer, expected: "a number".into(), reason: "it is a word".into() },
        FlowError::Verification { tx, reason: "money is made".into() },
        FlowError::Notary { tx, error: conflict.clone() },
        FlowError::Insufficient { wanted: 10, available: 3 },
        FlowError::Unknown { what: "party".into() },
        FlowError::NeedsOperator("look".into()),
        FlowError::TooLarge { bytes: 9, most: 8 },
        FlowError::Internal("no such key".into()),
        coded(),
    ];
    let signatures = vec![sign_transaction(&key(), &tx)];
    let mut replies = vec![
        Reply::Done,
        Reply::Session(SessionId::from_bytes([5; 16])),
        Reply::Payload(vec![0, 1, 254, 255]),
        Reply::Time(moment),
        Reply::Entropy(SecureHash::sha256(b"entropy")),
        Reply::Party(party("You")),
        Reply::Notaries(vec![NotaryInfo { identity: party("Notary"), validating: true }]),
        Reply::Hash(None),
        Reply::Hash(Some(SecureHash::sha256(b"parameters"))),
        Reply::Contract(ContractRef {
            name: "bench.Things".into(),
            code: SecureHash::sha256(b"code"),
        }),
        Reply::RequestSignature(NotarisationRequest::for_transaction(signed().wire()).sign(&key())),
        Reply::NotaryResponse(NotarisationResponse::Signed(signatures.clone())),
        Reply::NotaryResponse(NotarisationResponse::Refused(conflict)),
        Reply::Signatures(signatures),
        Reply::TxIds(vec![tx]),
        Reply::Transactions(vec![signed()]),
        Reply::States(vec![state()]),
        Reply::Attachments(vec![AttachmentId::of(b"file")]),
        Reply::Page(page),
        Reply::Json("{\"any\":[1,2]}".into()),
        Reply::Unavailable("no worker responds".into()),
        Reply::Pending,
        Reply::Attachment(crate::harness::file()),
    ];
    replies.extend(failures.map(Reply::Failed));
    replies
}

/// Runs a script to completion, using `replies` for its host requests. Returns the flow id and the
/// journal entries.
fn run(harness: &mut Harness, ops: &[Op], replies: Vec<Reply>) -> (FlowId, Vec<Vec<u8>>) {
    let mut replies = replies.into_iter();
    let (flow, actions) = harness.start(1, ops);
    let mut actions = harness.settle(actions);
    while !actions.is_empty() {
        let reply = replies.next().expect("each request has a reply");
        actions = harness.run_reply(&actions, Ok(reply));
    }
    let entries = harness.steps.iter().flat_map(|step| &step.entries);
    (flow, entries.map(|(_, bytes)| bytes.clone()).collect())
}

fn lines(entries: &[Vec<u8>]) -> String {
    let texts = entries.iter().map(|entry| {
        assert!(!describe_entry(entry).contains_key("unreadable"));
        entry.escape_ascii().to_string()
    });
    texts.fold(String::new(), |all, line| all + &line + "\n")
}

#[test]
fn reply_encoding_is_stable() {
    let replies = replies();
    let mut harness = Harness::new();
    // The journal stores the host's replies unchanged, whatever their type.
    let (_, entries) = run(&mut harness, &vec![Op::Query; replies.len()], replies);
    golden("replies-v1.txt", &lines(&entries));
}

#[test]
fn entries_hold_payloads_and_transactions_as_raw_bytes() {
    let payload = vec![0xfe; 1_000];
    let contents = [Vec::new(), payload.clone(), signed().encode()];
    let replies = vec![Reply::Done, Reply::Payload(payload), Reply::Transactions(vec![signed()])];
    let (_, entries) = run(&mut Harness::new(), &vec![Op::Query; replies.len()], replies);
    assert_eq!(entries.len(), contents.len());
    for (entry, content) in entries.iter().zip(contents) {
        assert!(entry.ends_with(&content));
        assert!(entry.len() <= content.len() + 32, "{}", entry.len());
    }
}

#[test]
fn entry_of_an_unknown_version_is_refused() {
    assert_contains(&describe_entry(&[2, 0, 0, 0])["unreadable"], "format version 2");
}

#[test]
fn operation_fingerprints_are_stable() {
    let ops = greet_then(&[
        Op::Close(0),
        Op::Open("Nobody".into()),
        Op::Now,
        Op::Entropy,
        Op::Party("You".into()),
        Op::PartyOfKey("Notary".into()),
        Op::Notaries,
        Op::Parameters,
        Op::Contract("bench.Things".into()),
        Op::SubFlow,
        Op::Record,
        Op::Sign,
        Op::Verify,
        Op::Missing,
        Op::Transactions,
        Op::States,
        Op::Query,
        Op::Lock,
        Op::MissingAttachments,
        Op::Attachment,
        Op::StoreAttachment,
        Op::Effect,
    ]);
    let replies = vec![
        Reply::Signatures(Vec::new()),
        Reply::Done,
        Reply::TxIds(Vec::new()),
        Reply::Transactions(Vec::new()),
        Reply::States(Vec::new()),
        Reply::Failed(FlowError::failed("later")),
        Reply::States(Vec::new()),
        Reply::Attachments(Vec::new()),
        Reply::Attachment(crate::harness::file()),
        Reply::Payload(Vec::new()),
        Reply::Done,
        Reply::Json("\"done\"".into()),
    ];
    // The party "Nobody" is unknown, so the first script fails there. A second script runs the
    // remaining operations.
    let mut harness = Harness::new();
    let (first, rest) = ops.split_at(4);
    let (_, entries) = run(&mut harness, first, Vec::new());
    let mut harness = Harness::new();
    let (_, more) = run(&mut harness, rest, replies);
    golden("operations-v1.txt", &lines(&[entries, more].concat()));
}

#[test]
fn envelope_encoding_is_stable() {
    let bodies = [
        SessionMessage::Initiate {
            flow: "cash.Payment".into(),
            app_version: 3,
            first: Some(vec![1, 2, 3]),
        },
        SessionMessage::Initiate { flow: "cash.Payment".into(), app_version: 3, first: None },
        SessionMessage::Confirm,
        SessionMessage::Reject { reason: "no".into() },
        SessionMessage::Data { payload: vec![4, 5], last: true },
        SessionMessage::End,
        SessionMessage::Error { message: "out of coins".into(), failure: coded().failure() },
    ];
    let mut text = String::new();
    for (sequence, body) in bodies.into_iter().enumerate() {
        let owner = owner("host:/opt/quorate", 4);
        let ends = (SessionId::from_bytes([5; 16]), sequence % 2 == 0);
        let mut envelope =
            Envelope::new(name("Me"), name("You"), ends, sequence as u64, owner, body);
        if sequence == 0 {
            let context = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
            envelope.trace = Some(context.parse().expect("a trace context"));
            envelope.client_tag = Some(ClientTag::from_bytes([7; 16]));
        }
        let bytes = envelope.encode();
        assert_eq!(Envelope::decode(&bytes).expect("an envelope"), envelope);
        text += &hex::encode(bytes);
        text.push('\n');
    }
    golden("envelopes-v1.hex", &text);
}

#[test]
fn envelope_of_an_unknown_version_is_refused() {
    let mut bytes = Envelope::resets(&name("Me"), name("You")).next().unwrap().encode();
    for version in [0, 2] {
        bytes[0] = version;
        let error = Envelope::decode(&bytes).unwrap_err().to_string();
        assert_contains(&error, &format!("has format version {version}"));
    }
}

/// Formats change in place until the first release, so the version byte of another build can match.
#[test]
fn envelope_with_another_layout_is_refused() {
    // A traced `Confirm` with a further field of eight bytes after the deduplication ID.
    let bytes = hex::decode(concat!(
        "01130000004f3d4d652c204c3d4f73616b612c20433d4a50140000004f3d596f752c204c3d4f73616b612c20",
        "433d4a5005050505050505050505050505050505010200000000000000",
        "3ef1fe2117b8318ec86c8656a8a2711178e93976c45c2b789ce344738057c334",
        "0505050505050505",
        "000000000400000000000000014bf92f3577b34da6a3ce929d0e0e473600f067aa0ba902b7",
    ));
    let error = Envelope::decode(&bytes.expect("hexadecimal digits")).unwrap_err().to_string();
    assert_contains(&error, "check that the peer runs a compatible build");
}

/// The checkpoint of a flow, as stored in the golden file.
#[derive(Serialize, Deserialize)]
struct StoredFlow {
    class: String,
    arguments: String,
    header: String,
    entries: Vec<String>,
}

fn wait_and_listen() -> Vec<Op> {
    vec![
        Op::Open("You".into()),
        Op::Open("Other".into()),
        Op::Entropy,
        Op::Send(0, "hello".into()),
        Op::Receive(0),
        Op::Close(0),
        Op::ReceiveWithin(1, 90_000),
        Op::Send(1, "bye".into()),
    ]
}

#[test]
fn checkpoint_format_is_stable_and_resumes() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &wait_and_listen());
    harness.run_delivery("You", session(flow), false, 0, text("one"));
    let row = &harness.stored[&flow];
    let stored = StoredFlow {
        class: row.start.class.clone(),
        arguments: row.start.arguments.clone(),
        header: String::from_utf8(row.header.clone()).expect("JSON"),
        entries: row.entries.iter().map(|(_, entry)| hex::encode(entry)).collect(),
    };
    let mut file = serde_json::to_string_pretty(&stored).expect("plain data");
    file.push('\n');
    golden("checkpoint-v1.json", &file);
    assert_resumes("checkpoint-v1.json", flow, SessionId::opened_by(&name("Me"), flow, 1));
}

/// Resumes [`wait_and_listen`] from a golden file. `id` is the flow's second session.
fn assert_resumes(file: &str, flow: FlowId, id: SessionId) {
    let mut harness = Harness::new();
    let file = std::fs::read_to_string(golden_path(file)).expect("the golden file is there");
    let stored: StoredFlow = serde_json::from_str(&file).expect("a stored flow");
    let entries = stored.entries.into_iter().map(|it| hex::decode(it).expect("hexadecimal digits"));
    let checkpoint = Checkpoint {
        flow,
        start: FlowStart {
            class: stored.class,
            arguments: stored.arguments,
            client_id: None,
            origin: Origin::Service,
            started_at: harness.now,
        },
        status: FlowStatus::Suspended,
        header: stored.header.into_bytes(),
        progress: None,
        entries: (0..).zip(entries).collect(),
        damage: None,
    };
    harness.stored.insert(flow, checkpoint);
    assert_eq!(harness.restore(flow), [] as [Action; 0]);
    let due = Timestamp::from_seconds(1_750_000_090);
    assert_eq!(harness.machine.next_wakeup(), Some(due));
    harness.run_delivery("Other", id, false, 0, text("two"));
    let results = harness.result(flow);
    assert_eq!((results[4].as_str(), results[6].as_str()), ("one", "two"));
    let last = harness.steps.last().expect("the last step");
    let [bye] = last.outgoing.as_slice() else {
        panic!("{:?}", last.outgoing);
    };
    assert_eq!((bye.sequence, &bye.recipient), (1, &name("Other")));
    let SessionMessage::Data { payload, last } = &bye.body else {
        panic!("{bye:?}");
    };
    assert_eq!((payload.as_slice(), *last), (b"\"bye\"".as_slice(), true));
    assert_eq!(Duration::from_secs(90), due.since(harness.now));
}

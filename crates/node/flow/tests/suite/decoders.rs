//! Fuzz tests: corrupt bytes from the network or the disk are rejected without a panic.

use crate::harness::{Harness, Op, name, only_commit, owner, session, text};
use proptest::prelude::*;
use quorate_flow::{
    Action, Checkpoint, Envelope, Event, FlowStatus, SessionId, SessionMessage, describe_entry,
};
use quorate_testkit::tier;

fn body() -> impl Strategy<Value = SessionMessage> {
    let bytes = || proptest::collection::vec(any::<u8>(), 0..40);
    prop_oneof![
        (".{0,20}", any::<u32>(), proptest::option::of(bytes())).prop_map(
            |(flow, app_version, first)| SessionMessage::Initiate { flow, app_version, first }
        ),
        Just(SessionMessage::Confirm),
        ".{0,20}".prop_map(|reason| SessionMessage::Reject { reason }),
        (bytes(), any::<bool>()).prop_map(|(payload, last)| SessionMessage::Data { payload, last }),
        Just(SessionMessage::End),
        Just(SessionMessage::Draining),
        ".{0,20}".prop_map(SessionMessage::error),
    ]
}

fn envelope() -> impl Strategy<Value = Envelope> {
    let session = any::<[u8; 16]>().prop_map(SessionId::from_bytes);
    let owner =
        (".{0,20}", any::<u64>()).prop_map(|(instance, generation)| owner(&instance, generation));
    (session, any::<bool>(), any::<u64>(), owner, body()).prop_map(
        |(session, from_initiator, sequence, owner, body)| {
            let ends = (session, from_initiator);
            Envelope::new(name("You"), name("Me"), ends, sequence, owner, body)
        },
    )
}

/// Truncates `bytes` to `keep` percent, applies `changes` and appends `more`.
fn corrupt(mut bytes: Vec<u8>, changes: &[(usize, u8)], keep: usize, more: &[u8]) -> Vec<u8> {
    bytes.truncate(keep.max(1) * bytes.len() / 100);
    for (position, value) in changes {
        if let Some(byte) = bytes.len().checked_sub(1).map(|last| position % (last + 1)) {
            bytes[byte] ^= value;
        }
    }
    bytes.extend_from_slice(more);
    bytes
}

fn damage() -> impl Strategy<Value = (Vec<(usize, u8)>, usize, Vec<u8>)> {
    (
        proptest::collection::vec((any::<usize>(), any::<u8>()), 0..4),
        prop_oneof![3 => Just(100_usize), 1 => 0..100_usize],
        proptest::collection::vec(any::<u8>(), 0..3),
    )
}

/// Returns the checkpoint of a flow that waits for a message.
fn stored_checkpoint() -> Checkpoint {
    let mut harness = Harness::new();
    let ops =
        [Op::Open("You".into()), Op::Now, Op::Send(0, "hello".into()), Op::ReceiveWithin(0, 1_000)];
    let flow = harness.run_flow(1, &ops);
    harness.stored.remove(&flow).expect("stored")
}

/// Restores a flow from a possibly corrupt checkpoint. The flow must resume or be hospitalised, it
/// must be possible to kill it, and the machine must not panic.
fn assert_survives(checkpoint: Checkpoint) {
    let flow = checkpoint.flow;
    let mut harness = Harness::new();
    harness.stored.insert(flow, checkpoint);
    let actions = harness.restore(flow);
    let status = harness.machine.view(flow).map(|view| view.status);
    assert!(
        matches!(
            status,
            Some(FlowStatus::Suspended | FlowStatus::Hospitalised | FlowStatus::Runnable)
        ),
        "{status:?}"
    );
    if !actions.is_empty() {
        only_commit(&actions);
    }
    harness.settle(actions);
    let left = harness.run_delivery("You", session(flow), false, 0, text("one"));
    let is_discard = |action| matches!(action, Action::Discard { .. });
    assert!(left.into_iter().all(is_discard));
    harness.run_event(Event::Kill { flow });
    assert!(harness.machine.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: tier::scale(256, 2_000),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn envelopes_come_back_as_they_were(envelope in envelope()) {
        prop_assert_eq!(Envelope::decode(&envelope.encode()).expect("an envelope"), envelope);
    }

    #[test]
    fn envelopes_are_read_from_nothing_else(envelope in envelope(), damage in damage()) {
        let whole = envelope.encode();
        let bytes = corrupt(whole.clone(), &damage.0, damage.1, &damage.2);
        if let Ok(read) = Envelope::decode(&bytes) {
            // Each envelope has exactly one encoding, so no byte is ignored.
            prop_assert_eq!(read.encode(), bytes);
        }
    }

    #[test]
    fn random_bytes_are_no_envelope(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = Envelope::decode(&bytes);
        let _ = Envelope::decode(&[&[1], bytes.as_slice()].concat());
        let _ = describe_entry(&bytes);
    }

    #[test]
    fn any_envelope_can_be_delivered(envelopes in proptest::collection::vec(envelope(), 1..6)) {
        let mut harness = Harness::new();
        let flow = harness.run_flow(1, &[Op::Open("You".into()), Op::Receive(0), Op::Receive(0)]);
        for Envelope { session: other, from_initiator, sequence, body, .. } in envelopes {
            for id in [other, session(flow)] {
                harness.run_delivery("You", id, from_initiator, sequence, body.clone());
            }
        }
    }

    #[test]
    fn damaged_headers_harm_nobody(damage in damage()) {
        let mut checkpoint = stored_checkpoint();
        checkpoint.header = corrupt(checkpoint.header, &damage.0, damage.1, &damage.2);
        assert_survives(checkpoint);
    }

    #[test]
    fn damaged_journals_harm_nobody(which in 0..3_usize, damage in damage(), drop: bool) {
        let mut checkpoint = stored_checkpoint();
        let entry = &mut checkpoint.entries[which].1;
        *entry = corrupt(entry.clone(), &damage.0, damage.1, &damage.2);
        let _ = describe_entry(entry);
        if drop {
            checkpoint.entries.remove(which);
        }
        assert_survives(checkpoint);
    }
}

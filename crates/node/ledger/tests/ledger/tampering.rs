//! Untrusted input: decoders never panic, and modified bytes never verify as the original.

use proptest::prelude::*;
use quorate_identity::SecureHash;
use quorate_ledger::{
    Component, ComponentGroup, FilteredTransaction, MerkleProof, NotarisationMessage,
    NotarisationPayload, NotarisationResponse, SignedTransaction, TearOffError, TransactionState,
    TxId, WireTransaction, canonical,
    component::GROUP_COUNT,
    network::{
        NetworkParameters, NodeInfo, SignedNetworkParameters, SignedNodeInfo,
        SignedParametersUpdate,
    },
    sign_batch,
};

use crate::sample::{coin, full, issue, key, overwrite, payment, signed, violated_rule};

/// Calls `check` with every single-bit change of `bytes`.
fn each_flip(bytes: &[u8], mut check: impl FnMut(&[u8], usize)) {
    let mut forged = bytes.to_vec();
    for at in 0..bytes.len() {
        for bit in 0..8 {
            forged[at] ^= 1 << bit;
            check(&forged, at);
            forged[at] ^= 1 << bit;
        }
    }
}

#[test]
fn any_change_to_a_transaction_changes_its_id() {
    let wire = full();
    each_flip(wire.as_bytes(), |forged, at| {
        if let Ok(forged) = WireTransaction::decode(forged) {
            assert_ne!(forged.id(), wire.id(), "byte {at}");
        }
    });
}

#[test]
fn modified_signed_transaction_is_rejected() {
    let wire = payment();
    let batch = sign_batch(&key("Notary"), &[issue(1).id(), wire.id(), full().id()]);
    let signed = signed(wire, &["Alice"]).with_signatures([batch[1].clone()]).unwrap();
    signed.verify_required_signatures().unwrap();
    each_flip(&signed.encode(), |forged, at| {
        if let Ok(forged) = SignedTransaction::decode(forged) {
            let passes = forged.id() == signed.id() && forged.verify_required_signatures().is_ok();
            assert!(!passes, "byte {at}");
        }
    });
}

#[test]
fn modified_tear_off_is_rejected() {
    let wire = full();
    let some = |component: &Component| match component {
        Component::Input(input) => input == &wire.inputs()[1],
        Component::Output(_) | Component::TimeWindow(_) | Component::Notary(_) => true,
        _ => false,
    };
    let filtered = FilteredTransaction::build(&wire, some).unwrap();
    each_flip(&filtered.encode(), |forged, at| {
        assert!(FilteredTransaction::decode(forged).is_err(), "byte {at}");
    });
}

#[test]
fn substituted_component_is_rejected() {
    // The two transactions differ in one output. A tear-off of the first must not accept the output
    // of the second.
    let first = issue(100);
    let other = issue(101);
    let tear = |wire| {
        FilteredTransaction::build(wire, |component| matches!(component, Component::Output(_)))
            .unwrap()
    };
    let mut bytes = tear(&first).encode();
    let data = &first.outputs()[0].data;
    let replacement = &other.outputs()[0].data;
    overwrite(&mut bytes, data, replacement);
    assert!(FilteredTransaction::decode(&bytes).is_err());
}

#[test]
fn tear_off_with_rearranged_groups_is_rejected() {
    /// A revealed group, with its proof and the nonce and encoding of each component.
    type Group = (ComponentGroup, MerkleProof, Vec<(SecureHash, Vec<u8>)>);
    let bytes = FilteredTransaction::build(&full(), |_| true).unwrap().encode();
    let (version, id, hashes, groups): (u8, TxId, [SecureHash; GROUP_COUNT], Vec<Group>) =
        borsh::from_slice(&bytes).unwrap();
    let assert_rejected = |change: fn(&mut Vec<Group>), expected: TearOffError| {
        let mut groups = groups.clone();
        change(&mut groups);
        let forged = canonical::encode(&(version, id, hashes, groups));
        assert_eq!(violated_rule(FilteredTransaction::decode(&forged)), Some(expected.to_string()));
    };
    assert_rejected(Vec::clear, TearOffError::Empty(id));
    assert_rejected(|groups| groups.swap(0, 1), TearOffError::GroupOrder);
    assert_rejected(|groups| groups[1] = groups[0].clone(), TearOffError::GroupOrder);
    let mismatch = TearOffError::GroupHashMismatch;
    // The first group has three inputs, but a transaction has at most one notary.
    assert_rejected(|groups| groups[0].2.truncate(2), mismatch(ComponentGroup::Inputs));
    assert_rejected(
        |groups| groups[0].0 = ComponentGroup::Notary,
        mismatch(ComponentGroup::Notary),
    );
}

#[test]
fn modified_notarisation_message_is_rejected() {
    let payload = NotarisationPayload::filtered(&payment()).unwrap();
    let message = NotarisationMessage::new(payload, &key("Alice"));
    each_flip(&message.encode(), |forged, at| {
        if let Ok(forged) = NotarisationMessage::decode(forged) {
            let verified = forged.payload.request().verify(&forged.request_signature);
            assert!(verified.is_err(), "byte {at}");
        }
    });
}

#[test]
fn truncated_or_extended_bytes_are_rejected() {
    let signed = signed(full(), &["Alice", "Notary"]);
    let message = NotarisationMessage::new(
        NotarisationPayload::Full { tx: signed.clone(), reference_salts: vec![[7; 32]] },
        &key("Alice"),
    );
    let bytes = message.encode();
    for end in 0..bytes.len() {
        let decoded = NotarisationMessage::decode(&bytes[..end]);
        assert!(decoded.is_err(), "cut at {end}");
    }
    for bytes in [bytes, signed.encode(), signed.wire().encode(), coin(1, "Bob").encode()] {
        let longer = [bytes.as_slice(), &[0]].concat();
        assert!(NotarisationMessage::decode(&longer).is_err());
        assert!(SignedTransaction::decode(&longer).is_err());
        assert!(WireTransaction::decode(&longer).is_err());
        assert!(TransactionState::decode(&longer).is_err());
    }
}

/// Runs every decoder that handles untrusted bytes.
fn decode_as_everything(bytes: &[u8]) {
    let _ = WireTransaction::decode(bytes);
    let _ = SignedTransaction::decode(bytes);
    let _ = FilteredTransaction::decode(bytes);
    let _ = TransactionState::decode(bytes);
    let _ = NotarisationMessage::decode(bytes);
    let _ = NotarisationResponse::decode(bytes);
    let _ = NodeInfo::decode(bytes);
    let _ = SignedNodeInfo::decode(bytes);
    let _ = NetworkParameters::decode(bytes);
    let _ = SignedNetworkParameters::decode(bytes);
    let _ = SignedParametersUpdate::decode(bytes);
}

proptest! {
    #[test]
    fn nonsense_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        decode_as_everything(&bytes);
        // With a valid version in front, more of the decoder is reached.
        decode_as_everything(&[&[0], bytes.as_slice()].concat());
    }

    #[test]
    fn mangled_values_never_panic(
        which in 0usize..3,
        edits in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 1..8),
        cut: proptest::sample::Index,
        insert: bool,
    ) {
        let mut bytes = match which {
            0 => signed(full(), &["Alice", "Bob"]).encode(),
            1 => {
                let payload = NotarisationPayload::filtered(&full()).unwrap();
                NotarisationMessage::new(payload, &key("Alice")).encode()
            }
            _ => FilteredTransaction::build(&full(), |_| true).unwrap().encode(),
        };
        let original = bytes.clone();
        for (at, value) in edits {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if insert {
            bytes.insert(cut.index(bytes.len()), 0);
        }
        decode_as_everything(&bytes);
        if bytes != original && let Ok(forged) = SignedTransaction::decode(&bytes) {
            prop_assert!(forged.id() != full().id() || forged.check_signatures_valid().is_err());
        }
    }
}

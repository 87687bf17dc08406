//! Building, hashing, signing and decoding transactions.

use quorate_identity::{KeyPair, SecureHash, SignatureScheme};
use quorate_ledger::{
    AttachmentId, BuildError, Command, DecodeError, SignaturesError, SignedTransaction, StateError,
    StateRef, TimeWindow, Timestamp, TransactionBuilder, TransactionSignature, TransactionState,
    TxId, UniqueId, WireTransaction, canonical,
    limits::{MAX_BATCH, MAX_INPUTS, MAX_SIGNATURE_BYTES, MAX_SIGNATURES, MAX_WIRE_BYTES},
    notary_change, sign_batch, sign_transaction,
};

use crate::sample::{
    Coin, assert_json_round_trip, coin, command, full, issue, key, overwrite, party, payment,
    public, signed, tx_id, violated_rule,
};

fn state(n: u32) -> StateRef {
    StateRef::new(tx_id(b"some transaction"), n)
}

fn valid() -> TransactionBuilder {
    TransactionBuilder::new(party("Notary"))
        .add_input(state(0))
        .add_output(coin(1, "Bob"))
        .add_command(command("coin.Move", "Alice"))
}

#[test]
fn binary_and_json_round_trip() {
    for wire in [issue(5), payment(), full()] {
        let again = WireTransaction::decode(&wire.encode()).unwrap();
        assert_eq!((again.id(), again.encode()), (wire.id(), wire.encode()));
        assert_eq!(again.commands(), wire.commands());
        assert_eq!(again.required_signers(), wire.required_signers());

        let signed = signed(wire, &["Alice", "Bob", "Notary"]);
        let again = SignedTransaction::decode(&signed.encode()).unwrap();
        assert_eq!(again, signed);
        assert_eq!(again.encode(), signed.encode());
        let json = serde_json::to_string(&signed).unwrap();
        assert!(json.starts_with('"'), "{json}");
        assert_json_round_trip(&signed);
        let nested =
            canonical::decode::<SignedTransaction>("", &canonical::encode(&signed), 100_000);
        assert_eq!(nested.unwrap(), signed);
    }
}

#[test]
fn the_id_depends_on_everything() {
    let id = |builder: TransactionBuilder| builder.build([0; 32]).unwrap().id();
    let ids = [
        id(valid()),
        valid().build([1; 32]).unwrap().id(),
        id(valid().add_input(state(1))),
        id(valid().add_reference(state(1))),
        id(valid().add_output(coin(1, "Bob"))),
        id(valid().add_command(command("coin.Move", "Alice"))),
        id(valid().add_command(command("coin.Move", "Alice").with_data(&1u8))),
        id(valid().add_attachment(AttachmentId::of(b"a"))),
        id(valid().time_window(TimeWindow::from_time(Timestamp::EPOCH))),
        id(valid().time_window(TimeWindow::until_time(Timestamp::EPOCH))),
        id(valid().parameters(SecureHash::ZERO)),
    ];
    let distinct: std::collections::BTreeSet<_> = ids.iter().collect();
    assert_eq!(distinct.len(), ids.len());
}

#[test]
fn invalid_transactions_are_rejected() {
    let rejection = |builder: TransactionBuilder| builder.build([0; 32]).unwrap_err();
    let moving = |builder: TransactionBuilder| builder.add_command(command("coin.Move", "Alice"));
    let empty = || TransactionBuilder::new(party("Notary"));

    assert_eq!(rejection(moving(empty())), BuildError::Empty);
    let error = rejection(empty().add_input(state(0)));
    assert_eq!(error, BuildError::NoCommand);
    let error = rejection(valid().add_input(state(0)));
    assert_eq!(error, BuildError::Duplicate(state(0).to_string()));
    let error = rejection(valid().add_reference(state(0)));
    assert_eq!(error, BuildError::InputAndReference(state(0)));
    let without_notary = || moving(TransactionBuilder::without_notary());
    let error = rejection(without_notary().add_input(state(0)));
    assert_eq!(error, BuildError::NoNotary);
    let error = rejection(valid().add_command(Command::new("coin.Move", [])));
    assert!(matches!(error, BuildError::NoSigners { .. }));
    let error = rejection(valid().add_command(command("a b", "Alice")));
    assert!(matches!(error, BuildError::Component(_)));
    let many = (1..=MAX_INPUTS as u32).fold(valid(), |builder, n| builder.add_input(state(n)));
    let error = rejection(many);
    assert!(matches!(error, BuildError::TooMany { what: "input", .. }));

    let output_rejection = |change: fn(&mut TransactionState)| {
        let mut output = coin(1, "Bob");
        change(&mut output);
        rejection(valid().add_output(output))
    };
    let error = output_rejection(|output| output.notary = party("Other"));
    assert!(matches!(error, BuildError::OutputNotary { index: 1, .. }));
    let error = output_rejection(|output| output.participants.clear());
    assert!(matches!(error, BuildError::Component(_)));
    let error = output_rejection(|output| output.data = vec![0; MAX_WIRE_BYTES]);
    assert!(matches!(error, BuildError::TooLarge { .. }));

    // An issuance needs no notary signature, so the notary is optional.
    let issue = without_notary().add_output(coin(1, "Bob"));
    assert!(!issue.build([0; 32]).unwrap().needs_notary());
}

#[test]
fn rules_hold_for_decoded_transactions_too() {
    // Replaces the second input with the first, which the builder would reject.
    let wire = full();
    let mut bytes = wire.encode();
    let [first, second] = [0, 1].map(|n| canonical::encode(&wire.inputs()[n]));
    overwrite(&mut bytes, &second, &first);
    let error = WireTransaction::decode(&bytes).unwrap_err();
    assert!(
        matches!(&error, DecodeError::Invalid { reason, .. } if reason.contains("twice")),
        "{error}"
    );
}

#[test]
fn notary_cannot_be_a_command_signer() {
    let by = |name: &str| command("coin.Issue", name);
    let notarys_coin = || TransactionBuilder::new(party("Notary")).add_output(coin(100, "Notary"));
    let window = TimeWindow::from_time(Timestamp::EPOCH);
    for notarised in [
        notarys_coin().add_input(state(0)),
        notarys_coin().add_reference(state(0)),
        notarys_coin().time_window(window),
    ] {
        let rejection = notarised.clone().add_command(by("Notary")).build([0; 32]);
        let error = rejection.unwrap_err();
        let BuildError::NotaryAsSigner { notary, .. } = &error else {
            panic!("{error}");
        };
        assert_eq!(*notary, party("Notary"));

        // The rule also holds for bytes that a forger assembles without the builder.
        let wire = notarised.add_command(by("Forger")).build([0; 32]).unwrap();
        let mut bytes = SignedTransaction::unsigned(wire).encode();
        let [forger, notary] = ["Forger", "Notary"].map(|name| canonical::encode(&public(name)));
        overwrite(&mut bytes, &forger, &notary);
        let error = SignedTransaction::decode(&bytes).unwrap_err();
        assert!(error.to_string().contains("does not express consent"), "{error}");
    }

    // This transaction needs no notarisation, so the notary's signature does express consent.
    let issued = notarys_coin().add_command(by("Notary")).build([0; 32]);
    let issued = issued.unwrap();
    assert!(!issued.needs_notary());
    // The notary can move its own states to another notary and spend them there.
    let states = issued.outputs_with_refs();
    let change = |submitter| {
        notary_change::builder(&states, &party("Other"))
            .and_then(|it| it.submitter(submitter).build([0; 32]))
    };
    change(public("Notary")).unwrap();
    let error = change(public("Alice")).unwrap_err();
    assert!(matches!(error, BuildError::NotaryChange(_)), "{error}");
}

#[test]
fn largest_transaction_is_within_limits() {
    let large = (1..MAX_INPUTS as u32).fold(valid(), |builder, n| builder.add_input(state(n)));
    let wire = large.build([0; 32]).unwrap();
    assert_eq!(WireTransaction::decode(&wire.encode()).unwrap(), wire);

    let ids: Vec<TxId> = (0..MAX_BATCH as u32).map(|n| tx_id(&n.to_be_bytes())).collect();
    let ids = &ids[..1 + MAX_BATCH / 2]; // gives the deepest Merkle proof
    let signature = &sign_batch(&KeyPair::generate(SignatureScheme::EcdsaP256), ids)[0];
    assert!(canonical::encode(signature).len() <= MAX_SIGNATURE_BYTES);
}

#[test]
fn required_and_missing_signers() {
    let alice = public("Alice");
    let notary = public("Notary");
    let none = signed(payment(), &[]);
    let both = [alice.clone(), notary.clone()];
    assert_eq!(none.required_signers(), both.into());
    assert_eq!(none.missing_signers(), none.required_signers());
    assert!(none.check_signatures_valid().is_ok() && none.verify_required_signatures().is_err());

    let one = signed(payment(), &["Alice"]);
    let Err(SignaturesError::Missing { missing, .. }) = one.verify_required_signatures() else {
        panic!("the notary has not signed");
    };
    assert_eq!(missing, [notary.clone()].into());
    one.verify_signatures_except(&[public("Notary")]).unwrap();
    assert!(one.is_signed_by(&alice) && !one.is_signed_by(&notary));

    let all = one.sign(&key("Notary")).unwrap();
    assert!(all.verify_required_signatures().is_ok());
    // Extra signatures are allowed if they are valid. An invalid signature is never ignored.
    let extra = all.sign(&key("Carol")).unwrap();
    assert!(extra.verify_required_signatures().is_ok());
    let with_foreign_signature = |name| {
        let signature = sign_transaction(&key(name), &issue(1).id());
        all.with_signatures([signature]).unwrap()
    };
    let verified = with_foreign_signature("Carol").verify_required_signatures();
    assert!(matches!(verified, Err(SignaturesError::Invalid { .. })));
    // An existing signature is not replaced.
    assert_eq!(with_foreign_signature("Alice"), all);
    let issued = signed(issue(1), &["Bank"]);
    assert_eq!(issued.verify_required_signatures(), Ok(()));
}

#[test]
fn one_signature_for_a_batch() {
    for scheme in [SignatureScheme::Ed25519, SignatureScheme::EcdsaP256] {
        let notary = KeyPair::generate(scheme);
        for count in [0u32, 1, 2, 5, 8, 33] {
            let ids: Vec<TxId> = (0..count).map(|n| tx_id(&n.to_be_bytes())).collect();
            let signatures = sign_batch(&notary, &ids);
            assert_eq!(signatures.len(), ids.len());
            for pair in signatures.windows(2) {
                assert!(pair[0].signature == pair[1].signature, "signed once");
            }
            for (n, signature) in signatures.iter().enumerate() {
                for (m, id) in ids.iter().enumerate() {
                    let verifies = signature.verify(id).is_ok();
                    assert_eq!(verifies, n == m, "signature {n} of {count} for {m}");
                }
                assert!(signature.verify(&TxId::new(SecureHash::ZERO)).is_err());
            }
        }
    }
}

#[test]
fn a_batch_root_is_not_a_transaction() {
    // Without its proof, the signature covers the batch's Merkle root. It must not verify for any
    // transaction id.
    let ids = [tx_id(b"a"), tx_id(b"b")];
    let mut signature = sign_batch(&key("Notary"), &ids).remove(0);
    let leaf = SecureHash::double_hash(ids[0].as_bytes());
    let root = signature.proof.take().unwrap().root(&[leaf]).unwrap();
    assert!(ids.iter().all(|id| signature.verify(id).is_err()));
    // The signed root is computed from double-hashed leaves, never directly from ids.
    assert_ne!(root, ids[0].hash().concat(ids[1].hash()));
}

#[test]
fn state_decodes_only_as_its_own_type() {
    let state = coin(7, "Alice");
    assert_eq!(state.read::<Coin>().unwrap().amount, 7);
    assert_eq!(TransactionState::decode(&state.encode()).unwrap(), state);
    assert_json_round_trip(&state);

    let rejection = |change: fn(&mut TransactionState)| {
        let mut other = state.clone();
        change(&mut other);
        other.read::<Coin>().unwrap_err()
    };
    let error = rejection(|state| state.contract.name = "coin.Fake".into());
    assert!(matches!(error, StateError::TypeMismatch { .. }));
    let error = rejection(|state| state.participants = vec![public("Bob")]);
    assert!(matches!(error, StateError::ParticipantMismatch { .. }));
    let error = rejection(|state| state.data.push(0));
    assert!(matches!(error, StateError::InvalidData { .. }));
}

#[test]
fn views_show_everything_but_the_salt() {
    let signed = signed(full(), &["Alice"]);
    let view = quorate_ledger::view::TransactionView::from_signed(&signed, |state| {
        serde_json::to_value(state.read::<Coin>().ok()?).ok()
    });
    insta::assert_json_snapshot!(view);
    let json = serde_json::to_string(&signed.wire().view()).unwrap();
    assert!(!json.contains(&hex::encode([3u8; 32])) && !format!("{signed:?}").contains("3, 3, 3"));
    assert!(json.contains("\"data\""));
}

#[test]
fn a_linear_id_is_an_ordinary_value() {
    let id = UniqueId::from([9; 16]);
    let decoded = canonical::decode::<UniqueId>("id", &canonical::encode(&id), 16);
    assert_eq!(decoded.unwrap(), id);
}

/// Decodes a payment with exactly these signatures, in this order.
fn decode_with(signatures: &[TransactionSignature]) -> Result<SignedTransaction, DecodeError> {
    SignedTransaction::decode(&canonical::encode(&(0_u8, payment(), signatures)))
}

#[test]
fn number_of_signatures_is_limited() {
    let tx = payment().id();
    let sign = |n: usize| sign_transaction(&key(&n.to_string()), &tx);
    let mut signatures = Vec::from_iter((0..=MAX_SIGNATURES).map(sign));
    signatures.sort_by_key(|signature| signature.by.clone());
    let allowed = &signatures[..MAX_SIGNATURES];
    let largest = SignedTransaction::new(payment(), allowed.to_vec()).unwrap();
    assert_eq!(decode_with(allowed).unwrap(), largest);

    let count = MAX_SIGNATURES + 1;
    assert_eq!(largest.sign(&key("Alice")), Err(SignaturesError::TooMany { tx, count }));
    assert!(violated_rule(decode_with(&signatures)).unwrap().contains("exceed the limit"));
}

#[test]
fn decoded_signatures_must_be_sorted_distinct_and_well_formed() {
    let tx = signed(payment(), &["Alice", "Bob"]);
    let [first, second] = tx.signatures() else { panic!("{tx:?}") };
    let mut malformed = second.clone();
    malformed.metadata.scheme = SignatureScheme::EcdsaP256.code();
    for (signatures, expected) in [
        ([second, first], "not sorted"),
        ([first, first], "signed twice"),
        ([first, &malformed], "declares scheme"),
    ] {
        let rule = violated_rule(decode_with(&signatures.map(Clone::clone))).unwrap();
        assert!(rule.contains(expected), "{rule}");
    }
    assert!(matches!(tx.with_signatures([malformed]), Err(SignaturesError::Invalid { .. })));
}

#[test]
fn unrequired_signatures_can_be_removed() {
    let padded = signed(payment(), &["Alice", "Mallory", "Notary"]);
    assert_eq!(padded.without_unrequired_signatures(), signed(payment(), &["Alice", "Notary"]));
}

#[test]
fn error_names_every_missing_signer() {
    let text = signed(payment(), &[]).verify_required_signatures().unwrap_err().to_string();
    for name in ["Alice", "Notary"] {
        assert!(text.contains(&public(name).to_string_short()), "{text}");
    }
}

#[test]
fn length_and_first_input_are_known_without_decoding() {
    for wire in [payment(), full()] {
        let parent = wire.inputs()[0].tx;
        let tx = signed(wire, &["Alice"]);
        let bytes = tx.encode();
        assert_eq!(tx.encoded_len(), bytes.len());
        assert!(bytes[SignedTransaction::FIRST_INPUT_OFFSET..].starts_with(parent.as_bytes()));
    }
}

//! Tear-offs, notarisation requests and notarisation responses.

use std::collections::BTreeMap;

use quorate_ledger::{
    Component, ComponentGroup, ConsumingTx, FilteredTransaction, NotarisationMessage,
    NotarisationPayload, NotarisationRequest, NotarisationResponse, NotaryError, NotaryStatus,
    NotaryStatusRequest, SignedNotaryStatus, StateRef, TearOffError, Timestamp, TransactionBuilder,
    canonical,
    limits::{MAX_INPUTS, MAX_REASON_BYTES, MAX_REFERENCES, MAX_SIGNATURES},
    sign_transaction,
};

use crate::sample::{
    assert_json_round_trip, coin, command, full, issue, key, party, payment, public, signed, tx_id,
    violated_rule, window,
};

#[test]
fn tear_off_proves_selected_components() {
    let wire = full();
    let outputs = |component: &Component| matches!(component, Component::Output(_));
    let filtered = FilteredTransaction::build(&wire, outputs).unwrap();
    let again = FilteredTransaction::decode(&filtered.encode()).unwrap();
    assert_eq!(again, filtered);
    assert_json_round_trip(&filtered);
    assert_eq!(again.id(), wire.id());
    assert_eq!(again.outputs().len(), 2);
    assert_eq!(again.outputs()[1], (1, &wire.outputs()[1]));
    assert!(again.inputs().is_empty() && again.notary().is_none());
    assert_eq!(again.check_all_visible(ComponentGroup::Outputs), Ok(()));
    assert_eq!(
        again.check_all_visible(ComponentGroup::Inputs),
        Err(TearOffError::Hidden(ComponentGroup::Inputs))
    );

    let nothing = FilteredTransaction::build(&wire, |_| false);
    assert_eq!(nothing, Err(TearOffError::Empty(wire.id())));
}

#[test]
fn hidden_component_is_detected() {
    let wire = full();
    for hidden in wire.inputs() {
        let keep =
            |component: &Component| matches!(component, Component::Input(input) if input != hidden);
        let filtered = FilteredTransaction::build(&wire, keep).unwrap();
        assert_eq!(filtered.inputs().len(), 2);
        assert_eq!(filtered.verify(), Ok(()));
        let visible = filtered.check_all_visible(ComponentGroup::Inputs);
        assert!(visible.is_err(), "{hidden}");
        let payload = NotarisationPayload::Filtered(filtered);
        assert!(payload.check_complete().is_err());
    }
    // An empty group does not count as hidden.
    let filtered = FilteredTransaction::build(&issue(1), |_| true).unwrap();
    for group in ComponentGroup::ALL {
        assert_eq!(filtered.check_all_visible(group), Ok(()));
    }
}

#[test]
fn signer_can_check_its_commands_are_visible() {
    let wire = full();
    let is_visible = |kind: &str, signer| {
        let keep = |component: &Component| match component {
            Component::Command(command) => command.kind == kind,
            _ => false,
        };
        let filtered = FilteredTransaction::build(&wire, keep).unwrap();
        filtered.check_commands_visible(&public(signer)).is_ok()
    };
    // Revealing a command also reveals the signers.
    assert!(is_visible("coin.Note", "Carol"));
    assert!(!is_visible("coin.Note", "Alice"));
    assert!(is_visible("coin.Move", "Alice"));
    let inputs = |component: &Component| matches!(component, Component::Input(_));
    let none = FilteredTransaction::build(&wire, inputs).unwrap();
    assert!(none.check_commands_visible(&public("Alice")).is_err());
}

#[test]
fn a_non_validating_notary_sees_only_what_it_needs() {
    let wire = full();
    let payload = NotarisationPayload::filtered(&wire).unwrap();
    assert_eq!(payload.check_complete(), Ok(()));
    assert_eq!(payload.request(), NotarisationRequest::for_transaction(&wire));
    assert_eq!(
        (payload.id(), payload.notary(), payload.time_window()),
        (wire.id(), wire.notary(), wire.time_window())
    );
    let NotarisationPayload::Filtered(filtered) = &payload else { panic!() };
    assert!(filtered.outputs().is_empty() && filtered.commands().is_empty());
    assert_eq!(filtered.parameters().as_ref(), wire.parameters());
    let bytes = NotarisationMessage::new(payload, &key("Alice")).encode();
    let is_sent = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    assert!(!is_sent(wire.privacy_salt()), "the salt must not be sent");
    assert!(!is_sent(b"coin.Move") && !is_sent(&wire.outputs()[0].data));
}

#[test]
fn a_request_is_signed_by_the_requester() {
    let message = NotarisationMessage::new(
        NotarisationPayload::Full {
            tx: signed(payment(), &["Alice"]),
            reference_salts: vec![*issue(100).privacy_salt()],
        },
        &key("Alice"),
    );
    let again = NotarisationMessage::decode(&message.encode()).unwrap();
    assert_eq!(again, message);
    assert_json_round_trip(&message);
    let request = again.payload.request();
    let decoded = NotarisationRequest::decode(&request.encode());
    assert_eq!(decoded.unwrap(), request);
    assert!(request.verify(&again.request_signature).is_ok());
    let other = NotarisationRequest::for_transaction(&full());
    assert!(other.verify(&again.request_signature).is_err());
    // A transaction signature is not valid as a request signature, even with the same key.
    let mut borrowed = again.request_signature.clone();
    borrowed.signature = sign_transaction(&key("Alice"), &payment().id()).signature;
    assert!(request.verify(&borrowed).is_err());
}

fn conflict() -> NotaryError {
    let state = |n: u8| StateRef::new(tx_id(&[n]), u32::from(n));
    let tx = tx_id(b"winner");
    let by = |as_reference| ConsumingTx::new(tx, as_reference);
    NotaryError::Conflict {
        tx: payment().id(),
        consumed: BTreeMap::from([(state(1), by(false)), (state(2), by(true))]),
    }
}

/// Returns the rejection, at second `now`, of the time window from second 10 to second 20.
fn outside_window(now: i64) -> NotaryError {
    let window = window(10, 20);
    let now = Timestamp::from_seconds(now);
    NotaryError::TimeWindowInvalid { window, now }
}

#[test]
fn answers_read_back() {
    let errors = [
        conflict(),
        outside_window(30),
        NotaryError::TransactionInvalid("no".into()),
        NotaryError::RequestSignatureInvalid("no".into()),
        NotaryError::WrongNotary { wanted: Some(party("Other")), asked: party("Notary") },
        NotaryError::WrongNotary { wanted: None, asked: party("Notary") },
        NotaryError::Overloaded { retry_after_millis: 500 },
        NotaryError::General("disk full".into()),
    ];
    let rejections = errors.map(NotarisationResponse::Refused);
    let signed =
        NotarisationResponse::Signed(vec![sign_transaction(&key("Notary"), &payment().id())]);
    for response in rejections.into_iter().chain([signed]) {
        let decoded = NotarisationResponse::decode(&response.encode());
        assert_eq!(decoded.unwrap(), response);
        assert_json_round_trip(&response);
    }
    insta::assert_snapshot!(conflict());
}

#[test]
fn long_reasons_are_truncated() {
    let long = NotarisationResponse::Refused(NotaryError::General("é".repeat(MAX_REASON_BYTES)));
    let NotarisationResponse::Refused(NotaryError::General(reason)) =
        NotarisationResponse::decode(&long.encode()).unwrap()
    else {
        panic!()
    };
    assert_eq!(reason.len(), MAX_REASON_BYTES);
}

#[test]
fn transient_errors_are_classified() {
    let early = outside_window(9);
    let late = outside_window(20);
    assert!(early.is_transient() && !late.is_transient() && !conflict().is_transient());
    let retry_after_millis = 1;
    assert!(NotaryError::Overloaded { retry_after_millis }.is_transient());
}

#[test]
fn status_is_valid_only_from_the_notary_and_for_its_request() {
    let id = payment().id();
    let request = |nonce| NotaryStatusRequest {
        nonce: [nonce; 16],
        states: Vec::new(),
        transactions: vec![id],
    };
    let is_valid = |signer: &str, nonce, signed_tx| {
        let mut status = NotaryStatus::default();
        let signature = sign_transaction(&key("Notary"), &signed_tx);
        status.signatures.insert(id, signature);
        let signed = SignedNotaryStatus::sign(&key(signer).into(), &request(nonce), status);
        let verified = signed.unwrap().verify(key("Notary").public(), &request(1));
        verified.is_some()
    };
    assert!(is_valid("Notary", 1, id));
    assert!(!is_valid("Alice", 1, id));
    assert!(!is_valid("Notary", 2, id));
    assert!(!is_valid("Notary", 1, tx_id(b"another")));
}

#[test]
fn tear_off_returns_its_visible_commands() {
    let keep = |it: &Component| matches!(it, Component::Command(it) if it.kind == "coin.Note");
    let filtered = FilteredTransaction::build(&full(), keep).unwrap();
    let [(1, note)] = filtered.commands()[..] else { panic!("{filtered:?}") };
    assert_eq!(note.data, canonical::encode("for tea"));
}

/// Starts a transaction that needs no notary.
fn issuance() -> TransactionBuilder {
    TransactionBuilder::new(party("Notary"))
        .add_output(coin(1, "Alice"))
        .add_command(command("coin.Issue", "Bank"))
}

#[test]
fn notary_validates_tear_offs_and_full_transactions_alike() {
    let state = StateRef::new(tx_id(b"parent"), 0);
    let marker = StateRef::cancellation_marker(tx_id(b"victim"));
    for (builder, refusal) in [
        (issuance().add_input(state), None),
        (issuance().add_reference(state), None),
        (issuance().time_window(window(10, 20)), None),
        (issuance().submitter(public("Alice")), None),
        (issuance().submitter(public("Bob")), Some("is not the submitter")),
        (issuance(), Some("needs no notary")),
        (issuance().add_input(marker), Some("no transaction can produce")),
        (issuance().add_reference(marker), Some("no transaction can produce")),
    ] {
        let wire = builder.build([1; 32]).unwrap();
        let tx = signed(wire.clone(), &["Bank"]);
        let whole = NotarisationPayload::Full { tx, reference_salts: Vec::new() };
        for payload in [NotarisationPayload::filtered(&wire).unwrap(), whole] {
            let message = NotarisationMessage::new(payload, &key("Alice"));
            match (
                message.validate(&party("Notary"), &party("Alice"), &Default::default()),
                refusal,
            ) {
                (Ok(request), None) => {
                    assert_eq!(request.tx(), wire.id());
                    assert!(request.inputs().iter().eq(wire.inputs()));
                    assert!(request.references().iter().eq(wire.references()));
                }
                (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{error}"),
                unexpected => panic!("{unexpected:?}"),
            }
        }
    }
}

#[test]
fn notary_refuses_a_misdirected_forged_or_incomplete_request() {
    let [notary, alice] = ["Notary", "Alice"].map(party);
    let payload = NotarisationPayload::filtered(&payment()).unwrap();
    let mut message = NotarisationMessage::new(payload, &key("Alice"));
    let wrong = NotaryError::WrongNotary { wanted: Some(notary.clone()), asked: party("Other") };
    assert_eq!(message.validate(&party("Other"), &alice, &Default::default()), Err(wrong));
    let replayed = message.validate(&notary, &party("Bob"), &Default::default());
    assert!(matches!(replayed, Err(NotaryError::RequestSignatureInvalid(_))));
    message.payload = NotarisationPayload::filtered(&full()).unwrap();
    let substituted = message.validate(&notary, &alice, &Default::default());
    assert!(matches!(substituted, Err(NotaryError::RequestSignatureInvalid(_))));

    use ComponentGroup::*;
    let submitted = issuance().submitter(public("Bob")).build([1; 32]).unwrap();
    let groups = [Inputs, References, Notary, TimeWindow, Parameters].map(|it| (full(), it));
    for (wire, hidden) in groups.into_iter().chain([(submitted, Submitter)]) {
        let filtered = FilteredTransaction::build(&wire, |it| it.group() != hidden).unwrap();
        let payload = NotarisationPayload::Filtered(filtered);
        let validated = NotarisationMessage::new(payload, &key("Alice")).validate(
            &notary,
            &alice,
            &Default::default(),
        );
        let reason = TearOffError::Hidden(hidden).to_string();
        assert_eq!(validated, Err(NotaryError::TransactionInvalid(reason)));
    }
}

#[test]
fn cancellation_spends_only_the_marker() {
    let tx = payment().id();
    let payload = NotarisationPayload::Cancellation { tx, notary: party("Notary") };
    assert_eq!(payload.id(), tx);
    let message = NotarisationMessage::new(payload, &key("Bob"));
    let request = message.validate(&party("Notary"), &party("Bob"), &Default::default()).unwrap();
    assert_eq!(
        request,
        NotarisationRequest::new([StateRef::cancellation_marker(tx)], [], request.tx())
    );
    assert_ne!(request.tx(), tx);
    assert_eq!(request.try_sign(&key("Bob").into()).unwrap(), message.request_signature);
}

fn states(count: usize) -> impl Iterator<Item = StateRef> {
    let tx = tx_id(b"parent");
    (0..count as u32).map(move |index| StateRef::new(tx, index))
}

#[test]
fn requests_are_decoded_up_to_their_limits() {
    let is_decoded = |inputs, references| {
        let request = NotarisationRequest::new(states(inputs), states(references), tx_id(b"tx"));
        violated_rule(NotarisationRequest::decode(&request.encode())).is_none()
    };
    assert!(is_decoded(MAX_INPUTS, MAX_REFERENCES));
    assert!(!is_decoded(MAX_INPUTS + 1, 0));
    assert!(!is_decoded(0, MAX_REFERENCES + 1));

    for (salts, is_valid) in [(MAX_REFERENCES, true), (MAX_REFERENCES + 1, false)] {
        let tx = signed(payment(), &["Alice"]);
        let payload = NotarisationPayload::Full { tx, reference_salts: vec![[7; 32]; salts] };
        let bytes = NotarisationMessage::new(payload, &key("Alice")).encode();
        assert_eq!(violated_rule(NotarisationMessage::decode(&bytes)).is_none(), is_valid);
    }
}

#[test]
fn responses_are_decoded_up_to_their_limits() {
    use NotarisationResponse::{Refused, Signed};
    let tx = payment().id();
    let signature = sign_transaction(&key("Notary"), &tx);
    for excess in [0, 1] {
        let spent = states(MAX_INPUTS + MAX_REFERENCES + excess);
        let consumed = spent.zip(std::iter::repeat(ConsumingTx::new(tx, false))).collect();
        let text = "x".repeat(MAX_REASON_BYTES + excess);
        let responses = [
            Signed(vec![signature.clone(); MAX_SIGNATURES + excess]),
            Refused(NotaryError::Conflict { tx, consumed }),
            Refused(NotaryError::TransactionInvalid(text.clone())),
            Refused(NotaryError::RequestSignatureInvalid(text.clone())),
            Refused(NotaryError::General(text)),
        ];
        for (index, response) in responses.iter().enumerate() {
            // The version tag is added here, because `encode` would truncate the text.
            let bytes = canonical::encode(&(0_u8, response));
            let rule = violated_rule(NotarisationResponse::decode(&bytes));
            assert_eq!(rule.is_some(), excess > 0, "response {index}: {rule:?}");
        }
    }
}

//! What the thief of a replaced key can no longer do, and what its owner still can.

use quorate_identity::{
    AccountId, CertificateAuthority, DepositKey, FreshKeys, PublicKey, SecureHash, SigningKey,
};
use quorate_ledger::SignaturePolicy::{All, AllBut};
use quorate_ledger::network::{KeySuccession, KeySuccessions, SignedKeySuccession};
use quorate_ledger::verifier::{InvalidTransaction, Request};
use quorate_ledger::{
    BuildError, Command, ComponentGroup, FilteredTransaction, NetworkBasis, NotarisationMessage,
    NotarisationPayload, NotaryError, SignedTransaction, StateRef, TearOffError,
    TransactionBuilder, TransactionSignature, WireTransaction, notary_change, try_sign_transaction,
};

use crate::host::{Node, proposal};
use crate::sample::{coin, command, issue, key, party, payment, public, signed, window};

fn fresh_keys(owner: &str, secret: &str) -> FreshKeys {
    FreshKeys::new(public(owner), &DepositKey::from_key_pair(&key(secret)))
}

/// Each is a party, with the names of its replaced key and of its new one.
fn successions(all: &[(&str, &str, &str)]) -> KeySuccessions {
    let ca = CertificateAuthority::development();
    let mut signed: Vec<SignedKeySuccession> = Vec::new();
    for (number, (name, old, new)) in (1..).zip(all) {
        let content = KeySuccession {
            number,
            previous: signed.last().map_or(SecureHash::ZERO, SignedKeySuccession::hash),
            party: party(name),
            signing_key: public(new),
            link_secrets: vec![fresh_keys(name, old).link_secret().clone()],
        };
        signed.push(SignedKeySuccession::sign(content, ca.root_identity()).unwrap());
    }
    KeySuccessions::from_stored(signed).unwrap()
}

const ALICE: (&str, &str, &str) = ("Alice", "Alice", "Alice 2");
const BANK: (&str, &str, &str) = ("Bank", "Bank", "Bank 2");

fn node(all: &[(&str, &str, &str)]) -> Node {
    let mut node = Node::new();
    node.key_successions = successions(all);
    node
}

fn basis(node: &Node, builder: &TransactionBuilder) -> NetworkBasis {
    let count = node.key_successions.count();
    let signing_keys = node.key_successions.signing_keys(&builder.party_signers(), count);
    NetworkBasis { key_successions: count, signing_keys, ..NetworkBasis::default() }
}

fn build(node: &Node, builder: TransactionBuilder) -> WireTransaction {
    let basis = basis(node, &builder);
    builder.basis(basis).build([7; 32]).unwrap()
}

/// Builds a transaction that names Bank as a stale signer.
fn build_confirming(node: &Node, builder: TransactionBuilder) -> WireTransaction {
    let basis = NetworkBasis { stale_signers: [public("Bank")].into(), ..basis(node, &builder) };
    builder.basis(basis).build([7; 32]).unwrap()
}

fn successor(name: &str, replaced: &PublicKey) -> SigningKey {
    SigningKey::from(key(name)).for_replaced(replaced.clone())
}

fn sign(wire: &WireTransaction, keys: &[SigningKey]) -> SignedTransaction {
    let signatures = keys.iter().map(|key| try_sign_transaction(key, &wire.id()).unwrap());
    SignedTransaction::new(wire.clone(), signatures).unwrap()
}

fn refusal(node: &Node, request: Request<'_>) -> InvalidTransaction {
    *node.verify(request).unwrap_err().reason
}

/// Alice pays the bank's issuance, which every [`Node`] has stored.
fn paying() -> TransactionBuilder {
    TransactionBuilder::new(party("Notary"))
        .add_input(StateRef::new(issue(100).id(), 0))
        .add_output(coin(100, "Bob"))
        .add_command(command("coin.Move", "Alice"))
}

#[test]
fn only_the_latest_signing_key_signs_for_each_replaced_key() {
    let node = node(&[ALICE, ("Alice", "Alice 2", "Alice 3")]);
    let old = SigningKey::from(key("Alice"));
    let fresh = |secret| {
        let keys = fresh_keys("Alice", secret);
        keys.signing_key(&keys.create(&public("Alice"), &[1; 32]).unwrap()).unwrap()
    };
    let proposed_by = |signer: &PublicKey| {
        let builder = TransactionBuilder::new(party("Notary")).time_window(window(1, 2));
        let command = Command::new("coin.Issue", [signer.clone()]);
        build(&node, builder.add_output(coin(1, "Bob")).add_command(command))
    };
    for stolen in [old.for_account(AccountId([1; 16])), fresh("Alice"), fresh("Alice 2"), old] {
        let replaced = stolen.public().clone();
        let wire = proposed_by(&replaced);
        assert_eq!(WireTransaction::decode(wire.as_bytes()).unwrap().signing_keys().len(), 1);
        node.verify(proposal(&sign(&wire, &[successor("Alice 3", &replaced)]))).unwrap();
        let relabelled = |other: SigningKey| {
            let signature = try_sign_transaction(&other, &wire.id()).unwrap();
            let signature = TransactionSignature { by: replaced.clone(), ..signature };
            SignedTransaction::new(wire.clone(), [signature]).unwrap()
        };
        for forged in [
            sign(&wire, &[stolen]),
            sign(&wire, &[successor("Alice 2", &replaced)]),
            relabelled(key("Alice 3").into()),
            relabelled(successor("Alice 3", &public("Alice").for_account(AccountId([2; 16])))),
        ] {
            let reason = refusal(&node, proposal(&forged));
            assert!(matches!(reason, InvalidTransaction::Signatures(_)), "{reason}");
        }
    }
    let current = fresh("Alice 3");
    let wire = proposed_by(current.public());
    assert!(wire.signing_keys().is_empty(), "a new fresh key must not reveal its host");
    node.verify(proposal(&sign(&wire, &[current]))).unwrap();
}

#[test]
fn builder_cannot_choose_the_signing_keys() {
    let node = node(&[ALICE]);
    let alice = public("Alice");
    for (listed, signer) in
        [(None, key("Alice").into()), (Some("Mallory"), successor("Mallory", &alice))]
    {
        let signing_keys = listed.map(|name| (alice.clone(), public(name))).into_iter().collect();
        let basis = NetworkBasis { signing_keys, ..basis(&node, &paying()) };
        let tx = sign(&paying().basis(basis).build([7; 32]).unwrap(), &[signer]);
        let tx = tx.sign(&key("Notary")).unwrap();
        tx.verify_required_signatures().unwrap();
        let reason = refusal(&node, Request { signatures: &All, ..proposal(&tx) });
        assert!(matches!(reason, InvalidTransaction::WrongSigningKeys), "{reason}");
    }
    let signing_keys = [(public("Notary"), public("Mallory"))].into();
    let built = paying().basis(NetworkBasis { signing_keys, ..Default::default() }).build([7; 32]);
    assert_eq!(built, Err(BuildError::UnneededSigningKey(public("Notary"))));
}

#[test]
fn earlier_transaction_stays_valid_only_if_it_is_notarised() {
    let mut node = node(&[ALICE]);
    let proposed = signed(payment(), &["Alice"]);
    assert!(matches!(refusal(&node, proposal(&proposed)), InvalidTransaction::CutOff(1)));
    let notarised = proposed.sign(&key("Notary")).unwrap();
    node.verify(proposal(&notarised)).unwrap();
    node.verify(Request { signatures: &All, ..proposal(&notarised) }).unwrap();
    // A validating notary leaves the decision to its marker.
    node.own_key = public("Notary");
    node.verify(proposal(&proposed)).unwrap();
}

#[test]
fn unknown_key_succession_is_rejected() {
    let wire = build(&node(&[ALICE]), paying());
    let tx = sign(&wire, &[successor("Alice 2", &public("Alice"))]);
    let reason = refusal(&Node::new(), proposal(&tx));
    assert!(matches!(reason, InvalidTransaction::UnknownKeySuccession(1)), "{reason}");
}

#[test]
fn stale_issuance_needs_its_signer_in_a_command_of_its_application() {
    let mut node = node(&[BANK]);
    let state = issue(100).output(0).unwrap();
    let verdict = |node: &Node, builder| {
        let tx = SignedTransaction::unsigned(build_confirming(node, builder));
        let policy = AllBut(tx.missing_signers().into_iter().collect());
        node.verify(Request { signatures: &policy, ..proposal(&tx) }).map_err(|it| *it.reason)
    };
    let referring = TransactionBuilder::new(party("Notary"))
        .add_reference(&state)
        .add_output(coin(1, "Bob"))
        .add_command(command("coin.Issue", "Bob"));
    let moving = notary_change::builder(std::slice::from_ref(&state), &party("Other")).unwrap();
    let attested = paying().add_command(command("oracle.Attest", "Bank"));
    for builder in [paying(), referring, moving, attested] {
        let reason = verdict(&node, builder).unwrap_err();
        assert!(matches!(reason, InvalidTransaction::StaleIssuance(..)), "{reason}");
    }
    let confirmed = paying().add_command(command("coin.Confirm", "Bank"));
    verdict(&node, confirmed.clone()).unwrap();

    node.own_key = public("Bank");
    let reason = verdict(&node, confirmed.clone()).unwrap_err();
    assert!(matches!(reason, InvalidTransaction::ForgedIssuance(_)), "{reason}");
    // A non-validating notary signs whatever signatures are missing.
    let notarised = signed(build_confirming(&node, confirmed.clone()), &["Alice", "Notary"]);
    let policy = AllBut(vec![public("Bank")]);
    let reason = refusal(&node, Request { signatures: &policy, ..proposal(&notarised) });
    assert!(matches!(reason, InvalidTransaction::ForgedIssuance(_)), "{reason}");
    node.vault.push(state.reference);
    verdict(&node, confirmed).unwrap();

    // It was spent before the key succession.
    let history = signed(payment(), &["Alice", "Notary"]);
    node.verify(Request { signatures: &All, ..proposal(&history) }).unwrap();
}

#[test]
fn key_that_may_sign_a_tear_off_confirms_no_stale_issuance() {
    let node = node(&[BANK]);
    let bank = public("Bank");
    let attested = || paying().add_command(command("coin.Attest", "Bank"));
    let tear_off = |wire: &WireTransaction, group| {
        FilteredTransaction::build(wire, |component| component.group() == group).unwrap()
    };

    let unmarked = build(&node, attested());
    tear_off(&unmarked, ComponentGroup::Commands).check_not_confirming(&bank).unwrap();
    let tx = SignedTransaction::unsigned(unmarked);
    let policy = AllBut(tx.missing_signers().into_iter().collect());
    let reason = refusal(&node, Request { signatures: &policy, ..proposal(&tx) });
    assert!(matches!(reason, InvalidTransaction::StaleIssuance(..)), "{reason}");

    let marked = WireTransaction::decode(build_confirming(&node, attested()).as_bytes()).unwrap();
    let check = |group| tear_off(&marked, group).check_not_confirming(&bank);
    assert_eq!(check(ComponentGroup::Commands), Err(TearOffError::Confirming(bank.clone())));
    let hidden = TearOffError::Hidden(ComponentGroup::SigningKeys);
    assert_eq!(check(ComponentGroup::Outputs), Err(hidden));
}

#[test]
fn issuance_to_another_party_is_notarised() {
    let issuing = |owner| {
        let builder = TransactionBuilder::new(party("Notary")).add_output(coin(1, owner));
        let builder = builder.add_command(command("coin.Issue", "Bank"));
        builder.submitter(public("Bank")).build([7; 32]).unwrap()
    };
    let [own, foreign] = ["Bank", "Alice"].map(issuing);
    assert!(!own.needs_notary() && foreign.needs_notary());
    assert!(successions(&[BANK]).is_stale(&own));
    assert!(!successions(&[BANK]).is_stale(&foreign) && !successions(&[ALICE]).is_stale(&own));
}

#[test]
fn notary_sees_the_count_and_checks_the_requester() {
    let node = node(&[ALICE]);
    let wire = build(&node, paying());
    let validate = |payload: &NotarisationPayload, key: SigningKey, known: &KeySuccessions| {
        let request_signature = payload.request().try_sign(&key).unwrap();
        let message = NotarisationMessage { payload: payload.clone(), request_signature };
        message.validate(&party("Notary"), &party("Alice"), known).map(drop)
    };
    let known = &node.key_successions;
    let owner = || successor("Alice 2", &public("Alice"));
    let current = NotarisationPayload::filtered(&wire).unwrap();
    assert_eq!(current.key_successions(), Some(1));
    assert_eq!(validate(&current, owner(), known), Ok(()));
    assert!(validate(&current, owner(), &KeySuccessions::default()).unwrap_err().is_transient());
    let cancellation = NotarisationPayload::Cancellation { tx: wire.id(), notary: party("Notary") };
    for payload in [&current, &cancellation] {
        let refusal = validate(payload, key("Alice").into(), known);
        assert!(matches!(refusal, Err(NotaryError::RequestSignatureInvalid(_))), "{refusal:?}");
    }
    let hidden =
        FilteredTransaction::build(&wire, |it| it.group() != ComponentGroup::KeySuccessions);
    let refusal = validate(&NotarisationPayload::Filtered(hidden.unwrap()), owner(), known);
    assert!(matches!(refusal, Err(NotaryError::TransactionInvalid(_))), "{refusal:?}");
    // A member could otherwise stop the whole network.
    let sabotage = build(&node, paying().add_input(StateRef::cut_off_marker(1)));
    let refusal = validate(&NotarisationPayload::filtered(&sabotage).unwrap(), owner(), known);
    assert!(matches!(refusal, Err(NotaryError::TransactionInvalid(_))), "{refusal:?}");
}

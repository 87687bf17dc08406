//! Contract verification and notary changes.

use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::{
    Attachment, AttachmentId, BuildError, Command, Contract, ContractRegistry, ContractViolation,
    LedgerTransaction, ResolutionError, StateAndRef, StateRef, TransactionBuilder,
    TransactionState, VerificationError, WireTransaction, limits::MAX_ATTACHMENT_BYTES,
    notary_change,
};

use crate::host::Stub;
use crate::sample::{Coin, CoinContract, code, coin, command, full, issue, party, payment, public};

fn contracts() -> ContractRegistry {
    let mut contracts = ContractRegistry::new();
    contracts.register(Arc::new(CoinContract)).unwrap();
    contracts
}

fn resolve(wire: WireTransaction) -> LedgerTransaction {
    let issued = issue(100);
    let state = |reference: &StateRef| {
        issued.output(reference.index).filter(|_| reference.tx == issued.id())
    };
    LedgerTransaction::resolve(wire, |reference| Some(state(reference)?.state), |_| None).unwrap()
}

fn pay(output: TransactionState, signer: &str) -> WireTransaction {
    TransactionBuilder::new(party("Notary"))
        .add_input(StateRef::new(issue(100).id(), 0))
        .add_command(command("coin.Move", signer))
        .add_output(output)
        .build([9; 32])
        .unwrap()
}

/// Assigns the state to the notary "Other".
fn moved(state: TransactionState) -> TransactionState {
    let notary = party("Other");
    TransactionState { notary, ..state }
}

fn rejection_reason(wire: WireTransaction) -> String {
    match resolve(wire).verify(&contracts()) {
        Err(VerificationError::ContractRejected { source, .. }) => source.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn contracts_accept_and_reject() {
    assert_eq!(resolve(issue(5)).verify(&contracts()), Ok(()));
    assert_eq!(resolve(payment()).verify(&contracts()), Ok(()));
    let reason = rejection_reason(pay(coin(101, "Bob"), "Alice"));
    assert_eq!(reason, "coins must be neither created nor destroyed");
    let reason = rejection_reason(pay(coin(100, "Bob"), "Bob"));
    assert_eq!(reason, "every owner signs");
    // An output that has the coin type but invalid data.
    let mut broken = coin(100, "Bob");
    broken.data = vec![1];
    assert!(rejection_reason(pay(broken, "Alice")).contains("cannot decode the data"));
}

#[test]
fn state_type_is_scoped_to_its_contract() {
    // The type's name alone does not make an output count as a coin, so the sum does not add up.
    let mut fake = coin(100, "Bob");
    fake.contract.name = "anything.Goes".into();
    let mut contracts = contracts();
    struct Anything;
    impl Contract for Anything {
        fn name(&self) -> &str {
            "anything.Goes"
        }
        fn code(&self) -> SecureHash {
            crate::sample::code()
        }
        fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
            Ok(())
        }
    }
    contracts.register(Arc::new(Anything)).unwrap();
    let error = resolve(pay(fake, "Alice")).verify(&contracts).unwrap_err();
    assert!(matches!(error, VerificationError::ContractRejected { .. }));
}

#[test]
fn unknown_contract_or_code_is_reported() {
    let tx = resolve(payment());
    let error = tx.verify(&ContractRegistry::new()).unwrap_err();
    let name = "coin.Coin".into();
    assert_eq!(error, VerificationError::UnknownContract { name });
    let mut newer = coin(100, "Bob");
    let newer_code = SecureHash::sha256(b"newer");
    newer.contract.code = newer_code;
    let wire = pay(newer.clone(), "Alice");
    let tx = LedgerTransaction::resolve(wire, |_| Some(newer.clone()), |_| None).unwrap();
    let error = tx.verify(&contracts()).unwrap_err();
    assert!(
        matches!(error, VerificationError::CodeMismatch { code, .. } if code == newer_code),
        "{error}"
    );
    assert!(contracts().register(Arc::new(CoinContract)).is_err());
}

#[test]
fn missing_dependencies_are_listed() {
    let unknown = LedgerTransaction::resolve(full(), |_| None, |_| None).unwrap_err();
    assert!(matches!(unknown, ResolutionError::States { missing, .. } if missing.len() == 5));
    let paper = AttachmentId::of(b"the contract on paper");
    let unknown =
        LedgerTransaction::resolve(full(), |_| Some(coin(1, "Bob")), |_| None).unwrap_err();
    assert!(matches!(unknown, ResolutionError::Attachments { missing, .. } if missing == [paper]));
    // An attachment that does not match the requested hash is rejected.
    let other = |_: &AttachmentId| Some(Attachment::new(b"something else".as_slice()).unwrap());
    assert!(LedgerTransaction::resolve(full(), |_| Some(coin(1, "Bob")), other).is_err());
    let paper =
        |_: &AttachmentId| Some(Attachment::new(b"the contract on paper".as_slice()).unwrap());
    let tx = LedgerTransaction::resolve(full(), |_| Some(coin(1, "Bob")), paper).unwrap();
    assert_eq!(tx.attachments()[0].content().unwrap(), b"the contract on paper");
}

#[test]
fn inputs_of_another_notary_are_rejected() {
    let stray = moved(coin(100, "Alice"));
    let tx = LedgerTransaction::resolve(payment(), |_| Some(stray.clone()), |_| None).unwrap();
    let error = tx.verify(&contracts()).unwrap_err();
    assert!(matches!(error, VerificationError::NotaryMismatch { .. }));
}

#[test]
fn notary_change_alters_only_the_notary() {
    let issued = issue(100);
    let from = issued.output(0).unwrap();
    let wire = notary_change::builder(std::slice::from_ref(&from), &party("Other"))
        .and_then(|it| it.submitter(party("Alice").owning_key).build([5; 32]))
        .unwrap();
    assert!(wire.is_notary_change());
    assert_eq!(wire.notary(), Some(&party("Notary")));
    assert_eq!(wire.outputs()[0], moved(from.state.clone()));
    let signers = ["Alice", "Notary"].map(public);
    assert_eq!(wire.required_signers(), signers.into());
    assert_eq!(WireTransaction::decode(&wire.encode()).unwrap(), wire);
    // No contract is run.
    assert_eq!(resolve(wire).verify(&ContractRegistry::new()), Ok(()));

    let change = |output: TransactionState, signer: &str| {
        TransactionBuilder::new(party("Notary"))
            .add_input(from.reference)
            .add_output(output)
            .add_command(command(Command::NOTARY_CHANGE, signer).with_data(&party("Other")))
            .build([6; 32])
    };
    // A notary change can neither change the owner nor omit the owner's signature.
    for (owner, signer) in [("Bob", "Alice"), ("Alice", "Bob")] {
        let wire = change(moved(coin(100, owner)), signer).unwrap();
        let error = resolve(wire).verify(&ContractRegistry::new()).unwrap_err();
        assert!(matches!(error, VerificationError::NotaryChange(_)));
    }
    let with_outsider = Command::new(Command::NOTARY_CHANGE, ["Alice", "Bob"].map(public));
    let wire = TransactionBuilder::new(party("Notary"))
        .add_input(from.reference)
        .add_output(moved(from.state.clone()))
        .add_command(with_outsider.with_data(&party("Other")))
        .build([6; 32]);
    let error = resolve(wire.unwrap()).verify(&ContractRegistry::new()).unwrap_err();
    assert!(error.to_string().contains("is not a participant"), "{error}");
    let unchanged = change(coin(100, "Alice"), "Alice");
    assert!(matches!(unchanged, Err(BuildError::NotaryChange(_))));
    assert!(
        notary_change::builder(&[], &party("Other"))
            .and_then(|it| it.submitter(party("Alice").owning_key).build([0; 32]))
            .is_err()
    );
    assert!(
        notary_change::builder(std::slice::from_ref(&from), &party("Notary"))
            .and_then(|it| it.submitter(party("Alice").owning_key).build([0; 32]))
            .is_err()
    );
    let other = StateAndRef::new(moved(coin(1, "Bob")), StateRef::new(issued.id(), 9));
    assert!(
        notary_change::builder(&[from.clone(), other], &party("Third"))
            .and_then(|it| it.submitter(party("Alice").owning_key).build([0; 32]))
            .is_err()
    );

    // A notary change command cannot be combined with other commands to bypass contract
    // verification.
    let smuggled = TransactionBuilder::new(party("Notary"))
        .add_input(from.reference)
        .add_output(moved(coin(100, "Bob")))
        .add_command(command("coin.Move", "Alice"))
        .add_command(command(Command::NOTARY_CHANGE, "Alice").with_data(&party("Other")))
        .build([6; 32]);
    assert!(matches!(smuggled, Err(BuildError::NotaryChange(_))));
}

#[test]
fn contract_sees_every_part_of_the_transaction() {
    let wire = full();
    let paper = Attachment::new(b"the contract on paper".as_slice()).unwrap();
    let state = |reference: &StateRef| Some(coin(reference.index.into(), "Bob"));
    let tx = LedgerTransaction::resolve(wire.clone(), state, |_| Some(paper.clone())).unwrap();
    assert_eq!(
        (tx.id(), tx.notary(), tx.time_window()),
        (wire.id(), wire.notary(), wire.time_window())
    );
    assert!(tx.references().iter().map(|state| &state.reference).eq(wire.references()));
    let amounts = |coins: Vec<Coin>| Vec::from_iter(coins.iter().map(|coin| coin.amount));
    assert_eq!(amounts(tx.inputs_of().unwrap()), [1, 2, 3]);
    assert_eq!(amounts(tx.references_of().unwrap()), [4, 5]);
    assert_eq!(amounts(tx.outputs_of().unwrap()), [30, 70]);
    assert_eq!(tx.commands_starting_with("coin.").len(), 2);
    assert_eq!(tx.commands_starting_with("coin.N"), [&wire.commands()[1]]);
    assert_eq!(tx.signers_of("coin.Note"), [&public("Carol")].into());
}

#[test]
fn single_command_must_occur_exactly_once() {
    let mut builder = TransactionBuilder::new(party("Notary")).add_output(coin(1, "Bob"));
    for (kind, signer) in [("coin.Issue", "Bank"), ("coin.Note", "Alice"), ("coin.Note", "Bob")] {
        builder = builder.add_command(command(kind, signer));
    }
    let tx = resolve(builder.build([1; 32]).unwrap());
    assert_eq!(tx.single_command("coin.Issue"), Ok(&command("coin.Issue", "Bank")));
    assert!(tx.single_command("coin.Move").is_err());
    assert!(tx.single_command("coin.Note").is_err());
}

#[test]
fn registry_keeps_versions_apart() {
    let version_2 = Stub("coin.Coin", || Ok(()));
    // Recorded states contain the default code, so it must never change.
    assert_eq!(version_2.code(), SecureHash::sha256(b"quorate contract coin.Coin"));
    assert_eq!(CoinContract.predecessors(), []);
    let mut contracts = contracts();
    contracts.register(Arc::new(version_2)).unwrap();
    let mut codes = [code(), version_2.code()];
    codes.sort();
    assert_eq!(Vec::from_iter(contracts.iter().map(|contract| contract.code())), codes);

    let mut unknown = version_2.state().contract;
    unknown.code = SecureHash::ZERO;
    let text = contracts.convert(&coin(1, "Bob"), &unknown).unwrap_err().to_string();
    assert!(text.contains(&format!("installed: {}, {}", codes[0], codes[1])), "{text}");
}

#[test]
fn attachment_size_is_limited() {
    assert!(Attachment::new(vec![0; MAX_ATTACHMENT_BYTES + 1]).is_err());
}

//! Tests of the one-code rule, contract upgrades and retirement.

use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::contract_policy::{ContractPolicy, Retirement, RetirementError};
use quorate_ledger::contract_upgrade::{self, UpgradeError};
use quorate_ledger::network::NetworkParameters;
use quorate_ledger::{
    Command, Contract, ContractRegistry, ContractViolation, LedgerTransaction, StateRef, Timestamp,
    TransactionBuilder, TransactionState, UpgradedState, VerificationError, WireTransaction,
};
use serde_json::json;

use crate::sample::*;

/// A version that counts in hundredths, and needs the bank's consent to an upgrade.
struct Version2;

impl Contract for Version2 {
    fn name(&self) -> &str {
        "coin.Coin"
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        CoinContract.verify(tx)
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        vec![code()]
    }

    fn upgrade(&self, state: &TransactionState) -> Result<UpgradedState, ContractViolation> {
        let mut coin: Coin = state.read()?;
        ContractViolation::require(coin.amount > 0, "empty")?;
        if coin.amount == 13 {
            coin.owner = public("Vendor");
        }
        coin.amount *= 100;
        Ok(UpgradedState::new(&coin).signed_by(public("Bank")))
    }
}

fn contracts() -> ContractRegistry {
    let mut contracts = ContractRegistry::new();
    contracts.register(Arc::new(CoinContract)).unwrap();
    contracts.register(Arc::new(Version2)).unwrap();
    contracts
}

fn new_coin(amount: u64, owner: &str) -> TransactionState {
    let mut state = coin(amount, owner);
    state.contract.code = Version2.code();
    state
}

fn spend(output: TransactionState, kind: &str, signers: &[&str]) -> TransactionBuilder {
    TransactionBuilder::new(party("Notary"))
        .add_input(StateRef::new(tx_id(b"input"), 0))
        .add_output(output)
        .add_command(Command::new(kind, signers.iter().map(|name| public(name))))
}

fn resolve(wire: WireTransaction, input: &TransactionState) -> LedgerTransaction {
    LedgerTransaction::resolve(wire, |_| Some(input.clone()), |_| None).unwrap()
}

fn upgrade_at(seconds: i64) -> LedgerTransaction {
    let old = issue(5).output(0).unwrap();
    let new = Version2.upgrade(&old.state).unwrap();
    let now = Timestamp::from_seconds(seconds);
    let wire = contract_upgrade::builder(&[(old, new)], Version2.code(), now)
        .and_then(|it| it.submitter(party("Alice").owning_key).build([1; 32]));
    resolve(wire.unwrap(), &coin(5, "Alice"))
}

#[test]
fn outputs_keep_the_code_of_the_inputs() {
    let moved = spend(new_coin(5, "Bob"), "coin.Move", &["Alice"]);
    let disguised = moved.clone().add_command(command(Command::CONTRACT_UPGRADE, "Alice"));
    for builder in [moved, disguised] {
        let wire = builder.build([1; 32]).unwrap();
        resolve(wire.clone(), &new_coin(5, "Alice")).verify(&contracts()).unwrap();
        let mixed = resolve(wire, &coin(5, "Alice"));
        let error = mixed.verify(&contracts()).unwrap_err();
        assert!(matches!(error, VerificationError::MixedCodes { .. }));
    }
}

#[test]
fn upgrade_follows_the_new_contract() {
    use UpgradeError::*;
    upgrade_at(0).verify(&contracts()).unwrap();
    let old = coin(5, "Alice");
    let new = new_coin(500, "Alice");
    let both = ["Alice", "Bank"];
    let untimed = |output, signers: &[&str]| spend(output, Command::CONTRACT_UPGRADE, signers);
    let to = |output, signers: &[&str]| untimed(output, signers).time_window(window(0, 3600));
    let valid = || to(new.clone(), &both);
    let mut foreign = old.clone();
    foreign.contract.name = "coin.Other".into();
    for (input, builder, expected) in [
        (&old, valid(), Ok(())),
        (&old, to(new_coin(501, "Alice"), &both), Err(Output(0))),
        (&old, to(new_coin(500, "Bank"), &both), Err(Output(0))),
        (&old, to(new.clone(), &["Bank"]), Err(Signer(0))),
        (&old, to(new.clone(), &["Alice"]), Err(Signer(0))),
        (&old, to(new.clone(), &["Alice", "Bank", "Bob"]), Err(UnneededSigner)),
        (&old, valid().add_output(new.clone()), Err(Shape)),
        (&old, valid().time_window(window(0, 3601)), Err(TimeWindow)),
        (&old, untimed(new.clone(), &both), Err(TimeWindow)),
        (&new, to(coin(500, "Alice"), &both), Err(NotPredecessor(new.contract.clone()))),
        (&foreign, valid(), Err(NotPredecessor(foreign.contract.clone()))),
        (&coin(0, "Alice"), valid(), Err(Refused("empty".into()))),
        (&coin(13, "Alice"), valid(), Err(Participants)),
    ] {
        let tx = resolve(builder.build([1; 32]).unwrap(), input);
        assert_eq!(tx.verify(&contracts()), expected.map_err(Into::into));
    }
}

#[test]
fn retirement_keeps_history_and_timely_upgrades() {
    let old = coin(100, "Alice");
    let paid = resolve(payment(), &old);
    let contract = old.contract.clone();
    let referring = TransactionBuilder::new(party("Notary"))
        .add_reference(StateRef::new(tx_id(b"reference"), 0))
        .add_output(new_coin(1, "Bob"))
        .add_command(command("coin.Issue", "Bank"));
    let referring = resolve(referring.build([1; 32]).unwrap(), &old);
    let mut retired = Retirement::new(code());
    for tx in [&paid, &referring, &resolve(issue(1), &old)] {
        retired.check(tx, false).unwrap();
        assert_eq!(retired.check(tx, true), Err(RetirementError::Retired(contract.clone())));
    }
    retired.check(&upgrade_at(9_000), true).unwrap();
    let onto_retired = Retirement::new(Version2.code()).check(&upgrade_at(0), true);
    assert!(matches!(onto_retired, Err(RetirementError::Retired(_))));

    let deadline = Timestamp::from_seconds(5_000);
    retired.upgrade_deadline = Some(deadline);
    retired.check(&paid, false).unwrap();
    retired.check(&upgrade_at(5_000), true).unwrap();
    let late = retired.check(&upgrade_at(9_000), false);
    assert_eq!(late, Err(RetirementError::Deadline(contract.clone(), deadline)));

    retired.refuse_history = true;
    for tx in [&paid, &upgrade_at(0)] {
        assert_eq!(retired.check(tx, false), Err(RetirementError::Refused(contract.clone())));
    }
}

#[test]
fn encoding_of_the_contract_policy_is_stable() {
    let mut parameters = NetworkParameters::initial(Vec::new(), Timestamp::from_seconds(0));
    // The two lists of the policy come last.
    let start = parameters.encode().strip_suffix(&[0; 8]).unwrap().to_vec();

    let policy = |app: &str| -> ContractPolicy {
        let retired = json!({ "code": code(), "upgradeDeadline": Timestamp::from_micros(7) });
        let policy = json!({ "trusted": { app: { "codes": [code()] } }, "retired": [retired] });
        serde_json::from_value(policy).unwrap()
    };
    parameters.contracts = policy("c");
    let one = [1, 0, 0, 0];
    let hash = *code().as_bytes();
    let trusted = [&one[..], &one, b"c", &one, &hash, &[0; 4]].concat();
    let retired = [&one[..], &hash, &[1], &7_i64.to_le_bytes(), &[0]].concat();
    assert_eq!(parameters.encode(), [start, trusted, retired].concat());
    assert_eq!(NetworkParameters::decode(&parameters.encode()).unwrap(), parameters);
    for impossible in ["quorate", "", "Cash", "my-app", "cash.Cash"] {
        parameters.contracts = policy(impossible);
        let error = NetworkParameters::decode(&parameters.encode()).unwrap_err();
        assert!(error.to_string().contains("cannot be trusted"), "{error}");
    }
}

//! Test fixtures: a small coin contract, parties with fixed keys, and sample transactions.

use std::fmt::Debug;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{KeyPair, Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::{
    AttachmentId, Command, Contract, ContractState, ContractViolation, DecodeError,
    LedgerTransaction, SignedTransaction, StateRef, TimeWindow, Timestamp, TransactionBuilder,
    TransactionState, TxId, WireTransaction,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) fn key(name: &str) -> KeyPair {
    KeyPair::ed25519_from_seed(SecureHash::sha256(name.as_bytes()).as_bytes())
}

pub(crate) fn public(name: &str) -> PublicKey {
    key(name).public().clone()
}

pub(crate) fn party(name: &str) -> Party {
    Party::new(X500Name::new(name, "Osaka", "JP").unwrap(), public(name))
}

pub(crate) fn tx_id(seed: &[u8]) -> TxId {
    TxId::new(SecureHash::sha256(seed))
}

pub(crate) fn window(from_seconds: i64, until_seconds: i64) -> TimeWindow {
    let [from, until] = [from_seconds, until_seconds].map(Timestamp::from_seconds);
    TimeWindow::between(from, until).unwrap()
}

#[track_caller]
pub(crate) fn assert_json_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(
    value: &T,
) {
    let json = serde_json::to_string(value).unwrap();
    assert_eq!(&serde_json::from_str::<T>(&json).unwrap(), value, "{json}");
}

/// Returns the rule that a well-formed encoding violates, or `None` if it was decoded.
#[track_caller]
pub(crate) fn violated_rule<T>(decoded: Result<T, DecodeError>) -> Option<String> {
    match decoded.err()? {
        DecodeError::Invalid { reason, .. } => Some(reason),
        other => panic!("{other}"),
    }
}

/// Returns a command that the party `signer` must sign.
pub(crate) fn command(kind: &str, signer: &str) -> Command {
    Command::new(kind, [public(signer)])
}

/// Overwrites the first occurrence of `old` in `bytes` with `new`, which has the same length.
pub(crate) fn overwrite(bytes: &mut [u8], old: &[u8], new: &[u8]) {
    let at = bytes.windows(old.len()).position(|window| window == old);
    bytes[at.unwrap()..][..old.len()].copy_from_slice(new);
}

pub(crate) fn code() -> SecureHash {
    SecureHash::sha256(b"coin contract")
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub(crate) struct Coin {
    pub(crate) amount: u64,
    pub(crate) owner: PublicKey,
}

impl ContractState for Coin {
    const TYPE: &'static str = "coin.Coin.State";
    const CONTRACT: &'static str = "coin.Coin";
    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

pub(crate) fn coin(amount: u64, owner: &str) -> TransactionState {
    let owner = public(owner);
    TransactionState::new(&Coin { amount, owner }, code(), party("Notary"))
}

/// A contract that requires a move to be signed by the owners and to preserve the total amount.
pub(crate) struct CoinContract;

impl Contract for CoinContract {
    fn name(&self) -> &str {
        Coin::CONTRACT
    }

    fn code(&self) -> SecureHash {
        code()
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        if !tx.commands_of("coin.Issue").is_empty() {
            return ContractViolation::require(tx.inputs().is_empty(), "an issue consumes nothing");
        }
        tx.single_command("coin.Move")?;
        let inputs = tx.inputs_of::<Coin>()?;
        let outputs = tx.outputs_of::<Coin>()?;
        let sum =
            |coins: &[Coin]| -> u128 { coins.iter().map(|coin| u128::from(coin.amount)).sum() };
        ContractViolation::require(
            sum(&inputs) == sum(&outputs),
            "coins must be neither created nor destroyed",
        )?;
        let signers = tx.signers_of("coin.Move");
        let signed = inputs.iter().all(|coin| signers.contains(&coin.owner));
        ContractViolation::require(signed, "every owner signs")
    }
}

/// Returns a transaction that issues a coin of this amount to Alice.
pub(crate) fn issue(amount: u64) -> WireTransaction {
    TransactionBuilder::new(party("Notary"))
        .add_output(coin(amount, "Alice"))
        .add_command(command("coin.Issue", "Bank"))
        .build([1; 32])
        .unwrap()
}

/// Returns a transaction in which Alice pays 30 of her 100 to Bob.
pub(crate) fn payment() -> WireTransaction {
    TransactionBuilder::new(party("Notary"))
        .add_input(StateRef::new(issue(100).id(), 0))
        .add_output(coin(30, "Bob"))
        .add_output(coin(70, "Alice"))
        .add_command(command("coin.Move", "Alice"))
        .build([2; 32])
        .unwrap()
}

pub(crate) fn signed(wire: WireTransaction, by: &[&str]) -> SignedTransaction {
    by.iter()
        .fold(SignedTransaction::unsigned(wire), |signed, name| signed.sign(&key(name)).unwrap())
}

/// Returns a transaction that uses every component group, with several components in most of them.
pub(crate) fn full() -> WireTransaction {
    let state = |n: u8| StateRef::new(tx_id(&[n]), u32::from(n));
    TransactionBuilder::new(party("Notary"))
        .add_input(state(1))
        .add_input(state(2))
        .add_input(state(3))
        .add_reference(state(4))
        .add_reference(state(5))
        .add_output(coin(30, "Bob"))
        .add_output(coin(70, "Alice"))
        .add_command(Command::new("coin.Move", ["Alice", "Bob"].map(public)))
        .add_command(command("coin.Note", "Carol").with_data("for tea"))
        .add_attachment(AttachmentId::of(b"the contract on paper"))
        .time_window(window(1_700_000_000, 1_700_000_060))
        .parameters(SecureHash::sha256(b"parameters"))
        .build([3; 32])
        .unwrap()
}

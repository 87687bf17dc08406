//! Tests of the cash and IOU contracts: a case for each rule, and property tests for the
//! conservation of cash.

#![allow(clippy::unwrap_used, clippy::panic)] // for test helpers

use std::collections::BTreeMap;
use std::error::Error;

use proptest::prelude::*;
use quorate_cash::{Amount, Cash, CashApp, Currency, Iou, IssuanceReference, Token, cash, iou};
use quorate_flow::App;
use quorate_identity::{KeyPair, Party, PublicKey, SecureHash};
use quorate_ledger::{
    Command, ContractRegistry, ContractState, LedgerTransaction, StateRef, TransactionBuilder,
    TransactionState, TxId, UniqueId,
};

fn party(name: &str) -> Party {
    let seed = SecureHash::sha256(name.as_bytes());
    let key = KeyPair::ed25519_from_seed(seed.as_bytes());
    let name = format!("O={name}, L=London, C=GB");
    Party::new(name.parse().unwrap(), key.public().clone())
}

fn key(name: &str) -> PublicKey {
    party(name).owning_key
}

fn token(issuer: &str, reference: u8, currency: &str) -> Token {
    Token {
        currency: currency.parse().unwrap(),
        issuer: party(issuer),
        reference: IssuanceReference::new([reference]).unwrap(),
    }
}

fn gbp() -> Token {
    token("Bank", 1, "GBP")
}

fn contracts() -> ContractRegistry {
    let mut contracts = ContractRegistry::new();
    for contract in CashApp.contracts() {
        contracts.register(contract).unwrap();
    }
    contracts
}

fn code(contract: &str) -> SecureHash {
    let contracts = contracts();
    let contract = contracts.iter().find(|known| known.name() == contract);
    contract.unwrap().code()
}

fn on_ledger<S: ContractState>(state: &S) -> TransactionState {
    TransactionState::new(state, code(S::CONTRACT), party("Notary"))
}

/// A builder for test transactions.
#[derive(Clone, Default)]
struct Tx {
    inputs: Vec<TransactionState>,
    outputs: Vec<TransactionState>,
    commands: Vec<Command>,
}

impl Tx {
    fn input<S: ContractState>(mut self, state: &S) -> Self {
        self.inputs.push(on_ledger(state));
        self
    }

    fn output<S: ContractState>(mut self, state: &S) -> Self {
        self.outputs.push(on_ledger(state));
        self
    }

    fn command(mut self, command: Command) -> Self {
        self.commands.push(command);
        self
    }

    /// Runs the contracts, and returns the reason if they reject the transaction.
    fn rejection(&self) -> Option<String> {
        let mut builder = TransactionBuilder::new(party("Notary"));
        let mut known = BTreeMap::new();
        for (index, state) in (0..).zip(&self.inputs) {
            let reference = StateRef::new(TxId::new(SecureHash::sha256(b"earlier")), index);
            known.insert(reference, state.clone());
            builder = builder.add_input(reference);
        }
        for output in &self.outputs {
            builder = builder.add_output(output.clone());
        }
        for command in &self.commands {
            builder = builder.add_command(command.clone());
        }
        let wire = match builder.build([7; 32]) {
            Ok(wire) => wire,
            Err(error) => return Some(error.to_string()),
        };
        let resolved =
            LedgerTransaction::resolve(wire, |reference| known.get(reference).cloned(), |_| None);
        let error = resolved.unwrap().verify(&contracts()).err()?;
        Some(error.source().unwrap_or(&error).to_string())
    }
}

/// Verifies each transaction and checks that its error contains the expected text. `""` expects
/// success.
fn check(cases: Vec<(&str, Tx, &str)>) {
    for (name, tx, expected) in cases {
        match (tx.rejection(), expected) {
            (None, "") => {}
            (None, _) => panic!("{name}: accepted"),
            (Some(reason), "") => panic!("{name}: {reason}"),
            (Some(reason), expected) => {
                assert!(reason.contains(expected), "{name}: {reason}");
            }
        }
    }
}

fn alice(quantity: i64) -> Cash {
    gbp().held_by(&party("Alice"), quantity)
}

fn bob(quantity: i64) -> Cash {
    gbp().held_by(&party("Bob"), quantity)
}

fn move_by(names: &[&str]) -> Command {
    cash::move_command(names.iter().map(|name| key(name)))
}

/// Returns a transaction with the command that issues the bank's pounds.
fn gbp_issue() -> Tx {
    Tx::default().command(cash::issue_command(&gbp()))
}

/// Returns a transaction in which Alice signs a move of her ten pence.
fn alice_moves_ten() -> Tx {
    Tx::default().input(&alice(10)).command(move_by(&["Alice"]))
}

#[test]
fn cash_issue_rules() {
    let tx = Tx::default;
    let other_reference = token("Bank", 2, "GBP");
    let mallory_as_bank = Token {
        issuer: Party::new(party("Bank").name, key("Mallory")),
        ..gbp()
    };
    let signed_by_alice = signed_only_by("Alice", cash::issue_command(&gbp()));
    check(vec![
        ("to self", gbp_issue().output(&alice(5)), ""),
        (
            "several states of it",
            gbp_issue().output(&alice(5)).output(&bob(7)),
            "",
        ),
        (
            "two tokens, two commands",
            gbp_issue()
                .output(&alice(5))
                .output(&other_reference.held_by(&party("Bob"), 1))
                .command(cash::issue_command(&other_reference)),
            "",
        ),
        (
            "not signed by the issuer",
            tx().output(&alice(5)).command(signed_by_alice),
            "the issuer must sign",
        ),
        (
            "with inputs of the token",
            gbp_issue().input(&alice(5)).output(&alice(9)),
            "must not consume any",
        ),
        (
            "of zero",
            gbp_issue().output(&alice(0)),
            "must have a positive amount",
        ),
        (
            "of a negative amount",
            gbp_issue().output(&alice(-5)),
            "must have a positive amount",
        ),
        (
            "a negative state among positive ones",
            gbp_issue().output(&alice(10)).output(&bob(-5)),
            "must have a positive amount",
        ),
        (
            "beyond 64 bits",
            gbp_issue().output(&alice(i64::MAX)).output(&bob(1)),
            "larger than the ledger can represent",
        ),
        (
            "without any command of cash",
            tx().output(&alice(5))
                .command(Command::new("other.Issue", [key("Bank")])),
            "no command covers",
        ),
        (
            "of a different reference than the command names",
            tx().output(&alice(5))
                .command(cash::issue_command(&other_reference)),
            "no command covers",
        ),
        (
            "with a command for an absent token",
            gbp_issue()
                .output(&alice(5))
                .command(cash::issue_command(&other_reference)),
            "has no such cash",
        ),
        (
            "with a duplicate command",
            gbp_issue()
                .output(&alice(5))
                .command(cash::issue_command(&gbp())),
            "a second cash.Issue",
        ),
        (
            "under a bank's name with another key: a token of its own, signed by that key",
            tx().output(&mallory_as_bank.held_by(&party("Alice"), 5))
                .command(signed_only_by(
                    "Bank",
                    cash::issue_command(&mallory_as_bank),
                )),
            "the issuer must sign",
        ),
    ]);
}

#[test]
fn cash_move_rules() {
    let tx = Tx::default;
    let usd = token("Bank", 1, "USD");
    let other_bank = token("OtherBank", 1, "GBP");
    check(vec![
        (
            "to another, with change",
            alice_moves_ten().output(&bob(7)).output(&alice(3)),
            "",
        ),
        (
            "of several owners and issuers",
            tx().input(&alice(10))
                .input(&other_bank.held_by(&party("Bob"), 4))
                .output(&bob(10))
                .output(&other_bank.held_by(&party("Alice"), 4))
                .command(move_by(&["Alice", "Bob"])),
            "",
        ),
        (
            "next to an issue of another token",
            alice_moves_ten()
                .output(&bob(10))
                .output(&usd.held_by(&party("Bob"), 1))
                .command(cash::issue_command(&usd)),
            "",
        ),
        (
            "that creates",
            tx().input(&alice(10))
                .output(&bob(11))
                .command(move_by(&["Alice", "Bank"])),
            "neither create nor destroy",
        ),
        (
            "that destroys",
            tx().input(&alice(10))
                .output(&bob(9))
                .command(move_by(&["Alice", "Bank"])),
            "neither create nor destroy",
        ),
        (
            "that consumes all and gives nothing",
            alice_moves_ten(),
            "neither create nor destroy",
        ),
        (
            "out of nothing",
            tx().output(&bob(9)).command(move_by(&["Bob"])),
            "neither create nor destroy",
        ),
        (
            "not signed by the owner",
            tx().input(&alice(10))
                .output(&bob(10))
                .command(move_by(&["Bob"])),
            "every owner",
        ),
        (
            "signed by one of two owners",
            tx().input(&alice(10))
                .input(&bob(1))
                .output(&bob(11))
                .command(move_by(&["Bob"])),
            "every owner",
        ),
        (
            "from one currency into another",
            alice_moves_ten().output(&usd.held_by(&party("Bob"), 10)),
            "neither create nor destroy",
        ),
        (
            "from one issuer to another",
            alice_moves_ten().output(&other_bank.held_by(&party("Bob"), 10)),
            "neither create nor destroy",
        ),
        (
            "from one reference to another",
            alice_moves_ten().output(&token("Bank", 2, "GBP").held_by(&party("Bob"), 10)),
            "neither create nor destroy",
        ),
        (
            "with a negative output that hides a gain",
            alice_moves_ten().output(&bob(15)).output(&alice(-5)),
            "must have a positive amount",
        ),
        (
            "with an empty output",
            alice_moves_ten().output(&bob(10)).output(&alice(0)),
            "must have a positive amount",
        ),
        (
            "with inputs beyond 64 bits",
            tx().input(&alice(i64::MAX))
                .input(&alice(i64::MAX))
                .input(&alice(2))
                .output(&bob(i64::MAX))
                .command(move_by(&["Alice"])),
            "larger than the ledger can represent",
        ),
        (
            "without a command",
            tx().input(&alice(10))
                .output(&bob(10))
                .command(Command::new("x.Y", [key("Alice")])),
            "no command covers",
        ),
        (
            "with two commands, each signed by one owner",
            alice_moves_ten()
                .input(&bob(1))
                .output(&bob(11))
                .command(move_by(&["Bob"])),
            "a second cash.Move",
        ),
        (
            "of nothing, next to an issue",
            gbp_issue().output(&alice(5)).command(move_by(&["Alice"])),
            "must cover at least one cash state",
        ),
        (
            "with data",
            tx().input(&alice(1))
                .output(&bob(1))
                .command(move_by(&["Alice"]).with_data(&1_u8)),
            "must have no data",
        ),
        (
            "by an unknown command",
            tx().input(&alice(1))
                .output(&bob(1))
                .command(Command::new("cash.Give", [key("Alice")])),
            "not a command of the cash contract",
        ),
    ]);
}

#[test]
fn cash_exit_rules() {
    let tx = Tx::default;
    let by_alice = |quantity| cash::exit_command(&gbp(), quantity, [key("Alice")]);
    check(vec![
        ("of all", tx().input(&alice(10)).command(by_alice(10)), ""),
        (
            "of a part",
            tx().input(&alice(10))
                .output(&alice(4))
                .command(by_alice(6)),
            "",
        ),
        (
            "of more than leaves",
            tx().input(&alice(10))
                .output(&alice(4))
                .command(by_alice(7)),
            "must be positive and equal the inputs",
        ),
        (
            "of less than leaves",
            tx().input(&alice(10))
                .output(&alice(4))
                .command(by_alice(5)),
            "must be positive and equal the inputs",
        ),
        (
            "of zero",
            tx().input(&alice(10)).output(&bob(10)).command(by_alice(0)),
            "must be positive and equal the inputs",
        ),
        (
            "of a negative amount",
            tx().input(&alice(10))
                .output(&bob(12))
                .command(by_alice(-2)),
            "must be positive and equal the inputs",
        ),
        (
            "not signed by the issuer",
            tx().input(&alice(10))
                .command(signed_only_by("Alice", by_alice(10))),
            "the issuer must sign",
        ),
        (
            "not signed by the owner",
            tx().input(&alice(10))
                .command(signed_only_by("Bank", by_alice(10))),
            "every owner",
        ),
        (
            "of what is not there",
            alice_moves_ten()
                .output(&bob(10))
                .command(cash::exit_command(
                    &token("Bank", 9, "GBP"),
                    1,
                    [key("Alice")],
                )),
            "has no such cash",
        ),
        (
            "together with an issue of the same",
            tx().input(&alice(10))
                .command(by_alice(10))
                .command(cash::issue_command(&gbp())),
            "must not be issued and exited",
        ),
    ]);
}

#[test]
fn malformed_states_are_rejected() {
    let mut other_type = on_ledger(&alice(5));
    other_type.state_type = "cash.Cash.Voucher".to_owned();
    let mut garbage = on_ledger(&alice(5));
    garbage.data.push(0);
    let mut hidden = on_ledger(&alice(5));
    hidden.participants = vec![key("Mallory")];
    let mut other_code = on_ledger(&alice(5));
    other_code.contract.code = SecureHash::sha256(b"another version");
    for (state, expected) in [
        (other_type, "is not a state of contract cash.Cash"),
        (garbage, "cannot decode"),
        (hidden, "differ from those recorded on the ledger"),
        (other_code, "is not installed on this node"),
    ] {
        let tx = Tx {
            outputs: vec![state],
            ..gbp_issue()
        };
        let reason = tx.rejection().expect(expected);
        assert!(reason.contains(expected), "{reason}");
    }
}

fn debt(paid: i64) -> Iou {
    let currency: Currency = "GBP".parse().unwrap();
    Iou {
        id: UniqueId::from_bytes([1; 16]),
        lender: party("Lender"),
        borrower: party("Borrower"),
        amount: Amount::new(100, currency),
        paid: Amount::new(paid, currency),
        issuer: party("Bank"),
    }
}

fn borrowers_cash(quantity: i64) -> Cash {
    gbp().held_by(&party("Borrower"), quantity)
}

fn lenders_cash(quantity: i64) -> Cash {
    gbp().held_by(&party("Lender"), quantity)
}

fn signed_only_by(name: &str, command: Command) -> Command {
    Command {
        signers: vec![key(name)],
        ..command
    }
}

fn iou_issue(iou: &Iou) -> Tx {
    Tx::default().output(iou).command(iou::issue_command(iou))
}

#[test]
fn iou_issue_rules() {
    let tx = Tx::default;
    let to_self = Iou {
        borrower: party("Lender"),
        ..debt(0)
    };
    let zero_amount = Iou {
        amount: Amount::new(0, "GBP".parse().unwrap()),
        ..debt(0)
    };
    let other_currency = Iou {
        paid: Amount::new(0, "USD".parse().unwrap()),
        ..debt(0)
    };
    check(vec![
        ("signed by both", iou_issue(&debt(0)), ""),
        (
            "signed by the lender only",
            tx().output(&debt(0))
                .command(signed_only_by("Lender", iou::issue_command(&debt(0)))),
            "Borrower, L=London, C=GB must sign",
        ),
        (
            "signed by the borrower only",
            tx().output(&debt(0))
                .command(signed_only_by("Borrower", iou::issue_command(&debt(0)))),
            "Lender, L=London, C=GB must sign",
        ),
        (
            "half paid",
            iou_issue(&debt(50)),
            "must have a paid amount of zero",
        ),
        ("fully paid", iou_issue(&debt(100)), "less than its total"),
        (
            "of zero",
            iou_issue(&zero_amount),
            "must have a positive amount",
        ),
        ("to oneself", iou_issue(&to_self), "must differ"),
        (
            "in two currencies",
            iou_issue(&other_currency),
            "in its currency",
        ),
        (
            "without a command",
            tx().output(&debt(0))
                .command(Command::new("x.Y", [key("Lender")])),
            "no command covers",
        ),
        (
            "again, while it exists",
            tx().input(&debt(0))
                .output(&debt(0))
                .command(iou::issue_command(&debt(0))),
            "does not match its states",
        ),
        (
            "twice at once",
            tx().output(&debt(0))
                .output(&debt(0))
                .command(iou::issue_command(&debt(0))),
            "appears twice",
        ),
    ]);
}

#[test]
fn iou_transfer_rules() {
    let tx = Tx::default;
    let to_carol = debt(30).with_lender(&party("Carol"));
    let reduced = Iou {
        amount: Amount::new(50, "GBP".parse().unwrap()),
        ..to_carol.clone()
    };
    let other_borrower = Iou {
        borrower: party("Dave"),
        ..to_carol.clone()
    };
    let transfer = || iou::transfer_command(&debt(30));
    check(vec![
        (
            "as it stands",
            tx().input(&debt(30)).output(&to_carol).command(transfer()),
            "",
        ),
        (
            "not signed by the lender",
            tx().input(&debt(30))
                .output(&to_carol)
                .command(signed_only_by("Carol", transfer())),
            "Lender, L=London, C=GB must sign",
        ),
        (
            "with another amount",
            tx().input(&debt(30)).output(&reduced).command(transfer()),
            "and nothing else",
        ),
        (
            "with another borrower",
            tx().input(&debt(30))
                .output(&other_borrower)
                .command(transfer()),
            "and nothing else",
        ),
        (
            "to the same lender",
            tx().input(&debt(30)).output(&debt(30)).command(transfer()),
            "must change its lender",
        ),
        (
            "to the borrower",
            tx().input(&debt(30))
                .output(&debt(30).with_lender(&party("Borrower")))
                .command(transfer()),
            "must differ",
        ),
        (
            "to nobody",
            tx().input(&debt(30)).command(transfer()),
            "does not match its states",
        ),
        (
            "by two commands",
            tx().input(&debt(30))
                .output(&to_carol)
                .command(transfer())
                .command(transfer()),
            "does not match its states",
        ),
        (
            "by an unknown command",
            tx().input(&debt(30)).output(&to_carol).command(Command {
                kind: "iou.Sell".to_owned(),
                ..transfer()
            }),
            "not a command of the IOU contract",
        ),
    ]);
}

#[test]
fn iou_settlement_rules() {
    let tx = Tx::default;
    let settle = || iou::settle_command(&debt(30));
    let pay = |quantity| {
        tx().input(&borrowers_cash(quantity))
            .output(&lenders_cash(quantity))
            .command(move_by(&["Borrower"]))
    };
    let own_token = token("Borrower", 1, "GBP");
    let second = Iou {
        id: UniqueId::from_bytes([2; 16]),
        ..debt(30)
    };
    check(vec![
        (
            "in part",
            pay(20).input(&debt(30)).output(&debt(50)).command(settle()),
            "",
        ),
        ("in full", pay(70).input(&debt(30)).command(settle()), ""),
        (
            "without cash",
            tx().input(&debt(30)).command(settle()),
            "70 minor units of GBP are settled, but the lender gains 0",
        ),
        (
            "with too little cash",
            pay(69).input(&debt(30)).command(settle()),
            "the lender gains 69",
        ),
        (
            "with cash of an issuer that was not agreed",
            tx().input(&own_token.held_by(&party("Borrower"), 70))
                .output(&own_token.held_by(&party("Lender"), 70))
                .command(move_by(&["Borrower"]))
                .input(&debt(30))
                .command(settle()),
            "the lender gains 0",
        ),
        (
            "with cash that goes to somebody else",
            tx().input(&borrowers_cash(70))
                .output(&bob(70))
                .command(move_by(&["Borrower"]))
                .input(&debt(30))
                .command(settle()),
            "the lender gains 0",
        ),
        (
            "with the lender's own cash",
            tx().input(&lenders_cash(70))
                .output(&lenders_cash(70))
                .command(move_by(&["Lender"]))
                .input(&debt(30))
                .command(settle()),
            "the lender gains 0",
        ),
        (
            "two with the same cash",
            pay(70)
                .input(&debt(30))
                .input(&second)
                .command(settle())
                .command(iou::settle_command(&second)),
            "140 minor units of GBP are settled",
        ),
        (
            "two with cash for both",
            pay(140)
                .input(&debt(30))
                .input(&second)
                .command(settle())
                .command(iou::settle_command(&second)),
            "",
        ),
        (
            "not signed by the lender",
            pay(70)
                .input(&debt(30))
                .command(signed_only_by("Borrower", settle())),
            "Lender, L=London, C=GB must sign",
        ),
        (
            "backwards",
            pay(20).input(&debt(30)).output(&debt(10)).command(settle()),
            "must increase its paid amount",
        ),
        (
            "in part, and owed to another afterwards",
            pay(20)
                .input(&debt(30))
                .output(&debt(50).with_lender(&party("Carol")))
                .command(settle()),
            "change nothing else",
        ),
        (
            "consumed without a command",
            pay(70).input(&debt(30)),
            "no command covers",
        ),
    ]);
}

const NAMES: [&str; 3] = ["Alice", "Bob", "Bank"];

fn any_token() -> impl Strategy<Value = Token> {
    let currency = prop_oneof![3 => Just("GBP"), 1 => Just("USD")];
    (
        prop_oneof![Just("Bank"), Just("OtherBank")],
        1..=2_u8,
        currency,
    )
        .prop_map(|(issuer, reference, currency)| token(issuer, reference, currency))
}

fn any_cash(min_quantity: i64) -> impl Strategy<Value = Cash> {
    (any_token(), 0..2_usize, min_quantity..6)
        .prop_map(|(token, owner, quantity)| token.held_by(&party(NAMES[owner]), quantity))
}

fn any_command() -> impl Strategy<Value = Command> {
    let signers = proptest::sample::subsequence(NAMES.to_vec(), 1..=3);
    let kind = prop_oneof![
        3 => Just(cash::move_command([])),
        1 => any_token().prop_map(|token| cash::issue_command(&token)),
        1 => (any_token(), -2..6_i64).prop_map(|(token, quantity)| cash::exit_command(&token, quantity, [])),
    ];
    (kind, signers).prop_map(|(command, signers)| Command {
        signers: Command::new("", signers.into_iter().map(key)).signers,
        ..command
    })
}

/// Returns the total quantity of each token.
fn sums(states: &[Cash]) -> BTreeMap<Token, i64> {
    let mut sums = BTreeMap::new();
    for cash in states {
        *sums.entry(cash.token()).or_insert(0) += cash.amount.quantity;
    }
    sums
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// In every accepted transaction, the issuer signed any creation or destruction of cash, and
    /// each owner signed for the cash consumed.
    #[test]
    fn accepted_transactions_conserve_cash(
        inputs in proptest::collection::vec(any_cash(1), 0..3),
        outputs in proptest::collection::vec(any_cash(0), 0..3),
        commands in proptest::collection::vec(any_command(), 1..3),
    ) {
        let mut tx = Tx { commands: commands.clone(), ..Tx::default() };
        tx = inputs.iter().fold(tx, |tx, cash| tx.input(cash));
        tx = outputs.iter().fold(tx, |tx, cash| tx.output(cash));
        if tx.rejection().is_none() {
            let signers: Vec<_> = commands.iter().flat_map(|command| &command.signers).collect();
            let (before, after) = (sums(&inputs), sums(&outputs));
            for token in before.keys().chain(after.keys()) {
                let change = after.get(token).unwrap_or(&0) - before.get(token).unwrap_or(&0);
                prop_assert!(change == 0 || signers.contains(&&token.issuer.owning_key));
            }
            for cash in &inputs {
                prop_assert!(signers.contains(&&cash.owner.owning_key));
            }
            for cash in &outputs {
                prop_assert!(cash.amount.quantity > 0);
            }
        }
    }

    /// A move may split its inputs in any way, but may not change the total.
    #[test]
    fn moves_may_divide_and_merge_but_not_change_sums(
        inputs in proptest::collection::vec((any_token(), 1..1_000_i64), 1..6),
        cuts in proptest::collection::vec(1..1_000_i64, 6),
        wrong in prop_oneof![-1_000..0_i64, 1..1_000_i64],
    ) {
        let mut tx = Tx::default().command(move_by(&["Alice"]));
        let mut outputs = Vec::new();
        for ((token, quantity), cut) in inputs.iter().zip(cuts) {
            tx = tx.input(&token.held_by(&party("Alice"), *quantity));
            let part = cut.min(*quantity);
            outputs.push(token.held_by(&party("Bob"), part));
            if *quantity > part {
                outputs.push(token.held_by(&party("Alice"), quantity - part));
            }
        }
        let moved = outputs.iter().fold(tx.clone(), |tx, cash| tx.output(cash));
        prop_assert_eq!(moved.rejection(), None);
        outputs[0].amount.quantity += wrong;
        let changed = outputs.iter().fold(tx, |tx, cash| tx.output(cash));
        prop_assert!(changed.rejection().is_some());
    }
}

/// The encoding of states is hashed and signed, so it must not change by accident.
#[test]
fn state_encoding_is_stable() {
    let cash = on_ledger(&alice(10_050));
    let debt = on_ledger(&debt(30));
    let hash = |state: &TransactionState| SecureHash::sha256(&state.data).to_string();
    assert_eq!(
        hash(&cash),
        "AE5D36FD40D5AA32C5F7ED2C0CAE6BB3B482D106338C7046E14C1CADC56289FE"
    );
    assert_eq!(
        hash(&debt),
        "CA84785F0A91090E6B97BC7BF08C12DA7DF223F8EF81B88769B41BA64EB0649C"
    );
    assert_eq!(cash.read::<Cash>().unwrap(), alice(10_050));
    assert_eq!(
        code("cash.Cash").to_string(),
        "F4596E8FD24195E4B04891708EDE089C82F6CD2669904B4207BB3AD13C26C9E6"
    );
    assert_eq!(
        code("cash.IOU").to_string(),
        "43A6CA6E8F0CD7F6CED7DBCCB3E9E70DDCEC365DAF91CA21F373D782142ADE45"
    );
}

#[test]
fn schemas_are_sound_and_map_the_states() {
    let schemas = CashApp.schemas();
    for (state, values) in [
        (
            on_ledger(&alice(5)),
            ["GBP", "O=Alice, L=London, C=GB", "O=Bank, L=London, C=GB"],
        ),
        (
            on_ledger(&debt(5)),
            [
                "GBP",
                "O=Lender, L=London, C=GB",
                "O=Borrower, L=London, C=GB",
            ],
        ),
    ] {
        let rows = schemas.iter().filter_map(|schema| {
            let table = schema.describe().unwrap();
            schema.row(&table, &state).unwrap()
        });
        let rows: Vec<_> = rows.collect();
        assert_eq!(rows.len(), 1, "one schema maps a {}", state.state_type);
        for value in values {
            assert!(rows[0].contains(&value.into()), "{value} in {:?}", rows[0]);
        }
        let shown = CashApp.read_state(&state).unwrap();
        assert!(shown["amount"].as_str().unwrap().ends_with(" GBP"));
    }
}

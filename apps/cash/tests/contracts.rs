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
use quorate_testkit::tier;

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
        unit: currency.parse().unwrap(),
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

    #[track_caller]
    fn assert_accepted(&self) {
        assert_eq!(self.rejection(), None);
    }

    #[track_caller]
    fn assert_rejected(&self, expected: &str) {
        let reason = self.rejection().expect("the transaction must be rejected");
        assert!(reason.contains(expected), "{reason}");
    }
}

fn alice(quantity: i64) -> Cash {
    gbp().held_by(party("Alice"), quantity)
}

fn bob(quantity: i64) -> Cash {
    gbp().held_by(party("Bob"), quantity)
}

fn move_by(names: &[&str]) -> Command {
    cash::move_command(names.iter().map(|name| key(name)))
}

/// Returns a transaction with the command that issues the bank's pounds.
fn gbp_issue() -> Tx {
    Tx::default().command(gbp().issue_command())
}

/// Returns a transaction in which Alice signs a move of her ten pence.
fn alice_moves_ten() -> Tx {
    Tx::default().input(&alice(10)).command(move_by(&["Alice"]))
}

#[test]
fn cash_issue_rules() {
    let tx = Tx::default;
    let other_reference = token("Bank", 2, "GBP");
    let mallory_as_bank = Token { issuer: Party::new(party("Bank").name, key("Mallory")), ..gbp() };
    let signed_by_alice = signed_only_by("Alice", gbp().issue_command());

    let to_self = gbp_issue().output(&alice(5));
    to_self.assert_accepted();
    let several_states = gbp_issue().output(&alice(5)).output(&bob(7));
    several_states.assert_accepted();
    let two_tokens = gbp_issue()
        .output(&alice(5))
        .output(&other_reference.held_by(party("Bob"), 1))
        .command(other_reference.issue_command());
    two_tokens.assert_accepted();
    let not_signed_by_issuer = tx().output(&alice(5)).command(signed_by_alice);
    not_signed_by_issuer.assert_rejected("the issuer must sign");
    let with_inputs = gbp_issue().input(&alice(5)).output(&alice(9));
    with_inputs.assert_rejected("must not consume any");
    let zero = gbp_issue().output(&alice(0));
    zero.assert_rejected("must have a positive amount");
    let negative = gbp_issue().output(&alice(-5));
    negative.assert_rejected("must have a positive amount");
    let partly_negative = gbp_issue().output(&alice(10)).output(&bob(-5));
    partly_negative.assert_rejected("must have a positive amount");
    let overflowing = gbp_issue().output(&alice(i64::MAX)).output(&bob(1));
    overflowing.assert_rejected("larger than the ledger can represent");
    let no_cash_command =
        tx().output(&alice(5)).command(Command::new("other.Issue", [key("Bank")]));
    no_cash_command.assert_rejected("no command covers");
    let wrong_reference = tx().output(&alice(5)).command(other_reference.issue_command());
    wrong_reference.assert_rejected("no command covers");
    let absent_token = gbp_issue().output(&alice(5)).command(other_reference.issue_command());
    absent_token.assert_rejected("has no such cash");
    let duplicate_command = gbp_issue().output(&alice(5)).command(gbp().issue_command());
    duplicate_command.assert_rejected("a second cash.Issue");
    // The bank's name with another key is a different token, which that key must sign for.
    let signed_by_bank = signed_only_by("Bank", mallory_as_bank.issue_command());
    let not_signed_by_token_key =
        tx().output(&mallory_as_bank.held_by(party("Alice"), 5)).command(signed_by_bank);
    not_signed_by_token_key.assert_rejected("the issuer must sign");
}

#[test]
fn cash_move_rules() {
    let tx = Tx::default;
    let usd = token("Bank", 1, "USD");
    let other_bank = token("OtherBank", 1, "GBP");

    let with_change = alice_moves_ten().output(&bob(7)).output(&alice(3));
    with_change.assert_accepted();
    let several_owners_and_issuers = tx()
        .input(&alice(10))
        .input(&other_bank.held_by(party("Bob"), 4))
        .output(&bob(10))
        .output(&other_bank.held_by(party("Alice"), 4))
        .command(move_by(&["Alice", "Bob"]));
    several_owners_and_issuers.assert_accepted();
    let next_to_issue = alice_moves_ten()
        .output(&bob(10))
        .output(&usd.held_by(party("Bob"), 1))
        .command(usd.issue_command());
    next_to_issue.assert_accepted();
    let creating = tx().input(&alice(10)).output(&bob(11)).command(move_by(&["Alice", "Bank"]));
    creating.assert_rejected("neither create nor destroy");
    let destroying = tx().input(&alice(10)).output(&bob(9)).command(move_by(&["Alice", "Bank"]));
    destroying.assert_rejected("neither create nor destroy");
    let no_outputs = alice_moves_ten();
    no_outputs.assert_rejected("neither create nor destroy");
    let no_inputs = tx().output(&bob(9)).command(move_by(&["Bob"]));
    no_inputs.assert_rejected("neither create nor destroy");
    let not_signed_by_owner = tx().input(&alice(10)).output(&bob(10)).command(move_by(&["Bob"]));
    not_signed_by_owner.assert_rejected("every owner");
    let one_of_two_owners =
        tx().input(&alice(10)).input(&bob(1)).output(&bob(11)).command(move_by(&["Bob"]));
    one_of_two_owners.assert_rejected("every owner");
    let changing_currency = alice_moves_ten().output(&usd.held_by(party("Bob"), 10));
    changing_currency.assert_rejected("neither create nor destroy");
    let changing_issuer = alice_moves_ten().output(&other_bank.held_by(party("Bob"), 10));
    changing_issuer.assert_rejected("neither create nor destroy");
    let changing_reference =
        alice_moves_ten().output(&token("Bank", 2, "GBP").held_by(party("Bob"), 10));
    changing_reference.assert_rejected("neither create nor destroy");
    let hidden_gain = alice_moves_ten().output(&bob(15)).output(&alice(-5));
    hidden_gain.assert_rejected("must have a positive amount");
    let empty_output = alice_moves_ten().output(&bob(10)).output(&alice(0));
    empty_output.assert_rejected("must have a positive amount");
    let overflowing = tx()
        .input(&alice(i64::MAX))
        .input(&alice(i64::MAX))
        .input(&alice(2))
        .output(&bob(i64::MAX))
        .command(move_by(&["Alice"]));
    overflowing.assert_rejected("larger than the ledger can represent");
    let no_cash_command =
        tx().input(&alice(10)).output(&bob(10)).command(Command::new("x.Y", [key("Alice")]));
    no_cash_command.assert_rejected("no command covers");
    let two_commands = alice_moves_ten().input(&bob(1)).output(&bob(11)).command(move_by(&["Bob"]));
    two_commands.assert_rejected("a second cash.Move");
    let empty_move = gbp_issue().output(&alice(5)).command(move_by(&["Alice"]));
    empty_move.assert_rejected("must cover at least one cash state");
    let with_data =
        tx().input(&alice(1)).output(&bob(1)).command(move_by(&["Alice"]).with_data(&1_u8));
    with_data.assert_rejected("must have no data");
    let unknown_command =
        tx().input(&alice(1)).output(&bob(1)).command(Command::new("cash.Give", [key("Alice")]));
    unknown_command.assert_rejected("not a command of the cash contract");
}

#[test]
fn cash_exit_rules() {
    let tx = Tx::default;
    let ten_to_four = || tx().input(&alice(10)).output(&alice(4));
    let by_alice = |quantity| gbp().redeem_command(quantity, [key("Alice")]);

    let all = tx().input(&alice(10)).command(by_alice(10));
    all.assert_accepted();
    let part = ten_to_four().command(by_alice(6));
    part.assert_accepted();
    let overstated = ten_to_four().command(by_alice(7));
    overstated.assert_rejected("must be positive and equal the inputs");
    let understated = ten_to_four().command(by_alice(5));
    understated.assert_rejected("must be positive and equal the inputs");
    let zero = tx().input(&alice(10)).output(&bob(10)).command(by_alice(0));
    zero.assert_rejected("must be positive and equal the inputs");
    let negative = tx().input(&alice(10)).output(&bob(12)).command(by_alice(-2));
    negative.assert_rejected("must be positive and equal the inputs");
    let not_signed_by_issuer =
        tx().input(&alice(10)).command(signed_only_by("Alice", by_alice(10)));
    not_signed_by_issuer.assert_rejected("the issuer must sign");
    let not_signed_by_owner = tx().input(&alice(10)).command(signed_only_by("Bank", by_alice(10)));
    not_signed_by_owner.assert_rejected("every owner");
    let exit = token("Bank", 9, "GBP").redeem_command(1, [key("Alice")]);
    let absent_token = alice_moves_ten().output(&bob(10)).command(exit);
    absent_token.assert_rejected("has no such cash");
    let next_to_issue = tx().input(&alice(10)).command(by_alice(10)).command(gbp().issue_command());
    next_to_issue.assert_rejected("must not be issued and redeemed");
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
        let tx = Tx { outputs: vec![state], ..gbp_issue() };
        tx.assert_rejected(expected);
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
    gbp().held_by(party("Borrower"), quantity)
}

fn lenders_cash(quantity: i64) -> Cash {
    gbp().held_by(party("Lender"), quantity)
}

fn signed_only_by(name: &str, command: Command) -> Command {
    Command { signers: vec![key(name)], ..command }
}

fn iou_issue(iou: &Iou) -> Tx {
    Tx::default().output(iou).command(iou::issue_command(iou))
}

#[test]
fn iou_issue_rules() {
    let tx = Tx::default;
    let to_self = Iou { borrower: party("Lender"), ..debt(0) };
    let zero_amount = Iou { amount: Amount::new(0, "GBP".parse().unwrap()), ..debt(0) };
    let other_currency = Iou { paid: Amount::new(0, "USD".parse().unwrap()), ..debt(0) };

    iou_issue(&debt(0)).assert_accepted();
    let lender_only =
        tx().output(&debt(0)).command(signed_only_by("Lender", iou::issue_command(&debt(0))));
    lender_only.assert_rejected("Borrower, L=London, C=GB must sign");
    let borrower_only =
        tx().output(&debt(0)).command(signed_only_by("Borrower", iou::issue_command(&debt(0))));
    borrower_only.assert_rejected("Lender, L=London, C=GB must sign");
    iou_issue(&debt(50)).assert_rejected("must have a paid amount of zero");
    iou_issue(&debt(100)).assert_rejected("less than its total");
    iou_issue(&zero_amount).assert_rejected("must have a positive amount");
    iou_issue(&to_self).assert_rejected("must differ");
    iou_issue(&other_currency).assert_rejected("in its currency");
    let no_iou_command = tx().output(&debt(0)).command(Command::new("x.Y", [key("Lender")]));
    no_iou_command.assert_rejected("no command covers");
    let existing = tx().input(&debt(0)).output(&debt(0)).command(iou::issue_command(&debt(0)));
    existing.assert_rejected("does not match its states");
    let twice = tx().output(&debt(0)).output(&debt(0)).command(iou::issue_command(&debt(0)));
    twice.assert_rejected("appears twice");
}

#[test]
fn iou_transfer_rules() {
    let tx = Tx::default;
    let to_carol = debt(30).with_lender(&party("Carol"));
    let reduced = Iou { amount: Amount::new(50, "GBP".parse().unwrap()), ..to_carol.clone() };
    let other_borrower = Iou { borrower: party("Dave"), ..to_carol.clone() };
    let transfer = || iou::transfer_command(&debt(30));
    let change_to = |output: &Iou| tx().input(&debt(30)).output(output);

    let unchanged = change_to(&to_carol).command(transfer());
    unchanged.assert_accepted();
    let not_signed_by_lender = change_to(&to_carol).command(signed_only_by("Carol", transfer()));
    not_signed_by_lender.assert_rejected("Lender, L=London, C=GB must sign");
    let changing_amount = change_to(&reduced).command(transfer());
    changing_amount.assert_rejected("and nothing else");
    let changing_borrower = change_to(&other_borrower).command(transfer());
    changing_borrower.assert_rejected("and nothing else");
    let to_same_lender = change_to(&debt(30)).command(transfer());
    to_same_lender.assert_rejected("must change its lender");
    let to_borrower = change_to(&debt(30).with_lender(&party("Borrower"))).command(transfer());
    to_borrower.assert_rejected("must differ");
    let no_output = tx().input(&debt(30)).command(transfer());
    no_output.assert_rejected("does not match its states");
    let two_commands = change_to(&to_carol).command(transfer()).command(transfer());
    two_commands.assert_rejected("does not match its states");
    let unknown_command =
        change_to(&to_carol).command(Command { kind: "cash.IOU.Sell".to_owned(), ..transfer() });
    unknown_command.assert_rejected("not a command of the IOU contract");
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
    let second = Iou { id: UniqueId::from_bytes([2; 16]), ..debt(30) };

    let in_part = pay(20).input(&debt(30)).output(&debt(50)).command(settle());
    in_part.assert_accepted();
    let in_full = pay(70).input(&debt(30)).command(settle());
    in_full.assert_accepted();
    let without_cash = tx().input(&debt(30)).command(settle());
    without_cash.assert_rejected("70 minor units of GBP are settled, but the lender gains 0");
    let too_little = pay(69).input(&debt(30)).command(settle());
    too_little.assert_rejected("the lender gains 69");
    let wrong_issuer = tx()
        .input(&own_token.held_by(party("Borrower"), 70))
        .output(&own_token.held_by(party("Lender"), 70))
        .command(move_by(&["Borrower"]))
        .input(&debt(30))
        .command(settle());
    wrong_issuer.assert_rejected("the lender gains 0");
    let wrong_recipient = tx()
        .input(&borrowers_cash(70))
        .output(&bob(70))
        .command(move_by(&["Borrower"]))
        .input(&debt(30))
        .command(settle());
    wrong_recipient.assert_rejected("the lender gains 0");
    let with_lenders_cash = tx()
        .input(&lenders_cash(70))
        .output(&lenders_cash(70))
        .command(move_by(&["Lender"]))
        .input(&debt(30))
        .command(settle());
    with_lenders_cash.assert_rejected("the lender gains 0");
    let two_with_same_cash = pay(70)
        .input(&debt(30))
        .input(&second)
        .command(settle())
        .command(iou::settle_command(&second));
    two_with_same_cash.assert_rejected("140 minor units of GBP are settled");
    let two_with_cash_for_both = pay(140)
        .input(&debt(30))
        .input(&second)
        .command(settle())
        .command(iou::settle_command(&second));
    two_with_cash_for_both.assert_accepted();
    let not_signed_by_lender =
        pay(70).input(&debt(30)).command(signed_only_by("Borrower", settle()));
    not_signed_by_lender.assert_rejected("Lender, L=London, C=GB must sign");
    let backwards = pay(20).input(&debt(30)).output(&debt(10)).command(settle());
    backwards.assert_rejected("must increase its paid amount");
    let changing_lender =
        pay(20).input(&debt(30)).output(&debt(50).with_lender(&party("Carol"))).command(settle());
    changing_lender.assert_rejected("change nothing else");
    let no_iou_command = pay(70).input(&debt(30));
    no_iou_command.assert_rejected("no command covers");
}

const NAMES: [&str; 3] = ["Alice", "Bob", "Bank"];

fn any_token() -> impl Strategy<Value = Token> {
    let currency = prop_oneof![3 => Just("GBP"), 1 => Just("USD")];
    let issuer = prop_oneof![Just("Bank"), Just("OtherBank")];
    (issuer, 1..=2_u8, currency)
        .prop_map(|(issuer, reference, currency)| token(issuer, reference, currency))
}

fn any_cash(min_quantity: i64) -> impl Strategy<Value = Cash> {
    (any_token(), 0..2_usize, min_quantity..6)
        .prop_map(|(token, owner, quantity)| token.held_by(party(NAMES[owner]), quantity))
}

fn any_command() -> impl Strategy<Value = Command> {
    let signers = proptest::sample::subsequence(NAMES.to_vec(), 1..=3);
    let kind = prop_oneof![
        3 => Just(cash::move_command([])),
        1 => any_token().prop_map(|token| token.issue_command()),
        1 => (any_token(), -2..6_i64)
            .prop_map(|(token, quantity)| token.redeem_command(quantity, [])),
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
    #![proptest_config(ProptestConfig::with_cases(tier::scale(500, 2_000)))]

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
            let before = sums(&inputs);
            let after = sums(&outputs);
            for token in before.keys().chain(after.keys()) {
                let change = after.get(token).unwrap_or(&0) - before.get(token).unwrap_or(&0);
                prop_assert!(change == 0 || signers.contains(&&token.issuer.owning_key));
            }
            for cash in &inputs {
                prop_assert!(signers.contains(&&cash.owner));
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
            tx = tx.input(&token.held_by(party("Alice"), *quantity));
            let part = cut.min(*quantity);
            outputs.push(token.held_by(party("Bob"), part));
            if *quantity > part {
                outputs.push(token.held_by(party("Alice"), quantity - part));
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
    assert_eq!(hash(&cash), "412459456AA0E9038114DC0BDC10282535BF22A96BD1C684D2890BAA84E7F2CE");
    assert_eq!(hash(&debt), "CA84785F0A91090E6B97BC7BF08C12DA7DF223F8EF81B88769B41BA64EB0649C");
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
            ["GBP", key("Alice").to_string().as_str(), "O=Bank, L=London, C=GB"],
        ),
        (on_ledger(&debt(5)), ["GBP", "O=Lender, L=London, C=GB", "O=Borrower, L=London, C=GB"]),
    ] {
        let rows = schemas.iter().flat_map(|schema| {
            let table = schema.describe().unwrap();
            schema.rows(&table, &state).unwrap()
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

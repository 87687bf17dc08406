//! Tests of a member whose key is replaced, and of Mallory, who has stolen the old one.

use quorate_app_test::{MockNetwork, key, party};
use quorate_cash::{CashApp, IssuanceReference, Payment, Token, cash};
use quorate_flow::prelude::*;
use quorate_flow::standard::{ChangeNotary, CheckNotary, ShareKey, send_transaction};
use quorate_ledger::{ComponentGroup, FilteredTransaction, SignedTransaction, WireTransaction};
use quorate_testkit::assert_contains;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::accounts::{create, pounds, share};
use crate::{balance, cash_and, failure, in_flight, issue, name, parse, pay, payment};

fn net() -> MockNetwork {
    let mut net = MockNetwork::empty();
    net.add_notary("Notary");
    net.add_notary("OtherNotary");
    for node in ["Alice", "Bob", "Carol", "Mallory"] {
        net.add_node(node, cash_and(Thief));
    }
    net
}

#[test]
fn member_keeps_its_states_accounts_and_fresh_keys() {
    let mut net = net();
    net.crash_at_every_commit();
    create(&mut net, "Alice", "ann");
    let to_account = json!({ "amount": 10, "currency": "GBP", "account": "ann" });
    net.run_by_name("Alice", "cash.Issue", to_account).unwrap();
    issue(&mut net, "Alice", "100");
    issue(&mut net, "Bob", "20");
    pay(&mut net, "Alice", "30", "Bob");
    issue(&mut net, "Alice", "1");
    let with = |field: &str, value, mut arguments: serde_json::Value| {
        arguments[field] = value;
        parse::<Payment>(arguments)
    };
    net.run("Bob", with("toFreshKey", json!(true), payment("5", "Alice"))).unwrap();
    let mut states = net.node("Alice").unconsumed().into_iter();
    let fresh = states.find_map(|it| it.state.participants.into_iter().find(PublicKey::is_fresh));
    let share_key = |with| ShareKey { key: fresh.clone().unwrap(), with: party(with).name };
    net.run("Alice", share_key("Bob")).unwrap();

    for _ in 0..2 {
        net.replace_key("Alice");
        net.run("Alice", with("account", json!("ann"), payment("5", "Carol"))).unwrap();
        net.run("Alice", with("fromFreshKeys", json!(true), payment("2", "Carol"))).unwrap();
        net.run("Bob", with("toFreshKey", json!(true), payment("1", "Alice"))).unwrap();
    }
    pay(&mut net, "Alice", "71", "Carol");
    pay(&mut net, "Carol", "85", "Bob");
    assert_eq!(balance(&net, "Bob"), "128.00 GBP");

    // Peers refuse the stale account and link, so their host creates them again, once.
    assert_contains(&failure(net.run("Bob", share_key("Carol"))), "must share the key again");
    let before = net.node("Alice").transactions().len();
    for member in ["Bob", "Carol"] {
        share(&mut net, "Alice", "ann", member);
        net.run("Alice", share_key(member)).unwrap();
    }
    assert_eq!(net.node("Alice").transactions().len(), before + 2);
    net.run("Bob", with("recipientAccount", json!("ann"), payment("3", "Alice"))).unwrap();
    assert_eq!(pounds(&mut net, "Alice", Some("ann")), "3.00");
}

#[test]
fn standard_flows_state_the_key_succession() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    net.replace_key("Alice");
    let states = vec![net.node("Alice").unconsumed()[0].reference];
    net.run("Alice", ChangeNotary { states, notary: party("OtherNotary").name }).unwrap();
    net.run("Alice", parse::<CheckNotary>(json!({ "notary": name("Notary") }))).unwrap();
    pay(&mut net, "Alice", "10", "Bob");
}

#[test]
fn payment_at_the_cut_off_is_final_or_can_be_repeated() {
    let mut failures = 0;
    for steps in 0..8 {
        let mut net = net();
        issue(&mut net, "Bob", "10");
        let flow = net.start("Bob", parse::<Payment>(payment("10", "Carol")));
        for _ in 0..steps {
            net.step();
        }
        net.replace_key("Alice");
        net.settle();
        if let Err(error) = net.result(&flow) {
            assert!(error.failure().is_retryable, "{error}");
            failures += 1;
            pay(&mut net, "Bob", "10", "Carol");
        }
        assert_eq!([balance(&net, "Bob"), balance(&net, "Carol")], ["", "10.00 GBP"]);
        assert_eq!(in_flight(&net, "Bob") + in_flight(&net, "Carol"), 0);
    }
    assert!((2..8).contains(&failures), "{failures}");
}

/// Returns an issuance in Alice's name, under her first key and without a notary's signature.
fn forged_cash(owner: &str) -> SignedTransaction {
    let unit = "GBP".parse().unwrap();
    let token = Token { unit, issuer: party("Alice"), reference: IssuanceReference::default() };
    let code = CashApp.contracts().iter().find(|it| it.name() == "cash.Cash").unwrap().code();
    let state = token.held_by(&party(owner).owning_key, 100_000);
    let builder = TransactionBuilder::new(party("Notary"))
        .add_output(TransactionState::new(&state, code, party("Notary")))
        .add_command(token.issue_command());
    SignedTransaction::unsigned(builder.build([1; 32]).unwrap()).sign(&key("Alice")).unwrap()
}

#[test]
fn backdated_issuance_enters_no_vault() {
    let mut net = net();
    let give = |net: &mut MockNetwork, to| {
        failure(net.run("Mallory", Give { transaction: forged_cash(to), to: party(to).name }))
    };
    // Bob may not know yet that the key is stolen.
    assert_contains(&give(&mut net, "Bob"), "only with a notary's signature");
    net.replace_key("Alice");
    for victim in ["Alice", "Bob"] {
        assert_contains(&give(&mut net, victim), "has since been replaced");
        assert_eq!(balance(&net, victim), "");
    }
}

#[test]
fn backdated_issuance_cannot_be_spent_or_confirmed() {
    let mut net = net();
    net.replace_key("Alice");
    let forged = forged_cash("Mallory");
    net.import("Mallory", forged.clone(), StatesToRecord::OnlyRelevant);
    let launder = |with_issuer| Launder { input: forged.wire().output(0).unwrap(), with_issuer };
    assert_contains(&failure(net.run("Mallory", launder(false))), "a thief may have forged it");
    assert_contains(&failure(net.run("Mallory", launder(true))), "is not in its vault");
    assert_eq!(net.spent().len(), 0);
}

#[test]
fn flow_that_verifies_nothing_confirms_no_backdated_issuance() {
    let mut net = net();
    net.replace_key("Alice");
    let forged = forged_cash("Mallory");
    for node in ["Alice", "Mallory"] {
        net.import(node, forged.clone(), StatesToRecord::None);
    }
    let input = forged.wire().output(0).unwrap();
    let (whole, tear_off) = net.run("Mallory", AskForSignatures { input }).unwrap();
    assert_contains(&whole, "is not in its vault");
    assert_contains(&tear_off, "would confirm a state");
}

struct Thief;

impl App for Thief {
    fn name(&self) -> &str {
        "thief"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<std::sync::Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Give>().flow::<Launder>().responder::<Accept>().responder::<Sign>();
        registry.flow::<AskForSignatures>().responder::<SignBlindly>();
    }
}

/// Offers a transaction to a responder that accepts anything.
#[derive(Serialize, Deserialize)]
struct Give {
    transaction: SignedTransaction,
    to: X500Name,
}

impl Flow for Give {
    const NAME: &'static str = "thief.Give";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        send_transaction(&ctx, &ctx.session(&self.to).await?, &self.transaction).await
    }
}

struct Accept;

impl Responder for Accept {
    const INITIATED_BY: &'static str = Give::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::AllVisible).await.map(drop)
    }
}

struct Sign;

impl Responder for Sign {
    const INITIATED_BY: &'static str = Launder::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        sign_transaction(&ctx, &session, |_| Ok(())).await.map(drop)
    }
}

/// Moves cash to Mallory herself, and may ask Alice, whose responder signs anything, to confirm it.
#[derive(Serialize, Deserialize)]
struct Launder {
    input: StateAndRef,
    with_issuer: bool,
}

impl Flow for Launder {
    const NAME: &'static str = "thief.Launder";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let issuer = self.with_issuer.then(|| party("Alice").owning_key);
        let builder = TransactionBuilder::new(party("Notary"))
            .add_input(&self.input)
            .add_output(self.input.state.clone())
            .add_command(cash::move_command(issuer.into_iter().chain([ctx.me().owning_key])));
        let mut signed = ctx.build_and_sign(builder).await?;
        if self.with_issuer {
            let session = ctx.session(&party("Alice").name).await?;
            signed = collect_signatures(&ctx, &signed, &[session]).await?;
        }
        finalise(&ctx, &signed, &[]).await.map(drop)
    }
}

/// Asks Alice to sign a transaction and its tear-off. Returns her two results as text.
#[derive(Serialize, Deserialize)]
struct AskForSignatures {
    input: StateAndRef,
}

impl Flow for AskForSignatures {
    const NAME: &'static str = "thief.AskForSignatures";
    type Output = (String, String);

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        let builder = TransactionBuilder::new(party("Notary"))
            .add_input(&self.input)
            .add_output(self.input.state.clone())
            .add_command(cash::move_command([party("Alice").owning_key, ctx.me().owning_key]));
        let session = ctx.session(&party("Alice").name).await?;
        session.send(&ctx.build(builder).await?).await?;
        session.receive().await
    }
}

struct SignBlindly;

impl Responder for SignBlindly {
    const INITIATED_BY: &'static str = AskForSignatures::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let wire: WireTransaction = session.receive().await?;
        let tear_off =
            FilteredTransaction::build(&wire, |it| it.group() == ComponentGroup::Commands);
        let by = || vec![ctx.me().owning_key];
        let whole = ctx.sign(&wire, by()).await;
        let partial = ctx.sign_tear_off(&tear_off.unwrap(), by()).await;
        let describe = |result: Result<_, FlowError>| {
            result.map_or_else(|it| it.to_string(), |_| "signed".to_owned())
        };
        session.send(&(describe(whole), describe(partial))).await
    }
}

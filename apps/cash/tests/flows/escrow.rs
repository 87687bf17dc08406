//! Tests of payments in a transaction that is built by neither the payer nor the payee.

use std::sync::Arc;

use quorate_app_test::{MockNetwork, party};
use quorate_cash::{Cash, CashApp, Money};
use quorate_flow::prelude::*;
use quorate_flow::standard::receive_states;
use quorate_testkit::assert_contains;
use quorate_tokens::{Payment, Token, fungible};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::accounts::pounds;

const PAYERS: [&str; 2] = ["Alice", "Bob"];

fn payment(payer: &str) -> Payment<Money> {
    Payment::new("100 GBP".parse().unwrap(), &party(payer).owning_key, &party("Shop").owning_key)
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Cheat {
    /// Lets one payment to the shop count for both payers, and keeps the other.
    KeepOne,
    /// Keeps the payers' cash, and issues its own to the shop.
    Substitute,
    /// Also spends the payers' change, and returns it with the backchain of the whole transaction.
    TouchChange,
}

/// Collects 100 pounds for the shop from each payer, in one transaction.
#[derive(Serialize, Deserialize)]
struct Collect(Option<Cheat>);

impl Flow for Collect {
    const NAME: &str = "escrow.Collect";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let notary = ctx.default_notary().await?;
        let me = ctx.me().owning_key;
        let shop = party("Shop").owning_key;
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_command(fungible::move_command::<Money>([me.clone()]));
        let mut sessions = Vec::new();
        for payer in PAYERS {
            let session = ctx.session(&party(payer).name).await?;
            session.send(&payer).await?;
            sessions.push(session.clone());
            let Some(cheat) = self.0 else {
                builder = payment(payer).receive(&ctx, &session, builder).await?;
                continue;
            };
            let state = receive_states(&ctx, &session).await?.remove(0);
            let coin: Cash = state.read()?;
            let is_kept = cheat == Cheat::Substitute || cheat == Cheat::KeepOne && payer == "Bob";
            let paid = coin.token().held_by(if is_kept { &me } else { &shop }, 10_000);
            builder = builder
                .add_input(&state)
                .add_output(state.successor(&paid))
                .merge_command(fungible::move_command::<Money>([coin.owner.clone()]));
            if cheat == Cheat::TouchChange {
                let (change, held) =
                    ctx.state_of::<Cash>(StateRef::new(state.reference.tx, 1)).await?;
                builder = builder.add_input(&change).add_output(change.successor(&held));
            }
            if cheat == Cheat::Substitute && payer == "Bob" {
                let junk = Token { issuer: ctx.me(), ..coin.token() };
                builder = builder
                    .add_output(state.successor(&junk.held_by(&shop, 20_000)))
                    .add_command(junk.issue_command());
            }
        }
        let signed = ctx.build_and_sign(builder).await?;
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        sessions.push(ctx.session_for(&party("Shop").name, "cash.Payment").await?);
        finalise(&ctx, &signed, &sessions).await.map(drop)
    }
}

impl Responder for Collect {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let payer: String = session.receive().await?;
        let sent = payment(&payer).send(&ctx, &session, &ctx.default_notary().await?).await?;
        let id = sign_transaction(&ctx, &session, |tx| sent.check(tx, &[])).await?.id();
        receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

struct Escrow;

impl App for Escrow {
    fn name(&self) -> &str {
        "escrow"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Collect>().responder::<Collect>();
    }
}

/// Each payer has 150 pounds of the same issuer.
fn network() -> MockNetwork {
    let mut net = MockNetwork::empty();
    net.add_notary("Notary");
    for node in ["Alice", "Bob", "Shop", "Agent", "Bank"] {
        net.add_node(node, vec![Arc::new(CashApp), Arc::new(Escrow)]);
    }
    for payer in PAYERS {
        let issue = json!({ "amount": 150, "currency": "GBP", "recipient": party(payer).name });
        net.run_by_name("Bank", "cash.IssueAndPay", issue).unwrap();
    }
    net
}

#[test]
fn two_payers_pay_in_one_transaction_without_their_change() {
    let mut net = network();
    net.crash_at_every_commit();
    net.run("Agent", Collect(None)).unwrap();
    assert_eq!(
        ["Alice", "Bob", "Shop"].map(|it| pounds(&mut net, it, None)),
        ["50.00", "50.00", "200.00"]
    );
}

#[test]
fn builder_cannot_divert_a_payment() {
    for (cheat, refusal) in [
        (Cheat::KeepOne, "does not make the agreed payment"),
        (Cheat::Substitute, "does not make the agreed payment"),
        (Cheat::TouchChange, "spends other cash of the payer"),
    ] {
        let mut net = network();
        assert_contains(&net.run("Agent", Collect(Some(cheat))).unwrap_err(), refusal);
        assert_eq!(PAYERS.map(|it| pounds(&mut net, it, None)), ["150.00"; 2]);
    }
}

//! Tests of delivery against payment, with an honest and a hostile buyer's bank.

#![allow(clippy::unwrap_used, reason = "this crate contains only tests")]

use std::sync::Arc;

use quorate_app_test::{MockNetwork, party};
use quorate_cash::{Cash, CashApp, Iou, Money, iou};
use quorate_example_bonds::{Bond, Bonds, Offer};
use quorate_flow::prelude::*;
use quorate_testkit::assert_contains;
use quorate_tokens::{Fungible, Payment, Token};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Returns a network in which Sam has 10 bonds, Bea has 500 pounds, and Sam has offered 4 for 400.
fn market() -> (MockNetwork, StateRef) {
    let mut net = MockNetwork::empty();
    net.add_notary("Notary");
    for node in ["BankA", "BankB", "Regulator"] {
        net.add_node(node, vec![Arc::new(CashApp), Arc::new(Bonds), Arc::new(Cheats)]);
    }
    let [a, b] = ["BankA", "BankB"].map(|it| party(it).name);
    let steps = [
        ("BankA", "quorate.CreateAccount", json!({ "name": "sam" })),
        ("BankB", "quorate.CreateAccount", json!({ "name": "bea" })),
        ("BankB", "quorate.ShareAccount", json!({ "name": "bea", "with": a })),
        ("BankA", "bonds.Bond.Issue", json!({ "amount": 10, "unit": "GILT", "account": "sam" })),
        (
            "BankA",
            "cash.IssueAndPay",
            json!({ "amount": 500, "currency": "GBP", "recipient": b, "recipientAccount": "bea" }),
        ),
    ];
    for (node, flow, arguments) in steps {
        net.run_by_name(node, flow, arguments).unwrap();
    }
    let terms = json!({ "account": "sam", "buyer": [b, "bea"], "bonds": "4 GILT", "price": "400 GBP", "issuer": a });
    let offer = net.run_by_name("BankA", "bonds.Sell", terms).unwrap();
    (net, serde_json::from_value(offer).unwrap())
}

fn purchase(offer: StateRef) -> Value {
    json!({ "account": "bea", "offer": offer, "regulator": party("Regulator").name })
}

/// Returns the bonds and the pounds of an account.
fn holdings(net: &mut MockNetwork, node: &str, account: &str) -> [Value; 2] {
    ["bonds.Bond.Balance", "cash.Balance"].map(|flow| {
        net.run_by_name(node, flow, json!({ "account": account })).unwrap()[0]["total"].clone()
    })
}

#[test]
fn trade_is_atomic_and_reaches_an_offline_regulator() {
    let (mut net, offer) = market();
    net.crash_at_every_commit();
    net.stop("Regulator");
    let flow = net.start_by_name("BankB", "bonds.Buy", purchase(offer));
    net.run_until_idle();
    let trade: TxId = serde_json::from_value(net.result(&flow).unwrap()).unwrap();
    assert!(net.node("BankA").transaction(trade).is_some());
    assert!(net.node("Regulator").transaction(trade).is_none());
    net.restart("Regulator");
    net.settle();
    assert!(net.node("Regulator").transaction(trade).is_some());
    assert_eq!(net.node("Regulator").states::<Cash>().len(), 1);
    assert_eq!(holdings(&mut net, "BankA", "sam"), ["6", "400.00"]);
    assert_eq!(holdings(&mut net, "BankB", "bea"), ["4", "100.00"]);
}

#[test]
fn nothing_moves_if_the_buyers_bank_does_not_accept_the_issuer() {
    let (mut net, offer) = market();
    net.configure("BankB", "quorate", json!({ "acceptedIssuers": { "bonds": [] } }));
    let refusal = net.run_by_name("BankB", "bonds.Buy", purchase(offer)).unwrap_err();
    assert_contains(&refusal.to_string(), "apps.quorate.acceptedIssuers.bonds");
    assert_eq!(holdings(&mut net, "BankA", "sam"), [json!("10"), Value::Null]);
    assert_eq!(holdings(&mut net, "BankB", "bea"), [Value::Null, json!("500.00")]);
}

#[test]
fn used_offer_gets_no_more_bonds_sent() {
    let (mut net, offer) = market();
    net.run_by_name("BankB", "bonds.Buy", purchase(offer)).unwrap();
    let refusal = net.run_by_name("BankB", "bonds.Buy", purchase(offer)).unwrap_err();
    assert_contains(&refusal, "is consumed, in use or not in the vault");
}

#[test]
fn customers_of_one_bank_trade() {
    let (mut net, _) = market();
    let bank = party("BankA").name;
    let terms = json!({ "account": "sam", "buyer": [bank, "tom"], "bonds": "4 GILT", "price": "400 GBP", "issuer": bank });
    let steps = [
        ("quorate.CreateAccount", json!({ "name": "tom" })),
        ("cash.Issue", json!({ "amount": 500, "currency": "GBP", "account": "tom" })),
        ("bonds.Sell", terms),
    ];
    let [.., offer] = steps.map(|(flow, it)| net.run_by_name("BankA", flow, it).unwrap());
    let purchase =
        json!({ "account": "tom", "offer": offer, "regulator": party("Regulator").name });
    net.run_by_name("BankA", "bonds.Buy", purchase).unwrap();
    assert_eq!(holdings(&mut net, "BankA", "sam"), ["6", "400.00"]);
    assert_eq!(holdings(&mut net, "BankA", "tom"), ["4", "100.00"]);
}

#[test]
fn seller_refuses_every_cheat() {
    for (cheat, refusal) in [
        (Cheat::PayLess, "400.00 GBP issued by"),
        (Cheat::OmitOffer, "does not consume"),
        (Cheat::TakeMore, "of the payer than it has sent"),
        (Cheat::ForgeChange, "of the payer than it has sent"),
        (Cheat::AddDebt, "has not agreed to sign cash.IOU.Issue"),
    ] {
        let (mut net, offer) = market();
        let error = net.run("BankB", BuyAndCheat { offer, cheat }).unwrap_err();
        assert_contains(&error.to_string(), refusal);
        assert_eq!(holdings(&mut net, "BankA", "sam"), [json!("10"), Value::Null]);
    }
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Cheat {
    PayLess,
    OmitOffer,
    TakeMore,
    /// Takes all bonds, and returns the change in bonds of its own.
    ForgeChange,
    AddDebt,
}

#[derive(Serialize, Deserialize)]
struct BuyAndCheat {
    offer: StateRef,
    cheat: Cheat,
}

impl Flow for BuyAndCheat {
    const NAME: &str = "cheats.Buy";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let (state, mut offer) = ctx.state_of::<Offer>(self.offer).await?;
        let notary = &state.state.notary;
        let session = ctx.session_for(&party("BankA").name, "bonds.Buy").await?;
        session.send(&self.offer).await?;
        let mut builder = TransactionBuilder::new(notary.clone());
        let mut keys = vec![offer.buyer.clone()];
        match self.cheat {
            Cheat::PayLess => offer.price.quantity -= 1,
            Cheat::OmitOffer | Cheat::TakeMore => {}
            Cheat::ForgeChange => {
                let junk = Token::<Bond> {
                    unit: offer.bonds.unit,
                    issuer: ctx.me(),
                    reference: Default::default(),
                };
                let change: Fungible<Bond> = junk.held_by(&offer.seller, 6);
                builder = builder
                    .add_output(ctx.new_state(&change, notary).await?)
                    .add_command(junk.issue_command());
                keys.push(ctx.me().owning_key);
            }
            Cheat::AddDebt => {
                let debt = Iou {
                    id: ctx.unique_id().await?,
                    lender: ctx.me(),
                    borrower: Party::new(party("BankA").name, offer.seller.clone()),
                    amount: offer.price,
                    paid: quorate_cash::Amount::new(0, offer.price.unit),
                    issuer: ctx.me(),
                };
                builder = builder
                    .add_output(ctx.new_state(&debt, notary).await?)
                    .add_command(iou::issue_command(&debt));
                keys.push(ctx.me().owning_key);
            }
        }
        if self.cheat != Cheat::OmitOffer {
            builder = builder.add_input(&state);
        }
        let bonds = Payment::<Bond>::new(offer.bonds, &offer.seller, &offer.buyer);
        let mut builder = bonds.receive(&ctx, &session, builder).await?;
        if matches!(self.cheat, Cheat::TakeMore | Cheat::ForgeChange) {
            // The seller's change follows the bonds that it has split off.
            let sent = *builder.clone().build([1; 32])?.inputs().last().unwrap();
            let (change, held) = ctx.state_of::<Fungible<Bond>>(StateRef::new(sent.tx, 1)).await?;
            let taken = held.token().held_by(&offer.buyer, held.amount.quantity);
            builder = builder.add_input(&change).add_output(change.successor(&taken));
        }
        let cash = Payment::<Money>::new(offer.price, &offer.buyer, &offer.seller);
        let signed = ctx.build_and_sign_as(cash.add_to(&ctx, builder).await?, keys).await?;
        collect_signatures(&ctx, &signed, &[session]).await.map(drop)
    }
}

struct Cheats;

impl App for Cheats {
    fn name(&self) -> &str {
        "cheats"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<BuyAndCheat>();
    }
}

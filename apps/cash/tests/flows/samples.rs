//! Applications that do what Corda's samples `stockpaydividend`, `supplychain` and `whistleblower` do, with
//! only the SDK. [`crate::insurance`] has another sample.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_app_test::{MockNetwork, party};
use quorate_cash::{Amount, CashApp, Currency, Money};
use quorate_flow::prelude::*;
use quorate_flow::standard::ChangeNotary;
use quorate_testkit::assert_contains;
use quorate_tokens::{
    AcceptedStates, EvolvableKind, FungibleKind, Names, NonFungible, NonFungibleKind, Payment,
    Symbol, evolvable, fungible, names, non_fungible,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::accounts::{create, pounds, share};
use crate::fresh_keys::can_identify;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Share;

impl FungibleKind for Share {
    const NAMES: Names = names!("samples", "Share", "samples_shares");
    type Unit = Symbol;
}

#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    JsonSchema,
    BorshSerialize,
    BorshDeserialize,
)]
struct Dividend {
    per_share: Amount,
}

impl EvolvableKind for Share {
    const NAMES: Names = names!("samples", "Stock", "samples_stocks");
    type Unit = Symbol;
    type Terms = Dividend;
}

/// The company's receipt for a dividend that it has paid on one state of shares.
#[derive(Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Receipt {
    company: Party,
    shares: StateRef,
    amount: quorate_tokens::Amount<Currency>,
}

impl ContractState for Receipt {
    const TYPE: &str = "samples.Receipt.State";
    const CONTRACT: &str = "samples.Receipt";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.company.owning_key.clone()]
    }
}

fn verify_dividend(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    let ([receipt], [shares]) = (
        &tx.outputs_of::<Receipt>()?[..],
        &tx.references_of::<quorate_tokens::Fungible<Share>>()?[..],
    ) else {
        return Err(ContractViolation::new("a dividend needs one receipt and one state of shares"));
    };
    tx.require_signer("samples.PayDividend", &receipt.company.owning_key)?;
    let terms = evolvable::referenced::<Share>(tx, &shares.issuer, shares.amount.unit)?;
    let due = terms.per_share.quantity.checked_mul(shares.amount.quantity);
    let is_right =
        due == Some(receipt.amount.quantity) && terms.per_share.unit == receipt.amount.unit;
    ContractViolation::require(is_right, "the dividend must follow the current terms")?;
    fungible::require_received::<Money>(tx, &shares.owner, receipt.amount, &receipt.company)
}

/// A holder shows its shares to the company, which pays the dividend.
#[derive(Serialize, Deserialize)]
struct Claim {
    shares: StateRef,
}

impl Flow for Claim {
    const NAME: &str = "samples.Claim";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let (_, shares) = ctx.state_of::<quorate_tokens::Fungible<Share>>(self.shares).await?;
        let session = ctx.session(&shares.issuer.name).await?;
        send_states(&ctx, &session, &[self.shares]).await?;
        let check = async |tx: SignedTransaction| {
            AcceptedStates::new().fungible::<Money>().check(&ctx, tx.wire()).await
        };
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await.map(drop)
    }
}

impl Responder for Claim {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let company = ctx.me();
        let state = receive_states(&ctx, &session).await?.remove(0);
        let shares: quorate_tokens::Fungible<Share> = state.read()?;
        let (terms_state, stock) =
            evolvable::fetch::<Share>(&ctx, &company, shares.amount.unit).await?;
        let per_share = stock.terms.per_share;
        let amount =
            Amount::new(per_share.quantity.saturating_mul(shares.amount.quantity), per_share.unit);
        let receipt = Receipt { company: company.clone(), shares: state.reference, amount };
        let builder = TransactionBuilder::new(state.state.notary.clone())
            .add_reference(&state)
            .add_reference(&terms_state)
            .add_output(ctx.new_state(&receipt, &state.state.notary).await?)
            .add_command(Command::new("samples.PayDividend", receipt.participants()));
        let payment = Payment::<Money>::new(amount, &company.owning_key, &shares.owner);
        let builder = payment.issued_by(&company).add_to(&ctx, builder).await?;
        finalise(&ctx, &ctx.build_and_sign(builder).await?, &[session]).await.map(drop)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cargo;

impl NonFungibleKind for Cargo {
    const NAMES: Names = names!("samples", "Cargo", "samples_cargo");
    type Details = String;
}

/// A document between two accounts, which both sign.
#[derive(Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Invoice {
    seller: PublicKey,
    buyer: PublicKey,
    text: String,
}

impl ContractState for Invoice {
    const TYPE: &str = "samples.Invoice.State";
    const CONTRACT: &str = "samples.Invoice";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.seller.clone(), self.buyer.clone()]
    }
}

fn verify_invoice(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    let invoices = tx.outputs_of::<Invoice>()?;
    invoices
        .iter()
        .flat_map(Invoice::participants)
        .try_for_each(|key| tx.require_signer("samples.Bill", &key))
}

#[derive(Serialize, Deserialize)]
struct Bill {
    account: AccountName,
    buyer: (X500Name, AccountName),
}

impl Flow for Bill {
    const NAME: &str = "samples.Bill";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let seller = ctx.own_key(Some(&self.account)).await?;
        let buyer = ctx.owner_key(&self.buyer.0, Some(&self.buyer.1)).await?;
        let invoice = Invoice { seller: seller.clone(), buyer, text: "10 widgets".into() };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&invoice, &notary).await?)
            .add_command(Command::new(Self::NAME, invoice.participants()));
        let sessions = [ctx.session(&self.buyer.0).await?];
        sessions[0].send(&self.buyer.1).await?;
        let signed = ctx.build_and_sign_as(builder, vec![seller]).await?;
        finalise(&ctx, &collect_signatures(&ctx, &signed, &sessions).await?, &sessions)
            .await
            .map(drop)
    }
}

impl Responder for Bill {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let buyer = ctx.own_key(Some(&session.receive().await?)).await?;
        let check = async |tx: ResolvedTransaction| match tx.wire().commands() {
            [command] if command.kind == Self::NAME => Ok(()),
            _ => Err(FlowError::failed("the transaction is more than an invoice")),
        };
        let id = sign_transaction_as(&ctx, &session, vec![buyer], check).await?.id();
        receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

/// An accusation against a company, which names neither the reporter nor the investigator.
#[derive(Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Report {
    company: Party,
    reporter: PublicKey,
    investigator: PublicKey,
}

impl ContractState for Report {
    const TYPE: &str = "samples.Report.State";
    const CONTRACT: &str = "samples.Report";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.reporter.clone(), self.investigator.clone()]
    }
}

fn verify_report(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    let reports = tx.outputs_of::<Report>()?;
    let mut keys = reports.iter().flat_map(Report::participants);
    keys.try_for_each(|key| tx.require_signer(Accuse::NAME, &key))
}

#[derive(Serialize, Deserialize)]
struct Accuse {
    company: X500Name,
    investigator: X500Name,
}

impl Flow for Accuse {
    const NAME: &str = "samples.Accuse";
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let reporter = ctx.fresh_key(&ctx.own_key(None).await?).await?;
        let sessions = [ctx.session(&self.investigator).await?];
        let investigator: PublicKey = sessions[0].send_and_receive(&reporter).await?;
        let company = ctx.party(&self.company).await?;
        let report = Report { company, reporter: reporter.clone(), investigator };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&report, &notary).await?)
            .add_command(Command::new(Self::NAME, report.participants()));
        let signed = ctx.build_and_sign_as(builder, vec![reporter]).await?;
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        Ok(StateRef::new(finalise(&ctx, &signed, &sessions).await?.id(), 0))
    }
}

impl Responder for Accuse {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let reporter: PublicKey = session.receive().await?;
        let investigator = ctx.fresh_key(&ctx.own_key(None).await?).await?;
        session.send(&investigator).await?;
        let check = async |tx: ResolvedTransaction| match &tx.wire().outputs_of::<Report>()?[..] {
            [report] if report.reporter == reporter && tx.is_signed_by(&reporter) => Ok(()),
            _ => Err(FlowError::failed("the transaction is not the peer's report")),
        };
        let id = sign_transaction_as(&ctx, &session, vec![investigator], check).await?.id();
        receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

/// The investigator shows a report to the company.
#[derive(Serialize, Deserialize)]
struct Confront {
    report: StateRef,
}

impl Flow for Confront {
    const NAME: &str = "samples.Confront";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let (_, report) = ctx.state_of::<Report>(self.report).await?;
        send_states(&ctx, &ctx.session(&report.company.name).await?, &[self.report]).await
    }
}

impl Responder for Confront {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let report: Report = receive_states(&ctx, &session).await?.remove(0).read()?;
        assert_eq!(ctx.owner_of(&report.reporter).await?, None);
        Ok(())
    }
}

/// The buyer's receipt for cargo, which it must get in the same transaction.
#[derive(Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Delivery {
    buyer: PublicKey,
    cargo: UniqueId,
    issuer: Party,
}

impl ContractState for Delivery {
    const TYPE: &str = "samples.Delivery.State";
    const CONTRACT: &str = "samples.Delivery";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.buyer.clone()]
    }
}

fn verify_delivery(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    tx.outputs_of::<Delivery>()?.iter().try_for_each(|it| {
        non_fungible::require_received::<Cargo>(tx, &it.buyer, it.cargo, &it.issuer)
    })
}

/// The buyer takes delivery of the last of `cargo`. A dishonest one also moves the others, which the seller
/// has sent in sessions that it has abandoned.
#[derive(Serialize, Deserialize)]
struct Collect {
    seller: X500Name,
    cargo: Vec<StateRef>,
    is_receipt_wrong: bool,
}

impl Flow for Collect {
    const NAME: &str = "samples.Collect";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let buyer = ctx.own_key(None).await?;
        let notary = ctx.default_notary().await?;
        let mut builder = TransactionBuilder::new(notary.clone());
        let mut last = None;
        for state in &self.cargo {
            let session = ctx.session(&self.seller).await?;
            session.send(state).await?;
            let cargo;
            (builder, cargo) =
                non_fungible::receive::<Cargo>(&ctx, &session, builder, &buyer).await?;
            last = Some((session, cargo));
        }
        let (session, NonFungible { id, issuer, .. }) = last.unwrap();
        let cargo = if self.is_receipt_wrong { ctx.unique_id().await? } else { id };
        let delivery = Delivery { buyer, cargo, issuer };
        let builder = builder
            .add_output(ctx.new_state(&delivery, &notary).await?)
            .add_command(Command::new(Self::NAME, delivery.participants()));
        let sessions = [session];
        let signed =
            collect_signatures(&ctx, &ctx.build_and_sign(builder).await?, &sessions).await?;
        finalise(&ctx, &signed, &sessions).await.map(drop)
    }
}

impl Responder for Collect {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let buyer = ctx.party(session.counterparty()).await?.owning_key;
        let seller = ctx.own_key(None).await?;
        let cargo = session.receive().await?;
        let sent = non_fungible::send::<Cargo>(&ctx, &session, cargo, &seller).await?;
        let check = async |tx: ResolvedTransaction| sent.check(&tx, &buyer, &[]);
        let id =
            sign_transaction_as(&ctx, &session, vec![sent.token.owner.clone()], check).await?.id();
        receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

struct Samples;

impl App for Samples {
    fn name(&self) -> &str {
        "samples"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![
            fungible::contract::<Share>(),
            evolvable::contract::<Share>(),
            non_fungible::contract::<Cargo>(),
            contract_of::<Receipt>(verify_dividend),
            contract_of::<Invoice>(verify_invoice),
            contract_of::<Report>(verify_report),
            contract_of::<Delivery>(verify_delivery),
        ]
    }

    fn states(&self) -> Vec<StateType> {
        vec![
            fungible::state_type::<Share>(),
            evolvable::state_type::<Share>(),
            non_fungible::state_type::<Cargo>(),
        ]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        fungible::register_flows::<Share>(registry);
        evolvable::register_flows::<Share>(registry);
        non_fungible::register_flows::<Cargo>(registry);
        registry.flow::<Claim>().responder::<Claim>().flow::<Bill>().responder::<Bill>();
        registry.flow::<Accuse>().responder::<Accuse>().flow::<Confront>().responder::<Confront>();
        registry.flow::<Collect>().responder::<Collect>();
        registry.flow::<SlipInShare>().responder::<SlipInShare>();
    }
}

/// Offers a peer the move of a share between it and this node, although its responder expects only cash.
#[derive(Serialize, Deserialize)]
struct SlipInShare {
    share: StateRef,
    peer: Party,
}

impl Flow for SlipInShare {
    const NAME: &str = "samples.SlipInShare";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let (input, held) = ctx.state_of::<quorate_tokens::Fungible<Share>>(self.share).await?;
        let signers = [ctx.me().owning_key, self.peer.owning_key];
        let to = signers.iter().find(|key| **key != held.owner).unwrap();
        let builder = TransactionBuilder::new(input.state.notary.clone())
            .add_input(&input)
            .add_output(input.successor(&held.token().held_by(to, held.amount.quantity)))
            .add_command(Command::new("samples.Share.Move", signers));
        let signed = ctx.build_and_sign(builder).await?;
        collect_signatures(&ctx, &signed, &[ctx.session(&self.peer.name).await?]).await.map(drop)
    }
}

impl Responder for SlipInShare {
    const INITIATED_BY: &str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let accepted = AcceptedStates::new().fungible::<Money>();
        let check = async |tx| accepted.check_to_sign(&ctx, &tx).await;
        sign_transaction_if(&ctx, &session, check).await.map(drop)
    }
}

fn network(nodes: &[&str]) -> MockNetwork {
    let mut net = MockNetwork::empty();
    net.add_notary("Notary");
    for node in nodes {
        net.add_node(node, vec![Arc::new(CashApp), Arc::new(Samples)]);
    }
    net.crash_at_every_commit();
    net
}

#[track_caller]
fn run(net: &mut MockNetwork, node: &str, flow: &str, arguments: Value) -> Value {
    net.run_by_name(node, flow, arguments).unwrap()
}

#[test]
fn dividend_follows_the_current_terms_and_the_current_holder() {
    let mut net = network(&["Company", "Alice", "Bob"]);
    let move_to = |amount: u32, name| json!({ "amount": amount, "unit": "ACME", "recipient": party(name).name });
    run(&mut net, "Company", "cash.Issue", json!({ "amount": 1000, "currency": "GBP" }));
    run(&mut net, "Company", "samples.Share.Issue", json!({ "amount": 100, "unit": "ACME" }));
    run(&mut net, "Company", "samples.Share.Move", move_to(30, "Alice"));
    let shares_of = |net: &MockNetwork, node| {
        let states = net.node(node).unconsumed().into_iter();
        Vec::from_iter(states.filter(|it| it.state.is::<quorate_tokens::Fungible<Share>>()))[0]
            .reference
    };
    let sold = shares_of(&net, "Alice");
    run(&mut net, "Alice", "samples.Share.Move", move_to(10, "Bob"));
    for per_share in ["1.00 GBP", "2.50 GBP"] {
        let terms = json!({ "per_share": per_share });
        run(&mut net, "Company", "samples.Stock.Issue", json!({ "unit": "ACME", "terms": terms }));
        let asked = json!({ "issuer": party("Company").name, "unit": "ACME" });
        assert_eq!(run(&mut net, "Bob", "samples.Stock.Terms", asked), terms);
    }
    net.run("Alice", Claim { shares: sold }).unwrap_err();
    for (holder, dividend) in [("Alice", "50.00"), ("Bob", "25.00")] {
        let shares = shares_of(&net, holder);
        net.run(holder, Claim { shares }).unwrap();
        assert_eq!(pounds(&mut net, holder, None), dividend);
    }
    run(&mut net, "Company", "samples.Share.Redeem", json!({ "amount": 70, "unit": "ACME" }));
    assert_eq!(run(&mut net, "Company", "samples.Share.Balance", json!({})), json!([]));
}

#[test]
fn kind_of_token_that_a_responder_does_not_list_is_refused() {
    let mut net = network(&["Company", "Alice"]);
    let shares = json!({ "amount": 10, "unit": "ACME" });
    run(&mut net, "Company", "samples.Share.Issue", shares.clone());
    let mut to_alice = shares.clone();
    to_alice["recipient"] = json!(party("Alice").name);
    run(&mut net, "Company", "samples.Share.Move", to_alice);
    run(&mut net, "Company", "samples.Share.Issue", shares);
    // Alice would receive the company's share, and lose her own.
    for owner in ["Company", "Alice"] {
        let share = net.node(owner).unconsumed()[0].reference;
        let refusal = net.run("Company", SlipInShare { share, peer: party("Alice") }).unwrap_err();
        assert_contains(&refusal, "accepts no state of type samples.Share.State");
    }
}

#[test]
fn supply_chain_runs_between_the_accounts_of_three_nodes() {
    let mut net = network(&["Seller", "Buyer", "Shipper"]);
    for (node, account) in [
        ("Seller", "sales"),
        ("Seller", "finance"),
        ("Buyer", "purchasing"),
        ("Buyer", "warehouse"),
        ("Shipper", "truck"),
    ] {
        create(&mut net, node, account);
    }
    for (node, account, with) in [
        ("Buyer", "purchasing", "Seller"),
        ("Seller", "finance", "Buyer"),
        ("Shipper", "truck", "Seller"),
        ("Buyer", "warehouse", "Shipper"),
    ] {
        share(&mut net, node, account, with);
    }
    let [seller, buyer, shipper] = ["Seller", "Buyer", "Shipper"].map(|it| party(it).name);
    // The first invoice is an internal one, between two accounts of one node.
    for billed in [json!([seller, "finance"]), json!([buyer, "purchasing"])] {
        run(&mut net, "Seller", "samples.Bill", json!({ "account": "sales", "buyer": billed }));
    }
    assert_eq!(
        ["Seller", "Buyer", "Shipper"].map(|it| net.node(it).states::<Invoice>().len()),
        [2, 1, 0]
    );
    run(
        &mut net,
        "Buyer",
        "cash.Issue",
        json!({ "amount": 80, "currency": "GBP", "account": "purchasing" }),
    );
    let payment = json!({ "amount": 80, "currency": "GBP", "account": "purchasing", "recipient": seller, "recipientAccount": "finance" });
    run(&mut net, "Buyer", "cash.Payment", payment);
    assert_eq!(pounds(&mut net, "Seller", Some("finance")), "80.00");

    let mut cargo = run(
        &mut net,
        "Seller",
        "samples.Cargo.Issue",
        json!({ "details": "10 widgets", "account": "sales" }),
    );
    let theft = json!({ "token": cargo, "account": "finance", "recipient": seller });
    let refusal = net.run_by_name("Seller", "samples.Cargo.Move", theft).unwrap_err();
    assert_contains(&refusal.to_string(), "is not a Cargo of this owner");
    for (node, account, recipient, to) in
        [("Seller", "sales", &shipper, "truck"), ("Shipper", "truck", &buyer, "warehouse")]
    {
        let step = json!({ "token": cargo, "account": account, "recipient": recipient, "recipientAccount": to });
        cargo = run(&mut net, node, "samples.Cargo.Move", step);
    }
    let warehouse = create(&mut net, "Buyer", "warehouse");
    assert_eq!(net.node("Buyer").states::<NonFungible<Cargo>>()[0].owner, warehouse);

    let redemption = json!({ "token": cargo, "account": "warehouse" });
    let refusal = net.run_by_name("Buyer", "samples.Cargo.Redeem", redemption).unwrap_err();
    assert_contains(&refusal.to_string(), "only the issuer");
    let back = json!({ "token": cargo, "account": "warehouse", "recipient": seller });
    let returned = run(&mut net, "Buyer", "samples.Cargo.Move", back);
    run(&mut net, "Seller", "samples.Cargo.Redeem", json!({ "token": returned }));
    assert!(net.node("Seller").states::<NonFungible<Cargo>>().is_empty());
}

fn accuse(net: &mut MockNetwork) -> StateRef {
    let flow = Accuse { company: party("Company").name, investigator: party("Auditor").name };
    net.run("Reporter", flow).unwrap()
}

fn add_other_notary(net: &mut MockNetwork) {
    net.add_notary("Other");
    let notaries = ["Notary", "Other"].map(|it| party(it).name);
    net.configure("Reporter", "quorate", json!({ "acceptedNotaries": notaries }));
}

#[test]
fn accused_company_cannot_identify_the_reporter() {
    let mut net = network(&["Reporter", "Auditor", "Company"]);
    let report = accuse(&mut net);
    assert_eq!(["Reporter", "Auditor"].map(|it| net.node(it).states::<Report>().len()), [1, 1]);
    net.run("Auditor", Confront { report }).unwrap();
    assert!(net.node("Company").transaction(report.tx).is_some());
    assert!(!can_identify(&net, "Company", "Reporter"));
}

#[test]
fn parties_change_the_notary_of_a_report_once_they_have_shared_their_keys() {
    let mut net = network(&["Reporter", "Auditor", "Company"]);
    add_other_notary(&mut net);
    let states = vec![accuse(&mut net)];
    let Report { reporter, investigator, .. } = net.node("Auditor").states().remove(0);
    let change = |net: &mut MockNetwork| {
        net.run("Auditor", ChangeNotary { states: states.clone(), notary: party("Other").name })
    };
    let share = |net: &mut MockNetwork, node, key: &PublicKey, with| {
        net.run(node, ShareKey { key: key.clone(), with: party(with).name })
    };
    assert_contains(&change(&mut net).unwrap_err(), "quorate.ShareKey");
    assert_contains(&share(&mut net, "Auditor", &reporter, "Company").unwrap_err(), "the owner of");
    share(&mut net, "Reporter", &reporter, "Auditor").unwrap();
    assert_contains(&change(&mut net).unwrap_err(), "only a participant");
    share(&mut net, "Auditor", &investigator, "Reporter").unwrap();
    let report = StateRef::new(change(&mut net).unwrap(), 0);
    net.run("Auditor", Confront { report }).unwrap();
    assert!(!can_identify(&net, "Company", "Reporter"));
}

#[test]
fn non_fungible_token_passes_through_a_fresh_key() {
    let mut net = network(&["Seller", "Shipper", "Buyer"]);
    let mut token = run(&mut net, "Seller", "samples.Cargo.Issue", json!({ "details": "crate" }));
    for (node, recipient, is_fresh) in [("Seller", "Shipper", true), ("Shipper", "Buyer", false)] {
        let recipient = party(recipient).name;
        let step = json!({ "token": token, "recipient": recipient, "toFreshKey": is_fresh });
        token = run(&mut net, node, "samples.Cargo.Move", step);
    }
    assert_eq!(net.node("Buyer").states::<NonFungible<Cargo>>().len(), 1);
    assert!(!can_identify(&net, "Buyer", "Shipper"));
}

#[test]
fn one_host_signs_a_notary_change_with_many_keys() {
    let mut net = MockNetwork::new(Arc::new(Samples), &["Reporter", "Auditor", "Company"]);
    add_other_notary(&mut net);
    let states = Vec::from_iter((0..101).map(|_| accuse(&mut net)));
    for Report { reporter, investigator, .. } in net.node("Auditor").states() {
        net.run("Reporter", ShareKey { key: reporter, with: party("Auditor").name }).unwrap();
        net.run("Auditor", ShareKey { key: investigator, with: party("Reporter").name }).unwrap();
    }
    net.run("Auditor", ChangeNotary { states, notary: party("Other").name }).unwrap();
}

#[test]
fn seller_signs_only_for_the_token_that_it_has_sent() {
    let mut net = network(&["Seller", "Buyer"]);
    let cargo: [StateRef; 2] = ["tea", "gold"].map(|details| {
        let issued = run(&mut net, "Seller", "samples.Cargo.Issue", json!({ "details": details }));
        serde_json::from_value(issued).unwrap()
    });
    let mut collect = |cargo: &[StateRef], is_receipt_wrong| {
        let seller = party("Seller").name;
        net.run("Buyer", Collect { seller, cargo: cargo.to_vec(), is_receipt_wrong })
    };
    assert_contains(&collect(&cargo, false).unwrap_err(), "that its owner has not sent");
    assert_contains(&collect(&cargo[..1], true).unwrap_err(), "must receive the Cargo");
    collect(&cargo[..1], false).unwrap();
    assert_eq!(net.node("Buyer").states::<NonFungible<Cargo>>()[0].details, "tea");
}

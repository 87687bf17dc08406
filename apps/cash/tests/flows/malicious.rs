//! Mallory follows the protocols of the application's flows, but sends valid transactions that
//! differ from what was agreed. Honest nodes must not sign or record them.

use std::sync::Arc;
use std::time::Duration;

use quorate_app_test::{MockNetwork, party};
use quorate_cash::cash::{self, Cash};
use quorate_cash::iou::{self, Iou};
use quorate_cash::{
    Amount, IssuanceReference, IssueAndPay, IssueIou, Payment, SettleIou, Swap, Token,
};
use quorate_flow::standard::{
    ChangeNotary, collect_signatures, finalise, notarise, receive_transaction, send_transaction,
};
use quorate_flow::{
    App, Context, Finality, Flow, FlowError, FlowRegistry, Session, SignaturePolicy, StatesToRecord,
};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::{
    Contract, ContractState, ContractViolation, LedgerTransaction, SignedTransaction, StateAndRef,
    StateRef, TransactionBuilder, TransactionState, UniqueId, notary_change,
};
use quorate_testkit::assert_contains;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{balance, cash_and, in_flight, ious, issue, name, net, parse, pay};

struct MaliciousApp;

impl App for MaliciousApp {
    fn name(&self) -> &str {
        "mischief"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(AnythingGoes)]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow::<MaliciousPayment>()
            .flow::<MaliciousSwap>()
            .flow::<SilentBuyer>()
            .flow::<ForgedCashGift>()
            .flow::<MisdirectedIou>()
            .flow::<MaliciousNotaryChange>();
    }
}

/// A contract that only Mallory has.
struct AnythingGoes;

impl Contract for AnythingGoes {
    fn name(&self) -> &str {
        "mischief.Anything"
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(b"anything goes")
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        Ok(())
    }
}

async fn sign(ctx: &Context, builder: TransactionBuilder) -> Result<SignedTransaction, FlowError> {
    let builder = builder.submitter(ctx.me().owning_key);
    let wire = builder.build(ctx.entropy().await?).unwrap();
    let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
    Ok(SignedTransaction::new(wire, signatures).unwrap())
}

async fn code<S: ContractState>(ctx: &Context) -> Result<SecureHash, FlowError> {
    Ok(ctx.contract(S::CONTRACT).await?.code)
}

/// Loads a state from the transaction that produced it.
async fn load(ctx: &Context, state: StateRef) -> Result<StateAndRef, FlowError> {
    let transactions = ctx.transactions(vec![state.tx]).await?;
    Ok(transactions[0].wire().output(state.index).unwrap())
}

/// Issues cash of several tokens to Mallory and sends the victim a transaction that spends it.
#[derive(Serialize, Deserialize)]
struct MaliciousPayment {
    victim: X500Name,
    oddity: String,
}

impl Flow for MaliciousPayment {
    const NAME: &'static str = "mischief.OddPayment";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me();
        let victim = ctx.party(&self.victim).await?;
        let notary = ctx.notaries().await?[0].identity.clone();
        let code = code::<Cash>(&ctx).await?;
        let token = |issuer: &str, currency: &str| Token {
            unit: currency.parse().unwrap(),
            // Uses another party's name with Mallory's key.
            issuer: Party::new(party(issuer).name, me.owning_key.clone()),
            reference: IssuanceReference::default(),
        };
        let good = token("Mallory", "GBP");
        let state = |token: &Token, owner: &Party| {
            TransactionState::new(&token.held_by(owner, 10), code, notary.clone())
        };
        let tokens = match self.oddity.as_str() {
            "two currencies" => vec![good.clone(), token("Mallory", "USD")],
            "false issuer" => vec![token("Alice", "GBP")],
            "unknown issuer" => vec![token("Nobody", "GBP")],
            "false issuer under another name" => vec![good.clone(), token("Alice", "GBP")],
            _ => vec![good.clone()],
        };
        let mut builder = TransactionBuilder::new(notary.clone());
        for token in &tokens {
            builder = builder.add_output(state(token, &me));
            builder = builder.add_command(token.issue_command());
        }
        let issued = finalise(&ctx, &sign(&ctx, builder).await?, &[]).await?.id();
        let mut builder = TransactionBuilder::new(notary.clone());
        // The vault selects states by key, not by name.
        let misnamed = Party::new(party("Nobody").name, victim.owning_key.clone());
        for (index, token) in (0..).zip(&tokens) {
            let owner = match self.oddity.as_str() {
                "not to us" => &me,
                "false issuer under another name" if index == 1 => &misnamed,
                _ => &victim,
            };
            builder = builder.add_input(StateRef::new(issued, index));
            builder = builder.add_output(state(token, owner));
        }
        builder = builder.add_command(cash::move_command([me.owning_key.clone()]));
        if self.oddity == "unknown contract" {
            let mut other = state(&good, &victim);
            other.contract = ctx.contract("mischief.Anything").await?;
            other.state_type = "mischief.Anything.State".to_owned();
            builder = builder.add_output(other);
        }
        if self.oddity == "another command" {
            let extra = token("Mallory", "EUR");
            builder = builder.add_output(state(&extra, &me));
            builder = builder.add_command(extra.issue_command());
        }
        let signed = sign(&ctx, builder).await?;
        if self.oddity == "forgotten" {
            finalise(&ctx, &signed, &[]).await?;
        }
        let session = ctx.session_for(&victim.name, Payment::NAME).await?;
        if self.oddity == "no transaction" {
            session.send(&"money").await?;
            return session.receive().await;
        }
        finalise(&ctx, &signed, &[session]).await?;
        Ok(())
    }
}

#[test]
fn malicious_payments_are_rejected() {
    for (oddity, reason) in [
        ("none", ""),
        ("not to us", "does not pay O=Bob"),
        ("two currencies", "in one currency"),
        ("false issuer", "does not match the key of O=Alice"),
        ("unknown issuer", "O=Nobody, L=London, C=GB' (no node info is available"),
        ("false issuer under another name", "does not match the key of O=Alice"),
        ("unknown contract", "contract mischief.Anything is not installed"),
        ("another command", "no command other than cash.Move"),
        ("no transaction", "expected a transaction exchange message"),
    ] {
        let mut net = network_with_mallory();
        let arguments = json!({ "victim": name("Bob"), "oddity": oddity });
        let result = net.run("Mallory", parse::<MaliciousPayment>(arguments));
        if reason.is_empty() {
            result.unwrap();
            assert_eq!(balance(&net, "Bob"), "0.10 GBP");
            continue;
        }
        let message = rejection(result);
        assert!(message.contains(reason), "{oddity}: {message}");
        let bob = net.node("Bob");
        assert!(bob.unconsumed().is_empty() && bob.in_flight().is_empty(), "{oddity}");
    }
}

#[test]
fn finality_requires_session_with_each_participant() {
    let mut net = network_with_mallory();
    let arguments = json!({ "victim": name("Bob"), "oddity": "forgotten" });
    let result = net.run("Mallory", parse::<MaliciousPayment>(arguments));
    let Err(FlowError::Internal(reason)) = result else {
        panic!("{result:?}");
    };
    assert_contains(&reason, "O=Bob, ");
    assert!(net.node("Mallory").in_flight().is_empty());
}

fn network_with_mallory() -> MockNetwork {
    let mut net = net();
    net.add_node("Mallory", cash_and(MaliciousApp));
    net
}

/// Proposes a swap as [`Swap`] does, and then asks the seller to sign something else.
#[derive(Serialize, Deserialize)]
struct MaliciousSwap {
    seller: X500Name,
    iou: UniqueId,
    /// A state of 50.00 GBP that Mallory owns, from the issuer that the IOU names.
    coin: StateRef,
    /// A state of 7.00 GBP that the seller owns.
    sellers_coin: StateRef,
    oddity: String,
}

/// Opens a session to inform a party of an IOU's new lender, as [`Swap`] does.
async fn inform(ctx: &Context, party: &Party) -> Result<Session, FlowError> {
    ctx.session_for(&party.name, "cash.TransferNotice").await
}

impl Flow for MaliciousSwap {
    const NAME: &'static str = "mischief.OddSwap";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me();
        let seller = ctx.party(&self.seller).await?;
        let session = ctx.session_for(&seller.name, Swap::NAME).await?;
        let opening = json!({ "buy": { "iou": self.iou, "price": "50.00 GBP" } });
        session.send(&opening).await?;
        let reference: StateRef = session.receive().await?;
        let received = receive_transaction(&ctx, &session, SignaturePolicy::All).await?;
        let transaction = received.transaction;
        let input = transaction.wire().output(reference.index).unwrap();
        ctx.record(vec![transaction], StatesToRecord::None, Finality::Final).await?;
        let iou: Iou = input.read().unwrap();
        let notary = input.state.notary.clone();
        let cash_code = code::<Cash>(&ctx).await?;
        let state = |token: &Token, owner: &Party, quantity: i64| {
            let cash = token.held_by(owner, quantity);
            TransactionState::new(&cash, cash_code, notary.clone())
        };
        let token = load(&ctx, self.coin).await?.read::<Cash>().unwrap().token();
        let sold = match self.oddity.as_str() {
            "to another" => iou.with_lender(&ctx.party(&party("Carol").name).await?),
            _ => iou.with_lender(&me),
        };
        let sold = TransactionState::new(&sold, code::<Iou>(&ctx).await?, notary.clone());
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_input(&input)
            .add_input(self.coin)
            .add_output(sold)
            .add_command(iou::transfer_command(&iou));
        let mut movers = vec![me.owning_key.clone()];
        match self.oddity.as_str() {
            "too little" => {
                builder = builder.add_output(state(&token, &seller, 4_999));
                builder = builder.add_output(state(&token, &me, 1));
            }
            "other cash" => {
                let own = Token { issuer: me.clone(), ..token.clone() };
                builder = builder.add_output(state(&token, &me, 5_000));
                builder = builder.add_output(state(&own, &seller, 5_000));
                builder = builder.add_command(own.issue_command());
            }
            "seller's cash" => {
                let theirs = load(&ctx, self.sellers_coin).await?.read::<Cash>().unwrap();
                builder = builder.add_output(state(&token, &seller, 5_000));
                builder = builder.add_input(self.sellers_coin);
                builder = builder.add_output(state(&theirs.token(), &me, 700));
                movers.push(seller.owning_key.clone());
            }
            _ => builder = builder.add_output(state(&token, &seller, 5_000)),
        }
        builder = builder.add_command(cash::move_command(movers));
        let signed = sign(&ctx, builder).await?;
        let sessions = [session];
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        let [session] = sessions;
        if self.oddity == "called off" {
            send_transaction(&ctx, &session, &signed).await?;
            notarise(&ctx, &signed).await?;
            return session.send_bytes(Vec::new()).await;
        }
        let informed = inform(&ctx, &iou.borrower).await?;
        finalise(&ctx, &signed, &[session, informed]).await?;
        Ok(())
    }
}

#[test]
fn malicious_swaps_are_not_signed() {
    for (oddity, reason) in [
        ("none", ""),
        // Mallory notarises the swap and then sends a false abort. Bob must still get the cash.
        ("called off", ""),
        ("to another", "does not produce IOU"),
        ("too little", "pays 49.99 GBP"),
        ("other cash", "pays 0.00 GBP"),
        ("seller's cash", "the only command that this node is asked to sign"),
    ] {
        let mut net = network_with_mallory();
        // Alice owes Bob, payable in Carol's cash; Mallory has some of it.
        let arguments = json!({
            "amount": 50, "currency": "GBP", "lender": name("Bob"), "issuer": name("Carol"),
        });
        let iou = net.run("Alice", parse::<IssueIou>(arguments)).unwrap().iou;
        issue(&mut net, "Carol", "50");
        pay(&mut net, "Carol", "50", "Mallory");
        let coin = net.node("Mallory").unconsumed()[0].reference;
        let arguments = json!({
            "amount": 7, "currency": "GBP", "recipient": name("Bob"), "notary": name("Notary"),
        });
        let paid = net.run("Mallory", parse::<IssueAndPay>(arguments)).unwrap();
        let sellers_coin = StateRef::new(paid.paid.tx, 0);
        let arguments = json!({
            "seller": name("Bob"), "iou": iou, "coin": coin, "sellers_coin": sellers_coin,
            "oddity": oddity,
        });
        let result = net.run("Mallory", parse::<MaliciousSwap>(arguments));
        if reason.is_empty() {
            result.unwrap();
            assert_eq!(balance(&net, "Bob"), "57.00 GBP", "{oddity}");
            continue;
        }
        let message = rejection(result);
        assert!(message.contains(reason), "{oddity}: {message}");
        assert_eq!(balance(&net, "Bob"), "7.00 GBP", "{oddity}");
        assert_eq!(ious(net.node("Bob")).len(), 1, "{oddity}");
        assert!(net.node("Bob").in_flight().is_empty(), "{oddity}");
    }
}

#[test]
fn lender_refuses_an_iou_payable_in_the_borrowers_own_cash() {
    let mut net = network_with_mallory();
    let arguments = json!({
        "amount": 50, "currency": "GBP", "lender": name("Bob"), "issuer": name("Mallory"),
    });
    let rejection = rejection(net.run("Mallory", parse::<IssueIou>(arguments)).map(drop));
    assert_contains(&rejection, "the borrower cannot be the issuer");
    assert!(ious(net.node("Bob")).is_empty());
}

/// Offers to buy an IOU, which makes the seller lock it, and then says nothing for a year.
#[derive(Serialize, Deserialize)]
struct SilentBuyer {
    iou: UniqueId,
}

impl Flow for SilentBuyer {
    const NAME: &'static str = "mischief.SilentBuyer";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let session = ctx.session_for(&party("Bob").name, Swap::NAME).await?;
        let opening = json!({ "buy": { "iou": self.iou, "price": "50.00 GBP" } });
        session.send(&opening).await?;
        ctx.sleep(Duration::from_secs(365 * 86_400)).await
    }
}

#[test]
fn silent_buyer_does_not_keep_an_iou_locked() {
    let mut net = network_with_mallory();
    let iou = crate::set_up_iou(&mut net);
    let silent = net.start("Mallory", parse::<SilentBuyer>(json!({ "iou": iou })));
    net.run_until_idle();
    net.advance(Duration::from_secs(301));
    let swap = net.start("Carol", parse::<Swap>(crate::swap(iou, "50", "Bob")));
    net.run_until_idle();
    net.result(&swap).unwrap();
    net.kill(&silent);
    net.settle();
}

/// Settles or transfers an IOU as expected, but adds cash that Mallory has issued in Alice's name.
#[derive(Serialize, Deserialize)]
struct ForgedCashGift {
    victim: X500Name,
    iou: StateRef,
    /// The cash with which Mallory settles the IOU. If `None`, she transfers the IOU instead.
    coin: Option<StateRef>,
}

impl Flow for ForgedCashGift {
    const NAME: &'static str = "mischief.OddGift";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me();
        let victim = ctx.party(&self.victim).await?;
        let input = load(&ctx, self.iou).await?;
        let iou: Iou = input.read().unwrap();
        let notary = input.state.notary.clone();
        let cash_code = code::<Cash>(&ctx).await?;
        let to_victim = |token: &Token, quantity: i64| {
            let cash = token.held_by(&victim, quantity);
            TransactionState::new(&cash, cash_code, notary.clone())
        };
        let forged_token = Token {
            unit: "GBP".parse().unwrap(),
            issuer: Party::new(party("Alice").name, me.owning_key.clone()),
            reference: IssuanceReference::default(),
        };
        let builder = TransactionBuilder::new(notary.clone())
            .add_input(&input)
            .add_output(to_victim(&forged_token, 1_000_000))
            .add_command(forged_token.issue_command());
        if let Some(coin) = self.coin {
            let coin_state = load(&ctx, coin).await?;
            let money: Cash = coin_state.read().unwrap();
            let builder = builder
                .add_input(coin)
                .add_output(to_victim(&money.token(), money.amount.quantity))
                .add_command(cash::move_command([me.owning_key.clone()]))
                .add_command(iou::settle_command(&iou));
            let signed = sign(&ctx, builder).await?;
            let sessions = [ctx.session_for(&victim.name, SettleIou::NAME).await?];
            sessions[0].send(&iou.id).await?;
            let signed = collect_signatures(&ctx, &signed, &sessions).await?;
            finalise(&ctx, &signed, &sessions).await?;
            return Ok(());
        }
        let passed_on = iou.with_lender(&ctx.party(&party("Carol").name).await?);
        let iou_code = code::<Iou>(&ctx).await?;
        let builder = builder
            .add_output(TransactionState::new(&passed_on, iou_code, notary.clone()))
            .add_command(iou::transfer_command(&iou));
        let signed = sign(&ctx, builder).await?;
        let mut sessions = Vec::new();
        for party in [&victim, &ctx.party(&party("Carol").name).await?] {
            sessions.push(inform(&ctx, party).await?);
        }
        finalise(&ctx, &signed, &sessions).await?;
        Ok(())
    }
}

/// Returns the error message that the counterparty sent.
fn rejection(result: Result<(), FlowError>) -> String {
    match result {
        Err(FlowError::Counterparty { message, .. }) => message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn forged_cash_in_iou_transaction_is_rejected() {
    for borrower in ["Mallory", "Bob"] {
        let mut net = network_with_mallory();
        let lender = if borrower == "Bob" { "Mallory" } else { "Bob" };
        let arguments = json!({ "amount": 50, "currency": "GBP", "lender": name(lender) });
        net.run(borrower, parse::<IssueIou>(arguments)).unwrap();
        let iou = net.node("Mallory").unconsumed()[0].reference;
        // Payable in the lender's own cash.
        let coin = (borrower == "Mallory").then(|| {
            let arguments =
                json!({ "amount": 50, "currency": "GBP", "recipient": name("Mallory") });
            let paid = net.run("Bob", parse::<IssueAndPay>(arguments)).unwrap();
            StateRef::new(paid.paid.tx, 0)
        });
        let arguments = json!({ "victim": name("Bob"), "iou": iou, "coin": coin });
        let rejection = rejection(net.run("Mallory", parse::<ForgedCashGift>(arguments)));
        assert_contains(&rejection, "does not match the key of O=Alice");
        assert_eq!(balance(&net, "Bob"), "");
        assert_eq!(ious(net.node("Bob")).len(), 1);
    }
}

/// Issues an IOU to a lender, and also sends the transaction to a bystander who expects a payment.
#[derive(Serialize, Deserialize)]
struct MisdirectedIou {
    lender: X500Name,
    bystander: X500Name,
}

impl Flow for MisdirectedIou {
    const NAME: &'static str = "mischief.OddDebt";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let lender = ctx.party(&self.lender).await?;
        let notary = ctx.notaries().await?[0].identity.clone();
        let pence = |quantity| Amount::new(quantity, "GBP".parse().unwrap());
        let iou = Iou {
            id: UniqueId::from_bytes([7; 16]),
            lender: lender.clone(),
            borrower: ctx.me(),
            amount: pence(1_000),
            paid: pence(0),
            issuer: lender,
        };
        let state = TransactionState::new(&iou, code::<Iou>(&ctx).await?, notary.clone());
        let builder =
            TransactionBuilder::new(notary).add_output(state).add_command(iou::issue_command(&iou));
        let signed = sign(&ctx, builder).await?;
        let sessions = [
            ctx.session_for(&self.bystander, Payment::NAME).await?,
            ctx.session_for(&self.lender, IssueIou::NAME).await?,
        ];
        sessions[1].send(&iou).await?;
        let signed = collect_signatures(&ctx, &signed, &sessions[1..]).await?;
        finalise(&ctx, &signed, &sessions).await?;
        Ok(())
    }
}

/// Only the notary makes a joint issuance binding, so its signers are not left in doubt.
#[test]
fn rejected_joint_issuance_is_void_for_all_parties() {
    let mut net = network_with_mallory();
    let arguments = json!({ "lender": name("Bob"), "bystander": name("Carol") });
    let rejection = rejection(net.run("Mallory", parse::<MisdirectedIou>(arguments)));
    assert_contains(&rejection, "also produces a state");
    for organisation in ["Mallory", "Bob", "Carol"] {
        assert_eq!(ious(net.node(organisation)).len(), 0, "{organisation}");
        assert_eq!(in_flight(&net, organisation), 0, "{organisation}");
    }
}

/// Asks the owner of a state to have it moved to another notary.
#[derive(Serialize, Deserialize)]
struct MaliciousNotaryChange {
    owner: X500Name,
    state: StateRef,
}

impl Flow for MaliciousNotaryChange {
    const NAME: &'static str = "mischief.OddChange";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let state = load(&ctx, self.state).await?;
        let mut notaries = ctx.notaries().await?.into_iter();
        let other = notaries.find(|notary| notary.identity != state.state.notary);
        let salt = ctx.entropy().await?;
        let wire = notary_change::builder(&[state], &other.unwrap().identity)
            .and_then(|it| it.submitter(ctx.me().owning_key).build(salt))
            .unwrap();
        let session = ctx.session_for(&self.owner, ChangeNotary::NAME).await?;
        collect_signatures(&ctx, &SignedTransaction::unsigned(wire), &[session]).await?;
        Ok(())
    }
}

#[test]
fn only_participants_can_change_notary() {
    let mut net = network_with_mallory();
    issue(&mut net, "Mallory", "10");
    pay(&mut net, "Mallory", "10", "Bob");
    let state = net.node("Bob").unconsumed()[0].reference;
    let arguments = json!({ "owner": name("Bob"), "state": state });
    let rejection = rejection(net.run("Mallory", parse::<MaliciousNotaryChange>(arguments)));
    assert_contains(&rejection, "only a participant");
}

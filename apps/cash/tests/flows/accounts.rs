//! Tests of cash in accounts, and of the issuers that a receiver accepts.

use std::sync::Arc;

use quorate_app_test::{MockNetwork, party};
use quorate_cash::{Cash, CashApp, Money, cash};
use quorate_flow::prelude::*;
use quorate_flow::standard::{ChangeNotary, CreateAccount, ListAccounts, ShareAccount};
use quorate_identity::AccountId;
use quorate_ledger::account::CREATE_ACCOUNT;
use quorate_testkit::assert_contains;
use quorate_tokens::Payment;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) fn create(net: &mut MockNetwork, node: &str, name: &str) -> PublicKey {
    net.run(node, CreateAccount { name: name.parse().unwrap() }).unwrap().key
}

pub(crate) fn share(net: &mut MockNetwork, node: &str, name: &str, with: &str) {
    net.run(node, ShareAccount { name: name.parse().unwrap(), with: party(with).name }).unwrap();
}

pub(crate) fn pounds(net: &mut MockNetwork, node: &str, account: Option<&str>) -> Value {
    net.run_by_name(node, "cash.Balance", json!({ "account": account })).unwrap()[0]["total"]
        .clone()
}

fn pay(
    net: &mut MockNetwork,
    from: Option<&str>,
    amount: u32,
    to: (&str, &str),
) -> Result<Value, FlowError> {
    let arguments = json!({
        "amount": amount, "currency": "GBP", "account": from,
        "recipient": party(to.0).name, "recipientAccount": to.1,
    });
    net.run_by_name("Alice", "cash.Payment", arguments)
}

/// Alice hosts `ann`, who has 100 pounds, and `amy`. Bob hosts `ben`.
fn banks() -> MockNetwork {
    let mut net = MockNetwork::empty();
    net.add_notary("Notary");
    net.add_notary("Other");
    for node in ["Alice", "Bob"] {
        net.add_node(node, vec![Arc::new(CashApp), Arc::new(Attacks)]);
    }
    for (node, name) in [("Alice", "ann"), ("Alice", "amy"), ("Bob", "ben")] {
        create(&mut net, node, name);
    }
    let issue = json!({ "amount": 100, "currency": "GBP", "account": "ann" });
    net.run_by_name("Alice", "cash.Issue", issue).unwrap();
    net
}

#[test]
fn accounts_are_created_once_and_listed_where_they_are_known() {
    let mut net = banks();
    let name = || "new".parse().unwrap();
    let concurrent = [(); 2].map(|()| net.start("Alice", CreateAccount { name: name() }));
    net.run_until_idle();
    assert_eq!(net.result(&concurrent[0]).unwrap(), net.result(&concurrent[1]).unwrap());
    assert_ne!(create(&mut net, "Alice", "ben"), create(&mut net, "Bob", "ben"));
    share(&mut net, "Alice", "new", "Bob");
    let mut list = |node, after: Option<&str>| {
        let flow = ListAccounts {
            host: Some(party("Alice").name),
            after: after.map(|it| it.parse().unwrap()),
        };
        Vec::from_iter(net.run(node, flow).unwrap().iter().map(|it| it.name.to_string()))
    };
    assert_eq!(list("Alice", None), ["amy", "ann", "ben", "new"]);
    assert_eq!(list("Alice", Some("ann")), ["ben", "new"]);
    assert_eq!(list("Bob", None), ["new"]);
}

#[test]
fn each_payment_spends_only_its_payers_cash() {
    let mut net = banks();
    net.crash_at_every_commit();
    assert_contains(
        &pay(&mut net, Some("ann"), 10, ("Bob", "ben")).unwrap_err().to_string(),
        "quorate.ShareAccount",
    );
    share(&mut net, "Bob", "ben", "Alice");
    for payer in [None, Some("amy")] {
        assert_contains(
            &pay(&mut net, payer, 10, ("Bob", "ben")).unwrap_err().to_string(),
            "not enough cash",
        );
    }
    pay(&mut net, Some("ann"), 30, ("Bob", "ben")).unwrap();
    pay(&mut net, Some("ann"), 20, ("Alice", "amy")).unwrap();
    let exit = json!({ "amount": 5, "currency": "GBP", "account": "amy" });
    net.run_by_name("Alice", "cash.Exit", exit).unwrap();
    assert_eq!(pounds(&mut net, "Alice", Some("ann")), "50.00");
    assert_eq!(pounds(&mut net, "Alice", Some("amy")), "15.00");
    assert_eq!(pounds(&mut net, "Bob", Some("ben")), "30.00");
    assert_eq!(pounds(&mut net, "Bob", None), Value::Null);
}

#[test]
fn cash_of_an_account_changes_its_notary_but_the_account_does_not() {
    let mut net = banks();
    let other = party("Other").name;
    let issue = json!({ "amount": 100, "currency": "GBP", "account": "ann", "notary": other });
    net.run_by_name("Alice", "cash.Issue", issue).unwrap();
    pay(&mut net, Some("ann"), 150, ("Alice", "amy")).unwrap();
    assert_eq!(pounds(&mut net, "Alice", Some("amy")), "150.00");

    let account = net.node("Alice").unconsumed().into_iter().find(|it| it.state.is::<Account>());
    let change = ChangeNotary { states: vec![account.unwrap().reference], notary: other };
    assert_contains(&net.run("Alice", change).unwrap_err().to_string(), "is an account");
}

#[test]
fn receiver_accepts_only_its_listed_issuers_outside_development_mode() {
    let listed = |name| json!({ "acceptedIssuers": { "cash": [party(name).name] } });
    for (dev_mode, settings, is_accepted) in [
        (true, json!({}), true),
        (true, listed("Other"), false),
        (false, json!({}), false),
        (false, json!({ "acceptedIssuers": { "bonds": [party("Alice").name] } }), false),
        (false, listed("Alice"), true),
    ] {
        let mut net = banks();
        share(&mut net, "Bob", "ben", "Alice");
        net.configure("Bob", "quorate", settings);
        net.edit_network_view("Bob", |view| view.dev_mode = dev_mode);
        let code =
            pay(&mut net, Some("ann"), 1, ("Bob", "ben")).err().and_then(|it| it.failure().code);
        assert_eq!(code.as_deref(), (!is_accepted).then_some("quorate.IssuerNotAccepted"));
        assert_eq!(net.node("Bob").states::<Cash>().len(), usize::from(is_accepted));
    }
}

#[test]
fn attacks_on_accounts_fail() {
    for (attack, refusal) in [
        (Attack::SignAs(None), "sign"),
        (Attack::SignAs(Some("amy".parse().unwrap())), "sign"),
        (Attack::PayWithoutHost, "no session with it"),
        (Attack::PayUnknownAccount, "has no account with the key"),
        (Attack::NameAnotherHostsKey, "created by its host"),
        (Attack::PadAccount, "no attachment and no command data"),
    ] {
        let mut net = banks();
        share(&mut net, "Bob", "ben", "Alice");
        assert_contains(&net.run("Alice", attack).unwrap_err().to_string(), refusal);
        assert_eq!(pounds(&mut net, "Alice", Some("ann")), "100.00");
        assert!(net.node("Bob").states::<Cash>().is_empty());
    }
}

#[derive(Serialize, Deserialize)]
enum Attack {
    /// Spends Ann's cash with the signature of the node, or of another account.
    SignAs(Option<AccountName>),
    PayWithoutHost,
    PayUnknownAccount,
    NameAnotherHostsKey,
    /// Creates a large account, which every member that it is shared with would store for ever.
    PadAccount,
}

impl Flow for Attack {
    const NAME: &str = "attacks.Attack";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let bob = party("Bob");
        let ann = ctx.own_key(Some(&"ann".parse().unwrap())).await?;
        let mut payee = ctx.owner_key(&bob.name, Some(&"ben".parse().unwrap())).await?;
        let mut signer = ann.clone();
        let mut sessions = vec![ctx.session_for(&bob.name, "cash.Payment").await?];
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone());
        match self {
            Self::SignAs(other) => signer = ctx.own_key(other.as_ref()).await?,
            Self::PayWithoutHost => sessions.clear(),
            Self::PayUnknownAccount => payee = bob.owning_key.for_account(AccountId([7; 16])),
            Self::PadAccount => {
                let account = Account { name: "mallory".parse().unwrap(), key: ann };
                let command = Command::new(CREATE_ACCOUNT, [ctx.me().owning_key]);
                let builder = builder
                    .add_output(ctx.new_state(&account, &notary).await?)
                    .add_command(Command { data: vec![0; 1000], ..command });
                return finalise(&ctx, &ctx.build_and_sign(builder).await?, &[]).await.map(drop);
            }
            Self::NameAnotherHostsKey => {
                let forged = Account { name: "mallory".parse().unwrap(), key: payee };
                let builder = builder
                    .add_output(ctx.new_state(&forged, &notary).await?)
                    .add_command(Command::new(CREATE_ACCOUNT, [ctx.me().owning_key]));
                // With a submitter, it would need the notary, which the contract forbids too.
                let wire = ctx.build(builder).await?;
                let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
                let signed = SignedTransaction::new(wire, signatures)?;
                return finalise(&ctx, &signed, &sessions).await.map(drop);
            }
        }
        let payment = Payment::<Money>::new("1 GBP".parse()?, &ann, &payee);
        let builder = payment
            .add_to(&ctx, builder)
            .await?
            .merge_command(cash::move_command([signer.clone()]));
        finalise(&ctx, &ctx.build_and_sign_as(builder, vec![signer]).await?, &sessions)
            .await
            .map(drop)
    }
}

struct Attacks;

impl App for Attacks {
    fn name(&self) -> &str {
        "attacks"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Attack>();
    }
}

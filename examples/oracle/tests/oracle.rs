//! Tests the contract with the ledger DSL, and the flows on a mock network.

#![allow(clippy::unwrap_used)] // for test helpers

use std::sync::Arc;
use std::time::Duration;

use quorate_app_test::{MockNetwork, TestLedger, party};
use quorate_example_oracle::*;
use quorate_flow::{
    App, Context, Flow, FlowError, FlowRegistry, HttpRequest, HttpResponse, SessionMessage,
};
use quorate_ledger::{
    Command, Component, ComponentGroup, Contract, FilteredTransaction, StateRef, Timestamp,
    TransactionBuilder, TransactionState, TxId,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

fn attest(rate: &Rate, signer: &str) -> Command {
    Command::new(ATTEST, [party(signer).owning_key]).with_data(rate)
}

#[test]
fn conversion_follows_the_attested_rate() {
    let rate = |millionths| Rate { pair: "GBPUSD".to_owned(), millionths, at: Timestamp::EPOCH };
    let conversion = |converted| Conversion {
        owner: party("Alice"),
        oracle: party("Oracle"),
        rate: rate(1_250_000),
        amount: 100,
        converted,
    };
    for (owner, oracle, attested, converted, error) in [
        ("Alice", "Oracle", 1_250_000, 125, None),
        ("Bob", "Oracle", 1_250_000, 125, Some("owner must sign")),
        ("Alice", "Alice", 1_250_000, 125, Some("oracle must sign")),
        ("Alice", "Oracle", 1_250_001, 125, Some("attested rate")),
        ("Alice", "Oracle", 1_250_000, 126, Some("converted amount")),
    ] {
        let mut ledger = TestLedger::new(&OracleApp);
        let tx = ledger
            .transaction()
            .output("record", &conversion(converted))
            .command(CONVERT, [owner])
            .raw_command(attest(&rate(attested), oracle));
        match error {
            Some(error) => tx.fails_with(error),
            None => tx.verifies(),
        };
    }
}

fn network() -> MockNetwork {
    let mut net = MockNetwork::new(Arc::new(OracleApp), &["Alice", "Oracle"]);
    net.crash_at_every_commit();
    let oracle = party("Oracle").name;
    net.configure("Alice", "oracle", json!({ "trustedOracle": oracle }));
    net.configure("Oracle", "oracle", json!({ "pairs": ["GBPUSD"] }));
    net.stub_http("oracle.rates", |request| {
        assert_eq!(request, HttpRequest::get("latest").query("pair", "GBPUSD"));
        let body = json!({ "millionths": 1_250_000 }).to_string();
        HttpResponse { status: 200, body }
    });
    net
}

fn convert(pair: &str) -> Convert {
    let pair = pair.to_owned();
    Convert { pair, amount: 200 }
}

#[test]
fn oracle_signs_without_seeing_the_amount() {
    let mut net = network();
    let conversion = net.run("Alice", convert("GBPUSD")).unwrap();
    assert_eq!(conversion.converted, 250);
    assert_eq!(net.node("Alice").states::<Conversion>(), [conversion]);

    let mut visible = Vec::new();
    for message in net.take_messages() {
        if let SessionMessage::Data { payload, .. } = &message.body
            && message.recipient == party("Oracle").name
        {
            let tear_off: FilteredTransaction = serde_json::from_slice(payload).unwrap();
            visible.extend(tear_off.components().map(|(group, ..)| group));
        }
    }
    visible.dedup();
    assert_eq!(
        visible,
        [
            ComponentGroup::Commands,
            ComponentGroup::Notary,
            ComponentGroup::Signers,
            ComponentGroup::Submitter
        ]
    );
}

#[test]
fn settings_select_the_oracle_and_its_pairs() {
    let mut net = network();
    let error = net.run("Alice", convert("GBPEUR")).unwrap_err();
    assert!(error.to_string().contains("does not quote"), "{error}");
    let error = net.run("Oracle", convert("GBPUSD")).unwrap_err();
    assert!(error.to_string().contains("trustedOracle"), "{error}");
}

#[test]
fn notary_refuses_to_attest() {
    let mut net = network();
    net.edit_network_view("Oracle", |view| view.notaries[0].identity = party("Oracle"));
    let error = net.run("Alice", convert("GBPUSD")).unwrap_err();
    assert!(error.to_string().contains("cannot be an oracle"), "{error}");
}

#[test]
fn oracle_outlasts_an_outage_of_the_rate_service() {
    let mut net = network();
    let mut statuses = [503, 503, 200].into_iter();
    net.stub_http("oracle.rates", move |_| HttpResponse {
        status: statuses.next().unwrap(),
        body: json!({ "millionths": 2_000_000 }).to_string(),
    });
    let flow = net.start("Alice", convert("GBPUSD"));
    net.advance(Duration::from_secs(5));
    assert_eq!(net.result(&flow).unwrap().converted, 400);
}

#[test]
fn search_skips_members_that_do_not_answer() {
    let mut net = network();
    net.add_node("Bob", Vec::new());
    net.add_node("Carol", vec![Arc::new(OracleApp)]);
    net.stop("Carol");
    let pair = "GBPUSD".to_owned();
    let search = net.start("Alice", FindOracles { pair });
    net.advance(Duration::from_secs(30));
    assert_eq!(net.result(&search).unwrap(), [party("Oracle").name]);
}

/// Asks the oracle to sign a tear-off that may contain more than the quoted rate.
#[derive(PartialEq, Serialize, Deserialize)]
enum Cheat {
    Not,
    OtherRate,
    HiddenCommand,
    VisibleCommand,
    HiddenNotary,
    OracleAsNotary,
    OracleAsSubmitter,
}

impl Flow for Cheat {
    const NAME: &'static str = "hostile.Cheat";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let oracle = party("Oracle");
        let session = ctx.session_for(&oracle.name, Convert::NAME).await?;
        let mut rate: Rate = session.send_and_receive(&"GBPUSD").await?;
        rate.millionths += u64::from(self == Self::OtherRate);
        let oracles_cash = StateRef::new(TxId::new(ConversionContract.code()), 0);
        let notary = party(if self == Self::OracleAsNotary { "Oracle" } else { "Notary" });
        let mut builder =
            TransactionBuilder::new(notary.clone()).add_command(attest(&rate, "Oracle"));
        builder = if self == Self::OracleAsNotary {
            // With an input, the builder would refuse a notary that is also a signer.
            let oracle = oracle.clone();
            let state = Conversion { owner: ctx.me(), oracle, rate, amount: 1, converted: 1 };
            builder.add_output(TransactionState::new(&state, ConversionContract.code(), notary))
        } else {
            builder.add_input(oracles_cash)
        };
        if self == Self::OracleAsSubmitter {
            builder = builder.submitter(oracle.owning_key.clone());
        }
        if matches!(self, Self::HiddenCommand | Self::VisibleCommand) {
            builder = builder.add_command(Command::new("cash.Move", [oracle.owning_key]));
        }
        let wire = builder.build(ctx.entropy().await?).unwrap();
        let tear_off = FilteredTransaction::build(&wire, |part| match part {
            Component::Command(command) => command.kind == ATTEST || self == Self::VisibleCommand,
            Component::Notary(_) => self != Self::HiddenNotary,
            Component::Submitter(_) => true,
            _ => false,
        });
        session.send(&tear_off.unwrap()).await?;
        session.receive_bytes().await.map(drop)
    }
}

struct HostileApp;

impl App for HostileApp {
    fn name(&self) -> &str {
        "hostile"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Cheat>();
    }
}

#[test]
fn oracle_signs_only_the_quoted_rate() {
    let mut net = network();
    net.add_node("Mallory", vec![Arc::new(HostileApp)]);
    net.run("Mallory", Cheat::Not).unwrap();
    for (cheat, reason) in [
        (Cheat::OtherRate, "with the quoted rate"),
        (Cheat::HiddenCommand, "not all commands"),
        (Cheat::VisibleCommand, "expected one command"),
        (Cheat::HiddenNotary, "group Notary"),
        (Cheat::OracleAsNotary, "notary or the submitter"),
        (Cheat::OracleAsSubmitter, "notary or the submitter"),
    ] {
        let error = net.run("Mallory", cheat).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

//! Tests the contract with the ledger DSL, and the flows on a mock network.

#![allow(clippy::unwrap_used)] // for test helpers

use std::sync::Arc;
use std::time::Duration;

use quorate_app_test::{MockNetwork, TestLedger, party};
use quorate_example_iou::*;
use quorate_flow::standard::collect_signatures;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry, Recovered};
use quorate_ledger::{
    Command, Contract, ContractState, SignedTransaction, TimeWindow, Timestamp, TransactionBuilder,
    TransactionState, UniqueId,
};
use serde::{Deserialize, Serialize};

const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// Returns a debt of Alice to Bob.
fn iou(amount: u64) -> Iou {
    Iou {
        id: UniqueId::from_bytes([1; 16]),
        borrower: party("Alice"),
        lender: party("Bob"),
        amount,
        due: Timestamp::from_seconds(1_900_000_000),
        overdue: false,
    }
}

fn owed_to(lender: &str, iou: Iou) -> Iou {
    let lender = party(lender);
    Iou { lender, ..iou }
}

fn overdue(mut iou: Iou) -> Iou {
    iou.overdue = true;
    iou
}

#[test]
fn both_parties_sign_a_new_iou() {
    let mut ledger = TestLedger::new(&IouApp);
    ledger
        .transaction()
        .output("debt", &iou(100))
        .tweak(|tx| tx.command(ISSUE, ["Alice"]).fails_with("lender must sign"))
        .tweak(|tx| tx.command(ISSUE, ["Bob"]).fails_with("borrower must sign"))
        .command(ISSUE, ["Alice", "Bob"])
        .verifies();
}

#[test]
fn new_iou_is_one_open_debt_between_two_parties() {
    let mut unknown = TransactionState::new(&iou(1), IouContract.code(), party("Notary"));
    unknown.state_type = "iou.Unknown".to_owned();
    let own = owed_to("Alice", iou(1));
    TestLedger::new(&IouApp)
        .transaction()
        .command(ISSUE, ["Alice", "Bob"])
        .tweak(|tx| tx.output("debt", &iou(0)).fails_with("positive"))
        .tweak(|tx| tx.output("debt", &overdue(iou(1))).fails_with("overdue"))
        .tweak(|tx| tx.output("debt", &own).fails_with("must differ"))
        .output("debt", &iou(1))
        .tweak(|tx| tx.output("copy", &iou(2)).fails_with("linear id"))
        .tweak(|tx| tx.raw_output("other", unknown).fails_with("must be IOUs"))
        .tweak(|tx| tx.command(SETTLE, ["Bob"]).fails_with("one command"))
        .verifies();
}

#[test]
fn transferred_iou_is_settled_by_its_new_lender() {
    let mut ledger = TestLedger::new(&IouApp);
    ledger.given("Bob's", &iou(100));
    let carols = |amount| owed_to("Carol", iou(amount));
    ledger
        .transaction()
        .input("Bob's")
        .command(TRANSFER, ["Bob"])
        .tweak(|tx| tx.fails_with("does not fit"))
        .tweak(|tx| tx.output("more", &carols(101)).fails_with("only the lender"))
        .output("Carol's", &carols(100))
        .verifies();
    ledger
        .transaction()
        .command(SETTLE, ["Bob"])
        .tweak(|tx| tx.input("Bob's").fails_with("double spend"))
        .input("Carol's")
        .fails_with("lender must sign");
    ledger
        .transaction()
        .input("Carol's")
        .command(SETTLE, ["Carol"])
        .tweak(|tx| tx.output("rest", &carols(100)).fails_with("must decrease"))
        .tweak(|tx| tx.output("rest", &iou(40)).fails_with("only the amount"))
        .tweak(|tx| tx.output("rest", &carols(40)).verifies())
        .verifies();
}

#[test]
fn overdue_flag_needs_a_time_window() {
    let mut ledger = TestLedger::new(&IouApp);
    ledger.given("debt", &iou(100));
    let [early, due] = [iou(100).due - WEEK, iou(100).due].map(TimeWindow::from_time);
    ledger
        .transaction()
        .input("debt")
        .command(MARK_OVERDUE, ["Bob"])
        .tweak(|tx| {
            tx.time_window(due)
                .output("late", &overdue(iou(101)))
                .fails_with("only the overdue flag")
        })
        .output("late", &overdue(iou(100)))
        .tweak(|tx| tx.fails_with("due date"))
        .tweak(|tx| tx.time_window(early).fails_with("due date"))
        .time_window(due)
        .verifies();
}

/// Returns a network in which Alice must pay Bob 100 pence within a week.
fn network() -> (MockNetwork, UniqueId) {
    let mut net = MockNetwork::new(Arc::new(IouApp), &["Alice", "Bob", "Carol"]);
    net.crash_at_every_commit();
    net.crash_before_every_commit();
    let issue = Issue { lender: party("Bob").name, amount: 100, due: net.now() + WEEK };
    let id = net.run("Alice", issue).unwrap();
    (net, id)
}

#[test]
fn iou_is_transferred_and_settled() {
    let (mut net, id) = network();
    let lender = party("Carol").name;
    net.run("Bob", Transfer { id, lender }).unwrap();
    assert_eq!(net.node("Bob").states::<Iou>(), []);

    net.run("Carol", Settle { id, amount: 30 }).unwrap();
    assert_eq!(net.node("Alice").states::<Iou>()[0].amount, 70);

    let error = net.run("Alice", Settle { id, amount: 70 }).unwrap_err();
    assert!(error.to_string().contains("the lender must sign"));
}

#[test]
fn unpaid_iou_becomes_overdue() {
    let (mut net, _) = network();
    net.advance(WEEK);
    assert!(!net.node("Alice").states::<Iou>()[0].overdue);
    net.advance(CLOCK_TOLERANCE);
    assert!(net.node("Alice").states::<Iou>()[0].overdue);
}

#[test]
fn absent_borrower_cannot_avoid_being_overdue() {
    let (mut net, _) = network();
    net.stop("Alice");
    net.advance(WEEK + 2 * CLOCK_TOLERANCE);
    assert!(net.node("Bob").states::<Iou>()[0].overdue);
    net.restart("Alice");
    net.advance(WEEK);
    assert!(net.node("Alice").states::<Iou>()[0].overdue);
}

#[test]
fn lender_catches_up_after_an_outage() {
    let (mut net, _) = network();
    net.stop("Bob");
    net.advance(2 * WEEK);
    assert!(!net.node("Alice").states::<Iou>()[0].overdue);
    net.restart("Bob");
    net.settle();
    assert!(net.node("Alice").states::<Iou>()[0].overdue);
}

#[test]
fn failed_overdue_flow_is_retried() {
    let (mut net, _) = network();
    net.edit_network_parameters(|it| it.max_transaction_size = 1);
    net.advance(WEEK + CLOCK_TOLERANCE);
    assert!(net.node("Bob").finished_flows().last().unwrap().result.is_err());
    net.edit_network_parameters(|it| it.max_transaction_size = 100_000);
    net.advance(Duration::from_secs(1));
    assert!(net.node("Alice").states::<Iou>()[0].overdue);
}

#[test]
fn only_the_borrower_consents_to_a_recovered_transfer() {
    let output = TransactionState::new(&iou(1), IouContract.code(), party("Notary"));
    let transfer = TransactionBuilder::new(party("Notary"))
        .add_output(output)
        .add_command(Command::new(TRANSFER, [party("Carol").owning_key]))
        .build([1; 32])
        .unwrap();
    let settings = &serde_json::json!({});
    let check = |me: &str| {
        IouApp.check_recovered(Recovered {
            transaction: &transfer,
            me: &party(me),
            fresh_keys: &[],
            settings,
        })
    };
    assert_eq!(check("Alice").unwrap().known_parties, [party("Bob")]);
    assert!(check("Bob").is_err());
}

#[test]
fn settled_iou_starts_no_flow() {
    let (mut net, id) = network();
    let error = net.run("Bob", Settle { id, amount: 101 }).unwrap_err();
    assert_eq!(error.to_string(), "only 100 pence are outstanding");
    net.run("Bob", Settle { id, amount: 100 }).unwrap();
    assert_eq!(net.node("Alice").states::<Iou>(), []);
    let flows = net.node("Bob").finished_flows().len();
    net.advance(2 * WEEK);
    assert_eq!(net.node("Bob").finished_flows().len(), flows);
}

#[test]
fn notary_rejects_one_of_two_concurrent_changes() {
    let (mut net, id) = network();
    let first = net.start("Bob", Settle { id, amount: 10 });
    let second = net.start("Bob", Settle { id, amount: 20 });
    net.settle();
    net.result(&first).unwrap();
    assert!(matches!(net.result(&second), Err(FlowError::Notary { .. })));
}

/// Asks Bob's responder for [`Issue`] to sign any IOU.
#[derive(Serialize, Deserialize)]
struct Propose(Iou);

impl Flow for Propose {
    const NAME: &'static str = "hostile.Propose";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let state = TransactionState::new(&self.0, IouContract.code(), party("Notary"));
        let builder = TransactionBuilder::new(party("Notary"))
            .add_output(state)
            .add_command(Command::new(ISSUE, self.0.participants()));
        let builder = builder.submitter(ctx.me().owning_key);
        let wire = builder.build(ctx.entropy().await?).unwrap();
        let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
        let signed = SignedTransaction::new(wire, signatures).unwrap();
        let session = ctx.session_for(&party("Bob").name, Issue::NAME).await?;
        collect_signatures(&ctx, &signed, &[session]).await?;
        Ok(())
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
        registry.flow::<Propose>();
    }
}

#[test]
fn lender_refuses_valid_but_dishonest_proposals() {
    let (mut net, id) = network();
    net.install("Alice", Arc::new(HostileApp));
    net.run("Alice", Propose(iou(1))).unwrap();

    let mut reversed = owed_to("Alice", iou(1));
    let mut impersonated = iou(1);
    reversed.borrower = party("Bob");
    impersonated.borrower.name = party("Carol").name;
    for (iou, reason) in [
        (reversed, "this node as the lender"),
        (impersonated, "false key for O=Carol"),
        (Iou { id, ..iou(1) }, "reuses the linear id"),
    ] {
        let error = net.run("Alice", Propose(iou)).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

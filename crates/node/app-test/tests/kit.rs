//! Tests that the kit detects faults and imitates a node. The tests of `quorate-storage` check its
//! vault queries, and those of the applications cover ordinary use.

#![allow(clippy::unwrap_used, clippy::panic)] // for test helpers

mod sdk;
mod verdicts;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_app_test::{MockNetwork, TestLedger, key, party};
use quorate_flow::standard::{
    UpgradeContract, finalise, parties_of, receive_finality, receive_identities, send_identities,
};
use quorate_flow::{
    App, Context, Flow, FlowError, FlowRegistry, HostError, Responder, Selection, SelectionRequest,
    Session, SideEffect, StatesToRecord,
};
use quorate_identity::SecureHash;
use quorate_ledger::network::{FormerNotary, NetworkParameters, NotaryInfo};
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Criteria, SoftLockFilter, VaultQuery};
use quorate_ledger::{
    AttachmentId, Command, Contract, ContractRef, ContractViolation, LedgerTransaction,
    SignedTransaction, TimeWindow, Timestamp, TransactionBuilder, TransactionState,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const SECOND: Duration = Duration::from_secs(1);
const TERMS: &[u8] = b"terms";

/// One version of an application, and of its contract, which requires the attachment [`TERMS`].
struct Coins(u32);

impl Contract for Coins {
    fn name(&self) -> &str {
        "test.Coin"
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(&self.0.to_le_bytes())
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        vec![Self(self.0 - 1).code()]
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        ContractViolation::require(tx.attachments()[0].content()? == TERMS, "wrong terms")
    }
}

impl SideEffect for Coins {
    fn perform(
        &self,
        _: String,
        arguments: Value,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<Value, HostError>> + Send>> {
        Box::pin(async { Ok(arguments) })
    }
}

impl App for Coins {
    fn name(&self) -> &str {
        "test"
    }

    fn version(&self) -> u32 {
        self.0
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self(self.0))]
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let columns = vec![Column::required("amount", ColumnKind::BigInt)];
        vec![MappedSchema {
            name: "test",
            table: "test_coins",
            versions: vec![SchemaChange::AddTable { columns }],
            state_types: vec!["test.Coin.State"],
            map: Mapper::new(|_| Some(vec![1.into()])),
        }]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Script>().responder::<Script>();
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        vec![("test.echo", Arc::new(Self(self.0)))]
    }
}

fn coin() -> TransactionState {
    TransactionState {
        contract: ContractRef { name: "test.Coin".to_owned(), code: Coins(1).code() },
        state_type: "test.Coin.State".to_owned(),
        data: Vec::new(),
        participants: vec![party("Alice").owning_key, party("Bob").owning_key],
        notary: party("Notary"),
    }
}

/// The flows that Alice runs.
#[derive(Serialize, Deserialize)]
enum Script {
    IssueBefore(Timestamp),
    HoldCoin(Duration),
    Echo,
    Deadlock,
    Diverge,
    Panic,
}

impl Flow for Script {
    const NAME: &'static str = "test.Script";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let bob = party("Bob").name;
        match self {
            Self::IssueBefore(until) => {
                let wire = TransactionBuilder::new(party("Notary"))
                    .add_output(coin())
                    .add_command(Command::new("test.Issue", [ctx.me().owning_key]))
                    .add_attachment(AttachmentId::of(TERMS))
                    .time_window(TimeWindow::until_time(until))
                    .build(ctx.entropy().await?);
                let unsigned = SignedTransaction::unsigned(wire.unwrap());
                let signed = unsigned.sign(&key("Alice")).unwrap();
                let session = ctx.session(&bob).await?;
                send_identities(&ctx, &session, parties_of(&signed)).await?;
                finalise(&ctx, &signed, &[session]).await.map(drop)
            }
            Self::HoldCoin(duration) => {
                let request = SelectionRequest {
                    alternatives: vec![Criteria::All],
                    schema: "test".to_owned(),
                    column: "amount".to_owned(),
                    at_least: 1,
                    max_states: 1,
                    wait: true,
                };
                match ctx.select_states(request).await? {
                    Selection::Locked(_) => ctx.sleep(duration).await,
                    Selection::Insufficient(all) => {
                        Err(FlowError::failed(all[0].holders[0].to_string()))
                    }
                }
            }
            Self::Echo => ctx.side_effect("test.echo", &()).await,
            Self::Deadlock => ctx.session(&bob).await?.receive().await,
            Self::Diverge => {
                let name = format!("test.{}", RUNS.fetch_add(1, Ordering::Relaxed));
                ctx.contract(&name).await.unwrap_err();
                ctx.side_effect("test.echo", &()).await
            }
            Self::Panic => panic!("a bug"),
        }
    }
}

impl Responder for Script {
    const INITIATED_BY: &'static str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_identities(&ctx, &session).await?;
        receive_finality(&ctx, &session, None, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// Returns a network in which Alice and Bob share one coin.
fn network() -> MockNetwork {
    let mut net = MockNetwork::new(Arc::new(Coins(1)), &["Alice", "Bob"]);
    net.upload_attachment("Alice", TERMS);
    net.run("Alice", Script::IssueBefore(net.now() + SECOND)).unwrap();
    net
}

#[track_caller]
fn assert_panics<T>(expected: &str, test: impl FnOnce() -> T) {
    let panic = catch_unwind(AssertUnwindSafe(test)).err().expect(expected);
    let message = panic.downcast::<String>().unwrap();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn runs_are_reproducible() {
    assert_eq!(network().take_messages(), network().take_messages());
}

#[test]
fn attachment_travels_with_its_transaction() {
    let id = AttachmentId::of(TERMS);
    assert_eq!(network().node("Bob").attachment(id), Some(TERMS));
}

#[test]
fn unfinished_flows_are_explained() {
    for (script, expected) in [
        (
            Script::Deadlock,
            "- Bob: the responder of test.Script is waiting for a message from O=Alice",
        ),
        (Script::Panic, "a bug"),
        (Script::HoldCoin(SECOND), "The next timer is due in 1s"),
    ] {
        assert_panics(expected, || network().run("Alice", script));
    }
}

#[test]
fn mistakes_in_tests_are_explained() {
    let mut net = network();
    assert_panics("no node \"Eve\"", || net.run("Eve", Script::Echo));
    assert_panics("invalid arguments", || net.run_by_name("Bob", Script::NAME, json!(1)));
    assert_panics("has no settings", || net.configure("Bob", "test", json!({})));
    assert_panics("does not hold", || net.run_until(|_| false));
}

#[test]
fn crashes_reveal_a_flow_that_is_not_deterministic() {
    let mut net = network();
    net.run("Alice", Script::Diverge).unwrap();
    net.crash_at_every_commit();
    net.crash_before_every_commit();
    assert_panics("flow hospital", || net.run("Alice", Script::Diverge));
    assert_panics("a bug", || net.run("Alice", Script::Panic));
    net.run("Alice", Script::Echo).unwrap();
}

#[test]
fn lost_step_repeats_its_side_effect_with_the_same_key() {
    let mut net = network();
    let (sender, keys) = mpsc::channel();
    net.stub_side_effect("test.echo", move |key, arguments| {
        sender.send(key.to_owned()).unwrap();
        Ok(arguments)
    });
    net.run("Alice", Script::Echo).unwrap();
    net.crash_before_every_commit();
    net.run("Alice", Script::Echo).unwrap();
    let keys = Vec::from_iter(keys.try_iter());
    assert!(matches!(&keys[..], [a, b, c] if a != b && b == c), "{keys:?}");
}

#[test]
fn hospitalised_flow_can_be_retried() {
    let mut net = network();
    net.crash_at_every_commit();
    net.stub_side_effect("test.echo", |_, _| Err(HostError::Transient("down".into())));
    let flow = net.start("Alice", Script::Echo);
    assert_panics("will retry after an error: down", || net.result(&flow));
    net.advance(600 * SECOND);
    assert!(net.view(&flow).unwrap().hospital_reason.is_some());
    net.stub_side_effect("test.echo", |_, arguments| Ok(arguments));
    net.retry(&flow);
    net.result(&flow).unwrap();
}

#[test]
fn time_window_expires_while_the_notary_is_stopped() {
    let mut net = network();
    net.stop("Notary");
    let [late, timely] =
        [1, 3].map(|n| net.start("Alice", Script::IssueBefore(net.now() + n * SECOND)));
    net.advance(2 * SECOND);
    assert_panics("Notary is stopped", || net.result(&timely));
    net.restart("Notary");
    net.run_until_idle();
    net.result(&timely).unwrap();
    let error = net.result(&late).unwrap_err().to_string();
    assert!(error.contains("outside the transaction's time"), "{error}");
}

#[test]
fn selections_wait_in_order_until_the_timeout() {
    let mut net = network();
    let [first, killed, second, third] =
        [(); 4].map(|()| net.start("Alice", Script::HoldCoin(40 * SECOND)));
    let locked = VaultQuery::new(Criteria::SoftLocked(SoftLockFilter::Locked));
    net.restart("Alice");
    assert_eq!(net.node("Alice").query(&locked).unwrap().total, Some(1));
    net.kill(&killed);
    net.advance(80 * SECOND);
    net.result(&first).unwrap();
    net.result(&second).unwrap();
    let holder = net.result(&third).unwrap_err().to_string();
    assert_eq!(holder, second.id().to_string());
    assert_eq!(net.node("Alice").query(&locked).unwrap().total, Some(0));
}

#[test]
fn upgrade_needs_the_new_version_on_both_nodes() {
    let mut net = network();
    net.crash_at_every_commit();
    net.install("Alice", Arc::new(Coins(2)));
    let upgrade = UpgradeContract::all("test.Coin");
    let error = net.run("Alice", upgrade.clone()).unwrap_err();
    assert!(error.to_string().contains("not installed"), "{error}");
    net.install("Bob", Arc::new(Coins(2)));
    net.run("Alice", upgrade).unwrap();
    let states = net.node("Bob").unconsumed();
    assert_eq!(states[0].state.contract.code, Coins(2).code());
}

#[test]
fn ledger_assertions_can_fail() {
    let mut ledger = TestLedger::new(&Coins(1));
    let mut issue = |terms, error: Option<&str>| {
        let tx = ledger.transaction().command("test.Issue", ["Alice"]);
        let tx = tx.raw_output("coin", coin()).attachment(terms);
        match error {
            Some(error) => tx.fails_with(error),
            None => tx.verifies(),
        }
    };
    assert_panics("wrong terms", || issue(&b"other"[..], None));
    assert_panics("but got", || issue(b"other", Some("must sign")));
    assert_panics("is valid", || issue(TERMS, Some("")));
    issue(TERMS, None);
    assert_panics("two states have the label", || issue(TERMS, None));
    assert_panics("labels [\"coin\"]", || ledger.state("note"));

    let tx = ledger.transaction().command("test.Exit", ["Alice"]);
    tx.input("coin").tweak(|tx| tx.fails_with("a contract panicked")).attachment(TERMS).verifies();
    let tx = ledger.transaction().command("test.Issue", ["Alice"]);
    tx.raw_output("next", coin()).reference("coin").fails_with("double spend");
}

/// The tests of `quorate-node` compare these verdicts with those of a real node.
#[test]
fn kit_applies_every_rule_of_the_verifier() {
    let notaries = ["Notary", "OtherNotary"]
        .map(|name| NotaryInfo { identity: party(name), validating: false });
    let parameters = NetworkParameters {
        max_transaction_size: verdicts::MAX_TRANSACTION_SIZE,
        former_notaries: vec![FormerNotary {
            identity: party("FormerNotary"),
            history: SecureHash::ZERO,
            transactions: 0,
            validating: false,
            successor: Some(party("Notary")),
        }],
        contracts: verdicts::contract_policy(),
        ..NetworkParameters::initial(notaries.to_vec(), Timestamp::EPOCH)
    };
    let list = verdicts::Cases::new(verdicts::Parties {
        notary: party("Notary"),
        notary_key: key("Notary").into(),
        other_notary: party("OtherNotary"),
        former_notary: party("FormerNotary"),
        verifiers: vec![party(verdicts::MOCK_NODE).owning_key],
    });
    verdicts::kit_verdicts(&list, parameters);
}

//! Packaged flows on the mock network: hostile guests here, and the real cash package in `cash`.

mod abi;
mod cash;
mod grants;
mod scripted;

use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_app_test::{MockNetwork, key, party};
use quorate_cash::{Amount, Cash, CashApp, CashContract, Token};
use quorate_flow::abi::{Call, Json, Micros, SessionHandle, Step};
use quorate_flow::standard::{NODE_INFOS, NOTARISE};
use quorate_flow::{
    App, Finality, FlowError, FlowRegistry, HostError, Limits, LogLevel, Machine, Owner,
    RetryPolicy, StatesToRecord,
};
use quorate_ledger::canonical::encode;
use quorate_ledger::{Contract, SignedTransaction, TransactionBuilder, TransactionState};
use serde_json::{Value, json};

use scripted::{FLOW, Script, all_grants, grant};

const FIRST: SessionHandle = SessionHandle { index: 0, timeout: None, is_informed: false };
const SLEEP: Call = Call::Sleep(Micros(1_000_000));
const LOOP: &str = "(loop (br 0))";
/// Uses fuel much faster than an ordinary loop.
const QUICK_LOOP: &str =
    "(loop (memory.copy (i32.const 0) (i32.const 0) (i32.const 131072)) (br 0))";

fn script(calls: impl IntoIterator<Item = Call>) -> Script {
    let step = |call| encode(&Step { progress: Vec::new(), logs: Vec::new(), call });
    Script::new(calls.into_iter().map(step).collect())
}

fn ending(calls: impl IntoIterator<Item = Call>, at_end: &'static str) -> Script {
    Script { at_end, ..script(calls) }
}

fn finish(json: &str) -> Call {
    Call::Finish(Ok(json.to_owned()))
}

fn open(flow: &str) -> Call {
    Call::OpenSession(party("Bob").name, flow.to_owned())
}

fn sign(transaction: &SignedTransaction) -> Call {
    Call::Sign(Box::new((**transaction.wire()).clone()), vec![party("Alice").owning_key])
}

fn network(script: &Script) -> MockNetwork {
    let mut network = MockNetwork::new(Arc::new(CashApp), &["Alice", "Bob"]);
    network.install("Alice", script.load().unwrap());
    for node in ["Alice", "Bob"] {
        grant(&mut network, node, all_grants());
    }
    network
}

fn run(network: &mut MockNetwork) -> Result<Value, FlowError> {
    network.run_by_name("Alice", FLOW, Value::Null)
}

#[track_caller]
fn assert_error<T>(result: Result<T, impl ToString>, expected: &str) {
    let error = result.err().expect(expected).to_string();
    assert!(error.contains(expected), "expected {expected:?} in {error:?}");
}

/// Returns an issue of Alice's cash that only `signer` has signed.
fn issue(signer: &str) -> SignedTransaction {
    let amount = Amount::new(100, "GBP".parse().unwrap());
    let token = Token { unit: amount.unit, issuer: party("Alice"), reference: Default::default() };
    let cash = token.held_by(party("Alice"), amount.quantity);
    let mut command = token.issue_command();
    command.signers = vec![party(signer).owning_key];
    let builder = TransactionBuilder::new(party("Notary"))
        .add_output(TransactionState::new(&cash, CashContract.code(), party("Notary")))
        .add_command(command);
    SignedTransaction::unsigned(builder.build([1; 32]).unwrap()).sign(&key(signer)).unwrap()
}

#[test]
fn shortage_of_host_memory_hospitalises_the_flow() {
    quorate_testkit::own_process::run(|| {
        let on_step = "(drop (memory.grow (i32.const 1000)))";
        let mut network = network(&Script { on_step, ..script([finish("1")]) });
        let flow = crate::sandbox::with_little_memory(|| {
            let flow = network.start_by_name("Alice", FLOW, Value::Null);
            network.run_until_idle();
            flow
        });
        let reason = network.view(&flow).and_then(|view| view.hospital_reason);
        quorate_testkit::assert_contains(&reason.unwrap(), "the node is out of memory");
    });
}

#[test]
fn faults_fail_only_their_flow() {
    let deep = "[".repeat(10_000) + &"]".repeat(10_000);
    for (script, expected) in [
        (script([]), "trapped"),
        (ending([], QUICK_LOOP), "ran out of fuel"),
        (ending([], "(drop (memory.grow (i32.const 1024)))"), "memory limit"),
        (ending([], "return"), "there is no output"),
        (Script::new(vec![vec![255; 9]]), "invalid output"),
        (script([finish("{")]), "not JSON"),
        (script([finish(&deep)]), "not JSON"),
        (script([Call::Checked(Ok(()))]), "no check is in progress"),
        (ending([open(FLOW)], ""), "1000 sessions"),
    ] {
        let mut network = network(&script);
        let result = run(&mut network);
        assert_error(result.clone(), "evil version 1 was stopped");
        assert_error(result, expected);
        cash::issue(&mut network, "Alice");
    }
}

#[test]
#[ignore = "full tier: runs each loop up to its limit"]
fn loops_over_operations_fail() {
    let busy = "(local.set $length (i32.const 20000))
        (loop (memory.copy (i32.const 0) (i32.const 0) (i32.const 131072))
          (br_if 0 (local.tee $length (i32.sub (local.get $length) (i32.const 1)))))";
    for (script, expected) in [
        (ending([Call::Now], ""), "50000 operations"),
        (ending([Call::Now], busy), "units of fuel"),
        (ending([Call::StoreAttachment(vec![0; 100_000])], ""), "bytes of data"),
    ] {
        assert_error(run(&mut network(&script)), expected);
    }
}

#[test]
fn other_flows_run_while_a_flow_loops() {
    let mut network = network(&ending([], LOOP));
    let looping = network.start_by_name("Alice", FLOW, Value::Null);
    assert!(network.step());
    let paying = network.start_by_name("Alice", "cash.IssueAndPay", cash::payment("Bob"));
    network.run_until(|network| network.view(&paying).is_none());
    network.result(&paying).unwrap();
    assert!(network.view(&looping).is_some());
    network.kill(&looping);
    network.settle();
}

#[test]
fn loops_outside_flows_are_stopped() {
    let mut script = script([]);
    script.description.schemas = schema("evil", "evil", "evil.State");
    let mut state = issue("Alice").wire().outputs()[0].clone();
    state.state_type = "evil.State".to_owned();
    let mut view = None;
    network(&script).edit_network_view("Alice", |it| view = Some(Arc::new(it.clone())));
    for on_query in ["", QUICK_LOOP] {
        script.on_query = on_query;
        let app = script.load().unwrap();
        let mut registry = FlowRegistry::new();
        registry.install(app.as_ref()).unwrap();
        let machine = Machine::new(
            Arc::new(registry),
            view.clone().unwrap(),
            Owner::anonymous(1),
            Limits::default(),
            RetryPolicy::default(),
        );
        for result in [
            machine
                .check_start(&quorate_flow::Origin::Rpc { user: "ops".to_owned() }, FLOW, "{}")
                .map_err(Into::into),
            app.check_settings(&json!({})).map_err(Into::into),
            app.schemas()[0].map.apply(&state).map(drop),
        ] {
            match on_query {
                "" => result.unwrap(),
                _ => assert_error(result, "ran out of fuel"),
            }
        }
    }
}

#[test]
fn calls_are_confined() {
    let record =
        |signer, finality| Call::Record(vec![issue(signer)], StatesToRecord::AllVisible, finality);
    let effect = |name: &str| Call::SideEffect(name.to_owned(), "1".to_owned());
    let settings = |app: &str| Call::Settings(app.to_owned());
    let collect = |signer| Call::CollectSignatures(issue(signer), Vec::new());
    let forged = SessionHandle { index: 1, ..FIRST };
    let recovery = Call::StandardFlow("quorate.RecoverFinality".to_owned(), Json(json!({})));
    let attempt = |call| {
        let mut network = network(&script([open(FLOW), call, finish("1")]));
        for name in ["evil.effect", "evil2.effect", NODE_INFOS] {
            network.stub_side_effect(name, |_, value| Ok(value));
        }
        run(&mut network)
    };
    for allowed in [
        settings("evil"),
        effect("evil.effect"),
        open("evil.Other"),
        Call::Close(FIRST),
        record("Alice", Finality::Final),
        record("Alice", Finality::InFlight),
        collect("Alice"),
    ] {
        assert_eq!(attempt(allowed), Ok(json!(1)));
    }
    for (refused, reason) in [
        (settings("cash"), "may not read the settings"),
        (effect("evil2.effect"), "may not use the side effect"),
        (effect(NODE_INFOS), "may not use the side effect"),
        (open(NOTARISE), "may not open a session"),
        (open("cash.Payment"), "may not open a session"),
        (Call::Close(forged), "has not opened"),
        (recovery, "may not run the flow"),
        (record("Alice", Finality::Void), "as void"),
        (record("Bob", Finality::Final), "is not valid"),
        (record("Bob", Finality::InFlight), "is not valid"),
        (collect("Bob"), "is not valid"),
        (Call::Notarise(issue("Bob")), "is not valid"),
    ] {
        assert_error(attempt(refused), reason);
    }
}

#[test]
fn notary_keys_do_not_sign() {
    let sign = sign(&issue("Alice"));
    let mut network = network(&script([sign, finish("1")]));
    run(&mut network).unwrap();
    network.edit_network_view("Alice", |view| view.notaries[0].identity = party("Alice"));
    assert_error(run(&mut network), "may not sign with a notary's key");
}

#[test]
fn fault_after_finality_has_an_unknown_outcome() {
    let mut network = network(&script([Call::Finalise(issue("Alice"), Vec::new())]));
    let result = run(&mut network);
    assert_error(result.clone(), "outcome unknown");
    assert_error(result, &format!("{} is already final", issue("Alice").id()));
    assert_eq!(network.node("Alice").states::<Cash>().len(), 1);
}

#[test]
fn fault_in_a_check_rejects_the_transaction() {
    let receive = Call::ReceiveFinalityIf(FIRST, StatesToRecord::AllVisible);
    let accepting = [receive, Call::Now, Call::Checked(Ok(())), finish("null")];
    for (calls, states) in [(&accepting[..], 1), (&accepting[..2], 0)] {
        let send = Call::Finalise(issue("Alice"), vec![FIRST]);
        let mut network = network(&script([open(FLOW), send, finish("1")]));
        network.install("Bob", script(calls.to_vec()).load().unwrap());
        assert_eq!(run(&mut network).is_ok(), states == 1);
        let bob = network.node("Bob");
        assert_eq!(bob.states::<Cash>().len(), states);
        if states == 0 {
            assert_error(bob.finished_flows()[0].result.clone(), "trapped");
        }
    }
}

#[test]
fn running_flow_stays_on_its_package() {
    let mut network = network(&script([SLEEP, finish("1")]));
    let old = network.start_by_name("Alice", FLOW, Value::Null);
    let mut upgrade = script([finish("2")]);
    upgrade.description.version = 2;
    network.install("Alice", upgrade.load().unwrap());
    assert_eq!(run(&mut network), Ok(json!(2)));
    network.advance(Duration::from_secs(1));
    assert_eq!(network.result(&old), Ok(json!(1)));
}

#[test]
fn preempted_replay_keeps_its_deadline_and_limits() {
    // Opening this many sessions takes several time slices.
    let calls = vec![open(FLOW); 1_000].into_iter().chain([SLEEP, open(FLOW), finish("1")]);
    let mut network = network(&script(calls));
    let flow = network.start_by_name("Alice", FLOW, Value::Null);
    network.advance(Duration::from_millis(500));
    network.restart("Alice");
    network.advance(Duration::from_millis(500));
    assert_error(network.result(&flow), "1000 sessions");
}

#[test]
#[ignore = "full tier: allocates 600 MiB"]
fn flows_wait_when_their_package_uses_too_much_memory() {
    let effect = Call::SideEffect("evil.slow".to_owned(), "1".to_owned());
    let hour = Duration::from_secs(3_600);
    let mut script = script([effect, Call::Sleep(hour.into()), finish("1")]);
    script.on_step = "(drop (memory.grow (i32.sub (i32.const 1000) (memory.size))))";
    let mut network = network(&script);
    // A flow that retries a request stays in memory.
    network.stub_side_effect("evil.slow", |_, _| Err(HostError::Transient("busy".into())));
    let start = |network: &mut MockNetwork| network.start_by_name("Alice", FLOW, Value::Null);
    let waiting_for = |network: &MockNetwork, event: &str| {
        let views = network.node("Alice").unfinished_flows().into_iter();
        views.filter_map(|it| it.waiting_for).filter(|it| it.contains(event)).count()
    };
    let mut flows = Vec::from_iter((0..10).map(|_| start(&mut network)));
    network.run_until_idle();
    assert_eq!(waiting_for(&network, "release memory"), 2);
    flows.push(start(&mut network));
    assert_eq!(waiting_for(&network, "release memory"), 3);
    // The others can only continue if the memory budget evicts the sleeping flows.
    network.stub_side_effect("evil.slow", |_, value| Ok(value));
    network.advance(hour / 2);
    assert_eq!(waiting_for(&network, "a timer"), 11);
    network.advance(hour);
    for flow in &flows {
        assert_eq!(network.result(flow), Ok(json!(1)));
    }
}

fn schema(name: &str, table: &str, state_type: &str) -> String {
    let column = json!({ "name": "amount", "kind": "bigInt", "nullable": false });
    json!([[name, table, [{ "AddTable": { "columns": [column] } }], [state_type]]]).to_string()
}

#[test]
fn declared_names_are_confined() {
    let load = |edit: &dyn Fn(&mut quorate_flow::abi::Description)| {
        let mut script = script([]);
        edit(&mut script.description);
        script.load()
    };
    assert_error(load(&|it| it.name = "cash".into()), "another application");
    assert_error(load(&|it| it.flows[0].0 = "evil2.A".into()), "flow 'evil2.A'");
    assert_error(load(&|it| it.flows[0].0 = "evil.\0".into()), "printable");
    assert_error(load(&|it| it.responders[0] = NOTARISE.into()), "responder");
    assert_error(load(&|it| it.side_effects.push(FLOW.into())), "needs I/O");
    let mapping = |name, table, state| load(&|it| it.schemas = schema(name, table, state));
    assert_error(mapping("evil2", "evil2", "evil.A"), "schema 'evil2'");
    assert_error(mapping("evil", "cash_states", "evil.A"), "must be called");
    assert_error(mapping("evil", "evil", "cash.Cash.State"), "state type");
    // Loading a package again leaks no more memory.
    let name = || mapping("evil_a", "evil_a", "evil.A").unwrap().schemas()[0].name;
    assert!(std::ptr::eq(name(), name()));
}

#[test]
fn work_for_one_state_is_bounded() {
    let mut script = script([]);
    let mut state = issue("Alice").wire().outputs()[0].clone();
    state.state_type = "evil.A".to_owned();
    // Returns a row with one text of 60,000 bytes.
    script.on_query = "(i64.store (i32.const 9000) (i64.const 0x100000001))
        (i32.store (i32.const 9009) (i32.const 60000))
        (call $output (i32.const 9000) (i32.const 60013)) return";
    script.description.schemas = schema("evil", "evil", "evil.A");
    let schemas = script.load().unwrap().schemas();
    assert_error(schemas[0].map.apply(&state), "output has 60013 bytes");

    // Returns two rows of a child table, with the numbers 7 and 0.
    script.on_query = "(i64.store (i32.const 9000) (i64.const 0x100000002))
        (i32.store (i32.const 9008) (i32.const 0x0701))
        (i64.store (i32.const 9017) (i64.const 0x100000001))
        (call $output (i32.const 9000) (i32.const 30)) return";
    script.description.schemas = schema("evil", "evil", "evil.A").replace("Add", "AddChild");
    let child = script.load().unwrap().schemas().remove(0);
    let rows = child.rows(&child.describe().unwrap(), &state);
    assert_eq!(rows, Ok(vec![vec![7_i64.into()], vec![0_i64.into()]]));

    for (count, types, is_valid) in [(64, 8, true), (9, 1, false), (65, 65, false)] {
        let schemas = (0..count).flat_map(|index| {
            let name = format!("evil_{index}");
            let text = schema(&name, &name, &format!("evil.{}", index % types));
            serde_json::from_str::<Vec<Value>>(&text).unwrap()
        });
        script.description.schemas = Value::from_iter(schemas).to_string();
        assert_eq!(script.load().is_ok(), is_valid, "{count} schemas");
    }
}

#[test]
#[ignore = "full tier: assembles modules of several megabytes"]
fn large_json_is_not_parsed() {
    let text = |bytes| json!("a".repeat(bytes));
    let flow = Call::StandardFlow(FLOW.to_owned(), Json(text(1 << 20)));
    let effect = Call::SideEffect(FLOW.to_owned(), text(3 << 20).to_string());
    for call in [flow, effect] {
        assert_error(run(&mut network(&script([call]))), "bytes of JSON");
    }
}

#[test]
fn conversions_have_a_total_size_limit() {
    use quorate_ledger::{ContractRegistry, ContractViolation, LedgerTransaction, UpgradedState};

    struct Inflating;
    impl Contract for Inflating {
        fn name(&self) -> &str {
            CashContract.name()
        }
        fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
            Ok(())
        }
        fn predecessors(&self) -> Vec<quorate_identity::SecureHash> {
            vec![CashContract.code()]
        }
        fn upgrade(&self, state: &TransactionState) -> Result<UpgradedState, ContractViolation> {
            let mut converted = UpgradedState::unchanged(state);
            converted.data = vec![0; 4 << 20];
            Ok(converted)
        }
    }
    let mut installed = ContractRegistry::new();
    installed.register(Arc::new(Inflating)).unwrap();
    let to = json!({ "name": Inflating.name(), "code": Inflating.code() });
    let states = vec![issue("Alice").wire().outputs()[0].clone(); 2];
    let request: quorate_flow::standard::UpgradeRequest =
        serde_json::from_value(json!({ "to": to, "states": states })).unwrap();
    let result = request.perform(&installed).unwrap();
    assert!(result[0]["Converted"].is_object() && result[1]["Refused"].is_string());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn arbitrary_calls_do_not_break_the_node(calls in vec(prop::sample::select(abi::calls()), 1..6)) {
        scripted::run_outputs(&script([open(FLOW)].into_iter().chain(calls)).outputs);
    }
}

#[test]
fn guest_logs_are_limited_and_not_repeated_by_a_replay() {
    let logs = vec![(LogLevel::Warn, format!("a\n{}", "b".repeat(2_000))); 100];
    let steps = [(logs, SLEEP), (Vec::new(), SLEEP), (Vec::new(), finish("1"))];
    let steps = steps.map(|(logs, call)| encode(&Step { progress: Vec::new(), logs, call }));
    let mut network = network(&Script::new(steps.into()));
    network.crash_at_every_commit();
    let flow = network.start_by_name("Alice", FLOW, Value::Null);
    network.advance(Duration::from_secs(2));
    network.result(&flow).unwrap();
    let expected = vec![(LogLevel::Warn, format!("a {}", "b".repeat(998))); 64];
    assert_eq!(network.node("Alice").logs(), expected);
}

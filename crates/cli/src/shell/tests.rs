//! Tests the shell's commands against the real RPC server, backed by the in-memory fake node from
//! the server's own tests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_rpc::api::FlowId;
use quorate_rpc::{Client, ClientError, ErrorCode, Method, RpcError};
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::commands::{NextStep, ShellSession, alternative_to};
use super::error::CommandError;
use super::output::{OutputFormat, Sink};

#[allow(dead_code)]
#[path = "../../../node/server/tests/nodes/rpc/fake.rs"]
mod fake;

use fake::{FakeDatabase, Instance, options};

/// A [`Sink`] that captures output and stops a stream after `max_items` items.
#[derive(Default)]
struct CapturedOutput {
    lines: Vec<String>,
    items: Vec<Value>,
    max_items: usize,
}

impl Sink for CapturedOutput {
    fn line(&mut self, text: &str) -> Result<(), CommandError> {
        self.lines.push(text.to_owned());
        Ok(())
    }

    fn item(&mut self, value: Value) -> Result<bool, CommandError> {
        self.items.push(value);
        Ok(self.items.len() < self.max_items)
    }
}

async fn session(instance: &Instance, user: &str) -> ShellSession {
    let client = Client::connect(options(&[instance.rpc], user));
    ShellSession::new(client.await.unwrap(), OutputFormat::Json, fake::TIMEOUT)
}

/// Creates a session that behaves as if the user were at a terminal.
async fn interactive_session(instance: &Instance, user: &str) -> ShellSession {
    let mut session = session(instance, user).await;
    session.format = OutputFormat::Yaml;
    session.interactive = true;
    session
}

async fn run_command(session: &mut ShellSession, line: &str) -> Result<Value, CommandError> {
    let mut output = CapturedOutput::default();
    session.execute(line, &mut output).await?;
    let text = output.lines.join("\n");
    Ok(serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

async fn run_ok(session: &mut ShellSession, line: &str) -> Value {
    let result = run_command(session, line).await;
    result.unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Runs a command whose output is not JSON.
async fn run_text(session: &mut ShellSession, line: &str) -> String {
    run_ok(session, line).await.as_str().unwrap().to_owned()
}

async fn assert_fails(session: &mut ShellSession, line: &str, code: u8, expected: &str) {
    let failure = run_command(session, line).await.unwrap_err();
    assert_eq!(failure.exit_code(), code, "{line}: {failure}");
    assert!(failure.to_string().contains(expected), "{line}: {failure}");
}

/// Runs a command and stops its stream after `max_items` items.
async fn capture(session: &mut ShellSession, line: &str, max_items: usize) -> CapturedOutput {
    let mut output = CapturedOutput { max_items, ..CapturedOutput::default() };
    session.execute(line, &mut output).await.unwrap();
    output
}

/// Runs a command, calls `on_line` after each line of output, and returns the lines.
async fn run_with_callback(
    session: &mut ShellSession,
    line: &str,
    on_line: impl FnMut() + Send,
) -> Vec<String> {
    let lines = Vec::new();
    let mut sink = CallbackSink { lines, on_line };
    session.execute(line, &mut sink).await.unwrap();
    sink.lines
}

#[tokio::test]
async fn corda_shell_commands_work() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;

    let line = "flow start --client-id pay-1 --no-wait test.Hold to: O=B, L=X, C=JP, amount: 5";
    let handle = run_ok(&mut shell, line).await;
    let id = handle["flowId"].as_str().unwrap().to_owned();
    let flows = run_ok(&mut shell, "flow list").await;
    assert_eq!(flows[0]["progress"], r#"{"amount":5,"to":"O=B, L=X, C=JP"}"#);
    shared.finish(&id.parse().unwrap(), Ok(Value::from("paid")));
    let again = "flow start --client-id pay-1 test.Hold to: O=B, L=X, C=JP, amount: 5";
    assert_eq!(run_ok(&mut shell, again).await["result"], "paid");
    assert_eq!(run_ok(&mut shell, "flow result pay-1").await, "paid");
    for suffix in ["", "AsAdmin"] {
        let line = format!("run finishedFlowsWithClientIds{suffix}");
        assert_eq!(run_ok(&mut shell, &line).await[0]["clientId"], "pay-1");
    }
    let status = run_ok(&mut shell, &format!("flow status {id}")).await;
    assert_eq!(status["state"], "completed");
    for removed in [true, false] {
        let line = "run removeClientIdAsAdmin clientId: pay-1";
        assert_eq!(run_ok(&mut shell, line).await, removed);
    }

    assert_eq!(run_ok(&mut shell, "run nodeInfo").await["serial"], 42);
    let line = "run vaultQuery contractStateType: test.Thing.State, status: ALL, pageSize: 2";
    let page = run_ok(&mut shell, line).await;
    assert_eq!(page["size"], 2);
    let line = "run vaultQuery query: {criteria: all, page: {size: 3}}";
    let page = run_ok(&mut shell, line).await;
    assert_eq!(page["size"], 3);
    let page = run_ok(&mut shell, "run vaultQuery pageSize: 1, after: -1a_B").await;
    assert_eq!(page["next"], "-1a_B");
    let line = "run vaultAggregate groupBy: [notary, a.b], aggregates: [count, {sum: a.c}]";
    let key = json!([{ "text": "notary" }, { "text": "a.b" }, { "text": "a.c" }]);
    assert_eq!(run_ok(&mut shell, line).await[0]["key"], key);
    run_ok(&mut shell, "run setFlowsDrainingModeEnabled enabled: true").await;
    let draining = run_ok(&mut shell, "run isFlowsDrainingModeEnabled").await;
    assert_eq!(draining, true);
    assert_eq!(run_ok(&mut shell, "flow retryAllPaused").await, 2);
    assert_eq!(run_ok(&mut shell, "flow hospital").await[0]["attempts"], 2);
    let checkpoints = run_ok(&mut shell, "checkpoints dump").await;
    assert_eq!(checkpoints[0]["class"], "test.Ill");
    let line = "run wellKnownPartyFromX500Name name: O=PartyA, L=Osaka, C=JP";
    let party = run_ok(&mut shell, line).await;
    assert_eq!(party["name"], "O=PartyA, L=Osaka, C=JP");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a file");
    let copy = dir.path().join("copy");
    std::fs::write(&file, b"content").unwrap();
    let line = format!("attachments upload {}", file.display());
    let hash = run_ok(&mut shell, &line).await;
    let again = format!("run uploadAttachment jar: {}", file.display());
    assert_eq!(run_ok(&mut shell, &again).await, hash);
    let hash = hash.as_str().unwrap();
    let exists = run_ok(&mut shell, &format!("attachments exists {hash}")).await;
    assert_eq!(exists, true);
    let line = "run queryAttachments uploader: user ops, from: 1970-01-01T00:00:01Z";
    let found = run_ok(&mut shell, line).await;
    assert_eq!((&found[0]["id"], &found[1]), (&json!(hash), &Value::Null));
    let line = format!("attachments save {hash} {}", copy.display());
    run_ok(&mut shell, &line).await;
    assert_eq!(std::fs::read(&copy).unwrap(), b"content");

    assert_eq!(run_ok(&mut shell, "output-format get").await, "json");
    run_ok(&mut shell, "output-format set YAML").await;
    let notaries = run_text(&mut shell, "run notaryIdentities").await;
    assert!(notaries.starts_with("- name: O=Notary"));
    let help = run_text(&mut shell, "help").await;
    assert!(help.contains("flow retryAllPausedHospitalized"));
    run_ok(&mut shell, "run gracefulShutdown").await;
    assert_eq!(shared.shutdown_requests.load(Ordering::SeqCst), 1);
    let mut output = CapturedOutput::default();
    assert_eq!(shell.execute(" bye ", &mut output).await.unwrap(), NextStep::Exit);
}

#[tokio::test]
async fn party_lookups_match_corda() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut shell = session(&instance, "ops").await;
    let a = fake::party("PartyA");
    let notary = fake::party("Notary");
    let a = json!(a);
    let notary = json!(notary);
    for (line, expected) in [
        (r#"notaryPartyFromX500Name x500Name: "O=Notary, L=Osaka, C=JP""#, notary),
        (r#"notaryPartyFromX500Name x500Name: "O=PartyA, L=Osaka, C=JP""#, Value::Null),
        (r#"wellKnownPartyFromX500Name x500Name: "O=PartyA, L=Osaka, C=JP""#, a.clone()),
        ("partiesFromName query: party, exactMatch: false", json!([a])),
        ("partiesFromName query: PartyA, exactMatch: true", json!([a])),
        ("partiesFromName query: Party, exactMatch: true", json!([])),
    ] {
        let found = run_ok(&mut shell, &format!("run {line}")).await;
        assert_eq!(found, expected, "{line}");
    }
    let line = "run notaryPartyFromX500Name";
    assert_fails(&mut shell, line, 2, "'x500Name' is missing").await;
}

#[tokio::test]
async fn node_and_key_lookups_match_corda() {
    let shared = FakeDatabase::new();
    let node = fake::entry("PartyB", 1);
    shared.set_other_nodes(vec![node.clone()]);
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    let b = fake::party("PartyB");
    let unknown = fake::party("Nobody");
    for (line, expected) in [
        (format!("partyFromKey key: {}", b.owning_key), json!(b)),
        (format!("partyFromKey key: {}", unknown.owning_key), Value::Null),
        (format!("nodeInfoFromParty party: {}", b.name), json!(node)),
        (format!("nodeInfoFromParty party: {}", unknown.name), Value::Null),
    ] {
        let found = run_ok(&mut shell, &format!("run {line}")).await;
        assert_eq!(found, expected, "{line}");
    }
}

/// The operations of `CordaRPCOps`, under the names used by Corda's permissions and shell.
const CORDA_OPERATIONS: &str = "
    acceptNewNetworkParameters addVaultTransactionNote attachmentExists clearNetworkMapCache
    currentNodeTime finishedFlowsWithClientIds finishedFlowsWithClientIdsAsAdmin
    getNetworkParameters getProtocolVersion getVaultTransactionNotes
    internalFindVerifiedTransaction internalVerifiedTransactionsFeed
    internalVerifiedTransactionsSnapshot isFlowsDrainingModeEnabled isWaitingForShutdown killFlow
    networkMapFeed networkMapSnapshot networkParametersFeed nodeDiagnosticInfo nodeInfo
    nodeInfoFromParty notaryIdentities notaryPartyFromX500Name openAttachment partiesFromName
    partyFromKey queryAttachments reattachFlowWithClientId refreshNetworkMapCache registeredFlows
    removeClientId removeClientIdAsAdmin setFlowsDrainingModeEnabled shutdown startFlowDynamic
    startFlowDynamicWithClientId startTrackedFlowDynamic
    stateMachineRecordedTransactionMappingFeed stateMachineRecordedTransactionMappingSnapshot
    stateMachinesFeed stateMachinesSnapshot terminate uploadAttachment
    uploadAttachmentWithMetadata vaultQuery vaultQueryBy vaultQueryByCriteria
    vaultQueryByWithPagingSpec vaultQueryByWithSorting vaultTrack vaultTrackBy
    vaultTrackByCriteria vaultTrackByWithPagingSpec vaultTrackByWithSorting waitUntilNetworkReady
    wellKnownPartyFromAnonymous wellKnownPartyFromX500Name";

#[test]
fn every_corda_operation_is_supported_or_has_alternative() {
    for name in CORDA_OPERATIONS.split_whitespace() {
        let is_supported = name.parse::<Method>().is_ok();
        assert_ne!(is_supported, alternative_to(name).is_some(), "{name}");
    }
}

#[tokio::test]
async fn run_lists_all_documented_operations() {
    const REFERENCE: &str = include_str!("../../../../docs/reference/shell.md");
    let instance = Instance::start(&FakeDatabase::new());
    let mut shell = session(&instance, "ops").await;
    let list = run_ok(&mut shell, "run").await;
    let lines = list.as_str().unwrap().lines();
    let listed: Vec<_> = lines.filter_map(|line| line.split(' ').next()).collect();
    let words = REFERENCE.split("run ").skip(1);
    let words = words.filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next());
    let named: BTreeSet<_> = words.filter(|word| word.parse::<Method>().is_ok()).collect();
    assert!(named.contains("partyFromKey"), "{named:?}");
    for name in named {
        assert!(listed.contains(&name), "{name}");
    }
}

#[tokio::test]
async fn client_id_may_look_like_a_flow_id() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut shell = session(&instance, "ops").await;
    let id = "4f2b8c1e-5a47-4d09-9b6e-0c7d1a2e4f55";
    let start = format!("flow start --no-wait --client-id {id} test.Hold");
    let handle = run_ok(&mut shell, &start).await;
    let status = run_ok(&mut shell, &format!("flow status {id}")).await;
    assert_eq!(status["flowId"], handle["flowId"]);
}

#[test]
fn unknown_outcome_does_not_exit_like_a_failure() {
    let rejected =
        |code| ClientError::Rejected { method: "startFlow", error: RpcError::new(code, "") };
    let flow_id = FlowId::from_bytes([1; 16]);
    for (error, code) in [
        (ClientError::OutcomeUnknown { method: "startFlow", reason: String::new() }, 3),
        (ClientError::FlowReplaced { flow_id, other: FlowId::from_bytes([2; 16]) }, 3),
        (rejected(ErrorCode::OutcomeUnknown), 3),
        (rejected(ErrorCode::Conflict), 1),
    ] {
        assert_eq!(CommandError::from(error.clone()).exit_code(), code, "{error}");
    }
}

#[tokio::test]
async fn flow_id_accepts_corda_syntax() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut shell = session(&instance, "ops").await;
    let handle = run_command(&mut shell, "flow start --no-wait test.Hold").await;
    let id = handle.unwrap()["flowId"].as_str().unwrap().to_owned();
    let status = run_command(&mut shell, &format!("flow status \"{id}\"")).await;
    assert_eq!(status.unwrap()["flowId"], id);
    for (line, killed) in
        [(format!("run killFlow id: {id}"), true), (format!("run killFlow flowId: {id}"), false)]
    {
        assert_eq!(run_ok(&mut shell, &line).await, killed, "{line}");
    }
}

#[tokio::test]
async fn interactive_session_resolves_abbreviations() {
    const A: &str = "O=PartyA, L=Osaka, C=JP";
    const B: &str = "O=PartyB, L=Osaka, C=JP";
    let shared = FakeDatabase::new();
    let others = ["PartyB", "PartyBank", "Twin", "TWIN"];
    shared.set_other_nodes(others.map(|name| fake::entry(name, 1)).into());
    let instance = Instance::start(&shared);
    let mut shell = interactive_session(&instance, "ops").await;
    let mut script = session(&instance, "ops").await;
    for (n, (line, class, arguments)) in (0..).zip([
        ("test.Hold to: PartyB", "test.Hold", json!({ "to": B })),
        ("Hold to: partya, say: PartyA", "test.Hold", json!({ "to": A, "say": "PartyA" })),
        (
            "oldA to: [PartyB, \"O=X, L=Y, C=JP\"]",
            "test.HoldAll",
            json!({ "to": [B, "O=X, L=Y, C=JP"] }),
        ),
    ]) {
        run_ok(&mut shell, &format!("flow start --no-wait {line}")).await;
        let id = FlowId::from_bytes([n; 16]);
        let status = run_ok(&mut script, &format!("flow status {id}")).await;
        let received: Value = serde_json::from_str(status["progress"].as_str().unwrap()).unwrap();
        assert_eq!(status["class"], class, "{line}");
        assert_eq!(received, arguments, "{line}");
    }
    let started = shared.started.load(Ordering::SeqCst);
    for (line, code, expected) in [
        ("Hol", 2, "\n  test.Hold\n  test.HoldAll"),
        ("hold", 1, "there is: test.Hold"),
        // A payee is never guessed from a partial name, even if only one party matches.
        ("Hold to: Bank", 2, "\n  O=PartyBank, L=Osaka, C=JP"),
        ("Hold to: Osaka", 2, "\n  O=PartyA, L=Osaka, C=JP"),
        ("Hold to: Twin", 2, "\n  O=TWIN, L=Osaka, C=JP\n  O=Twin"),
        ("Hold to: PartyC", 2, "no party 'PartyC'"),
    ] {
        assert_fails(&mut shell, &format!("flow start {line}"), code, expected).await;
    }
    assert_eq!(shared.started.load(Ordering::SeqCst), started);

    // The permission to start a flow is enough to abbreviate it.
    let mut app = interactive_session(&instance, "app").await;
    run_ok(&mut app, "flow start --no-wait Hold say: hello").await;
    assert_eq!(app.denied_methods, []);
}

#[tokio::test]
async fn parties_and_progress_work_without_flow_list_permission() {
    let shared = FakeDatabase::new();
    shared.set_other_nodes(vec![fake::entry("Notary", 1)]);
    let instance = Instance::start(&shared);
    let mut shell = interactive_session(&instance, "clerk").await;
    run_ok(&mut shell, "flow start --no-wait test.Hold to: notary").await;
    assert_eq!(shell.denied_methods, []);
    let second = FlowId::from_bytes([1; 16]);
    let finish = || shared.finish(&second, Ok(Value::from("signed")));
    let lines = run_with_callback(&mut shell, "flow checkNotary notary", finish).await;
    assert_eq!(lines[0], r#"{"notary":"O=Notary, L=Osaka, C=JP"}"#);
}

#[tokio::test]
async fn party_abbreviations_work_in_all_commands() {
    let shared = FakeDatabase::new();
    shared.set_other_nodes(["PartyB", "Notary"].map(|name| fake::entry(name, 1)).into());
    let instance = Instance::start(&shared);
    let mut shell = interactive_session(&instance, "ops").await;
    let mut script = session(&instance, "ops").await;
    for (line, expected) in [
        ("run nodeInfoFromParty party: partyb", "O=PartyB, L=Osaka, C=JP"),
        ("run wellKnownPartyFromX500Name name: PartyA", "O=PartyA, L=Osaka, C=JP"),
        ("run notaryPartyFromX500Name x500Name: notary", "O=Notary, L=Osaka, C=JP"),
        ("run vaultQuery pageSize: 1, criteria: {notary: [notary]}", "states:"),
        (
            "run vaultQuery query: {page: {size: 1}, criteria: {and: [{notaries: [notary]}]}}",
            "states:",
        ),
    ] {
        let output = run_text(&mut shell, line).await;
        assert!(output.contains(expected), "{line}: {output}");
        run_ok(&mut script, line).await;
    }
    let unknown = run_command(&mut shell, "run nodeInfoFromParty party: Party").await;
    let text = unknown.unwrap_err().to_string();
    assert!(text.contains("\n  O=PartyB, L=Osaka, C=JP"), "{text}");

    let line = "run startFlow flow: Hold, arguments: {to: PartyB}";
    run_ok(&mut shell, line).await;
    let flows = run_ok(&mut script, "flow list").await;
    assert_eq!(flows[0]["class"], "test.Hold");
    assert_eq!(flows[0]["progress"], r#"{"to":"O=PartyB, L=Osaka, C=JP"}"#);

    let second = FlowId::from_bytes([1; 16]);
    let finish = || shared.finish(&second, Ok(json!({ "milliseconds": 27 })));
    let lines = run_with_callback(&mut shell, "flow checkNotary notary", finish).await;
    assert_eq!(lines[0], r#"{"notary":"O=Notary, L=Osaka, C=JP"}"#);
    assert!(lines[1].contains("milliseconds: 27"), "{lines:?}");
}

#[tokio::test]
async fn scripts_resolve_parties_but_not_flows() {
    let shared = FakeDatabase::new();
    shared.set_other_nodes(vec![fake::entry("PartyB", 1)]);
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    for (watched, format) in
        [(false, OutputFormat::Yaml), (false, OutputFormat::Json), (true, OutputFormat::Json)]
    {
        shell.interactive = watched;
        shell.format = format;
        let failure = run_command(&mut shell, "flow start Hold").await.unwrap_err();
        let text = failure.to_string();
        assert!(text.contains("there is no flow 'Hold'"), "{text}");
        run_ok(&mut shell, "flow start --no-wait test.Hold to: PartyB").await;
    }
    let flows = run_ok(&mut shell, "flow list").await;
    let flows = flows.as_array().unwrap().iter();
    let received: Vec<_> = flows.map(|flow| &flow["progress"]).collect();
    assert_eq!(received, [r#"{"to":"O=PartyB, L=Osaka, C=JP"}"#; 3]);
}

#[tokio::test]
async fn retry_after_an_imitator_has_joined_starts_nothing() {
    let shared = FakeDatabase::new();
    shared.set_other_nodes(vec![fake::entry("Bob", 1)]);
    let instance = Instance::start(&shared);
    let mut script = session(&instance, "ops").await;
    let start = |to: &str| format!("flow start --no-wait --client-id pay test.Hold to: {to}");
    let first = run_ok(&mut script, &start("bob")).await;
    shared.set_other_nodes(["Bob", "BOB"].map(|name| fake::entry(name, 1)).into());
    assert_fails(&mut script, &start("bob"), 2, "An earlier attempt may have started").await;
    let again = run_ok(&mut script, &start("O=Bob, L=Osaka, C=JP")).await;
    assert_eq!(again["flowId"], first["flowId"]);
    assert_eq!(shared.started.load(Ordering::SeqCst), 1);
}

/// A [`Sink`] that invokes a callback after each line.
struct CallbackSink<F> {
    lines: Vec<String>,
    on_line: F,
}

impl<F: FnMut() + Send> Sink for CallbackSink<F> {
    fn line(&mut self, text: &str) -> Result<(), CommandError> {
        self.lines.push(text.to_owned());
        (self.on_line)();
        Ok(())
    }

    fn item(&mut self, _: Value) -> Result<bool, CommandError> {
        Ok(false)
    }
}

#[tokio::test]
async fn interactive_flow_shows_progress_and_can_be_interrupted() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let mut shell = interactive_session(&instance, "ops").await;

    // The flow finishes once its progress step has been printed.
    let first = FlowId::from_bytes([0; 16]);
    let finish = || shared.finish(&first, Ok(Value::from("done")));
    let lines = run_with_callback(&mut shell, "flow start test.Hold a: 1", finish).await;
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert_eq!(lines[0], r#"{"a":1}"#);
    assert!(lines[1].contains("result: done"), "{lines:?}");
    assert_eq!(shell.interrupted_flow_notice(), None);

    let seen = Notify::new();
    let start = run_with_callback(&mut shell, "flow start test.Hold a: 2", || seen.notify_one());
    tokio::select! {
        lines = start => panic!("{lines:?}"),
        () = seen.notified() => {}
    }
    let second = FlowId::from_bytes([1; 16]);
    let notice = shell.interrupted_flow_notice().unwrap();
    assert!(notice.contains(&format!("Flow {second} is still running")), "{notice}");
    shell.format = OutputFormat::Json;
    let status = run_command(&mut shell, &format!("flow status {second}")).await;
    assert_eq!(status.unwrap()["state"], "running");
}

#[tokio::test]
async fn progress_steps_cannot_control_the_terminal() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let mut shell = interactive_session(&instance, "ops").await;
    // The progress step is the arguments as JSON, which does not escape CSI and DEL.
    let line = r#"flow start test.Hold a: "x\u009b2J\u007fy""#;
    let finish = || shared.finish(&FlowId::from_bytes([0; 16]), Ok(Value::from("done")));
    let lines = run_with_callback(&mut shell, line, finish).await;
    assert_eq!(lines[0], r#"{"a":"x 2J y"}"#);
}

#[tokio::test]
async fn empty_vault_query_suggests_state_types() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut shell = session(&instance, "ops").await;
    let line = "run vaultQuery pageSize: 1, contractStateType: test.Thing";
    let page = run_ok(&mut shell, line).await;
    assert_eq!((&page["states"], &page["total"]), (&json!([]), &json!(0)));
    shell.format = OutputFormat::Yaml;
    let hint = "\n# No states found. The vault has unconsumed states of types such as \
         test.Thing.State";
    let page = run_ok(&mut shell, line).await;
    assert!(page.as_str().unwrap().ends_with(hint), "{page}");
    let page = run_ok(&mut shell, &format!("{line}.State")).await;
    assert!(!page.as_str().unwrap().contains('#'), "{page}");
}

#[tokio::test]
async fn stream_runs_until_sink_stops_it() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    for _ in 0..5 {
        shared.record();
    }
    let cursors = |output: CapturedOutput| -> Vec<u64> {
        let updates = output.items.iter();
        updates.map(|update| update["cursor"].as_str().unwrap().parse().unwrap()).collect()
    };
    let output = capture(&mut shell, "run vaultTrack cursor: 1", 3).await;
    assert_eq!(cursors(output), [2, 3, 4]);

    shared.record_with_type("test.Other.State");
    shared.record();
    shared.record_with_type("test.Other.State");
    for command in [
        "vaultTrack contractStateType: test.Other.State",
        "vaultTrackByCriteria criteria: {contractStateTypes: [test.Other.State]}",
    ] {
        let output = capture(&mut shell, &format!("run {command}"), 2).await;
        assert_eq!(cursors(output), [6, 8], "{command}");
    }
}

/// A [`Sink`] that adds, modifies and removes a node in the network map, making each change after
/// it receives the previous one.
struct NetworkMapSink {
    shared: Arc<FakeDatabase>,
    changes: Vec<Value>,
}

impl Sink for NetworkMapSink {
    fn line(&mut self, text: &str) -> Result<(), CommandError> {
        Err(CommandError::Failed(text.to_owned()))
    }

    fn item(&mut self, value: Value) -> Result<bool, CommandError> {
        self.changes.push(value);
        match self.changes.len() {
            1 => self.shared.set_other_nodes(vec![fake::entry("PartyB", 1)]),
            2 => self.shared.set_other_nodes(vec![fake::entry("PartyB", 2)]),
            3 => self.shared.set_other_nodes(Vec::new()),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

#[tokio::test]
async fn network_map_feed_sends_snapshot_then_changes() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    let mut sink = NetworkMapSink { shared, changes: Vec::new() };
    let feed = shell.execute("run networkMapFeed", &mut sink);
    tokio::time::timeout(fake::TIMEOUT, feed).await.unwrap().unwrap();
    let changes = sink.changes.iter();
    let changes: Vec<_> =
        changes.map(|change| json!([change["change"], change["node"]["serial"]])).collect();
    assert_eq!(
        json!(changes),
        json!([["added", 42], ["added", 1], ["modified", 2], ["removed", 2]])
    );
    assert_eq!(sink.changes[2]["previousNode"]["serial"], 1);
}

#[tokio::test]
async fn node_certificates_appear_only_in_json() {
    let instance = Instance::start(&FakeDatabase::new());
    for (mut shell, has_certificates) in [
        (session(&instance, "ops").await, true),
        (interactive_session(&instance, "ops").await, false),
    ] {
        for line in ["run nodeInfo", "run networkMapSnapshot", "run networkMapFeed"] {
            let output = capture(&mut shell, line, 1).await;
            let text = format!("{:?} {:?}", output.lines, output.items);
            assert!(text.contains("O=PartyA"), "{line}: {text}");
            assert_eq!(text.contains("certificates"), has_certificates, "{line}: {text}");
        }
    }
}

#[tokio::test]
async fn exit_codes_distinguish_error_kinds() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut shell = session(&instance, "ops").await;
    for (line, code, expected) in [
        ("flwo list", 2, "did you mean 'flow'"),
        ("flow lst", 2, "flow lst"),
        ("run vaultQurey", 2, "did you mean 'vaultQuery'"),
        ("run refreshNetworkMapCache", 2, "additional-node-infos"),
        ("run vaultQuery contractStatType: x", 2, "unknown argument 'contractStatType'"),
        ("run vaultQuery status: SOME", 2, "SOME"),
        (
            "run vaultTrackBy contractStateType: x, paging: {pageSize: 5}",
            2,
            "unknown argument 'paging'",
        ),
        ("run vaultQuery query: {criterai: all}", 2, "criterai"),
        ("run terminate", 2, "'drainPendingFlows' is missing"),
        ("run nodeInfo x: 1", 2, "takes no arguments"),
        ("flow start", 2, "registeredFlows"),
        ("flow start --now test.Hold", 2, "--no-wait"),
        ("flow start test.Hold amount 5", 2, "expected ':'"),
        ("flow start cash.Nothing a: 1", 1, "there is: test.Hold"),
        ("flow kill x", 2, "'x' is not a flow id"),
        ("flow kill 00000000-0000-0000-0000-000000000000", 1, "not killed"),
        ("hashLookup 12", 2, "not a transaction id"),
        ("run queryAttachments uploader: ops", 1, "'user NAME'"),
        ("attachments upload /nowhere/at/all", 1, "/nowhere/at/all"),
        ("output-format set xml", 2, "json, yaml or text"),
    ] {
        assert_fails(&mut shell, line, code, expected).await;
    }
    let mut app = session(&instance, "app").await;
    assert_fails(&mut app, "run vaultQuery", 1, "InvokeRpc.vaultQuery").await;

    let client = Client::connect(options(&[instance.rpc], "ops")).await.unwrap();
    let mut shell = ShellSession::new(client, OutputFormat::Json, Duration::from_millis(50));
    assert_fails(&mut shell, "flow start test.Hold", 3, "it is still running").await;

    let client = fake::client_with_short_timeout(&instance).await;
    instance.kill();
    let disconnected = async || client.connected_to().is_none();
    quorate_testkit::poll::until("the client disconnects", disconnected).await;
    let mut shell = ShellSession::new(client, OutputFormat::Json, fake::TIMEOUT);
    let unreachable = run_command(&mut shell, "run nodeInfo").await.unwrap_err();
    assert_eq!(unreachable.exit_code(), 3, "{unreachable}");
}

//! Commands against the node's real RPC server, in front of the node in memory that the server's
//! own tests use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_rpc::api::FlowId;
use quorate_rpc::{Client, Method};
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::commands::{Failure, Next, Session, Sink, instead_of};
use super::output::Format;

#[allow(dead_code)]
#[path = "../../../node/server/tests/rpc/fake.rs"]
mod fake;

use fake::{Instance, Shared, options};

/// What was shown.
#[derive(Default)]
struct Shown {
    lines: Vec<String>,
    items: Vec<Value>,
    wanted: usize,
}

impl Sink for Shown {
    fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.lines.push(text.to_owned());
        Ok(())
    }

    fn item(&mut self, value: Option<Value>) -> Result<bool, Failure> {
        self.items.extend(value);
        Ok(self.items.len() < self.wanted)
    }
}

async fn session(instance: &Instance, user: &str) -> Session {
    let client = Client::connect(options(&[instance.rpc], user));
    Session::new(client.await.unwrap(), Format::Json, fake::PATIENCE)
}

/// One of somebody who types at a terminal.
async fn at_terminal(instance: &Instance, user: &str) -> Session {
    let mut session = session(instance, user).await;
    session.format = Format::Yaml;
    session.watched = true;
    session
}

async fn ask(session: &mut Session, line: &str) -> Result<Value, Failure> {
    let mut shown = Shown::default();
    session.execute(line, &mut shown).await?;
    let text = shown.lines.join("\n");
    Ok(serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

#[tokio::test]
async fn operators_find_the_commands_they_know() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    let ask = async |shell: &mut Session, line: &str| ask(shell, line).await.unwrap();

    let handle = ask(
        &mut shell,
        "flow start --client-id pay-1 --no-wait test.Hold to: O=B, L=X, C=JP, amount: 5",
    )
    .await;
    let id = handle["flowId"].as_str().unwrap().to_owned();
    let flows = ask(&mut shell, "flow list").await;
    assert_eq!(
        flows[0]["progress"],
        r#"{"amount":5,"to":"O=B, L=X, C=JP"}"#
    );
    shared.finish(&id.parse().unwrap(), Ok(Value::from("paid")));
    let again = "flow start --client-id pay-1 test.Hold to: O=B, L=X, C=JP, amount: 5";
    assert_eq!(ask(&mut shell, again).await["result"], "paid");
    assert_eq!(ask(&mut shell, "flow result pay-1").await, "paid");
    for whose in ["", "AsAdmin"] {
        let line = format!("run finishedFlowsWithClientIds{whose}");
        assert_eq!(ask(&mut shell, &line).await[0]["clientId"], "pay-1");
    }
    assert_eq!(
        ask(&mut shell, &format!("flow status {id}")).await["state"],
        "completed"
    );
    for removed in [true, false] {
        let line = "run removeClientIdAsAdmin clientId: pay-1";
        assert_eq!(ask(&mut shell, line).await, removed);
    }

    assert_eq!(ask(&mut shell, "run nodeInfo").await["serial"], 42);
    let page = ask(
        &mut shell,
        "run vaultQuery contractStateType: test.Thing.State, status: ALL, pageSize: 2",
    )
    .await;
    assert_eq!(page["size"], 2);
    let page = ask(
        &mut shell,
        "run vaultQuery query: {criteria: all, page: {size: 3}}",
    )
    .await;
    assert_eq!(page["size"], 3);
    ask(&mut shell, "run setFlowsDrainingModeEnabled enabled: true").await;
    assert_eq!(
        ask(&mut shell, "run isFlowsDrainingModeEnabled").await,
        true
    );
    assert_eq!(ask(&mut shell, "flow retryAllPaused").await, 2);
    assert_eq!(ask(&mut shell, "flow hospital").await[0]["attempts"], 2);
    assert_eq!(
        ask(&mut shell, "checkpoints dump").await[0]["class"],
        "test.Ill"
    );
    let party = ask(
        &mut shell,
        "run wellKnownPartyFromX500Name name: O=PartyA, L=Osaka, C=JP",
    )
    .await;
    assert_eq!(party["name"], "O=PartyA, L=Osaka, C=JP");

    let folder = tempfile::tempdir().unwrap();
    let (file, copy) = (folder.path().join("a file"), folder.path().join("copy"));
    std::fs::write(&file, b"content").unwrap();
    let hash = ask(
        &mut shell,
        &format!("attachments upload {}", file.display()),
    )
    .await;
    let again = format!("run uploadAttachment jar: {}", file.display());
    assert_eq!(ask(&mut shell, &again).await, hash);
    let hash = hash.as_str().unwrap();
    assert_eq!(
        ask(&mut shell, &format!("attachments exists {hash}")).await,
        true
    );
    let found = ask(
        &mut shell,
        "run queryAttachments uploader: user ops, from: 1970-01-01T00:00:01Z",
    )
    .await;
    assert_eq!((&found[0]["id"], &found[1]), (&json!(hash), &Value::Null));
    ask(
        &mut shell,
        &format!("attachments save {hash} {}", copy.display()),
    )
    .await;
    assert_eq!(std::fs::read(&copy).unwrap(), b"content");

    assert_eq!(ask(&mut shell, "output-format get").await, "json");
    ask(&mut shell, "output-format set yaml").await;
    assert!(
        ask(&mut shell, "run notaryIdentities")
            .await
            .as_str()
            .unwrap()
            .starts_with("- name: O=Notary")
    );
    assert!(
        ask(&mut shell, "help")
            .await
            .as_str()
            .unwrap()
            .contains("flow retryAllPausedHospitalized")
    );
    ask(&mut shell, "run gracefulShutdown").await;
    assert_eq!(shared.stops_asked.load(Ordering::SeqCst), 1);
    let mut shown = Shown::default();
    assert_eq!(shell.execute(" bye ", &mut shown).await.unwrap(), Next::Bye);
}

#[tokio::test]
async fn parties_are_found_as_in_cordas_shell() {
    let instance = Instance::start(&Shared::new());
    let mut shell = session(&instance, "ops").await;
    let (a, notary) = (fake::party("PartyA"), fake::party("Notary"));
    let (a, notary) = (json!(a), json!(notary));
    for (line, expected) in [
        (
            r#"notaryPartyFromX500Name x500Name: "O=Notary, L=Osaka, C=JP""#,
            notary,
        ),
        (
            r#"notaryPartyFromX500Name x500Name: "O=PartyA, L=Osaka, C=JP""#,
            Value::Null,
        ),
        (
            r#"wellKnownPartyFromX500Name x500Name: "O=PartyA, L=Osaka, C=JP""#,
            a.clone(),
        ),
        (
            "partiesFromName query: party, exactMatch: false",
            json!([a]),
        ),
        (
            "partiesFromName query: PartyA, exactMatch: true",
            json!([a]),
        ),
        ("partiesFromName query: Party, exactMatch: true", json!([])),
    ] {
        let found = ask(&mut shell, &format!("run {line}")).await.unwrap();
        assert_eq!(found, expected, "{line}");
    }
    let mistaken = ask(&mut shell, "run notaryPartyFromX500Name").await;
    let text = mistaken.unwrap_err().to_string();
    assert!(text.contains("'x500Name' is missing"), "{text}");
}

#[tokio::test]
async fn a_node_is_found_by_its_party_and_a_party_by_its_key_as_in_cordas_shell() {
    let shared = Shared::new();
    let node = fake::entry("PartyB", 1);
    shared.know(vec![node.clone()]);
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    let (b, nobody) = (fake::party("PartyB"), fake::party("Nobody"));
    for (line, expected) in [
        (format!("partyFromKey key: {}", b.owning_key), json!(b)),
        (
            format!("partyFromKey key: {}", nobody.owning_key),
            Value::Null,
        ),
        (format!("nodeInfoFromParty party: {}", b.name), json!(node)),
        (
            format!("nodeInfoFromParty party: {}", nobody.name),
            Value::Null,
        ),
    ] {
        let found = ask(&mut shell, &format!("run {line}")).await.unwrap();
        assert_eq!(found, expected, "{line}");
    }
}

/// `CordaRPCOps`, by the names that Corda's permissions and shell have for them.
const CORDAS_OPERATIONS: &str = "
    acceptNewNetworkParameters addVaultTransactionNote attachmentExists clearNetworkMapCache currentNodeTime
    finishedFlowsWithClientIds finishedFlowsWithClientIdsAsAdmin getNetworkParameters getProtocolVersion
    getVaultTransactionNotes internalFindVerifiedTransaction internalVerifiedTransactionsFeed
    internalVerifiedTransactionsSnapshot isFlowsDrainingModeEnabled isWaitingForShutdown killFlow networkMapFeed
    networkMapSnapshot networkParametersFeed nodeDiagnosticInfo nodeInfo nodeInfoFromParty notaryIdentities
    notaryPartyFromX500Name openAttachment partiesFromName partyFromKey queryAttachments reattachFlowWithClientId
    refreshNetworkMapCache registeredFlows removeClientId removeClientIdAsAdmin setFlowsDrainingModeEnabled shutdown
    startFlowDynamic startFlowDynamicWithClientId startTrackedFlowDynamic stateMachineRecordedTransactionMappingFeed
    stateMachineRecordedTransactionMappingSnapshot stateMachinesFeed stateMachinesSnapshot terminate uploadAttachment
    uploadAttachmentWithMetadata vaultQuery vaultQueryBy vaultQueryByCriteria vaultQueryByWithPagingSpec
    vaultQueryByWithSorting vaultTrack vaultTrackBy vaultTrackByCriteria vaultTrackByWithPagingSpec
    vaultTrackByWithSorting waitUntilNetworkReady wellKnownPartyFromAnonymous wellKnownPartyFromX500Name";

#[test]
fn each_of_cordas_operations_is_here_or_something_instead_of_it() {
    for name in CORDAS_OPERATIONS.split_whitespace() {
        let is_here = name.parse::<Method>().is_ok();
        assert_ne!(is_here, instead_of(name).is_some(), "{name}");
    }
}

#[tokio::test]
async fn run_lists_every_operation_that_the_reference_names() {
    const REFERENCE: &str = include_str!("../../../../docs/reference/commands.md");
    let instance = Instance::start(&Shared::new());
    let mut shell = session(&instance, "ops").await;
    let list = ask(&mut shell, "run").await.unwrap();
    let lines = list.as_str().unwrap().lines();
    let listed: Vec<_> = lines.filter_map(|line| line.split(' ').next()).collect();
    let words = REFERENCE.split("run ").skip(1);
    let words = words.filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next());
    let named: BTreeSet<_> = words
        .filter(|word| word.parse::<Method>().is_ok())
        .collect();
    assert!(named.contains("partyFromKey"), "{named:?}");
    for name in named {
        assert!(listed.contains(&name), "{name}");
    }
}

#[tokio::test]
async fn a_flow_is_named_as_in_cordas_shell_too() {
    let instance = Instance::start(&Shared::new());
    let mut shell = session(&instance, "ops").await;
    let handle = ask(&mut shell, "flow start --no-wait test.Hold").await;
    let id = handle.unwrap()["flowId"].as_str().unwrap().to_owned();
    let status = ask(&mut shell, &format!("flow status \"{id}\"")).await;
    assert_eq!(status.unwrap()["flowId"], id);
    for (line, killed) in [
        (format!("run killFlow id: {id}"), true),
        (format!("run killFlow flowId: {id}"), false),
    ] {
        assert_eq!(ask(&mut shell, &line).await.unwrap(), killed, "{line}");
    }
}

#[tokio::test]
async fn whoever_types_at_a_terminal_may_shorten_names_as_in_cordas_shell() {
    const A: &str = "O=PartyA, L=Osaka, C=JP";
    const B: &str = "O=PartyB, L=Osaka, C=JP";
    let shared = Shared::new();
    let others = ["PartyB", "PartyBank", "Twin", "TWIN"];
    shared.know(others.map(|name| fake::entry(name, 1)).into());
    let instance = Instance::start(&shared);
    let mut shell = at_terminal(&instance, "ops").await;
    let mut program = session(&instance, "ops").await;
    for (n, (line, class, arguments)) in (0..).zip([
        ("test.Hold to: PartyB", "test.Hold", json!({ "to": B })),
        (
            "Hold to: partya, say: PartyA",
            "test.Hold",
            json!({ "to": A, "say": "PartyA" }),
        ),
        (
            "oldA to: [PartyB, \"O=X, L=Y, C=JP\"]",
            "test.HoldAll",
            json!({ "to": [B, "O=X, L=Y, C=JP"] }),
        ),
    ]) {
        ask(&mut shell, &format!("flow start --no-wait {line}"))
            .await
            .unwrap();
        let id = FlowId::from_bytes([n; 16]);
        let status = ask(&mut program, &format!("flow status {id}")).await;
        let status = status.unwrap();
        let given: Value = serde_json::from_str(status["progress"].as_str().unwrap()).unwrap();
        assert_eq!(
            (&status["class"], given),
            (&json!(class), arguments),
            "{line}"
        );
    }
    let started = shared.started.load(Ordering::SeqCst);
    for (line, code, expected) in [
        ("Hol", 2, "\n  test.Hold\n  test.HoldAll"),
        ("hold", 1, "there is: test.Hold"),
        // Who is paid is never a guess, not even if there is only one to guess.
        ("Hold to: Bank", 2, "\n  O=PartyBank, L=Osaka, C=JP"),
        ("Hold to: Osaka", 2, "\n  O=PartyA, L=Osaka, C=JP"),
        ("Hold to: Twin", 2, "\n  O=TWIN, L=Osaka, C=JP\n  O=Twin"),
        ("Hold to: PartyC", 2, "no party 'PartyC'"),
    ] {
        let failure = ask(&mut shell, &format!("flow start {line}"))
            .await
            .unwrap_err();
        assert_eq!(failure.exit_code(), code, "{line}: {failure}");
        assert!(failure.to_string().contains(expected), "{line}: {failure}");
    }
    assert_eq!(shared.started.load(Ordering::SeqCst), started);

    // Who may do nothing but start this flow writes out what it is called, and is refused what would help him once only.
    let mut app = at_terminal(&instance, "app").await;
    ask(&mut app, "flow start --no-wait test.Hold")
        .await
        .unwrap();
    ask(&mut app, "flow start --no-wait Hold")
        .await
        .unwrap_err();
    assert_eq!(app.refused, [Method::RegisteredFlows]);
}

#[tokio::test]
async fn whoever_may_not_see_which_flows_there_are_is_still_helped_with_names_and_steps() {
    let shared = Shared::new();
    shared.know(vec![fake::entry("Notary", 1)]);
    let instance = Instance::start(&shared);
    let mut shell = at_terminal(&instance, "clerk").await;
    ask(&mut shell, "flow start --no-wait test.Hold")
        .await
        .unwrap();
    assert_eq!(shell.refused, [Method::RegisteredFlows]);
    let second = FlowId::from_bytes([1; 16]);
    let mut sink = Reaction {
        lines: Vec::new(),
        react: || shared.finish(&second, Ok(Value::from("signed"))),
    };
    shell
        .execute("flow checkNotary notary", &mut sink)
        .await
        .unwrap();
    assert_eq!(sink.lines[0], r#"{"notary":"O=Notary, L=Osaka, C=JP"}"#);
}

#[tokio::test]
async fn parties_may_be_shortened_wherever_somebody_at_a_terminal_names_one() {
    let shared = Shared::new();
    shared.know(["PartyB", "Notary"].map(|name| fake::entry(name, 1)).into());
    let instance = Instance::start(&shared);
    let mut shell = at_terminal(&instance, "ops").await;
    let mut program = session(&instance, "ops").await;
    for (line, expected) in [
        (
            "run nodeInfoFromParty party: partyb",
            "O=PartyB, L=Osaka, C=JP",
        ),
        (
            "run wellKnownPartyFromX500Name name: PartyA",
            "O=PartyA, L=Osaka, C=JP",
        ),
        (
            "run notaryPartyFromX500Name x500Name: notary",
            "O=Notary, L=Osaka, C=JP",
        ),
        (
            "run vaultQuery pageSize: 1, criteria: {notary: [notary]}",
            "states:",
        ),
        (
            "run vaultQuery query: {page: {size: 1}, criteria: {and: [{notaries: [notary]}]}}",
            "states:",
        ),
    ] {
        let shown = ask(&mut shell, line).await.unwrap();
        assert!(
            shown.as_str().unwrap().contains(expected),
            "{line}: {shown}"
        );
        let refused = ask(&mut program, line).await.unwrap_err();
        assert_eq!(refused.exit_code(), 2, "{line}: {refused}");
    }
    let unknown = ask(&mut shell, "run nodeInfoFromParty party: Party").await;
    let text = unknown.unwrap_err().to_string();
    assert!(text.contains("\n  O=PartyB, L=Osaka, C=JP"), "{text}");

    ask(
        &mut shell,
        "run startFlow flow: Hold, arguments: {to: PartyB}",
    )
    .await
    .unwrap();
    let flows = ask(&mut program, "flow list").await.unwrap();
    assert_eq!(flows[0]["class"], "test.Hold");
    assert_eq!(flows[0]["progress"], r#"{"to":"O=PartyB, L=Osaka, C=JP"}"#);

    let second = FlowId::from_bytes([1; 16]);
    let mut sink = Reaction {
        lines: Vec::new(),
        react: || shared.finish(&second, Ok(json!({ "milliseconds": 27 }))),
    };
    shell
        .execute("flow checkNotary notary", &mut sink)
        .await
        .unwrap();
    assert_eq!(sink.lines[0], r#"{"notary":"O=Notary, L=Osaka, C=JP"}"#);
    assert!(
        sink.lines[1].contains("milliseconds: 27"),
        "{:?}",
        sink.lines
    );
}

#[tokio::test]
async fn scripts_and_programs_are_taken_at_their_word() {
    let shared = Shared::new();
    shared.know(vec![fake::entry("PartyB", 1)]);
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    for (watched, format) in [
        (false, Format::Yaml),
        (false, Format::Json),
        (true, Format::Json),
    ] {
        (shell.watched, shell.format) = (watched, format);
        let failure = ask(&mut shell, "flow start Hold").await.unwrap_err();
        let text = failure.to_string();
        assert!(text.contains("there is no flow 'Hold'"), "{text}");
        ask(&mut shell, "flow start --no-wait test.Hold to: PartyB")
            .await
            .unwrap();
    }
    let flows = ask(&mut shell, "flow list").await.unwrap();
    let flows = flows.as_array().unwrap().iter();
    let given: Vec<_> = flows.map(|flow| &flow["progress"]).collect();
    assert_eq!(given, [r#"{"to":"PartyB"}"#; 3]);
}

/// Does something whenever a line is shown.
struct Reaction<F> {
    lines: Vec<String>,
    react: F,
}

impl<F: FnMut() + Send> Sink for Reaction<F> {
    fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.lines.push(text.to_owned());
        (self.react)();
        Ok(())
    }

    fn item(&mut self, _: Option<Value>) -> Result<bool, Failure> {
        Ok(false)
    }
}

#[tokio::test]
async fn whoever_looks_on_sees_the_steps_of_a_flow_and_may_stop_waiting_for_it() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let mut shell = at_terminal(&instance, "ops").await;

    // It ends when its step has been seen.
    let first = FlowId::from_bytes([0; 16]);
    let mut sink = Reaction {
        lines: Vec::new(),
        react: || shared.finish(&first, Ok(Value::from("done"))),
    };
    shell
        .execute("flow start test.Hold a: 1", &mut sink)
        .await
        .unwrap();
    assert_eq!(sink.lines.len(), 2, "{:?}", sink.lines);
    assert_eq!(sink.lines[0], r#"{"a":1}"#);
    assert!(sink.lines[1].contains("result: done"), "{:?}", sink.lines);
    assert_eq!(shell.given_up(), None);

    let seen = Notify::new();
    let mut sink = Reaction {
        lines: Vec::new(),
        react: || seen.notify_one(),
    };
    tokio::select! {
        ended = shell.execute("flow start test.Hold a: 2", &mut sink) => panic!("{ended:?}"),
        () = seen.notified() => {}
    }
    let second = FlowId::from_bytes([1; 16]);
    let told = shell.given_up().unwrap();
    assert!(told.contains(&format!("Flow {second} goes on")), "{told}");
    shell.format = Format::Json;
    let status = ask(&mut shell, &format!("flow status {second}")).await;
    assert_eq!(status.unwrap()["state"], "running");
}

#[tokio::test]
async fn whoever_finds_nothing_of_a_type_is_told_which_there_are() {
    let instance = Instance::start(&Shared::new());
    let mut shell = session(&instance, "ops").await;
    let line = "run vaultQuery pageSize: 1, contractStateType: test.Thing";
    let page = ask(&mut shell, line).await.unwrap();
    assert_eq!((&page["states"], &page["total"]), (&json!([]), &json!(0)));
    shell.format = Format::Yaml;
    let hint = "\n# Nothing was found. States that are not consumed are, for example, of the types test.Thing.State";
    let page = ask(&mut shell, line).await.unwrap();
    assert!(page.as_str().unwrap().ends_with(hint), "{page}");
    let page = ask(&mut shell, &format!("{line}.State")).await.unwrap();
    assert!(!page.as_str().unwrap().contains('#'), "{page}");
}

#[tokio::test]
async fn streams_go_on_until_enough_is_seen() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    for _ in 0..5 {
        shared.record();
    }
    let mut shown = Shown {
        wanted: 3,
        ..Shown::default()
    };
    shell
        .execute("run vaultTrack cursor: 1", &mut shown)
        .await
        .unwrap();
    let cursors: Vec<_> = shown
        .items
        .iter()
        .map(|update| update["cursor"].as_u64().unwrap())
        .collect();
    assert_eq!(cursors, [2, 3, 4]);

    shared.record_of("test.Other.State");
    shared.record();
    shared.record_of("test.Other.State");
    for only in [
        "vaultTrack contractStateType: test.Other.State",
        "vaultTrackByCriteria criteria: {contractStateTypes: [test.Other.State]}",
    ] {
        let mut shown = Shown {
            wanted: 2,
            ..Shown::default()
        };
        let line = format!("run {only}");
        shell.execute(&line, &mut shown).await.unwrap();
        let cursors = shown.items.iter().map(|update| update["cursor"].as_u64());
        let cursors: Vec<u64> = cursors.flatten().collect();
        assert_eq!(cursors, [6, 8], "{only}");
    }
}

/// Lets a node join the network, change and leave, each when the last change has been shown.
struct Onlooker {
    shared: Arc<Shared>,
    shown: Vec<Value>,
}

impl Sink for Onlooker {
    fn line(&mut self, text: &str) -> Result<(), Failure> {
        Err(Failure::Failed(text.to_owned()))
    }

    fn item(&mut self, value: Option<Value>) -> Result<bool, Failure> {
        self.shown.extend(value);
        match self.shown.len() {
            1 => self.shared.know(vec![fake::entry("PartyB", 1)]),
            2 => self.shared.know(vec![fake::entry("PartyB", 2)]),
            3 => self.shared.know(Vec::new()),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

#[tokio::test]
async fn the_network_map_is_shown_and_then_followed() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let mut shell = session(&instance, "ops").await;
    let mut onlooker = Onlooker {
        shared,
        shown: Vec::new(),
    };
    let feed = shell.execute("run networkMapFeed", &mut onlooker);
    tokio::time::timeout(fake::PATIENCE, feed)
        .await
        .unwrap()
        .unwrap();
    let changes = onlooker.shown.iter();
    let changes: Vec<_> = changes
        .map(|change| json!([change["change"], change["node"]["serial"]]))
        .collect();
    assert_eq!(
        json!(changes),
        json!([["added", 42], ["added", 1], ["modified", 2], ["removed", 2]])
    );
    assert_eq!(onlooker.shown[2]["previousNode"]["serial"], 1);
}

#[tokio::test]
async fn certificates_of_nodes_are_for_programs() {
    let instance = Instance::start(&Shared::new());
    for (mut shell, shown) in [
        (session(&instance, "ops").await, true),
        (at_terminal(&instance, "ops").await, false),
    ] {
        for line in [
            "run nodeInfo",
            "run networkMapSnapshot",
            "run networkMapFeed",
        ] {
            let mut sink = Shown {
                wanted: 1,
                ..Shown::default()
            };
            shell.execute(line, &mut sink).await.unwrap();
            let text = format!("{:?} {:?}", sink.lines, sink.items);
            assert!(text.contains("O=PartyA"), "{line}: {text}");
            assert_eq!(text.contains("certificates"), shown, "{line}: {text}");
        }
    }
}

#[tokio::test]
async fn a_script_can_tell_mistakes_refusals_and_absence_apart() {
    let instance = Instance::start(&Shared::new());
    let mut shell = session(&instance, "ops").await;
    for (line, code, expected) in [
        ("flwo list", 2, "did you mean 'flow'"),
        ("flow lst", 2, "flow lst"),
        ("run vaultQurey", 2, "did you mean 'vaultQuery'"),
        ("run refreshNetworkMapCache", 2, "additional-node-infos"),
        (
            "run vaultQuery contractStatType: x",
            2,
            "no argument 'contractStatType'",
        ),
        ("run vaultQuery status: SOME", 2, "SOME"),
        (
            "run vaultTrackBy contractStateType: x, paging: {pageSize: 5}",
            2,
            "no argument 'paging'",
        ),
        ("run vaultQuery query: {criterai: all}", 2, "criterai"),
        ("run terminate", 2, "'drainPendingFlows' is missing"),
        ("run nodeInfo x: 1", 2, "takes no arguments"),
        ("flow start", 2, "registeredFlows"),
        ("flow start --now test.Hold", 2, "--no-wait"),
        ("flow start test.Hold amount 5", 2, "expected ':'"),
        ("flow start cash.Nothing a: 1", 1, "there is: test.Hold"),
        ("flow kill x", 2, "'x' is not a flow id"),
        (
            "flow kill 00000000-0000-0000-0000-000000000000",
            1,
            "not killed",
        ),
        ("hashLookup 12", 2, "id of a transaction"),
        ("run queryAttachments uploader: ops", 1, "'user NAME'"),
        ("attachments upload /nowhere/at/all", 1, "/nowhere/at/all"),
        ("output-format set xml", 2, "json, yaml or text"),
    ] {
        let failure = ask(&mut shell, line).await.unwrap_err();
        assert_eq!(failure.exit_code(), code, "{line}: {failure}");
        assert!(failure.to_string().contains(expected), "{line}: {failure}");
    }
    let mut app = session(&instance, "app").await;
    let refused = ask(&mut app, "run vaultQuery").await.unwrap_err();
    assert_eq!(refused.exit_code(), 1);
    assert!(
        refused.to_string().contains("InvokeRpc.vaultQuery"),
        "{refused}"
    );

    let client = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
    let mut shell = Session::new(client, Format::Json, Duration::from_millis(50));
    let waiting = ask(&mut shell, "flow start test.Hold").await.unwrap_err();
    assert_eq!(waiting.exit_code(), 3);
    assert!(waiting.to_string().contains("it goes on"), "{waiting}");

    let client = fake::client_with_short_timeout(&instance).await;
    instance.kill();
    fake::until(|| client.connected_to().is_none()).await;
    let mut shell = Session::new(client, Format::Json, fake::PATIENCE);
    let gone = ask(&mut shell, "run nodeInfo").await.unwrap_err();
    assert_eq!(gone.exit_code(), 3, "{gone}");
}

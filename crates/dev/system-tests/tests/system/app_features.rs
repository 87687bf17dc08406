//! Linear and scheduled states, settings, members and HTTP requests, in the application `reminders`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use quorate_devtools::local_network::{Engine, Mode, NodeSpec};
use quorate_flow::HttpRequest;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{StateRef, UniqueId};
use quorate_rpc::Client;
use quorate_test_apps::TestApp;
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, machine};
use serde_json::{Value, json};

use crate::faults::support::TIMEOUT;
use crate::faults::support::consistency::wait_until_idle;
use crate::faults::support::network::{Network, SHORT_WAIT_INTERVAL};

const TOKEN: &str = "token-of-the-bell";
const HOUR_MILLIS: u64 = 3_600_000;

/// The URI, idempotency key and body of each request that the HTTP server has received.
type Requests = Arc<Mutex<Vec<[String; 3]>>>;

async fn respond(
    State(requests): State<Requests>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    if headers["authorization"] != format!("Bearer {TOKEN}") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let key = headers["idempotency-key"].to_str().unwrap();
    let attempt = {
        let mut requests = requests.lock().unwrap();
        requests.push([uri.to_string(), key.to_owned(), body]);
        requests.iter().filter(|[_, other, _]| other == key).count()
    };
    match (uri.path(), attempt) {
        ("/v1/busy", 1) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        ("/v1/slow", 1) => std::future::pending().await,
        ("/v1/moved", _) => Redirect::temporary("/admin").into_response(),
        ("/v1/large", _) => "x".repeat(1001).into_response(),
        ("/v1/echo", _) => format!("{TOKEN} has expired").into_response(),
        _ => uri.to_string().into_response(),
    }
}

/// A network, a client of PartyA, and the HTTP server that the nodes call.
struct Scenario {
    network: Network,
    client: Client,
    requests: Requests,
}

async fn run(client: &Client, flow: &str, arguments: Value) -> Result<Value> {
    let started = client.start_flow(flow, arguments).await?;
    Ok(started.result(TIMEOUT).await?)
}

async fn set(client: &Client, arguments: Value) -> Result<Vec<(UniqueId, StateRef)>> {
    Ok(serde_json::from_value(run(client, "reminders.Set", arguments).await?)?)
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, reason: &str) {
    assert_contains(&format!("{:#}", result.unwrap_err()), reason);
}

impl Scenario {
    /// The nodes run the native application, unless there is a `package`.
    async fn launch(
        engine: Engine,
        party_a: NodeSpec,
        ring_millis: u64,
        package: Option<TestApp>,
    ) -> Result<Self> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let requests = Requests::default();
        let router = axum::Router::new().fallback(respond).with_state(requests.clone());
        tokio::spawn(axum::serve(listener, router).into_future());
        let endpoint = format!(
            r#"url = "http://{address}/v1", secretHeaders.Authorization = "Bearer {TOKEN}""#
        );
        let configuration = format!(
            "httpEndpoints.reminders.bell {{ {endpoint}, maxResponseSize = 1000 }}
             httpEndpoints.reminders.impatient {{ {endpoint}, timeout = 200ms }}
             httpEndpoints.cash.bank {{ {endpoint} }}"
        );
        let nodes = [NodeSpec::single("Notary"), party_a, NodeSpec::single("PartyB")];
        let mut network = Network::new(engine, &nodes.map(|it| it.with_config(&configuration)))?;
        for node in &mut network.nodes {
            let cordapps = node.directory.join("cordapps");
            fs::create_dir_all(cordapps.join("config"))?;
            fs::write(
                cordapps.join("config/reminders.conf"),
                format!("ringMillis = {ring_millis}"),
            )?;
            match &package {
                Some(package) => drop(package.write_to(&cordapps)),
                None => node.launcher = vec!["env".into(), "TEST_REMINDERS=1".into()],
            }
        }
        network.start().await?;
        Ok(Self { client: network.client("PartyA")?, network, requests })
    }

    /// Returns the idempotency keys of each state's requests. Each key stands for one flow.
    fn rings(&self) -> BTreeMap<StateRef, BTreeSet<String>> {
        let mut rings = BTreeMap::<_, BTreeSet<_>>::new();
        for [uri, key, body] in self.requests.lock().unwrap().iter() {
            if uri == "/v1/ring" {
                let state = serde_json::from_str(body).unwrap();
                rings.entry(state).or_default().insert(key.clone());
            }
        }
        rings
    }

    async fn scheduled(&self) -> Vec<StateRef> {
        let flows = self.client.scheduled_flows().await.unwrap();
        flows.iter().map(|flow| flow.state).collect()
    }

    /// Waits until nothing is scheduled or running. Then exactly these states must have rung, once.
    async fn assert_rung_once(&self, expected: &[(UniqueId, StateRef)]) -> Result<()> {
        until("nothing is scheduled", async || self.scheduled().await.is_empty()).await;
        wait_until_idle(&self.network).await?;
        let counts = self.rings().into_iter().map(|(state, keys)| (state, keys.len()));
        let expected = expected.iter().map(|(_, state)| (*state, 1));
        assert_eq!(BTreeMap::from_iter(counts), BTreeMap::from_iter(expected));
        Ok(())
    }

    /// Waits until PartyA's scheduler reports a flow that has been due for a second.
    async fn wait_for_delay(&mut self) {
        let node = self.network.node("PartyA");
        until("a scheduled flow is delayed", async || {
            let (_, metrics) = node.get("/metrics").await.unwrap();
            metrics
                .lines()
                .any(|it| it.starts_with("quorate_scheduled_flow_delay") && !it.ends_with(" 0"))
        })
        .await;
    }

    async fn fetch(&self, endpoint: &str, request: HttpRequest) -> Result<Value> {
        let arguments = json!({ "endpoint": endpoint, "request": request });
        run(&self.client, "reminders.Fetch", arguments).await
    }

    async fn check_all_features(&mut self) -> Result<()> {
        let members = ["PartyA", "PartyB"].map(|it| self.network.node(it).name.clone());
        let described = run(&self.client, "reminders.Describe", json!({})).await?;
        assert_eq!(described, json!([members, 7]));
        let [party_a, party_b] = members.map(|name| json!(name));
        tokio::try_join!(
            self.check_linear_states(party_a),
            self.check_scheduled_states(party_b),
            self.check_http()
        )?;
        assert!(!self.network.node("PartyA").log().contains(TOKEN));
        Ok(())
    }

    async fn check_linear_states(&self, party_a: Value) -> Result<()> {
        let client = &self.client;
        let peer = &self.network.client("PartyB")?;
        let find = async |criteria| {
            let page = client.vault_query(VaultQuery::new(criteria)).await.unwrap();
            Vec::from_iter(page.states.iter().map(|it| it.state.reference))
        };
        let (id, first) = set(client, json!({ "delays": [null], "label": "A" })).await?[0];
        let (_, other) =
            set(peer, json!({ "delays": [null], "label": "B", "owner": party_a })).await?[0];
        let update = |label, outputs| {
            let delays = vec![Value::Null; outputs];
            set(client, json!({ "delays": delays, "id": id, "consume": id, "label": label }))
        };
        assert_fails(update("B", 1).await, "an external id must not change");
        assert_fails(update("A", 2).await, "two outputs must not share the linear id");
        assert_fails(
            set(client, json!({ "delays": [null], "label": "\0" })).await,
            "no control characters",
        );
        let (_, second) = update("A", 1).await?[0];

        let forgery = json!({ "delays": [null], "id": id, "owner": party_a });
        assert_fails(set(peer, forgery).await, "reuses the linear id");
        let by_id = Criteria::LinearIds(vec![id]);
        assert_eq!(find(by_id.clone()).await, [second]);
        assert_eq!(find(by_id.and(Criteria::All)).await, [first, second]);
        assert_eq!(find(Criteria::ExternalIds(vec!["B".into(), "C".into()])).await, [other]);
        assert_eq!(find(Criteria::LinearIds(Vec::new())).await, []);

        // A duplicate that no responder has refused is never mistaken for the original.
        set(client, json!({ "delays": [null], "id": id })).await?;
        assert_fails(update("A", 1).await, "is ambiguous");
        Ok(())
    }

    async fn check_scheduled_states(&self, observer: Value) -> Result<()> {
        let client = &self.client;
        let (id, later) =
            set(client, json!({ "delays": [HOUR_MILLIS], "observer": observer })).await?[0];
        let mut due = set(client, json!({ "delays": [0], "observer": observer })).await?;
        until("the due state rings", async || !self.rings().is_empty()).await;
        assert_eq!(self.scheduled().await, [later]);
        assert_eq!(self.network.client("PartyB")?.scheduled_flows().await?, []);
        assert_fails(
            run(client, "reminders.Ring", json!({ "state": later })).await,
            "reminders.Ring",
        );
        let successor = json!({ "delays": [0], "id": id, "consume": id, "observer": observer });
        due.extend(set(client, successor).await?);
        self.assert_rung_once(&due).await
    }

    async fn check_http(&self) -> Result<()> {
        let bell = "reminders.bell";
        let get = |path| self.fetch(bell, HttpRequest::get(path));
        let response = self.fetch(bell, HttpRequest::get("/a/b/").query("q", "1&2#")).await?;
        assert_eq!(response, json!({ "status": 200, "body": "/v1/a/b/?q=1%262%23" }));
        assert_eq!(get("").await?["body"], "/v1");
        assert_eq!(get("moved").await?["status"], 307);
        // These two succeed only if a retry has the same idempotency key.
        assert_eq!(get("busy").await?["status"], 200);
        assert_eq!(
            self.fetch("reminders.impatient", HttpRequest::get("slow")).await?["status"],
            200
        );
        assert_fails(get("large").await, "exceeds maxResponseSize");
        assert_fails(get("echo").await, "contains a secret header's value");
        for path in ["a/../..", "%2e%2e", "..;", "..\\a", ".\t.", "//host", "http://host", "a?b"] {
            assert_fails(get(path).await, "each segment of the path");
        }
        assert_fails(
            self.fetch("reminders.other", HttpRequest::get("")).await,
            "set httpEndpoints.reminders.other.url",
        );
        let requests = self.requests.lock().unwrap();
        assert!(requests.iter().all(|[uri, ..]| uri.starts_with("/v1")));
        Ok(())
    }
}

async fn native_features(engine: Engine) -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(engine, NodeSpec::single("PartyA"), 7, None).await?;
    scenario.check_all_features().await?;
    scenario.network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn features_work_natively_on_sqlite() -> Result<()> {
    native_features(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `features_work_natively_on_sqlite`"]
async fn features_work_natively_on_postgres() -> Result<()> {
    native_features(Engine::Postgres).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the reminders application"]
async fn features_work_in_a_package() -> Result<()> {
    let _machine = machine::shared();
    let package = Some(TestApp::new("crates/dev/reminders"));
    let party_a = NodeSpec::single("PartyA");
    let mut scenario = Scenario::launch(Engine::Sqlite, party_a, 7, package).await?;
    scenario.check_all_features().await?;
    let foreign = scenario.fetch("cash.bank", HttpRequest::get("")).await;
    assert_fails(foreign, "may not use the side effect");
    scenario.network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for due times, and restarts a node several times"]
async fn scheduled_flows_start_once_despite_draining_and_crashes() -> Result<()> {
    let _machine = machine::shared();
    for engine in [Engine::Sqlite, Engine::Postgres] {
        let mut scenario = Scenario::launch(engine, NodeSpec::single("PartyA"), 0, None).await?;
        let mut due = Vec::new();
        for failpoint in ["commit::before_flow_start", "commit::after_flow_start"] {
            let client = scenario.client.clone();
            let states = set(&client, json!({ "delays": vec![3_000; 150] })).await?;
            client.set_flows_draining_mode(true).await?;
            scenario.wait_for_delay().await;
            assert_eq!(scenario.rings().len(), due.len());
            due.extend(states);

            let node = scenario.network.node("PartyA");
            node.kill()?;
            node.launcher.push(format!("TEST_FAILPOINT={failpoint}:20"));
            node.start().await?;
            node.launcher.pop();
            // The node may crash before it responds.
            let resume = tokio::spawn(async move { client.set_flows_draining_mode(false).await });
            assert_eq!(node.wait_for_exit().await?.signal(), Some(9));
            node.start().await?;
            resume.await??;
            scenario.assert_rung_once(&due).await?;
        }
        scenario.network.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for failovers"]
async fn scheduled_flows_start_once_across_failovers() -> Result<()> {
    let _machine = machine::shared();
    for mode in [Mode::HotWarm, Mode::HotHot] {
        let party_a = NodeSpec::in_mode("PartyA", mode, 2).with_wait_interval(SHORT_WAIT_INTERVAL);
        let mut scenario = Scenario::launch(Engine::Postgres, party_a, 50, None).await?;
        let mut due = Vec::new();
        // The survivor of the first round runs the scheduler, and is killed in the second.
        for victim in ["PartyA-1", "PartyA-2"] {
            let delays = Vec::from_iter((0..2_000).step_by(10));
            let states = set(&scenario.client, json!({ "delays": delays })).await?;
            until("a state rings", async || scenario.rings().len() > due.len()).await;
            scenario.network.node(victim).kill()?;
            due.extend(states);
            scenario.assert_rung_once(&due).await?;
            scenario.network.node(victim).join().await?;
        }
        scenario.network.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a thousand flows"]
async fn unfinished_scheduled_flows_are_limited() -> Result<()> {
    let _machine = machine::shared();
    let mut scenario =
        Scenario::launch(Engine::Sqlite, NodeSpec::single("PartyA"), HOUR_MILLIS, None).await?;
    for _ in 0..7 {
        set(&scenario.client, json!({ "delays": vec![0; 143] })).await?;
    }
    until("the limit is reached", async || scenario.rings().len() >= 1_000).await;
    let node = scenario.network.node("PartyA");
    node.kill()?;
    node.start().await?;
    scenario.wait_for_delay().await;
    assert_eq!(scenario.scheduled().await.len(), 1);
    let flow = scenario.client.flows().await?.remove(0).flow_id;
    assert!(scenario.client.kill_flow(flow).await?);
    until("the last state rings", async || scenario.rings().len() == 1_001).await;
    scenario.network.finish().await
}

//! The flow pages, and the RPC methods behind them.

use anyhow::Result;
use quorate_devtools::local_network::{Engine, Mode, NodeSpec};
use quorate_rpc::api::{FlowQuery, FlowState};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use super::client::{ConsoleClient, ConsoleResponse};
use super::{VIEWER, log_in};
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::wait_for_synchronous_deposits;

const CLERK: &str = r#"rpcUsers += { user = clerk, password = clerk, permissions = [
    "StartFlow.cash.Issue", "InvokeRpc.transactionDetails"] }"#;

/// Returns the rest of the quoted attribute value that follows `prefix`.
fn attribute(page: &str, prefix: &str) -> String {
    let (_, rest) = page.split_once(prefix).expect(page);
    rest.split('"').next().unwrap().replace("&#38;", "&")
}

/// Fills in and sends a start form.
async fn submit(
    client: &ConsoleClient,
    form: &str,
    amount: &str,
    recipient: &str,
) -> Result<ConsoleResponse> {
    let hidden = |name| attribute(form, &format!(r#"name="{name}" value=""#));
    let url = format!("start{}", attribute(form, r#"action="start"#));
    let fields: [(&str, &str); 5] = [
        ("client_id", &hidden("client_id")),
        ("incarnation", &hidden("incarnation")),
        ("arguments.amount", amount),
        ("arguments.currency", "GBP"),
        ("arguments.recipient", recipient),
    ];
    client.post(&url, &fields).await
}

/// Starts a flow with a new form, and returns the URL of the flow's page.
async fn start(client: &ConsoleClient, flow: &str, recipient: &str) -> Result<String> {
    let form = client.page(&format!("start?flow={flow}")).await?;
    let response = submit(client, &form, "5", recipient).await?;
    assert_eq!(response.status, 303, "{}", response.body);
    Ok(response.header("location").to_owned())
}

async fn wait_for(client: &ConsoleClient, url: &str, text: &str) -> Result<String> {
    until(text, async || client.page(url).await.is_ok_and(|page| page.contains(text))).await;
    client.page(url).await
}

/// Opens the confirmation of an action on a filter, and returns the URL that its button posts to.
async fn confirm(client: &ConsoleClient, query: &str, question: &str) -> Result<String> {
    let page = client.page(&format!("flows-action?{query}")).await?;
    assert_contains(&page, question);
    Ok(format!("flows-action{}", attribute(&page, r#"action="flows-action"#)))
}

#[tokio::test(flavor = "multi_thread")]
async fn form_keeps_its_input_and_users_see_only_what_they_may() -> Result<()> {
    let party = NodeSpec::single("PartyA").with_config(&format!("{VIEWER}\n{CLERK}"));
    let mut network = Network::launch(Engine::Sqlite, &[NodeSpec::single("Notary"), party]).await?;
    let port = network.node("PartyA").ports.web;
    let admin = log_in(port).await?;
    let clerk = ConsoleClient::log_in(port, "clerk", "clerk").await?;
    let viewer = ConsoleClient::log_in(port, "viewer", "viewer").await?;
    for flow in network.client("PartyA")?.registered_flows().await? {
        let schema = flow.schema.unwrap();
        assert_eq!(schema["type"], "object", "{}", flow.name);
        if flow.name == "cash.Payment" {
            assert_eq!(schema["required"], json!(["amount", "currency", "recipient"]));
        }
        admin.page(&format!("start?flow={}", flow.name)).await?;
    }

    assert_eq!(clerk.get("").await?.header("location"), "flows");
    assert!(!clerk.page("start").await?.contains("cash.Payment"));
    let form = clerk.page("start?flow=cash.Issue").await?;
    assert_contains(&form, "The currency to issue.");
    assert_eq!(submit(&viewer, &form, "5", "").await?.status, 403);
    let rejected = submit(&clerk, &form, "<b>", "").await?;
    assert_eq!(rejected.status, 400);
    assert_contains(&rejected.body, r#"value="&#60;b&#62;""#);
    let started = submit(&clerk, &rejected.body, "5", "").await?;
    let issue = started.header("location");
    assert_eq!(submit(&clerk, &form, "5", "").await?.header("location"), issue);
    assert_eq!(submit(&clerk, &form, "6", "").await?.status, 409);

    let balance = start(&admin, "cash.Balance", "").await?;
    for (user, sees_arguments, flows) in
        [(&clerk, true, ">1 flow<"), (&admin, true, ">2 flows<"), (&viewer, false, ">2 flows<")]
    {
        let page = wait_for(user, issue, "Completed").await?;
        assert_eq!(page.contains("Arguments"), sees_arguments);
        assert_contains(&page, "transaction?id=");
        assert_contains(&user.page("flows?text=console-").await?, flows);
        user.page("hospital").await?;
    }
    let finished = admin.page("flows?state=completed").await?;
    assert_contains(&finished, "does not search arguments");
    assert!(!finished.contains("Suspended for</th>"), "{finished}");
    assert_contains(&admin.page("configuration").await?, "settings of applications");
    assert_eq!(clerk.get(&balance).await?.status, 403);
    for action in ["retry", "pause", "kill"] {
        for page in ["flow-action", "flows-action"] {
            let url = issue.replace("flow?", &format!("{page}?action={action}&"));
            assert_eq!(viewer.post(&url, &[]).await?.status, 403, "{url}");
        }
    }
    for query in ["state=x", "party=x", "text=%00", "after=x", "suspended=-1", "order=x"] {
        assert_eq!(admin.get(&format!("flows?{query}")).await?.status, 400);
    }
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts many flows"]
async fn list_and_action_cover_all_pages() -> Result<()> {
    let nodes = with_peers(NodeSpec::single("PartyB"));
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    network.node("PartyB").kill()?;
    let client = network.client("PartyA")?;
    let payee = network.node("PartyB").name.clone();
    let arguments = json!({ "amount": 1, "currency": "GBP", "recipient": payee });
    for _ in 0..140 {
        client.start_flow("cash.IssueAndPay", arguments.clone()).await?;
    }
    let admin = log_in(network.node("PartyA").ports.web).await?;
    let pause = confirm(&admin, "action=pause&text=issueandpay", "Pause 140 flows?").await?;
    assert_eq!(admin.post(&pause, &[]).await?.status, 303);
    let page = admin.page("flows?state=paused&order=longestSuspended").await?;
    assert_contains(&page, ">140 flows<");
    let next = attribute(&page, r#"rel="next" href=""#);
    assert_contains(&admin.page(&next).await?, ">90 more flows<");
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: the console's variant of `flows_are_controlled_from_another_instance_on_postgres`"]
async fn flows_of_another_instance_are_shown_controlled_and_started_once() -> Result<()> {
    let nodes = with_peers(NodeSpec::in_mode("PartyB", Mode::HotHot, 2));
    let mut network = Network::new(Engine::Postgres, &nodes)?;
    // The notary stores the first payment's deposits, and then crashes before it decides.
    let failpoint = "TEST_FAILPOINT=commit::before_notary_decision";
    network.node("Notary").launcher = vec!["env".into(), failpoint.into()];
    network.start().await?;
    network.node("Notary").launcher.clear();
    let first = log_in(network.node("PartyB-1").ports.web).await?;
    let second = log_in(network.node("PartyB-2").ports.web).await?;
    let form = first.page("start?flow=cash.Payment").await?;
    let payee = format!("O=PartyA{}", attribute(&form, r#"<option value="O=PartyA"#));
    for _ in 0..3 {
        wait_for(&second, &start(&first, "cash.Issue", "").await?, "Completed").await?;
    }

    let started = submit(&first, &form, "5", &payee).await?;
    let in_doubt = started.header("location");
    wait_for(&second, in_doubt, "<strong>Waiting for a message from O=Notary").await?;
    network.node("Notary").wait_for_exit().await?;
    wait_for_synchronous_deposits().await;
    let waiting = "Waiting to deposit with the notary";
    let early = start(&first, "cash.Payment", &payee).await?;
    wait_for(&second, &early, waiting).await?;
    let kill = confirm(&second, "action=kill&type=cash.Payment", "Kill 2 flows?").await?;
    let late = start(&first, "cash.Payment", &payee).await?;
    wait_for(&second, &late, waiting).await?;
    second.post(&kill.replace("count=2", "count=1"), &[]).await?;
    assert!(!second.page(&early).await?.contains("Killed"));
    let report = second.post(&kill, &[]).await?.body;
    for expected in ["Killed 1 flow.", in_doubt, "may have been notarised"] {
        assert_contains(&report, expected);
    }
    let killed = second.page(&early).await?;
    for expected in ["Killed", "finalised no transaction with another party", "vault?status=all"] {
        assert_contains(&killed, expected);
    }
    let pause = confirm(&second, "action=pause&type=cash.Payment", "Pause 2 flows?").await?;
    assert_eq!(second.post(&pause, &[]).await?.status, 303);

    network.node("PartyB-1").kill()?;
    network.node("Notary").start().await?;
    let repeated = submit(&second, &form, "5", &payee).await?;
    assert_eq!(repeated.header("location"), in_doubt);
    let retry = in_doubt.replace("flow?", "flow-action?action=retry&");
    assert_eq!(second.post(&retry, &[]).await?.status, 303);
    let page = wait_for(&second, in_doubt, "Completed").await?;
    for step in ["Selecting cash", "Requesting the notary", "Paused by", "Recording the"] {
        assert_eq!(page.matches(step).count(), 1, "{step}: {page}");
    }

    let query = FlowQuery {
        states: vec![FlowState::Completed, FlowState::Paused],
        party: Some(payee.parse()?),
        text: Some(attribute(&page, r#"href="transaction?id="#)),
        ..FlowQuery::default()
    };
    let client = network.node("PartyB-2").client().await?;
    let found = client.query_flows(query).await?.flows;
    assert_eq!(found.len(), 1);
    let details = client.flow_details(found[0].status.flow_id.clone()).await?;
    assert!(in_doubt.ends_with(details.flow.status.flow_id.as_str()));
    network.finish().await
}

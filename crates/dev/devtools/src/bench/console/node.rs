//! Fills a node for the console benchmark.
//!
//! Running every flow would take too long without optimisation. A few flows therefore run, and the
//! rest are written to the stopped node's database as copies of them, together with most states.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use quorate_cash::cash::{issue_command, move_command};
use quorate_cash::{CashApp, CashContract, IssuanceReference, IssueAndPay, Token};
use quorate_flow::{
    App, Checkpoint, ClientId, Finality, Flow, FlowId, FlowOutcome, FlowStatus, PartitionSet,
    Recording, StatesToRecord, StepCommit, TimelineEvent, TimelineKind,
};
use quorate_identity::{Party, X500Name};
use quorate_ledger::{
    Contract, SignedTransaction, StateRef, Timestamp, TransactionBuilder, TransactionState, TxId,
};
use quorate_rpc::api::{self, FlowState};
use quorate_runtime::Entropy;
use quorate_storage::lease::{self, Candidate, Holder, Policy};
use quorate_storage::{Options, Relevance, Store, UnitOfWork, Writer};
use quorate_testkit::poll::within;
use rustix::process::Signal;
use serde_json::json;

use super::SETUP_TIMEOUT;
use crate::bench::load::run_flow;
use crate::bench::progress;
use crate::bench::slow_cash::Wait;
use crate::console_client::ConsoleClient;
use crate::local_network::{DatabaseLocation, LocalNetwork};

const CURRENCIES: [&str; 4] = ["USD", "EUR", "JPY", "CHF"];
const OUTPUTS_PER_TRANSACTION: u32 = 50;
/// Each transaction spends one output of the transactions that are this many places before it.
const PARENT_DISTANCES: [usize; 2] = [1, 4];
/// The number of states or flows in one commit.
const BATCH_SIZE: u32 = 2_000;
/// The shares of the flows that are suspended and in the hospital. The others have finished.
const SUSPENDED_PERCENT: u32 = 48;
const HOSPITALISED_PERCENT: u32 = 2;
/// The length of a copied flow's timeline, so that its row is not unrealistically small.
const TIMELINE_EVENTS: usize = 6;
/// The number of payments that wait for the stopped PartyB.
const WAITING_PAYMENTS: usize = 5;

/// The pages whose URLs are always the same. A filter without a match is the worst case of a scan.
const PAGES: &[&str] = &[
    "login",
    "",
    "failover",
    "network",
    "notary",
    "flows",
    "flows?state=suspended",
    "flows?state=completed",
    "flows?state=failed",
    "flows?type=cash.IssueAndPay",
    "flows?party=O=PartyB,L=New+York,C=US",
    "flows?text=bench-199",
    "flows?text=no-match",
    "flows?suspended=1",
    "flows?order=longestSuspended",
    "flows?suspended=86400",
    "flows-action?action=pause",
    "hospital",
    "start",
    "start?flow=cash.Payment",
    "ledger",
    "vault",
    "vault?status=consumed",
    "vault?status=locked",
    "vault?type=cash.Cash.State",
    "vault?status=all&type=no-match",
    "vault?party=O=Notary,+L=Zurich,+C=CH",
    "vault?status=all&before=2020-01-01",
    "search?q=bench-199",
    "search?q=no-match",
];

/// The items whose pages are requested.
pub(super) struct Samples {
    /// The last generated transaction. All others are its ancestors.
    transaction: TxId,
    /// A payment that waits for PartyB.
    waiting_flow: api::FlowId,
    hospitalised_flow: api::FlowId,
}

impl Samples {
    pub(super) async fn pages(&self, client: &ConsoleClient) -> Result<Vec<String>> {
        let mut pages = Vec::from_iter(PAGES.iter().copied().map(String::from));
        pages.extend([
            format!("flow?id={}", self.waiting_flow),
            format!("flow?id={}", self.hospitalised_flow),
            format!("flow-action?action=retry&id={}", self.hospitalised_flow),
            format!("transaction?id={}", self.transaction),
            format!("search?q={}(0)", self.transaction),
        ]);
        for list in ["flows", "vault"] {
            let html = client.page(list).await?;
            let next = html.split('"').find(|it| it.starts_with(&format!("{list}?after=")));
            pages.push(next.with_context(|| format!("{list} has no second page"))?.to_owned());
        }
        Ok(pages)
    }
}

/// Returns a page, after the redirect of a successful search. Fails unless the status is 200 and
/// all cards have their data.
pub(super) async fn get(client: &ConsoleClient, page: &str) -> Result<String> {
    let mut response = client.get(page).await?;
    if page.starts_with("search") && response.status == 303 {
        response = client.get(response.header("location")).await?;
    }
    let (status, body) = (response.status, response.body);
    ensure!(
        status == 200 && !body.contains(r#"<div class="alert bad" role="alert">"#),
        "/console/{page} shows an error, with status {status}: {body}"
    );
    Ok(body)
}

/// Starts the network, gives PartyA `states` states and `flows` flows, and stops PartyB.
pub(super) async fn fill(network: &mut LocalNetwork, states: u32, flows: u32) -> Result<Samples> {
    progress::announce("starting the nodes");
    network.start().await?;
    let recipient = network.node("PartyB").name.clone();
    let node = network.node("PartyA");
    let client = node.client().await?;
    let owner = client.party_from_name(node.name.clone()).await?;
    let owner = owner.context("PartyA is not in the network map")?;
    let notary = client.notary_identities().await?.pop();
    let notary = notary.context("the network has no notary")?;
    let payment = json!({ "amount": 1250, "currency": "GBP", "recipient": recipient });
    run_flow(&client, IssueAndPay::NAME, &payment).await?;
    let wait = |in_hospital| client.start_flow(Wait::NAME, json!(Wait { in_hospital }));
    wait(false).await?;
    let hospitalised_flow = wait(true).await?.id().clone();
    wait_for_flows(&client, 1, 1).await?;
    node.signal(Signal::TERM)?;
    node.wait_for_exit().await?;

    let url = match &node.database {
        DatabaseLocation::Sqlite(file) => format!("sqlite:{}", file.display()),
        DatabaseLocation::Postgres { server, database } => server.url(database),
    };
    let store = Store::connect(Options::new(url.parse()?), CashApp.schemas()).await?;
    let holder = Holder::this_process("bench", node.directory.display().to_string());
    let fence = Candidate::new(&store, "node", holder, Policy::Always).acquire().await?;
    let relevance = Relevance::from_keys([owner.owning_key.clone()]);
    let (writer, service) = store.writer(fence.clone(), relevance);
    let writing = async {
        let transaction = write_states(&writer, &owner, &notary, states).await;
        let written = write_flows(&store, &writer, flows).await;
        // This ends the writer's service.
        drop(writer);
        written.and(transaction)
    };
    let transaction = tokio::join!(writing, service.run()).0?;
    lease::release(&store, &fence).await?;
    store.close().await;
    if let DatabaseLocation::Postgres { server, database } = &node.database {
        // Autovacuum would have done this while the ledger grew.
        server.psql(database, "VACUUM ANALYZE")?;
    }

    node.start().await?;
    let client = node.client().await?;
    let [suspended, hospitalised] =
        [SUSPENDED_PERCENT, HOSPITALISED_PERCENT].map(|it| flows / 100 * it);
    let restoring = wait_for_flows(&client, suspended, hospitalised);
    progress::during(|| "restoring the flows".into(), restoring).await?;
    // A command for all flows returns only when all are restored. This one matches no flow.
    client.control_flows(api::FlowControl::RetryAllPaused).await?;
    network.node("PartyB").signal(Signal::TERM)?;
    network.node("PartyB").wait_for_exit().await?;
    let pay = || client.start_flow(IssueAndPay::NAME, payment.clone());
    for _ in 1..WAITING_PAYMENTS {
        pay().await?;
    }
    let waiting_flow = pay().await?.id().clone();
    Ok(Samples { transaction, waiting_flow, hospitalised_flow })
}

async fn wait_for_flows(
    client: &quorate_rpc::Client,
    suspended: u32,
    hospitalised: u32,
) -> Result<()> {
    let check = async || {
        let counts = client.diagnostics().await?.flows_by_state;
        let has = |state, wanted: u32| counts.get(&state) >= Some(&u64::from(wanted));
        ensure!(
            has(FlowState::Suspended, suspended) && has(FlowState::Hospitalised, hospitalised),
            "the node has {counts:?}"
        );
        anyhow::Ok(())
    };
    Ok(within(SETUP_TIMEOUT, "the flows are waiting", check).await?)
}

/// Records a chain of transactions with `count` cash states, and returns the last transaction. They
/// are neither signed nor valid, so their states cannot be spent.
async fn write_states(writer: &Writer, owner: &Party, notary: &Party, count: u32) -> Result<TxId> {
    let (entropy, written) = (Entropy::seeded(1), Cell::new(0));
    let writing = async {
        let (mut ids, mut unit) = (Vec::<TxId>::new(), UnitOfWork::new());
        while written.get() < count {
            let token = Token {
                currency: CURRENCIES[ids.len() % CURRENCIES.len()].parse()?,
                issuer: owner.clone(),
                reference: IssuanceReference::default(),
            };
            let mut builder =
                TransactionBuilder::new(notary.clone()).add_command(match ids.len() {
                    0 => issue_command(&token),
                    _ => move_command([owner.owning_key.clone()]),
                });
            for (index, distance) in (0..).zip(PARENT_DISTANCES) {
                if let Some(parent) = ids.len().checked_sub(distance) {
                    builder = builder.add_input(StateRef::new(ids[parent], index));
                }
            }
            let outputs = OUTPUTS_PER_TRANSACTION.min(count - written.get());
            for _ in 0..outputs {
                let cash = token.held_by(owner, 1 + entropy.below(1_000_000) as i64);
                let state = TransactionState::new(&cash, CashContract.code(), notary.clone());
                builder = builder.add_output(state);
            }
            let transaction = SignedTransaction::unsigned(builder.build(entropy.bytes())?);
            ids.push(transaction.id());
            unit.recordings.push(Recording {
                transaction,
                states: StatesToRecord::OnlyRelevant,
                finality: Finality::Final,
            });
            written.set(written.get() + outputs);
            if written.get() % BATCH_SIZE == 0 || written.get() == count {
                writer.commit(std::mem::take(&mut unit)).await?;
            }
        }
        ids.pop().context("no state was written")
    };
    progress::during(|| format!("{} of {count} states", written.get()), writing).await
}

/// Writes `count` copies of the stored [`Wait`] flows, with the client ids `bench-0` and so on.
async fn write_flows(store: &Store, writer: &Writer, count: u32) -> Result<()> {
    let stored = store.unfinished_flows(PartitionSet::ALL, None, BATCH_SIZE).await?.flows;
    let find = |status| {
        let is_original = |it: &&Checkpoint| it.start.class == Wait::NAME && it.status == status;
        let found = stored.iter().find(is_original);
        found.with_context(|| format!("no flow was stored as {status:?}"))
    };
    let (suspended, hospitalised) = (find(FlowStatus::Suspended)?, find(FlowStatus::Hospitalised)?);
    let (entropy, written) = (Entropy::seeded(1), Cell::new(0));
    let writing = async {
        let peer = X500Name::new("PartyC", "Paris", "FR")?;
        let mut unit = UnitOfWork::new();
        for number in 0..count {
            let original = match number % 100 {
                ..HOSPITALISED_PERCENT => hospitalised,
                _ => suspended,
            };
            let mut step = copy(original, FlowId::from_bytes(entropy.bytes()), number, &peer)?;
            if number % 100 >= HOSPITALISED_PERCENT + SUSPENDED_PERCENT {
                step.status = FlowStatus::Completed;
                step.outcome = Some(FlowOutcome::Completed { result: "null".into() });
            }
            unit.steps.push(step);
            written.set(number + 1);
            if written.get() % BATCH_SIZE == 0 || written.get() == count {
                writer.commit(std::mem::take(&mut unit)).await?;
            }
        }
        Ok(())
    };
    progress::during(|| format!("{} of {count} flows", written.get()), writing).await
}

/// Returns the step that stores a copy of `original`, which started `number` milliseconds earlier.
fn copy(original: &Checkpoint, flow: FlowId, number: u32, peer: &X500Name) -> Result<StepCommit> {
    let mut start = original.start.clone();
    start.client_id = Some(ClientId::new(format!("bench-{number}"))?);
    let micros = start.started_at.as_micros() - 1_000 * i64::from(number);
    start.started_at = Timestamp::from_micros(micros);
    let event = TimelineEvent {
        at: start.started_at,
        kind: TimelineKind::Waiting,
        text: format!("a message from {peer}"),
    };
    Ok(StepCommit {
        flow,
        start: Some(start),
        status: original.status,
        checkpoint: original.header.clone(),
        progress: original.progress.clone(),
        timeline: vec![event; TIMELINE_EVENTS],
        parties: [peer.clone()].into(),
        entries: original.entries.clone(),
        consumed: Vec::new(),
        outgoing: Vec::new(),
        recordings: Vec::new(),
        locked: Default::default(),
        distributions: Vec::new(),
        attachments: Vec::new(),
        staged: None,
        outcome: None,
    })
}

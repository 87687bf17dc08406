//! Tests what follows a scheduled flow that ends without a result.

use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::finalise;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, SchedulableState,
    StateRef, Timestamp, TransactionBuilder, TransactionState,
};
use quorate_rpc::api::FlowState;
use quorate_testkit::poll::until;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::app::sign;
use crate::world::*;

const NODE: &str = "PartyA";

struct Alarms;

impl App for Alarms {
    fn name(&self) -> &str {
        "alarm"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self)]
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        vec![MappedSchema::scheduled::<Alarm>("alarm_scheduled")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Set>().flow::<Ring>();
    }
}

impl Contract for Alarms {
    fn name(&self) -> &str {
        Alarm::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(b"alarm")
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        Ok(())
    }
}

#[derive(PartialEq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
enum Action {
    Fail,
    IssueAndFail,
    TransactAndWait,
}

#[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Alarm {
    owner: PublicKey,
    action: Option<Action>,
}

impl ContractState for Alarm {
    const TYPE: &'static str = "alarm.Alarm.State";
    const CONTRACT: &'static str = "alarm.Alarm";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

impl SchedulableState for Alarm {
    const FLOW: &'static str = Ring::NAME;

    fn due_at(&self) -> Option<Timestamp> {
        self.action.as_ref().map(|_| Timestamp::EPOCH)
    }
}

#[derive(Serialize, Deserialize)]
struct Set {
    action: Option<Action>,
}

impl Flow for Set {
    const NAME: &'static str = "alarm.Set";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let notary = ctx.notaries().await?.remove(0).identity;
        let alarm = Alarm { owner: ctx.me().owning_key, action: self.action };
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(TransactionState::new(&alarm, Alarms.code(), notary))
            .add_command(Command::new(Self::NAME, [alarm.owner]));
        finalise(&ctx, &sign(&ctx, builder).await?, &[]).await.map(drop)
    }
}

#[derive(Serialize, Deserialize)]
struct Ring {
    state: StateRef,
}

impl Flow for Ring {
    const NAME: &'static str = "alarm.Ring";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let _: Value = ctx.side_effect("test.Notify", &"ring").await?;
        let alarm: Alarm = ctx.states(vec![self.state]).await?[0].read().unwrap();
        if alarm.action == Some(Action::Fail) {
            return Err(FlowError::failed("refused"));
        }
        ctx.sub_flow(Set { action: None }).await?;
        if alarm.action == Some(Action::IssueAndFail) {
            return Err(FlowError::failed("refused"));
        }
        ctx.sleep(Duration::from_secs(600)).await
    }
}

async fn start(world: &TestNetwork) -> ActiveNode {
    let mut apps = world.apps(NODE);
    apps.push(Arc::new(Alarms));
    let started = world.launch(NODE, &world.directory(NODE), apps).await;
    started.unwrap().wait_until_active().await.unwrap()
}

async fn node_with_alarm(action: Action) -> (TestNetwork, [ActiveNode; 2]) {
    let world = TestNetwork::new(vec![node_spec(NODE), node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let node = start(&world).await;
    run_ok(&node.client().await, Set::NAME, json!({ "action": action })).await;
    (world, [node, notary])
}

/// Returns the number of different flows that have performed their side effect.
fn attempts(world: &TestNetwork) -> usize {
    let mut keys = world.performed(NODE);
    keys.dedup();
    keys.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_flow_is_retried_across_a_restart() {
    let (world, [node, notary]) = node_with_alarm(Action::Fail).await;
    until("the flow has run", async || attempts(&world) > 0).await;
    node.stop().await;
    let before = attempts(&world);
    let node = start(&world).await;
    until("the flow has run again", async || attempts(&world) > before).await;
    stop_all([node, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_an_unknown_outcome_waits_for_the_operator() {
    let (world, [node, notary]) = node_with_alarm(Action::TransactAndWait).await;
    let flow_in = async |node: &ActiveNode, state: FlowState| {
        let client = node.client().await;
        let find = async || {
            let mut flows = client.flows().await.unwrap().into_iter();
            flows.find(|it| it.class == Ring::NAME && it.state == state)
        };
        until(&format!("the flow is {state:?}"), async || find().await.is_some()).await;
        find().await.unwrap().flow_id
    };
    flow_in(&node, FlowState::Suspended).await;
    node.stop().await;

    let node = start(&world).await;
    let first = flow_in(&node, FlowState::Suspended).await;
    node.client().await.force_kill_flow(first).await.unwrap();
    flow_in(&node, FlowState::Paused).await;
    node.stop().await;

    let node = start(&world).await;
    let second = flow_in(&node, FlowState::Paused).await;
    assert_eq!(attempts(&world), 1);
    node.client().await.retry_flow(second).await.unwrap();
    until("the flow has run again", async || attempts(&world) == 2).await;
    stop_all([node, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_after_an_issuance_waits_for_the_operator() {
    let world = TestNetwork::new(vec![node_spec(NODE), node_spec("Notary").notary()]).await;
    let (node, notary) = tokio::join!(start(&world), world.start("Notary"));
    let client = node.client().await;
    run_ok(&client, Set::NAME, json!({ "action": Action::IssueAndFail })).await;
    until("the retry is paused", async || {
        client.flows().await.unwrap().iter().any(|it| it.state == FlowState::Paused)
    })
    .await;
    assert_eq!(attempts(&world), 1);
    stop_all([node, notary]).await;
}

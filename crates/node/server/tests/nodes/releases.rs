//! Tests a rolling upgrade of a node's two instances to a release with a new schema, while peers
//! make payments.

use std::sync::Arc;

use quorate_cash::CashApp;
use quorate_flow::{App, FlowRegistry, SideEffect};
use quorate_ledger::schema::{Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_ledger::{Contract, TransactionState};
use quorate_rpc::Client;
use quorate_rpc::api::ClientId;
use quorate_storage::{Store, migrate};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::world::*;

/// The next release of the cash application: its table has one more column, and an index on it.
struct NextCash;

impl App for NextCash {
    fn name(&self) -> &str {
        CashApp.name()
    }

    fn version(&self) -> u32 {
        CashApp.version() + 1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        CashApp.contracts()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let mut schemas = CashApp.schemas();
        for schema in &mut schemas {
            if schema.name == quorate_cash::CashApp.schemas().remove(0).name {
                let column = Column::nullable("notary", ColumnKind::Text);
                schema.versions.push(SchemaChange::AddColumn(column));
                schema
                    .versions
                    .push(SchemaChange::AddIndex { name: "by_notary", columns: vec!["notary"] });
                schema.map = Mapper::new(with_notary);
            }
        }
        schemas
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        CashApp.register_flows(registry);
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        CashApp.side_effects()
    }
}

fn with_notary(state: &TransactionState) -> Option<Vec<ColumnValue>> {
    let mut columns = quorate_cash::CashApp.schemas().remove(0).map.apply(state).unwrap().pop()?;
    columns.push(state.notary.name.to_string().into());
    Some(columns)
}

/// Waits until the node has the given balance. A recipient records a payment shortly after the
/// payer does.
async fn wait_for_balance(owner: &Client, pence: i64) {
    until("the payment has come", async || balance(owner).await == pence).await;
}

/// Counts the vault states whose `notary` column, added by the next release, is null.
async fn count_without_notary(store: &Store) -> u64 {
    let schema = quorate_cash::CashApp.schemas().remove(0).name;
    let without = Criteria::column(schema, "notary", Cmp::Equal, ColumnValue::Null);
    let page = store.vault_query(&VaultQuery::new(without)).await;
    page.unwrap().total.unwrap()
}

/// Follows the documented procedure: upgrade the standby, migrate the database while the active
/// instance runs, hand over to the new release, then upgrade the old instance. Flows started by the
/// old release continue.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_with_migration_during_payments() {
    let exclusion = "enterpriseConfiguration { mutualExclusionConfiguration { on = true, \
                     machineName = one, updateInterval = 1000, waitInterval = 40000 } }";
    let shared = node_spec("PartyB").on_postgres().with(exclusion);
    let world = TestNetwork::new(vec![
        node_spec("PartyA"),
        shared,
        node_spec("PartyC"),
        node_spec("Notary").notary(),
    ])
    .await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let payer = a.client().await;
    let owner = b.client().await;
    issue(&payer, "100.00").await;
    pay(&payer, "10.00", "PartyB").await.unwrap();
    // A flow that outlives its release: PartyC starts only after the handover.
    let client_id = ClientId::new("question").unwrap();
    let request = json!({ "peer": name("PartyC"), "millis": 1 });
    let request_flow = owner.start_flow_with_client_id(client_id.clone(), "test.Ask", request);
    request_flow.await.unwrap();
    // The next release must also wake a flow that is asleep.
    let nap_id = ClientId::new("nap").unwrap();
    let nap = json!({ "millis": 5_000 });
    let nap = owner.start_flow_with_client_id(nap_id.clone(), "test.Nap", nap);
    nap.await.unwrap();

    // The second instance gets the new release, which does not start until the database is
    // migrated.
    let cold = world.copy("PartyB", "PartyB-two", |text| {
        let text = text.replace("machineName = one", "machineName = two");
        assert_contains(&text, "runMigration");
        text.replace("runMigration = true", "runMigration = false")
            .replace("runMigration=true", "runMigration=false")
    });
    let next = || {
        let mut apps = world.apps("PartyB");
        apps[0] = Arc::new(NextCash);
        apps
    };
    let rejected = world.launch("PartyB", &cold, next()).await;
    let rejected = rejected.err().expect("the tables are not current");
    let reason = quorate_runtime::tasks::error_chain(&rejected);
    assert_contains(&reason, "database migrate");

    // The old release keeps running during and after the migration.
    let schemas = next().iter().flat_map(|app| app.schemas()).collect();
    let configuration = load_configuration(&cold);
    let store = Store::connect(configuration.database.store_options(), schemas);
    let store = store.await.unwrap();
    assert_eq!(migrate::execute(&store).await.unwrap().len(), 2);
    pay(&payer, "20.00", "PartyB").await.unwrap();
    wait_for_balance(&owner, 3_000).await;
    assert!(count_without_notary(&store).await > 0);

    let standby = world.launch("PartyB", &cold, next()).await.unwrap();
    until("the new release is on standby", async || standby.role().await == "standby").await;
    let paying = {
        let payer = payer.clone();
        tokio::spawn(async move { pay(&payer, "30.00", "PartyB").await.unwrap() })
    };
    b.socket.hand_over().await.unwrap();
    let second = standby.wait_until_active().await.unwrap();
    paying.await.unwrap();
    let owner = second.client().await;
    assert_eq!(count_without_notary(&store).await, 0);
    until("the payment has come", async || balance(&owner).await == 6_000).await;
    let c = world.start("PartyC").await;
    let request_flow = owner.reattach_flow_with_client_id(client_id).await.unwrap();
    assert_eq!(request_flow.result(TIMEOUT).await.unwrap(), json!(2));
    let nap = owner.reattach_flow_with_client_id(nap_id).await.unwrap();
    assert_eq!(nap.result(TIMEOUT).await.unwrap(), json!(5_000));
    pay(&owner, "15.00", "PartyA").await.unwrap();
    wait_for_balance(&owner, 4_500).await;

    // The old release can no longer take over, so it exits. It cannot restart either.
    let reason = quorate_runtime::tasks::error_chain(&b.exit_error().await);
    assert_contains(&reason, "newer");
    let directory = world.directory("PartyB");
    let rejected = world.launch("PartyB", &directory, world.apps("PartyB"));
    let rejected = rejected.await.err().expect("the tables are newer");
    let reason = quorate_runtime::tasks::error_chain(&rejected);
    assert_contains(&reason, "newer");
    let upgraded = world.launch("PartyB", &directory, next()).await.unwrap();
    until("the first instance is on standby", async || upgraded.role().await == "standby").await;
    second.stop().await;
    let b = upgraded.wait_until_active().await.unwrap();
    pay(&payer, "5.00", "PartyB").await.unwrap();
    let owner = b.client().await;
    wait_for_balance(&owner, 5_000).await;
    store.close().await;
    stop_all([a, b, c, notary]).await;
}

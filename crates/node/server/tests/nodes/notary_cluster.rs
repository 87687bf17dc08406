//! Tests the workers of a notary cluster as nodes, with an ordering channel in memory.

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use quorate_identity::{SealingKey, SecureHash};
use quorate_ledger::StateRef;
use quorate_node::{LogConnector, NodeError};
use quorate_node_admin::notary::{self, Acceptance, NotaryCommandError, snapshot};
use quorate_node_admin::recovery::{RecoveryOptions, Start, recover_node};
use quorate_node_network::peer_queries::PendingQueries;
use quorate_notary::cluster::{
    Checkpoint, INDEX_DIRECTORY, Log, LogBlock, LogError, LogPosition, find_spent_state,
};
use quorate_rpc::Client;
use quorate_rpc::api::NotaryWorkerStatus;
use quorate_runtime::Clock;
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, directory, tier};
use serde_json::json;
use tokio::sync::watch;

use crate::hostile_submitter::{has_transaction, wait_for_copy_warning};
use crate::ledger_recovery::edit_database;
use crate::metrics::assert_cluster_metrics;
use crate::notary_recovery::command;
use crate::notary_retirement::{retire, retire_as_closed};
use crate::rollback::{BACK_UP, RESTORE, replace_database};
use crate::witnesses::{SKIP_NUMBERS, SPREAD_INBOUND, SPREAD_OUTBOUND, wait_for_gap_from_a};
use crate::world::*;

/// A channel that cuts one block per record.
struct MemoryLog(watch::Sender<Vec<Vec<Vec<u8>>>>);

impl Log for MemoryLog {
    fn append(&self, record: Vec<u8>, _: bool) -> BoxFuture<'static, Result<(), LogError>> {
        self.0.send_modify(|blocks| blocks.push(vec![record]));
        std::future::ready(Ok(())).boxed()
    }

    fn follow(&self, after: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>> {
        let first = after.map_or(0, |position| position.block as usize + 1);
        let next = |(mut blocks, number): (watch::Receiver<Vec<Vec<Vec<u8>>>>, usize)| async move {
            let records = blocks.wait_for(|all| all.len() > number).await.ok()?[number].clone();
            let position = LogPosition {
                block: number as u64,
                hash: [number as u8; 32],
                configuration: Arc::from(&b"configuration"[..]),
            };
            Some((Ok(LogBlock { position, records }), (blocks, number + 1)))
        };
        futures::stream::unfold((self.0.subscribe(), first), next).boxed()
    }

    fn height(&self) -> u64 {
        self.0.borrow().len() as u64
    }
}

/// Returns a connector to a new channel that has only its genesis block.
pub(crate) fn memory_log() -> LogConnector {
    let log: Arc<dyn Log> = Arc::new(MemoryLog(watch::Sender::new(vec![Vec::new()])));
    Arc::new(move |_, _, _, _| Ok(Arc::clone(&log)))
}

/// PartyA, PartyB and the workers of one notary.
struct Cluster {
    world: TestNetwork,
    connector: LogConnector,
}

impl Cluster {
    async fn new(workers: [(&'static str, bool); 3], validating: bool) -> Self {
        let notary = format!(
            r#"notary {{ validating = {validating}, serviceLegalName = "{}"
                 ordering {{ orderers = ["127.0.0.1:7050"], recordKeys = record-keys }} }}"#,
            name("Service")
        );
        let mut specs = vec![node_spec("PartyA"), node_spec("PartyB")];
        specs.extend(workers.map(|(worker, is_postgres)| match is_postgres {
            true => node_spec(worker).with(&notary).on_postgres(),
            false => node_spec(worker).with(&notary),
        }));
        // Outside development mode, a database notary would need `quorate notary init`.
        let production = "devMode = false, keyStorePassword = first-secret, \
            trustStorePassword = second-secret, \
            apps.quorate.acceptedIssuers.cash = [\"O=PartyA, L=Osaka, C=JP\", \
            \"O=PartyB, L=Osaka, C=JP\", \"O=One, L=Osaka, C=JP\"]";
        let specs = specs.into_iter().map(|spec| spec.with(production));
        let world = TestNetwork::new(specs.collect()).await;
        let keys = format!("# current\n\n{}\n", *SealingKey::generate().to_text());
        for (worker, _) in workers {
            std::fs::write(world.directory(worker).join("record-keys"), &keys).unwrap();
        }
        let connector = memory_log();
        Self { world, connector }
    }

    async fn on_sqlite() -> Self {
        Self::new([("One", false), ("Two", false), ("Three", false)], false).await
    }

    async fn launch(&self, worker: &'static str) -> StartedNode {
        self.launch_in(worker, &self.world.directory(worker)).await
    }

    async fn launch_in(&self, worker: &'static str, base: &Path) -> StartedNode {
        let configuration = load_configuration(base);
        let apps = self.world.apps(worker);
        let log = Some(self.connector.clone());
        let launched = TestNetwork::launch_with_log(worker, configuration, apps, "1.2.3", log);
        launched.await.unwrap()
    }

    async fn start(&self, worker: &'static str) -> ActiveNode {
        self.launch(worker).await.wait_until_active().await.unwrap()
    }

    /// Starts a worker in development mode, in which its vault takes states.
    async fn start_with_vault(&self, worker: &'static str) -> ActiveNode {
        let mut configuration = load_configuration(&self.world.directory(worker));
        configuration.dev_mode = true;
        let apps = self.world.apps(worker);
        let log = Some(self.connector.clone());
        let launched = TestNetwork::launch_with_log(worker, configuration, apps, "1.2.3", log);
        launched.await.unwrap().wait_until_active().await.unwrap()
    }

    async fn incarnation(&self, worker: &str) -> u64 {
        let store = connect_store(&self.world.directory(worker)).await;
        let incarnation = store.incarnation().await.unwrap_or(0);
        store.close().await;
        incarnation
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_worker_retires_with_its_history_and_never_starts_again() {
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    let members = world.start_all(["PartyA", "PartyB"]).await;
    let one = cluster.start("One").await;
    let two = cluster.start("Two").await;
    let three = cluster.start("Three").await;
    let client = members[0].client().await;
    issue(&client, "10").await;
    pay(&client, "1", "PartyA").await.unwrap();
    wait_until_agreed(&[&one, &two, &three], 1).await;
    retire(world, "One", false).await.expect_err("the worker is running");
    one.stop().await;
    assert_contains(&retire(world, "One", false).await.unwrap_err(), "is still open");
    stop_all([two, three]).await;

    let history = retire(world, "One", false).await.unwrap();
    assert_eq!(history.index().transactions, 1);
    assert_eq!(history.index().cluster.as_ref().unwrap().workers.len(), 3);
    // A repeated export asks the members again.
    let empty = hex::encode(Checkpoint::initial(quorate_storage::HistoryHead::EMPTY).encode());
    let loss =
        format!("DELETE FROM notary_history; UPDATE notary_replica SET checkpoint = x'{empty}'");
    edit_database(world, "One", &loss).await;
    assert_contains(&retire(world, "One", false).await.unwrap_err(), "its database lacks");
    stop_all(members).await;
    let configuration = load_configuration(&world.directory("One"));
    let refused = quorate_node::seal::check_not_migrated(&configuration);
    assert!(matches!(refused, Err(NodeError::NotarySealed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn validating_worker_retires_only_after_it_has_run_closed() {
    let cluster = Cluster::new([("One", false), ("Two", false), ("Three", false)], true).await;
    let world = &cluster.world;
    let one = cluster.start("One").await;
    let two = cluster.start("Two").await;
    wait_until_agreed(&[&one, &two], 0).await;
    one.stop().await;
    assert_contains(&retire_as_closed(world, "One").await.unwrap_err(), "was started without");

    let mut configuration = load_configuration(&world.directory("One"));
    configuration.notary.as_mut().unwrap().service.closed = true;
    let log = Some(cluster.connector.clone());
    let one = TestNetwork::launch_with_log("One", configuration, world.apps("One"), "1.2.3", log);
    let one = one.await.unwrap().wait_until_active().await.unwrap();
    wait_until_agreed(&[&one, &two], 0).await;
    stop_all([one, two]).await;
    retire_as_closed(world, "One").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_and_draining_workers_delay_no_payment() {
    let cluster = Cluster::new([("One", false), ("Two", false), ("Three", false)], true).await;
    let world = &cluster.world;
    let mut configuration = load_configuration(&world.directory("One"));
    configuration.notary.as_mut().unwrap().service.closed = true;
    let log = Some(cluster.connector.clone());
    let one = TestNetwork::launch_with_log("One", configuration, world.apps("One"), "1.2.3", log);
    let one = one.await.unwrap().wait_until_active().await.unwrap();
    let two = cluster.start("Two").await;
    let three = cluster.start("Three").await;
    wait_until_agreed(&[&one, &two, &three], 0).await;
    two.client().await.set_flows_draining_mode(true).await.unwrap();
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "10").await;

    // Each flow starts with a random worker.
    let below_flow_timeout = std::time::Duration::from_secs(20);
    for _ in 0..8 {
        let paying = start_flow(&client, "cash.Payment", payment("1", "PartyB")).await;
        paying.result(below_flow_timeout).await.unwrap();
    }
    stop_all([a, b, one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_worker_causes_exactly_one_new_copy() {
    let cluster = Cluster::new([("One", false), ("Two", false), ("Three", false)], true).await;
    let world = &cluster.world;
    let (one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    wait_until_agreed(&[&one, &two], 0).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    let tx = pay(&client, "1", "PartyB").await.unwrap();
    for worker in [&one, &two] {
        until("the worker has the payment", async || has_transaction(worker, tx).await).await;
    }
    wait_for_copy_warning(&[&one, &two], true).await;

    // A new worker gets no copy of a transaction that has two.
    let three = cluster.start("Three").await;
    wait_for_copy_warning(&[&one, &two], false).await;
    assert!(!has_transaction(&three, tx).await);

    // The copy goes to the next worker in the order of names, which is not the wiped one.
    two.stop().await;
    wait_for_copy_warning(&[&one], true).await;
    replace_database(tempfile::tempdir().unwrap().path(), &world.directory("Two"));
    let two = cluster.start("Two").await;
    wait_for_copy_warning(&[&one, &two, &three], false).await;
    assert!(has_transaction(&three, tx).await);
    assert!(!has_transaction(&two, tx).await);
    stop_all([a, b, one, two, three]).await;
}

async fn status(worker: &ActiveNode) -> Option<NotaryWorkerStatus> {
    worker.socket.notary_worker_status().await.ok()
}

/// Waits until all `workers` sign and have the same history of `pages` pages.
async fn wait_until_agreed(workers: &[&ActiveNode], pages: u64) {
    until("the workers agree", async || {
        let statuses = futures::future::join_all(workers.iter().map(|it| status(it))).await;
        let first = statuses[0].as_ref().map(|status| &status.digest);
        let agrees =
            |it: &NotaryWorkerStatus| it.serving && it.pages == pages && Some(&it.digest) == first;
        match statuses.iter().all(|it| it.as_ref().is_some_and(agrees)) {
            true => Ok(()),
            false => Err(format!("{statuses:?}")),
        }
    })
    .await;
}

pub(crate) async fn assert_spent(client: &Client, state: StateRef) {
    let error = run_err(client, "test.SpendAgain", json!({ "states": [state] })).await;
    assert_contains(&error, "consumed");
}

/// Exchanges messages with `worker`, which leaves a witness of its database with the client's node.
/// A session fails if it starts before that node has learnt of the worker's reset.
async fn ask(client: &Client, worker: &str) {
    let arguments = json!({ "peer": name(worker), "millis": 1 });
    until("the worker replies", async || run(client, "test.Ask", arguments.clone()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_workers_notarise_payments() {
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    // A single worker has no confirmation. It is unhealthy, but stays active.
    let one = cluster.start("One").await;
    let (code, health) = http(one.operations, "GET", "/healthz", None, "").await;
    assert_eq!(code, 503);
    assert_contains(&health, "errorCode=notary-not-serving");
    let liveness = http(one.operations, "GET", "/healthz?exclude=notary-log", None, "").await;
    assert_eq!(liveness.0, 200, "{}", liveness.1);
    let clock = Clock::system();
    let check = one.control.check_health(&clock).await;
    assert_eq!((check.ok, check.role.as_str()), (false, "active"));
    assert!(!check.notary_worker.unwrap().serving);

    let (two, three) = tokio::join!(cluster.start("Two"), cluster.start("Three"));
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    for _ in 0..3 {
        pay(&client, "1", "PartyB").await.unwrap();
    }
    assert_spent(&client, coin).await;
    wait_until_agreed(&[&one, &two, &three], 3).await;
    assert_cluster_metrics(&one).await;
    assert_eq!(http(one.operations, "GET", "/healthz", None, "").await.0, 200);
    assert!(one.control.check_health(&clock).await.ok);
    let other = a.socket.notary_worker_status().await.unwrap_err();
    assert_contains(&other, "not a worker");

    // A recovery compares the vault with the notary's signed status.
    let options = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
    let report = recover_node(world.node_options("PartyA"), &options, &|_, _, _| {}).await;
    assert_eq!(report.unwrap().notaries.failures, []);
    stop_all([one, two, three]).await;

    // A worker that does not sign gives no status either.
    let one = cluster.start("One").await;
    let report = recover_node(world.node_options("PartyA"), &options, &|_, _, _| {}).await;
    assert_contains(&report.unwrap().notaries.failures[0].1, "does not sign");
    stop_all([a, b, one]).await;

    let mut configuration = load_configuration(&world.directory("One"));
    configuration.notary.as_mut().unwrap().ordering = None;
    let mut command = world.node_options("One");
    command.configuration = configuration.clone();
    let refused = notary::initialise(command, true).await.unwrap_err();
    assert_contains(&refused, "restore notary.ordering");
    let launched = TestNetwork::launch_configured("One", configuration, world.apps("One"), "1.2.3");
    let error = launched.await.unwrap().wait_until_active().await.err();
    assert!(matches!(error, Some(NodeError::NotaryReplica)), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_explains_what_it_cannot_use() {
    let cluster = Cluster::on_sqlite().await;
    let options = || cluster.world.node_options("One");
    let pending = PendingQueries::default();
    for refused in [
        notary::initialise(options(), false).await.err(),
        notary::recover(options(), false, TIMEOUT, &|_| {}, &pending).await.err(),
        notary::resume(options(), Acceptance::default(), TIMEOUT, &|_| {}).await.err(),
    ] {
        assert!(matches!(refused, Some(NotaryCommandError::ClusterWorker)));
    }
    let secret = SecureHash::ZERO.to_string();
    for (text, expected) in [(format!("\n{secret}"), "line 2"), ("# none".into(), "key")] {
        std::fs::write(cluster.world.directory("One").join("record-keys"), text).unwrap();
        let started = cluster.launch("One").await.wait_until_active().await;
        let error = started.err().unwrap();
        assert_eq!(error.reason().code, "notary-log");
        assert_contains(&error, expected);
        assert!(!error.to_string().contains(&secret));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `wiped_worker_rejoins_and_refuses_double_spend`"]
async fn stopped_worker_recovers_from_an_old_or_empty_database() {
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    let base = cluster.world.directory("One");
    let (mut one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    ask(&client, "One").await;
    one.stop().await;
    let [old, empty] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    directory::copy(&base, old.path()).unwrap();
    one = cluster.start("One").await;
    pay(&client, "1", "PartyB").await.unwrap();

    let mut incarnation = 0;
    let cases = [(&old, true), (&empty, false), (&empty, true), (&old, false)];
    for (database, keeps_mark) in cases.into_iter().take(tier::scale(2, 4)) {
        ask(&client, "One").await;
        // The worker acknowledges this request, and then loses it.
        let request = json!({ "peer": name("One"), "millis": 3_600_000 });
        let pending = start_flow(&client, "test.Ask", request).await;
        let worker_client = one.client().await;
        until("the worker has the request", async || {
            let queues = client.diagnostics().await.unwrap().queues;
            let is_settled = queues.iter().all(|it| it.peer != name("One") || it.queued == 0);
            is_settled && !worker_client.flows().await.unwrap().is_empty()
        })
        .await;
        one.stop().await;
        replace_database(database.path(), &base);
        if !keeps_mark {
            std::fs::remove_file(base.join("high-water-mark")).unwrap();
        }
        one = cluster.start("One").await;
        // The reset ends the session. A notarisation flow would now resend its request.
        assert_contains(&pending.result(TIMEOUT).await.unwrap_err(), "restored");
        wait_until_agreed(&[&one, &two], 1).await;
        let previous = std::mem::replace(&mut incarnation, cluster.incarnation("One").await);
        assert!(incarnation > previous);
    }
    two.stop().await;
    assert_spent(&client, coin).await;
    pay(&client, "1", "PartyB").await.unwrap();
    stop_all([a, b, one]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_do_not_sign_after_all_machines_have_lost_spends() {
    let mut cluster = Cluster::on_sqlite().await;
    let (one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    let [a, b] = cluster.world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "1", "PartyB").await.unwrap();
    wait_until_agreed(&[&one, &two], 1).await;
    ask(&client, "One").await;
    ask(&client, "Two").await;
    stop_all([one, two]).await;

    cluster.connector = memory_log();
    let empty = tempfile::tempdir().unwrap();
    for worker in ["One", "Two"] {
        replace_database(empty.path(), &cluster.world.directory(worker));
    }
    // The first round replaces the witnesses. The new worker has none of its own.
    for other in ["Two", "Three"] {
        let workers = tokio::join!(cluster.start("One"), cluster.start(other));
        for worker in [&workers.0, &workers.1] {
            until("the worker reports the loss", async || {
                let reason = status(worker).await.and_then(|status| status.reason);
                reason.is_some_and(|it| it.contains("has lost spent states"))
            })
            .await;
        }
        ask(&client, "One").await;
        ask(&client, other).await;
        stop_all([workers.0, workers.1]).await;
    }

    for worker in ["One", "Three"] {
        let file = cluster.world.directory(worker).join("node.conf");
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, text + "\nnotary.ordering.acceptLossUpToPage = 1").unwrap();
    }
    let (one, three) = tokio::join!(cluster.start("One"), cluster.start("Three"));
    pay(&client, "1", "PartyB").await.unwrap();

    // A second loss is detected, although the history was no longer than the accepted one.
    wait_until_agreed(&[&one, &three], 1).await;
    ask(&client, "One").await;
    stop_all([one, three]).await;
    cluster.connector = memory_log();
    for worker in ["One", "Three"] {
        replace_database(empty.path(), &cluster.world.directory(worker));
    }
    let (one, three) = tokio::join!(cluster.start("One"), cluster.start("Three"));
    until("the worker reports the second loss", async || {
        let reason = status(&one).await.and_then(|status| status.reason);
        reason.is_some_and(|it| it.contains("has lost spent states"))
    })
    .await;
    stop_all([a, b, one, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `wiped_worker_rejoins_and_refuses_double_spend`"]
async fn running_worker_recovers_from_a_rollback_and_a_wipe() {
    let cluster = Cluster::new([("One", true), ("Two", false), ("Three", false)], true).await;
    let world = &cluster.world;
    let (mut one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    world.sql("One", BACK_UP).await;

    let wipe = "BEGIN; DROP SCHEMA public CASCADE; CREATE SCHEMA public; COMMIT";
    for (pages, loss) in [(1, RESTORE), (2, wipe)] {
        pay(&client, "1", "PartyB").await.unwrap();
        ask(&client, "One").await;
        let incarnation = cluster.incarnation("One").await;
        // PostgreSQL may choose the statement as the victim of a deadlock with the worker.
        until("the commits are lost", async || world.spawn_sql("One", loss).await.unwrap()).await;
        if loss == wipe {
            until("the worker refuses a second reset", async || {
                one.control.quarantine().is_some_and(|it| it.contains("runs from a copy"))
            })
            .await;
            one.stop().await;
            one = cluster.start("One").await;
        }
        until("the worker has reset its database", async || {
            cluster.incarnation("One").await > incarnation
        })
        .await;
        wait_until_agreed(&[&one, &two], pages).await;
    }
    two.stop().await;
    assert_spent(&client, coin).await;
    pay(&client, "1", "PartyB").await.unwrap();
    stop_all([a, b, one]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a slow commit"]
async fn worker_reports_a_database_that_does_not_commit() {
    let cluster = Cluster::new([("One", true), ("Two", false), ("Three", false)], false).await;
    let (one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    wait_until_agreed(&[&one, &two], 0).await;
    let lock = "BEGIN; LOCK TABLE notary_replica; SELECT pg_sleep(100); COMMIT";
    let holder = cluster.world.spawn_sql("One", lock);
    // A worker that starts adds blocks.
    let three = cluster.start("Three").await;
    until("the worker reports its database", async || {
        let reason = status(&one).await.and_then(|status| status.reason);
        reason.is_some_and(|it| it.contains("a commit has not finished"))
    })
    .await;
    let unlock = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                  WHERE datname = current_database() AND wait_event = 'PgSleep'";
    cluster.world.sql("One", unlock).await;
    holder.await.unwrap().unwrap_err();
    wait_until_agreed(&[&one, &two, &three], 0).await;
    stop_all([one, two, three]).await;
}

/// The standby has the same evidence as the active instance, but may not take over.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `wiped_worker_rejoins_and_refuses_double_spend` with a standby"]
async fn reset_does_not_promote_a_manual_standby() {
    let cluster = Cluster::new([("One", true), ("Two", false), ("Three", false)], false).await;
    let world = &cluster.world;
    let instance = |label: &str, when_held: &str| {
        world.copy("One", label, |text| {
            format!(
                "{text}\nenterpriseConfiguration.mutualExclusionConfiguration {{ on = true, \
                 machineName = {label}, whenHeld = {when_held}, updateInterval = 20000, \
                 waitInterval = 40000 }}"
            )
        })
    };
    let first = instance("first", "WAIT");
    let second = instance("second", "MANUAL");
    let two = cluster.start("Two").await;
    let one = cluster.launch_in("One", &first).await;
    let one = one.wait_until_active().await.unwrap();
    let standby = cluster.launch_in("One", &second).await;
    let is_standby = async || standby.role().await == "standby";
    until("the second instance stands by", is_standby).await;
    world.sql("One", BACK_UP).await;
    run_ok(&one.client().await, "test.Nap", json!({ "millis": 1 })).await;

    world.sql("One", RESTORE).await;
    until("the worker has reset its database", async || cluster.incarnation("One").await > 0).await;
    wait_until_agreed(&[&one, &two], 0).await;
    until("the second instance stands by again", is_standby).await;
    standby.stop().await;
    stop_all([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `wiped_worker_rejoins_and_refuses_double_spend` with a vault"]
async fn worker_with_a_vault_waits_for_the_operator() {
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    let base = cluster.world.directory("One");
    let (one, two) = tokio::join!(cluster.start_with_vault("One"), cluster.start("Two"));
    let a = world.start("PartyA").await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "4", "One").await.unwrap();
    let marker = base.join("holds-vault-states");
    until("the vault is marked", async || marker.exists()).await;
    wait_until_agreed(&[&one, &two], 1).await;
    one.stop().await;
    let [old, empty] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    directory::copy(&base, old.path()).unwrap();
    cluster.start_with_vault("One").await.stop().await;

    // Only the marker shows the vault of an empty database, and an old one shows it by itself.
    for database in [empty, old] {
        replace_database(database.path(), &base);
        let one = cluster.launch("One").await;
        until("the worker is quarantined", async || one.role().await == "quarantined").await;
        let status = one.socket.notary_worker_status().await.unwrap_err();
        assert_contains(&status, "vault states needs `quorate node recover`");
        one.stop().await;
        let _ = std::fs::remove_file(&marker);
    }
    let options = RecoveryOptions::default();
    let recovered = recover_node(world.node_options("One"), &options, &|_, _, _| {});
    recovered.await.unwrap();
    let one = cluster.start_with_vault("One").await;
    assert_eq!(balance(&one.client().await).await, 400);
    wait_until_agreed(&[&one, &two], 1).await;
    stop_all([a, one, two]).await;
}

/// A worker sees such a gap if it has lost its mark, and commits that had only received messages.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `wiped_worker_rejoins_and_refuses_double_spend` without evidence"]
async fn recovery_ends_a_gap_in_the_messages_to_a_running_worker() {
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    let (one, a) = tokio::join!(cluster.start("One"), world.start("PartyA"));
    ask(&a.client().await, "One").await;
    stop_all([a, one]).await;
    edit_database(world, "One", SPREAD_INBOUND).await;
    edit_database(world, "PartyA", &format!("{SPREAD_OUTBOUND}; {SKIP_NUMBERS}")).await;
    let (one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    let a = world.start("PartyA").await;
    let client = a.client().await;
    start_flow(&client, "test.Ask", json!({ "peer": name("One"), "millis": 1 })).await;
    wait_for_gap_from_a(&one).await;

    let mut command = world.node_options("One");
    // Otherwise the command would take the running instance in this process for itself.
    command.configuration.mutual_exclusion.machine_name = "command".to_owned();
    let options = RecoveryOptions { start: Start::TakingOver, ..RecoveryOptions::default() };
    recover_node(command, &options, &|_, _, _| {}).await.unwrap();
    wait_until_agreed(&[&one, &two], 0).await;
    two.stop().await;
    issue(&client, "10").await;
    pay(&client, "1", "PartyA").await.unwrap();
    stop_all([a, one]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restores three workers"]
async fn snapshot_of_a_running_worker_restores_an_old_wiped_or_new_one() {
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    let base = cluster.world.directory("One");
    let [old, empty] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let file = world.directory("Two").join("snapshot");
    let create = async |node| snapshot::create(node, &file, &|_, _, _| {}).await;
    let restore = async |mut node: quorate_node::NodeOptions| {
        // Otherwise the command would take a running instance in this process for itself.
        node.configuration.mutual_exclusion.machine_name = "command".to_owned();
        snapshot::restore(node, &file, &|_, _, _| {}).await
    };
    let refused = command(world, "PartyA", create).await.unwrap_err();
    assert_contains(&refused, "not a worker");

    let (one, two) = tokio::join!(cluster.start("One"), cluster.start("Two"));
    one.stop().await;
    directory::copy(&base, old.path()).unwrap();
    let mut one = cluster.start("One").await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    pay(&client, "1", "PartyB").await.unwrap();
    wait_until_agreed(&[&one, &two], 1).await;
    let created = command(world, "Two", create).await.unwrap();
    let verify = async |node| snapshot::verify(node, &file, &|_, _, _| {}).await;
    let verified = command(world, "Three", verify).await.unwrap();
    assert_eq!(verified.checkpoint, created.checkpoint);
    assert_eq!((verified.transactions, verified.states), (1, 1));

    // This worker reaches no orderer, so it is not ahead of the snapshot.
    let configuration = load_configuration(&world.directory("Three"));
    let apps = world.apps("Three");
    let idle: LogConnector = Arc::new(|_, _, _, _| {
        let log: Arc<dyn Log> = Arc::new(SilentLog);
        Ok(log)
    });
    let launched = TestNetwork::launch_with_log("Three", configuration, apps, "1.2.3", Some(idle));
    let three = launched.await.unwrap().wait_until_active().await.unwrap();
    let refused = command(world, "Three", restore).await.unwrap_err();
    assert_contains(&refused, "is the active instance");
    three.stop().await;
    command(world, "Three", restore).await.unwrap();

    for database in [old, empty] {
        let incarnation = cluster.incarnation("One").await;
        one.stop().await;
        replace_database(database.path(), &base);
        command(world, "One", restore).await.unwrap();
        let store = connect_store(&base).await;
        assert!(find_spent_state(&store, &coin, &|_, _, _| {}).await.unwrap().is_some());
        assert!(base.join(INDEX_DIRECTORY).is_dir());
        assert!(store.quarantine_status().await.unwrap().is_some());
        store.close().await;
        one = cluster.start("One").await;
        wait_until_agreed(&[&one, &two], 1).await;
        assert!(cluster.incarnation("One").await > incarnation);
    }
    // The running worker is also ahead of the snapshot, which is not the error to report.
    let refused = command(world, "One", restore).await.unwrap_err();
    assert_contains(&refused, "is the active instance");
    let three = cluster.start("Three").await;
    wait_until_agreed(&[&one, &three], 1).await;
    two.stop().await;
    assert_spent(&client, coin).await;
    stop_all([a, b, one, three]).await;
}

/// A channel whose orderers never respond.
struct SilentLog;

impl Log for SilentLog {
    fn append(&self, _: Vec<u8>, _: bool) -> BoxFuture<'static, Result<(), LogError>> {
        std::future::pending().boxed()
    }

    fn follow(&self, _: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>> {
        futures::stream::pending().boxed()
    }

    fn height(&self) -> u64 {
        0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_becomes_a_worker_only_without_states_and_takes_no_new_ones() {
    const REFUSAL: &str = "a notary's node takes no states";
    let cluster = Cluster::on_sqlite().await;
    let world = &cluster.world;
    let start_as_member = async || {
        let mut configuration = load_configuration(&world.directory("One"));
        configuration.notary = None;
        let apps = world.apps("One");
        let launched = TestNetwork::launch_configured("One", configuration, apps, "1.2.3").await;
        launched.unwrap().wait_until_active().await.unwrap()
    };
    let (two, three) = tokio::join!(cluster.start("Two"), cluster.start("Three"));
    let a = world.start("PartyA").await;
    let member = a.client().await;
    let one = start_as_member().await;
    issue(&one.client().await, "10").await;
    one.stop().await;
    let Err(error) = cluster.launch("One").await.wait_until_active().await else {
        panic!("a node with states has become a worker");
    };
    assert_contains(&error, "cannot become a notary's node");

    let one = start_as_member().await;
    pay(&one.client().await, "10", "PartyA").await.unwrap();
    until("PartyA has the coin", async || balance(&member).await == 1_000).await;
    one.stop().await;
    let one = cluster.start("One").await;
    let worker = one.client().await;
    let issued = run(&worker, "cash.Issue", json!({ "amount": "1", "currency": "GBP" })).await;
    let error = issued.unwrap_err().to_string();
    assert!(error.contains(REFUSAL) && !error.contains("unknown"), "{error}");
    assert_contains(&pay(&member, "1", "One").await.unwrap_err(), REFUSAL);
    stop_all([a, one, two, three]).await;
}

//! Tests the migration from a database notary to a notary cluster.

use quorate_identity::{SealingKey, SecureHash};
use quorate_ledger::StateRef;
use quorate_node::seal::SEAL_FILE;
use quorate_node::{LogConnector, NodeError};
use quorate_node_admin::notary::{self, MigrationError};
use quorate_node_bootstrap::{BootstrapError, BootstrapOptions, bootstrap};
use quorate_runtime::{Clock, Entropy};
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::{assert_contains, directory};

use crate::ledger_recovery::wait_until_delivered;
use crate::notary_cluster::{assert_spent, memory_log};
use crate::notary_recovery::command;
use crate::rollback::replace_database;
use crate::stand_in::NotaryStandIn;
use crate::world::*;

const WORKERS: [&str; 2] = ["One", "Two"];

/// Writes the workers' directories as the generator would.
fn generate(world: &TestNetwork, notary: &str) {
    let key = SealingKey::generate().to_text();
    for worker in WORKERS {
        let text = format!(
            r#"myLegalName = "{}", devMode = true, database.runMigration = true
               p2pAddress = "127.0.0.1:{}", rpcSettings.address = "127.0.0.1:{}"
               notary {{ validating = false, serviceLegalName = "{}"
                 ordering {{ orderers = ["127.0.0.1:7050"], recordKeys = record-keys }} }}"#,
            name(worker),
            free_port(),
            free_port(),
            name(notary)
        );
        let base = world.directory(worker);
        std::fs::create_dir_all(&base).unwrap();
        std::fs::write(base.join("node.conf"), text).unwrap();
        std::fs::write(base.join("record-keys"), key.as_str()).unwrap();
    }
}

/// Migrates the node `Notary`, and returns the initial digest.
async fn migrate(world: &TestNetwork, file: &str) -> Result<SecureHash, MigrationError> {
    let worker = load_configuration(&world.directory("One"));
    let file = world.directory(file);
    let run = async |node| notary::migrate(node, &worker, &file, &|_, _, _| {}).await;
    let snapshot = command(world, "Notary", run).await?;
    Ok(snapshot.checkpoint.initial_digest())
}

async fn try_bootstrap(world: &TestNetwork) -> Result<(), BootstrapError> {
    let options =
        BootstrapOptions { directory: world.directory(""), ..BootstrapOptions::default() };
    let run = move || bootstrap(&options, &Clock::system(), &Entropy::system()).map(drop);
    tokio::task::spawn_blocking(run).await.unwrap()
}

/// Follows the runbook while the `old` nodes of `notary` and PartyA are running.
async fn migrate_and_pay(world: &TestNetwork, notary: &str, old: &[&'static str]) {
    let unsealed = world.copy("Notary", ".unsealed", |text| text);
    let mut running = Vec::new();
    for node in old {
        running.push(world.start(node).await);
    }
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    pay(&client, "1", "PartyA").await.unwrap();
    wait_until_delivered(&client).await;
    let parameters = || std::fs::read(world.directory("PartyA").join("network-parameters"));
    let old_parameters = parameters().unwrap();

    generate(world, notary);
    let refused = try_bootstrap(world).await.unwrap_err();
    assert_contains(&refused, "run `quorate notary seal`");
    let digest = migrate(world, "first").await.unwrap();
    for node in running {
        let failure = node.stopped().await.unwrap();
        assert!(matches!(*failure, NodeError::NotarySealed), "{failure}");
    }
    assert_eq!(migrate(world, "second").await.unwrap(), digest);

    // This request is queued for an old worker, and must move to the cluster.
    let mut options = world.node_options("Notary");
    options.configuration = load_configuration(&unsealed);
    options.configuration.notary.as_mut().unwrap().shared_database = None;
    let stand_in = NotaryStandIn::start(options).await;
    let waiting = start_flow(&client, "cash.Payment", payment("2", "PartyA")).await;
    until("the request is queued", async || {
        client.diagnostics().await.unwrap().queues.iter().any(|queue| queue.queued > 0)
    })
    .await;
    stand_in.stop().await;

    let setting = format!("notary.ordering.initialDigest = \"{digest}\"");
    let file = world.directory("Two").join("node.conf");
    let generated = std::fs::read_to_string(&file).unwrap();
    let wrong = format!("notary.ordering.initialDigest = \"{}\"", SecureHash::ZERO);
    // The bootstrapper neither replaces a digest nor damages a file that it cannot extend.
    for text in [format!("{generated}\n{wrong}"), format!("{{ {generated} }}")] {
        std::fs::write(&file, &text).unwrap();
        assert_contains(&try_bootstrap(world).await.unwrap_err(), &setting);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
        assert!(!world.directory("Two").join("certificates/nodekeystore.json").exists());
    }
    std::fs::write(&file, &generated).unwrap();
    try_bootstrap(world).await.unwrap();
    assert_eq!(parameters().unwrap(), old_parameters);
    let log = memory_log();
    let mut workers = Vec::new();
    for worker in WORKERS {
        let configuration = load_configuration(&world.directory(worker));
        command(world, "Notary", async |mut node| {
            node.configuration = configuration.clone();
            let file = world.directory("first");
            let restored = notary::snapshot::restore(node, &file, &|_, _, _| {}).await;
            assert_eq!(restored.unwrap().states, 1);
        })
        .await;
        let apps = world.apps("Notary");
        let log = Some(log.clone());
        let started = TestNetwork::launch_with_log(worker, configuration, apps, "1.2.3", log);
        workers.push(started.await.unwrap().wait_until_active().await.unwrap());
    }
    waiting.result(TIMEOUT).await.unwrap();
    assert_spent(&client, coin).await;
    pay(&client, "10", "PartyA").await.unwrap();
    stop_all(workers.into_iter().chain([a])).await;

    for node in old {
        assert!(world.directory(node).join(SEAL_FILE).exists());
        std::fs::remove_dir_all(world.directory(node)).unwrap();
    }
    // A worker without the setting, such as a new one, now gets it from the others.
    std::fs::write(&file, generated).unwrap();
    try_bootstrap(world).await.unwrap();
    assert_contains(&std::fs::read_to_string(&file).unwrap(), &setting);
    assert_eq!(parameters().unwrap(), old_parameters);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_continues_a_notary_that_signed_as_its_legal_identity() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    migrate_and_pay(&world, "Notary", &["Notary"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_with_an_old_key_and_no_spent_states_do_not_sign() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let coin = StateRef::new(issue(&client, "10").await, 0);
    pay(&client, "1", "PartyA").await.unwrap();
    generate(&world, "Notary");
    let digest = migrate(&world, "snapshot").await.unwrap();
    notary.stopped().await.unwrap();
    a.stop().await;
    try_bootstrap(&world).await.unwrap();
    let a = world.start("PartyA").await;

    let log = memory_log();
    let start_on = async |log: &LogConnector, worker: &'static str, digest| {
        let mut configuration = load_configuration(&world.directory(worker));
        configuration.notary.as_mut().unwrap().ordering.as_mut().unwrap().initial_digest = digest;
        let apps = world.apps("Notary");
        let log = Some(log.clone());
        let started = TestNetwork::launch_with_log(worker, configuration, apps, "1.2.3", log);
        started.await.unwrap().wait_until_active().await
    };
    let start = async |worker, digest| start_on(&log, worker, digest).await;
    let forgotten = start("One", None).await.err();
    assert!(matches!(forgotten, Some(NodeError::NoInitialDigest)), "{forgotten:?}");

    // The operator wrongly declares the key to be new.
    let zero = Some(SecureHash::ZERO);
    let workers = [start("One", zero).await.unwrap(), start("Two", zero).await.unwrap()];
    for worker in &workers {
        wait_for_reason(worker, &format!("has signed before: {}", name("PartyA"))).await;
    }
    stop_all(workers).await;

    // The same channel serves once the mistake is corrected.
    let empty = tempfile::tempdir().unwrap();
    let restore_snapshot = async |worker: &str| {
        replace_database(empty.path(), &world.directory(worker));
        command(&world, "Notary", async |mut node| {
            node.configuration = load_configuration(&world.directory(worker));
            let file = world.directory("snapshot");
            notary::snapshot::restore(node, &file, &|_, _, _| {}).await.unwrap();
        })
        .await;
    };
    let mut workers = Vec::new();
    for worker in WORKERS {
        restore_snapshot(worker).await;
        workers.push(start(worker, Some(digest)).await.unwrap());
    }
    let client = a.client().await;
    assert_spent(&client, coin).await;
    pay(&client, "1", "PartyA").await.unwrap();
    wait_until_delivered(&client).await;
    stop_all(workers.into_iter().chain([a])).await;

    // The cluster starts again from the snapshot, and PartyA has no witness of its workers.
    let forget = "UPDATE inbound_streams SET witness = NULL;
        DELETE FROM settings WHERE name LIKE 'statusWitness%'";
    crate::ledger_recovery::edit_database(&world, "PartyA", forget).await;
    let a = world.start("PartyA").await;
    let mut workers = Vec::new();
    let log = memory_log();
    for worker in WORKERS {
        restore_snapshot(worker).await;
        workers.push(start_on(&log, worker, Some(digest)).await.unwrap());
    }
    for worker in &workers {
        wait_for_reason(worker, &format!("has signed before: {}", name("PartyA"))).await;
    }
    stop_all(workers.into_iter().chain([a])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a slower variant of `cluster_continues_a_notary_that_signed_as_its_legal_identity`"]
async fn cluster_continues_workers_that_shared_a_database() {
    let shared = tempfile::tempdir().unwrap();
    let section = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let [first, second] = ["Notary", "Worker"].map(|worker| node_spec(worker).with(&section));
    // A flow that waits for an old worker moves to the cluster after this timeout.
    let party = node_spec("PartyA").with("flowTimeout { timeout = 3s, maxRestartCount = 1 }");
    let world = TestNetwork::new(vec![party, first, second]).await;
    world.start("Worker").await.stop().await;

    // An old worker cannot become a cluster's worker without the spent states.
    let converted = world.copy("Worker", ".converted", |text| {
        let lines = text.lines().filter(|line| !line.contains("jpa."));
        lines.collect::<Vec<_>>().join("\n") + "\nordering.orderers = [\"127.0.0.1:7050\"] }"
    });
    std::fs::create_dir(converted.join("ordering")).unwrap();
    let key = SealingKey::generate().to_text();
    std::fs::write(converted.join("ordering/record-keys"), key.as_str()).unwrap();
    let configuration = load_configuration(&converted);
    let apps = world.apps("Worker");
    let log = Some(memory_log());
    let started = TestNetwork::launch_with_log("Worker", configuration, apps, "1.2.3", log);
    let refused = started.await.unwrap().wait_until_active().await.err();
    assert!(matches!(refused, Some(NodeError::NotaryNotMigrated)));

    migrate_and_pay(&world, "Service", &["Notary", "Worker"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_checks_seal_nothing_and_an_earlier_copy_stays_stopped() {
    let world = TestNetwork::new(vec![node_spec("Notary").notary()]).await;
    let base = world.directory("Notary");
    let refusal = async |file| migrate(&world, file).await.unwrap_err();
    generate(&world, "Notary");
    assert_contains(&refusal("snapshot").await, "not initialised");
    world.start("Notary").await.stop().await;
    let copy = world.copy("Notary", ".copy", |text| text);

    assert_contains(&refusal("missing/snapshot").await, "missing");
    std::fs::remove_file(world.directory("One").join("record-keys")).unwrap();
    assert_contains(&refusal("snapshot").await, "record-keys");
    generate(&world, "Other");
    assert_contains(&refusal("snapshot").await, "serviceLegalName");
    generate(&world, "Notary");
    let notary = world.start("Notary").await;
    issue(&notary.client().await, "1").await;
    notary.stop().await;
    assert_contains(&refusal("snapshot").await, "unconsumed states");
    let store = connect_store(&base).await;
    store.verify().await.unwrap();
    store.quarantine("a test").await.unwrap();
    store.close().await;
    assert_contains(&refusal("snapshot").await, "quarantined (a test)");

    let restore_copy = || {
        std::fs::remove_dir_all(&base).unwrap();
        directory::copy(&copy, &base).unwrap();
    };
    restore_copy();
    assert_contains(&refusal("snapshot").await, "may be a copy");
    let notary = world.start("Notary").await;
    migrate(&world, "snapshot").await.unwrap();
    notary.stopped().await.unwrap();
    let seal = std::fs::read(base.join(SEAL_FILE)).unwrap();
    // The seal in the database suffices, and the node records it again.
    std::fs::remove_file(base.join(SEAL_FILE)).unwrap();
    let refused = world.try_start("Notary").await.err();
    assert!(matches!(refused, Some(NodeError::NotarySealed)));
    assert!(base.join(SEAL_FILE).exists());

    // So does the seal file, although the high-water mark agrees with the earlier database.
    restore_copy();
    std::fs::write(base.join(SEAL_FILE), seal).unwrap();
    let refused = world.try_start("Notary").await.err();
    assert!(matches!(refused, Some(NodeError::NotarySealed)));
    assert_contains(&refusal("again").await, "not the sealed one");
    let pending = Default::default();
    let recover = async |node| notary::recover(node, false, TIMEOUT, &|_| {}, &pending).await;
    let refused = command(&world, "Notary", recover).await.unwrap_err();
    assert_contains(&refused, "permanently sealed");
}

async fn wait_for_reason(worker: &ActiveNode, part: &str) {
    until(&format!("the worker reports {part:?}"), async || {
        let status = worker.socket.notary_worker_status().await.unwrap();
        let reason = status.reason.unwrap_or_default();
        (!status.serving && reason.contains(part)).then_some(()).ok_or(reason)
    })
    .await;
}

/// Starts both workers with a zero digest.
async fn start_as_new(world: &TestNetwork, log: &LogConnector, skip: &[&str]) -> [ActiveNode; 2] {
    let start = async |worker: &'static str| {
        let mut configuration = load_configuration(&world.directory(worker));
        let ordering = configuration.notary.as_mut().unwrap().ordering.as_mut().unwrap();
        ordering.initial_digest = Some(SecureHash::ZERO);
        ordering.skip_silent_members.extend(skip.iter().map(|member| name(member)));
        let apps = world.apps("PartyA");
        let log = Some(log.clone());
        let started = TestNetwork::launch_with_log(worker, configuration, apps, "1.2.3", log);
        started.await.unwrap().wait_until_active().await.unwrap()
    };
    tokio::join!(start("One"), start("Two")).into()
}

async fn spend(node: &ActiveNode, payee: &'static str) {
    let client = node.client().await;
    issue(&client, "10").await;
    pay(&client, "1", payee).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_zero_waits_for_a_stopped_holder_which_reveals_it_even_if_skipped() {
    let specs = vec![node_spec("PartyA"), node_spec("Mallory"), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    spend(&a, "PartyA").await;
    generate(&world, "Notary");
    migrate(&world, "snapshot").await.unwrap();
    notary.stopped().await.unwrap();
    a.stop().await;
    try_bootstrap(&world).await.unwrap();

    let log = memory_log();
    let workers = start_as_new(&world, &log, &["PartyA", "Mallory"]).await;
    wait_for_reason(&workers[0], "no member that could hold").await;
    stop_all(workers).await;

    let mallory = world.start("Mallory").await;
    let workers = start_as_new(&world, &log, &[]).await;
    for worker in &workers {
        wait_for_reason(worker, &format!("have not responded: \"{}\";", name("PartyA"))).await;
    }
    stop_all(workers).await;

    let workers = start_as_new(&world, &log, &["PartyA"]).await;
    spend(&mallory, "Mallory").await;
    let a = world.start("PartyA").await;
    for worker in &workers {
        wait_for_reason(worker, &format!("has signed before: {}", name("PartyA"))).await;
    }
    stop_all(workers.into_iter().chain([a, mallory])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_key_needs_no_members_only_for_a_day_on_its_own_channel() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    generate(&world, "Service");
    let write_genesis = |block: &str| {
        for worker in WORKERS {
            let directory = world.directory(worker).join("ordering");
            std::fs::create_dir_all(&directory).unwrap();
            std::fs::write(directory.join("genesis.block"), block).unwrap();
        }
    };
    let wait_until_serving = async |workers: [ActiveNode; 2]| {
        for worker in &workers {
            let is_serving = async || worker.socket.notary_worker_status().await.unwrap().serving;
            until("the worker signs", is_serving).await;
        }
        stop_all(workers).await;
    };
    write_genesis("first");
    try_bootstrap(&world).await.unwrap();
    let log = memory_log();
    wait_until_serving(start_as_new(&world, &log, &[]).await).await;

    let path = world.directory("One").join("certificates/new-notary-key");
    let record = std::fs::read_to_string(&path).unwrap();
    let (subject, _) = record.split_once(' ').unwrap();
    std::fs::write(&path, format!("{subject} 2020-01-01T00:00:00Z")).unwrap();
    let workers = start_as_new(&world, &log, &[]).await;
    wait_for_reason(&workers[0], "have not responded").await;
    stop_all(workers).await;

    write_genesis("second");
    try_bootstrap(&world).await.unwrap();
    let workers = start_as_new(&world, &log, &["Notary"]).await;
    wait_for_reason(&workers[1], "have not responded").await;
    let a = world.start("PartyA").await;
    wait_until_serving(workers).await;
    a.stop().await;
}

//! Generating a cluster, and changing its workers and record keys.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{Block, ChannelHeader, HeaderType};
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};
use quorate_identity::{SealingKey, SecureHash, UnixTime};
use quorate_node_bootstrap::{BootstrapError, BootstrapOptions, BootstrapReport, bootstrap};
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_notary::cluster::MAX_RECORD_BYTES;
use quorate_notary_cluster::generate::{
    CHANNEL, ClusterAdmin, ClusterPlan, GenerateError, Machine, WorkerAddress, generate,
};
use quorate_orderer::config::CONFIG_PATH_VARIABLE;
use quorate_orderer::metrics::OrdererMetrics;
use quorate_orderer::service::{Orderer, OrdererContext};
use quorate_orderer_admin::admin_client::AdminClient;
use quorate_orderer_admin::deliver_client::{
    BlockRequest, BlockSelector, DeliverClient, DeliverContext, DeliverError,
};
use quorate_orderer_admin::warnings::warnings;
use quorate_runtime::operations::Version;
use quorate_runtime::telemetry::LogControl;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_testkit::poll::{TIMEOUT, until};
use quorate_testkit::ports::free_port;
use quorate_testkit::{assert_contains, directory, logs};
use tempfile::tempdir;

fn plan(hosts: &[&str]) -> ClusterPlan {
    let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
    ClusterPlan {
        service_name: "O=Notary, L=Zurich, C=CH".parse().unwrap(),
        validating: false,
        dev_mode: true,
        machines: Machine::with_default_ports(&hosts),
    }
}

fn local_plan() -> ClusterPlan {
    let mut plan = plan(&["127.0.0.1"; 3]);
    for machine in &mut plan.machines {
        machine.orderer_port = free_port();
        machine.orderer_admin_port = free_port();
        machine.orderer_operations_port = free_port();
    }
    plan
}

fn address(host: &str) -> WorkerAddress {
    WorkerAddress {
        host: host.to_owned(),
        p2p_port: WorkerAddress::P2P_PORT,
        rpc_port: WorkerAddress::RPC_PORT,
        operations_port: WorkerAddress::OPERATIONS_PORT,
    }
}

fn run_bootstrapper(network: &Path) -> Result<BootstrapReport, BootstrapError> {
    let options = BootstrapOptions { directory: network.to_owned(), ..BootstrapOptions::default() };
    bootstrap(&options, &Clock::system(), &Entropy::system())
}

fn load(worker: &Path) -> NodeConfiguration {
    NodeConfiguration::load(worker, None, &LoadOptions::default()).unwrap()
}

/// Returns the content of every file below `directory`.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    found
}

/// Returns the IDs of a worker's record keys, in order.
fn key_ids(worker: &Path) -> Vec<String> {
    let text = fs::read_to_string(&load(worker).notary_ordering().unwrap().record_keys).unwrap();
    let keys = text.lines().flat_map(str::parse::<SealingKey>);
    keys.map(|key| key.id().to_string()).collect()
}

#[test]
fn bootstrapper_gives_all_workers_one_notary_key() {
    let network = tempdir().unwrap();
    let mut plan = plan(&["a.example", "b.example", "10.0.0.3"]);
    plan.dev_mode = false;
    plan.validating = true;
    let machines = generate(&plan, network.path()).unwrap();
    let first = run_bootstrapper(network.path()).unwrap();
    assert!(!first.development);
    let [notary] = &first.parameters.notaries[..] else {
        panic!("{first}");
    };
    assert!(notary.validating && notary.identity.name == plan.service_name);

    let admin = ClusterAdmin::open(&plan.admin_directory(network.path())).unwrap();
    let (added, directory) = admin.add_worker(&address("d.example")).unwrap();
    let second = run_bootstrapper(network.path()).unwrap();
    assert_eq!(second.parameters_hash, first.parameters_hash);
    let expected = machines.iter().map(|it| &it.worker_name).chain([&added]);
    assert!(second.nodes.iter().map(|node| &node.name).eq(expected));
    for node in &second.nodes {
        assert_eq!(node.notary.as_ref(), Some(notary));
        let configuration = load(&node.directory);
        let ordering = configuration.notary_ordering().unwrap();
        let orderers = ["a.example:7050", "b.example:7050", "10.0.0.3:7050"];
        assert_eq!(ordering.orderers, orderers);
        assert_eq!(ordering.initial_digest, Some(SecureHash::ZERO));
        ordering.load_record_keys(&notary.identity).unwrap();
    }
    assert_eq!(key_ids(&directory), key_ids(&machines[0].worker_directory));
}

#[test]
fn bootstrapper_does_not_declare_an_existing_key_new() {
    let network = tempdir().unwrap();
    let machines = generate(&plan(&["a", "b", "c"]), network.path()).unwrap();
    let generated = files(network.path());
    run_bootstrapper(network.path()).unwrap();
    for (path, content) in generated {
        fs::write(path, content).unwrap();
    }
    run_bootstrapper(network.path()).unwrap();
    let configuration = load(&machines[0].worker_directory);
    assert_eq!(configuration.notary_ordering().unwrap().initial_digest, None);
}

#[test]
fn bootstrapper_rejects_workers_of_different_channels() {
    let [network, other] = [(); 2].map(|()| tempdir().unwrap());
    let plan = plan(&["a", "b", "c"]);
    let ours = generate(&plan, network.path()).unwrap();
    let theirs = generate(&plan, other.path()).unwrap();
    fs::remove_dir_all(&ours[2].worker_directory).unwrap();
    fs::rename(&theirs[2].worker_directory, &ours[2].worker_directory).unwrap();
    let error = run_bootstrapper(network.path()).unwrap_err();
    assert!(matches!(error, BootstrapError::NotaryChannelNotShared { .. }), "{error}");

    // Key rotation leaves the other cluster's worker alone.
    let admin = ClusterAdmin::open(&plan.admin_directory(network.path())).unwrap();
    assert_eq!(admin.add_key().unwrap().1.len(), 2);
    assert_eq!(key_ids(&ours[2].worker_directory).len(), 1);
}

#[test]
fn machines_get_only_their_own_secrets() {
    let network = tempdir().unwrap();
    let mut plan = plan(&["a", "b", "c", "d", "e"]);
    plan.dev_mode = false;
    let machines = generate(&plan, network.path()).unwrap();
    let admin = plan.admin_directory(network.path());

    let mut holders: BTreeMap<Vec<u8>, Vec<PathBuf>> = BTreeMap::new();
    for (path, content) in files(network.path()) {
        let text = String::from_utf8_lossy(&content);
        assert!(!text.contains(network.path().to_str().unwrap()), "{path:?}");
        let is_key = text.contains("PRIVATE KEY");
        if is_key || text.contains("Password") || path.ends_with("record-keys") {
            let mode = fs::metadata(&path).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{path:?}");
        }
        if is_key {
            holders.entry(content).or_default().push(path);
        }
    }
    // Each of ten servers has two keys. The other eight belong to the CAs and administrators.
    assert_eq!(holders.len(), 28);
    for paths in holders.values() {
        let (kept, copied): (Vec<_>, Vec<_>) = paths.iter().partition(|it| it.starts_with(&admin));
        let is_server = |part: &std::ffi::OsStr| part == "orderers" || part == "peers";
        let expected = usize::from(kept[0].iter().any(is_server));
        assert_eq!(copied.len(), expected, "{paths:?}");
    }
    for machine in &machines {
        let paths = files(&machine.orderer_directory).into_keys();
        assert_eq!(paths.filter(|it| it.ends_with("record-keys")).count(), 0);
        let configuration = load(&machine.worker_directory);
        assert!(configuration.notary_ordering().is_some());
    }

    let genesis = fs::read(admin.join("genesis.block")).unwrap();
    let config = ChannelConfig::from_block(&Block::decode(&genesis[..]).unwrap()).unwrap();
    assert_eq!(config.raft_metadata().consenters.len(), 5);
    assert_eq!(config.batch_size().max_message_count, 1);
    let warnings = warnings(&config, UnixTime(Clock::system().now_seconds()));
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn failed_generation_leaves_the_directory_unchanged() {
    let network = tempdir().unwrap();
    let existing = network.path().join("notary-worker3");
    fs::create_dir(&existing).unwrap();
    fs::write(existing.join("node.conf"), "kept").unwrap();
    let before = files(network.path());
    let mut same_ports = plan(&["a", "b", "c"]);
    same_ports.machines[1].host = "A".to_owned();
    for (plan, expected) in [
        (plan(&["a", "b", "c"]), "notary-worker3 already exists"),
        (plan(&["a", "b", "c", "d"]), "cannot have 4 machines"),
        (plan(&["a", "b", "c:7050"]), "is not a valid host"),
        (plan(&["a", "b", "localhost"]), "loopback"),
        (plan(&["0.0.0.0", "b", "c"]), "node.conf would be invalid"),
        (same_ports, "is used twice"),
    ] {
        let error = generate(&plan, network.path()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(files(network.path()), before);
        assert_eq!(fs::read_dir(network.path()).unwrap().count(), 1);
    }
}

#[test]
fn machines_can_have_ipv6_addresses() {
    for (hosts, advertised) in [
        (["2001:db8::1", "[2001:db8::2]", "c"], "p2pAddress = \"[2001:db8::1]:"),
        (["::1"; 3], "p2pAddress = \"[::1]:"),
    ] {
        let network = tempdir().unwrap();
        let machines = generate(&plan(&hosts), network.path()).unwrap();
        let worker = fs::read_to_string(machines[0].worker_directory.join("node.conf")).unwrap();
        assert_contains(&worker, advertised);
        let directory = &machines[0].orderer_directory;
        let orderer = fs::read_to_string(directory.join("orderer.yaml")).unwrap();
        quorate_orderer::config::parse(&orderer, directory, &Default::default()).unwrap();
    }
}

#[test]
fn added_key_encrypts_only_after_activation() {
    let network = tempdir().unwrap();
    let plan = plan(&["a", "b", "c"]);
    let machines = generate(&plan, network.path()).unwrap();
    let assert_keys = |expected: [&str; 2]| {
        for machine in &machines {
            assert_eq!(key_ids(&machine.worker_directory), expected);
        }
    };
    let old = key_ids(&machines[0].worker_directory).remove(0);
    let directory = plan.admin_directory(network.path());
    let admin = ClusterAdmin::open(&directory).unwrap();
    let concurrent = ClusterAdmin::open(&directory);
    assert!(matches!(concurrent, Err(GenerateError::Busy(_))));

    let new = admin.add_key().unwrap().0.to_string();
    assert_keys([&old, &new]);
    let unknown = admin.activate_key("0000");
    assert!(matches!(unknown, Err(GenerateError::UnknownKey { .. })));
    for _ in 0..2 {
        admin.activate_key(&new).unwrap();
        assert_keys([&new, &old]);
    }
}

async fn start_orderer(directory: &Path) -> (Orderer, Tasks) {
    let path = directory.to_str().unwrap().to_owned();
    let environment = BTreeMap::from([(CONFIG_PATH_VARIABLE.to_owned(), path)]);
    let tasks = Tasks::new("orderer");
    let context = OrdererContext {
        console: None,
        options: quorate_orderer::config::load(&environment).unwrap().options,
        version: Version { version: "test".to_owned(), commit: "test".to_owned() },
        logs: LogControl::detached(),
        metrics: OrdererMetrics::new(&Metrics::new(), false),
        clock: Clock::system(),
        entropy: Entropy::system(),
        tasks: tasks.clone(),
    };
    (Orderer::start(context).await.unwrap(), tasks)
}

async fn start_copy(generated: &Path, copy: &Path) -> (Orderer, Tasks) {
    fs::create_dir(copy).unwrap();
    directory::copy(generated, copy).unwrap();
    start_orderer(copy).await
}

async fn stop(orderers: impl IntoIterator<Item = (Orderer, Tasks)>) {
    for (_orderer, tasks) in orderers {
        tasks.stop(TIMEOUT).await;
    }
}

/// Uses a worker's credentials to write `bytes` bytes to the last orderer, and to read from it.
async fn write_and_read(worker: &Path, bytes: usize) -> [Result<(), DeliverError>; 2] {
    let configuration = load(worker);
    let ordering = configuration.notary_ordering().unwrap();
    let signer = Arc::new(LocalMsp::load(&ordering.msp_directory, &ordering.msp_id).unwrap());
    let [roots, certificate, key] =
        [&ordering.tls_root_certificates, &ordering.tls_certificate, &ordering.tls_private_key]
            .map(|path| fs::read(path).unwrap());
    let tasks = Tasks::new("client");
    let context = DeliverContext {
        tls: Some(ClientTls {
            credentials: Some(Credentials::from_pem(&certificate, &key).unwrap()),
            roots: Roots::from_pem([roots.as_slice()]).unwrap(),
            clock: Arc::new(|| UnixTime(Clock::system().now_seconds())),
            grace: Duration::ZERO,
            alpn: vec![b"h2".to_vec()],
        }),
        signer: signer.clone(),
        timeout: TIMEOUT,
        clock: Clock::system(),
        entropy: Entropy::system(),
        tasks: tasks.clone(),
    };
    let client = DeliverClient::connect(&ordering.orderers[2], context).await;
    let client = client.unwrap();
    let header = ChannelHeader {
        r#type: HeaderType::Message as i32,
        channel_id: CHANNEL.to_owned(),
        ..ChannelHeader::default()
    };
    let nonce = Entropy::system().bytes::<24>();
    let record = envelope::sign(&header, vec![7; bytes], &nonce, &*signer).unwrap();
    let request = BlockRequest { which: BlockSelector::Oldest, wait: false, best_effort: true };
    let results =
        [client.submit(record).await, client.fetch_block(CHANNEL, request).await.map(drop)];
    tasks.stop(TIMEOUT).await;
    results
}

async fn wait_for_access(worker: &Path, bytes: usize) {
    until("the worker can write and read", async || {
        let [written, read] = write_and_read(worker, bytes).await;
        written.and(read)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redeployed_orderers_do_not_start_a_second_chain() {
    logs::init();
    let [network, hosts] = [(); 2].map(|()| tempdir().unwrap());
    let plan = local_plan();
    let machines = generate(&plan, network.path()).unwrap();
    let deploy = async |index: usize, host: &str| {
        start_copy(&machines[index].orderer_directory, &hosts.path().join(host)).await
    };
    let has_channel =
        |host: &str| hosts.path().join(host).join("data/ledger/chains/notary").exists();
    let directory = plan.admin_directory(network.path());
    let backup = network.path().join("backup");
    directory::copy(&directory, &backup).unwrap();
    let [admin, outdated] = [directory, backup].map(|it| ClusterAdmin::open(&it).unwrap());
    let refusal =
        async |admin: &ClusterAdmin| admin.create_channel(None, TIMEOUT).await.unwrap_err();

    let orderers = [deploy(0, "a").await, deploy(1, "b").await, deploy(2, "c").await];
    admin.create_channel(None, TIMEOUT).await.unwrap();
    assert!(["a", "b", "c"].into_iter().all(has_channel));
    wait_for_access(&machines[0].worker_directory, 1).await;
    let operations = format!("127.0.0.1:{}", plan.machines[2].orderer_operations_port);
    let operations = AdminClient::new(operations, None, TIMEOUT).unwrap();
    until("the last orderer has the record", async || {
        operations.overview().await.unwrap().channels[CHANNEL].height > 1
    })
    .await;
    stop(orderers).await;

    let redeployed = [deploy(0, "new-a").await, deploy(1, "new-b").await];
    assert_contains(&refusal(&admin).await, "channel-created exists");
    assert_contains(&refusal(&outdated).await, "start all orderers");
    let majority =
        [0, 1, 1].map(|it| format!("127.0.0.1:{}", plan.machines[it].orderer_admin_port));
    let refused = outdated.create_channel(Some(&majority), TIMEOUT).await.unwrap_err();
    assert_contains(&refused, "all its 3 orderers");
    let intact = start_orderer(&hosts.path().join("c")).await;
    assert_contains(&refusal(&outdated).await, "has it");
    assert!(!has_channel("new-a") && !has_channel("new-b"));
    stop(redeployed.into_iter().chain([intact])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_worker_loses_access_to_the_channel_and_to_new_keys() {
    logs::init();
    let [network, hosts] = [(); 2].map(|()| tempdir().unwrap());
    let plan = local_plan();
    let machines = generate(&plan, network.path()).unwrap();
    let mut orderers = Vec::new();
    for (index, machine) in machines.iter().enumerate() {
        let copy = hosts.path().join(index.to_string());
        orderers.push(start_copy(&machine.orderer_directory, &copy).await);
        fs::remove_dir_all(&machine.orderer_directory).unwrap();
    }
    let admin = ClusterAdmin::open(&plan.admin_directory(network.path())).unwrap();
    admin.create_channel(None, TIMEOUT).await.unwrap();
    let worker = |number: usize| &machines[number - 1].worker_directory;
    // The first machine is down from here on.
    stop([orderers.remove(0)]).await;
    wait_for_access(worker(1), MAX_RECORD_BYTES).await;

    let (_, added) = admin.add_worker(&address("127.0.0.2")).unwrap();
    let remove = async |number| {
        let attempt = async || admin.remove_worker(number, TIMEOUT).await;
        until("the worker is removed", attempt).await
    };
    remove(1).await;
    remove(2).await;
    for removed in [worker(1), worker(2)] {
        until("the orderer rejects the removed worker", async || {
            let results = write_and_read(removed, 1).await;
            let errors = results.into_iter().filter_map(Result::err);
            let errors = errors.filter(|error| error.to_string().contains("FORBIDDEN"));
            errors.count() == 2
        })
        .await;
    }
    wait_for_access(worker(3), 1).await;
    wait_for_access(&added, 1).await;

    assert_eq!(remove(1).await.block, None);
    let refused = admin.remove_worker(3, TIMEOUT).await;
    assert!(matches!(refused, Err(GenerateError::TooFewWorkers)));
    let unknown = admin.remove_worker(9, TIMEOUT).await;
    assert!(matches!(unknown, Err(GenerateError::UnknownWorker { .. })));

    admin.add_key().unwrap();
    let counts = [worker(1), worker(2), worker(3), &added].map(|it| key_ids(it).len());
    assert_eq!(counts, [1, 1, 2, 2]);
    stop(orderers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partly_created_channel_is_completed_but_not_created_again() {
    logs::init();
    let [network, hosts] = [(); 2].map(|()| tempdir().unwrap());
    let plan = local_plan();
    let machines = generate(&plan, network.path()).unwrap();
    let admin = ClusterAdmin::open(&plan.admin_directory(network.path())).unwrap();
    let host = |name: &str| hosts.path().join(name);
    let deploy = async |index: usize, name: &str| {
        start_copy(&machines[index].orderer_directory, &host(name)).await
    };
    // The orderer with the highest address joins first, and the one with the lowest fails.
    let mut order = [0_usize, 1, 2];
    order.sort_by_key(|it| plan.machines[*it].orderer_admin_port.to_string());
    let [a, b, c] = order;
    let file = machines[a].orderer_directory.join("orderer.yaml");
    let text = fs::read_to_string(&file).unwrap();
    let limited = "ChannelParticipation:\n  MaxRequestBodySize: 1 KB";
    fs::write(&file, text.replace("ChannelParticipation:", limited)).unwrap();
    let orderers = [deploy(a, "a").await, deploy(b, "b").await, deploy(c, "c").await];
    assert_contains(&admin.create_channel(None, TIMEOUT).await.unwrap_err(), "repeat the command");
    stop(orderers).await;

    fs::write(&file, text).unwrap();
    let repaired = deploy(a, "new-a").await;
    let redeployed = [deploy(b, "new-b").await, deploy(c, "new-c").await];
    assert_contains(&admin.create_channel(None, TIMEOUT).await.unwrap_err(), "channel-started");
    stop(redeployed).await;

    let orderers = [repaired, start_orderer(&host("b")).await, start_orderer(&host("c")).await];
    admin.create_channel(None, TIMEOUT).await.unwrap();
    stop(orderers).await;
}

//! Tests the network bootstrapper: generated files, repeated runs and rejected configurations.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{CertificateAuthority, NodeKeys, SecureHash, UnixTime, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::SignedNetworkParameters;
use quorate_ledger::notary_history::Index;
use quorate_node_bootstrap::KeysChange::{Created, Kept, ServiceAdded};
use quorate_node_bootstrap::ParametersChange::{Unchanged, Updated};
use quorate_node_bootstrap::{
    BootstrapError, BootstrapOptions, BootstrapReport, ConfigurationChange, KeysChange,
    ParametersChange, ProposalOptions, bootstrap,
};
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_node_keys::load_or_create;
use quorate_node_network::map::{NetworkMap, VerifiedParameters, node_info_file};
use quorate_node_network::notary_history::Export;
use quorate_runtime::{Clock, Entropy, ManualClock};
use quorate_testkit::assert_contains;

use crate::name;

mod public_files;

const SECONDS: i64 = 1_800_000_000;

/// A temporary directory in which a network is bootstrapped.
struct NetworkDir {
    dir: tempfile::TempDir,
    clock: Clock,
    manual_clock: ManualClock,
    options: BootstrapOptions,
}

impl NetworkDir {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (clock, manual_clock) = Clock::manual(SECONDS * 1_000_000);
        Self {
            options: BootstrapOptions {
                directory: dir.path().to_owned(),
                ..BootstrapOptions::default()
            },
            dir,
            clock,
            manual_clock,
        }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    fn put(&self, file: &str, text: &str) {
        let path = self.path(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn add_node(&self, organisation: &str, port: u16, more: &str) {
        let text = configuration(organisation, port, more);
        self.put(&format!("{organisation}_node.conf"), &text);
    }

    fn with_three_nodes() -> Self {
        let fixture = Self::new();
        fixture.add_node("PartyA", 10000, DEVELOPMENT);
        fixture.add_node("PartyB", 10010, DEVELOPMENT);
        let notary = format!("{DEVELOPMENT}notary {{ validating = false }}\n");
        fixture.add_node("Notary", 10020, &notary);
        fixture
    }

    /// Advances the clock by a minute and runs the bootstrapper.
    fn run(&self) -> Result<BootstrapReport, BootstrapError> {
        self.manual_clock.advance(Duration::from_secs(60));
        bootstrap(&self.options, &self.clock, &Entropy::system())
    }

    /// Asserts that a run fails with an error that contains all `parts`, and that it adds and
    /// removes no node files.
    #[track_caller]
    fn assert_rejected(&self, parts: &[&str]) {
        let paths = || {
            let mut paths: Vec<_> = self.files().into_keys().collect();
            paths.retain(|path| !path.starts_with(self.path(".bootstrapper")));
            paths
        };
        let before = paths();
        let error = self.run().map(drop).unwrap_err();
        assert_eq!(paths(), before);
        let error = quorate_runtime::tasks::error_chain(&error);
        for part in parts {
            assert_contains(&error, part);
        }
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut dirs = vec![self.dir.path().to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                match path.is_dir() {
                    true => dirs.push(path),
                    false => drop(files.insert(path.clone(), std::fs::read(path).unwrap())),
                }
            }
        }
        files
    }

    /// Proposes a new maximum transaction size, with a deadline one day after the clock's start.
    /// Returns the proposal's epoch and hash.
    fn propose(&mut self, size: u64) -> (u32, SecureHash) {
        self.options.max_transaction_size = Some(size);
        self.options.proposal = Some(ProposalOptions {
            description: "Smaller transactions".to_owned(),
            update_deadline: Timestamp::from_seconds(SECONDS + 86_400),
        });
        let report = self.run().unwrap();
        self.options.proposal = None;
        self.options.max_transaction_size = None;
        match report.parameters_change {
            ParametersChange::Proposed { epoch, hash } => (epoch, hash),
            _ => panic!("{report}"),
        }
    }

    /// Deletes every copy of a node's node info file.
    fn remove_node_infos(&self, organisation: &str) {
        let file = node_info_file(&name(organisation));
        for path in self.files().into_keys() {
            if path.ends_with(&file) {
                std::fs::remove_file(path).unwrap();
            }
        }
    }

    /// Loads a node's keys and network map, as node startup does.
    fn start(&self, directory: &str) -> NetworkMap {
        self.start_with_keys(directory).0
    }

    fn start_with_keys(&self, directory: &str) -> (NetworkMap, NodeKeys) {
        let directory = self.path(directory);
        let configuration =
            NodeConfiguration::load(&directory, None, &LoadOptions::default()).unwrap();
        let now = UnixTime(self.clock.now_seconds());
        let keys = load_or_create(&configuration.key_options(), now).unwrap();
        let own = configuration.local_node_info(&keys);
        let map = NetworkMap::load(
            &directory,
            &configuration.parameters_directory,
            &own,
            self.clock.clone(),
        )
        .unwrap();
        assert!(!map.own().written, "the bootstrapper must already have written the node info");
        (map, keys)
    }

    fn parameters_hash(&self, directory: &str) -> SecureHash {
        self.start(directory).snapshot().parameters_hash()
    }

    fn parties(&self, directory: &str) -> Vec<String> {
        let network = self.start(directory).snapshot();
        let names = network.parties().map(|party| party.name.organisation().to_owned());
        names.collect()
    }
}

const DEVELOPMENT: &str = "devMode = true\n";
const PRODUCTION: &str =
    "keyStorePassword = \"a long secret\", trustStorePassword = \"and another one\"\n";

fn configuration(organisation: &str, port: u16, more: &str) -> String {
    format!(
        "myLegalName = \"O={organisation}, L=London, C=GB\"\n\
         p2pAddress = \"localhost:{port}\"\n\
         rpcSettings {{ address = \"localhost:{}\" }}\n\
         {more}",
        port + 1
    )
}

fn assert_keys(report: &BootstrapReport, expected: &[KeysChange]) {
    let keys: Vec<_> = report.nodes.iter().map(|node| node.keys).collect();
    assert_eq!(keys, expected, "{report}");
}

#[track_caller]
fn assert_warning(report: &BootstrapReport, part: &str) {
    let mut warnings = report.warnings.iter();
    assert!(warnings.any(|warning| warning.contains(part)), "{report}");
}

/// The database that the workers of a notary share.
const SHARED_DATABASE: &str =
    "jpa.dataSourceProperties.dataSource.url = \"jdbc:postgresql://127.0.0.1/notary\"";

#[test]
fn three_configurations_become_a_network() {
    let fixture = NetworkDir::with_three_nodes();
    let report = fixture.run().unwrap();
    assert!(report.development);
    assert_keys(&report, &[Created; 3]);
    assert_eq!(report.parameters_change, ParametersChange::Created);
    assert_eq!(report.parameters.epoch, 1);
    assert_contains(&report, "INSECURE");
    assert!(!fixture.path("PartyA_node.conf").exists());
    for node in ["PartyA", "PartyB", "Notary"] {
        assert!(fixture.path(node).join("node.conf").is_file());
        let map = fixture.start(node);
        let network = map.snapshot();
        assert_eq!(fixture.parties(node), ["Notary", "PartyA", "PartyB"]);
        assert_eq!(network.parameters_hash(), report.parameters_hash);
        assert_eq!(network.notaries().len(), 1);
        let notary = &network.notaries()[0].identity;
        assert_eq!(notary, network.party(&name("Notary")).unwrap());
        let is_notary = network.own().parties().any(|own| own == *notary);
        assert_eq!(is_notary, node == "Notary");
    }

    // A second run changes no files.
    let before = fixture.files();
    let report = fixture.run().unwrap();
    assert_keys(&report, &[Kept; 3]);
    assert_eq!(report.parameters_change, Unchanged);
    assert_eq!(fixture.files(), before);
}

#[test]
fn directories_are_named_after_the_files() {
    let fixture = NetworkDir::new();
    let london = |port| configuration("PartyA", port, DEVELOPMENT);
    let leeds = london(10010).replace("L=London", "L=Leeds");
    fixture.put("PartyA_node.conf", &london(10000));
    fixture.put("PartyA Leeds_node.conf", &leeds);
    fixture.run().unwrap();
    for (directory, locality) in [("PartyA", "London"), ("PartyA Leeds", "Leeds")] {
        let network = fixture.start(directory).snapshot();
        let mut own = network.own().parties();
        assert!(own.any(|party| party.name.locality() == locality));
    }

    // An existing node keeps its directory.
    fixture.put("moved_node.conf", &london(10020));
    fixture.run().unwrap();
    assert!(!fixture.path("moved").exists());
    let network = fixture.start("PartyA Leeds").snapshot();
    assert_eq!(network.addresses(&name("PartyA"))[0].port, 10020);
}

#[test]
#[ignore = "full tier: runs the bootstrapper many times"]
fn adding_node_keeps_existing_identities() {
    let mut fixture = NetworkDir::with_three_nodes();
    let first = fixture.run().unwrap();
    let party_a_identity = |report: &BootstrapReport| {
        let mut nodes = report.nodes.iter();
        let node = nodes.find(|node| node.name == name("PartyA"));
        let directory = node.unwrap().directory.join("certificates");
        let keys = NodeKeys::load(&directory, "cordacadevpass", "trustpass");
        keys.unwrap().party()
    };
    fixture.add_node("PartyC", 10030, DEVELOPMENT);
    let second = fixture.run().unwrap();
    assert_keys(&second, &[Kept, Kept, Kept, Created]);
    assert_eq!(party_a_identity(&second), party_a_identity(&first));
    assert_eq!(second.parameters_change, Unchanged);
    let all = ["Notary", "PartyA", "PartyB", "PartyC"];
    assert_eq!(fixture.parties("PartyA"), all);
    assert_eq!(fixture.parties("PartyC"), all);

    // Add a second notary and change a party's address.
    let notary = format!("{DEVELOPMENT}notary {{ validating = true }}\n");
    fixture.add_node("Notary2", 10040, &notary);
    fixture.add_node("PartyA", 10050, DEVELOPMENT);
    let third = fixture.run().unwrap();
    assert_eq!(third.parameters_change, Updated { from_epoch: 1 });
    assert_eq!(third.parameters.epoch, 2);
    assert!(third.parameters.modified_time > first.parameters.modified_time);
    assert_eq!(third.parameters.notaries.len(), 2);
    let party_a = third.nodes.iter().find(|node| node.name == name("PartyA"));
    let party_a = party_a.unwrap();
    assert_eq!(party_a.configuration, ConfigurationChange::Replaced);
    assert!(party_a.node_info_changed);
    assert_eq!(party_a_identity(&third), party_a_identity(&first));
    let network = fixture.start("PartyB").snapshot();
    assert_eq!(network.addresses(&name("PartyA"))[0].port, 10050);
    assert_eq!(network.parameters().epoch, 2);

    // An option stays in effect until it is overridden.
    fixture.options.max_transaction_size = Some(100_000);
    assert_eq!(fixture.run().unwrap().parameters.epoch, 3);
    fixture.options.max_transaction_size = None;
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters.epoch, 3);
    assert_eq!(report.parameters.max_transaction_size, 100_000);

    // Removing a notary produces a warning.
    std::fs::remove_dir_all(fixture.path("Notary2")).unwrap();
    let mut empty = Index::new(third.parameters.notaries[1].identity.clone());
    empty.members.extend(third.nodes.iter().map(|node| node.name.clone()));
    fixture.options.notary_histories =
        vec![Export::finish(&fixture.path("history"), &empty).unwrap()];
    let report = fixture.run().unwrap();
    fixture.options.notary_histories.clear();
    assert_eq!(report.parameters.epoch, 4);
    assert_warning(&report, "O=Notary2");
    // The removed notary is listed as a former notary until it is distrusted.
    let left = &third.parameters.notaries[1].identity;
    assert_eq!(left.name, name("Notary2"));
    let network = fixture.start("PartyB").snapshot();
    let parameters = network.parameters();
    assert!(!parameters.is_notary(left) && parameters.is_or_was_notary(left));
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters.epoch, 4);
    assert_contains(&report, "former notary: O=Notary2,");
    // Simulate a stolen notary key: the replacement notary has the same name.
    fixture.remove_node_infos("Notary2");
    fixture.add_node("Notary2", 10040, &notary);
    assert_eq!(fixture.run().unwrap().parameters.epoch, 5);
    fixture.options.distrusted_notaries = vec!["notary".parse().unwrap(), name("Notary2").into()];
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters.epoch, 6);
    assert!(!report.parameters.is_or_was_notary(left));
    assert!(report.parameters.notary(&left.name).is_some());
    let no_effect = |warning: &&String| warning.contains("has no effect");
    let no_effect: Vec<_> = report.warnings.iter().filter(no_effect).collect();
    assert!(matches!(no_effect[..], [only] if only.contains("O=Notary,")), "{report}");
}

#[test]
fn notary_leaves_only_with_its_history_and_never_returns() {
    let mut fixture = NetworkDir::new();
    fixture.add_node("PartyA", 10000, DEVELOPMENT);
    fixture.add_node("Notary", 10020, &format!("{DEVELOPMENT}notary.validating = false"));
    let mut index = Index::new(fixture.run().unwrap().parameters.notaries[0].identity.clone());
    index.members.insert(name("PartyA"));
    let away = tempfile::tempdir().unwrap();
    let history = Export::finish(away.path(), &index).unwrap();
    fixture.options.notary_histories = vec![history.clone()];
    fixture.assert_rejected(&["also remove that notary"]);

    fixture.options.notary_histories.clear();
    std::fs::rename(fixture.path("Notary"), away.path().join("Notary")).unwrap();
    fixture.assert_rejected(&["O=Notary,", "quorate notary retire"]);
    fixture.options.notary_histories = vec![history];
    assert_eq!(fixture.run().unwrap().parameters.former_notaries[0].history, index.digest());

    fixture.options.notary_histories.clear();
    fixture.add_node("PartyB", 10010, DEVELOPMENT);
    assert_eq!(fixture.run().unwrap().parameters_change, Unchanged);
    assert!(fixture.path(&format!("PartyB/notary-histories/{}", index.digest())).exists());
    std::fs::rename(away.path().join("Notary"), fixture.path("Notary")).unwrap();
    fixture.assert_rejected(&["retired for ever"]);
}

#[test]
fn proposed_parameters_apply_only_where_accepted() {
    let mut fixture = NetworkDir::with_three_nodes();
    let first = fixture.run().unwrap();
    let (epoch, hash) = fixture.propose(100_000);
    assert_eq!(epoch, 2);

    let mut a = fixture.start("PartyA");
    let mut b = fixture.start("PartyB");
    for map in [&mut a, &mut b] {
        assert!(map.poll());
        let proposal = Arc::clone(map.snapshot().proposed_parameters().unwrap());
        assert_eq!(proposal.hash(), hash);
        assert_eq!(proposal.update.description, "Smaller transactions");
        assert_eq!(map.snapshot().parameters_hash(), first.parameters_hash);
    }
    let proposal = a.snapshot().proposed_parameters().cloned().unwrap();
    a.agreed().send_replace(Some(Arc::new(VerifiedParameters {
        signed: proposal.update.parameters.clone(),
        parameters: proposal.parameters.clone(),
    })));
    assert!(a.poll());
    assert_eq!(a.snapshot().parameters_hash(), hash);
    assert_eq!(a.snapshot().parameters().max_transaction_size, 100_000);
    assert_eq!(a.snapshot().proposed_parameters(), None);
    assert!(!b.poll(), "PartyB has not accepted the proposal");
    // Accepted parameters survive a restart.
    assert_eq!(fixture.parameters_hash("PartyA"), hash);
    assert_eq!(fixture.parameters_hash("PartyB"), first.parameters_hash);
}

#[test]
fn proposed_notary_is_known_but_a_member_is_not() {
    let mut fixture = NetworkDir::with_three_nodes();
    fixture.run().unwrap();
    fixture.add_node("Notary2", 10030, &format!("{DEVELOPMENT}notary.validating = false"));
    fixture.propose(100_000);
    let mut map = fixture.start("PartyA");
    map.poll();
    let network = map.snapshot();
    let party = |organisation| network.party(&name(organisation)).unwrap();
    assert!(!network.parameters().is_notary(party("Notary2")));
    let known = ["Notary", "Notary2", "PartyB"].map(|it| network.is_known_notary(party(it)));
    assert_eq!(known, [true, true, false]);
}

#[test]
#[ignore = "full tier: runs the bootstrapper many times"]
fn proposal_lasts_until_deadline_or_next_change() {
    let mut fixture = NetworkDir::with_three_nodes();
    fixture.run().unwrap();
    let first = fixture.propose(100_000);
    // Repeating a proposal does not create a new one that nodes would have to accept again.
    assert_eq!(fixture.propose(100_000), first);
    // A node that joins later also receives the proposal.
    fixture.add_node("PartyC", 10030, DEVELOPMENT);
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters.epoch, 1);
    let withdrawn = |report: &BootstrapReport, epoch: &str| {
        let mentions = |warning: &String| warning.contains(epoch) && warning.contains("withdrawn");
        report.warnings.iter().any(mentions)
    };
    assert!(!withdrawn(&report, ""), "{report}");
    let mut c = fixture.start("PartyC");
    c.poll();
    assert_eq!(c.snapshot().proposed_parameters().unwrap().hash(), first.1);

    // A new proposal replaces the pending one, and an immediate change withdraws the new proposal.
    assert_eq!(fixture.propose(200_000).0, 3);
    fixture.options.event_horizon_days = Some(31);
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters.epoch, 4);
    assert!(report.parameters.max_transaction_size > 200_000);
    assert!(withdrawn(&report, "epoch 3"), "{report}");

    // After the deadline, the proposed parameters take effect and are the base for later changes.
    assert_eq!(fixture.propose(300_000).0, 5);
    fixture.manual_clock.advance(Duration::from_secs(86_400));
    fixture.options.event_horizon_days = Some(32);
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters_change, Updated { from_epoch: 5 });
    assert_eq!(report.parameters.epoch, 6);
    assert_eq!(report.parameters.max_transaction_size, 300_000);
}

#[test]
fn production_network_has_own_ca() {
    let fixture = NetworkDir::new();
    let service = "O=Notary Service, L=London, C=GB";
    let notary = format!(
        "{PRODUCTION}notary {{ validating = false, serviceLegalName = \"{service}\", \
         {SHARED_DATABASE} }}\n"
    );
    fixture.add_node("PartyA", 10000, PRODUCTION);
    fixture.add_node("Worker1", 10010, &notary);
    let first = fixture.run().unwrap();
    assert!(!first.development);
    assert!(!CertificateAuthority::is_development_root(&first.root));
    assert_warning(&first, "authority.json");
    #[cfg(unix)]
    for file in ["authority.json", "authority.password"] {
        use std::os::unix::fs::PermissionsExt;
        let metadata = std::fs::metadata(fixture.path(".bootstrapper").join(file)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }

    // A second notary worker gets the same service key. The network parameters do not change.
    fixture.add_node("Worker2", 10020, &notary);
    let second = fixture.run().unwrap();
    assert_eq!(second.root, first.root);
    assert_eq!(second.parameters_change, Unchanged);
    let network = fixture.start("PartyA").snapshot();
    let service: X500Name = service.parse().unwrap();
    let workers = [name("Worker1"), name("Worker2")];
    assert_eq!(network.serving_nodes(&service), workers);
    let notary_of_both = &second.parameters.notaries[0].identity;
    assert_eq!(network.party(&service), Some(notary_of_both));
    let worker = fixture.start("Worker2").snapshot();
    assert!(worker.own().parties().any(|own| own == *notary_of_both));

    // An existing node becomes a notary worker and keeps its identity.
    fixture.add_node("PartyA", 10000, &notary);
    let third = fixture.run().unwrap();
    assert_keys(&third, &[ServiceAdded, Kept, Kept]);
    let network = fixture.start("Worker1").snapshot();
    assert_eq!(network.serving_nodes(&service).len(), 3);

    // Nodes cannot be added without the CA.
    std::fs::rename(fixture.path(".bootstrapper"), fixture.path(".away")).unwrap();
    fixture.add_node("PartyB", 10030, PRODUCTION);
    fixture.assert_rejected(&["restore the CA's directory"]);
}

#[test]
#[ignore = "full tier: runs the bootstrapper four times"]
fn added_notaries_do_not_replace_the_default() {
    let fixture = NetworkDir::with_three_nodes();
    fixture.run().unwrap();
    let notary = format!("{DEVELOPMENT}notary {{ validating = false }}\n");
    for (organisation, port) in [("Beta", 10030), ("Alpha", 10040)] {
        fixture.add_node(organisation, port, &notary);
        fixture.run().unwrap();
    }
    assert_eq!(fixture.run().unwrap().parameters_change, Unchanged);
    let network = fixture.start("PartyA").snapshot();
    let notaries = network.notaries().iter();
    let names: Vec<_> = notaries.map(|notary| notary.identity.name.clone()).collect();
    assert_eq!(names, ["Notary", "Beta", "Alpha"].map(name));
}

#[test]
fn interrupted_bootstrap_is_completed() {
    let fixture = NetworkDir::with_three_nodes();
    fixture.run().unwrap();
    // Simulate an interruption: PartyA's keys are incomplete, and PartyB has only its
    // configuration.
    std::fs::remove_file(fixture.path("PartyA/certificates/nodekeystore.json")).unwrap();
    std::fs::remove_file(fixture.path("PartyA/network-parameters")).unwrap();
    for dir in ["PartyB/certificates", "PartyB/additional-node-infos"] {
        std::fs::remove_dir_all(fixture.path(dir)).unwrap();
    }
    // Node infos are written only after the keys.
    fixture.remove_node_infos("PartyA");
    fixture.remove_node_infos("PartyB");
    let report = fixture.run().unwrap();
    assert_keys(&report, &[Kept, Created, Created]);
    assert_eq!(report.parameters_change, Unchanged);
    for node in ["PartyA", "PartyB", "Notary"] {
        assert_eq!(fixture.parties(node), ["Notary", "PartyA", "PartyB"]);
    }
}

#[test]
fn used_identity_is_not_replaced() {
    let fixture = NetworkDir::with_three_nodes();
    fixture.run().unwrap();
    let notary = fixture.path("Notary/certificates");
    let away = fixture.path("Notary/away");
    std::fs::rename(&notary, &away).unwrap();

    let remove_own_info = |node| {
        std::fs::remove_file(fixture.path(node).join(node_info_file(&name(node)))).unwrap();
    };
    remove_own_info("Notary");

    // A notary's key is never replaced, because its states cannot be spent without that key.
    fixture.assert_rejected(&["O=Notary,", "restore the certificates directory"]);
    std::fs::create_dir(&notary).unwrap();
    for file in ["nodekeystore.json", "sslkeystore.json", "truststore.json"] {
        std::fs::copy(away.join(file), notary.join(file)).unwrap();
    }
    fixture.run().unwrap();

    // A party's database shows that its identity was used.
    std::fs::remove_dir_all(fixture.path("PartyA/certificates")).unwrap();
    remove_own_info("PartyA");
    fixture.put("PartyA/persistence.db", "what a node writes");
    fixture.assert_rejected(&["O=PartyA,", "PartyA/persistence.db"]);
    std::fs::remove_file(fixture.path("PartyA/persistence.db")).unwrap();

    // If the database is elsewhere, the node infos held by other nodes show that the identity was
    // used.
    let file = node_info_file(&name("PartyA"));
    fixture.assert_rejected(&["O=PartyA,", &file]);
    fixture.remove_node_infos("PartyA");
    assert_keys(&fixture.run().unwrap(), &[Kept, Created, Kept]);
}

#[test]
fn corrupt_or_divergent_parameters_are_repaired() {
    let fixture = NetworkDir::with_three_nodes();
    let first = fixture.run().unwrap();
    let file = fixture.path("PartyA/network-parameters");
    std::fs::write(&file, b"damaged").unwrap();
    let report = fixture.run().unwrap();
    assert_warning(&report, "PartyA");
    assert_eq!(report.parameters_hash, first.parameters_hash);
    assert_eq!(report.parameters_change, Unchanged);

    let mut other = first.parameters.clone();
    other.event_horizon_days += 1;
    let ca = CertificateAuthority::development();
    let signed = SignedNetworkParameters::sign(&other, ca.network_map()).unwrap();
    std::fs::write(&file, signed.encode()).unwrap();
    let report = fixture.run().unwrap();
    assert_eq!(report.parameters.epoch, 2);
    for node in ["PartyA", "PartyB", "Notary"] {
        assert_eq!(fixture.parameters_hash(node), report.parameters_hash);
    }
}

#[test]
fn parameters_without_a_usable_copy_are_not_replaced() {
    let fixture = NetworkDir::with_three_nodes();
    fixture.run().unwrap();
    for path in fixture.files().into_keys().filter(|path| path.ends_with("network-parameters")) {
        std::fs::write(path, b"another format").unwrap();
    }
    let before = fixture.files();
    fixture.assert_rejected(&["no copy of the existing network parameters"]);
    assert_eq!(fixture.files(), before);
}

#[test]
fn nodes_share_a_port_only_if_they_listen_on_different_loopback_addresses() {
    let fixture = NetworkDir::new();
    let put_nodes = |keys: &[&str]| {
        for (name, port, host) in [("One", 10000, "127.77.1.1"), ("Two", 10010, "127.77.3.1")] {
            let lines = keys.iter().map(|key| format!("{key} = \"{host}:10002\"\n"));
            let more = DEVELOPMENT.to_owned() + &String::from_iter(lines);
            let text = configuration(name, port, &more);
            fixture.put(&format!("{name}_node.conf"), &text);
        }
    };
    // By default, a node listens on all addresses.
    put_nodes(&["p2pAddress"]);
    fixture.assert_rejected(&["messagingServerAddress", "10002"]);
    put_nodes(&["p2pAddress", "messagingServerAddress"]);
    fixture.run().unwrap();
}

#[test]
fn invalid_network_is_rejected_before_writing() {
    let assert_rejected = |files: &[(&str, String)], words: &[&str]| {
        let fixture = NetworkDir::new();
        for (file, text) in files {
            fixture.put(file, text);
        }
        fixture.assert_rejected(words);
    };
    let assert_pair_rejected = |x: String, y: String, words: &[&str]| {
        assert_rejected(&[("x_node.conf", x), ("y_node.conf", y)], words);
    };
    let party = |port, more: &str| configuration("PartyA", port, &format!("{DEVELOPMENT}{more}"));
    let other = |port, more: &str| configuration("PartyB", port, &format!("{DEVELOPMENT}{more}"));

    assert_rejected(&[("readme.txt", String::new())], &["one *_node.conf file for each node"]);
    assert_pair_rejected(
        party(10000, ""),
        party(10010, ""),
        &["x_node.conf", "y_node.conf", "same myLegalName"],
    );
    assert_pair_rejected(
        party(10000, ""),
        "devMode = true\np2pAddress = [".into(),
        &["y_node.conf", ":2:"],
    );
    assert_rejected(
        &[("x_node.conf", party(10000, "myLegalNme = x\n"))],
        &["x_node.conf", ":5:14", "myLegalNme"],
    );
    assert_rejected(
        &[("x/node.conf", party(10000, "")), ("x_node.conf", other(10010, ""))],
        &["O=PartyA", "O=PartyB", "give that file another name"],
    );
    assert_pair_rejected(
        party(10000, ""),
        other(10001, ""),
        &["PartyA", "PartyB", "p2pAddress", "rpcSettings.address", "localhost:10001"],
    );
    assert_pair_rejected(
        party(10000, "webAddress = \"0.0.0.0:20000\"\n"),
        other(10010, "webAddress = \"127.0.0.1:20000\"\n"),
        &["webAddress", "20000"],
    );
    let member = |validating| {
        format!(
            "notary {{ validating = {validating}, \
             serviceLegalName = \"O=Service, L=London, C=GB\", {SHARED_DATABASE} }}\n"
        )
    };
    assert_pair_rejected(
        party(10000, &member(true)),
        other(10010, &member(false)),
        &["only one of them is validating"],
    );
    let unshared =
        "notary { validating = false, serviceLegalName = \"O=Service, L=London, C=GB\" }\n";
    assert_pair_rejected(
        party(10000, unshared),
        other(10010, unshared),
        &["do not share a database", "notary.jpa.dataSourceProperties"],
    );
    let name_clash =
        "notary { validating = false, serviceLegalName = \"O=PartyA, L=London, C=GB\" }\n";
    assert_pair_rejected(party(10000, ""), other(10010, name_clash), &["named like the node"]);
}

#[test]
fn invalid_options_and_foreign_keys_are_rejected() {
    let mut fixture = NetworkDir::with_three_nodes();
    fixture.options.max_message_size = Some(1 << 40);
    fixture.assert_rejected(&["maxMessageSize"]);
    fixture.options.max_message_size = None;
    fixture.options.minimum_platform_version = Some(1_000);
    fixture.assert_rejected(&["platform version 1000"]);
    fixture.options.minimum_platform_version = None;
    fixture.options.proposal = Some(ProposalOptions {
        description: String::new(),
        update_deadline: Timestamp::from_seconds(SECONDS),
    });
    fixture.assert_rejected(&["has passed"]);
    fixture.options.proposal = None;
    fixture.run().unwrap();

    // A production node cannot join a development network.
    fixture.add_node("PartyR", 10090, PRODUCTION);
    fixture.assert_rejected(&["PartyR", "devMode = false"]);
    std::fs::remove_file(fixture.path("PartyR_node.conf")).unwrap();

    // Keys of another network.
    let other = NetworkDir::new();
    other.add_node("PartyC", 10030, PRODUCTION);
    other.run().unwrap();
    let copy = |file: &str| {
        let target = fixture.path(file);
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(other.path(file), target).unwrap();
    };
    copy("PartyC/node.conf");
    for file in ["nodekeystore.json", "sslkeystore.json", "truststore.json"] {
        copy(&format!("PartyC/certificates/{file}"));
    }
    fixture.assert_rejected(&["different networks"]);
    std::fs::remove_dir_all(fixture.path("PartyC")).unwrap();

    // Keys with a different password, then keys for a different name.
    let wrong_password = "devMode = true, keyStorePassword = \"wrong\"\n";
    let conf = configuration("PartyA", 10000, wrong_password);
    fixture.put("PartyA/node.conf", &conf);
    fixture.assert_rejected(&["PartyA", "wrong password for the key store"]);
    let conf = configuration("PartyZ", 10000, DEVELOPMENT);
    fixture.put("PartyA/node.conf", &conf);
    fixture.assert_rejected(&["configured \"PartyZ\""]);
    assert!(fixture.path("PartyA/certificates").is_dir());
}

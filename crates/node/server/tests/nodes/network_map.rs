//! Tests how the network map loads and rejects node infos and network parameters, at startup and at
//! runtime.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::FlowTimeout;
use quorate_identity::{
    CertRole, Certificate, CertificateAuthority, CertificatePath, Identity, KeyPair, NodeKeys,
    Party, SecureHash, SignatureScheme, SigningKey, UnixTime, X500Name,
};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{
    NetworkHostAndPort, NetworkParameters, NodeInfo, NotaryInfo, PartyAndCertificate,
    SignedNetworkParameters, SignedNodeInfo,
};
use quorate_node_network::map::{
    LocalNodeInfo, NetworkMap, NetworkMapError, NetworkSnapshot, node_info_file,
};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, ManualClock, Tasks};
use quorate_testkit::assert_contains;
use quorate_testkit::log_capture::LogCapture;
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, KeyUsagePurpose};

use crate::name;

const SECONDS: i64 = 1_800_000_000;
const NOW: UnixTime = UnixTime(SECONDS);
const TIMEOUT: Duration = Duration::from_secs(20);

fn generate_ca(organisation: &str) -> CertificateAuthority {
    CertificateAuthority::generate(&name(organisation), SignatureScheme::Ed25519, NOW).unwrap()
}

fn generate_keys(ca: &CertificateAuthority, organisation: &str, now: UnixTime) -> NodeKeys {
    NodeKeys::generate(ca, &name(organisation), SignatureScheme::Ed25519, now).unwrap()
}

fn address(port: u16) -> NetworkHostAndPort {
    NetworkHostAndPort::new("localhost", port).unwrap()
}

/// The directory, keys, CA and clock of a node called PartyA.
struct Fixture {
    directory: tempfile::TempDir,
    ca: CertificateAuthority,
    keys: NodeKeys,
    addresses: Vec<NetworkHostAndPort>,
    clock: Clock,
    manual_clock: ManualClock,
}

impl Fixture {
    fn new() -> Self {
        let ca = generate_ca("Some Network");
        let (clock, manual_clock) = Clock::manual(SECONDS * 1_000_000);
        let fixture = Self {
            directory: tempfile::tempdir().unwrap(),
            keys: generate_keys(&ca, "PartyA", NOW),
            ca,
            addresses: vec![address(10002)],
            clock,
            manual_clock,
        };
        fixture.put_parameters(&fixture.parameters(Vec::new()));
        fixture
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn node_info_dir(&self) -> PathBuf {
        self.path().join("additional-node-infos")
    }

    fn local(&self) -> LocalNodeInfo<'_> {
        LocalNodeInfo {
            keys: &self.keys,
            addresses: &self.addresses,
            provides_notary_service: true,
        }
    }

    fn load(&self) -> Result<NetworkMap, NetworkMapError> {
        NetworkMap::load(self.path(), self.path(), &self.local(), self.clock.clone())
    }

    fn set_time(&self, time: UnixTime) {
        self.manual_clock.set_wall_micros(time.0 * 1_000_000);
    }

    fn load_error(&self) -> String {
        error_chain(&self.load().map(drop).unwrap_err())
    }

    fn parameters(&self, notaries: Vec<NotaryInfo>) -> NetworkParameters {
        NetworkParameters::initial(notaries, Timestamp::from_seconds(SECONDS))
    }

    fn put_parameters(&self, parameters: &NetworkParameters) {
        self.put_parameter_bytes(&sign(parameters, self.ca.network_map()));
    }

    fn put_parameter_bytes(&self, bytes: &[u8]) {
        replace(&self.path().join("network-parameters"), bytes);
    }

    fn put(&self, file: &str, bytes: &[u8]) -> PathBuf {
        std::fs::create_dir_all(self.node_info_dir()).unwrap();
        let path = self.node_info_dir().join(file);
        replace(&path, bytes);
        path
    }

    fn put_node(&self, node: &Node, serial: u64) -> PathBuf {
        self.put(&node_info_file(&node.name), &node.signed(serial).encode())
    }

    fn node(&self, organisation: &str, port: u16) -> Node {
        Node::new(&self.ca, organisation, port)
    }

    /// Returns a node that `organisation`'s own node CA has certified as an organisational unit.
    fn unit(&self, organisation: &str, unit: &str) -> Node {
        let key = || rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let member = key();
        let own = key();
        let [member_key, own_key] =
            [&member, &own].map(|key| KeyPair::from_pkcs8(key.serialized_der()).unwrap());
        let role = CertRole::NodeCa;
        let member_name = name(organisation);
        let issuer_path = self.ca.certify(role, &member_name, member_key.public(), NOW).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for (attribute, value) in [
            (DnType::CountryName, "GB"),
            (DnType::LocalityName, "London"),
            (DnType::OrganizationName, organisation),
            (DnType::OrganizationalUnitName, unit),
        ] {
            params.distinguished_name.push(attribute, value);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.custom_extensions = vec![CustomExtension::from_oid_content(
            &[1, 3, 6, 1, 4, 1, 50530, 1, 1],
            vec![2, 1, CertRole::LegalIdentity.number()],
        )];
        let issuer = rcgen::Issuer::from_ca_cert_der(issuer_path.leaf().der(), member).unwrap();
        let certificate = params.signed_by(&own, &issuer).unwrap();
        let mut path = vec![Certificate::from_der(certificate.der()).unwrap()];
        path.extend_from_slice(issuer_path.certificates());
        let identity = Identity::new(own_key, CertificatePath::new(path).unwrap()).unwrap();
        Node::with_identity(&identity, 10012)
    }

    fn service(&self, organisation: &str) -> Identity {
        self.ca.service_identity(&name(organisation), SignatureScheme::Ed25519, NOW).unwrap()
    }
}

fn sign(parameters: &NetworkParameters, signer: &Identity) -> Vec<u8> {
    let signed = SignedNetworkParameters::sign(parameters, signer);
    signed.unwrap().encode()
}

/// Replaces a file atomically.
fn replace(path: &Path, bytes: &[u8]) {
    let temporary = path.with_extension("part");
    std::fs::write(&temporary, bytes).unwrap();
    std::fs::rename(&temporary, path).unwrap();
}

struct Node {
    name: X500Name,
    identities: Vec<Identity>,
    addresses: Vec<NetworkHostAndPort>,
    platform_version: u32,
}

impl Node {
    fn new(ca: &CertificateAuthority, organisation: &str, port: u16) -> Self {
        Self::with_identity(generate_keys(ca, organisation, NOW).legal_identity(), port)
    }

    fn with_identity(identity: &Identity, port: u16) -> Self {
        Self {
            name: identity.name().clone(),
            identities: vec![identity.clone()],
            addresses: vec![address(port)],
            platform_version: 1,
        }
    }

    fn with_service(mut self, service: &Identity) -> Self {
        self.identities.push(service.clone());
        self
    }

    fn party(&self) -> Party {
        self.identities[0].party()
    }

    fn signed(&self, serial: u64) -> SignedNodeInfo {
        let identities = self.identities.iter().map(PartyAndCertificate::from);
        let info = NodeInfo {
            addresses: self.addresses.clone(),
            identities: identities.collect(),
            platform_version: self.platform_version,
            serial,
        };
        let keys: Vec<&SigningKey> = self.identities.iter().map(Identity::key).collect();
        SignedNodeInfo::sign(&info, &keys).unwrap()
    }
}

fn names(snapshot: &NetworkSnapshot) -> Vec<String> {
    snapshot.nodes().map(|info| info.identities[0].name().organisation().to_owned()).collect()
}

/// Runs `work` and returns its result and the number of warnings that it logged.
fn count_warnings<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let capture = LogCapture::start(|metadata| *metadata.level() <= tracing::Level::WARN);
    (work(), capture.take().len())
}

#[test]
fn parties_services_and_addresses_are_learnt_from_files() {
    let fixture = Fixture::new();
    let service = fixture.service("Notary Service");
    let party_b = fixture.node("PartyB", 10012);
    let mut worker_1 = fixture.node("Worker1", 10022).with_service(&service);
    worker_1.addresses.push(address(10023));
    let worker_2 = fixture.node("Worker2", 10032).with_service(&service);
    let notary = NotaryInfo { identity: service.party(), validating: true };
    fixture.put_parameters(&fixture.parameters(vec![notary.clone()]));
    for node in [&party_b, &worker_1, &worker_2] {
        fixture.put_node(node, 1);
    }
    fixture.put("readme.txt", b"not a node info");
    let (map, warnings) = count_warnings(|| fixture.load().unwrap());
    assert_eq!(warnings, 0);
    let network = map.snapshot();

    assert_eq!(names(&network), ["PartyA", "PartyB", "Worker1", "Worker2"]);
    assert_eq!(network.party(&party_b.name), Some(&party_b.party()));
    assert_eq!(network.party(&name("Notary Service")), Some(&service.party()));
    assert_eq!(network.party(&name("Nobody")), None);
    let ports = |name: &X500Name| -> Vec<u16> {
        let addresses = network.addresses(name);
        addresses.iter().map(|address| address.port).collect()
    };
    assert_eq!(ports(&party_b.name), [10012]);
    assert_eq!(ports(&name("Nobody")), [0_u16; 0]);
    let mut service_ports = ports(service.name());
    assert_eq!(service_ports.pop(), Some(10023), "second addresses come last");
    service_ports.sort_unstable();
    assert_eq!(service_ports, [10022, 10032]);

    let workers = [worker_1.name.clone(), worker_2.name.clone()];
    assert_eq!(network.serving_nodes(service.name()), workers);
    assert_eq!(network.serving_nodes(&party_b.name), std::slice::from_ref(&party_b.name));
    assert!(network.can_act_for(&worker_1.name, service.name()));
    assert!(network.can_act_for(&party_b.name, &party_b.name));
    assert!(!network.can_act_for(&party_b.name, service.name()));
    assert!(!network.can_act_for(&party_b.name, &worker_1.name));
    assert!(!network.can_act_for(service.name(), service.name()));

    let codes = BTreeMap::from([("cash.Cash".to_owned(), SecureHash::ZERO)]);
    let view = network.network_view(codes.clone(), FlowTimeout::default());
    assert_eq!(view.me, fixture.keys.party());
    assert_eq!(view.notaries, [notary]);
    assert_eq!(view.parameters, Some(network.parameters().hash()));
    assert_eq!(view.contracts, codes);
    assert!(view.parties.contains_key(service.name()));
}

#[test]
fn own_node_info_is_written_only_when_changed() {
    let mut fixture = Fixture::new();
    let file = fixture.path().join(node_info_file(&name("PartyA")));
    let first = fixture.load().unwrap().own().clone();
    assert!(first.written);
    assert_eq!(first.path, file);
    let bytes = std::fs::read(&file).unwrap();
    let signed = SignedNodeInfo::decode(&bytes).unwrap();
    assert_eq!(signed.verify(&fixture.ca.trust(), NOW).unwrap(), first.info);

    fixture.manual_clock.advance(Duration::from_secs(60));
    let again = fixture.load().unwrap().own().clone();
    assert!(!again.written);
    assert_eq!(std::fs::read(&file).unwrap(), bytes);

    fixture.addresses.push(address(20002));
    assert!(fixture.load().unwrap().snapshot().address_conflict().is_some());
    assert_eq!(std::fs::read(&file).unwrap(), bytes);
    let announce = |fixture: &Fixture| {
        let now = Timestamp::from_micros(fixture.clock.now_micros());
        fixture.local().announce(fixture.path(), now).unwrap()
    };
    let moved = announce(&fixture);
    assert_eq!(fixture.load().unwrap().snapshot().address_conflict(), None);
    assert!(moved.written && moved.info.serial > first.info.serial);

    // The serial grows even if the clock has gone back.
    fixture.addresses.pop();
    fixture.set_time(UnixTime(SECONDS - 3_600));
    let back = announce(&fixture);
    assert!(back.written && back.info.serial > moved.info.serial);

    // An equivalent node info written by another instance of this node is reused.
    std::fs::remove_file(&file).unwrap();
    fixture.put(&node_info_file(&name("PartyA")), &back.signed.encode());
    let taken = fixture.load().unwrap().own().clone();
    assert!(taken.written);
    assert_eq!(taken.info, back.info);

    // A corrupt node info is regenerated.
    std::fs::write(&file, b"damaged").unwrap();
    std::fs::remove_dir_all(fixture.node_info_dir()).unwrap();
    assert!(fixture.load().unwrap().own().written);

    // A notary service identity also signs the node info.
    let service = fixture.service("Notary Service");
    fixture.keys = fixture.keys.clone().with_notary_service(service);
    let notary = fixture.load().unwrap();
    assert_eq!(notary.own().info.identities.len(), 2);
    let network = notary.snapshot();
    assert!(network.can_act_for(&name("PartyA"), &name("Notary Service")));
    let view = network.network_view(BTreeMap::new(), FlowTimeout::default());
    assert_eq!(view.services.len(), 1);
}

#[test]
fn invalid_files_are_reported_once_and_ignored() {
    let fixture = Fixture::new();
    let good = fixture.node("PartyB", 10012);
    fixture.put_node(&good, 1);

    let bytes = fixture.node("PartyC", 10022).signed(1).encode();
    let mut tampered = bytes.clone();
    let middle = tampered.len() / 2;
    tampered[middle] ^= 1;
    fixture.put("nodeInfo-tampered", &tampered);
    fixture.put("nodeInfo-cut-off", &bytes[..bytes.len() - 1]);
    fixture.put("nodeInfo-longer", &[&bytes[..], b"x"].concat());
    fixture.put("nodeInfo-empty", b"");
    fixture.put("nodeInfo-garbage", &[0xff; 1_000]);
    fixture.put("nodeInfo-lying-length", &[0, 0xff, 0xff, 0xff, 0xff]);
    let foreign = Node::new(&generate_ca("Other Network"), "PartyD", 10032);
    fixture.put("nodeInfo-foreign", &foreign.signed(1).encode());
    let huge = std::fs::File::create(fixture.node_info_dir().join("nodeInfo-huge")).unwrap();
    huge.set_len(1 << 32).unwrap();
    std::fs::create_dir(fixture.node_info_dir().join("nodeInfo-directory")).unwrap();
    let dangling = fixture.node_info_dir().join("nodeInfo-dangling");
    std::os::unix::fs::symlink("/nowhere", dangling).unwrap();
    // A TLS key cannot sign a node info.
    let impostor = Node::with_identity(generate_keys(&fixture.ca, "PartyE", NOW).tls(), 10042);
    fixture.put("nodeInfo-tls", &impostor.signed(1).encode());
    // An outdated platform version.
    let old = Node { platform_version: 0, ..fixture.node("PartyF", 10052) };
    fixture.put("nodeInfo-old", &old.signed(1).encode());

    let bad = std::fs::read_dir(fixture.node_info_dir()).unwrap().count() - 1;
    let (mut map, warnings) = count_warnings(|| fixture.load().unwrap());
    assert_eq!(warnings, bad);
    assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB"]);

    // The files are validated again periodically, but the warnings are not repeated.
    fixture.manual_clock.advance(Duration::from_secs(3_600));
    assert_eq!(count_warnings(|| map.poll()), (false, 0));

    // An invalid file that replaces a valid one is reported only at the second poll, because it may
    // still be being copied.
    fixture.put(&node_info_file(&good.name), &bytes[..100]);
    assert_eq!(count_warnings(|| map.poll()).1, 0);
    assert_eq!(count_warnings(|| map.poll()).1, 1);
    assert_eq!(names(&map.snapshot()), ["PartyA"]);
    fixture.put_node(&good, 2);
    assert!(map.poll());
    assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB"]);
}

#[test]
fn certificate_validity_is_enforced() {
    let fixture = Fixture::new();
    let node = fixture.node("PartyB", 10012);
    fixture.put_node(&node, 1);
    let later = node.identities[0].path().expires_at().plus_seconds(1);
    fixture.put_parameters(&fixture.parameters(Vec::new()));
    fixture.set_time(NOW.plus_days(-100));
    assert_contains(&fixture.load_error(), "is not valid before");

    fixture.set_time(NOW);
    let mut map = fixture.load().unwrap();
    assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB"]);
    fixture.set_time(later);
    fixture.put_node(&node, 2);
    assert!(map.poll());
    assert_eq!(names(&map.snapshot()), ["PartyA"]);
    // Once the clock is corrected, the unchanged file is accepted.
    fixture.set_time(NOW);
    fixture.manual_clock.advance(Duration::from_secs(120));
    assert!(map.poll());
    assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB"]);
}

#[test]
fn highest_serial_wins_and_keys_do_not_roll_back() {
    let fixture = Fixture::new();
    let old = fixture.node("PartyB", 10012);
    let new = fixture.node("PartyB", 10022);
    fixture.put("nodeInfo-1", &old.signed(5).encode());
    let mut map = fixture.load().unwrap();
    let party = |map: &NetworkMap| map.snapshot().party(&old.name).cloned();
    assert_eq!(party(&map), Some(old.party()));

    // A different key with the same serial, then with a lower one.
    for serial in [5, 4] {
        fixture.put("nodeInfo-2", &new.signed(serial).encode());
        assert_eq!(count_warnings(|| map.poll()).1, 1, "serial {serial}");
        assert_eq!(party(&map), Some(old.party()));
    }
    // The outdated node info is ignored even if it is the only one left.
    std::fs::remove_file(fixture.node_info_dir().join("nodeInfo-1")).unwrap();
    assert!(map.poll());
    assert_eq!(party(&map), None);

    fixture.put("nodeInfo-2", &new.signed(6).encode());
    // A key change is logged.
    assert_eq!(count_warnings(|| map.poll()), (true, 1));
    assert_eq!(party(&map), Some(new.party()));

    // For the same key, the highest serial wins regardless of file names.
    let mut moved = new;
    moved.addresses = vec![address(10099)];
    fixture.put("nodeInfo-0", &moved.signed(7).encode());
    assert!(map.poll());
    assert_eq!(map.snapshot().addresses(&moved.name)[0].port, 10099);

    // Another node that claims this node's name.
    let twin = fixture.node("PartyA", 10032);
    fixture.put("nodeInfo-3", &twin.signed(u64::MAX).encode());
    assert_eq!(count_warnings(|| map.poll()).1, 1);
    assert_eq!(map.snapshot().own().identities[0].party(), fixture.keys.party());
}

#[test]
fn introduction_applies_only_without_file() {
    let fixture = Fixture::new();
    let known = fixture.node("PartyB", 10012);
    fixture.put_node(&known, 5);
    let mut map = fixture.load().unwrap();
    let introduce = |map: &mut NetworkMap, node: &Node, serial: u64| {
        let introduced = map.import(&[node.signed(serial)]).remove(0);
        introduced.map_err(|error| error_chain(&error))
    };

    let mut unknown = fixture.node("PartyC", 10022);
    let accepted = Ok(Some(unknown.name.clone()));
    for _ in 0..2 {
        assert_eq!(introduce(&mut map, &unknown, 2), accepted);
        assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB", "PartyC"]);
    }
    // The highest serial wins.
    let port = |map: &NetworkMap| map.snapshot().addresses(&name("PartyC"))[0].port;
    unknown.addresses = vec![address(10099)];
    assert_eq!(introduce(&mut map, &unknown, 1), Ok(None));
    assert_eq!(port(&map), 10022);
    assert_eq!(introduce(&mut map, &unknown, 3), accepted);
    assert_eq!(port(&map), 10099);

    // Valid changes that only an operator may make: addresses that differ from the file, a new key,
    // and another node with this node's name.
    let moved = Node::with_identity(&known.identities[0], 10032);
    let thief = fixture.node("PartyC", 10042);
    let twin = fixture.node("PartyA", 10052);
    for node in [&moved, &thief, &twin] {
        assert_eq!(introduce(&mut map, node, u64::MAX), Ok(None));
    }
    assert_eq!(map.snapshot().addresses(&known.name)[0].port, 10012);
    assert_eq!(port(&map), 10099);

    // A node from another network.
    let foreign = Node::new(&generate_ca("Other Network"), "PartyD", 10062);
    let rejected = introduce(&mut map, &foreign, 1).unwrap_err();
    assert_contains(&rejected, "PartyD");
    assert_contains(&rejected, "the certificate path of");
    assert_contains(&rejected, "is not valid");

    // An empty file blocks the node for as long as the file exists.
    let empty = fixture.put(&node_info_file(&unknown.name), b"");
    assert!(map.poll());
    assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB"]);
    assert_eq!(introduce(&mut map, &unknown, 4), Ok(None));
    std::fs::remove_file(empty).unwrap();
    assert!(map.poll());
    assert_eq!(names(&map.snapshot()), ["PartyA", "PartyB", "PartyC"]);
}

#[test]
fn file_overrides_introduction() {
    let fixture = Fixture::new();
    let mut map = fixture.load().unwrap();
    // An attacker with a stolen key can sign a node info with any serial.
    let stolen = fixture.node("PartyB", 10012);
    let introduced = map.import(&[stolen.signed(u64::MAX)]).remove(0);
    assert_eq!(introduced.unwrap(), Some(stolen.name));
    let renewed = fixture.node("PartyB", 10022);
    fixture.put_node(&renewed, 1);
    assert!(map.poll());
    let network = map.snapshot();
    assert_eq!(network.party(&renewed.name), Some(&renewed.party()));
}

#[test]
fn introduction_cannot_change_service_key() {
    let fixture = Fixture::new();
    let service = fixture.service("Some Service");
    let provider = fixture.node("Worker1", 10012).with_service(&service);
    fixture.put_node(&provider, 1);
    let mut map = fixture.load().unwrap();
    let other_key = fixture.service("Some Service");
    let thief = fixture.node("Worker2", 10022).with_service(&other_key);
    let introduced = map.import(&[thief.signed(u64::MAX)]).remove(0);
    assert_eq!(introduced.unwrap(), None);
    let network = map.snapshot();
    assert_eq!(network.party(service.name()), Some(&service.party()));
}

#[test]
fn member_cannot_certify_another_name() {
    let fixture = Fixture::new();
    let mut map = fixture.load().unwrap();
    let unit = fixture.unit("PartyB", "Unit 1");
    let error = map.import(&[unit.signed(1)]).remove(0).unwrap_err();
    assert!(format!("{error:?}").contains("NameNotPermitted"));
    fixture.put_node(&unit, 1);
    map.poll();
    assert_eq!(names(&map.snapshot()), ["PartyA"]);
}

#[test]
fn only_holders_of_the_right_key_provide_a_service() {
    let fixture = Fixture::new();
    let service = fixture.service("Notary Service");
    let other_key = fixture.service("Notary Service");
    let right = fixture.node("Worker1", 10012).with_service(&service);
    // This node info is newer, but the network parameters fix the notary's key.
    let wrong = fixture.node("Worker2", 10022).with_service(&other_key);
    let named_like_a_node =
        fixture.node("Worker3", 10032).with_service(&fixture.service("Worker1"));
    let notary = NotaryInfo { identity: service.party(), validating: false };
    fixture.put_parameters(&fixture.parameters(vec![notary]));
    fixture.put_node(&right, 1);
    fixture.put_node(&wrong, 2);
    fixture.put_node(&named_like_a_node, 3);
    let (map, warnings) = count_warnings(|| fixture.load().unwrap());
    assert_eq!(warnings, 2);
    let network = map.snapshot();
    assert_eq!(network.party(service.name()), Some(&service.party()));
    assert_eq!(network.serving_nodes(service.name()), std::slice::from_ref(&right.name));
    assert!(!network.can_act_for(&wrong.name, service.name()));
    assert!(!network.can_act_for(&named_like_a_node.name, &right.name));
    assert_eq!(network.party(&right.name), Some(&right.party()));
}

#[test]
fn network_parameters_are_verified_and_only_newer_ones_replace_them() {
    let fixture = Fixture::new();
    let mut parameters = fixture.parameters(Vec::new());
    let good = sign(&parameters, fixture.ca.network_map());
    let assert_load_fails = |expected: &str| {
        let error = fixture.load_error();
        assert_contains(&error, "network-parameters");
        assert_contains(&error, expected);
    };
    let rejected = |bytes: &[u8], expected: &str| {
        fixture.put_parameter_bytes(bytes);
        assert_load_fails(expected);
    };
    std::fs::remove_file(fixture.path().join("network-parameters")).unwrap();
    assert_load_fails("is missing");
    for malformed in [&b"garbage"[..], &good[..good.len() - 1]] {
        rejected(malformed, "contains no signed network parameters");
    }
    let mut tampered = good.clone();
    tampered[30] ^= 1;
    rejected(&tampered, "signature");
    let foreign = generate_ca("Other Network");
    rejected(&sign(&parameters, foreign.network_map()), "root");
    // An ordinary member cannot sign network parameters.
    rejected(&sign(&parameters, fixture.keys.legal_identity()), "role");
    rejected(&vec![0; 3 << 20], "exceeds the limit");
    parameters.minimum_platform_version = 1_000;
    let future = sign(&parameters, fixture.ca.network_map());
    rejected(&future, "upgrade this node");

    // Changes at runtime.
    parameters.minimum_platform_version = 1;
    parameters.epoch = 2;
    fixture.put_parameters(&parameters);
    let mut map = fixture.load().unwrap();
    let hash = map.snapshot().parameters_hash();
    for epoch in [1, 2] {
        let other = NetworkParameters { epoch, event_horizon_days: 99, ..parameters.clone() };
        fixture.put_parameters(&other);
        assert_eq!(count_warnings(|| map.poll()), (false, 1));
    }
    fixture.put_parameter_bytes(&tampered);
    assert_eq!(count_warnings(|| (0..5).any(|_| map.poll())).1, 1);
    std::fs::remove_file(fixture.path().join("network-parameters")).unwrap();
    assert_eq!(count_warnings(|| (0..5).any(|_| map.poll())).1, 1);
    assert_eq!(map.snapshot().parameters_hash(), hash);

    parameters.epoch = 3;
    fixture.put_parameters(&parameters);
    assert!(map.poll());
    assert_eq!(map.snapshot().parameters(), &parameters);
    assert_eq!(map.snapshot().parameters_hash(), parameters.hash());
}

async fn wait_until(
    network: &mut tokio::sync::watch::Receiver<Arc<NetworkSnapshot>>,
    condition: impl FnMut(&Arc<NetworkSnapshot>) -> bool,
) {
    let reached = tokio::time::timeout(TIMEOUT, network.wait_for(condition));
    reached.await.unwrap().unwrap();
}

#[tokio::test]
async fn files_are_picked_up_while_the_node_runs() {
    let mut fixture = Fixture::new();
    fixture.clock = Clock::system();
    // This test uses the system clock, so it needs certificates that are valid now.
    let now = UnixTime(fixture.clock.now_seconds());
    fixture.ca =
        CertificateAuthority::generate(&name("Some Network"), SignatureScheme::Ed25519, now)
            .unwrap();
    fixture.keys = generate_keys(&fixture.ca, "PartyA", now);
    fixture.put_parameters(&fixture.parameters(Vec::new()));
    let keys = generate_keys(&fixture.ca, "PartyB", now);
    let node = Node::with_identity(keys.legal_identity(), 10012);

    // Write the file in two pieces, like a slow copy. Loading the map reads the first piece.
    let bytes = node.signed(1).encode();
    let path = fixture.put(&node_info_file(&node.name), &bytes[..bytes.len() / 2]);
    let map = fixture.load().unwrap();
    let map = map.with_poll_interval(Duration::from_millis(10));
    let mut network = map.subscribe();
    let tasks = Tasks::new("test");
    map.spawn_watcher(&tasks);

    assert!(network.borrow().party(&node.name).is_none());
    std::fs::write(&path, &bytes).unwrap();
    wait_until(&mut network, |map| map.party(&node.name).is_some()).await;

    let addresses = vec![address(10099)];
    fixture.put_node(&Node { addresses, ..node }, 2);
    wait_until(&mut network, |map| {
        let addresses = map.addresses(&name("PartyB"));
        addresses.iter().any(|address| address.port == 10099)
    })
    .await;

    std::fs::remove_file(&path).unwrap();
    wait_until(&mut network, |map| map.party(&name("PartyB")).is_none()).await;
    let report = tasks.stop(TIMEOUT).await;
    assert!(report.is_clean(), "{report}");
    // The last snapshot remains readable after shutdown.
    assert_eq!(names(&network.borrow()), ["PartyA"]);
}

//! Node infos and network parameters are trusted only if their certificates chain to the trust
//! root.

use quorate_identity::{
    CertificateAuthority, Identity, NodeKeys, SecureHash, SignatureScheme, UnixTime, X500Name,
};
use quorate_ledger::network::NotaryListError;
use quorate_ledger::notary_history::{Exporter, Index};
use quorate_ledger::{
    Timestamp,
    limits::{MAX_MAP_CRLS, MAX_MESSAGE_BYTES, MIN_MESSAGE_BYTES},
    network::{
        FormerNotary, NetworkError, NetworkHostAndPort, NetworkMapContent, NetworkParameters,
        NodeInfo, NotaryInfo, ParametersUpdate, PartyAndCertificate, SignedNetworkMap,
        SignedNetworkParameters, SignedNodeInfo, SignedParametersAck, SignedParametersUpdate,
    },
};

use crate::sample::{assert_json_round_trip, party};

const NOW: UnixTime = UnixTime(1_790_000_000);

fn test_ca(name: &str) -> CertificateAuthority {
    let name = X500Name::new(name, "London", "GB").unwrap();
    CertificateAuthority::generate(&name, SignatureScheme::Ed25519, NOW).unwrap()
}

fn node(ca: &CertificateAuthority, name: &str) -> NodeKeys {
    let name = X500Name::new(name, "Osaka", "JP").unwrap();
    NodeKeys::generate(ca, &name, SignatureScheme::Ed25519, NOW).unwrap()
}

fn info(identities: &[&Identity]) -> NodeInfo {
    NodeInfo {
        addresses: vec!["a.example.com:10002".parse().unwrap(), "[::1]:10002".parse().unwrap()],
        identities: identities.iter().map(|&identity| identity.into()).collect(),
        platform_version: 1,
        serial: 7,
    }
}

/// Returns a node info that has only this identity.
fn signed_by(identity: &Identity) -> SignedNodeInfo {
    SignedNodeInfo::sign(&info(&[identity]), &[identity.key()]).unwrap()
}

#[track_caller]
fn assert_untrusted<T>(verified: Result<T, NetworkError>) {
    assert!(matches!(verified, Err(NetworkError::Path { .. })));
}

#[test]
fn node_info_verifies_only_under_its_root() {
    let network = test_ca("Network");
    let node = node(&network, "PartyA");
    let name = X500Name::new("Notary Service", "Zurich", "CH").unwrap();
    let service = network.service_identity(&name, SignatureScheme::Ed25519, NOW);
    let service = service.unwrap();
    let info = info(&[node.legal_identity(), &service]);
    let keys = [node.legal_identity().key(), service.key()];
    let signed = SignedNodeInfo::sign(&info, &keys).unwrap();
    let again = SignedNodeInfo::decode(&signed.encode()).unwrap();
    assert_eq!(again.verify(&network.trust(), NOW).unwrap(), info);
    assert_eq!(info.legal_identity().unwrap().party(), node.party());
    assert_eq!(info.parties().count(), 2);
    assert_json_round_trip(&info);

    let foreign = test_ca("Other");
    assert_untrusted(signed.verify(&foreign.trust(), NOW));
    let late = NOW.plus_days(100 * 365);
    assert_untrusted(signed.verify(&network.trust(), late));
    // Every identity must sign, and a service identity alone is not a valid node.
    let incomplete = SignedNodeInfo::sign(&info, &keys[..1]);
    assert!(matches!(incomplete, Err(NetworkError::Keys(_))));
    assert_untrusted(signed_by(&service).verify(&network.trust(), NOW));
    // A TLS certificate is not valid as a ledger identity.
    assert_untrusted(signed_by(node.tls()).verify(&network.trust(), NOW));
}

#[test]
fn no_byte_of_a_node_info_can_be_changed() {
    let network = test_ca("Network");
    let node = node(&network, "PartyA");
    let bytes = signed_by(node.legal_identity()).encode();
    for at in 0..bytes.len() {
        let mut forged = bytes.clone();
        forged[at] ^= 1 << (at % 8);
        let verified = SignedNodeInfo::decode(&forged)
            .is_ok_and(|forged| forged.verify(&network.trust(), NOW).is_ok());
        assert!(!verified, "byte {at}");
        assert!(SignedNodeInfo::decode(&bytes[..at]).is_err(), "cut at {at}");
    }
}

#[test]
fn invalid_node_infos_are_rejected() {
    let network = test_ca("Network");
    let node = node(&network, "PartyA");
    let identity = node.legal_identity();
    let mut no_address = info(&[identity]);
    let mut no_identity = info(&[identity]);
    no_address.addresses.clear();
    no_identity.identities.clear();
    for bad in [no_address, no_identity, info(&[identity, identity])] {
        assert!(NodeInfo::decode(&bad.encode()).is_err());
        let keys: Vec<_> = bad.identities.iter().map(|_| identity.key()).collect();
        let signed = SignedNodeInfo::sign(&bad, &keys);
        assert!(matches!(signed, Err(NetworkError::NodeInfo(_))));
    }
    let same: PartyAndCertificate = identity.into();
    assert_eq!(same.party(), node.party());
}

fn parameters() -> NetworkParameters {
    let notaries = vec![NotaryInfo { identity: party("Notary"), validating: false }];
    NetworkParameters::initial(notaries, Timestamp::from_seconds(NOW.0))
}

#[test]
fn parameters_of_an_unknown_version_are_refused() {
    let mut bytes = parameters().encode();
    bytes[0] = 1;
    let error = NetworkParameters::decode(&bytes).unwrap_err();
    assert!(error.to_string().contains("another release wrote it"), "{error}");
}

#[test]
fn parameters_are_signed_by_the_network() {
    let network = test_ca("Network");
    let signed = SignedNetworkParameters::sign(&parameters(), network.network_map()).unwrap();
    let again = SignedNetworkParameters::decode(&signed.encode()).unwrap();
    assert_eq!(again.verify(&network.trust(), NOW).unwrap(), parameters());
    assert_eq!(again.hash(), parameters().hash());
    assert!(parameters().is_notary(&party("Notary")) && !parameters().is_notary(&party("Alice")));
    assert_json_round_trip(&parameters());

    let later = NetworkParameters {
        former_notaries: vec![FormerNotary {
            identity: party("Alice"),
            history: SecureHash::ZERO,
            transactions: 1,
            validating: true,
            successor: Some(party("Bob")),
        }],
        ..parameters()
    };
    assert!(!later.is_notary(&party("Alice")) && later.is_or_was_notary(&party("Alice")));
    assert!(later.is_or_was_notary(&party("Notary")) && !later.is_or_was_notary(&party("Bob")));
    assert_eq!(NetworkParameters::decode(&later.encode()).unwrap(), later);

    let node = node(&network, "PartyA");
    let wrongly_signed =
        SignedNetworkParameters::sign(&parameters(), node.legal_identity()).unwrap();
    assert_untrusted(wrongly_signed.verify(&network.trust(), NOW));
    assert_untrusted(signed.verify(&test_ca("Other").trust(), NOW));
    let newer = NetworkParameters { minimum_platform_version: 99, ..parameters() };
    let newer = SignedNetworkParameters::sign(&newer, network.network_map()).unwrap();
    let error = newer.verify(&network.trust(), NOW).unwrap_err();
    assert!(matches!(error, NetworkError::PlatformVersion { required: 99 }));

    // The signature does not cover the certificates, and X.509 allows some variation in their
    // encoding. A modified copy may therefore verify, but it must yield the signed parameters.
    let bytes = signed.encode();
    for at in 0..bytes.len() {
        let mut forged = bytes.clone();
        forged[at] ^= 1 << (at % 8);
        let Ok(forged) = SignedNetworkParameters::decode(&forged) else {
            continue;
        };
        if let Ok(verified) = forged.verify(&network.trust(), NOW) {
            assert_eq!(verified, parameters(), "byte {at}");
            assert_eq!(forged.hash(), parameters().hash(), "byte {at}");
        }
    }
}

#[test]
fn update_requires_parameters_signer() {
    let network = test_ca("Network");
    let update = ParametersUpdate {
        parameters: SignedNetworkParameters::sign(&parameters(), network.network_map()).unwrap(),
        description: "One more notary".to_owned(),
        update_deadline: Timestamp::from_seconds(NOW.0 + 60),
    };
    let signed = SignedParametersUpdate::sign(&update, network.network_map()).unwrap();
    let again = SignedParametersUpdate::decode(&signed.encode()).unwrap();
    let verified = again.verify(&network.trust(), NOW).unwrap();
    assert_eq!(verified, (update.clone(), parameters()));

    let node = node(&network, "PartyA");
    let wrongly_signed = SignedParametersUpdate::sign(&update, node.legal_identity()).unwrap();
    let verified = wrongly_signed.verify(&network.trust(), NOW);
    assert!(matches!(verified, Err(NetworkError::Signature { .. })));
    assert!(signed.verify(&test_ca("Other").trust(), NOW).is_err());
    let bytes = signed.encode();
    for at in 0..bytes.len() {
        let mut forged = bytes.clone();
        forged[at] ^= 1 << (at % 8);
        let verified = SignedParametersUpdate::decode(&forged)
            .ok()
            .and_then(|forged| forged.verify(&network.trust(), NOW).ok());
        assert_eq!(verified, None, "byte {at}");
    }
    let oversized = ParametersUpdate { description: "x".repeat(5_000), ..update };
    assert!(SignedParametersUpdate::sign(&oversized, network.network_map()).is_err());
}

#[test]
fn invalid_parameters_are_rejected() {
    let signer = test_ca("Network");
    let changes: [fn(&mut NetworkParameters); 7] = [
        |bad| bad.max_message_size = MAX_MESSAGE_BYTES as u64 + 1,
        |bad| bad.max_message_size = MIN_MESSAGE_BYTES as u64 - 1,
        |bad| bad.max_transaction_size = 0,
        |bad| bad.max_transaction_size = 524_288_001,
        |bad| bad.epoch = 0,
        |bad| bad.notaries.extend(parameters().notaries),
        |bad| {
            bad.former_notaries = vec![FormerNotary {
                identity: party("Notary"),
                history: SecureHash::ZERO,
                transactions: 1,
                validating: true,
                successor: Some(party("Bob")),
            }]
        },
    ];
    for change in changes {
        let mut bad = parameters();
        change(&mut bad);
        let signed = SignedNetworkParameters::sign(&bad, signer.network_map());
        assert!(matches!(signed, Err(NetworkError::Parameters(_))));
        assert!(NetworkParameters::decode(&bad.encode()).is_err());
    }
}

#[test]
fn addresses() {
    for text in ["localhost:10002", "10.0.0.1:1", "node-1.example.com:65535", "[2001:db8::1]:443"] {
        let address: NetworkHostAndPort = text.parse().unwrap();
        assert_eq!(address.to_string(), text);
        let decoded = borsh::from_slice::<NetworkHostAndPort>(&borsh::to_vec(&address).unwrap());
        assert_eq!(decoded.unwrap(), address);
    }
    for text in [
        "",
        ":1",
        "a:",
        "a:0",
        "a:65536",
        "a:+1",
        "::1:443",
        "[a]:1",
        "a b:1",
        "a..b:1",
        "-a:1",
        "http://a:1",
        "a",
    ] {
        assert!(text.parse::<NetworkHostAndPort>().is_err(), "{text}");
    }
}

#[test]
fn map_verifies_only_from_the_map_signer_until_it_expires() {
    let network = test_ca("Network");
    let trust = network.trust();
    let signer = network.network_map();
    let expires_at = Timestamp::from_seconds(NOW.0);
    let parameters = NetworkParameters::initial(Vec::new(), expires_at);
    let mut content = NetworkMapContent {
        serial: 1,
        expires_at,
        poll_interval_millis: 1_000,
        node_infos: [(party("Alice").name, SecureHash::sha256(b"info"))].into(),
        parameters: SignedNetworkParameters::sign(&parameters, signer).unwrap(),
        update: None,
        crls: vec![Vec::new(); MAX_MAP_CRLS],
        former_members: [].into(),
        key_successions: Vec::new(),
    };
    let sign = |signer| SignedNetworkMap::sign(&content, signer).unwrap().encode();
    let verify = |bytes: &[u8], now| SignedNetworkMap::decode(bytes).unwrap().verify(&trust, now);
    let mut bytes = sign(signer);
    assert_eq!(verify(&bytes, NOW).unwrap(), content);
    let late = verify(&bytes, UnixTime(NOW.0 + 1));
    assert!(matches!(late, Err(NetworkError::MapExpired(_))));
    // This byte is part of the serial.
    bytes[8] ^= 1;
    assert!(matches!(verify(&bytes, NOW), Err(NetworkError::Signature { .. })));
    let member = node(&network, "PartyA");
    let foreign = test_ca("Network");
    for forger in [member.legal_identity(), network.doorman(), foreign.network_map()] {
        assert_untrusted(verify(&sign(forger), NOW));
    }

    content.poll_interval_millis = 0;
    let error = SignedNetworkMap::sign(&content, signer).unwrap_err();
    assert!(error.to_string().contains("polling interval is 0 ms"));
    content.crls.push(Vec::new());
    let error = SignedNetworkMap::sign(&content, signer).unwrap_err();
    assert!(error.to_string().contains("65 CRLs exceed"));
}

#[test]
fn acknowledgement_binds_a_legal_identity_to_a_hash() {
    let network = test_ca("Network");
    let member = node(&network, "PartyA");
    let hash = SecureHash::sha256(b"parameters");
    let sign = |signer| SignedParametersAck::sign(hash, signer).unwrap().encode();
    let verify =
        |bytes: &[u8]| SignedParametersAck::decode(bytes).unwrap().verify(&network.trust(), NOW);
    let mut bytes = sign(member.legal_identity());
    assert_eq!(verify(&bytes).unwrap(), (member.legal_identity().into(), hash));
    // This byte is part of the hash.
    bytes[8] ^= 1;
    assert!(matches!(verify(&bytes), Err(NetworkError::Signature { .. })));
    assert_untrusted(verify(&sign(member.tls())));
}

#[test]
fn retired_notary_gets_one_suitable_successor_and_all_workers_histories() {
    let listed = |name, validating| NotaryInfo { identity: party(name), validating };
    let history = |name, transactions| {
        let mut index = Index::new(party(name));
        index.transactions = transactions;
        index
    };
    let plain = listed("Plain", false);
    let mut network = parameters();
    network.notaries = vec![listed("Old", true), plain.clone()];

    let workers = Vec::from(["One", "Two"].map(|it| party(it).name));
    let exports = [0, 1].map(|n| {
        let mut index = history("Old", 5 + n as u64);
        index.cluster = Some(Exporter { worker: workers[n].clone(), workers: workers.clone() });
        index
    });
    let refused = network.replace_notaries(vec![plain.clone()], &exports[1..], &[]);
    assert!(matches!(refused, Err(NotaryListError::WorkerNotRetired(it)) if *it == workers[0]));
    network.replace_notaries(vec![plain.clone()], &exports, &[]).unwrap();
    assert_eq!(network.former_notaries[0].history, exports[1].digest());
    let refused = network.replace_notaries(vec![plain.clone()], &exports[..1], &[]);
    assert!(matches!(refused, Err(NotaryListError::ShorterHistory(_))));

    // A validating notary waits for a validating successor, and keeps it with a longer history.
    assert_eq!(network.current_successor(&party("Old")), None);
    let [second, third] = ["Second", "Third"].map(|name| listed(name, true));
    network.replace_notaries(vec![plain.clone(), second, third.clone()], &[], &[]).unwrap();
    assert_eq!(network.current_successor(&party("Old")), Some(&party("Second")));
    let mut distrusted = network.clone();
    let histories = [history("Old", 7), history("Second", 0)];
    network.replace_notaries(vec![plain.clone(), third.clone()], &histories, &[]).unwrap();
    assert_eq!(network.current_successor(&party("Old")), Some(&party("Third")));
    let predecessors = |name| network.predecessors(&party("Old"), &party(name)).map(|it| it.len());
    assert_eq!(["Second", "Third", "Plain"].map(predecessors), [Some(1), Some(2), None]);

    // A copy of a database notary has exported one of two histories.
    let both = [history("Old", 7), history("Old", 8)];
    let notaries = network.notaries.clone();
    let refused = network.replace_notaries(notaries.clone(), &both, &[]);
    assert!(matches!(refused, Err(NotaryListError::ConflictingHistories(_))));
    // Distrust of a forged history keeps the notary and its successor.
    network.replace_notaries(notaries, &[history("Old", 3)], &[party("Old").name]).unwrap();
    assert_eq!(network.former_notaries[0].transactions, 3);
    assert_eq!(network.former_notaries[0].successor, Some(party("Second")));

    // Nothing shows which states a distrusted successor has moved.
    distrusted.replace_notaries(vec![plain, third], &[], &[party("Second").name]).unwrap();
    assert_eq!(distrusted.current_successor(&party("Old")), None);
}

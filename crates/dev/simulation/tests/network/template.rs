//! Bootstraps the directories from which every run copies those of its instances.
//!
//! The identity keys are fixed, because they affect transaction ids and so the order of events.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD, NODE_KEY_STORE,
    ReplacedIdentity, SSL_KEY_STORE, TRUST_STORE,
};
use quorate_identity::{
    CertificateAuthority, KeyPair, KeyStore, NodeKeys, SealingKey, SecureHash, SignatureScheme,
    UnixTime, X500Name,
};
use quorate_node_bootstrap::{BootstrapOptions, bootstrap};
use quorate_runtime::{Clock, Entropy};

use crate::trace::START_MICROS;

pub(crate) const MEMBERS: [&str; 3] = ["A", "B", "C"];
const NOTARY_SERVICE: &str = "Service";

/// A day before the runs start, so that no clock step makes a certificate invalid.
const CREATED_MICROS: i64 = START_MICROS - 86_400_000_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct NotaryKind {
    pub(crate) is_cluster: bool,
    pub(crate) is_validating: bool,
}

impl NotaryKind {
    pub(crate) fn nodes(self) -> &'static [&'static str] {
        if self.is_cluster { &["W1", "W2"] } else { &["N"] }
    }

    /// Returns the directory that has a directory for each node of such a network.
    pub(crate) fn template(self, templates: &Path) -> PathBuf {
        templates.join(format!("template-{}-{}", self.is_cluster, self.is_validating))
    }
}

pub(crate) fn legal_name(node: &str) -> X500Name {
    X500Name::new(&format!("Party{node}"), "Osaka", "JP").unwrap()
}

pub(crate) fn identity_key(node: &str) -> KeyPair {
    KeyPair::ed25519_from_seed(SecureHash::sha256(node.as_bytes()).as_bytes())
}

/// Returns the key that signs for a member after its key succession.
pub(crate) fn successor_key(node: &str) -> KeyPair {
    identity_key(&format!("successor of {node}"))
}

/// Returns the directory with the key stores that a member has after its key succession.
pub(crate) fn successor_keys(templates: &Path, node: &str) -> PathBuf {
    templates.join("successors").join(node)
}

/// Returns the address of the load balancer in front of a node's instances.
pub(crate) fn address(node: &str) -> String {
    format!("{}.test:10002", node.to_ascii_lowercase())
}

pub(crate) fn create_all(templates: &Path) {
    let ca = CertificateAuthority::development();
    let keys = templates.join("keys");
    for node in MEMBERS.into_iter().chain(["N", "W1", "W2"]) {
        let first = issue_keys(&ca, node, identity_key(node));
        write_keys(&first, &keys.join(node));
        if MEMBERS[..2].contains(&node) {
            let path = first.legal_identity().path().clone();
            let replaced = vec![ReplacedIdentity { path, secret: identity_key(node) }];
            let second = issue_keys(&ca, node, successor_key(node)).with_replaced(replaced);
            write_keys(&second, &successor_keys(templates, node));
        }
    }
    let record_key = SealingKey::generate().to_text();
    for (is_cluster, is_validating) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let kind = NotaryKind { is_cluster, is_validating };
        let directory = kind.template(templates);
        for node in MEMBERS.iter().chain(kind.nodes()) {
            let base = directory.join(node);
            quorate_testkit::directory::copy(&keys.join(node), &base.join("certificates")).unwrap();
            fs::write(base.join("node.conf"), configuration(node, kind)).unwrap();
            fs::write(base.join("record-keys"), &*record_key).unwrap();
        }
        let options = BootstrapOptions { directory, ..BootstrapOptions::default() };
        bootstrap(&options, &Clock::manual(CREATED_MICROS).0, &Entropy::seeded(0)).unwrap();
    }
}

fn configuration(node: &str, kind: NotaryKind) -> String {
    let name = legal_name(node);
    let address = address(node);
    let mut text = format!(
        r#"myLegalName = "{name}"
        devMode = true
        p2pAddress = "{address}"
        messagingServerAddress = "0.0.0.0:10002"
        rpcSettings.address = "127.0.0.1:10003"
        "#
    );
    if kind.nodes().contains(&node) {
        text += &format!("notary.validating = {}\n", kind.is_validating);
        if kind.is_cluster {
            text += &format!("notary.serviceLegalName = \"{}\"\n", legal_name(NOTARY_SERVICE));
            text += &format!("notary.ordering.initialDigest = \"{}\"\n", SecureHash::ZERO);
            text +=
                "notary.ordering { orderers = [\"127.0.0.1:7050\"], recordKeys = record-keys }\n";
        }
    }
    text
}

fn issue_keys(ca: &CertificateAuthority, node: &str, identity: KeyPair) -> NodeKeys {
    let now = UnixTime(CREATED_MICROS / 1_000_000);
    let random = NodeKeys::generate(ca, &legal_name(node), SignatureScheme::Ed25519, now).unwrap();
    let node_ca = random.node_ca().clone();
    let tls = random.tls().key().clone();
    let mut keys = NodeKeys::issue(node_ca, identity.into(), tls, ca.trust(), now).unwrap();
    if node.starts_with('W') {
        let key = identity_key(NOTARY_SERVICE).into();
        let service = ca.certify_service(&legal_name(NOTARY_SERVICE), key, now).unwrap();
        keys = keys.with_notary_service(service);
    }
    keys
}

fn write_keys(keys: &NodeKeys, directory: &Path) {
    keys.save(directory, DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD).unwrap();
    // Deriving keys from passwords would take most of a run's CPU time.
    for (file, password) in [
        (NODE_KEY_STORE, DEVELOPMENT_KEY_STORE_PASSWORD),
        (SSL_KEY_STORE, DEVELOPMENT_KEY_STORE_PASSWORD),
        (TRUST_STORE, DEVELOPMENT_TRUST_STORE_PASSWORD),
    ] {
        let path = directory.join(file);
        KeyStore::read(&path, password).unwrap().write_unprotected(&path, password).unwrap();
    }
}

//! Tests the renewal of certificates with the doorman, and how instances share certificates.

use quorate_identity::ca::CA_CERTIFICATE_DAYS;
use quorate_identity::{
    CertRole, CertificateAuthority, Identity, NodeKeys, SignatureScheme, TrustStore, UnixTime,
};
use quorate_node_config::Mode;
use quorate_node_keys::load_or_create;
use quorate_node_keys::renewal::SharedCertificates;
use quorate_testkit::poll::until;

use crate::instances::stop_instances;
use crate::ledger_recovery::edit_database;
use crate::map_server::{MapServer, now};
use crate::map_service::{keys_in, save_keys, wait_for_warning};
use crate::world::*;

/// Creates a node whose CA certificate expires in 50 days. The development root is too young to have
/// issued it, so the node trusts a second root.
async fn due_node(spec: NodeSpec) -> (MapServer, TestNetwork) {
    let organisation = spec.organisation;
    let (server, world) = MapServer::start(vec![spec]).await;
    let directory = world.directory(organisation);
    let keys = keys_in(&directory);
    let issued = now().plus_days(50 - CA_CERTIFICATE_DAYS);
    let old =
        CertificateAuthority::generate(&name("Old"), SignatureScheme::Ed25519, issued).unwrap();
    let key = keys.node_ca().key().clone();
    let path = old.doorman().certify(CertRole::NodeCa, keys.name(), key.public(), issued).unwrap();
    let due = NodeKeys::issue(
        Identity::new(key, path).unwrap(),
        keys.legal_identity().key().clone(),
        keys.tls().key().clone(),
        TrustStore::new(vec![keys.root().clone(), old.root().clone()]).unwrap(),
        now().plus_days(-10),
    );
    save_keys(&directory, &due.unwrap());
    (server, world)
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_share_the_certificates_from_the_doorman() {
    let (server, world) = due_node(node_spec("PartyA").in_mode(Mode::HotWarm)).await;
    let instances = world.start_instances::<2>("PartyA").await;
    let renewed = until("the node has submitted a request", async || {
        server.state().certificates.first().cloned()
    })
    .await;
    for number in 0..instances.len() {
        let configuration = load_configuration(&world.instance_directory("PartyA", number));
        until("the instance has stored the certificates", async || {
            let keys = load_or_create(&configuration.key_options(), now());
            keys.is_ok_and(|it| *it.node_ca().path() == renewed)
        })
        .await;
    }
    until("the node info has the certificates", async || {
        let info = server.state().listed(&name("PartyA")).map(|it| it.unverified().unwrap());
        info.is_some_and(|it| it.identities[0].path().certificates()[1] == *renewed.leaf())
    })
    .await;
    assert_eq!(server.state().certificates.len(), 1);
    stop_instances(instances).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unwritable_keys_and_restarts_cause_no_requests() {
    let (server, world) = due_node(node_spec("PartyA")).await;
    server.state().rejects = true;
    let run_until_warning = async |part: &str| {
        let node = world.start("PartyA").await;
        wait_for_warning(&node.client().await, part).await;
        node.stop().await;
    };
    // Permissions would not stop a test that runs as root.
    let lock_path = world.directory("PartyA").join("certificates/.registration.lock");
    std::fs::create_dir(&lock_path).unwrap();
    run_until_warning("cannot write to the certificates directory").await;
    assert!(server.state().certificates.is_empty());

    std::fs::remove_dir(lock_path).unwrap();
    for _ in 0..2 {
        run_until_warning("has rejected request").await;
        assert_eq!(server.state().certificates.len(), 1);
    }
}

/// Stores certificates for new keys of PartyA in its database, as another instance would.
async fn share_other_keys(world: &TestNetwork, ca: &CertificateAuthority, issued: UnixTime) {
    let keys = NodeKeys::generate(ca, &name("PartyA"), SignatureScheme::Ed25519, issued).unwrap();
    let text = SharedCertificates::of(&keys).encode();
    let sql = format!("REPLACE INTO settings (name, value) VALUES ('certificates', '{text}')");
    edit_database(world, "PartyA", &sql).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_warns_of_newer_certificates_for_other_keys() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    world.start("PartyA").await.stop().await;
    // Certificates are backdated by a day, so these are already valid.
    let later = UnixTime(now().0 + 3_600);
    share_other_keys(&world, &CertificateAuthority::development(), later).await;
    let node = world.start("PartyA").await;
    wait_for_warning(&node.client().await, "newer certificates for other keys").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_shared_certificates_are_replaced_once() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    world.start("PartyA").await.stop().await;
    let own = SharedCertificates::of(&keys_in(&world.directory("PartyA"))).encode();
    let future = now().plus_days(1_000);
    let forger =
        CertificateAuthority::generate(&name("Forger"), SignatureScheme::Ed25519, future).unwrap();
    share_other_keys(&world, &forger, future).await;
    let node = world.start("PartyA").await;
    let store = connect_store(&world.directory("PartyA")).await;
    let has_own = async || store.setting("certificates").await.unwrap().as_ref() == Some(&own);
    until("the node has stored its own certificates", async || has_own().await).await;

    // An instance that trusts another root would store its certificates again.
    share_other_keys(&world, &forger, future).await;
    wait_for_warning(&node.client().await, "in the database are not valid").await;
    assert!(!has_own().await);
    store.close().await;
    node.stop().await;
}

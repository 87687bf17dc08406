//! Tests nodes that follow a network map service, which may be down or hostile.

use std::path::Path;

use quorate_identity::{
    CertRole, CertificateAuthority, Crl, Identity, NodeKeys, Revocation, SecureHash,
    SignatureScheme, TrustStore, UnixTime,
};
use quorate_ledger::network::{
    NetworkParameters, NodeInfo, ParametersUpdate, SignedNetworkMap, SignedNetworkParameters,
    SignedNodeInfo, SignedParametersUpdate,
};
use quorate_ledger::{Timestamp, canonical};
use quorate_node::{OfflineNode, RecoveryError, acknowledge, clear_network_cache};
use quorate_node_admin::recovery::{RecoveryOptions, recover_node};
use quorate_node_config::Mode;
use quorate_node_keys::{load_or_create, renew_certificates};
use quorate_rpc::Client;
use quorate_runtime::tasks::error_chain;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::copies::confirm_addresses;
use crate::instances::*;
use crate::ledger_recovery::rows;
use crate::map_server::{Fault, MapServer, now};
use crate::metrics::metric_value;
use crate::notary_recovery::{command, recover, resume, resume_without_some_members};
use crate::world::*;

const SCHEME: SignatureScheme = SignatureScheme::Ed25519;

fn other_ca() -> CertificateAuthority {
    CertificateAuthority::generate(&name("Other"), SCHEME, now()).unwrap()
}

pub(crate) fn keys_in(directory: &Path) -> NodeKeys {
    load_or_create(&load_configuration(directory).key_options(), now()).unwrap()
}

pub(crate) fn save_keys(directory: &Path, keys: &NodeKeys) {
    let configuration = load_configuration(directory);
    keys.save(
        &configuration.certificates_directory,
        configuration.key_store_password.expose(),
        configuration.trust_store_password.expose(),
    )
    .unwrap();
}

/// Returns the node info of a member that never runs.
fn member(ca: &CertificateAuthority, organisation: &str) -> SignedNodeInfo {
    let keys = NodeKeys::generate(ca, &name(organisation), SCHEME, now()).unwrap();
    let info = NodeInfo {
        addresses: vec!["127.0.0.1:1".parse().unwrap()],
        identities: vec![keys.legal_identity().into()],
        platform_version: 1,
        serial: 1,
    };
    SignedNodeInfo::sign(&info, &[keys.legal_identity().key()]).unwrap()
}

/// Lists a member that never runs, and returns the path of its node info.
fn list(server: &MapServer, organisation: &str) -> String {
    let signed = member(&CertificateAuthority::development(), organisation);
    let path = format!("/node-info/{}", signed.hash());
    server.state().publish(signed).unwrap();
    path
}

pub(crate) fn crl(issuer: &Identity, revoked: &Identity) -> Vec<u8> {
    let serial = revoked.path().leaf().serial().clone();
    let time = now();
    let crl = Crl::issue(issuer, &[Revocation { serial, time }], 1, time, time.plus_days(1));
    canonical::encode(&crl.unwrap())
}

pub(crate) async fn knows(client: &Client, organisation: &str) -> bool {
    client.party_from_name(name(organisation)).await.unwrap().is_some()
}

pub(crate) async fn wait_until_known(client: &Client, organisation: &str, expected: bool) {
    let description = format!("{organisation} is known: {expected}");
    until(&description, async || knows(client, organisation).await == expected).await;
}

pub(crate) async fn wait_for_warning(client: &Client, part: &str) {
    until(&format!("a warning contains {part:?}"), async || {
        let warnings = format!("{:?}", client.node_overview().await.unwrap().warnings);
        warnings.contains(part).then_some(()).ok_or(warnings)
    })
    .await;
}

/// Waits until a node's database has the service's current map, which lists that node, and all its
/// node infos.
async fn wait_until_stored(server: &MapServer, world: &TestNetwork, organisation: &str) {
    let store = connect_store(&world.directory(organisation)).await;
    until("the map is stored", async || {
        let record = store.setting("networkMap").await.unwrap()?;
        let record: serde_json::Value = record.parse().unwrap();
        let stored: SignedNetworkMap = serde_json::from_value(record["map"].clone()).ok()?;
        let map = server.state().map.clone();
        map.node_infos.get(&name(organisation))?;
        (stored.unverified().unwrap() == map && record["nodes"] == json!(map.node_infos))
            .then_some(())
    })
    .await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_expired_and_replayed_maps_are_refused() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    list(&server, "Removed");
    let (replay, mut later) = server.change(|it| (it.signed(), it.map.clone()));
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert!(knows(&client, "Removed").await);
    server.change(|it| it.map.node_infos.remove(&name("Removed")));
    wait_until_known(&client, "Removed", false).await;
    wait_until_stored(&server, &world, "PartyA").await;

    later.serial += 1_000;
    let signer = server.state().signer.clone();
    let mut expired = later.clone();
    expired.expires_at = Timestamp::from_seconds(now().0 - 1);
    let sign = |map, signer: &Identity| SignedNetworkMap::sign(map, signer).unwrap().encode();
    let mut tampered = sign(&later, &signer);
    tampered[8] ^= 1;
    for (body, reason) in [
        (b"<html>".to_vec(), "malformed encoding"),
        (tampered, "the signature of"),
        (sign(&later, other_ca().network_map()), "the certificate path of"),
        (sign(&expired, &signer), "map expired at"),
        (replay, "is replayed"),
    ] {
        server.fail("", Fault::Body(body));
        wait_for_warning(&client, reason).await;
        assert!(!knows(&client, "Removed").await);
    }
    let refused = "quorate_network_map_poll_failures_total{reason=\"refused\"}";
    assert!(metric_value(&a, refused).await >= Some(5.0));
    crate::metrics::assert_map_metrics(&a).await;

    a.stop().await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    wait_for_warning(&client, "is replayed").await;
    assert!(!knows(&client, "Removed").await);
    server.fail("", Fault::Body(sign(&later, &signer)));
    wait_until_known(&client, "Removed", true).await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_entries_do_not_block_the_others() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    let [unchanged, ..] = ["Unchanged", "Removed", "Updated"].map(|it| list(&server, it));
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let ca = CertificateAuthority::development();
    let impostor = Fault::Body(member(&ca, "Swapped").encode());
    server.change(|it| {
        for (organisation, fault) in
            [("Hanging", Fault::Hang), ("Swapped", impostor), ("Updated", Fault::Unavailable)]
        {
            let hash = SecureHash::sha256(organisation.as_bytes());
            it.map.node_infos.insert(name(organisation), hash);
            it.faults.insert(format!("/node-info/{hash}"), fault);
        }
        let removed = it.map.node_infos.remove(&name("Removed")).unwrap();
        it.map.node_infos.insert(name("Alias"), removed);
        it.map.crls.push(b"not a CRL".to_vec());
        it.publish(member(&other_ca(), "Foreign")).unwrap();
    });
    list(&server, "Valid");
    wait_until_known(&client, "Valid", true).await;
    server.wait_for_polls(3).await;
    let nodes = client.network_map_snapshot().await.unwrap();
    let names = nodes.iter().map(|it| it.legal_identities[0].party.name.clone());
    assert_eq!(Vec::from_iter(names), ["PartyA", "Unchanged", "Updated", "Valid"].map(name));
    assert_eq!(server.requests(&unchanged), 1);

    // A node that the service has dropped publishes its node info again.
    for _ in 0..2 {
        until("PartyA is listed", async || {
            server.change(|it| it.map.node_infos.remove(&name("PartyA")))
        })
        .await;
    }
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for timeouts"]
async fn fresh_instance_transacts_while_the_service_is_down() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").in_mode(Mode::HotWarm).on_postgres();
    let (server, world) = MapServer::start(specs).await;
    // Without a cached map, a command fails and a node waits.
    server.fail("", Fault::Unavailable);
    let opened = OfflineNode::open(world.node_options("PartyA")).await;
    assert_contains(&error_chain(&opened.err().unwrap()), "503");
    let (one, ()) = tokio::join!(world.start_instance("PartyA", 0), async {
        server.wait_for_polls(2).await;
        server.state().faults.clear();
    });
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    for organisation in ["PartyB", "Notary", "PartyA", "PartyB"] {
        wait_until_stored(&server, &world, organisation).await;
    }
    server.fail("", Fault::Hang);
    one.stop().await;
    let two = world.start_instance("PartyA", 1).await;
    two.wait_for_role("active").await;
    let client = two.client().await;
    issue(&client, "10").await;
    pay(&client, "4", "PartyB").await.unwrap();
    wait_for_warning(&client, "cannot update the network map").await;
    for path in ["/readyz", "/healthz"] {
        assert_eq!(http(two.node.operations, "GET", path, None, "").await.0, 200);
    }
    two.stop().await;
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a message to be resent"]
async fn new_member_pays_before_the_next_poll() {
    let (server, world) = MapServer::start(two_parties_and_notary()).await;
    server.change(|it| it.map.poll_interval_millis = 3_600_000);
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    until("both have seen their own entries", async || {
        let listed = async |node| metric_value(node, "quorate_network_map_listed").await;
        listed(&b).await == Some(1.0) && listed(&notary).await == Some(1.0)
    })
    .await;
    // Only PartyA has this node info, so it offers a member that the map does not list.
    let files = world.directory("PartyA").join("additional-node-infos");
    std::fs::create_dir(&files).unwrap();
    let unlisted = member(&CertificateAuthority::development(), "Unlisted");
    std::fs::write(files.join("nodeInfo-unlisted"), unlisted.encode()).unwrap();
    let a = world.start("PartyA").await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "4", "PartyB").await.unwrap();

    let arguments = json!({ "peer": name("PartyB"), "party": name("Unlisted") });
    run_ok(&client, "test.Introduce", arguments.clone()).await;
    assert!(!knows(&b.client().await, "Unlisted").await);
    server.state().publish(unlisted).unwrap();
    run_ok(&client, "test.Introduce", arguments).await;
    wait_until_known(&b.client().await, "Unlisted", true).await;
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for several polls, and restarts a node"]
async fn revocation_takes_one_poll_and_outlives_the_cache() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    wait_until_known(&client, "PartyB", true).await;
    wait_until_stored(&server, &world, "PartyA").await;
    b.stop().await;
    list(&server, "Removed");
    let old = server.state().signed();
    let ca = CertificateAuthority::development();
    let revocation = crl(ca.doorman(), keys_in(&world.directory("PartyB")).node_ca());
    server.change(|it| {
        it.map.crls = vec![Vec::new(), revocation];
        it.map.node_infos.remove(&name("Removed"));
    });
    // The second request shows that the first poll has ended. The map still lists PartyB.
    server.wait_for_polls(2).await;
    assert!(!knows(&client, "PartyB").await);
    wait_until_stored(&server, &world, "PartyA").await;

    // The command runs in the node's process, so it needs another name not to be the lease holder.
    let mut options = world.node_options("PartyA");
    options.configuration.mutual_exclusion.machine_name = "command".to_owned();
    let refused = clear_network_cache(options).await;
    assert!(matches!(refused, Err(RecoveryError::LeaseHeld { .. })));
    a.stop().await;
    server.fail("", Fault::Body(old));
    assert_eq!(clear_network_cache(world.node_options("PartyA")).await.unwrap(), 2);
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert!(knows(&client, "Removed").await && !knows(&client, "PartyB").await);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn serial_of_a_revoked_signer_does_not_block_later_maps() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    let ca = CertificateAuthority::development();
    let key = other_ca().network_map().key().clone();
    let path =
        ca.root_identity().certify(CertRole::NetworkMap, &name("Stolen"), key.public(), now());
    let stolen = Identity::new(key, path.unwrap()).unwrap();
    server.change(|it| (it.signer, it.map.serial) = (stolen.clone(), u64::MAX / 2));
    let a = world.start("PartyA").await;
    let client = a.client().await;
    wait_until_stored(&server, &world, "PartyA").await;
    let forged = server.state().signed();
    server.change(|it| (it.signer, it.map.serial) = (ca.network_map().clone(), 10));
    wait_for_warning(&client, "is replayed").await;
    server.change(|it| it.map.crls.push(crl(ca.root_identity(), &stolen)));
    wait_until_stored(&server, &world, "PartyA").await;
    server.fail("", Fault::Body(forged));
    wait_for_warning(&client, "revoked").await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn recovery_is_incomplete_with_a_stale_map_or_a_former_member() {
    let (server, world) = MapServer::start(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    for organisation in ["PartyA", "Notary", "PartyA"] {
        wait_until_stored(&server, &world, organisation).await;
    }
    notary.stop().await;
    recover(&world, "Notary", false).await;
    resume(&world, "Notary").await.unwrap();

    let assert_refused = async |reason| {
        assert_contains(&recover(&world, "Notary", false).await.to_string(), reason);
        assert_contains(&resume(&world, "Notary").await.unwrap_err(), "not asked");
    };
    server.fail("", Fault::Unavailable);
    assert_refused("NOT ASKED: any new members").await;
    server.state().faults.clear();
    server.change(|it| it.map.former_members.insert(name("Dropped")));
    assert_refused("NOT ASKED: O=Dropped").await;
    resume_without_some_members(&world).await;

    a.stop().await;
    let notary = world.start("Notary").await;
    let run = async |node| recover_node(node, &RecoveryOptions::default(), &|_, _, _| {}).await;
    let report = command(&world, "PartyA", run).await.unwrap();
    assert!(report.unasked.len() == 1 && !report.is_complete());
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_member_is_acknowledged_once_unless_it_returns() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    let unasked = async || {
        let options = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
        let run = async |node| recover_node(node, &options, &|_, _, _| {}).await;
        command(&world, "PartyA", run).await.unwrap().unasked.len()
    };
    server.change(|it| it.map.former_members.insert(name("Dropped")));
    assert_eq!(unasked().await, 1);
    command(&world, "PartyA", acknowledge::former_members).await.unwrap();
    assert_eq!(unasked().await, 0);
    server.change(|it| it.map.former_members.insert(name("Later")));
    assert_eq!(unasked().await, 1);

    list(&server, "Dropped");
    let sql =
        "SELECT 1 FROM settings WHERE name = 'acknowledgedDepartures' AND value LIKE '%Dropped%'";
    until("the return is noticed", async || rows(&world, "PartyA", sql).await.is_empty()).await;
    server.change(|it| it.map.node_infos.remove(&name("Dropped")));
    assert_eq!(unasked().await, 2);
    a.stop().await;

    // A database that has lost commits may lack exchanges with these members.
    let store = connect_store(&world.directory("PartyA")).await;
    store.quarantine("rolled back").await.unwrap();
    store.close().await;
    let refused = command(&world, "PartyA", acknowledge::former_members).await.unwrap_err();
    assert_contains(&error_chain(&refused), "quarantined");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for the clock"]
async fn node_info_is_signed_again_after_a_conflict() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    // The service has a serial that is ahead of the node's clock, but serves an earlier map.
    let keys = keys_in(&world.directory("PartyA"));
    let info = NodeInfo {
        addresses: vec!["127.0.0.1:1".parse().unwrap()],
        identities: vec![keys.legal_identity().into()],
        platform_version: 1,
        serial: u64::try_from(now().0 + 2).unwrap() * 1_000,
    };
    let old = SignedNodeInfo::sign(&info, &[keys.legal_identity().key()]).unwrap();
    let earlier_map = server.state().signed();
    server.fail("", Fault::Body(earlier_map));
    server.state().publish(old).unwrap();
    let a = world.start("PartyA").await;
    until("it is replaced", async || server.state().infos.len() == 2).await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts three instances, and waits for several polls"]
async fn revocation_overtakes_downloads_and_reaches_other_instances() {
    let spec = node_spec("PartyA").in_mode(Mode::HotHot).on_postgres();
    let (server, world) = MapServer::start(vec![spec, node_spec("PartyB")]).await;
    let one = world.start_instance("PartyA", 0).await;
    let client = one.client().await;
    let b = world.start("PartyB").await;
    wait_until_known(&client, "PartyB", true).await;
    wait_until_stored(&server, &world, "PartyA").await;
    b.stop().await;
    let old = server.state().signed();
    let hash = SecureHash::sha256(b"slow");
    let path = format!("/node-info/{hash}");
    server.fail(&path, Fault::Hang);
    server.change(|it| it.map.node_infos.insert(name("Slow"), hash));
    until("it hangs", async || server.requests(&path) > 0).await;
    let ca = CertificateAuthority::development();
    let revocation = crl(ca.doorman(), keys_in(&world.directory("PartyB")).node_ca());
    server.change(|it| it.map.crls.push(revocation));
    server.wait_for_polls(2).await;
    assert!(!knows(&client, "PartyB").await);
    assert_eq!(server.requests(&path), 1, "the download has not timed out");

    server.change(|it| it.map.node_infos.remove(&name("Slow")));
    wait_until_stored(&server, &world, "PartyA").await;
    server.fail("", Fault::Body(old));
    let two = world.start_instance("PartyA", 1).await;
    let client = two.client().await;
    wait_for_warning(&client, "is replayed").await;
    assert!(!knows(&client, "PartyB").await);
    stop_instances([one, two]).await;
}

/// Proposes parameters whose deadline has already passed.
fn propose(server: &MapServer, change: impl FnOnce(&mut NetworkParameters)) -> SecureHash {
    server.change(|it| {
        let mut parameters = it.map.parameters.unverified().unwrap();
        parameters.epoch += 1;
        change(&mut parameters);
        let update = ParametersUpdate {
            parameters: SignedNetworkParameters::sign(&parameters, &it.signer).unwrap(),
            description: "A change".to_owned(),
            update_deadline: Timestamp::from_seconds(now().0 - 1),
        };
        it.map.update = Some(SignedParametersUpdate::sign(&update, &it.signer).unwrap());
        parameters.hash()
    })
}

fn flag_day(server: &MapServer) {
    server.change(|it| {
        it.map.parameters = it.map.update.take().unwrap().unverified().unwrap().parameters
    });
}

async fn in_effect(client: &Client) -> SecureHash {
    client.network_parameters().await.unwrap().hash
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts four nodes, and waits for several polls"]
async fn parameters_switch_with_the_map_where_they_are_accepted() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("PartyC"));
    let (server, world) = MapServer::start(specs).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client = a.client().await;
    wait_until_known(&client, "Notary", true).await;
    issue(&client, "10").await;
    let first = in_effect(&client).await;

    let unsupported = propose(&server, |it| it.minimum_platform_version = 99);
    until("the proposal has arrived", async || client.network_parameters().await.unwrap().update)
        .await;
    let refused = client.accept_new_network_parameters(unsupported).await;
    assert_contains(&refused.unwrap_err(), "upgrade this node");

    let second = propose(&server, |it| it.event_horizon_days = 7);
    until("it is accepted", async || client.accept_new_network_parameters(second).await).await;
    until("it is acknowledged", async || server.state().acknowledged == [(name("PartyA"), second)])
        .await;
    assert!(client.network_parameters().await.unwrap().update.unwrap().accepted);
    server.wait_for_polls(60).await;
    assert_eq!(in_effect(&client).await, first, "the deadline has no effect");
    flag_day(&server);
    until("PartyA has switched", async || in_effect(&client).await == second).await;

    // PartyB keeps the old parameters across a restart, works, and accepts late.
    wait_until_stored(&server, &world, "PartyB").await;
    b.stop().await;
    let [b, c] = world.start_all(["PartyB", "PartyC"]).await;
    let late = b.client().await;
    wait_for_warning(&late, "outdated-parameters").await;
    let outdated = async || metric_value(&b, "quorate_network_parameters_outdated").await;
    assert_eq!((in_effect(&late).await, outdated().await), (first, Some(1.0)));
    pay(&client, "4", "PartyB").await.unwrap();
    late.accept_new_network_parameters(second).await.unwrap();
    until("PartyB has switched", async || in_effect(&late).await == second).await;
    assert_eq!(outdated().await, Some(0.0));

    // PartyC has never seen the parameters of this payment's backchain.
    let joined = c.client().await;
    assert_eq!(in_effect(&joined).await, second);
    wait_until_known(&client, "PartyC", true).await;
    pay(&client, "4", "PartyC").await.unwrap();
    until("PartyC is paid", async || balance(&joined).await == 400).await;
    stop_all([a, b, c, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: rewrites key stores and restarts a node"]
async fn cache_outlives_the_root_of_its_signer() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    let old = other_ca();
    let directory = world.directory("PartyA");
    let keys = keys_in(&directory);
    let both = TrustStore::new(vec![keys.root().clone(), old.root().clone()]).unwrap();
    save_keys(&directory, &keys.clone().with_trust(both));
    server.change(|it| it.signer = old.network_map().clone());
    let hash = propose(&server, |_| {});
    flag_day(&server);
    list(&server, "Renewed");
    server.state().publish(member(&old, "Behind")).unwrap();
    let a = world.start("PartyA").await;
    wait_until_stored(&server, &world, "PartyA").await;
    a.stop().await;

    save_keys(&directory, &keys);
    server.fail("", Fault::Unavailable);
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert_eq!(in_effect(&client).await, hash);
    assert!(knows(&client, "Renewed").await && !knows(&client, "Behind").await);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for 30 polls after each change"]
async fn differing_instances_converge_on_one_node_info() {
    let spec = node_spec("PartyA").in_mode(Mode::HotHot).on_postgres();
    let (server, world) = MapServer::start(vec![spec]).await;
    let listed = || Some(server.state().listed(&name("PartyA"))?.unverified().unwrap());
    let assert_published = async |count: usize| {
        until("it is published", async || server.state().infos.len() >= count).await;
        server.wait_for_polls(30).await;
        assert_eq!(server.state().infos.len(), count);
    };
    let one = world.start_instance("PartyA", 0).await;
    assert_published(1).await;

    let file = world.instance_directory("PartyA", 2).join("node.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text + "\nadditionalP2PAddresses = []").unwrap();
    confirm_addresses(&world.instance_directory("PartyA", 2));
    let moved = world.start_instance("PartyA", 2).await;
    assert_published(2).await;
    assert_eq!(listed().unwrap().addresses.len(), 1);

    let directory = world.instance_directory("PartyA", 1);
    let later = UnixTime(now().0 + 60);
    renew_certificates(&load_configuration(&directory).key_options(), later).unwrap();
    confirm_addresses(&directory);
    let renewed = world.start_instance("PartyA", 1).await;
    assert_published(3).await;
    // An instance with the old certificates does not publish them, even when it restarts.
    one.stop().await;
    let one = world.start_instance("PartyA", 0).await;
    assert_published(3).await;
    assert_eq!(listed().unwrap().identities[0].path(), keys_in(&directory).legal_identity().path());
    stop_instances([one, moved, renewed]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn receipt_of_a_replaced_map_is_sent_until_the_service_takes_it() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA")]).await;
    let first = SignedNetworkMap::decode(&server.state().signed()).unwrap().id();
    server.fail("/receipt", Fault::Unavailable);
    // The node's own node info changes the map.
    let a = world.start("PartyA").await;
    until("a receipt has failed", async || server.requests("/receipt") > 0).await;
    server.state().faults.clear();
    until("a receipt has arrived", async || !server.state().receipts.is_empty()).await;
    let trust = CertificateAuthority::development().trust();
    assert_eq!(server.state().receipts[0].verify(&trust, now()).unwrap(), first);
    a.stop().await;
}

//! Tests the effects of a CRL on running nodes.

use quorate_identity::{CertificateAuthority, Crl};
use quorate_ledger::canonical;
use quorate_node_admin::recovery::{RecoveryOptions, recover_node};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;

use crate::map_server::{MapServer, now};
use crate::map_service::{crl, keys_in, knows, wait_until_known};
use crate::notary_recovery::{recover, resume};
use crate::world::*;

async fn wait_for_response(node: &ActiveNode, path: &str, status: u16, text: &str) {
    until(&format!("{path} returns {status} {text}"), async || {
        let (found, body) = http(node.operations, "GET", path, None, "").await;
        (found == status && body.contains(text)).then_some(()).ok_or(body)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts four nodes and waits for several polls"]
async fn revoked_member_is_excluded_and_its_transactions_stay_valid() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("PartyC").with("crlCheckSoftFail = false"));
    let (server, world) = MapServer::start(specs).await;
    let [a, b, c, notary] = world.start_all(["PartyA", "PartyB", "PartyC", "Notary"]).await;
    wait_for_response(&c, "/healthz", 503, "crlCheckSoftFail").await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    for organisation in ["PartyA", "PartyB", "PartyC", "Notary"] {
        wait_until_known(&client_a, organisation, true).await;
        wait_until_known(&client_b, organisation, true).await;
    }
    issue(&client_a, "10").await;
    pay(&client_a, "10", "PartyB").await.unwrap();
    until("PartyB is paid", async || balance(&client_b).await == 1000).await;
    let signed_by_b = pay(&client_b, "10", "PartyA").await.unwrap();
    until("PartyA is paid", async || balance(&client_a).await == 1000).await;

    let ca = CertificateAuthority::development();
    let revocation = crl(ca.doorman(), keys_in(&world.directory("PartyB")).node_ca());
    server.change(|it| it.map.crls.push(revocation));
    wait_for_response(&b, "/healthz", 503, "certificate is revoked").await;
    wait_for_response(&b, "/metrics", 200, "\nquorate_own_certificate_revoked 1").await;
    wait_for_response(&a, "/metrics", 200, "\nquorate_revoked_certificates 1").await;
    wait_for_response(&c, "/healthz", 200, "").await;
    pay(&client_a, "5", "PartyC").await.unwrap();
    let client_c = c.client().await;
    until("PartyC is paid", async || balance(&client_c).await == 500).await;
    assert!(client_c.transaction(signed_by_b).await.unwrap().is_final);
    assert_contains(&pay(&client_a, "1", "PartyB").await.unwrap_err(), "revoked");

    // The database keeps the CRL.
    stop_all([a, b]).await;
    server.change(|it| it.map.crls.clear());
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    assert!(!knows(&client_a, "PartyB").await);
    pay(&client_a, "1", "PartyB").await.unwrap_err();
    wait_for_response(&b, "/healthz", 503, "certificate is revoked").await;
    stop_all([b, notary]).await;

    // The real service lists a revoked member only by name. It may hold the only evidence of a spend.
    server.change(|it| {
        it.map.node_infos.remove(&name("PartyB"));
        it.map.former_members.insert(name("PartyB"));
    });
    recover(&world, "Notary", false).await;
    assert_contains(&resume(&world, "Notary").await.unwrap_err(), "not asked");
    stop_all([a, c]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn namesake_does_not_inherit_the_short_name_of_a_former_member() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    wait_until_known(&client, "PartyB", true).await;
    let resolve = async || client.resolve_party_name("partyb".to_owned()).await;
    assert_eq!(resolve().await.unwrap(), name("PartyB"));

    server.change(|it| it.map.former_members.insert("O=PartyB, L=Lagos, C=NG".parse().unwrap()));
    until("the node knows the former member", async || resolve().await.is_err()).await;
    assert_contains(&resolve().await.unwrap_err(), "is ambiguous");
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn namesake_does_not_inherit_the_short_name_of_a_deleted_node_info() {
    let namesake = node_spec("Namesake").with(r#"myLegalName = "O=PartyB, L=Lagos, C=NG""#);
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB"), namesake]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let request = serde_json::json!({ "peer": name("PartyB"), "millis": 0 });
    run_ok(&a.client().await, "test.Ask", request).await;
    stop_all([a, b]).await;

    let aside = tempfile::tempdir().unwrap();
    take_node_info(&world.directory("PartyA"), "PartyB", aside.path());
    let a = world.start("PartyA").await;
    let client = a.client().await;
    assert!(!knows(&client, "PartyB").await);
    let resolved = client.resolve_party_name("PartyB".to_owned()).await;
    assert_contains(&resolved.unwrap_err(), "is ambiguous");
    a.stop().await;

    let observed = vec!["PartyB".parse().unwrap()];
    let options = RecoveryOptions { observed, ..RecoveryOptions::default() };
    let recovered = recover_node(world.node_options("PartyA"), &options, &|_, _, _| {}).await;
    assert_contains(&recovered.unwrap_err(), "is ambiguous");
}

#[tokio::test(flavor = "multi_thread")]
async fn overdue_crl_raises_a_warning_and_then_refuses_peers() {
    let (server, world) = MapServer::start(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let publish = |expires_in_days| {
        let expiry = now().plus_days(expires_in_days);
        let ca = CertificateAuthority::development();
        let crl = Crl::issue(ca.doorman(), &[], 1, expiry.plus_days(-7), expiry).unwrap();
        server.change(|it| it.map.crls = vec![canonical::encode(&crl)]);
    };
    publish(-8);
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    wait_for_response(&a, "/healthz", 503, "crlSoftFailPeriod").await;
    // A restart would not help, so a liveness probe passes.
    wait_for_response(&a, "/healthz?exclude=lease&exclude=p2p-address", 200, "crl-overdue").await;
    let client = a.client().await;
    wait_until_known(&client, "PartyB", true).await;
    let request = serde_json::json!({ "peer": name("PartyB"), "millis": 0 });
    let asking = start_flow(&client, "test.Ask", request).await;
    assert!(asking.result(std::time::Duration::from_millis(500)).await.is_err());

    publish(-6);
    wait_for_response(&a, "/healthz", 200, "crl-overdue").await;
    asking.result(TIMEOUT).await.unwrap();
    publish(7);
    until("the warning ends", async || {
        !http(a.operations, "GET", "/healthz", None, "").await.1.contains("crl-overdue")
    })
    .await;
    stop_all([a, b]).await;
}

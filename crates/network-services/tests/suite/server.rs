//! The server around the API: configuration, HTTPS, connections and the database.

use std::time::Duration;

use futures::future::join_all;
use quorate_runtime::Clock;
use quorate_runtime::http_client::HttpClient;
use quorate_storage::{Store, migrate};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use tokio::io::AsyncWriteExt as _;

use crate::support::{
    DAY, Database, Instance, Network, Reply, assert_refused, csr, key, new_ca, signers_of,
};

on_both_engines!(database_is_never_shared_with_a_node);

async fn database_is_never_shared_with_a_node(database: Database) {
    let other = match &database.postgres {
        Some(server) => {
            server.psql("network", "CREATE SCHEMA node").unwrap();
            "database.schema = node"
        }
        None => "dataSourceProperties.dataSource.url = \"jdbc:sqlite:node.db\"",
    };
    let start = async |settings| {
        let configuration = database.configure(settings).unwrap();
        Instance::start(&configuration, signers_of(&new_ca()), &Clock::system()).await
    };
    let migrate_node = async |settings| {
        let options = database.configure(settings).unwrap().database.store_options();
        migrate::execute(&Store::connect(options, Vec::new()).await.unwrap()).await
    };
    assert_refused(start("database.runMigration = false").await, "quorate network migrate");
    start("").await.unwrap();
    assert_refused(migrate_node("").await, "tables of the network services");
    migrate_node(other).await.unwrap();
    assert_refused(start(other).await, "tables of a node");
}

#[tokio::test]
async fn every_key_and_metric_is_documented() {
    let settings = "csrToken = a, keyStorePassword = store-password\n\
        operations { address = \":0\", token = 0123456789abcdef0123456789abcdef }";
    let network = Network::start(Database::sqlite(), settings).await;
    for setting in &network.configuration.findings.settings {
        assert_contains(include_str!("../../../../docs/reference/network-conf.md"), &setting.key);
    }
    let instance = network.instance(signers_of(&network.ca)).await.unwrap();
    instance.get("/network-map").await.ok();
    while !instance.monitoring.readiness.report().ready {
        tokio::task::yield_now().await;
    }
    for family in instance.monitoring.metrics.gather() {
        assert_contains(include_str!("../../../../docs/reference/metrics.md"), family.name());
    }
}

#[test]
fn invalid_settings_are_refused() {
    for (settings, reason) in [
        ("address = null", "`address`: is missing"),
        ("address = localhost", "host:port"),
        ("csrToken = \"\"", "is empty"),
        ("ssl.keyPath = key.pem", "`ssl.certificatePath`: is missing"),
        ("mapValidity = 1m", "must be from 240s"),
        ("limits.maxPendingRequest = 1", "did you mean"),
        ("address = \":1\"", "network-services-without-tls"),
        ("operations.address = \"[::]:1\"", "open-operations-port"),
        ("keyStorePassword = a", "weak-store-password"),
        (
            "dataSourceProperties.dataSource.url = \"postgres://a/b?ssl=false\"",
            "unverified-database",
        ),
    ] {
        assert_refused(Database::sqlite().configure(settings), reason);
    }
}

#[tokio::test]
async fn token_is_required_and_unsupported_features_say_so() {
    let network = Network::start(Database::sqlite(), "csrToken = ${TOKEN}").await;
    let a = &network.a;
    let csr = csr("Alice", &key());
    for (headers, status, reason) in [
        ("", 403, "csrToken"),
        ("X-CENM-Submission-Token: sesam\r\n", 403, "csrToken"),
        ("X-CENM-Submission-Token: sesame\r\n", 200, ""),
        ("X-CENM-Submission-Token: sesame\r\nPrivate-Network-Map: 1\r\n", 400, "no private"),
    ] {
        a.send(1, "POST /certificate", headers, &csr).await.expect(status, reason);
    }
    a.get("/network-map/some-uuid").await.expect(501, "no private");
    a.post("/certificate-revocation-request", &[]).await.expect(501, "network revoke");
    a.get("/certificate-revocation-list/tls").await.expect(404, "no such CRL");
}

#[tokio::test]
async fn https_uses_the_configured_certificate_and_reloads_it() {
    let database = Database::sqlite();
    let certificate = database.directory.path().join("tls.pem");
    // Returns a client that trusts only the new certificate.
    let replace_certificate = || {
        let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(&certificate, generated.cert.pem()).unwrap();
        std::fs::write(certificate.with_extension("key"), generated.signing_key.serialize_pem())
            .unwrap();
        HttpClient::new(Duration::from_secs(30), Some(&certificate)).unwrap()
    };
    let client = replace_certificate();
    let configuration = database.configure("ssl { certificatePath = tls.pem, keyPath = tls.key }");
    let instance =
        Instance::start(&configuration.unwrap(), signers_of(&new_ca()), &Clock::system())
            .await
            .unwrap();
    let url = format!("https://{}/network-map/my-hostname", instance.address).parse().unwrap();
    assert_eq!(client.get(&url, 100).await.unwrap(), b"127.0.0.1");

    let client = replace_certificate();
    until("the new certificate is presented", async || client.get(&url, 100).await).await;
}

#[tokio::test]
#[ignore = "full tier: waits for the body timeout"]
async fn slow_clients_block_no_member() {
    let network = Network::start(Database::sqlite(), "").await;
    let stall = async |client| {
        let mut stream = network.b.connect(client).await;
        let head = b"POST /certificate HTTP/1.1\r\ncontent-length: 9\r\n\r\n1";
        let _ = stream.write_all(head).await;
        stream
    };
    let slow = join_all((0..64).map(|_| stall(2))).await;
    for _ in 0..300 {
        Reply::read(stall(2).await).await.expect(429, "too many open connections");
    }
    network.b.submit("Alice", &key()).await.ok();
    for stream in slow {
        Reply::read(stream).await.expect(408, "did not arrive");
    }
    network.b.send(2, "GET /network-map", "", &[]).await.ok();

    // A few clients that exceed the listener's limit evict only their own connections.
    let mut member = network.b.connect(1).await;
    let _flood = join_all((3..8).cycle().take(300).map(&stall)).await;
    network.map().await;
    let request = b"GET /network-map HTTP/1.1\r\nconnection: close\r\n\r\n";
    member.write_all(request).await.unwrap();
    Reply::read(member).await.ok();

    // Together, many clients exceed the listener's limit.
    let _slow = join_all((10..160).chain(10..160).map(&stall)).await;
    network.map().await;
}

#[tokio::test]
#[ignore = "full tier: restarts PostgreSQL, and waits for the network map to expire"]
async fn instances_survive_a_database_outage() {
    let settings = "pollingInterval = 1s, dataSourceProperties.connectionTimeout = 2s";
    let network = Network::start(Database::postgres(), settings).await;
    let b = &network.b;
    let postgres = network.database.postgres.as_ref().unwrap();
    let wait_for = async |is_ready: bool| {
        let reached = async {
            while b.monitoring.readiness.report().ready != is_ready
                || b.monitoring.health.run().await.values().any(|it| it.is_ok() != is_ready)
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), reached).await.unwrap();
    };
    network.join("Alice").await;
    postgres.kill().unwrap();
    b.get("/network-map").await.expect(503, "cannot use its database");
    wait_for(false).await;
    // The map expires, so the instances are healthy again only once one of them has re-signed it.
    network.time.advance(DAY * 2);
    postgres.ensure_running().unwrap();
    wait_for(true).await;
    assert_eq!(network.listed().await, ["Alice"]);
}

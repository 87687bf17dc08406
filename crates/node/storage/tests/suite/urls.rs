//! Tests the selection of a schema and the TLS settings against PostgreSQL.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use quorate_runtime::tasks::error_chain;
use quorate_storage::{Engine, Store, migrate};
use quorate_testkit::assert_contains;
use quorate_testkit::postgres::{Postgres, PostgresOptions, USER};

use crate::support::{database, node};

#[tokio::test(flavor = "multi_thread")]
async fn any_schema_name_works() {
    let mut db = database(Engine::Postgres).await;
    for (name, by_script) in [("PartyB", false), (r#"1-ä, "b".'c';\{now}"#, true)] {
        let quoted = format!("\"{}\"", name.replace('"', "\"\""));
        db.run_sql(&format!("CREATE SCHEMA {quoted}")).await;
        db.options.schema = Some(name.into());
        if by_script {
            db.run_sql(&migrate::dry_run(&db.empty_store().await).await.unwrap()).await;
        }
        node(&db).await.issue("USD", &[1]).await;
        let count = format!("SELECT COUNT(*) FROM {quoted}.vault_states");
        assert_eq!(db.server.as_ref().unwrap().psql(&db.name, &count).unwrap(), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn misspelt_schema_is_rejected() {
    let mut db = database(Engine::Postgres).await;
    db.options.schema = Some("pubilc".into());
    let error = Store::connect(db.options.clone(), Vec::new()).await.map(drop).unwrap_err();
    assert_contains(&error, "\"pubilc\"");
    assert_contains(&error, "\"public\"");
}

/// Starts a server that accepts only TLS and the authentication `method`. Returns it with the
/// directory of its certificates.
fn tls_server(method: &str) -> (Postgres, PathBuf) {
    let options = PostgresOptions { durable: false, settings: Vec::new() };
    let server = Postgres::start(&options).unwrap();
    let data = PathBuf::from(server.psql("postgres", "SHOW data_directory").unwrap());
    let leaf = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
                -addext subjectAltName=IP:127.0.0.1";
    for (name, extra) in [("ca", ""), ("other-ca", ""), ("server", leaf), (USER, leaf)] {
        let arguments = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} \
             -keyout {name}.key -out {name}.crt {extra}"
        );
        let mut openssl = Command::new("openssl");
        let output =
            openssl.args(arguments.split_whitespace()).current_dir(&data).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    for file in ["ca.crt", "server.crt", "server.key"] {
        chown(data.join(file), Some(data.metadata().unwrap().uid()), None).unwrap();
    }
    for setting in ["ssl = on", "ssl_ca_file = 'ca.crt'"] {
        server.psql("postgres", &format!("ALTER SYSTEM SET {setting}")).unwrap();
    }
    // The default of PostgreSQL 13 is MD5.
    let scram = "SET password_encryption = 'scram-sha-256'";
    server.psql("postgres", &format!("{scram}; ALTER ROLE {USER} PASSWORD 'secret'")).unwrap();
    server.stop().unwrap();
    let rule = format!("hostssl all all 127.0.0.1/32 {method}\n");
    fs::write(data.join("pg_hba.conf"), rule).unwrap();
    server.ensure_running().unwrap();
    (server, data)
}

/// The test runs again in a child process, whose system CAs include the server's.
#[tokio::test(flavor = "multi_thread")]
async fn sslrootcert_replaces_the_system_cas() {
    let Ok(url) = env::var("TEST_TLS_DATABASE") else {
        let (server, data) = tls_server("scram-sha-256");
        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", "urls::sslrootcert_replaces_the_system_cas"])
            .env("TEST_TLS_DATABASE", server.url("postgres"))
            .env("SSL_CERT_FILE", data.join("ca.crt"))
            .current_dir(&data)
            .output();
        return assert_contains(&String::from_utf8_lossy(&output.unwrap().stdout), " 1 passed");
    };
    for (parameters, expected) in [
        ("password=secret&sslmode=verify-full", None),
        ("password=secret&sslmode=require", None),
        ("password=secret&sslrootcert=ca.crt", None),
        ("password=secret&sslrootcert=other-ca.crt", Some("UnknownIssuer")),
        ("password=secret&sslmode=disable", Some("no pg_hba.conf entry")),
        ("password=wrong", Some("password authentication failed")),
        ("", Some("password authentication failed")),
    ] {
        let options = format!("{url}?{parameters}").parse().unwrap();
        match (Store::connect(options, Vec::new()).await, expected) {
            (Ok(_), None) => {}
            (Err(error), Some(expected)) => {
                assert_contains(&error_chain(&error), expected);
                assert!(error.is_login_rejected(), "{parameters}: {error:?}");
            }
            (result, _) => panic!("{parameters}: {result:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_authenticates() {
    let (server, data) = tls_server("cert");
    let dir = data.display();
    let url = format!("{}?sslmode=verify-full&sslrootcert={dir}/ca.crt", server.url("postgres"));
    let with = |name: &str| format!("{url}&sslcert={dir}/{name}.crt&sslkey={dir}/{name}.key");
    let store = Store::connect(with(USER).parse().unwrap(), Vec::new()).await.unwrap();
    migrate::execute(&store).await.unwrap();
    // A dump discards its connection, and the store closes the others. Neither may hang over TLS.
    let dump_and_close = async {
        store.dump(&mut Vec::new(), |_, _| ()).await.unwrap();
        store.close().await;
    };
    tokio::time::timeout(Duration::from_secs(30), dump_and_close).await.unwrap();
    for (url, expected) in [
        (url.clone(), "requires a valid client certificate"),
        (with("server"), "certificate authentication failed"),
        (with("absent"), "absent.crt"),
    ] {
        let error = Store::connect(url.parse().unwrap(), Vec::new()).await.map(drop).unwrap_err();
        assert_contains(&error_chain(&error), expected);
    }
}

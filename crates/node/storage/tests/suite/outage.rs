//! Tests reporting of and recovery from database outages.

use std::time::Duration;

use quorate_storage::{CommitError, DatabaseUrl, Engine, ServerAddress, UnitOfWork, lease};
use quorate_testkit::poll::until;
use rstest::rstest;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::support::*;

async fn reject_writes(db: &Db) {
    let name = &db.name;
    let read_only = format!("ALTER DATABASE {name} SET default_transaction_read_only = on");
    db.run_sql(&read_only).await;
    // Existing sessions keep their old settings. Wait until they have ended, because a commit that
    // is sent meanwhile is in doubt, and a read-only database cannot settle it.
    db.run_sql(
        "DO $$ DECLARE old INTEGER[] := ARRAY(SELECT pid FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid());
         BEGIN
             PERFORM pg_terminate_backend(pid) FROM unnest(old) AS pid;
             WHILE EXISTS (SELECT FROM pg_stat_activity WHERE pid = ANY(old)) LOOP
                 PERFORM pg_sleep(0.01), pg_stat_clear_snapshot();
             END LOOP;
         END $$",
    )
    .await;
}

/// Makes an update of a setting end its session, and new sessions read-only. `timing` is `IMMEDIATE`,
/// or `DEFERRED` to end the session during the commit.
pub(crate) async fn terminate_updates_of_settings(db: &Db, timing: &str) {
    db.run_sql(&format!(
        "CREATE FUNCTION terminate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER terminate AFTER UPDATE ON settings INITIALLY {timing}
             FOR EACH ROW EXECUTE FUNCTION terminate();
         ALTER DATABASE {} SET default_transaction_read_only = on",
        db.name
    ))
    .await;
}

pub(crate) async fn accept_writes(db: &Db) {
    let name = &db.name;
    let reset = format!("ALTER DATABASE {name} RESET default_transaction_read_only");
    let sql = format!("BEGIN READ WRITE; {reset}; COMMIT");
    db.run_sql(&sql).await;
}

/// A read-only server simulates a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn write_outage_is_reported_until_recovery() {
    let mut db = database(Engine::Postgres).await;
    db.options.group_commit.retry_timeout = Duration::from_millis(500);
    let node = node(&db).await;
    node.set("a", "1").await;
    assert_eq!(node.writer.health().outage(), None);

    reject_writes(&db).await;
    let started = Instant::now();
    let outage = until("the outage is reported", async || {
        let unit = UnitOfWork::setting("a", Some("2".into()));
        let rejected = node.commit_error(unit).await;
        assert!(matches!(rejected, CommitError::Transient(_)), "{rejected:?}");
        node.writer.health().outage()
    })
    .await;
    assert!(outage.since >= started);
    assert!(
        outage.reason.ends_with("in a read-only transaction"),
        "expected the server's message without a source location: {}",
        outage.reason
    );

    accept_writes(&db).await;
    node.set("a", "3").await;
    assert_eq!(node.writer.health().outage(), None);
}

/// A read-only database cannot settle a commit in doubt, so only the server's error shows the outcome.
#[rstest]
#[case::before_commit("IMMEDIATE", false)]
#[case::during_commit("DEFERRED", true)]
#[tokio::test(flavor = "multi_thread")]
async fn terminated_session_leaves_only_its_commit_in_doubt(
    #[case] timing: &str,
    #[case] is_in_doubt: bool,
) {
    let mut db = database(Engine::Postgres).await;
    db.options.group_commit.retry_timeout = Duration::from_millis(200);
    db.options.group_commit.reconnect_timeout = Duration::from_millis(200);
    let node = node(&db).await;
    node.set("a", "1").await;
    let mut settings = node.writer.changes(quorate_storage::Topic::Settings);
    terminate_updates_of_settings(&db, timing).await;
    match node.commit_error(UnitOfWork::setting("a", Some("2".into()))).await {
        CommitError::Unknown(_) if is_in_doubt => {}
        CommitError::Transient(_) if !is_in_doubt => {}
        error => panic!("{error:?}"),
    }
    // No caller acts on a commit in doubt, so subscribers read again, also after it is settled.
    assert_eq!(settings.has_changed().unwrap(), is_in_doubt);
    settings.mark_unchanged();
    accept_writes(&db).await;
    until("a commit succeeds", async || node.writer.commit(UnitOfWork::new()).await.is_ok()).await;
    assert_eq!(settings.has_changed().unwrap(), is_in_doubt);
}

/// Connections opened during a write outage stay read-only, also on SQLite, and must be replaced.
#[tokio::test(flavor = "multi_thread")]
async fn lease_renewal_recovers_after_outage() {
    let db = database(Engine::Postgres).await;
    let store = db.store().await;
    let fence = take_lease(&store, "a").await;
    reject_writes(&db).await;
    until("the renewal is rejected as read-only", async || {
        let error = lease::renew(&store, &fence).await.unwrap_err();
        format!("{error:?}").contains("in a read-only transaction")
    })
    .await;
    accept_writes(&db).await;
    lease::renew(&store, &fence).await.unwrap();
}

/// Connections opened before the server disappeared stay open but never receive a response.
#[tokio::test(flavor = "multi_thread")]
async fn reads_recover_from_unresponsive_connections() {
    let mut db = database(Engine::Postgres).await;
    // Migrate first, before the timeouts are shortened.
    db.store().await.close().await;
    let DatabaseUrl::Postgres { servers, .. } = &mut db.options.url else {
        unreachable!("the test uses PostgreSQL")
    };
    let ServerAddress { host, port } = &mut servers[0];
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay_port = relay.local_addr().unwrap().port();
    let server = (host.clone(), std::mem::replace(port, relay_port));
    *host = "127.0.0.1".to_owned();
    let (generation, _) = watch::channel(0);
    let generations = generation.clone();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = relay.accept().await.unwrap();
            let mut far = TcpStream::connect((server.0.as_str(), server.1)).await.unwrap();
            let mut vanished = generations.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    // Nothing is forwarded once the generation has changed.
                    biased;
                    _ = vanished.changed() => std::future::pending().await,
                    _ = copy_bidirectional(&mut near, &mut far) => {}
                }
            });
        }
    });
    db.options.statement_timeout = Duration::from_millis(250);
    db.options.connect_timeout = Duration::from_secs(5);
    let store = db.empty_store().await;
    for round in 1..=2 {
        // Give every reader in the pool a connection.
        let read = || async { store.outbox_peers().await };
        // On a heavily loaded host, even a healthy server can exceed the short statement timeout.
        until("both readers connect", async || {
            let (first, second) = tokio::join!(read(), read());
            first.and(second)
        })
        .await;
        generation.send_replace(round);
        // One read waits for its response, and the other is cancelled early.
        let cancelled_read = tokio::time::timeout(Duration::from_millis(50), read());
        let awaited_read = tokio::time::timeout(Duration::from_secs(60), read());
        let (_, waited) = tokio::join!(cancelled_read, awaited_read);
        assert!(waited.is_ok(), "the read hangs");
        until("reads recover", read).await;
    }
}

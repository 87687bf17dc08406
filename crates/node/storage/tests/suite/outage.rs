//! What is told while the database takes nothing.

use std::time::{Duration, Instant};

use quorate_storage::{CommitError, DatabaseUrl, Engine, Store, UnitOfWork, lease};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::support::*;

/// A server that takes no writes stands for a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn what_keeps_the_database_from_writing_is_known_until_it_writes_again() {
    let mut db = database(Engine::Postgres).await;
    db.options.group_commit.patience = Duration::from_millis(500);
    let node = node(&db).await;
    node.commit(UnitOfWork::setting("a", Some("1".into())))
        .await;
    assert_eq!(node.writer.writes().trouble(), None);

    let name = &db.name;
    let read_only = format!("ALTER DATABASE {name} SET default_transaction_read_only = on");
    db.run_sql(&read_only).await;
    // Sessions keep the settings with which they began.
    db.run_sql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid()",
    )
    .await;
    let begun = Instant::now();
    let trouble = loop {
        let unit = UnitOfWork::setting("a", Some("2".into()));
        let refused = node.writer.commit(unit).await.unwrap_err();
        assert!(matches!(refused, CommitError::Transient(_)), "{refused:?}");
        if let Some(trouble) = node.writer.writes().trouble() {
            break trouble;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "nothing is told");
    };
    assert!(trouble.since >= begun);
    assert!(
        trouble.reason.ends_with("in a read-only transaction"),
        "the server's words, and no line of its source: {}",
        trouble.reason
    );

    db.run_sql(&format!(
        "BEGIN READ WRITE; ALTER DATABASE {name} RESET default_transaction_read_only; COMMIT"
    ))
    .await;
    node.commit(UnitOfWork::setting("a", Some("3".into())))
        .await;
    assert_eq!(node.writer.writes().trouble(), None);
}

/// Connections that were made while nothing could be written stay read-only, on SQLite, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_renewed_once_the_database_can_be_written_again() {
    let db = database(Engine::Postgres).await;
    let store = db.store().await;
    let fence = take(&store, "a").await;
    let name = &db.name;
    let read_only = format!("ALTER DATABASE {name} SET default_transaction_read_only = on");
    db.run_sql(&read_only).await;
    db.run_sql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid()",
    )
    .await;
    let begun = Instant::now();
    loop {
        let error = lease::renew(&store, &fence).await.unwrap_err();
        if format!("{error:?}").contains("in a read-only transaction") {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{error:?}");
    }
    db.run_sql(&format!(
        "BEGIN READ WRITE; ALTER DATABASE {name} RESET default_transaction_read_only; COMMIT"
    ))
    .await;
    lease::renew(&store, &fence).await.unwrap();
}

/// Connections that were made before the server vanished stay open, and nobody answers on them.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_vanishes_without_a_word_is_found_again() {
    let mut db = database(Engine::Postgres).await;
    // Migrated before, for whom time is short.
    db.store().await.close().await;
    let DatabaseUrl::Postgres { host, port, .. } = &mut db.options.url else {
        unreachable!("asked for above")
    };
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = (
        host.clone(),
        std::mem::replace(port, relay.local_addr().unwrap().port()),
    );
    *host = "127.0.0.1".to_owned();
    let (generation, _) = watch::channel(0);
    let generations = generation.clone();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = relay.accept().await.unwrap();
            let mut far = TcpStream::connect((server.0.as_str(), server.1))
                .await
                .unwrap();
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
    let store = Store::connect(db.options.clone(), vec![coins()])
        .await
        .unwrap();
    for round in 1..=2 {
        // So that every reader of the pool has a connection.
        let read = || async { store.outbox_peers().await };
        // On a busy machine, even a healthy server can exceed the short statement timeout.
        let begun = Instant::now();
        while let (Err(error), _) | (_, Err(error)) = tokio::join!(read(), read()) {
            assert!(begun.elapsed() < Duration::from_secs(60), "{error:?}");
        }
        generation.send_replace(round);
        // One waits for the answer, one gives up before.
        let impatient = tokio::time::timeout(Duration::from_millis(50), read());
        let patient = tokio::time::timeout(Duration::from_secs(60), read());
        let (_, waited) = tokio::join!(impatient, patient);
        assert!(waited.is_ok(), "it waits for ever");
        let begun = Instant::now();
        while let Err(error) = read().await {
            assert!(
                begun.elapsed() < Duration::from_secs(60),
                "nobody reads any more: {error:?}"
            );
        }
    }
}

//! Tests failover between PostgreSQL servers with streaming replication, and connection poolers.

use std::time::{Duration, Instant};

use quorate_runtime::tasks::error_chain;
use quorate_storage::{
    Activity, Engine, Options, Relevance, RpcAuditFilter, Store, Topic, UnitOfWork, lease, migrate,
};
use quorate_testkit::poll::until;
use quorate_testkit::postgres::{Postgres, PostgresOptions, ReplicationMode, multi_host_url};
use quorate_testkit::proxy::Proxy;
use quorate_testkit::{assert_contains, tier};
use tokio::task::block_in_place;
use tokio_postgres::NoTls;

use crate::shared_leases::join;
use crate::support::*;
use crate::writers::shared_fence;

/// The longest time from a promotion to the next commit. The default tier allows more.
const RESUME_LIMIT: Duration = Duration::from_secs(2);

fn start_server() -> Postgres {
    quorate_testkit::logs::init();
    let options = PostgresOptions { durable: false, settings: Vec::new() };
    let server = Postgres::start(&options).unwrap();
    server.create_database("node").unwrap();
    server
}

fn options(ports: &[u16]) -> Options {
    let mut options: Options = multi_host_url(ports, "node").parse().unwrap();
    options.group_commit.reconnect_timeout = Duration::from_secs(60);
    options
}

async fn start_node(options: Options) -> Node {
    let store = Store::connect(options, vec![coins()]).await.unwrap();
    migrate::execute(&store).await.unwrap();
    let watched = store.clone();
    tokio::spawn(async move { watched.watch_servers().await });
    start_writer(store, "a").await
}

/// Returns the port of the server that `store` reads from.
async fn reader_port(store: &Store) -> u16 {
    let rows = store.ad_hoc_query("SELECT inet_server_port() AS p", 1).await;
    let row: serde_json::Value = serde_json::from_str(&rows.unwrap()[0]).unwrap();
    row["p"].as_u64().unwrap().try_into().unwrap()
}

/// Fails over `rounds` times under load. In even rounds the old primary goes silent.
async fn fail_over_under_load(rounds: usize) {
    let first = start_server();
    let second = first.start_replica(ReplicationMode::Synchronous).unwrap();
    let servers = [first, second];
    let proxies = [0, 1].map(|index| Proxy::start(servers[index].port()).unwrap());
    let node = start_node(options(&[proxies[1].port(), proxies[0].port()])).await;
    let replication = node.store.replication().await.unwrap();
    assert_eq!((replication.timeline, replication.standbys), (Some(1), 1));
    assert!(replication.synchronous);

    let (count, mut commits) = tokio::sync::watch::channel(0);
    let writer = node.writer.clone();
    let load = tokio::spawn(async move {
        let mut number = 0;
        while count.send(number).is_ok() {
            writer.commit(start_and_send(number)).await.unwrap();
            number += 1;
        }
        number
    });
    let mut wait_for_commits = async |more: u64| {
        let target = *commits.borrow() + more;
        drop(commits.wait_for(|count| *count >= target).await.unwrap());
    };
    for round in 0..rounds {
        let old = round % 2;
        let new = 1 - round % 2;
        wait_for_commits(10).await;
        assert_eq!(reader_port(&node.store).await, servers[old].port());
        if round % 2 == 0 {
            proxies[old].silence();
        }
        block_in_place(|| servers[old].kill().and_then(|()| servers[new].promote())).unwrap();
        let promoted = Instant::now();
        wait_for_commits(2).await;
        assert_eq!(reader_port(&node.store).await, servers[new].port());
        lease::renew(&node.store, node.writer.fence()).await.unwrap();
        let elapsed = promoted.elapsed();
        let limit = RESUME_LIMIT * tier::scale(5, 1);
        assert!(elapsed < limit, "round {round} took {elapsed:?}");
        if round + 1 < rounds {
            let mode = ReplicationMode::Synchronous;
            block_in_place(|| servers[old].recreate_as_replica_of(&servers[new], mode)).unwrap();
            proxies[old].resume();
        }
    }
    drop(commits);
    // Each commit queued one message, so the last sequence number shows a lost or repeated commit.
    let total = load.await.unwrap();
    assert_eq!(node.queued_after(total - 1).await, 1);
    let timeline = node.store.replication().await.unwrap().timeline;
    assert_eq!(timeline, Some(rounds as u32 + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_resume_after_silent_primary_is_replaced() {
    fail_over_under_load(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_notices_the_replacement_of_a_silent_primary() {
    let old = start_server();
    let new = old.start_replica(ReplicationMode::Synchronous).unwrap();
    let proxy = Proxy::start(old.port()).unwrap();
    let node = start_node(options(&[proxy.port(), new.port()])).await;
    old.set("synchronous_standby_names", "absent").unwrap();
    let writer = node.writer.clone();
    let commit = tokio::spawn(async move { writer.commit(start_and_send(1)).await });
    let waiting = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    until("the commit waits", async || old.psql("node", waiting).unwrap() == "1").await;
    proxy.silence();
    block_in_place(|| old.kill().and_then(|()| new.promote())).unwrap();
    // The writer's own timeout is a minute.
    tokio::time::timeout(RESUME_LIMIT * 10, commit).await.unwrap().unwrap().unwrap();
    assert_eq!(node.queued_after(0).await, 1);
}

/// The former primary keeps its sessions, as after a change of a DNS record.
#[tokio::test(flavor = "multi_thread")]
async fn poll_follows_a_single_address_to_the_new_primary() {
    let old = start_server();
    let new = old.start_replica(ReplicationMode::Synchronous).unwrap();
    let proxy = Proxy::start(old.port()).unwrap();
    let store = Store::connect(options(&[proxy.port()]), vec![coins()]).await.unwrap();
    migrate::execute(&store).await.unwrap();
    let (writer, service) = store.writer(shared_fence(&store, "a").await, Relevance::default());
    let mut settings = writer.changes(Topic::Settings);
    tokio::spawn(service.follow_changes());
    join(&store, "b").await.set("name", "old").await;
    settings.changed().await.unwrap();

    block_in_place(|| new.promote()).unwrap();
    proxy.redirect(new.port());
    let direct = Store::connect(options(&[new.port()]), vec![coins()]).await.unwrap();
    let other = join(&direct, "c").await;
    // Time passes, and the renewals reach only the new primary.
    old.set("synchronous_standby_names", "").unwrap();
    old.psql("node", "UPDATE leases SET renewed_at = 0").unwrap();
    // The end of the old connection and the start of the new one cause a notification each.
    for value in ["1", "2", "3"] {
        other.set("name", value).await;
        until("the poll reports the change", async || settings.has_changed().unwrap()).await;
        settings.mark_unchanged();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: recreates a replica several times"]
async fn commits_survive_repeated_failovers() {
    fail_over_under_load(6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_and_former_primary_are_avoided() {
    let old = start_server();
    let new = old.start_replica(ReplicationMode::Asynchronous).unwrap();
    let ports = [old.port(), new.port()];
    let error = Store::connect(options(&ports[1..]), Vec::new()).await;
    let error = error.unwrap_err();
    assert!(error.is_unavailable());
    assert_contains(&error_chain(&error), "read-only standby");

    // Only a read-only store follows a URL that asks for a standby.
    let url = multi_host_url(&ports, "node").replace("=primary", "=secondary");
    for (read_only, expected) in [(true, new.port()), (false, old.port())] {
        let mut options: Options = url.parse().unwrap();
        options.read_only = read_only;
        let store = Store::connect(options, Vec::new()).await.unwrap();
        assert_eq!(reader_port(&store).await, expected);
    }

    let node = start_node(options(&ports)).await;
    node.set("a", "1").await;
    let replication = node.store.replication().await.unwrap();
    assert!(replication.is_asynchronous_only(), "{replication:?}");

    new.delay_replication(Duration::from_millis(200));
    until("a sample has the replica's lag", async || {
        // An idle replica has no lag.
        node.set("a", "1").await;
        let mut sample = Activity::default();
        node.store.measure_database(&mut sample).await.unwrap();
        sample.lag_micros.is_some_and(|lag| (200_000..60_000_000).contains(&lag))
    })
    .await;
    new.delay_replication(Duration::ZERO);

    // The old primary keeps accepting writes.
    block_in_place(|| new.catch_up_with(&old).and_then(|()| new.promote())).unwrap();
    until("reads move to the new primary", async || {
        let replication = node.store.replication().await;
        replication.is_ok_and(|replication| replication.timeline == Some(2))
    })
    .await;
    node.set("a", "2").await;
    let read = "SELECT value FROM settings WHERE name = 'a'";
    assert_eq!([&old, &new].map(|server| server.psql("node", read).unwrap()), ["1", "2"]);
    let restarted = Store::connect(options(&ports), Vec::new()).await.unwrap();
    assert_eq!(reader_port(&restarted).await, new.port());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: can fail on a loaded machine"]
async fn silent_server_is_abandoned_but_slow_statement_is_not() {
    let server = start_server();
    let proxy = Proxy::start(server.port()).unwrap();
    let mut options = options(&[proxy.port()]);
    options.silence_timeout = Duration::from_millis(700);
    let store = Store::connect(options, Vec::new()).await.unwrap();
    let slow = store.ad_hoc_query("SELECT CAST(pg_sleep(1.5) AS TEXT)", 1).await;
    slow.unwrap();

    proxy.silence();
    let started = Instant::now();
    let error = store.replication().await.unwrap_err();
    assert_contains(&error_chain(&error), "does not respond");
    assert!(started.elapsed() < Duration::from_secs(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn weak_synchronous_commit_is_raised_for_all_writes() {
    let db = database(Engine::Postgres).await;
    db.store().await.close().await;
    db.run_sql(
        "CREATE FUNCTION require_on() RETURNS trigger LANGUAGE plpgsql AS
         $$ BEGIN ASSERT current_setting('synchronous_commit') = 'on'; RETURN NEW; END $$;
         CREATE TRIGGER require_on BEFORE INSERT OR UPDATE ON leases
             FOR EACH ROW EXECUTE FUNCTION require_on()",
    )
    .await;
    for level in ["off", "local", "remote_write"] {
        let name = &db.name;
        let weaken = format!("ALTER DATABASE {name} SET synchronous_commit = {level}");
        db.run_sql(&weaken).await;
        let node = node(&db).await;
        node.set("a", level).await;
        lease::renew(&node.store, node.writer.fence()).await.unwrap();
    }
}

/// The outage outlasts the retry timeout, which applies only to commits that the database rejects.
#[tokio::test(flavor = "multi_thread")]
async fn commit_in_doubt_is_resolved_after_long_outage() {
    let server = start_server();
    let proxy = Proxy::start(server.port()).unwrap();
    let mut options = options(&[proxy.port()]);
    options.group_commit.retry_timeout = Duration::from_millis(50);
    let node = start_node(options).await;
    // Commits now wait for a standby that does not exist.
    server.set("synchronous_standby_names", "absent").unwrap();
    let waiting = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let writer = node.writer.clone();
    let commit = tokio::spawn(async move { writer.commit(start_and_send(1)).await });
    until("the commit waits", async || server.psql("node", waiting).unwrap() == "1").await;
    proxy.cut();
    until("the outage is reported", async || node.writer.health().outage()).await;
    assert!(!commit.is_finished());
    server.set("synchronous_standby_names", "").unwrap();
    proxy.resume();
    commit.await.unwrap().unwrap();
    assert_eq!(node.queued_after(0).await, 1);
    assert_eq!(node.writer.health().outage(), None);
}

/// PostgreSQL reports such a commit as successful, although only the primary has it.
#[tokio::test(flavor = "multi_thread")]
async fn cancelled_wait_for_the_standby_is_not_acknowledged() {
    let server = start_server();
    server.set("client_min_messages", "error").unwrap();
    let node = start_node(options(&[server.port()])).await;
    server.set("synchronous_standby_names", "absent").unwrap();
    let writer = node.writer.clone();
    let commit = tokio::spawn(async move { writer.commit(start_and_send(1)).await });
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    // The later waits are those of the writer's checks of the outcome.
    for _ in 0..3 {
        let is_cancelled = async || {
            assert!(!commit.is_finished(), "the commit was acknowledged");
            server.psql("node", cancel).unwrap().contains('t')
        };
        until("a wait is cancelled", is_cancelled).await;
    }
    server.set("synchronous_standby_names", "").unwrap();
    commit.await.unwrap().unwrap();
    assert_eq!(node.queued_after(0).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs PgBouncer"]
async fn pgbouncer_works_only_in_session_mode() {
    let server = start_server();
    let pooler = server.start_pgbouncer("session").unwrap();
    let mut pooled = options(&[pooler.port()]);
    server.psql("node", "CREATE SCHEMA own").unwrap();
    pooled.schema = Some("own".into());
    let node = start_node(pooled).await;
    node.set("a", "1").await;
    let read = server.psql("node", "SELECT value FROM own.settings WHERE name = 'a'");
    assert_eq!(read.unwrap(), "1");

    // The holder stalls inside a transaction, so the takeover must terminate its session.
    let stall = "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS
                 $$ BEGIN PERFORM pg_sleep(600); RETURN NEW; END $$;
                 CREATE TRIGGER stall BEFORE INSERT ON own.settings
                     FOR EACH ROW WHEN (NEW.name = 'stall') EXECUTE FUNCTION stall()";
    server.psql("node", stall).unwrap();
    let writer = node.writer.clone();
    let unit = UnitOfWork::setting("stall", Some("".into()));
    let stalled = tokio::spawn(async move { writer.commit(unit).await });
    let sleeping = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    until("the holder stalls", async || server.psql("node", sleeping).unwrap() == "1").await;
    let started = Instant::now();
    let successor = start_writer(node.store.clone(), "b").await;
    successor.set("a", "2").await;
    assert!(started.elapsed() < Duration::from_secs(10));
    assert!(is_fenced(&stalled.await.unwrap().unwrap_err()));

    let pooler = server.start_pgbouncer("transaction").unwrap();
    let refused = Store::connect(options(&[pooler.port()]), Vec::new()).await;
    assert_contains(&refused.unwrap_err(), "pool_mode = session");
}

/// A standby can replay a record after the reader's wait for commits, and an older record later.
#[tokio::test(flavor = "multi_thread")]
async fn audit_paging_on_a_standby_skips_no_record() {
    let primary = start_server();
    // Its commits would advance the standby's replay time.
    primary.set("autovacuum", "off").unwrap();
    let standby = primary.start_replica(ReplicationMode::Asynchronous).unwrap();
    let writable = Store::connect(options(&[primary.port()]), vec![coins()]).await.unwrap();
    migrate::execute(&writable).await.unwrap();
    let url = multi_host_url(&[primary.port(), standby.port()], "node");
    let mut options: Options = url.replace("=primary", "=secondary").parse().unwrap();
    options.read_only = true;
    let store = Store::connect(options, vec![coins()]).await.unwrap();
    let wait_for_row = async |source: &str| {
        let sql = format!("SELECT EXISTS (SELECT FROM {source})");
        until(source, async || block_in_place(|| standby.psql("node", &sql)).unwrap() == "t").await;
    };
    let insert = |micros: i64, action: &str| {
        format!(
            "INSERT INTO rpc_audit VALUES
                 ({micros}, decode(md5('{action}'), 'hex'), 'ops', 'test', '{action}', '', 1)"
        )
    };

    // The standby replays this lock, which stops the reader after its wait for commits.
    let (session, socket) = tokio_postgres::connect(&primary.url("node"), NoTls).await.unwrap();
    tokio::spawn(socket);
    session.batch_execute("BEGIN; LOCK TABLE rpc_audit").await.unwrap();
    // Only a commit sends the lock to the standby without delay.
    primary.psql("node", "CREATE TABLE wal_flush ()").unwrap();
    wait_for_row("pg_tables WHERE tablename = 'wal_flush'").await;
    let older_at = writable.now().await.unwrap().as_micros();
    session.batch_execute(&insert(older_at + 1, "newer")).await.unwrap();
    let all = RpcAuditFilter::default();
    let meanwhile = async {
        wait_for_row("pg_locks WHERE NOT granted").await;
        session.batch_execute("COMMIT").await.unwrap();
    };
    let (first_page, ()) = tokio::join!(store.rpc_audit(&all, None, 10), meanwhile);
    let mut records = first_page.unwrap();

    // This stands for another writer's commit, which has taken its time first but ends last.
    session.batch_execute(&insert(older_at, "older")).await.unwrap();
    wait_for_row("rpc_audit WHERE action = 'older'").await;
    let after = records.last().map(|it| (it.recorded_at, it.id));
    records.extend(store.rpc_audit(&all, after, 10).await.unwrap());
    assert_eq!(Vec::from_iter(records.iter().map(|it| it.action.as_str())), ["older", "newer"]);
}

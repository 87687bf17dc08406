//! Tests that a dump is one snapshot, and that a restore replaces everything or nothing.

use std::cell::Cell;
use std::time::Duration;

use proptest::prelude::{ProptestConfig, proptest};
use quorate_flow::PartitionSet;
use quorate_ledger::vault::VaultQuery;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{DumpError, Engine, RestoreConditions, Store, lease, migrate};
use quorate_testkit::{assert_contains, hostile, tier};
use rstest::rstest;

use crate::shared_leases::{claiming, join};
use crate::support::*;

pub(crate) const OVERWRITE: RestoreConditions<'static> = RestoreConditions {
    owner_setting: "owner",
    owner: "us",
    lease_timeout: Duration::from_secs(600),
    overwrite: true,
};

pub(crate) async fn dump(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.dump(&mut bytes, |_, _| {}).await.unwrap();
    bytes
}

fn golden() -> Vec<u8> {
    let lines = include_str!("../golden/dump-v1.txt").lines();
    let hex: String = lines.map(|line| line.split_once(' ').unwrap().1).collect();
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    Vec::from_iter((0..hex.len()).step_by(2).map(byte))
}

pub(crate) async fn restore(
    store: &Store,
    mut bytes: &[u8],
    conditions: RestoreConditions<'_>,
) -> Result<(), DumpError> {
    store.restore(&mut bytes, conditions, "restored").await
}

pub(crate) async fn rows(store: &Store, table: &str) -> Vec<String> {
    let sql = format!("SELECT * FROM {table}");
    let mut rows = store.ad_hoc_query(&sql, 10_000).await.unwrap();
    rows.sort();
    rows
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn dump_is_one_snapshot_and_restores_every_table(
    #[values((Sqlite, Postgres), (Postgres, Sqlite))] engines: (Engine, Engine),
) {
    let node = new_node(engines.0).await;
    node.issue("GBP", &Vec::from_iter(1..=300)).await;
    node.commit(start_and_send(1)).await;
    node.receive(1, &[1, 2]).await;
    node.set("step", "before").await;

    // Commit after the first row of the dump, long before the table of settings is read.
    let mut bytes = Vec::new();
    let last = Cell::new((0, 0));
    let progress = |done, total| {
        if last.replace((done, total)) == (0, 0) {
            let runtime = tokio::runtime::Handle::current();
            tokio::task::block_in_place(|| runtime.block_on(node.set("step", "during")));
        }
    };
    node.store.dump(&mut bytes, progress).await.unwrap();
    assert_eq!(last.get().0, last.get().1);

    let db = database(engines.1).await;
    let copy = db.empty_store().await;
    restore(&copy, &bytes, OVERWRITE).await.unwrap();
    assert_eq!(copy.setting("step").await.unwrap().unwrap(), "before");
    assert_eq!(copy.quarantine_status().await.unwrap().unwrap(), "restored");
    let lease = lease::current(&copy, node.writer.fence().resource()).await;
    assert!(lease.unwrap().unwrap().released);
    let vault = copy.vault_query(&VaultQuery::default()).await;
    assert_eq!(vault.unwrap().total, Some(300));
    let tables = ["vault_states", "transactions", "flows", "inbox", "outbox"];
    let streams = ["inbound_streams", "outbound_streams"];
    for table in tables.into_iter().chain(streams).chain(["login_key", coins().table]) {
        let original = rows(&node.store, table).await;
        assert!(!original.is_empty(), "{table}");
        assert_eq!(rows(&copy, table).await, original, "{table}");
    }

    // The feeds continue after the dump, although the copy has a new sequence of blocks.
    let cursor = copy.vault_cursor().await.unwrap();
    assert_eq!(cursor, node.store.vault_cursor().await.unwrap());
    db.run_sql("UPDATE database_state SET quarantine = NULL").await;
    let issued = start_writer(copy.clone(), "b").await.issue("GBP", &[1]).await;
    let updates = copy.vault_updates_since(cursor, 10).await.unwrap();
    assert!(updates.iter().map(|update| update.tx).eq([issued.id()]), "{updates:?}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn refused_or_failed_restore_changes_nothing(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let store = &node.store;
    node.set("owner", "us").await;
    let bytes = dump(store).await;
    node.issue("GBP", &[1]).await;
    let refusal = async |bytes: &[u8], conditions| restore(store, bytes, conditions).await.err();

    let error = refusal(&bytes, OVERWRITE).await;
    assert!(matches!(error, Some(DumpError::InUse { .. })), "{error:?}");
    lease::release(store, node.writer.fence()).await.unwrap();
    let mut cautious = OVERWRITE;
    let mut other_owner = OVERWRITE;
    cautious.overwrite = false;
    other_owner.owner = "them";
    let error = refusal(&bytes, cautious).await;
    assert!(matches!(error, Some(DumpError::NotEmpty)), "{error:?}");
    let error = refusal(&bytes, other_owner).await;
    assert!(matches!(error, Some(DumpError::OtherOwner { .. })));

    let mut damaged = vec![[&bytes[..], &[0]].concat()];
    damaged.extend([0, 20, bytes.len() / 2, bytes.len() - 1].map(|end| bytes[..end].to_vec()));
    // The format, the version, and the first table's columns, row count and first row's lengths.
    for offset in [7, 8, 16, 55, 56, 59, 64] {
        damaged.push(bytes.clone());
        damaged.last_mut().unwrap()[offset] ^= 0x7f;
    }
    for (case, bytes) in damaged.iter().enumerate() {
        assert!(refusal(bytes, OVERWRITE).await.is_some(), "{case}");
    }
    assert_eq!(store.quarantine_status().await.unwrap(), None);
    assert_eq!(rows(store, coins().table).await.len(), 1);

    restore(store, &bytes, OVERWRITE).await.unwrap();
    assert!(rows(store, "transactions").await.is_empty());
    assert!(rows(store, coins().table).await.is_empty());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn restore_needs_all_instances_stopped(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let older = join(&store, "a").await;
    let newer = join(&store, "b").await;
    older.commit(claiming(PartitionSet::ALL)).await;
    let bytes = dump(&store).await;
    db.run_sql("UPDATE leases SET renewed_at = 0 WHERE machine = 'b'").await;
    let error = restore(&store, &bytes, OVERWRITE).await.err();
    assert!(matches!(error, Some(DumpError::InUse { .. })), "{error:?}");

    lease::release(&store, older.writer.fence()).await.unwrap();
    restore(&store, &bytes, OVERWRITE).await.unwrap();
    assert!(lease::renew(&store, newer.writer.fence()).await.is_err());
    let transfers = crate::timeline::transfers(&store).await;
    assert_eq!(transfers[1..], ["a> 0-63 restored"]);
    let leases = lease::all(&store, "node").await.unwrap();
    assert!(leases.iter().all(|it| it.released && it.partitions.is_empty()));
    assert_eq!(take_lease(&store, "c").await.generation(), 3);
}

/// A package's schema is known only after the restore, because the package is in the dump.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn backfill_after_a_restore_removes_rows_of_lost_states(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let node = node(&db).await;
    // More than one page of the backfill.
    node.issue("GBP", &[1; 600]).await;
    let bytes = dump(&node.store).await;
    let kept = rows(&node.store, coins().table).await;
    for amount in 2..12 {
        node.issue("GBP", &[amount]).await;
    }
    lease::release(&node.store, node.writer.fence()).await.unwrap();

    let without_schemas = db.store_with(Vec::new()).await;
    restore(&without_schemas, &bytes, OVERWRITE).await.unwrap();
    let store = db.empty_store().await;
    migrate::execute(&store).await.unwrap();
    assert_eq!(rows(&store, coins().table).await, kept);
}

/// Each line of the golden file has a label and a part of the dump in hexadecimal. A new schema
/// version changes the header and the hashes of the changed tables. Any other difference needs a
/// new version of the format. Its `block_offset` is -1, which a restore into a new PostgreSQL
/// database sets.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn golden_dump_is_read_and_written_unchanged(#[values(Sqlite, Postgres)] engine: Engine) {
    let golden = golden();
    let db = database(engine).await;
    let store = db.empty_store().await;
    restore(&store, &golden, OVERWRITE).await.unwrap();
    assert_eq!(store.setting("owner").await.unwrap().unwrap(), "us");
    assert_eq!(store.incarnation().await.unwrap(), 258);
    assert_eq!(dump(&store).await, golden);
}

#[tokio::test(flavor = "multi_thread")]
async fn dump_of_another_schema_version_is_refused() {
    let db = database(Sqlite).await;
    let store = db.empty_store().await;
    let mut bytes = golden();
    // The schema version of the last development builds.
    bytes[8] = 11;
    let error = restore(&store, &bytes, OVERWRITE).await.unwrap_err();
    assert!(matches!(error, DumpError::Version { found: 11, .. }), "{error}");
    assert_contains(&error, "the binary that made it, which is a later release or a development");
    assert!(migrate::check_current(&store).await.is_err(), "no table was created");
}

/// The node reads only the row with the key 1, so it would not see the quarantine in another.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn database_state_with_another_key_is_refused(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let mut bytes = golden();
    // The row's length, the tag of `Some`, and the first byte of the key.
    let start = [0x74, 0, 0, 0, 1, 1];
    let row = bytes.windows(start.len()).position(|it| it == start).unwrap();
    bytes[row + 5] = 2;
    let before = dump(&store).await;
    restore(&store, &bytes, OVERWRITE).await.unwrap_err();
    assert_eq!(dump(&store).await, before);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tier::scale(2, 50)))]

    #[test]
    fn hostile_dump_changes_nothing_or_is_quarantined(seed: u64, noise: Vec<u8>) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let db = database(Sqlite).await;
            let store = db.store().await;
            for input in hostile::inputs(&[golden()], seed, &noise) {
                let before = dump(&store).await;
                match restore(&store, &input, OVERWRITE).await {
                    Ok(()) => assert!(store.quarantine_status().await.unwrap().is_some()),
                    Err(_) => assert_eq!(dump(&store).await, before),
                }
            }
        });
    }
}

//! Tests the parcels that a notary's worker keeps for the members.

use std::time::Duration;

use quorate_flow::{Finality, StatesToRecord};
use quorate_identity::X500Name;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Engine, Operation, UnitOfWork};
use rstest::rstest;

use crate::support::*;

/// With the overhead of its row, a parcel of this size takes 1,000 bytes.
const PARCEL_BYTES: usize = 744;

/// A unit that appends one parcel for each of `fillers`.
fn appending(member: &X500Name, fillers: &[u8]) -> UnitOfWork {
    let mut unit = UnitOfWork::new();
    unit.parcels.extend(fillers.iter().map(|byte| (member.clone(), vec![*byte; PARCEL_BYTES])));
    unit
}

async fn account(node: &Node, member: &X500Name) -> (u64, u64) {
    let account = node.store.deposit_account(member).await.unwrap();
    (account.start, account.end)
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn commit_checks_the_quota_and_returns_the_account(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let unit = |quota| UnitOfWork { deposit_quota: Some(quota), ..appending(&us().name, &[0]) };
    for (quota, end) in [(1, 0), (1_001, 1_000)] {
        assert_eq!(node.commit(unit(quota)).await.deposit_account.unwrap().end, end);
    }
    let rejected = rejection(node.commit_error(unit(2_000)).await);
    assert!(matches!(*rejected, quorate_storage::RejectionError::QuotaUsedUp));
    assert_eq!(account(&node, &us().name).await, (0, 2_000));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn parcels_are_appended_and_paged_per_member(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let member = us().name;
    let other = them().name;
    assert_eq!(account(&node, &member).await, (0, 0));
    assert_eq!(node.store.deposit_sizes().await.unwrap(), []);
    node.commit(appending(&member, &[0, 1])).await;
    let units = Vec::from_iter((10..15).map(|byte| appending(&other, &[byte])));
    assert!(node.commit_concurrently(units).await.iter().all(Result::is_ok));
    node.commit(appending(&member, &[2])).await;
    assert_eq!(account(&node, &member).await, (0, 3_000));
    assert_eq!(account(&node, &other).await, (0, 5_000));
    let sizes = node.store.deposit_sizes().await.unwrap();
    assert_eq!(sizes.len(), 2);
    assert!(sizes.contains(&(member.clone(), 3_000)) && sizes.contains(&(other, 5_000)));

    for (from, max_bytes, fillers) in [
        (0, u32::MAX, vec![0_u8, 1, 2]),
        (0, 2_000, vec![0, 1]),
        (0, 1_999, vec![0]),
        (1, 2_000, vec![1, 2]),
        // The first parcel is returned even if it does not fit.
        (1_000, 0, vec![1]),
        (2_001, 2_000, vec![]),
        (u64::MAX, u32::MAX, vec![]),
    ] {
        let page = node.store.parcels(&member, from, max_bytes).await.unwrap();
        let found = Vec::from_iter(page.into_iter().map(|it| (it.position, it.bytes)));
        let expected =
            fillers.into_iter().map(|it| (u64::from(it) * 1_000, vec![it; PARCEL_BYTES]));
        assert_eq!(found, Vec::from_iter(expected), "{max_bytes} bytes from {from}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn expiry_keeps_recent_parcels_and_positions(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let active = us().name;
    let idle = them().name;
    let expire = async || {
        let expiry = Operation::ExpireParcels(Duration::from_secs(3_600));
        node.commit(UnitOfWork::of(expiry)).await.removed_rows
    };
    node.commit(appending(&active, &[0; 501])).await;
    node.commit(appending(&idle, &[0; 2])).await;
    db.run_sql("UPDATE deposits SET stored_at = 0").await;
    node.commit(appending(&active, &[1; 2])).await;

    for removed in [500, 2, 0] {
        assert_eq!(expire().await, removed);
    }
    assert_eq!(account(&node, &active).await, (501_000, 503_000));
    // A member's last parcel stays until it has a successor.
    assert_eq!(account(&node, &idle).await, (1_000, 2_000));
    node.commit(appending(&idle, &[1])).await;
    assert_eq!(expire().await, 1);
    assert_eq!(account(&node, &idle).await, (2_000, 3_000));
}

/// A repair deposits an in-flight transaction again, however old its record is.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_listed_as_in_flight_until_it_is_final(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let issue = transaction(&[], [coin(1, "USD", &us())]);
    let states = StatesToRecord::AllVisible;
    for (finality, is_in_flight) in [(Finality::InFlight, true), (Finality::Final, false)] {
        node.commit(recording(&issue, states, finality)).await;
        let page = node.store.transactions_to_deposit(None, 10).await.unwrap();
        let listed = Vec::from_iter(page.iter().map(|it| (it.id, it.states, it.is_in_flight)));
        assert_eq!(listed, [(issue.id(), states, is_in_flight)]);
    }
}

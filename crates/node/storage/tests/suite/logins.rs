//! Tests the table of the clients from which users have logged in.

use quorate_ledger::Timestamp;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Engine, KnownLogin};
use rstest::rstest;

use crate::support::new_node;

#[rstest]
#[tokio::test]
async fn known_logins_are_ordered_by_their_last_save(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let store = &node.store;
    let [a, b, c] = [("a", "old"), ("a", "new"), ("c", "")].map(|(client, tag)| KnownLogin {
        user: "app".into(),
        client: client.into(),
        password_tag: tag.into(),
    });
    let [first, second] = [1, 2].map(Timestamp::from_micros);
    store.save_known_logins(&[a.clone(), b.clone(), c.clone()], &[], first).await.unwrap();
    store.save_known_logins(std::slice::from_ref(&a), &[b], second).await.unwrap();
    assert_eq!(store.known_logins().await.unwrap(), [(c, first), (a, second)]);
}

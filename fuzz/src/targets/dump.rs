//! The database dump in a backup, restored into SQLite. A rejected dump must change nothing.

use std::sync::LazyLock;
use std::time::Duration;

use quorate_storage::{RestoreConditions, Store};

use crate::support::{block_on, new_store};

const OVERWRITE: RestoreConditions<'static> = RestoreConditions {
    owner_setting: "owner",
    owner: "us",
    lease_timeout: Duration::ZERO,
    overwrite: true,
};

/// The storage crate's golden dump. Each line has a label, and then bytes in hexadecimal.
const GOLDEN: &str = include_str!("../../../crates/node/storage/tests/golden/dump-v1.txt");

static STORE: LazyLock<Store> = LazyLock::new(|| block_on(new_store("dump")));

pub(crate) fn run(mut input: &[u8]) -> Option<()> {
    let store: &Store = &STORE;
    block_on(async {
        let before = dump(store).await;
        let restored = store.restore(&mut input, OVERWRITE, "restored").await;
        if restored.is_err() {
            assert_eq!(dump(store).await, before);
            return None;
        }
        assert!(store.quarantine_status().await.unwrap().is_some());
        Some(())
    })
}

async fn dump(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.dump(&mut bytes, |_, _| {}).await.unwrap();
    bytes
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let digits: String = GOLDEN.lines().map(|line| line.split_once(' ').unwrap().1).collect();
    vec![hex::decode(digits).unwrap()]
}

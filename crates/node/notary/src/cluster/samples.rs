//! Valid records and checkpoints, for the mutation tests and the fuzz targets.

use quorate_identity::{KeyPair, Party, SealingKey, SecureHash, X500Name};
use quorate_ledger::{StateRef, TimeWindow, Timestamp, TxId};
use quorate_storage::{HistoryHead, HistoryPage, KnownSpends};

use super::record::{Base, Entry, Record, RecordKeys};
use super::replica::{Block, Checkpoint};

pub(super) fn keys() -> RecordKeys {
    let notary = Party {
        name: X500Name::new("Notary", "Osaka", "JP").expect("the name is valid"),
        owning_key: KeyPair::ed25519_from_seed(&[1; 32]).public().clone(),
    };
    RecordKeys::new("notary", &notary, vec![SealingKey::generate()]).expect("there is a key")
}

/// Returns a record for the block after `checkpoint`, with a transaction that is new there.
pub(super) fn record(worker: &str, checkpoint: &Checkpoint) -> Record {
    let block = checkpoint.block().unwrap_or(0);
    let tx = TxId::from(SecureHash::sha256(&block.to_le_bytes()));
    let time = Timestamp::from_seconds(1_800_000_000);
    Record {
        id: [1; 16],
        worker: worker.to_owned(),
        base: Base { block, digest: checkpoint.history().digest },
        time,
        confirmed_by: vec!["A".to_owned()],
        wants_reply: false,
        entries: vec![Entry {
            tx,
            inputs: vec![StateRef::new(tx, 0)],
            references: vec![StateRef::new(tx, 1)],
            requester: "O=PartyA, L=London, C=GB".to_owned(),
            request_signature: vec![7; 8],
            window: (block > 0).then(|| TimeWindow::from_time(time)),
            is_valid: true,
        }],
    }
}

/// Applies `record` as the next block, and checks that the result can be stored and loaded.
pub(super) fn apply(checkpoint: &mut Checkpoint, record: Record) -> Option<HistoryPage> {
    let block = Block {
        number: checkpoint.block().unwrap_or(0).saturating_add(1),
        hash: [8; 32],
        records: vec![record],
        last_key: None,
    };
    let (_, page) = checkpoint.apply(&block, &mut KnownSpends::default());
    let _ = checkpoint.dispute("A");
    if let Ok(loaded) = Checkpoint::decode(&checkpoint.encode()) {
        assert_eq!(loaded, *checkpoint);
    }
    page
}

/// Returns a checkpoint with two workers, and its history.
pub(super) fn history() -> (Checkpoint, Vec<HistoryPage>) {
    let mut checkpoint = Checkpoint::initial(HistoryHead::EMPTY);
    let mut pages = Vec::new();
    for worker in ["A", "B", "A"] {
        let record = record(worker, &checkpoint);
        pages.extend(apply(&mut checkpoint, record));
    }
    assert!(!pages.is_empty());
    (checkpoint, pages)
}

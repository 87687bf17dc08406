//! Mutation tests for the decoders of records and checkpoints.

use quorate_identity::{KeyPair, Party, SealingKey, SecureHash, X500Name};
use quorate_ledger::{StateRef, TimeWindow, Timestamp, TxId};
use quorate_storage::{HistoryHead, HistoryPage, SpentIndex};
use quorate_testkit::hostile::InputFormat::Plain;
use quorate_testkit::hostile::{check_false_lengths, fuzz};
use quorate_testkit::own_process;

use super::record::{Base, Entry, Record, RecordKeys, decode, encode};
use super::replica::{Block, Checkpoint};

pub(super) fn keys() -> RecordKeys {
    let notary = Party {
        name: X500Name::new("Notary", "Osaka", "JP").unwrap(),
        owning_key: KeyPair::ed25519_from_seed(&[1; 32]).public().clone(),
    };
    RecordKeys::new("notary", &notary, vec![SealingKey::generate()]).unwrap()
}

/// Returns a record for the block after `checkpoint`, with a transaction that is new there.
fn record(worker: &str, checkpoint: &Checkpoint) -> Record {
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
fn apply(checkpoint: &mut Checkpoint, record: Record) -> Option<HistoryPage> {
    let block = Block {
        number: checkpoint.block().unwrap_or(0).saturating_add(1),
        hash: [8; 32],
        records: vec![record],
        last_key: None,
    };
    let (_, page) = checkpoint.apply(&block, &mut SpentIndex::default());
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

#[test]
fn only_the_unchanged_sealed_record_opens() {
    let keys = keys();
    let samples = [record("A", &history().0).seal(&keys)];
    fuzz("sealed record", Plain, &samples, 5_000, |bytes| {
        assert_eq!(Record::open(bytes, &keys).is_ok(), bytes == samples[0]);
    });
}

/// Every worker applies an authentic record, so a panic would stop the whole cluster.
#[test]
fn mutated_plaintext_is_applied_without_a_panic() {
    let (checkpoint, _) = history();
    let samples = ["B", "C"].map(|worker| encode(&record(worker, &checkpoint)));
    fuzz("record", Plain, &samples, 20_000, |bytes| {
        if let Ok(record) = decode::<Record>(bytes) {
            assert_eq!(encode(&record), bytes);
            apply(&mut checkpoint.clone(), record);
        }
    });
}

#[test]
fn mutated_checkpoint_is_continued_without_a_panic() {
    let samples = [history().0.encode()];
    fuzz("checkpoint", Plain, &samples, 20_000, |bytes| {
        if let Ok(mut checkpoint) = Checkpoint::decode(bytes) {
            let record = record("B", &checkpoint);
            apply(&mut checkpoint, record);
        }
    });
}

#[test]
fn false_lengths_allocate_nothing() {
    own_process::run(|| {
        let (checkpoint, _) = history();
        let plaintext = encode(&record("A", &checkpoint));
        check_false_lengths(&[plaintext], |bytes| drop(decode::<Record>(bytes)));
        check_false_lengths(&[checkpoint.encode()], |it| drop(Checkpoint::decode(it)));
    });
}

//! Mutation tests for the decoders of records and checkpoints.

use quorate_testkit::hostile::InputFormat::Plain;
use quorate_testkit::hostile::{check_false_lengths, fuzz};
use quorate_testkit::own_process;

use super::record::{Record, decode, encode};
use super::replica::Checkpoint;
use super::samples::{apply, history, keys, record};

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

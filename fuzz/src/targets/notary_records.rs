//! The records, checkpoints and snapshots of a notary cluster.
//!
//! For `c`, the first part is a checkpoint and the others are the plaintext of records. For `s`, the
//! parts are the frames of a snapshot, which the target encrypts. `R` and `S` take an encrypted
//! record and a snapshot file, and only the unchanged sample may be authentic.

use std::fs;
use std::sync::LazyLock;

use quorate_notary::cluster::{RecordKeys, fuzzing};

use crate::support::{block_on, input, parts, scratch_directory};

static KEYS: LazyLock<RecordKeys> = LazyLock::new(fuzzing::keys);
static RECORD: LazyLock<Vec<u8>> = LazyLock::new(|| fuzzing::sample_sealed_record(&KEYS));
static SNAPSHOT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let frames = fuzzing::sample_frames();
    fuzzing::seal_snapshot(&Vec::from_iter(frames.iter().map(Vec::as_slice)), &KEYS).unwrap()
});

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'c', rest @ ..] => {
            let parts = parts(rest);
            fuzzing::apply_records(parts[0], &parts[1..])
        }
        [b's', rest @ ..] => snapshot(&fuzzing::seal_snapshot(&parts(rest), &KEYS)?),
        [b'R', record @ ..] => {
            fuzzing::open_record(record, &KEYS).then(|| assert_eq!(record, *RECORD))
        }
        [b'S', file @ ..] => snapshot(file).map(|()| assert_eq!(file, *SNAPSHOT)),
        _ => None,
    }
}

fn snapshot(file: &[u8]) -> Option<()> {
    let path = scratch_directory().join("snapshot");
    fs::write(&path, file).unwrap();
    block_on(fuzzing::read_snapshot(&path, &KEYS)).then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let (checkpoint, record) = fuzzing::sample_checkpoint_and_record();
    vec![
        input(b'c', &[checkpoint, record]),
        input(b's', &fuzzing::sample_frames()),
        input(b'R', &[&*RECORD]),
        input(b'S', &[&*SNAPSHOT]),
    ]
}

//! Exposes the decoders of records, checkpoints and snapshots to the fuzz targets in `fuzz/`.

use super::record::{Record, RecordKeys, decode, encode};
use super::replica::Checkpoint;
use super::samples::{self, apply, history, record};
pub use super::snapshot::fuzzing::{read_snapshot, sample_frames, seal_snapshot};

/// Returns new random keys.
pub fn keys() -> RecordKeys {
    samples::keys()
}

/// Returns a valid checkpoint, and the plaintext of a record that follows it.
pub fn sample_checkpoint_and_record() -> (Vec<u8>, Vec<u8>) {
    let (checkpoint, _) = history();
    (checkpoint.encode(), encode(&record("B", &checkpoint)))
}

/// Returns a valid record, encrypted with `keys`.
pub fn sample_sealed_record(keys: &RecordKeys) -> Vec<u8> {
    record("B", &history().0).seal(keys)
}

/// Returns whether `sealed` is an authentic record.
pub fn open_record(sealed: &[u8], keys: &RecordKeys) -> bool {
    Record::open(sealed, keys).is_ok()
}

/// Decodes a checkpoint, and applies each plaintext record to it as one block. Returns `None` if
/// one of them is malformed.
pub fn apply_records(checkpoint: &[u8], records: &[&[u8]]) -> Option<()> {
    let mut checkpoint = Checkpoint::decode(checkpoint).ok()?;
    for bytes in records {
        let record: Record = decode(bytes).ok()?;
        assert_eq!(encode(&record), *bytes);
        apply(&mut checkpoint, record);
    }
    Some(())
}

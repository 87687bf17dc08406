//! Tests with files that [`SnapshotWriter`] refuses to write, and mutation tests.

use quorate_testkit::hostile::InputFormat::Plain;
use quorate_testkit::hostile::{check_false_lengths, fuzz};
use quorate_testkit::{assert_contains, own_process};

use super::*;
use crate::cluster::record::encode;
use crate::cluster::samples::{history, keys};

/// Returns the frames of a valid snapshot that follow the first.
fn frames() -> Vec<Frame<'static>> {
    let (checkpoint, pages) = history();
    let pages = pages.into_iter().map(|it| Frame::Page(Cow::Owned(it.spends)));
    let end =
        Frame::End { checkpoint: checkpoint.encode(), configuration: Some(b"channel".to_vec()) };
    pages.chain([end]).collect()
}

fn encode_file(frames: &[Frame<'_>], keys: &RecordKeys) -> Vec<u8> {
    let mut encoder = Encoder::new(Vec::new(), keys.clone()).unwrap();
    for frame in frames {
        encoder.write_frame(frame).unwrap();
    }
    encoder.into_parts().0
}

fn decode_file(bytes: &[u8], keys: &RecordKeys) -> std::result::Result<(), FileError> {
    let (mut decoder, _) = Decoder::new(bytes, keys)?;
    while !matches!(decoder.read_frame()?, Frame::End { .. }) {}
    Ok(())
}

#[tokio::test]
async fn authentic_pages_must_match_the_digest() {
    let file = NamedTempFile::new().unwrap();
    let keys = keys();
    let mut frames = frames();
    let check = async |frames: &[Frame<'_>]| {
        fs::write(file.path(), encode_file(frames, &keys)).unwrap();
        let scanned = scan(file.path(), &keys, HistoryHead::EMPTY, &|_, _, _| {}).await;
        scanned.map(drop)
    };
    check(&frames).await.unwrap();
    assert_contains(&check(&frames[1..]).await.unwrap_err(), "do not match");
    frames[0] = Frame::Page(Cow::Owned(Spends::default()));
    assert_contains(&check(&frames).await.unwrap_err(), "do not match");
    frames[0] = Frame::Start;
    assert_contains(&check(&frames).await.unwrap_err(), "out of place");
}

#[test]
fn only_the_unchanged_file_is_read() {
    let keys = keys();
    let samples = [encode_file(&frames(), &keys)];
    fuzz("snapshot file", Plain, &samples, 5_000, |bytes| {
        assert_eq!(decode_file(bytes, &keys).is_ok(), bytes == samples[0]);
    });
}

#[test]
fn mutated_frame_is_rejected_or_canonical() {
    let samples = Vec::from_iter(frames().iter().map(encode));
    fuzz("snapshot frame", Plain, &samples, 10_000, |bytes| {
        if let Ok(frame) = borsh::from_slice::<Frame<'static>>(bytes) {
            assert_eq!(encode(&frame), bytes);
        }
    });
}

#[test]
fn false_lengths_allocate_nothing() {
    own_process::run(|| {
        let keys = keys();
        let frames = frames();
        check_false_lengths(&[encode_file(&[], &keys)], |it| drop(decode_file(it, &keys)));
        let samples = Vec::from_iter(frames.iter().map(encode));
        check_false_lengths(&samples, |it| drop(borsh::from_slice::<Frame<'static>>(it)));
    });
}

#[test]
fn frame_may_have_256_mib() {
    let keys = keys();
    let limit: u32 = 256 << 20;
    for (length, reason) in [(limit, "truncated"), (limit + 1, "too large")] {
        let start = encode_file(&[], &keys);
        let error = decode_file(&[&start[..], &length.to_le_bytes()].concat(), &keys).unwrap_err();
        assert_contains(&error, reason);
        assert_contains(&error, &format!("at byte {}:", start.len()));
    }
}

#[test]
fn pages_beyond_the_checkpoint_are_an_unfinished_restore() {
    let stored = StoredReplica {
        version: 2,
        head: history().0.history(),
        checkpoint: Some(Checkpoint::initial(HistoryHead::EMPTY).encode()),
        configuration: None,
        has_database_spends: true,
    };
    let worker = X500Name::new("Worker", "Osaka", "JP").unwrap();
    let refused = complete_checkpoint(&stored, &worker);
    assert!(matches!(refused, Err(SnapshotError::UnfinishedRestore)), "{refused:?}");
}

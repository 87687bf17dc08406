//! Exposes the format of snapshot files to the fuzz targets.

use std::borrow::Cow;
use std::path::Path;

use quorate_storage::HistoryHead;

use super::file::{Encoder, Frame};
use super::scan;
use crate::cluster::record::{RecordKeys, decode, encode};
use crate::cluster::samples::history;

/// Returns the plaintext of the frames of a valid snapshot, without the first.
pub fn sample_frames() -> Vec<Vec<u8>> {
    let (checkpoint, pages) = history();
    let pages = pages.into_iter().map(|page| Frame::Page(Cow::Owned(page.spends)));
    let configuration = Some(b"channel".to_vec());
    let end = Frame::End { checkpoint: checkpoint.encode(), configuration };
    pages.chain([end]).map(|frame| encode(&frame)).collect()
}

/// Returns an authentic file with these frames, or `None` if one is malformed.
pub fn seal_snapshot(frames: &[&[u8]], keys: &RecordKeys) -> Option<Vec<u8>> {
    let mut encoder = Encoder::new(Vec::new(), keys.clone()).ok()?;
    for bytes in frames {
        let frame: Frame<'static> = decode(bytes).ok()?;
        assert_eq!(encode(&frame), *bytes);
        encoder.write_frame(&frame).ok()?;
    }
    Some(encoder.into_parts().0)
}

/// Returns whether the file is a valid snapshot.
pub async fn read_snapshot(path: &Path, keys: &RecordKeys) -> bool {
    scan(path, keys, HistoryHead::EMPTY, &|_, _, _| {}).await.is_ok()
}

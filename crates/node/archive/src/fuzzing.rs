//! Builds archive files for the fuzz targets.

use quorate_storage::{ArchivedAttachment, ArchivedTransaction};

use crate::file::{ArchiveHeader, Encoder, Record};

const IN_MEMORY: &str = "writing to memory does not fail";

/// Returns the content of the frames of an archive: the header, and then the two records.
pub fn archive_frames(
    attachment: ArchivedAttachment,
    archived: ArchivedTransaction,
) -> Vec<Vec<u8>> {
    let time = archived.recorded_at;
    let node = "O=Bank, L=Oslo, C=NO".to_owned();
    let frames = [
        borsh::to_vec(&ArchiveHeader { node, created_at: time, cutoff: time }),
        borsh::to_vec(&Record::Attachment(attachment)),
        borsh::to_vec(&Record::Transaction(archived.transaction.id(), archived)),
    ];
    frames.map(|frame| frame.expect(IN_MEMORY)).into()
}

/// Returns a file with correct lengths and checksums around any frames.
pub fn archive_file(frames: &[&[u8]]) -> Vec<u8> {
    let mut file = Vec::new();
    let mut encoder = Encoder::without_header(&mut file).expect(IN_MEMORY);
    for frame in frames {
        encoder.write_frame(frame).expect(IN_MEMORY);
    }
    encoder.finish().expect(IN_MEMORY);
    file
}

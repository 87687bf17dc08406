//! The files of `quorate node archive`. `f` takes a file. For `r`, the parts are the header and the
//! records, to which the target adds the lengths and checksums.

use std::fs;

use quorate_flow::StatesToRecord;
use quorate_identity::SecureHash;
use quorate_ledger::{AttachmentId, Timestamp, TxId};
use quorate_node_archive::{fuzzing, verify};
use quorate_storage::{ArchivedAttachment, ArchivedState, ArchivedTransaction};

use crate::support::{block_on, input, parts, scratch_directory, signed_transaction};

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let file = match bytes {
        [b'f', file @ ..] => file.to_vec(),
        [b'r', rest @ ..] => fuzzing::archive_file(&parts(rest)),
        _ => return None,
    };
    let path = scratch_directory().join("archive");
    fs::write(&path, &file).unwrap();
    let verified = block_on(verify(&path, |_, _| async {}));
    assert_eq!(
        verified.map_err(|error| error.to_string()).ok()?.checksum,
        SecureHash::sha256(&file)
    );
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let time = Timestamp::from_micros(1);
    let attachment = ArchivedAttachment {
        id: AttachmentId::of(b"terms"),
        uploader: "user".to_owned(),
        stored_at: time,
        size: 5,
        offset: 0,
        content: b"terms".to_vec(),
    };
    let transaction = ArchivedTransaction {
        transaction: signed_transaction(),
        visibility: StatesToRecord::OnlyRelevant,
        recorded_at: time,
        states: vec![ArchivedState {
            index: 0,
            produced_position: 1,
            produced_at: time,
            consumed_position: 2,
            consumed_at: time,
            consumed_by: TxId::new(SecureHash::ALL_ONES),
        }],
    };
    let frames = fuzzing::archive_frames(attachment, transaction);
    let file = fuzzing::archive_file(&Vec::from_iter(frames.iter().map(Vec::as_slice)));
    vec![input(b'r', &frames), input(b'f', &[file])]
}

//! Moves attachments between files and the node, without holding them in memory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use quorate_ledger::AttachmentId;
use quorate_rpc::Client;

use super::error::CommandError;

fn file_error(path: &Path, error: &io::Error) -> CommandError {
    CommandError::Failed(format!("{}: {error}", path.display()))
}

pub(super) async fn upload(client: &Client, path: &Path) -> Result<AttachmentId, CommandError> {
    let failed = |error| file_error(path, &error);
    let metadata = fs::metadata(path).map_err(failed)?;
    // A retry reads the file again.
    if !metadata.is_file() {
        return Err(failed(io::Error::other("it is not a regular file; copy it to one first")));
    }
    let file = File::open(path).map_err(failed)?;
    let failure = Arc::new(OnceLock::new());
    let first_failure = Arc::clone(&failure);
    let read = move |offset: u64, chunk: &mut [u8]| {
        file.read_exact_at(chunk, offset).map_err(|error| first_failure.set(error)).is_ok()
    };
    let uploaded = client.upload_attachment_from(metadata.len(), read).await;
    uploaded.map_err(|error| failure.get().map_or_else(|| error.into(), |it| file_error(path, it)))
}

/// Writes an attachment to a new file, and returns its size. A failure leaves no file.
pub(super) async fn save(
    client: &Client,
    id: AttachmentId,
    path: &Path,
) -> Result<usize, CommandError> {
    let failed = |error| file_error(path, &error);
    let mut download = client.download_attachment(id).await?;
    let mut partial =
        PartialFile { file: File::create_new(path).map_err(failed)?, path: Some(path) };
    let mut bytes = 0;
    while let Some(chunk) = download.next().await? {
        partial.file.write_all(&chunk).map_err(failed)?;
        bytes += chunk.len();
    }
    partial.path = None;
    Ok(bytes)
}

/// Removes its file when it is dropped, also if the user interrupts the command.
struct PartialFile<'a> {
    file: File,
    path: Option<&'a Path>,
}

impl Drop for PartialFile<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.path {
            let _ = fs::remove_file(path);
        }
    }
}

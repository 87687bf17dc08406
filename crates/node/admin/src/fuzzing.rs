//! Exposes the formats of archives and backups to the fuzz targets in `fuzz/`.

pub use crate::archive::fuzzing::{archive_file, archive_frames};
pub use crate::backup::fuzzing::{backup_files, sample_manifest};

//! Exposes the format of backups to the fuzz targets in `fuzz/`.

pub use crate::backup::fuzzing::{backup_files, sample_manifest};

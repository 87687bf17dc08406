//! The manifest of a backup. An accepted manifest must name only files below the backup's directory.

use std::fs;
use std::path::{Component, Path};

use quorate_node_admin::fuzzing;

use crate::support::scratch_directory;

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let directory = scratch_directory();
    fs::write(directory.join("manifest.json"), input).unwrap();
    for name in fuzzing::backup_files(&directory)? {
        assert!(Path::new(&name).components().all(|part| matches!(part, Component::Normal(_))));
    }
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![fuzzing::sample_manifest()]
}

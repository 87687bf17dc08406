//! Crashes a process just before and just after each durable write, and checks the guarantees.
//!
//! Only the program under test contains failpoints. It kills itself at the one that the environment
//! variable `TEST_FAILPOINT` names. In the tests named `power_failure`, its disk then also loses
//! what was not synced.

mod generators;
mod node;
mod orderer;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns the contents of all files below `directory` whose names end with `suffix`.
fn files(directory: &Path, suffix: &str) -> Vec<String> {
    let mut contents = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            contents.extend(files(&path, suffix));
        } else if path.to_string_lossy().ends_with(suffix) {
            contents.push(fs::read_to_string(path).unwrap());
        }
    }
    contents
}

/// Returns the names of the failpoints in the sources below `directory`, such as `crates/node`.
fn declared(directory: &str) -> BTreeSet<String> {
    let sources = files(&repository().join(directory), ".rs").concat();
    let calls = sources.split("fail_point!(").skip(1);
    calls.map(|call| call.split('"').nth(1).unwrap().to_owned()).collect()
}

/// Cargo enables the features of a dev-dependency only when it builds tests.
#[test]
fn shipped_builds_contain_no_failpoints() {
    let mut manifests = files(&repository().join("crates"), "Cargo.toml");
    manifests.push(fs::read_to_string(repository().join("Cargo.toml")).unwrap());
    for manifest in manifests {
        let shipped = manifest.split("[dev-dependencies]").next().unwrap();
        assert!(!shipped.contains("\"failpoints\""), "{manifest}");
    }
}

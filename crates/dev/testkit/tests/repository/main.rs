//! Checks the repository itself: its structure and its text.

#![allow(clippy::unwrap_used, clippy::panic)]

mod alerts;
mod architecture;
mod documentation;
mod module_cycles;
mod tiers;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../..")
        .canonicalize()
        .expect("the workspace root exists")
}

/// Returns the directory of every workspace crate, keyed by its package name without `quorate-`.
fn crate_dirs() -> BTreeMap<String, PathBuf> {
    let mut found = BTreeMap::new();
    let mut dirs = Vec::from(
        ["crates", "apps", "examples", "fuzz", "tests/apps"].map(|dir| workspace_root().join(dir)),
    );
    while let Some(dir) = dirs.pop() {
        if let Ok(manifest) = fs::read_to_string(dir.join("Cargo.toml")) {
            let (_, rest) = manifest.split_once("name = \"").unwrap();
            let (name, _) = rest.split_once('"').unwrap();
            found.insert(name.trim_start_matches("quorate-").to_owned(), dir);
        } else if dir.is_dir() {
            dirs.extend(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    found
}

/// Returns the path and text of every Rust file in `src/` of the crate `name`.
fn sources(name: &str) -> Vec<(PathBuf, String)> {
    let mut all = Vec::new();
    let mut dirs = vec![crate_dirs()[name].join("src")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                all.push((path, text));
            }
        }
    }
    all
}

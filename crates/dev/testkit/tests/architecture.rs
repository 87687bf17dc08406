//! Checks the invariants of ARCHITECTURE.md that can be read from manifests and sources.

#![allow(clippy::unwrap_used, clippy::panic)]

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
    let mut dirs = vec![
        workspace_root().join("crates"),
        workspace_root().join("apps"),
        workspace_root().join("examples"),
    ];
    while let Some(dir) = dirs.pop() {
        if let Ok(manifest) = fs::read_to_string(dir.join("Cargo.toml")) {
            let (_, rest) = manifest.split_once("name = \"quorate-").unwrap();
            let (name, _) = rest.split_once('"').unwrap();
            found.insert(name.to_owned(), dir);
        } else if dir.is_dir() {
            dirs.extend(
                fs::read_dir(dir)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        }
    }
    found
}

/// Returns the manifest of every workspace crate, with the same keys as [`crate_dirs`].
fn manifests() -> BTreeMap<String, String> {
    crate_dirs()
        .into_iter()
        .map(|(name, dir)| (name, fs::read_to_string(dir.join("Cargo.toml")).unwrap()))
        .collect()
}

/// Returns the normal dependencies of a manifest, including the platform-specific ones.
fn dependencies(manifest: &str) -> Vec<String> {
    manifest
        .split("\n[")
        .filter(|part| {
            let header = part.lines().next().unwrap_or_default();
            header == "dependencies]" || header.ends_with(".dependencies]")
        })
        .flat_map(str::lines)
        .filter_map(|line| {
            let name = line.split(['.', ' ', '=']).next()?;
            let is_crate_name = name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
            (is_crate_name && !name.is_empty()).then(|| name.to_owned())
        })
        .collect()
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

#[test]
fn only_storage_has_sql() {
    for (name, manifest) in manifests() {
        let uses = dependencies(&manifest).contains(&"sqlx".to_owned());
        assert_eq!(uses, name == "storage", "crate {name} and sqlx");
    }
}

#[test]
fn pure_crates_have_no_runtime_or_io() {
    const IMPURE: [&str; 6] = ["tokio", "sqlx", "tonic", "axum", "rand", "fe2o3-amqp"];
    for (name, manifest) in manifests() {
        if ["identity", "ledger", "flow", "fabric", "cash"].contains(&name.as_str()) {
            for dependency in dependencies(&manifest) {
                assert!(
                    !IMPURE.contains(&dependency.as_str()),
                    "{name} imports {dependency}"
                );
            }
        }
    }
    for name in ["ledger", "flow"] {
        for (path, text) in sources(name) {
            for ambient in [
                "HashMap",
                "HashSet",
                "SystemTime",
                "Instant::now",
                "std::fs",
                "TcpStream",
                "UdpSocket",
            ] {
                assert!(!text.contains(ambient), "{} uses {ambient}", path.display());
            }
        }
    }
}

#[test]
fn crate_dependencies_match_architecture_table() {
    let page = fs::read_to_string(workspace_root().join("ARCHITECTURE.md")).unwrap();
    let crates = crate_dirs();
    let table: BTreeMap<String, String> = page
        .lines()
        .filter(|line| line.starts_with("| `"))
        .filter_map(|line| {
            let columns: Vec<&str> = line.split('|').map(str::trim).collect();
            let dir = columns.get(1)?.trim_matches('`');
            let (name, _) = crates.iter().find(|(_, path)| path.ends_with(dir))?;
            let name = name.clone();
            Some((name, (*columns.get(3)?).to_owned()))
        })
        .collect();
    for (name, manifest) in manifests() {
        let allowed = table
            .get(&name)
            .unwrap_or_else(|| panic!("crate {name} is not in the table of ARCHITECTURE.md"));
        // The binary composes all other crates.
        if name == "cli" {
            continue;
        }
        for dependency in dependencies(&manifest) {
            if let Some(workspace_crate) = dependency.strip_prefix("quorate-") {
                let is_allowed = allowed.split(", ").any(|word| word == workspace_crate);
                assert!(
                    is_allowed,
                    "{name} imports {workspace_crate}, the table allows: {allowed}"
                );
            }
        }
    }
}

#[test]
fn only_runtime_spawns_tasks() {
    // The RPC client runs in applications that do not use the `runtime` crate. Its single task
    // stops when the client is dropped.
    const EXEMPT: [&str; 3] = ["runtime", "rpc", "testkit"];
    const SPAWNING: [&str; 6] = [
        "tokio::spawn",
        "task::spawn",
        "spawn_blocking",
        "spawn_local",
        "JoinSet",
        "TaskTracker",
    ];
    for name in manifests()
        .into_keys()
        .filter(|name| !EXEMPT.contains(&name.as_str()))
    {
        for (path, text) in sources(&name) {
            let spawns = SPAWNING.iter().any(|pattern| text.contains(pattern));
            let is_test_file = path.file_name().is_some_and(|file| file == "tests.rs");
            // Demos and benchmarks are not servers. Their tasks end when their `JoinSet` is
            // dropped.
            let tool = name == "devtools";
            assert!(
                !spawns || is_test_file || tool,
                "{} spawns a task of its own",
                path.display()
            );
        }
    }
}

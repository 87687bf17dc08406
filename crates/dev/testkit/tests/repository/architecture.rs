//! Checks the invariants of ARCHITECTURE.md that can be read from manifests and sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::{crate_dirs, sources, workspace_root};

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
            let is_crate_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
            (is_crate_name && !name.is_empty()).then(|| name.to_owned())
        })
        .collect()
}

#[test]
fn only_storage_has_sql() {
    for (name, manifest) in manifests() {
        for driver in ["rusqlite", "tokio-postgres"] {
            let uses = dependencies(&manifest).contains(&driver.to_owned());
            assert_eq!(uses, name == "storage", "crate {name} and {driver}");
        }
    }
}

#[test]
fn pure_crates_have_no_runtime_or_io() {
    const IMPURE: [&str; 6] = ["tokio", "rusqlite", "tonic", "axum", "rand", "fe2o3-amqp"];
    for (name, manifest) in manifests() {
        if ["identity", "ledger", "flow", "fabric", "cash"].contains(&name.as_str()) {
            for dependency in dependencies(&manifest) {
                assert!(!IMPURE.contains(&dependency.as_str()), "{name} imports {dependency}");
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

/// Returns the Quorate packages among the normal dependencies of a manifest, without `quorate-`.
fn workspace_dependencies(manifest: &str) -> BTreeSet<String> {
    dependencies(manifest)
        .iter()
        .filter_map(|name| Some(name.strip_prefix("quorate-")?.to_owned()))
        .collect()
}

/// The development crates are listed last, but count as above all product crates.
#[test]
fn imports_point_down_the_crate_table() {
    let page = fs::read_to_string(workspace_root().join("ARCHITECTURE.md")).unwrap();
    let (product, development) = page.split_once("\n### Development crates\n").unwrap();
    let lines = development.lines().chain(product.lines());
    let first_cells =
        Vec::from_iter(lines.filter_map(|line| line.strip_prefix('|')?.split('|').next()));
    let row = |dir: &Path| {
        let dir = dir.strip_prefix(workspace_root()).unwrap();
        let dir = dir.strip_prefix("crates").unwrap_or(dir).display();
        let quoted = format!("`{dir}`");
        first_cells
            .iter()
            .position(|cell| cell.contains(quoted.as_str()))
            .unwrap_or_else(|| panic!("add {quoted} to a crate table in ARCHITECTURE.md"))
    };
    let dirs = crate_dirs();
    for (name, manifest) in manifests() {
        let own_row = row(&dirs[&name]);
        for dependency in workspace_dependencies(&manifest) {
            assert!(
                row(&dirs[&dependency]) > own_row,
                "{name} imports {dependency}, which the tables in ARCHITECTURE.md do not allow"
            );
        }
    }
}

#[test]
fn node_and_orderer_do_not_import_each_other() {
    let dirs = crate_dirs();
    let group = |name: &str| dirs[name].parent().unwrap().file_name().unwrap();
    for (name, manifest) in manifests() {
        if group(&name) == "node" || group(&name) == "orderer" {
            for dependency in workspace_dependencies(&manifest) {
                assert!(
                    group(&dependency) == group(&name) || group(&dependency) == "platform",
                    "{name} imports {dependency}; code that both servers need belongs in platform/"
                );
            }
        }
    }
}

/// The server must contain no test launcher and no code that misbehaves on purpose.
#[test]
fn server_depends_on_no_development_crate() {
    let dirs = crate_dirs();
    let manifests = manifests();
    let development = workspace_root().join("crates/dev");
    let mut visited = BTreeSet::new();
    let mut pending = vec!["cli".to_owned()];
    while let Some(name) = pending.pop() {
        for dependency in workspace_dependencies(&manifests[&name]) {
            assert!(
                !dirs[&dependency].starts_with(&development),
                "the server links {dependency} through {name}; move that code to quorate-dev"
            );
            if visited.insert(dependency.clone()) {
                pending.push(dependency);
            }
        }
    }
    assert!(visited.contains("atomic-file"), "{visited:?}");
}

#[test]
fn only_runtime_spawns_tasks() {
    // The RPC client runs in applications that do not use the `runtime` crate. Its single task
    // stops when the client is dropped.
    const EXEMPT: [&str; 3] = ["runtime", "rpc", "testkit"];
    const SPAWNING: [&str; 6] =
        ["tokio::spawn", "task::spawn", "spawn_blocking", "spawn_local", "JoinSet", "TaskTracker"];
    for name in manifests().into_keys().filter(|name| !EXEMPT.contains(&name.as_str())) {
        for (path, text) in sources(&name) {
            let spawns = SPAWNING.iter().any(|pattern| text.contains(pattern));
            let is_test_file = path.file_name().is_some_and(|file| file == "tests.rs");
            // Demos and benchmarks are not servers. Their tasks end when their `JoinSet` is
            // dropped.
            let tool = name == "devtools";
            assert!(!spawns || is_test_file || tool, "{} spawns a task of its own", path.display());
        }
    }
}

/// An application that passes its native tests must also compile to WebAssembly.
#[test]
fn flow_context_has_the_same_methods_in_webassembly() {
    let methods = |file: &str| -> BTreeSet<String> {
        let text = fs::read_to_string(crate_dirs()["flow"].join(file)).unwrap();
        text.lines()
            .filter(|line| line.starts_with("    pub ") && line.contains(" fn "))
            .map(|line| line.split(['(', '<']).next().unwrap().to_owned())
            .collect()
    };
    let files = ["src/context.rs", "src/context/fresh_keys.rs", "src/context/states.rs"];
    let native = BTreeSet::from_iter(files.into_iter().flat_map(methods));
    assert!(!native.is_empty());
    assert_eq!(native, methods("src/guest/context.rs"));
}

/// The node simulation cannot replace these, so a seed would not repeat a run (decision 0063).
#[test]
fn simulated_crates_do_not_read_the_real_clock() {
    let real_clock = regex::Regex::new(r"std::time::(\{[^}]*)?Instant|SystemTime::").unwrap();
    let simulated = [
        "messaging",
        "node",
        "node-admin",
        "node-flow-runner",
        "node-network",
        "notary",
        "storage",
    ];
    for name in simulated {
        for (path, text) in sources(name) {
            let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let is_exempt = path.ends_with("tests.rs") || path.iter().any(|it| it == "firewall");
            assert!(
                is_exempt || !real_clock.is_match(product),
                "{} reads the real clock",
                path.display()
            );
        }
    }
}

fn assert_applies(patch: &std::path::Path) {
    let mut git = std::process::Command::new("git");
    let output = git.current_dir(workspace_root()).args(["apply", "--check"]).arg(patch).output();
    let output = output.expect("git is installed");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "update {}: {error}", patch.display());
}

#[test]
fn planted_bugs_apply_to_the_sources() {
    for entry in fs::read_dir(crate_dirs()["simulation"].join("bugs")).unwrap() {
        assert_applies(&entry.unwrap().path());
    }
}

#[test]
fn next_release_applies_to_the_sources() {
    assert_applies(&workspace_root().join("tests/upgrade/next-release.patch"));
}

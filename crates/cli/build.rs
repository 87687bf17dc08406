//! Passes the git commit to the compiler as `BUILD_REVISION`, for `--version` and `/version`.
//!
//! `QUORATE_REVISION` overrides git, for builds from a source archive. Without either, the value is
//! `unknown`.
//!
//! Also lists the files that `quorate app new` writes, for `app/project.rs` to embed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// The crates that an application imports, and their dependencies in this workspace.
const SDK_CRATES: [&str; 9] = [
    "apps/cash",
    "crates/node/app-test",
    "crates/node/flow",
    "crates/node/ledger",
    "crates/node/tokens",
    "crates/node/wasm",
    "crates/platform/atomic-file",
    "crates/platform/guest",
    "crates/platform/identity",
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=QUORATE_REVISION");
    let revision = env::var("QUORATE_REVISION")
        .ok()
        .filter(|revision| !revision.is_empty())
        .or_else(head_commit)
        .unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=BUILD_REVISION={revision}");
    list_project_files()
}

/// Writes a Rust array with the path and the content of each file of a new application.
fn list_project_files() -> io::Result<()> {
    let mut entries = Vec::new();
    let mut add = |source: &str, destination: &str| {
        println!("cargo::rerun-if-changed=../../{source}");
        add_files(Path::new(source), Path::new(destination), &mut entries)
    };
    add("crates/cli/template", "")?;
    add("examples/starter/src", "src")?;
    add("Cargo.lock", "Cargo.lock")?;
    add("rustfmt.toml", "rustfmt.toml")?;
    add("Cargo.toml", "sdk/Cargo.toml")?;
    add("LICENSE", "sdk/LICENSE")?;
    for dir in SDK_CRATES {
        for part in ["Cargo.toml", "src"] {
            add(&format!("{dir}/{part}"), &format!("sdk/{dir}/{part}"))?;
        }
    }
    entries.sort();
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::write(out.join("project_files.rs"), format!("[{}]", entries.concat()))
}

/// Adds the file `source`, or the Rust files and templates below it.
fn add_files(source: &Path, destination: &Path, entries: &mut Vec<String>) -> io::Result<()> {
    let path = Path::new("../..").join(source);
    if path.is_file() {
        let path = format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/", {path:?})"#);
        entries.push(format!("({destination:?}, include_str!({path})),\n"));
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() || name.ends_with(".rs") || name.ends_with(".in") {
            let destination = destination.join(name.trim_end_matches(".in"));
            add_files(&source.join(&name), &destination, entries)?;
        }
    }
    Ok(())
}

fn head_commit() -> Option<String> {
    // Sources that were unpacked inside another repository must not report that repository's
    // commit.
    let top_level = PathBuf::from(git(&["rev-parse", "--show-toplevel"])?);
    if top_level.canonicalize().ok()? != workspace_root()? {
        return None;
    }
    watch_head()?;
    git(&["rev-parse", "--verify", "HEAD"])
}

/// Makes cargo rerun this script when `HEAD` moves.
fn watch_head() -> Option<()> {
    // In a linked worktree, `HEAD` is in the first directory and the branches are in the second.
    let git_dir = PathBuf::from(git(&["rev-parse", "--absolute-git-dir"])?);
    let common_dir = workspace_root()?.join(git(&["rev-parse", "--git-common-dir"])?);
    let mut paths =
        vec![git_dir.join("HEAD"), git_dir.join("reftable"), common_dir.join("reftable")];
    if let Some(branch) = git(&["symbolic-ref", "--quiet", "HEAD"]) {
        // A packed branch has no file until it moves. Watch the directory in which the file will
        // appear.
        let file = common_dir.join(branch);
        paths.push(file.ancestors().find(|path| path.exists())?.to_owned());
    }
    // A path that does not exist would make cargo rerun the script on every build.
    for path in paths.iter().filter(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    Some(())
}

/// Cargo runs a build script in its package's directory.
fn workspace_root() -> Option<PathBuf> {
    Path::new("../..").canonicalize().ok()
}

/// Runs git in the workspace root. Returns its output, or `None` if git is missing or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).current_dir(workspace_root()?).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}

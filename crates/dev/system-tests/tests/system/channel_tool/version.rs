//! The version and commit that the command line reports.

use std::path::Path;
use std::process::Command;

use quorate_cli::REVISION;

use crate::channel_tool::quorate;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

#[test]
fn version_output_includes_the_commit() {
    let output = |arguments: &[&str]| quorate(Path::new("."), arguments, &[]).assert_success();
    assert_eq!(output(&["--version"]), format!("quorate {RELEASE} ({REVISION})\n"));
    // Scripts written for Fabric parse these lines.
    assert_eq!(
        output(&["orderer", "version"]),
        format!("orderer:\n Version: {RELEASE}\n Commit SHA: {REVISION}\n")
    );
}

#[test]
fn commit_comes_from_the_build_environment_or_git() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."));
    match option_env!("QUORATE_REVISION") {
        Some(revision) if !revision.is_empty() => assert_eq!(REVISION, revision),
        _ if root.join(".git").exists() => {
            // Not compared with HEAD, which may have moved since the build.
            let output = Command::new("git")
                .args(["cat-file", "-t", REVISION])
                .current_dir(root)
                .output()
                .unwrap();
            assert_eq!(output.stdout, b"commit\n", "{REVISION}: {output:?}");
        }
        _ => assert_eq!(REVISION, "unknown"),
    }
}

//! A slip in a command line is refused. It does not act on something else, or cause a panic.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use quorate_testkit::assert_contains;

fn run(directory: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(line.split(' ')).current_dir(directory).output().unwrap()
}

#[test]
fn option_without_effect_is_a_usage_error() {
    let directory = tempfile::tempdir().unwrap();
    for (line, expected) in [
        ("node stop -f other/node.conf", "with -b"),
        ("node handover -f other/node.conf", "with -b"),
        ("node --readonly-mode restore --from backup --overwrite", "only to running"),
        ("notary retire .", "unexpected argument"),
        ("keys -b other generate fabric", "neither -b nor -f"),
        ("shell -u u --password p --timeout 18446744073709551615 help", "--timeout"),
    ] {
        let output = run(directory.path(), line);
        assert_contains(&String::from_utf8_lossy(&output.stderr), expected);
        assert_eq!(output.status.code(), Some(2), "{line}");
    }
}

#[test]
fn obfuscation_does_not_overwrite_another_file() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["node.conf", "other.conf"] {
        fs::write(directory.path().join(name), name).unwrap();
    }
    let line = "node --config-obfuscation-passphrase secret obfuscate-config -w other.conf";
    assert_eq!(run(directory.path(), line).status.code(), Some(1));
    assert_eq!(fs::read_to_string(directory.path().join("other.conf")).unwrap(), "other.conf");
}

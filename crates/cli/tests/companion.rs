//! How `quorate` finds and starts `quorate-dev`. A script stands in for the companion.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use quorate_testkit::assert_contains;
use tempfile::TempDir;

/// Has the server in `bin/`, and an empty directory `path/`, which is the whole `PATH`.
struct Installation(TempDir);

impl Installation {
    fn new() -> Self {
        let installation = Self(TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        for dir in ["bin", "path"] {
            fs::create_dir(installation.path(dir)).unwrap();
        }
        // The server would resolve a symbolic link, and find the real companion.
        fs::hard_link(env!("CARGO_BIN_EXE_quorate"), installation.path("bin/quorate")).unwrap();
        installation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(name)
    }

    fn add_companion(&self, dir: &str, mode: u32) {
        let file = self.path(dir).join("quorate-dev");
        fs::write(&file, format!("#!/bin/sh\necho {dir} \"$@\"\nexit 7\n")).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// Returns the exit code and the output.
    fn run(&self, line: &str) -> (i32, String) {
        let mut command = Command::new(self.path("bin/quorate"));
        let output = command.args(line.split(' ')).env("PATH", self.path("path")).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code().unwrap(), text)
    }
}

#[test]
fn companion_is_found_beside_the_server_or_else_on_path() {
    let installation = Installation::new();
    let (code, text) = installation.run("demo");
    assert_eq!(code, 1);
    assert_contains(&text, "install the quorate-dev package");

    let server = installation.path("bin/quorate");
    for dir in ["path", "bin"] {
        installation.add_companion(dir, 0o755);
        for line in ["demo", "demo --help", "bench node -h", "network dev -- -a.qapp"] {
            let expected = format!("{dir} --server {} {line}\n", server.display());
            assert_eq!(installation.run(line), (7, expected));
        }
    }

    installation.add_companion("bin", 0o644);
    assert_contains(&installation.run("demo").1, "bin/quorate-dev: Permission denied");
}

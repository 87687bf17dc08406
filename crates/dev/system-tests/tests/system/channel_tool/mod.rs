//! End-to-end tests of `quorate channel` and `quorate keys generate fabric`, using files recorded
//! from Fabric.

mod documented;
mod fetch;
mod inspect;
mod make;
mod sign;
mod update;
mod version;

use std::path::Path;

use crate::command::quorate_command;
use crate::orderer_harness::fixture;

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// The exit code and output of a command. Standard output may be a binary block.
#[derive(Debug)]
struct CommandOutput {
    code: i32,
    out: Vec<u8>,
    err: String,
}

impl CommandOutput {
    fn text(&self) -> String {
        String::from_utf8(self.out.clone()).unwrap()
    }

    /// Asserts that the command succeeded and returns its standard output.
    fn assert_success(self) -> String {
        assert_eq!(self.code, 0, "{}", self.err);
        self.text()
    }

    /// Asserts exit code 1 and that standard error contains all the given strings.
    fn assert_failure(&self, words: &[&str]) {
        assert_eq!(self.code, 1, "{}{}", self.text(), self.err);
        self.assert_stderr(words);
    }

    #[track_caller]
    fn assert_stderr(&self, words: &[&str]) {
        for word in words {
            assert!(self.err.contains(word), "no {word:?} in: {}", self.err);
        }
    }
}

fn quorate(dir: &Path, arguments: &[&str], environment: &[(&str, &str)]) -> CommandOutput {
    let mut command = quorate_command(dir, arguments);
    let output = command.envs(environment.iter().copied()).output().unwrap();
    CommandOutput {
        code: output.status.code().unwrap(),
        out: output.stdout,
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

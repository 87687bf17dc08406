//! Runs `quorate` subcommands to completion and checks their output.

use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Returns a [`crate::quorate`] command that runs in `dir` without standard input.
pub(crate) fn quorate_command(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = crate::quorate(arguments[0]);
    command.args(&arguments[1..]).current_dir(dir);
    command.stdin(Stdio::null());
    command
}

/// The exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

impl CommandOutput {
    /// Returns standard output followed by standard error.
    pub(crate) fn text(&self) -> String {
        format!("{}{}", self.out, self.err)
    }

    /// Asserts that the command succeeded and printed all the given strings.
    #[track_caller]
    pub(crate) fn assert_success(&self, words: &[&str]) {
        assert_eq!(self.code, 0, "{}", self.text());
        self.assert_contains(words);
    }

    /// Asserts that the command exited with code 1 and printed all the given strings.
    #[track_caller]
    pub(crate) fn assert_failure(&self, words: &[&str]) {
        assert_eq!(self.code, 1, "{}", self.text());
        self.assert_contains(words);
    }

    /// Asserts that the command printed all the given strings, on either stream.
    #[track_caller]
    pub(crate) fn assert_contains(&self, words: &[&str]) {
        let text = self.text();
        for word in words {
            assert!(text.contains(word), "no {word:?} in:\n{text}");
        }
    }
}

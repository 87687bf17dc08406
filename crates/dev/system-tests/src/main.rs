//! The program that the system tests run: the same command line as `quorate`.
//!
//! Cargo builds a binary only for the tests of its own package, so the tests cannot use the one in
//! `quorate-cli`.

fn main() -> std::process::ExitCode {
    quorate_cli::run(Vec::new())
}

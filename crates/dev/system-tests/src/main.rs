//! The program that the system tests run: `quorate` with one additional application.
//!
//! Cargo builds a binary only for the tests of its own package, so the tests cannot use the one in
//! `quorate-cli`.

mod failpoint;
mod thief;

fn main() -> std::process::ExitCode {
    failpoint::arm();
    quorate_cli::run(vec![std::sync::Arc::new(thief::Thief)])
}

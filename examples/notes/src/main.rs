//! The `quorate` command line with one additional application.

mod app;

use std::process::ExitCode;
use std::sync::Arc;

fn main() -> ExitCode {
    quorate_cli::run(vec![Arc::new(app::NotesApp)])
}

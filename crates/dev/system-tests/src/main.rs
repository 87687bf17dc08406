//! The program that the system tests run: `quorate` with additional applications.
//!
//! Cargo builds a binary only for the tests of its own package, so the tests cannot use `quorate`
//! or `quorate-dev`. This program has the commands of both.

mod failpoint;
mod invoices;
mod thief;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use quorate_flow::App;

/// Returns the arguments that `quorate` would pass to `quorate-dev`, if it would run that program.
fn companion_arguments() -> Option<Vec<OsString>> {
    let arguments = Vec::from_iter(env::args_os().skip(1));
    let commands: [&[&str]; 3] = [&["demo"], &["bench"], &["network", "dev"]];
    commands.iter().find(|words| arguments.get(..words.len()).is_some_and(|it| it == **words))?;
    let server = env::current_exe().expect("the program has a path");
    Some([vec!["quorate-dev".into(), "--server".into(), server.into()], arguments].concat())
}

fn main() -> ExitCode {
    if let Some(arguments) = companion_arguments() {
        return quorate_devtools::run(arguments);
    }
    if env::var_os("TEST_NO_APPS").is_some() {
        return quorate_cli::run(Vec::new());
    }
    failpoint::arm();
    let mut apps: Vec<Arc<dyn App>> = vec![Arc::new(thief::Thief)];
    // Only on request, because the upgrade tests need the same applications as in `quorate-next`.
    if env::var_os("TEST_INVOICES").is_some() {
        apps.push(Arc::new(invoices::Invoices));
    }
    if env::var_os("TEST_REMINDERS").is_some() {
        apps.push(Arc::new(quorate_reminders::Reminders));
    }
    quorate_cli::run(apps)
}

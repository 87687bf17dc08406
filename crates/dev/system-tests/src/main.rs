//! The program that the system tests run: `quorate` with additional applications.
//!
//! Cargo builds a binary only for the tests of its own package, so the tests cannot use the one in
//! `quorate-cli`.

mod failpoint;
mod invoices;
mod thief;

use std::sync::Arc;

use quorate_flow::App;

fn main() -> std::process::ExitCode {
    failpoint::arm();
    let mut apps: Vec<Arc<dyn App>> = vec![Arc::new(thief::Thief)];
    // Only on request, because the upgrade tests need the same applications as in `quorate-next`.
    if std::env::var_os("TEST_INVOICES").is_some() {
        apps.push(Arc::new(invoices::Invoices));
    }
    if std::env::var_os("TEST_REMINDERS").is_some() {
        apps.push(Arc::new(quorate_reminders::Reminders));
    }
    quorate_cli::run(apps)
}

//! Shows the log of code that runs in the test's own process.

/// Sends events of level INFO and above to the test's output, which the test runner shows only if
/// the test fails.
///
/// Later calls do nothing. A thread that has its own subscriber, such as a
/// [`LogCapture`](crate::log_capture::LogCapture), keeps it.
pub fn init() {
    let subscriber = tracing_subscriber::fmt().with_test_writer().with_ansi(false).finish();
    // Fails only if a subscriber is already installed.
    let _ = tracing::subscriber::set_global_default(subscriber);
}

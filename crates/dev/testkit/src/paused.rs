//! Tokio's paused clock in tests that use loopback sockets.
//!
//! A paused clock jumps to the next timer whenever the runtime is idle, even if a socket is about
//! to become readable. Without a nearer timer, every network round trip would expire a timeout.

use std::time::Duration;

/// The largest step by which Tokio's paused test clock advances at once.
const STEP: Duration = Duration::from_millis(5);

/// The real time to sleep per clock step, so that the kernel can deliver data sent over loopback
/// sockets.
const REAL_TIME_PER_STEP: Duration = Duration::from_millis(1);

/// Makes the paused clock advance in small steps for the rest of the test.
///
/// Timeouts then count idle turns of the runtime, so a slow or busy machine cannot expire them
/// early. Call it at the start of a `#[tokio::test(start_paused = true)]` whose clients and servers
/// all run on the test's runtime.
pub fn pace_clock() {
    tokio::spawn(async {
        loop {
            tokio::time::sleep(STEP).await;
            std::thread::sleep(REAL_TIME_PER_STEP);
        }
    });
}

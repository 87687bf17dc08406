//! The simulated time of a run, and the record of its events.
//!
//! The trace must be equal in two runs of a seed, so it has no ciphertext, sizes or paths.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use quorate_runtime::tasks::lock;
use tokio::time::Instant;

/// The wall-clock time at which every run starts: 2027-01-01, in microseconds.
pub(crate) const START_MICROS: i64 = 1_798_761_600_000_000;

/// The first character of each line of the trace.
pub(crate) const EVENT_MARK: char = '@';

/// The first word of the line that has a run's counters.
pub(crate) const COUNTERS_MARK: &str = "counters ";

/// The counter of the simulated time in which processes ran.
pub(crate) const SIMULATED_MILLIS: &str = "simulated ms";

static START: OnceLock<Instant> = OnceLock::new();
static COUNTERS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// Returns the simulated time since the first call.
pub(crate) fn elapsed() -> Duration {
    START.get_or_init(Instant::now).elapsed()
}

pub(crate) fn print(event: fmt::Arguments<'_>) {
    println!("{EVENT_MARK}{:9.3} {event}", elapsed().as_secs_f64());
}

/// Adds a line to the trace. With `counter =>` before the text, it also increments that counter.
macro_rules! event {
    ($counter:expr => $($text:tt)*) => {{
        let counter: &str = $counter;
        $crate::trace::count(counter, 1);
        $crate::trace::print(format_args!("{counter}: {}", format_args!($($text)*)));
    }};
    ($($text:tt)*) => { $crate::trace::print(format_args!($($text)*)) };
}
pub(crate) use event;

pub(crate) fn count(counter: &str, amount: u64) {
    *lock(&COUNTERS).entry(counter.to_owned()).or_default() += amount;
}

pub(crate) fn print_counters() {
    println!("{COUNTERS_MARK}{}", serde_json::json!(*lock(&COUNTERS)));
}

//! Formats the output of the failover demos: numbered steps, timestamped events and status lines.

use std::time::Instant;

use quorate_cash::Amount;
use quorate_ledger::Timestamp;
use quorate_runtime::Clock;

use super::{PARTY_A, PARTY_B, balance_mismatch};

/// The column at which text starts, to the right of the timestamps.
const INDENT: usize = 14;

/// Prints the demo's events on a common clock and tracks whether all checks have passed.
pub(super) struct Timeline {
    origin: Instant,
    /// The start of the timeline on the wall clock, which the nodes and databases use.
    origin_timestamp: Timestamp,
    /// Events that have not been printed yet.
    events: Vec<(Instant, String)>,
    steps: u32,
    correct: bool,
}

impl Timeline {
    pub(super) fn start() -> Self {
        Self {
            origin: Instant::now(),
            origin_timestamp: Timestamp::from_micros(Clock::system().now_micros()),
            events: Vec::new(),
            steps: 0,
            correct: true,
        }
    }

    pub(super) fn start_step(&mut self, title: &str) {
        self.flush();
        self.steps += 1;
        println!("\n{:>2}. {title}", self.steps);
    }

    /// Returns the number of the demo step that is being printed.
    pub(super) fn step(&self) -> u32 {
        self.steps
    }

    /// Records an event, whose text may have several lines. Recorded events are printed in time
    /// order before the next heading, note or row.
    pub(super) fn record(&mut self, at: Instant, text: String) {
        self.events.push((at, text));
    }

    pub(super) fn record_now(&mut self, text: String) {
        self.record(Instant::now(), text);
    }

    fn flush(&mut self) {
        self.events.sort_by_key(|(at, _)| *at);
        for (at, text) in std::mem::take(&mut self.events) {
            let before = self.origin.saturating_duration_since(at).as_secs_f64();
            let after = at.saturating_duration_since(self.origin).as_secs_f64();
            let text = text.replace('\n', &format!("\n{:INDENT$}", ""));
            println!("  {:>8.3} s  {text}", after - before);
        }
    }

    /// Prints a labelled status line without a timestamp.
    pub(super) fn print_note(&mut self, label: &str, text: &str) {
        self.flush();
        println!("{:INDENT$}{label:<12}{text}", "");
    }

    pub(super) fn print_row(&mut self, text: &str) {
        self.flush();
        println!("{:INDENT$}{text}", "");
    }

    /// If `condition` is false, prints `message` and marks the demo as failed.
    pub(super) fn check(&mut self, condition: bool, message: &str) {
        if !condition {
            self.print_note("WRONG", message);
            self.correct = false;
        }
    }

    /// Prints the balances of PartyA and PartyB, and marks the demo as failed if they differ from
    /// `expected`.
    pub(super) fn check_balances(&mut self, actual: [Amount; 2], expected: [Amount; 2]) {
        let [a, b] = actual;
        self.print_note("balances", &format!("{PARTY_A} {a}, {PARTY_B} {b}"));
        if let Some(mistake) = balance_mismatch(actual, expected) {
            self.check(false, &mistake);
        }
    }

    /// Returns whether all checks have passed so far.
    pub(super) fn is_correct(&self) -> bool {
        self.correct
    }

    /// Converts a wall-clock timestamp from a node or database to seconds since the start of the
    /// timeline.
    pub(super) fn seconds_since_start(&self, at: Timestamp) -> f64 {
        (at.as_micros() - self.origin_timestamp.as_micros()) as f64 / 1e6
    }
}

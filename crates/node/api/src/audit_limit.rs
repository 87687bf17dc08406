//! Limits repeated audit records, so that a client cannot fill the disk with them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_runtime::tasks::lock;

const WINDOW: Duration = Duration::from_secs(60);
/// The number of similar events per window that are all recorded.
const BURST: u64 = 16;
/// The maximum number of kinds of events per window. Further kinds share one counter.
const MAX_KINDS: usize = 4096;

/// Process-wide, like the audit log.
static COUNTS: Mutex<Counts> = Mutex::new(Counts { since: None, by_kind: BTreeMap::new() });

/// Counts an event. If it is to be recorded, returns its number among the window's similar events.
///
/// After the burst, only powers of two are recorded. They show a flood's size without a timer.
pub(crate) fn admit(user: &str, action: &str, outcome: &str) -> Option<u64> {
    let kind = format!("{action} {outcome} {user}");
    lock(&COUNTS).admit(kind, Instant::now())
}

struct Counts {
    since: Option<Instant>,
    by_kind: BTreeMap<String, u64>,
}

impl Counts {
    fn admit(&mut self, mut kind: String, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + WINDOW) {
            self.since = Some(now);
            self.by_kind.clear();
        }
        if self.by_kind.len() >= MAX_KINDS && !self.by_kind.contains_key(&kind) {
            kind.clear();
        }
        let count = self.by_kind.entry(kind).or_default();
        *count += 1;
        (*count <= BURST || count.is_power_of_two()).then_some(*count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_affects_only_its_kind_and_window() {
        let mut counts = Counts { since: None, by_kind: BTreeMap::new() };
        let now = Instant::now();
        let recorded = (0..200).filter_map(|_| counts.admit("a".to_owned(), now));
        assert!(recorded.eq((1..=BURST).chain([32, 64, 128])));
        assert_eq!(counts.admit("b".to_owned(), now), Some(1));
        assert_eq!(counts.admit("a".to_owned(), now + WINDOW), Some(1));
    }
}

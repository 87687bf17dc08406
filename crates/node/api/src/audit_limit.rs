//! Keeps clients from filling the disk with audit records.
//!
//! Most events are only counted once they repeat, by [`admit`]. Administrative calls must all be
//! recorded, so [`AdminCallLimit`] limits the calls themselves.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_runtime::tasks::lock;

const WINDOW: Duration = Duration::from_secs(60);
/// The number of similar events per window that are all recorded.
const BURST: u64 = 16;
/// The maximum number of a user's administrative calls per window.
const MAX_ADMIN_CALLS: u64 = 1000;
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

/// Limits each user's rate of [administrative](quorate_rpc::methods::MethodSpec) calls.
#[derive(Default)]
pub(crate) struct AdminCallLimit(Mutex<Counts>);

impl AdminCallLimit {
    /// Counts a call of `user`, and fails with `OVERLOADED` if it exceeds the limit.
    pub(crate) fn admit(&self, user: &str) -> RpcResult<()> {
        if lock(&self.0).add(user.to_owned(), Instant::now()) <= MAX_ADMIN_CALLS {
            return Ok(());
        }
        let message = format!(
            "this user has reached its limit of {MAX_ADMIN_CALLS} administrative calls per minute, \
             which protects the audit log"
        );
        Err(RpcError::new(ErrorCode::Overloaded, message).with_remedy("try again in a minute"))
    }
}

#[derive(Default)]
struct Counts {
    since: Option<Instant>,
    by_kind: BTreeMap<String, u64>,
}

impl Counts {
    fn admit(&mut self, kind: String, now: Instant) -> Option<u64> {
        let count = self.add(kind, now);
        (count <= BURST || count.is_power_of_two()).then_some(count)
    }

    /// Counts an event, and returns its number among the window's events of its kind.
    fn add(&mut self, mut kind: String, now: Instant) -> u64 {
        if self.since.is_none_or(|since| now >= since + WINDOW) {
            self.since = Some(now);
            self.by_kind.clear();
        }
        if self.by_kind.len() >= MAX_KINDS && !self.by_kind.contains_key(&kind) {
            kind.clear();
        }
        let count = self.by_kind.entry(kind).or_default();
        *count += 1;
        *count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_affects_only_its_kind_and_window() {
        let mut counts = Counts::default();
        let now = Instant::now();
        let recorded = (0..200).filter_map(|_| counts.admit("a".to_owned(), now));
        assert!(recorded.eq((1..=BURST).chain([32, 64, 128])));
        assert_eq!(counts.admit("b".to_owned(), now), Some(1));
        assert_eq!(counts.admit("a".to_owned(), now + WINDOW), Some(1));
    }
}

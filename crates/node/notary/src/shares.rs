//! Divides the notary among its members: the space in the queue, the order of service, and the rate
//! of states.
//!
//! * A member may hold only as much of the queue as is still free (a dynamic threshold). One member
//!   thus gets half, and `n` busy members leave `1 / (n + 1)` to the others.
//! * The member that has been served least goes next (start-time fair queuing). Each member's own
//!   requests stay in order.
//! * A token bucket limits each member's states. It may go into debt, so a request of any size
//!   passes eventually.
//!
//! Locking and responses are left to `queue`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_runtime::metrics::gauge_value;
use tokio::time::Instant;

use crate::metrics::{MemberFamilies, MemberMetrics};

/// Maximum total size of the queued requests, in bytes. A request counts as at most half of this,
/// so that one of any size can be admitted.
const MAX_QUEUE_BYTES: usize = 64 * 1024 * 1024;

/// How long a member can save its unused rate for a burst.
const BURST: Duration = Duration::from_secs(10);

/// The bytes that count as one state. All bytes count in the order of service, because a malformed
/// request takes time to decode. Those that a validating notary stores also count against the rate.
pub(crate) const BYTES_PER_STATE: usize = 1024;

/// The number of members at which the idle ones are removed, together with their metrics.
const MAX_IDLE_MEMBERS: usize = 10_000;

/// A fair queue of the members' requests.
pub(crate) struct Shares<T> {
    max_requests: usize,
    states_per_second: u64,
    members: BTreeMap<X500Name, Member<T>>,
    /// The members that have queued requests, by [`Member::served`].
    turns: BTreeSet<(u64, X500Name)>,
    /// The position of the last turn. An idle member resumes here, so it cannot save up turns.
    virtual_time: u64,
    requests: usize,
    bytes: usize,
    families: MemberFamilies,
}

struct Member<T> {
    /// The requests, each with the bytes that it counts as.
    queue: VecDeque<(T, usize)>,
    bytes: usize,
    /// The work done for this member, in states.
    served: u64,
    /// When the member's token bucket is full again.
    refilled_at: Instant,
    metrics: MemberMetrics,
}

impl<T> Member<T> {
    /// Returns how long the member must wait until it is within its rate.
    fn debt(&self, now: Instant) -> Duration {
        self.refilled_at.saturating_duration_since(now + BURST)
    }

    fn update_metrics(&self) {
        self.metrics.requests.set(gauge_value(self.queue.len()));
        self.metrics.bytes.set(gauge_value(self.bytes));
    }
}

impl<T> Shares<T> {
    pub(crate) fn new(
        max_requests: usize,
        states_per_second: u64,
        families: MemberFamilies,
    ) -> Self {
        Self {
            max_requests: max_requests.max(1),
            states_per_second: states_per_second.max(1),
            members: BTreeMap::new(),
            turns: BTreeSet::new(),
            virtual_time: 0,
            requests: 0,
            bytes: 0,
            families,
        }
    }

    pub(crate) fn queued(&self) -> usize {
        self.requests
    }

    /// Estimates how many requests would be served before a new one of `name`.
    pub(crate) fn ahead_of(&self, name: &X500Name) -> usize {
        let own = self.members.get(name).map_or(0, |member| member.queue.len());
        self.requests.min(own * self.turns.len())
    }

    /// Queues a request of `bytes` bytes, or returns it if the member has used up its share.
    pub(crate) fn push(
        &mut self,
        name: &X500Name,
        request: T,
        bytes: usize,
        now: Instant,
    ) -> Result<(), T> {
        let bytes = bytes.min(MAX_QUEUE_BYTES / 2);
        let free_requests = self.max_requests - self.requests;
        let free_bytes = MAX_QUEUE_BYTES - self.bytes;
        let member = self.member(name, now);
        if member.queue.len().max(1) > free_requests
            || member.bytes + bytes > free_bytes
            || !member.debt(now).is_zero()
        {
            return Err(request);
        }
        member.queue.push_back((request, bytes));
        member.bytes += bytes;
        member.update_metrics();
        self.requests += 1;
        self.bytes += bytes;
        self.reschedule(name, 0);
        Ok(())
    }

    /// Removes the next request. The caller must then [charge](Self::charge) its member.
    pub(crate) fn pop(&mut self) -> Option<(X500Name, T)> {
        let (served, name) = self.turns.pop_first()?;
        self.virtual_time = served;
        let member = self.members.get_mut(&name).expect("only idle members are removed");
        let (request, bytes) =
            member.queue.pop_front().expect("a member with a turn has a request");
        if member.queue.len() < member.queue.capacity() / 4 {
            member.queue.shrink_to_fit();
        }
        member.bytes -= bytes;
        member.update_metrics();
        self.requests -= 1;
        self.bytes -= bytes;
        self.reschedule(&name, bytes / BYTES_PER_STATE);
        Some((name, request))
    }

    /// Charges a member for a request with `states` states, and at least for one. Returns false if
    /// the member is over its rate, in which case the request must be declined.
    pub(crate) fn charge(&mut self, name: &X500Name, states: usize, now: Instant) -> bool {
        let states = states.max(1);
        let cost = Duration::from_secs_f64(states as f64 / self.states_per_second as f64);
        let member = self.member(name, now);
        let is_within_rate = member.debt(now).is_zero();
        if is_within_rate {
            member.refilled_at = member.refilled_at.max(now) + cost;
            member.metrics.states.inc_by(states as u64);
        }
        self.reschedule(name, states);
        is_within_rate
    }

    /// Counts a declined request, and returns how long its member is still over its rate.
    pub(crate) fn decline(&mut self, name: &X500Name, now: Instant) -> Duration {
        let member = self.member(name, now);
        member.metrics.overloads.inc();
        member.debt(now)
    }

    /// Drops all requests and the members' metrics.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.max_requests, self.states_per_second, self.families.clone());
    }

    /// Moves a member's next turn back by `work` states.
    fn reschedule(&mut self, name: &X500Name, work: usize) {
        let member = self.members.get_mut(name).expect("the caller has just used the member");
        self.turns.remove(&(member.served, name.clone()));
        member.served = member.served.max(self.virtual_time) + work as u64;
        if !member.queue.is_empty() {
            self.turns.insert((member.served, name.clone()));
        }
    }

    fn member(&mut self, name: &X500Name, now: Instant) -> &mut Member<T> {
        if self.members.len() >= MAX_IDLE_MEMBERS && !self.members.contains_key(name) {
            self.members.retain(|_, it| !it.queue.is_empty() || it.refilled_at > now);
        }
        self.members.entry(name.clone()).or_insert_with(|| Member {
            queue: VecDeque::new(),
            bytes: 0,
            served: 0,
            refilled_at: now,
            metrics: self.families.of(name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::NotaryMetrics;

    /// Each request is its number of states.
    fn fixture(states_per_second: u64) -> (Shares<usize>, [X500Name; 2], Instant) {
        let families = NotaryMetrics::new(&quorate_runtime::Metrics::new()).members;
        let names = ["Alpha", "Beta"].map(|name| X500Name::new(name, "Oslo", "NO").unwrap());
        (Shares::new(1_000, states_per_second, families), names, Instant::now())
    }

    #[test]
    fn byte_budget_is_shared_and_released() {
        let (mut shares, [a, b], now) = fixture(1);
        shares.push(&a, 1, MAX_QUEUE_BYTES + 1, now).unwrap();
        shares.push(&a, 1, 1, now).unwrap_err();
        let admitted = (0..64).filter(|_| shares.push(&b, 1, 1 << 20, now).is_ok());
        assert_eq!(admitted.count(), 16);
        while shares.pop().is_some() {}
        assert_eq!((shares.requests, shares.bytes), (0, 0));
        shares.push(&a, 1, MAX_QUEUE_BYTES, now).unwrap();
    }

    #[test]
    fn busy_members_get_equally_many_states() {
        let (mut shares, [a, b], now) = fixture(1_000);
        // Work that was done while the other member was idle does not count.
        for states in [500, 0] {
            shares.push(&a, states, 0, now).unwrap();
            shares.pop().unwrap();
            shares.charge(&a, states, now);
        }
        for _ in 0..10 {
            shares.push(&a, 3, 0, now).unwrap();
            shares.push(&b, 1, 0, now).unwrap();
        }
        let order = std::array::from_fn(|_| {
            let (name, states) = shares.pop().unwrap();
            assert!(shares.charge(&name, states, now));
            states
        });
        assert_eq!(order, [1, 3, 1, 1, 1, 3, 1, 1, 1]);
    }

    #[test]
    fn rate_allows_one_burst_and_any_request_eventually() {
        let (mut shares, [a, _], start) = fixture(2);
        assert!(shares.charge(&a, 100, start));
        assert!(!shares.charge(&a, 100, start));
        let debt = shares.decline(&a, start);
        assert_eq!(debt, Duration::from_secs(40));
        assert!(shares.charge(&a, 100, start + debt));
        // A request without states costs one.
        let later = start + Duration::from_secs(3_600);
        assert_eq!((0..100).filter(|_| shares.charge(&a, 0, later)).count(), 21);
    }

    #[test]
    fn wait_depends_on_the_members_own_queue() {
        let (mut shares, [a, b], now) = fixture(1);
        for _ in 0..10 {
            shares.push(&a, 1, 0, now).unwrap();
        }
        assert_eq!(shares.ahead_of(&b), 0);
        for _ in 0..3 {
            shares.push(&b, 1, 0, now).unwrap();
        }
        assert_eq!([shares.ahead_of(&a), shares.ahead_of(&b)], [13, 6]);
    }

    #[test]
    fn bytes_count_in_the_order_of_service() {
        let (mut shares, [a, b], now) = fixture(1_000);
        for _ in 0..10 {
            shares.push(&a, 1, 2 * BYTES_PER_STATE, now).unwrap();
            shares.push(&b, 1, 0, now).unwrap();
        }
        let order = std::array::from_fn(|_| {
            let (name, states) = shares.pop().unwrap();
            shares.charge(&name, states, now);
            name
        });
        assert_eq!(order.each_ref(), [&a, &b, &b, &b, &a, &b, &b, &b]);
    }

    #[test]
    fn queue_releases_memory_once_it_is_mostly_empty() {
        let (mut shares, [a, _], now) = fixture(1);
        for _ in 0..100 {
            shares.push(&a, 1, 0, now).unwrap();
        }
        let full = shares.members[&a].queue.capacity();
        while shares.pop().is_some() && shares.members[&a].queue.capacity() == full {}
        assert_eq!(shares.queued(), full / 4 - 1);
    }

    #[test]
    fn idle_members_are_removed_when_one_too_many_appears() {
        let (mut shares, [queued, charged], now) = fixture(1);
        let name = |number| X500Name::new(&format!("Member{number}"), "Oslo", "NO").unwrap();
        shares.push(&queued, 1, 0, now).unwrap();
        shares.charge(&charged, 1, now);
        for number in (2..MAX_IDLE_MEMBERS).chain([2]) {
            shares.decline(&name(number), now);
        }
        assert_eq!(shares.members.len(), MAX_IDLE_MEMBERS);
        shares.decline(&name(0), now);
        assert!(shares.members.keys().eq(BTreeSet::from([&queued, &charged, &name(0)])));
    }
}

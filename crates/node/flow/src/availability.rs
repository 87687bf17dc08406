//! The availability of notary workers, and its effect on the flows that wait for them.
//!
//! The node detects which workers are unavailable. That affects only which worker a flow chooses
//! and when its waits end. The checkpoint stores both results, so a replay does not depend on it.
//! The same holds for the notaries' [recovery tokens](RecoveryToken), which are kept here too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

use crate::commit::RecoveryToken;
use crate::network::{MAX_BACKOFF_STEPS, NetworkView};

/// The number of failovers after which a flow always waits for its timeout. It limits the growth of
/// the journal while the availability of workers keeps changing.
const MAX_EARLY_FAILOVERS: u32 = 100;

/// The number of refusals after which a recovery no longer shortens a backoff, for the same reason.
const MAX_EARLY_RETRIES: u32 = 2_000;

/// The number of refusals that are retried after the delay that the notary requests. They cover the
/// election of a leader in a notary cluster.
const QUICK_RETRIES: u32 = 12;

/// The delay from which the backoff grows after [`QUICK_RETRIES`], by [`BACKOFF_GROWTH`] each time.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const BACKOFF_GROWTH: f64 = 1.5;

/// The maximum delay before retrying an overloaded notary, regardless of the delay that the notary
/// requests.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// A flow's wait before it repeats a request that an overloaded notary has refused.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Backoff {
    notary: X500Name,
    requested: Duration,
    earlier_refusals: u32,
}

impl Backoff {
    pub(crate) fn new(notary: X500Name, requested: Duration, earlier_refusals: u32) -> Self {
        Self { notary, requested: requested.min(MAX_BACKOFF), earlier_refusals }
    }

    /// Returns the delay that the notary has requested, which is the shortest possible wait.
    pub(crate) fn requested(&self) -> Duration {
        self.requested
    }

    /// Returns the length of the wait, unless a recovery of the notary shortens it.
    pub(crate) fn delay(&self) -> Duration {
        let Some(steps) = self.earlier_refusals.checked_sub(QUICK_RETRIES) else {
            return self.requested;
        };
        let factor = BACKOFF_GROWTH.powi(steps.min(MAX_BACKOFF_STEPS) as i32);
        let delay = INITIAL_BACKOFF.mul_f64(factor);
        delay.clamp(self.requested, MAX_BACKOFF)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Availability {
    unavailable: BTreeSet<X500Name>,
    /// For each notary, when a worker last became available while no other was.
    recovered_at: BTreeMap<X500Name, Timestamp>,
    recovery_tokens: BTreeMap<X500Name, Option<String>>,
}

impl Availability {
    pub(crate) fn set_recovery_token(&mut self, token: RecoveryToken) {
        self.recovery_tokens.insert(token.notary, token.value);
    }

    /// Returns the last known token of `notary`. The store may have a newer one.
    pub(crate) fn recovery_token(&self, notary: &X500Name) -> RecoveryToken {
        let value = self.recovery_tokens.get(notary).cloned().flatten();
        RecoveryToken { notary: notary.clone(), value }
    }

    /// Replaces the set of unavailable workers. Returns the workers whose flows may now have to
    /// stop waiting.
    pub(crate) fn update(
        &mut self,
        unavailable: BTreeSet<X500Name>,
        network: &NetworkView,
        now: Timestamp,
    ) -> BTreeSet<X500Name> {
        let before = self.clone();
        self.unavailable = unavailable;
        let mut affected = BTreeSet::new();
        for (notary, workers) in &network.providers {
            if !self.has_available(workers) {
                continue;
            }
            if before.has_available(workers) {
                let failed = self.unavailable.difference(&before.unavailable);
                affected.extend(failed.filter(|it| workers.contains(it)).cloned());
            } else {
                self.recovered_at.insert(notary.clone(), now);
                affected.extend(workers.iter().cloned());
            }
        }
        affected
    }

    fn has_available(&self, workers: &[X500Name]) -> bool {
        workers.iter().any(|it| !self.unavailable.contains(it))
    }

    /// Returns those of `nodes` that are available, or all of them if none is.
    pub(crate) fn candidates(&self, mut nodes: Vec<X500Name>) -> Vec<X500Name> {
        if self.has_available(&nodes) {
            nodes.retain(|node| !self.unavailable.contains(node));
        }
        nodes
    }

    /// Returns the [candidates](Self::candidates) among a notary's workers, except this node. They
    /// start after this node's name, so that each worker prefers a different one.
    pub(crate) fn other_workers(&self, notary: &X500Name, network: &NetworkView) -> Vec<X500Name> {
        let me = &network.me.name;
        let mut workers =
            self.candidates(network.providers.get(notary).cloned().unwrap_or_default());
        workers.retain(|worker| worker != me);
        workers.sort_by_key(|worker| (worker < me, worker.clone()));
        workers
    }

    /// Returns true if `worker` is unavailable and another worker of its notary is available.
    pub(crate) fn is_replaceable(&self, worker: &X500Name, network: &NetworkView) -> bool {
        let mut notaries = network.providers.values();
        self.unavailable.contains(worker)
            && notaries.any(|workers| workers.contains(worker) && self.has_available(workers))
    }

    /// Returns true if a flow that has failed over `attempt` times stops waiting for `worker`.
    pub(crate) fn ends_wait(&self, worker: &X500Name, attempt: u32, network: &NetworkView) -> bool {
        attempt < MAX_EARLY_FAILOVERS && self.is_replaceable(worker, network)
    }

    /// Returns when a backoff ends whose full delay lasts `until` the given time.
    ///
    /// A recovery restarts the backoff: a wait is no longer than the time from the recovery to the
    /// start of the wait.
    pub(crate) fn end_of_backoff(&self, backoff: &Backoff, until: Timestamp) -> Timestamp {
        match self.recovered_at.get(&backoff.notary) {
            Some(recovered_at) if backoff.earlier_refusals < MAX_EARLY_RETRIES => {
                let start = until - backoff.delay();
                until.min(start + start.since(*recovered_at).max(backoff.requested))
            }
            _ => until,
        }
    }
}

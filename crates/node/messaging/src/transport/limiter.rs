//! The limits on authenticated peer connections.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_identity::X500Name;
use quorate_runtime::tasks::lock;

/// One organisation may use at most the total connection limit divided by this number, so that it
/// cannot lock out other peers.
const ORGANISATION_SHARE_DIVISOR: usize = 4;
/// The minimum per-organisation connection limit. It allows one connection for each of the
/// organisation's nodes, plus stale connections after a failover.
const MIN_ORGANISATION_CONNECTIONS: usize = 16;

/// Limits the number of authenticated peer connections, in total and per organisation.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    limit: usize,
    /// The number of open connections of each organisation.
    by_organisation: Mutex<BTreeMap<String, usize>>,
}

/// A permit for one authenticated peer connection. Dropping it releases the permit.
pub(crate) struct ConnectionPermit<'a> {
    connections: &'a ConnectionLimiter,
    organisation: String,
}

impl ConnectionLimiter {
    /// Creates a limiter that allows up to `limit` connections.
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, by_organisation: Mutex::default() }
    }

    /// Returns the number of open authenticated connections.
    pub(crate) fn count(&self) -> usize {
        lock(&self.by_organisation).values().sum()
    }

    /// Acquires a permit for a connection from `peer`. Returns `None` if the total limit or the
    /// limit of the peer's organisation is reached.
    pub(crate) fn try_acquire(&self, peer: &X500Name) -> Option<ConnectionPermit<'_>> {
        let organisation = organisation(peer);
        let mut by_organisation = lock(&self.by_organisation);
        let total: usize = by_organisation.values().sum();
        let count = by_organisation.get(&organisation).copied().unwrap_or(0);
        let share = (self.limit / ORGANISATION_SHARE_DIVISOR).max(MIN_ORGANISATION_CONNECTIONS);
        if total >= self.limit || count >= share {
            return None;
        }
        by_organisation.insert(organisation.clone(), count + 1);
        Some(ConnectionPermit { connections: self, organisation })
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        let mut by_organisation = lock(&self.connections.by_organisation);
        if let Some(count) = by_organisation.get_mut(&self.organisation) {
            *count -= 1;
        }
        by_organisation.retain(|_, count| *count > 0);
    }
}

/// Returns the part of a legal name that all certificates of an organisation share. The
/// organisation's own CA can issue certificates for any number of common names and organisational
/// units.
fn organisation(peer: &X500Name) -> String {
    let state = peer.state().unwrap_or_default();
    // No value contains the separator.
    [peer.organisation(), peer.locality(), state, peer.country()].join("=")
}

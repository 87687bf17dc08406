//! Divides the limits on connections and requests among clients, so that none can exhaust them.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use quorate_identity::SecureHash;
use quorate_runtime::listener;
use quorate_runtime::tasks::lock;

/// The identity to which a limit applies.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Client {
    /// An IPv4 address or an IPv6 /64 prefix.
    Address(IpAddr),
    /// The hash of a validated TLS client certificate.
    Certificate(SecureHash),
    User(Arc<str>),
}

impl Client {
    pub(crate) fn at(peer: SocketAddr) -> Self {
        Self::Address(listener::client(peer.ip()))
    }

    pub(crate) fn is_user(&self) -> bool {
        matches!(self, Self::User(_))
    }
}

/// Returns the index of the connection to evict from a full port, given each connection's holder,
/// oldest first.
///
/// A quarter of the port is reserved for probes and logins, and the rest for users. Within the group
/// that exceeds its part, the client with the most connections loses its oldest.
pub(crate) fn connection_to_evict(holders: &[Client]) -> usize {
    let anonymous = holders.iter().filter(|holder| !holder.is_user()).count();
    let evicts_user = anonymous <= holders.len() / 4;
    let mut counts = HashMap::<&Client, usize>::new();
    for holder in holders.iter().filter(|holder| holder.is_user() == evicts_user) {
        *counts.entry(holder).or_default() += 1;
    }
    let most = counts.values().max();
    holders.iter().position(|holder| counts.get(holder) == most).unwrap_or_default()
}

/// A limit on concurrent requests, of which a client may use half of what the others leave free.
///
/// A client's first request is always admitted, so the total can exceed the limit by one for each
/// connected client.
pub struct Shares {
    limit: usize,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_client: HashMap<Client, usize>,
}

/// Counts one request towards [`Shares`] until it is dropped.
pub struct Permit {
    client: Client,
    usage: Arc<Mutex<Usage>>,
}

impl Shares {
    /// Creates a limit of `limit` requests in total.
    pub fn new(limit: usize) -> Self {
        Self { limit, usage: Arc::default() }
    }

    pub(crate) fn is_in_use(&self) -> bool {
        lock(&self.usage).total > 0
    }

    /// Admits a request, unless `user` has used up its share.
    pub fn try_acquire_for_user(&self, user: &Arc<str>) -> Option<Permit> {
        self.try_acquire(Client::User(user.clone()))
    }

    /// Admits a request, unless `client` has used up its share.
    pub(crate) fn try_acquire(&self, client: Client) -> Option<Permit> {
        let mut usage = lock(&self.usage);
        let free = self.limit.saturating_sub(usage.total);
        if usage.by_client.get(&client).is_some_and(|held| *held >= free) {
            return None;
        }
        usage.total += 1;
        *usage.by_client.entry(client.clone()).or_default() += 1;
        Some(Permit { client, usage: Arc::clone(&self.usage) })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.total -= 1;
        if let Some((client, held @ 2..)) = usage.by_client.remove_entry(&self.client) {
            usage.by_client.insert(client, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_leave_requests_for_others() {
        let shares = Shares::new(8);
        let held = ["a", "b", "c", "d", "e"].map(|name| {
            Vec::from_iter(std::iter::from_fn(|| shares.try_acquire(Client::User(name.into()))))
        });
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 1, 1, 1]);
        drop(held);
        assert!(!shares.is_in_use());
        assert!(lock(&shares.usage).by_client.is_empty());
    }

    #[test]
    fn largest_holder_loses_a_connection() {
        // Digits are addresses, and letters are users.
        let client = |name: u8| match name.is_ascii_digit() {
            true => Client::Address([10, 0, 0, name].into()),
            false => Client::User(name.to_string().into()),
        };
        for (holders, evicted) in [(b"1abbbbbb", 2), (b"aaaaa122", 6), (b"aa123456", 2)] {
            assert_eq!(connection_to_evict(&holders.map(client)), evicted);
        }
    }
}

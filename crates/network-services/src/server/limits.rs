//! Identifies clients, and limits their requests and connections on one instance.

use std::collections::HashMap;
use std::fmt::Display;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};

use axum::http::HeaderMap;
use quorate_runtime::Clock;
use quorate_runtime::tasks::lock;

use crate::error::Error;

/// The number of clients that a rate limit tracks per minute. Further clients are not counted,
/// because refusing them would let an attacker with many addresses lock out the members.
const MAX_TRACKED_CLIENTS: usize = 65_536;

/// Returns the address that the outermost trusted proxy saw, or else `peer`. Entries further left
/// in `X-Forwarded-For` are chosen by the client.
pub(super) fn origin(peer: IpAddr, headers: &HeaderMap, trusted_proxies: usize) -> IpAddr {
    let forwarded = trusted_proxies.checked_sub(1).and_then(|skipped| {
        let lines = headers.get_all("x-forwarded-for").iter();
        let mut entries = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        let entry = str::from_utf8(entries.nth_back(skipped)?).ok()?.trim();
        let with_port = entry.parse::<SocketAddr>().map(|address| address.ip());
        with_port.or_else(|_| entry.parse()).ok()
    });
    forwarded.unwrap_or(peer).to_canonical()
}

/// A fixed-window rate limit.
pub(super) struct RateLimit<K> {
    what: &'static str,
    per_minute: u64,
    /// The current minute, and each client's count in it.
    window: Mutex<(u64, HashMap<K, u64>)>,
}

impl<K: Clone + Eq + Hash + Display> RateLimit<K> {
    pub(super) fn new(per_minute: u64, what: &'static str) -> Self {
        Self { what, per_minute, window: Mutex::default() }
    }

    /// Counts one request of `client`, and fails if it exceeds the limit.
    pub(super) fn count(&self, client: &K, clock: &Clock) -> Result<(), Error> {
        let Self { what, per_minute, window } = self;
        let (minute, counts) = &mut *lock(window);
        let now = clock.monotonic().as_secs() / 60;
        if std::mem::replace(minute, now) != now {
            counts.clear();
        }
        if counts.len() < MAX_TRACKED_CLIENTS || counts.contains_key(client) {
            let count = counts.entry(client.clone()).or_default();
            *count += 1;
            if *count > *per_minute {
                return Err(Error::ClientLimit(format!(
                    "{client} has exceeded its limit of {per_minute} {what} per minute; try again \
                     later"
                )));
            }
        }
        Ok(())
    }
}

/// Counts each client's open connections.
#[derive(Default)]
pub(super) struct Connections(Mutex<HashMap<IpAddr, Weak<()>>>);

impl Connections {
    /// Returns a permit that counts until it is dropped, unless `client` already has `limit`.
    pub(super) fn admit(&self, client: IpAddr, limit: u64) -> Option<Arc<()>> {
        let mut clients = lock(&self.0);
        clients.retain(|_, permits| permits.strong_count() > 0);
        let permits = clients.entry(client).or_default();
        if permits.strong_count() as u64 >= limit {
            return None;
        }
        let permit = permits.upgrade().unwrap_or_default();
        *permits = Arc::downgrade(&permit);
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use quorate_runtime::listener::client;

    use super::*;

    #[test]
    fn client_cannot_choose_its_address() {
        let mut headers = HeaderMap::new();
        for line in ["1.1.1.1, 2001:db8::7", "3.3.3.3:80"] {
            headers.append("x-forwarded-for", line.parse().unwrap());
        }
        let peer = "::ffff:9.9.9.9".parse().unwrap();
        let clients = [0, 1, 2, 4].map(|hops| client(origin(peer, &headers, hops)).to_string());
        assert_eq!(clients, ["9.9.9.9", "3.3.3.3", "2001:db8::", "9.9.9.9"]);
    }
}

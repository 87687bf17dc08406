//! Rate limiting for Broadcast clients, configured by `General.Throttling`.
//!
//! The rate is divided among the recently active clients and, separately, among their
//! organisations. Neither one client nor one organisation with many clients can use the whole rate
//! while others are active. A client that sends too fast is not rejected. Its messages are read
//! later, which applies backpressure through its connection.
//!
//! A client is identified by the key of its TLS certificate, and an organisation by the issuer's
//! key. As in Fabric, clients without a certificate are not throttled. Set
//! `General.TLS.ClientAuthRequired` to throttle all clients.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_identity::x509::Certificate;
use quorate_runtime::Clock;
use quorate_runtime::tasks::lock;

use crate::config::Throttling;
use crate::transport::grpc::{Broadcast, Caller, Requests, Responses};

/// A throttled Broadcast client may send this much time's worth of messages in one burst. Bursts
/// are allowed because timers are inexact and networks deliver messages in groups.
const BURST_ALLOWANCE: Duration = Duration::from_millis(100);

/// Maximum number of Broadcast clients, and of organisations, that get their own share of the rate
/// limit. Any further ones are throttled together as one.
const MAX_TRACKED_CLIENTS: usize = 10_000;

/// Wraps a Broadcast service with rate limiting. Returns the service unchanged if the configured
/// rate is 0.
pub(crate) fn broadcast(
    service: Arc<dyn Broadcast>,
    options: &Throttling,
    clock: &Clock,
) -> Arc<dyn Broadcast> {
    if options.rate == 0 {
        return service;
    }
    let limiter = || Arc::new(SharedRateLimiter::new(options));
    Arc::new(Throttled {
        service,
        clients: limiter(),
        organisations: limiter(),
        clock: clock.clone(),
    })
}

struct Throttled {
    service: Arc<dyn Broadcast>,
    clients: Arc<SharedRateLimiter>,
    organisations: Arc<SharedRateLimiter>,
    clock: Clock,
}

impl Broadcast for Throttled {
    fn broadcast(&self, caller: Caller, requests: Requests) -> Responses<BroadcastResponse> {
        let Some(certificate) = &caller.certificate else {
            return self.service.broadcast(caller, requests);
        };
        let client: Arc<[u8]> = certificate.info.public_key.as_slice().into();
        let issuer = Certificate::from_der(&certificate.der).ok();
        let issuer = issuer.as_ref().and_then(Certificate::authority_key_id);
        let organisation: Arc<[u8]> = issuer.unwrap_or_default().into();
        let clients = self.clients.clone();
        let organisations = self.organisations.clone();
        let clock = self.clock.clone();
        let throttled = requests.then(move |request| {
            let now = clock.monotonic();
            let allowed_at =
                clients.reserve(&client, now).max(organisations.reserve(&organisation, now));
            let clock = clock.clone();
            async move {
                if allowed_at > now {
                    clock.sleep(allowed_at.saturating_sub(now)).await;
                }
                request
            }
        });
        self.service.broadcast(caller, throttled.boxed())
    }
}

/// A rate limiter that divides one rate equally among its active clients.
struct SharedRateLimiter {
    rate: u32,
    inactivity_timeout: Duration,
    clients: Mutex<ClientTable>,
}

#[derive(Default)]
struct ClientTable {
    active: HashMap<Arc<[u8]>, ThrottledClient>,
    next_pruning: Duration,
}

struct ThrottledClient {
    /// The earliest time at which the client's next message may pass.
    next_allowed: Duration,
    last_seen: Duration,
}

impl SharedRateLimiter {
    fn new(options: &Throttling) -> Self {
        Self {
            rate: options.rate,
            inactivity_timeout: options.inactivity_timeout,
            clients: Mutex::default(),
        }
    }

    /// Reserves rate limit capacity for a message that the client sent at `now`, and returns the
    /// time at which the message may pass.
    fn reserve(&self, client_key: &Arc<[u8]>, now: Duration) -> Duration {
        let mut clients = lock(&self.clients);
        if now >= clients.next_pruning {
            // A client that is waiting for its slot counts as active.
            let is_active = |client: &ThrottledClient| {
                client.last_seen.max(client.next_allowed) + self.inactivity_timeout > now
            };
            clients.active.retain(|_, client| is_active(client));
            clients.next_pruning = now + self.inactivity_timeout;
        }
        let is_tracked =
            clients.active.contains_key(client_key) || clients.active.len() < MAX_TRACKED_CLIENTS;
        let client_key = if is_tracked { client_key.clone() } else { Arc::default() };
        let known = clients.active.get(&client_key);
        let next_allowed = known.map_or(now, |client| client.next_allowed);
        let allowed_at = next_allowed.max(now.saturating_sub(BURST_ALLOWANCE));
        let client_count = clients.active.len() + usize::from(known.is_none());
        let client_count = u32::try_from(client_count).unwrap_or(u32::MAX);
        let client = ThrottledClient {
            next_allowed: allowed_at + Duration::from_secs(1) * client_count / self.rate,
            last_seen: now,
        };
        clients.active.insert(client_key, client);
        allowed_at
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn limiter(rate: u32) -> SharedRateLimiter {
        SharedRateLimiter::new(&Throttling { rate, inactivity_timeout: 5 * SECOND })
    }

    /// Returns how many messages of a client that sends continuously are allowed between `from` and
    /// `to`.
    fn count_allowed(
        limiter: &SharedRateLimiter,
        client_key: &Arc<[u8]>,
        from: Duration,
        to: Duration,
    ) -> u32 {
        let mut now = from;
        let mut count = 0;
        loop {
            now = now.max(limiter.reserve(client_key, now));
            if now >= to {
                return count;
            }
            count += 1;
        }
    }

    fn client_key(number: u32) -> Arc<[u8]> {
        number.to_be_bytes().as_slice().into()
    }

    #[test]
    fn rate_is_divided_among_active_clients() {
        let limiter = limiter(500);
        assert_eq!(count_allowed(&limiter, &client_key(1), SECOND, 11 * SECOND), 5000);
        // A second client starts, and each gets half of the rate.
        let mut first = 0;
        let mut second = 0;
        for step in 110..210 {
            let from = SECOND * step / 10;
            let to = SECOND * (step + 1) / 10;
            second += count_allowed(&limiter, &client_key(2), from, to);
            first += count_allowed(&limiter, &client_key(1), from, to);
        }
        assert!((2300..=2600).contains(&first), "{first}");
        assert!((2300..=2600).contains(&second), "{second}");
        // The second client stops. It is pruned after five to ten seconds of inactivity.
        count_allowed(&limiter, &client_key(1), 21 * SECOND, 32 * SECOND);
        let alone = count_allowed(&limiter, &client_key(1), 32 * SECOND, 33 * SECOND);
        assert!((499..=500).contains(&alone), "{alone}");
    }

    #[test]
    fn idle_client_burst_is_limited() {
        let limiter = limiter(100);
        count_allowed(&limiter, &client_key(1), SECOND, 2 * SECOND);
        let burst = (0..100).filter(|_| limiter.reserve(&client_key(1), 5 * SECOND) <= 5 * SECOND);
        assert_eq!(burst.count(), 11);
    }

    #[test]
    fn client_table_size_is_limited() {
        let limiter = limiter(1000);
        for number in 0..2 * u32::try_from(MAX_TRACKED_CLIENTS).unwrap() {
            limiter.reserve(&client_key(number), SECOND);
        }
        assert_eq!(limiter.clients.lock().unwrap().active.len(), MAX_TRACKED_CLIENTS + 1);
    }
}

//! Clients that share a rate of messages: `General.Throttling`.
//!
//! The rate is divided among the clients that have sent something lately, and, counted for itself, among their
//! organisations: one client cannot use up what is there for all, nor can one organisation with many clients. Who sends
//! faster is not refused but read later, so that its own connection tells it to wait.
//!
//! A client is the key of its TLS certificate, an organisation the key that signed it. As with Fabric, who shows no
//! certificate is not throttled: `General.TLS.ClientAuthRequired` is for those who mean everybody.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::StreamExt as _;
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_identity::x509::Certificate;
use quorate_runtime::Clock;

use crate::grpc::{Broadcast, Caller, Requests, Responses};
use crate::options::Throttling;

/// How far a sharer that was slower may catch up: timers are not exact, and networks deliver in bursts.
const SLACK: Duration = Duration::from_millis(100);

/// Clients, and organisations, that are told apart. Whoever comes when there are as many shares with the others who came late.
const MAX_SHARERS: usize = 10_000;

/// Broadcast whose clients share a rate; as it is, if there is none.
pub fn broadcast(
    service: Arc<dyn Broadcast>,
    options: &Throttling,
    clock: &Clock,
) -> Arc<dyn Broadcast> {
    if options.rate == 0 {
        return service;
    }
    let shares = || Arc::new(Shares::new(options));
    Arc::new(Throttled {
        service,
        clients: shares(),
        organisations: shares(),
        clock: clock.clone(),
    })
}

struct Throttled {
    service: Arc<dyn Broadcast>,
    clients: Arc<Shares>,
    organisations: Arc<Shares>,
    clock: Clock,
}

impl Broadcast for Throttled {
    fn broadcast(&self, caller: Caller, requests: Requests) -> Responses<BroadcastResponse> {
        let Some(certificate) = &caller.certificate else {
            return self.service.broadcast(caller, requests);
        };
        let client: Arc<[u8]> = certificate.facts.public_key.as_slice().into();
        let issuer = Certificate::from_der(&certificate.der).ok();
        let issuer = issuer.as_ref().and_then(Certificate::authority_key_id);
        let organisation: Arc<[u8]> = issuer.unwrap_or_default().into();
        let (clients, organisations) = (self.clients.clone(), self.organisations.clone());
        let clock = self.clock.clone();
        let throttled = requests.then(move |request| {
            let now = clock.monotonic();
            let turn = clients
                .turn(&client, now)
                .max(organisations.turn(&organisation, now));
            let clock = clock.clone();
            async move {
                if turn > now {
                    clock.sleep(turn.saturating_sub(now)).await;
                }
                request
            }
        });
        self.service.broadcast(caller, throttled.boxed())
    }
}

/// A rate and those who share it.
struct Shares {
    rate: u32,
    inactivity_timeout: Duration,
    sharers: Mutex<Sharers>,
}

#[derive(Default)]
struct Sharers {
    active: HashMap<Arc<[u8]>, Sharer>,
    next_pruning: Duration,
}

#[derive(Clone, Copy)]
struct Sharer {
    /// When its next message may pass.
    next: Duration,
    seen: Duration,
}

impl Shares {
    fn new(options: &Throttling) -> Self {
        Self {
            rate: options.rate,
            inactivity_timeout: options.inactivity_timeout,
            sharers: Mutex::default(),
        }
    }

    /// When the message that this one has sent `now` may pass.
    fn turn(&self, who: &Arc<[u8]>, now: Duration) -> Duration {
        let mut sharers = self.sharers.lock().unwrap_or_else(PoisonError::into_inner);
        if now >= sharers.next_pruning {
            // Who waits for its turn is not inactive.
            let goes_on =
                |sharer: &Sharer| sharer.seen.max(sharer.next) + self.inactivity_timeout > now;
            sharers.active.retain(|_, sharer| goes_on(sharer));
            sharers.next_pruning = now + self.inactivity_timeout;
        }
        let known = sharers.active.contains_key(who) || sharers.active.len() < MAX_SHARERS;
        let who = if known { who.clone() } else { Arc::default() };
        let earliest = now.saturating_sub(SLACK);
        let sharer = sharers.active.entry(who.clone()).or_insert(Sharer {
            next: now,
            seen: now,
        });
        let turn = sharer.next.max(earliest);
        sharer.seen = now;
        let sharing = u32::try_from(sharers.active.len()).unwrap_or(u32::MAX);
        let pause = Duration::from_secs(1) * sharing / self.rate;
        if let Some(sharer) = sharers.active.get_mut(&who) {
            sharer.next = turn + pause;
        }
        turn
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn shares(rate: u32) -> Shares {
        Shares::new(&Throttling {
            rate,
            inactivity_timeout: 5 * SECOND,
        })
    }

    /// How many messages of somebody who always has one pass from one time to another.
    fn passed(shares: &Shares, who: &Arc<[u8]>, from: Duration, to: Duration) -> u32 {
        let (mut now, mut count) = (from, 0);
        loop {
            now = now.max(shares.turn(who, now));
            if now >= to {
                return count;
            }
            count += 1;
        }
    }

    fn who(number: u32) -> Arc<[u8]> {
        number.to_be_bytes().as_slice().into()
    }

    #[test]
    fn one_has_the_whole_rate_and_several_share_it() {
        let shares = shares(500);
        assert_eq!(passed(&shares, &who(1), SECOND, 11 * SECOND), 5000);
        // Another one comes, and both have half.
        let (mut first, mut second) = (0, 0);
        for step in 110..210 {
            let (from, to) = (SECOND * step / 10, SECOND * (step + 1) / 10);
            second += passed(&shares, &who(2), from, to);
            first += passed(&shares, &who(1), from, to);
        }
        assert!((2300..=2600).contains(&first), "{first}");
        assert!((2300..=2600).contains(&second), "{second}");
        // It goes, and is forgotten when it has been silent for five seconds, or five seconds after that.
        passed(&shares, &who(1), 21 * SECOND, 32 * SECOND);
        let alone = passed(&shares, &who(1), 32 * SECOND, 33 * SECOND);
        assert!((499..=500).contains(&alone), "{alone}");
    }

    #[test]
    fn who_was_silent_does_not_come_with_all_that_it_did_not_send() {
        let shares = shares(100);
        passed(&shares, &who(1), SECOND, 2 * SECOND);
        let at_once = (0..100).filter(|_| shares.turn(&who(1), 5 * SECOND) <= 5 * SECOND);
        assert_eq!(at_once.count(), 11);
    }

    #[test]
    fn made_up_clients_take_no_memory_without_end() {
        let shares = shares(1000);
        for number in 0..2 * u32::try_from(MAX_SHARERS).unwrap() {
            shares.turn(&who(number), SECOND);
        }
        assert_eq!(shares.sharers.lock().unwrap().active.len(), MAX_SHARERS + 1);
    }
}

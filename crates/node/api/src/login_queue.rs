//! A queue of logins in which a flood from one network or address barely delays the others.
//!
//! `access` decides which logins share a queue, and what a login does in its turn.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use quorate_runtime::tasks::lock;
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard, Semaphore, SemaphorePermit};

use super::shares::Client;

/// The number of turns that go to the oldest logins for each turn that goes round-robin.
const FIFO_TURNS: usize = 3;

/// Gives one login at a time a turn. Most turns are first in, first out. The others go round-robin to the
/// networks, and within a network to its addresses.
///
/// The FIFO turns keep the worst wait linear in the length of the queue. With round-robin alone, it
/// would be the logins ahead at the user's address, times the number of networks.
///
/// All of Tokio's locks are fair, so the order follows from which locks a login holds while it waits.
#[derive(Debug)]
pub(crate) struct LoginQueue {
    /// Its holders, and the holder of `round_robin`, are the only logins that wait for `turn`.
    fifo: Semaphore,
    /// Only the holder of an address's lock waits for the network's lock.
    addresses: std::sync::Mutex<WeakMap<Client, Mutex<()>>>,
    /// Only the holder of a network's lock waits for `round_robin`.
    networks: std::sync::Mutex<WeakMap<Client, Mutex<()>>>,
    round_robin: Mutex<()>,
    turn: Mutex<()>,
}

impl Default for LoginQueue {
    fn default() -> Self {
        Self {
            fifo: Semaphore::new(FIFO_TURNS),
            addresses: std::sync::Mutex::default(),
            networks: std::sync::Mutex::default(),
            round_robin: Mutex::default(),
            turn: Mutex::default(),
        }
    }
}

impl LoginQueue {
    /// Waits for the turn of a login from `source`, which lasts until the result is dropped. A
    /// cancelled login leaves the queue.
    pub(crate) async fn wait_for_turn(&self, source: &Client) -> Turn<'_> {
        let address = lock(&self.addresses).get_or_default(source.clone());
        let network = lock(&self.networks).get_or_default(source.network());
        let wait_for_round_robin = async {
            Line::RoundRobin {
                _address: address.lock_owned().await,
                _network: network.lock_owned().await,
                _round_robin: self.round_robin.lock().await,
            }
        };
        // The login waits in both lines, and leaves the slower one.
        let line = tokio::select! {
            biased;
            Ok(permit) = self.fifo.acquire() => Line::Fifo { _permit: permit },
            line = wait_for_round_robin => line,
        };
        Turn { _line: line, _turn: self.turn.lock().await }
    }
}

/// The locks that a login holds during its turn.
pub(crate) struct Turn<'a> {
    _line: Line<'a>,
    _turn: MutexGuard<'a, ()>,
}

/// The line through which a login has reached `turn`.
enum Line<'a> {
    Fifo {
        _permit: SemaphorePermit<'a>,
    },
    RoundRobin {
        _address: OwnedMutexGuard<()>,
        _network: OwnedMutexGuard<()>,
        _round_robin: MutexGuard<'a, ()>,
    },
}

/// A map whose entries last only while their values are in use.
#[derive(Debug)]
pub(crate) struct WeakMap<K, V>(HashMap<K, Weak<V>>);

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Eq + Hash, V: Default> WeakMap<K, V> {
    pub(crate) fn get_or_default(&mut self, key: K) -> Arc<V> {
        self.0.retain(|_, value| value.strong_count() > 0);
        let value = self.0.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(key, Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;
    use tokio::time::{Instant, sleep};

    use super::*;

    const TURN: Duration = Duration::from_secs(1);
    const GUESSERS: u8 = 200;
    const USER: [u8; 4] = [10, 0, 0, 0];

    /// Returns how many turns a login from [`USER`] takes, while each guesser always has a login in
    /// the queue.
    async fn turns_of_user(address_of_guesser: fn(u8) -> [u8; 4]) -> u64 {
        let queue = LoginQueue::default();
        let log_in = async |address: [u8; 4]| {
            let _turn = queue.wait_for_turn(&Client::Address(address.into())).await;
            sleep(TURN).await;
        };
        let guessers = (1..=GUESSERS).map(async |number| {
            loop {
                log_in(address_of_guesser(number)).await;
            }
        });
        let user = async {
            sleep(TURN * 500).await;
            let start = Instant::now();
            log_in(USER).await;
            start.elapsed().as_secs()
        };
        tokio::select! {
            _ = futures::future::join_all(guessers) => unreachable!(),
            turns = user => turns,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn login_overtakes_guessers_in_few_networks_or_at_few_neighbours() {
        let one_network: fn(u8) -> [u8; 4] = |n| [11, 0, 0, n];
        let three_networks = |n| [11, 0, n % 3, n];
        let three_neighbours = |n| [10, 0, 0, 1 + n % 3];
        for address_of_guesser in [one_network, three_networks, three_neighbours] {
            let turns = turns_of_user(address_of_guesser).await;
            assert!(turns <= 20, "{turns} behind {:?}", address_of_guesser(2));
        }
    }

    #[tokio::test]
    async fn cancelled_logins_leave_both_lines() {
        let queue = LoginQueue::default();
        let user = Client::Address(USER.into());
        let turn = queue.wait_for_turn(&user).await;
        let waiting = futures::future::join_all((0..10).map(|_| queue.wait_for_turn(&user)));
        assert!(waiting.now_or_never().is_none());
        drop(turn);
        assert_eq!(queue.fifo.available_permits(), FIFO_TURNS);
        assert!(queue.round_robin.try_lock().is_ok() && queue.turn.try_lock().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_linear_in_the_number_of_guessers() {
        let same_address: fn(u8) -> [u8; 4] = |_| USER;
        let many_networks = |n| [11, 0, n, 0];
        let both = |n| if n % 2 == 0 { USER } else { [11, 0, n, 0] };
        for address_of_guesser in [same_address, many_networks, both] {
            let turns = turns_of_user(address_of_guesser).await;
            assert!(turns <= u64::from(GUESSERS) * 4 / 3 + 4, "{turns}");
        }
    }
}

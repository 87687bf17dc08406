//! Messages in bursts, while queues, inboxes, connections and parties fail.
//!
//! After each burst the faults are over, and nothing is sent until everything has arrived: the next message would take
//! one along that was forgotten.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use quorate_messaging::Refusal;
use quorate_runtime::Entropy;
use quorate_testkit::tier;
use tokio::time::sleep;

use crate::support::{Party, Relay};

/// Storms at the same time. They mostly wait; but they must leave something of the machine to other tests.
const AT_ONCE: usize = 6;
const BURSTS: usize = 5;
/// Of a burst; each is a few messages or a fault.
const STEPS: usize = 20;
/// More than is handed to the transport without a pause, so that a fault can cut a message in the middle.
const LARGE_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_forgotten_whatever_happens() {
    let runs = stream::iter(tier::seeds(4, 48)).map(|seed| async move {
        let run = AssertUnwindSafe(storm(seed)).catch_unwind().await;
        run.unwrap_or_else(|panic| {
            println!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-messaging --run-ignored only storm::replay_seed"
            );
            resume_unwind(panic)
        })
    });
    let faults: BTreeSet<Fault> = runs.buffer_unordered(AT_ONCE).concat().await;
    assert_eq!(faults, BTreeSet::from(Fault::ALL));
}

/// A seed fixes the messages and faults but not the scheduling of threads, so this runs it several times.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "replays the seed in TEST_SEED"]
async fn replay_seed() {
    for _ in 0..10 {
        storm(tier::replay_seed()).await;
    }
}

/// Runs one schedule and returns the kinds of fault that it injected.
async fn storm(seed: u64) -> BTreeSet<Fault> {
    let mut storm = Storm::new(seed).await;
    for _ in 0..BURSTS {
        storm.burst().await;
    }
    for place in &mut storm.places {
        place.kill().await;
    }
    storm.faults
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    QueueFails,
    InboxRefuses,
    InboxHangs,
    NetworkHangs,
    Kill,
    Disconnect,
}

impl Fault {
    const ALL: [Self; 6] = [
        Self::QueueFails,
        Self::InboxRefuses,
        Self::InboxHangs,
        Self::NetworkHangs,
        Self::Kill,
        Self::Disconnect,
    ];
}

/// A party, and the relay through which the others reach it.
struct Place {
    party: Party,
    relay: Relay,
    /// Killed, and not yet started again.
    down: bool,
}

impl Place {
    async fn kill(&mut self) {
        let report = self.party.tasks.stop(Duration::ZERO).await;
        assert!(report.failures.is_empty(), "{report}");
        self.relay.fall_silent();
        self.down = true;
    }
}

struct Storm {
    places: Vec<Place>,
    /// Sender, recipient and body, in the order of sending.
    sent: Vec<(usize, usize, Vec<u8>)>,
    chance: Entropy,
    faults: BTreeSet<Fault>,
}

impl Storm {
    async fn new(seed: u64) -> Self {
        let chance = Entropy::seeded(seed);
        let mut places = Vec::new();
        for index in 0..2 + chance.below(2) {
            let name = format!("Party{index}");
            let party = Party::start_with(&name, |options| {
                if seed.is_multiple_of(2) {
                    // Bridges hang up between bursts. How often they look whether they should follows from the silence.
                    options.idle_close = Duration::from_millis(50);
                    options.silence_timeout = Duration::from_secs(1);
                }
            });
            let relay = Relay::start(party.address).await;
            places.push(Place {
                party,
                relay,
                down: false,
            });
        }
        let storm = Self {
            places,
            sent: Vec::new(),
            chance,
            faults: BTreeSet::new(),
        };
        for index in 0..storm.places.len() {
            storm.introduce(index);
        }
        storm
    }

    async fn burst(&mut self) {
        // Every third burst or so has no faults: they end connections, and a new one finds also what was forgotten.
        let faults = 8 * self.chance.below(3);
        for place in &self.places {
            *place.party.queue.delay.lock().unwrap() = self.moment(50);
        }
        for _ in 0..STEPS {
            sleep(self.moment(10)).await;
            self.step(faults).await;
        }
        for index in 0..self.places.len() {
            self.mend(index);
        }
        self.check().await;
        sleep(self.moment(300)).await;
    }

    /// A party sends something, or, so many times in a hundred, something happens to it.
    async fn step(&mut self, faults: u64) {
        let index = self.below(self.places.len());
        if self.chance.below(100) >= faults {
            self.send(index);
            return;
        }
        let fault = match self.below(8) {
            draw @ 0..5 => Fault::ALL[draw],
            5 => return self.mend(index),
            _ => Fault::Disconnect,
        };
        self.faults.insert(fault);
        let place = &mut self.places[index];
        match fault {
            Fault::QueueFails => *place.party.queue.failing.lock().unwrap() = true,
            Fault::InboxRefuses => {
                let refusal = Refusal::later("the database is away");
                place.party.inbox.refuse(Some(refusal));
            }
            Fault::InboxHangs => place.party.inbox.open_gate(false),
            Fault::NetworkHangs => place.relay.fall_silent(),
            Fault::Kill => place.kill().await,
            Fault::Disconnect => place.relay.cut(),
        }
    }

    /// Also for a party that is down: these are the messages of which it had no time to tell anybody.
    fn send(&mut self, from: usize) {
        let to = (from + 1 + self.below(self.places.len() - 1)) % self.places.len();
        for _ in 0..=self.below(3) {
            let mut body = self.sent.len().to_string().into_bytes();
            if self.below(20) == 0 {
                body.resize(LARGE_BYTES, b'.');
            }
            let recipient = &self.places[to].party.name;
            self.places[from].party.send(recipient, body.clone());
            self.sent.push((from, to, body));
        }
    }

    /// Ends whatever has happened to a party.
    fn mend(&mut self, index: usize) {
        let Place { party, relay, down } = &mut self.places[index];
        *party.queue.failing.lock().unwrap() = false;
        party.inbox.refuse(None);
        party.inbox.open_gate(true);
        let was_down = std::mem::take(down);
        if was_down {
            party.restart();
        }
        relay.lead(party.handle.address());
        if was_down {
            self.introduce(index);
        }
    }

    /// What a node does at its start: it learns where the others are, and says what is left to be sent.
    fn introduce(&self, index: usize) {
        let party = &self.places[index].party;
        for other in &self.places {
            let name = &other.party.name;
            party.knows_at(name, &[other.relay.address]);
            if party.queue.left(name) > 0 {
                party.handle.notify(name);
            }
        }
    }

    /// Waits until everything is settled; then it must have arrived, in order and once.
    async fn check(&self) {
        for (from, one) in self.places.iter().enumerate() {
            for (to, other) in self.places.iter().enumerate() {
                let (sender, receiver) = (&one.party, &other.party);
                sender.settled(&receiver.name).await;
                let ours = |sent: &&(usize, usize, Vec<u8>)| (sent.0, sent.1) == (from, to);
                let sent = self.sent.iter().filter(ours).map(|sent| &sent.2);
                let seen = receiver.inbox.seen();
                let arrived = seen.iter().filter(|seen| seen.from == sender.name);
                assert!(
                    arrived.map(|seen| &seen.body).eq(sent),
                    "{} has not received what {} has sent",
                    receiver.name,
                    sender.name
                );
            }
        }
    }

    fn below(&self, bound: usize) -> usize {
        self.chance.below(bound as u64) as usize
    }

    /// A time below so many milliseconds.
    fn moment(&self, bound: u64) -> Duration {
        Duration::from_millis(self.chance.below(bound))
    }
}

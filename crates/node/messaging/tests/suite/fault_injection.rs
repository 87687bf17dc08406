//! Sends bursts of messages while queues, inboxes, connections and parties fail at random.
//!
//! After each burst, the faults are repaired and nothing is sent until every message has arrived.
//! Otherwise a later message could flush a stranded one and hide a lost wake-up.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use quorate_messaging::DeliveryError;
use quorate_runtime::Entropy;
use quorate_testkit::tier;
use tokio::time::sleep;

use crate::support::{Party, Relay};

/// The number of concurrent runs. Runs mostly wait, but they must leave CPU time for other tests.
const CONCURRENT_RUNS: usize = 6;
const BURSTS: usize = 5;
/// The number of steps in a burst. Each step sends a few messages or injects a fault.
const STEPS: usize = 20;
/// Larger than a single write to the transport, so that a fault can interrupt a message.
const LARGE_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_survive_random_faults() {
    let runs = stream::iter(tier::seeds(4, 48)).map(|seed| async move {
        let run = AssertUnwindSafe(storm(seed)).catch_unwind().await;
        run.unwrap_or_else(|panic| {
            println!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-messaging \
                 --run-ignored only replay_seed"
            );
            resume_unwind(panic)
        })
    });
    let faults: BTreeSet<Fault> = runs.buffer_unordered(CONCURRENT_RUNS).concat().await;
    assert_eq!(faults, BTreeSet::from(Fault::ALL));
}

/// A seed fixes the messages and faults but not the scheduling of threads, so this runs it several
/// times.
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
    for member in &mut storm.members {
        member.kill().await;
    }
    storm.faults
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    QueueFails,
    InboxRejects,
    InboxHangs,
    NetworkHangs,
    Kill,
    Disconnect,
}

impl Fault {
    const ALL: [Self; 6] = [
        Self::QueueFails,
        Self::InboxRejects,
        Self::InboxHangs,
        Self::NetworkHangs,
        Self::Kill,
        Self::Disconnect,
    ];
}

/// A party, and the relay through which the others reach it.
struct Member {
    party: Party,
    relay: Relay,
    /// Whether the party was killed and has not restarted yet.
    down: bool,
}

impl Member {
    async fn kill(&mut self) {
        let report = self.party.tasks.stop(Duration::ZERO).await;
        assert!(report.failures.is_empty(), "{report}");
        self.relay.black_hole();
        self.down = true;
    }
}

struct Storm {
    members: Vec<Member>,
    /// Sender, recipient and body, in the order of sending.
    sent: Vec<(usize, usize, Vec<u8>)>,
    rng: Entropy,
    faults: BTreeSet<Fault>,
}

impl Storm {
    async fn new(seed: u64) -> Self {
        let rng = Entropy::seeded(seed);
        let mut members = Vec::new();
        for index in 0..2 + rng.below(2) {
            let name = format!("Party{index}");
            let party = Party::start_with(&name, |options| {
                if seed.is_multiple_of(2) {
                    // Makes bridges disconnect between bursts. The interval of their idle check is
                    // derived from the idle timeout.
                    options.idle_close = Duration::from_millis(50);
                    options.idle_timeout = Duration::from_secs(1);
                }
            });
            let relay = Relay::start(party.address).await;
            members.push(Member { party, relay, down: false });
        }
        let storm = Self { members, sent: Vec::new(), rng, faults: BTreeSet::new() };
        for index in 0..storm.members.len() {
            storm.introduce(index);
        }
        storm
    }

    async fn burst(&mut self) {
        // About one burst in three has no faults, because faults cause reconnections, which also
        // flush stranded messages.
        let faults = 8 * self.rng.below(3);
        for member in &self.members {
            *member.party.queue.delay.lock().unwrap() = self.random_delay(50);
        }
        for _ in 0..STEPS {
            sleep(self.random_delay(10)).await;
            self.step(faults).await;
        }
        for index in 0..self.members.len() {
            self.repair(index);
        }
        self.check().await;
        sleep(self.random_delay(300)).await;
    }

    /// Injects a fault into a random party with a probability of `faults` percent. Otherwise the
    /// party sends messages.
    async fn step(&mut self, faults: u64) {
        let index = self.below(self.members.len());
        if self.rng.below(100) >= faults {
            self.send(index);
            return;
        }
        let fault = match self.below(8) {
            draw @ 0..5 => Fault::ALL[draw],
            5 => return self.repair(index),
            _ => Fault::Disconnect,
        };
        self.faults.insert(fault);
        let member = &mut self.members[index];
        match fault {
            Fault::QueueFails => *member.party.queue.failing.lock().unwrap() = true,
            Fault::InboxRejects => {
                let rejection = DeliveryError::temporary("the database is unavailable");
                member.party.inbox.reject(Some(rejection));
            }
            Fault::InboxHangs => member.party.inbox.open_gate(false),
            Fault::NetworkHangs => member.relay.black_hole(),
            Fault::Kill => member.kill().await,
            Fault::Disconnect => member.relay.disconnect(),
        }
    }

    /// Queues a few messages. For a party that is down, this models a crash between queueing and
    /// notifying the bridge.
    fn send(&mut self, from: usize) {
        let to = (from + 1 + self.below(self.members.len() - 1)) % self.members.len();
        for _ in 0..=self.below(3) {
            let mut body = self.sent.len().to_string().into_bytes();
            if self.below(20) == 0 {
                body.resize(LARGE_BYTES, b'.');
            }
            let recipient = &self.members[to].party.name;
            self.members[from].party.send(recipient, body.clone());
            self.sent.push((from, to, body));
        }
    }

    /// Clears all faults of a party, and restarts it if necessary.
    fn repair(&mut self, index: usize) {
        let Member { party, relay, down } = &mut self.members[index];
        *party.queue.failing.lock().unwrap() = false;
        party.inbox.reject(None);
        party.inbox.open_gate(true);
        let was_down = std::mem::take(down);
        if was_down {
            party.restart();
        }
        relay.forward_to(party.handle.address());
        if was_down {
            self.introduce(index);
        }
    }

    /// Does what a node does at startup: sets the peers' addresses and notifies the bridges of
    /// queued messages.
    fn introduce(&self, index: usize) {
        let party = &self.members[index].party;
        for other in &self.members {
            let name = &other.party.name;
            party.add_peer_at(name, &[other.relay.address]);
            if party.queue.remaining(name) > 0 {
                party.handle.notify(name);
            }
        }
    }

    /// Waits until all messages are settled, then checks that each arrived exactly once and in
    /// order.
    async fn check(&self) {
        for (from, source) in self.members.iter().enumerate() {
            for (to, other) in self.members.iter().enumerate() {
                let sender = &source.party;
                let receiver = &other.party;
                sender.wait_until_settled(&receiver.name).await;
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

    fn below(&self, limit: usize) -> usize {
        self.rng.below(limit as u64) as usize
    }

    /// Returns a random duration below `limit` milliseconds.
    fn random_delay(&self, limit: u64) -> Duration {
        Duration::from_millis(self.rng.below(limit))
    }
}

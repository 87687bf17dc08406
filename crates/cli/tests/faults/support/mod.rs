//! Networks of real processes, and means to hurt them.
//!
//! [`network`] makes and runs the processes, [`gate`] stands between a process and what it talks to, [`payments`] is the
//! load and remembers what was promised, [`books`] reads what the databases hold in the end and judges it. Start reading
//! at [`network::Network`].

pub(crate) mod books;
pub(crate) mod gate;
pub(crate) mod network;
pub(crate) mod payments;

use std::time::Duration;

use anyhow::{Result, bail};
use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

/// Pause between two looks at a condition.
pub(crate) const POLL: Duration = Duration::from_millis(50);
/// How long a condition may take that has no bound of its own.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Repeatable chance: SplitMix64.
#[derive(Debug)]
pub(crate) struct Chance(u64);

impl Chance {
    /// Starts from the seed of this test run.
    pub(crate) fn seeded() -> Self {
        Self(tier::seed())
    }

    pub(crate) fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.draw() % bound as u64) as usize
    }

    /// Chooses one of `count` victims for fault number `round`: first each of them in turn, then at random.
    pub(crate) fn victim(&mut self, round: usize, count: usize) -> usize {
        if round < count {
            round
        } else {
            self.below(count)
        }
    }

    pub(crate) fn between(&mut self, least: Duration, most: Duration) -> Duration {
        least + (most - least).mul_f64(self.below(1_001) as f64 / 1_000.0)
    }
}

/// Looks again and again until `condition` is true; how long that took. What it says last is in the error.
pub(crate) async fn until(
    what: &str,
    patience: Duration,
    mut condition: impl AsyncFnMut() -> Result<Result<(), String>>,
) -> Result<Duration> {
    let began = Instant::now();
    loop {
        match condition().await? {
            Ok(()) => return Ok(began.elapsed()),
            Err(yet) if began.elapsed() > patience => {
                bail!("{what}: not within {patience:?}: {yet}")
            }
            Err(_) => sleep(POLL).await,
        }
    }
}

/// A duration for people.
pub(crate) fn millis(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}

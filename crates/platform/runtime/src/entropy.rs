//! An injectable source of randomness.
//!
//! Privacy salts, session ids and backoff jitter all come from an [`Entropy`]. Production code uses
//! the operating system's cryptographic RNG. Tests use [`Entropy::seeded`], which is deterministic.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng as _, SeedableRng as _};

/// A source of random bytes. Cheap to clone.
#[derive(Clone)]
pub struct Entropy(Source);

#[derive(Clone)]
enum Source {
    System,
    Seeded(Arc<Mutex<Xoshiro256PlusPlus>>),
}

impl Entropy {
    /// Returns the operating system's cryptographic RNG, which is suitable for keys and salts.
    pub fn system() -> Self {
        Self(Source::System)
    }

    /// Creates a deterministic RNG for tests and simulations. Never use it for secrets. Clones draw
    /// from the same sequence.
    pub fn seeded(seed: u64) -> Self {
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        Self(Source::Seeded(Arc::new(Mutex::new(rng))))
    }

    /// Fills `buffer` with random bytes.
    pub fn fill(&self, buffer: &mut [u8]) {
        match &self.0 {
            Source::System => match crate::simulation::current() {
                None => {
                    aws_lc_rs::rand::fill(buffer).expect("the operating system's RNG does not fail")
                }
                Some(system) => system.fill_random(buffer),
            },
            Source::Seeded(rng) => crate::tasks::lock(rng).fill_bytes(buffer),
        }
    }

    /// Returns `N` random bytes.
    pub fn bytes<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.fill(&mut bytes);
        bytes
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0. The bias is below 2⁻⁶⁴ ×
    /// `bound`, which is acceptable for scheduling but not for keys.
    pub fn below(&self, bound: u64) -> u64 {
        let wide = u128::from(u64::from_le_bytes(self.bytes())) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// Returns a random duration between half of `duration` and `duration`, so that concurrent
    /// retries do not happen in lockstep.
    pub fn jitter(&self, duration: Duration) -> Duration {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(nanos - self.below(nanos / 2 + 1))
    }
}

impl Default for Entropy {
    fn default() -> Self {
        Self::system()
    }
}

impl fmt::Debug for Entropy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the state of a seeded RNG, because it predicts the next values.
        f.write_str(match self.0 {
            Source::System => "Entropy(system)",
            Source::Seeded(_) => "Entropy(seeded)",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeded_source_is_deterministic_and_shared_by_clones() {
        let first = Entropy::seeded(7);
        let second = Entropy::seeded(7);
        assert_eq!(first.bytes::<33>(), second.bytes::<33>());
        let clone = first.clone();
        assert_ne!(first.bytes::<8>(), clone.bytes::<8>());
        // The first output of xoshiro256++ for seed 0. A different generator would silently change
        // every simulation.
        assert_eq!(u64::from_le_bytes(Entropy::seeded(0).bytes()), 5_987_356_902_031_041_503);
    }

    #[test]
    fn system_source_does_not_repeat() {
        let entropy = Entropy::system();
        assert_ne!(entropy.bytes::<32>(), entropy.bytes::<32>());
    }

    #[test]
    fn jitter_is_between_half_and_full_duration() {
        let entropy = Entropy::seeded(1);
        let max_delay = Duration::from_millis(1000);
        for _ in 0..1000 {
            let delay = entropy.jitter(max_delay);
            assert!(delay >= max_delay / 2 && delay <= max_delay, "{delay:?}");
        }
        assert_eq!(entropy.jitter(Duration::ZERO), Duration::ZERO);
        assert_eq!(entropy.below(0), 0);
    }
}

//! The two test tiers, and the seeds of randomised tests.
//!
//! The default tier runs small parameters with fixed seeds. The full tier (`./scripts/test --full`,
//! or `TEST_TIER=full`) runs large parameters with fresh seeds. A test that belongs only to the
//! full tier is marked `#[ignore = "full tier: <reason>"]`.
//!
//! The variables do not start with `QUORATE_`, because a node reads such variables as configuration
//! overrides.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::OnceLock;

use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;

const TIER_VARIABLE: &str = "TEST_TIER";
const SEED_VARIABLE: &str = "TEST_SEED";

/// Returns whether this test run uses the full tier (`TEST_TIER=full`): large parameters and fresh
/// seeds.
///
/// # Panics
/// Panics if `TEST_TIER` is set to anything but `full` or `default`.
#[must_use]
pub fn is_full() -> bool {
    let tier = std::env::var(TIER_VARIABLE).unwrap_or_else(|_| "default".to_owned());
    assert!(
        tier == "full" || tier == "default",
        "{TIER_VARIABLE}={tier} is not a tier; use 'default' or 'full'"
    );
    tier == "full"
}

/// Returns `full` in a full test run (`TEST_TIER=full`), and `default` otherwise.
#[must_use]
pub fn scale<T>(default: T, full: T) -> T {
    if is_full() { full } else { default }
}

/// Returns the seed of this run: `TEST_SEED` if it is set, otherwise a random number in a full test
/// run (`TEST_TIER=full`) and 0 in any other.
///
/// Prints the variables that repeat the run. The test runner shows that line only if the test
/// fails.
///
/// # Panics
/// Panics if `TEST_SEED` is not a number.
#[must_use]
#[expect(clippy::print_stdout, reason = "the test runner captures only `print!`")]
pub fn seed() -> u64 {
    static FRESH: OnceLock<u64> = OnceLock::new();
    // 48 bits, so that a caller can add a count or an offset without overflow.
    let fresh = *FRESH.get_or_init(|| RandomState::new().hash_one(()) >> 16);
    let seed = given_seed().unwrap_or(scale(0, fresh));
    let tier = scale("default", "full");
    println!("to repeat this run, set {TIER_VARIABLE}={tier} {SEED_VARIABLE}={seed}");
    seed
}

/// Returns a generator seeded with [`seed`], which yields the same numbers on every platform.
#[must_use]
pub fn rng() -> Xoshiro256PlusPlus {
    Xoshiro256PlusPlus::seed_from_u64(seed())
}

/// Returns consecutive seeds starting at [`seed`]. The count is `full` in a full test run
/// (`TEST_TIER=full`), and `default` otherwise.
#[must_use]
pub fn seeds(default: u64, full: u64) -> Range<u64> {
    let first = seed();
    first..first + scale(default, full)
}

/// Returns the seed for a `replay_seed` test, which repeats a single run of a seeded simulation.
///
/// # Panics
/// Panics if `TEST_SEED` is not set to a number, so that such a test never passes without running.
#[must_use]
pub fn replay_seed() -> u64 {
    given_seed().expect("TEST_SEED must be set to the seed to replay")
}

fn given_seed() -> Option<u64> {
    let text = std::env::var(SEED_VARIABLE).ok()?;
    Some(text.parse().expect("TEST_SEED must be a number"))
}

//! Schedules the tests that start real processes, so that timing-sensitive ones run alone.
//!
//! Most of these tests wait for conditions and can run beside each other. A test that asserts a
//! tight upper bound on a real duration needs the CPUs to itself: it holds [`exclusive`], and the
//! other tests of its top-level module hold [`shared`].
//!
//! `cargo test` runs one test binary at a time with a thread per test, so a lock in the process
//! keeps those apart. nextest runs each test in its own process and schedules them by the test
//! group `exclusive` in `.config/nextest.toml`. [`exclusive`] checks that the test is in that
//! group, so the code and the configuration cannot drift apart.

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

static MACHINE: RwLock<()> = RwLock::new(());

/// A guard that keeps timing-sensitive tests, which need the CPUs to themselves, from running until
/// it is dropped.
#[derive(Debug)]
#[must_use = "keep the guard alive for the whole test"]
pub struct Shared {
    _guard: RwLockReadGuard<'static, ()>,
}

/// A guard that keeps other tests that start processes from running until it is dropped.
#[derive(Debug)]
#[must_use = "keep the guard alive for the whole test"]
pub struct Exclusive {
    _guard: RwLockWriteGuard<'static, ()>,
}

/// Waits until no test that needs the CPUs to itself runs, and blocks such tests until the guard is
/// dropped. Call it once, at the start of the test: the lock is not reentrant.
pub fn shared() -> Shared {
    let guard = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    Shared { _guard: guard }
}

/// Blocks until no other test that starts processes is running. Call it once, at the start of the
/// test: the lock is not reentrant.
///
/// # Panics
/// Panics under nextest if the test is not in the test group `exclusive`.
pub fn exclusive() -> Exclusive {
    if let Ok(group) = std::env::var("NEXTEST_TEST_GROUP") {
        assert_eq!(
            group, "exclusive",
            "add this test to the group `exclusive` in .config/nextest.toml"
        );
    }
    let guard = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    Exclusive { _guard: guard }
}

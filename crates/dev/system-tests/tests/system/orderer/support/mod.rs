//! Processes, calls and recordings.

mod calls;
mod http;
mod node;
mod recordings;
pub(crate) mod replay;

pub(crate) use calls::{
    Call, CallEvent, CallStatus, Delivery, GrpcConnection, Identity, orderer_admin,
};
pub(crate) use http::{HttpClient, HttpResponse, connector, form};
pub(crate) use node::{Node, Orderer};
pub(crate) use recordings::{bytes, fixture, json_fixture, same_text, text};

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

/// How long anything may take before the test gives up.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(30);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Waits for a condition. The poll interval grows with the time waited, because a poll can cost a
/// TLS handshake or a process.
pub(crate) async fn until<T>(
    description: &str,
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        let waited = started.elapsed();
        assert!(waited < TIMEOUT, "not within {TIMEOUT:?}: {description}");
        sleep((waited / 3).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// `count` delays below `limit_millis`, derived from the seed of this run.
pub(crate) fn random_delays(count: usize, limit_millis: u64) -> impl Iterator<Item = Duration> {
    let (seed, hasher) = (tier::seed(), BuildHasherDefault::<DefaultHasher>::new());
    (0..count)
        .map(move |index| Duration::from_millis(hasher.hash_one((seed, index)) % limit_millis))
}

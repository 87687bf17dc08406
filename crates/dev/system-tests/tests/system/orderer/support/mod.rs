//! Processes, calls and recordings.

mod calls;
mod http;
mod node;
mod recordings;
pub(crate) mod replay;

pub(crate) use calls::{
    BROADCAST, Call, CallEvent, CallStatus, DELIVER, Delivery, GrpcConnection, Identity, STEP,
    orderer_admin,
};
pub(crate) use http::{HttpClient, HttpResponse, connector, form};
pub(crate) use node::Node;
pub(crate) use recordings::{bytes, json_fixture, same_text, text};

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use quorate_testkit::tier;

/// `count` delays below `limit_millis`, derived from the seed of this run.
pub(crate) fn random_delays(count: usize, limit_millis: u64) -> impl Iterator<Item = Duration> {
    let seed = tier::seed();
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    (0..count)
        .map(move |index| Duration::from_millis(hasher.hash_one((seed, index)) % limit_millis))
}

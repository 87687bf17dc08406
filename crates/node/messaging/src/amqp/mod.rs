//! The parts of AMQP 1.0 that the sending and receiving sides share.
//!
//! The AMQP library is not hardened against untrusted peers, so it reads only from a
//! [`stream::GuardedStream`], which passes all input through the [`frame_guard`]. Opening and
//! driving links is left to `inbound` and `outbound`.

pub(crate) mod frame_guard;
pub(crate) mod message;
pub(crate) mod sasl;
pub(crate) mod stream;

use std::time::Duration;

use fe2o3_amqp::connection::Error as ConnectionError;
use fe2o3_amqp::types::definitions;
use quorate_runtime::tasks::error_chain;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::transport::sanitise;

/// Capacity in frames of the AMQP library's internal channels. It exceeds the frames of the maximum
/// number of unacknowledged messages, so that sending a message never waits for the socket.
pub(crate) const FRAME_QUEUE_CAPACITY: usize = 4096;
/// Timeout for the peer's part of a graceful AMQP close.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times, within one idle timeout, an AMQP connection is checked for inactivity.
const IDLE_CHECKS_PER_TIMEOUT: u32 = 8;

/// Returns the timer for checking a connection's idle time.
pub(crate) fn idle_check(idle_timeout: Duration) -> Interval {
    let mut timer = interval(idle_timeout / IDLE_CHECKS_PER_TIMEOUT);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Returns a readable description of why an AMQP connection was closed.
pub(crate) fn describe_close(error: &ConnectionError) -> String {
    match error {
        ConnectionError::RemoteClosedWithError(error) => describe_amqp_error(error),
        ConnectionError::RemoteClosed => "the peer has closed the connection".to_owned(),
        ConnectionError::IllegalState => "the connection broke".to_owned(),
        other => error_chain(other),
    }
}

/// Returns a readable description of an AMQP error. The text comes from the peer, so it is
/// truncated and its control characters are replaced.
pub(crate) fn describe_amqp_error(error: &definitions::Error) -> String {
    match &error.description {
        Some(description) if !description.is_empty() => sanitise(description),
        _ => sanitise(&format!("{:?}", error.condition)),
    }
}

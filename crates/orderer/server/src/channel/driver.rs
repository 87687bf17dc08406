//! The driver: the task that does all I/O for a channel's ordering state machine. It waits for
//! events, passes them to the state machine, and performs the resulting actions in order.
//!
//! The driver owns the queues. Submissions stay queued while the channel cannot accept more, which
//! applies backpressure to clients. Consensus messages that do not fit are dropped, because Raft
//! retransmits. The queue of WAL completions is limited by the number of writes in progress.
//!
//! Start reading at [`task`], which holds the event loop. It performs actions through these parts:
//!
//! | Part | Owns |
//! |---|---|
//! | [`handle`] | What other components use: the [`ChannelHandle`] and the values it publishes |
//! | [`submissions`] | The submission queue, and the submitters that wait for a response |
//! | [`inbox`] | Incoming consensus messages, and deferred heartbeats |
//! | [`peers`] | Forwards in progress, the watch on the leader, and polls of the transport |
//! | [`fetcher`] | Block fetches and membership checks in progress, and catch-up progress |
//! | [`ledger`] | Appends to the block store, and its background sync |
//! | [`wal`] | WAL writes in progress, and snapshot files |
//! | [`metrics`] | The channel's metric families |

mod fetcher;
mod handle;
mod inbox;
mod ledger;
mod metrics;
mod peers;
mod submissions;
mod task;
mod wal;

use quorate_identity::UnixTime;
use quorate_runtime::Clock;

pub use self::fetcher::{BlockFetcher, MembershipStatus};
pub use self::handle::ChannelHandle;
pub use self::metrics::ChannelMetrics;
pub use self::peers::Peers;
pub use self::submissions::PendingSubmission;
pub use self::task::{ChannelCreator, ChannelStart, CreateChannelError, start};
use super::events::Now;

/// Awaits `future`, or never resolves if it is `None`.
async fn await_optional<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

fn now(clock: &Clock) -> Now {
    Now { monotonic: clock.monotonic(), wall: UnixTime(clock.now_seconds()) }
}

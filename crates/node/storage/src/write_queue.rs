//! Orders the connections that wait for the write lock of one SQLite file, across processes.
//!
//! SQLite's waiters poll for the lock, and a busy writer takes it again within microseconds of each
//! commit. It could therefore starve another instance's commits and lease renewals. To prevent
//! that, the connection that has waited longest keeps a ticket in a file next to the database, and
//! later connections do not try to lock while the ticket is fresh.
//!
//! The ticket is only a hint, so errors and races are ignored. A file lock is not used, because a
//! suspended process would keep it.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_runtime::Clock;
use tokio::time::Instant;

/// The interval at which a waiting connection reads or refreshes the ticket.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A ticket that has not been refreshed for this long belongs to a dead or suspended process.
const TICKET_LIFETIME: Duration = Duration::from_millis(100);

/// The longest time for which a connection yields to others, so that SQLite's own timeout still
/// applies.
const MAX_HOLD_BACK: Duration = Duration::from_secs(2);

/// Times are in microseconds since 1970. The default ticket is stale.
#[derive(Default, BorshSerialize, BorshDeserialize)]
struct Ticket {
    /// The start of the wait, which also identifies the waiter.
    since: u64,
    refreshed: u64,
}

/// The queue for the write lock of one SQLite file.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    file: PathBuf,
}

impl WriteQueue {
    pub(crate) fn new(database: &Path) -> Self {
        let mut file = database.as_os_str().to_owned();
        file.push("-queue");
        Self { file: file.into() }
    }

    /// Runs `work`, which takes the write lock, once no other connection has waited longer.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let since = now();
        let started = Instant::now();
        let mut work = std::pin::pin!(work);
        let mut may_start = false;
        let mut has_waited = false;
        let result = loop {
            let is_first = self.first_waiter().is_none_or(|first| first >= since);
            if is_first && has_waited {
                let refreshed = now();
                self.write(&Ticket { since, refreshed });
            }
            may_start = may_start || is_first || started.elapsed() > MAX_HOLD_BACK;
            tokio::select! {
                biased;
                result = &mut work, if may_start => break result,
                () = tokio::time::sleep(POLL_INTERVAL) => has_waited = true,
            }
        };
        if has_waited && self.first_waiter() == Some(since) {
            self.write(&Ticket::default());
        }
        result
    }

    /// Returns the start of the wait that the ticket records, if the ticket is fresh.
    fn first_waiter(&self) -> Option<u64> {
        let mut bytes = [0; size_of::<Ticket>()];
        let file = File::open(&self.file).ok()?;
        file.read_exact_at(&mut bytes, 0).ok()?;
        let ticket = Ticket::try_from_slice(&bytes).ok()?;
        let age = Duration::from_micros(now().abs_diff(ticket.refreshed));
        (age < TICKET_LIFETIME).then_some(ticket.since)
    }

    fn write(&self, ticket: &Ticket) {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        if let (Ok(file), Ok(bytes)) = (options.open(&self.file), borsh::to_vec(ticket)) {
            let _ = file.write_all_at(&bytes, 0);
        }
    }
}

fn now() -> u64 {
    Clock::system().now_micros().try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn later_connection_holds_back_while_ticket_is_fresh() {
        let directory = tempfile::tempdir().unwrap();
        let queue = WriteQueue::new(&directory.path().join("node.db"));
        let mut waiter = Box::pin(queue.run(std::future::pending::<()>()));
        // The ticket can expire during an attempt if this thread is descheduled.
        for _ in 0..1_000 {
            tokio::time::sleep(POLL_INTERVAL).await;
            assert!(poll!(&mut waiter).is_pending());
            let mut later = Box::pin(queue.run(async {}));
            if poll!(&mut later).is_pending() {
                // The waiter is no longer polled, like a suspended process.
                return later.await;
            }
        }
        panic!("later connections overtook the waiter");
    }
}

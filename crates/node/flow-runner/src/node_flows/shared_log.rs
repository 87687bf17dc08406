//! This instance's copy of the flow changes that all instances have committed.
//!
//! The database numbers the changes, so a position in the log means the same on every instance.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_storage::{CoveredStore, Error as StoreError, Topic, Writer};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep};

use super::RETRY_DELAY;
use crate::change_log::{FlowChangeLog, decode_change};

/// The shortest interval between background reads. It limits their cost on a busy node.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(10);

/// The limits of [`idle_pause`].
const MIN_IDLE_PAUSE: Duration = Duration::from_millis(100);
const MAX_IDLE_PAUSE: Duration = Duration::from_secs(2);

/// Returns the pause after a background read that took `elapsed`, while no client waits for the flows
/// of other instances. A read polls until the commits in progress have ended. With a slow database,
/// every instance would otherwise poll all the time. This pause limits it to a tenth of the time.
fn idle_pause(elapsed: Duration) -> Duration {
    (elapsed * 9).clamp(MIN_IDLE_PAUSE, MAX_IDLE_PAUSE)
}

/// While this value exists, the flow changes of other instances are read without delay.
pub struct PromptUpdates {
    _waiter: watch::Receiver<()>,
}

pub(super) struct SharedLog {
    store: CoveredStore,
    log: FlowChangeLog,
    /// The number of database reads that have started.
    started: AtomicU64,
    /// The number of the last read that reached the end of the log. Held during a read.
    completed: Mutex<u64>,
    /// Has one receiver for each [`PromptUpdates`].
    waiters: watch::Sender<()>,
    new_waiter: Notify,
}

impl SharedLog {
    pub(super) fn new(store: CoveredStore) -> Self {
        Self {
            store,
            log: FlowChangeLog::starting_after(0),
            started: AtomicU64::new(0),
            completed: Mutex::new(0),
            waiters: watch::Sender::new(()),
            new_waiter: Notify::new(),
        }
    }

    pub(super) fn log(&self) -> &FlowChangeLog {
        &self.log
    }

    /// Reads all changes that were committed before this call. Concurrent calls share a read.
    /// Cancellation-safe.
    pub(super) async fn catch_up(&self) -> Result<(), StoreError> {
        let started_earlier = self.started.load(Ordering::SeqCst);
        let mut completed = self.completed.lock().await;
        if *completed > started_earlier {
            return Ok(());
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let mut target = None;
        while target.is_none_or(|target| self.log.latest() < target) {
            let page = self.store.flow_changes(self.log.latest()).await?;
            target = Some(page.latest.min(target.unwrap_or(u64::MAX)));
            self.log.skip_to(page.after);
            for (number, changes) in page.commits {
                self.log.push_commit(number, changes.iter().map(|it| decode_change(it)).collect());
            }
            self.log.complete_to(page.end);
        }
        *completed = number;
        Ok(())
    }

    /// Makes [`Self::follow`] read every change promptly, until the result is dropped.
    pub(super) fn follow_promptly(&self) -> PromptUpdates {
        let _waiter = self.waiters.subscribe();
        self.new_waiter.notify_one();
        PromptUpdates { _waiter }
    }

    /// Catches up for ever. While a client is waiting, it does so after each change in the driver's
    /// `own` log and each commit of another instance.
    pub(super) async fn follow(&self, own: &FlowChangeLog, writer: &Writer) {
        loop {
            let seen = own.latest();
            let has_waiters = self.waiters.receiver_count() > 0;
            let foreign = has_waiters.then(|| writer.changes(Topic::FlowChanges));
            let started = Instant::now();
            // The writer and the health check report a database outage.
            if self.catch_up().await.is_err() {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let pause = idle_pause(started.elapsed());
            sleep(MIN_READ_INTERVAL).await;
            match foreign {
                Some(mut foreign) => tokio::select! {
                    () = own.wait_for_change(seen) => {}
                    Ok(()) = foreign.changed() => {}
                },
                None => tokio::select! {
                    () = self.new_waiter.notified() => {}
                    () = sleep(pause) => {}
                },
            }
        }
    }
}

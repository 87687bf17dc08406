//! What has changed among the flows, for whoever follows them all or waits for one of them to end.
//!
//! Thousands may wait, each for a flow of its own, and flows change thousands of times a second. So those who wait for ends
//! are spread over several bells, and a bell rings only when a flow of its own has ended.
//!
//! How a flow has ended is kept here with the change: of most flows nothing is left in the store by the time that a reader
//! comes. So a reader either hears of every end, or is told that it came too late. Whoever asks for one such flow finds its
//! end here, too.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_flow::{FlowId, FlowOutcome, Origin};
use quorate_storage::FlowRecord;
use tokio::sync::watch;

/// Changes that a slow reader may lag behind before it has to read all flows again. As many ends are found by their flows.
const KEPT: usize = 16_384;

/// Bytes of the ends among them.
const KEPT_BYTES: usize = 16 * 1024 * 1024;

/// Bytes of ends that a reader gets at once. One end may exceed it.
const BATCH_BYTES: usize = 1024 * 1024;

/// Over how many bells those who wait for ends are spread.
const BELLS: usize = 32;

/// The latest changes of flows, numbered. The numbers begin at the process's start in microseconds, so that a number of an
/// earlier process is below all of this one's.
pub(crate) struct Changes {
    log: Mutex<Log>,
    /// The number of the latest change.
    latest: watch::Sender<u64>,
    /// The number of the latest end, of each bell's flows.
    ends: [watch::Sender<u64>; BELLS],
}

/// A flow that has changed, and how it has ended if that is what has changed.
pub(crate) type Change = (FlowId, Option<Arc<FlowRecord>>);

struct Log {
    latest: u64,
    kept: Kept,
    ended: Ended,
}

/// The latest of some changes.
#[derive(Default)]
struct Kept {
    changes: VecDeque<Change>,
    bytes: usize,
}

impl Kept {
    fn push(&mut self, change: Change) {
        self.bytes += weight(&change);
        self.changes.push_back(change);
    }

    /// Takes out the oldest change if there is no room for all. The latest stays, however large it is.
    fn surplus(&mut self) -> Option<Change> {
        let is_full = self.changes.len() > KEPT || self.bytes > KEPT_BYTES;
        if !is_full || self.changes.len() == 1 {
            return None;
        }
        let oldest = self.changes.pop_front()?;
        self.bytes -= weight(&oldest);
        Some(oldest)
    }
}

/// Ends that the store does not keep, by their flows.
#[derive(Default)]
struct Ended {
    records: HashMap<FlowId, Arc<FlowRecord>>,
    kept: Kept,
}

impl Ended {
    fn insert(&mut self, end: &Arc<FlowRecord>) {
        self.records.insert(end.flow, Arc::clone(end));
        self.kept.push((end.flow, Some(Arc::clone(end))));
        while let Some((oldest, _)) = self.kept.surplus() {
            self.records.remove(&oldest);
        }
    }
}

/// Bytes of how a flow has ended, if it has.
fn weight((_, end): &Change) -> usize {
    let Some(end) = end else {
        return 0;
    };
    let outcome = match &end.outcome {
        Some(FlowOutcome::Completed { result }) => result.len(),
        Some(FlowOutcome::Failed { error }) => error.len(),
        Some(FlowOutcome::Killed) | None => 0,
    };
    size_of::<FlowRecord>() + outcome
}

/// Whether somebody may ask here how a flow has ended. The store tells of those under client ids, and nobody asks for the
/// results of those that answer peers.
fn may_be_asked_for(end: &FlowRecord) -> bool {
    end.start.client_id.is_none() && !matches!(end.start.origin, Origin::Peer { .. })
}

impl Changes {
    /// Nothing has changed yet; the next number follows `number`.
    pub(crate) fn after(number: u64) -> Self {
        Self {
            log: Mutex::new(Log {
                latest: number,
                kept: Kept::default(),
                ended: Ended::default(),
            }),
            latest: watch::Sender::new(number),
            ends: std::array::from_fn(|_| watch::Sender::new(number)),
        }
    }

    /// Takes note of a flow that has changed; with its `end` if it is no longer among those that run.
    pub(crate) fn push(&self, flow: FlowId, end: Option<Arc<FlowRecord>>) {
        let ended = end.is_some();
        let number = {
            let mut log = self.log();
            if let Some(end) = end.as_ref().filter(|end| may_be_asked_for(end)) {
                log.ended.insert(end);
            }
            log.latest += 1;
            log.kept.push((flow, end));
            while log.kept.surplus().is_some() {}
            log.latest
        };
        self.latest.send_replace(number);
        if ended {
            self.bell(flow).send_replace(number);
        }
    }

    /// The number of the latest change.
    pub(crate) fn latest(&self) -> u64 {
        self.log().latest
    }

    /// What has changed after a number, as much of it as a reader gets at once, and the number of the last of these
    /// changes; `None` if the number is not of this process or too long ago.
    pub(crate) fn since(&self, after: u64) -> Option<(u64, Vec<Change>)> {
        let log = self.log();
        let news = usize::try_from(log.latest.checked_sub(after)?).ok()?;
        let known = log.kept.changes.len().checked_sub(news)?;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for change in log.kept.changes.range(known..) {
            bytes += weight(change);
            if bytes > BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(change.clone());
        }
        Some((after + batch.len() as u64, batch))
    }

    /// How a flow has ended of which the store keeps nothing, if that was lately, and in this process. Flows that answer
    /// peers are not found.
    pub(crate) fn ended_lately(&self, flow: FlowId) -> Option<Arc<FlowRecord>> {
        self.log().ended.records.get(&flow).cloned()
    }

    /// Resolves when there is a later change than this one.
    pub(crate) async fn later_than(&self, number: u64) {
        wait(&self.latest, number).await;
    }

    /// Resolves when the flow may have ended after this change.
    pub(crate) async fn may_have_ended(&self, flow: FlowId, after: u64) {
        wait(self.bell(flow), after).await;
    }

    fn bell(&self, flow: FlowId) -> &watch::Sender<u64> {
        // Ids are random.
        &self.ends[usize::from(flow.as_bytes()[0]) % BELLS]
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn wait(bell: &watch::Sender<u64>, number: u64) {
    let mut heard = bell.subscribe();
    // It cannot be closed: the sender is borrowed.
    let _ = heard.wait_for(|latest| *latest > number).await;
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use quorate_flow::{ClientId, FlowStart, FlowStatus};
    use quorate_ledger::Timestamp;

    use super::*;

    fn flow(first: u8) -> FlowId {
        FlowId::from_bytes([first; 16])
    }

    fn end(flow: FlowId, result: String) -> Option<Arc<FlowRecord>> {
        Some(Arc::new(FlowRecord {
            flow,
            start: FlowStart {
                class: "test.Flow".to_owned(),
                arguments: String::new(),
                client_id: None,
                origin: Origin::Service,
                started_at: Timestamp::EPOCH,
            },
            status: FlowStatus::Completed,
            progress: None,
            outcome: Some(FlowOutcome::Completed { result }),
            finished_at: Some(Timestamp::EPOCH),
            owner: "test:/".to_owned(),
            generation: 1,
        }))
    }

    #[test]
    fn who_waits_for_an_end_hears_of_it_and_not_of_other_changes() {
        let changes = Changes::after(100);
        let mut waiting = Box::pin(changes.may_have_ended(flow(1), changes.latest()));
        let mut any = Box::pin(changes.later_than(changes.latest()));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(any.as_mut().now_or_never().is_none());
        changes.push(flow(1), None);
        changes.push(flow(2), end(flow(2), String::new()));
        assert!(any.as_mut().now_or_never().is_some());
        assert!(waiting.as_mut().now_or_never().is_none());
        let before = changes.latest();
        changes.push(flow(1), end(flow(1), String::new()));
        assert!(waiting.as_mut().now_or_never().is_some());
        // Also if it came between looking and waiting.
        assert!(
            changes
                .may_have_ended(flow(1), before)
                .now_or_never()
                .is_some()
        );
        let now = changes.latest();
        assert!(
            changes
                .may_have_ended(flow(1), now)
                .now_or_never()
                .is_none()
        );
    }

    #[test]
    fn a_reader_that_lags_too_far_behind_is_told_so() {
        let changes = Changes::after(100);
        assert_eq!(changes.since(99), None, "of an earlier process");
        assert_eq!(changes.since(101), None, "not given out yet");
        changes.push(flow(1), None);
        let second = end(flow(2), "done".to_owned());
        changes.push(flow(2), second.clone());
        assert_eq!(changes.since(101), Some((102, vec![(flow(2), second)])));
        for _ in 0..KEPT {
            changes.push(flow(3), None);
        }
        assert_eq!(changes.since(101), None, "flow 2 is forgotten");
        let kept = changes.since(102).unwrap().1;
        assert_eq!(kept, vec![(flow(3), None); KEPT]);
    }

    #[test]
    fn large_results_are_not_kept_for_long() {
        let changes = Changes::after(100);
        let large = || {
            end(
                flow(1),
                "x".repeat(KEPT_BYTES / 2 - size_of::<FlowRecord>()),
            )
        };
        changes.push(flow(1), large());
        changes.push(flow(1), large());
        assert!(changes.since(100).is_some());
        changes.push(flow(2), end(flow(2), "done".to_owned()));
        assert!(changes.since(100).is_none());
        assert!(changes.since(101).is_some());
        // One alone may be larger.
        changes.push(flow(1), end(flow(1), "x".repeat(2 * KEPT_BYTES)));
        assert_eq!(changes.since(103).unwrap().1.len(), 1);
        assert!(changes.since(102).is_none());
        changes.push(flow(2), None);
        assert_eq!(changes.since(104).unwrap().1, [(flow(2), None)]);
    }

    #[test]
    fn a_slow_reader_gets_large_results_a_few_at_a_time() {
        let changes = Changes::after(100);
        let third = || end(flow(1), "x".repeat(BATCH_BYTES / 3));
        for _ in 0..5 {
            changes.push(flow(1), third());
        }
        // One alone may be larger.
        changes.push(flow(2), end(flow(2), "x".repeat(2 * BATCH_BYTES)));
        changes.push(flow(3), None);
        let mut number = 100;
        for expected in [2, 2, 1, 1, 1] {
            let (last, batch) = changes.since(number).unwrap();
            assert_eq!((last, batch.len()), (number + expected, expected as usize));
            number = last;
        }
        assert_eq!(changes.since(number), Some((number, Vec::new())));
    }

    #[test]
    fn only_ends_that_nobody_else_keeps_are_found_by_their_flows() {
        let changes = Changes::after(100);
        let client_id = ClientId::new("pay-1").unwrap();
        let name = "O=PartyB, L=Osaka, C=JP".parse().unwrap();
        for (first, client_id, origin) in [
            (1, None, Origin::Service),
            (2, Some(client_id), Origin::Service),
            (3, None, Origin::Peer { name }),
        ] {
            let mut record = end(flow(first), "done".to_owned()).unwrap();
            let start = &mut Arc::get_mut(&mut record).unwrap().start;
            start.client_id = client_id;
            start.origin = origin;
            changes.push(flow(first), Some(record));
        }
        let found = [1, 2, 3].map(|first| changes.ended_lately(flow(first)).is_some());
        assert_eq!(found, [true, false, false]);
        changes.push(flow(4), end(flow(4), "x".repeat(KEPT_BYTES)));
        assert!(changes.ended_lately(flow(1)).is_none(), "it has given way");
        assert!(changes.ended_lately(flow(4)).is_some());
    }
}

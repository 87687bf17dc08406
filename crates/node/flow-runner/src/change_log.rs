//! An in-memory log of flow changes, for readers that follow all flows or wait for one flow to
//! finish.
//!
//! Thousands of readers may each wait for a different flow, while flows change thousands of times a
//! second. To avoid waking them all, waiters are sharded by flow id, and a shard is notified only
//! when one of its flows finishes.
//!
//! The log stores the final record of a finished flow with the change, because most flows have been
//! deleted from the database by the time a reader arrives. A reader therefore either sees every
//! flow finish or learns that it has fallen behind. Recent results can also be looked up by flow
//! id.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use quorate_flow::{ClientId, FlowId, FlowOutcome, FlowStart, FlowStatus, Origin, UnknownOutcome};
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::lock;
use quorate_storage::FlowRecord;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The number of flow status changes kept in memory. A subscriber that lags further behind must
/// reload all flows. Also the maximum number of cached flow results.
const MAX_CHANGES: usize = 16_384;

/// The maximum total size, in bytes, of the finished flow records in one in-memory change buffer.
const MAX_RECORD_BYTES: usize = 16 * 1024 * 1024;

/// The maximum size, in bytes, of the finished flow records in one read of the flow change log. A
/// single record may exceed it.
const MAX_BATCH_BYTES: usize = 1024 * 1024;

/// The number of notification channels across which waiters for finished flows are sharded.
const NOTIFY_SHARDS: usize = 32;

/// A numbered log of the most recent flow status changes.
///
/// The driver's log starts at the process start time in microseconds, so that every number from an
/// earlier process is lower than the numbers of this process. A copy of the log in the database has
/// the database's numbers. These have gaps, and the changes of one commit share a number.
pub struct FlowChangeLog {
    log: Mutex<LogState>,
    /// The sequence number of the latest entry in the flow change log.
    latest: watch::Sender<u64>,
    /// For each group (shard) of flow ids, the change log position at which a flow last finished.
    finish_shards: [watch::Sender<u64>; NOTIFY_SHARDS],
}

/// The id of a changed flow, and its final record if the change finished the flow.
pub(crate) type FlowChange = (FlowId, Option<Arc<FlowRecord>>);

struct LogState {
    /// The lowest number after which no change has been evicted.
    start: u64,
    latest: u64,
    buffer: ChangeBuffer,
    /// The number of each change in `buffer`.
    numbers: VecDeque<u64>,
    finished: FinishedFlows,
}

impl LogState {
    fn since(&self, after: u64) -> Option<impl Iterator<Item = (u64, &FlowChange)>> {
        let seen = self.numbers.partition_point(|number| *number <= after);
        let changes = self.numbers.range(seen..).copied().zip(self.buffer.changes.range(seen..));
        (self.start..=self.latest).contains(&after).then_some(changes)
    }
}

/// A queue of recent flow status changes, limited by count and size.
#[derive(Default)]
struct ChangeBuffer {
    changes: VecDeque<FlowChange>,
    bytes: usize,
}

impl ChangeBuffer {
    fn push(&mut self, change: FlowChange) {
        self.bytes += record_bytes(&change);
        self.changes.push_back(change);
    }

    /// Removes and returns the oldest flow change if the buffer exceeds a limit. The newest change
    /// is always kept, however large it is.
    fn evict_one(&mut self) -> Option<FlowChange> {
        let is_full = self.changes.len() > MAX_CHANGES || self.bytes > MAX_RECORD_BYTES;
        if !is_full || self.changes.len() == 1 {
            return None;
        }
        let oldest = self.changes.pop_front()?;
        self.bytes -= record_bytes(&oldest);
        Some(oldest)
    }
}

/// The results of recently finished flows that the database does not store, by flow id.
#[derive(Default)]
struct FinishedFlows {
    records: HashMap<FlowId, Arc<FlowRecord>>,
    buffer: ChangeBuffer,
}

impl FinishedFlows {
    fn insert(&mut self, finished: &Arc<FlowRecord>) {
        self.records.insert(finished.flow, Arc::clone(finished));
        self.buffer.push((finished.flow, Some(Arc::clone(finished))));
        while let Some((oldest, _)) = self.buffer.evict_one() {
            self.records.remove(&oldest);
        }
    }
}

/// Returns the size in bytes of the final record in a change, or 0 if the flow has not finished.
fn record_bytes((_, record): &FlowChange) -> usize {
    let Some(record) = record else {
        return 0;
    };
    let outcome = match &record.outcome {
        Some(FlowOutcome::Completed { result }) => result.len(),
        Some(FlowOutcome::Failed { error }) => error.len(),
        Some(FlowOutcome::Unknown(unknown)) => unknown.to_string().len(),
        Some(FlowOutcome::Killed) | None => 0,
    };
    size_of::<FlowRecord>() + outcome
}

/// Returns whether a finished flow's result must be cached in memory. The database stores the
/// results of flows with a client id, and no caller requests the result of a responder flow.
fn needs_result_cache(record: &FlowRecord) -> bool {
    record.start.client_id.is_none() && !matches!(record.start.origin, Origin::Peer { .. })
}

impl FlowChangeLog {
    /// Creates an empty flow change log whose first entry will have sequence number `number + 1`.
    pub(crate) fn starting_after(number: u64) -> Self {
        Self {
            log: Mutex::new(LogState {
                start: number,
                latest: number,
                numbers: VecDeque::new(),
                buffer: ChangeBuffer::default(),
                finished: FinishedFlows::default(),
            }),
            latest: watch::Sender::new(number),
            finish_shards: std::array::from_fn(|_| watch::Sender::new(number)),
        }
    }

    /// Appends a change of `flow`. `record` is the final record if the flow has finished.
    pub fn push(&self, flow: FlowId, record: Option<Arc<FlowRecord>>) {
        self.append(|latest| latest + 1, [(flow, record)]);
    }

    /// Appends the changes of one commit, whose `number` must exceed [`Self::latest`].
    pub(crate) fn push_commit(&self, number: u64, changes: Vec<FlowChange>) {
        self.append(|_| number, changes);
    }

    fn append(&self, next: impl FnOnce(u64) -> u64, changes: impl IntoIterator<Item = FlowChange>) {
        let log = &mut *lock(&self.log);
        log.latest = next(log.latest);
        for (flow, record) in changes {
            if let Some(record) = &record {
                self.shard(flow).send_replace(log.latest);
                if needs_result_cache(record) {
                    log.finished.insert(record);
                }
            }
            log.buffer.push((flow, record));
            log.numbers.push_back(log.latest);
            while log.buffer.evict_one().is_some() {
                log.start = log.numbers.pop_front().expect("each change has a number");
            }
        }
        self.latest.send_replace(log.latest);
    }

    /// Records that there are no further changes up to `number`.
    pub(crate) fn complete_to(&self, number: u64) {
        let mut log = lock(&self.log);
        log.latest = number.max(log.latest);
    }

    /// Empties the log and continues after `number`, if that is ahead of the log. Earlier cursors
    /// become invalid, because their readers have missed changes.
    pub(crate) fn skip_to(&self, number: u64) {
        let mut log = lock(&self.log);
        if number > log.latest {
            log.start = number;
            log.latest = number;
            log.numbers.clear();
            log.buffer = ChangeBuffer::default();
            for channel in self.finish_shards.iter().chain([&self.latest]) {
                channel.send_replace(number);
            }
        }
    }

    /// Returns the number up to which the log is complete.
    pub(crate) fn latest(&self) -> u64 {
        lock(&self.log).latest
    }

    /// Returns one batch of the flow changes that follow sequence number `after`, together with the
    /// number after which the next batch starts. A batch contains whole commits.
    ///
    /// Returns `None` if `after` was not issued by this process or the changes that follow it have
    /// been evicted.
    pub fn since(&self, after: u64) -> Option<(u64, Vec<FlowChange>)> {
        let log = lock(&self.log);
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut last = after;
        for (number, change) in log.since(after)? {
            bytes += record_bytes(change);
            if bytes > MAX_BATCH_BYTES && !batch.is_empty() && number > last {
                return Some((last, batch));
            }
            batch.push(change.clone());
            last = number;
        }
        Some((log.latest, batch))
    }

    /// Returns the final record of a flow that recently finished in this process. Flows with a
    /// client id and responder flows are not cached.
    pub(crate) fn recently_finished(&self, flow: FlowId) -> Option<Arc<FlowRecord>> {
        lock(&self.log).finished.records.get(&flow).cloned()
    }

    /// Waits until the flow change log has an entry with a sequence number above `number`.
    pub async fn wait_for_change(&self, number: u64) {
        wait_past(&self.latest, number).await;
    }

    /// Waits until any flow that shares a notification channel with `flow` finishes after change
    /// log position `after`. The caller must then check whether `flow` itself has finished.
    pub(crate) async fn wait_for_possible_finish(&self, flow: FlowId, after: u64) {
        wait_past(self.shard(flow), after).await;
    }

    /// Waits until `flow` finishes after change log position `after`, or until the log has lost
    /// changes that follow it. Use it if checking a flow's status is expensive.
    pub(crate) async fn wait_for_finish(&self, flow: FlowId, mut after: u64) {
        let is_finish = |(_, (id, record)): (u64, &FlowChange)| *id == flow && record.is_some();
        loop {
            self.wait_for_possible_finish(flow, after).await;
            let log = lock(&self.log);
            if log.since(after).is_none_or(|mut new| new.any(is_finish)) {
                return;
            }
            after = log.latest;
        }
    }

    fn shard(&self, flow: FlowId) -> &watch::Sender<u64> {
        // Flow ids are random, except that the first byte selects the partition.
        &self.finish_shards[usize::from(flow.as_bytes()[15]) % NOTIFY_SHARDS]
    }
}

async fn wait_past(shard: &watch::Sender<u64>, number: u64) {
    let mut receiver = shard.subscribe();
    // The channel cannot close while its sender is borrowed.
    let _ = receiver.wait_for(|latest| *latest > number).await;
}

/// The final record of a flow in a stored change. Instances of different releases read each other's
/// changes, so a field that is added must have a default.
#[derive(Serialize, Deserialize)]
struct StoredFinish {
    class: String,
    client_id: Option<ClientId>,
    origin: Origin,
    started_at: Timestamp,
    status: FlowStatus,
    progress: Option<String>,
    #[serde(with = "StoredOutcome")]
    outcome: FlowOutcome,
    finished_at: Option<Timestamp>,
    owner: String,
    generation: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "FlowOutcome")]
enum StoredOutcome {
    Completed { result: String },
    Failed { error: String },
    Killed,
    Unknown(UnknownOutcome),
}

/// Encodes a change for the database: the flow's id, followed by its final record in JSON if the
/// change finishes the flow.
pub(crate) fn encode_change(flow: FlowId, record: Option<FlowRecord>) -> Vec<u8> {
    let mut bytes = flow.as_bytes().to_vec();
    if let Some(record) = record
        && let Some(outcome) = record.outcome
    {
        let finish = StoredFinish {
            class: record.start.class,
            client_id: record.start.client_id,
            origin: record.start.origin,
            started_at: record.start.started_at,
            status: record.status,
            progress: record.progress,
            outcome,
            finished_at: record.finished_at,
            owner: record.owner,
            generation: record.generation,
        };
        serde_json::to_writer(&mut bytes, &finish).expect("a flow's record serialises to JSON");
    }
    bytes
}

/// Decodes a change from the database. An unreadable one still takes its place in the log.
pub(crate) fn decode_change(bytes: &[u8]) -> FlowChange {
    let (flow, json) = bytes.split_first_chunk().unwrap_or((&[0; 16], bytes));
    let flow = FlowId::from_bytes(*flow);
    if json.is_empty() {
        return (flow, None);
    }
    let finish = serde_json::from_slice::<StoredFinish>(json).inspect_err(|error| {
        tracing::warn!(%flow, %error, "cannot read the stored result of a finished flow");
    });
    let record = finish.ok().map(|finish| FlowRecord {
        flow,
        start: FlowStart {
            class: finish.class,
            arguments: String::new(),
            client_id: finish.client_id,
            origin: finish.origin,
            started_at: finish.started_at,
        },
        status: finish.status,
        progress: finish.progress,
        outcome: Some(finish.outcome),
        finished_at: finish.finished_at,
        owner: finish.owner,
        generation: finish.generation,
    });
    (flow, record.map(Arc::new))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Logs that a flow has finished with a result of `bytes` bytes.
    fn finish(changes: &FlowChangeLog, first: u8, bytes: usize) {
        changes.push(flow(first), finished_record(flow(first), "x".repeat(bytes)));
    }

    fn flow(first: u8) -> FlowId {
        FlowId::from_bytes([first; 16])
    }

    fn finished_record(flow: FlowId, result: String) -> Option<Arc<FlowRecord>> {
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
    fn finish_waiter_ignores_other_changes() {
        let changes = FlowChangeLog::starting_after(100);
        let mut waiting = Box::pin(changes.wait_for_possible_finish(flow(1), changes.latest()));
        let mut any = Box::pin(changes.wait_for_change(changes.latest()));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(any.as_mut().now_or_never().is_none());
        changes.push(flow(1), None);
        changes.push(flow(2), finished_record(flow(2), String::new()));
        assert!(any.as_mut().now_or_never().is_some());
        assert!(waiting.as_mut().now_or_never().is_none());
        let before = changes.latest();
        changes.push(flow(1), finished_record(flow(1), String::new()));
        assert!(waiting.as_mut().now_or_never().is_some());
        // The waiter also wakes if the flow finished between the check and the wait.
        let wait = |after| changes.wait_for_possible_finish(flow(1), after);
        assert!(wait(before).now_or_never().is_some());
        assert!(wait(changes.latest()).now_or_never().is_none());
    }

    #[test]
    fn exact_waiter_wakes_for_its_flow_or_a_gap() {
        let changes = FlowChangeLog::starting_after(100);
        let has_woken = |after| changes.wait_for_finish(flow(1), after).now_or_never();
        finish(&changes, 1 + NOTIFY_SHARDS as u8, 0);
        assert_eq!(has_woken(100), None);
        finish(&changes, 1, 0);
        assert_eq!((has_woken(100), has_woken(102)), (Some(()), None));
        changes.skip_to(200);
        assert_eq!((has_woken(102), has_woken(200)), (Some(()), None));
        assert_eq!(changes.since(199), None);
    }

    #[test]
    fn stored_change_keeps_its_format() {
        let record = finished_record(flow(b'a'), "7".to_owned());
        let encoded = encode_change(flow(b'a'), record.as_deref().cloned());
        let golden = concat!(
            r#"aaaaaaaaaaaaaaaa{"class":"test.Flow","client_id":null,"origin":"Service","#,
            r#""started_at":"1970-01-01T00:00:00.000000Z","status":"Completed","progress":null,"#,
            r#""outcome":{"Completed":{"result":"7"}},"#,
            r#""finished_at":"1970-01-01T00:00:00.000000Z","owner":"test:/","generation":1}"#
        );
        assert_eq!(String::from_utf8_lossy(&encoded), golden);
        assert_eq!(decode_change(&encoded), (flow(b'a'), record));
        for cut in [16, 20] {
            assert_eq!(decode_change(&encoded[..cut]), (flow(b'a'), None));
        }
    }

    #[test]
    fn lagging_reader_gets_none() {
        let changes = FlowChangeLog::starting_after(100);
        assert_eq!(changes.since(99), None, "from an earlier process");
        assert_eq!(changes.since(101), None, "not issued yet");
        changes.push(flow(1), None);
        let second = finished_record(flow(2), "done".to_owned());
        changes.push(flow(2), second.clone());
        assert_eq!(changes.since(101), Some((102, vec![(flow(2), second)])));
        for _ in 0..MAX_CHANGES {
            changes.push(flow(3), None);
        }
        assert_eq!(changes.since(101), None, "the change of flow 2 was evicted");
        let buffer = changes.since(102).unwrap().1;
        assert_eq!(buffer, vec![(flow(3), None); MAX_CHANGES]);
    }

    #[test]
    fn large_results_are_evicted() {
        let changes = FlowChangeLog::starting_after(100);
        let half = MAX_RECORD_BYTES / 2 - size_of::<FlowRecord>();
        finish(&changes, 1, half);
        finish(&changes, 1, half);
        assert!(changes.since(100).is_some());
        changes.push(flow(2), finished_record(flow(2), "done".to_owned()));
        assert!(changes.since(100).is_none());
        assert!(changes.since(101).is_some());
        // A single record may exceed the limit.
        finish(&changes, 1, 2 * MAX_RECORD_BYTES);
        assert_eq!(changes.since(103).unwrap().1.len(), 1);
        assert!(changes.since(102).is_none());
        changes.push(flow(2), None);
        assert_eq!(changes.since(104).unwrap().1, [(flow(2), None)]);
    }

    #[test]
    fn large_results_are_returned_in_batches() {
        let changes = FlowChangeLog::starting_after(100);
        let third = || finished_record(flow(1), "x".repeat(MAX_BATCH_BYTES / 3));
        for _ in 0..5 {
            changes.push(flow(1), third());
        }
        // A single record may exceed the batch size.
        finish(&changes, 2, 2 * MAX_BATCH_BYTES);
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
    fn commit_is_returned_whole_or_reported_as_lost() {
        let changes = FlowChangeLog::starting_after(100);
        let large = |bytes| (flow(1), finished_record(flow(1), "x".repeat(bytes)));
        let read = |after| changes.since(after).map(|(next, batch)| (next, batch.len()));
        changes.push_commit(105, vec![large(MAX_BATCH_BYTES); 2]);
        changes.push_commit(110, vec![(flow(2), None)]);
        changes.complete_to(120);
        let expected = [Some((105, 2)), Some((120, 1)), Some((120, 0)), None];
        assert_eq!([102, 105, 115, 121].map(read), expected);
        // This evicts one of the first commit's changes.
        changes.push_commit(130, vec![large(MAX_RECORD_BYTES - 2 * MAX_BATCH_BYTES)]);
        assert_eq!([104, 105].map(read), [None, Some((110, 1))]);
    }

    #[test]
    fn only_unstored_results_are_cached() {
        let changes = FlowChangeLog::starting_after(100);
        let client_id = ClientId::new("pay-1").unwrap();
        let name = "O=PartyB, L=Osaka, C=JP".parse().unwrap();
        for (first, client_id, origin) in [
            (1, None, Origin::Service),
            (2, Some(client_id), Origin::Service),
            (3, None, Origin::Peer { name }),
        ] {
            let mut record = finished_record(flow(first), "done".to_owned()).unwrap();
            let start = &mut Arc::get_mut(&mut record).unwrap().start;
            start.client_id = client_id;
            start.origin = origin;
            changes.push(flow(first), Some(record));
        }
        let found = [1, 2, 3].map(|first| changes.recently_finished(flow(first)).is_some());
        assert_eq!(found, [true, false, false]);
        finish(&changes, 4, MAX_RECORD_BYTES);
        assert!(changes.recently_finished(flow(1)).is_none(), "the result of flow 1 was evicted");
        assert!(changes.recently_finished(flow(4)).is_some());
    }
}

//! The deterministic state machine that every worker applies to the log. It reads no clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{SealingKeyId, SecureHash};
use quorate_ledger::{TimeWindow, Timestamp};
use quorate_storage::{
    HistoryHead, HistoryPage, KnownSpends, NotarisedTransaction, NotaryResult, Spends,
};

use super::record::{Base, Entry, Record, RecordError, decode, encode};

const CHECKPOINT_VERSION: u8 = 1;

// All workers must apply the same values, so changing one of the next four needs a new record
// version.

/// The maximum number of blocks between a record's base and the block that contains the record.
pub(super) const MAX_RECORD_AGE: u64 = 100;

/// The longest time between two records of one worker that is not a jump. A jump, or any step back,
/// makes all records in flight stale.
///
/// With [`MAX_RECORD_AGE`], this limits a record's delay to 50 minutes while any worker writes. That
/// must stay below one hour, after which a node treats an expired transaction as not notarised.
const MAX_TIME_STEP: Duration = Duration::from_secs(30);

/// A confirmation is void if the worker that gave it has written a time this much later than the
/// record's. The record was then delayed, or its worker's machine was paused.
pub(super) const MAX_TIME_LAG: Duration = Duration::from_secs(3);

/// The number of blocks after which a silent worker, and so its clock, is forgotten.
const WORKER_RETENTION: u64 = 10_000;

/// A replica's state after some block, apart from the spent states themselves.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Checkpoint {
    /// The number and hash of the last applied block.
    position: Option<(u64, [u8; 32])>,
    initial_digest: SecureHash,
    history: HistoryHead,
    /// The blocks that changed the digest, as far back as a record's base may be.
    recent_digests: VecDeque<Base>,
    /// The last block in which a worker first appeared, or its time jumped.
    last_time_jump: u64,
    workers: BTreeMap<String, WorkerState>,
    /// The id of the key that encrypted the last readable record.
    last_key: Option<[u8; 8]>,
}

/// What the log shows about one worker.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct WorkerState {
    /// The block with the worker's last applied record.
    block: u64,
    time: Timestamp,
    confirmed_time: Option<Timestamp>,
    agreement: Agreement,
}

/// How a worker's digest compares with this replica's. It affects whether this worker signs, but
/// never a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
enum Agreement {
    /// The digests were equal after this block.
    UpTo(u64),
    /// The digests have differed in every record, the first time after this block.
    DiffersSince(u64),
}

impl Agreement {
    /// Returns whether the digests are known to have been equal after `block`.
    fn covers(self, block: u64) -> bool {
        matches!(self, Self::UpTo(last) if last >= block)
    }
}

/// A block with its records decrypted.
pub(super) struct Block {
    pub(super) number: u64,
    pub(super) hash: [u8; 32],
    pub(super) records: Vec<Record>,
    /// The key that encrypted the last of the records.
    pub(super) last_key: Option<SealingKeyId>,
}

/// The effect of one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The record was skipped, because it is a duplicate or was delayed.
    Stale,
    Applied {
        /// Whether the digest in the record equals this replica's.
        agrees: bool,
        results: Vec<NotaryResult>,
    },
}

impl Checkpoint {
    /// Returns the state before block 0. `history` is empty unless the notary was migrated.
    pub fn initial(history: HistoryHead) -> Self {
        Self {
            position: None,
            initial_digest: history.digest,
            history,
            recent_digests: VecDeque::new(),
            last_time_jump: 0,
            workers: BTreeMap::new(),
            last_key: None,
        }
    }

    /// Returns the versioned encoding for databases and snapshots.
    pub fn encode(&self) -> Vec<u8> {
        encode(&(CHECKPOINT_VERSION, self))
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// Returns an error if the bytes are malformed or of a later version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        match bytes.split_first() {
            Some((&CHECKPOINT_VERSION, rest)) => decode(rest),
            Some((&version, _)) => Err(RecordError::UnknownVersion(version)),
            None => Err(RecordError::Malformed),
        }
    }

    /// Returns the number of the last applied block, if any.
    pub fn block(&self) -> Option<u64> {
        self.position.map(|(block, _)| block)
    }

    /// Returns the length and running digest of the history of spends.
    pub fn history(&self) -> HistoryHead {
        self.history
    }

    /// Returns the digest of the spends that precede the log.
    pub fn initial_digest(&self) -> SecureHash {
        self.initial_digest
    }

    pub(super) fn position(&self) -> Option<(u64, [u8; 32])> {
        self.position
    }

    pub(super) fn last_key(&self) -> Option<SealingKeyId> {
        self.last_key.map(SealingKeyId)
    }

    /// Applies the next block. Returns the outcome of each record, and the page with the new spends.
    /// `known` must cover every transaction and state that the block names.
    pub(super) fn apply(
        &mut self,
        block: &Block,
        known: &mut KnownSpends,
    ) -> (Vec<Outcome>, Option<HistoryPage>) {
        let mut spends = Spends::default();
        let mut outcomes = Vec::new();
        for record in &block.records {
            if self.is_stale(record, block.number) {
                outcomes.push(Outcome::Stale);
                continue;
            }
            let is_time_confirmed = self.is_time_confirmed(record);
            let agrees = self.update_worker(record, block.number, is_time_confirmed);
            // The log's time may be far behind unless this record has just advanced it.
            let now = self.log_time().filter(|_| is_time_confirmed);
            let decide = |entry| decide(entry, record, now, known, &mut spends);
            let results = record.entries.iter().map(decide).collect();
            outcomes.push(Outcome::Applied { agrees, results });
        }
        let page = (!spends.transactions.is_empty()).then(|| {
            self.history = self.history.after(&spends);
            self.recent_digests
                .push_back(Base { block: block.number, digest: self.history.digest });
            let head = self.history;
            HistoryPage { head, spends }
        });
        self.position = Some((block.number, block.hash));
        self.last_key = block.last_key.map(|key| key.0).or(self.last_key);
        self.forget_before(block.number);
        (outcomes, page)
    }

    /// Returns whether the record's base precedes its worker's last record, the last jump in time or
    /// the maximum age.
    ///
    /// A worker has one record in flight at a time. A record that predates the worker's last one is
    /// therefore a copy or was abandoned, and must not take effect after a later response.
    fn is_stale(&self, record: &Record, block: u64) -> bool {
        let own_last = self.workers.get(&record.worker).map(|state| state.block);
        let oldest_base = block.saturating_sub(MAX_RECORD_AGE).max(self.last_time_jump);
        record.base.block < oldest_base.max(own_last.unwrap_or(0))
    }

    fn is_time_confirmed(&self, record: &Record) -> bool {
        let still_holds = |worker| {
            let state = self.workers.get(worker);
            state.is_some_and(|it| it.time.since(record.time) <= MAX_TIME_LAG)
        };
        !record.confirmed_by.is_empty() && record.confirmed_by.iter().all(still_holds)
    }

    /// Records a worker's time and digest. Returns whether the digest equals this replica's.
    fn update_worker(&mut self, record: &Record, block: u64, is_time_confirmed: bool) -> bool {
        let Record { base, time, .. } = *record;
        let previous = self.workers.get(&record.worker);
        // A clock that is set back can lower the log's time. A record in flight could then commit a
        // transaction that was refused as expired.
        let has_jumped = |it: &WorkerState| time < it.time || time.since(it.time) > MAX_TIME_STEP;
        if previous.is_none_or(has_jumped) {
            self.last_time_jump = block;
        }
        let agrees = self.digest_after(base.block) == base.digest;
        let agreement = match previous.map(|state| state.agreement) {
            _ if agrees => Agreement::UpTo(base.block),
            Some(earlier @ Agreement::DiffersSince(_)) => earlier,
            _ => Agreement::DiffersSince(base.block),
        };
        let confirmed_time = match is_time_confirmed {
            true => Some(time),
            // If all clocks were ahead and have been corrected, the log's time must follow them.
            false => previous.and_then(|state| state.confirmed_time.filter(|it| *it <= time)),
        };
        let state = WorkerState { block, time, confirmed_time, agreement };
        self.workers.insert(record.worker.clone(), state);
        agrees
    }

    fn digest_after(&self, block: u64) -> SecureHash {
        let change = self.recent_digests.iter().rfind(|change| change.block <= block);
        change.map_or(self.initial_digest, |change| change.digest)
    }

    /// Returns the latest time that two workers' clocks support. One fast clock cannot advance it.
    ///
    /// After one worker has refused a transaction as expired, this time has passed the window. A
    /// delayed record of another worker then cannot commit the transaction either.
    fn log_time(&self) -> Option<Timestamp> {
        let mut times = Vec::from_iter(self.workers.values().map(|state| state.time));
        times.sort_unstable();
        let second_highest = times.iter().rev().nth(1).copied();
        let confirmed = self.workers.values().map(|state| state.confirmed_time);
        confirmed.max().flatten().max(second_highest)
    }

    fn forget_before(&mut self, block: u64) {
        let oldest_base = block.saturating_sub(MAX_RECORD_AGE);
        while self.recent_digests.get(1).is_some_and(|it| it.block <= oldest_base) {
            self.recent_digests.pop_front();
        }
        // Keep a silent worker that disputes the digest, until two workers have confirmed it.
        let agreements = Vec::from_iter(self.workers.values().map(|state| state.agreement));
        let is_outvoted = |since| agreements.iter().filter(|it| it.covers(since)).count() >= 2;
        self.workers.retain(|_, state| {
            block.saturating_sub(state.block) <= WORKER_RETENTION
                || matches!(state.agreement, Agreement::DiffersSince(since) if !is_outvoted(since))
        });
    }

    /// Describes the divergence that keeps the worker `own` from signing, if there is one.
    ///
    /// The worker may sign if more workers share its digest than dispute it. The log keeps a wrong
    /// digest for ever, so without this vote no replica could ever pass that record again.
    pub(super) fn dispute(&self, own: &str) -> Option<String> {
        let others = || self.workers.iter().filter(|(name, _)| *name != own);
        let (names, blocks): (Vec<&str>, Vec<u64>) = others()
            .filter_map(|(name, state)| match state.agreement {
                Agreement::DiffersSince(block) => Some((name.as_str(), block)),
                Agreement::UpTo(_) => None,
            })
            .unzip();
        let disputed = *blocks.iter().max()?;
        let supporters = 1 + others().filter(|(_, it)| it.agreement.covers(disputed)).count();
        (supporters <= names.len()).then(|| {
            let names = names.join("; ");
            format!("its digest after block {disputed} differs from that of {names}")
        })
    }
}

fn decide(
    entry: &Entry,
    record: &Record,
    now: Option<Timestamp>,
    known: &mut KnownSpends,
    spends: &mut Spends,
) -> NotaryResult {
    let is_in_time = |window: TimeWindow| now.is_some_and(|now| window.contains(now));
    let may_commit = entry.is_valid && entry.window.is_none_or(is_in_time);
    let result = known.decide(entry.tx, &entry.inputs, &entry.references, may_commit);
    if result == NotaryResult::OutsideTimeWindow && entry.is_valid && now.is_none() {
        return NotaryResult::Undecided;
    }
    if result == NotaryResult::Committed
        && let Some(states) = known.record(entry.tx, &entry.inputs)
    {
        let states = states.into_iter().map(|state| (state, entry.tx));
        spends.states.extend(states);
        spends.transactions.push(NotarisedTransaction {
            tx: entry.tx,
            requester: entry.requester.clone(),
            request_signature: entry.request_signature.clone(),
            committed_at: record.time,
        });
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixture;

    /// Applies a heartbeat of `worker` in the next block.
    fn heartbeat(checkpoint: &mut Checkpoint, worker: &str, digest: SecureHash) {
        let block = checkpoint.block().unwrap_or(0);
        let record = Record {
            id: [0; 16],
            worker: worker.to_owned(),
            base: Base { block, digest },
            time: Timestamp::EPOCH,
            confirmed_by: Vec::new(),
            wants_reply: false,
            entries: Vec::new(),
        };
        let block =
            Block { number: block + 1, hash: [0; 32], records: vec![record], last_key: None };
        checkpoint.apply(&block, &mut KnownSpends::default());
    }

    #[test]
    fn disputing_worker_is_kept_until_it_is_outvoted() {
        for (running, is_disputed) in [(&["A"][..], true), (&["A", "B"], false)] {
            let mut checkpoint = Checkpoint::initial(HistoryHead::EMPTY);
            for removed in ["X", "Y"] {
                heartbeat(&mut checkpoint, removed, SecureHash::ALL_ONES);
            }
            for worker in running.iter().cycle().take(WORKER_RETENTION as usize + 1) {
                heartbeat(&mut checkpoint, worker, SecureHash::ZERO);
            }
            assert_eq!(checkpoint.dispute("A").is_some(), is_disputed);
        }
    }

    /// Returns a record without entries, whose time is in milliseconds.
    fn record(worker: &str, base: u64, millis: i64) -> Record {
        Record {
            worker: worker.to_owned(),
            base: Base { block: base, digest: SecureHash::ZERO },
            time: Timestamp::from_micros(millis * 1_000),
            confirmed_by: Vec::new(),
            entries: Vec::new(),
            ..fixture::record()
        }
    }

    fn apply(checkpoint: &mut Checkpoint, number: u64, record: Record) -> Outcome {
        let block = Block { number, hash: [0; 32], records: vec![record], last_key: None };
        checkpoint.apply(&block, &mut KnownSpends::default()).0.remove(0)
    }

    /// Returns the state after "A" has written block 1 and "B" block 2, both at time 0.
    fn two_workers() -> Checkpoint {
        let mut checkpoint = Checkpoint::initial(HistoryHead::EMPTY);
        heartbeat(&mut checkpoint, "A", SecureHash::ZERO);
        heartbeat(&mut checkpoint, "B", SecureHash::ZERO);
        checkpoint
    }

    #[test]
    fn record_in_flight_is_stale_after_a_jump_in_time_or_too_many_blocks() {
        for (case, other, block, is_stale) in [
            ("same time", record("B", 2, 0), 4, false),
            ("longest step", record("B", 2, 30_000), 4, false),
            ("jump", record("B", 2, 30_001), 4, true),
            ("step back", record("B", 2, -1), 4, true),
            ("new worker", record("C", 2, 0), 4, true),
            ("copy", record("A", 2, 0), 4, true),
            ("maximum age", record("B", 2, 0), 102, false),
            ("too old", record("B", 2, 0), 103, true),
        ] {
            let mut checkpoint = two_workers();
            apply(&mut checkpoint, 3, other);
            let outcome = apply(&mut checkpoint, block, record("A", 2, 0));
            assert_eq!(outcome == Outcome::Stale, is_stale, "{case}");
        }
    }

    /// Each letter is a heartbeat. The workers "X" and "Y" have another digest.
    #[test]
    fn dispute_ends_when_more_workers_have_shown_the_digest_since() {
        for (writers, is_disputed) in [
            ("AB", false),
            ("AX", true),
            ("AXA", true),
            ("ABX", true),
            ("AXB", false),
            ("AXBX", false),
            ("AXYB", true),
            ("AXYBC", false),
        ] {
            let mut checkpoint = Checkpoint::initial(HistoryHead::EMPTY);
            for worker in writers.chars() {
                let digest = if worker < 'X' { SecureHash::ZERO } else { SecureHash::ALL_ONES };
                heartbeat(&mut checkpoint, &worker.to_string(), digest);
            }
            assert_eq!(checkpoint.dispute("A").is_some(), is_disputed, "{writers}");
        }
    }
}

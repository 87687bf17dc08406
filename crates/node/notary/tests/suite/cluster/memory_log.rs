//! A [`Log`] in memory, with the faults of a network and an ordering service.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use quorate_identity::SecureHash;
use quorate_notary::cluster::{Log, LogBlock, LogError, LogPosition};
use quorate_runtime::Entropy;
use tokio::sync::watch;

/// Records with requests are longer than this, and heartbeats are shorter.
const MAX_HEARTBEAT_BYTES: usize = 256;

/// The faults that a test can switch on and off. The sets contain the numbers of workers.
#[derive(Default)]
pub(super) struct Faults {
    /// These workers can neither write nor read.
    pub(super) partitioned: BTreeSet<usize>,
    /// Every record is accepted, but held until [`MemoryLog::release`].
    pub(super) has_no_quorum: bool,
    /// The records with requests of these workers are held until [`MemoryLog::release`].
    pub(super) holding: BTreeSet<usize>,
    /// These workers receive blocks without records, and so diverge.
    pub(super) missing_records: BTreeSet<usize>,
    /// Chooses a few records to lose, reject, delay or duplicate.
    pub(super) random: Option<Entropy>,
    /// The blocks before this one cannot be read.
    pub(super) pruned_below: u64,
    /// The log reports this reason why no server delivers blocks.
    pub(super) read_problem: Option<String>,
}

#[derive(Default)]
struct Chain {
    blocks: Vec<LogBlock>,
    held: Vec<Vec<u8>>,
    /// Records that join the first block with at least this number.
    delayed: Vec<(u64, Vec<u8>)>,
    faults: Faults,
}

impl Chain {
    fn height(&self) -> u64 {
        self.blocks.len() as u64
    }

    fn add_block(&mut self, mut records: Vec<Vec<u8>>) -> u64 {
        let block = self.height();
        let due = self.delayed.extract_if(.., |(due, _)| *due <= block);
        records.splice(..0, due.map(|(_, record)| record));
        let previous = self.blocks.last().map_or([0; 32], |it| it.position.hash);
        let content = [previous.to_vec(), records.concat()].concat();
        let position = LogPosition {
            block,
            hash: *SecureHash::sha256(&content).as_bytes(),
            configuration: Arc::from(&b"configuration"[..]),
        };
        self.blocks.push(LogBlock { position, records });
        block
    }

    fn append(&mut self, worker: usize, record: Vec<u8>) -> Result<(), LogError> {
        let unavailable = Err(LogError::Unavailable("injected failure".to_owned()));
        let faults = &self.faults;
        if faults.partitioned.contains(&worker) {
            return unavailable;
        }
        let has_requests = record.len() > MAX_HEARTBEAT_BYTES;
        if faults.has_no_quorum || has_requests && faults.holding.contains(&worker) {
            self.held.push(record);
            return Ok(());
        }
        let Some(random) = &faults.random else {
            self.add_block(vec![record]);
            return Ok(());
        };
        // Most delays are short. Some exceed the age at which a record is stale.
        let longest = if random.below(4) == 0 { 150 } else { 5 };
        let later = (self.height() + random.below(longest), record.clone());
        match random.below(100) {
            // Lost.
            0 => {}
            1 => return unavailable,
            2 => {
                self.delayed.push(later);
                return unavailable;
            }
            3..8 => self.delayed.push(later),
            8..20 => {
                self.add_block(vec![record]);
                self.delayed.push(later);
            }
            _ => drop(self.add_block(vec![record])),
        }
        Ok(())
    }

    /// Returns what a worker receives next, or `None` if it has to wait.
    fn next(
        &self,
        worker: usize,
        after: Option<&LogPosition>,
    ) -> Option<Result<LogBlock, LogError>> {
        if self.faults.partitioned.contains(&worker) {
            return None;
        }
        let get = |block: u64| self.blocks.get(block as usize);
        if let Some(after) = after
            && get(after.block).is_none_or(|block| block.position != *after)
        {
            return Some(Err(LogError::Fork { block: after.block }));
        }
        let block = after.map_or(0, |after| after.block + 1);
        if block < self.faults.pruned_below {
            return Some(Err(LogError::Pruned { block }));
        }
        let mut block = get(block)?.clone();
        if self.faults.missing_records.contains(&worker) {
            block.records.retain(|it| it.len() <= MAX_HEARTBEAT_BYTES);
        }
        Some(Ok(block))
    }
}

/// The test's handle on the log.
#[derive(Clone)]
pub(super) struct MemoryLog(watch::Sender<Chain>);

impl MemoryLog {
    /// Creates a log with an empty block 0.
    pub(super) fn new() -> Self {
        let log = Self(watch::Sender::default());
        log.add_block(Vec::new());
        log
    }

    fn change<T>(&self, change: impl FnOnce(&mut Chain) -> T) -> T {
        let mut result = None;
        self.0.send_modify(|chain| result = Some(change(chain)));
        result.unwrap()
    }

    pub(super) fn connect(&self, worker: usize) -> Arc<dyn Log> {
        Arc::new(Connection { log: self.clone(), worker, known_height: AtomicU64::new(0) })
    }

    pub(super) fn set<T>(&self, change: impl FnOnce(&mut Faults) -> T) {
        self.change(|chain| drop(change(&mut chain.faults)));
    }

    /// Adds a block and returns its number.
    pub(super) fn add_block(&self, records: Vec<Vec<u8>>) -> u64 {
        self.change(|chain| chain.add_block(records))
    }

    /// Stops holding records, and adds the held ones as one block.
    pub(super) fn release(&self) {
        self.change(|chain| {
            chain.faults.has_no_quorum = false;
            chain.faults.holding.clear();
            let held = std::mem::take(&mut chain.held);
            chain.add_block(held);
        });
    }

    /// Discards the blocks from `height` on, as a restore of the orderers from a backup does.
    pub(super) fn truncate(&self, height: u64) {
        self.change(|chain| chain.blocks.truncate(height as usize));
    }

    pub(super) fn height(&self) -> u64 {
        self.0.borrow().height()
    }

    pub(super) fn is_holding_a_record(&self) -> bool {
        !self.0.borrow().held.is_empty()
    }

    /// Returns all ordered records.
    pub(super) fn records(&self) -> Vec<Vec<u8>> {
        let chain = self.0.borrow();
        let records = chain.blocks.iter().flat_map(|block| &block.records);
        records.cloned().collect()
    }
}

/// One worker's client of the log.
struct Connection {
    log: MemoryLog,
    worker: usize,
    known_height: AtomicU64,
}

impl Log for Connection {
    fn append(&self, record: Vec<u8>, _is_retry: bool) -> BoxFuture<'static, Result<(), LogError>> {
        let log = self.log.clone();
        let worker = self.worker;
        async move { log.change(|chain| chain.append(worker, record)) }.boxed()
    }

    fn follow(&self, after: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>> {
        let worker = self.worker;
        let start = Some((self.log.0.subscribe(), after));
        let blocks = stream::unfold(start, move |state| async move {
            let (mut chain, after) = state?;
            loop {
                let next = chain.borrow_and_update().next(worker, after.as_ref());
                if let Some(next) = next {
                    let position = next.as_ref().ok().map(|block| block.position.clone());
                    return Some((next, position.map(|position| (chain, Some(position)))));
                }
                chain.changed().await.ok()?;
            }
        });
        blocks.boxed()
    }

    fn height(&self) -> u64 {
        let chain = self.log.0.borrow();
        if !chain.faults.partitioned.contains(&self.worker) {
            self.known_height.store(chain.height(), Ordering::Relaxed);
        }
        self.known_height.load(Ordering::Relaxed)
    }

    fn read_problem(&self) -> Option<String> {
        self.log.0.borrow().faults.read_problem.clone()
    }
}

//! One worker's [`Shared`] state on a log that the test controls.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use quorate_identity::X500Name;
use quorate_runtime::tasks::{blocking, lock};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{HistoryHead, Options, Relevance, Store, migrate};
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::log::{Log, LogBlock, LogError, LogPosition};
use super::record::Record;
use super::replica::Checkpoint;
use super::samples;
use super::view::{Shared, WorkerContext, WorkerOptions};

/// A log that orders nothing by itself.
pub(super) struct ScriptedLog {
    pub(super) height: AtomicU64,
    pub(super) is_rejecting: AtomicBool,
    /// The blocks that a follower receives before the stream ends.
    pub(super) blocks: Mutex<Vec<LogBlock>>,
    /// Makes the stream wait for ever after its blocks, instead of ending.
    pub(super) stays_open: AtomicBool,
    appended: mpsc::UnboundedSender<(Vec<u8>, bool)>,
}

impl Log for ScriptedLog {
    fn append(&self, record: Vec<u8>, is_retry: bool) -> BoxFuture<'static, Result<(), LogError>> {
        self.appended.send((record, is_retry)).unwrap();
        let result = match self.is_rejecting.load(Ordering::Relaxed) {
            true => Err(LogError::Unavailable("no leader".to_owned())),
            false => Ok(()),
        };
        future::ready(result).boxed()
    }

    fn follow(&self, _: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>> {
        let blocks = stream::iter(lock(&self.blocks).clone()).map(Ok);
        match self.stays_open.load(Ordering::Relaxed) {
            true => blocks.chain(stream::pending()).boxed(),
            false => blocks.boxed(),
        }
    }

    fn height(&self) -> u64 {
        self.height.load(Ordering::Relaxed)
    }
}

pub(super) struct Fixture {
    pub(super) shared: Arc<Shared>,
    pub(super) log: Arc<ScriptedLog>,
    /// The records that the worker has submitted, each with its `is_retry` flag.
    pub(super) appended: mpsc::UnboundedReceiver<(Vec<u8>, bool)>,
    pub(super) tasks: Tasks,
    _directory: TempDir,
}

impl Fixture {
    /// Returns a worker with an empty database and a clock that stands still. No task of it runs.
    pub(super) async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", directory.path().join("node.db").display());
        let store = Store::connect(Options::new(url.parse().unwrap()), Vec::new()).await.unwrap();
        migrate::execute(&store).await.unwrap();
        let holder = Holder::this_process("node", "/opt/notary");
        let fence = Candidate::new(&store, "node", holder, Policy::Always).acquire().await.unwrap();
        let (writer, service) = store.writer(fence, Relevance::default());
        let tasks = Tasks::new("");
        tasks.spawn("writer", async move { drop(service.run().await) });
        let (sender, appended) = mpsc::unbounded_channel();
        let log = Arc::new(ScriptedLog {
            height: AtomicU64::new(1),
            is_rejecting: AtomicBool::new(false),
            blocks: Mutex::default(),
            stays_open: AtomicBool::new(false),
            appended: sender,
        });
        let options = WorkerOptions {
            name: X500Name::new("Worker", "Osaka", "JP").unwrap(),
            base_directory: directory.path().to_owned(),
            keys: samples::keys(),
            initial_digest: None,
            skip_unreadable_blocks: BTreeSet::new(),
        };
        let context = WorkerContext {
            log: log.clone(),
            store,
            writer,
            clock: Clock::manual(record().time.as_micros()).0,
            entropy: Entropy::seeded(1),
            metrics: Metrics::new(),
        };
        let shared = Arc::new(Shared::new(options, context));
        Self { shared, log, appended, tasks, _directory: directory }
    }

    /// Returns a worker that has applied block 0 and signs. Its database cannot be used, because it
    /// is opened on a temporary runtime, where a paused clock does not expire its timeouts.
    pub(super) async fn serving() -> Self {
        let open = || tokio::runtime::Runtime::new().unwrap().block_on(Self::new());
        let fixture = blocking("fixture", open).await.unwrap();
        fixture.shared.update(|view| {
            view.block = Some(0);
            view.history = Some(HistoryHead::EMPTY);
            view.is_digest_confirmed = true;
        });
        fixture
    }
}

/// Returns a record of the worker "B" that is based on block 0. Its entry has no time window.
pub(super) fn record() -> Record {
    samples::record("B", &Checkpoint::initial(HistoryHead::EMPTY))
}

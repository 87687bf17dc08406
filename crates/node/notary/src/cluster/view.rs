//! What a worker's follower and proposer share: its settings, services, metrics and [`View`]. The
//! worker's status follows from the view.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use prometheus::{IntCounter, IntGauge};
use quorate_identity::{SecureHash, X500Name};
use quorate_runtime::tasks::lock;
use quorate_runtime::{Clock, Entropy, Metrics};
use quorate_storage::{HistoryHead, Store, Writer};
use tokio::sync::watch;

use super::clock_check::{CLOCK_TOLERANCE, ClockCheck, Reading};
use super::index::Index;
use super::log::Log;
use super::record::{Base, Record, RecordId, RecordKeys};
use super::replica::{MAX_RECORD_AGE, Outcome};

/// A worker that is more blocks behind writes nothing, because its records would be stale.
const MAX_LAG: u64 = MAX_RECORD_AGE / 2;

/// The maximum number of members that a status names.
const MAX_LISTED_MEMBERS: usize = 50;

/// The settings of a notary worker.
pub struct WorkerOptions {
    /// The worker's legal name, which must be unique in the cluster.
    pub name: X500Name,
    /// The directory in which the worker keeps its [index](super::INDEX_DIRECTORY).
    pub base_directory: PathBuf,
    /// The keys that encrypt records.
    pub keys: RecordKeys,
    /// The digest of the spends that precede the log, if the notary was migrated from a database.
    /// The worker then starts only from a snapshot that includes them.
    pub initial_digest: Option<SecureHash>,
    /// The blocks whose unreadable records are skipped. All workers need the same list.
    pub skip_unreadable_blocks: BTreeSet<u64>,
}

/// The services that a notary worker uses.
pub struct WorkerContext {
    /// The log that the workers share.
    pub log: Arc<dyn Log>,
    /// The worker's own database.
    pub store: Store,
    /// The writer of that database.
    pub writer: Writer,
    /// The clock with which the worker stamps its records.
    pub clock: Clock,
    /// The source of record ids.
    pub entropy: Entropy,
    /// The registry for the worker's metrics.
    pub metrics: Metrics,
}

/// What a notary worker has applied, and whether it signs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerStatus {
    /// Why the worker signs nothing, or `None` if it signs.
    pub not_serving: Option<NotServing>,
    /// The last block that the worker has applied.
    pub block: Option<u64>,
    /// The number of blocks in the log, as far as known.
    pub log_height: u64,
    /// The length and running digest of the worker's history of spends.
    pub history: HistoryHead,
    /// False while the history counts as empty: while it has only cancellations, or while no page
    /// follows a migration's snapshot.
    pub has_notarised: bool,
    /// Why the worker declines transactions with time windows, if it does.
    pub clock_problem: Option<String>,
}

/// The reason why a notary worker signs nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotServing {
    /// The worker is behind the log.
    #[error("the worker is catching up with the channel")]
    CatchingUp,
    /// No other worker has shown the same digest since this worker started.
    #[error("no other worker has confirmed this worker's digest yet; start a second worker")]
    Unconfirmed,
    /// The worker's records are not being ordered.
    #[error("the ordering service is unreachable or has no quorum: {0}")]
    NoQuorum(String),
    /// The worker's own database has failed. The worker keeps retrying.
    #[error("the worker cannot use its database: {0}")]
    Database(String),
    /// The worker is opening its index, which reads all of its files.
    #[error("the worker is checking its index of spent states")]
    CheckingIndex,
    /// The worker is adding pages of its history to its index.
    #[error("the worker is indexing its spent states: {done} of {total} pages")]
    Indexing {
        /// The number of pages in the index.
        done: u64,
        /// The number of pages in the history.
        total: u64,
    },
    /// The worker's index is slow or has failed. After a failure, the worker rebuilds it.
    #[error("the worker cannot use its index: {0}")]
    Index(String),
    /// Other workers have recorded other spends.
    #[error(
        "the worker has diverged: {0}; compare `quorate notary status` on all workers, and wipe \
         the database of the worker that differs"
    )]
    Diverged(String),
    /// A member of the network holds proof of a longer history than the channel has.
    #[error(
        "the channel has lost spent states: a member's witness shows {required} history pages, but \
         the channel has {found}; unless a worker has diverged, stop all workers and bring back the \
         orderers' latest data"
    )]
    LostSpends {
        /// The number of pages that a worker is known to have had, without accepted losses.
        required: u64,
        /// The number of pages that this worker has.
        found: u64,
    },
    /// The history is empty, and the members have not been asked for earlier signatures yet.
    #[error("the worker is asking the members whether the notary's key has signed before")]
    AskingMembers,
    /// The history is empty, and only these members could show that the key is not new.
    #[error(
        "nothing shows that the notary's key is new, and these members have not responded: {}; \
         start them, and give them this worker's node info. After a migration, correct \
         notary.ordering.initialDigest instead. Only if the key has never signed, list them in \
         notary.ordering.skipSilentMembers",
        list_members(.0)
    )]
    SilentMembers(Vec<X500Name>),
    /// The history is empty, and every member is skipped, unknown or a notary's node.
    #[error(
        "nothing shows that the notary's key is new, and no member that could hold its \
         transactions has responded; exchange node infos with all members, and start them"
    )]
    NoResponse,
    /// This member holds a transaction that the notary has signed, and the history lacks it.
    #[error(
        "the notary's key has signed before: {0} holds such a transaction, but the channel lacks \
         its spends; after a migration, correct notary.ordering.initialDigest and restore the \
         snapshot, and otherwise bring back the orderers' latest data"
    )]
    SignedBefore(X500Name),
    /// The worker has stopped following the log, until an operator fixes the cause and restarts it.
    #[error("the worker has halted: {0}")]
    Halted(String),
    /// The worker is shutting down.
    #[error("the worker is stopping")]
    Stopping,
}

fn list_members(members: &[X500Name]) -> String {
    let listed = members.iter().take(MAX_LISTED_MEMBERS).map(|name| format!("\"{name}\""));
    let text = listed.collect::<Vec<_>>().join(", ");
    match members.len().saturating_sub(MAX_LISTED_MEMBERS) {
        0 => text,
        rest => format!("{text} and {rest} more"),
    }
}

/// The record whose outcome the proposer awaits.
pub(super) struct Pending {
    pub(super) id: RecordId,
    /// When the first copy was sent.
    pub(super) sent: Reading,
    pub(super) outcome: Option<Outcome>,
}

/// The length that the history must reach before the worker signs.
#[derive(Clone, Copy, Default)]
struct RequiredHistory {
    pages: u64,
    /// The log's height when the requirement was made. An intact log has the pages below it.
    height: u64,
}

/// What a worker has learnt from the log since it loaded its database.
#[derive(Default)]
pub(super) struct View {
    /// Why the follower is not running.
    pub(super) failure: Option<NotServing>,
    /// The last applied block and the history after it. The history is `None` until it is loaded.
    pub(super) block: Option<u64>,
    pub(super) history: Option<HistoryHead>,
    pub(super) has_notarised: bool,
    /// The log's height when it first became known. The worker writes nothing before it has applied
    /// these blocks. With a wrong key, it therefore halts before its record could halt the others.
    pub(super) start_height: u64,
    /// Why no server delivers blocks.
    pub(super) read_problem: Option<String>,
    /// The block of this worker's first applied record since it loaded its database.
    pub(super) first_own_block: Option<u64>,
    /// Whether another worker has since shown the same digest. Until then, a worker that has lost
    /// its database cannot know that the log has not lost blocks too.
    pub(super) is_digest_confirmed: bool,
    /// How the worker's digest differs from that of others, unless it has outvoted them.
    pub(super) dispute: Option<String>,
    /// Why the last record was not ordered in time.
    pub(super) append_failure: Option<String>,
    /// The block of another worker's record that wants a reply and has none yet.
    pub(super) reply_wanted: Option<u64>,
    pub(super) pending: Option<Pending>,
    pub(super) clock: ClockCheck,
    /// Whether a time window was declined since the clock was last confirmed.
    pub(super) has_clock_problem: bool,
}

impl View {
    /// Handles a record with this worker's name. Only a copy of the pending record matters.
    pub(super) fn on_own_record(&mut self, block: u64, record: &Record, outcome: Outcome) {
        let Some(pending) = self.pending.as_mut().filter(|it| it.id == record.id) else {
            return;
        };
        if outcome == Outcome::Stale {
            // A stale duplicate must not replace the outcome of the applied copy.
            pending.outcome.get_or_insert(outcome);
            return;
        }
        pending.outcome = Some(outcome);
        self.first_own_block.get_or_insert(block);
        self.reply_wanted.take_if(|asked| *asked <= record.base.block);
        if record.wants_reply {
            self.clock.on_probe(block, pending.sent);
        }
    }

    /// Handles another worker's record, which can confirm this worker's digest and clock.
    pub(super) fn on_other_record(
        &mut self,
        block: u64,
        record: &Record,
        outcome: &Outcome,
        now: Reading,
    ) {
        let Outcome::Applied { agrees, .. } = *outcome else {
            return;
        };
        let base = record.base.block;
        self.is_digest_confirmed |= agrees && self.first_own_block.is_some_and(|own| own <= base);
        self.clock.on_record(&record.worker, base, record.time, now);
        self.has_clock_problem &= !self.clock.is_confirmed(now);
        if record.wants_reply {
            self.reply_wanted = Some(block);
        }
    }

    /// Returns the base for a new record, or the reason why the worker must not write one.
    pub(super) fn base(&self, height: u64) -> Result<Base, NotServing> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        if self.start_height == 0 {
            let cause = self.read_problem.as_deref().unwrap_or("no orderer has responded");
            return Err(NotServing::NoQuorum(cause.to_owned()));
        }
        let needed = self.start_height.max(height.saturating_sub(MAX_LAG)) - 1;
        match (self.block, self.history) {
            (Some(block), Some(HistoryHead { digest, .. })) if block >= needed => {
                Ok(Base { block, digest })
            }
            _ => Err(NotServing::CatchingUp),
        }
    }

    fn status(&self, height: u64, required: RequiredHistory) -> WorkerStatus {
        let history = self.history.unwrap_or(HistoryHead::EMPTY);
        let missing_pages = || match self.block < required.height.checked_sub(1) {
            true => NotServing::CatchingUp,
            false => NotServing::LostSpends { required: required.pages, found: history.pages },
        };
        let not_serving = self
            .base(height)
            .err()
            .or_else(|| self.dispute.clone().map(NotServing::Diverged))
            .or_else(|| self.read_problem.clone().map(NotServing::NoQuorum))
            .or_else(|| self.append_failure.clone().map(NotServing::NoQuorum))
            .or_else(|| (!self.is_digest_confirmed).then_some(NotServing::Unconfirmed))
            .or_else(|| (history.pages < required.pages).then(missing_pages));
        WorkerStatus {
            not_serving,
            block: self.block,
            log_height: height,
            history,
            has_notarised: self.has_notarised,
            clock_problem: self.has_clock_problem.then(|| {
                format!(
                    "no other running worker has a clock within {CLOCK_TOLERANCE:?} of this \
                     worker's; synchronise the clocks"
                )
            }),
        }
    }
}

pub(super) struct WorkerMetrics {
    lag: IntGauge,
    applied: IntGauge,
    serving: IntGauge,
    clock_problem: IntGauge,
    pub(super) resends: IntCounter,
    pub(super) stale: IntCounter,
}

impl WorkerMetrics {
    fn new(metrics: &Metrics) -> Self {
        Self {
            lag: metrics.gauge(
                "quorate_notary_log_lag_blocks",
                "Blocks of the ordering channel that this worker has not applied yet.",
            ),
            applied: metrics.gauge(
                "quorate_notary_log_applied_block",
                "The number of the last block that this worker has applied.",
            ),
            serving: metrics.gauge(
                "quorate_notary_serving",
                "1 if this worker of a notary cluster signs, otherwise 0.",
            ),
            clock_problem: metrics.gauge(
                "quorate_notary_clock_problem",
                "1 if this worker declines time windows because no other confirms its clock.",
            ),
            resends: metrics.counter(
                "quorate_notary_log_resends_total",
                "Records that this worker sent again because they were not ordered in time.",
            ),
            stale: metrics.counter(
                "quorate_notary_log_stale_records_total",
                "Duplicate or delayed records that this worker has skipped.",
            ),
        }
    }
}

/// A worker's settings, services and current view.
pub(super) struct Shared {
    pub(super) options: WorkerOptions,
    /// `options.name`, as it appears in records.
    pub(super) name: String,
    pub(super) context: WorkerContext,
    pub(super) metrics: WorkerMetrics,
    /// Outlives a reset of the view.
    required: Mutex<RequiredHistory>,
    /// Why the worker must not sign with an empty history. Outlives a reset of the view too.
    empty_history: Mutex<Option<NotServing>>,
    /// Why the worker must not sign with any history.
    refusal: Mutex<Option<NotServing>>,
    /// The index, while it has every decision that the view shows.
    pub(super) index: Mutex<Option<Index>>,
    view: watch::Sender<View>,
    status: watch::Sender<WorkerStatus>,
}

impl Shared {
    pub(super) fn new(options: WorkerOptions, context: WorkerContext) -> Self {
        Self {
            name: options.name.to_string(),
            metrics: WorkerMetrics::new(&context.metrics),
            options,
            context,
            required: Mutex::default(),
            empty_history: Mutex::default(),
            refusal: Mutex::default(),
            index: Mutex::default(),
            view: watch::Sender::default(),
            status: watch::Sender::new(View::default().status(0, RequiredHistory::default())),
        }
    }

    pub(super) fn view(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    pub(super) fn status(&self) -> watch::Receiver<WorkerStatus> {
        self.status.subscribe()
    }

    pub(super) fn check_serving(&self) -> Result<(), NotServing> {
        self.status.borrow().not_serving.clone().map_or(Ok(()), Err)
    }

    /// Withdraws the index from its readers, and closes it.
    pub(super) async fn close_index(&self) {
        let index = lock(&self.index).take();
        if let Some(index) = index {
            index.close().await;
        }
    }

    pub(super) fn now(&self) -> Reading {
        Reading::now(&self.context.clock)
    }

    pub(super) fn require_pages(&self, pages: u64) {
        self.update(|_| {
            let mut required = lock(&self.required);
            if pages > required.pages {
                let height = self.context.log.height();
                *required = RequiredHistory { pages, height };
            }
        });
    }

    pub(super) fn refuse_empty_history(&self, reason: Option<NotServing>) {
        self.update(|_| *lock(&self.empty_history) = reason);
    }

    pub(super) fn refuse(&self, reason: NotServing) {
        self.update(|_| *lock(&self.refusal) = Some(reason));
    }

    /// Changes the view, and publishes the resulting status.
    pub(super) fn update(&self, change: impl FnOnce(&mut View)) {
        self.view.send_modify(|view| {
            change(view);
            let height = self.context.log.height();
            if view.start_height == 0 {
                view.start_height = height;
            }
            view.read_problem = self.context.log.read_problem();
            let required = *lock(&self.required);
            let mut status = view.status(height, required);
            status.has_notarised &= Some(status.history.digest) != self.options.initial_digest;
            if status.not_serving.is_none() && !status.has_notarised {
                status.not_serving = lock(&self.empty_history).clone();
            }
            status.not_serving = status.not_serving.or_else(|| lock(&self.refusal).clone());
            self.publish(status);
        });
    }

    fn publish(&self, status: WorkerStatus) {
        let applied = status.block.map_or(0, |block| block.saturating_add(1));
        let lag = status.log_height.saturating_sub(applied);
        self.metrics.lag.set(lag as i64);
        self.metrics.applied.set(status.block.unwrap_or(0) as i64);
        self.metrics.serving.set(status.not_serving.is_none().into());
        self.metrics.clock_problem.set(status.clock_problem.is_some().into());
        self.status.send_if_modified(|old| {
            let kind = |it: &WorkerStatus| it.not_serving.as_ref().map(std::mem::discriminant);
            if kind(old) != kind(&status) {
                log_change(&status);
            }
            if let (None, Some(problem)) = (&old.clock_problem, &status.clock_problem) {
                tracing::warn!(problem, "declining transactions with time windows");
            }
            std::mem::replace(old, status) != *old
        });
    }
}

fn log_change(status: &WorkerStatus) {
    const STOPPED: &str = "the notary worker is not signing";
    let block = status.block;
    match &status.not_serving {
        None => tracing::info!(block, "the notary worker is signing"),
        Some(
            reason @ (NotServing::CatchingUp
            | NotServing::CheckingIndex
            | NotServing::Indexing { .. }
            | NotServing::Unconfirmed
            | NotServing::AskingMembers
            | NotServing::Stopping),
        ) => {
            tracing::info!(block, %reason, "{STOPPED}");
        }
        Some(
            reason @ (NotServing::NoQuorum(_)
            | NotServing::Database(_)
            | NotServing::Index(_)
            | NotServing::SilentMembers(_)
            | NotServing::NoResponse),
        ) => {
            tracing::warn!(block, %reason, "{STOPPED}");
        }
        Some(reason) => tracing::error!(block, %reason, "{STOPPED}"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use quorate_testkit::assert_contains;
    use quorate_testkit::log_capture::LogCapture;

    use super::*;
    use crate::cluster::fixture::{Fixture, record};

    #[test]
    fn lagging_worker_does_not_report_lost_spends() {
        let reason = |block| {
            let view = View {
                block: Some(block),
                history: Some(HistoryHead::EMPTY),
                start_height: 1,
                is_digest_confirmed: true,
                ..View::default()
            };
            let pages = 1;
            let height = 10;
            view.status(height, RequiredHistory { pages, height }).not_serving
        };
        assert_eq!(reason(8), Some(NotServing::CatchingUp));
        let required = 1;
        let found = 0;
        assert_eq!(reason(9), Some(NotServing::LostSpends { required, found }));
    }

    #[test]
    fn worker_writes_only_near_the_end_of_the_log() {
        for (start_height, height, first_block) in [(10, 10, 9), (10, 60, 9), (10, 200, 149)] {
            let history = Some(HistoryHead::EMPTY);
            let base = |block| {
                let view = View { block: Some(block), history, start_height, ..View::default() };
                view.base(height).map(|base| base.block)
            };
            assert_eq!(base(first_block - 1), Err(NotServing::CatchingUp));
            assert_eq!(base(first_block), Ok(first_block));
        }
    }

    #[test]
    fn only_an_equal_digest_after_the_first_own_record_confirms_the_worker() {
        let applied = |agrees| Outcome::Applied { agrees, results: Vec::new() };
        for (first_own_block, outcome, is_confirmed) in [
            (Some(0), applied(true), true),
            (Some(0), applied(false), false),
            (Some(0), Outcome::Stale, false),
            (Some(1), applied(true), false),
            (None, applied(true), false),
        ] {
            let mut view = View { first_own_block, ..View::default() };
            view.on_other_record(2, &record(), &outcome, Reading::now(&Clock::manual(0).0));
            assert_eq!(view.is_digest_confirmed, is_confirmed, "{first_own_block:?} {outcome:?}");
        }
    }

    #[tokio::test]
    async fn only_a_larger_requirement_replaces_the_required_pages() {
        let fixture = Fixture::serving().await;
        let shared = &fixture.shared;
        shared.require_pages(2);
        fixture.log.height.store(5, Ordering::Relaxed);
        for pages in [2, 1] {
            shared.require_pages(pages);
            let lost = NotServing::LostSpends { required: 2, found: 0 };
            assert_eq!(shared.check_serving(), Err(lost));
        }
        shared.require_pages(3);
        assert_eq!(shared.check_serving(), Err(NotServing::CatchingUp));
        shared.update(|view| view.history = Some(HistoryHead { pages: 3, ..HistoryHead::EMPTY }));
        assert_eq!(shared.check_serving(), Ok(()));
    }

    #[tokio::test]
    async fn only_changes_of_status_are_published_and_logged() {
        let fixture = Fixture::serving().await;
        let logs = LogCapture::start(|event| event.target().starts_with("quorate_notary"));
        let mut status = fixture.shared.status();
        for (failure, line) in [
            (Some(NotServing::CatchingUp), "INFO the notary worker is not signing"),
            (Some(NotServing::NoResponse), "WARN the notary worker is not signing"),
            (Some(NotServing::Halted(String::new())), "ERROR the notary worker is not signing"),
            (None, "INFO the notary worker is signing"),
        ] {
            fixture.shared.update(|view| view.failure = failure);
            assert!(status.has_changed().unwrap());
            assert_contains(&logs.take().concat(), line);
            status.mark_unchanged();
            fixture.shared.update(|_| {});
            assert!(!status.has_changed().unwrap());
            assert!(logs.take().is_empty());
        }
    }
}

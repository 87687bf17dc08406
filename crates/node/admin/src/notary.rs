//! The operator's commands for a notary's database of spent states: [`initialise`], [`recover`],
//! [`resume`], [`migrate()`] and [`retire()`].
//!
//! They run in the command's own process, and work alike on a notary's own database and on one that
//! workers share. A recovery quarantines the database and rebuilds the spent states from the signed
//! transactions that members hold. It cannot know that the result is complete, so the quarantine
//! stays until the operator resumes the notary. Start reading at [`recover`].

mod collect;
pub mod migrate;
mod report;
mod retire;
pub mod snapshot;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quorate_identity::X500Name;
use quorate_ledger::{NotarisationRequest, StateRef};
use quorate_node::NodeError;
use quorate_node::restore::{
    check_marks, finish, finish_with, former_members, is_reset, reset_once, unasked_members,
    under_quarantine,
};
use quorate_node::seal::check_not_migrated;
use quorate_node::{NodeOptions, OfflineNode, RecoveryError, SpentStates};
use quorate_node_network::notary_evidence;
use quorate_node_network::peer_queries::{PendingQueries, QueryRouter};
pub use quorate_notary::cluster::{IndexError, SpentReader, find_spent_state};
use quorate_storage::lease::{self, Candidate, Policy};
use quorate_storage::{
    CommitError, NotaryRepair, Operation, Relevance, SignedSpends, Store, UnitOfWork, Writer,
};

use self::collect::{Collector, MAX_CONCURRENT_MEMBERS};
pub use self::migrate::{MigrationError, migrate};
pub use self::report::{MemberReport, RecoveryReport};
use self::report::{STARTED_SETTING, member_setting};
pub use self::retire::{RetirementError, RetirementOptions, retire};

/// The lease under which the commands write to spent states without being the node's active
/// instance. A second command takes it from the first.
const COMMAND_LEASE: &str = "notary command";

/// The poll interval of [`serve`]. It is short, because a waiting instance needs the P2P port.
const RESUME_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The default time for which one run pages through one member. A hostile member could send slow or
/// empty pages without end.
pub const DEFAULT_MEMBER_TIMEOUT: Duration = Duration::from_secs(600);

const QUARANTINE_REASON: &str = "the notary is being recovered, and signs again only after \
     `quorate notary resume`";

/// The reason why a command for a notary's database failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotaryCommandError {
    /// The node's configuration has no `notary` section.
    #[error("this node is not a notary: its node.conf has no notary section")]
    NotANotary,
    /// The node is a worker of a notary cluster, whose spent states come from the ordering channel.
    #[error(
        "this command does not apply to a worker of a notary cluster (notary.ordering), which \
         rebuilds its spent states from the ordering channel; start the worker, and check it with \
         `quorate notary status`. If the channel was pruned, run `quorate notary snapshot \
         restore` first"
    )]
    ClusterWorker,
    /// The database is already bound to the notary's key.
    #[error("the database is already initialised for this notary; start the notary")]
    AlreadyInitialised,
    /// The notary's key has served with another database, or with a later state of this one.
    #[error(
        "this notary has served before ({evidence}), so a new database would allow double spends; \
         restore the latest copy of its database, if any, and run `quorate notary recover`"
    )]
    ServedBefore {
        /// What shows that the notary has served.
        evidence: String,
    },
    /// There is no recovery to conclude.
    #[error("no recovery has been started on this node; run `quorate notary recover` first")]
    NoRecovery,
    /// There is no recovery to respond to.
    #[error("the notary is not quarantined; run `quorate notary recover` on another worker first")]
    NotQuarantined,
    /// The recovery has a flaw that the operator has not accepted.
    #[error(
        "the notary stays quarantined, because {}",
        .0.objections(.1).join(", and ")
    )]
    NotAccepted(Box<RecoveryReport>, Acceptance),
    /// A worker's history or its temporary index cannot be read.
    #[error(transparent)]
    Index(IndexError),
    /// The node cannot be opened, its lease is held, or its database failed.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
}

impl From<NodeError> for NotaryCommandError {
    fn from(error: NodeError) -> Self {
        Self::Recovery(error.into())
    }
}

impl From<quorate_storage::Error> for NotaryCommandError {
    fn from(error: quorate_storage::Error) -> Self {
        Self::Recovery(error.into())
    }
}

impl From<IndexError> for NotaryCommandError {
    fn from(error: IndexError) -> Self {
        match error {
            IndexError::Store(error) => error.into(),
            error => Self::Index(error),
        }
    }
}

impl From<CommitError> for NotaryCommandError {
    fn from(error: CommitError) -> Self {
        Self::Recovery(error.into())
    }
}

type Result<T> = std::result::Result<T, NotaryCommandError>;

/// The flaws of a recovery with which the operator lets the notary resume.
#[derive(Debug, Clone, Copy, Default)]
pub struct Acceptance {
    /// Some members have not returned all their transactions, so spends may be missing.
    pub missing_members: bool,
    /// The notary has signed two spends of a state.
    pub double_spends: bool,
}

/// Binds the database of spent states to the key of a notary that has never signed. Returns the
/// members that could not confirm this. They are not asked if `is_new_key`, which the caller may
/// set only if it has just generated the key.
///
/// # Errors
/// Returns [`NotaryCommandError::AlreadyInitialised`] or [`NotaryCommandError::ServedBefore`], or
/// an error of the database.
pub async fn initialise(options: NodeOptions, is_new_key: bool) -> Result<Vec<MemberReport>> {
    with_notary(options, async |node, spent| {
        match spent.store.verify().await {
            Err(quorate_storage::Error::Quarantined { reason }) => {
                return Err(NotaryCommandError::ServedBefore { evidence: reason });
            }
            verified => verified?,
        }
        if spent.is_bound().await? {
            return Err(NotaryCommandError::AlreadyInitialised);
        }
        let collector = Collector::new(node, spent, None, DEFAULT_MEMBER_TIMEOUT, &|_| {});
        let asked = without_other_workers(node, spent).into_iter().chain(former_members(node));
        let asked = asked.filter(|_| !is_new_key);
        let asked = futures::stream::iter(asked).map(MemberReport::new);
        let searches = asked.map(|member| collector.search(member));
        let mut searches = std::pin::pin!(searches.buffer_unordered(MAX_CONCURRENT_MEMBERS));
        let mut silent = Vec::new();
        while let Some(member) = searches.next().await.transpose()? {
            if member.transactions > 0 {
                let evidence = format!("{} holds transactions that it signed", member.name);
                return Err(NotaryCommandError::ServedBefore { evidence });
            }
            if !member.is_complete() {
                silent.push(member);
            }
        }
        with_command_writer(node, spent.store, async |writer| {
            fail::fail_point!("notary_init::before_binding");
            writer.commit(spent.binding()).await?;
            fail::fail_point!("notary_init::after_binding");
            Ok(silent)
        })
        .await
    })
    .await
}

/// Quarantines the notary, resets its sessions, and records as spent the inputs of every
/// transaction that a member holds with the notary's signature. A `dry_run` writes nothing.
/// `on_progress` receives the estimated share of the work that is done, from 0 to 1, and `pending`
/// shows which members the recovery is waiting for. A member is asked for no further page after
/// `member_timeout`.
///
/// A repeated call continues with the members that have not returned everything, and asks the
/// others again for signatures that arrived late. The notary stays quarantined until [`resume`].
///
/// # Errors
/// Returns an error if this node's instance is active, or if a database fails. A member that does
/// not respond is part of the report, and not an error.
pub async fn recover(
    mut options: NodeOptions,
    dry_run: bool,
    member_timeout: Duration,
    on_progress: &dyn Fn(f64),
    pending: &PendingQueries,
) -> Result<RecoveryReport> {
    let configuration = &mut options.configuration;
    let notary = configuration.notary.as_mut();
    let shared = notary.and_then(|notary| notary.shared_database.as_mut());
    for database in shared.into_iter().chain([&mut configuration.database]) {
        database.run_migration &= !dry_run;
    }
    with_notary(options, async |node, spent| {
        node.peers().track(pending);
        let unasked = unasked_members(node, spent.store).await?;
        let names = members(node, spent);
        if dry_run {
            let members = names.into_iter().map(MemberReport::new).collect();
            let collector = Collector::new(node, spent, None, member_timeout, on_progress);
            let members = collector.collect(members).await?;
            return Ok(RecoveryReport::new(spent.store, members, unasked).await?);
        }
        under_quarantine(node, QUARANTINE_REASON, async |own| {
            spent.store.quarantine(QUARANTINE_REASON).await?;
            if has_stale_progress(spent.store).await? {
                let forget = async |writer: Writer| {
                    writer.commit(forget_progress(spent.store).await?).await?;
                    Ok(())
                };
                with_command_writer(node, spent.store, forget).await?;
            }
            reset_once(node, &own).await?;
            with_spent_writer(node, spent, &own, async |writer, is_own| {
                if spent.store.setting(STARTED_SETTING).await?.is_none() {
                    let mut unit = spent.binding();
                    // `reset_once` has already recorded the restore in the node's own database.
                    unit.operation = (!is_own).then_some(Operation::RecordRestore);
                    unit.settings.push((STARTED_SETTING.to_owned(), Some(String::new())));
                    fail::fail_point!("notary_recovery::before_start");
                    writer.commit(unit).await?;
                    fail::fail_point!("notary_recovery::after_start");
                }
                let mut members = MemberReport::load(spent.store, names).await?;
                let complete = members.iter_mut().filter(|member| member.is_complete());
                complete.for_each(MemberReport::restart);
                let collector =
                    Collector::new(node, spent, Some(&writer), member_timeout, on_progress);
                let members = collector.collect(members).await?;
                Ok(RecoveryReport::new(spent.store, members, unasked).await?)
            })
            .await
        })
        .await
    })
    .await
}

/// Returns this worker's transactions to the recovery on another worker, until the notary resumes.
/// A quarantined instance cannot do that, because it has closed its ports.
///
/// # Errors
/// Returns [`NotaryCommandError::NotQuarantined`], or an error of the database.
pub async fn serve(options: NodeOptions) -> Result<()> {
    with_notary(options, async |node, spent| {
        if spent.store.quarantine_status().await?.is_none() {
            return Err(NotaryCommandError::NotQuarantined);
        }
        let mut router = QueryRouter::new();
        let store = node.prepared.store.covered();
        notary_evidence::serve(&mut router, &store, None, &node.prepared.network);
        node.serve(router);
        while spent.store.quarantine_status().await?.is_some() {
            tokio::time::sleep(RESUME_POLL_INTERVAL).await;
        }
        Ok(())
    })
    .await
}

/// Asks all members again from the start, ends the recovery that [`recover`] started on this node,
/// and lifts the quarantine. Waiting instances and workers then take over by themselves. Returns
/// the result of the recovery. `member_timeout` and `on_progress` are as for [`recover`].
///
/// # Errors
/// Returns [`NotaryCommandError::NotAccepted`] if the recovery has a flaw that `accepted` does not
/// cover, and [`NotaryCommandError::NoRecovery`] if none was started.
pub async fn resume(
    options: NodeOptions,
    accepted: Acceptance,
    member_timeout: Duration,
    on_progress: &dyn Fn(f64),
) -> Result<RecoveryReport> {
    with_notary(options, async |node, spent| {
        check_marks(node).await?;
        let is_started = spent.store.setting(STARTED_SETTING).await?.is_some();
        let is_stale = has_stale_progress(spent.store).await?;
        if !is_started || is_stale || !is_reset(&node.prepared.store).await? {
            return Err(NotaryCommandError::NoRecovery);
        }
        under_quarantine(node, QUARANTINE_REASON, async |own| {
            // The writer comes first. It stops a recovery that is running on another worker.
            with_spent_writer(node, spent, &own, async |writer, is_own| {
                let unasked = unasked_members(node, spent.store).await?;
                let mut members = MemberReport::load(spent.store, members(node, spent)).await?;
                // The database may be a copy from an earlier recovery, so its progress proves nothing.
                members.iter_mut().for_each(MemberReport::restart);
                let collector =
                    Collector::new(node, spent, Some(&writer), member_timeout, on_progress);
                let members = collector.collect(members).await?;
                let report = RecoveryReport::new(spent.store, members, unasked).await?;
                if !report.objections(&accepted).is_empty() {
                    return Err(NotaryCommandError::NotAccepted(Box::new(report), accepted));
                }
                // A missing member may hold an overridden transaction with its signature.
                if report.overridden > 0
                    && report.unasked.is_empty()
                    && report.members.iter().all(MemberReport::is_complete)
                {
                    release_overridden(&writer).await?;
                }
                restore_cut_offs(node, &writer).await?;
                let mut end = forget_progress(spent.store).await?;
                // Whichever commit lifts the quarantine of the spent states must come last.
                if is_own {
                    finish_with(node, &own, end).await?;
                } else {
                    finish(node, &own).await?;
                    end.operation = Some(Operation::LiftQuarantine);
                    fail::fail_point!("notary_recovery::before_resuming_workers");
                    writer.commit(end).await?;
                    fail::fail_point!("notary_recovery::after_resuming_workers");
                }
                Ok(report)
            })
            .await
        })
        .await
    })
    .await
}

/// Spends the marker of every known key succession. The worker that serves first may know fewer.
async fn restore_cut_offs(node: &OfflineNode, writer: &Writer) -> Result<()> {
    let known = node.prepared.network.borrow().key_successions().count();
    if known == 0 {
        return Ok(());
    }
    let spend = |count| {
        (NotarisationRequest::for_cut_off(count).tx(), vec![StateRef::cut_off_marker(count)])
    };
    let repair = NotaryRepair::Import(SignedSpends {
        member: node.prepared.configuration.my_legal_name.clone(),
        is_proof: false,
        spends: (0..known).map(spend).collect(),
        cancelled: Vec::new(),
    });
    writer.commit(UnitOfWork::of(Operation::RepairNotary(repair))).await?;
    Ok(())
}

/// Returns whether the database is a copy that was made during an earlier recovery. The members
/// that had responded by then may have spent more states since.
async fn has_stale_progress(store: &Store) -> Result<bool> {
    Ok(store.setting(STARTED_SETTING).await?.is_some() && store.has_unrecorded_rollback().await?)
}

/// Returns the changes that delete the progress of a recovery.
async fn forget_progress(store: &Store) -> Result<UnitOfWork> {
    let mut unit = UnitOfWork::setting(STARTED_SETTING, None);
    let stored = MemberReport::stored(store).await?.into_keys();
    unit.settings.extend(stored.map(|name| (member_setting(&name), None)));
    Ok(unit)
}

/// Frees the other inputs of overridden transactions, which the notary will never sign.
async fn release_overridden(writer: &Writer) -> Result<()> {
    for first_byte in 0..=u8::MAX {
        let repair = NotaryRepair::ReleaseOverridden(first_byte);
        writer.commit(UnitOfWork::of(Operation::RepairNotary(repair))).await?;
    }
    Ok(())
}

/// Returns the nodes that a recovery asks, including this one. The other workers store the members'
/// transactions only if the notary is validating, and respond through [`serve`].
fn members(node: &OfflineNode, spent: &SpentStates<'_>) -> Vec<X500Name> {
    let network = Arc::clone(&node.prepared.network.borrow());
    let notary = spent.notary.party();
    if network.notaries().iter().any(|it| it.identity == notary && it.validating) {
        return network.member_names().into_iter().cloned().collect();
    }
    without_other_workers(node, spent)
}

/// Returns all nodes except the notary's other workers.
fn without_other_workers(node: &OfflineNode, spent: &SpentStates<'_>) -> Vec<X500Name> {
    let network = Arc::clone(&node.prepared.network.borrow());
    let own = &node.prepared.configuration.my_legal_name;
    let names = network.member_names().into_iter();
    let is_other_worker =
        |name: &X500Name| name != own && network.can_act_for(name, spent.notary.name());
    names.filter(|name| !is_other_worker(name)).cloned().collect()
}

/// Opens the notary's node, runs `work`, and closes the node's connections.
async fn with_notary<T>(
    options: NodeOptions,
    work: impl AsyncFnOnce(&OfflineNode, &SpentStates<'_>) -> Result<T>,
) -> Result<T> {
    if options.configuration.notary.is_none() {
        return Err(NotaryCommandError::NotANotary);
    }
    if options.configuration.notary_ordering().is_some() {
        return Err(NotaryCommandError::ClusterWorker);
    }
    check_not_migrated(&options.configuration)?;
    let node = Box::pin(OfflineNode::open(options)).await?;
    let spent = node.prepared.spent_states();
    let spent = spent.ok_or(NotaryCommandError::NotANotary)?;
    let result = match spent.check_not_replica().await {
        Ok(()) => Box::pin(work(&node, &spent)).await,
        Err(error) => Err(error.into()),
    };
    node.close().await;
    spent.store.close().await;
    node.prepared.store.close().await;
    result
}

/// Runs `work` with a writer for the spent states. Its second argument is true if they are in the
/// node's own database, whose writer is `own`. Call this only after [`reset_once`].
async fn with_spent_writer<T>(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    own: &Writer,
    work: impl AsyncFnOnce(Writer, bool) -> Result<T>,
) -> Result<T> {
    // The shared database may be the worker's own under another URL. The reset gave that one an
    // incarnation that no other database has.
    if spent.store.incarnation().await? == node.prepared.store.incarnation().await? {
        return Box::pin(work(own.clone(), true)).await;
    }
    with_command_writer(node, spent.store, async |writer| work(writer, false).await).await
}

/// Runs `work` with a writer under [`COMMAND_LEASE`] that ignores the quarantine.
async fn with_command_writer<T>(
    node: &OfflineNode,
    store: &Store,
    work: impl AsyncFnOnce(Writer) -> Result<T>,
) -> Result<T> {
    let mut candidate = Candidate::new(store, COMMAND_LEASE, node.holder.clone(), Policy::Always);
    let fence = candidate.acquire().await?;
    let (writer, service) = store.recovery_writer(fence.clone(), Relevance::default());
    // The writer service exits when the writer is dropped.
    let (result, _) = tokio::join!(Box::pin(work(writer)), Box::pin(service.run()));
    let released = lease::release(store, &fence).await;
    let value = result?;
    released?;
    Ok(value)
}

//! `quorate notary retire`: compares a notary's database with the members, stops the notary for ever,
//! and then exports its final history.
//!
//! The order matters. A transaction that the database has lost, or that the notary signed after the
//! export, would become invalid.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use quorate_identity::{SigningError, X500Name};
use quorate_ledger::notary_history::{Exporter, Index, PAGE_ENTRIES};
use quorate_ledger::vault::VaultQuery;
use quorate_node::restore::{unasked_members, with_lease};
use quorate_node::seal::{RETIRED_FILE, SealFile};
use quorate_node::{NodeOptions, OfflineNode, RecoveryError, SpentStates};
use quorate_node_network::notary_history::{Export, HistoryError, write_part};
use quorate_node_network::notary_queries::IsOpen;
use quorate_node_network::witness::KeepRetirement;
use quorate_notary::cluster::snapshot::{OnProgress, SnapshotError, complete_checkpoint};
use quorate_notary::cluster::{IndexError, SpentReader};
use quorate_runtime::tasks::{TaskFailure, blocking, error_chain};
use quorate_storage::Error as StoreError;

use super::collect::{Collector, MAX_CONCURRENT_MEMBERS};
use super::migrate::{MigrationError, check_closed, check_sealable, is_sealed, seal};
use super::report::STARTED_SETTING;
use super::{MemberReport, NotaryCommandError, members, without_other_workers};

/// How long another node has to respond to a single query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

const RECOVERY_REMEDY: &str =
    "stop the notary, run `quorate notary recover` and `quorate notary resume`, and start it again";
const SEALED_REMEDY: &str = "restore the notary's base directory and database as they were before \
    the retirement, give it the current network map, set notary.closed = true, run `quorate notary \
    recover` and `quorate notary resume`, start it, and retire it again";
const WORKER_REMEDY: &str = "start a worker that has not retired with notary.closed = true, wait \
    until it has caught up, and export its history";

/// The risks with which the operator lets a notary retire, and how long it asks the members.
#[derive(Debug, Clone, Copy)]
pub struct RetirementOptions {
    /// The notary's own node has states, which are lost.
    pub abandon_vault: bool,
    /// Some members have not confirmed that the database has all their transactions.
    pub accept_missing_members: bool,
    /// Members hold signed transactions that the database lacks, and these become invalid.
    pub stolen_key: bool,
    /// The time after which a member is asked for no further page.
    pub member_timeout: Duration,
}

/// The reason why a notary's final history was not exported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RetirementError {
    /// The node's configuration has no `notary` section.
    #[error("this node is not a notary: its node.conf has no notary section")]
    NotANotary,
    /// The database lacks the transactions that the cluster has committed since the migration.
    #[error("a cluster has continued this notary; run the command on the cluster's workers")]
    Migrated,
    /// The notary's node owns states, and would be unable to spend them.
    #[error(
        "a retired notary's node never starts again, but its vault has unconsumed states; \
         transfer them to another node first, or pass --abandon-vault"
    )]
    VaultNotEmpty,
    /// The database has lost commits, or the key is stolen. Holds the members' reports.
    #[error(
        "members hold transactions with this notary's signature that its database lacks, and a \
         retirement would invalidate them. If a thief has signed them, pass --stolen-key. \
         Otherwise {remedy}:\n{members}"
    )]
    MissingTransactions {
        /// One line for each such member.
        members: String,
        /// How to complete the database.
        remedy: &'static str,
    },
    /// Members did not return all their transactions. Holds one line for each.
    #[error(
        "members have not confirmed that the database has all their transactions, and a retirement \
         would invalidate any that it has lost; try again when they are running, or pass \
         --accept-missing-members:\n{0}"
    )]
    MissingMembers(String),
    /// A peer's witness has quarantined the database. Either it was restored, or the key is stolen.
    #[error(
        "a member's witness has quarantined the database. If it was restored, finish `quorate \
         notary recover` and `quorate notary resume` first. If a thief has the notary's key, do \
         NOT recover, because that would import the forgeries; pass --stolen-key"
    )]
    Disputed,
    /// The database has the transactions that members returned, which may include forgeries.
    #[error(
        "`quorate notary recover` has started, and may have imported forgeries; restore a copy of \
         the database from just before it, or finish the recovery"
    )]
    RecoveryStarted,
    /// The notary has stopped, but these members have no retirement witness.
    #[error(
        "the notary is stopped, but members have not stored its retirement, so they would still \
         use a copy of it; run the command again, or pass --accept-missing-members: {0}"
    )]
    NotAnnounced(String),
    /// Another worker of the cluster may still sign.
    #[error(
        "the worker {0} is still open, and what it signs would become invalid; stop all workers first"
    )]
    OpenWorker(Box<X500Name>),
    /// The members cannot be compared with the database.
    #[error(transparent)]
    Comparison(#[from] NotaryCommandError),
    /// A file or directory cannot be written.
    #[error("cannot write {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The database notary cannot be sealed.
    #[error(transparent)]
    Seal(#[from] MigrationError),
    /// The worker's replica is incomplete or disputed.
    #[error("this worker's history cannot be used; check that this is its real base directory")]
    Replica(#[from] SnapshotError),
    /// The spent states cannot be read.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The node cannot be opened, or the cluster's worker is running.
    #[error(transparent)]
    Node(#[from] RecoveryError),
    /// The database has failed or is quarantined.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The HSM has failed.
    #[error("cannot sign the final history; remove the cause and run the command again")]
    Signing(#[from] SigningError),
    /// The history cannot be written.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// Signing panicked.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

type Result<T> = std::result::Result<T, RetirementError>;

/// Permanently stops an active database notary or a stopped worker of a cluster, and writes its
/// final history to the directory `output`. A repeated call exports the same transactions.
///
/// # Errors
/// Returns an error if the database may lack commits, or for a risk that is not `accepted`. The
/// notary is then unchanged. After an I/O error, the notary may be stopped without an export.
pub async fn retire(
    options: NodeOptions,
    output: &Path,
    accepted: RetirementOptions,
    progress: OnProgress<'_>,
) -> Result<Export> {
    let node = Box::pin(OfflineNode::open(options)).await.map_err(RecoveryError::from)?;
    let spent = node.prepared.spent_states().ok_or(RetirementError::NotANotary)?;
    let result = Box::pin(async {
        let cause = spent.store.quarantine_cause().await?;
        let is_disputed = cause == Some(quorate_storage::QuarantineCause::Witness)
            && node.prepared.configuration.notary_ordering().is_none();
        if !is_disputed {
            check_closed(&node, &spent).await?;
        } else if !accepted.stolen_key {
            return Err(RetirementError::Disputed);
        }
        let unconsumed = VaultQuery::default();
        let vault = node.prepared.store.vault_query(&unconsumed).await?;
        if !accepted.abandon_vault && !vault.states.is_empty() {
            return Err(RetirementError::VaultNotEmpty);
        }
        Export::prepare(output)
            .and_then(|()| tempfile::tempfile_in(output))
            .map_err(|error| RetirementError::Write(output.to_owned(), error))?;
        // The map may grow from now on, so the comparison asks at least these members.
        let members = node.prepared.network.borrow().member_names().into_iter().cloned().collect();
        let seal_file = SealFile::of(&node.prepared.configuration.base_directory);
        let mut index = match node.prepared.configuration.notary_ordering() {
            Some(_) => retire_worker(&node, &spent, output, accepted, progress).await?,
            None if seal_file.digest().is_some() => return Err(RetirementError::Migrated),
            None if is_disputed => {
                retire_disputed(&node, &spent, output, accepted, progress).await?
            }
            None => retire_database(&node, &spent, output, accepted, progress).await?,
        };
        index.members = members;
        Export::finish(output, &index).map_err(RetirementError::from)
    })
    .await;
    node.close().await;
    spent.store.close().await;
    node.prepared.store.close().await;
    result
}

async fn retire_database(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    output: &Path,
    accepted: RetirementOptions,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let seal_file = SealFile::of(&node.prepared.configuration.base_directory);
    let was_sealed = is_sealed(spent).await?;
    if !was_sealed {
        check_sealable(node, spent, &seal_file).await?;
    }
    // The seal stops the other workers.
    let (asked, remedy) = match was_sealed {
        true => (without_other_workers(node, spent), SEALED_REMEDY),
        false => (members(node, spent), RECOVERY_REMEDY),
    };
    let reader = SpentReader::in_tables(spent.store);
    compare_with_members(node, spent, &reader, asked, accepted, remedy, progress).await?;
    if !was_sealed {
        seal(node, spent).await?;
    }
    create_seal_file(&seal_file)?;
    announce(node, spent, accepted).await?;
    let index = write_pages(spent, &reader, output, progress).await?;
    // A failover of the database may have lost commits meanwhile.
    if !is_sealed(spent).await? {
        return Err(StoreError::NotaryNotSealed.into());
    }
    Ok(index)
}

/// Exports a database that a thief's witness has quarantined. It cannot be sealed, but it commits
/// nothing, and the seal file prevents its recovery.
async fn retire_disputed(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    output: &Path,
    accepted: RetirementOptions,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let seal_file = SealFile::of(&node.prepared.configuration.base_directory);
    if !spent.is_bound().await.map_err(RecoveryError::from)? {
        // An emptied database, whose history would invalidate every transaction.
        return Err(RetirementError::Disputed);
    }
    if spent.store.setting(STARTED_SETTING).await?.is_some() {
        return Err(RetirementError::RecoveryStarted);
    }
    let members = without_other_workers(node, spent);
    let reader = SpentReader::in_tables(spent.store);
    compare_with_members(node, spent, &reader, members, accepted, RECOVERY_REMEDY, progress)
        .await?;
    create_seal_file(&seal_file)?;
    announce(node, spent, accepted).await?;
    write_pages(spent, &reader, output, progress).await
}

fn create_seal_file(file: &SealFile) -> Result<()> {
    file.create().map_err(|error| RetirementError::Write(file.path().to_owned(), error))
}

/// Leaves a retirement witness with the members.
async fn announce(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    accepted: RetirementOptions,
) -> Result<()> {
    let key = spent.notary.key().clone();
    let query = &blocking("sign a retirement", move || KeepRetirement::sign(&key)).await??;
    let mut members = without_other_workers(node, spent);
    members.retain(|member| *member != node.prepared.configuration.my_legal_name);
    let send = async |member: X500Name| {
        let stored = node.peers().ask(&member, query.clone(), QUERY_TIMEOUT).await;
        stored.err().map(|error| format!("{member}: {}", error_chain(&error)))
    };
    let results = futures::stream::iter(members).map(send).buffered(MAX_CONCURRENT_MEMBERS);
    let failures = Vec::from_iter(results.collect::<Vec<_>>().await.into_iter().flatten());
    if !failures.is_empty() && !accepted.accept_missing_members {
        return Err(RetirementError::NotAnnounced(failures.join("; ")));
    }
    Ok(())
}

/// A worker signs only what it has stored, so its history covers all of its own signatures.
async fn retire_worker(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    output: &Path,
    accepted: RetirementOptions,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let configuration = &node.prepared.configuration;
    with_lease(node, None, async |_writer| {
        spent.store.verify().await?;
        complete_checkpoint(&spent.store.notary_replica().await?, &configuration.my_legal_name)?;
        let marker = configuration.base_directory.join(RETIRED_FILE);
        // A repeated export is checked too, because another worker may have signed meanwhile.
        check_no_open_worker(node, spent).await?;
        let members = without_other_workers(node, spent);
        let reader =
            SpentReader::open(spent.store, &configuration.base_directory, progress).await?;
        compare_with_members(node, spent, &reader, members, accepted, WORKER_REMEDY, progress)
            .await?;
        let written = quorate_node_network::map::files::write_public(&marker, &[]);
        written.map_err(|error| RetirementError::Write(marker, error))?;
        announce(node, spent, accepted).await?;
        let mut index = write_pages(spent, &reader, output, progress).await?;
        reader.close().await;
        let workers = node.prepared.network.borrow().serving_nodes(spent.notary.name());
        index.cluster = Some(Exporter { worker: configuration.my_legal_name.clone(), workers });
        spent.store.verify().await?;
        Ok::<_, RetirementError>(index)
    })
    .await
}

async fn check_no_open_worker(node: &OfflineNode, spent: &SpentStates<'_>) -> Result<()> {
    let mut workers = node.prepared.network.borrow().serving_nodes(spent.notary.name());
    workers.retain(|worker| *worker != node.prepared.configuration.my_legal_name);
    let asking = workers.iter().map(|worker| node.peers().ask(worker, IsOpen, QUERY_TIMEOUT));
    let responses = futures::future::join_all(asking).await;
    match workers.into_iter().zip(responses).find(|(_, is_open)| matches!(is_open, Ok(true))) {
        Some((worker, _)) => Err(RetirementError::OpenWorker(Box::new(worker))),
        None => Ok(()),
    }
}

/// Fails if the database may have lost a transaction without detecting it.
async fn compare_with_members(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    reader: &SpentReader,
    names: Vec<X500Name>,
    accepted: RetirementOptions,
    remedy: &'static str,
    progress: OnProgress<'_>,
) -> Result<()> {
    let on_progress = |done: f64| progress("Asking the members (%)", (done * 100.0) as u64, 100);
    let collector = Collector::new(node, spent, None, accepted.member_timeout, &on_progress);
    let collector = collector.with_reader(reader.clone());
    let mut reports = collector.collect(names.into_iter().map(MemberReport::new).collect()).await?;
    reports.sort_by(|a, b| a.name.cmp(&b.name));
    let describe = |is_listed: fn(&MemberReport) -> bool| {
        Vec::from_iter(reports.iter().filter(|it| is_listed(it)).map(|it| format!("  {it}")))
    };
    let ahead = describe(|member| member.missing > 0);
    if !ahead.is_empty() && !accepted.stolen_key {
        return Err(RetirementError::MissingTransactions { members: ahead.join("\n"), remedy });
    }
    let mut silent = describe(|member| !member.is_complete());
    let unasked = unasked_members(node, spent.store).await?;
    silent.extend(unasked.iter().map(|members| format!("  NOT ASKED: {members}")));
    if !silent.is_empty() && !accepted.accept_missing_members {
        return Err(RetirementError::MissingMembers(silent.join("\n")));
    }
    Ok(())
}

async fn write_pages(
    spent: &SpentStates<'_>,
    reader: &SpentReader,
    output: &Path,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let mut index = Index::new(spent.notary.party());
    let mut after = None;
    loop {
        progress("Exporting the final history (transactions)", index.transactions, 0);
        let ids = reader.notarised_after(after, PAGE_ENTRIES).await?;
        let Some(last) = ids.last() else { break };
        after = Some(*last);
        let key = spent.notary.key().clone();
        index = write_page(index, output, move |index| Ok(index.push(&key, &ids)?)).await?;
    }
    let mut after = None;
    let mut done = 0;
    loop {
        progress("Exporting the final history (spent states)", done, 0);
        let states = reader.spent_states(after, PAGE_ENTRIES).await?;
        let Some(last) = states.last() else { return Ok(index) };
        after = Some(last.state);
        done += states.len() as u64;
        let spends = Vec::from_iter(states.iter().map(|it| (it.state, it.consumed_by)));
        index = write_page(index, output, move |index| Ok(index.push_spent(&spends))).await?;
    }
}

/// Writes the page that `push` adds to the index.
async fn write_page(
    mut index: Index,
    output: &Path,
    push: impl FnOnce(&mut Index) -> Result<Vec<u8>> + Send + 'static,
) -> Result<Index> {
    let output = output.to_owned();
    let append = move || -> Result<Index> {
        write_part(&output, &push(&mut index)?)?;
        Ok(index)
    };
    blocking("export a notary history", append).await?
}

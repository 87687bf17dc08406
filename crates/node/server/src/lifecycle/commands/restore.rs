//! The steps that all recovery commands share, and `quorate node recover --no-fetch`.
//!
//! A command runs its work in [`under_quarantine`], calls [`reset_once`] first and [`finish`] last.
//! If it is interrupted, the database stays quarantined until the command is run again. Recovery is
//! never automatic: if the node was started on an old copy by mistake, peers must keep their
//! messages until the latest copy is back. The exception is a worker of a notary cluster, whose
//! database holds nothing that the channel and the clients cannot supply again (`cluster_worker`).
//!
//! Every recovery changes the database's incarnation, starts new queue epochs and ends the
//! unfinished flows, so no flow resumes from a state that it may already have left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{
    Checkpoint, Envelope, FlowOutcome, FlowStatus, PartitionSet, SessionMessage, StepCommit,
};
use quorate_identity::{PartyName, X500Name};
use quorate_node_config::{DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL};
use quorate_node_flow_runner::deposits::repair::all_workers;
use quorate_node_flow_runner::dispatch::is_notarisation;
use quorate_node_keys::succession;
use quorate_node_network::unrecorded_signatures::UnrecordedSignatures;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Policy};
use quorate_storage::{
    CommitError, Fence, Operation, QuarantineCause, Relevance, Store, UnitOfWork, Writer,
};
use tokio::time::Instant;

use super::departures::Departures;
use super::findings::Findings;
use super::offline::{OfflineNode, check_listen_address, open_with_apps};
use crate::error::NodeError;
use crate::lifecycle::instance::{Node, NodeOptions};
use crate::lifecycle::prepared::{LEASE_RESOURCE, PreparedNode};
use crate::short_names::known_names;

/// The number of flows or inbox messages per query and per commit.
const PAGE_SIZE: u32 = 1_000;

/// How long the network map service may take to list a node under its new key.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an instance may take to notice a quarantine and close its P2P port.
const PORT_TIMEOUT: Duration = Duration::from_secs(30);

/// The database setting that is present from the reset until the recovery has finished.
const RESET_SETTING: &str = "recoveryReset";

/// The reason in the result of each flow that a recovery ends.
const ENDED_MESSAGE: &str = "the node's database was restored to an earlier point, and the flow \
     may have continued after that point";

/// The error sent to peers whose session requests are dropped after a database restore.
const RESTORED_MESSAGE: &str = "the node was restored from a backup and does not know whether it \
     has already responded to this session";

/// The health warning after `quorate node recover --no-fetch`.
const NOT_FETCHED: &str = "the vault lacks all transactions since the backup, until `quorate node \
     recover --take-over --fetch-only` has run";

/// An error that prevents a node's database from being recovered.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// An organisation name in the options does not identify one member.
    #[error(transparent)]
    UnresolvedName(#[from] quorate_identity::ResolveError),
    /// An instance of the node, or another recovery command, holds the lease.
    #[error(
        "{holder} is the active instance of this node, or was until recently; stop it and \
         try again, at the latest in {expires_in:.0?}"
    )]
    LeaseHeld {
        /// The name of the node instance that holds the lease and is therefore active.
        holder: String,
        /// The time until the lease expires unless its holder renews it.
        expires_in: Duration,
    },
    /// The database holds a notary's spent states, so an old copy would allow double spends.
    #[error(
        "this database holds the spent states of a notary, so an old copy would allow double \
         spends; restore the latest available copy and run `quorate notary recover`"
    )]
    Notary,
    /// The operator asked only to fetch transactions, but the database needs a full recovery.
    #[error(
        "the database is quarantined, so its flows and sessions must be reset; run `quorate \
         node recover` without --fetch-only"
    )]
    NotReset,
    /// An automatic recovery has found no loss of commits to recover from.
    #[error("the database is no longer quarantined because of lost commits")]
    NotNeeded,
    /// An automatic recovery would follow one whose result the operator has not checked.
    #[error(
        "the previous recovery is not acknowledged, so the node does not recover by itself again; find \
         out why the database keeps losing commits, and run `quorate node recover` by hand, because a \
         quarantined database accepts no acknowledgement"
    )]
    Unacknowledged,
    /// The node's key store and the network's key successions do not match.
    #[error(
        "the network's key successions do not match this node's identity keys; ask the network's \
         operator to sign and publish certificates/key-succession.request, or use the node's \
         latest certificates directory"
    )]
    KeySuccession,
    /// The network map service has not listed the node under its new key.
    #[error(
        "cannot publish the node info with the new identity key; see the log, and try again. If \
         the node was revoked again, first run `quorate keys replace`"
    )]
    NotListed,
    /// A recovery cannot keep its temporary files.
    #[error("cannot use temporary files; set TMPDIR to a writable directory with free space")]
    TemporaryDirectory(#[source] std::io::Error),
    /// The node's keys, network map or database cannot be opened.
    #[error(transparent)]
    Open(#[from] NodeError),
    /// The database cannot be read.
    #[error("cannot use the database")]
    Store(#[from] quorate_storage::Error),
    /// A write to the database failed.
    #[error("cannot write to the database")]
    Commit(#[from] CommitError),
}

/// Makes a database that was restored from a backup usable again, without fetching what it has
/// lost. Ends all unfinished flows, resets all sessions and lifts the quarantine. Returns the
/// number of flows that it ended.
///
/// # Errors
/// Returns a [`RecoveryError`] if the node is running, if the database holds a notary's spent
/// states, or if the database fails.
pub async fn mark_restored(options: NodeOptions) -> Result<u64, RecoveryError> {
    let node = open_unless_notary(options).await?.connect().await?;
    node.close().await;
    let reason = "`quorate node recover --no-fetch` has not finished";
    let marked = under_quarantine(&node, reason, async |writer| {
        let ended = reset_once(&node, &writer).await?;
        let mut findings = Findings::load(&node.prepared.store).await?;
        findings.warning = Some(match findings.warning {
            None => NOT_FETCHED.to_owned(),
            Some(earlier) if earlier.starts_with(NOT_FETCHED) => earlier,
            Some(earlier) => format!("{NOT_FETCHED}; {earlier}"),
        });
        let has_workers = !all_workers(&node.prepared.network.borrow()).is_empty();
        if has_workers && node.prepared.configuration.notary.is_none() {
            findings.unread_since.get_or_insert(node.prepared.store.recording_time().await?);
        }
        finish_with(&node, &writer, findings.into_unit()).await?;
        Ok(ended)
    });
    let result = marked.await;
    node.prepared.store.close().await;
    result
}

/// Opens a node whose own database holds no spent states, other than a notary cluster's replica.
pub async fn open_unless_notary(options: NodeOptions) -> Result<UnconnectedNode, RecoveryError> {
    let configuration = &options.configuration;
    if configuration.holds_spent_states(&configuration.database.store_options()) {
        return Err(RecoveryError::Notary);
    }
    let messaging = options.tasks.child("offline");
    let node = Box::pin(open_with_apps(options)).await?;
    // Two different URLs can name the same database.
    let replica = node.prepared.store.notary_replica().await?;
    let is_worker = node.prepared.configuration.notary_ordering().is_some();
    if replica.has_database_spends || (replica.head.pages > 0 && !is_worker) {
        return Err(RecoveryError::Notary);
    }
    // Without its own key successions, a recovery would trust what the thief has signed.
    let known = node.prepared.network.borrow().key_successions().clone();
    if !succession::is_granted(&node.prepared.keys, &known) {
        return Err(RecoveryError::KeySuccession);
    }
    Ok(UnconnectedNode { node: Box::new(node), messaging })
}

/// A node that a command has opened without affecting the running instances.
pub struct UnconnectedNode {
    node: Box<Node>,
    messaging: Tasks,
}

impl UnconnectedNode {
    /// Returns the node's configuration, keys and database.
    pub fn prepared(&self) -> &PreparedNode {
        &self.node.prepared
    }

    /// Starts the peer connections.
    pub async fn connect(self) -> Result<OfflineNode, RecoveryError> {
        Ok(Box::pin(OfflineNode::connect(*self.node, self.messaging, true, Duration::ZERO)).await?)
    }

    /// Quarantines the database for `reason`, so that running instances release the lease and the P2P
    /// port, and then connects. Behind a firewall, a command reaches no member without that port.
    ///
    /// This stops the node, so call it after every check that can refuse the command.
    pub async fn take_over(self, reason: &str) -> Result<OfflineNode, RecoveryError> {
        let prepared = self.prepared();
        check_listen_address(prepared)?;
        // The reason of a rollback must come first, because it requires a reset.
        check_marks_of(prepared).await?;
        prepared.store.quarantine(reason).await?;
        Ok(Box::pin(OfflineNode::connect(*self.node, self.messaging, true, PORT_TIMEOUT)).await?)
    }
}

/// Publishes the node info of a node that has replaced its identity key, unless the network map lists
/// the node. Members respond only to listed nodes, and the quarantine keeps an instance from publishing.
pub async fn rejoin(node: &OfflineNode) -> Result<(), RecoveryError> {
    let PreparedNode { map_service, keys, network, .. } = &node.prepared;
    let Some(service) = map_service.as_ref().filter(|_| !keys.replaced().is_empty()) else {
        return Ok(());
    };
    let listed =
        tokio::time::timeout(REJOIN_TIMEOUT, service.publish_until_listed(network.clone()));
    listed.await.map_err(|_| RecoveryError::NotListed)
}

/// Takes the lease of the node's own database, quarantines the database for `reason`, and runs
/// `work` with a writer that ignores the quarantine. Releases the lease afterwards. The quarantine
/// stays unless `work` calls [`finish`]. A database that was already quarantined, or that lacks the
/// commit in the high-water mark, keeps that reason.
pub async fn under_quarantine<T, E: From<RecoveryError>>(
    node: &OfflineNode,
    reason: &str,
    work: impl AsyncFnOnce(Writer) -> Result<T, E>,
) -> Result<T, E> {
    with_lease(node, Some(reason), work).await
}

/// Like [`under_quarantine`], but only for a database that is quarantined because it has
/// [lost commits](QuarantineCause::LostCommits).
pub async fn after_loss_of_commits<T, E: From<RecoveryError>>(
    node: &OfflineNode,
    work: impl AsyncFnOnce(Writer) -> Result<T, E>,
) -> Result<T, E> {
    hold_lease(node, Quarantine::LossOfCommits, work).await
}

/// The quarantine under which a command works.
#[derive(Clone, Copy)]
enum Quarantine<'a> {
    None,
    /// The command sets it with this reason.
    Own(&'a str),
    /// It must still exist when the command has the lease.
    LossOfCommits,
}

/// Takes the lease of the node's own database, runs `work` with a writer, and releases the lease.
///
/// With a `quarantine_reason`, this is [`under_quarantine`]. Without one, it sets no quarantine,
/// and the writer cannot commit to a quarantined database.
pub async fn with_lease<T, E: From<RecoveryError>>(
    node: &OfflineNode,
    quarantine_reason: Option<&str>,
    work: impl AsyncFnOnce(Writer) -> Result<T, E>,
) -> Result<T, E> {
    hold_lease(node, quarantine_reason.map_or(Quarantine::None, Quarantine::Own), work).await
}

async fn hold_lease<T, E: From<RecoveryError>>(
    node: &OfflineNode,
    quarantine: Quarantine<'_>,
    work: impl AsyncFnOnce(Writer) -> Result<T, E>,
) -> Result<T, E> {
    let store = &node.prepared.store;
    let exclusion = &node.prepared.configuration.mutual_exclusion;
    // A node without mutual exclusion also renews its lease, so a running one is still detected.
    let (update_interval, wait_interval) = if exclusion.enabled {
        (exclusion.update_interval, exclusion.wait_interval)
    } else {
        (DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL)
    };
    let policy = Policy::Exclusive { update_interval, wait_interval };
    let candidate = Candidate::new(store, LEASE_RESOURCE, node.holder.clone(), policy);
    // This comes first, because an emptied database that has a lease looks like another node's.
    check_marks(node).await?;
    let fence = acquire(store, candidate, wait_interval).await?;
    let writing = async {
        match quarantine {
            Quarantine::None => {}
            Quarantine::Own(reason) => {
                store.quarantine(reason).await.map_err(RecoveryError::from)?
            }
            Quarantine::LossOfCommits => {
                let cause = store.quarantine_cause().await.map_err(RecoveryError::from)?;
                if cause != Some(QuarantineCause::LostCommits) {
                    return Err(RecoveryError::NotNeeded.into());
                }
                // An interrupted recovery may have stored the warning itself.
                let is_resumed = is_reset(store).await.map_err(RecoveryError::from)?;
                let findings = Findings::load(store).await.map_err(RecoveryError::from)?;
                if findings.warning.is_some() && !is_resumed {
                    return Err(RecoveryError::Unacknowledged.into());
                }
            }
        }
        let relevance = relevance(node);
        let (writer, service) = match quarantine {
            Quarantine::None => store.writer(fence.clone(), relevance),
            _ => store.recovery_writer(fence.clone(), relevance),
        };
        // The writer service exits when the writer is dropped.
        tokio::join!(Box::pin(work(writer)), Box::pin(service.run())).0
    };
    let result = tokio::select! {
        result = writing => result,
        never = keep_lease(store, &fence, update_interval) => match never {},
    };
    let released = lease::release(store, &fence).await;
    let value = result?;
    released.map_err(RecoveryError::from)?;
    Ok(value)
}

/// Returns the filter for the states that belong in the node's vault.
pub fn relevance(node: &OfflineNode) -> Relevance {
    Relevance::from_keys(node.prepared.keys.owning_keys().cloned())
        .with_fresh_keys(node.prepared.fresh_keys.clone())
}

/// Checks the databases against their high-water marks. A rollback quarantines the database and
/// stores the start of the newest lost term there, so that [`Operation::RecordRestore`] voids it.
pub async fn check_marks(node: &OfflineNode) -> Result<(), RecoveryError> {
    check_marks_of(&node.prepared).await
}

async fn check_marks_of(prepared: &PreparedNode) -> Result<(), RecoveryError> {
    let shared = prepared.notary_database.iter();
    for store in shared.map(|shared| &shared.store).chain([&prepared.store]) {
        match store.verify().await {
            Ok(()) | Err(quorate_storage::Error::Quarantined { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Takes the lease. In a quarantined database, waits up to `wait_interval` for it to expire: no
/// instance is active there, but an old copy may show the lease as held.
async fn acquire(
    store: &Store,
    mut candidate: Candidate,
    wait_interval: Duration,
) -> Result<Fence, RecoveryError> {
    let may_wait = store.quarantine_status().await?.is_some();
    let started = Instant::now();
    loop {
        let is_last = !may_wait || started.elapsed() > wait_interval + lease::ACQUIRE_POLL_INTERVAL;
        match candidate.try_acquire().await? {
            AcquireOutcome::Acquired(fence) => return Ok(fence),
            AcquireOutcome::Held { lease, expires_in } if is_last => {
                let holder = lease.holder.instance();
                return Err(RecoveryError::LeaseHeld { holder, expires_in });
            }
            AcquireOutcome::Held { .. } => tokio::time::sleep(lease::ACQUIRE_POLL_INTERVAL).await,
        }
    }
}

/// Renews the lease, so that a second recovery command does not take it. If the lease is lost
/// anyway, the next commit fails.
async fn keep_lease(store: &Store, fence: &Fence, interval: Duration) -> ! {
    loop {
        tokio::time::sleep(interval).await;
        if let Err(error) = lease::renew(store, fence).await {
            tracing::warn!(error = error_chain(&error), "cannot renew the lease");
        }
    }
}

/// Returns the legal names of all other nodes in the network map.
pub fn other_members(node: &OfflineNode) -> Vec<X500Name> {
    members_besides(&node.prepared)
}

/// Replaces organisation names with the legal names of other parties, current or former.
pub async fn resolve_members(
    node: &PreparedNode,
    names: &[PartyName],
) -> Result<Vec<PartyName>, RecoveryError> {
    // Most recoveries name nobody, and need no query.
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let mut known = known_names(&node.store, &node.network).await?;
    known.retain(|name| *name != node.configuration.my_legal_name);
    names.iter().map(|name| Ok(name.resolve(&known)?.into())).collect()
}

/// Returns the members that are revoked, blocked or dropped, and therefore cannot be asked.
pub fn former_members(node: &OfflineNode) -> BTreeSet<X500Name> {
    Departures::current(&node.prepared).names
}

/// Describes the members that may hold transactions that `store` has lost, but are not in the
/// network map. Call this just before the members are listed, because the map keeps changing.
pub async fn unasked_members(
    node: &OfflineNode,
    store: &Store,
) -> Result<Vec<String>, RecoveryError> {
    let acknowledged = Departures::acknowledged(store).await?;
    let current = Departures::current(&node.prepared);
    let former = current.names.difference(&acknowledged.names);
    let network = std::sync::Arc::clone(&node.prepared.network.borrow());
    let successions = network.key_successions().as_slice();
    let describe =
        |name: &X500Name| match successions.iter().any(|it| it.content().party.name == *name) {
            true => format!("{name}, which is not in the network map with its new identity key"),
            false => format!("{name}, which has left the network map"),
        };
    let mut unasked = Vec::from_iter(former.map(describe));
    if current.revoked_certificates > acknowledged.revoked_certificates {
        unasked.push("any members whose certificates are revoked".to_owned());
    }
    if let Some(failure) = node.prepared.map_service.as_ref().and_then(|it| it.status().failure) {
        unasked.push(format!(
            "any new members, because the network map cannot be updated, so revocations and key \
             successions may be missing too: {failure}"
        ));
    }
    Ok(unasked)
}

fn members_besides(prepared: &PreparedNode) -> Vec<X500Name> {
    let own = &prepared.configuration.my_legal_name;
    let network = prepared.network.borrow();
    let names = network.member_names().into_iter();
    let retired = &network.parameters().former_notaries;
    // The nodes of a retired notary never start again, but may still be in the map.
    let is_retired = |name: &X500Name| {
        retired.iter().any(|it| {
            network.party(&it.identity.name) == Some(&it.identity)
                && network.can_act_for(name, &it.identity.name)
        })
    };
    names.filter(|name| *name != own && !is_retired(name)).cloned().collect()
}

/// Returns whether an interrupted recovery has already done the work of [`reset_once`].
pub async fn is_reset(store: &Store) -> Result<bool, quorate_storage::Error> {
    Ok(store.setting(RESET_SETTING).await?.is_some() && !store.has_unrecorded_rollback().await?)
}

/// Commits [`Operation::RecordRestore`], makes every member fail its sessions with this node, and
/// ends all unfinished flows, which releases their soft locks. Does nothing if an interrupted
/// recovery got this far. Returns the number of flows that it ended.
pub async fn reset_once(node: &OfflineNode, writer: &Writer) -> Result<u64, RecoveryError> {
    reset(&node.prepared, writer).await
}

/// Implements [`reset_once`] for a command or an instance, which have different error types.
pub(crate) async fn reset<E>(prepared: &PreparedNode, writer: &Writer) -> Result<u64, E>
where
    E: From<quorate_storage::Error> + From<CommitError>,
{
    let store = &prepared.store;
    if is_reset(store).await? && !prepared.needs_recovery_for_new_key().await? {
        return Ok(0);
    }
    // This comes first, because peers would drop messages of the old epochs as duplicates.
    let mut unit = UnitOfWork::of(Operation::RecordRestore);
    unit.settings.push((RESET_SETTING.to_owned(), None));
    let own = &prepared.configuration.my_legal_name;
    let members = members_besides(prepared).into_iter();
    let resets = members.flat_map(|member| Envelope::resets(own, member));
    unit.outgoing.extend(resets);
    fail::fail_point!("recovery::before_reset");
    writer.commit(unit).await?;
    fail::fail_point!("recovery::after_reset");
    let network = Arc::clone(&prepared.network.borrow());
    let signatures = Box::pin(UnrecordedSignatures::of_all_flows(store, &network)).await?;
    Box::pin(signatures.save::<E>(store, writer)).await?;
    let ended = end_flows::<E>(store, writer).await?;
    reject_initiations::<E>(store, writer).await?;
    let mut unit = UnitOfWork::setting(RESET_SETTING, Some("done".to_owned()));
    prepared.record_key(&mut unit);
    fail::fail_point!("recovery::before_reset_record");
    writer.commit(unit).await?;
    fail::fail_point!("recovery::after_reset_record");
    Ok(ended)
}

/// Frees the P2P port and lifts the quarantine, so that a waiting instance takes over.
pub async fn finish(node: &OfflineNode, writer: &Writer) -> Result<(), RecoveryError> {
    finish_with(node, writer, UnitOfWork::new()).await
}

/// Like [`finish`], and commits `unit` in the same database transaction.
pub async fn finish_with(
    node: &OfflineNode,
    writer: &Writer,
    unit: UnitOfWork,
) -> Result<(), RecoveryError> {
    node.close().await;
    Ok(lift_quarantine(writer, unit).await?)
}

/// Ends a recovery, and commits `unit` in the same database transaction.
pub(crate) async fn lift_quarantine(
    writer: &Writer,
    mut unit: UnitOfWork,
) -> Result<(), CommitError> {
    let replaced = unit.operation.replace(Operation::LiftQuarantine);
    assert!(replaced.is_none(), "the unit that ends a recovery has another operation");
    unit.settings.push((RESET_SETTING.to_owned(), None));
    fail::fail_point!("recovery::before_finish");
    writer.commit(unit).await?;
    fail::fail_point!("recovery::after_finish");
    Ok(())
}

/// Ends every unfinished flow. If it were resumed, it could repeat work that it did after the
/// backup, for example select other coins and pay again.
async fn end_flows<E>(store: &Store, writer: &Writer) -> Result<u64, E>
where
    E: From<quorate_storage::Error> + From<CommitError>,
{
    let mut ended = 0;
    let mut after = None;
    loop {
        let page = store.unfinished_flows(PartitionSet::ALL, after, PAGE_SIZE).await?;
        ended += page.flows.len() as u64;
        let mut unit = UnitOfWork::new();
        unit.steps.extend(page.flows.into_iter().map(last_step));
        fail::fail_point!("recovery::before_ending_flows");
        writer.commit(unit).await?;
        fail::fail_point!("recovery::after_ending_flows");
        after = page.next;
        if after.is_none() {
            return Ok(ended);
        }
    }
}

fn last_step(flow: Checkpoint) -> StepCommit {
    StepCommit {
        flow: flow.flow,
        start: None,
        status: FlowStatus::Killed,
        outcome: Some(FlowOutcome::unknown(ENDED_MESSAGE, &flow.header)),
        checkpoint: flow.header,
        progress: None,
        timeline: Vec::new(),
        parties: BTreeSet::new(),
        entries: Vec::new(),
        consumed: Vec::new(),
        recovery_tokens: BTreeSet::new(),
        found: Default::default(),
        outgoing: Vec::new(),
        recordings: Vec::new(),
        locked: std::collections::BTreeMap::new(),
        piece: None,
        staged: None,
        distributions: Vec::new(),
        deliveries: Vec::new(),
        client_tag: None,
        attachments: Vec::new(),
    }
}

/// Fails every session whose first message is in the inbox. The node may have responded to such a
/// session after the backup, and must not respond twice.
async fn reject_initiations<E>(store: &Store, writer: &Writer) -> Result<(), E>
where
    E: From<quorate_storage::Error> + From<CommitError>,
{
    let mut after = None;
    loop {
        let page = store.inbox(after.as_ref(), PAGE_SIZE).await?;
        let Some(last) = page.last() else {
            return Ok(());
        };
        after = Some(last.id.clone());
        let mut unit = UnitOfWork::new();
        for message in page {
            // The node logs undecodable messages when it starts.
            let Ok(envelope) = Envelope::decode(&message.envelope) else {
                continue;
            };
            let is_initiation = matches!(envelope.body, SessionMessage::Initiate { .. });
            if is_initiation && !is_notarisation(&envelope) {
                unit.consumed.push(message.id);
                unit.outgoing.push(envelope.undeliverable(RESTORED_MESSAGE).1);
            }
        }
        fail::fail_point!("recovery::before_rejecting_sessions");
        writer.commit(unit).await?;
        fail::fail_point!("recovery::after_rejecting_sessions");
    }
}

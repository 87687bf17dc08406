//! Ledger recovery: brings a database that has lost commits up to date from the other members.
//!
//! [`recover_node`] resets the node's flows and sessions, fetches what each member has exchanged
//! with it (`member`), verifies and records that (`recorder`), and then compares the result with
//! the notaries' records (`notaries`). No member is trusted, so a state enters the vault only with
//! `consent`. What no member returns comes from the node's `deposits`.
//!
//! `ledger` hides whether this is a dry run. Serving the other side is left to
//! [`quorate_node_network::ledger_queries`].

mod consent;
mod deposits;
mod held;
mod ledger;
mod lost_keys;
mod member;
mod notaries;
mod recorder;
mod repairs;
mod spool;
mod totals;
mod verification;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use quorate_identity::{PartyName, SecureHash, X500Name};
use quorate_ledger::canonical;
use quorate_ledger::{StateRef, Timestamp, TxId};
use quorate_node::ForgeryExtent;
use quorate_node::restore::{self, RecoveryError};
use quorate_node::{Findings, NodeOptions, OfflineNode};
use quorate_node_flow_runner::contracts::transfer;
use quorate_node_flow_runner::deposits::repair;
use quorate_node_flow_runner::forgeries::TRIGGER_SETTING;
use quorate_node_network::ledger_queries;
use quorate_node_network::peer_queries::{PendingQueries, QueryRouter};

use self::deposits::DepositRecovery;
use self::ledger::Ledger;
use self::member::MemberRecovery;
pub use self::totals::StateTotals;
pub use self::verification::{VerificationReport, verify_ledger};

/// The maximum number of members that are contacted at once to find out which of them respond.
const MAX_CONCURRENT_CONTACTS: usize = 32;

/// The maximum number of passes over a member's list. A transaction from one member may complete a
/// backchain that another member could not.
const MAX_PASSES: usize = 3;

/// The maximum number of examples that a report lists for each kind of loss.
pub const MAX_EXAMPLES: usize = 10;

/// Describes the losses that no report can show.
pub const UNDETECTABLE: &str =
    "a lost issuance leaves no trace if the notary has lost its deposit too";

/// The operator's choices for [`recover_node`].
#[derive(Debug, Clone)]
pub struct RecoveryOptions {
    /// Predicts the result. It writes only to a temporary directory, and works while the node is
    /// running, unless the node is behind a firewall.
    pub dry_run: bool,
    /// Leaves flows and sessions alone, because an earlier recovery has already reset them.
    pub fetch_only: bool,
    /// When the recovery may begin.
    pub start: Start,
    /// The members that are trusted to say that this node observes a transaction. Without this, a
    /// member could put other parties' states into the vault.
    pub observed: Vec<PartyName>,
    /// The held transactions whose states the operator admits to the vault.
    pub accepted: BTreeSet<TxId>,
    /// The maximum time that is spent on one member. The next recovery continues from there.
    pub member_timeout: Duration,
    /// Shows the caller which members the recovery is waiting for.
    pub pending: PendingQueries,
}

/// The condition on which a recovery begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// No instance is active.
    IfStopped,
    /// It first makes the active instances stop serving. They resume when it has finished.
    TakingOver,
    /// The database is quarantined, because it has [lost commits](quorate_storage::QuarantineCause::LostCommits).
    IfCommitsAreLost,
}

impl Default for RecoveryOptions {
    fn default() -> Self {
        Self {
            dry_run: false,
            fetch_only: false,
            start: Start::IfStopped,
            observed: Vec::new(),
            accepted: BTreeSet::new(),
            member_timeout: Duration::from_secs(600),
            pending: PendingQueries::default(),
        }
    }
}

/// Receives the name of the current stage, the number of its finished items, and their total.
pub type OnProgress<'a> = &'a (dyn Fn(&str, u64, u64) + Sync);

/// What a recovery did, or what a dry run found.
#[derive(Debug, Default)]
pub struct RecoveryReport {
    /// The number of unfinished flows that were ended with an unknown outcome.
    pub ended_flows: u64,
    /// The result for each other member of the network.
    pub members: Vec<MemberReport>,
    /// Descriptions of the members that were not asked, because they are not in the network map.
    pub unasked: Vec<String>,
    /// The valid transactions whose states lack consent, each with those states and the reason.
    pub held: BTreeMap<TxId, String>,
    /// What was signed in the node's name, and the database lacked.
    pub signed: OwnSignatureReport,
    /// The states of fresh keys whose secret the key store lacks. They count as consumed, and are
    /// reported until the operator acknowledges that.
    pub lost_with_key: StateTotals,
    /// The node's own archives that hold a recovered backchain, or may hold states of a found key store.
    pub needed_archives: BTreeSet<String>,
    /// What came from the node's deposits.
    pub deposits: DepositReport,
    /// What the notaries reported.
    pub notaries: NotaryReport,
}

impl RecoveryReport {
    /// Returns whether every member and notary responded, and nothing is known to be missing. That
    /// does not prove that nothing is: see [`UNDETECTABLE`].
    pub fn is_complete(&self) -> bool {
        self.problems().is_empty()
    }

    /// Returns whether a member or a notary had a transaction or an outcome that the node lacked.
    pub fn found_missing(&self) -> bool {
        self.members.iter().any(|it| it.missing > 0 || it.recovered > 0)
            || self.deposits.recovered > 0
            || self.notaries.finalised > 0
            || self.notaries.voided > 0
    }

    /// Returns whether a member or a notary may still supply something to a later run.
    pub fn can_fetch_more(&self) -> bool {
        !self.members.iter().all(MemberReport::is_complete)
            || !self.notaries.failures.is_empty()
            || !self.deposits.failures.is_empty()
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.notaries.spent_elsewhere.count > 0 {
            problems.push(format!("lost transactions have spent {}", self.notaries.lost));
        }
        if let Some(file) = self.needed_archives.first() {
            problems.push(format!("archived history must be imported, such as {file}"));
        }
        if !self.lost_with_key.is_empty() {
            problems.push(format!("the key store lacks the keys of {}", self.lost_with_key));
        }
        if self.signed.is_damaged {
            problems.push("the stored report of an earlier recovery is damaged".to_owned());
        }
        if let Some(first) = self.held.values().next() {
            problems.push(format!("{} transaction(s) are held, such as {first}", self.held.len()));
        }
        if let Some((_, first)) = self.members.iter().find_map(|it| it.unrecovered.first.first()) {
            problems.push(format!("transactions could not be recorded, such as: {first}"));
        }
        let incomplete = self.members.iter().filter(|it| !it.is_complete()).count();
        if incomplete > 0 {
            problems.push(format!("transactions of {incomplete} member(s) may be missing"));
        }
        if !self.unasked.is_empty() {
            problems.push("members outside the network map were not asked".to_owned());
        }
        if let Some((notary, _)) = self.notaries.failures.first() {
            problems.push(format!("the notary {notary} did not check the vault"));
        }
        let forgeries = &self.notaries.forgeries;
        if !forgeries.is_acknowledged && forgeries.forged > 0 {
            problems.push(format!("the vault has forged states: {}", forgeries.forged_totals));
        }
        if !forgeries.is_acknowledged && forgeries.movable.count > 0 {
            problems.push(format!("forgeries have consumed {}", forgeries.movable_totals));
        }
        if let Some((_, first)) = self.deposits.unrecovered.first.first() {
            problems.push(format!("deposits could not be recorded, such as: {first}"));
        }
        if let Some((worker, _)) = self.deposits.failures.first() {
            problems.push(format!(
                "the deposits with {worker} were not read, so a restored node refuses new client ids"
            ));
        }
        if self.deposits.undecryptable > 0 {
            problems.push(
                "some deposits are encrypted under a key that the key store lacks".to_owned(),
            );
        }
        if let Some(time) = self.deposits.expired_before {
            problems.push(format!("the deposits before {time} have expired"));
        }
        if let Some(worker) = self.deposits.unrepaired.first() {
            problems.push(format!("{worker} may have lost deposits that were not repaired"));
        }
        problems
    }

    /// Returns the text that the node's health shows until the operator acknowledges it.
    fn warning(&self) -> String {
        let mut warning = match self.is_complete() {
            true => format!("nothing is known to be missing, but {UNDETECTABLE}"),
            false => self.problems().join("; "),
        };
        let created = &self.signed.created;
        if !created.is_empty() {
            let bound = if self.signed.lacks_inputs { "at most " } else { "" };
            warning += &format!("; transactions in this node's name have created {bound}{created}");
        }
        warning
    }
}

/// The transactions with the signature of the node, an account or a fresh key that recoveries have added
/// since the last acknowledgement. Unless the database was restored, a copy of the node or a thief has
/// made them.
#[derive(Debug, Default)]
pub struct OwnSignatureReport {
    /// Their IDs.
    pub transactions: Examples<TxId>,
    /// The amounts by which their outputs exceed their inputs, and all their outputs that are not
    /// fungible.
    pub created: StateTotals,
    /// Whether some inputs were only in archives, so that `created` may include payments.
    pub lacks_inputs: bool,
    /// Whether a part of an earlier recovery's report cannot be read, so that amounts are missing.
    pub is_damaged: bool,
}

/// What the notaries' workers returned of the node's deposits.
#[derive(Debug, Default)]
pub struct DepositReport {
    /// The number of transactions that were recorded or became final, and that no member returned.
    pub recovered: u64,
    /// The final transactions that could not be recorded, each with its states and the reason.
    pub unrecovered: Examples<(TxId, String)>,
    /// The workers whose deposits were not all read, each with the reason.
    pub failures: Vec<(X500Name, String)>,
    /// The number of parcels from before a key succession that no stored key opens, on workers that have
    /// none under the current key. A thief has made them, or the node under a key that is lost.
    pub undecryptable: u64,
    /// Set if deposits have expired that may be newer than the database.
    pub expired_before: Option<Timestamp>,
    /// The workers that were restored, replaced or removed after the node's last repair.
    pub unrepaired: BTreeSet<X500Name>,
}

/// What one member returned.
#[derive(Debug)]
pub struct MemberReport {
    /// The legal name of the member.
    pub name: X500Name,
    /// Whether the member is in [`RecoveryOptions::observed`].
    pub is_observed: bool,
    /// The number of transactions that the member listed and that this node lacked, or held only as
    /// in flight.
    pub missing: u64,
    /// The number of transactions that were recorded or became final, including backchain.
    pub recovered: u64,
    /// The listed transactions that could not be recorded, each with the reason.
    pub unrecovered: Examples<(TxId, String)>,
    /// The number of transactions that this node lacks, and that the member has archived.
    pub archived: u64,
    /// The number of held transactions beyond the limit of [`RecoveryReport::held`].
    pub unlisted_held: u64,
    /// The number of transactions that the member says this node observes, although the member is
    /// not in [`RecoveryOptions::observed`]. Only their relevant states are in the vault.
    pub unconfirmed_observations: u64,
    /// Why the member did not respond, or why the rest of its list was not read.
    pub failure: Option<String>,
}

impl MemberReport {
    fn is_complete(&self) -> bool {
        self.failure.is_none() && self.lacks_nothing()
    }

    /// Returns whether this node has everything in the part of the member's list that was read.
    fn lacks_nothing(&self) -> bool {
        self.unrecovered.count == 0
            && self.archived == 0
            && self.unlisted_held == 0
            && self.unconfirmed_observations == 0
    }
}

/// The result of comparing in-flight transactions and unconsumed states with the notaries.
#[derive(Debug, Default)]
pub struct NotaryReport {
    /// The number of in-flight transactions that turned out to be final.
    pub finalised: u64,
    /// The number of in-flight transactions that can never be notarised, and were deleted.
    pub voided: u64,
    /// The number of transactions that stay in flight.
    pub in_flight: u64,
    /// The vault states that were spent by transactions that this node does not have. They are
    /// marked as consumed, and every recovery reports them until those transactions are final in
    /// the database or the operator has acknowledged the loss. This includes states that a notary
    /// conflict has marked as consumed.
    pub spent_elsewhere: Examples<StateRef>,
    /// The types and amounts of the states in `spent_elsewhere`.
    pub lost: StateTotals,
    /// In a dry run, the vault states that were spent by transactions that will be recovered.
    pub recoverable: StateTotals,
    /// The unspent states under each retired notary, which have yet to move to its successor.
    pub retired: BTreeMap<X500Name, StateTotals>,
    /// What the forgeries with a retired notary's key have done to the vault.
    pub forgeries: ForgeryReport,
    /// The notaries that did not respond, each with the reason.
    pub failures: Vec<(X500Name, String)>,
}

/// The effects of stored forgeries on the vault.
#[derive(Debug, Default)]
pub struct ForgeryReport {
    /// The number of unconsumed states that forgeries have produced. They cannot be spent.
    pub forged: u64,
    /// The types and amounts of those states.
    pub forged_totals: StateTotals,
    /// The genuine states that forgeries have consumed, and that can still move to a successor.
    pub movable: Examples<StateRef>,
    /// The types and amounts of the states in `movable`.
    pub movable_totals: StateTotals,
    /// True if the operator has acknowledged at least as many states for the same histories.
    pub is_acknowledged: bool,
}

impl ForgeryReport {
    fn extent(&self, node: &OfflineNode) -> ForgeryExtent {
        let histories =
            canonical::encode(&node.prepared.network.borrow().parameters().former_notaries);
        ForgeryExtent {
            histories: SecureHash::sha256(&histories),
            states: self.forged + self.movable.count,
        }
    }
}

/// The number of items of some kind, and the first [`MAX_EXAMPLES`] of them.
#[derive(Debug)]
pub struct Examples<T> {
    /// The number of all items.
    pub count: u64,
    /// The first items.
    pub first: Vec<T>,
}

impl<T> Default for Examples<T> {
    fn default() -> Self {
        let count = 0;
        let first = Vec::new();
        Self { count, first }
    }
}

impl<T> Examples<T> {
    fn add(&mut self, item: T) {
        self.count += 1;
        if self.first.len() < MAX_EXAMPLES {
            self.first.push(item);
        }
    }
}

/// Recovers a node's database from the other members. The database is quarantined until this has
/// finished. If it is interrupted, calling it again continues the work.
///
/// # Errors
/// Returns a [`RecoveryError`] if [`RecoveryOptions::start`] rules it out, if the database holds a notary's spent
/// states, or if the database fails. Failures of members and notaries are in the report.
pub async fn recover_node(
    mut node_options: NodeOptions,
    options: &RecoveryOptions,
    on_progress: OnProgress<'_>,
) -> Result<RecoveryReport, RecoveryError> {
    node_options.configuration.database.run_migration &= !options.dry_run;
    let node = restore::open_unless_notary(node_options).await?;
    if options.fetch_only && node.prepared().needs_recovery_for_new_key().await? {
        return Err(RecoveryError::NotReset);
    }
    // This precedes the takeover, so that a mistyped name does not stop a running node.
    let observed = restore::resolve_members(node.prepared(), &options.observed).await?;
    let options = &RecoveryOptions { observed, ..options.clone() };
    let node = match options.start == Start::TakingOver && !options.dry_run {
        true => node.take_over(quarantine_reason(options)).await?,
        false => node.connect().await?,
    };
    let prepared = &node.prepared;
    let mut router = QueryRouter::new();
    let store = &prepared.store.covered();
    let network = &prepared.network;
    ledger_queries::serve(&mut router, store, network, &prepared.entropy);
    transfer::serve(&mut router, prepared.live_applications(), store);
    node.serve(router);
    node.peers().track(&options.pending);
    let result = match Box::pin(restore::rejoin(&node)).await {
        Ok(()) if options.dry_run => Box::pin(predict(&node, options, on_progress)).await,
        Ok(()) => Box::pin(recover(&node, options, on_progress)).await,
        Err(error) => Err(error),
    };
    node.close().await;
    store.close().await;
    result
}

fn quarantine_reason(options: &RecoveryOptions) -> &'static str {
    match options.fetch_only {
        true => quorate_node::FETCH_ONLY_REASON,
        false => "`quorate node recover` is running or was interrupted",
    }
}

async fn predict(
    node: &OfflineNode,
    options: &RecoveryOptions,
    on_progress: OnProgress<'_>,
) -> Result<RecoveryReport, RecoveryError> {
    let findings = Findings::load(&node.prepared.store).await?;
    ledger::dry_run(node, options.fetch_only, async |ledger| {
        Box::pin(fetch(ledger, &findings, options, on_progress)).await
    })
    .await
}

async fn recover(
    node: &OfflineNode,
    options: &RecoveryOptions,
    on_progress: OnProgress<'_>,
) -> Result<RecoveryReport, RecoveryError> {
    let store = &node.prepared.store;
    let reason = quarantine_reason(options);
    let work = async |writer: quorate_storage::Writer| {
        let has_other_reason = store.quarantine_status().await?.as_deref() != Some(reason);
        let ended_flows = match options.fetch_only {
            false => restore::reset_once(node, &writer).await?,
            true if has_other_reason && !restore::is_reset(store).await? => {
                return Err(RecoveryError::NotReset);
            }
            true => 0,
        };
        let findings = Findings::load(store).await?;
        // What only members return has no deposit yet.
        let workers = Vec::from_iter(repair::all_workers(&node.prepared.network.borrow()));
        repair::note_missed::<RecoveryError>(store, &writer, &workers).await?;
        let ledger = Ledger::open(node, &writer, options.fetch_only).await?;
        let mut report = Box::pin(fetch(&ledger, &findings, options, on_progress)).await?;
        report.ended_flows = ended_flows;
        // Reading the deposits may have added to them.
        let mut findings = Findings::load(store).await?;
        findings.warning = Some(report.warning());
        findings.reported_position = store.vault_cursor().await?.0;
        findings.expired_before = report.deposits.expired_before;
        findings.unrepaired.clone_from(&report.deposits.unrepaired);
        let now = store.recording_time().await?;
        let since = findings.unread_since.unwrap_or(now);
        // A database that was never restored has lost no client id and no repair mark.
        let is_restored = findings.unread_since.is_some() || restore::is_reset(store).await?;
        // The deposits with a worker that has left or lost them can never be read.
        let deposits = &report.deposits;
        let is_unread = !deposits.failures.is_empty() || !deposits.unrepaired.is_empty();
        findings.unread_since = (is_restored && is_unread).then_some(since);
        findings.reported_forgeries = Some(report.notaries.forgeries.extent(node));
        findings.reported_key = Some(lost_keys::current_key(node));
        findings.held = report.held.keys().copied().collect();
        let mut unit = findings.into_unit();
        // Deposits are recorded without verification, so they may include forgeries.
        unit.settings.push((TRIGGER_SETTING.to_owned(), Some(now.to_string())));
        restore::finish_with(node, &writer, unit).await?;
        Ok(report)
    };
    match options.start {
        Start::IfCommitsAreLost => Box::pin(restore::after_loss_of_commits(node, work)).await,
        _ => Box::pin(restore::under_quarantine(node, reason, work)).await,
    }
}

/// Asks all members and then the notaries.
async fn fetch(
    ledger: &Ledger<'_>,
    findings: &Findings,
    options: &RecoveryOptions,
    on_progress: OnProgress<'_>,
) -> Result<RecoveryReport, RecoveryError> {
    let node = ledger.node;
    let unasked = restore::unasked_members(node, &node.prepared.store).await?;
    let mut deposits =
        DepositRecovery::read(ledger, findings, options.member_timeout, on_progress).await?;
    let deposited = std::mem::take(&mut deposits.consented);
    let names = restore::other_members(node);
    let member_count = names.len() as u64;
    let contacts = names
        .into_iter()
        .map(|name| MemberRecovery::contact(ledger, options, &findings.declined, &deposited, name));
    let mut contacts = futures::stream::iter(contacts).buffered(MAX_CONCURRENT_CONTACTS);
    let mut members = Vec::new();
    on_progress("Contacting members", 0, member_count);
    while let Some(member) = contacts.next().await {
        members.push(member?);
        on_progress("Contacting members", members.len() as u64, member_count);
    }
    let recovered = |members: &[MemberRecovery<'_>]| -> u64 {
        members.iter().map(|it| it.report().recovered).sum()
    };
    for _ in 0..MAX_PASSES {
        let before = recovered(&members) + deposits.report.recovered;
        for member in members.iter_mut().filter(|member| member.needs_pass()) {
            member.run_pass(on_progress).await?;
        }
        deposits.record(on_progress).await?;
        deposits.record_replaced(&options.accepted, on_progress).await?;
        if recovered(&members) + deposits.report.recovered == before {
            break;
        }
    }
    let mut held = held::review_stored(ledger, &findings.held, &options.accepted).await?;
    let (members, returned): (_, Vec<_>) =
        members.into_iter().map(MemberRecovery::into_report).unzip();
    held.extend(deposits.held.into_iter().filter(|(id, _)| !findings.declined.contains(id)));
    held.extend(returned.into_iter().flatten());
    deposits.report.expired_before = deposits.report.expired_before.max(findings.expired_before);
    deposits.report.unrepaired.extend(findings.unrepaired.iter().cloned());
    held.retain(|id, _| !deposited.contains(id));
    let restoring = lost_keys::restore_states(ledger, findings, &options.accepted, on_progress);
    for (id, objection) in Box::pin(restoring).await? {
        held.entry(id).or_insert(objection);
    }
    let notaries = notaries::compare(ledger, findings, on_progress).await?;
    // This comes last, so that the comparison does not report the same states.
    Box::pin(lost_keys::remove_states(ledger, on_progress)).await?;
    let (signed, lost_with_key) = ledger.take_report().await;
    Ok(RecoveryReport {
        ended_flows: 0,
        deposits: deposits.report,
        members,
        held,
        signed,
        unasked,
        notaries,
        lost_with_key,
        needed_archives: ledger.needed_archives(),
    })
}

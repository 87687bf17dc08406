//! Reads one member's list of exchanges, and fetches the missing transactions with their
//! backchains. Memory is limited to one batch and one segment of its backchain, and time by the
//! member timeout.
//!
//! A backchain is fetched newest first, but must be recorded oldest first. A *segment* is as much
//! of it as fits in memory. On the way to the oldest segment, each newer one is dropped, and only
//! its [`Frontier`] is kept. The newer segments are then fetched a second time and recorded.
//!
//! The member must also show the stored parents and attachments of a new transaction. It could
//! otherwise name data that it does not have, and fetch that later (decision 0062).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_flow::standard::{
    MAX_DEPENDENCIES, MAX_DEPENDENCY_BYTES, dependencies_of, topological_sort,
};
use quorate_flow::{AttachmentHandle, Audience, Direction, Distribution, StatesToRecord};
use quorate_identity::X500Name;
use quorate_ledger::limits::MAX_ATTACHMENT_BYTES;
use quorate_ledger::{AttachmentId, SignedTransaction, TxId};
use quorate_node::OfflineNode;
use quorate_node::restore::RecoveryError;
use quorate_node_flow_runner::deposits::repair::all_workers;
use quorate_node_network::ledger_queries::{
    CountExchanges, Delivery, Exchange, ExchangeKey, FetchAttachment, FetchTransactions,
    FindArchived, ListExchanges, MAX_TRANSACTIONS, NamedAttachment, ProveAttachment, Ticket,
};
use quorate_node_network::peer_queries::{PeerQuery, QueryError};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Draft, Holding, UnitOfWork, delete_draft};
use tokio::time::Instant;

use super::consent;
use super::ledger::Ledger;
use super::recorder::{Added, Recorder, Rejection};
use super::totals::describe_refusal;
use super::{Examples, MemberReport, OnProgress, RecoveryOptions};

/// How long to wait for the response to one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of attempts to send a query, if the connection or the member fails.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A pass over a member's list ends once this many of its transactions could not be recorded.
const MAX_UNRECOVERED: u64 = 10_000;

/// The maximum number of held transactions that are listed for one member.
pub(super) const MAX_HELD: usize = 1_000;

/// The maximum number of segments of one backchain. Each has more than [`MAX_DEPENDENCIES`]
/// transactions or [`MAX_DEPENDENCY_BYTES`], so this covers any backchain that a flow may transfer.
const MAX_SEGMENTS: usize = 500;

/// The maximum number of transactions that are kept of a [`Frontier`]. The others are found when
/// its segment is fetched again.
const MAX_FRONTIER: usize = 2_000;

/// The reason why a pass over a member's list ended early.
#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the member's response is invalid: {0}")]
    Invalid(&'static str),
    #[error(
        "a missing backchain exceeds {MAX_SEGMENTS} segments of {MAX_DEPENDENCIES} transactions or \
         {MAX_DEPENDENCY_BYTES} bytes; run the command again when the other members respond"
    )]
    BackchainTooLarge,
    #[error(
        "transaction {id} of a long backchain could not be recorded ({cause}); remove the cause, \
         or run the command again when the other members respond"
    )]
    BrokenBackchain { id: TxId, cause: String },
    #[error("{MAX_UNRECOVERED} of the member's transactions could not be recorded")]
    TooManyFailures,
    #[error(
        "the member timeout of {0:?} has expired; run the command again to continue, and raise \
         --member-timeout if a run recovers nothing"
    )]
    Timeout(Duration),
    /// A failure of this node, which ends the whole recovery.
    #[error(transparent)]
    Local(#[from] RecoveryError),
}

impl From<quorate_storage::Error> for PassError {
    fn from(error: quorate_storage::Error) -> Self {
        Self::Local(error.into())
    }
}

impl From<CommitError> for PassError {
    fn from(error: CommitError) -> Self {
        Self::Local(error.into())
    }
}

/// Unverified transactions from the member, and the tickets for them and their parents.
#[derive(Default)]
struct Fetched {
    transactions: BTreeMap<TxId, SignedTransaction>,
    tickets: BTreeMap<TxId, Ticket>,
}

/// The parents of fetched transactions that are still to be fetched, with their tickets.
type Frontier = BTreeMap<TxId, Option<Ticket>>;

/// The result of fetching transactions with their backchain.
enum Backchain {
    /// The backchain fits in memory.
    Fetched {
        /// How many of the wanted transactions, from the first, the member has responded to. It is
        /// at least one.
        covered: usize,
        /// What the member has delivered of those transactions and of their missing ancestors.
        fetched: Fetched,
    },
    /// The backchain does not fit in memory. At least one transaction of the frontier is missing.
    TooLong(Frontier),
}

/// The progress of a recovery with one member.
pub(super) struct MemberRecovery<'a> {
    node: &'a OfflineNode,
    ledger: &'a Ledger<'a>,
    /// The operator's decisions on held transactions.
    accepted: &'a BTreeSet<TxId>,
    declined: &'a [TxId],
    /// The transactions whose deposits show that the node had accepted them.
    deposited: &'a BTreeSet<TxId>,
    held: BTreeMap<TxId, String>,
    /// The stored attachments for which the member has given a proof.
    proven_attachments: BTreeSet<AttachmentId>,
    is_observed: bool,
    /// Any member can add to a notary's list, so failed entries must not hide the later ones.
    is_notary: bool,
    timeout: Duration,
    time_used: Duration,
    /// Nothing up to and including this exchange is missing.
    cursor: Option<ExchangeKey>,
    /// The member's own estimate of the number of its exchanges, for the progress bar.
    total: u64,
    needs_pass: bool,
    is_first_pass: bool,
    report: MemberReport,
}

impl<'a> MemberRecovery<'a> {
    /// Reads where an earlier recovery stopped, and finds out whether the member responds.
    pub(super) async fn contact(
        ledger: &'a Ledger<'a>,
        options: &'a RecoveryOptions,
        declined: &'a [TxId],
        deposited: &'a BTreeSet<TxId>,
        name: X500Name,
    ) -> Result<Self, RecoveryError> {
        let node = ledger.node;
        let stored = node.prepared.store.setting(&cursor_setting(&name)).await?;
        let cursor = stored.and_then(|text| serde_json::from_str(&text).ok());
        let is_notary = all_workers(&node.prepared.network.borrow()).contains(&name);
        let mut member = Self {
            node,
            ledger,
            accepted: &options.accepted,
            declined,
            deposited,
            held: BTreeMap::new(),
            proven_attachments: BTreeSet::new(),
            is_observed: options.observed.contains(&name.clone().into()),
            is_notary,
            timeout: options.member_timeout,
            time_used: Duration::ZERO,
            cursor,
            total: 0,
            needs_pass: false,
            is_first_pass: true,
            report: MemberReport {
                is_observed: options.observed.contains(&name.clone().into()),
                name,
                missing: 0,
                recovered: 0,
                unrecovered: Examples::default(),
                archived: 0,
                unlisted_held: 0,
                unconfirmed_observations: 0,
                failure: None,
            },
        };
        match member.ask(|| CountExchanges { after: cursor }).await {
            Ok(total) => (member.total, member.needs_pass) = (total, true),
            Err(error) => member.report.failure = Some(error_chain(&error)),
        }
        Ok(member)
    }

    pub(super) fn report(&self) -> &MemberReport {
        &self.report
    }

    /// Returns the report and the held transactions.
    pub(super) fn into_report(self) -> (MemberReport, BTreeMap<TxId, String>) {
        (self.report, self.held)
    }

    /// Returns whether the member has not been asked yet, or asking it again could help.
    pub(super) fn needs_pass(&self) -> bool {
        self.needs_pass
    }

    /// Works through the member's list once. A failure of the member goes into the report.
    pub(super) async fn run_pass(&mut self, progress: OnProgress<'_>) -> Result<(), RecoveryError> {
        self.report.unrecovered = Examples::default();
        self.report.archived = 0;
        self.report.unlisted_held = 0;
        self.report.unconfirmed_observations = 0;
        let started = Instant::now();
        let time_left = self.timeout.saturating_sub(self.time_used);
        let result = tokio::time::timeout(time_left, Box::pin(self.read_list(progress))).await;
        let result = result.unwrap_or(Err(PassError::Timeout(self.timeout)));
        self.time_used += started.elapsed();
        self.is_first_pass = false;
        self.needs_pass = match &result {
            Ok(()) => !self.report.lacks_nothing(),
            Err(error) => matches!(
                error,
                PassError::BackchainTooLarge
                    | PassError::BrokenBackchain { .. }
                    | PassError::TooManyFailures
            ),
        };
        self.report.failure = match result {
            Ok(()) => None,
            // The member chose the data, so it could otherwise make every recovery fail.
            Err(PassError::Local(RecoveryError::Commit(error @ CommitError::Rejected(_)))) => {
                Some(error_chain(&error))
            }
            Err(PassError::Local(error)) => return Err(error),
            Err(error) => Some(error_chain(&error)),
        };
        Ok(())
    }

    async fn read_list(&mut self, on_progress: OnProgress<'_>) -> Result<(), PassError> {
        let stage = format!("Fetching from {}", self.report.name.organisation());
        let mut after = self.cursor;
        let mut done = 0;
        loop {
            let page = self.ask(|| ListExchanges { after }).await?;
            for exchange in &page {
                let key = Some((exchange.position, exchange.tx));
                if key <= after {
                    return Err(PassError::Invalid("its list is not in order"));
                }
                after = key;
            }
            for exchanges in page.chunks(MAX_TRANSACTIONS) {
                on_progress(&stage, done, self.total);
                self.recover_exchanges(exchanges).await?;
                done += exchanges.len() as u64;
            }
            let report = &self.report;
            if report.unrecovered.count >= MAX_UNRECOVERED && !self.is_notary {
                return Err(PassError::TooManyFailures);
            }
            if report.lacks_nothing() && self.held.is_empty() {
                // The cursor is deleted after the last page. A later recovery must start at the
                // beginning, because the member may itself have recovered transactions by then.
                self.save_cursor(after.filter(|_| !page.is_empty())).await?;
            }
            if page.is_empty() {
                return Ok(());
            }
        }
    }

    async fn save_cursor(&mut self, cursor: Option<ExchangeKey>) -> Result<(), RecoveryError> {
        if cursor != self.cursor {
            let text = cursor.and_then(|cursor| serde_json::to_string(&cursor).ok());
            let unit = UnitOfWork::setting(cursor_setting(&self.report.name), text);
            fail::fail_point!("recovery::before_cursor");
            self.ledger.writer.commit(unit).await?;
            fail::fail_point!("recovery::after_cursor");
        }
        self.cursor = cursor;
        Ok(())
    }

    /// Returns the outputs to keep in the vault, as far as the member is trusted to say.
    fn visibility(&self, exchange: &Exchange) -> StatesToRecord {
        match self.is_observed {
            true => exchange.caller_states,
            false => exchange.caller_states.min(StatesToRecord::OnlyRelevant),
        }
    }

    async fn recover_exchanges(&mut self, exchanges: &[Exchange]) -> Result<(), PassError> {
        let ids: Vec<TxId> = exchanges.iter().map(|it| it.tx).collect();
        let mut held = self.holdings(ids.iter().copied()).await?;
        // What this node has archived is not lost, and needs no new distribution record.
        for (id, states) in self.node.prepared.store.tombstones(&ids).await? {
            held.entry(id).or_insert(Holding {
                is_final: true,
                states,
                exchanged: Some(Direction::Received),
                is_hidden: false,
            });
        }
        let mut needed = Vec::new();
        for exchange in exchanges {
            let holding = held.get(&exchange.tx);
            let visibility = self.visibility(exchange);
            let is_missing = holding.is_none_or(|held| exchange.is_final && !held.is_final);
            let states = holding.map_or(StatesToRecord::None, |held| held.states);
            self.report.missing += u64::from(is_missing && self.is_first_pass);
            let is_unconfirmed = exchange.caller_states > visibility.max(states);
            self.report.unconfirmed_observations += u64::from(is_unconfirmed);
            // A distribution record allows the member to fetch the transaction, so the member must
            // first deliver it, even if this node has it.
            let lacks_record =
                holding.is_some_and(|held| held.exchanged.is_none()) && !exchange.is_notary_copy();
            if is_missing || lacks_record || (exchange.is_final && states < visibility) {
                needed.push(exchange);
            }
        }
        let archived = self.find_archived(&needed).await?;
        for exchange in needed.extract_if(.., |it| archived.contains(&it.tx)) {
            let visibility = self.visibility(exchange);
            let holding = held.get(&exchange.tx);
            let is_lacking = holding.is_none_or(|held| !held.is_final || held.states < visibility);
            self.report.archived += u64::from(is_lacking);
        }
        let mut rest = needed.as_slice();
        let mut batch_size = MAX_TRANSACTIONS;
        while !rest.is_empty() {
            let batch = &rest[..rest.len().min(batch_size)];
            let wanted: Vec<_> = batch.iter().map(|it| (it.tx, None)).collect();
            match self.fetch_with_backchain(wanted).await? {
                Backchain::TooLong(_) if batch.len() > 1 => batch_size = 1,
                // The next iteration fetches the same transaction, and lacks fewer ancestors.
                Backchain::TooLong(frontier) => match self.recover_frontier(frontier).await {
                    Err(
                        error @ (PassError::BackchainTooLarge | PassError::BrokenBackchain { .. }),
                    ) if self.is_notary => {
                        self.report.unrecovered.add((batch[0].tx, error_chain(&error)));
                        rest = &rest[1..];
                    }
                    result => result?,
                },
                Backchain::Fetched { covered, fetched } => {
                    self.record(&batch[..covered], fetched).await?;
                    rest = &rest[covered..];
                }
            }
        }
        Ok(())
    }

    /// Records the transactions of `frontier` and their backchains, oldest segment first.
    async fn recover_frontier(&mut self, frontier: Frontier) -> Result<(), PassError> {
        let mut stack = vec![frontier];
        while let Some(top) = stack.last_mut() {
            let wanted = self.next_missing(top).await?;
            if wanted.is_empty() {
                stack.pop();
                continue;
            }
            match self.fetch_with_backchain(wanted.clone()).await? {
                Backchain::TooLong(_) if stack.len() >= MAX_SEGMENTS => {
                    return Err(PassError::BackchainTooLarge);
                }
                Backchain::TooLong(older) => stack.push(older),
                Backchain::Fetched { covered, fetched } => {
                    let cause = self.record(&[], fetched).await?;
                    // A transaction that is still missing would be requested forever.
                    let mut requested: Frontier = wanted.into_iter().take(covered).collect();
                    if let Some((id, _)) = self.next_missing(&mut requested).await?.pop() {
                        let cause = cause.unwrap_or_else(|| "it was not delivered".to_owned());
                        return Err(PassError::BrokenBackchain { id, cause });
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns those of `exchanges` that the member has archived.
    async fn find_archived(&self, exchanges: &[&Exchange]) -> Result<Vec<TxId>, QueryError> {
        if exchanges.is_empty() {
            return Ok(Vec::new());
        }
        let query = || FindArchived { transactions: exchanges.iter().map(|it| it.tx).collect() };
        self.ask(query).await
    }

    /// Fetches as many of `wanted` as fit in one response, and the part of their backchain that
    /// this node lacks.
    async fn fetch_with_backchain(
        &self,
        mut wanted: Vec<(TxId, Option<Ticket>)>,
    ) -> Result<Backchain, PassError> {
        let mut delivery = self.fetch(&wanted, 0).await?;
        let covered = delivery.covered as usize;
        let mut fetched = Fetched::default();
        let mut bytes = 0;
        // The transactions that are still to be fetched. Anything else in a response is ignored.
        let mut open: Frontier = wanted[..covered].iter().copied().collect();
        let mut ancestors = 0;
        let mut is_backchain = false;
        loop {
            let delivered = delivery.transactions.iter().map(|(it, _)| it.id());
            let held = self.holdings(delivered.filter(|_| is_backchain)).await?;
            for (transaction, tickets) in delivery.transactions {
                let id = transaction.id();
                let Some(ticket) = open.remove(&id) else {
                    continue;
                };
                if held.get(&id).is_some_and(|held| held.is_final) {
                    continue;
                }
                self.ledger.note_fresh_keys(&transaction);
                let tickets: BTreeMap<TxId, Ticket> = tickets.into_iter().collect();
                for parent in dependencies_of(&transaction) {
                    if !fetched.transactions.contains_key(&parent) {
                        let known = open.entry(parent).or_default();
                        *known = tickets.get(&parent).copied().or(*known);
                        fetched.tickets.extend(known.map(|ticket| (parent, ticket)));
                    }
                }
                if is_backchain {
                    bytes += transaction.encoded_len();
                }
                fetched.tickets.extend(ticket.map(|ticket| (id, ticket)));
                fetched.transactions.insert(id, transaction);
            }
            for (id, _) in &wanted[..delivery.covered as usize] {
                open.remove(id);
            }
            wanted = self.next_missing(&mut open).await?;
            // Check this before the limits. Otherwise a segment that exceeds them would still be
            // too long after its frontier has been recorded, and would be fetched for ever.
            if wanted.is_empty() {
                return Ok(Backchain::Fetched { covered, fetched });
            }
            if fetched.transactions.len() > MAX_DEPENDENCIES + covered
                || bytes > MAX_DEPENDENCY_BYTES
            {
                let frontier = open.into_iter().take(MAX_FRONTIER).collect();
                return Ok(Backchain::TooLong(frontier));
            }
            delivery = self.fetch(&wanted, ancestors).await?;
            // The longer the chain has turned out to be, the more of it is requested at once.
            ancestors = (2 * ancestors + 1).min(MAX_TRANSACTIONS as u32);
            is_backchain = true;
        }
    }

    /// Returns the next transactions in `open` to request. Removes those that this node has.
    async fn next_missing(
        &self,
        open: &mut Frontier,
    ) -> Result<Vec<(TxId, Option<Ticket>)>, PassError> {
        loop {
            let next = open.iter().take(MAX_TRANSACTIONS);
            let mut next: Vec<_> = next.map(|(id, ticket)| (*id, *ticket)).collect();
            let held = self.holdings(next.iter().map(|(id, _)| *id)).await?;
            for (id, _) in held.iter().filter(|(_, held)| held.is_final) {
                open.remove(id);
            }
            next.retain(|(id, _)| open.contains_key(id));
            if !next.is_empty() || open.is_empty() {
                return Ok(next);
            }
        }
    }

    /// Verifies and records the fetched transactions in dependency order. Returns the reason for
    /// the first rejection, if there is one.
    async fn record(
        &mut self,
        exchanges: &[&Exchange],
        fetched: Fetched,
    ) -> Result<Option<String>, PassError> {
        let held = self.holdings(fetched.transactions.keys().copied()).await?;
        let unshown = self.unshown_parents(&fetched, &held).await?;
        let mut listed: BTreeMap<TxId, &Exchange> =
            exchanges.iter().map(|it| (it.tx, *it)).collect();
        let mut recorder =
            Recorder::new(self.ledger, self.accepted, self.deposited, &self.report.name);
        // An invalid ancestor explains the failure of its descendants better than they can.
        let mut first_cause = None;
        for transaction in topological_sort(fetched.transactions) {
            let id = transaction.id();
            let ticket = fetched.tickets.get(&transaction.id());
            let exchange = listed.remove(&id);
            let before = held.get(&id);
            let may_be_in_flight = exchange.is_some_and(|it| !it.is_final);
            let states = exchange.map_or(StatesToRecord::None, |it| self.visibility(it));
            let is_new = before.is_none();
            let mut drafts = Vec::new();
            let attachments = match dependencies_of(&transaction).intersection(&unshown).next() {
                Some(parent) if is_new => Err(Rejection::MissingParent(*parent)),
                _ => self.attachments(&transaction, ticket.copied(), is_new, &mut drafts).await?,
            };
            let added = match attachments {
                Ok(()) => {
                    recorder.add(&transaction, &drafts, may_be_in_flight, states, before).await?
                }
                Err(rejection) => Err(rejection),
            };
            match added {
                // It gets no distribution record, so every recovery decides on it again.
                Ok(Added::Held(objection)) => self.hold(id, &objection),
                Ok(Added::Recorded { is_final }) => {
                    let is_recovered = before.is_none_or(|held| is_final && !held.is_final);
                    self.report.recovered += u64::from(is_recovered);
                    if let Some(exchange) = exchange {
                        let record = self.own_record(exchange, &transaction);
                        recorder.add_exchange(record, exchange.client_tag);
                    }
                }
                Err(rejection) => {
                    let mut reason = error_chain(&rejection);
                    match (&rejection, &first_cause) {
                        (Rejection::MissingParent(_), Some(cause)) => {
                            reason = format!("{reason}; {cause}");
                        }
                        (_, None) => first_cause = Some(format!("transaction {id}: {reason}")),
                        _ => {}
                    }
                    if exchange.is_some() {
                        let reason = describe_refusal(self.node, transaction.wire(), &reason);
                        self.report.unrecovered.add((id, reason));
                    }
                }
            }
            recorder.commit_if_full().await?;
            // That commit has turned the drafts of a recorded transaction into attachments.
            for draft in drafts {
                delete_draft(self.ledger.writer, draft.content).await?;
            }
        }
        recorder.commit().await?;
        for id in listed.into_keys() {
            let reason = "the member listed it but did not deliver it".to_owned();
            self.report.unrecovered.add((id, reason));
        }
        Ok(first_cause)
    }

    /// Requests the stored parents of those fetched transactions that are not `held`, unless they
    /// were exchanged with the member. Returns the ones that it does not deliver.
    async fn unshown_parents(
        &self,
        fetched: &Fetched,
        held: &BTreeMap<TxId, Holding>,
    ) -> Result<BTreeSet<TxId>, PassError> {
        let new = fetched.transactions.values().filter(|it| !held.contains_key(&it.id()));
        let mut parents: BTreeSet<TxId> = new.flat_map(dependencies_of).collect();
        parents.retain(|id| !fetched.transactions.contains_key(id));
        let mut unshown = BTreeSet::new();
        for chunk in Vec::from_iter(parents).chunks(MAX_TRANSACTIONS) {
            let mut stored = self.holdings(chunk.iter().copied()).await?;
            stored.retain(|_, it| it.is_final && it.exchanged.is_none());
            unshown.extend(stored.keys().copied());
            let with_ticket = |id| (id, fetched.tickets.get(&id).copied());
            let mut wanted = Vec::from_iter(stored.into_keys().map(with_ticket));
            while !wanted.is_empty() {
                let delivery = self.fetch(&wanted, 0).await?;
                for (transaction, _) in &delivery.transactions {
                    unshown.remove(&transaction.id());
                }
                wanted.drain(..delivery.covered as usize);
            }
        }
        Ok(unshown)
    }

    fn hold(&mut self, id: TxId, objection: &str) {
        if self.declined.contains(&id) || self.held.contains_key(&id) {
            return;
        }
        if self.held.len() < MAX_HELD {
            self.held.insert(id, format!("{objection}, returned by {}", self.report.name));
        } else {
            self.report.unlisted_held += 1;
        }
    }

    /// Derives this node's distribution record from the member's.
    fn own_record(&self, exchange: &Exchange, transaction: &SignedTransaction) -> Distribution {
        // `Sent` makes the member a recipient in this node's deposits, so its claim is not enough.
        let direction = match exchange.direction {
            Direction::Received if consent::has_submitted(self.node, transaction) => {
                Direction::Sent
            }
            _ => Direction::Received,
        };
        let least = exchange.caller_states.min(StatesToRecord::OnlyRelevant);
        Distribution {
            tx: exchange.tx,
            peer: Audience::Node(self.report.name.clone()),
            direction,
            visibility: exchange.server_states.max(least),
            client_tag: None,
        }
    }

    /// Adds the attachments of a transaction that are not stored to `drafts`, even if they are wrong.
    /// If the transaction `is_new`, the member must prove that it has the others.
    async fn attachments(
        &mut self,
        transaction: &SignedTransaction,
        ticket: Option<Ticket>,
        is_new: bool,
        drafts: &mut Vec<AttachmentHandle>,
    ) -> Result<Result<(), Rejection>, PassError> {
        let mut free = MAX_ATTACHMENT_BYTES as u64;
        for &attachment in transaction.wire().attachments() {
            let named = NamedAttachment { transaction: (transaction.id(), ticket), attachment };
            if let Some((_, own)) = self.ledger.attachment(&attachment).await? {
                if is_new && !self.proven_attachments.contains(&attachment) {
                    if self.ask(|| ProveAttachment(named)).await? != Some(own.proof) {
                        return Ok(Err(Rejection::MissingAttachment(attachment)));
                    }
                    self.proven_attachments.insert(attachment);
                }
                continue;
            }
            let draft = Box::pin(self.download(named, free)).await?;
            drafts.push(draft);
            if draft.id != attachment {
                return Ok(Err(Rejection::MissingAttachment(attachment)));
            }
            free -= draft.size;
        }
        Ok(Ok(()))
    }

    /// Writes what the member delivers as an attachment to a draft, up to `max_bytes`.
    async fn download(
        &self,
        named: NamedAttachment,
        max_bytes: u64,
    ) -> Result<AttachmentHandle, PassError> {
        let writer = self.ledger.writer;
        let mut draft = Draft::default();
        let mut offset = 0;
        while let Some((size, bytes)) = self.ask(|| FetchAttachment(named, offset)).await? {
            offset += bytes.len() as u64;
            if size > max_bytes || offset > size {
                break;
            }
            draft.append(writer, &bytes).await?;
            if offset == size || bytes.is_empty() {
                break;
            }
        }
        draft.flush(writer).await?;
        Ok(draft.handle())
    }

    async fn fetch(
        &self,
        wanted: &[(TxId, Option<Ticket>)],
        ancestors: u32,
    ) -> Result<Delivery, PassError> {
        let query = || FetchTransactions { wanted: wanted.to_vec(), ancestors };
        let delivery = self.ask(query).await?;
        if !(1..=wanted.len()).contains(&(delivery.covered as usize))
            || delivery.transactions.len() > wanted.len() + ancestors as usize
        {
            return Err(PassError::Invalid("it has a wrong number of transactions"));
        }
        Ok(delivery)
    }

    async fn holdings(
        &self,
        ids: impl Iterator<Item = TxId>,
    ) -> Result<BTreeMap<TxId, Holding>, PassError> {
        let ids = Vec::from_iter(ids);
        Ok(self.ledger.holdings(&self.report.name, &ids).await?)
    }

    async fn ask<Q: PeerQuery>(&self, query: impl Fn() -> Q) -> Result<Q::Response, QueryError> {
        let peers = self.node.peers();
        let name = &self.report.name;
        let mut attempt = 1;
        loop {
            match peers.ask(name, query(), QUERY_TIMEOUT).await {
                Err(QueryError::Connection(_) | QueryError::Unavailable)
                    if attempt < MAX_ATTEMPTS =>
                {
                    tokio::time::sleep(RETRY_DELAY * attempt).await;
                    attempt += 1;
                }
                result => return result,
            }
        }
    }
}

/// Returns the name of the database setting that holds a member's cursor.
fn cursor_setting(member: &X500Name) -> String {
    format!("recoveryCursor {member}")
}

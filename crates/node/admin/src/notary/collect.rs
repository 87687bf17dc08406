//! Pages through the signed transactions of each member, and records them.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use quorate_identity::X500Name;
use quorate_ledger::{StateRef, TxId};
use quorate_node::{OfflineNode, SpentStates};
use quorate_node_network::key_succession_query::FetchError;
use quorate_node_network::notary_evidence::{Cursor, EvidencePage, EvidenceQuery, read_page};
use quorate_node_network::peer_queries::QueryError;
use quorate_notary::cluster::SpentReader;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{NotaryRepair, Operation, SignedSpends, UnitOfWork, Writer};
use tokio::time::Instant;

use super::Result;
use super::report::MemberReport;

/// The number of members that are asked at once. One page of each is in memory.
pub(super) const MAX_CONCURRENT_MEMBERS: usize = 16;

/// The number of new cancellations at which one run stops paging through a member. They have no
/// proof, so a hostile member could otherwise fill the database.
const MAX_NEW_CANCELLATIONS: u64 = 10_000;

/// How long to wait for one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of attempts to fetch one page, and the delay between them.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The verified inputs of a page's transactions, and the page itself.
type Page = (BTreeMap<TxId, Vec<StateRef>>, EvidencePage);

#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
    #[error("it returned an invalid page, or a transaction that this notary has not signed")]
    Invalid,
}

pub(super) struct Collector<'a> {
    node: &'a OfflineNode,
    spent: &'a SpentStates<'a>,
    /// What the members' transactions are compared with.
    reader: SpentReader,
    /// The writer for the spent states, or `None` if nothing is to be written.
    writer: Option<&'a Writer>,
    member_timeout: Duration,
    on_progress: &'a dyn Fn(f64),
    /// The estimated share of the work that is done, from 0 to 1.
    progress: Cell<f64>,
}

impl<'a> Collector<'a> {
    pub(super) fn new(
        node: &'a OfflineNode,
        spent: &'a SpentStates<'a>,
        writer: Option<&'a Writer>,
        member_timeout: Duration,
        on_progress: &'a dyn Fn(f64),
    ) -> Self {
        let reader = SpentReader::in_tables(spent.store);
        Self { node, spent, reader, writer, member_timeout, on_progress, progress: Cell::default() }
    }

    /// Compares with `reader` instead of a database notary's tables.
    pub(super) fn with_reader(self, reader: SpentReader) -> Self {
        Self { reader, ..self }
    }

    /// Fetches the remaining pages of all members, and returns the members' new reports.
    pub(super) async fn collect(&self, members: Vec<MemberReport>) -> Result<Vec<MemberReport>> {
        let share = 1.0 / members.len() as f64;
        let members = futures::stream::iter(members);
        let collecting = members.map(|member| self.read_member(member, share, false));
        let collecting = collecting.buffer_unordered(MAX_CONCURRENT_MEMBERS);
        collecting.try_collect().await
    }

    /// Fetches a member's pages until one has a transaction.
    pub(super) async fn search(&self, member: MemberReport) -> Result<MemberReport> {
        self.read_member(member, 0.0, true).await
    }

    /// Pages through one member, whose `share` of the total work is added to the progress.
    async fn read_member(
        &self,
        mut member: MemberReport,
        share: f64,
        stop_at_first: bool,
    ) -> Result<MemberReport> {
        let mut done = 0.0;
        let started = Instant::now();
        let cancellation_limit = member.missing_cancellations + MAX_NEW_CANCELLATIONS;
        if member.next == Some(0) {
            member.restart();
        }
        let mut refusal = None;
        let mut is_first_page = true;
        while let Some(from) = member.next {
            let mut unit = UnitOfWork::new();
            let require_recorded = from == 0 && self.writer.is_some() && refusal.is_none();
            let query = EvidenceQuery { notary: self.spent.notary.party(), from, require_recorded };
            match self.fetch_with_retries(&member.name, &query).await {
                Ok((spends, page)) => {
                    self.compare(&spends, &mut member).await?;
                    self.compare_cancellations(&page.cancelled, &mut member).await?;
                    member.next = page.next;
                    member.failure = None;
                    let repair = NotaryRepair::Import(SignedSpends {
                        member: member.name.clone(),
                        // A validating notary also stores what it has signed but never sent.
                        is_proof: !self.is_worker(&member.name),
                        spends,
                        cancelled: page.cancelled,
                    });
                    unit.operation = Some(Operation::RepairNotary(repair));
                    if std::mem::take(&mut is_first_page) {
                        let adopted = self.adopt_key_successions(&member.name).await;
                        refusal = refusal.or(adopted.err().map(|error| error_chain(&error)));
                    }
                }
                // The refusal must not hide the recorded spends.
                Err(error @ PageError::Query(QueryError::Refused(_))) if require_recorded => {
                    refusal = Some(error_chain(&error));
                    continue;
                }
                Err(error) => member.failure = Some(error_chain(&error)),
            }
            if member.is_complete() && refusal.is_some() {
                member.next = Some(0);
                member.failure = refusal.take();
            }
            let is_late = started.elapsed() >= self.member_timeout;
            if let Some(writer) = self.writer {
                unit.settings.push(member.setting());
                fail::fail_point!("notary_recovery::before_import");
                writer.commit(unit).await?;
                fail::fail_point!("notary_recovery::after_import");
            }
            // Transaction ids are hashes, so they are spread evenly over the range of the cursor.
            let reached = member.next.unwrap_or(Cursor::MAX) as f64 / Cursor::MAX as f64;
            self.advance(share * (reached - done));
            done = reached;
            let is_at_limit =
                self.writer.is_some() && member.missing_cancellations >= cancellation_limit;
            if member.failure.is_some()
                || is_late
                || is_at_limit
                || (stop_at_first && member.transactions > 0)
            {
                break;
            }
        }
        self.advance(share * (1.0 - done));
        Ok(member)
    }

    /// Adds a member's key successions to the node's. The notary may have lost them together with their
    /// cut-offs, and the network map service may be down.
    async fn adopt_key_successions(
        &self,
        member: &X500Name,
    ) -> std::result::Result<(), FetchError> {
        if self.writer.is_none() || self.is_own(member) {
            return Ok(());
        }
        let fetcher = self.node.key_succession_fetcher();
        for _ in 1..MAX_ATTEMPTS {
            match fetcher.try_fetch(member).await {
                Err(FetchError::Query(_)) => tokio::time::sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
        fetcher.try_fetch(member).await
    }

    fn is_own(&self, member: &X500Name) -> bool {
        *member == self.node.prepared.configuration.my_legal_name
    }

    fn is_worker(&self, member: &X500Name) -> bool {
        let network = self.node.prepared.network.borrow();
        self.is_own(member) || network.can_act_for(member, self.spent.notary.name())
    }

    fn advance(&self, fraction: f64) {
        self.progress.set(self.progress.get() + fraction);
        (self.on_progress)(self.progress.get());
    }

    /// Counts in `member` how `spends` differ from the database.
    async fn compare(
        &self,
        spends: &BTreeMap<TxId, Vec<StateRef>>,
        member: &mut MemberReport,
    ) -> Result<()> {
        let ids: Vec<TxId> = spends.keys().copied().collect();
        let inputs: Vec<StateRef> = spends.values().flatten().copied().collect();
        let known = self.reader.notarised(&ids).await?;
        let consumers = self.reader.consumers(&inputs).await?;
        for (tx, inputs) in spends {
            let is_taken = |input: &StateRef| consumers.get(input).is_some_and(|other| other != tx);
            member.transactions += 1;
            let is_spent = |input: &StateRef| consumers.contains_key(input);
            member.missing += u64::from(!known.contains(tx) || !inputs.iter().all(is_spent));
            member.contradicting += u64::from(inputs.iter().any(is_taken));
        }
        Ok(())
    }

    /// Counts in `member` how its `cancelled` transactions differ from the database.
    async fn compare_cancellations(
        &self,
        cancelled: &[TxId],
        member: &mut MemberReport,
    ) -> Result<()> {
        let markers: Vec<StateRef> =
            cancelled.iter().copied().map(StateRef::cancellation_marker).collect();
        let known = self.reader.consumers(&markers).await?;
        let committed = self.reader.notarised(cancelled).await?;
        for marker in BTreeSet::from_iter(markers) {
            member.cancellations += 1;
            member.missing_cancellations += u64::from(!known.contains_key(&marker));
            member.contradicted_cancellations += u64::from(committed.contains(&marker.tx));
        }
        Ok(())
    }

    async fn fetch_with_retries(
        &self,
        member: &X500Name,
        query: &EvidenceQuery,
    ) -> std::result::Result<Page, PageError> {
        for _ in 1..MAX_ATTEMPTS {
            match self.fetch(member, query).await {
                Err(PageError::Query(_)) => tokio::time::sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
        self.fetch(member, query).await
    }

    async fn fetch(
        &self,
        member: &X500Name,
        query: &EvidenceQuery,
    ) -> std::result::Result<Page, PageError> {
        let page = if self.is_own(member) {
            read_page(&self.node.prepared.store, query, usize::MAX).await?
        } else {
            let asking = self.node.peers().ask(member, query.clone(), PAGE_TIMEOUT);
            asking.await?
        };
        Ok((page.verify(query).ok_or(PageError::Invalid)?, page))
    }
}

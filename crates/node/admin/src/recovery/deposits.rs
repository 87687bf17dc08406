//! Reads the node's deposits from all notary workers, and records the transactions that it has lost.
//!
//! The node verified and accepted each transaction before it encrypted it, so no contract runs again.
//! That also covers a contract whose module only a hostile member could supply.
//!
//! A thief can have made the parcels under a replaced key (decision 0069). Their transactions are
//! verified like a member's and need consent, and everything else in them but client tags is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::dependencies_of;
use quorate_flow::{Audience, Deposit, Direction, Distribution, Finality, Found, StatesToRecord};
use quorate_identity::{DepositKey, Party, X500Name};
use quorate_ledger::limits::MAX_ATTACHMENT_BYTES;
use quorate_ledger::{SignedTransaction, Timestamp, TxId};
use quorate_node::Findings;
use quorate_node::restore::RecoveryError::{self, TemporaryDirectory};
use quorate_node_flow_runner::deposits::parcel::{self, Item, Parcel, RepairMark};
use quorate_node_flow_runner::deposits::repair::{all_workers, known_position, stored_marks};
use quorate_node_flow_runner::notary_status::{ask_notary, missing_signatures};
use quorate_node_network::deposit_queries::{ListParcels, StoreParcels};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{DatabaseIncarnation, Draft, Holding, UnitOfWork};

use super::ledger::{Ledger, private_directory};
use super::member::MAX_HELD;
use super::recorder::{Added, Recorder};
use super::repairs::Repairs;
use super::spool::Spool;
use super::totals::describe_refusal;
use super::{DepositReport, Examples, OnProgress};

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of transactions, and their size in bytes, at which a batch is recorded.
const MAX_BATCH_TRANSACTIONS: usize = 200;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The key under which a parcel was sealed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SealedUnder {
    Current,
    Replaced,
}

pub(super) struct DepositRecovery<'a> {
    ledger: &'a Ledger<'a>,
    /// One for each [`SealedUnder`].
    spools: [Spool; 2],
    replaced_keys: Vec<DepositKey>,
    repairs: Repairs,
    /// The id and the incarnation of each worker's database.
    databases: BTreeMap<X500Name, DatabaseIncarnation>,
    /// The lost transactions whose states the node had agreed to keep.
    pub(super) consented: BTreeSet<TxId>,
    /// The transactions under a replaced key that lack consent, each with the reason.
    pub(super) held: BTreeMap<TxId, String>,
    pub(super) report: DepositReport,
}

impl<'a> DepositRecovery<'a> {
    /// Reads what the database lacks. Call it before recording what members return, so that its
    /// client tags take precedence over theirs. A failure of a worker goes into the report.
    pub(super) async fn read(
        ledger: &'a Ledger<'a>,
        findings: &Findings,
        worker_timeout: Duration,
        on_progress: OnProgress<'_>,
    ) -> Result<Self, RecoveryError> {
        let mut recovery = Self {
            ledger,
            spools: [Spool::new(private_directory()?), Spool::new(private_directory()?)],
            replaced_keys: ledger.node.prepared.keys.earlier_secrets(),
            held: BTreeMap::new(),
            repairs: Repairs::new(findings.unread_since),
            databases: BTreeMap::new(),
            consented: BTreeSet::new(),
            report: DepositReport::default(),
        };
        let prepared = &ledger.node.prepared;
        if prepared.configuration.notary.is_some() {
            return Ok(recovery);
        }
        let newest = prepared.store.last_recording_time().await?;
        let workers = all_workers(&prepared.network.borrow());
        let stored = stored_marks(&prepared.store).await?;
        for mark in stored.into_iter().chain(findings.reported_marks.clone()) {
            recovery.repairs.add(mark);
        }
        for worker in &workers {
            let reading = recovery.read_worker(worker, newest, on_progress);
            let failure = match tokio::time::timeout(worker_timeout, Box::pin(reading)).await {
                Ok(failure) => failure?,
                Err(_) => Some("the time is up; raise --member-timeout".to_owned()),
            };
            recovery.report.failures.extend(failure.map(|reason| (worker.clone(), reason)));
        }
        // A worker that was not read may have a newer mark.
        if recovery.report.failures.is_empty() {
            recovery.report.unrepaired.extend(recovery.repairs.departed(&workers));
        }
        if !recovery.report.unrepaired.is_empty() {
            recovery.save_unrepaired(&workers).await?;
        }
        for key in [SealedUnder::Current, SealedUnder::Replaced] {
            recovery.complete_and_tag(key, on_progress).await?;
        }
        Ok(recovery)
    }

    fn spool(&mut self, key: SealedUnder) -> &mut Spool {
        &mut self.spools[key as usize]
    }

    /// Stores the finding at once. After an interruption, the database may no longer be empty.
    async fn save_unrepaired(&self, workers: &BTreeSet<X500Name>) -> Result<(), RecoveryError> {
        let store = &self.ledger.node.prepared.store;
        let mut findings = Findings::load(store).await?;
        findings.warning.get_or_insert_with(|| "a worker may have lost deposits".to_owned());
        findings.unrepaired.extend(self.report.unrepaired.iter().cloned());
        if self.report.failures.is_empty() {
            let made_at = store.recording_time().await?;
            let marks = self.databases.iter().map(|(worker, &database)| RepairMark {
                worker: worker.clone(),
                database,
                workers: workers.clone(),
                made_at,
            });
            findings.reported_marks = marks.collect();
        }
        self.ledger.writer.commit(findings.into_unit()).await?;
        Ok(())
    }

    /// Returns the reason if some of the worker's parcels could not be read.
    async fn read_worker(
        &mut self,
        worker: &X500Name,
        newest: Option<Timestamp>,
        on_progress: OnProgress<'_>,
    ) -> Result<Option<String>, RecoveryError> {
        let node = self.ledger.node;
        let stage = format!("Reading deposits from {}", worker.organisation());
        let known = known_position(&node.prepared.store, worker).await?;
        let mut failure = None;
        let mut first_parcel = None;
        let mut has_current_parcel = false;
        let mut undecryptable = 0;
        let mut from = 0;
        loop {
            let page = match node.peers().ask(worker, ListParcels { from }, QUERY_TIMEOUT).await {
                Ok(page) => page,
                Err(error) => return Ok(Some(error_chain(&error))),
            };
            if page.parcels.is_empty() {
                break;
            }
            on_progress(&stage, from, page.end);
            let mut items = Vec::new();
            for (position, stored_at, sealed) in page.parcels {
                if position < from || position == u64::MAX {
                    return Ok(Some("its parcels are not in order".to_owned()));
                }
                if from == 0 && position > known && Some(stored_at) > newest {
                    self.report.expired_before = self.report.expired_before.max(Some(stored_at));
                }
                first_parcel = first_parcel.or(Some(stored_at));
                from = position + 1;
                let Some(Parcel { pieces, .. }) = parcel::open(&node.prepared.deposit_key, &sealed)
                else {
                    if self.replaced_keys.is_empty() || has_current_parcel {
                        failure = Some(format!(
                            "a parcel of {stored_at} is damaged, or was encrypted with another key store"
                        ));
                    } else if let Some(parcel) =
                        self.replaced_keys.iter().find_map(|key| parcel::open(key, &sealed))
                    {
                        self.read_replaced(parcel).await?;
                    } else {
                        undecryptable += 1;
                    }
                    continue;
                };
                has_current_parcel = true;
                for piece in pieces {
                    items.extend(
                        self.spool(SealedUnder::Current)
                            .assemble(piece)
                            .map_err(TemporaryDirectory)?,
                    );
                }
            }
            self.keep_missing(SealedUnder::Current, items).await?;
        }
        // Under the current key, the node deposits everything again.
        if !has_current_parcel {
            self.report.undecryptable += undecryptable;
        }
        // This comes last, so that it also shows a restore during the reading.
        let receipt = match node.peers().ask(worker, StoreParcels::default(), QUERY_TIMEOUT).await {
            Ok(receipt) => receipt,
            Err(error) => return Ok(Some(error_chain(&error))),
        };
        self.databases.insert(worker.clone(), receipt.database);
        let is_unrepaired = self.repairs.is_unrepaired(worker, receipt.database)
            || self.repairs.may_be_emptied(worker, first_parcel, newest.is_none());
        if failure.is_none() && is_unrepaired {
            self.report.unrepaired.insert(worker.clone());
        }
        Ok(failure)
    }

    /// Reads a parcel from before a key succession. Malformed content is skipped, because a thief could
    /// otherwise block every recovery.
    async fn read_replaced(&mut self, parcel: Parcel) -> Result<(), RecoveryError> {
        let spool = self.spool(SealedUnder::Replaced);
        let mut items = Vec::new();
        for piece in parcel.pieces {
            match spool.assemble(piece) {
                Ok(item) => items.extend(item),
                Err(error) if error.raw_os_error().is_none() => {}
                Err(error) => return Err(TemporaryDirectory(error)),
            }
        }
        // A thief's invalid item would replace the genuine one with the same ID in the spool.
        items.retain_mut(|item| match item {
            Item::Transaction(Deposit { transaction, states, .. }) => {
                *states = (*states).min(StatesToRecord::OnlyRelevant);
                *transaction = transaction.without_unrequired_signatures();
                transaction.check_signatures_valid().is_ok()
            }
            Item::Attachment(piece) => {
                piece.size <= MAX_ATTACHMENT_BYTES as u64 && spool.attachment(piece.id).is_none()
            }
            Item::Repaired(_) => false,
        });
        self.keep_missing(SealedUnder::Replaced, items).await
    }

    async fn keep_missing(
        &mut self,
        key: SealedUnder,
        items: Vec<Item>,
    ) -> Result<(), RecoveryError> {
        let mut deposits = Vec::new();
        for item in items {
            match item {
                Item::Transaction(deposit) => deposits.push(deposit),
                Item::Repaired(mark) => self.repairs.add(mark),
                Item::Attachment(piece) => {
                    if self.ledger.attachment_sizes(&[piece.id]).await?.is_empty() {
                        self.spool(key).add_attachment(piece).map_err(TemporaryDirectory)?;
                    }
                }
            }
        }
        let held = self.holdings(deposits.iter().map(|it| it.transaction.id()).collect()).await?;
        self.note_archives_for_stored_deposits(&deposits, &held).await?;
        let untagged = self.untagged(&deposits).await?;
        for deposit in deposits {
            self.ledger.note_fresh_keys(&deposit.transaction);
            let is_missing = match held.get(&deposit.transaction.id()) {
                Some(held) if !held.is_final => {
                    !self.ledger.is_left_to_flow(&deposit.transaction).await?
                }
                Some(held) => {
                    held.states < deposit.states || untagged.contains(&deposit.transaction.id())
                }
                None => !self.is_void(&deposit.transaction).await?,
            };
            if is_missing {
                self.spool(key).add(deposit).map_err(TemporaryDirectory)?;
            }
        }
        Ok(())
    }

    /// Notes the archives that hold parents of the deposits which the database already stores. An earlier
    /// run may have recorded those deposits, and been interrupted before its report.
    async fn note_archives_for_stored_deposits(
        &self,
        deposits: &[Deposit],
        held: &BTreeMap<TxId, Holding>,
    ) -> Result<(), RecoveryError> {
        let ids = Found { transactions: held.keys().copied().collect(), ..Found::default() };
        let pruned = self.ledger.node.prepared.store.pruned_among(&ids).await?.transactions;
        let is_stored = |id| held.contains_key(&id) && !pruned.contains(&id);
        let stored = deposits.iter().map(|it| &it.transaction).filter(|it| is_stored(it.id()));
        Ok(self.ledger.note_archived_parents(&Vec::from_iter(stored)).await?)
    }

    /// Returns the transactions whose client tags the database has lost, even if a member has returned
    /// them. The client IDs of the others are known, or were freed on purpose.
    async fn untagged(&self, deposits: &[Deposit]) -> Result<BTreeSet<TxId>, RecoveryError> {
        let store = &self.ledger.node.prepared.store;
        let ids = Vec::from_iter(
            deposits.iter().filter_map(|it| it.client_tag.map(|_| it.transaction.id())),
        );
        let tagged = store.client_tags(&ids).await?;
        let archived = store.tombstones(&ids).await?;
        Ok(ids
            .into_iter()
            .filter(|id| !tagged.contains_key(id) && !archived.contains_key(id))
            .collect())
    }

    /// Adds the notaries' signatures, and stores the client tags of the lost flows.
    async fn complete_and_tag(
        &mut self,
        key: SealedUnder,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let order = self.spool(key).in_order();
        let mut rest = order.as_slice();
        let mut tags = BTreeMap::new();
        let mut silent = BTreeSet::new();
        while !rest.is_empty() {
            let done = (order.len() - rest.len()) as u64;
            on_progress("Checking deposits with the notary", done, order.len() as u64);
            let mut batch = self.next_batch(key, &mut rest)?;
            self.add_signatures(&mut batch, &mut silent).await;
            let untagged = self.untagged(&batch).await?;
            for deposit in batch {
                let id = deposit.transaction.id();
                if key == SealedUnder::Current && deposit.states != StatesToRecord::None {
                    self.consented.insert(id);
                }
                let rank = self.rank(&deposit.transaction);
                if let Some(tag) = deposit.client_tag.filter(|_| untagged.contains(&id))
                    && tags.get(&tag).is_none_or(|(best, _)| *best <= rank)
                {
                    tags.insert(tag, (rank, id));
                }
                self.spool(key).add(deposit).map_err(TemporaryDirectory)?;
            }
        }
        let tags = Vec::from_iter(tags.into_iter().map(|(tag, (_, id))| (tag, id)));
        for tags in tags.chunks(MAX_BATCH_TRANSACTIONS) {
            let unit = UnitOfWork { recovered_client_tags: tags.to_vec(), ..UnitOfWork::new() };
            self.ledger.writer.commit(unit).await?;
        }
        Ok(())
    }

    /// Orders the transactions of one flow. Its tag should name the payment, and not a merge of coins
    /// or a rejected attempt.
    fn rank(&self, transaction: &SignedTransaction) -> (bool, bool, bool) {
        let own = quorate_node::restore::relevance(self.ledger.node);
        let wire = transaction.wire();
        let mut participants = wire.outputs().iter().flat_map(|output| &output.participants);
        let is_merge = wire.inputs().len() > 1 && wire.outputs().len() == 1;
        (
            participants.any(|key| !own.is_relevant(std::slice::from_ref(key))),
            transaction.missing_signers().is_empty(),
            !is_merge,
        )
    }

    /// A transaction of a `silent` notary is recorded as in flight, and `notaries` reports that.
    async fn add_signatures(&self, batch: &mut [Deposit], silent: &mut BTreeSet<Party>) {
        let node = self.ledger.node;
        let network = Arc::clone(&node.prepared.network.borrow());
        let mut by_notary: BTreeMap<Party, Vec<&mut SignedTransaction>> = BTreeMap::new();
        for Deposit { transaction, .. } in batch {
            if let Some(notary) = transaction.wire().notary()
                && !transaction.missing_signers().is_empty()
                && network.parameters().is_or_was_notary(notary)
                && !silent.contains(notary)
            {
                by_notary.entry(notary.clone()).or_default().push(transaction);
            }
        }
        for (notary, transactions) in by_notary {
            let ids = Vec::from_iter(transactions.iter().map(|it| it.id()));
            let database = Some((&node.prepared.store, self.ledger.writer));
            let Ok(mut status) =
                ask_notary(node.peers(), database, &network, &notary, &[], &ids).await
            else {
                silent.insert(notary);
                continue;
            };
            for transaction in transactions {
                let Some(signature) = status.signatures.remove(&transaction.id()) else { continue };
                let mut signatures = missing_signatures(node.peers(), &network, transaction).await;
                signatures.push(signature);
                if let Ok(signed) = transaction.with_signatures(signatures) {
                    *transaction = signed;
                }
            }
        }
    }

    /// Records the transactions whose backchains are complete. A later call tries the others again.
    pub(super) async fn record(
        &mut self,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        self.report.unrecovered = Examples::default();
        let order = self.spool(SealedUnder::Current).in_order();
        let mut rest = order.as_slice();
        while !rest.is_empty() {
            on_progress(
                "Recording deposits",
                (order.len() - rest.len()) as u64,
                order.len() as u64,
            );
            let batch = self.next_batch(SealedUnder::Current, &mut rest)?;
            self.record_batch(batch).await?;
        }
        Ok(())
    }

    /// Like [`Self::record`], for the parcels under replaced keys. `accepted` is the operator's consent.
    ///
    /// A transaction that lacks a signature is skipped. After the cut-off, it can never become final.
    pub(super) async fn record_replaced(
        &mut self,
        accepted: &BTreeSet<TxId>,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let Some(worker) = self.databases.keys().next().cloned() else { return Ok(()) };
        let order = self.spool(SealedUnder::Replaced).in_order();
        let mut rest = order.as_slice();
        let no_consent = BTreeSet::new();
        while !rest.is_empty() {
            let done = (order.len() - rest.len()) as u64;
            on_progress("Verifying deposits under the old key", done, order.len() as u64);
            let mut batch = self.next_batch(SealedUnder::Replaced, &mut rest)?;
            batch.retain(|it| it.transaction.missing_signers().is_empty());
            let held = self.holdings(batch.iter().map(|it| it.transaction.id()).collect()).await?;
            let mut recorder = Recorder::new(self.ledger, accepted, &no_consent, &worker);
            for deposit in batch {
                let before = held.get(&deposit.transaction.id());
                if before.is_none_or(|it| !it.is_final || it.states < deposit.states) {
                    self.add_replaced(&mut recorder, deposit, before).await?;
                }
            }
            recorder.commit().await?;
        }
        Ok(())
    }

    async fn add_replaced(
        &mut self,
        recorder: &mut Recorder<'_>,
        Deposit { transaction, states, client_tag, .. }: Deposit,
        before: Option<&Holding>,
    ) -> Result<(), RecoveryError> {
        let id = transaction.id();
        let added = match self.restore_attachments(SealedUnder::Replaced, &transaction).await? {
            Some(problem) => Err(problem),
            None => {
                let added = recorder.add(&transaction, &[], false, states, before).await?;
                added.map_err(|rejection| error_chain(&rejection))
            }
        };
        match added {
            Ok(Added::Recorded { .. }) => {
                self.report.recovered += u64::from(before.is_none_or(|it| !it.is_final));
                recorder.add_client_tag(id, client_tag);
            }
            Ok(Added::Held(objection)) if self.held.len() < MAX_HELD => {
                self.held.insert(id, format!("{objection}, deposited under the old key"));
            }
            Ok(Added::Held(objection)) => self.report.unrecovered.add((id, objection)),
            // A later call tries it again.
            Err(problem) => {
                if states != StatesToRecord::None {
                    let reason = describe_refusal(self.ledger.node, transaction.wire(), &problem);
                    self.report.unrecovered.add((id, reason));
                }
                return Ok(());
            }
        }
        self.spool(SealedUnder::Replaced).remove(id);
        Ok(())
    }

    async fn record_batch(&mut self, batch: Vec<Deposit>) -> Result<(), RecoveryError> {
        let mut ids = BTreeSet::new();
        for Deposit { transaction, .. } in &batch {
            ids.insert(transaction.id());
            ids.extend(dependencies_of(transaction));
        }
        let held = self.holdings(ids).await?;
        let mut finals =
            BTreeSet::from_iter(held.iter().filter_map(|(id, it)| it.is_final.then_some(*id)));
        let mut unit = UnitOfWork::new();
        for Deposit { transaction, states, client_tag, deliveries, recipients } in batch {
            let id = transaction.id();
            // A backchain must not be in flight, because its outputs would then enter the vault.
            let is_final = finals.contains(&id)
                || states == StatesToRecord::None
                || transaction.verify_required_signatures().is_ok();
            let parent = dependencies_of(&transaction).into_iter().find(|it| !finals.contains(it));
            let problem = match parent {
                Some(parent) => {
                    Some(format!("transaction {parent} of its backchain is not available"))
                }
                None => self.restore_attachments(SealedUnder::Current, &transaction).await?,
            };
            if let Some(problem) = problem {
                if is_final && states != StatesToRecord::None {
                    let reason = describe_refusal(self.ledger.node, transaction.wire(), &problem);
                    self.report.unrecovered.add((id, reason));
                }
                continue;
            }
            let is_new = if is_final { finals.insert(id) } else { !held.contains_key(&id) };
            self.report.recovered += u64::from(is_new);
            if states != StatesToRecord::None {
                unit.client_tags.extend(client_tag.map(|tag| (id, tag)));
                if is_final {
                    unit.distributions.extend(self.distributions(&transaction, &recipients));
                }
            }
            if is_new && !is_final {
                // Its flow was lost with it.
                unit.abandoned.push(id);
            }
            let finality = if is_final { Finality::Final } else { Finality::InFlight };
            unit.recordings.push(self.ledger.recording(
                transaction,
                states,
                finality,
                held.get(&id),
            ));
            unit.deliveries.extend(deliveries);
            self.spool(SealedUnder::Current).remove(id);
        }
        self.ledger.commit_recordings(unit).await
    }

    /// Derives the distribution records of a final transaction, so that a peer which has lost its own
    /// record too can later recover from this node.
    fn distributions(
        &self,
        transaction: &SignedTransaction,
        recipients: &BTreeSet<X500Name>,
    ) -> Vec<Distribution> {
        let prepared = &self.ledger.node.prepared;
        let me = prepared.keys.owning_key();
        let wire = transaction.wire();
        let (direction, keys): (_, BTreeSet<_>) = match wire.submitter() {
            None => (Direction::Sent, BTreeSet::new()),
            Some(submitter) if submitter != me => (Direction::Received, [submitter].into()),
            Some(_) => {
                let participants = wire.outputs().iter().flat_map(|it| &it.participants);
                (Direction::Sent, participants.map(|key| key.host()).collect())
            }
        };
        let network = prepared.network.borrow();
        let is_peer = |it: &Party| keys.contains(&it.owning_key) || recipients.contains(&it.name);
        let peers = network.parties().filter(|it| it.owning_key != *me && is_peer(it));
        let record = |peer: &Party| Distribution {
            tx: wire.id(),
            peer: Audience::Node(peer.name.clone()),
            direction,
            visibility: StatesToRecord::OnlyRelevant,
            client_tag: None,
        };
        peers.map(record).collect()
    }

    /// Stores the missing attachments of a transaction, or describes one that is not available.
    async fn restore_attachments(
        &self,
        key: SealedUnder,
        transaction: &SignedTransaction,
    ) -> Result<Option<String>, RecoveryError> {
        for &id in transaction.wire().attachments() {
            if self.ledger.attachment_sizes(&[id]).await?.is_empty() {
                let Some(paths) = self.spools[key as usize].attachment(id) else {
                    return Ok(Some(format!("its attachment {id} is not available")));
                };
                let writer = self.ledger.writer;
                let mut draft = Draft::default();
                for path in paths {
                    draft.append(writer, &std::fs::read(path).map_err(TemporaryDirectory)?).await?;
                }
                if draft.handle().id != id {
                    return Ok(Some(format!("its attachment {id} is damaged")));
                }
                writer.commit(draft.finish("recovery from a deposit".to_owned())).await?;
            }
        }
        Ok(None)
    }

    fn next_batch(
        &self,
        key: SealedUnder,
        rest: &mut &[TxId],
    ) -> Result<Vec<Deposit>, RecoveryError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < MAX_BATCH_TRANSACTIONS
            && bytes < MAX_BATCH_BYTES
            && let Some(id) = rest.split_off_first()
        {
            let deposit = self.spools[key as usize].get(*id).map_err(TemporaryDirectory)?;
            bytes += deposit.transaction.encoded_len();
            batch.push(deposit);
        }
        Ok(batch)
    }

    /// Returns how the node holds transactions. An archived one is not lost.
    async fn holdings(
        &self,
        ids: BTreeSet<TxId>,
    ) -> Result<BTreeMap<TxId, Holding>, RecoveryError> {
        let prepared = &self.ledger.node.prepared;
        let ids = Vec::from_iter(ids);
        let mut held = self.ledger.holdings(&prepared.configuration.my_legal_name, &ids).await?;
        for (id, states) in prepared.store.tombstones(&ids).await? {
            held.entry(id).or_insert(Holding {
                is_final: true,
                states,
                exchanged: None,
                is_hidden: false,
            });
        }
        Ok(held)
    }

    async fn is_void(&self, transaction: &SignedTransaction) -> Result<bool, RecoveryError> {
        let id = transaction.id();
        let Some(notary) = transaction.wire().notary() else { return Ok(false) };
        let store = &self.ledger.node.prepared.store;
        Ok(store.void_transactions_from(&notary.name, id.as_bytes(), 1).await? == [id])
    }
}

//! The database that a recovery reads and writes.
//!
//! A dry run does the same work as a recovery, so that it predicts the same losses. It writes to a
//! temporary SQLite database, and reads that together with the node's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_flow::{AttachmentHandle, Audience, Finality, Recording, StatesToRecord};
use quorate_identity::X500Name;
use quorate_ledger::{
    AttachmentId, SignedTransaction, StateAndRef, StateRef, TxId, WireTransaction,
};
use quorate_node::restore::{self, RecoveryError};
use quorate_node::{Findings, LEASE_RESOURCE, OfflineNode};
use quorate_node_flow_runner::contracts::Contracts;
use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_runtime::tasks::lock;
use quorate_storage::lease::{AcquireOutcome, Candidate, Policy};
use quorate_storage::{
    DatabaseUrl, Error, Holding, Operation, Options, Store, StoredTransaction, Tally, UnitOfWork,
    Writer, migrate, setting_part,
};
use serde::{Deserialize, Serialize};

use super::totals::Sums;
use super::{OwnSignatureReport, StateTotals, consent};

pub(super) struct Ledger<'a> {
    pub(super) node: &'a OfflineNode,
    /// In a dry run, this writes to the temporary database.
    pub(super) writer: &'a Writer,
    pub(super) contracts: Contracts,
    pub(super) forgeries: Box<Forgeries>,
    temporary: Option<&'a Store>,
    /// Whether the node's unfinished flows continue after the recovery.
    keeps_flows: bool,
    /// Set once a lost transaction has shown that the node uses fresh keys.
    hides_history: AtomicBool,
    /// The recordings with the node's signature that are not committed yet, each with the states that
    /// it would add if it were not held.
    uncounted: Mutex<BTreeMap<TxId, StatesToRecord>>,
    /// Locked during a commit, so that the parts are stored in order.
    unacknowledged: tokio::sync::Mutex<Unacknowledged>,
    needed_archives: Mutex<BTreeSet<String>>,
}

/// What the report must say that a later run cannot find again. It is stored in the parts of
/// [`Findings::TOTALS_SETTING`].
#[derive(Default)]
struct Unacknowledged {
    parts: u64,
    /// The sum of the parts.
    signed: OwnSignatureReport,
    /// The IDs in the parts.
    counted: Tally,
    /// Whether a recovery has marked states whose keys are lost. The vault has those states, so the
    /// setting only has to exist.
    has_lost_keys: bool,
    lost_with_key: StateTotals,
}

/// What one commit has added in the node's name.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Part {
    transactions: Vec<TxId>,
    created: Sums,
    lacks_inputs: bool,
}

impl Unacknowledged {
    async fn load(store: &Store) -> Result<Self, RecoveryError> {
        let has_lost_keys = store.setting(Findings::TOTALS_SETTING).await?.is_some();
        let mut report = Self { has_lost_keys, ..Self::default() };
        while let Some(text) = store.setting(&report.next_part()).await? {
            let part = serde_json::from_str(&text);
            // Failing would keep the node in quarantine, where nothing can be acknowledged.
            report.signed.is_damaged |= part.is_err();
            report.add(&part.unwrap_or_default())?;
        }
        Ok(report)
    }

    fn next_part(&self) -> String {
        setting_part(Findings::TOTALS_SETTING, self.parts)
    }

    fn add(&mut self, part: &Part) -> Result<(), RecoveryError> {
        self.parts += 1;
        for id in &part.transactions {
            self.signed.transactions.add(*id);
            self.counted.add(&id.to_string(), 1, 0).map_err(RecoveryError::TemporaryDirectory)?;
        }
        self.signed.lacks_inputs |= part.lacks_inputs;
        self.signed.created.add_sums(&part.created)
    }

    fn has_counted(&self, id: TxId) -> Result<bool, RecoveryError> {
        self.counted.contains(&id.to_string()).map_err(RecoveryError::TemporaryDirectory)
    }
}

/// Returns whether a recording with `states` adds a transaction to the node's own history. `before` says
/// how it was stored. A thief's transaction may be stored already, as the backchain of an accomplice's payment.
fn is_new(before: Option<StatesToRecord>, states: StatesToRecord) -> bool {
    before.is_none_or(|before| before == StatesToRecord::None && states > before)
}

/// Creates a temporary directory for confidential transactions.
pub(super) fn private_directory() -> Result<tempfile::TempDir, RecoveryError> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory =
        tempfile::Builder::new().prefix("quorate-recover-").permissions(private).tempdir();
    directory.map_err(RecoveryError::TemporaryDirectory)
}

/// Runs `work` without writing to the node's database.
pub(super) async fn dry_run<T>(
    node: &OfflineNode,
    keeps_flows: bool,
    work: impl AsyncFnOnce(&Ledger<'_>) -> Result<T, RecoveryError>,
) -> Result<T, RecoveryError> {
    let directory = private_directory()?;
    let url = DatabaseUrl::Sqlite { path: directory.path().join("dry-run.db") };
    let store = Store::connect(Options::new(url), Vec::new()).await?;
    migrate::execute(&store).await?;
    let mut candidate = Candidate::new(&store, LEASE_RESOURCE, node.holder.clone(), Policy::Always);
    let AcquireOutcome::Acquired(fence) = candidate.try_acquire().await? else {
        unreachable!("no other process knows this database");
    };
    let (writer, service) = store.writer(fence, restore::relevance(node));
    let temporary = Some(&store);
    // The writer service exits when the writer is dropped.
    let working = async move {
        let writer = writer;
        work(&Ledger { temporary, ..Ledger::open(node, &writer, keeps_flows).await? }).await
    };
    let result = tokio::join!(Box::pin(working), Box::pin(service.run())).0;
    store.close().await;
    result
}

impl<'a> Ledger<'a> {
    pub(super) async fn open(
        node: &'a OfflineNode,
        writer: &'a Writer,
        keeps_flows: bool,
    ) -> Result<Self, RecoveryError> {
        let unacknowledged = Unacknowledged::load(&node.prepared.store).await?.into();
        let contracts = node.prepared.contracts(writer, node.peers());
        let forgeries = Box::new(Forgeries::new(
            node.prepared.store.clone(),
            node.prepared.network.clone(),
            None,
        ));
        Ok(Self {
            node,
            writer,
            contracts,
            forgeries,
            temporary: None,
            keeps_flows,
            hides_history: AtomicBool::new(false),
            uncounted: Mutex::default(),
            unacknowledged,
            needed_archives: Mutex::default(),
        })
    }

    /// Notes a transaction that may be lost. Call it before recording its backchain.
    pub(super) fn note_fresh_keys(&self, transaction: &SignedTransaction) {
        let keys = &self.node.prepared.fresh_keys;
        if transaction.wire().party_signers().any(|key| keys.owner_of(key).is_some()) {
            self.hides_history.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the recording of a recovered transaction. Nothing shows which of the lost ones were
    /// hidden, so a node that uses fresh keys hides them all.
    pub(super) fn recording(
        &self,
        transaction: SignedTransaction,
        states: StatesToRecord,
        finality: Finality,
        before: Option<&Holding>,
    ) -> Recording {
        let is_new = is_new(before.map(|it| it.states), states);
        if is_new && consent::has_signed(self.node, &transaction) {
            lock(&self.uncounted).insert(transaction.id(), states);
        }
        let is_hidden = before.is_some() || self.hides_history.load(Ordering::Relaxed);
        Recording { transaction, states, finality, is_hidden }
    }

    /// Commits [recordings](Self::recording) together with the report on the node's signatures, so that
    /// an interruption loses no part of that report.
    pub(super) async fn commit_recordings(
        &self,
        mut unit: UnitOfWork,
    ) -> Result<(), RecoveryError> {
        let mut report = self.unacknowledged.lock().await;
        let own = BTreeMap::from_iter(unit.recordings.iter().filter_map(|it| {
            let id = it.transaction.id();
            Some((id, (it.transaction.wire(), lock(&self.uncounted).remove(&id)?)))
        }));
        let mut part = Part::default();
        if !own.is_empty() {
            let ids = Vec::from_iter(own.keys().copied());
            let archived = self.node.prepared.store.tombstones(&ids).await?;
            let batch = BTreeMap::from_iter(
                unit.recordings.iter().map(|it| (it.transaction.id(), &it.transaction)),
            );
            for (id, (wire, states)) in own {
                if is_new(archived.get(&id).copied(), states) && !report.has_counted(id)? {
                    part.transactions.push(id);
                    part.lacks_inputs |=
                        !self.add_creation(wire, &batch, &mut part.created).await?;
                }
            }
        }
        if !part.transactions.is_empty() {
            let text = serde_json::to_string(&part).expect("a report serialises to JSON");
            unit.settings.push((report.next_part(), Some(text)));
        }
        let recorded = Vec::from_iter(unit.recordings.iter().map(|it| &it.transaction));
        self.note_archived_parents(&recorded).await?;
        self.writer.commit(unit).await?;
        if part.transactions.is_empty() { Ok(()) } else { report.add(&part) }
    }

    /// Notes the archives that hold parents of `children`. A deposit omits the parents that the node
    /// had, and a restore may have undone their import.
    pub(super) async fn note_archived_parents(
        &self,
        children: &[&SignedTransaction],
    ) -> Result<(), Error> {
        let store = &self.node.prepared.store;
        let mut parents = quorate_flow::Found::default();
        for child in children {
            parents.transactions.extend(quorate_flow::standard::dependencies_of(child));
        }
        for child in children {
            parents.transactions.remove(&child.id());
        }
        for parent in store.pruned_among(&parents).await?.transactions {
            // A dry run stores its transactions elsewhere.
            if self.transactions(&[parent]).await?.is_empty() {
                self.note_needed_archives(store.archive_of(&parent).await?);
            }
        }
        Ok(())
    }

    pub(super) fn note_needed_archives(&self, files: impl IntoIterator<Item = String>) {
        lock(&self.needed_archives).extend(files);
    }

    /// Returns the node's own archives that the operator must import.
    pub(super) fn needed_archives(&self) -> BTreeSet<String> {
        lock(&self.needed_archives).clone()
    }

    /// Adds what a transaction has created. Returns whether `batch` or the database had all its inputs.
    async fn add_creation(
        &self,
        wire: &WireTransaction,
        batch: &BTreeMap<TxId, &SignedTransaction>,
        sums: &mut Sums,
    ) -> Result<bool, Error> {
        // It keeps the amounts, but may change the type of the states.
        if wire.is_contract_upgrade() {
            return Ok(true);
        }
        let mut parents = BTreeSet::from_iter(wire.inputs().iter().map(|input| input.tx));
        parents.retain(|id| !batch.contains_key(id));
        let stored = self.transactions(&Vec::from_iter(parents)).await?;
        let inputs = wire.inputs().iter().map(|input| {
            let in_batch = batch.get(&input.tx).copied();
            let parent = in_batch.or_else(|| stored.get(&input.tx).map(|it| &it.transaction))?;
            Some(parent.wire().output(input.index)?.state)
        });
        let mut has_all = true;
        let inputs = inputs.inspect(|input| has_all &= input.is_some());
        sums.add_creation(self.node, inputs.flatten(), wire.outputs());
        Ok(has_all)
    }

    /// Marks states whose keys are lost, and adds them to the report in the same commit.
    pub(super) async fn commit_lost(&self, states: Vec<StateAndRef>) -> Result<(), RecoveryError> {
        let references = states.iter().map(|it| it.reference).collect();
        let mut unit = UnitOfWork::of(Operation::MarkKeyLost { states: references, is_lost: true });
        let mut report = self.unacknowledged.lock().await;
        report.has_lost_keys = true;
        unit.settings.push((Findings::TOTALS_SETTING.to_owned(), Some(String::new())));
        self.writer.commit(unit).await?;
        states.iter().try_for_each(|it| report.lost_with_key.add_as_own(self.node, &it.state))
    }

    /// Reports the states that are still marked, unless the operator has acknowledged all of them.
    pub(super) async fn report_marked(&self, marked: StateTotals) {
        let mut report = self.unacknowledged.lock().await;
        if report.has_lost_keys {
            report.lost_with_key = marked;
        }
    }

    /// Returns what this and the unacknowledged recoveries have added in the node's name, and the
    /// states whose keys they have found to be lost.
    pub(super) async fn take_report(&self) -> (OwnSignatureReport, StateTotals) {
        let mut report = self.unacknowledged.lock().await;
        (std::mem::take(&mut report.signed), std::mem::take(&mut report.lost_with_key))
    }

    /// Returns the temporary database, if this is a dry run.
    pub(super) fn temporary(&self) -> Option<&'a Store> {
        self.temporary
    }

    /// Returns the node's database, followed by the temporary one in a dry run.
    pub(super) fn stores(&self) -> Vec<&'a Store> {
        std::iter::once(&self.node.prepared.store).chain(self.temporary).collect()
    }

    /// Returns whether an in-flight transaction is an issuance that its flow will complete. That flow
    /// may spend the outputs, so no other flow must see them first.
    pub(super) async fn is_left_to_flow(&self, tx: &SignedTransaction) -> Result<bool, Error> {
        Ok(self.keeps_flows
            && !tx.wire().needs_notary()
            && tx.missing_signers().is_empty()
            && !self.node.prepared.store.is_abandoned(tx.id()).await?)
    }

    /// Returns those of `states` that a dry run has consumed.
    pub(super) async fn consumed_in_dry_run(
        &self,
        states: &[StateRef],
    ) -> Result<BTreeSet<StateRef>, Error> {
        match self.temporary {
            Some(store) => store.consumed_among(states).await,
            None => Ok(BTreeSet::new()),
        }
    }

    pub(super) async fn holdings(
        &self,
        peer: &X500Name,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, Holding>, Error> {
        let mut all = BTreeMap::new();
        for store in self.stores() {
            for (id, holding) in store.holdings(&Audience::Node(peer.clone()), ids).await? {
                let merged = all.entry(id).or_insert(holding);
                merged.is_final |= holding.is_final;
                merged.states = merged.states.max(holding.states);
                merged.exchanged = merged.exchanged.or(holding.exchanged);
            }
        }
        Ok(all)
    }

    pub(super) async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, StoredTransaction>, Error> {
        let mut all = BTreeMap::<_, StoredTransaction>::new();
        for store in self.stores() {
            let mut found = store.transactions(ids).await?;
            found.retain(|id, _| all.get(id).is_none_or(|known| !known.is_final));
            all.extend(found);
        }
        Ok(all)
    }

    pub(super) async fn final_transaction_sizes(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, u64>, Error> {
        let mut all = BTreeMap::new();
        for store in self.stores() {
            all.extend(store.final_transaction_sizes(ids).await?);
        }
        Ok(all)
    }

    pub(super) async fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> Result<BTreeMap<AttachmentId, u64>, Error> {
        let mut all = BTreeMap::new();
        for store in self.stores() {
            all.extend(store.attachment_sizes(ids).await?);
        }
        Ok(all)
    }

    /// Returns a stored attachment with the database that has it.
    pub(super) async fn attachment(
        &self,
        id: &AttachmentId,
    ) -> Result<Option<(&'a Store, AttachmentHandle)>, Error> {
        for store in self.stores() {
            if let Some(found) = store.attachment(id).await? {
                return Ok(Some((store, found.handle)));
            }
        }
        Ok(None)
    }

    /// Returns the database to which the recovery writes.
    pub(super) fn written_store(&self) -> &'a Store {
        self.temporary.unwrap_or(&self.node.prepared.store)
    }
}

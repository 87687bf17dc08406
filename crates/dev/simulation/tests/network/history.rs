//! Sees every commit of every database, and checks the rules on which the guarantees rest. A broken
//! rule often leaves the ledgers correct, so the final check would find it only in rare runs.
//!
//! It also remembers what a rollback erases, for the final check.
//!
//! A *commit number* orders the commits of all writers of a database. It is the sum of the counts in
//! all slots of the commit logs. SQLite never overlaps two transactions, so the order is total.

pub(crate) mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use quorate_flow::FlowId;
use quorate_flow::standard::dependencies_of;
use quorate_identity::X500Name;
use quorate_ledger::{SignedTransaction, StateRef, TxId};
use quorate_runtime::tasks::lock;
use quorate_storage::simulation::read_mark;
use rusqlite::Connection;

use self::changes::{Change, CommitId, FlowRow, MessageId, StreamEpoch};
use crate::app::{Ask, LOCK_MISSED, answer_in, flow_of};
use crate::template::legal_name;
use crate::trace::event;

/// The query for the number of a database's last commit.
pub(crate) const LAST_COMMIT: &str =
    "SELECT COALESCE(SUM(commits), 0) FROM commit_logs WHERE is_latest = 1";

/// The process that has committed.
pub(crate) struct Writer<'a> {
    pub(crate) name: &'a dyn Display,
    pub(crate) id: u32,
    pub(crate) is_command: bool,
}

#[derive(Default)]
pub(crate) struct History(Mutex<Record>);

#[derive(Default)]
pub(crate) struct Record {
    nodes: BTreeMap<&'static str, NodeRecord>,
    /// Every transaction that any node has ever recorded.
    pub(crate) transactions: BTreeMap<TxId, SignedTransaction>,
    /// The transactions that were ever final on any node.
    pub(crate) finalised: BTreeSet<TxId>,
    consumed: BTreeMap<StateRef, TxId>,
    /// The node and the number of the commit that queued each message.
    queued: BTreeMap<MessageId, (&'static str, u64)>,
    /// The messages that their senders have lost in a rollback.
    lost: BTreeSet<MessageId>,
    /// The last message of each epoch that its recipient has ever committed.
    received: BTreeMap<StreamEpoch, i64>,
}

#[derive(Default)]
pub(crate) struct NodeRecord {
    is_hostile: bool,
    /// The high-water mark files of the node's instances.
    marks: Vec<PathBuf>,
    /// The number of each commit. For a lost commit, it is that of the last one that was kept.
    numbers: BTreeMap<CommitId, u64>,
    /// A commit number that one of the marks is known to have covered.
    covered: u64,
    /// The last row of each flow, and the number of the commit that wrote it.
    pub(crate) flows: BTreeMap<FlowId, (FlowRow, u64)>,
    /// The transactions that the node has ever signed or accepted.
    pub(crate) agreed: BTreeSet<TxId>,
    /// The transactions that it has ever had with the signatures of all parties.
    pub(crate) fully_signed: BTreeSet<TxId>,
    /// The number of the commit in which each partition got its owner.
    granted: BTreeMap<i64, u64>,
    /// The number of the commit that put the answer to each [`Ask`] into the inbox.
    answers: BTreeMap<u64, u64>,
    /// Who first recorded the transaction of each flow as final, and the number of that commit.
    recordings: BTreeMap<FlowId, (Recorder, u64)>,
    /// The (child, parent) pairs where a command recorded the child while the parent was only in an
    /// archive. A recovery does that, and asks the operator to import the archive.
    archived_parents: BTreeSet<(TxId, TxId)>,
    /// The legal names of the members of which the node has ever stored a parcel.
    depositors: BTreeSet<String>,
}

enum Recorder {
    /// A step of the flow that built the transaction.
    Flow,
    /// Any other part of the node, such as the resolver of in-flight transactions.
    Node,
}

impl History {
    pub(crate) fn add_node(&self, node: &'static str, is_hostile: bool, marks: Vec<PathBuf>) {
        self.read().nodes.insert(node, NodeRecord { is_hostile, marks, ..NodeRecord::default() });
    }

    pub(crate) fn read(&self) -> MutexGuard<'_, Record> {
        lock(&self.0)
    }

    /// Notes that a node has lost its commits after commit `number`, and will use their numbers
    /// again. Call it before the node's marks are deleted.
    pub(crate) fn roll_back(&self, node: &'static str, number: u64) {
        let mut record = self.read();
        let lost = record.queued.extract_if(.., |_, (sender, at)| *sender == node && *at > number);
        let lost = Vec::from_iter(lost.map(|(message, _)| message));
        record.lost.extend(lost);
        let node = record.nodes.get_mut(node).unwrap();
        node.is_covered(number);
        node.covered = node.covered.min(number);
        let of_flows = node.flows.values_mut().map(|(_, written)| written);
        for later in node.numbers.values_mut().chain(of_flows) {
            *later = number.min(*later);
        }
        node.answers.retain(|_, stored| *stored <= number);
        node.recordings.retain(|_, (_, recorded)| *recorded <= number);
        node.granted.retain(|_, granted| *granted <= number);
    }

    /// Checks a transaction that has just committed on `connection`.
    pub(crate) fn commit(
        &self,
        node: &'static str,
        writer: &Writer<'_>,
        connection: &Connection,
        changes: Vec<Change>,
    ) {
        // An operation passes the fence last, so the term is not known before all changes are.
        let term = changes.iter().find_map(|change| match change {
            Change::Logged { term, .. } => *term,
            _ => None,
        });
        let number: i64 = {
            let mut statement = connection.prepare_cached(LAST_COMMIT).unwrap();
            statement.query_row([], |row| row.get(0)).unwrap()
        };
        let number = number as u64;
        if changes.iter().any(Change::is_fenced) {
            event!("{} makes commit {number} with {} changes", writer.name, changes.len());
            let sql = "SELECT 1 FROM leases WHERE term = ? AND released = 0 AND process_id = ?";
            let mut statement = connection.prepare_cached(sql).unwrap();
            let has_lease = statement.exists((term, writer.id)).unwrap();
            assert!(has_lease, "{} has written without a lease", writer.name);
        }
        for change in &changes {
            if let Change::Flow(row) = change {
                let is_owned = row.owner == term;
                assert!(is_owned, "{node} has written a flow of another instance: {row:?}");
            }
        }
        // The hostile application submits transactions that it has kept without their backchains.
        let is_honest = !self.read().node(node).is_hostile;
        for change in changes.iter().filter(|_| is_honest) {
            if let Change::Transaction { transaction, .. } = change {
                self.check_dependencies(node, writer, connection, transaction);
            }
        }
        if is_honest && changes.iter().any(|it| matches!(it, Change::Pruned)) {
            event!("pruning" => "by {node}");
            let mut statement =
                connection.prepare_cached("SELECT bytes FROM transactions").unwrap();
            for bytes in statement.query_map([], |row| row.get::<_, Vec<u8>>(0)).unwrap() {
                let transaction = SignedTransaction::decode(&bytes.unwrap()).unwrap();
                self.check_dependencies(node, writer, connection, &transaction);
            }
        }
        let is_reset = writer.is_command || changes.iter().any(|it| matches!(it, Change::Reset));
        // A reset or a change of epoch can also use more inbox numbers than the sequence advances.
        if !is_reset && !changes.iter().any(|it| matches!(it, Change::EpochEnded)) {
            for change in &changes {
                if let Change::Overcounted(((partition, _), sequence)) = change {
                    panic!(
                        "{node} has accepted a duplicate in stream {partition}, up to message {sequence}"
                    );
                }
            }
        }
        // A node's messages to itself are received and settled in one transaction.
        let (settled, others): (Vec<_>, _) =
            changes.into_iter().partition(|change| matches!(change, Change::Settled(_)));
        let mut record = self.read();
        record.nodes.get_mut(node).unwrap().note_recordings(number, &others);
        for change in others.into_iter().chain(settled.into_iter().filter(|_| !is_reset)) {
            record.apply(node, number, change);
        }
    }

    /// Checks that the parents and attachments of a stored transaction are stored too.
    fn check_dependencies(
        &self,
        node: &str,
        writer: &Writer<'_>,
        connection: &Connection,
        transaction: &SignedTransaction,
    ) {
        let exists = |sql, id: &[u8]| connection.prepare_cached(sql).unwrap().exists([id]).unwrap();
        let id = transaction.id();
        let mut record = self.read();
        let archived_parents = &mut record.nodes.get_mut(node).unwrap().archived_parents;
        for parent in dependencies_of(transaction) {
            let sql = "SELECT 1 FROM transactions WHERE tx_id = ? AND status = 1";
            if exists(sql, parent.as_bytes()) {
                continue;
            }
            let sql = "SELECT 1 FROM archived_transactions WHERE tx_id = ?";
            let is_archived = exists(sql, parent.as_bytes());
            if is_archived && writer.is_command {
                archived_parents.insert((id, parent));
            }
            let awaits_import = is_archived && archived_parents.contains(&(id, parent));
            assert!(awaits_import, "{id} is stored before its parent {parent}");
        }
        for attachment in transaction.wire().attachments() {
            let sql = "SELECT 1 FROM attachments WHERE id = ?";
            assert!(exists(sql, attachment.as_bytes()), "{id} is stored before {attachment}");
        }
    }
}

impl Record {
    pub(crate) fn node(&self, node: &str) -> &NodeRecord {
        &self.nodes[node]
    }

    /// Returns the legal names of the nodes that have ever stored a parcel of `member`.
    pub(crate) fn workers_with_parcels_of(&self, member: &str) -> BTreeSet<X500Name> {
        let member = legal_name(member).to_string();
        let nodes = self.nodes.iter().filter(|(_, node)| node.depositors.contains(&member));
        nodes.map(|(name, _)| legal_name(name)).collect()
    }

    fn apply(&mut self, name: &'static str, number: u64, change: Change) {
        let node = self.nodes.get_mut(name).unwrap();
        match change {
            Change::Reset
            | Change::Overcounted(_)
            | Change::EpochEnded
            | Change::Other
            | Change::Pruned => {}
            Change::Logged { commit, .. } => drop(node.numbers.insert(commit, number)),
            Change::Granted(partition) => drop(node.granted.insert(partition, number)),
            Change::Deposited(member) => drop(node.depositors.insert(member)),
            Change::Flow(row) => node.write_flow(name, row, number),
            Change::Stored(envelope) => {
                node.answers.extend(answer_in(&envelope).map(|it| (it, number)))
            }
            Change::Transaction { transaction, is_final, is_backchain } => {
                let id = transaction.id();
                node.agreed.extend((!is_backchain).then_some(id));
                let notary = transaction.wire().notary().map(|it| &it.owning_key);
                if transaction.missing_signers().iter().all(|key| Some(key) == notary) {
                    node.fully_signed.insert(id);
                }
                if is_final && self.finalised.insert(id) {
                    self.finalise(&transaction);
                }
                self.transactions.entry(id).or_insert(transaction);
            }
            Change::Queued(message) => drop(self.queued.insert(message, (name, number))),
            Change::Received((epoch, sequence)) => {
                let last = self.received.entry(epoch).or_default();
                *last = sequence.max(*last);
                let queued = self.queued.get(&(epoch, sequence));
                assert!(
                    queued.is_some() || self.lost.contains(&(epoch, sequence)),
                    "{name} has received message {sequence}, which no sender has committed"
                );
                if let Some(&(sender, number)) = queued
                    && sender != name
                {
                    let is_covered = self.nodes.get_mut(sender).unwrap().is_covered(number);
                    assert!(
                        is_covered,
                        "{sender} sent a message of commit {number} before its mark"
                    );
                }
            }
            Change::Settled((epoch, sequence)) => assert!(
                self.received.get(&epoch).is_some_and(|last| *last >= sequence),
                "{name} has deleted message {sequence}, which its recipient has not committed"
            ),
        }
    }

    fn finalise(&mut self, transaction: &SignedTransaction) {
        let id = transaction.id();
        transaction.verify_required_signatures().expect("a final transaction has all signatures");
        for input in transaction.wire().inputs() {
            let first = *self.consumed.entry(*input).or_insert(id);
            assert_eq!(first, id, "{input} is spent twice");
        }
    }
}

impl NodeRecord {
    /// Returns the number of the last commit that a high-water mark file covers.
    pub(crate) fn marked_commit(&self, mark: &Path) -> u64 {
        let frontier = read_mark(mark);
        let numbers = frontier.positions().filter_map(|it| self.numbers.get(&(it.log, it.commit)));
        numbers.copied().max().unwrap_or(0)
    }

    fn is_covered(&mut self, number: u64) -> bool {
        if self.covered < number {
            let marked = self.marks.iter().map(|mark| self.marked_commit(mark));
            self.covered = marked.fold(self.covered, u64::max);
        }
        self.covered >= number
    }

    /// Updates [`Self::recordings`]. A commit that also writes the flow's row counts as its step. If
    /// that is a coincidence, the check of a missed lock is too strict, but never too lax.
    fn note_recordings(&mut self, number: u64, changes: &[Change]) {
        for change in changes {
            if let Change::Transaction { transaction, is_final: true, .. } = change
                && let Some(flow) = flow_of(transaction)
            {
                let is_step = |it: &Change| matches!(it, Change::Flow(row) if row.id == flow);
                let recorder =
                    if changes.iter().any(is_step) { Recorder::Flow } else { Recorder::Node };
                self.recordings.entry(flow).or_insert((recorder, number));
            }
        }
    }

    fn write_flow(&mut self, name: &str, row: FlowRow, number: u64) {
        assert_eq!(row.hospital_reason, None, "{name} has hospitalised {row:?}");
        if row.progress.as_deref() == Some(LOCK_MISSED) {
            event!(LOCK_MISSED => "of {} on {name}", row.id);
            let is_by_node = matches!(self.recordings.get(&row.id), Some((Recorder::Node, _)));
            assert!(is_by_node, "{row:?} could not lock the coin that it had recorded");
        }
        if let Some(token) = row.outcome.as_deref().and_then(Ask::timed_out_token)
            && let Some(stored) = self.answers.get(&token)
        {
            let was_adopted_later = self.granted.get(&row.partition) > Some(stored);
            assert!(!was_adopted_later, "{row:?} timed out, but was adopted with its answer");
        }
        self.flows.insert(row.id, (row, number));
    }
}

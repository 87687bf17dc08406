//! Reads the nodes' databases directly and checks their consistency.
//!
//! [`reconcile`] compares the ledgers of all parties with each other and with the notary's.
//! [`NodeDatabase::check_single_writer`] uses the lease history to check that no two processes
//! wrote concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_cash::Cash;
use quorate_devtools::local_network::{DatabaseLocation, Engine, Mode};
use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::network::SignedNodeInfo;
use quorate_ledger::{ContractState, SignedTransaction, StateRef, TransactionBuilder, TxId};
use quorate_testkit::poll::within;

use super::network::Network;
use super::payments::{ClientIdStatus, InDoubt, Payer, Settled};
use super::session::{Row, Session};

/// How long the nodes may take to become idle after the last payment.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);

/// SQLite allows one writer at a time, and a slow disk can hold the lock for long.
const SET_BUSY_TIMEOUT: &str = "PRAGMA busy_timeout = 30000";

/// Each payer with the payments that it has made.
type Payments<'a> = [(&'a Payer, &'a [Settled])];

/// A direct connection to one node's database. Until it is dropped, SQLite may keep data outside
/// the main database file.
pub(crate) struct NodeDatabase {
    connection: Session,
    engine: Engine,
}

/// One generation of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Term {
    pub(crate) generation: i64,
    /// The node instance that held the lease, as `machineName:directory`.
    pub(crate) instance: String,
    /// When the lease was acquired, by the database's clock, in microseconds since 1970.
    pub(crate) acquired_at: i64,
}

impl Term {
    /// Returns whether this term's rows have `generation`. A recovery adds the time in seconds to
    /// its generation in the lease history, but keeps writing with the original one.
    fn writes_as(&self, generation: i64) -> bool {
        self.generation == generation
            || self.generation - generation >= self.acquired_at / 1_000_000
    }
}

/// The transactions and vault states that a node has recorded.
#[derive(Debug)]
pub(crate) struct Ledger {
    organisation: &'static str,
    key: Option<PublicKey>,
    transactions: BTreeMap<TxId, SignedTransaction>,
    pub(crate) unconsumed: BTreeSet<StateRef>,
    consumed: BTreeMap<StateRef, TxId>,
}

fn hash(row: &Row, column: usize) -> Result<SecureHash> {
    let bytes: Vec<u8> = row.try_get(column)?;
    let bytes: [u8; 32] = bytes.try_into().ok().context("a hash has 32 bytes")?;
    Ok(SecureHash::from_bytes(bytes))
}

fn reference(row: &Row) -> Result<StateRef> {
    Ok(StateRef { tx: TxId::from(hash(row, 0)?), index: u32::try_from(row.try_get::<i64>(1)?)? })
}

impl NodeDatabase {
    pub(crate) async fn open(database: &DatabaseLocation) -> Result<Self> {
        let (engine, mut connection) = match database {
            DatabaseLocation::Sqlite(path) => (Engine::Sqlite, Session::sqlite(path)?),
            DatabaseLocation::Postgres { server, database } => {
                (Engine::Postgres, Session::postgres(&server.url(database)).await?)
            }
        };
        if engine == Engine::Sqlite {
            connection.script(SET_BUSY_TIMEOUT).await?;
        }
        Ok(Self { connection, engine })
    }

    async fn rows(&mut self, sql: &'static str) -> Result<Vec<Row>> {
        let rows = self.connection.rows(sql).await;
        rows.with_context(|| format!("reading with: {sql}"))
    }

    async fn query_integer(&mut self, sql: &'static str) -> Result<i64> {
        let rows = self.rows(sql).await?;
        let row = rows.first().context("the query returned no row")?;
        row.try_get(0)
    }

    pub(crate) async fn inbox_length(&mut self) -> Result<i64> {
        self.query_integer("SELECT COUNT(*) FROM inbox").await
    }

    pub(crate) async fn execute(&mut self, sql: &str) -> Result<u64> {
        self.connection.execute(sql, &[]).await
    }

    /// Returns whether the vault has a consumed output of one of `transactions`.
    pub(crate) async fn has_consumed_output(&mut self, transactions: &[TxId]) -> Result<bool> {
        let sql = "SELECT tx_id FROM vault_states WHERE status <> 0 AND state IS NOT NULL";
        for row in self.rows(sql).await? {
            if transactions.contains(&TxId::from(hash(&row, 0)?)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores a second final transaction that consumes the same state as `payment`.
    pub(crate) async fn plant_double_spend(&mut self, payment: TxId) -> Result<()> {
        let ledger = self.ledger("", None).await?;
        let wire = ledger.transactions[&payment].wire();
        let rival = TransactionBuilder::new(wire.notary().context("it has a notary")?.clone())
            .add_input(wire.inputs()[0])
            .add_output(wire.outputs()[0].clone())
            .add_command(wire.commands()[0].clone());
        let rival = SignedTransaction::unsigned(rival.build([7; 32])?);
        let sql =
            "INSERT INTO transactions (tx_id, bytes, status, visibility, recorded_at, generation)
                   VALUES ($1, $2, 1, 0, 0, 1)";
        self.connection.execute(sql, &[rival.id().as_bytes(), &rival.encode()]).await?;
        Ok(())
    }

    /// Returns all lease generations in ascending order.
    pub(crate) async fn terms(&mut self) -> Result<Vec<Term>> {
        let sql = "SELECT generation, machine, base_directory, acquired_at FROM lease_history
                   WHERE resource = 'node' ORDER BY generation";
        let mut terms = Vec::new();
        for row in self.rows(sql).await? {
            let machine: String = row.try_get(1)?;
            let directory: String = row.try_get(2)?;
            terms.push(Term {
                generation: row.try_get(0)?,
                instance: format!("{machine}:{directory}"),
                acquired_at: row.try_get(3)?,
            });
        }
        Ok(terms)
    }

    pub(crate) async fn generation(&mut self) -> Result<i64> {
        self.query_integer("SELECT MAX(generation) FROM leases WHERE resource = 'node'").await
    }

    pub(crate) async fn is_quarantined(&mut self) -> Result<bool> {
        let sql = "SELECT COUNT(quarantine) FROM database_state";
        Ok(self.query_integer(sql).await? > 0)
    }

    /// When the lease was last renewed, in microseconds since 1970 by the database's clock.
    pub(crate) async fn renewed_at(&mut self) -> Result<i64> {
        let sql = "SELECT renewed_at FROM leases WHERE resource = 'node' ORDER BY generation DESC";
        self.query_integer(sql).await
    }

    /// Returns whether any session has uncommitted writes. On PostgreSQL the session must also be
    /// idle.
    pub(crate) async fn has_open_write(&mut self) -> Result<bool> {
        if self.engine == Engine::Postgres {
            let sql = "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = current_database()
                       AND backend_xid IS NOT NULL AND state = 'idle in transaction'
             AND query NOT LIKE '%activity_samples%'";
            return Ok(self.query_integer(sql).await? > 0);
        }
        self.connection.script("PRAGMA busy_timeout = 0").await?;
        let busy = self.connection.script("BEGIN IMMEDIATE").await.is_err();
        if !busy {
            self.connection.script("ROLLBACK").await?;
        }
        self.connection.script(SET_BUSY_TIMEOUT).await?;
        Ok(busy)
    }

    /// Returns whether a PostgreSQL session from `client` is idle with uncommitted writes.
    pub(crate) async fn has_open_write_from(&mut self, client: Ipv4Addr) -> Result<bool> {
        let sql = format!(
            "SELECT 1 FROM pg_stat_activity WHERE host(client_addr) = '{client}'
             AND backend_xid IS NOT NULL AND state = 'idle in transaction'
             AND query NOT LIKE '%activity_samples%'"
        );
        Ok(!self.connection.rows(&sql).await?.is_empty())
    }

    /// Returns the row count and the times of the first and last write for each lease generation.
    pub(crate) async fn writes(&mut self) -> Result<BTreeMap<i64, (i64, i64, i64)>> {
        let sql = "SELECT generation, COUNT(*), MIN(at), MAX(at) FROM (
                       SELECT generation, recorded_at AS at FROM transactions
                       UNION ALL SELECT generation, finished_at FROM flows
                       WHERE finished_at IS NOT NULL) written
                   GROUP BY generation";
        let mut writes = BTreeMap::new();
        for row in self.rows(sql).await? {
            let figures = (row.try_get(1)?, row.try_get(2)?, row.try_get(3)?);
            writes.insert(row.try_get(0)?, figures);
        }
        Ok(writes)
    }

    /// Checks that no two processes wrote concurrently: generations are ordered in time, and every
    /// row was written while its generation was current. The timestamps come from the database. A
    /// generation begins only after the commit log of the one that it replaces is closed.
    pub(crate) async fn check_single_writer(&mut self) -> Result<Vec<Term>> {
        self.check_writers(Mode::HotCold).await
    }

    /// Like [`Self::check_single_writer`]. In hot-hot, a generation ends at the latest when the
    /// same instance acquires another.
    async fn check_writers(&mut self, mode: Mode) -> Result<Vec<Term>> {
        let terms = self.terms().await?;
        for pair in terms.windows(2) {
            let valid = pair[0].generation < pair[1].generation
                && pair[0].acquired_at <= pair[1].acquired_at;
            ensure!(valid, "generations out of order: {pair:?}");
        }
        for (generation, (rows, first, last)) in self.writes().await? {
            let position = terms.iter().position(|term| term.generation >= generation);
            let position = position.filter(|position| terms[*position].writes_as(generation));
            let position =
                position.with_context(|| format!("no instance held generation {generation}"))?;
            let from = terms[position].acquired_at;
            let next = terms[position + 1..]
                .iter()
                .find(|next| mode != Mode::HotHot || next.instance == terms[position].instance);
            let to = next.map_or(i64::MAX, |next| next.acquired_at);
            ensure!(
                from <= first && last <= to,
                "{rows} rows of generation {generation} were written from {first} to {last}, \
                 but its term was {from} to {to}"
            );
        }
        Ok(terms)
    }

    /// Describes the node's unfinished work. Returns an empty string if the node is idle.
    pub(crate) async fn pending_work(&mut self) -> Result<String> {
        let counts = [
            ("flows", "SELECT COUNT(*) FROM flows WHERE finished_at IS NULL"),
            ("journal rows", "SELECT COUNT(*) FROM journal"),
            ("messages to send", "SELECT COUNT(*) FROM outbox"),
            ("messages to read", "SELECT COUNT(*) FROM inbox"),
            ("locked states", "SELECT COUNT(*) FROM vault_locks"),
            ("transactions in flight", "SELECT COUNT(*) FROM transactions WHERE status <> 1"),
        ];
        let mut pending_work = Vec::new();
        for (label, sql) in counts {
            let count = self.query_integer(sql).await?;
            if count > 0 {
                pending_work.push(format!("{count} {label}"));
            }
        }
        Ok(pending_work.join(", "))
    }

    /// Describes up to five unfinished flows, for error messages.
    async fn unfinished_flows(&mut self) -> Result<Vec<String>> {
        let sql = "SELECT class, status, COALESCE(progress, '') FROM flows
                   WHERE finished_at IS NULL LIMIT 5";
        let mut flows = Vec::new();
        for row in self.rows(sql).await? {
            let columns: [String; 3] = [row.try_get(0)?, row.try_get(1)?, row.try_get(2)?];
            flows.push(columns.join(" "));
        }
        Ok(flows)
    }

    async fn ledger(
        &mut self,
        organisation: &'static str,
        key: Option<PublicKey>,
    ) -> Result<Ledger> {
        let mut transactions = BTreeMap::new();
        let sql = "SELECT tx_id, bytes FROM transactions WHERE status = 1";
        for row in self.rows(sql).await? {
            let id = TxId::from(hash(&row, 0)?);
            let transaction = SignedTransaction::decode(&row.try_get::<Vec<u8>>(1)?)?;
            let actual = transaction.id();
            ensure!(actual == id, "{id} is recorded with the bytes of {actual}");
            transactions.insert(id, transaction);
        }
        let mut unconsumed = BTreeSet::new();
        let mut consumed = BTreeMap::new();
        let sql = "SELECT tx_id, idx, status, COALESCE(consumed_by, tx_id) FROM vault_states
                   WHERE state IS NOT NULL";
        for row in self.rows(sql).await? {
            if row.try_get::<i64>(2)? == 0 {
                unconsumed.insert(reference(&row)?);
            } else {
                consumed.insert(reference(&row)?, TxId::from(hash(&row, 3)?));
            }
        }
        Ok(Ledger { organisation, key, transactions, unconsumed, consumed })
    }

    /// Returns the states that the notary recorded as spent, each with its consuming transaction.
    async fn notarised(&mut self) -> Result<BTreeMap<StateRef, TxId>> {
        // The last index belongs to cancellation markers.
        let sql = "SELECT tx_id, idx, consumed_by FROM notary_states WHERE idx < 4294967295";
        let rows = self.rows(sql).await?;
        rows.iter().map(|row| Ok((reference(row)?, TxId::from(hash(row, 2)?)))).collect()
    }
}

/// Waits until no node has anything left to do.
pub(crate) async fn wait_until_idle(network: &Network) -> Result<()> {
    let idle = within(IDLE_TIMEOUT, "all nodes are idle", async || {
        for node in network.nodes.iter().filter(|node| node.is_first) {
            let mut database = NodeDatabase::open(&node.database).await.unwrap();
            let pending_work = database.pending_work().await.unwrap();
            if !pending_work.is_empty() {
                let flows = database.unfinished_flows().await.unwrap();
                bail!("{} has {pending_work} {flows:?}", node.organisation);
            }
        }
        Ok(())
    });
    Ok(idle.await?)
}

/// The final check of a running network: every payment still returns the same result, all nodes
/// become idle, and their ledgers pass [`reconcile`].
pub(crate) async fn audit(network: &Network, payments: &Payments<'_>) -> Result<()> {
    for (payer, settled) in payments {
        payer.verify_results(settled).await?;
    }
    wait_until_idle(network).await?;
    reconcile(network, payments).await
}

/// Checks the ledgers of an idle network. Every payment must be recorded once by both parties,
/// every state must be consumed at most once, the parties must agree with the notary, and the cash
/// must add up to the amount issued.
pub(crate) async fn reconcile(network: &Network, payments: &Payments<'_>) -> Result<()> {
    for node in network.nodes.iter().filter(|node| node.is_first) {
        let mut database = NodeDatabase::open(&node.database).await?;
        let checked = database.check_writers(node.mode).await;
        checked.with_context(|| format!("the writers of {}", node.organisation))?;
    }
    let ledgers = check_ledgers(network).await?;
    let owned = check_vaults(&ledgers)?;
    check_balances(&ledgers, &owned, payments)?;
    check_payments(&ledgers, payments)?;
    let extra = unexplained_moves(&ledgers, payments);
    ensure!(extra.is_empty(), "these transactions moved cash for no payment: {extra:?}");
    Ok(())
}

/// Returns the transactions that spend cash, other than merges and those of `payments`.
fn unexplained_moves(ledgers: &[Ledger], payments: &Payments<'_>) -> BTreeSet<TxId> {
    let mut moves = BTreeSet::new();
    for (id, transaction) in all_transactions(ledgers) {
        if !transaction.wire().inputs().is_empty() && !is_merge(transaction) {
            moves.insert(*id);
        }
    }
    for payment in payments.iter().flat_map(|(_, settled)| *settled) {
        moves.remove(&payment.tx);
    }
    moves
}

/// Returns true if a party has merged its own small coins. Parties that pay each other spend the
/// coins that they receive, and the timing decides whether that leaves enough dust to merge.
fn is_merge(transaction: &SignedTransaction) -> bool {
    let inputs = transaction.wire().inputs();
    let outputs = transaction.wire().outputs();
    let mut owners = outputs.iter().flat_map(|output| &output.participants);
    outputs.len() < inputs.len() && owners.all(|key| transaction.is_signed_by(key))
}

/// Like [`audit`], for a network whose databases have lost commits. A flow's result may be lost, but
/// the client id of a payment that was made must stay in use. Each payment `in_doubt` may have been
/// made once.
pub(crate) async fn audit_after_losses(
    network: &Network,
    payments: &Payments<'_>,
    in_doubt: &[InDoubt],
) -> Result<()> {
    wait_until_idle(network).await?;
    let ledgers = check_ledgers(network).await?;
    let moves = unexplained_moves(&ledgers, &[]);
    for (payer, settled) in payments {
        for Settled { client_id, tx, .. } in *settled {
            let status = payer.status(client_id).await?;
            ensure!(
                may_have_made(status, *tx, &moves),
                "'{client_id}' returned transaction {tx} first and {status:?} later"
            );
        }
    }

    let mut candidates = Vec::new();
    for payment in in_doubt {
        candidates.push((payment, payment.payer.status(&payment.client_id).await?));
    }
    let all = all_transactions(&ledgers);
    let mut made = Vec::new();
    for tx in unexplained_moves(&ledgers, payments) {
        let mut matching = Vec::new();
        for (index, (payment, status)) in candidates.iter().enumerate() {
            if may_have_made(*status, tx, &moves) && pays(&ledgers, &all, tx, payment)? {
                matching.push(index);
            }
        }
        // Amounts repeat, so prefer the client id that names the transaction.
        let best = matching.into_iter().max_by_key(|index| names(candidates[*index].1, tx));
        let index = best.with_context(|| format!("{tx} moved cash for no client id"))?;
        let (InDoubt { payer, client_id, quantity }, _) = candidates.swap_remove(index);
        let client_id = client_id.clone();
        let settled = Settled { client_id, tx, quantity: *quantity, elapsed: Duration::ZERO };
        made.push((Payer { issued: 0, ..payer.clone() }, [settled]));
    }
    let mut payments = payments.to_vec();
    payments.extend(made.iter().map(|(payer, settled)| (payer, settled.as_slice())));
    reconcile(network, &payments).await
}

fn names(status: ClientIdStatus, tx: TxId) -> bool {
    matches!(status, ClientIdStatus::Completed(id) | ClientIdStatus::Recovered(id) if id == tx)
}

/// Returns whether a client id with `status` can belong to `tx`. `moves` are all payments.
fn may_have_made(status: ClientIdStatus, tx: TxId, moves: &BTreeSet<TxId>) -> bool {
    match status {
        ClientIdStatus::Completed(id) => id == tx,
        // A recovered client id may name its flow's merge, or an attempt that was cancelled.
        ClientIdStatus::Recovered(id) => id == tx || !moves.contains(&id),
        ClientIdStatus::OutcomeUnknown => true,
        ClientIdStatus::Unpaid => false,
    }
}

/// Returns whether `tx` has the payer, the recipient and the amount of `payment`.
fn pays(
    ledgers: &[Ledger],
    all: &BTreeMap<&TxId, &SignedTransaction>,
    tx: TxId,
    payment: &InDoubt,
) -> Result<bool> {
    let wire = all[&tx].wire();
    let input = wire.inputs()[0];
    let parent = all.get(&input.tx).with_context(|| format!("no party has {input}"))?;
    let spent = parent.wire().outputs_of::<Cash>()?;
    let payer = owner(ledgers, &spent[input.index as usize])?.organisation;
    // The recipient's outputs precede the change, which may have the same owner.
    let mut paid = 0;
    for cash in wire.outputs_of::<Cash>()? {
        if paid >= payment.quantity
            || owner(ledgers, &cash)?.organisation != payment.payer.recipient.organisation()
        {
            break;
        }
        paid += cash.amount.quantity;
    }
    Ok(payer == payment.payer.organisation && paid == payment.quantity)
}

fn owner<'a>(ledgers: &'a [Ledger], cash: &Cash) -> Result<&'a Ledger> {
    let found = ledgers.iter().find(|ledger| ledger.key.as_ref() == Some(&cash.owner));
    found.with_context(|| format!("{} has no ledger", cash.owner))
}

/// Reads a node's identity key from its own node info file.
fn identity_key(directory: &std::path::Path) -> Result<PublicKey> {
    let mut files = std::fs::read_dir(directory)?.flatten();
    let file = files.find(|it| it.file_name().to_string_lossy().starts_with("nodeInfo-"));
    let bytes = std::fs::read(file.context("the node has no node info file")?.path())?;
    let info = SignedNodeInfo::decode(&bytes)?;
    Ok(info.unverified()?.identities[0].owning_key().clone())
}

fn all_transactions(ledgers: &[Ledger]) -> BTreeMap<&TxId, &SignedTransaction> {
    ledgers.iter().flat_map(|ledger| &ledger.transactions).collect()
}

/// Reads the parties' ledgers. Checks that no state is consumed twice, and that the vaults and the
/// notary agree on what is consumed.
pub(crate) async fn check_ledgers(network: &Network) -> Result<Vec<Ledger>> {
    let mut ledgers = Vec::new();
    let mut notarised = BTreeMap::new();
    if let Some(log) = &network.notary_database {
        notarised = NodeDatabase::open(log).await?.notarised().await?;
    }
    for node in network.nodes.iter().filter(|node| node.is_first) {
        let name = node.organisation;
        let mut database = NodeDatabase::open(&node.database).await?;
        if name == "Notary" {
            notarised = database.notarised().await?;
        } else if !name.starts_with("Worker") {
            ledgers.push(database.ledger(name, Some(identity_key(&node.directory)?)).await?);
        }
    }

    let mut spent: BTreeMap<StateRef, TxId> = BTreeMap::new();
    for ledger in &ledgers {
        for (id, transaction) in &ledger.transactions {
            for input in transaction.wire().inputs() {
                let other = spent.insert(*input, *id).filter(|other| other != id);
                ensure!(other.is_none(), "{input} was consumed by {id} and by {other:?}");
            }
        }
    }
    let by_parties: BTreeSet<_> = spent.iter().collect();
    let by_notary: BTreeSet<_> = notarised.iter().collect();
    ensure!(
        by_parties == by_notary,
        "the parties' transactions consume {} states, the notary knows of {}; \
         of one side only: {:?}",
        spent.len(),
        notarised.len(),
        Vec::from_iter(by_parties.symmetric_difference(&by_notary).take(5))
    );

    for ledger in &ledgers {
        let name = ledger.organisation;
        for (state, consumer) in &ledger.consumed {
            let actual = spent.get(state);
            ensure!(
                actual == Some(consumer),
                "{name} has {state} as consumed by {consumer}; it was {actual:?}"
            );
        }
        for state in &ledger.unconsumed {
            if let Some(consumer) = spent.get(state) {
                bail!("{name} has {state} as unconsumed; {consumer} consumed it");
            }
        }
    }
    Ok(ledgers)
}

/// Checks that both parties have recorded each payment.
fn check_payments(ledgers: &[Ledger], payments: &Payments<'_>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for (payer, settled) in payments {
        for Settled { tx, client_id, .. } in *settled {
            let is_new = seen.insert(*tx);
            ensure!(is_new, "{tx} settled two payments, one of them '{client_id}'");
            for party in [payer.organisation, payer.recipient.organisation()] {
                let ledger = ledgers.iter().find(|ledger| ledger.organisation == party);
                let known = ledger.is_some_and(|ledger| ledger.transactions.contains_key(tx));
                ensure!(known, "{party} does not have {tx} of payment '{client_id}'");
            }
        }
    }
    Ok(())
}

/// Checks that each party's vault holds all of its cash. Returns each party's balance.
fn check_vaults(ledgers: &[Ledger]) -> Result<BTreeMap<String, i64>> {
    let all = all_transactions(ledgers);
    let spent: BTreeSet<&StateRef> = all.values().flat_map(|tx| tx.wire().inputs()).collect();
    let mut owned: BTreeMap<String, i64> = BTreeMap::new();
    for transaction in all.values() {
        for output in transaction.wire().outputs_with_refs() {
            if output.state.state_type != Cash::TYPE {
                bail!("{} is not cash", output.reference);
            }
            let cash: Cash = output.read()?;
            let ledger = owner(ledgers, &cash)?;
            let name = ledger.organisation.to_owned();
            let state = &output.reference;
            let consumed = spent.contains(state);
            let held = if consumed {
                ledger.consumed.contains_key(state)
            } else {
                ledger.unconsumed.contains(state)
            };
            ensure!(held, "{name} lacks {state} (consumed: {consumed})");
            if !consumed {
                *owned.entry(name).or_default() += cash.amount.quantity;
            }
        }
    }
    Ok(owned)
}

/// Checks that each party's balance matches its issues and payments.
fn check_balances(
    ledgers: &[Ledger],
    owned: &BTreeMap<String, i64>,
    payments: &Payments<'_>,
) -> Result<()> {
    for ledger in ledgers {
        let name = ledger.organisation;
        let mut expected = 0;
        for (payer, settled) in payments {
            let paid: i64 = settled.iter().map(|payment| payment.quantity).sum();
            if payer.organisation == name {
                expected += payer.issued - paid;
            }
            if payer.recipient.organisation() == name {
                expected += paid;
            }
        }
        let owns = owned.get(name).copied().unwrap_or_default();
        ensure!(owns == expected, "{name} owns {owns} and should own {expected}");
    }
    Ok(())
}

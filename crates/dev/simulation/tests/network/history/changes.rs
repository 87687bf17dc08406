//! Temporary triggers that report what a transaction changes.

use std::sync::{Arc, Mutex};

use quorate_flow::{FlowId, FlowView};
use quorate_ledger::SignedTransaction;
use quorate_runtime::tasks::lock;
use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};

/// The epoch of a message queue, which is unique in the network, and a sequence number in it.
pub(crate) type MessageId = ([u8; 16], i64);

/// The id of a commit log, and the number of a commit in it.
pub(crate) type CommitId = ([u8; 16], u64);

pub(crate) type Changes = Arc<Mutex<Vec<Change>>>;

pub(crate) enum Change {
    /// The transaction has taken the write turn with this number.
    Turn(u64),
    /// The transaction has this number in a commit log.
    Logged(CommitId),
    /// The partition with this number has a new owner.
    Granted(i64),
    /// A recovery has reset the queues.
    Reset,
    Flow(FlowRow),
    Transaction {
        transaction: SignedTransaction,
        is_final: bool,
        /// Whether the node has it only as a part of another transaction's backchain.
        is_backchain: bool,
    },
    Queued(MessageId),
    /// A message has left the outbox.
    Settled(MessageId),
    /// All messages up to this one have been accepted.
    Received(MessageId),
    /// The inbox has this new envelope.
    Stored(Vec<u8>),
    /// Another table has changed that only a lease holder may write.
    Other,
}

#[derive(Debug, Clone)]
pub(crate) struct FlowRow {
    pub(crate) id: FlowId,
    #[expect(dead_code, reason = "failure messages show it")]
    pub(crate) class: String,
    pub(crate) client_id: Option<String>,
    pub(crate) status: String,
    /// The result or error as JSON. A killed flow has one only if its outcome is unknown.
    pub(crate) outcome: Option<String>,
    pub(crate) is_finished: bool,
    pub(crate) partition: i64,
    /// Whether the term that has the write turn owns the partition.
    pub(crate) is_owned: bool,
    pub(crate) hospital_reason: Option<String>,
}

impl Change {
    /// Returns whether only a writer with a fencing token may make this change.
    pub(crate) fn is_fenced(&self) -> bool {
        !matches!(self, Self::Turn(_) | Self::Logged(_) | Self::Granted(_))
    }
}

const TRANSACTION: &str = "'transaction', NEW.bytes, NEW.status,
    NEW.status = 1 AND NEW.visibility = 0 AND NEW.accepted = 0";

const FLOW: &str = "'flow', NEW.flow_id, NEW.class, NEW.client_id, NEW.status, NEW.outcome,
    NEW.finished_at IS NOT NULL, NEW.partition_id,
    EXISTS (SELECT 1 FROM partitions JOIN write_turn USING (term) WHERE id = NEW.partition_id),
    CASE NEW.status WHEN 'HOSPITALISED' THEN NEW.checkpoint END";

/// The event of each trigger, and the arguments with which it calls `observe`.
const TRIGGERS: [(&str, &str); 25] = [
    ("UPDATE OF number ON write_turn", "'turn', NEW.number"),
    ("INSERT ON commit_logs", "'logged', NEW.id, NEW.commits"),
    ("UPDATE ON commit_logs WHEN NEW.commits > OLD.commits", "'logged', NEW.id, NEW.commits"),
    ("UPDATE OF term ON partitions WHEN NEW.term IS NOT OLD.term", "'granted', NEW.id"),
    ("UPDATE OF incarnation ON database_state", "'reset'"),
    ("INSERT ON flows", FLOW),
    ("UPDATE ON flows", FLOW),
    ("INSERT ON transactions", TRANSACTION),
    ("UPDATE OF bytes, status, visibility, accepted ON transactions", TRANSACTION),
    (
        "INSERT ON outbox",
        "'queued', (SELECT epoch FROM outbox_peers WHERE peer = NEW.peer), NEW.sequence",
    ),
    (
        "DELETE ON outbox",
        "'settled', COALESCE(OLD.epoch, (SELECT epoch FROM outbox_peers WHERE peer = OLD.peer),
             zeroblob(16)), OLD.sequence",
    ),
    ("INSERT ON inbound_epochs", "'received', NEW.epoch, NEW.sequence"),
    ("UPDATE ON inbound_epochs", "'received', NEW.epoch, NEW.sequence"),
    ("INSERT ON inbox", "'stored', NEW.envelope"),
    ("DELETE ON inbox", "'other'"),
    ("INSERT ON vault_states", "'other'"),
    ("INSERT ON vault_locks", "'other'"),
    ("INSERT ON notary_states", "'other'"),
    ("INSERT ON deposits", "'other'"),
    ("INSERT ON journal", "'other'"),
    ("INSERT ON vault_consumptions", "'other'"),
    ("INSERT ON notary_transactions", "'other'"),
    ("UPDATE ON notary_replica", "'other'"),
    ("DELETE ON flows", "'other'"),
    ("DELETE ON vault_locks", "'other'"),
];

/// Records the changes that `connection` makes from now on. A connection has no triggers if it is
/// read-only, or older than the tables.
pub(crate) fn record(connection: &Connection) -> Changes {
    let changes = Changes::default();
    let sql =
        "SELECT 1 FROM sqlite_schema, pragma_query_only WHERE name = 'flows' AND NOT query_only";
    if connection.prepare(sql).unwrap().exists([]).unwrap() {
        let recorded = changes.clone();
        let observe = move |arguments: &mut Context<'_>| {
            lock(&recorded).push(decode(arguments).unwrap());
            Ok(0)
        };
        connection
            .create_scalar_function("observe", -1, FunctionFlags::SQLITE_UTF8, observe)
            .unwrap();
        for (number, (event, arguments)) in TRIGGERS.iter().enumerate() {
            let action = format!("BEGIN SELECT observe({arguments}); END");
            let sql = format!("CREATE TEMP TRIGGER observer_{number} AFTER {event} {action}");
            connection.execute_batch(&sql).unwrap();
        }
    }
    changes
}

fn decode(row: &Context<'_>) -> rusqlite::Result<Change> {
    Ok(match row.get::<String>(0)?.as_str() {
        "turn" => Change::Turn(row.get::<i64>(1)? as u64),
        "logged" => Change::Logged((row.get(1)?, row.get::<i64>(2)? as u64)),
        "granted" => Change::Granted(row.get(1)?),
        "reset" => Change::Reset,
        "flow" => Change::Flow(FlowRow {
            id: FlowId::from_bytes(row.get(1)?),
            class: row.get(2)?,
            client_id: row.get(3)?,
            status: row.get(4)?,
            outcome: row.get(5)?,
            is_finished: row.get(6)?,
            partition: row.get(7)?,
            is_owned: row.get(8)?,
            hospital_reason: row
                .get::<Option<Vec<u8>>>(9)?
                .and_then(|header| FlowView::stored_hospital_reason(&header)),
        }),
        "transaction" => Change::Transaction {
            transaction: SignedTransaction::decode(&row.get::<Vec<u8>>(1)?).unwrap(),
            is_final: row.get(2)?,
            is_backchain: row.get(3)?,
        },
        "queued" => Change::Queued((row.get(1)?, row.get(2)?)),
        "settled" => Change::Settled((row.get(1)?, row.get(2)?)),
        "received" => Change::Received((row.get(1)?, row.get(2)?)),
        "stored" => Change::Stored(row.get(1)?),
        _ => Change::Other,
    })
}

//! Temporary triggers that report what a transaction changes.

use std::sync::{Arc, Mutex};

use quorate_flow::{FlowId, FlowView};
use quorate_ledger::SignedTransaction;
use quorate_runtime::tasks::lock;
use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};

/// The partition of a message stream, and one of its epochs, which is unique in the network.
pub(crate) type StreamEpoch = (i64, [u8; 16]);

/// The epoch of a stream, and a sequence number in it.
pub(crate) type MessageId = (StreamEpoch, i64);

/// The id of a lease term.
pub(crate) type Term = [u8; 16];

/// The id of a commit log, and the number of a commit in it.
pub(crate) type CommitId = ([u8; 16], u64);

pub(crate) type Changes = Arc<Mutex<Vec<Change>>>;

pub(crate) enum Change {
    /// The transaction has passed the fence of a commit log, or has opened the log.
    Logged {
        commit: CommitId,
        /// `None` if the log is closed.
        term: Option<Term>,
    },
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
    /// A final transaction or an attachment has been deleted.
    Pruned,
    Queued(MessageId),
    /// A message has left the outbox.
    Settled(MessageId),
    /// All messages up to this one have been accepted.
    Received(MessageId),
    /// The stream of this message has used more inbox numbers than it has received new messages.
    Overcounted(MessageId),
    /// A stream has changed its epoch.
    EpochEnded,
    /// The inbox has this new envelope.
    Stored(Vec<u8>),
    /// A notary's node has stored a parcel of the member with this legal name.
    Deposited(String),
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
    /// The term that owned the partition when the row was written.
    pub(crate) owner: Option<Term>,
    pub(crate) hospital_reason: Option<String>,
    pub(crate) progress: Option<String>,
}

impl Change {
    /// Returns whether only a writer with a fencing token may make this change.
    pub(crate) fn is_fenced(&self) -> bool {
        !matches!(self, Self::Logged { .. } | Self::Granted(_))
    }
}

const TRANSACTION: &str = "'transaction', NEW.bytes, NEW.status,
    NEW.status = 1 AND NEW.visibility = 0 AND NEW.accepted = 0";

const FLOW: &str = "'flow', NEW.flow_id, NEW.class, NEW.client_id, NEW.status, NEW.outcome,
    NEW.finished_at IS NOT NULL, NEW.partition_id,
    (SELECT term FROM partitions WHERE id = NEW.partition_id),
    CASE NEW.status WHEN 'HOSPITALISED' THEN NEW.checkpoint END, NEW.progress";

const LOGGED: &str = "'logged', NEW.id, NEW.commits, NEW.term";

const RECEIVED: &str = "'received', NEW.partition_id, NEW.epoch, NEW.sequence";

/// The event of each trigger, and the arguments with which it calls `observe`.
const TRIGGERS: [(&str, &str); 29] = [
    // The copy of a closed log repeats an earlier commit.
    ("INSERT ON commit_logs WHEN NEW.is_latest = 1", LOGGED),
    ("UPDATE ON commit_logs WHEN NEW.commits > OLD.commits", LOGGED),
    ("UPDATE OF term ON partitions WHEN NEW.term IS NOT OLD.term", "'granted', NEW.id"),
    ("UPDATE OF incarnation ON database_state", "'reset'"),
    ("INSERT ON flows", FLOW),
    ("UPDATE ON flows", FLOW),
    ("INSERT ON transactions", TRANSACTION),
    ("UPDATE OF bytes, status, visibility, accepted ON transactions", TRANSACTION),
    ("DELETE ON transactions WHEN OLD.status = 1", "'pruned'"),
    ("DELETE ON attachments", "'pruned'"),
    ("INSERT ON outbox", "'queued', NEW.partition_id, NEW.epoch, NEW.sequence"),
    ("DELETE ON outbox", "'settled', OLD.partition_id, OLD.epoch, OLD.sequence"),
    ("INSERT ON inbound_streams", RECEIVED),
    ("UPDATE OF sequence ON inbound_streams", RECEIVED),
    // One transaction can receive the last messages of an epoch and the first of the next.
    ("INSERT ON former_epochs", RECEIVED),
    ("INSERT ON former_epochs", "'epoch ended'"),
    (
        "UPDATE ON inbound_streams WHEN NEW.epoch = OLD.epoch
            AND NEW.last_number - OLD.last_number > NEW.sequence - OLD.sequence",
        "'overcounted', NEW.partition_id, NEW.epoch, NEW.sequence",
    ),
    ("INSERT ON inbox", "'stored', NEW.envelope"),
    ("DELETE ON inbox", "'other'"),
    ("INSERT ON vault_states", "'other'"),
    ("INSERT ON vault_locks", "'other'"),
    ("INSERT ON notary_states", "'other'"),
    ("INSERT ON deposits", "'deposited', NEW.member"),
    ("INSERT ON journal", "'other'"),
    ("UPDATE OF consumed_seq ON vault_states", "'other'"),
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
        "logged" => {
            Change::Logged { commit: (row.get(1)?, row.get::<i64>(2)? as u64), term: row.get(3)? }
        }
        "granted" => Change::Granted(row.get(1)?),
        "pruned" => Change::Pruned,
        "reset" => Change::Reset,
        "flow" => Change::Flow(FlowRow {
            id: FlowId::from_bytes(row.get(1)?),
            class: row.get(2)?,
            client_id: row.get(3)?,
            status: row.get(4)?,
            outcome: row.get(5)?,
            is_finished: row.get(6)?,
            partition: row.get(7)?,
            owner: row.get(8)?,
            hospital_reason: row
                .get::<Option<Vec<u8>>>(9)?
                .and_then(|header| FlowView::stored_hospital_reason(&header)),
            progress: row.get(10)?,
        }),
        "transaction" => Change::Transaction {
            transaction: SignedTransaction::decode(&row.get::<Vec<u8>>(1)?).unwrap(),
            is_final: row.get(2)?,
            is_backchain: row.get(3)?,
        },
        "queued" => Change::Queued(message_id(row)?),
        "settled" => Change::Settled(message_id(row)?),
        "received" => Change::Received(message_id(row)?),
        "overcounted" => Change::Overcounted(message_id(row)?),
        "epoch ended" => Change::EpochEnded,
        "stored" => Change::Stored(row.get(1)?),
        "deposited" => Change::Deposited(row.get(1)?),
        _ => Change::Other,
    })
}

fn message_id(row: &Context<'_>) -> rusqlite::Result<MessageId> {
    Ok(((row.get(1)?, row.get(2)?), row.get(3)?))
}

//! Stores all durable data of a node in one PostgreSQL or SQLite database. This is the only crate
//! that contains SQL, so it also has the tables of the [`network`] services.
//!
//! A [`Store`] serves reads. To write, an instance first acquires a lease ([`lease::Candidate`])
//! and uses the resulting [`Fence`] to create a [`Writer`]. The writer commits each [`UnitOfWork`]
//! atomically, using group commit, and rejects all writes once another process has taken over the
//! lease. [`migrate`] upgrades a database to the schema that this binary requires.
//!
//! Other crates decide when to acquire a lease and how to react to its loss (`node`), what a flow's
//! bytes mean (`flow`), and how messages are transported (`messaging`).
//!
//! The main modules are below. The schema is in `migrations/`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `simulation` | What a simulator replaces: the database server and the process table |
//! | `selection` | Coin selection beyond the writer's bounded attempt |
//! | `writer` | Group commit, retries, and commits whose outcome is unknown |
//! | `archive` | Finds the history that no live state needs, and reads tombstones |
//! | `seal`, `dump` | Export of a sealed notary's spent states; backup and restore |
//! | `vacuum` | Vacuums busy PostgreSQL tables sooner than autovacuum |
//! | `recovery_tokens` | Keeps out a notary's decisions from before its recovery |
//! | `changes` | Notifies an instance of what other instances have committed |
//! | `vault`, `filter`, `order`, `aggregate` | Vault queries and keyset pagination |
//! | `replica` | Reads the replica of a notary cluster's worker |
//! | `reads`, `queue_reads`, `deliveries`, `distributions`, `instances`, `packages`, `schedules` | Other reads |
//! | `apply` | The writes, including the notary's decisions |
//! | `progress`, `write_health` | The fence, and commits in doubt; write outages |
//! | `feed` | The order in which feeds show concurrent commits |
//! | `rollback` | Checks positions and sets the quarantine |
//! | `lease`, `replication` | Leases, takeover and failover history; PostgreSQL replication |
//! | `spends` | Decides whether a request is a double spend, without I/O |
//! | `commit_log`, `row_locks` | The row in which each writer counts its commits; the rows that order some of them |
//! | `mark`, `position` | The high-water mark file; the names of commits |
//! | `sql` | One interface to both engines |
//! | `pool`, `servers` | Connections; finding the PostgreSQL primary |
//! | `processes` | Inspects and kills the other processes of this host |
//! | `framed_file` | The frames of history archives and notary snapshots |
//! | `driver` | The PostgreSQL and SQLite drivers; TLS |
//!
//! Start reading at [`UnitOfWork`] for what can be written, [`Store`] for what can be read,
//! [`WriterService`] for how commits work, and the SQL migrations for the tables.

#[cfg(test)]
mod account_plans;
mod acknowledgements;
mod activity;
mod adhoc_query;
mod aggregate;
mod apply;
mod archive;
mod archived;
mod audit;
mod backfill;
mod changes;
mod client_tags;
mod columns;
mod commit_log;
mod copies;
mod database;
mod deliveries;
mod deposit_account;
mod deposits;
mod descendants;
mod distributions;
mod drafts;
mod driver;
mod dump;
mod error;
mod failpoints;
mod feed;
mod filter;
mod forged;
mod framed_file;
mod instances;
pub mod lease;
mod logins;
mod mark;
pub mod migrate;
pub mod network;
mod options;
mod order;
mod overload;
mod packages;
mod participants;
mod pool;
mod position;
mod prepare;
mod processes;
mod progress;
mod queue_reads;
mod reads;
mod recovery_tokens;
mod replica;
mod replication;
mod rollback;
mod row_locks;
mod running_time;
mod schedules;
mod schemas;
mod seal;
mod selection;
mod selection_index;
mod servers;
pub mod simulation;
mod spends;
mod spent;
mod sql;
mod staging;
mod tally;
mod timeline;
mod unit;
mod vacuum;
mod vault;
mod vault_rows;
mod write_health;
mod write_queue;
mod writer;

use std::sync::Arc;

use quorate_ledger::schema::MappedSchema;

pub use acknowledgements::setting_part;
pub use activity::{ACTIVITY_INTERVAL, ACTIVITY_RETENTION, Activity, ActivityStep};
pub use adhoc_query::AdHocQueryError;
pub use archive::{
    ArchiveBatch, ArchivePlan, ArchiveSummary, MAX_ARCHIVE_BATCH_ITEMS, MAX_ARCHIVE_BATCH_STATES,
    SpendRecord,
};
pub use archived::{
    ArchiveFile, ArchivedAttachment, ArchivedState, ArchivedTransaction, Import, Pruning, RunId,
};
pub use audit::{MAX_HISTORY_CLEANUPS, OutdatedHistory, RpcAuditFilter, RpcAuditRecord};
pub use changes::Topic;
pub use copies::CopyLevel;
pub use deposit_account::{DatabaseIncarnation, DepositAccount};
pub use deposits::{ListedTransaction, StoredParcel};
pub use descendants::DescendantSet;
pub use distributions::{Holding, StoredDistribution};
pub use drafts::{Draft, delete_draft, delete_outdated_drafts};
pub use dump::{DumpError, RestoreConditions};
pub use error::{DbMessage, Error, SchemaError};
pub use feed::FeedRevision;
pub use framed_file::{FrameError, FrameReader, FrameWriter};
pub use instances::{FlowChangePage, PendingRequest, StoredFlow};
pub use lease::Fence;
pub use logins::KnownLogin;
pub use options::{
    ClientCertificate, DatabaseUrl, Engine, GroupCommit, Options, ServerAddress, ServerType, Tls,
    UrlError,
};
pub use position::{Frontier, MAX_WRITERS, Position, SLOTS};
pub use progress::Evidence;
pub use queue_reads::{
    InboxHead, InboxMessage, InboxPage, OutboxHead, OutboxPeer, ReceivedFrom, StoredBy, StreamEnd,
};
pub use reads::browse::{PoolTotal, TransactionEntry};
pub use reads::flow_search::{FlowFilter, FlowOrder, FlowPage, FlowPosition, ListedFlow};
pub use reads::{
    AttachmentFilter, AttachmentRecord, FlowRecord, FlowSummary, InFlightTransaction, MAX_ROWS,
    StoredAttachment, StoredTransaction, TransactionSummary, UnfinishedFlows,
};
pub use replica::StoredReplica;
pub use replication::Replication;
pub use rollback::{CoveredStore, Protection, QuarantineCause};
pub use running_time::timeout_while_running;
pub use schedules::ScheduledState;
pub use selection::{SelectionError, Selector};
pub use spends::{
    HistoryHead, HistoryPage, KnownSpends, NotarisedTransaction, NotaryResult, ReplicaCommit,
    ReplicaUpdate, Spends,
};
pub use spent::{DoubleSpend, SpentState};
pub use tally::Tally;
pub use unit::{
    Cleanup, CommitError, Committed, Epoch, InvocationId, LockError, LockRequest, NewAttachment,
    NotaryCommit, NotaryEntry, NotaryRepair, Operation, Queued, ReceiveOutcome, Received,
    RejectionError, Relevance, ResponseBuilder, RpcInvocation, SignedSpends, UnitOfWork,
};
pub use unit::{InstanceRequest, MAX_CLEANUP_ROWS, RequestId};
pub use vault::MAX_UPDATES;
pub use vault_rows::{RowStatus, VaultRow};
pub use write_health::{Outage, StalledFeeds, WriteHealth};
pub use writer::{BufferedBatch, Writer, WriterExit, WriterService, commit_duration};

use database::Database;
use quorate_runtime::tasks::lock;
use schemas::{LiveSchemas, Schemas};
use sql::{Connection, Row, Value};

/// A handle to an open database. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    database: Arc<Database>,
    schemas: Arc<std::sync::Mutex<LiveSchemas>>,
    /// The high-water mark, if [`Store::protect`] has added one.
    guard: Option<Arc<rollback::Guard>>,
    /// Raises the mark after each read of a [`CoveredStore`].
    read_hook: Option<Arc<dyn pool::ReadHook>>,
}

impl Store {
    /// Opens the database, which may be empty, with the given application schemas. This does not
    /// check that the database schema is current. Use [`migrate::check_current`] for that.
    pub async fn connect(options: Options, schemas: Vec<MappedSchema>) -> Result<Self, Error> {
        let schemas = Arc::new(LiveSchemas::new(options.url.engine(), schemas)?.into());
        Ok(Self { database: Database::open(options).await?, schemas, guard: None, read_hook: None })
    }

    /// Returns a handle to the same database with other application schemas.
    ///
    /// # Errors
    /// Returns an error if a schema is invalid, or if two schemas conflict.
    pub fn with_schemas(&self, schemas: Vec<MappedSchema>) -> Result<Self, Error> {
        let schemas = Arc::new(LiveSchemas::new(self.engine(), schemas)?.into());
        Ok(Self { schemas, ..self.clone() })
    }

    /// Makes the commits, migrations and backfills of this store and its clones use `schemas`, whose tables must
    /// exist. Returns when no commit with earlier schemas is left. Cancellation-safe.
    ///
    /// # Errors
    /// Like [`Self::with_schemas`].
    pub async fn write_with_schemas(&self, schemas: Vec<MappedSchema>) -> Result<(), Error> {
        let schemas = Arc::new(Schemas::new(self.engine(), schemas)?);
        {
            let mut live = lock(&self.schemas);
            let earlier = Arc::downgrade(&std::mem::replace(&mut live.written, schemas));
            live.replaced.retain(|it| it.strong_count() > 0);
            live.replaced.push(earlier);
        }
        self.settled_schemas().await;
        Ok(())
    }

    /// Makes the queries and selections of this store and its clones use `schemas`, whose tables must be filled.
    /// While queries run, they must include a version of each earlier schema.
    ///
    /// # Errors
    /// Like [`Self::with_schemas`].
    pub fn query_with_schemas(&self, mut schemas: Vec<MappedSchema>) -> Result<(), Error> {
        // A filter that is already prepared refers to the schemas by position.
        let earlier = self.schemas();
        schemas.sort_by_key(|schema| earlier.index_of(schema.name).unwrap_or(usize::MAX));
        lock(&self.schemas).queried = Arc::new(Schemas::new(self.engine(), schemas)?);
        Ok(())
    }

    /// Returns the schemas that commits use, once all commits use them.
    pub(crate) async fn settled_schemas(&self) -> Arc<Schemas> {
        const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(10);
        loop {
            {
                let live = lock(&self.schemas);
                if live.replaced.iter().all(|it| it.strong_count() == 0) {
                    return Arc::clone(&live.written);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the database engine, PostgreSQL or SQLite.
    pub fn engine(&self) -> Engine {
        self.database.engine()
    }

    /// Returns the database URL without credentials, for logs and error messages.
    pub fn name(&self) -> &str {
        self.database.name()
    }

    /// Returns the arguments that make a `quorate database` command select this database.
    pub fn command_args(&self) -> &str {
        &self.database.options().command_args
    }

    /// Closes the pooled connections once they are idle. Writers have their own connections, which
    /// stay open.
    pub async fn close(&self) {
        self.database.close().await;
    }

    pub(crate) fn database(&self) -> &Database {
        &self.database
    }

    /// Returns the schemas that queries use.
    pub(crate) fn schemas(&self) -> Arc<Schemas> {
        Arc::clone(&lock(&self.schemas).queried)
    }

    /// Returns the schemas that commits use.
    pub(crate) fn written_schemas(&self) -> Arc<Schemas> {
        Arc::clone(&lock(&self.schemas).written)
    }

    /// Acquires a connection for read-only queries outside a transaction.
    pub(crate) async fn reader(&self) -> Result<Connection, Error> {
        self.database.reader(self.read_hook.clone()).await
    }

    /// Runs `work` in a read-only transaction in which all reads see the same snapshot.
    pub(crate) fn snapshot<T, F>(&self, work: F) -> impl Future<Output = Result<T, Error>>
    where
        F: AsyncFnOnce(&mut Connection) -> Result<T, Error>,
    {
        self.database.snapshot(self.read_hook.clone(), work)
    }

    /// Runs one query on a reader connection and returns its rows.
    pub(crate) async fn fetch_rows(
        &self,
        operation: &'static str,
        sql: &'static str,
        parameters: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        let mut reader = self.reader().await?;
        reader.fetch(operation, sql, parameters).await
    }

    /// Runs one query on a reader connection and decodes each of its rows.
    pub(crate) async fn fetch_all<T>(
        &self,
        operation: &'static str,
        sql: &'static str,
        parameters: Vec<Value>,
        decode: fn(&Row) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let rows = self.fetch_rows(operation, sql, parameters).await?;
        rows.iter().map(decode).collect()
    }
}

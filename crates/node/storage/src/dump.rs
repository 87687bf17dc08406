//! Copies a database to a byte stream, and replaces a database's content with such a dump.
//!
//! A dump holds the rows of the core tables and no SQL, so a forged dump cannot run statements.
//! Application tables are left out, because a restore derives them from the vault. The format is
//! the same for both engines. All values are encoded with Borsh:
//!
//! 1. [`MAGIC`], and the version of the core schema as a `u64`.
//! 2. For each table, in order of creation: the hash of its name and columns, the number of rows as
//!    a `u64`, and the rows.
//! 3. A row is its length as a `u32`, followed by one `Option` for each column.
//!
//! The functions block the calling thread while they use the stream. They are meant for commands,
//! not for a running node. Checksums are left to the caller.

use std::io::{self, BufRead, Read as _, Write};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;

use crate::database::ConnectionPurpose;
use crate::error::{Error, ErrorContext};
use crate::options::Engine;
use crate::sql::{BatchStatement, Connection, Kind, Row, Value, values};
use crate::{QuarantineCause, Store, backfill, commit_log, feed, lease, migrate};

/// The first bytes of a dump. The last one is the version of the format.
const MAGIC: [u8; 8] = *b"QRTDUMP\x01";

/// The maximum encoded size of one row in bytes.
const MAX_ROW_BYTES: u32 = 256 * 1024 * 1024;

/// The number of rows, and their size in bytes, at which a restore sends them to the database.
const BATCH_ROWS: usize = 4_096;
const BATCH_BYTES: usize = 4 * 1024 * 1024;

const DUMPING: &str = "reading the tables for a backup";
const RESTORING: &str = "restoring a backup";

/// The reason why a database was not dumped or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DumpError {
    /// The database failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// The stream failed, or a value in it cannot be decoded.
    #[error("cannot read or write the database dump")]
    Io(#[from] io::Error),
    /// The stream is not a dump.
    #[error("the database dump is invalid: {0}; use another backup")]
    Invalid(&'static str),
    /// The dump was made with another version of the core schema.
    #[error(
        "the backup has version {found} of the database schema, but this release has version \
         {known}; restore it with the binary that made it{}",
        if .found < .known {
            ", and upgrade afterwards"
        } else {
            ", which is a later release or a development build"
        }
    )]
    Version {
        /// The schema version of the dump.
        found: u64,
        /// The schema version of this binary.
        known: u64,
    },
    /// A newer release has migrated the database to this version of the core schema.
    #[error(
        "a newer release has migrated the database to version {0} of the schema; use that release \
         to make or restore a backup"
    )]
    NewerSchema(u64),
    /// A table's columns differ from those that the migrations create.
    #[error(
        "the columns of the table {0} in the database or the backup are not those that Quorate \
         creates; undo manual changes to the table, or restore the backup with the binary that made it"
    )]
    Columns(&'static str),
    /// A row exceeds the size limit of the format.
    #[error(
        "a row of the table {0} exceeds the limit of {MAX_ROW_BYTES} bytes for a backup; use the \
         database's own backup tools"
    )]
    RowTooLarge(&'static str),
    /// An instance holds a lease on the database that is to be replaced.
    #[error(
        "{holder} is using the database, or was until recently; stop it and try again, at the \
         latest in {expires_in:.0?}"
    )]
    InUse {
        /// The name of the instance that holds the lease.
        holder: String,
        /// The time until the lease expires unless its holder renews it.
        expires_in: Duration,
    },
    /// The database, or the dump, belongs to another identity.
    #[error(
        "the database belongs to {found}, but the backup belongs to {expected}; correct the \
         database URL in node.conf, or use another backup"
    )]
    OtherOwner {
        /// The identity that the database records.
        found: String,
        /// The identity of the backup.
        expected: String,
    },
    /// The database has been used, and the caller did not allow replacing it.
    #[error(
        "the database is not empty and may be newer than the backup; restore into an empty \
         database, or pass --overwrite to discard its content"
    )]
    NotEmpty,
}

/// The conditions under which [`Store::restore`] may replace a database.
#[derive(Debug, Clone, Copy)]
pub struct RestoreConditions<'a> {
    /// The name of the setting that records the database's owner.
    pub owner_setting: &'a str,
    /// The value that this setting must have, if it is set, in both the database and the dump.
    pub owner: &'a str,
    /// The time without a heartbeat after which a lease holder counts as stopped.
    pub lease_timeout: Duration,
    /// Whether a database that has been used may be replaced.
    pub overwrite: bool,
}

impl Store {
    /// Writes a dump of one snapshot of the database to `output`, while other processes may keep
    /// writing. Calls `progress` with the number of rows written and their total number.
    ///
    /// # Errors
    /// Returns an error if the schema is not current, or if the database or `output` fails.
    pub async fn dump(
        &self,
        output: &mut impl Write,
        progress: impl Fn(u64, u64),
    ) -> Result<(), DumpError> {
        migrate::check_current(self).await?;
        self.check_not_newer().await?;
        // Like a migration, a dump must not be subject to the statement timeout.
        let mut connection = self.database().connect(ConnectionPurpose::Migrate).await?;
        let dumped = dump(&mut connection, output, progress).await;
        connection.close().await;
        dumped
    }

    /// This release may run after a compatible migration, but knows only some of its tables and columns.
    /// No release could restore its dump, and its restore would leave rows in the new tables.
    async fn check_not_newer(&self) -> Result<(), DumpError> {
        let version = migrate::newest_core_version(self).await?;
        if version > migrate::CORE_VERSION { Err(DumpError::NewerSchema(version)) } else { Ok(()) }
    }

    /// Replaces the content of the database with the dump in `input`, releases all leases, and
    /// quarantines the database for `reason`, all in one transaction. Creates or migrates the
    /// schema first if necessary. `input` is read to its end before the commit, so that it can
    /// report a checksum mismatch.
    ///
    /// # Errors
    /// Returns an error if `conditions` do not hold, the dump is invalid or the database fails. No
    /// row has then been replaced, unless the connection failed during the commit.
    pub async fn restore(
        &self,
        input: &mut impl BufRead,
        conditions: RestoreConditions<'_>,
        reason: &str,
    ) -> Result<(), DumpError> {
        if <[u8; 8]>::deserialize_reader(input)? != MAGIC {
            return Err(DumpError::Invalid("its format is unknown"));
        }
        let found = u64::deserialize_reader(input)?;
        let known = migrate::CORE_VERSION;
        if found != known {
            return Err(DumpError::Version { found, known });
        }
        let mut connection = self.database().connect(ConnectionPurpose::Migrate).await?;
        let restored = async {
            check_replaceable(&mut connection, conditions).await?;
            // A user without the privilege to change the schema can restore into current tables.
            if migrate::check_current(self).await.is_err() {
                migrate::execute(self).await?;
            }
            self.check_not_newer().await?;
            connection.begin().await.context(RESTORING)?;
            allow_slow_stream(&mut connection, RESTORING).await?;
            if self.engine() == Engine::Postgres {
                // Every writer and every takeover needs a conflicting lock. The order is that of
                // `RowLock`. A commit needs the first two tables after its log, but soon times out.
                let locked = connection
                    .script("LOCK TABLE row_locks, leases, commit_logs IN EXCLUSIVE MODE");
                locked.await.context(RESTORING)?;
            }
            check_replaceable(&mut connection, conditions).await?;
            self.replace_rows(&mut connection, input).await?;
            check_owner(&mut connection, conditions).await?;
            lease::record_restore(&mut connection).await?;
            // This also frees all partitions, and no instance in the dump counts as a standby.
            let sql = "UPDATE leases SET released = 1, wait_interval = 0";
            connection.execute(RESTORING, sql, values![]).await?;
            commit_log::close_ended(&mut connection).await?;
            feed::continue_after_dump(&mut connection).await?;
            // See `Store::has_unrecorded_rollback`.
            let sql =
                "UPDATE database_state SET quarantine = $1, quarantine_cause = $2, newest_evidence =
                CASE WHEN newest_evidence < valid_from THEN valid_from ELSE newest_evidence END";
            let cause = QuarantineCause::Other as i64;
            if connection.execute(RESTORING, sql, values![reason, cause]).await? != 1 {
                return Err(DumpError::Invalid("it lacks the database's state"));
            }
            fail::fail_point!("restore::before_commit");
            connection.commit().await.context(RESTORING)?;
            fail::fail_point!("restore::after_commit");
            Ok::<(), DumpError>(())
        };
        let restored = restored.await;
        connection.close().await;
        restored
    }

    async fn replace_rows(
        &self,
        connection: &mut Connection,
        input: &mut impl BufRead,
    ) -> Result<(), DumpError> {
        for name in dumped_tables() {
            let table = Table::read(connection, name).await?;
            if SecureHash::deserialize_reader(input)? != table.fingerprint() {
                return Err(DumpError::Columns(name));
            }
            delete_all(connection, name).await?;
            table.load(connection, input).await?;
        }
        if !input.fill_buf()?.is_empty() {
            return Err(DumpError::Invalid("data follows the last table"));
        }
        for (index, mapped) in self.written_schemas().mapped.iter().enumerate() {
            delete_all(connection, mapped.table.name).await?;
            backfill::backfill_table(&self.written_schemas(), connection, index).await?;
        }
        Ok(self.written_schemas().mark_others_incomplete(connection).await?)
    }
}

/// Returns the tables in a dump. `row_locks` holds no data, and other sessions may be waiting for
/// its rows during a restore.
fn dumped_tables() -> impl Iterator<Item = &'static str> {
    migrate::core_tables().into_iter().filter(|name| *name != "row_locks")
}

async fn dump(
    connection: &mut Connection,
    output: &mut impl Write,
    progress: impl Fn(u64, u64),
) -> Result<(), DumpError> {
    connection.begin_snapshot().await.context(DUMPING)?;
    allow_slow_stream(connection, DUMPING).await?;
    let mut tables = Vec::new();
    for name in dumped_tables() {
        let sql = format!("SELECT COUNT(*) FROM {name}");
        let rows = connection.fetch_dynamic(DUMPING, sql, values![]).await?;
        let count = rows.first().map_or(Ok(0), |row| row.count(0))?;
        tables.push((Table::read(connection, name).await?, count));
    }
    let mut done = 0;
    let total = tables.iter().map(|(_, count)| count).sum::<u64>();
    (MAGIC, migrate::CORE_VERSION).serialize(output)?;
    for (table, count) in tables {
        (table.fingerprint(), count).serialize(output)?;
        let sql = format!("SELECT {} FROM {}", table.column_list(), table.name);
        let write_row = |row: Row| {
            table.encode(&row)?.serialize(output)?;
            done += 1;
            progress(done, total);
            Ok::<(), DumpError>(())
        };
        connection.for_each_row(DUMPING, sql, write_row).await?;
    }
    Ok(connection.rollback().await.context(DUMPING)?)
}

/// Raises the idle timeout of the open transaction, because the stream may be on a slow disk.
pub(crate) async fn allow_slow_stream(
    connection: &mut Connection,
    operation: &'static str,
) -> Result<(), Error> {
    if connection.engine() == Engine::Sqlite {
        return Ok(());
    }
    let sql = "SET LOCAL idle_in_transaction_session_timeout = '5min'";
    connection.script(sql).await.context(operation)
}

async fn check_replaceable(
    connection: &mut Connection,
    conditions: RestoreConditions<'_>,
) -> Result<(), DumpError> {
    if Table::read(connection, "leases").await?.columns.is_empty() {
        return Ok(());
    }
    check_owner(connection, conditions).await?;
    for (holder, age) in lease::active_holders(connection).await? {
        let expires_in = conditions.lease_timeout.saturating_sub(age);
        if !expires_in.is_zero() && holder.process.is_alive() != Some(false) {
            let holder = holder.instance();
            return Err(DumpError::InUse { holder, expires_in });
        }
    }
    // Every write needs a lease, so a database without a lease history holds no data.
    let sql = "SELECT generation FROM lease_history LIMIT 1";
    let term = connection.fetch_one(RESTORING, sql, values![]).await?;
    if term.is_some() && !conditions.overwrite {
        return Err(DumpError::NotEmpty);
    }
    Ok(())
}

async fn check_owner(
    connection: &mut Connection,
    conditions: RestoreConditions<'_>,
) -> Result<(), DumpError> {
    let sql = "SELECT value FROM settings WHERE name = $1 AND value <> $2";
    let parameters = values![conditions.owner_setting, conditions.owner];
    match connection.fetch_one(RESTORING, sql, parameters).await? {
        None => Ok(()),
        Some(row) => Err(DumpError::OtherOwner {
            found: row.text(0)?,
            expected: conditions.owner.to_owned(),
        }),
    }
}

async fn delete_all(connection: &mut Connection, table: &str) -> Result<(), Error> {
    let sql = format!("DELETE FROM \"{table}\"");
    connection.script(&sql).await.context(RESTORING)
}

/// A core table as the database's catalogue describes it.
struct Table {
    name: &'static str,
    /// The names and types of the columns. Empty if the table does not exist.
    columns: Vec<(String, Kind)>,
}

impl Table {
    async fn read(connection: &mut Connection, name: &'static str) -> Result<Self, DumpError> {
        let sql = match connection.engine() {
            Engine::Postgres => {
                "SELECT CAST(attname AS TEXT), UPPER(format_type(atttypid, NULL)) FROM pg_attribute
                 WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped
                 ORDER BY attnum"
            }
            Engine::Sqlite => "SELECT name, UPPER(type) FROM pragma_table_info($1) ORDER BY cid",
        };
        let operation = "reading the columns of a table";
        let mut columns = Vec::new();
        for row in connection.fetch(operation, sql, values![name]).await? {
            let column = row.text(0)?;
            let is_plain = column.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            let kind = match row.text(1)?.as_str() {
                "BIGINT" if is_plain => Kind::Int,
                "TEXT" if is_plain => Kind::Text,
                "BYTEA" | "BLOB" if is_plain => Kind::Bytes,
                _ => return Err(DumpError::Columns(name)),
            };
            columns.push((column, kind));
        }
        Ok(Self { name, columns })
    }

    fn column_list(&self) -> String {
        let quoted = self.columns.iter().map(|(name, _)| format!("\"{name}\""));
        quoted.collect::<Vec<_>>().join(", ")
    }

    fn fingerprint(&self) -> SecureHash {
        SecureHash::sha256(format!("{}({})", self.name, self.column_list()).as_bytes())
    }

    fn encode(&self, row: &Row) -> Result<Vec<u8>, DumpError> {
        let mut bytes = Vec::new();
        for (column, (_, kind)) in self.columns.iter().enumerate() {
            match kind {
                Kind::Int => row.opt_int(column)?.serialize(&mut bytes)?,
                Kind::Text => row.opt_text(column)?.serialize(&mut bytes)?,
                Kind::Bytes => row.opt_bytes(column)?.serialize(&mut bytes)?,
            }
        }
        if bytes.len() > MAX_ROW_BYTES as usize {
            return Err(DumpError::RowTooLarge(self.name));
        }
        Ok(bytes)
    }

    /// Reads one row, appends its values to `values`, and returns its size in bytes.
    fn decode(
        &self,
        input: &mut impl BufRead,
        values: &mut Vec<Value>,
    ) -> Result<usize, DumpError> {
        let length = u32::deserialize_reader(input)?;
        if length > MAX_ROW_BYTES {
            return Err(DumpError::Invalid("a row is too large"));
        }
        // Borsh allocates as it reads, so this also limits the memory that a forged length can use.
        let mut row = input.by_ref().take(length.into());
        for (_, kind) in &self.columns {
            values.push(match kind {
                Kind::Int => Value::Int(BorshDeserialize::deserialize_reader(&mut row)?),
                Kind::Text => Value::Text(BorshDeserialize::deserialize_reader(&mut row)?),
                Kind::Bytes => Value::Bytes(BorshDeserialize::deserialize_reader(&mut row)?),
            });
        }
        match row.limit() {
            0 => Ok(length as usize),
            _ => Err(DumpError::Invalid("a row is longer than its values")),
        }
    }

    /// Inserts the table's rows from the dump.
    async fn load(
        &self,
        connection: &mut Connection,
        input: &mut impl BufRead,
    ) -> Result<(), DumpError> {
        let names: Vec<String> = (0..self.columns.len()).map(|i| format!("c{i}")).collect();
        let kinds = self.columns.iter().map(|(_, kind)| *kind);
        let columns: Vec<_> = names.iter().map(String::as_str).zip(kinds).collect();
        let name = self.name;
        let targets = self.column_list();
        let sources = names.join(", ");
        let sql = format!("INSERT INTO {name} ({targets}) SELECT {sources} FROM {{rows}}");
        let insert = BatchStatement::new(&sql, 0, &columns);
        let mut remaining = u64::deserialize_reader(input)?;
        while remaining > 0 {
            let mut rows = Vec::new();
            let mut bytes = 0;
            while remaining > 0 && bytes < BATCH_BYTES && rows.len() < BATCH_ROWS * names.len() {
                bytes += self.decode(input, &mut rows)?;
                remaining -= 1;
            }
            let inserted = connection.execute_batch(RESTORING, &insert, &[], rows);
            inserted.await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod hostile_tests {
    use proptest::prelude::*;
    use quorate_testkit::{hostile, own_process};

    use super::*;

    fn samples() -> [Vec<u8>; 2] {
        let full = (Some(1_i64), Some("text"), Some(vec![2_u8; 5]));
        let rows = [borsh::to_vec(&full).unwrap(), vec![0; 3]];
        rows.map(|row| borsh::to_vec(&row).unwrap())
    }

    /// Also claims the largest row, so that the row's length does not limit those of its values.
    fn check(input: &[u8]) {
        let columns = [Kind::Int, Kind::Text, Kind::Bytes].map(|kind| (String::new(), kind));
        let name = "table";
        let columns = columns.to_vec();
        let table = Table { name, columns };
        let values = input.get(4..).unwrap_or_default();
        let largest = [&MAX_ROW_BYTES.to_le_bytes()[..], values].concat();
        for row in [input, &largest[..]] {
            let mut rest = row;
            let mut values = Vec::new();
            if let Ok(size) = table.decode(&mut rest, &mut values) {
                assert_eq!((4 + size + rest.len(), values.len()), (row.len(), 3));
            }
        }
    }

    #[test]
    fn false_lengths_allocate_nothing() {
        own_process::run(|| hostile::check_false_lengths(&samples(), check));
    }

    proptest! {
        #[test]
        fn hostile_row_is_refused_or_exact(seed: u64, noise: Vec<u8>) {
            for input in hostile::inputs(&samples(), seed, &noise) {
                check(&input);
            }
        }
    }
}

//! Vacuums PostgreSQL tables sooner than autovacuum, which visits a database once a minute.
//!
//! A payment writes and deletes more bytes than it keeps, and PostgreSQL reuses that space only
//! after a vacuum. A vacuum changes no row, so it needs no lease. See decision 0037.

use crate::database::ConnectionPurpose;
use crate::error::{Error, ErrorContext};
use crate::options::Engine;
use crate::sql::values;
use crate::{Store, migrate};

/// A table is not vacuumed for fewer dead or new rows than this.
const MIN_CHANGED_ROWS: i64 = 500;

/// A larger table is left to autovacuum, which throttles its I/O and has no statement timeout.
const MAX_TABLE_BYTES: i64 = 1024 * 1024 * 1024;

/// The first condition is autovacuum's default: dead rows exceed a fifth of the live rows. The
/// second finds tables that have grown since a vacuum found them almost empty. PostgreSQL plans
/// full scans of such a table, and sessions keep those plans until its next vacuum or analysis.
const TABLES_TO_VACUUM: &str = "SELECT CAST(relname AS TEXT) FROM pg_class
    WHERE relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('flows'))
      AND relkind = 'r' AND pg_has_role(relowner, 'USAGE')
      AND CASE WHEN pg_stat_get_dead_tuples(oid) > $1 + pg_stat_get_live_tuples(oid) / 5
                 OR (reltuples BETWEEN 0 AND 100 AND pg_stat_get_live_tuples(oid) > $1)
               THEN pg_relation_size(oid) <= $2 END";

impl Store {
    /// Vacuums the node's tables that need it, if the database user owns them. It blocks neither
    /// reads nor writes. It does nothing on SQLite, which reuses free space immediately.
    pub async fn vacuum(&self) -> Result<(), Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(());
        }
        let operation = "vacuuming tables";
        let parameters = values![MIN_CHANGED_ROWS, MAX_TABLE_BYTES];
        let found = self.fetch_all(operation, TABLES_TO_VACUUM, parameters, |row| row.text(0));
        let found = found.await?;
        let mut tables = migrate::core_tables();
        tables.retain(|table| found.iter().any(|name| name == table));
        if tables.is_empty() {
            return Ok(());
        }
        // Truncation would take an exclusive lock.
        let sql = format!("VACUUM (SKIP_LOCKED, TRUNCATE false) {}", tables.join(", "));
        // A pooled connection would make queries wait.
        let mut connection = self.database().connect(ConnectionPurpose::Read).await?;
        let vacuumed = connection.script(&sql).await.context(operation);
        connection.close().await;
        vacuumed
    }
}

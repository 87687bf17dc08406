//! Migrates application tables on PostgreSQL without excluding the writers of running instances.
//!
//! Each change commits by itself. The running release tolerates any prefix of them.

use std::time::Duration;

use tracing::info;

use super::KnownMigration;
use crate::error::{Error, ErrorContext};
use crate::options::Engine;
use crate::sql::Connection;

const OPERATION: &str = "migrating an application's table";

/// PostgreSQL's `lock_not_available`.
const LOCK_NOT_AVAILABLE: &str = "55P03";

/// The pause after a change has not got its table. Writers of that table wait during each attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Applies `pending`. The connection must hold the migration lock for its session, and be in no transaction.
pub(super) async fn apply(
    pending: &[&KnownMigration],
    connection: &mut Connection,
) -> Result<(), Error> {
    for migration in pending {
        migration.log();
        let statements = match &migration.index {
            Some(index) => {
                build_index(migration, index, connection).await?;
                ""
            }
            None => &migration.sql,
        };
        let recorded = migration.script_with(Engine::Postgres, statements);
        let script = format!("BEGIN; SET LOCAL lock_timeout = 100; {recorded} COMMIT;");
        let mut is_logged = false;
        while let Err(error) = connection.script(&script).await.context(OPERATION) {
            if !matches!(&error, Error::Database { source, .. } if source.code() == Some(LOCK_NOT_AVAILABLE))
            {
                return Err(error);
            }
            connection.script("ROLLBACK").await.context(OPERATION)?;
            if !std::mem::replace(&mut is_logged, true) {
                info!("the migration waits for a long reader of its table, such as pg_dump");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}

async fn build_index(
    migration: &KnownMigration,
    index: &str,
    connection: &mut Connection,
) -> Result<(), Error> {
    // Both statements wait for older transactions without blocking anybody. An interrupted build has
    // left an invalid index.
    let statements = [
        "SET lock_timeout = 0".to_owned(),
        format!("DROP INDEX CONCURRENTLY IF EXISTS \"{index}\""),
        migration.sql.replacen("CREATE INDEX", "CREATE INDEX CONCURRENTLY", 1),
    ];
    for sql in statements {
        connection.script(&sql).await.context(OPERATION)?;
    }
    Ok(())
}

//! The migrations of the network services' database.

use super::{
    KnownMigration, NETWORK_SERVICES, check_history, compare, lock_and_prepare, pending,
    read_applied, statements_checksum,
};
use crate::Store;
use crate::database::ConnectionPurpose;
use crate::error::{Error, ErrorContext, SchemaError};
use crate::sql::Connection;

/// The description and SQL of each migration, oldest first.
const VERSIONS: [(&str, &str); 1] =
    [("requests, node infos and the signed map", include_str!("../migrations/network-0001.sql"))];

/// Returns the script that applies the pending migrations. It is empty if there are none.
pub(crate) async fn pending_script(connection: &mut Connection) -> Result<String, Error> {
    let applied = read_applied(connection).await?;
    if applied.iter().any(|row| row.component != NETWORK_SERVICES) {
        return Err(SchemaError::Foreign { owner: "a node" }.into());
    }
    let migration = |(version, (description, sql)): (u64, (&str, &str))| KnownMigration {
        component: NETWORK_SERVICES.into(),
        version,
        description: description.into(),
        checksum: statements_checksum(sql),
        sql: sql.into(),
        oldest_compatible: None,
        backfill_schema: None,
        index: None,
    };
    let known = Vec::from_iter((1..).zip(VERSIONS).map(migration));
    let migrations = compare(&known, applied);
    check_history(&migrations)?;
    let pending = pending(&known, &migrations).into_iter();
    Ok(pending.map(|it| it.script(connection.engine())).collect())
}

/// Applies the pending migrations atomically.
pub(crate) async fn execute(store: &Store) -> Result<(), Error> {
    let mut connection = store.database().connect(ConnectionPurpose::Migrate).await?;
    let migrated = async {
        lock_and_prepare(store, &mut connection).await?;
        let script = pending_script(&mut connection).await? + "COMMIT;";
        connection.script(&script).await.context("migrating the schema")
    };
    let migrated = migrated.await;
    connection.close().await;
    migrated
}

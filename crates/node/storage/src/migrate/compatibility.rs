//! The rules that let two releases use one database during a rolling upgrade.
//!
//! A core migration declares the oldest release that still works after it. If that release is an
//! earlier one, the declaration is stored as a setting, because the earlier release cannot know it.
//!
//! An application's migration only adds a table, a nullable column or an index, so an older release
//! can still write. However, it does not fill the new tables and columns. The older release may
//! therefore run only until the final backfill starts. A release that lacks the whole schema may
//! always run, because the application may have been removed. Its lease acquisition marks the
//! application's tables as incomplete.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{AppliedMigration, CORE, KnownMigration};
use crate::error::{Error, SchemaError};
use crate::lease;
use crate::row_locks::exclude_writers;
use crate::schemas::{Schemas, component_name};
use crate::sql::{Connection, values};
use crate::unit::UnitOfWork;

const OPERATION: &str = "checking which releases can use the database";

/// An instance counts as running for this long after it has renewed its lease. That is longer than
/// the default lease of every mode.
const RUNNING_TIME: Duration = Duration::from_secs(60);

/// Returns the name of the setting with the lowest schema version of `component` that a binary must
/// have to run after the migration `version`.
fn setting_name(component: &str, version: u64) -> String {
    format!("oldestCompatible {component} {version}")
}

/// Returns the SQL that stores a core migration's compatibility with earlier releases, if any.
pub(super) fn declaration(version: u64, oldest_compatible: Option<u64>) -> String {
    let Some(oldest) = oldest_compatible.filter(|oldest| *oldest < version) else {
        return String::new();
    };
    let name = setting_name(CORE, version);
    format!("INSERT INTO settings (name, value) VALUES ('{name}', '{oldest}');\n")
}

/// Returns the unit of work after which releases with older application schemas cannot start.
pub(super) fn exclude_older_schemas(schemas: &Schemas) -> UnitOfWork {
    let mut unit = UnitOfWork::new();
    for mapped in &schemas.mapped {
        let component = component_name(&mapped.schema);
        for version in 1..=mapped.schema.versions.len() as u64 {
            let name = setting_name(&component, version);
            unit.settings.push((name, Some(version.to_string())));
        }
    }
    unit
}

/// Removes from `applied` the migrations that this binary does not contain but can run after.
pub(super) async fn remove_tolerated(
    known: &[KnownMigration],
    applied: &mut Vec<AppliedMigration>,
    connection: &mut Connection,
) -> Result<(), Error> {
    let ours: BTreeMap<&str, u64> =
        known.iter().map(|known| (known.component.as_str(), known.version)).collect();
    let has_settings = applied.iter().any(|row| row.component == CORE);
    let mut kept = Vec::with_capacity(applied.len());
    for row in applied.drain(..) {
        let ours = ours.get(row.component.as_str()).copied();
        if let Some(ours) = ours.filter(|ours| has_settings && row.version > *ours) {
            let sql = "SELECT value FROM settings WHERE name = $1";
            let name = values![setting_name(&row.component, row.version)];
            let is_tolerated = match connection.fetch_one(OPERATION, sql, name).await? {
                Some(oldest) => oldest.text(0)?.parse().is_ok_and(|it: u64| it <= ours),
                // The descriptions of application migrations never change.
                None => {
                    row.component != CORE
                        && (row.needs_backfill || row.description.starts_with("index "))
                }
            };
            if is_tolerated {
                continue;
            }
        }
        kept.push(row);
    }
    *applied = kept;
    Ok(())
}

/// Fails if one of the `pending` migrations would break a running instance. Otherwise excludes all
/// writers, because a migration that locked tables first could deadlock with a writer.
pub(super) async fn coordinate_with_instances(
    pending: &[&KnownMigration],
    connection: &mut Connection,
) -> Result<(), Error> {
    let Some(first) = pending.first() else {
        return Ok(());
    };
    // Core migrations come first.
    let applied = match first.component == CORE {
        true => first.version - 1,
        false => super::CORE_VERSION,
    };
    if applied == 0 {
        // The database has no tables yet, so no instance uses it.
        return Ok(());
    }
    exclude_writers(connection).await?;
    let breaks = |known: &&&KnownMigration| known.oldest_compatible > Some(applied);
    if let Some(breaking) = pending.iter().find(breaks)
        && let Some(instance) = running_instance(connection).await?
    {
        let version = breaking.version;
        return Err(SchemaError::InUse { version, instance }.into());
    }
    Ok(())
}

/// Returns the name of an active instance.
async fn running_instance(connection: &mut Connection) -> Result<Option<String>, Error> {
    let mut holders = lease::active_holders(connection).await?.into_iter();
    let running = holders
        .find(|(holder, age)| *age < RUNNING_TIME && holder.process.is_alive() != Some(false));
    Ok(running.map(|(holder, _)| holder.instance()))
}

#[cfg(test)]
mod tests {
    use super::super::{CORE_VERSION, check_current, execute, known};
    use super::*;
    use crate::Store;
    use crate::database::ConnectionPurpose;
    use crate::lease::{Candidate, Holder, Policy};

    /// Applies a core migration of a later release, as that release would.
    async fn apply(store: &Store, version: u64, oldest_compatible: u64) -> Result<(), Error> {
        let mut later = known(store).remove(0);
        later.version = version;
        later.oldest_compatible = Some(oldest_compatible);
        later.sql = format!("ALTER TABLE flows ADD COLUMN added_{version} BIGINT;");
        let mut connection = store.database().connect(ConnectionPurpose::Migrate).await?;
        coordinate_with_instances(&[&later], &mut connection).await?;
        let script = later.script(store.engine());
        connection.script(&script).await.unwrap();
        Ok(())
    }

    #[tokio::test]
    async fn running_release_survives_only_migrations_that_declare_it_compatible() {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("jdbc:sqlite:{}", directory.path().join("db").display());
        let store = Store::connect(url.parse().unwrap(), Vec::new()).await;
        let store = store.unwrap();
        execute(&store).await.unwrap();
        let mut backup = Vec::new();
        store.dump(&mut backup, |_, _| {}).await.unwrap();
        let policy = Policy::Exclusive {
            update_interval: Duration::from_secs(20),
            wait_interval: Duration::from_secs(40),
        };
        let holder = Holder::this_process("one", "/node");
        let mut candidate = Candidate::new(&store, "node", holder, policy);
        let fence = candidate.acquire().await.unwrap();

        apply(&store, CORE_VERSION + 1, CORE_VERSION).await.unwrap();
        check_current(&store).await.unwrap();
        assert_eq!(execute(&store).await.unwrap(), []);
        let dumped = store.dump(&mut std::io::sink(), |_, _| {}).await;
        assert!(matches!(dumped, Err(crate::DumpError::NewerSchema(_))));

        let version = CORE_VERSION + 2;
        let instance = "one:/node".to_owned();
        let refused = apply(&store, version, version).await.unwrap_err();
        let expected = SchemaError::InUse { version, instance };
        assert!(matches!(refused, Error::Schema(error) if error == expected));

        lease::release(&store, &fence).await.unwrap();
        let conditions = crate::RestoreConditions {
            owner_setting: "owner",
            owner: "us",
            lease_timeout: RUNNING_TIME,
            overwrite: true,
        };
        let restored = store.restore(&mut backup.as_slice(), conditions, "restored").await;
        assert!(matches!(restored, Err(crate::DumpError::NewerSchema(_))), "{restored:?}");
        apply(&store, version, CORE_VERSION + 1).await.unwrap();
        let refused = check_current(&store).await.unwrap_err();
        assert!(matches!(refused, Error::Schema(SchemaError::Newer { .. })));
    }
}

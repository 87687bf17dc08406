//! Stores an operator's acknowledgements and requests, whether or not the node is running.

use std::time::Duration;

use crate::Store;
use crate::error::{Error, ErrorContext};
use crate::lease::begin;
use crate::row_locks::RowLock;
use crate::sql::values;

/// How long an acknowledgement waits for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the name of a part of a setting that is too large for one row.
pub fn setting_part(setting: &str, part: impl std::fmt::Display) -> String {
    format!("{setting}#part{part}")
}

impl Store {
    /// Sets or deletes settings atomically. This needs no lease, and notifies no instance. The
    /// [parts](setting_part) of each setting are deleted.
    ///
    /// # Errors
    /// Returns [`Error::Quarantined`] if the database awaits or undergoes a recovery.
    pub async fn acknowledge(&self, settings: &[(&str, Option<String>)]) -> Result<(), Error> {
        self.verify().await?;
        let operation = "storing an acknowledgement";
        let mut connection = begin(self, LOCK_TIMEOUT).await?;
        RowLock::Settings.acquire(&mut connection).await?;
        for (name, value) in settings {
            let sql = "DELETE FROM settings WHERE name = $1 OR SUBSTR(name, 1, LENGTH($2)) = $2";
            let parts = setting_part(name, "");
            connection.execute(operation, sql, values![*name, parts]).await?;
            if let Some(value) = value {
                let sql = "INSERT INTO settings (name, value) VALUES ($1, $2)";
                connection.execute(operation, sql, values![*name, value.as_str()]).await?;
            }
        }
        connection.commit().await.context(operation)?;
        connection.close().await;
        Ok(())
    }

    /// Sets a setting if it has the value `expected`, and returns whether it had. Otherwise this is like
    /// [`Self::acknowledge`].
    pub async fn replace_setting(
        &self,
        name: &str,
        expected: Option<String>,
        value: String,
    ) -> Result<bool, Error> {
        self.verify().await?;
        let operation = "storing a request to the node";
        let mut connection = begin(self, LOCK_TIMEOUT).await?;
        RowLock::Settings.acquire(&mut connection).await?;
        let sql = "INSERT INTO settings (name, value) SELECT $1, $3
                   WHERE (SELECT value FROM settings WHERE name = $1) IS NOT DISTINCT FROM $2
                   ON CONFLICT (name) DO UPDATE SET value = excluded.value";
        let changed = connection.execute(operation, sql, values![name, expected, value]).await?;
        connection.commit().await.context(operation)?;
        connection.close().await;
        Ok(changed > 0)
    }
}

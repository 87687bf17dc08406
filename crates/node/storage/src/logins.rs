//! What the instances of a node share about the console's login sessions.

use std::time::Duration;

use quorate_identity::HmacKey;
use quorate_ledger::Timestamp;

use crate::Store;
use crate::error::{Error, ErrorContext};
use crate::lease::begin;
use crate::sql::values;

/// How long a revocation waits for SQLite's write lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

impl Store {
    /// Returns the secret key that authenticates login sessions. It never changes.
    pub async fn login_key(&self) -> Result<HmacKey, Error> {
        let operation = "reading the login key";
        let sql = "SELECT secret FROM login_key";
        match self.fetch_rows(operation, sql, values![]).await?.first() {
            Some(row) => Ok(HmacKey::new(&row.bytes(0)?)),
            None => Err(Error::corrupt("login key", "its table is empty")),
        }
    }

    /// Returns whether the user has logged out of the login session `id`.
    pub async fn is_login_revoked(&self, id: &[u8]) -> Result<bool, Error> {
        let sql = "SELECT expires_at FROM revoked_logins WHERE id = $1";
        let rows = self.fetch_rows("checking a login session", sql, values![id.to_vec()]);
        Ok(!rows.await?.is_empty())
    }

    /// Revokes the login session `id`, and deletes the revocations of sessions that expired before
    /// `now`. This needs no lease, because users also log out on a standby.
    pub async fn revoke_login(
        &self,
        id: &[u8],
        expires_at: Timestamp,
        now: Timestamp,
    ) -> Result<(), Error> {
        let operation = "revoking a login session";
        let mut connection = begin(self, LOCK_TIMEOUT).await?;
        let sql = "DELETE FROM revoked_logins WHERE expires_at < $1";
        connection.execute(operation, sql, values![now.as_micros()]).await?;
        let sql = "INSERT INTO revoked_logins (id, expires_at) VALUES ($1, $2)
                   ON CONFLICT DO NOTHING";
        let parameters = values![id.to_vec(), expires_at.as_micros()];
        connection.execute(operation, sql, parameters).await?;
        connection.commit().await.context(operation)?;
        connection.close().await;
        Ok(())
    }
}

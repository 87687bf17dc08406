//! What the instances of a node share about logins: the console's sessions, and the clients from
//! which users have logged in.

use std::time::Duration;

use quorate_identity::HmacKey;
use quorate_ledger::Timestamp;

use crate::Store;
use crate::error::{Error, ErrorContext};
use crate::lease::begin;
use crate::sql::values;

/// How long a write waits for SQLite's write lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A user, and a client from which that user has logged in.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KnownLogin {
    /// The user's name.
    pub user: String,
    /// The client's address or certificate, as text.
    pub client: String,
    /// A keyed hash of the password that was configured at the login. Empty for an OIDC user.
    pub password_tag: Vec<u8>,
}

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
        let _turn = self.database().login_write.lock().await;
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

    /// Returns the saved logins and their times, oldest first.
    pub async fn known_logins(&self) -> Result<Vec<(KnownLogin, Timestamp)>, Error> {
        let sql = "SELECT username, client, password_tag, seen_at FROM known_logins
                   ORDER BY seen_at, username, client, password_tag";
        let rows = self.fetch_rows("reading the known logins", sql, values![]).await?;
        let logins = rows.iter().map(|row| {
            let password_tag = row.bytes(2)?;
            let login = KnownLogin { user: row.text(0)?, client: row.text(1)?, password_tag };
            Ok((login, row.timestamp(3)?))
        });
        logins.collect()
    }

    /// Saves `recent` with the time `now`, and deletes `removed`. This needs no lease, because users
    /// also log in on a standby.
    pub async fn save_known_logins(
        &self,
        recent: &[KnownLogin],
        removed: &[KnownLogin],
        now: Timestamp,
    ) -> Result<(), Error> {
        let operation = "saving the known logins";
        let _turn = self.database().login_write.lock().await;
        let mut connection = begin(self, LOCK_TIMEOUT).await?;
        for KnownLogin { user, client, password_tag } in removed {
            let sql = "DELETE FROM known_logins
                       WHERE username = $1 AND client = $2 AND password_tag = $3";
            let parameters = values![user.as_str(), client.as_str(), password_tag.clone()];
            connection.execute(operation, sql, parameters).await?;
        }
        for KnownLogin { user, client, password_tag } in recent {
            let sql = "INSERT INTO known_logins (username, client, password_tag, seen_at)
                       VALUES ($1, $2, $3, $4)
                       ON CONFLICT (username, client, password_tag)
                       DO UPDATE SET seen_at = excluded.seen_at";
            let parameters =
                values![user.as_str(), client.as_str(), password_tag.clone(), now.as_micros()];
            connection.execute(operation, sql, parameters).await?;
        }
        connection.commit().await.context(operation)?;
        connection.close().await;
        Ok(())
    }
}

//! Login sessions for browsers. A session is a token that any instance of the node can verify, so
//! it survives a failover. The database holds only the key and the revoked sessions.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{HmacKey, SecureHash};
use quorate_ledger::Timestamp;
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy};
use quorate_storage::Store;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Users;
use super::queries::store_error;

/// The time after which a user must log in again.
const LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);
/// The timeout for checking whether a session has been revoked.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for recording a revocation.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first part of every authenticated message. A new token format gets a new value.
const TOKEN_FORMAT: &str = "quorate login 1";

/// The authenticated content of a token.
#[derive(Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct Claims {
    pub(super) user: String,
    id: [u8; 16],
    expires_at: Timestamp,
}

/// Issues, verifies and revokes login sessions.
pub(crate) struct Logins {
    pub(crate) key: HmacKey,
    pub(crate) users: Users,
    pub(crate) store: Store,
    /// Whether this instance must not write to its database.
    pub(crate) is_read_only: bool,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
    /// Admits one revocation at a time. Each opens a database connection, and a takeover fails if
    /// the server has none left.
    pub(crate) revocation: Mutex<()>,
}

impl Logins {
    /// Returns a new token for a user whose password has been verified.
    pub(super) fn issue(&self, user: &str) -> String {
        let claims = Claims {
            user: user.to_owned(),
            id: self.entropy.bytes(),
            expires_at: self.now() + LIFETIME,
        };
        let tag = self.key.hash(&self.message(&claims));
        URL_SAFE_NO_PAD.encode(encode(&(claims, tag)))
    }

    /// Returns the claims of a token that is authentic and has not expired. It may be revoked.
    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (claims, tag): (Claims, SecureHash) = borsh::from_slice(&bytes).ok()?;
        let is_authentic = self.key.verify(&self.message(&claims), &tag);
        (is_authentic && self.now() < claims.expires_at).then_some(claims)
    }

    /// Returns whether the session is revoked, or `None` if the database is unavailable.
    pub(super) async fn is_revoked(&self, claims: &Claims) -> Option<bool> {
        let checked = timeout(CHECK_TIMEOUT, self.store.is_login_revoked(&claims.id)).await;
        let log = |error: &quorate_storage::Error| tracing::debug!("{}", error_chain(error));
        checked.ok()?.inspect_err(log).ok()
    }

    pub(super) async fn revoke(&self, claims: &Claims) -> RpcResult<()> {
        if self.is_read_only {
            return Err(RpcError::new(
                ErrorCode::Unimplemented,
                "this node is read-only",
            ));
        }
        let revoking = async {
            let _admitted = self.revocation.lock().await;
            self.store
                .revoke_login(&claims.id, claims.expires_at, self.now())
                .await
        };
        let timed_out = |_| RpcError::new(ErrorCode::TimedOut, "the database does not respond");
        let revoked = timeout(REVOKE_TIMEOUT, revoking).await;
        revoked.map_err(timed_out)?.map_err(store_error)
    }

    /// Returns the message that a token's tag covers. It includes the password's digest, so that a
    /// new password ends the user's sessions, and a copy of the database cannot forge one.
    fn message(&self, claims: &Claims) -> Vec<u8> {
        let password = self.users.password_digest(&claims.user);
        encode(&(TOKEN_FORMAT, claims, password))
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }
}

fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(value).expect("writing to a vector cannot fail")
}

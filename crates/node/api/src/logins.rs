//! Login sessions for browsers. A session is a token that any instance of the node can verify, so
//! it survives a failover. The database holds only the key and the revoked sessions.

use std::sync::Arc;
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
use tokio::time::timeout;

use super::oidc::{Oidc, OidcUser, PendingLogin};
use super::{OIDC_USER_PREFIX, Users, store_error};

/// The time after which a user with a password must log in again.
pub const LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);
/// The timeout for checking whether a session has been revoked.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for recording a revocation.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first part of every authenticated message. A new token format gets a new value.
const TOKEN_FORMAT: &str = "quorate login 1";
/// Like [`TOKEN_FORMAT`], for an OIDC login that is in progress.
const PENDING_FORMAT: &str = "quorate pending login 1";
/// How long a user may take to log in at the OIDC provider.
const PENDING_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// The maximum length of a token. Browsers drop a cookie above 4096 bytes, including its name.
const MAX_TOKEN_BYTES: usize = 3900;

/// The authenticated content of a token.
#[derive(Clone, BorshSerialize, BorshDeserialize)]
pub struct Claims {
    pub user: String,
    id: [u8; 16],
    expires_at: Timestamp,
    /// The roles that an OIDC user had at the login.
    roles: Vec<String>,
}

impl Claims {
    pub(crate) fn oidc_user(&self) -> Option<OidcUser> {
        self.user.starts_with(OIDC_USER_PREFIX).then(|| OidcUser {
            name: self.user.clone(),
            roles: self.roles.clone(),
            expires_at: self.expires_at,
        })
    }
}

/// The content of the token that a browser keeps while it is at the OIDC provider.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct PendingClaims {
    pub(crate) login: PendingLogin,
    /// The page to open after the login.
    pub(crate) destination: String,
    expires_at: Timestamp,
}

/// Issues, verifies and revokes login sessions.
pub struct Logins {
    pub key: HmacKey,
    pub users: Users,
    pub oidc: Option<Arc<Oidc>>,
    pub store: Store,
    /// Whether this instance must not write to its database.
    pub is_read_only: bool,
    pub clock: Clock,
    pub entropy: Entropy,
}

impl Logins {
    /// Returns a new token for a user whose password has been verified.
    pub(crate) fn issue(&self, user: &str) -> RpcResult<String> {
        let claims = Claims {
            user: user.to_owned(),
            id: self.entropy.bytes(),
            expires_at: self.now() + LIFETIME,
            roles: Vec::new(),
        };
        self.sign(&claims, &self.message(&claims))
    }

    /// Returns a new token for a user whose ID token has been verified.
    pub(crate) fn issue_oidc(&self, user: OidcUser) -> RpcResult<String> {
        let claims = Claims {
            user: user.name,
            id: self.entropy.bytes(),
            expires_at: user.expires_at,
            roles: user.roles,
        };
        self.sign(&claims, &self.message(&claims))
    }

    /// Returns the claims of a token that is authentic and has not expired. It may be revoked.
    pub fn verify(&self, token: &str) -> Option<Claims> {
        let (claims, tag) = decode::<Claims>(token)?;
        let is_authentic =
            self.key.verify(&self.message(&claims), &tag) && self.secret(&claims.user).is_some();
        (is_authentic && self.now() < claims.expires_at).then_some(claims)
    }

    pub(crate) fn issue_pending(
        &self,
        login: PendingLogin,
        destination: String,
    ) -> RpcResult<String> {
        let claims =
            PendingClaims { login, destination, expires_at: self.now() + PENDING_LIFETIME };
        self.sign(&claims, &encode(&(PENDING_FORMAT, &claims)))
    }

    pub(crate) fn verify_pending(&self, token: &str) -> Option<PendingClaims> {
        let (claims, tag) = decode::<PendingClaims>(token)?;
        let is_authentic = self.key.verify(&encode(&(PENDING_FORMAT, &claims)), &tag);
        (is_authentic && self.now() < claims.expires_at).then_some(claims)
    }

    /// Returns whether the session is revoked, or `None` if the database is unavailable.
    pub(crate) async fn is_revoked(&self, claims: &Claims) -> Option<bool> {
        let checked = timeout(CHECK_TIMEOUT, self.store.is_login_revoked(&claims.id)).await;
        let log = |error: &quorate_storage::Error| tracing::debug!("{}", error_chain(error));
        checked.ok()?.inspect_err(log).ok()
    }

    pub async fn revoke(&self, claims: &Claims) -> RpcResult<()> {
        if self.is_read_only {
            return Err(RpcError::new(ErrorCode::Unimplemented, "this node is read-only"));
        }
        let revoking = self.store.revoke_login(&claims.id, claims.expires_at, self.now());
        let timed_out = |_| RpcError::new(ErrorCode::TimedOut, "the database does not respond");
        let revoked = timeout(REVOKE_TIMEOUT, revoking).await;
        revoked.map_err(timed_out)?.map_err(store_error)
    }

    fn sign(&self, claims: &impl BorshSerialize, message: &[u8]) -> RpcResult<String> {
        let token = URL_SAFE_NO_PAD.encode(encode(&(claims, self.key.hash(message))));
        if token.len() > MAX_TOKEN_BYTES {
            let error = RpcError::new(ErrorCode::TooLarge, "the login does not fit into a cookie");
            return Err(error.with_remedy("start at the home page, or give the user fewer roles"));
        }
        Ok(token)
    }

    /// Returns the message that a session's tag covers. It includes the user's secret, so that a
    /// new secret ends the user's sessions, and a copy of the database cannot forge one.
    fn message(&self, claims: &Claims) -> Vec<u8> {
        encode(&(TOKEN_FORMAT, claims, self.secret(&claims.user)))
    }

    /// Returns the digest of the user's password, or of the client secret for an OIDC user.
    fn secret(&self, user: &str) -> Option<SecureHash> {
        match user.starts_with(OIDC_USER_PREFIX) {
            true => self.oidc.as_ref()?.session_secret(),
            false => self.users.password_digest(user),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }
}

/// Returns the unverified content of a token, and its tag.
fn decode<T: BorshDeserialize>(token: &str) -> Option<(T, SecureHash)> {
    borsh::from_slice(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()
}

fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(value).expect("writing to a vector cannot fail")
}

//! Authenticates users of an OpenID Connect (OIDC) provider, and maps their roles to permissions.
//!
//! `provider` keeps the provider's endpoints and keys up to date, `token` validates a JWT, and
//! `code_flow` obtains the ID token of a console login. Sessions and the audit log are left to the
//! callers. Start reading at [`Oidc::verify_access_token`].

mod code_flow;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod provider;
mod token;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::SecureHash;
use quorate_ledger::{AccountName, Timestamp};
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_runtime::http_client::{HttpClient, HttpError, HttpUrl};
use quorate_runtime::{Clock, Tasks};

pub(crate) use self::code_flow::{CodeFlow, PendingLogin};
pub use self::code_flow::{OidcCallback, OidcClient};
use self::provider::Provider;
use self::token::{Token, invalid};
use super::OIDC_USER_PREFIX;
use super::access::{Caller, Connection, Permissions};

/// The maximum length of a user's name with its prefix, in bytes. The audit log would truncate a
/// longer name.
const MAX_USER_BYTES: usize = quorate_rpc::api::MAX_FLOW_NAME_BYTES;
/// The timeout of each request to the provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The `oidc` section of `node.conf`.
#[derive(Debug, Clone)]
pub struct OidcSettings {
    /// The exact value of the `iss` claim.
    pub issuer: String,
    /// The issuer as a URL, which parsing may have normalised.
    pub issuer_url: HttpUrl,
    /// A PEM file with the roots of the provider's TLS certificate, instead of the system's roots.
    pub ca_certificates: Option<PathBuf>,
    /// The `aud` claim of access tokens for this node. Without it, bearer tokens are refused.
    pub audience: Option<String>,
    /// Whether an access token must have the `typ` header of RFC 9068.
    pub require_access_token_type: bool,
    /// The claim that identifies a user.
    pub user_claim: String,
    /// The path through nested objects to the claim that lists a user's roles.
    pub roles_claim: Vec<String>,
    /// The roles, by their value in that claim.
    pub roles: BTreeMap<String, OidcRole>,
    /// The console's registration at the provider, if users can log in through it.
    pub console: Option<OidcClient>,
}

/// What a role gives its users.
#[derive(Debug, Clone, Default)]
pub struct OidcRole {
    /// The permissions, in the syntax of configured users.
    pub permissions: Vec<String>,
    /// A user is limited to the accounts of its roles, if one of them has a list, even an empty one.
    pub accounts: Option<Vec<AccountName>>,
}

/// A user whom the provider has authenticated.
pub(crate) struct OidcUser {
    /// The name, which starts with [`OIDC_USER_PREFIX`].
    pub(crate) name: String,
    /// Those of the user's roles that are configured.
    pub(crate) roles: Vec<String>,
    /// The end of the access token or login session.
    pub(crate) expires_at: Timestamp,
}

/// Verifies the tokens of one OIDC provider. All async methods are cancellation-safe.
pub struct Oidc {
    settings: OidcSettings,
    provider: Arc<Provider>,
    code_flow: Option<CodeFlow>,
    clock: Clock,
}

impl Oidc {
    /// Starts fetching the provider's keys, until `tasks` is stopped. Does not wait for the
    /// provider. Fails if the CA file cannot be loaded.
    pub fn start(
        settings: OidcSettings,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Result<Arc<Self>, HttpError> {
        let http = HttpClient::new(REQUEST_TIMEOUT, settings.ca_certificates.as_deref())?;
        let provider = Provider::start(&settings.issuer, &settings.issuer_url, &http, clock, tasks);
        Ok(Self::new(settings, provider, http, clock))
    }

    fn new(
        settings: OidcSettings,
        provider: Arc<Provider>,
        http: HttpClient,
        clock: &Clock,
    ) -> Arc<Self> {
        let client = settings.console.clone();
        Arc::new(Self {
            code_flow: client.map(|client| CodeFlow::new(client, Arc::clone(&provider), http)),
            settings,
            provider,
            clock: clock.clone(),
        })
    }

    /// Returns the user of a bearer token, or `None` if this node does not accept bearer tokens.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` for an invalid token, `PERMISSION_DENIED` for a user without a configured
    /// role, and `NOT_READY` if the token's key cannot be fetched.
    pub(crate) async fn verify_access_token(&self, text: &str) -> Option<RpcResult<OidcUser>> {
        let settings = &self.settings;
        let token = self.verify(text, settings.audience.as_ref()?).await;
        Some(token.and_then(|token| {
            let console = settings.console.as_ref().map(|client| client.id.as_str());
            token.require_access_token(settings.require_access_token_type, console)?;
            self.user(&token, token.expires_at)
        }))
    }

    /// Returns the console's login flow, or `NOT_FOUND` if it is not configured.
    pub(crate) fn code_flow(&self) -> RpcResult<&CodeFlow> {
        self.code_flow.as_ref().ok_or_else(login_not_configured)
    }

    /// Completes a console login. Fails like [`Self::verify_access_token`].
    pub(crate) async fn finish_login(
        &self,
        pending: &PendingLogin,
        callback: OidcCallback,
        connection: &Connection,
    ) -> RpcResult<OidcUser> {
        let text = self.code_flow()?.redeem(pending, callback, connection.source.clone()).await?;
        self.verify_id_token(text.expose(), &pending.nonce).await
    }

    async fn verify_id_token(&self, text: &str, nonce: &str) -> RpcResult<OidcUser> {
        let flow = self.code_flow()?;
        let token = self.verify(text, &flow.client.id).await?;
        token.require_id_token(&flow.client.id, nonce)?;
        let now = Timestamp::from_micros(self.clock.now_micros());
        self.user(&token, now + flow.client.session_lifetime)
    }

    /// Returns the caller with the permissions that the current configuration grants to `user`.
    pub(crate) fn caller(
        &self,
        connection: &Connection,
        user: &OidcUser,
        interface: &'static str,
    ) -> Caller {
        let permissions = Arc::new(self.permissions(&user.roles));
        let mut caller = connection.caller(user.name.as_str().into(), permissions, interface);
        caller.expires_at = Some(user.expires_at);
        caller
    }

    fn permissions<'a>(&self, roles: impl IntoIterator<Item = &'a String>) -> Permissions {
        let roles = Vec::from_iter(roles.into_iter().filter_map(|it| self.settings.roles.get(it)));
        let permissions = Permissions::parse(roles.iter().flat_map(|role| &role.permissions));
        permissions.unwrap_or_default().with_accounts(roles.iter().flat_map(|role| &role.accounts))
    }

    /// Returns the operations that roles name but this node does not have.
    pub fn unknown_operations(&self) -> Vec<String> {
        self.permissions(self.settings.roles.keys()).unknown_operations().collect()
    }

    /// Returns a digest of the client secret and of the settings that give a session its meaning.
    pub(crate) fn session_secret(&self) -> Option<SecureHash> {
        let settings = &self.settings;
        let client = self.settings.console.as_ref()?;
        let claims = (&settings.user_claim, &settings.roles_claim);
        let parts = (&settings.issuer, claims, &client.id, client.secret.expose());
        Some(SecureHash::sha256(&borsh::to_vec(&parts).ok()?))
    }

    async fn verify(&self, text: &str, audience: &str) -> RpcResult<Token> {
        let header = token::parse_header(text)?;
        let metadata = self.provider.metadata(header.kid.as_deref()).await?;
        let now = Timestamp::from_micros(self.clock.now_micros());
        Token::verify(text, header, &metadata.keys, &self.settings.issuer, audience, now)
    }

    fn user(&self, token: &Token, expires_at: Timestamp) -> RpcResult<OidcUser> {
        let claims = &token.claims;
        let settings = &self.settings;
        let claim = &settings.user_claim;
        let id = claims[claim].as_str().unwrap_or_default();
        let name = format!("{OIDC_USER_PREFIX}{id}");
        if id.is_empty() || name.len() > MAX_USER_BYTES || id.contains(char::is_control) {
            return Err(invalid(format!("has no valid user name in the claim '{claim}'")));
        }
        if claim == "email" && claims["email_verified"] != true {
            return Err(invalid("has an email address that is not verified"));
        }
        let path = &settings.roles_claim;
        let held = path.iter().fold(claims, |object, key| &object[key]);
        let is_held = |role: &&String| match held.as_str() {
            // Only scopes are separated by spaces. The group "former admin" must not match "admin".
            Some(scopes) if path == &["scope"] || path == &["scp"] => {
                scopes.split(' ').any(|scope| scope == *role)
            }
            _ => token::contains(held, role),
        };
        let roles = Vec::from_iter(settings.roles.keys().filter(is_held).cloned());
        if roles.is_empty() {
            let message = format!("user '{name}' has no role on this node");
            let remedy = format!(
                "the token's claim '{}' must contain one of the oidc.roles in node.conf",
                path.join(".")
            );
            return Err(RpcError::new(ErrorCode::PermissionDenied, message).with_remedy(remedy));
        }
        Ok(OidcUser { name, roles, expires_at })
    }
}

pub(crate) fn login_not_configured() -> RpcError {
    RpcError::not_found("this node has no single sign-on")
        .with_remedy("set oidc.console in node.conf")
}

/// Returns the token in the value of an `authorization` header, if its scheme is `Bearer`.
pub(crate) fn bearer_token(authorization: &[u8]) -> Option<&str> {
    let (scheme, token) = std::str::from_utf8(authorization).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

//! The authorization code flow with PKCE (OpenID Connect Core 1.0, section 3.1, and RFC 7636).
//!
//! The browser keeps the [`PendingLogin`], so any instance of the node can complete the flow.

use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    BasicTokenType,
};
use oauth2::url::Position;
use oauth2::{
    AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, ExtraTokenFields,
    HttpRequest, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RequestTokenError, Scope,
    StandardRevocableToken, StandardTokenResponse, TokenUrl,
};
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_runtime::Secret;
use quorate_runtime::http_client::{HttpClient, HttpUrl};
use quorate_runtime::tasks::error_chain;
use serde::{Deserialize, Serialize};

use super::provider::{MAX_RESPONSE_BYTES, Provider, unavailable};
use crate::shares::{Client, Shares};

/// The limit on concurrent requests to the token endpoint, which any client can cause.
const MAX_TOKEN_REQUESTS: usize = 32;
/// The maximum length of an OAuth error code that is quoted.
const MAX_ERROR_CODE_BYTES: usize = 40;

/// The console's registration as a confidential client of the OIDC provider.
#[derive(Debug, Clone)]
pub struct OidcClient {
    /// The client id, which is also the audience of ID tokens.
    pub id: String,
    /// The secret with which the node authenticates to the token endpoint.
    pub secret: Secret,
    /// The URLs of [`OidcCallback::PATH`] as browsers reach it. Must not be empty.
    pub redirect_urls: Vec<HttpUrl>,
    /// The scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    /// The time after which a user must log in again.
    pub session_lifetime: Duration,
}

/// The query with which the OIDC provider redirects a browser back to the console.
#[derive(Deserialize)]
pub struct OidcCallback {
    code: Option<String>,
    state: Option<String>,
    iss: Option<String>,
    error: Option<String>,
}

impl OidcCallback {
    /// The page that receives the query, relative to the console's directory.
    pub const PATH: &str = "/oidc-callback";
}

/// The secrets that bind the provider's response to the browser that started the login.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct PendingLogin {
    state: String,
    pub(super) nonce: String,
    pkce_verifier: String,
    redirect_url: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct IdTokenField {
    id_token: String,
}

impl ExtraTokenFields for IdTokenField {}

type OauthClient = oauth2::Client<
    BasicErrorResponse,
    StandardTokenResponse<IdTokenField, BasicTokenType>,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
>;

/// The client side of the flow. All methods are cancellation-safe.
pub(crate) struct CodeFlow {
    pub(super) client: OidcClient,
    provider: Arc<Provider>,
    http: HttpClient,
    token_requests: Shares,
}

impl CodeFlow {
    pub(super) fn new(client: OidcClient, provider: Arc<Provider>, http: HttpClient) -> Self {
        Self { client, provider, http, token_requests: Shares::new(MAX_TOKEN_REQUESTS) }
    }

    /// Returns the URL of the provider's login page. The untrusted `Host` header only selects one
    /// of the configured redirect URLs.
    pub(crate) async fn start(&self, host: &str) -> RpcResult<(String, PendingLogin)> {
        let metadata = self.provider.metadata(None).await?;
        let endpoint = required(&metadata.authorization_endpoint, "authorization")?;
        let urls = &self.client.redirect_urls;
        let is_at_host =
            |url: &&HttpUrl| url.as_url()[Position::BeforeHost..Position::AfterPort] == *host;
        let redirect_url = urls.iter().find(is_at_host).unwrap_or(&urls[0]).to_string();
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = CsrfToken::new_random().into_secret();
        let (url, state) = self
            .oauth_client(&redirect_url)?
            .set_auth_uri(AuthUrl::from_url(endpoint.as_url().clone()))
            .authorize_url(CsrfToken::new_random)
            .add_scope(Scope::new("openid".to_owned()))
            .add_scopes(self.client.scopes.iter().cloned().map(Scope::new))
            .add_extra_param("nonce", &nonce)
            .set_pkce_challenge(challenge)
            .url();
        let pending = PendingLogin {
            state: state.into_secret(),
            nonce,
            pkce_verifier: verifier.into_secret(),
            redirect_url,
        };
        Ok((url.into(), pending))
    }

    /// Exchanges the callback's authorization code for an ID token, which the caller must verify.
    pub(super) async fn redeem(
        &self,
        pending: &PendingLogin,
        callback: OidcCallback,
        source: Client,
    ) -> RpcResult<Secret> {
        // RFC 9207 defines `iss`.
        if callback.state.as_ref() != Some(&pending.state)
            || callback.iss.is_some_and(|issuer| issuer != self.provider.issuer)
        {
            let message = "the provider's response belongs to another login";
            return Err(
                RpcError::new(ErrorCode::Unauthenticated, message).with_remedy("log in again")
            );
        }
        let Some(code) = callback.code else {
            return Err(refused(callback.error.as_deref().unwrap_or_default()));
        };
        let _permit = self.token_requests.try_acquire(source).ok_or_else(|| {
            let message = "there are too many concurrent logins from this address";
            RpcError::new(ErrorCode::Overloaded, message).with_remedy("try again in a few seconds")
        })?;
        let metadata = self.provider.metadata(None).await?;
        let endpoint = required(&metadata.token_endpoint, "token")?;
        let http = self.http.clone();
        let url = endpoint.clone();
        let send = move |request: HttpRequest| {
            let http = http.clone();
            let url = url.clone();
            let (head, body) = request.into_parts();
            async move { http.send(head.method, &url, head.headers, body, MAX_RESPONSE_BYTES).await }
        };
        let response = self
            .oauth_client(&pending.redirect_url)?
            .set_token_uri(TokenUrl::from_url(endpoint.as_url().clone()))
            .set_auth_type(match metadata.accepts_basic_auth {
                true => AuthType::BasicAuth,
                false => AuthType::RequestBody,
            })
            .exchange_code(AuthorizationCode::new(code))
            .set_pkce_verifier(PkceCodeVerifier::new(pending.pkce_verifier.clone()))
            .request_async(&send)
            .await;
        let error = match response {
            Ok(tokens) => return Ok(Secret::new(&tokens.extra_fields().id_token)),
            Err(RequestTokenError::ServerResponse(body)) => {
                return Err(refused(body.error().as_ref()));
            }
            Err(RequestTokenError::Request(error)) => error_chain(&error),
            // The parser's error could quote a token.
            Err(_) => format!("{endpoint} did not return an ID token"),
        };
        tracing::warn!(%error, "cannot redeem an OIDC authorization code");
        Err(unavailable())
    }

    /// Returns the URL at which a user ends the provider's own session (RP-Initiated Logout 1.0).
    pub(crate) async fn logout_url(&self) -> RpcResult<String> {
        let metadata = self.provider.metadata(None).await?;
        let mut url = required(&metadata.end_session_endpoint, "logout")?.as_url().clone();
        url.query_pairs_mut().append_pair("client_id", &self.client.id);
        Ok(url.into())
    }

    fn oauth_client(&self, redirect_url: &str) -> RpcResult<OauthClient> {
        let redirect_url = RedirectUrl::new(redirect_url.to_owned())
            .map_err(|_| RpcError::internal("the redirect URL is invalid"))?;
        Ok(OauthClient::new(ClientId::new(self.client.id.clone()))
            .set_client_secret(ClientSecret::new(self.client.secret.expose().to_owned()))
            .set_redirect_uri(redirect_url))
    }
}

fn required<'a>(endpoint: &'a Option<HttpUrl>, name: &str) -> RpcResult<&'a HttpUrl> {
    endpoint.as_ref().ok_or_else(|| {
        RpcError::new(ErrorCode::Unimplemented, format!("the OIDC provider has no {name} endpoint"))
    })
}

/// Quotes only codes such as `invalid_client`, because the message reaches the audit log and an
/// anonymous client. That client can choose the text, and a provider could echo the client secret.
fn refused(error_code: &str) -> RpcError {
    let is_code = (1..=MAX_ERROR_CODE_BYTES).contains(&error_code.len())
        && error_code.chars().all(|c| matches!(c, 'a'..='z' | '_'));
    let reason = match is_code {
        true => error_code,
        false => "see the provider's log",
    };
    RpcError::new(
        ErrorCode::Unauthenticated,
        format!("the OIDC provider refused the login: {reason}"),
    )
    .with_remedy("log in again, or compare oidc.console with the provider's settings")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_quotes_only_an_error_code() {
        for (text, is_quoted) in [
            ("invalid_client", true),
            ("x, user=admin, outcome=ok", false),
            ("bad header Basic YTpi", false),
            (&"a".repeat(MAX_ERROR_CODE_BYTES + 1), false),
        ] {
            assert_eq!(refused(text).message.contains(text), is_quoted, "{text}");
        }
    }
}

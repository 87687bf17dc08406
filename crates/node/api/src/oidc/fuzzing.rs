//! Exposes the decoders of tokens and of the provider's documents to the fuzz targets.

use std::sync::Arc;

use quorate_rpc::RpcResult;
use quorate_runtime::Clock;
use quorate_runtime::http_client::HttpClient;

use super::provider::Provider;
use super::{Oidc, OidcSettings, bearer_token};

/// Returns the verifier of a provider that has served this discovery document and key set, and has
/// been unavailable since. Returns `None` if either is refused.
pub fn oidc(
    settings: OidcSettings,
    http: &HttpClient,
    clock: &Clock,
    document: &[u8],
    key_set: &[u8],
) -> Option<Arc<Oidc>> {
    let provider = Provider::new(&settings.issuer, &settings.issuer_url, http, clock);
    provider.load(document, key_set)?;
    Some(Oidc::new(settings, provider, http.clone(), clock))
}

/// Returns the user of an `authorization` header, or `None` if it has no bearer token.
pub async fn bearer_user(oidc: &Oidc, authorization: &[u8]) -> Option<RpcResult<String>> {
    let user = oidc.verify_access_token(bearer_token(authorization)?).await?;
    Some(user.map(|user| user.name))
}

/// Returns the user of the ID token that completes the login with this nonce.
pub async fn id_token_user(oidc: &Oidc, token: &str, nonce: &str) -> RpcResult<String> {
    Ok(oidc.verify_id_token(token, nonce).await?.name)
}

/// Returns the provider's URLs to which the console would send a browser.
pub async fn provider_pages(oidc: &Oidc) -> Vec<String> {
    let Ok(flow) = oidc.code_flow() else {
        return Vec::new();
    };
    let login = flow.start("").await.map(|(url, _)| url);
    [login, flow.logout_url().await].into_iter().flatten().collect()
}

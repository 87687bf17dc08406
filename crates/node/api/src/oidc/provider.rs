//! Caches the provider's endpoints and keys (OpenID Connect Discovery 1.0).
//!
//! One background task makes all requests. A client can therefore neither exceed their rate limit
//! nor cancel them, and a standby has the keys before it takes over.

use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::jwk::Jwk;
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_runtime::http_client::{HttpClient, HttpError, HttpUrl, excerpt};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Tasks};
use serde_json::Value;
use tokio::sync::{Notify, watch};

/// The time after which a key that the provider has withdrawn is refused.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The delay before a retry, and the rate limit for refreshes that unknown keys cause.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long a request waits for a refresh.
const REFRESH_WAIT: Duration = Duration::from_secs(8);
/// How long cached keys stay trusted while the provider is unavailable.
const MAX_CACHE_AGE: Duration = Duration::from_secs(24 * 60 * 60);
pub(super) const MAX_RESPONSE_BYTES: usize = 512 * 1024;
const MAX_KEYS: usize = 100;

/// The result of a successful discovery.
pub(super) struct Metadata {
    /// This and the next two endpoints are optional, because only console logins need them.
    pub(super) authorization_endpoint: Option<HttpUrl>,
    pub(super) token_endpoint: Option<HttpUrl>,
    pub(super) end_session_endpoint: Option<HttpUrl>,
    /// Whether the token endpoint accepts the client secret in a Basic authorization header.
    pub(super) accepts_basic_auth: bool,
    pub(super) keys: Vec<Jwk>,
    /// The monotonic time of the discovery.
    fetched_at: Duration,
}

#[derive(Debug, thiserror::Error)]
enum DiscoveryError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("{0} did not return JSON")]
    Json(HttpUrl, #[source] serde_json::Error),
    #[error("the provider's issuer is '{0}', and oidc.issuer must be exactly the same")]
    Issuer(String),
    #[error("the provider's {0} is not an https URL")]
    Endpoint(&'static str),
    #[error("{0} did not return a set of at most {MAX_KEYS} keys")]
    KeySet(HttpUrl),
}

#[derive(Default)]
struct Cache {
    metadata: Option<Arc<Metadata>>,
    has_refresh_failed: bool,
}

pub(super) struct Provider {
    pub(super) issuer: String,
    url: HttpUrl,
    http: HttpClient,
    clock: Clock,
    cache: watch::Sender<Cache>,
    refresh_requested: Notify,
}

impl Provider {
    pub(super) fn new(issuer: &str, url: &HttpUrl, http: &HttpClient, clock: &Clock) -> Arc<Self> {
        Arc::new(Self {
            issuer: issuer.to_owned(),
            url: url.clone(),
            http: http.clone(),
            clock: clock.clone(),
            cache: watch::Sender::default(),
            refresh_requested: Notify::new(),
        })
    }

    pub(super) fn start(
        issuer: &str,
        url: &HttpUrl,
        http: &HttpClient,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let provider = Self::new(issuer, url, http, clock);
        let this = Arc::clone(&provider);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("OIDC discovery", async move {
            shutdown.run(this.refresh_forever()).await;
        });
        provider
    }

    /// Returns the metadata. If the cache lacks `key_id`, first waits for a refresh, after which the
    /// key may still be absent. Cancellation-safe.
    pub(super) async fn metadata(&self, key_id: Option<&str>) -> RpcResult<Arc<Metadata>> {
        let mut updates = self.cache.subscribe();
        {
            let cache = updates.borrow_and_update();
            let has_id = |key: &Jwk| key.common.key_id.as_deref() == key_id;
            if let Some(metadata) = &cache.metadata
                && self.clock.monotonic() < metadata.fetched_at + MAX_CACHE_AGE
                && (key_id.is_none() || metadata.keys.iter().any(has_id))
            {
                return Ok(Arc::clone(metadata));
            }
            if cache.has_refresh_failed {
                return Err(unavailable());
            }
        }
        self.refresh_requested.notify_one();
        let refreshed = tokio::time::timeout(REFRESH_WAIT, updates.changed()).await;
        let cache = updates.borrow();
        let is_current = refreshed.is_ok() && !cache.has_refresh_failed;
        cache.metadata.clone().filter(|_| is_current).ok_or_else(unavailable)
    }

    async fn refresh_forever(&self) {
        let mut logged = None;
        loop {
            let outcome = self.discover().await;
            let failure = outcome.as_ref().err().map(|error| error_chain(error));
            let has_failed = failure.is_some();
            // Log each kind of outcome once, not at every retry.
            let kind = outcome.as_ref().err().map(std::mem::discriminant);
            if logged.replace(kind) != Some(kind) {
                match failure {
                    Some(error) => tracing::warn!(%error, "cannot fetch the OIDC provider's keys"),
                    None => {
                        tracing::info!(issuer = self.issuer, "fetched the OIDC provider's keys")
                    }
                }
            }
            let earliest = self.clock.sleep(MIN_REFRESH_INTERVAL);
            let latest = self.clock.sleep(REFRESH_INTERVAL);
            self.cache.send_modify(|cache| {
                cache.has_refresh_failed = has_failed;
                if let Ok(metadata) = outcome {
                    cache.metadata = Some(Arc::new(metadata));
                }
            });
            earliest.await;
            if !has_failed {
                tokio::select! {
                    () = latest => {}
                    () = self.refresh_requested.notified() => {}
                }
            }
        }
    }

    async fn discover(&self) -> Result<Metadata, DiscoveryError> {
        let document = self.http.get(&self.discovery_url(), MAX_RESPONSE_BYTES).await?;
        let (metadata, keys_url) = self.parse_document(&document)?;
        let key_set = self.http.get(&keys_url, MAX_RESPONSE_BYTES).await?;
        Ok(Metadata { keys: parse_keys(keys_url, &key_set)?, ..metadata })
    }

    /// Caches the result of a discovery with these responses, as if the next refresh had failed.
    #[cfg(feature = "fuzzing")]
    pub(super) fn load(&self, document: &[u8], key_set: &[u8]) -> Option<()> {
        let (mut metadata, keys_url) = self.parse_document(document).ok()?;
        metadata.keys = parse_keys(keys_url, key_set).ok()?;
        let metadata = Some(Arc::new(metadata));
        self.cache.send_replace(Cache { metadata, has_refresh_failed: true });
        Some(())
    }

    fn discovery_url(&self) -> HttpUrl {
        self.url.join(".well-known/openid-configuration")
    }

    /// Returns the metadata in a discovery document, without keys, and the URL of the key set.
    fn parse_document(&self, body: &[u8]) -> Result<(Metadata, HttpUrl), DiscoveryError> {
        let document = parse_json(&self.discovery_url(), body)?;
        let issuer = document["issuer"].as_str().unwrap_or_default();
        if issuer != self.issuer {
            return Err(DiscoveryError::Issuer(excerpt(issuer.as_bytes())));
        }
        let endpoint = |name: &'static str| match document[name].as_str().map(str::parse::<HttpUrl>)
        {
            None => Ok(None),
            Some(Ok(url)) if url.is_https() || url.is_loopback() && !self.url.is_https() => {
                Ok(Some(url))
            }
            Some(_) => Err(DiscoveryError::Endpoint(name)),
        };
        let keys_url = endpoint("jwks_uri")?.ok_or(DiscoveryError::Endpoint("jwks_uri"))?;
        let methods = document["token_endpoint_auth_methods_supported"].as_array();
        let metadata = Metadata {
            authorization_endpoint: endpoint("authorization_endpoint")?,
            token_endpoint: endpoint("token_endpoint")?,
            end_session_endpoint: endpoint("end_session_endpoint")?,
            accepts_basic_auth: methods
                .is_none_or(|all| all.contains(&"client_secret_basic".into())),
            keys: Vec::new(),
            fetched_at: self.clock.monotonic(),
        };
        Ok((metadata, keys_url))
    }
}

fn parse_keys(url: HttpUrl, body: &[u8]) -> Result<Vec<Jwk>, DiscoveryError> {
    let key_set = parse_json(&url, body)?;
    let keys = key_set["keys"].as_array().filter(|keys| keys.len() <= MAX_KEYS);
    let keys = keys.ok_or(DiscoveryError::KeySet(url))?.iter().cloned();
    // RFC 7517, section 5: ignore keys of unsupported types.
    Ok(keys.filter_map(|key| serde_json::from_value(key).ok()).collect())
}

fn parse_json(url: &HttpUrl, body: &[u8]) -> Result<Value, DiscoveryError> {
    serde_json::from_slice(body).map_err(|error| DiscoveryError::Json(url.clone(), error))
}

/// The cause is only logged, because the client is not authenticated.
pub(super) fn unavailable() -> RpcError {
    RpcError::new(ErrorCode::NotReady, "the OIDC provider is unavailable")
        .with_remedy("try again later or log in with a password; the node's log has the cause")
}

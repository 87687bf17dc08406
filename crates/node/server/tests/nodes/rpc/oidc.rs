//! Sends forged and valid bearer tokens to the web server. The system tests use a real provider.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::routing::get;
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::join_all;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey};
use quorate_node_api::{ListenOptions, Oidc, OidcRole, OidcSettings};
use quorate_runtime::listener::Listener;
use quorate_runtime::{Clock, ManualClock, Tasks, http};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::fake::{FakeDatabase, Instance, TIMEOUT};
use super::web::{JSON, OPS, open, request_json};

const NOW: i64 = 1_800_000_000;
const DAY: Duration = Duration::from_secs(86_400);
const NODE_INFO: &str = "GET /api/v1/node";

/// What the provider serves.
struct Published {
    discovery: Value,
    keys: Vec<Jwk>,
    key_requests: usize,
}

struct Fixture {
    instance: Instance,
    database: Arc<FakeDatabase>,
    issuer: String,
    key: EncodingKey,
    published: Arc<Mutex<Published>>,
    clock: ManualClock,
    _tasks: Tasks,
}

fn new_key(id: &str) -> (EncodingKey, Jwk) {
    let key = EncodingKey::from_ec_der(
        &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der(),
    );
    let mut public = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
    public.common.key_id = Some(id.to_owned());
    (key, public)
}

/// Applies `changes` to an object. `null` removes a member.
fn patched(mut object: Value, changes: Value) -> Value {
    let members = object.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, value| !value.is_null());
    object
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n")
}

impl Fixture {
    async fn start(configure: impl FnOnce(&mut OidcSettings)) -> Self {
        let listener = Listener::bind("provider", "127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.address());
        let (key, public) = new_key("1");
        let published = Arc::new(Mutex::new(Published {
            discovery: json!({ "issuer": issuer, "jwks_uri": format!("{issuer}/keys") }),
            keys: vec![public],
            key_requests: 0,
        }));
        let first = published.clone();
        let second = published.clone();
        let discovery = move || std::future::ready(Json(first.lock().unwrap().discovery.clone()));
        let keys = move || {
            let mut published = second.lock().unwrap();
            published.key_requests += 1;
            std::future::ready(Json(json!({ "keys": published.keys })))
        };
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(discovery))
            .route("/keys", get(keys));
        let tasks = Tasks::new("test");
        http::serve(listener, &tasks, router);

        let roles = [("admin", "ALL"), ("reader", "InvokeRpc.nodeInfo")];
        let role = |granted: &str| OidcRole { permissions: vec![granted.into()], accounts: None };
        let mut settings = OidcSettings {
            issuer: issuer.clone(),
            issuer_url: issuer.parse().unwrap(),
            ca_certificates: None,
            audience: Some("node".into()),
            require_access_token_type: true,
            user_claim: "sub".into(),
            roles_claim: vec!["groups".into()],
            roles: roles.map(|(name, granted)| (name.into(), role(granted))).into(),
            console: None,
        };
        configure(&mut settings);
        let (node_clock, clock) = Clock::manual(NOW * 1_000_000);
        let oidc = Oidc::start(settings, &node_clock, &tasks).unwrap();
        let listen = ListenOptions::new("127.0.0.1:0", None);
        let database = FakeDatabase::new();
        let instance = Instance::with_oidc(&database, listen, Some(oidc), node_clock);
        Self { instance, database, issuer, key, published, clock, _tasks: tasks }
    }

    /// Returns a token that is valid for two days, apart from the given changes.
    fn sign(&self, key: &EncodingKey, header: Value, claims: Value) -> String {
        let header = patched(json!({ "alg": "ES256", "typ": "at+jwt", "kid": "1" }), header);
        let valid = json!({
            "iss": self.issuer, "aud": "node", "sub": "ops", "groups": ["admin"],
            "exp": NOW + 2 * 86_400,
        });
        let header = serde_json::from_value(header).unwrap();
        jsonwebtoken::encode(&header, &patched(valid, claims), key).unwrap()
    }

    fn token(&self, claims: Value) -> String {
        self.sign(&self.key, json!({}), claims)
    }

    /// Returns the status and the body of a call.
    async fn call(&self, token: &str) -> String {
        let (status, body) = request_json(&self.instance, NODE_INFO, &bearer(token), "").await;
        format!("status {status} {}", body["error"]["message"])
    }
}

const ACCEPTED: &str = "status 200";

#[tokio::test]
async fn claims_are_validated() {
    let fixture = Fixture::start(|_| ()).await;
    for (claims, expected) in [
        (json!({}), ACCEPTED),
        (json!({ "aud": ["other", "node"] }), ACCEPTED),
        (json!({ "nbf": NOW + 60, "exp": 1e300 }), ACCEPTED),
        (json!({ "groups": "reader" }), ACCEPTED),
        (json!({ "iss": "https://other" }), "not from the issuer"),
        (json!({ "iss": null }), "not from the issuer"),
        (json!({ "aud": "node2" }), "not for the audience"),
        (json!({ "aud": null }), "not for the audience"),
        (json!({ "exp": NOW }), "401 \"the token has expired"),
        (json!({ "exp": null }), "no expiry time"),
        (json!({ "nbf": NOW + 61 }), "not valid yet"),
        (json!({ "sub": null }), "no valid user name"),
        (json!({ "sub": "a\nb" }), "no valid user name"),
        (json!({ "sub": "a".repeat(252) }), "no valid user name"),
        (json!({ "cnf": {} }), "bound to a client's key"),
        (json!({ "groups": ["ALL"] }), "has no role"),
        (json!({ "groups": "former admin" }), "has no role"),
        (json!({ "padding": "a".repeat(30_000) }), "exceeds"),
    ] {
        assert_contains(&fixture.call(&fixture.token(claims)).await, expected);
    }
}

#[tokio::test]
async fn forged_signatures_are_refused() {
    let fixture = Fixture::start(|_| ()).await;
    let valid = fixture.token(json!({}));
    let parts = Vec::from_iter(valid.split('.'));
    let encode = |text: &str| URL_SAFE_NO_PAD.encode(text);
    let (attacker, embedded) = new_key("1");
    let public = serde_json::to_vec(&fixture.published.lock().unwrap().keys[0]).unwrap();
    let hmac = EncodingKey::from_secret(&public).unwrap();
    let sign = |key, header| fixture.sign(key, header, json!({}));
    let algorithm = "asymmetric algorithm";
    let signature = "no valid signature";
    for (token, expected) in [
        (valid.clone(), ACCEPTED),
        (sign(&fixture.key, json!({ "kid": null })), ACCEPTED),
        ("opaque".to_owned(), algorithm),
        (format!("{}.{}.", encode(r#"{"alg":"none"}"#), parts[1]), algorithm),
        (sign(&hmac, json!({ "alg": "HS256" })), algorithm),
        (valid.replace(parts[0], &encode(r#"{"alg":"RS256"}"#)), signature),
        (valid.replace(parts[1], &encode("{}")), signature),
        (valid.replace(parts[2], ""), signature),
        (sign(&attacker, json!({ "jwk": embedded })), signature),
        (sign(&fixture.key, json!({ "typ": "JWT" })), "type at+jwt"),
    ] {
        assert_contains(&fixture.call(&token).await, expected);
    }
}

#[tokio::test]
async fn keys_for_other_purposes_are_refused() {
    let fixture = Fixture::start(|_| ()).await;
    assert_contains(&fixture.call(&fixture.token(json!({}))).await, ACCEPTED);
    let refused = "no valid signature";
    let cases = [
        ("2", json!({ "key_ops": ["verify"] }), ACCEPTED),
        ("3", json!({ "key_ops": ["deriveKey"] }), refused),
        ("4", json!({ "use": "enc" }), refused),
        ("5", json!({ "alg": "ES384" }), refused),
    ];
    let tokens = cases.map(|(id, purpose, expected)| {
        let (key, public) = new_key(id);
        let public = serde_json::from_value(patched(json!(public), purpose)).unwrap();
        fixture.published.lock().unwrap().keys.push(public);
        let token = fixture.sign(&key, json!({ "kid": id }), json!({}));
        (token, expected)
    });
    fixture.clock.advance(Duration::from_secs(5));
    for (token, expected) in tokens {
        assert_contains(&fixture.call(&token).await, expected);
    }
}

#[tokio::test]
async fn id_tokens_are_refused_even_if_the_type_is_optional() {
    let fixture = Fixture::start(|settings| settings.require_access_token_type = false).await;
    let refused = "not an access token";
    for (kind, claims, expected) in [
        ("JWT", json!({}), ACCEPTED),
        ("JWT", json!({ "nonce": "n" }), refused),
        ("JWT", json!({ "at_hash": "h" }), refused),
        ("JWT", json!({ "typ": "ID" }), refused),
        ("JWT", json!({ "token_use": "id" }), refused),
        ("logout+jwt", json!({}), refused),
    ] {
        let token = fixture.sign(&fixture.key, json!({ "typ": kind }), claims);
        assert_contains(&fixture.call(&token).await, expected);
    }
}

#[tokio::test]
async fn nested_roles_and_verified_email_addresses_are_mapped() {
    let fixture = Fixture::start(|settings| {
        settings.user_claim = "email".into();
        settings.roles_claim = vec!["realm".into(), "roles".into()];
    })
    .await;
    let mut claims = json!({ "email": "a@example.com", "realm": { "roles": ["reader"] } });
    assert_contains(&fixture.call(&fixture.token(claims.clone())).await, "not verified");
    claims["email_verified"] = true.into();
    let token = fixture.token(claims);
    assert_contains(&fixture.call(&token).await, ACCEPTED);
    let (_, body) = request_json(&fixture.instance, "GET /api/v1/flows", &bearer(&token), "").await;
    assert_contains(&body.to_string(), "'oidc:a@example.com' lacks the permission");
}

#[tokio::test]
async fn empty_list_of_accounts_limits_the_permissions_of_all_roles() {
    let customer = OidcRole { accounts: Some(Vec::new()), ..OidcRole::default() };
    let fixture = Fixture::start(|it| drop(it.roles.insert("customer".into(), customer))).await;
    let token = fixture.token(json!({ "groups": ["admin", "customer"] }));
    assert_contains(&fixture.call(&token).await, ACCEPTED);
    let (_, body) = request_json(&fixture.instance, "GET /api/v1/flows", &bearer(&token), "").await;
    assert_contains(&body.to_string(), "is limited to accounts");
}

#[tokio::test]
async fn oidc_user_does_not_own_the_flows_of_a_configured_user_with_its_name() {
    let fixture = Fixture::start(|_| ()).await;
    let instance = &fixture.instance;
    let start = r#"{"flow":"test.Hold","clientId":"a"}"#;
    request_json(instance, "POST /api/v1/flows", &format!("{OPS}{JSON}"), start).await;
    for (user, expected) in [(OPS, 200), (&bearer(&fixture.token(json!({}))), 404)] {
        let (status, body) = request_json(instance, "GET /api/v1/client-ids/a", user, "").await;
        assert_eq!(status, expected, "{body}");
    }
}

#[tokio::test]
async fn stream_ends_when_its_token_expires() {
    let fixture = Fixture::start(|_| ()).await;
    let user = bearer(&fixture.token(json!({ "exp": NOW + 10 })));
    let head = format!("GET /api/v1/vault/updates HTTP/1.1\r\n{user}Accept: text/event-stream\r\n");
    let mut stream = open(&fixture.instance, &head, b"").await;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    fixture.clock.advance(Duration::from_secs(10));
    let mut events = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut events)).await.unwrap().unwrap();
    assert_contains(&events, "the token has expired");
}

#[tokio::test]
async fn long_poll_ends_when_its_token_expires() {
    let fixture = Fixture::start(|_| ()).await;
    let user = bearer(&fixture.token(json!({ "exp": NOW + 10 })));
    let line = "GET /api/v1/vault/updates?waitMillis=10000";
    let ((_, body), ()) = tokio::join!(request_json(&fixture.instance, line, &user, ""), async {
        until("the request waits", async || fixture.database.has_waiter()).await;
        fixture.clock.advance(Duration::from_secs(10));
    });
    assert_contains(&body.to_string(), "the token has expired");
}

#[tokio::test]
async fn unknown_keys_cause_one_rate_limited_refresh() {
    let fixture = Fixture::start(|_| ()).await;
    assert_contains(&fixture.call(&fixture.token(json!({}))).await, ACCEPTED);
    let (key, public) = new_key("2");
    fixture.published.lock().unwrap().keys = vec![public];
    let rotated = fixture.sign(&key, json!({ "kid": "2" }), json!({}));
    let mut calls = join_all((0..10).map(|_| fixture.call(&rotated)));
    assert!(timeout(Duration::from_millis(100), &mut calls).await.is_err());
    assert_eq!(fixture.published.lock().unwrap().key_requests, 1);
    fixture.clock.advance(Duration::from_secs(5));
    for outcome in calls.await {
        assert_contains(&outcome, ACCEPTED);
    }
    assert_eq!(fixture.published.lock().unwrap().key_requests, 2);
}

#[tokio::test]
async fn withdrawn_key_is_refused_after_the_refresh_interval() {
    let fixture = Fixture::start(|_| ()).await;
    let token = fixture.token(json!({}));
    assert_contains(&fixture.call(&token).await, ACCEPTED);
    fixture.published.lock().unwrap().keys = vec![new_key("1").1];
    fixture.clock.advance(Duration::from_secs(300));
    let is_refused = async || fixture.call(&token).await.contains("no valid signature");
    until("the key is refused", is_refused).await;
}

#[tokio::test]
async fn cached_keys_outlast_a_failing_discovery_for_a_day() {
    let fixture = Fixture::start(|_| ()).await;
    let token = fixture.token(json!({}));
    assert_contains(&fixture.call(&token).await, ACCEPTED);
    fixture.published.lock().unwrap().discovery["issuer"] = "https://other".into();
    fixture.clock.advance(DAY / 2);
    let unknown = fixture.sign(&fixture.key, json!({ "kid": "2" }), json!({}));
    assert_contains(&fixture.call(&unknown).await, "provider is unavailable");
    assert_contains(&fixture.call(&token).await, ACCEPTED);
    fixture.clock.advance(DAY / 2);
    assert_contains(&fixture.call(&token).await, "status 503");
    assert_eq!(request_json(&fixture.instance, NODE_INFO, OPS, "").await.0, 200);
}

//! The input from an OpenID Connect provider and its users.
//!
//! `b` takes an `authorization` header, which must never be accepted because no seed has the
//! provider's signature. For `a` (access token) and `i` (ID token), the parts are a JWT's header and
//! claims, which the target signs. `d` takes a discovery document, and `k` a key set.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_node_api::{Oidc, OidcClient, OidcRole, OidcSettings, fuzzing};
use quorate_runtime::Secret;
use quorate_runtime::http_client::HttpClient;
use serde_json::{Value, json};

use crate::support::{NOW, block_on, clock, input, key, parts};

pub(super) const ISSUER: &str = "https://provider.example.com";
const NONCE: &str = "nonce";
/// The seeds of the provider's key, and of a key that is in no key set.
const PROVIDER_KEY: u8 = 20;
const FOREIGN_KEY: u8 = 21;

pub(super) static OIDC: LazyLock<Arc<Oidc>> =
    LazyLock::new(|| provider(&document(), &key_set()).unwrap());

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'b', header @ ..] => {
            let result = block_on(fuzzing::bearer_user(&OIDC, header))?;
            assert!(result.is_err(), "a forged token was accepted");
        }
        [kind @ (b'a' | b'i'), rest @ ..] => {
            let [header, claims] = parts(rest)[..] else {
                return None;
            };
            let token = sign(header, claims, PROVIDER_KEY);
            let bearer = format!("Bearer {token}");
            let as_bearer = block_on(fuzzing::bearer_user(&OIDC, bearer.as_bytes()))?;
            let as_id_token = block_on(fuzzing::id_token_user(&OIDC, &token, NONCE));
            assert!(as_bearer.is_err() || as_id_token.is_err(), "a token is of both kinds");
            let user = if *kind == b'a' { as_bearer } else { as_id_token }.ok()?;
            let claims: Value = serde_json::from_slice(claims).unwrap();
            assert_eq!(claims["iss"], ISSUER);
            assert!(claims["exp"].as_f64().unwrap() > NOW.0 as f64);
            assert_eq!(user, format!("oidc:{}", claims["sub"].as_str().unwrap()));
            assert!(!user.contains(char::is_control));
        }
        [b'd', document @ ..] => {
            let oidc = provider(document, &key_set())?;
            for url in block_on(fuzzing::provider_pages(&oidc)) {
                assert!(url.starts_with("https://"), "{url}");
            }
        }
        [b'k', key_set @ ..] => check_key_set(key_set)?,
        _ => return None,
    }
    Some(())
}

/// Tries each key with signatures of the right length, and checks that none is valid.
fn check_key_set(key_set: &[u8]) -> Option<()> {
    let oidc = provider(&document(), key_set)?;
    let claims = URL_SAFE_NO_PAD.encode(access_claims().to_string());
    for (algorithm, bytes) in
        [("RS256", 256), ("PS384", 256), ("ES256", 64), ("ES384", 96), ("EdDSA", 64)]
    {
        let header = URL_SAFE_NO_PAD.encode(json!({ "alg": algorithm }).to_string());
        let signature = URL_SAFE_NO_PAD.encode(vec![7; bytes]);
        let bearer = format!("Bearer {header}.{claims}.{signature}");
        let result = block_on(fuzzing::bearer_user(&oidc, bearer.as_bytes()));
        assert!(result.unwrap().is_err(), "a forged token was accepted");
    }
    Some(())
}

fn provider(document: &[u8], key_set: &[u8]) -> Option<Arc<Oidc>> {
    static HTTP: LazyLock<HttpClient> =
        LazyLock::new(|| HttpClient::new(Duration::from_secs(1), None).unwrap());
    let settings = OidcSettings {
        issuer: ISSUER.to_owned(),
        issuer_url: ISSUER.parse().unwrap(),
        ca_certificates: None,
        audience: Some("node".to_owned()),
        require_access_token_type: false,
        user_claim: "sub".to_owned(),
        roles_claim: vec!["realm".to_owned(), "roles".to_owned()],
        roles: [(
            "admin".to_owned(),
            OidcRole { permissions: vec!["ALL".to_owned()], accounts: None },
        )]
        .into(),
        console: Some(OidcClient {
            id: "console".to_owned(),
            secret: Secret::new("secret"),
            redirect_urls: vec!["https://node/console/oidc-callback".parse().unwrap()],
            scopes: Vec::new(),
            session_lifetime: Duration::from_hours(1),
        }),
    };
    fuzzing::oidc(settings, &HTTP, &clock(), document, key_set)
}

fn sign(header: &[u8], claims: &[u8], key_seed: u8) -> String {
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    let signature = key(key_seed).sign(message.as_bytes());
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature.as_bytes()))
}

fn document() -> Vec<u8> {
    let document = json!({
        "issuer": ISSUER,
        "jwks_uri": format!("{ISSUER}/keys"),
        "authorization_endpoint": format!("{ISSUER}/login?tenant=1"),
        "token_endpoint": format!("{ISSUER}/token"),
        "end_session_endpoint": format!("{ISSUER}/logout"),
        "token_endpoint_auth_methods_supported": ["client_secret_basic"],
    });
    document.to_string().into_bytes()
}

fn key_set() -> Vec<u8> {
    let encoded = key(PROVIDER_KEY).public().to_spki_der();
    let x = URL_SAFE_NO_PAD.encode(&encoded[encoded.len() - 32..]);
    let modulus = URL_SAFE_NO_PAD.encode([0xc1; 256]);
    let keys = json!({ "keys": [
        { "kty": "OKP", "crv": "Ed25519", "kid": "one", "alg": "EdDSA", "use": "sig", "x": x },
        { "kty": "EC", "crv": "P-256", "key_ops": ["verify"], "x": x, "y": x },
        { "kty": "RSA", "n": modulus, "e": "AQAB" },
        { "kty": "oct", "k": x },
    ]});
    keys.to_string().into_bytes()
}

fn access_claims() -> Value {
    json!({
        "iss": ISSUER,
        "aud": ["node"],
        "sub": "alice",
        "nbf": NOW.0,
        "exp": NOW.0 + 60,
        "realm": { "roles": ["admin"] },
    })
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let header = |kind| json!({ "alg": "EdDSA", "kid": "one", "typ": kind }).to_string();
    let access = access_claims().to_string();
    let mut id = access_claims();
    id["aud"] = "console".into();
    id["azp"] = "console".into();
    id["nonce"] = NONCE.into();
    let forged = sign(header("at+jwt").as_bytes(), access.as_bytes(), FOREIGN_KEY);
    vec![
        input(b'b', &[format!("Bearer {forged}")]),
        input(b'a', &[&header("at+jwt"), &access]),
        input(b'a', &[&header("JWT"), &access]),
        input(b'i', &[header("JWT"), id.to_string()]),
        input(b'd', &[document()]),
        input(b'k', &[key_set()]),
    ]
}

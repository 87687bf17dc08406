//! Validates JWTs according to RFC 8725. This module does no I/O, and its errors never quote a token.

use std::fmt::Display;
use std::time::Duration;

use jsonwebtoken::jwk::{Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use quorate_ledger::Timestamp;
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use serde_json::Value;

const MAX_TOKEN_BYTES: usize = 32 * 1024;
/// How far the provider's clock may be ahead. Expiry has no such tolerance.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Returns the error for a refused token. `reason` continues the words "the token".
pub(super) fn invalid(reason: impl Display) -> RpcError {
    RpcError::new(ErrorCode::Unauthenticated, format!("the token {reason}"))
}

/// Returns whether a claim is the string `expected`, or a list that contains it.
pub(super) fn contains(claim: &Value, expected: &str) -> bool {
    match claim {
        Value::Array(items) => items.iter().any(|item| item == expected),
        single => single == expected,
    }
}

/// Returns the unverified header of a token that has an asymmetric algorithm.
pub(super) fn parse_header(text: &str) -> RpcResult<Header> {
    if text.len() > MAX_TOKEN_BYTES {
        return Err(invalid(format!("exceeds {MAX_TOKEN_BYTES} bytes")));
    }
    match jsonwebtoken::decode_header(text) {
        Ok(header) if header.alg.family() != AlgorithmFamily::Hmac => Ok(header),
        _ => Err(invalid("is not a JWT with a supported asymmetric algorithm")
            .with_remedy("configure the provider to issue JWTs, for example with RS256 or ES256")),
    }
}

/// A token whose signature, issuer, audience and validity period have been verified.
pub(super) struct Token {
    header: Header,
    pub(super) claims: Value,
    pub(super) expires_at: Timestamp,
}

impl Token {
    /// Verifies `text`, whose header is from [`parse_header`]. Keys and URLs in the header are
    /// ignored.
    pub(super) fn verify(
        text: &str,
        header: Header,
        keys: &[Jwk],
        issuer: &str,
        audience: &str,
        now: Timestamp,
    ) -> RpcResult<Self> {
        let claims = signed_claims(text, &header, keys)
            .ok_or_else(|| invalid("has no valid signature from a key of the provider"))?;
        if claims["iss"] != issuer {
            return Err(invalid(format!("is not from the issuer {issuer}")));
        }
        if !contains(&claims["aud"], audience) {
            return Err(invalid(format!("is not for the audience {audience}")));
        }
        let time = |claim: &Value| Some(Timestamp::from_seconds(claim.as_f64()? as i64));
        let expires_at = time(&claims["exp"]).ok_or_else(|| invalid("has no expiry time"))?;
        if expires_at <= now {
            return Err(invalid("has expired").with_remedy("request a new token"));
        }
        if let Some(start) = claims.get("nbf")
            && time(start).is_none_or(|start| start > now + MAX_CLOCK_SKEW)
        {
            return Err(invalid("is not valid yet").with_remedy("check the node's clock"));
        }
        Ok(Self { header, claims, expires_at })
    }

    /// Refuses every kind of token other than a bearer access token.
    pub(super) fn require_access_token(
        &self,
        require_type: bool,
        console_client: Option<&str>,
    ) -> RpcResult<()> {
        let claims = &self.claims;
        if claims.get("cnf").is_some() {
            return Err(invalid("is bound to a client's key, which is not supported"));
        }
        if self.has_type("at+jwt") {
            return Ok(());
        }
        // Keycloak sets `typ`, and Amazon Cognito sets `token_use`.
        let is_other_kind = !self.has_type("jwt")
            || ["nonce", "at_hash", "c_hash"].iter().any(|name| claims.get(name).is_some())
            || claims["typ"] == "ID"
            || claims["token_use"] == "id"
            || console_client.is_some_and(|client| contains(&claims["aud"], client));
        if is_other_kind {
            return Err(invalid("is not an access token").with_remedy("do not send the ID token"));
        }
        if require_type {
            return Err(invalid("does not have the type at+jwt").with_remedy(
                "enable RFC 9068 at the provider, or set oidc.requireAccessTokenType = false",
            ));
        }
        Ok(())
    }

    /// Applies the remaining checks of OpenID Connect Core 1.0, section 3.1.3.7.
    pub(super) fn require_id_token(&self, client: &str, nonce: &str) -> RpcResult<()> {
        let is_for_client = match self.claims.get("azp") {
            Some(party) => party == client,
            None => self.claims["aud"].as_array().is_none_or(|all| all.len() == 1),
        };
        if !is_for_client || self.has_type("at+jwt") {
            return Err(invalid("is not an ID token for the console"));
        }
        if self.claims["nonce"] != nonce {
            return Err(invalid("does not have the nonce of this login"));
        }
        Ok(())
    }

    fn has_type(&self, expected: &str) -> bool {
        let actual = self.header.typ.as_deref().unwrap_or("jwt").to_ascii_lowercase();
        actual.strip_prefix("application/").unwrap_or(&actual) == expected
    }
}

fn signed_claims(text: &str, header: &Header, keys: &[Jwk]) -> Option<Value> {
    // The caller checks the claims, because the library cannot use the node's clock.
    let mut signature_only = Validation::new(header.alg);
    signature_only.required_spec_claims.clear();
    signature_only.validate_exp = false;
    signature_only.validate_aud = false;
    let is_for_signatures = |it: &_| matches!(it, KeyOperations::Sign | KeyOperations::Verify);
    let is_candidate = |Jwk { common, .. }: &&Jwk| {
        (header.kid.is_none() || header.kid == common.key_id)
            && matches!(common.public_key_use, None | Some(PublicKeyUse::Signature))
            && common.key_operations.as_ref().is_none_or(|all| all.iter().any(is_for_signatures))
            && common.key_algorithm.as_ref().is_none_or(|algorithm| *algorithm == header.alg.into())
    };
    keys.iter()
        .filter(is_candidate)
        .filter_map(|key| DecodingKey::from_jwk(key).ok())
        .filter(|key| key.family() == header.alg.family())
        .find_map(|key| jsonwebtoken::decode(text, &key, &signature_only).ok())
        .map(|token| token.claims)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_for_the_console_and_the_api_are_not_interchangeable() {
        let token = |kind: &str, claims| Token {
            header: serde_json::from_value(json!({ "alg": "ES256", "typ": kind })).unwrap(),
            claims,
            expires_at: Timestamp::from_seconds(0),
        };
        let both = ["console", "node"];
        for (kind, mut claims, is_id_token) in [
            ("JWT", json!({ "aud": "console" }), true),
            ("JWT", json!({ "aud": both, "azp": "console" }), true),
            ("JWT", json!({ "aud": both, "azp": "other" }), false),
            ("JWT", json!({ "aud": both }), false),
            ("at+jwt", json!({ "aud": "console" }), false),
        ] {
            let as_bearer =
                token(kind, claims.clone()).require_access_token(false, Some("console"));
            assert_eq!(as_bearer.is_ok(), kind == "at+jwt", "{claims}");
            claims["nonce"] = "n".into();
            let token = token(kind, claims);
            let accepted = ["n", "other"].map(|it| token.require_id_token("console", it).is_ok());
            assert_eq!(accepted, [is_id_token, false], "{}", token.claims);
        }
    }
}

//! SASL/OAUTHBEARER (RFC 7628, KIP-768) with signed JSON Web Tokens (RFC 7519). The signature is verified
//! before any claim is read.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::jwks::KeySet;
use super::scope_claims::{ScopeClaims, ScopeRules};

/// The error for a token that no cached key verifies. Refreshing the keys may resolve it.
pub const UNKNOWN_KEY: &str = "token signature does not match any known key";

/// The reason for which a token is rejected. It is meant for the log, not for the client.
pub type Rejection = Cow<'static, str>;

/// Validates tokens against the expected issuer, audience and validity period.
pub struct TokenValidator {
    /// The configured issuer. Without it, that of the [`KeySet`] applies, if it has one.
    pub(super) issuer: Option<String>,
    /// The accepted audiences, of which a token must name one. If this is empty, a token must name none,
    /// because it would be meant for another service. `None` accepts any audience.
    pub(super) audiences: Option<Vec<String>>,
    /// The claims that can name the user, in order of preference.
    pub(super) user_claims: Vec<String>,
    /// The accepted signature algorithms. If this is empty, all supported ones are accepted.
    pub(super) algorithms: Vec<String>,
    pub(super) skew_seconds: u32,
    /// `None` if a token only names its user.
    pub(super) scopes: Option<ScopeRules>,
}

/// The contents of a token that has passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidToken {
    /// The user name.
    pub user: String,
    /// The time until the token expires.
    pub lifetime: Duration,
    /// The scopes, if the listener takes permissions from them.
    pub scopes: Option<ScopeClaims>,
}

impl TokenValidator {
    /// Validates a client's OAUTHBEARER message. The error is the reason for rejecting it.
    pub fn validate(&self, message: &[u8], keys: &KeySet, now_ms: i64) -> Result<ValidToken, Rejection> {
        let (authzid, token) = parse(message).ok_or("invalid OAUTHBEARER message")?;
        let claims = verified_claims(token, keys, &self.algorithms)?;
        let issuer = claims["iss"].as_str().unwrap_or_default();
        // RabbitMQ's `auth_oauth2.issuer` means the same with and without a final slash.
        if let Some(expected) = self.issuer.as_ref().or(keys.issuer.as_ref())
            && issuer.trim_end_matches('/') != expected.trim_end_matches('/')
        {
            return Err(format!(
                "token issuer (iss) '{issuer:.100}' is not '{expected:.100}'; see sasl.oauthbearer.expected.issuer"
            )
            .into());
        }
        let token_audiences =
            claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        let has_audience = |accepted: &Vec<String>| {
            accepted.iter().any(|accepted| token_audiences.iter().any(|audience| audience == accepted))
                || accepted.is_empty() && claims["aud"].is_null()
        };
        if !self.audiences.as_ref().is_none_or(has_audience) {
            return Err("token audience (aud) does not match sasl.oauthbearer.expected.audience".into());
        }
        let (now, skew) = (now_ms as f64 / 1000.0, f64::from(self.skew_seconds));
        if !claims["nbf"].is_null() && claims["nbf"].as_f64().is_none_or(|not_before| not_before > now + skew)
        {
            return Err("token is not yet valid (nbf); check for clock skew".into());
        }
        let lifetime = claims["exp"].as_f64().ok_or("token has no expiration time (exp)")? - now;
        if lifetime + skew <= 0.0 {
            return Err("token has expired".into());
        }
        let user = (self.user_claims.iter())
            .find_map(|name| claims[name].as_str())
            .ok_or("token lacks the claim named by sasl.oauthbearer.sub.claim.name")?;
        // The name can become an MQTT client ID, in which NUL marks a retired session.
        if user.contains('\0') {
            return Err("token's user name contains a NUL character".into());
        }
        if authzid.is_some_and(|other| other != user) {
            return Err("authorization ID does not match the token's user".into());
        }
        let lifetime = if lifetime >= 1.0 { lifetime } else { lifetime + skew };
        Ok(ValidToken {
            user: user.to_owned(),
            lifetime: Duration::from_secs_f64(lifetime.min(f64::from(i32::MAX))),
            scopes: self.scopes.as_ref().map(|rules| rules.extract(&claims)),
        })
    }
}

/// Extracts the authorization ID and the token from a client message. Extensions (KIP-342) are ignored.
fn parse(message: &[u8]) -> Option<(Option<&str>, &str)> {
    let text = std::str::from_utf8(message).ok()?.strip_prefix("n,")?.strip_suffix("\x01\x01")?;
    let (authzid, pairs) = text.split_once(",\x01")?;
    let authzid = if authzid.is_empty() { None } else { Some(authzid.strip_prefix("a=")?) };
    let (scheme, token) = pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((authzid, token.trim()))
}

fn verified_claims(token: &str, keys: &KeySet, algorithms: &[String]) -> Result<Value, &'static str> {
    let malformed = "token is not a signed JWT";
    let bytes = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| malformed);
    let json = |part| serde_json::from_slice::<Value>(&bytes(part)?).map_err(|_| malformed);
    let (signed, signature) = token.rsplit_once('.').ok_or(malformed)?;
    let (header, claims) = signed.split_once('.').ok_or(malformed)?;
    let header = json(header)?;
    if !header["crit"].is_null() || signature.is_empty() {
        return Err(malformed);
    }
    if !algorithms.is_empty() && !algorithms.iter().any(|accepted| header["alg"] == *accepted) {
        return Err("token algorithm (alg) is not in amqp.jwt.algorithms");
    }
    let is_valid = keys.verifies(&header, signed.as_bytes(), &bytes(signature)?);
    if is_valid { json(claims) } else { Err(UNKNOWN_KEY) }
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    /// Validates a good token with one field overridden in both its header and its claims. `seed` selects the
    /// signing key; the trusted key has seed 1.
    fn validate_with(name: &str, value: Value, seed: u8) -> Result<(String, Duration), Rejection> {
        let pair = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": URL_SAFE_NO_PAD.encode(pair(1).public_key())});
        let keys = KeySet::parse(json!({"keys": [7, key]}).to_string().as_bytes()).unwrap();
        let parts =
            [json!({"alg": "EdDSA", "kid": "k"}), json!({"iss": "i", "aud": "a", "sub": "ann", "exp": 1060})];
        let encode = |mut part: Value| {
            part[name] = value.clone();
            URL_SAFE_NO_PAD.encode(part.to_string())
        };
        let signed = parts.map(encode).join(".");
        let signature = URL_SAFE_NO_PAD.encode(pair(seed).sign(signed.as_bytes()));
        let validator = TokenValidator {
            issuer: Some("i".into()),
            audiences: Some(vec!["a".into()]),
            user_claims: vec!["sub".into()],
            algorithms: Vec::new(),
            skew_seconds: 30,
            scopes: None,
        };
        validator
            .validate(
                format!("n,a=ann,\x01auth=Bearer {signed}.{signature}\x01x=y\x01\x01").as_bytes(),
                &keys,
                1_000_000,
            )
            .map(|token| (token.user, token.lifetime))
    }

    #[test]
    fn token_is_valid_until_it_expires() {
        let cases = [
            ("aud", json!(["b", "a"]), 60),
            ("iss", json!("i/"), 60),
            ("kid", Value::Null, 60),
            ("nbf", json!(1029), 60),
            ("exp", json!(990), 20),
            ("exp", json!(1e300), i32::MAX as u64),
        ];
        for (name, value, seconds) in cases {
            assert_eq!(
                validate_with(name, value, 1),
                Ok(("ann".into(), Duration::from_secs(seconds))),
                "{name}"
            );
        }
    }

    #[test]
    fn token_with_invalid_field_or_unknown_key_is_rejected() {
        let wrong = json!({
            "alg": ["none", "HS256", "ES256", null], "kid": ["other"], "crit": [["b64"]], "iss": ["j", "i/j", null, ["i"]],
            "aud": ["b", null, []], "exp": [970, null, "9999"], "nbf": [1031, "0"], "sub": [null, 7, "bob"],
        });
        for (name, values) in wrong.as_object().unwrap() {
            for value in values.as_array().unwrap() {
                assert!(validate_with(name, value.clone(), 1).is_err(), "{name}: {value}");
            }
        }
        assert!(validate_with("x", Value::Null, 2).unwrap_err().contains("signature"));
        assert!(validate_with("sub", json!("ann\0x"), 1).unwrap_err().contains("NUL"));
    }
}

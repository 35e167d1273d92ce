//! SASL/OAUTHBEARER (RFC 7628, KIP-768) with signed JSON Web Tokens (RFC 7519). No claim is looked at before the signature holds.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::key_set::KeySet;

/// Why a token is refused that newer keys may have signed.
pub const UNKNOWN_KEY: &str = "the signature of its token is of no key that is known";

/// What a token must say.
pub struct Expected {
    pub(super) issuer: Option<String>,
    /// One of these. Where there are none it must name none: it was made for somebody else.
    pub(super) audiences: Vec<String>,
    pub(super) user_claim: String,
    pub(super) skew_seconds: u32,
}

impl Expected {
    /// The user of a client's message, and for how long his token holds yet; else why it is refused.
    pub fn check(
        &self,
        message: &[u8],
        keys: &KeySet,
        now_ms: i64,
    ) -> Result<(String, Duration), &'static str> {
        let (acts_as, token) = parse(message).ok_or("its message is not one of OAUTHBEARER")?;
        let claims = claims(token, keys)?;
        if self.issuer.as_ref().is_some_and(|issuer| claims["iss"] != *issuer) {
            return Err("its token is not of sasl.oauthbearer.expected.issuer");
        }
        let named = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        let is_named = self.audiences.iter().any(|own| named.iter().any(|each| each == own));
        if !(is_named || self.audiences.is_empty() && claims["aud"].is_null()) {
            return Err("its token is not for sasl.oauthbearer.expected.audience");
        }
        let (now, skew) = (now_ms as f64 / 1000.0, f64::from(self.skew_seconds));
        if !claims["nbf"].is_null() && claims["nbf"].as_f64().is_none_or(|begins| begins > now + skew) {
            return Err("its token does not hold yet");
        }
        let left = claims["exp"].as_f64().ok_or("its token does not say when it expires")? - now;
        if left + skew <= 0.0 {
            return Err("its token has expired");
        }
        let user = claims[&self.user_claim]
            .as_str()
            .ok_or("its token lacks the claim sasl.oauthbearer.sub.claim.name")?;
        if acts_as.is_some_and(|other| other != user) {
            return Err("it wants to act as another than its token names");
        }
        let left = if left >= 1.0 { left } else { left + skew };
        Ok((user.to_owned(), Duration::from_secs_f64(left.min(f64::from(i32::MAX)))))
    }
}

/// As whom the client acts, and its token. Extensions (KIP-342) are passed over.
fn parse(message: &[u8]) -> Option<(Option<&str>, &str)> {
    let text = std::str::from_utf8(message).ok()?.strip_prefix("n,")?.strip_suffix("\x01\x01")?;
    let (acts_as, pairs) = text.split_once(",\x01")?;
    let acts_as = if acts_as.is_empty() { None } else { Some(acts_as.strip_prefix("a=")?) };
    let (scheme, token) = pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((acts_as, token.trim()))
}

fn claims(token: &str, keys: &KeySet) -> Result<Value, &'static str> {
    let malformed = "its token is no signed JWT";
    let bytes = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| malformed);
    let json = |part| serde_json::from_slice::<Value>(&bytes(part)?).map_err(|_| malformed);
    let (signed, signature) = token.rsplit_once('.').ok_or(malformed)?;
    let (header, claims) = signed.split_once('.').ok_or(malformed)?;
    let header = json(header)?;
    if !header["crit"].is_null() || signature.is_empty() {
        return Err(malformed);
    }
    let holds = keys.has_signed(&header, signed.as_bytes(), &bytes(signature)?);
    if holds { json(claims) } else { Err(UNKNOWN_KEY) }
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    /// Of a good token with one field changed, in its header and its claims, signed by the key of this seed; the known one has 1.
    fn verdict((name, value): (&str, Value), seed: u8) -> Result<(String, Duration), &'static str> {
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
        let expected = Expected {
            issuer: Some("i".into()),
            audiences: vec!["a".into()],
            user_claim: "sub".into(),
            skew_seconds: 30,
        };
        expected.check(
            format!("n,a=ann,\x01auth=Bearer {signed}.{signature}\x01x=y\x01\x01").as_bytes(),
            &keys,
            1_000_000,
        )
    }

    #[test]
    fn a_token_holds_until_it_expires() {
        let all = [
            ("aud", json!(["b", "a"]), 60),
            ("kid", Value::Null, 60),
            ("nbf", json!(1029), 60),
            ("exp", json!(990), 20),
            ("exp", json!(1e300), i32::MAX as u64),
        ];
        for (name, value, seconds) in all {
            assert_eq!(verdict((name, value), 1), Ok(("ann".into(), Duration::from_secs(seconds))), "{name}");
        }
    }

    #[test]
    fn one_wrong_field_or_another_key_refuses_it() {
        let wrong = json!({
            "alg": ["none", "HS256", "ES256", null], "kid": ["other"], "crit": [["b64"]], "iss": ["j", null, ["i"]],
            "aud": ["b", null, []], "exp": [970, null, "9999"], "nbf": [1031, "0"], "sub": [null, 7, "bob"],
        });
        for (name, values) in wrong.as_object().unwrap() {
            for value in values.as_array().unwrap() {
                assert!(verdict((name, value.clone()), 1).is_err(), "{name}: {value}");
            }
        }
        assert!(verdict(("x", Value::Null), 2).unwrap_err().contains("signature"));
    }
}

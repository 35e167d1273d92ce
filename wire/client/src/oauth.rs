//! Obtains the tokens for OAUTHBEARER from a token endpoint or a file, with the settings of Kafka's Java client
//! (KIP-768, KIP-1139).
//!
//! There is no background refresh. A broker ends a session when its token expires, so every connection
//! re-authenticates in time, and the first one to do so fetches the next token for all.

mod cache;
mod endpoint;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use wire_tls::keystore;

use self::cache::TokenCache;
use self::endpoint::Endpoint;
use crate::sasl::{Credentials, Mechanism};

pub(crate) const ENDPOINT_URL: &str = "sasl.oauthbearer.token.endpoint.url";

type Settings = BTreeMap<String, String>;

/// The origin of a client's tokens, and its current token. Sources with the same settings are equal.
pub struct TokenSource {
    origin: Origin,
    extensions: Vec<(String, String)>,
    /// Locked during a request, so that concurrent logins share its result.
    cache: Mutex<TokenCache>,
    has_login_failed: AtomicBool,
}

#[derive(PartialEq)]
enum Origin {
    /// A file that another program keeps current. It is read for every login.
    File(PathBuf),
    Endpoint(Endpoint),
}

impl TokenSource {
    /// Validates the client's `properties` and the `options` of its login module, without any I/O.
    pub(crate) fn new(url: &str, properties: &Settings, options: &Settings) -> Result<Self, String> {
        let origin = match url.strip_prefix("file:") {
            Some(path) => Origin::File(path.into()),
            None => Origin::Endpoint(Endpoint::new(url, properties, options)?),
        };
        let mut extensions = Vec::new();
        for (option, value) in options {
            let Some(name) = option.strip_prefix("extension_") else { continue };
            let is_name = !matches!(name, "" | "auth") && name.bytes().all(|byte| byte.is_ascii_alphabetic());
            if !is_name || value.contains(char::is_control) {
                return Err(format!("sasl.jaas.config: {option} is not a valid SASL extension"));
            }
            extensions.push((name.to_owned(), value.clone()));
        }
        Ok(Self { origin, extensions, cache: Mutex::default(), has_login_failed: AtomicBool::new(false) })
    }

    /// Returns credentials with a current token. This call can block for seconds.
    ///
    /// # Errors
    /// The message contains no secret, no URL, and nothing of the token file's content.
    pub fn credentials(&self) -> Result<Credentials, String> {
        let (user, token) = match &self.origin {
            Origin::File(path) => {
                let token = keystore::read_text(path).and_then(|text| parse_token(&text));
                ("the token's user", token)
            }
            Origin::Endpoint(endpoint) => {
                let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
                if self.has_login_failed.swap(false, Ordering::Relaxed) {
                    cache.refresh_soon();
                }
                if cache.is_due(Instant::now()) {
                    let fetched = endpoint.fetch();
                    cache.record(fetched, Instant::now());
                }
                (endpoint.client_id.as_str(), cache.token(Instant::now()))
            }
        };
        let token = token.map_err(|reason| format!("cannot get a token from {ENDPOINT_URL}: {reason}"))?;
        let mut credentials = Credentials::new(Mechanism::OAuthBearer, user, &token);
        credentials.extensions.clone_from(&self.extensions);
        Ok(credentials)
    }

    pub(crate) fn report_failure(&self) {
        self.has_login_failed.store(true, Ordering::Relaxed);
    }
}

impl PartialEq for TokenSource {
    fn eq(&self, other: &Self) -> bool {
        self.origin == other.origin && self.extensions == other.extensions
    }
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenSource").finish_non_exhaustive()
    }
}

/// Accepts only the characters of a bearer token (RFC 6750), so that a file such as a private key is never sent.
fn parse_token(text: &str) -> Result<String, String> {
    let token = text.trim();
    if token.is_empty()
        || !token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte))
    {
        return Err("the content is not a bearer token".to_owned());
    }
    Ok(token.to_owned())
}

//! Requests a token with the client credentials grant (RFC 6749, section 4.4).

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use ureq::Agent;
use ureq::http::Uri;
use wire_tls::explain::explain_io_error;
use wire_tls::keystore::{self, Keystore};
use wire_tls::{https, trust};

use super::{ENDPOINT_URL, Settings, parse_token};
use crate::limits::{LIFETIME_MAX, TOKEN_LIFETIME_DEFAULT, TOKEN_RESPONSE_BYTES_MAX, TOKEN_TIMEOUT};

const TRUSTSTORE: &str = "ssl.truststore.location";
const TRUSTSTORE_PASSWORD: &str = "ssl.truststore.password";
/// The TLS options that a login module may have. The type is detected from the content, and the protocol negotiated.
const TLS_OPTIONS: [&str; 4] = [TRUSTSTORE, TRUSTSTORE_PASSWORD, "ssl.truststore.type", "ssl.protocol"];
/// The standard error codes. Nothing else of a response's body is reported, because it can quote the request.
const ERROR_CODES: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// A token endpoint and the request for it.
#[derive(PartialEq)]
pub(super) struct Endpoint {
    url: String,
    pub(super) client_id: String,
    authorization: String,
    scope: Option<String>,
    truststore: Option<String>,
    truststore_password: Option<String>,
}

impl Endpoint {
    /// Reads the settings. As in Kafka, a property overrides the corresponding option of the login module.
    pub(super) fn new(url: &str, properties: &Settings, options: &Settings) -> Result<Self, String> {
        let has_scheme = url.starts_with("https://") || url.starts_with("http://");
        if !has_scheme || url.contains('@') || url.parse::<Uri>().is_err() {
            return Err(format!("{ENDPOINT_URL} must be an https, http or file URL without credentials"));
        }
        if let Some(name) =
            options.keys().find(|name| name.starts_with("ssl.") && !TLS_OPTIONS.contains(&name.as_str()))
        {
            return Err(format!(
                "sasl.jaas.config: {name} is not supported; only {TRUSTSTORE} and its password are"
            ));
        }
        let property = |name: &str| properties.get(&format!("sasl.oauthbearer.{name}"));
        let setting = |name: &str, option: &str| {
            let value = property(name).or(options.get(option)).filter(|value| !value.is_empty());
            value
                .cloned()
                .ok_or_else(|| format!("set sasl.oauthbearer.{name}, or {option} in sasl.jaas.config"))
        };
        let client_id = setting("client.credentials.client.id", "clientId")?;
        let mut login = [client_id.clone(), setting("client.credentials.client.secret", "clientSecret")?];
        if property("header.urlencode").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            login = login.map(|part| form_urlencoded::byte_serialize(part.as_bytes()).collect());
        }
        Ok(Self {
            url: url.to_owned(),
            client_id,
            authorization: format!("Basic {}", BASE64_STANDARD.encode(login.join(":"))),
            scope: setting("scope", "scope").ok(),
            truststore: options.get(TRUSTSTORE).cloned(),
            truststore_password: options.get(TRUSTSTORE_PASSWORD).cloned(),
        })
    }

    /// Requests a token, and returns it with its lifetime. This call blocks.
    pub(super) fn fetch(&self) -> Result<(String, Duration), String> {
        let describe = |error: ureq::Error| explain_io_error(error.into_io()).to_string();
        let mut form = vec![("grant_type", "client_credentials")];
        form.extend(self.scope.as_deref().map(|scope| ("scope", scope)));
        let request = self.agent()?.post(&self.url).header("Authorization", &self.authorization);
        let mut response = request.header("Accept", "application/json").send_form(form).map_err(describe)?;
        let body = response.body_mut().with_config().limit(TOKEN_RESPONSE_BYTES_MAX).read_to_vec();
        let body: Value = serde_json::from_slice(&body.map_err(describe)?).unwrap_or_default();
        if !response.status().is_success() {
            let code = ERROR_CODES.into_iter().find(|code| body["error"] == *code);
            let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
            return Err(format!("the server responded with {}{code}", response.status()));
        }
        let token = parse_token(body["access_token"].as_str().ok_or("the response has no access_token")?)?;
        // Some providers send the number as a string.
        let seconds = body["expires_in"].as_u64().or_else(|| body["expires_in"].as_str()?.parse().ok());
        let lifetime =
            seconds.filter(|seconds| *seconds > 0).map_or(TOKEN_LIFETIME_DEFAULT, Duration::from_secs);
        Ok((token, lifetime.min(LIFETIME_MAX)))
    }

    /// Creates an HTTP client that follows no redirect, so that only the configured server is contacted.
    fn agent(&self) -> Result<Agent, String> {
        let config = Agent::config_builder().max_redirects(0).http_status_as_error(false);
        let config = config.timeout_global(Some(TOKEN_TIMEOUT)).build();
        if !self.url.starts_with("https:") {
            return Ok(https::agent(config, None));
        }
        let trusted = match &self.truststore {
            Some(path) => keystore::read(Path::new(path))
                .and_then(|bytes| Keystore::open(&bytes, self.truststore_password.as_deref())?.trusted())
                .map_err(|reason| format!("{TRUSTSTORE} in sasl.jaas.config: {reason}"))?,
            None => trust::system_roots(),
        };
        Ok(https::agent(config, Some(trust::client_config(trusted).map_err(|error| error.to_string())?)))
    }
}

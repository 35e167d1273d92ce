//! The address, credentials and TLS settings with which client commands reach a schema registry. The broker checks
//! those of the console at startup.
//!
//! The properties have the names that Confluent's Java serializers use, with or without the prefix `schema.registry.`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_config::security;
use rustls::ClientConfig;
use ureq::http::Uri;
use wire_properties::Text;
use wire_tls::keystore;

use super::tls_settings;

/// The settings of a schema registry client.
pub struct RegistryAccess {
    /// The base URLs of the registry's nodes, without a trailing slash.
    pub urls: Vec<String>,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
    /// The TLS configuration, if any URL uses HTTPS.
    pub tls: Option<Arc<ClientConfig>>,
}

impl RegistryAccess {
    /// Parses a comma-separated list of URLs, and reads the properties file and the stores that it names.
    ///
    /// # Errors
    /// Returns a message that contains no credentials.
    pub fn load(urls: &str, file: Option<&Path>) -> Result<Self, String> {
        if urls.contains('@') {
            return Err(
                "the URL must not contain credentials; put basic.auth.user.info=USER:PASSWORD in the \
                        registry's properties file"
                    .to_owned(),
            );
        }
        let urls = urls.split(',').map(parse_url).collect::<Result<Vec<_>, _>>()?;
        let Some(file) = file else { return Self::new(urls, &BTreeMap::new()) };
        read_properties(file)
            .and_then(|values| Self::new(urls, &values))
            .map_err(|reason| format!("{}: {reason}", file.display()))
    }

    fn new(urls: Vec<String>, values: &BTreeMap<String, String>) -> Result<Self, String> {
        let is_https = |url: &String| url.starts_with("https://");
        for (key, value) in values {
            match (key.as_str(), value.as_str()) {
                ("url" | "basic.auth.user.info" | "bearer.auth.token", _)
                | ("basic.auth.credentials.source", "USER_INFO")
                | ("bearer.auth.credentials.source", "STATIC_TOKEN") => {}
                _ if !key.starts_with("ssl.") || security::is_unknown_setting(key) => {
                    return Err(format!(
                        "{key} is not supported; use basic.auth.user.info, bearer.auth.token and the ssl settings \
                         of Kafka's Java client"
                    ));
                }
                _ if !urls.iter().all(is_https) => return Err(format!("{key} requires an https:// URL")),
                _ => {}
            }
        }
        let authorization = match (values.get("basic.auth.user.info"), values.get("bearer.auth.token")) {
            (Some(_), Some(_)) => {
                return Err("set only one of basic.auth.user.info and bearer.auth.token".to_owned());
            }
            (Some(login), None) => Some(format!("Basic {}", BASE64_STANDARD.encode(login))),
            (None, token) => token.map(|token| format!("Bearer {token}")),
        };
        let tls = urls.iter().any(is_https).then(|| tls_settings::client_config_from(values));
        let tls = tls.transpose().map_err(|(name, reason)| format!("{name}: {reason}"))?;
        Ok(Self { urls, authorization, tls })
    }
}

fn parse_url(text: &str) -> Result<String, String> {
    let url = text.trim().trim_end_matches('/');
    let has_scheme = url.starts_with("http://") || url.starts_with("https://");
    if has_scheme && url.parse::<Uri>().is_ok_and(|uri| uri.query().is_none()) {
        Ok(url.to_owned())
    } else {
        Err("expected a URL such as http://localhost:8081".to_owned())
    }
}

fn read_properties(file: &Path) -> Result<BTreeMap<String, String>, String> {
    let bytes = keystore::read(file)?;
    let entries =
        wire_properties::parse(&Text::decode(&bytes)).map_err(|error| error.to_string())?.into_iter();
    Ok(entries
        .map(|entry| {
            (entry.key.trim_start_matches("schema.registry.").to_owned(), entry.value.trim().to_owned())
        })
        .collect())
}

//! The security settings in the properties file of a Java client. Error messages never quote a secret.

use std::collections::BTreeMap;
use std::sync::Arc;

use wire_properties::jaas::JaasEntry;
use wire_text::Text;

use crate::oauth::{ENDPOINT_URL, TokenSource};
use crate::sasl::{Credentials, Mechanism};

/// The entries of a properties file. The type does not implement `Debug`, because they include secrets.
#[derive(Default)]
pub struct Properties {
    /// The values, without surrounding whitespace, by name.
    pub values: BTreeMap<String, String>,
}

/// A value of `security.protocol`. The default is `PLAINTEXT`.
#[derive(Debug, Clone, Copy, Default)]
pub struct SecurityProtocol {
    /// Whether connections use TLS.
    pub uses_tls: bool,
    /// Whether connections authenticate with SASL.
    pub uses_sasl: bool,
}

/// Where the credentials for each authentication come from. Clones share their token.
#[derive(Debug, Clone)]
pub enum Login {
    /// A password or token that never changes.
    Fixed(Credentials),
    /// Tokens that are replaced before they expire.
    OAuth(Arc<TokenSource>),
}

impl Properties {
    /// Parses the content of a file.
    pub fn parse(content: &[u8]) -> Result<Self, String> {
        let entries = wire_properties::parse(&Text::decode(content)).map_err(|error| error.to_string())?;
        Ok(Self {
            values: entries.into_iter().map(|entry| (entry.key, entry.value.trim().to_owned())).collect(),
        })
    }

    /// Returns `security.protocol`, if it is set.
    pub fn protocol(&self) -> Result<Option<SecurityProtocol>, String> {
        let Some(name) = self.values.get("security.protocol") else { return Ok(None) };
        let (uses_tls, uses_sasl) = match name.to_ascii_uppercase().as_str() {
            "PLAINTEXT" => (false, false),
            "SSL" => (true, false),
            "SASL_PLAINTEXT" => (false, true),
            "SASL_SSL" => (true, true),
            _ => {
                return Err("security.protocol must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".to_owned());
            }
        };
        Ok(Some(SecurityProtocol { uses_tls, uses_sasl }))
    }

    /// Returns `sasl.mechanism`, if it is set.
    pub fn mechanism(&self) -> Result<Option<Mechanism>, String> {
        self.values.get("sasl.mechanism").map(|name| name.parse()).transpose()
    }

    /// Returns the login for `mechanism`, from `sasl.jaas.config` and the `sasl.oauthbearer.*` settings.
    pub fn login(&self, mechanism: Mechanism) -> Result<Login, String> {
        let options = match self.values.get("sasl.jaas.config").filter(|text| !text.is_empty()) {
            Some(text) => {
                JaasEntry::parse(text).map_err(|error| format!("sasl.jaas.config: {error}"))?.options
            }
            None => BTreeMap::new(),
        };
        let is_bearer = mechanism == Mechanism::OAuthBearer;
        if is_bearer && let Some(url) = self.values.get(ENDPOINT_URL) {
            return Ok(Login::OAuth(TokenSource::new(url, &self.values, &options)?.into()));
        }
        match options.get("username").zip(options.get("password")) {
            Some((user, password)) => Ok(Login::Fixed(Credentials::new(mechanism, user, password))),
            None if is_bearer => Err(format!("OAUTHBEARER requires {ENDPOINT_URL}")),
            None => Err("sasl.jaas.config must have a username and a password".to_owned()),
        }
    }
}

impl Login {
    /// Reports that an authentication failed, so that a revoked token is soon replaced. This call never blocks.
    pub fn report_failure(&self) {
        if let Self::OAuth(source) = self {
            source.report_failure();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_oauth_settings_are_named_without_their_secrets() {
        let client = "clientId=a clientSecret=s3cret";
        for (url, options, expected) in [
            ("https://a:s3cret@login.example", client, "without credentials"),
            ("ftp://login.example/s3cret", client, ENDPOINT_URL),
            ("https://login.example", "clientSecret=s3cret", "clientId"),
            ("https://login.example", "clientId=a", "clientSecret"),
            ("https://login.example", "clientSecret='s3cret", "sasl.jaas.config"),
            ("https://login.example", "ssl.keystore.password=s3cret", "ssl.keystore.password"),
            ("file:/token", "extension_auth=s3cret", "extension_auth"),
            ("file:/token", "extension_pool='s3cret\x01'", "extension_pool"),
        ] {
            let text =
                format!("{ENDPOINT_URL}={url}\nsasl.jaas.config=OAuthBearerLoginModule required {options};");
            let error =
                Properties::parse(text.as_bytes()).unwrap().login(Mechanism::OAuthBearer).unwrap_err();
            assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
    }
}

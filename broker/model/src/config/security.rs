//! TLS and SASL settings.
//!
//! A setting applies to all listeners by default. With the prefix `listener.name.<name>.` it applies to one
//! listener, and with `listener.name.<name>.<mechanism>.` to one SASL mechanism of that listener (KIP-103,
//! KIP-226).

use std::borrow::Cow;
use std::fmt;

use super::definition::{Check, Definition, Kind, Setting, choice, settings};
use super::{ConfigError, Settings, Source};

choice! {
    /// Whether TLS clients must present a certificate (mTLS).
    pub enum ClientAuth {
        /// No client certificate is requested.
        None = "none",
        /// A client certificate is requested but optional.
        Requested = "requested",
        /// A client certificate is required.
        Required = "required",
    }
}

settings! {
    /// TLS and SASL settings.
    pub struct SecuritySettings in SECURITY {
        /// A PEM file with the listener's certificate chain and private key. Like the other TLS files, it is
        /// reloaded every two seconds. Any setting in this table can be overridden for one listener with the
        /// prefix listener.name.NAME.; see docs/operations/security.md.
        "ssl.keystore.location" => keystore_file: Option<String> = None;
        /// A PEM file with the private key, if the key is not in ssl.keystore.location.
        "ssl.key.location" => key_file: Option<String> = None;
        /// The certificate chain as inline PEM, instead of a file.
        "ssl.keystore.certificate.chain" => chain: Option<Password> = None;
        /// The private key as inline PEM, instead of a file.
        "ssl.keystore.key" => private_key: Option<Password> = None;
        /// The key store format. Only PEM is supported; for JKS and PKCS12, the startup error shows the
        /// commands to convert the file.
        "ssl.keystore.type" => keystore_type: String = Some("PEM");
        /// A PEM file with the CA certificates used to verify clients and other nodes. If not set, nodes
        /// verify each other against the system trust store.
        "ssl.truststore.location" => truststore_file: Option<String> = None;
        /// The trusted CA certificates as inline PEM, instead of a file.
        "ssl.truststore.certificates" => trusted: Option<Password> = None;
        /// The trust store format. Only PEM is supported.
        "ssl.truststore.type" => truststore_type: String = Some("PEM");
        /// Whether clients must present a certificate (mTLS). As in Kafka, this applies to a SASL_SSL
        /// listener only when set with that listener's prefix.
        "ssl.client.auth" => client_auth: ClientAuth = Some("none"), check: Check::OneOf(ClientAuth::WORDS);
        /// Rules that map the subject of a client certificate to a user name; the first match applies. Each
        /// rule is either RULE:pattern/replacement/, optionally followed by L or U to change the case, or
        /// DEFAULT for the full subject.
        "ssl.principal.mapping.rules" => mapping_rules: String = Some("DEFAULT");
        /// The enabled TLS versions: TLSv1.2, TLSv1.3 or both. Older versions are not supported.
        "ssl.enabled.protocols" => tls_versions: Vec<String> = Some("TLSv1.2,TLSv1.3");
        /// Restricts the cipher suites to this list of IANA names. The supported suites use AES-GCM or
        /// ChaCha20, with ECDHE key exchange in TLS 1.2.
        "ssl.cipher.suites" => cipher_suites: Vec<String> = None;
        /// Set to an empty string to disable host name verification of other nodes' certificates.
        "ssl.endpoint.identification.algorithm" => identification: String = Some("https");
        /// The enabled SASL mechanisms: any of SCRAM-SHA-256, SCRAM-SHA-512, PLAIN and OAUTHBEARER.
        "sasl.enabled.mechanisms" => mechanisms: Vec<String> = Some("SCRAM-SHA-256,SCRAM-SHA-512");
        /// Static users for SASL/PLAIN, in addition to the SCRAM users, in Kafka's JAAS format. For example,
        /// PlainLoginModule required user_alice="secret"; defines the user alice.
        "sasl.jaas.config" => jaas: Option<Password> = None;
        /// The URL of the JWKS used to verify OAuth/OIDC tokens. The scheme may be https, http or file.
        "sasl.oauthbearer.jwks.endpoint.url" => keys_url: Option<String> = None;
        /// How often the JWKS is refreshed. A token signed with an unknown key also triggers a refresh, at
        /// most once every ten seconds.
        "sasl.oauthbearer.jwks.endpoint.refresh.ms" => keys_refresh_ms: u64 = Some("3600000"), check: Check::AtLeast(0);
        /// The required value of a token's iss claim.
        "sasl.oauthbearer.expected.issuer" => issuer: Option<String> = None;
        /// A token's aud claim must contain one of these values. If not set, tokens must not have an aud
        /// claim.
        "sasl.oauthbearer.expected.audience" => audiences: Vec<String> = None;
        /// The token claim that holds the user name.
        "sasl.oauthbearer.sub.claim.name" => user_claim: String = Some("sub");
        /// The allowed clock skew between the broker and the token issuer.
        "sasl.oauthbearer.clock.skew.seconds" => skew_seconds: u32 = Some("30"), check: Check::AtLeast(0);
        /// The maximum lifetime of a SASL session, after which the client must re-authenticate on its
        /// connection. 0 means no limit other than token expiry.
        "connections.max.reauth.ms" => reauth_ms: u64 = Some("0"), check: Check::AtLeast(0);
        /// How long the broker delays the response to a failed authentication.
        "connection.failed.authentication.delay.ms" => failure_delay_ms: u32 = Some("100"), check: Check::AtLeast(0);
        /// The SASL server callback handler class. No effect: Kafka's built-in classes are accepted for
        /// compatibility, and custom classes are rejected.
        "sasl.server.callback.handler.class" => callback_handler: Option<String> = None;
        /// The principal builder class. No effect: Kafka's default class is accepted for compatibility, and
        /// custom classes are rejected.
        "principal.builder.class" => principal_builder: Option<String> = None;
    }
}

/// The name of an invalid setting and the reason why it is invalid.
pub type SettingError = (&'static str, String);

/// A sensitive value that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl Setting for Password {
    const KIND: Kind = Kind::Password;

    fn read(text: Option<&str>) -> Result<Self, String> {
        String::read(text).map(Self)
    }
}

const HIDDEN: &str = "[hidden]";
const MECHANISMS: [&str; 5] = ["plain", "scram_sha_256", "scram_sha_512", "oauthbearer", "gssapi"];

/// A view of the security settings in effect for one listener, or for one of its SASL mechanisms.
pub struct ListenerSettings<'a> {
    settings: &'a Settings,
    name: &'a str,
    /// Override prefixes to look up, highest precedence first.
    prefixes: Vec<String>,
}

/// Normalizes a name so that its property form and its environment variable form compare equal.
fn normalize(name: &str) -> String {
    name.to_ascii_lowercase().replace(['.', '-'], "_")
}

/// Splits a `listener.name.<prefix>.<setting>` key into the normalized prefix and the setting's definition.
/// Returns `None` if the key is not a per-listener security setting.
pub(super) fn parse_listener_override(key: &str) -> Option<(String, &'static Definition)> {
    let key = normalize(key);
    let rest = key.strip_prefix("listener_name_")?;
    SECURITY.iter().find_map(|definition| {
        Some((rest.strip_suffix(&normalize(definition.name))?.strip_suffix('_')?.to_owned(), definition))
    })
}

impl Settings {
    /// Returns the security settings in effect for a listener and, optionally, one of its SASL mechanisms.
    pub fn for_listener<'a>(&'a self, name: &'a str, mechanism: Option<&str>) -> ListenerSettings<'a> {
        let mechanism_prefix = mechanism.map(|mechanism| normalize(&format!("{name}.{mechanism}")));
        ListenerSettings {
            settings: self,
            name,
            prefixes: mechanism_prefix.into_iter().chain([normalize(name)]).collect(),
        }
    }

    /// Checks that every override prefix matches exactly one listener. A misspelled prefix could otherwise
    /// leave a listener unprotected.
    pub(super) fn check_prefixes<'a>(
        &self,
        listeners: impl Iterator<Item = &'a String>,
    ) -> Result<(), ConfigError> {
        let listeners: Vec<String> = listeners
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .map(|name| normalize(name))
            .collect();
        for ((prefix, name), (_, source)) in &self.listener_overrides {
            let is_per_mechanism = name.starts_with("sasl.") && *name != "sasl.enabled.mechanisms"
                || *name == "connections.max.reauth.ms";
            let matches_prefix = |listener: &String| {
                listener == prefix
                    || is_per_mechanism
                        && MECHANISMS.iter().any(|mechanism| format!("{listener}_{mechanism}") == *prefix)
            };
            let reason = match listeners.iter().filter(|listener| matches_prefix(listener)).count() {
                0 => "no listener with this name is defined in listeners",
                1 => continue,
                _ => {
                    "the prefix matches more than one listener because `.`, `-` and `_` are treated as \
                 equal; rename one of them"
                }
            };
            let source = source.as_ref().map(ToString::to_string).unwrap_or_default();
            return Err(ConfigError(format!("listener.name.{prefix}.{name} (from {source}): {reason}")));
        }
        Ok(())
    }
}

impl ListenerSettings<'_> {
    fn find_override(&self, name: &'static str) -> Option<&(String, Option<Source>)> {
        self.prefixes.iter().find_map(|prefix| self.settings.listener_overrides.get(&(prefix.clone(), name)))
    }

    fn text(&self, name: &'static str) -> Option<&str> {
        match self.find_override(name) {
            // An empty override unsets a value that is configured for all listeners.
            Some((text, _)) if text.is_empty() && super::find(name)?.default.is_none() => None,
            Some((text, _)) => Some(text),
            None => self.settings.text(name),
        }
    }

    /// Returns whether the setting is overridden for this listener or mechanism.
    pub fn has_override(&self, name: &'static str) -> bool {
        self.find_override(name).is_some()
    }

    /// Parses the typed values.
    pub fn read(&self) -> Result<SecuritySettings, ConfigError> {
        SecuritySettings::read(|name| self.text(name).map(Cow::Borrowed))
            .map_err(|invalid| self.config_error((invalid.name, invalid.reason)))
    }

    /// Builds the error for an invalid setting of this listener. The value is hidden if it is a password or
    /// looks like a secret pasted into the wrong setting.
    pub fn config_error(&self, (name, reason): SettingError) -> ConfigError {
        let value = self.text(name).unwrap_or_default();
        let is_secret = super::find(name).is_some_and(|definition| definition.kind == Kind::Password)
            || value.contains("-----")
            || value.contains("://") && value.contains('@');
        let source =
            self.find_override(name).map_or(self.settings.source(name), |(_, source)| source.as_ref());
        let source = source.map_or_else(|| "default".to_owned(), ToString::to_string);
        ConfigError(format!(
            "{name}={} (from {source}), for listener {}: {reason}",
            if is_secret { HIDDEN } else { value },
            self.name
        ))
    }
}

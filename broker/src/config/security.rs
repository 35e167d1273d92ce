//! Settings of TLS and logins. Each holds for all listeners, for one behind `listener.name.<name>.`, or for one of its mechanisms behind
//! `listener.name.<name>.<mechanism>.` (KIP-103, KIP-226).

use std::borrow::Cow;
use std::fmt;

use super::definition::{Check, Definition, Kind, Setting, choice, settings};
use super::{ConfigError, Settings, Source};

choice! {
    /// Whether clients show a certificate.
    pub enum ClientAuth {
        /// They are not asked.
        None = "none",
        /// If they have one.
        Requested = "requested",
        /// They must.
        Required = "required",
    }
}

settings! {
    /// TLS and logins.
    pub struct SecuritySettings in SECURITY {
        /// A file in PEM with the listener's certificate, those that vouch for it, and its key. Like the other files it is read anew
        /// every two seconds. Each setting of this table may stand behind listener.name.NAME. for one listener: see security.md.
        "ssl.keystore.location" => keystore_file: Option<String> = None;
        /// The file of the key, where that is another.
        "ssl.key.location" => key_file: Option<String> = None;
        /// The certificates themselves, in place of their file.
        "ssl.keystore.certificate.chain" => chain: Option<Password> = None;
        /// The key itself, in place of its file.
        "ssl.keystore.key" => private_key: Option<Password> = None;
        /// PEM. JKS and PKCS12 are refused with the commands that convert them.
        "ssl.keystore.type" => keystore_type: String = Some("PEM");
        /// A file in PEM with the certificates that vouch for clients and for other nodes. Not set, nodes go by those of the system.
        "ssl.truststore.location" => truststore_file: Option<String> = None;
        /// These themselves, in place of their file.
        "ssl.truststore.certificates" => trusted: Option<Password> = None;
        /// PEM.
        "ssl.truststore.type" => truststore_type: String = Some("PEM");
        /// Whether clients show a certificate. For SASL_SSL it counts only behind the listener's prefix, as in Kafka.
        "ssl.client.auth" => client_auth: ClientAuth = Some("none"), check: Check::OneOf(ClientAuth::WORDS);
        /// How the subject of a client's certificate becomes its user: RULE:pattern/replacement/ with L or U for the case, or
        /// DEFAULT for the subject itself; the first that matches.
        "ssl.principal.mapping.rules" => mapping_rules: String = Some("DEFAULT");
        /// TLSv1.2, TLSv1.3 or both. Older ones are never spoken.
        "ssl.enabled.protocols" => tls_versions: Vec<String> = Some("TLSv1.2,TLSv1.3");
        /// Only these, by IANA's names. There are those with AES-GCM or ChaCha20, and in TLS 1.2 with ECDHE.
        "ssl.cipher.suites" => cipher_suites: Vec<String> = None;
        /// Empty: the certificate of another node need not have the name by which it is called.
        "ssl.endpoint.identification.algorithm" => identification: String = Some("https");
        /// How clients may log in: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, OAUTHBEARER.
        "sasl.enabled.mechanisms" => mechanisms: Vec<String> = Some("SCRAM-SHA-256,SCRAM-SHA-512");
        /// Users of PLAIN beside those of SCRAM, in Kafka's form: PlainLoginModule required user_alice="secret"; names one.
        "sasl.jaas.config" => jaas: Option<Password> = None;
        /// Where the keys are that sign tokens: https:, http: or file:.
        "sasl.oauthbearer.jwks.endpoint.url" => keys_url: Option<String> = None;
        /// How often they are fetched; also when a token is signed by another, every ten seconds at most.
        "sasl.oauthbearer.jwks.endpoint.refresh.ms" => keys_refresh_ms: u64 = Some("3600000"), check: Check::AtLeast(0);
        /// What a token must have as iss.
        "sasl.oauthbearer.expected.issuer" => issuer: Option<String> = None;
        /// A token must have one of these in aud. Not set, it must have no aud.
        "sasl.oauthbearer.expected.audience" => audiences: Vec<String> = None;
        /// The claim that names the user.
        "sasl.oauthbearer.sub.claim.name" => user_claim: String = Some("sub");
        /// By how much the clock of who signs tokens may differ.
        "sasl.oauthbearer.clock.skew.seconds" => skew_seconds: u32 = Some("30"), check: Check::AtLeast(0);
        /// For so long a login holds; clients renew it on their connection. 0: for ever, or until its token expires.
        "connections.max.reauth.ms" => reauth_ms: u64 = Some("0"), check: Check::AtLeast(0);
        /// For so long a login that has failed is not told so.
        "connection.failed.authentication.delay.ms" => failure_delay_ms: u32 = Some("100"), check: Check::AtLeast(0);
        /// Kafka's own classes are taken, and change nothing. Others are refused.
        "sasl.server.callback.handler.class" => callback_handler: Option<String> = None;
        /// Kafka's default is taken, and changes nothing. Others are refused.
        "principal.builder.class" => principal_builder: Option<String> = None;
    }
}

/// A setting that cannot be used, and why.
pub type Fault = (&'static str, String);

/// A value that is never shown.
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

/// The settings as they hold for one listener, or for one of its mechanisms.
pub struct OfListener<'a> {
    settings: &'a Settings,
    name: &'a str,
    /// The strongest first.
    prefixes: Vec<String>,
}

/// As a variable of the environment can spell it too.
fn spelled(name: &str) -> String {
    name.to_ascii_lowercase().replace(['.', '-'], "_")
}

/// What stands between `listener.name.` and a setting of this table, and that setting.
pub(super) fn prefixed(key: &str) -> Option<(String, &'static Definition)> {
    let key = spelled(key);
    let rest = key.strip_prefix("listener_name_")?;
    SECURITY
        .iter()
        .find_map(|each| Some((rest.strip_suffix(&spelled(each.name))?.strip_suffix('_')?.to_owned(), each)))
}

impl Settings {
    /// See [`OfListener`].
    pub fn of_listener<'a>(&'a self, name: &'a str, mechanism: Option<&str>) -> OfListener<'a> {
        let of_mechanism = mechanism.map(|mechanism| spelled(&format!("{name}.{mechanism}")));
        OfListener {
            settings: self,
            name,
            prefixes: of_mechanism.into_iter().chain([spelled(name)]).collect(),
        }
    }

    /// A misspelled prefix would leave its listener open.
    pub(super) fn check_prefixes<'a>(
        &self,
        listeners: impl Iterator<Item = &'a String>,
    ) -> Result<(), ConfigError> {
        let listeners: Vec<String> = listeners
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .map(|name| spelled(name))
            .collect();
        for ((prefix, name), (_, source)) in &self.of_listeners {
            let is_of_login = name.starts_with("sasl.") && *name != "sasl.enabled.mechanisms"
                || *name == "connections.max.reauth.ms";
            let is_its = |own: &String| {
                own == prefix
                    || is_of_login && MECHANISMS.iter().any(|each| format!("{own}_{each}") == *prefix)
            };
            let why = match listeners.iter().filter(|own| is_its(own)).count() {
                0 => "there is no listener of this name in listeners",
                1 => continue,
                _ => "it may mean two listeners, as `.`, `-` and `_` count alike here: rename one",
            };
            let source = source.as_ref().map(ToString::to_string).unwrap_or_default();
            return Err(ConfigError(format!("listener.name.{prefix}.{name} (from {source}): {why}")));
        }
        Ok(())
    }
}

impl OfListener<'_> {
    fn own(&self, name: &'static str) -> Option<&(String, Option<Source>)> {
        self.prefixes.iter().find_map(|prefix| self.settings.of_listeners.get(&(prefix.clone(), name)))
    }

    fn text(&self, name: &'static str) -> Option<&str> {
        match self.own(name) {
            // So a listener does without what all others have.
            Some((text, _)) if text.is_empty() && super::find(name)?.default.is_none() => None,
            Some((text, _)) => Some(text),
            None => self.settings.text(name),
        }
    }

    /// Whether it is set behind its prefix.
    pub fn has_own(&self, name: &'static str) -> bool {
        self.own(name).is_some()
    }

    /// The typed values.
    pub fn read(&self) -> Result<SecuritySettings, ConfigError> {
        SecuritySettings::read(|name| self.text(name).map(Cow::Borrowed))
            .map_err(|invalid| self.refusal((invalid.name, invalid.reason)))
    }

    /// With the value, unless that is a secret or may be one in the wrong place.
    pub fn refusal(&self, (name, reason): Fault) -> ConfigError {
        let value = self.text(name).unwrap_or_default();
        let is_secret = super::find(name).is_some_and(|each| each.kind == Kind::Password)
            || value.contains("-----")
            || value.contains("://") && value.contains('@');
        let source = self.own(name).map_or(self.settings.source(name), |(_, source)| source.as_ref());
        let source = source.map_or_else(|| "default".to_owned(), ToString::to_string);
        ConfigError(format!(
            "{name}={} (from {source}), for the listener {}: {reason}",
            if is_secret { HIDDEN } else { value },
            self.name
        ))
    }
}

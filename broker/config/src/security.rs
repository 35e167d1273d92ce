//! TLS and SASL settings.
//!
//! A setting applies to all listeners by default. With the prefix `listener.name.<name>.` it applies to one
//! listener, and with `listener.name.<name>.<mechanism>.` to one SASL mechanism of that listener (KIP-103,
//! KIP-226). An `ssl.*` setting with the prefix `admin.` applies to the admin port.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use crate::definition::{Check, Definition, Kind, Setting, choice, settings};
use crate::listener::Listener;
use crate::{ConfigError, Settings, Source};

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

choice! {
    /// The client IDs that MQTT clients may send.
    pub enum ClientIdPolicy {
        /// Any client ID.
        Any = "any",
        /// Only the name under which the client has authenticated.
        Identity = "identity",
    }
}

settings! {
    /// TLS and SASL settings.
    pub struct SecuritySettings in SECURITY {
        /// A PEM, PKCS12 or JKS file with the listener's certificate chain and private key. Like the other
        /// TLS files, it is reloaded every two seconds. Any setting in this table can be overridden for one
        /// listener with the prefix listener.name.NAME., and an ssl setting for the admin port with the
        /// prefix admin.; see docs/operate/tls.md.
        "ssl.keystore.location" => keystore_file: Option<String> = None;
        /// The password of a PKCS12 or JKS keystore.
        "ssl.keystore.password" => keystore_password: Option<Password> = None;
        /// The password of an encrypted private key. Defaults to ssl.keystore.password.
        "ssl.key.password" => key_password: Option<Password> = None;
        /// A PEM file with the private key, if the key is not in ssl.keystore.location.
        "ssl.key.location" => key_file: Option<String> = None;
        /// The certificate chain as inline PEM, instead of a file.
        "ssl.keystore.certificate.chain" => chain: Option<Password> = None;
        /// The private key as inline PEM, instead of a file.
        "ssl.keystore.key" => private_key: Option<Password> = None;
        /// The keystore format: PEM, PKCS12 or JKS. It is detected from the content, so it need not be set.
        "ssl.keystore.type" => keystore_type: Option<String> = None;
        /// A PEM, PKCS12 or JKS file with the certificates used to verify clients and other nodes. A
        /// certificate that is not a CA certificate trusts only itself. If not set, nodes verify each other
        /// against the system trust store.
        "ssl.truststore.location" => truststore_file: Option<String> = None;
        /// The password of a PKCS12 or JKS truststore. A JKS file can be read without it, but its integrity
        /// is then not checked.
        "ssl.truststore.password" => truststore_password: Option<Password> = None;
        /// The trusted certificates as inline PEM, instead of a file.
        "ssl.truststore.certificates" => trusted: Option<Password> = None;
        /// The truststore format: PEM, PKCS12 or JKS. It is detected from the content, so it need not be set.
        "ssl.truststore.type" => truststore_type: Option<String> = None;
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
        /// The Java key manager. No effect: the JDK's algorithms are accepted, and others are rejected.
        "ssl.keymanager.algorithm" => key_manager: Option<String> = None;
        /// The Java trust manager. No effect: the JDK's algorithms are accepted, and others are rejected.
        "ssl.trustmanager.algorithm" => trust_manager: Option<String> = None;
        /// The Java TLS provider. No effect: the JDK's provider is accepted, and others are rejected.
        "ssl.provider" => tls_provider: Option<String> = None;
        /// The Java TLS engine factory. No effect: Kafka's default class is accepted, and custom classes are
        /// rejected.
        "ssl.engine.factory.class" => engine_factory: Option<String> = None;
        /// The enabled SASL mechanisms: any of SCRAM-SHA-256, SCRAM-SHA-512, PLAIN and OAUTHBEARER.
        "sasl.enabled.mechanisms" => mechanisms: Vec<String> = Some("SCRAM-SHA-256,SCRAM-SHA-512");
        /// Static users for SASL/PLAIN, in addition to the SCRAM users, in Kafka's JAAS format. For example,
        /// PlainLoginModule required user_alice="secret"; defines the user alice. The ssl options of an
        /// OAuthBearerLoginModule apply to the JWKS endpoint.
        "sasl.jaas.config" => jaas: Option<Password> = None;
        /// The URL of the JWKS used to verify OAuth/OIDC tokens. The scheme may be https, http or file. It
        /// can also be the URL of an OpenID Connect discovery document.
        "sasl.oauthbearer.jwks.endpoint.url" => keys_url: Option<String> = None;
        /// How often the JWKS is refreshed. A token signed with an unknown key also triggers a refresh, at
        /// most once every ten seconds.
        "sasl.oauthbearer.jwks.endpoint.refresh.ms" => keys_refresh_ms: u64 = Some("3600000"), check: Check::AtLeast(0);
        /// The required value of a token's iss claim. If not set, it is the issuer in the discovery document. Any
        /// other https or http URL of keys requires this setting.
        "sasl.oauthbearer.expected.issuer" => issuer: Option<String> = None;
        /// Whether tokens of any issuer are accepted if sasl.oauthbearer.expected.issuer is not set. A provider can
        /// sign the tokens of all its tenants with the same keys.
        "sasl.oauthbearer.allow.unverified.issuer" => allows_any_issuer: bool = Some("false");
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
        /// The token validator class. No effect: Kafka's built-in classes are accepted for compatibility, and
        /// custom classes are rejected.
        "sasl.oauthbearer.jwt.validator.class" => token_validator: Option<String> = None;
        /// The principal builder class. No effect: Kafka's default class is accepted for compatibility, and
        /// custom classes are rejected.
        "principal.builder.class" => principal_builder: Option<String> = None;
        /// Whether MQTT clients can send a JWT as their password. It is validated with the sasl.oauthbearer
        /// settings, and the connection is closed when it expires.
        "mqtt.jwt.enable" => accepts_mqtt_tokens: bool = Some("false");
        /// The user as which all MQTT clients with a certificate or a JWT log in, so that devices need no users
        /// of their own. The name in the certificate or token becomes the client ID, and is rejected if a user
        /// has that name. See docs/develop/mqtt/fleets.md.
        "mqtt.device.user" => device_user: Option<String> = None;
        /// With identity, an MQTT client is rejected unless its client ID is empty, or is the name of its user or
        /// device.
        "mqtt.client.id.policy" => client_id_policy: ClientIdPolicy = Some("any"),
            check: Check::OneOf(ClientIdPolicy::WORDS);
        /// Whether AMQP, MQTT, STOMP and management clients can send a JWT as their password, and get their
        /// permissions from its scopes. It is validated with the sasl.oauthbearer settings, and the connection is
        /// closed when it expires. See docs/reference/oauth.md.
        "amqp.jwt.enable" => accepts_scoped_tokens: bool = Some("false");
        /// Whether a listener with amqp.jwt.enable refuses every login without a token.
        "amqp.jwt.required" => requires_token: bool = Some("false");
        /// The start of the scopes that are meant for this broker. Other scopes are skipped. It may be empty.
        "amqp.jwt.scope.prefix" => scope_prefix: String = Some("rabbitmq.");
        /// The claims that hold scopes in addition to scope and authorization.permissions.scopes. A dot selects a
        /// nested claim, as in realm_access.roles.
        "amqp.jwt.scope.claims" => scope_claims: Vec<String> = None;
        /// The type of the entries in the claim authorization_details (Rich Authorization Requests) that give
        /// permissions. If not set, that claim is ignored.
        "amqp.jwt.resource.type" => resource_type: Option<String> = None;
        /// Entries of the form ALIAS=SCOPE SCOPE, each of which gives the holder of a role or scope further scopes.
        "amqp.jwt.scope.aliases" => scope_aliases: Vec<String> = None;
        /// The claims that name the user, in order of preference. If a token has none of them, the broker uses
        /// sasl.oauthbearer.sub.claim.name, and then client_id.
        "amqp.jwt.user.claims" => preferred_user_claims: Vec<String> = None;
        /// Restricts the signature algorithms of tokens with scopes to this list, such as RS256.
        "amqp.jwt.algorithms" => token_algorithms: Vec<String> = None;
        /// Whether the aud claim of a token with scopes is checked. Without that check, the broker accepts tokens
        /// that were issued for other services.
        "amqp.jwt.verify.audience" => verifies_audience: bool = Some("true");
        /// The user as which AMQP, MQTT and STOMP clients without credentials log in. It must exist, and cannot be a
        /// superuser. Anyone who can reach a listener gets its permissions, so prefer to set this for one listener,
        /// as in listener.name.mqtt.anonymous.login.user.
        "anonymous.login.user" => anonymous_user: Option<String> = None;
        /// If set, clients without credentials are admitted only while this is the password of
        /// anonymous.login.user.
        "anonymous.login.password" => anonymous_password: Option<Password> = None;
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

impl SecuritySettings {
    /// Reads the settings of a TLS client from its properties or JAAS options. Other keys are ignored.
    pub fn from_properties(properties: &BTreeMap<String, String>) -> Result<Self, SettingError> {
        let text = |name: &'static str| {
            let default = super::find(name)?.default;
            let value = properties.get(name).map(|value| value.trim());
            value.filter(|value| !value.is_empty() || default.is_some()).or(default).map(Cow::Borrowed)
        };
        Self::read(text).map_err(|invalid| (invalid.name, invalid.reason))
    }
}

/// The name under which [`Settings::for_listener`] finds the settings of the admin port. No listener can have
/// this name.
pub const ADMIN_PORT: &str = "admin port";

/// The `ssl.*` and `sasl.*` settings that can be ignored without admitting anyone whom Kafka would reject. An
/// entry that ends with a dot is a prefix.
const HARMLESS: &[&str] = &[
    // Outgoing logins. Nodes authenticate to each other with the cluster secret instead.
    "sasl.client.callback.handler.class",
    "sasl.login.",
    "sasl.mechanism",
    "sasl.mechanism.",
    "sasl.oauthbearer.assertion.",
    "sasl.oauthbearer.client.credentials.",
    "sasl.oauthbearer.header.urlencode",
    "sasl.oauthbearer.jwt.retriever.class",
    "sasl.oauthbearer.scope",
    "sasl.oauthbearer.token.endpoint.url",
    // Enabling GSSAPI stops the start.
    "sasl.kerberos.",
    // Only Java plugins can see a token's scope.
    "sasl.oauthbearer.scope.claim.name",
    // Corelane has its own retry interval, and a much smaller size limit.
    "sasl.oauthbearer.jwks.endpoint.retry.",
    "sasl.server.max.receive.size",
    // These restrict replacing a keystore through AlterConfigs, which is not possible.
    "ssl.allow.dn.changes",
    "ssl.allow.san.changes",
    // `ssl.enabled.protocols` selects the versions, and the kernel supplies randomness.
    "ssl.protocol",
    "ssl.secure.random.implementation",
];

/// Returns whether a URL has the well-known path of a discovery document (RFC 8414, or that of
/// OIDC), which names the issuer of tokens as well as the URL of their keys.
pub fn is_discovery_url(url: &str) -> bool {
    let path = url.split_once('?').map_or(url, |(path, _)| path).trim_end_matches('/');
    let name = path.rsplit_once("/.well-known/").map(|(_, name)| name);
    matches!(name, Some("openid-configuration" | "oauth-authorization-server"))
}

/// Returns whether `key` is an `ssl.*` or `sasl.*` setting, with or without a prefix, that is neither
/// implemented nor known to be harmless. It may be a misspelled restriction, so it must not be ignored.
pub fn is_unknown_setting(key: &str) -> bool {
    // The rest of the listener's name and the mechanism can also contain `ssl.`, so try each suffix.
    let names: Vec<&str> =
        match key.strip_prefix("listener.name.").or(key.strip_prefix("admin.").and(Some(key))) {
            Some(rest) => rest.match_indices('.').map(|(dot, _)| &rest[dot + 1..]).collect(),
            None => vec![key],
        };
    let is_known = |name: &&str| {
        super::find(name).is_some()
            || *name == "num.network.threads"
            || HARMLESS.iter().any(|known| name == known || known.ends_with('.') && name.starts_with(known))
    };
    names.iter().any(|name| name.starts_with("ssl.") || name.starts_with("sasl."))
        && !names.iter().any(is_known)
}

pub(crate) const HIDDEN: &str = "[hidden]";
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
/// The prefix of an `admin.ssl.*` key is [`ADMIN_PORT`]. Returns `None` if the key is neither.
pub(crate) fn parse_listener_override(key: &str) -> Option<(String, &'static Definition)> {
    let key = normalize(key);
    if let Some(name) = key.strip_prefix("admin_").filter(|name| name.starts_with("ssl_")) {
        let definition = SECURITY.iter().find(|definition| normalize(definition.name) == name)?;
        return Some((ADMIN_PORT.to_owned(), definition));
    }
    let rest = key.strip_prefix("listener_name_")?;
    SECURITY.iter().find_map(|definition| {
        Some((rest.strip_suffix(&normalize(definition.name))?.strip_suffix('_')?.to_owned(), definition))
    })
}

impl Settings {
    /// Returns whether a listener requires SASL or a client certificate.
    pub(crate) fn authenticates(&self, listener: &Listener) -> bool {
        let security = self.for_listener(&listener.name, None).read();
        listener.protocol.has_sasl()
            || (listener.protocol.has_tls()
                && security.is_ok_and(|tls| tls.client_auth == ClientAuth::Required))
    }

    /// Returns the security settings in effect for a listener and, optionally, one of its SASL mechanisms.
    pub fn for_listener<'a>(&'a self, name: &'a str, mechanism: Option<&str>) -> ListenerSettings<'a> {
        let mechanism_prefix = mechanism.map(|mechanism| normalize(&format!("{name}.{mechanism}")));
        ListenerSettings {
            settings: self,
            name,
            prefixes: mechanism_prefix.into_iter().chain([normalize(name)]).collect(),
        }
    }

    /// Returns whether `key` is a keystore or truststore setting that already has `value`. Setting it again
    /// is Kafka's way to reload the file.
    pub fn is_store_reload(&self, key: &str, value: &str) -> bool {
        parse_listener_override(key).is_some_and(|(prefix, Definition { name, .. })| {
            let current = self.for_listener(&prefix, None).text(name).map(str::to_owned);
            match *name {
                "ssl.keystore.type" | "ssl.truststore.type" if current.is_none() => true,
                "ssl.key.password"
                | "ssl.keystore.password"
                | "ssl.keystore.location"
                | "ssl.keystore.type"
                | "ssl.truststore.password"
                | "ssl.truststore.location"
                | "ssl.truststore.type" => current.as_deref() == Some(value.trim()),
                _ => false,
            }
        })
    }

    /// Checks that every override prefix matches exactly one listener. A misspelled prefix could otherwise
    /// leave a listener unprotected.
    pub(crate) fn check_prefixes<'a>(
        &self,
        listeners: impl Iterator<Item = &'a String>,
    ) -> Result<(), ConfigError> {
        let listeners: Vec<String> = listeners
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .map(|name| normalize(name))
            .collect();
        for ((prefix, name), (_, source)) in &self.listener_overrides {
            let source = source.as_ref().map(ToString::to_string).unwrap_or_default();
            if prefix == ADMIN_PORT {
                if self.text("admin.listener").and_then(super::operation::strip_https).is_some() {
                    continue;
                }
                let reason = "the admin port uses TLS only if admin.listener starts with https://";
                return Err(ConfigError(format!("admin.{name} (from {source}): {reason}")));
            }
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
        let (value, reason) = super::redact(value, source, &reason);
        let source = source.map_or_else(|| "default".to_owned(), ToString::to_string);
        let kind = if self.name == ADMIN_PORT { "the" } else { "listener" };
        ConfigError(format!(
            "{name}={} (from {source}), for {kind} {}: {reason}",
            if is_secret { HIDDEN } else { value },
            self.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_implemented_or_harmless_security_settings_are_known() {
        for prefix in ["", "listener.name.ssl.", "listener.name.sasl.ssl.plain."] {
            for name in ["ssl.cipher.suite", "ssl.crl.location", "sasl.oauthbearer.expected.issuers"] {
                assert!(is_unknown_setting(&format!("{prefix}{name}")), "{prefix}{name}");
            }
            for name in ["ssl.protocol", "ssl.cipher.suites", "sasl.login.class", "max.connections"] {
                assert!(!is_unknown_setting(&format!("{prefix}{name}")), "{prefix}{name}");
            }
        }
        assert!(is_unknown_setting("admin.ssl.keystore.locaton"));
        assert!(!is_unknown_setting("zookeeper.ssl.protocol"));
    }

    #[test]
    fn only_unchanged_store_settings_count_as_a_reload() {
        let mut settings = Settings::default();
        settings.set("ssl.keystore.location", "all.pem", None).unwrap();
        settings.set("listener.name.b.ssl.keystore.location", "b.pem", None).unwrap();
        let is_reload = |(key, value)| settings.is_store_reload(&format!("listener.name.{key}"), value);
        let unchanged = [("a.ssl.keystore.location", "all.pem"), ("b.ssl.keystore.location", "b.pem")];
        assert_eq!(unchanged.map(is_reload), [true; 2]);
        let others = [
            ("b.ssl.keystore.location", "all.pem"),
            ("a.ssl.truststore.location", "all.pem"),
            ("a.ssl.client.auth", "none"),
        ];
        assert_eq!(others.map(is_reload), [false; 3]);
    }
}

//! The security requirements of a listener: TLS, SASL, both or neither. They are built once at startup and
//! shared by all reactors.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker_config::listener::{Listener, ListenerId, Service};
use broker_config::rocketmq::CREDENTIALS_FILE;
use broker_config::security::{
    self, ADMIN_PORT, ClientAuth, ClientIdPolicy, Password, SecuritySettings, SettingError,
};
use broker_config::{BrokerConfig, ConfigError};
use tracing::{info, warn};
use wire::scram::Hash;
use wire_properties::jaas::{JaasEntry, LoginModule};

use super::access_keys::AccessKeys;
use super::certificates::Certificates;
use super::jwks::KeySource;
use super::oauth::TokenValidator;
use super::plain::StaticUsers;
use super::scope_claims::ScopeRules;
use super::tls_settings;
use crate::limits::{CERTIFICATE_RELOAD_INTERVAL, TOKEN_FRAME_BYTES_MAX};

/// The TLS and SASL configuration of one listener.
pub struct ListenerSecurity {
    listener: String,
    /// The TLS configuration, or `None` for a listener without TLS.
    pub certificates: Option<Certificates>,
    /// The enabled SASL mechanisms. Empty for a listener without SASL.
    pub mechanisms: Vec<EnabledMechanism>,
    /// The login rules of an AMQP, MQTT, STOMP or management listener.
    pub logins: VhostLogins,
    /// The further login rules of an MQTT listener.
    pub mqtt: MqttLogins,
    /// The access keys of a RocketMQ listener, or `None` if requests need no signature.
    pub access_keys: Option<AccessKeys>,
    /// How long the response to a failed authentication is delayed.
    pub failure_delay: Duration,
    /// Whether the listener accepts unauthenticated connections from other machines.
    pub is_open: bool,
    /// Warnings about the listener's configuration for the operator, one sentence each.
    pub warnings: Vec<String>,
}

/// The ways to log in besides a password or a certificate, on a listener with virtual hosts.
#[derive(Default)]
pub struct VhostLogins {
    /// The OAUTHBEARER mechanism that validates a JWT in the password field, or `None` if tokens are not accepted.
    pub tokens: Option<EnabledMechanism>,
    /// Whether every login without a token is refused.
    pub requires_token: bool,
    /// The user as which clients without credentials log in, and the password that this user must have, if any.
    pub anonymous: Option<(String, Option<Password>)>,
}

/// The login rules of an MQTT listener.
#[derive(Default)]
pub struct MqttLogins {
    /// The user as which the holders of certificates and tokens log in.
    pub device_user: Option<String>,
    /// Whether a client ID must be the name under which the client has authenticated.
    pub requires_own_client_id: bool,
}

/// A SASL mechanism that is enabled on a listener.
pub struct EnabledMechanism {
    /// The SASL mechanism name.
    pub name: String,
    /// How the mechanism verifies credentials.
    pub mechanism: Mechanism,
    /// The maximum session lifetime before re-authentication is required (KIP-368).
    pub lifetime: Option<Duration>,
}

/// A SASL mechanism with its configuration.
pub enum Mechanism {
    /// PLAIN. Checks these statically configured users first, then the SCRAM users.
    Plain(StaticUsers),
    /// SCRAM. Its users are stored in the cluster metadata.
    Scram(Hash),
    /// OAUTHBEARER, with its token validator and signing keys.
    Bearer(Arc<TokenValidator>, Arc<KeySource>),
}

impl std::fmt::Debug for ListenerSecurity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "security settings of listener {}", self.listener)
    }
}

impl ListenerSecurity {
    /// Returns the names of the users in `sasl.jaas.config`.
    pub fn static_users(&self) -> impl Iterator<Item = &str> {
        let users = self.mechanisms.iter().filter_map(|enabled| match &enabled.mechanism {
            Mechanism::Plain(users) => Some(users),
            _ => None,
        });
        users.flat_map(StaticUsers::names)
    }

    /// Builds the security configuration of every listener, in order, followed by that of the admin port if
    /// it uses HTTPS. Reads their certificate and key files.
    pub fn for_all_listeners(config: &BrokerConfig) -> Result<Vec<Arc<Self>>, ConfigError> {
        (0..config.listeners.len())
            .map(|index| Self::for_listener(config, ListenerId(index)))
            .chain(config.operation.admin_uses_https().then(|| Self::for_admin_port(config)))
            .map(|security| security.map(Arc::new))
            .collect()
    }

    fn for_admin_port(config: &BrokerConfig) -> Result<Self, ConfigError> {
        let scoped = config.settings.for_listener(ADMIN_PORT, None);
        let (mut settings, mut warnings) = (scoped.read()?, Vec::new());
        // Browsers and health probes usually have no certificate, so this must be asked for explicitly.
        if !scoped.has_override("ssl.client.auth") {
            settings.client_auth = ClientAuth::None;
        }
        let certificates = open_certificates("the admin port", settings, false, &mut warnings)
            .map_err(|fault| scoped.config_error(fault))?;
        Ok(Self {
            listener: ADMIN_PORT.to_owned(),
            certificates: Some(certificates),
            mechanisms: Vec::new(),
            logins: VhostLogins::default(),
            mqtt: MqttLogins::default(),
            access_keys: None,
            failure_delay: Duration::ZERO,
            is_open: false,
            warnings,
        })
    }

    fn for_listener(config: &BrokerConfig, id: ListenerId) -> Result<Self, ConfigError> {
        let Listener { name, protocol, address, is_peer_only, .. } = &config.listeners[id.0];
        let scoped = config.settings.for_listener(name, None);
        let (mut settings, mut warnings, mut mechanisms) = (scoped.read()?, Vec::new(), Vec::new());
        if protocol.has_tls()
            && protocol.has_sasl()
            && settings.client_auth != ClientAuth::None
            && !scoped.has_override("ssl.client.auth")
        {
            settings.client_auth = ClientAuth::None;
            let prefix = name.to_ascii_lowercase();
            warnings.push(format!(
                "as in Kafka, listener {name} does not request client certificates unless \
             listener.name.{prefix}.ssl.client.auth is set"
            ));
        }
        for mechanism in settings.mechanisms.iter().filter(|_| protocol.has_sasl()) {
            let scoped = config.settings.for_listener(name, Some(mechanism));
            mechanisms.push(
                EnabledMechanism::from_settings(mechanism, scoped.read()?, None, &mut warnings)
                    .map_err(|fault| scoped.config_error(fault))?,
            );
        }
        if protocol.has_sasl() && mechanisms.is_empty() {
            return Err(scoped
                .config_error(("sasl.enabled.mechanisms", "at least one mechanism is required".to_owned())));
        }
        let is_default = |class: &String| class.ends_with(".DefaultKafkaPrincipalBuilder");
        if !settings.principal_builder.as_ref().is_none_or(is_default) {
            return Err(scoped.config_error(("principal.builder.class", JAVA_CLASS_UNSUPPORTED.to_owned())));
        }
        let is_exposed = !address.ip().is_loopback() && !is_peer_only;
        let has_vhosts = protocol.service().has_vhosts();
        let access_keys = open_access_keys(config, &config.listeners[id.0], &mut warnings)?;
        if is_exposed && has_vhosts && !protocol.has_tls() {
            warnings.push(format!("passwords are sent to {address} unencrypted; use {}S", protocol.word()));
        }
        let is_open = is_exposed
            && !has_vhosts
            && access_keys.is_none()
            && !protocol.has_sasl()
            && !(protocol.has_tls() && settings.client_auth == ClientAuth::Required);
        if is_exposed
            && !protocol.has_tls()
            && mechanisms.iter().any(|enabled| !matches!(enabled.mechanism, Mechanism::Scram(_)))
        {
            warnings.push(format!("passwords or tokens are sent to {address} unencrypted; use SASL_SSL"));
        }
        let mqtt = MqttLogins::for_listener(config, id)?;
        let logins = VhostLogins::for_listener(config, id, &mut warnings)?;
        let failure_delay = Duration::from_millis(settings.failure_delay_ms.into());
        let is_inter_node = config.is_inter_node(id);
        let open = || open_certificates(&format!("listener {name}"), settings, is_inter_node, &mut warnings);
        let certificates =
            protocol.has_tls().then(open).transpose().map_err(|fault| scoped.config_error(fault))?;
        Ok(Self {
            listener: name.clone(),
            certificates,
            mechanisms,
            logins,
            mqtt,
            access_keys,
            failure_delay,
            is_open,
            warnings,
        })
    }

    /// Starts a thread that reloads the listener's certificates and keys, if it has any. The thread
    /// exits after this value is dropped.
    pub fn spawn_reloader(self: &Arc<Self>) -> io::Result<()> {
        if self.certificates.is_none() && self.access_keys.is_none() && self.key_sources().next().is_none() {
            return Ok(());
        }
        let security = Arc::downgrade(self);
        std::thread::Builder::new()
            .name("certificates".to_owned())
            .spawn(move || reload_loop(&security))
            .map(drop)
    }

    fn key_sources(&self) -> impl Iterator<Item = &KeySource> {
        self.mechanisms.iter().chain(&self.logins.tokens).filter_map(|enabled| {
            if let Mechanism::Bearer(_, keys) = &enabled.mechanism { Some(&**keys) } else { None }
        })
    }
}

impl VhostLogins {
    /// Returns the size limit for a frame of a login, given the protocol's limit on a listener that accepts no tokens.
    pub fn frame_bytes_max(&self, without_tokens: usize) -> usize {
        if self.tokens.is_some() { TOKEN_FRAME_BYTES_MAX } else { without_tokens }
    }

    fn for_listener(
        config: &BrokerConfig,
        id: ListenerId,
        warnings: &mut Vec<String>,
    ) -> Result<Self, ConfigError> {
        let Listener { name, protocol, address, .. } = &config.listeners[id.0];
        let (scoped, service) = (config.settings.for_listener(name, Some("OAUTHBEARER")), protocol.service());
        let invalid = |setting: &'static str, reason: &str| scoped.config_error((setting, reason.to_owned()));
        if !service.has_vhosts() {
            let names = ["amqp.jwt.enable", "amqp.jwt.required", "anonymous.login.user"];
            return match names.into_iter().find(|setting| scoped.has_override(setting)) {
                Some(setting) => Err(invalid(setting, "it does not apply to Kafka and RocketMQ listeners")),
                None => Ok(Self::default()),
            };
        }
        let mut settings = scoped.read()?;
        let requires_token = settings.requires_token;
        if requires_token && !settings.accepts_scoped_tokens {
            return Err(invalid("amqp.jwt.required", "the listener needs amqp.jwt.enable"));
        }
        let user =
            settings.anonymous_user.take().filter(|_| service != Service::Management && !requires_token);
        if let Some(user) = &user {
            if config.administrators.names.contains(user) {
                let reason = "permissions cannot restrict a superuser; name another user";
                return Err(invalid("anonymous.login.user", reason));
            }
            if !address.ip().is_loopback() {
                warnings
                    .push(format!("anyone who can reach {address} can log in as {user} without credentials"));
            }
        }
        let anonymous = user.map(|user| (user, settings.anonymous_password.take()));
        let has_scopes = settings.accepts_scoped_tokens;
        let accepts_tokens = has_scopes || (service == Service::Mqtt && settings.accepts_mqtt_tokens);
        let enable = || {
            let scopes = has_scopes.then(|| ScopeRules::from_settings(&settings)).transpose()?;
            EnabledMechanism::from_settings("OAUTHBEARER", settings, scopes, warnings)
        };
        let tokens = accepts_tokens.then(enable).transpose().map_err(|fault| scoped.config_error(fault))?;
        Ok(Self { tokens, requires_token, anonymous })
    }
}

impl MqttLogins {
    fn for_listener(config: &BrokerConfig, id: ListenerId) -> Result<Self, ConfigError> {
        let Listener { name, protocol, .. } = &config.listeners[id.0];
        let scoped = config.settings.for_listener(name, Some("OAUTHBEARER"));
        let invalid = |setting: &'static str, reason: &str| scoped.config_error((setting, reason.to_owned()));
        if protocol.service() != Service::Mqtt {
            let names = ["mqtt.jwt.enable", "mqtt.device.user", "mqtt.client.id.policy"];
            return match names.into_iter().find(|setting| scoped.has_override(setting)) {
                Some(setting) => Err(invalid(setting, "it applies only to MQTT listeners")),
                None => Ok(Self::default()),
            };
        }
        let mut settings = scoped.read()?;
        let device_user = settings.device_user.take();
        if device_user.is_some() && settings.accepts_scoped_tokens {
            let reason = "a device has the permissions of this user, so its scopes would be ignored; set \
                          amqp.jwt.enable=false for this listener";
            return Err(invalid("mqtt.device.user", reason));
        }
        let has_certificates = protocol.has_tls() && settings.client_auth != ClientAuth::None;
        if device_user.is_some() && !has_certificates && !settings.accepts_mqtt_tokens {
            return Err(invalid("mqtt.device.user", "the listener needs ssl.client.auth or mqtt.jwt.enable"));
        }
        if device_user.as_ref().is_some_and(|user| config.administrators.names.contains(user)) {
            return Err(invalid(
                "mqtt.device.user",
                "permissions cannot restrict a superuser; name another user",
            ));
        }
        let requires_own_client_id = settings.client_id_policy == ClientIdPolicy::Identity;
        Ok(Self { device_user, requires_own_client_id })
    }
}

const JAVA_CLASS_UNSUPPORTED: &str =
    "custom Java classes are not supported, and ignoring this one could admit clients that it would reject";

impl EnabledMechanism {
    fn from_settings(
        name: &str,
        settings: SecuritySettings,
        scopes: Option<ScopeRules>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, SettingError> {
        for (setting, class) in [
            ("sasl.server.callback.handler.class", &settings.callback_handler),
            ("sasl.oauthbearer.jwt.validator.class", &settings.token_validator),
        ] {
            if class.as_ref().is_some_and(|class| !class.starts_with("org.apache.kafka.common.security.")) {
                return Err((setting, JAVA_CLASS_UNSUPPORTED.to_owned()));
            }
        }
        let jaas = settings.jaas.as_ref().map(|text| JaasEntry::parse(&text.0)).transpose();
        let jaas = jaas.map_err(|error| ("sasl.jaas.config", error.to_string()))?;
        let mechanism = match name {
            "PLAIN" => Mechanism::Plain(StaticUsers::from_jaas(jaas)),
            "OAUTHBEARER" => {
                let url = settings.keys_url.unwrap_or_default();
                if url.starts_with("http:") {
                    warnings.push(
                        "token signing keys are fetched without TLS; anyone who can modify that traffic \
                     can authenticate as any user"
                            .to_owned(),
                    );
                }
                let tls = jwks_tls_settings(jaas).map_err(|reason| ("sasl.jaas.config", reason))?;
                let needs_issuer = settings.issuer.is_none() && !settings.allows_any_issuer;
                let keys =
                    KeySource::open(&url, needs_issuer, tls, Duration::from_millis(settings.keys_refresh_ms));
                let mut validator = TokenValidator {
                    issuer: settings.issuer,
                    audiences: Some(settings.audiences),
                    user_claims: vec![settings.user_claim],
                    algorithms: Vec::new(),
                    skew_seconds: settings.skew_seconds,
                    scopes,
                };
                // The `amqp.jwt.*` settings must not change how a Kafka listener validates tokens.
                if validator.scopes.is_some() {
                    validator.audiences.take_if(|_| !settings.verifies_audience);
                    validator.user_claims.splice(..0, settings.preferred_user_claims);
                    validator.user_claims.push("client_id".to_owned());
                    validator.algorithms = settings.token_algorithms;
                }
                Mechanism::Bearer(
                    validator.into(),
                    keys.map_err(|reason| ("sasl.oauthbearer.jwks.endpoint.url", reason))?.into(),
                )
            }
            _ => Mechanism::Scram(Hash::from_name(name).ok_or((
                "sasl.enabled.mechanisms",
                format!(
                    "unsupported mechanism {name}: expected PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or \
                 OAUTHBEARER"
                ),
            ))?),
        };
        let lifetime = Duration::from_millis(settings.reauth_ms).min(Duration::from_secs(i32::MAX as u64));
        Ok(Self { name: name.to_owned(), mechanism, lifetime: Some(lifetime).filter(|time| !time.is_zero()) })
    }
}

fn open_access_keys(
    config: &BrokerConfig,
    listener: &Listener,
    warnings: &mut Vec<String>,
) -> Result<Option<AccessKeys>, ConfigError> {
    let Listener { protocol, address, .. } = listener;
    let (Service::RocketMq, Some(path)) = (protocol.service(), &config.rocketmq.credentials_file) else {
        return Ok(None);
    };
    if !address.ip().is_loopback() && !protocol.has_tls() {
        warnings.push(format!(
            "signed requests are sent to {address} unencrypted, and can be replayed; use ROCKETMQS"
        ));
    }
    AccessKeys::open(path).map(Some).map_err(|reason| config.reject(CREDENTIALS_FILE, &reason))
}

fn open_certificates(
    owner: &str,
    settings: SecuritySettings,
    is_inter_node: bool,
    warnings: &mut Vec<String>,
) -> Result<Certificates, SettingError> {
    let unsupported = tls_settings::unsupported_protocols(&settings).join(", ");
    if !unsupported.is_empty() {
        warnings.push(format!(
            "{owner} does not offer these unsupported TLS versions and cipher suites: {unsupported}"
        ));
    }
    let certificates = Certificates::open(settings, is_inter_node)?;
    for subject in certificates.expired_authorities() {
        warnings.push(format!("ignoring an expired CA certificate in the truststore of {owner}: {subject}"));
    }
    if certificates.seconds_until_expiry() == 0 {
        warnings.push(format!(
            "a certificate of {owner} has expired or is not yet valid; clients will reject it"
        ));
    }
    Ok(certificates)
}

/// Returns the TLS settings for the JWKS endpoint. As in Kafka, they are the `ssl.*` options of the
/// `OAuthBearerLoginModule`, not the listener's own settings.
fn jwks_tls_settings(jaas: Option<JaasEntry>) -> Result<SecuritySettings, String> {
    let entry = jaas.filter(|entry| entry.module == LoginModule::OAuthBearer);
    let options = entry.map(|entry| entry.options).unwrap_or_default();
    // These prefixes configure Kafka's unsecured validator and Strimzi's validator.
    let restricts_tokens = |name: &str| name.starts_with("unsecuredValidator") || name.starts_with("oauth.");
    if let Some(name) =
        options.keys().find(|name| restricts_tokens(name) || security::is_unknown_setting(name))
    {
        return Err(format!(
            "the option {name} is not supported, and ignoring it could allow unauthorized access; use the \
             sasl.oauthbearer.* settings"
        ));
    }
    let in_option = |(name, reason)| format!("option {name}: {reason}");
    let settings = SecuritySettings::from_properties(&options).map_err(in_option)?;
    if options.keys().any(|name| name.starts_with("ssl.")) {
        tls_settings::client_config(&settings).map_err(in_option)?;
    }
    Ok(settings)
}

fn reload_loop(security: &Weak<ListenerSecurity>) {
    let (mut last_error, mut last_keys_error) = (None, None);
    while let Some(security) = security.upgrade() {
        security.key_sources().for_each(KeySource::refresh);
        let (listener, reloaded) =
            (&security.listener, security.certificates.as_ref().map_or(Ok(false), Certificates::reload));
        match &reloaded {
            Ok(true) => info!(listener, "reloaded certificates"),
            Err(fault @ (setting, reason)) if last_error.as_ref() != Some(fault) => {
                warn!(listener, setting, reason, "failed to reload certificates; keeping the previous ones");
            }
            _ => {}
        }
        last_error = reloaded.err();
        let reloaded = security.access_keys.as_ref().map_or(Ok(false), AccessKeys::reload);
        match &reloaded {
            Ok(true) => info!(listener, "reloaded access keys"),
            Err(reason) if last_keys_error.as_ref() != Some(reason) => {
                warn!(listener, reason, "failed to reload access keys; keeping the previous ones");
            }
            _ => {}
        }
        last_keys_error = reloaded.err();
        drop(security);
        std::thread::sleep(CERTIFICATE_RELOAD_INTERVAL);
    }
}

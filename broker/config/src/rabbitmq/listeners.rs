//! Translates RabbitMQ's listeners and their TLS options. Kafka listeners and the admin port are never changed.

use std::borrow::Cow;

use super::deployment::Deployment;
use crate::listener::{self, Listener, Protocol};
use crate::server::ServerSettings;
use crate::{ConfigError, Entry, Settings, Source, invalid_setting};

/// The listeners of one plugin, or of RabbitMQ itself.
struct Family {
    /// The name of the plugin, which is also the first part of its keys. It is empty for AMQP.
    plugin: &'static str,
    /// The protocol and the default port, without and with TLS.
    variants: [(Protocol, u16); 2],
    /// Whether it has `ip` and `port` keys and its own TLS options, instead of a list of addresses.
    is_http: bool,
}

const FAMILIES: [Family; 6] = {
    use Protocol::{Amqp, Amqps, Management, Managements, Mqtt, Mqtts, Stomp, Stomps};
    [
        Family { plugin: "", variants: [(Amqp, 5672), (Amqps, 5671)], is_http: false },
        Family { plugin: "management", variants: [(Management, 15672), (Managements, 15671)], is_http: true },
        Family { plugin: "mqtt", variants: [(Mqtt, 1883), (Mqtts, 8883)], is_http: false },
        Family { plugin: "stomp", variants: [(Stomp, 61613), (Stomps, 61614)], is_http: false },
        Family { plugin: "web_mqtt", variants: [(Mqtt, 15675), (Mqtts, 15676)], is_http: true },
        Family { plugin: "web_stomp", variants: [(Stomp, 15674), (Stomps, 15673)], is_http: true },
    ]
};

const MAPPING_RULES: &str = "ssl.principal.mapping.rules";
const COMMON_NAME_RULES: &str = r"RULE:^(?:.*[^\\],)?CN=([^,]+).*$/$1/,DEFAULT";
/// Maps every certificate to a name without permissions, where RabbitMQ does not accept one in place of a password.
const NO_LOGIN_RULES: &str = "RULE:^.*$/certificate-login-is-disabled/";

/// The `ssl.*` settings of a listener.
type TlsSettings = Vec<(&'static str, Entry)>;

/// Adds the listeners for each protocol that `listeners` lacks. Returns `false` if the node serves only Kafka clients.
pub(super) fn translate(deployment: &mut Deployment, settings: &mut Settings) -> Result<bool, ConfigError> {
    let is_enabled = settings.explicit("enable").is_some();
    if settings.source("listeners") == Some(&Source::Environment("CORELANE_DEFAULT_LISTENERS".to_owned()))
        && !is_enabled
    {
        return Err(deployment.implied("").error(
            "this image serves Kafka clients, and keeps its data outside of \
             /var/lib/rabbitmq; use the image that is built with --target rabbitmq, or set CORELANE_LISTENERS",
        ));
    }
    // Variables alone may come from a file that several services share, so they expose no port.
    let own = own_listeners(settings, !deployment.has_files)?;
    if !deployment.has_files && settings.explicit("listeners").is_some() {
        return Ok(own.iter().any(|listener| listener.protocol.service().has_vhosts()));
    }
    rename_legacy_management_keys(deployment)?;
    let (shared_tls, login_rules) = (take_tls(deployment, "ssl_options.")?, take_login_rules(deployment)?);
    for family in &FAMILIES {
        let addresses = family.take_addresses(deployment)?;
        let mut tls =
            if family.is_http { take_tls(deployment, &family.key("ssl."))? } else { shared_tls.clone() };
        let rules = if family.take_certificate_login(deployment)? { login_rules } else { NO_LOGIN_RULES };
        tls.extend(
            settings.explicit(MAPPING_RULES).is_none().then(|| (MAPPING_RULES, deployment.implied(rules))),
        );
        let [(plain, _), (secure, _)] = family.variants;
        let mut secured: Vec<_> =
            own.iter().filter(|it| it.protocol == secure).map(|it| it.name.clone()).collect();
        if family.is_enabled(deployment, settings)
            && own.iter().all(|it| it.protocol.service() != plain.service())
        {
            for (protocol, entries) in [plain, secure].into_iter().zip(addresses) {
                for (number, entry) in (1..).zip(entries) {
                    let name = family.listener_name(protocol, number);
                    let address =
                        socket_address(&entry, if deployment.has_files { "" } else { "127.0.0.1" })?;
                    append(settings, "listeners", &format!("{name}://{address}"), &entry)?;
                    let mapping = format!("{name}:{}", protocol.word());
                    append(settings, "listener.security.protocol.map", &mapping, &entry)?;
                    secured.extend(protocol.has_tls().then_some(name));
                }
            }
        } else {
            let reason =
                "ignored, because its plugin is not enabled or listeners has an entry for its protocol";
            let configured = addresses.iter().flatten().filter(|entry| entry.source != deployment.origin);
            deployment.warnings.extend(configured.map(|entry| entry.error(reason).0));
        }
        for listener in secured {
            for (name, entry) in &tls {
                if !settings.for_listener(&listener, None).has_override(name) {
                    settings.set_entry(&format!("listener.name.{listener}.{name}"), entry)?;
                }
            }
        }
    }
    Ok(true)
}

impl Family {
    fn key(&self, rest: &str) -> String {
        if self.plugin.is_empty() { rest.to_owned() } else { format!("{}.{rest}", self.plugin) }
    }

    /// Returns whether the plugin is enabled, also as a dependency of `web_mqtt`, `shovel_management` or the like.
    fn is_enabled(&self, deployment: &Deployment, settings: &Settings) -> bool {
        let word = if self.plugin == "management" { "amqp" } else { self.plugin };
        self.plugin.is_empty()
            || deployment.plugins.iter().any(|plugin| plugin.ends_with(self.plugin))
            || settings.explicit("enable").is_some_and(|enabled| enabled.contains(word))
    }

    fn listener_name(&self, protocol: Protocol, number: u32) -> String {
        let name =
            format!("{}{}", if self.plugin.starts_with("web_") { "WEB_" } else { "" }, protocol.word());
        if number == 1 { name } else { format!("{name}_{number}") }
    }

    /// Takes the addresses without and with TLS, each as `PORT` or `HOST:PORT`.
    fn take_addresses(&self, deployment: &mut Deployment) -> Result<[Vec<Entry>; 2], ConfigError> {
        let [(_, plain_port), (_, secure_port)] = self.variants;
        // A certificate without a port also moves the management plugin to TLS.
        let has_certificate =
            self.plugin == "management" && deployment.keys.contains_key("management.ssl.certfile");
        let implied = Vec::from_iter(has_certificate.then(|| deployment.implied(&secure_port.to_string())));
        let secure = self.take_transport(deployment, "ssl", secure_port)?.unwrap_or(implied);
        // The management plugin opens its default port only if it has no other.
        let has_default = self.plugin != "management" || secure.is_empty();
        let default = Vec::from_iter(has_default.then(|| deployment.implied(&plain_port.to_string())));
        Ok([self.take_transport(deployment, "tcp", plain_port)?.unwrap_or(default), secure])
    }

    /// Takes the addresses for `tcp` or `ssl`. Returns `None` if no key mentions them.
    fn take_transport(
        &self,
        deployment: &mut Deployment,
        transport: &str,
        default_port: u16,
    ) -> Result<Option<Vec<Entry>>, ConfigError> {
        let (is_off, entries) = if self.is_http {
            let [listener, host, port] =
                ["listener", "ip", "port"].map(|it| self.key(&format!("{transport}.{it}")));
            let [listener, host, port] = [listener, host, port].map(|key| deployment.take(&key));
            let value = format!(
                "{}:{}",
                host.as_ref().map_or("", |host| &host.value),
                port.as_ref().map_or(default_port.to_string(), |port| port.value.clone())
            );
            let is_off = listener.as_ref().is_some_and(|entry| entry.value == "none");
            (is_off, Vec::from_iter(listener.or(port.or(host).map(|entry| Entry { value, ..entry }))))
        } else {
            let key = self.key(&format!("listeners.{transport}"));
            (deployment.take_none(&key)?, deployment.take_all(&format!("{key}.")))
        };
        Ok(if is_off { Some(Vec::new()) } else { (!entries.is_empty()).then_some(entries) })
    }

    /// Returns whether a client certificate can replace a password.
    fn take_certificate_login(&self, deployment: &mut Deployment) -> Result<bool, ConfigError> {
        if !self.plugin.is_empty() {
            return Ok(deployment.take_flag(&self.key("ssl_cert_login"))? == Some(true));
        }
        let mechanisms = deployment.take_all("auth_mechanisms.");
        match mechanisms.first() {
            Some(first) if !mechanisms.iter().any(|entry| entry.value.ends_with("PLAIN")) => {
                Err(first
                    .error("password logins cannot be disabled; add PLAIN, and give the users no passwords"))
            }
            _ => Ok(mechanisms.iter().any(|entry| entry.value == "EXTERNAL")),
        }
    }
}

/// Returns the listeners that Corelane's own settings define, with or without the ones that `enable` adds.
pub(super) fn own_listeners(
    settings: &Settings,
    includes_enabled: bool,
) -> Result<Vec<Listener>, ConfigError> {
    let lookup =
        |name| settings.text(name).filter(|_| includes_enabled || name != "enable").map(Cow::Borrowed);
    let server = ServerSettings::read(lookup)
        .map_err(|bad| invalid_setting(settings, bad.name, &bad.value, &bad.reason))?;
    listener::listeners(&server)
        .map_err(|bad| invalid_setting(settings, bad.setting, &bad.value, &bad.reason))
}

/// Converts `PORT` or `HOST:PORT`, in which an IPv6 address has no brackets, to the form that `listeners` has.
fn socket_address(entry: &Entry, default_host: &str) -> Result<String, ConfigError> {
    let (host, port) = entry.value.rsplit_once(':').unwrap_or(("", &entry.value));
    let port: u16 = port.parse().map_err(|_| entry.error("expected a port, or an address and a port"))?;
    Ok(match host.trim_matches(['[', ']']) {
        "" => format!("{default_host}:{port}"),
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    })
}

fn append(settings: &mut Settings, name: &str, element: &str, origin: &Entry) -> Result<(), ConfigError> {
    let value = format!("{},{element}", settings.text(name).unwrap_or_default());
    settings.set_entry(name, &Entry { value, ..origin.clone() })
}

/// Renames the `management.listener.*` keys to their successors.
fn rename_legacy_management_keys(deployment: &mut Deployment) -> Result<(), ConfigError> {
    let has_tls = deployment.take_flag("management.listener.ssl")? == Some(true);
    for entry in deployment.take_all("management.listener.") {
        let transport = if has_tls || entry.key.contains("ssl_opts.") { "ssl" } else { "tcp" };
        let key =
            entry.key.replacen("listener", transport, 1).replace("ssl_opts.", "").replace("server.", "");
        deployment.keys.entry(key).or_insert(entry);
    }
    if has_tls {
        let port = deployment.implied("15672");
        deployment.keys.entry("management.ssl.port".to_owned()).or_insert(port);
    }
    Ok(())
}

fn take_login_rules(deployment: &mut Deployment) -> Result<&'static str, ConfigError> {
    match deployment.take("ssl_cert_login_from") {
        Some(entry) if entry.value == "common_name" => Ok(COMMON_NAME_RULES),
        Some(entry) if entry.value != "distinguished_name" => {
            Err(entry.error("only common_name and distinguished_name are supported"))
        }
        _ => Ok("DEFAULT"),
    }
}

fn take_tls(deployment: &mut Deployment, prefix: &str) -> Result<TlsSettings, ConfigError> {
    let key = |name: &str| format!("{prefix}{name}");
    let mut tls = TlsSettings::new();
    for (option, name) in [
        ("certfile", "ssl.keystore.location"),
        ("keyfile", "ssl.key.location"),
        ("password", "ssl.key.password"),
        ("cacertfile", "ssl.truststore.location"),
    ] {
        tls.extend(deployment.take(&key(option)).map(|entry| (name, entry)));
    }
    let is_optional = deployment.take_flag(&key("fail_if_no_peer_cert"))? == Some(false);
    if let Some(entry) = deployment.take(&key("verify")) {
        let value = match entry.value.as_str() {
            "verify_none" => "none",
            "verify_peer" if is_optional => "requested",
            "verify_peer" => "required",
            _ => return Err(entry.error("expected verify_peer or verify_none")),
        };
        tls.push(("ssl.client.auth", Entry { value: value.to_owned(), ..entry }));
    }
    let mut take_list = |option, name, convert: fn(&str) -> String| {
        let entries = deployment.take_all(&key(option));
        let value = entries.iter().map(|entry| convert(&entry.value)).collect::<Vec<_>>().join(",");
        tls.extend(entries.into_iter().next().map(|first| (name, Entry { value, ..first })));
    };
    take_list("versions.", "ssl.enabled.protocols", |version| version.replace("tls", "TLS"));
    take_list("ciphers.", "ssl.cipher.suites", iana_cipher_name);
    Ok(tls)
}

/// Converts the OpenSSL name of an ECDHE suite. Any other name is either IANA's already, or not supported.
fn iana_cipher_name(name: &str) -> String {
    if !name.starts_with("ECDHE-") {
        return name.to_owned();
    }
    let name = name.replace("AES", "WITH-AES-").replace("CHACHA20-POLY1305", "WITH-CHACHA20-POLY1305-SHA256");
    format!("TLS_{}", name.replace('-', "_"))
}

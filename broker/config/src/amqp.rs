//! Settings for AMQP and management clients, and who may administer the broker through them.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::Settings;
use crate::authorizer::{AuthorizerSettings, USER_PREFIX};
use crate::definition::{InvalidValue, settings};
use crate::listener::{Listener, Service};
use crate::security::ClientAuth;

settings! {
    /// Settings for AMQP and management clients.
    pub struct AmqpSettings in AMQP {
        /// Whether the user guest with the password guest is an administrator for AMQP, MQTT, STOMP and the
        /// management API, for development. MQTT and STOMP clients that send no credentials log in as this
        /// user. Even if true, this applies only while every listener is bound to loopback, no SASL,
        /// client certificates or authorizer is configured, and no user named guest exists.
        "amqp.guest.enable" => guest_enable: bool = Some("true");
    }
}

/// The users who have every AMQP permission and management tag because of the node's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Administrators {
    /// The users in `super.users`, even without an authorizer, and the bootstrap user.
    pub names: BTreeSet<String>,
    /// Why the development user `guest` is disabled, or `None` if the configuration allows it.
    pub guest_disabled_reason: Option<&'static str>,
}

impl Administrators {
    pub(crate) fn from_settings(settings: &Settings, listeners: &[Listener]) -> Result<Self, InvalidValue> {
        let lookup = |name: &'static str| settings.text(name).map(Cow::Borrowed);
        let (amqp, authorizer) = (AmqpSettings::read(lookup)?, AuthorizerSettings::read(lookup)?);
        let principals = authorizer.super_users.unwrap_or_default();
        let super_users = principals.split(';').filter_map(|name| name.trim().strip_prefix(USER_PREFIX));
        let requests_certificates = |listener: &Listener| {
            let security = settings.for_listener(&listener.name, None).read();
            listener.protocol.has_tls() && !security.is_ok_and(|tls| tls.client_auth == ClientAuth::None)
        };
        let guest_disabled_reason = if !amqp.guest_enable {
            Some("amqp.guest.enable is false")
        } else if listeners.iter().any(|listener| !listener.address.ip().is_loopback()) {
            Some("a listener is not bound to loopback")
        } else if listeners.iter().any(|listener| listener.protocol.has_sasl()) {
            Some("a listener uses SASL")
        } else if listeners.iter().any(requests_certificates) {
            Some("a listener requests client certificates")
        } else if authorizer.class.is_some() {
            Some("an authorizer is configured")
        } else {
            None
        };
        let names = super_users.map(str::to_owned).chain(authorizer.bootstrap_user).collect();
        Ok(Self { names, guest_disabled_reason })
    }
}

/// Returns a warning if Kafka clients on other machines can bypass the permissions of AMQP users.
pub(crate) fn warning(settings: &Settings, listeners: &[Listener]) -> Option<String> {
    let is_kafka = |listener: &Listener| listener.protocol.service() == Service::Kafka;
    if listeners.iter().all(is_kafka) || settings.text("authorizer.class.name").is_some() {
        return None;
    }
    let exposed = listeners.iter().find(|listener| {
        is_kafka(listener) && !listener.is_peer_only && !listener.address.ip().is_loopback()
    })?;
    Some(format!(
        "Kafka clients of listener {} can read and write the topic of every AMQP queue, regardless of virtual \
         host permissions; set authorizer.class.name to restrict them",
        exposed.name
    ))
}

#[cfg(test)]
mod tests {
    use crate::{BrokerConfig, Settings, Source};

    const LOCAL: &str = "listeners=PLAINTEXT://127.0.0.1:1,AMQP://127.0.0.1:2";

    fn config(text: &str) -> BrokerConfig {
        let mut settings = Settings::default();
        for (name, value) in text.split(' ').map(|pair| pair.split_once('=').unwrap()) {
            settings.set(name, value, Some(Source::Set)).unwrap();
        }
        BrokerConfig::new(settings).unwrap()
    }

    #[test]
    fn guest_is_enabled_only_on_an_unsecured_local_broker() {
        let reason = |extra: &str| config(&format!("{LOCAL}{extra}")).administrators.guest_disabled_reason;
        assert_eq!([reason(""), reason(",AMQPS://[::1]:3"), reason(" ssl.client.auth=required")], [None; 3]);
        for (extra, expected) in [
            (" amqp.guest.enable=false", "amqp.guest.enable"),
            (",MANAGEMENT://0.0.0.0:3", "loopback"),
            (",SSL://:3", "loopback"),
            (",SASL_PLAINTEXT://127.0.0.1:3", "SASL"),
            (",AMQPS://127.0.0.1:3 ssl.client.auth=requested", "certificates"),
            (" authorizer.class.name=StandardAuthorizer", "authorizer"),
        ] {
            assert!(reason(extra).is_some_and(|reason| reason.contains(expected)), "{extra}");
        }
    }

    #[test]
    fn super_users_and_the_bootstrap_user_are_administrators_without_an_authorizer() {
        let config = config("super.users=User:a;User:CN=b bootstrap.user.name=c bootstrap.user.password=x");
        assert_eq!(Vec::from_iter(config.administrators.names), ["CN=b", "a", "c"]);
    }

    #[test]
    fn warns_if_remote_kafka_clients_bypass_permissions() {
        let warns = |text: &str| {
            let config = config(text);
            super::warning(&config.settings, &config.listeners).is_some()
        };
        assert!(warns("listeners=SASL_SSL://:1 enable=amqp"));
        assert!(!warns("listeners=SASL_SSL://:1 enable=amqp authorizer.class.name=StandardAuthorizer"));
        assert!(!warns("listeners=SASL_SSL://:1"));
        assert!(!warns("listeners=PLAINTEXT://127.0.0.1:1,AMQP://:2"));
    }
}

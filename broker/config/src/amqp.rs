//! Settings for AMQP and management clients, and who may administer the broker through them.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::Settings;
use crate::authorizer::{AuthorizerSettings, USER_PREFIX};
use crate::definition::{Check, InvalidValue, settings};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::listener::Listener;
use crate::security::{ClientAuth, Password, SettingError};

/// The name and the password of the development user, and of RabbitMQ's default user.
pub const GUEST: &str = "guest";

settings! {
    /// Settings for AMQP and management clients.
    pub struct AmqpSettings in AMQP {
        /// A file of definitions in RabbitMQ's format, or a directory of such files, to import at every start
        /// before AMQP, MQTT, STOMP and management clients are served. Invalid definitions stop the start. See
        /// docs/migrate/rabbitmq-deployments.md.
        "amqp.definitions.path" => definitions_path: Option<String> = None;
        /// Whether a start skips amqp.definitions.path if the cluster has last imported the same content.
        "amqp.definitions.skip.if.unchanged" => skips_unchanged_definitions: bool = Some("false");
        /// A user for AMQP, MQTT, STOMP and the management API that is created once, if the cluster has no user
        /// other than the bootstrap user. Unlike that user, it is no superuser and cannot use a Kafka listener.
        "amqp.default.user.name" => default_user: Option<String> = None;
        /// The initial password of the default user.
        "amqp.default.user.password" => default_password: Option<Password> = None;
        /// The initial tags of the default user.
        "amqp.default.user.tags" => default_tags: Vec<String> = Some("administrator");
        /// The virtual host in which the default user gets permissions. It is created with the user.
        "amqp.default.user.vhost" => default_vhost: String = Some("/"), check: Check::NotEmpty;
        /// The initial pattern of the default user's configure permission.
        "amqp.default.user.configure" => default_configure: String = Some(".*");
        /// The initial pattern of the default user's write permission.
        "amqp.default.user.write" => default_write: String = Some(".*");
        /// The initial pattern of the default user's read permission.
        "amqp.default.user.read" => default_read: String = Some(".*");
        /// The users who can use AMQP, MQTT, STOMP and the management API only from loopback, or none. If not
        /// set, this applies to a guest that was imported from RabbitMQ or created as the default user.
        "amqp.loopback.users" => loopback_users: Option<Vec<String>> = None;
        /// The default queue type to store in virtual hosts that have none, at startup and at their creation.
        "amqp.default.queue.type" => default_queue_type: Option<String> = None,
            check: Check::OneOf(&["classic", "quorum", "stream"]);
        /// The cluster name for AMQP and management clients, which is stored at every start.
        "amqp.cluster.name" => cluster_name: Option<String> = None;
        /// The heartbeat interval that the broker proposes to AMQP clients. 0 proposes none.
        "amqp.heartbeat.seconds" => heartbeat_seconds: u32 = Some("60"), check: Check::Between(0, 65_535);
        /// The number of channels, or sessions in AMQP 1.0, that a connection may have open.
        "amqp.channel.max" => channel_max: u32 = Some("2047"), check: Check::Between(1, 65_535);
        /// The size of the largest message body that AMQP, STOMP and management clients can publish. A stored queue
        /// also needs a commit.log.bytes of about three times the size of the message.
        "amqp.max.message.bytes" => message_bytes_max: u32 = Some("16777216"),
            check: Check::Between(1, MESSAGE_BYTES_MAX);
        /// Replaces amqp.max.message.bytes for messages that AMQP 1.0 clients send to a JMS queue or topic, or to a
        /// plain address.
        "amqp.jms.max.message.bytes" => jms_message_bytes_max: u32 = Some("67108864"),
            check: Check::Between(1, MESSAGE_BYTES_MAX);
        /// How long a consumer may leave a delivery unacknowledged before its channel is closed, unless its queue or
        /// a policy sets a consumer timeout. If not set, there is no limit.
        "amqp.consumer.timeout.ms" => consumer_timeout_ms: Option<i64> = None, check: Check::AtLeast(1);
        /// Whether the user guest with the password guest is an administrator for AMQP, MQTT, STOMP and the
        /// management API, for development. MQTT and STOMP clients that send no credentials log in as this
        /// user. Even if true, this applies only while every listener is bound to loopback, no SASL, JWT,
        /// client certificates or authorizer is configured, and there is no default user and no user
        /// named guest.
        "amqp.guest.enable" => guest_enable: bool = Some("true");
        /// The disk space that the backlog of one temporary queue may occupy once the memory for such queues
        /// is full. It also never takes more than half of what is free on its disk and in its namespace's
        /// storage quota. Beyond that, its subscribers are disconnected and the queue is deleted. With 0,
        /// temporary queues never write to disk.
        "amqp.temporary.overflow.bytes" => temporary_overflow_bytes: u64 = Some("10737418240"), check: Check::AtLeast(0);
    }
}

impl AmqpSettings {
    /// Returns whether a user may connect only from loopback. `has_imported_hash` says whether its password is stored
    /// as a RabbitMQ hash.
    pub fn is_loopback_user(&self, name: &str, has_imported_hash: bool) -> bool {
        match &self.loopback_users {
            Some(users) => users != &["none"] && users.iter().any(|user| user == name),
            // Most exports contain guest/guest as an administrator, which RabbitMQ accepts only from loopback.
            None => name == GUEST && has_imported_hash,
        }
    }

    /// Returns whether the node creates or imports any definitions when it starts.
    pub fn has_startup_definitions(&self) -> bool {
        [&self.definitions_path, &self.default_user, &self.default_queue_type, &self.cluster_name]
            .into_iter()
            .any(Option::is_some)
    }

    pub(crate) fn check(&self) -> Result<(), SettingError> {
        if self.default_user.is_some() == self.default_password.is_some() {
            return Ok(());
        }
        Err(("amqp.default.user.name", "must be set together with amqp.default.user.password".to_owned()))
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
        let accepts_tokens = |listener: &Listener| {
            settings
                .for_listener(&listener.name, None)
                .read()
                .is_ok_and(|it| it.accepts_mqtt_tokens || it.accepts_scoped_tokens)
        };
        let guest_disabled_reason = if !amqp.guest_enable {
            Some("amqp.guest.enable is false")
        } else if amqp.default_user.is_some() {
            Some("a default user is configured")
        } else if listeners.iter().any(|listener| !listener.address.ip().is_loopback()) {
            Some("a listener is not bound to loopback")
        } else if listeners.iter().any(|listener| listener.protocol.has_sasl()) {
            Some("a listener uses SASL")
        } else if listeners.iter().any(requests_certificates) {
            Some("a listener requests client certificates")
        } else if listeners.iter().any(accepts_tokens) {
            Some("a listener accepts JWTs")
        } else if settings.text("rocketmq.credentials.file").is_some() {
            Some("RocketMQ clients must sign their requests")
        } else if authorizer.class.is_some() {
            Some("an authorizer is configured")
        } else {
            None
        };
        let names = super_users.map(str::to_owned).chain(authorizer.bootstrap_user).collect();
        Ok(Self { names, guest_disabled_reason })
    }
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
            (",MQTT://127.0.0.1:3 mqtt.jwt.enable=true", "JWT"),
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
}

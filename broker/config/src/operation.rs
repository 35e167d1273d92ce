//! Operational settings: the admin port, the web console and logging.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use crate::definition::{Check, Scope, choice, settings};
use crate::listener::{UNRESOLVED_HOST, choose_bind_address};

choice! {
    /// The format of log output.
    pub enum LogFormat {
        /// Human-readable text.
        Text = "text",
        /// One JSON object per line, for log collectors.
        Json = "json",
    }
}

choice! {
    /// Who can access the web console.
    pub enum ConsoleAccess {
        /// Only browsers that connect from this machine.
        Loopback = "loopback",
        /// Browsers on this machine, and administrators who log in on a management listener.
        Management = "management",
        /// Anyone who can reach the admin port, and administrators on a management listener.
        Open = "open",
        /// The console is disabled.
        Off = "off",
    }
}

settings! {
    /// Admin port, console and logging settings.
    pub struct OperationSettings in OPERATION {
        /// The host:port of the HTTP admin port, which serves metrics and health checks. An empty host binds
        /// to all interfaces, port 0 picks a free port, and the value "none" disables the admin port. Metrics
        /// and health checks require no authentication. With the prefix https://, the port uses TLS with the
        /// ssl settings, which can be overridden as in admin.ssl.keystore.location.
        "admin.listener" => admin_listener: String = Some("127.0.0.1:9644"), check: Check::NotEmpty;
        /// Who can access the web console. loopback: only browsers on this machine or tunneled to it.
        /// management: also users with the tag administrator who log in on a management listener; this is the
        /// default with RabbitMQ's configuration files.
        /// open: also anyone who can reach the admin port; they act as a local client, with the
        /// permissions of the authenticated user if the listener requires authentication. off: the console is
        /// disabled. The admin API under /v1 admits the same clients as the console on the admin port.
        "console" => console: ConsoleAccess = Some("loopback"), check: Check::OneOf(ConsoleAccess::WORDS);
        /// The listener that the console connects to. Defaults to the first SASL listener, or else the first
        /// listener.
        "console.listener.name" => console_listener: Option<String> = None;
        /// The URL of the schema registry through which the console decodes Avro, Protobuf and JSON Schema
        /// records, or a comma-separated list of the URLs of its nodes.
        "console.schema.registry.url" => console_registry_url: Option<String> = None;
        /// A properties file with the credentials and TLS settings for console.schema.registry.url; see
        /// docs/develop/kafka/schemas.md.
        "console.schema.registry.config" => console_registry_config: Option<String> = None;
        /// How long a consumer must make no progress, a group must keep rebalancing, or a backlog must have no
        /// consumer, before `corelane status` lists it under "needs attention". Trends are judged over twice this time.
        /// Raise it if consumers normally take longer for one message or batch.
        "attention.after.ms" => attention_after_ms: u32 = Some("60000"), check: Check::Between(1_000, 1_800_000),
            scope: Scope::ClusterWide;
        /// The maximum number of group and topic pairs that a node exports as consumer lag metrics, and the
        /// maximum number that it exports as queue metrics; 0 disables both. The same limit applies separately to
        /// AMQP queues. These metrics expose group, topic and queue names regardless of ACLs.
        "metrics.lag.series.max" => lag_series_max: u32 = Some("1000"), check: Check::Between(0, 10_000);
        /// The maximum number of topics whose traffic and size a node exports as metrics; 0 disables them. The
        /// topics with the most bytes produced, fetched and stored are chosen. The same limit applies separately to
        /// the metrics of timers. These metrics expose topic names regardless of ACLs.
        "metrics.topic.series.max" => topic_series_max: u32 = Some("1000"), check: Check::Between(0, 10_000);
        /// The maximum number of clients whose traffic and throttling a node exports as metrics; 0 disables them.
        /// These metrics expose user names and client IDs regardless of ACLs. The default is therefore 0 on a node
        /// with authorization, and otherwise 100.
        "metrics.client.series.max" => client_series_max: Option<u32> = None, check: Check::Between(0, 10_000);
        /// The directory with the Kafka client properties files that links name in --config. They hold the TLS and
        /// SASL settings for other clusters, and must be present on every node.
        "link.config.dir" => link_config_dir: Option<String> = None, check: Check::NotEmpty;
        /// How often links copy new topics, settings, committed offsets and ACLs. Records are copied continuously.
        "link.sync.interval.ms" => link_sync_interval_ms: u32 = Some("5000"), check: Check::Between(100, 600_000);
        /// The log format: text for human-readable lines, or json for one JSON object per line.
        "log.format" => log_format: LogFormat = Some("text"), check: Check::OneOf(LogFormat::WORDS);
        /// The log level: error, warn, info, debug or trace. Levels can be set per module, as in
        /// info,broker_server::net=debug. The RUST_LOG environment variable overrides the startup value. A dynamic
        /// value overrides both, and always enables the audit log.
        "log.level" => log_level: String = Some("info"), check: Check::LogLevel, scope: Scope::ClusterWide;
    }
}

/// Returns the `host:port` of an `admin.listener` value that selects HTTPS.
pub fn strip_https(admin_listener: &str) -> Option<&str> {
    admin_listener.strip_prefix("https://")
}

impl OperationSettings {
    /// Returns whether the admin port uses TLS.
    pub fn admin_uses_https(&self) -> bool {
        strip_https(&self.admin_listener).is_some()
    }

    /// Resolves the address of the admin port. Returns `None` if the port is disabled.
    ///
    /// # Errors
    /// Returns the reason why `admin.listener` is invalid.
    pub fn admin_address(&self) -> Result<Option<SocketAddr>, String> {
        if self.admin_listener.eq_ignore_ascii_case("none") {
            return Ok(None);
        }
        let invalid =
            |error: &dyn fmt::Display| format!("{error}; expected host:port, https://host:port or none");
        let plain = self.admin_listener.strip_prefix("http://").unwrap_or(&self.admin_listener);
        let address = strip_https(&self.admin_listener).unwrap_or(plain);
        if let Some(port) = address.strip_prefix(':') {
            let port = port.parse::<u16>().map_err(|error| invalid(&error))?;
            return Ok(Some(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port)));
        }
        match address.to_socket_addrs() {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => Err(invalid(&error)),
            found => {
                found.ok().and_then(choose_bind_address).map(Some).ok_or_else(|| UNRESOLVED_HOST.to_owned())
            }
        }
    }
}

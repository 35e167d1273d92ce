//! Broker configuration: Kafka's properties plus Corelane-specific ones.
//!
//! Sources in increasing order of precedence: defaults, RabbitMQ's configuration, the `--config` file, environment
//! variables, `--set`, and dedicated flags such as `--cores`. An unknown key aborts startup, unless it may be a
//! harmless setting of Kafka or its plugins ([`kafka_settings`]). So does an invalid value, or one that selects an
//! unimplemented feature, so that operators never rely on a guarantee that the broker does not provide.
//!
//! [`Settings`] stores the raw strings and their sources, for `DescribeConfigs` and for topic defaults.
//! [`BrokerConfig`] holds the typed startup values, and [`running`] the values that can be updated dynamically.
#![forbid(unsafe_code)]

pub mod amqp;
pub mod authorizer;
pub mod backup;
pub mod bootstrap_user;
pub mod broker_ids;
pub mod cluster;
pub mod cluster_timeouts;
pub mod cpu_list;
pub mod definition;
pub mod document;
mod environment;
pub mod group;
pub mod group_config;
pub mod ids;
mod jaas_file;
pub mod kafka_settings;
pub mod limits;
pub mod listener;
pub mod load;
pub mod log;
pub mod log_level;
pub mod memory;
pub mod mqtt;
pub mod network;
pub mod node_roles;
pub mod operation;
mod properties;
mod protection;
mod providers;
pub mod queue;
mod rabbitmq;
pub mod remote_storage;
pub mod resource;
pub mod rocketmq;
pub mod running;
pub mod security;
pub mod security_transition;
pub mod server;
pub mod share_config;
pub mod store;
mod suggestion;
pub mod tiering;
pub mod topic_config;
mod topology;
pub mod transaction;
pub mod units;
pub mod web;
pub mod websocket;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use amqp::Administrators;
use bootstrap_user::BootstrapUser;
use broker_ids::DIRECT_NODE_MAX;
use definition::{Definition, InvalidValue, Kind, elements};
use group::GroupSettings;
use listener::{Listener, ListenerId, Protocol, Service};
use log::LogSettings;
use network::NetworkSettings;
use operation::OperationSettings;
use queue::QueueSettings;
use server::{ListenMode, ServerSettings};
use store::StoreSettings;
use transaction::TransactionSettings;

pub use load::{LoadedConfig, Sources};
pub use properties::files_at;
pub use suggestion::{did_you_mean, nearest, unknown_config};

/// Returns the broker setting tables with their titles, in documentation order.
pub fn sections() -> [(&'static str, &'static [Definition]); 17] {
    [
        ("Node", server::SERVER),
        ("Connections, requests and fetches", network::NETWORK),
        ("TLS and authentication", security::SECURITY),
        ("Authorization (ACLs)", authorizer::AUTHORIZER),
        ("Topic creation and topic defaults", log::LOG),
        ("Consumer groups", group::GROUP),
        ("Queues and share groups", queue::QUEUE),
        ("AMQP", amqp::AMQP),
        ("MQTT", mqtt::MQTT),
        ("WebSocket", websocket::WEBSOCKET),
        ("RocketMQ", rocketmq::ROCKETMQ),
        ("Transactions", transaction::TRANSACTION),
        ("Tiered storage", tiering::TIERING),
        ("Storage", store::STORE),
        ("Object storage", remote_storage::REMOTE_STORAGE),
        ("Cluster backups", backup::BACKUP),
        ("Monitoring, console and logging", operation::OPERATION),
    ]
}

/// Returns the definitions of all broker settings.
pub fn definitions() -> impl Iterator<Item = &'static Definition> {
    sections().into_iter().flat_map(|(_, table)| table)
}

/// Looks up the definition of a broker setting by name.
pub fn find(name: &str) -> Option<&'static Definition> {
    definitions().find(|definition| definition.name == name)
}

/// The origin of a configured value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A line of a properties file.
    File {
        /// Path of the properties file.
        path: PathBuf,
        /// One-based line number.
        line: usize,
    },
    /// An environment variable.
    Environment(String),
    /// The `--set` option.
    Set,
    /// A dedicated flag, such as `--cores`.
    Flag(&'static str),
    /// A value that a config provider or a secret file supplied, at the request of the inner source. It may
    /// be a secret, so error messages do not show it.
    Provider(Box<Source>),
}

impl Source {
    fn through_provider(self) -> Self {
        Self::Provider(Box::new(self))
    }

    fn is_provider(&self) -> bool {
        matches!(self, Self::Provider(_))
    }

    fn is_environment(&self) -> bool {
        match self {
            Self::Provider(inner) => inner.is_environment(),
            other => matches!(other, Self::Environment(_)),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{} line {line}", path.display()),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Set => f.write_str("--set"),
            Self::Flag(flag) => f.write_str(flag),
            Self::Provider(inner) => inner.fmt(f),
        }
    }
}

/// A key and its value as a source gives them. The key need not be a known setting.
#[derive(Clone)]
struct Entry {
    key: String,
    value: String,
    source: Source,
}

impl Entry {
    /// Builds an error that names the key and its source, but not the value.
    fn error(&self, reason: &str) -> ConfigError {
        ConfigError(format!("{} (from {}): {reason}", self.key, self.source))
    }
}

/// The settings given explicitly at startup, stored as validated strings.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Settings {
    values: BTreeMap<&'static str, (String, Option<Source>)>,
    /// Per-listener overrides, keyed by the prefix (the part between `listener.name.` and the setting name)
    /// and the setting name.
    listener_overrides: BTreeMap<(String, &'static str), (String, Option<Source>)>,
    /// The `rsm.config.*` settings, without that prefix and with underscores for dots.
    remote_properties: BTreeMap<String, String>,
}

/// Prints only the keys, because some values are secrets.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.keys()).entries(self.listener_overrides.keys()).finish()
    }
}

impl Settings {
    /// Returns the value of a setting if it was set explicitly at startup.
    pub fn explicit(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|(text, _)| text.as_str())
    }

    /// Returns the effective startup value of a setting: the explicit value, or else the default.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.explicit(name).or_else(|| find(name).and_then(|definition| definition.default))
    }

    /// Returns the source of a setting that was set explicitly at startup.
    pub fn source(&self, name: &str) -> Option<&Source> {
        self.values.get(name).and_then(|(_, source)| source.as_ref())
    }

    /// Returns whether a setting's value must not be shown to clients: it is a password, or a config provider
    /// supplied it for a TLS or SASL setting that takes free text, such as a URL with credentials.
    pub fn is_sensitive(&self, definition: &Definition) -> bool {
        definition.kind == Kind::Password
            || self.source(definition.name).is_some_and(Source::is_provider)
                && matches!(definition.kind, Kind::String | Kind::List)
                && security::SECURITY.iter().any(|other| other.name == definition.name)
    }

    /// Validates and stores a value. Unknown keys are silently ignored. Used by tests and flags;
    /// configuration files go through [`load`].
    ///
    /// # Errors
    /// Fails if the value is invalid for the setting.
    pub fn set(&mut self, name: &str, text: &str, source: Option<Source>) -> Result<(), InvalidValue> {
        if let Some(definition) = find(name) {
            let size = units::expand_size(definition, text);
            let text = size.as_deref().unwrap_or(text);
            definition.check(text)?;
            self.values.insert(definition.name, (text.trim().to_owned(), source));
        } else if let Some((prefix, definition)) = security::parse_listener_override(name) {
            definition.check(text)?;
            self.listener_overrides.insert((prefix, definition.name), (text.trim().to_owned(), source));
        } else if let Some(property) = name.strip_prefix(remote_storage::PROPERTY_PREFIX) {
            // The name of an environment variable does not distinguish dots from underscores.
            self.remote_properties.insert(property.replace('.', "_"), text.trim().to_owned());
        }
        Ok(())
    }

    /// Stores the value of `entry` as the setting `name`. An empty value is skipped if the setting has no default.
    fn set_entry(&mut self, name: &str, entry: &Entry) -> Result<(), ConfigError> {
        let value = entry.value.trim();
        if value.is_empty() && find(name).is_some_and(|definition| definition.default.is_none()) {
            return Ok(());
        }
        self.set(name, value, Some(entry.source.clone())).map_err(|invalid| {
            let reason = format!("{}; allowed: {}", invalid.reason, invalid.allowed);
            ConfigError::invalid(&entry.key, value, Some(&entry.source), &reason)
        })
    }

    fn set_if_absent(&mut self, name: &str, entry: &Entry) -> Result<(), ConfigError> {
        if self.explicit(name).is_some() { Ok(()) } else { self.set_entry(name, entry) }
    }
}

/// A configuration error that prevents startup. The message names the key, the value, its source and the
/// allowed values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

impl ConfigError {
    /// Returns whether the same configuration may work later, because a host name failed to resolve.
    pub fn is_transient(&self) -> bool {
        self.0.contains(listener::UNRESOLVED_HOST)
    }

    /// Builds the error for an invalid value. `source` is `None` for a default.
    fn invalid(name: &str, value: &str, source: Option<&Source>, reason: &str) -> Self {
        let (value, reason) = redact(value, source, reason);
        let source = source.map_or_else(|| "default".to_owned(), ToString::to_string);
        Self(format!("{name}={value} (from {source}): {reason}"))
    }
}

/// Returns a value and the reason why it is invalid as they may be shown. A value that a config provider
/// supplied is hidden, also where the reason quotes it or one of its elements.
fn redact<'a>(value: &'a str, source: Option<&Source>, reason: &str) -> (&'a str, String) {
    if !source.is_some_and(Source::is_provider) {
        return (value, reason.to_owned());
    }
    // A shorter text is no secret, and would match unrelated parts of the reason.
    let secrets = elements(value).filter(|element| element.len() >= 4);
    (
        security::HIDDEN,
        secrets.fold(reason.to_owned(), |reason, secret| reason.replace(secret, security::HIDDEN)),
    )
}

/// The validated, typed broker configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct BrokerConfig {
    /// Node identity, listeners and data directory.
    pub server: ServerSettings,
    /// Connection, request and fetch limits.
    pub network: NetworkSettings,
    /// Topic creation and topic defaults.
    pub log: LogSettings,
    /// Consumer group settings.
    pub group: GroupSettings,
    /// Queue and share group settings.
    pub queue: QueueSettings,
    /// AMQP settings.
    pub amqp: amqp::AmqpSettings,
    /// MQTT settings.
    pub mqtt: mqtt::MqttSettings,
    /// WebSocket settings.
    pub websocket: websocket::WebSocketSettings,
    /// RocketMQ settings.
    pub rocketmq: rocketmq::RocketMqSettings,
    /// Transaction settings.
    pub transaction: TransactionSettings,
    /// Tiered storage settings.
    pub tiering: tiering::TieringSettings,
    /// Storage engine settings.
    pub store: StoreSettings,
    /// Object storage settings.
    pub remote_storage: remote_storage::RemoteStorageSettings,
    /// Admin port, console and logging settings.
    pub operation: OperationSettings,
    /// Address of the admin port that serves metrics and health checks, or `None` if it is disabled.
    pub admin_address: Option<SocketAddr>,
    /// Per-address connection limits from `max.connections.per.ip.overrides`.
    connections_max_by_address: BTreeMap<IpAddr, i32>,
    /// The listeners with their bind and advertised addresses. The [Kafka listeners](Self::kafka_listeners) come
    /// first, and there is at least one.
    pub listeners: Vec<Listener>,
    /// The users who may administer the broker over AMQP and the management API without any permissions.
    pub administrators: Administrators,
    /// The authorization rules, or `None` if ACLs are not enforced.
    pub authorizer: Option<authorizer::Authorizer>,
    /// Where the node may start although clients can avoid its logins.
    pub unrestricted_access: authorizer::UnrestrictedAccess,
    /// Cluster membership settings, or `None` for a standalone node.
    pub cluster: Option<cluster::ClusterConfig>,
    /// The SCRAM user to create at startup if the cluster has none.
    pub bootstrap_user: Option<BootstrapUser>,
    /// `false` from a node's first start in a cluster until its shards have created their files. The cluster
    /// may already have topics during that time.
    pub has_served: bool,
    /// The factor by which `memory.bytes` shrinks or grows the budgets.
    pub memory_scale: memory::MemoryScale,
    /// The size beyond which a shard's commit log grows only for a batch that needs it.
    pub commit_log_target_bytes: u64,
    /// The condition of the disks, once startup has opened them.
    pub startup_disks: StartupDisks,
    /// The raw strings that the typed values were parsed from, with their sources.
    pub settings: Arc<Settings>,
}

impl BrokerConfig {
    /// Parses the typed values and validates constraints that span several settings.
    ///
    /// # Errors
    /// Fails with a message that names the invalid setting.
    pub fn new(settings: Settings) -> Result<Self, ConfigError> {
        let lookup = |name: &'static str| settings.text(name).map(Cow::Borrowed);
        let to_error =
            |invalid: InvalidValue| invalid_setting(&settings, invalid.name, &invalid.value, &invalid.reason);
        let server = ServerSettings::read(lookup).map_err(to_error)?;
        let network = NetworkSettings::read(lookup).map_err(to_error)?;
        let log = LogSettings::read(lookup).map_err(to_error)?;
        let transaction = TransactionSettings::read(lookup).map_err(to_error)?;
        let tiering = tiering::TieringSettings::read(lookup).map_err(to_error)?;
        let group = GroupSettings::read(lookup).map_err(to_error)?;
        let queue = QueueSettings::read(lookup).map_err(to_error)?;
        let store = StoreSettings::read(lookup).map_err(to_error)?;
        let operation = OperationSettings::read(lookup).map_err(to_error)?;
        let admin_address = operation.admin_address().map_err(|reason| {
            invalid_setting(&settings, "admin.listener", &operation.admin_listener, &reason)
        })?;
        check_data_dirs(&settings, &server, &store)?;
        check_direct_io(&settings, &store)?;
        check_groups(&settings, &group, &queue)?;
        let overrides = &network.max_connections_per_ip_overrides;
        let connections_max_by_address =
            network::resolve_connection_overrides(overrides).map_err(|(value, reason)| {
                invalid_setting(&settings, "max.connections.per.ip.overrides", &value, &reason)
            })?;
        let listeners = listener::listeners(&server)
            .map_err(|bad| invalid_setting(&settings, bad.setting, &bad.value, &bad.reason))?;
        settings.check_prefixes(
            listeners.iter().map(|listener| &listener.name).chain(&server.controller_listener_names),
        )?;
        if server.listen == ListenMode::Direct && server.node_id > DIRECT_NODE_MAX {
            let reason = format!(
                "must be at most {DIRECT_NODE_MAX} with listen=direct, which derives broker IDs from the \
             node ID"
            );
            return Err(invalid_setting(&settings, "node.id", &server.node_id.to_string(), &reason));
        }
        let setting_error = |(name, reason): security::SettingError| {
            invalid_setting(&settings, name, settings.text(name).unwrap_or(""), &reason)
        };
        let authorizer = authorizer::Authorizer::from_settings(&settings).map_err(setting_error)?;
        let websocket = websocket::WebSocketSettings::read(lookup).map_err(to_error)?;
        websocket.check().map_err(setting_error)?;
        let rocketmq = rocketmq::RocketMqSettings::read(lookup).map_err(to_error)?;
        rocketmq
            .check(&listeners, authorizer.is_some(), |it| settings.authenticates(it))
            .map_err(setting_error)?;
        let bootstrap_user = BootstrapUser::from_settings(&settings).map_err(setting_error)?;
        let cluster = cluster::ClusterConfig::from_settings(&server, &listeners).map_err(setting_error)?;
        Ok(Self {
            authorizer,
            unrestricted_access: authorizer::AuthorizerSettings::read(lookup)
                .map_err(to_error)?
                .unrestricted_access,
            cluster,
            bootstrap_user,
            amqp: amqp::AmqpSettings::read(lookup).map_err(to_error)?,
            administrators: Administrators::from_settings(&settings, &listeners).map_err(to_error)?,
            remote_storage: remote_storage::RemoteStorageSettings::from_settings(&settings)?,
            has_served: true,
            memory_scale: memory::MemoryScale::STANDARD,
            commit_log_target_bytes: u64::MAX,
            startup_disks: StartupDisks::default(),
            server,
            network,
            log,
            group,
            queue,
            mqtt: mqtt::MqttSettings::read(lookup).map_err(to_error)?,
            websocket,
            rocketmq,
            transaction,
            tiering,
            store,
            operation,
            admin_address,
            connections_max_by_address,
            listeners,
            settings: Arc::new(settings),
        })
    }

    /// Returns the default configuration.
    ///
    /// # Errors
    /// Does not fail in practice, because the defaults in this crate's tables are valid.
    pub fn defaults() -> Result<Self, ConfigError> {
        Self::new(Settings::default())
    }

    /// Returns the error for a setting whose value is valid in itself, but not on this machine.
    pub fn reject(&self, name: &str, reason: &str) -> ConfigError {
        invalid_setting(&self.settings, name, self.settings.text(name).unwrap_or_default(), reason)
    }

    /// Returns the maximum number of open connections allowed from `address`.
    pub fn max_connections_for(&self, address: IpAddr) -> i32 {
        let overridden = self.connections_max_by_address.get(&address).copied();
        overridden.unwrap_or(self.network.max_connections_per_ip)
    }

    /// Returns the listeners for Kafka clients and other nodes, which are the only ones that may be advertised.
    /// The index of each listener is its [`ListenerId`].
    pub fn kafka_listeners(&self) -> &[Listener] {
        let count = self.listeners.partition_point(|listener| listener.protocol.service() == Service::Kafka);
        &self.listeners[..count]
    }

    /// Returns whether other cluster nodes may connect on the given listener. If either that listener or the
    /// inter-broker listener uses TLS or SASL, or is reserved for nodes, only the inter-broker listener is
    /// allowed. The alternate inter-broker listener counts as a second one.
    pub fn accepts_peers_on(&self, listener: ListenerId) -> bool {
        let is_plain = |id: ListenerId| {
            self.listeners[id.0].protocol == Protocol::Plaintext && !self.listeners[id.0].is_peer_only
        };
        self.cluster.as_ref().is_some_and(|cluster| {
            cluster.listeners().any(|id| id == listener || is_plain(id) && is_plain(listener))
        })
    }

    /// Returns whether `listener` is the inter-broker listener of a cluster node, or its alternate.
    pub fn is_inter_node(&self, listener: ListenerId) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.listeners().any(|id| id == listener))
    }

    /// Returns all data directories as configured. There is at least one.
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        let others = self.server.data_dirs.iter().skip(1).map(PathBuf::from);
        std::iter::once(self.data_dir().to_path_buf()).chain(others).collect()
    }

    /// Returns the number of data directories. The shard count is a multiple of it.
    pub fn disk_count(&self) -> u32 {
        self.server.data_dirs.len().max(1) as u32
    }

    /// Returns the position in `log.dirs` of the directory that a shard uses.
    pub fn disk_of(&self, shard: crate::ids::ShardId) -> usize {
        (shard.0 % self.disk_count()) as usize
    }

    /// Returns the first data directory, which holds the metadata, as configured.
    pub fn data_dir(&self) -> &Path {
        Path::new(self.server.data_dirs.first().map_or("./data", String::as_str))
    }

    /// Returns the absolute path of the data directory, for use in messages where `./data` would be
    /// ambiguous.
    pub fn absolute_data_dir(&self) -> PathBuf {
        absolute_path(self.data_dir())
    }

    /// Returns the directory that holds the commit logs.
    pub fn commit_log_dir(&self) -> &Path {
        self.store.commit_log_dir.as_deref().map_or(self.data_dir(), Path::new)
    }
}

/// The condition in which a starting node has found its disks, which it records in the metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StartupDisks {
    /// The disks that are missing or have failed.
    pub offline: crate::ids::DiskSet,
    /// The position of each empty disk that replaces a lost one, and whether the operator allows data loss for it.
    pub replacements: Vec<(u32, bool)>,
}

fn check_direct_io(settings: &Settings, store: &StoreSettings) -> Result<(), ConfigError> {
    if store.o_direct != Some(false) {
        return Ok(());
    }
    if store.segment_writes == store::SegmentWritesSetting::Direct {
        let reason = "must be auto or buffered with storage.o_direct=false";
        return Err(invalid_setting(settings, "storage.segment.writes", "direct", reason));
    }
    if let Some(bytes) = store.commit_bypass_min_bytes.filter(|bytes| *bytes > 0) {
        let reason = "must be 0 with storage.o_direct=false";
        return Err(invalid_setting(settings, "commit.bypass.min.bytes", &bytes.to_string(), reason));
    }
    Ok(())
}

fn check_groups(
    settings: &Settings,
    group: &GroupSettings,
    queue: &QueueSettings,
) -> Result<(), ConfigError> {
    if group.min_session_timeout_ms > group.max_session_timeout_ms {
        let value = group.min_session_timeout_ms.to_string();
        let reason = "must not exceed group.max.session.timeout.ms";
        return Err(invalid_setting(settings, "group.min.session.timeout.ms", &value, reason));
    }
    if let Err((name, reason)) = group.check_consumer_protocol().and_then(|()| queue.check_bounds(|_| None)) {
        let name = find(&format!("group.{name}")).map_or(name, |definition| definition.name);
        return Err(invalid_setting(settings, name, settings.text(name).unwrap_or_default(), &reason));
    }
    if !group.has_protocol(group::CLASSIC) {
        let reason = "the classic protocol must be enabled";
        return Err(invalid_setting(settings, "group.coordinator.rebalance.protocols", "", reason));
    }
    Ok(())
}

fn check_data_dirs(
    settings: &Settings,
    server: &ServerSettings,
    store: &StoreSettings,
) -> Result<(), ConfigError> {
    let reason = if server.data_dirs.len() > reactor::limits::DISKS_MAX {
        format!("at most {} directories are supported", reactor::limits::DISKS_MAX)
    } else if server.data_dirs.len() > 1 && store.commit_log_dir.is_some() {
        "each of several directories holds its own commit logs; unset commit.log.dir".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid_setting(settings, "log.dirs", &server.data_dirs.join(","), &reason))
}

/// Makes `path` absolute using the working directory, without accessing the file system. Returns `path`
/// unchanged on failure.
pub fn absolute_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Builds the error for an invalid setting, including where its value came from.
fn invalid_setting(settings: &Settings, name: &str, value: &str, reason: &str) -> ConfigError {
    ConfigError::invalid(name, value, settings.source(name), reason)
}

#[cfg(test)]
mod tests;

//! The configuration of a broker: Kafka's property names, and ours.
//!
//! Sources, the later ones stronger: defaults, the file of `--config`, the environment, `--set`, and flags of
//! their own such as `--cores`. An unknown key is a warning, as in Kafka. A value that is not allowed ends the
//! start with its key, its value, where it came from and what is allowed. What is not built yet is refused by its
//! name, so that nobody believes in a guarantee that is not there.
//!
//! [`Settings`] keeps the texts and where each came from, for `DescribeConfigs` and for the defaults of topics.
//! [`BrokerConfig`] holds the typed values that code reads; [`running`] those that may have changed since the start.

pub mod authorizer;
pub mod broker_ids;
pub mod cluster;
pub mod definition;
pub mod document;
pub mod group;
pub mod group_config;
pub mod listener;
pub mod load;
pub mod log;
pub mod network;
pub mod operation;
pub mod properties;
pub mod resource;
pub mod running;
pub mod security;
pub mod server;
pub mod store;
pub mod topic_config;
pub mod traits;
pub mod transaction;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use definition::{Definition, Invalid};
use group::GroupSettings;
use listener::{Listener, ListenerId, Protocol};
use log::LogSettings;
use network::NetworkSettings;
use operation::OperationSettings;
use server::{ListenMode, ServerSettings};
use store::StoreSettings;
use transaction::TransactionSettings;

use broker_ids::DIRECT_NODE_MAX;

pub use load::{Loaded, Sources};

/// The tables of broker settings with their titles, in the order of the documentation.
pub fn sections() -> [(&'static str, &'static [Definition]); 9] {
    [
        ("Node", server::SERVER),
        ("Connections, requests, fetches", network::NETWORK),
        ("TLS and logins", security::SECURITY),
        ("ACLs", authorizer::AUTHORIZER),
        ("Topics and the defaults of their settings", log::LOG),
        ("Consumer groups", group::GROUP),
        ("Transactions", transaction::TRANSACTION),
        ("Storage", store::STORE),
        ("Operation", operation::OPERATION),
    ]
}

/// The definition of a broker setting.
pub fn find(name: &str) -> Option<&'static Definition> {
    sections().into_iter().flat_map(|(_, table)| table).find(|each| each.name == name)
}

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A line of a properties file.
    File {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
    },
    /// An environment variable.
    Environment(String),
    /// `--set`.
    Set,
    /// A flag of its own, such as `--cores`.
    Flag(&'static str),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line } => write!(f, "{} line {line}", path.display()),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Set => f.write_str("--set"),
            Self::Flag(flag) => f.write_str(flag),
        }
    }
}

/// The values that someone set at start, as texts that passed their checks.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Settings {
    values: BTreeMap<&'static str, (String, Option<Source>)>,
    /// By what stands between `listener.name.` and the setting, and by that.
    of_listeners: BTreeMap<(String, &'static str), (String, Option<Source>)>,
}

/// Some values are secrets.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.keys()).entries(self.of_listeners.keys()).finish()
    }
}

impl Settings {
    /// The text of a setting that was set at start.
    pub fn explicit(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|(text, _)| text.as_str())
    }

    /// The text of a setting: what was set at start, or the default.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.explicit(name).or_else(|| find(name).and_then(|definition| definition.default))
    }

    /// Where the value of a setting came from, when it was set at start.
    pub fn source(&self, name: &str) -> Option<&Source> {
        self.values.get(name).and_then(|(_, source)| source.as_ref())
    }

    /// Sets a value after checking it. For tests and for flags; files go through [`load`].
    ///
    /// # Errors
    /// A value that is not allowed; an unknown key is left out silently.
    pub fn set(&mut self, name: &str, text: &str, source: Option<Source>) -> Result<(), Invalid> {
        if let Some(definition) = find(name) {
            definition.check(text)?;
            self.values.insert(definition.name, (text.trim().to_owned(), source));
        } else if let Some((prefix, definition)) = security::prefixed(name) {
            definition.check(text)?;
            self.of_listeners.insert((prefix, definition.name), (text.trim().to_owned(), source));
        }
        Ok(())
    }
}

/// Why the broker does not start: one sentence with the key, the value, its source and what is allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError(pub String);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfigError {}

/// The typed configuration of a broker, checked.
#[derive(Debug, Clone, PartialEq)]
pub struct BrokerConfig {
    /// The node itself.
    pub server: ServerSettings,
    /// Connections, requests, fetches.
    pub network: NetworkSettings,
    /// Topics and their defaults.
    pub log: LogSettings,
    /// Consumer groups.
    pub group: GroupSettings,
    /// Transactions.
    pub transaction: TransactionSettings,
    /// Storage.
    pub store: StoreSettings,
    /// Metrics, health and log lines.
    pub operation: OperationSettings,
    /// Where metrics and health are served, if anywhere.
    pub admin_address: Option<SocketAddr>,
    /// Addresses with a number of connections of their own.
    connections_max_by_address: BTreeMap<IpAddr, i32>,
    /// Where to listen and what clients are told; at least one.
    pub listeners: Vec<Listener>,
    /// Its cluster, unless it is alone.
    pub cluster: Option<cluster::ClusterConfig>,
    /// False from a node's first start in a cluster until its shards have their files: there may be topics before that.
    pub has_served: bool,
    /// The texts behind the values, with their sources.
    pub settings: Arc<Settings>,
}

impl BrokerConfig {
    /// Reads the typed values and checks what involves several settings.
    ///
    /// # Errors
    /// One sentence about the setting at fault.
    pub fn new(settings: Settings) -> Result<Self, ConfigError> {
        let lookup = |name: &'static str| settings.text(name).map(Cow::Borrowed);
        let wrong = |invalid: Invalid| refusal(&settings, invalid.name, &invalid.value, &invalid.reason);
        let server = ServerSettings::read(lookup).map_err(wrong)?;
        let network = NetworkSettings::read(lookup).map_err(wrong)?;
        let mut log = LogSettings::read(lookup).map_err(wrong)?;
        // Who brings the settings of a larger cluster can create topics; a warning tells (`load`).
        let wanted = settings
            .explicit("default.replication.factor")
            .map_or(log::REPLICAS, |_| log.default_replication_factor);
        log.default_replication_factor = if server.cluster.is_empty() { 1 } else { wanted };
        let transaction = TransactionSettings::read(lookup).map_err(wrong)?;
        let group = GroupSettings::read(lookup).map_err(wrong)?;
        let store = StoreSettings::read(lookup).map_err(wrong)?;
        let operation = OperationSettings::read(lookup).map_err(wrong)?;
        let admin_address = operation
            .admin_address()
            .map_err(|reason| refusal(&settings, "admin.listener", &operation.admin_listener, &reason))?;
        if let [_, _, ..] = server.data_dirs.as_slice() {
            let value = server.data_dirs.join(",");
            return Err(refusal(&settings, "log.dirs", &value, "one data folder is supported, not several"));
        }
        if group.min_session_timeout_ms > group.max_session_timeout_ms {
            let value = group.min_session_timeout_ms.to_string();
            let reason = "must not be above group.max.session.timeout.ms";
            return Err(refusal(&settings, "group.min.session.timeout.ms", &value, reason));
        }
        if let Err((name, reason)) = group.check_consumers() {
            let name = find(&format!("group.{name}")).map_or(name, |definition| definition.name);
            return Err(refusal(&settings, name, settings.text(name).unwrap_or_default(), &reason));
        }
        if !group.protocols.iter().any(|protocol| protocol == group::CLASSIC) {
            let reason = "the classic protocol cannot be left out";
            return Err(refusal(&settings, "group.coordinator.rebalance.protocols", "", reason));
        }
        let overrides = &network.max_connections_per_ip_overrides;
        let connections_max_by_address = network::by_address(overrides).map_err(|(value, reason)| {
            refusal(&settings, "max.connections.per.ip.overrides", &value, &reason)
        })?;
        let listeners = listener::listeners(&server)
            .map_err(|bad| refusal(&settings, bad.setting, &bad.value, &bad.reason))?;
        settings.check_prefixes(
            listeners.iter().map(|each| &each.name).chain(&server.controller_listener_names),
        )?;
        if server.listen == ListenMode::Direct && server.node_id > DIRECT_NODE_MAX {
            let reason = format!("listen=direct numbers the shards of nodes up to {DIRECT_NODE_MAX}");
            return Err(refusal(&settings, "node.id", &server.node_id.to_string(), &reason));
        }
        authorizer::Authorizer::of(&settings)
            .map_err(|(name, reason)| refusal(&settings, name, settings.text(name).unwrap_or(""), &reason))?;
        let cluster = cluster::ClusterConfig::of(&server, &listeners)
            .map_err(|(name, reason)| refusal(&settings, name, settings.text(name).unwrap_or(""), &reason))?;
        Ok(Self {
            cluster,
            has_served: true,
            server,
            network,
            log,
            group,
            transaction,
            store,
            operation,
            admin_address,
            connections_max_by_address,
            listeners,
            settings: Arc::new(settings),
        })
    }

    /// The configuration when nobody sets anything.
    ///
    /// # Errors
    /// None that the tables of this crate can cause.
    pub fn defaults() -> Result<Self, ConfigError> {
        Self::new(Settings::default())
    }

    /// How many connections an address may keep open.
    pub fn connections_max_of(&self, address: IpAddr) -> i32 {
        let own = self.connections_max_by_address.get(&address).copied();
        own.unwrap_or(self.network.max_connections_per_ip)
    }

    /// Whether another node may come to this listener. Where TLS or logins are in play, to its own alone.
    pub fn takes_nodes_at(&self, at: ListenerId) -> bool {
        let is_plain = |id: ListenerId| self.listeners[id.0].protocol == Protocol::Plaintext;
        self.cluster
            .as_ref()
            .is_some_and(|cluster| cluster.listener == at || is_plain(cluster.listener) && is_plain(at))
    }

    /// The data folder.
    pub fn data_dir(&self) -> &Path {
        Path::new(self.server.data_dirs.first().map_or("./data", String::as_str))
    }

    /// The same from the root on, for people: `./data` alone would not say whose.
    pub fn whole_data_dir(&self) -> PathBuf {
        whole_path(self.data_dir())
    }

    /// The folder of the commit logs.
    pub fn commit_log_dir(&self) -> &Path {
        self.store.commit_log_dir.as_deref().map_or(self.data_dir(), Path::new)
    }
}

/// A path from the root on. Asks for the working folder and no file.
pub fn whole_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn refusal(settings: &Settings, name: &str, value: &str, reason: &str) -> ConfigError {
    let source = settings.source(name).map_or_else(|| "default".to_owned(), ToString::to_string);
    ConfigError(format!("{name}={value} (from {source}): {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(pairs: &[(&str, &str)]) -> Result<BrokerConfig, ConfigError> {
        let mut settings = Settings::default();
        for (name, text) in pairs {
            settings
                .set(name, text, Some(Source::Set))
                .map_err(|invalid| ConfigError(invalid.to_string()))?;
        }
        BrokerConfig::new(settings)
    }

    #[test]
    fn every_default_passes_its_own_check() {
        for definition in sections().into_iter().flat_map(|(_, table)| table) {
            definition.default.map_or(Ok(()), |text| definition.check(text)).unwrap();
            assert!(definition.doc.trim().ends_with('.'), "{} needs a sentence", definition.name);
        }
        let config = BrokerConfig::defaults().unwrap();
        assert_eq!(config.listeners[0].address.to_string(), "127.0.0.1:9092");
        assert_eq!(config.data_dir(), Path::new("./data"));
        assert_eq!(config.commit_log_dir(), Path::new("./data"));
    }

    #[test]
    fn no_setting_is_in_two_tables() {
        let mut names: Vec<_> = sections().into_iter().flat_map(|(_, t)| t).map(|each| each.name).collect();
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all);
    }

    #[test]
    fn a_setting_of_a_mechanism_goes_before_that_of_its_listener_and_of_all() {
        let config = with(&[
            ("listeners", "SASL_SSL://127.0.0.1:9093,SSL://127.0.0.1:9094"),
            ("connections.max.reauth.ms", "1"),
            ("listener.name.sasl_ssl.connections.max.reauth.ms", "2"),
            ("listener.name.sasl_ssl.scram-sha-256.connections.max.reauth.ms", "3"),
        ]);
        let settings = config.unwrap().settings;
        let of = |(name, mechanism)| settings.of_listener(name, mechanism).read().unwrap().reauth_ms;
        assert_eq!(
            [("SSL", None), ("SASL_SSL", Some("PLAIN")), ("SASL_SSL", Some("SCRAM-SHA-256"))].map(of),
            [1, 2, 3]
        );
        let error = with(&[("listener.name.sssl.ssl.client.auth", "required")]).unwrap_err().to_string();
        assert!(error.ends_with("there is no listener of this name in listeners"), "{error}");
    }

    #[test]
    fn listeners_have_names_addresses_and_what_clients_are_told() {
        let config = with(&[
            ("listeners", "inside://127.0.0.1:1, OUT://[::1]:2, CONTROLLER://:9093"),
            ("advertised.listeners", "OUT://broker.example:3,CONTROLLER://h:9093"),
            ("listener.security.protocol.map", "INSIDE:PLAINTEXT,OUT:PLAINTEXT,CONTROLLER:PLAINTEXT"),
            ("controller.listener.names", "controller"),
        ])
        .unwrap();
        let told: Vec<_> = config
            .listeners
            .iter()
            .map(|each| (each.advertised_host.as_str(), each.advertised_port))
            .collect();
        assert_eq!(told, [("127.0.0.1", 1), ("broker.example", 3)]);
        assert_eq!(config.listeners[1].address.to_string(), "[::1]:2");
        for bad in ["x", "A://h", "A://h:99999", "://h:1", "A://::1:9", "PLAINTEXT://0.0.0.0:9092"] {
            assert!(with(&[("listeners", bad)]).is_err(), "{bad}");
        }
        let stray = with(&[("advertised.listeners", "OTHER://h:1")]).unwrap_err();
        assert!(stray.to_string().contains("no listener of this name"));
        // An empty host is every address here, and to clients the machine's name.
        let config =
            with(&[("advertised.listeners", "PLAINTEXT://:7"), ("admin.listener", ":9644")]).unwrap();
        assert!(!config.listeners[0].advertised_host.is_empty());
        assert_eq!(config.admin_address.unwrap().to_string(), "[::]:9644");
        let nowhere = with(&[("advertised.listeners", "PLAINTEXT://0.0.0.0:7")]).unwrap_err().to_string();
        assert!(
            nowhere.starts_with("advertised.listeners=PLAINTEXT://0.0.0.0:7 (from --set): "),
            "{nowhere}"
        );
    }

    #[test]
    fn groups_cannot_be_left_without_a_protocol() {
        let error = with(&[("group.coordinator.rebalance.protocols", "")]).unwrap_err().to_string();
        assert!(error.ends_with("the classic protocol cannot be left out"), "{error}");
    }

    #[test]
    fn several_data_folders_are_refused() {
        let error = with(&[("log.dirs", "/a,/b")]).unwrap_err().to_string();
        assert_eq!(error, "log.dirs=/a,/b (from --set): one data folder is supported, not several");
    }
}

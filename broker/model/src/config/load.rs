//! Loads settings from the properties file, the environment and the command line, in increasing order of
//! precedence.
//!
//! The environment variable for a setting is its name in upper case, with the prefix `CORELANE_` and with `_`
//! in place of `.` and `-`. For example, `CORELANE_LOG_DIRS` sets `log.dirs`. Variables are matched against
//! the names of known settings, so the mapping is unambiguous.

use std::borrow::Cow;
use std::path::PathBuf;

use super::operation::OperationSettings;
use super::{BrokerConfig, ConfigError, Settings, Source, find, properties, sections, security};
use crate::config::definition::Definition;

/// Environment variables that have the `CORELANE_` prefix but are not broker settings.
const OTHER_VARIABLES: &[&str] = &[
    "CORELANE_CONFIG",
    "CORELANE_LOG",
    "CORELANE_BOOTSTRAP",
    "CORELANE_CONTEXT",
    "CORELANE_TLS",
    "CORELANE_TLS_CA",
    "CORELANE_TLS_CERT",
    "CORELANE_TLS_KEY",
    "CORELANE_SASL_USER",
    "CORELANE_SASL_PASSWORD_FILE",
    "CORELANE_SASL_MECHANISM",
];

/// Maximum size of a properties file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Kafka settings that are accepted but ignored. A trailing `*` matches any suffix.
pub static IGNORED: &[&str] = &[
    "advertised.host.name",
    "alter.config.policy.class.name",
    "auto.leader.rebalance.enable",
    "background.threads",
    "broker.heartbeat.interval.ms",
    "broker.id.generation.enable",
    "broker.session.timeout.ms",
    "controlled.shutdown.*",
    "controller.*",
    "create.topic.policy.class.name",
    "delete.records.purgatory.purge.interval.requests",
    "fetch.purgatory.purge.interval.requests",
    "group.consumer.assignor.offload.enable",
    "group.consumer.regex.refresh.interval.ms",
    "group.coordinator.append.linger.ms",
    "group.coordinator.threads",
    "group.share.*",
    "group.streams.*",
    "initial.broker.registration.timeout.ms",
    "inter.broker.protocol.version",
    "kafka.*",
    "leader.imbalance.per.broker.percentage",
    "log.cleaner.io.buffer.*",
    "log.cleaner.threads",
    "log.dir.failure.timeout.ms",
    "log.flush.offset.checkpoint.interval.ms",
    "log.flush.scheduler.interval.ms",
    "log.flush.start.offset.checkpoint.interval.ms",
    "log.initial.task.delay.ms",
    "log.message.downconversion.enable",
    "log.message.format.version",
    "log.roll.jitter.*",
    "metadata.*",
    "metric.reporters",
    "metrics.*",
    "num.io.threads",
    "num.network.threads",
    "num.recovery.threads.per.data.dir",
    "num.replica.alter.log.dirs.threads",
    "num.replica.fetchers",
    "offsets.commit.timeout.ms",
    "offsets.load.buffer.size",
    "offsets.topic.compression.codec",
    "process.roles",
    "producer.purgatory.purge.interval.requests",
    "queued.max.request.bytes",
    "queued.max.requests",
    "quota.*",
    "remote.log.*",
    "replica.*",
    "request.timeout.ms",
    "sasl.*",
    "security.*",
    "server.max.startup.time.ms",
    "share.coordinator.*",
    "socket.connection.setup.timeout.*",
    "socket.listen.backlog.size",
    "socket.receive.buffer.bytes",
    "socket.send.buffer.bytes",
    "ssl.*",
    "telemetry.*",
    "transaction.*",
    "unstable.*",
    "zookeeper.*",
];

/// Settings that enable a missing feature or data guarantee, each with the error message. Any value other
/// than empty or `false` is rejected.
static REJECTED: &[(&str, &str)] =
    &[("remote.log.storage.system.enable", "tiered storage is not implemented")];

/// Settings whose values above 1 apply only in a cluster.
static REPLICATION_SETTINGS: &[&str] =
    &["default.replication.factor", "offsets.topic.replication.factor", "min.insync.replicas"];

/// The sources that settings are loaded from.
#[derive(Debug, Default, Clone)]
pub struct Sources {
    /// The properties file given with `--config`.
    pub file: Option<PathBuf>,
    /// Environment variables as name-value pairs.
    pub environment: Vec<(String, String)>,
    /// The `key=value` arguments of `--set`.
    pub set: Vec<String>,
    /// Dedicated flags, as `(flag, setting name, value)`.
    pub flags: Vec<(&'static str, &'static str, String)>,
}

/// A loaded configuration and the warnings to show at startup.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// The validated configuration.
    pub config: BrokerConfig,
    /// Warnings for the operator, one message each.
    pub warnings: Vec<String>,
}

impl Sources {
    /// Reads all sources and validates the resulting configuration.
    ///
    /// # Errors
    /// Fails if the properties file cannot be read or a value is invalid.
    pub fn load(&self) -> Result<LoadedConfig, ConfigError> {
        let collector = self.collect();
        let mut warnings = collector.warnings();
        warnings.extend(super::authorizer::warning(&collector.settings).map(str::to_owned));
        match collector.error {
            Some(error) => Err(error),
            None => Ok(LoadedConfig { config: BrokerConfig::new(collector.settings)?, warnings }),
        }
    }

    /// Returns the logging and admin settings on a best-effort basis, so that a configuration error can be
    /// logged in the requested format.
    pub fn operation(&self) -> Option<OperationSettings> {
        let settings = self.collect().settings;
        OperationSettings::read(|name| settings.text(name).map(Cow::Borrowed)).ok()
    }

    fn collect(&self) -> SettingsCollector {
        let mut collector = SettingsCollector::default();
        if let Some(path) = &self.file {
            let entries = read_file(path).unwrap_or_else(|error| {
                collector.record_error(error);
                Vec::new()
            });
            for entry in entries {
                let source = Source::File { path: path.clone(), line: entry.line };
                collector.put(&entry.key, &entry.value, source);
            }
        }
        self.read_environment(&mut collector);
        for text in &self.set {
            match text.split_once('=') {
                Some((key, value)) => collector.put(key.trim(), value, Source::Set),
                None => collector.record_error(ConfigError(format!(
                    "--set {text}: expected key=value, for example num.partitions=3"
                ))),
            }
        }
        for (flag, key, value) in &self.flags {
            collector.put(key, value, Source::Flag(flag));
        }
        collector
    }

    fn read_environment(&self, collector: &mut SettingsCollector) {
        for (variable, value) in &self.environment {
            if !variable.starts_with("CORELANE_") || OTHER_VARIABLES.contains(&variable.as_str()) {
                continue;
            }
            let definitions = sections().into_iter().flat_map(|(_, table)| table);
            let mut names = definitions.map(|definition| definition.name).chain(TOPIC_RETENTION_SETTINGS);
            let listener_override = variable
                .strip_prefix("CORELANE_")
                .filter(|key| security::parse_listener_override(key).is_some());
            match names.find(|name| env_var_name(name) == *variable).or(listener_override) {
                Some(name) => collector.put(name, value, Source::Environment(variable.clone())),
                None if is_kubernetes_service_variable(variable, value) => {}
                None => collector.unknown.push(format!("environment variable {variable}")),
            }
        }
    }
}

/// Topic-level retention settings that are rejected in the broker configuration. Ignoring them would leave
/// the defaults in effect, which could delete records that the operator meant to keep.
const TOPIC_RETENTION_SETTINGS: [&str; 3] = ["retention.ms", "retention.bytes", "cleanup.policy"];

/// Returns whether the variable looks like one that Kubernetes injects into every pod for each Service, named
/// after that Service.
fn is_kubernetes_service_variable(variable: &str, value: &str) -> bool {
    let is_address = value.starts_with("tcp://") || value.starts_with("udp://");
    let is_port = |rest: &str| rest.starts_with(|first: char| first.is_ascii_digit());
    variable.ends_with("_SERVICE_HOST")
        || variable.contains("_SERVICE_PORT")
        || variable.ends_with("_PORT") && is_address
        || variable.split_once("_PORT_").is_some_and(|(_, rest)| is_port(rest))
}

/// Returns the name of the environment variable for a setting.
pub fn env_var_name(name: &str) -> String {
    format!("CORELANE_{}", name.to_ascii_uppercase().replace(['.', '-'], "_"))
}

fn read_file(path: &PathBuf) -> Result<Vec<properties::Property>, ConfigError> {
    let file_error = |reason: String| ConfigError(format!("--config {}: {reason}", path.display()));
    let size = std::fs::metadata(path).map_err(|error| file_error(error.to_string()))?.len();
    if size > FILE_BYTES_MAX {
        return Err(file_error(format!("the file is too large ({size} bytes)")));
    }
    let bytes = std::fs::read(path).map_err(|error| file_error(error.to_string()))?;
    let text = String::from_utf8(bytes).map_err(|_| file_error("the file is not valid UTF-8".to_owned()))?;
    properties::parse(&text).map_err(|error| file_error(error.to_string()))
}

/// Accumulates settings, warnings and the first error while the sources are read.
#[derive(Default)]
struct SettingsCollector {
    settings: Settings,
    unknown: Vec<String>,
    ignored: Vec<String>,
    /// The first error encountered.
    error: Option<ConfigError>,
}

impl SettingsCollector {
    fn record_error(&mut self, error: ConfigError) {
        self.error.get_or_insert(error);
    }

    fn put(&mut self, key: &str, value: &str, source: Source) {
        if let Err(error) = self.try_put(key, value, source) {
            self.record_error(error);
        }
    }

    fn try_put(&mut self, key: &str, value: &str, source: Source) -> Result<(), ConfigError> {
        // Resolve Kafka's aliases and pre-3.0 names.
        let name = match key {
            "log.dir" => "log.dirs",
            "broker.id" => "node.id",
            "security.inter.broker.protocol" if value.trim() != "PLAINTEXT" => "inter.broker.listener.name",
            other => other,
        };
        if let Some((_, reason)) = REJECTED.iter().find(|(rejected, _)| *rejected == name) {
            let off = value.trim().is_empty() || value.trim().eq_ignore_ascii_case("false");
            return if off {
                Ok(())
            } else {
                Err(ConfigError(format!("{key}={value} (from {source}): {reason}")))
            };
        }
        let listener_override = security::parse_listener_override(name).map(|(_, definition)| definition);
        let Some(definition) = find(name).or(listener_override) else {
            if TOPIC_RETENTION_SETTINGS.contains(&name) {
                let shown = format!("{key}={} (from {source})", value.trim());
                return Err(ConfigError(format!(
                    "{shown}: this is a topic-level setting; use log.{name} to set the default for \
                     all topics"
                )));
            }
            if name.contains("client.auth")
                || name.starts_with("authorizer.")
                || security::is_unknown_setting(name)
            {
                return Err(ConfigError(format!(
                    "{key} (from {source}): unknown security setting; ignoring it could allow \
                     unauthorized access"
                )));
            }
            // This may be a line of a PEM key whose continuation backslashes are missing, so report only its
            // location.
            if !key.contains('.')
                && key.contains(|char: char| char.is_ascii_uppercase() || "+/".contains(char))
            {
                self.unknown.push(format!("in {source}"));
                return Ok(());
            }
            let ignored = IGNORED.iter().any(|pattern| matches(pattern, name));
            let list = if ignored { &mut self.ignored } else { &mut self.unknown };
            list.push(key.to_owned());
            return Ok(());
        };
        if value.trim().is_empty() && definition.default.is_none() && listener_override.is_none() {
            return Ok(());
        }
        let shown = format!("{key}={} (from {source})", value.trim());
        self.settings
            .set(name, value, Some(source))
            .map_err(|invalid| invalid_value(definition, &shown, &invalid.reason))
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self
            .unknown
            .iter()
            .map(|key| format!("unknown setting {key} is ignored; check its spelling"))
            .collect();
        if !self.ignored.is_empty() {
            warnings.push(format!(
                "these Kafka settings do not apply to Corelane and are ignored: {}",
                self.ignored.join(", ")
            ));
        }
        let is_above_one = |name: &&str| self.settings.explicit(name).is_some_and(|text| text != "1");
        let replicas: Vec<&str> =
            REPLICATION_SETTINGS.iter().copied().filter(|name| is_above_one(name)).collect();
        if !replicas.is_empty() && self.settings.explicit("cluster").is_none_or(str::is_empty) {
            let names = replicas.join(", ");
            warnings.push(format!(
                "this is a standalone node, so every topic has a single replica and these settings \
                 are ignored: {names}"
            ));
        }
        warnings
    }
}

fn invalid_value(definition: &Definition, shown: &str, reason: &str) -> ConfigError {
    ConfigError(format!("{shown}: {reason}; allowed: {}", definition.allowed()))
}

fn matches(pattern: &str, key: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == key, |prefix| key.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::operation::LogFormat;
    use std::io::Write as _;

    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    #[test]
    fn later_sources_take_precedence() {
        let file = file("num.partitions=2\nnode.id=2\nlog.dirs=/file\ncores=1\n");
        let sources = Sources {
            file: Some(file.path().to_owned()),
            environment: vec![
                ("CORELANE_NODE_ID".into(), "3".into()),
                ("CORELANE_LOG_DIRS".into(), "/environment".into()),
                ("CORELANE_CORES".into(), "2".into()),
                ("CORELANE_STORAGE_O_DIRECT".into(), "false".into()),
                ("HOME".into(), "/".into()),
            ],
            set: vec!["log.dirs=/set".into(), "cores=3".into()],
            flags: vec![("--cores", "cores", "4".into())],
        };
        let loaded = sources.load().unwrap();
        assert_eq!(loaded.config.log.num_partitions, 2);
        assert_eq!(loaded.config.server.node_id, 3);
        assert_eq!(loaded.config.server.data_dirs, ["/set"]);
        assert_eq!(loaded.config.server.cores, Some(4));
        assert!(!loaded.config.store.o_direct);
        assert!(loaded.warnings.is_empty());
        assert_eq!(loaded.config.settings.source("cores"), Some(&Source::Flag("--cores")));
    }

    #[test]
    fn log_format_is_available_despite_invalid_configuration() {
        let set = |texts: &[&str]| Sources {
            set: texts.iter().map(|text| (*text).to_owned()).collect(),
            ..Sources::default()
        };
        let sources = set(&["num.partitions=0", "nonsense", "log.format=json"]);
        assert!(sources.load().unwrap_err().to_string().starts_with("num.partitions=0 (from --set)"));
        assert_eq!(sources.operation().unwrap().log_format, LogFormat::Json);
        assert_eq!(set(&["log.format=xml"]).operation().unwrap().log_format, LogFormat::Text);
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        let warns = |variable: &str, value: &str| {
            let environment = vec![(variable.to_owned(), value.to_owned())];
            !Sources { environment, ..Sources::default() }.load().unwrap().warnings.is_empty()
        };
        for (variable, value) in [
            ("CORELANE_SERVICE_HOST", "10.0.0.7"),
            ("CORELANE_SERVICE_PORT", "9092"),
            ("CORELANE_SERVICE_PORT_KAFKA", "9092"),
            ("CORELANE_PORT", "tcp://10.0.0.7:9092"),
            ("CORELANE_PORT_9092_TCP", "tcp://10.0.0.7:9092"),
            ("CORELANE_PORT_9092_TCP_ADDR", "10.0.0.7"),
            ("CORELANE_ADMIN_PORT_9644_TCP_PROTO", "tcp"),
        ] {
            assert!(!warns(variable, value), "{variable}");
        }
        assert!(warns("CORELANE_PORT", "9092"), "this is probably meant as the listener port");
        assert!(warns("CORELANE_NUM_PARTITONS", "3"));
    }

    #[test]
    fn topic_level_retention_setting_is_rejected() {
        let properties = file("retention.ms=-1\n");
        let rejected =
            Sources { file: Some(properties.path().into()), ..Sources::default() }.load().err().unwrap();
        assert!(rejected.0.ends_with("use log.retention.ms to set the default for all topics"), "{rejected}");
    }

    #[test]
    fn unknown_keys_warn_and_ignored_kafka_keys_share_one_warning() {
        let file =
            file("num.partitons=2\nnum.io.threads=8\nprocess.roles=broker\nreplica.fetch.max.bytes=1\n");
        let sources = Sources {
            file: Some(file.path().to_owned()),
            environment: vec![("CORELANE_NUM_PARTITONS".into(), "3".into())],
            ..Sources::default()
        };
        let warnings = sources.load().unwrap().warnings;
        assert_eq!(warnings[0], "unknown setting num.partitons is ignored; check its spelling");
        assert!(warnings[1].starts_with("unknown setting environment variable CORELANE_NUM_PARTITONS"));
        assert_eq!(
            warnings[2],
            "these Kafka settings do not apply to Corelane and are ignored: num.io.threads, \
             process.roles, replica.fetch.max.bytes"
        );
    }

    #[test]
    fn standalone_node_accepts_cluster_config_with_warning() {
        let file = file("broker.id=3\nlog.dir=/d\ndefault.replication.factor=3\nmin.insync.replicas=2\n");
        let LoadedConfig { config, warnings } =
            Sources { file: Some(file.path().to_owned()), ..Sources::default() }.load().unwrap();
        assert_eq!((config.server.node_id, config.log.default_replication_factor), (3, 1));
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert!(
            warning.ends_with("these settings are ignored: default.replication.factor, min.insync.replicas")
        );
    }

    #[test]
    fn invalid_value_error_names_key_value_source_and_allowed_values() {
        let file = file("# one\nnum.partitions=abc\n");
        let text = |sources: Sources| sources.load().unwrap_err().to_string();
        let from_file = text(Sources { file: Some(file.path().to_owned()), ..Sources::default() });
        assert_eq!(
            from_file,
            format!(
                "num.partitions=abc (from {} line 2): Not a number of type INT; allowed: an integer \
                 from 1 to 2147483647",
                file.path().display()
            )
        );
        let set = |value: &str| text(Sources { set: vec![value.into()], ..Sources::default() });
        assert!(set("durability=memory").contains("memory is not supported yet"));
        assert!(
            set("durability=memory")
                .ends_with("records are always synced to disk, use fsync; allowed: one of fsync")
        );
        assert!(set("record.validation=none").ends_with("allowed: one of full, header"));
        assert!(set("cores").starts_with("--set cores: expected key=value"));
        assert!(set("authorizer.class.name=x.Y").contains("custom Java authorizers are not supported"));
        assert!(set("authorizer.class=StandardAuthorizer").contains("could allow unauthorized access"));
    }

    #[test]
    fn unreadable_file_error_names_the_path() {
        let sources = Sources { file: Some("/nowhere/server.properties".into()), ..Sources::default() };
        let text = sources.load().unwrap_err().to_string();
        assert!(text.starts_with("--config /nowhere/server.properties: No such file"), "{text}");
    }

    #[test]
    fn environment_variable_names_are_unique() {
        let mut names: Vec<_> = sections()
            .into_iter()
            .flat_map(|(_, t)| t)
            .map(|definition| env_var_name(definition.name))
            .collect();
        let total = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), total);
    }
}

//! Gathers settings from the file, the environment and the command line, the later ones stronger.
//!
//! A container sets `log.dirs` with `CORELANE_LOG_DIRS`: the prefix, upper case, `_` for `.` and for `-`.
//! Variables are matched from the names of known settings, so that no name is ambiguous.

use std::borrow::Cow;
use std::path::PathBuf;

use super::operation::OperationSettings;
use super::{BrokerConfig, ConfigError, Settings, Source, find, properties, sections, security};
use crate::config::definition::Definition;

/// Variables that begin like ours and are no settings.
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

/// The largest properties file that is read.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Keys of Kafka that mean nothing here; a prefix ends in `*`.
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

/// Keys that protect data or promise something that is missing: refused whatever the value, unless it is empty or
/// `false`.
static REFUSED: &[(&str, &str)] = &[("remote.log.storage.system.enable", "tiered storage is not built yet")];

/// Those that ask for several nodes.
static REPLICAS: &[&str] =
    &["default.replication.factor", "offsets.topic.replication.factor", "min.insync.replicas"];

/// What the settings are gathered from.
#[derive(Debug, Default, Clone)]
pub struct Sources {
    /// The file of `--config`.
    pub file: Option<PathBuf>,
    /// The environment, as name and value.
    pub environment: Vec<(String, String)>,
    /// The texts of `--set`, as `key=value`.
    pub set: Vec<String>,
    /// Flags of their own: the flag, the key and the value.
    pub flags: Vec<(&'static str, &'static str, String)>,
}

/// A configuration, and what the person who starts the broker should hear about it.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The configuration.
    pub config: BrokerConfig,
    /// One sentence each.
    pub warnings: Vec<String>,
}

impl Sources {
    /// Reads all sources into a checked configuration.
    ///
    /// # Errors
    /// A file that cannot be read, or a value that is not allowed.
    pub fn load(&self) -> Result<Loaded, ConfigError> {
        let gathered = self.gather();
        let mut warnings = gathered.warnings();
        warnings.extend(super::authorizer::doubt(&gathered.settings).map(str::to_owned));
        match gathered.refusal {
            Some(refusal) => Err(refusal),
            None => Ok(Loaded { config: BrokerConfig::new(gathered.settings)?, warnings }),
        }
    }

    /// How the node is to talk of a configuration that is refused, by what of it can be read.
    pub fn operation(&self) -> Option<OperationSettings> {
        let settings = self.gather().settings;
        OperationSettings::read(|name| settings.text(name).map(Cow::Borrowed)).ok()
    }

    fn gather(&self) -> Gathered {
        let mut gathered = Gathered::default();
        if let Some(path) = &self.file {
            let entries = read_file(path).unwrap_or_else(|error| {
                gathered.refuse(error);
                Vec::new()
            });
            for entry in entries {
                let source = Source::File { path: path.clone(), line: entry.line };
                gathered.put(&entry.key, &entry.value, source);
            }
        }
        self.read_environment(&mut gathered);
        for text in &self.set {
            match text.split_once('=') {
                Some((key, value)) => gathered.put(key.trim(), value, Source::Set),
                None => gathered.refuse(ConfigError(format!(
                    "--set {text}: write it as key=value, for example num.partitions=3"
                ))),
            }
        }
        for (flag, key, value) in &self.flags {
            gathered.put(key, value, Source::Flag(flag));
        }
        gathered
    }

    fn read_environment(&self, gathered: &mut Gathered) {
        for (variable, value) in &self.environment {
            if !variable.starts_with("CORELANE_") || OTHER_VARIABLES.contains(&variable.as_str()) {
                continue;
            }
            let all = sections().into_iter().flat_map(|(_, table)| table);
            let mut all = all.map(|definition| definition.name).chain(KEPT_OF_TOPICS);
            let of_listener =
                variable.strip_prefix("CORELANE_").filter(|key| security::prefixed(key).is_some());
            match all.find(|name| variable_of(name) == *variable).or(of_listener) {
                Some(name) => gathered.put(name, value, Source::Environment(variable.clone())),
                None if is_of_a_service(variable, value) => {}
                None => gathered.unknown.push(format!("environment variable {variable}")),
            }
        }
    }
}

/// What topics keep, by its names there. Ignored, these would leave the default, which deletes what somebody wants to keep.
const KEPT_OF_TOPICS: [&str; 3] = ["retention.ms", "retention.bytes", "cleanup.policy"];

/// Whether Kubernetes has set a variable: it does so in every pod, for each Service, by the Service's name.
fn is_of_a_service(variable: &str, value: &str) -> bool {
    let is_address = value.starts_with("tcp://") || value.starts_with("udp://");
    let is_port = |rest: &str| rest.starts_with(|first: char| first.is_ascii_digit());
    variable.ends_with("_SERVICE_HOST")
        || variable.contains("_SERVICE_PORT")
        || variable.ends_with("_PORT") && is_address
        || variable.split_once("_PORT_").is_some_and(|(_, rest)| is_port(rest))
}

/// The environment variable that sets a setting.
pub fn variable_of(name: &str) -> String {
    format!("CORELANE_{}", name.to_ascii_uppercase().replace(['.', '-'], "_"))
}

fn read_file(path: &PathBuf) -> Result<Vec<properties::Property>, ConfigError> {
    let wrong = |reason: String| ConfigError(format!("--config {}: {reason}", path.display()));
    let size = std::fs::metadata(path).map_err(|error| wrong(error.to_string()))?.len();
    if size > FILE_BYTES_MAX {
        return Err(wrong(format!("{size} bytes are too many for a properties file")));
    }
    let bytes = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
    let text = String::from_utf8(bytes).map_err(|_| wrong("not UTF-8 text".to_owned()))?;
    properties::parse(&text).map_err(|error| wrong(error.to_string()))
}

#[derive(Default)]
struct Gathered {
    settings: Settings,
    unknown: Vec<String>,
    ignored: Vec<String>,
    /// The first thing that is wrong.
    refusal: Option<ConfigError>,
}

impl Gathered {
    fn refuse(&mut self, error: ConfigError) {
        self.refusal.get_or_insert(error);
    }

    fn put(&mut self, key: &str, value: &str, source: Source) {
        if let Err(error) = self.take(key, value, source) {
            self.refuse(error);
        }
    }

    fn take(&mut self, key: &str, value: &str, source: Source) -> Result<(), ConfigError> {
        // Kafka's other name of the same setting, and its name before 3.0.
        let name = match key {
            "log.dir" => "log.dirs",
            "broker.id" => "node.id",
            "security.inter.broker.protocol" if value.trim() != "PLAINTEXT" => "inter.broker.listener.name",
            other => other,
        };
        if let Some((_, reason)) = REFUSED.iter().find(|(refused, _)| *refused == name) {
            let off = value.trim().is_empty() || value.trim().eq_ignore_ascii_case("false");
            return if off {
                Ok(())
            } else {
                Err(ConfigError(format!("{key}={value} (from {source}): {reason}")))
            };
        }
        let of_listener = security::prefixed(name).map(|(_, definition)| definition);
        let Some(definition) = find(name).or(of_listener) else {
            if KEPT_OF_TOPICS.contains(&name) {
                let shown = format!("{key}={} (from {source})", value.trim());
                return Err(ConfigError(format!(
                    "{shown}: this is a setting of topics; for all of them say log.{name}"
                )));
            }
            if name.contains("client.auth")
                || name.starts_with("authorizer.")
                || name.ends_with("jwt.validator.class") && !value.contains("org.apache.kafka.")
            {
                return Err(ConfigError(format!(
                    "{key} (from {source}): there is no such setting, and whom it is to keep out would get in"
                )));
            }
            // The lines of a key in PEM, where backslashes are missing.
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
        if value.trim().is_empty() && definition.default.is_none() && of_listener.is_none() {
            return Ok(());
        }
        let shown = format!("{key}={} (from {source})", value.trim());
        self.settings
            .set(name, value, Some(source))
            .map_err(|invalid| refused(definition, &shown, &invalid.reason))
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self
            .unknown
            .iter()
            .map(|key| format!("unknown setting {key} is ignored; check its spelling"))
            .collect();
        if !self.ignored.is_empty() {
            warnings.push(format!("settings of Kafka without effect here: {}", self.ignored.join(", ")));
        }
        let asked = |name: &&str| self.settings.explicit(name).is_some_and(|text| text != "1");
        let replicas: Vec<&str> = REPLICAS.iter().copied().filter(|name| asked(name)).collect();
        if !replicas.is_empty() && self.settings.explicit("cluster").is_none_or(str::is_empty) {
            let which = replicas.join(", ");
            warnings.push(format!(
                "there is one node, so every topic has one replica, which is on disk, whatever these say: {which}"
            ));
        }
        warnings
    }
}

fn refused(definition: &Definition, shown: &str, reason: &str) -> ConfigError {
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
    fn later_sources_are_stronger() {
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
    fn a_refused_configuration_is_told_of_in_the_form_that_it_asks_for() {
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
    fn variables_that_kubernetes_sets_for_a_service_are_no_settings() {
        let warned_of = |variable: &str, value: &str| {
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
            assert!(!warned_of(variable, value), "{variable}");
        }
        assert!(warned_of("CORELANE_PORT", "9092"), "somebody means the listener's");
        assert!(warned_of("CORELANE_NUM_PARTITONS", "3"));
    }

    #[test]
    fn what_topics_keep_is_not_ignored_under_the_name_that_it_has_there() {
        let kept = file("retention.ms=-1\n");
        let refused = Sources { file: Some(kept.path().into()), ..Sources::default() }.load().err().unwrap();
        assert!(refused.0.ends_with("for all of them say log.retention.ms"), "{refused}");
    }

    #[test]
    fn unknown_keys_warn_and_kafkas_own_are_named_once() {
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
            "settings of Kafka without effect here: num.io.threads, process.roles, replica.fetch.max.bytes"
        );
    }

    #[test]
    fn the_file_of_a_larger_cluster_is_taken_and_says_what_does_not_hold() {
        let file = file("broker.id=3\nlog.dir=/d\ndefault.replication.factor=3\nmin.insync.replicas=2\n");
        let Loaded { config, warnings } =
            Sources { file: Some(file.path().to_owned()), ..Sources::default() }.load().unwrap();
        assert_eq!((config.server.node_id, config.log.default_replication_factor), (3, 1));
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert!(warning.ends_with("whatever these say: default.replication.factor, min.insync.replicas"));
    }

    #[test]
    fn a_wrong_value_names_key_value_source_and_what_is_allowed() {
        let file = file("# one\nnum.partitions=abc\n");
        let text = |sources: Sources| sources.load().unwrap_err().to_string();
        let from_file = text(Sources { file: Some(file.path().to_owned()), ..Sources::default() });
        assert_eq!(
            from_file,
            format!(
                "num.partitions=abc (from {} line 2): Not a number of type INT; allowed: a whole number from 1 to \
                 2147483647",
                file.path().display()
            )
        );
        let set = |value: &str| text(Sources { set: vec![value.into()], ..Sources::default() });
        assert!(set("durability=memory").contains("memory is not supported yet"));
        assert!(set("durability=memory").ends_with("it comes with queues, use fsync; allowed: one of fsync"));
        assert!(set("record.validation=none").ends_with("allowed: one of full, header"));
        assert!(set("cores").starts_with("--set cores: write it as key=value"));
        assert!(set("authorizer.class.name=x.Y").contains("no class of Java"));
        assert!(set("authorizer.class=StandardAuthorizer").contains("would get in"));
    }

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        let sources = Sources { file: Some("/nowhere/server.properties".into()), ..Sources::default() };
        let text = sources.load().unwrap_err().to_string();
        assert!(text.starts_with("--config /nowhere/server.properties: No such file"), "{text}");
    }

    #[test]
    fn no_two_settings_share_a_variable() {
        let mut names: Vec<_> =
            sections().into_iter().flat_map(|(_, t)| t).map(|each| variable_of(each.name)).collect();
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all);
    }
}

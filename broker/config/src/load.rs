//! Loads settings from the properties file, the environment and the command line, in increasing order of
//! precedence.
//!
//! Loading has three steps. The sources are read into a list of entries. Each entry is then stored as a
//! setting, with its placeholders resolved, or classified as unused. Finally, the settings that Kafka
//! expresses differently are derived: aliases, default listeners and the cluster. RabbitMQ's configuration
//! fills in the settings that are still unset.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use crate::definition::elements;
use crate::kafka_settings::{self, Unused};
use crate::operation::OperationSettings;
use crate::providers::{self, Providers};
use crate::topology::{self, Topology};
use crate::{
    BrokerConfig, ConfigError, Entry, Settings, Source, environment, find, nearest, properties, protection,
    rabbitmq, security,
};

/// Kafka's other names for settings. As in Kafka, the setting's own name wins regardless of order.
const ALIASES: [(&str, &str); 3] = [
    ("log.dir", "log.dirs"),
    ("broker.id", "node.id"),
    ("security.inter.broker.protocol", "inter.broker.listener.name"),
];

/// The listeners to open if none are configured or derived. The container image sets this instead of
/// `listeners`, which would override the user's configuration.
const DEFAULT_LISTENERS: &str = "default.listeners";

/// The protocol, and the name, of a listener for which the operator has written none, unless a password secures it.
const DEFAULT_PROTOCOL: &str = "PLAINTEXT";

/// The defaults that a bootstrap password without a user name brings with it.
const ADMINISTRATOR_DEFAULTS: [(&str, &str); 3] = [
    ("bootstrap.user.name", "admin"),
    ("authorizer.class.name", "StandardAuthorizer"),
    ("super.users", "User:admin"),
];

/// Keys, other than [`ALIASES`], that are not settings but from which settings are derived.
const INPUTS: [&str; 9] = [
    DEFAULT_LISTENERS,
    "advertised.host.name",
    "advertised.port",
    "host.name",
    "port",
    topology::ROLES,
    topology::VOTERS,
    topology::BOOTSTRAP_SERVERS,
    topology::ZOOKEEPER,
];

/// The sources that settings are loaded from.
#[derive(Debug, Default, Clone)]
pub struct Sources {
    /// Defaults that a flag replaces, as `(flag, setting name, value)`. Every other source overrides them.
    pub defaults: Vec<(&'static str, &'static str, String)>,
    /// The properties file or the `rabbitmq.conf` given with `--config`.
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
    /// Fails if a file cannot be read, a placeholder cannot be resolved, or a value is invalid.
    pub fn load(&self) -> Result<LoadedConfig, ConfigError> {
        let mut collector = self.collect();
        if let Some(error) = collector.error {
            return Err(error);
        }
        collector.apply_aliases()?;
        collector.check_hidden_data_dirs()?;
        let administrator = collector.derive_administrator()?;
        collector.derive_listeners()?;
        let is_protocol_implied = collector.complete_listeners(administrator.as_ref())?;
        collector.derive_cluster()?;
        let SettingsCollector { mut settings, mut warnings, ignored, .. } = collector;
        warnings.extend(rabbitmq::apply(self.file.as_deref(), &self.environment, &mut settings)?);
        if !ignored.is_empty() {
            let keys = ignored.join(", ");
            warnings.push(format!("these Kafka settings do not apply to Corelane and are ignored: {keys}"));
        }
        let mut config = protection::confine_remote_users(BrokerConfig::new(settings)?)?;
        warnings.extend(super::authorizer::warning(&config.settings).map(str::to_owned));
        config.amqp.check().map_err(|(name, reason)| config.reject(name, &reason))?;
        if let (Some(_), Some(user), Some(authorizer)) =
            (&administrator, &mut config.bootstrap_user, &config.authorizer)
        {
            user.is_required = authorizer.super_users.len() == 1;
        }
        if let Some(password) = administrator
            && !config.kafka_listeners().iter().any(|it| it.protocol.has_sasl() && !it.is_peer_only)
        {
            return Err(password.error(
                "the user admin could not log in, because no Kafka listener uses SASL; write SASL_PLAINTEXT or \
                 SASL_SSL in listeners and advertised.listeners",
            ));
        }
        warnings.extend(protection::check(&config, is_protocol_implied.then_some(DEFAULT_PROTOCOL))?);
        let protection = protection::for_peers(&config);
        if let Some(cluster) = &mut config.cluster {
            cluster.protection = protection;
        }
        let transitional = config.cluster.iter().flat_map(|cluster| cluster.transition.active_settings());
        warnings.extend(transitional.map(|name| super::security_transition::reminder(name, "this node")));
        Ok(LoadedConfig { config, warnings })
    }

    /// Returns the logging and admin settings on a best-effort basis, so that a configuration error can be
    /// logged in the requested format.
    pub fn operation(&self) -> Option<OperationSettings> {
        let settings = self.collect().settings;
        OperationSettings::read(|name| settings.text(name).map(Cow::Borrowed)).ok()
    }

    fn collect(&self) -> SettingsCollector {
        let mut collector = SettingsCollector::default();
        let entries = self.entries(&mut collector);
        let providers = collector.or_default(Providers::new(&entries, &self.environment));
        // An overridden entry is not examined. An empty value does not override a setting that has no
        // default.
        let counts = |(_, entry): &(usize, &Entry)| {
            !entry.value.trim().is_empty() || find(&entry.key).is_none_or(|setting| setting.default.is_some())
        };
        let last_by_key: BTreeMap<&str, usize> = entries
            .iter()
            .enumerate()
            .filter(counts)
            .map(|(index, entry)| (entry.key.as_str(), index))
            .collect();
        for (index, entry) in entries.iter().enumerate() {
            if last_by_key.get(entry.key.as_str()) == Some(&index) {
                let outcome = collector.put(entry, &providers);
                collector.or_default(outcome);
            }
        }
        // The container image sets `admin.listener` in its environment, which overrides a mounted file.
        let admin_listeners: Vec<_> = entries.iter().filter(|entry| entry.key == "admin.listener").collect();
        let is_https = |entry: &&Entry| entry.value.trim().starts_with("https://");
        if let Some((last, overridden)) = admin_listeners.split_last()
            && overridden.iter().any(is_https)
            && !is_https(last)
            && !last.value.eq_ignore_ascii_case("none")
        {
            let reason =
                "this overrides an https:// address and would turn off TLS; put https:// in front of it";
            collector.error.get_or_insert(last.error(reason));
        }
        if let Some(text) = self.set.iter().find(|text| !text.contains('=')) {
            let message = format!("--set {text}: expected key=value, for example num.partitions=3");
            collector.error.get_or_insert(ConfigError(message));
        }
        collector
    }

    /// Returns the entries of all sources, in increasing order of precedence.
    fn entries(&self, collector: &mut SettingsCollector) -> Vec<Entry> {
        let file = self.file.as_deref().filter(|file| !rabbitmq::is_rabbitmq_file(file));
        let file = collector.or_default(file.map(read_file).transpose());
        let environment = collector.or_default(environment::read(&self.environment));
        collector.warnings.extend(environment.warnings);
        let entry =
            |key: &str, value: &str, source| Entry { key: key.to_owned(), value: value.to_owned(), source };
        let pairs = self.set.iter().filter_map(|text| text.split_once('='));
        let set = pairs.map(|(key, value)| entry(key.trim(), value, Source::Set));
        let from_flag =
            |(flag, key, value): &(&'static str, &str, String)| entry(key, value, Source::Flag(flag));
        let (defaults, flags) = (self.defaults.iter().map(from_flag), self.flags.iter().map(from_flag));
        let read = [environment.jaas_entries, file.unwrap_or_default(), environment.entries];
        defaults.chain(read.into_iter().flatten()).chain(set).chain(flags).collect()
    }
}

fn read_file(path: &Path) -> Result<Vec<Entry>, ConfigError> {
    let properties = properties::read(path)
        .map_err(|reason| ConfigError(format!("--config {}: {reason}", path.display())))?;
    let entry = |wire_properties::Property { key, value, line }| Entry {
        key,
        value,
        source: Source::File { path: path.to_owned(), line },
    };
    Ok(properties.into_iter().map(entry).collect())
}

/// Accumulates settings, warnings and the first error while the sources are read.
#[derive(Default)]
struct SettingsCollector {
    settings: Settings,
    /// The non-empty entries for [`ALIASES`] and [`INPUTS`], with their placeholders resolved.
    inputs: BTreeMap<String, Entry>,
    /// The keys of Kafka settings that have no effect.
    ignored: Vec<String>,
    warnings: Vec<String>,
    /// Whether `listeners` comes from [`DEFAULT_LISTENERS`].
    has_default_listeners: bool,
    /// The first error encountered.
    error: Option<ConfigError>,
}

impl SettingsCollector {
    /// Returns the value of `result`, or records its error so that reading can continue.
    fn or_default<T: Default>(&mut self, result: Result<T, ConfigError>) -> T {
        result.unwrap_or_else(|error| {
            self.error.get_or_insert(error);
            T::default()
        })
    }

    fn put(&mut self, entry: &Entry, providers: &Providers<'_>) -> Result<(), ConfigError> {
        let key = entry.key.as_str();
        let is_remote_property = key.starts_with(super::remote_storage::PROPERTY_PREFIX);
        if find(key).is_some() || is_remote_property || security::parse_listener_override(key).is_some() {
            return self.settings.set_entry(key, &providers.resolve(entry)?);
        }
        if INPUTS.contains(&key) || ALIASES.iter().any(|(alias, _)| *alias == key) {
            let entry = providers.resolve(entry)?;
            if !entry.value.trim().is_empty() {
                self.ignored.extend((key != DEFAULT_LISTENERS).then(|| key.to_owned()));
                self.inputs.insert(key.to_owned(), entry);
            }
            return Ok(());
        }
        if providers::is_provider_setting(key) {
            return Ok(());
        }
        self.put_unknown(entry)
    }

    /// Rejects or reports a key that is not a setting.
    fn put_unknown(&mut self, entry: &Entry) -> Result<(), ConfigError> {
        let key = entry.key.as_str();
        let similar = nearest(key, super::definitions().map(|definition| definition.name));
        let advice = match (similar, &entry.source) {
            (None, _) => String::new(),
            (Some(name), Source::Environment(_)) => {
                format!("; did you mean '{}'?", environment::env_var_name(name))
            }
            (Some(name), _) => format!("; did you mean '{name}'?"),
        };
        let unused = kafka_settings::classify(key, &entry.value);
        if unused.map_err(|reason| entry.error(&format!("{reason}{advice}")))? == Unused::Ignored {
            self.ignored.push(key.to_owned());
            return Ok(());
        }
        // Files and environments may have settings of Kafka's plugins, and images have further `KAFKA_` variables.
        let is_mistake = match &entry.source {
            Source::Set => true,
            Source::Environment(variable) if variable.starts_with("KAFKA_") => false,
            Source::Environment(_) => similar.is_some(),
            _ => kafka_settings::is_misspelled(key),
        };
        if is_mistake {
            return Err(entry.error(&format!("unknown setting{advice}")));
        }
        // This may be a line of a PEM key whose continuation backslashes are missing, so report only its
        // location.
        let may_be_secret =
            !key.contains('.') && key.contains(|char: char| char.is_ascii_uppercase() || "+/".contains(char));
        let name = match &entry.source {
            Source::Environment(_) => entry.source.to_string(),
            source if may_be_secret => format!("in {source}"),
            _ => key.to_owned(),
        };
        self.warnings.push(format!("unknown setting {name} is ignored{advice}"));
        Ok(())
    }

    /// Returns an input, and removes it from the settings that are reported as ignored.
    fn take(&mut self, key: &str) -> Option<Entry> {
        self.ignored.retain(|ignored| ignored != key);
        self.inputs.remove(key)
    }

    fn apply_aliases(&mut self) -> Result<(), ConfigError> {
        for (alias, name) in ALIASES {
            let Some(entry) = self.take(alias) else { continue };
            let value = entry.value.trim();
            match (alias, self.settings.explicit(name)) {
                // These are Kafka's defaults. The first asks for a generated ID.
                ("broker.id", _) if value == "-1" => {}
                ("security.inter.broker.protocol", _) if value == "PLAINTEXT" => {}
                (_, None) => self.settings.set_entry(name, &entry)?,
                (_, Some(winner)) if winner == value => {}
                // The node would start empty, and seem to have lost its data.
                ("log.dir", Some(winner)) if has_data(value) && !has_data(winner) => {
                    return Err(entry.error(
                        "this directory contains data, but log.dirs takes precedence; remove one of the two",
                    ));
                }
                _ => self.warnings.push(format!("{alias} is ignored because {name} is set")),
            }
        }
        Ok(())
    }

    /// Refuses to abandon data in the default directory. Version 0.1.0 put it there if it overlooked `log.dirs`, as it
    /// did in a UTF-16 file and directly after a byte order mark.
    fn check_hidden_data_dirs(&self) -> Result<(), ConfigError> {
        let Some(source @ Source::File { path, line }) = self.settings.source("log.dirs") else {
            return Ok(());
        };
        let configured = self.settings.text("log.dirs").unwrap_or_default();
        let default = find("log.dirs").and_then(|setting| setting.default).unwrap_or_default();
        if !has_data(default) || elements(configured).any(has_data) {
            return Ok(());
        }
        match (properties::read_undecoded(path).as_deref(), line) {
            (Some([0xff, 0xfe, ..] | [0xfe, 0xff, ..]), _) | (Some([0xef, 0xbb, 0xbf, ..]), 1) => {
                Err(ConfigError(format!(
                    "{source}: log.dirs names {configured}, which has no data, but {default} has; version 0.1.0 \
                     ignored this line because of the file's byte order mark. Set log.dirs={default} or move the \
                     data. To start empty, save the file as UTF-8 without the mark"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Applies [`ADMINISTRATOR_DEFAULTS`] if a bootstrap password is set without a name. Returns an entry that stands
    /// for that password, without its value.
    fn derive_administrator(&mut self) -> Result<Option<Entry>, ConfigError> {
        let given = |key: &str| {
            Some(Entry {
                key: key.to_owned(),
                value: String::new(),
                source: self.settings.source(key)?.clone(),
            })
        };
        let password = given("bootstrap.user.password.file").or_else(|| given("bootstrap.user.password"));
        let Some(password) = password.filter(|_| given("bootstrap.user.name").is_none()) else {
            return Ok(None);
        };
        for (name, value) in ADMINISTRATOR_DEFAULTS {
            self.settings.set_if_absent(name, &Entry { value: value.to_owned(), ..password.clone() })?;
        }
        Ok(Some(password))
    }

    /// Chooses the protocol of the default listener, and of a `--listen` address without one. Returns whether that is
    /// [`DEFAULT_PROTOCOL`], although the operator has written it nowhere.
    fn complete_listeners(&mut self, administrator: Option<&Entry>) -> Result<bool, ConfigError> {
        let (default_prefix, text) = (format!("{DEFAULT_PROTOCOL}://"), self.settings.text("listeners"));
        let source = self.settings.source("listeners").or(administrator.map(|password| &password.source));
        let is_default = self.has_default_listeners || self.settings.explicit("listeners").is_none();
        let is_flag = matches!(source, Some(Source::Flag(_)));
        let protocol = if administrator.is_some() { "SASL_PLAINTEXT" } else { DEFAULT_PROTOCOL };
        let mut is_implied = false;
        let complete = |entry: &str| {
            let bare = (is_flag && !entry.contains("://")).then_some(entry);
            let address = entry.strip_prefix(&default_prefix).filter(|_| is_default).or(bare);
            is_implied |= address.is_some();
            address.map_or(entry.to_owned(), |address| format!("{protocol}://{address}"))
        };
        let value = elements(text.unwrap_or_default()).map(complete).collect::<Vec<_>>().join(",");
        if let Some(source) = source.cloned().filter(|_| is_implied) {
            self.settings.set_entry("listeners", &Entry { key: "listeners".to_owned(), value, source })?;
        }
        let mut advertised = elements(self.settings.text("advertised.listeners").unwrap_or_default());
        Ok(is_implied && !advertised.any(|entry| entry.to_ascii_uppercase().starts_with(&default_prefix)))
    }

    /// Derives `listeners` from the advertised addresses if it is not set, as Kafka's container images do.
    fn derive_listeners(&mut self) -> Result<(), ConfigError> {
        if self.settings.explicit("advertised.listeners").is_none() {
            self.translate_host_name()?;
        }
        if self.settings.explicit("listeners").is_some() {
            return Ok(());
        }
        let advertised = self.settings.explicit("advertised.listeners").unwrap_or_default();
        let source = self.settings.source("advertised.listeners");
        let is_container = source.is_some_and(Source::is_environment);
        let endpoints: Vec<_> = elements(advertised)
            .filter_map(|endpoint| endpoint.split_once("://"))
            .filter_map(|(name, address)| Some((name, address.rsplit_once(':')?)))
            .collect();
        // Advertising the default listener under another address does not expose it to the network.
        let names_default = |(name, _): &(&str, _)| name.eq_ignore_ascii_case("PLAINTEXT");
        if let Some(source) = source.filter(|_| is_container || !endpoints.iter().all(names_default)) {
            // In a container, clients of `localhost` arrive through a published port on another interface.
            let listener = |(name, (host, port)): &(&str, (&str, &str))| {
                let host = if is_loopback(host) && !is_container { host } else { "" };
                format!("{name}://{host}:{port}")
            };
            let value = endpoints.iter().map(listener).collect::<Vec<_>>().join(",");
            let entry = Entry { key: "advertised.listeners".to_owned(), value, source: source.clone() };
            return if entry.value.is_empty() {
                Ok(())
            } else {
                self.settings.set_entry("listeners", &entry)
            };
        }
        let is_remote = endpoints.iter().any(|(_, (host, _))| !is_loopback(host));
        if let Some(entry) = self.take(DEFAULT_LISTENERS) {
            self.settings.set_entry("listeners", &entry)?;
            self.has_default_listeners = true;
        } else if is_remote {
            self.warnings.push(
                "listeners is not set, so only local clients can connect; set listeners=PLAINTEXT://:9092 to \
                 accept clients at the advertised address"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Translates `advertised.host.name` and its companions, which Kafka had before 3.0, into listeners.
    fn translate_host_name(&mut self) -> Result<(), ConfigError> {
        let Some(entry) = self.take("advertised.host.name") else { return Ok(()) };
        let mut text = |key, default: &str| self.take(key).map_or(default.to_owned(), |entry| entry.value);
        let (host, port) = (text("host.name", ""), text("port", "9092"));
        let advertised_port = text("advertised.port", &port);
        let listener = |host: &str, port: &str| Entry {
            value: format!("PLAINTEXT://{}:{}", host.trim(), port.trim()),
            ..entry.clone()
        };
        self.settings.set_entry("advertised.listeners", &listener(&entry.value, &advertised_port))?;
        if self.settings.explicit("listeners").is_none() && entry.source.is_environment() {
            self.settings.set_entry("listeners", &listener(&host, &port))?;
        }
        Ok(())
    }

    fn derive_cluster(&mut self) -> Result<(), ConfigError> {
        // Kafka's images supply this name. Without it, the controller listener would serve clients.
        if let Some(roles) = self.inputs.get(topology::ROLES)
            && self.settings.explicit("controller.listener.names").is_none()
        {
            self.settings.set_entry(
                "controller.listener.names",
                &Entry { value: "CONTROLLER".to_owned(), ..roles.clone() },
            )?;
        }
        let input = |key| self.inputs.get(key);
        let topology = Topology {
            roles: input(topology::ROLES),
            quorum: input(topology::VOTERS).or(input(topology::BOOTSTRAP_SERVERS)),
            zookeeper: input(topology::ZOOKEEPER),
        };
        if topology.apply(&mut self.settings, &mut self.warnings)? {
            let used = [topology::ROLES, topology::VOTERS, topology::BOOTSTRAP_SERVERS];
            self.ignored.retain(|key| !used.contains(&key.as_str()));
        }
        Ok(())
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns whether `dir` is a Corelane data directory.
fn has_data(dir: &str) -> bool {
    Path::new(dir).join("format").exists()
}

#[cfg(test)]
mod kafka_setups;
#[cfg(test)]
mod protected_setups;
#[cfg(test)]
mod security_transitions;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod text_files;

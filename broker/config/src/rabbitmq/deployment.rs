//! Finds and reads the sources of a RabbitMQ deployment. In increasing order of precedence, they are `rabbitmq.conf`,
//! the files of `conf.d` in name order, `advanced.config`, `rabbitmq-env.conf` and the environment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use wire_text::Text;

use super::{syntax, terms};
use crate::definition::elements;
use crate::environment::{RABBITMQ_DIR, is_kubernetes_service_variable};
use crate::{ConfigError, Entry, Source, properties};

const PREFIX: &str = "RABBITMQ_";
/// The variables that name files with keys, without [`PREFIX`].
const FILE_VARIABLES: [&str; 2] = ["CONFIG_FILE", "CONFIG_FILES"];
/// The variables that stand for the key of the same name. With the suffix `_FILE`, they name a file with the value.
const KEY_VARIABLES: [&str; 3] = ["DEFAULT_USER", "DEFAULT_PASS", "DEFAULT_VHOST"];
/// The starts of keys that identify a file as RabbitMQ's.
const TYPICAL_KEYS: [&str; 7] = [
    "listeners.",
    "default_",
    "loopback_users",
    "load_definitions",
    "definitions.",
    "management.",
    "ssl_options.",
];

/// The parts of RabbitMQ's configuration that have not been translated yet.
pub(super) struct Deployment {
    /// The option or variable that made the broker read this configuration.
    pub(super) origin: Source,
    /// Whether a file or a directory was named, as opposed to only the default user.
    pub(super) has_files: bool,
    pub(super) keys: BTreeMap<String, Entry>,
    /// The variables, by their names without the prefix `RABBITMQ_`.
    pub(super) variables: BTreeMap<String, Entry>,
    /// The enabled plugins, without the prefix `rabbitmq_`.
    pub(super) plugins: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Returns whether the file that `--config` names has RabbitMQ's format instead of Kafka's.
pub(crate) fn is_rabbitmq_file(path: &Path) -> bool {
    let is_typical = |line: &str| TYPICAL_KEYS.iter().any(|key| line.trim_start().starts_with(key));
    path.extension().is_some_and(|extension| extension == "conf" || extension == "config")
        && (path.file_stem().is_some_and(|stem| stem.to_string_lossy().contains("rabbit"))
            || path.is_file() && read(path).is_ok_and(|text| text.unchecked().lines().any(is_typical)))
}

impl Deployment {
    /// Reads all sources. Returns `None` if neither `file` nor the environment is meant for a RabbitMQ node.
    pub(super) fn read(
        file: Option<&Path>,
        environment: &[(String, String)],
    ) -> Result<Option<Self>, ConfigError> {
        let file = file.filter(|file| is_rabbitmq_file(file));
        let (mut variables, mut dir) = (BTreeMap::new(), None);
        for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
            let entry =
                Entry { key: name.clone(), value: value.clone(), source: Source::Environment(name.clone()) };
            if name == RABBITMQ_DIR {
                dir = Some(entry);
            } else if let Some(short) = name.strip_prefix(PREFIX)
                && !is_kubernetes_service_variable(name, value)
            {
                variables.insert(short.to_owned(), entry);
            }
        }
        let named = dir.as_ref().or(FILE_VARIABLES.iter().find_map(|name| variables.get(*name)));
        let files_origin = file.map(|_| Source::Flag("--config")).or(named.map(|entry| entry.source.clone()));
        let user = variables.iter().find(|(name, _)| KEY_VARIABLES.contains(&name.trim_end_matches("_FILE")));
        let has_files = files_origin.is_some();
        let Some(origin) = files_origin.or(user.map(|(_, entry)| entry.source.clone())) else {
            return Ok(None);
        };
        let plugins = vec!["management".to_owned()];
        let mut deployment =
            Self { origin, has_files, keys: BTreeMap::new(), variables, plugins, warnings: Vec::new() };
        deployment.read_files(file, dir.map(|dir| dir.value.into()), environment)?;
        deployment.read_variables()?;
        Ok(Some(deployment))
    }

    pub(super) fn take(&mut self, key: &str) -> Option<Entry> {
        self.keys.remove(key)
    }

    /// Takes all keys that start with `prefix`, in name order.
    pub(super) fn take_all(&mut self, prefix: &str) -> Vec<Entry> {
        self.keys.extract_if(.., |key, _| key.starts_with(prefix)).map(|(_, entry)| entry).collect()
    }

    /// Takes a key whose only valid value is `none`, and returns whether it was set.
    pub(super) fn take_none(&mut self, key: &str) -> Result<bool, ConfigError> {
        match self.take(key) {
            Some(entry) if entry.value != "none" => Err(entry.error("the only allowed value is none")),
            entry => Ok(entry.is_some()),
        }
    }

    pub(super) fn take_flag(&mut self, key: &str) -> Result<Option<bool>, ConfigError> {
        self.take(key).as_ref().map(flag).transpose()
    }

    /// Takes the Boolean keys that start with `prefix`, if there are any, and lists the suffixes of the true ones.
    pub(super) fn take_enabled(&mut self, prefix: &str) -> Result<Option<Entry>, ConfigError> {
        let (entries, mut names) = (self.take_all(prefix), Vec::new());
        for entry in &entries {
            names.extend(flag(entry)?.then_some(&entry.key[prefix.len()..]));
        }
        Ok(entries.first().map(|first| Entry { value: names.join(","), ..first.clone() }))
    }

    /// Returns an entry for a value that no single key has set.
    pub(super) fn implied(&self, value: &str) -> Entry {
        Entry {
            key: "RabbitMQ's configuration".to_owned(),
            value: value.to_owned(),
            source: self.origin.clone(),
        }
    }

    fn read_files(
        &mut self,
        file: Option<&Path>,
        dir: Option<PathBuf>,
        environment: &[(String, String)],
    ) -> Result<(), ConfigError> {
        if let Some(dir) = &dir {
            std::fs::read_dir(dir).map_err(|error| unreadable(dir, &error))?;
        }
        let named = file.or(self.variables.get("CONFIG_FILE").map(|entry| Path::new(&entry.value)));
        let dir = dir.or(named.and_then(Path::parent).map(Path::to_owned));
        let existing = |name: &str| Some(dir.as_ref()?.join(name)).filter(|path| path.exists());
        if let Some(path) = self.take_path("CONF_ENV_FILE").or(existing("rabbitmq-env.conf")) {
            for entry in syntax::parse(&path, &read(&path)?)? {
                let name = entry.key.trim_start_matches("export ").trim_start_matches(PREFIX).to_owned();
                let value = entry.value.trim_matches('"').to_owned();
                self.variables.entry(name).or_insert(Entry { value, ..entry });
            }
        }
        let advanced = self.take_path("ADVANCED_CONFIG_FILE").or(existing("advanced.config"));
        let with_extension =
            |path: PathBuf| if path.extension().is_some() { path } else { path.with_extension("conf") };
        let main = file.map(Path::to_owned).or(self.take_path("CONFIG_FILE").map(with_extension));
        let mut paths = Vec::from_iter(main.or(existing("rabbitmq.conf")));
        if let Some(more) = self.take_path("CONFIG_FILES").or(existing("conf.d")) {
            let more = more.parent().filter(|_| more.ends_with("*.conf")).unwrap_or(&more);
            let files = properties::files_at(more).map_err(|error| unreadable(more, &error))?;
            paths.extend(files.into_iter().filter(|path| path.extension().is_some_and(|it| it == "conf")));
        }
        for path in paths {
            for entry in syntax::parse(&path, &read(&path)?)? {
                self.insert(syntax::interpolate(entry, environment)?)?;
            }
        }
        existing("rabbitmq.config").iter().chain(&advanced).try_for_each(|path| self.read_terms(path))?;
        if let Some(path) = self.take_path("ENABLED_PLUGINS_FILE").or(existing("enabled_plugins")) {
            let terms: String = read_erlang(&path)?.split_whitespace().collect();
            let list = terms.strip_prefix('[').and_then(|rest| rest.strip_suffix("]."));
            let invalid = || unreadable(&path, &"expected a list such as [rabbitmq_management].");
            self.set_plugins(list.or(terms.is_empty().then_some("")).ok_or_else(invalid)?);
        }
        Ok(())
    }

    fn read_terms(&mut self, path: &Path) -> Result<(), ConfigError> {
        for parameter in terms::parse(&read_erlang(path)?).map_err(|reason| unreadable(path, &reason))? {
            self.take(&parameter.name);
            self.take_all(&format!("{}.", parameter.name));
            let source = Source::File { path: path.to_owned(), line: parameter.line };
            for (key, value) in parameter.keys {
                self.insert(Entry { key, value, source: source.clone() })?;
            }
        }
        Ok(())
    }

    fn read_variables(&mut self) -> Result<(), ConfigError> {
        for name in ["SERVER_ERL_ARGS", "SERVER_ADDITIONAL_ERL_ARGS", "SERVER_START_ARGS"] {
            let variable = self.variables.remove(name);
            variable.iter().flat_map(syntax::erlang_arguments).try_for_each(|entry| self.insert(entry))?;
        }
        for name in KEY_VARIABLES {
            let mut variable = self.variables.remove(name);
            if let Some(entry) = self.variables.remove(&format!("{name}_FILE")) {
                let path = Path::new(&entry.value);
                let value = properties::read_secret(path).map_err(|reason| unreadable(path, &reason))?;
                variable = Some(Entry { value, ..entry });
            }
            if let Some(entry) = variable {
                self.insert(Entry { key: name.to_ascii_lowercase(), ..entry })?;
            }
        }
        let [host, port] = ["NODE_IP_ADDRESS", "NODE_PORT"].map(|name| self.variables.remove(name));
        if let Some(entry) = host.clone().or(port.clone()) {
            let port = port.map_or("5672".to_owned(), |port| port.value);
            let value = format!("{}:{port}", host.map(|host| host.value).unwrap_or_default());
            self.take_all("listeners.tcp.");
            self.insert(Entry { key: "listeners.tcp.default".to_owned(), value, ..entry })?;
        }
        if let Some(list) = self.variables.remove("ENABLED_PLUGINS") {
            self.set_plugins(&list.value);
        }
        Ok(())
    }

    fn insert(&mut self, entry: Entry) -> Result<(), ConfigError> {
        if entry.value.starts_with("encrypted:") {
            return Err(entry.error("encrypted values are not supported; use $(VARIABLE) instead"));
        }
        // An empty password must not fall back to the default.
        let may_be_empty =
            entry.key.starts_with("default_permissions.") || entry.key == "auth_oauth2.scope_prefix";
        if entry.value.trim().is_empty() && !may_be_empty {
            return Err(entry.error("the value is empty; put it in single quotes if it starts with #"));
        }
        self.keys.insert(entry.key.clone(), entry);
        Ok(())
    }

    fn take_path(&mut self, variable: &str) -> Option<PathBuf> {
        self.variables.remove(variable).map(|entry| entry.value.into())
    }

    fn set_plugins(&mut self, list: &str) {
        let short = |name: &str| name.trim_matches('\'').trim_start_matches("rabbitmq_").to_owned();
        self.plugins = elements(list).map(short).collect();
    }
}

fn flag(entry: &Entry) -> Result<bool, ConfigError> {
    entry.value.parse().map_err(|_| entry.error("expected true or false"))
}

fn read(path: &Path) -> Result<Text<'static>, ConfigError> {
    properties::read_text(path).map_err(|reason| unreadable(path, &reason))
}

fn read_erlang(path: &Path) -> Result<String, ConfigError> {
    syntax::erlang_terms(&read(path)?).map_err(|reason| unreadable(path, &reason))
}

fn unreadable(path: &Path, reason: &dyn std::fmt::Display) -> ConfigError {
    ConfigError(format!("cannot read {}: {reason}", path.display()))
}

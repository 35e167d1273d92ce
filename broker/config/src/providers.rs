//! Kafka's config providers, which keep secrets out of the configuration (KIP-421, KIP-632, KIP-887,
//! KIP-993).
//!
//! `config.providers` declares providers by name, and any value may then contain placeholders of the form
//! `${provider:key}` or `${provider:path:key}`. Kafka keeps the text of a placeholder that it cannot resolve.
//! Here that is an error, because the text could otherwise become a password. A resolved value is not
//! searched for further placeholders, and no error message contains one.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use regex::Regex;

use crate::definition::elements;
use crate::{ConfigError, Entry, properties};

/// The setting that lists the providers. It is also the prefix of their own settings.
const PROVIDERS: &str = "config.providers";
/// The Java package of Kafka's providers, which may be omitted from a class name.
const PACKAGE: &str = "org.apache.kafka.common.config.provider.";
/// The only setting in which `${name}` has a meaning of its own: a named group of a regular expression.
const MAPPING_RULES: &str = "ssl.principal.mapping.rules";

/// The declared config providers.
#[derive(Default)]
pub(crate) struct Providers<'a> {
    by_name: BTreeMap<&'a str, Provider>,
    environment: &'a [(String, String)],
}

enum Provider {
    /// Reads the environment variables whose names match `allowlist.pattern`.
    Environment(Regex),
    /// Reads a key from a properties file.
    File(AllowedPaths),
    /// Reads a whole file in a directory.
    Directory(AllowedPaths),
    /// A custom Java class. Strimzi declares one in every configuration, so only using it is an error.
    Unsupported(String),
}

/// The value of `allowed.paths`. If it is empty, all paths are allowed.
struct AllowedPaths(Vec<PathBuf>);

/// Returns whether `key` declares or configures a provider.
pub(crate) fn is_provider_setting(key: &str) -> bool {
    key.strip_prefix(PROVIDERS).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

impl<'a> Providers<'a> {
    /// Creates the providers that `entries` declare. Later entries take precedence.
    ///
    /// # Errors
    /// Fails if a provider has no class, or has a parameter that is invalid or unknown. A misspelled
    /// parameter would otherwise remove the restriction that it was meant to impose.
    pub(crate) fn new(
        entries: &'a [Entry],
        environment: &'a [(String, String)],
    ) -> Result<Self, ConfigError> {
        let settings: BTreeMap<&str, &Entry> = entries
            .iter()
            .filter(|entry| is_provider_setting(&entry.key))
            .map(|entry| (entry.key.as_str(), entry))
            .collect();
        let mut by_name = BTreeMap::new();
        if let Some(&list) = settings.get(PROVIDERS) {
            for name in elements(&list.value) {
                by_name.insert(name, Provider::new(name, list, &settings)?);
            }
        }
        Ok(Self { by_name, environment })
    }

    /// Returns `entry` with the placeholders in its value replaced.
    ///
    /// # Errors
    /// Fails if a placeholder cannot be resolved.
    pub(crate) fn resolve(&self, entry: &Entry) -> Result<Entry, ConfigError> {
        if entry.source.is_provider() {
            return Ok(entry.clone());
        }
        let (mut resolved, mut rest, mut is_changed) = (String::new(), entry.value.as_str(), false);
        while let Some((before, after)) = rest.split_once("${")
            && let Some((reference, after)) = after.split_once('}')
        {
            resolved.push_str(before);
            rest = after;
            if !reference.contains(':') && entry.key.ends_with(MAPPING_RULES) {
                resolved.extend(["${", reference, "}"]);
            } else {
                resolved.push_str(&self.look_up(reference).map_err(|reason| entry.error(&reason))?);
                is_changed = true;
            }
        }
        let source = if is_changed { entry.source.clone().through_provider() } else { entry.source.clone() };
        Ok(Entry { key: entry.key.clone(), value: resolved + rest, source })
    }

    /// Returns the value for the text between the braces of a placeholder.
    fn look_up(&self, reference: &str) -> Result<String, String> {
        let found = reference.split_once(':').and_then(|(name, rest)| Some((self.by_name.get(name)?, rest)));
        // The text is not shown, because it may be part of a password that only resembles a placeholder.
        let (provider, rest) = found.ok_or(
            "the value contains a placeholder whose provider is not declared in config.providers; declare \
             the provider and write ${PROVIDER:KEY} or ${PROVIDER:PATH:KEY}",
        )?;
        let (path, key) = rest.split_once(':').unwrap_or(("", rest));
        provider
            .get(path, key, self.environment)
            .map_err(|reason| format!("config.providers cannot resolve ${{{reference}}}: {reason}"))
    }
}

impl Provider {
    fn new(name: &str, list: &Entry, settings: &BTreeMap<&str, &Entry>) -> Result<Self, ConfigError> {
        let class_key = format!("{PROVIDERS}.{name}.class");
        let class = settings.get(class_key.as_str());
        let class = class.ok_or_else(|| list.error(&format!("{class_key} is not set")))?.value.trim();
        let only_parameter = |expected: &str| {
            let prefix = format!("{PROVIDERS}.{name}.");
            let key = format!("{prefix}param.{expected}");
            let is_unknown = |entry: &&&Entry| {
                entry.key.starts_with(&prefix) && entry.key != key && entry.key != class_key
            };
            match settings.values().find(is_unknown) {
                Some(unknown) => Err(unknown.error(&format!("this provider's only parameter is {key}"))),
                None => Ok(settings.get(key.as_str()).copied()),
            }
        };
        Ok(match class.strip_prefix(PACKAGE).unwrap_or(class) {
            "EnvVarConfigProvider" => {
                let allowlist = only_parameter("allowlist.pattern")?;
                let pattern = allowlist.map_or(".*", |entry| entry.value.trim());
                let regex = Regex::new(&format!("^(?:{pattern})$"));
                Self::Environment(regex.map_err(|error| allowlist.unwrap_or(list).error(&error.to_string()))?)
            }
            "FileConfigProvider" => Self::File(AllowedPaths::new(only_parameter("allowed.paths")?)?),
            "DirectoryConfigProvider" => {
                Self::Directory(AllowedPaths::new(only_parameter("allowed.paths")?)?)
            }
            _ => Self::Unsupported(class.to_owned()),
        })
    }

    fn get(&self, path: &str, key: &str, environment: &[(String, String)]) -> Result<String, String> {
        match self {
            Self::Environment(_) if !path.is_empty() => Err("this provider takes no path".to_owned()),
            Self::Environment(allowlist) if !allowlist.is_match(key) => {
                Err("the variable does not match allowlist.pattern".to_owned())
            }
            Self::Environment(_) => {
                let variable = environment.iter().find(|(name, _)| name == key);
                Ok(variable.ok_or("the environment variable is not set")?.1.clone())
            }
            Self::File(_) | Self::Directory(_) if path.is_empty() => {
                Err("this provider needs a path, as in ${PROVIDER:PATH:KEY}".to_owned())
            }
            Self::File(allowed) => {
                let entries = properties::read(&allowed.check(Path::new(path))?)?;
                let entry = entries.into_iter().rfind(|entry| entry.key == key);
                Ok(entry.ok_or("the file does not have this key")?.value)
            }
            Self::Directory(allowed) => {
                if !Path::new(key).components().eq([Component::Normal(key.as_ref())]) {
                    return Err("the key must be the name of a file in the directory".to_owned());
                }
                properties::read_secret(&allowed.check(&Path::new(path).join(key))?)
            }
            Self::Unsupported(class) => Err(format!(
                "the class {class} is not supported; use EnvVarConfigProvider, FileConfigProvider or \
                 DirectoryConfigProvider"
            )),
        }
    }
}

impl AllowedPaths {
    fn new(parameter: Option<&Entry>) -> Result<Self, ConfigError> {
        let Some(entry) = parameter else { return Ok(Self(Vec::new())) };
        let paths: Vec<PathBuf> = elements(&entry.value).map(PathBuf::from).collect();
        match paths.iter().find(|path| path.is_relative()) {
            Some(path) => Err(entry.error(&format!("{} is not an absolute path", path.display()))),
            None => Ok(Self(paths)),
        }
    }

    /// Returns the real path of a file if it is allowed. Neither `..` nor a symbolic link can lead out of the
    /// allowed paths.
    fn check(&self, path: &Path) -> Result<PathBuf, String> {
        let real = path.canonicalize().map_err(|error| error.to_string())?;
        let contains = |allowed: &PathBuf| allowed.canonicalize().is_ok_and(|dir| real.starts_with(dir));
        if self.0.is_empty() || self.0.iter().any(contains) {
            Ok(real)
        } else {
            Err("the file is outside allowed.paths".to_owned())
        }
    }
}

//! Translates RabbitMQ's configuration files and environment variables into settings.
//!
//! Each step takes the keys that it understands out of a [`Deployment`]. A key that remains causes a warning, or an
//! error if it affects security. Corelane's own settings override the translated ones, whatever their source.

mod deployment;
mod listeners;
mod logins;
mod syntax;
mod terms;
#[cfg(test)]
mod tests;
mod unused;

use std::path::Path;

use self::deployment::Deployment;
pub(crate) use self::deployment::is_rabbitmq_file;
use crate::amqp::GUEST;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::{ConfigError, Entry, Settings};

/// Converts the value of a key. Returns `None` to keep the setting's default.
type Conversion = fn(&str) -> Option<String>;

/// The keys that correspond to one setting each. The first key for a setting wins.
const KEYS: [(&str, &str, Conversion); 14] = [
    ("load_definitions", "amqp.definitions.path", unless_off),
    ("definitions.local.path", "amqp.definitions.path", unless_off),
    ("management.load_definitions", "amqp.definitions.path", unless_off),
    ("definitions.skip_if_unchanged", "amqp.definitions.skip.if.unchanged", unless_off),
    ("cluster_name", "amqp.cluster.name", |name| Some(name.to_owned())),
    ("default_queue_type", "amqp.default.queue.type", unless_off),
    ("heartbeat", "amqp.heartbeat.seconds", unless_off),
    ("channel_max", "amqp.channel.max", |count| Some(if count == "0" { "65535" } else { count }.to_owned())),
    ("consumer_timeout", "amqp.consumer.timeout.ms", unless_off),
    ("connection_max", "max.connections", unless_off),
    ("disk_free_limit.absolute", "free.bytes.min", |size| Some(syntax::size(size))),
    ("total_memory_available_override_value", "memory.bytes", |size| Some(syntax::size(size))),
    ("log.console.level", "log.level", |level| Some(log_level(level).to_owned())),
    ("log.console.formatter", "log.format", |format| (format == "json").then(|| format.to_owned())),
];

/// The keys that describe the user of the first start, other than its tags.
const DEFAULT_USER_KEYS: [(&str, &str); 6] = [
    ("default_user", "amqp.default.user.name"),
    ("default_pass", "amqp.default.user.password"),
    ("default_vhost", "amqp.default.user.vhost"),
    ("default_permissions.configure", "amqp.default.user.configure"),
    ("default_permissions.write", "amqp.default.user.write"),
    ("default_permissions.read", "amqp.default.user.read"),
];

/// Adds the settings of a RabbitMQ deployment, if `file` or the environment describes one, and returns the warnings.
///
/// # Errors
/// Fails if a file cannot be read, a value is invalid, or a key that affects security cannot take effect.
pub(crate) fn apply(
    file: Option<&Path>,
    environment: &[(String, String)],
    settings: &mut Settings,
) -> Result<Vec<String>, ConfigError> {
    let Some(mut deployment) = Deployment::read(file, environment)? else { return Ok(Vec::new()) };
    let has_anonymous_mechanism = logins::has_anonymous_mechanism(&deployment);
    if !listeners::translate(&mut deployment, settings)? {
        let origin = deployment.origin;
        return Ok(vec![format!("{origin} is ignored because there is no AMQP listener; set enable=amqp")]);
    }
    if deployment.has_files {
        settings.set_if_absent("console", &deployment.implied("management"))?;
    }
    translate_default_user(&mut deployment, settings)?;
    translate_loopback_users(&mut deployment, settings)?;
    logins::translate(&mut deployment, settings, has_anonymous_mechanism)?;
    translate_message_size(&mut deployment, settings)?;
    for (key, name, convert) in KEYS {
        if let Some(entry) = deployment.take(key)
            && let Some(value) = convert(&entry.value)
        {
            settings.set_if_absent(name, &Entry { value, ..entry })?;
        }
    }
    unused::check(deployment, settings)
}

fn translate_default_user(deployment: &mut Deployment, settings: &mut Settings) -> Result<(), ConfigError> {
    settings.set_if_absent("amqp.guest.enable", &deployment.implied("false"))?;
    let entries = DEFAULT_USER_KEYS.map(|(key, name)| Some((name, deployment.take(key)?)));
    let tags = deployment.take_enabled("default_user_tags.")?;
    let credential = entries[..2].iter().flatten().next().map(|(_, entry)| entry);
    // Unlike these two keys, `management.load_definitions` does not replace the default user.
    let is_set = |key: &str| deployment.keys.get(key).is_some_and(|entry| entry.value != "none");
    if is_set("load_definitions") || is_set("definitions.local.path") {
        let reason = "ignored, as in RabbitMQ, because the users come from the definitions";
        deployment.warnings.extend(credential.map(|entry| entry.error(reason).0));
        return Ok(());
    }
    let has_own_user = ["bootstrap.user.name", "amqp.default.user.name", "amqp.definitions.path"]
        .iter()
        .any(|name| settings.explicit(name).is_some());
    for (name, entry) in entries.iter().flatten() {
        settings.set_if_absent(name, entry)?;
    }
    if let Some(tags) = tags {
        settings.set_if_absent("amqp.default.user.tags", &tags)?;
    }
    if credential.is_some() || !has_own_user {
        for (_, name) in &DEFAULT_USER_KEYS[..2] {
            settings.set_if_absent(name, &deployment.implied(GUEST))?;
        }
    }
    Ok(())
}

fn translate_loopback_users(deployment: &mut Deployment, settings: &mut Settings) -> Result<(), ConfigError> {
    let listed = deployment.take_enabled("loopback_users.")?;
    let users = match (deployment.take_none("loopback_users")?, listed) {
        (false, None) => deployment.implied(GUEST),
        (false, Some(listed)) if !listed.value.is_empty() => listed,
        _ => deployment.implied("none"),
    };
    settings.set_if_absent("amqp.loopback.users", &users)
}

/// RabbitMQ allows 512 MiB, and many files name that value only to lift the limit, so it must not stop the start.
fn translate_message_size(deployment: &mut Deployment, settings: &mut Settings) -> Result<(), ConfigError> {
    let Some(mut entry) = deployment.take("max_message_size") else { return Ok(()) };
    if entry.value.parse().is_ok_and(|bytes: i64| bytes > MESSAGE_BYTES_MAX) {
        let reason = format!("lowered to {MESSAGE_BYTES_MAX}, which is the highest supported value");
        deployment.warnings.push(entry.error(&reason).0);
        entry.value = MESSAGE_BYTES_MAX.to_string();
    }
    settings.set_if_absent("amqp.max.message.bytes", &entry)
}

fn unless_off(value: &str) -> Option<String> {
    (!["none", "infinity", "undefined", "false"].contains(&value)).then(|| value.to_owned())
}

fn log_level(level: &str) -> &str {
    match level {
        "notice" => "info",
        "warning" => "warn",
        "critical" | "alert" | "emergency" | "none" => "error",
        other => other,
    }
}

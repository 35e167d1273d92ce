//! `corelane config`: shows and changes broker, topic and group settings (KIP-226, KIP-339).

use broker_client::args::{ConfigTarget, ConfirmArgs};
use broker_client::cluster::{Cluster, IfMissing};
use broker_client::configs::{connection_for, describe, resource};
use broker_client::error::CliError;
use broker_client::output;
use broker_client::share_group::ShareGroup;
use broker_client::units::convert_setting;
use broker_config::definition::{Check, Kind};
use broker_config::{group_config, kafka_settings, nearest, topic_config};
use broker_metadata::view_topic::VIEW_FILTER;
use broker_transfer::search::check_broker_filter;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::describe_configs::DescribeConfigsResourceResult as Setting;
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::topic::{SOURCE_TOPIC, source_of_view};
use super::{group, retention};
use crate::args::settings::ConfigCommand;

pub(super) const SOURCE_DEFAULT: i8 = 5;
pub(super) const SOURCE_GROUP: i8 = 8;
const SET: i8 = 0;
const DELETE: i8 = 1;

pub(crate) fn run(command: &ConfigCommand) -> Result<(), CliError> {
    match command {
        ConfigCommand::Set { pairs, unset, force: true, consent, of } => {
            alter_with_consent(of, pairs, unset, *consent)
        }
        ConfigCommand::Set { pairs, unset, consent, of, .. } => {
            require_group(of, "to store settings for a new group, add --force")?;
            alter_with_consent(of, pairs, unset, *consent)
        }
        ConfigCommand::Unset { keys, consent, of } => {
            require_group(of, group::SEE_LIST)?;
            alter_with_consent(of, &[], keys, *consent)
        }
        ConfigCommand::Get { keys, all, of } => {
            require_group(of, group::SEE_LIST)?;
            let mut settings = describe(&mut Cluster::connect_default()?, of)
                .map_err(|error| explain_unknown_topic(of, error))?;
            if let Some(key) = keys.iter().find(|key| settings.iter().all(|setting| *setting.name != ***key))
            {
                return Err(unknown_setting(key, &settings));
            }
            settings.retain(|setting| {
                if keys.is_empty() {
                    *all || setting.config_source != SOURCE_DEFAULT
                } else {
                    keys.iter().any(|key| *setting.name == **key)
                }
            });
            output::list(settings.iter().map(row).collect(), &["setting", "value", "from", "changeable"])
        }
    }
}

/// Fails if the target is a group that neither exists nor has settings. A broker would accept any ID.
fn require_group(target: &ConfigTarget, advice: &str) -> Result<(), CliError> {
    let Some(id) = &target.group else { return Ok(()) };
    let cluster = &mut Cluster::connect_default()?;
    let settings = describe(cluster, target).unwrap_or_default();
    if settings.iter().any(|setting| setting.config_source == SOURCE_GROUP) {
        return Ok(());
    }
    match group::require(cluster, id, advice) {
        // The permissions for settings do not include the permission to describe the group.
        Err(error) if error.has_code(&[ErrorCode::GroupAuthorizationFailed]) => Ok(()),
        outcome => outcome,
    }
}

/// Replaces the error for a topic that does not exist by one with the nearest name.
fn explain_unknown_topic(target: &ConfigTarget, error: CliError) -> CliError {
    match target.topic.as_deref().filter(|_| error.has_code(&[ErrorCode::UnknownTopicOrPartition])) {
        Some(name) => Cluster::connect_default().map_or(error, |mut cluster| cluster.unknown_topic(name)),
        None => error,
    }
}

pub(crate) fn row(setting: &Setting) -> Value {
    let from = match setting.config_source {
        SOURCE_TOPIC => "topic",
        2 => "broker",
        3 => "cluster",
        4 => "start",
        SOURCE_DEFAULT => "default",
        SOURCE_GROUP => "group",
        _ => "unknown",
    };
    let definition = topic_config::find(&setting.name)
        .or_else(|| group_config::find(&setting.name))
        .or_else(|| broker_config::find(&setting.name));
    let choices = definition.and_then(|definition| match (definition.kind, definition.check) {
        (Kind::Boolean, _) => Some(&["true", "false"][..]),
        (_, Check::OneOf(words)) => Some(words),
        _ => None,
    });
    json!({
        "setting": &*setting.name,
        "value": setting.value.as_deref(),
        "from": from,
        "changeable": !setting.read_only,
        "sensitive": setting.is_sensitive,
        "choices": choices,
        "description": setting.documentation.as_deref(),
    })
}

/// Like [`alter`], but first shows the records that the new settings would delete. A script is warned and not asked.
pub(crate) fn alter_with_consent(
    target: &ConfigTarget,
    pairs: &[String],
    unset: &[String],
    consent: ConfirmArgs,
) -> Result<(), CliError> {
    let is_relevant = retention::may_delete(target, pairs, unset);
    if consent.dry_run || (is_relevant && !consent.yes) {
        let subject = send(target, pairs, unset, true)?;
        let cluster = &mut Cluster::connect_default()?;
        let loss = retention::Loss::count(cluster, target, pairs, unset)?;
        if consent.dry_run {
            let effect = if is_relevant { format!(", which deletes {loss}") } else { String::new() };
            output::print_message(&format!("would update {subject}{effect}"))?;
            loss.note_unread(cluster);
            return Ok(());
        }
        if !loss.is_empty() {
            output::note(&format!("warning: this deletes {loss}"));
            loss.note_unread(cluster);
            output::confirm(false, &format!("Update {subject}?"))?;
        }
    }
    alter(target, pairs, unset)
}

/// Sets and unsets settings in one atomic request.
pub(crate) fn alter(target: &ConfigTarget, pairs: &[String], unset: &[String]) -> Result<(), CliError> {
    output::print_message(&alter_quietly(target, pairs, unset)?)
}

/// Like [`alter`], but returns the confirmation instead of printing it.
pub(crate) fn alter_quietly(
    target: &ConfigTarget,
    pairs: &[String],
    unset: &[String],
) -> Result<String, CliError> {
    Ok(format!("updated {}", send(target, pairs, unset, false)?))
}

/// Sends the request, and returns a phrase that names the settings and the target.
fn send(
    target: &ConfigTarget,
    pairs: &[String],
    unset: &[String],
    validate_only: bool,
) -> Result<String, CliError> {
    let set = pairs.iter().map(|text| {
        parse_key_value(text).map(|(key, value)| AlterableConfig {
            name: key.into(),
            config_operation: SET,
            value: Some(value.into()),
        })
    });
    let deleted = unset
        .iter()
        .map(|key| Ok(AlterableConfig { name: key.as_str().into(), config_operation: DELETE, value: None }));
    let configs: Vec<_> = set.chain(deleted).collect::<Result<_, _>>()?;
    let keys = configs.iter().map(|config| &*config.name).collect::<Vec<_>>().join(", ");
    let (resource_type, name, label) = resource(target);
    if let Some(stem) = configs.iter().find_map(|config| config.name.strip_suffix(".hours")) {
        return Err(CliError::Usage(format!(
            "{stem}.hours cannot be changed dynamically; set {stem}.ms instead, which takes precedence"
        )));
    }
    let mut cluster = Cluster::connect_default()?;
    check_unset(&mut cluster, target, unset)?;
    let resources = vec![AlterConfigsResource { resource_type, resource_name: name.into(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only };
    let result =
        CliError::single_result(connection_for(&mut cluster, target.broker)?.call(&request)?.responses)?;
    CliError::check(
        || format!("cannot change the settings of {label}"),
        result.error_code,
        result.error_message.as_deref(),
    )
    .map_err(|error| explain_unknown_topic(target, error))?;
    if !validate_only {
        check_filters(&mut cluster, target, pairs);
    }
    Ok(format!("{keys} for {label}"))
}

/// Rejects unknown names in `keys`, because Kafka's API deletes them without an error.
fn check_unset(cluster: &mut Cluster, target: &ConfigTarget, keys: &[String]) -> Result<(), CliError> {
    let find = |key: &str| match target {
        ConfigTarget { topic: Some(_), .. } => topic_config::find(key),
        ConfigTarget { group: Some(_), .. } => group_config::find(key),
        ConfigTarget { .. } => broker_config::find(key).or_else(|| kafka_settings::find_tuning(key)),
    };
    for key in keys.iter().filter(|key| find(key).is_none()) {
        // Kafka, or a later release, may have further settings.
        let settings = describe(cluster, target).map_err(|error| explain_unknown_topic(target, error))?;
        if settings.iter().all(|setting| setting.name.as_str() != key.as_str()) {
            return Err(unknown_setting(key, &settings));
        }
    }
    Ok(())
}

fn unknown_setting(key: &str, settings: &[Setting]) -> CliError {
    CliError::Usage(match nearest(key, settings.iter().map(|setting| setting.name.as_str())) {
        Some(name) => format!("unknown setting {key}; did you mean '{name}'?"),
        None => format!("unknown setting {key}; `corelane config get --all` lists all settings"),
    })
}

/// Warns if `pairs` set the filter of a view or share group, and its records do not have the headers that it names.
fn check_filters(cluster: &mut Cluster, target: &ConfigTarget, pairs: &[String]) {
    for (key, filter) in pairs.iter().filter_map(|pair| pair.split_once('=')) {
        if let (VIEW_FILTER, Some(name)) = (key, &target.topic)
            && let Ok(view) = cluster.topic(name, IfMissing::Fail)
            && let Ok(Some(source)) = source_of_view(cluster, &view)
        {
            check_broker_filter(&source, filter);
        } else if let ("share.filter", Some(id)) = (key, &target.group)
            && let Ok(Some(group)) = ShareGroup::find(cluster, id)
        {
            for topic in group.topic_names() {
                check_broker_filter(topic, filter);
            }
        }
    }
}

/// Splits a `key=value` argument, and converts the value with [`convert_setting`].
pub(crate) fn parse_key_value(text: &str) -> Result<(&str, String), CliError> {
    let invalid =
        || CliError::Usage(format!("{text}: expected key=value, for example retention.ms=86400000"));
    let (key, value) = text.split_once('=').ok_or_else(invalid)?;
    Ok((key, convert_setting(key, value)))
}

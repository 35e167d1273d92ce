//! Sets and lifts the deletion protection of topics and groups, for `corelane topic` and `corelane queue`.

use broker_client::args::ConfigTarget;
use broker_client::cluster::{Cluster, IfMissing};
use broker_client::configs::{self, config_target};
use broker_client::error::CliError;
use broker_client::output;
use broker_client::queue_settings;
use broker_client::share_group::ShareGroup;
use broker_command_line::CommandLine;
use broker_config::group::REDRIVE_GROUP_SUFFIX;
use broker_config::topic_config::{DELETION_PROTECTION, MIRROR_SOURCE};
use broker_operations::inventory::Participant;
use wire::kafka::describe_configs::DescribeConfigsResourceResult as Setting;

use super::amqp::api::Api;
use super::inventory::topic_usage;
use super::{amqp, config};

/// Returns whether the settings of a topic or group protect it.
pub(super) fn is_set(settings: &[Setting]) -> bool {
    let setting = settings.iter().find(|setting| setting.name == DELETION_PROTECTION);
    setting.and_then(|it| it.value.as_deref()).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Returns whether a topic or group is protected, or `None` if the user may not read its settings.
pub(super) fn fetch(cluster: &mut Cluster, target: &ConfigTarget) -> Option<bool> {
    configs::describe(cluster, target).ok().map(|settings| is_set(&settings))
}

/// Fails if a topic is protected, so that a command does not ask for a confirmation in vain.
pub(super) fn check_topic(cluster: &mut Cluster, action: &str, name: &str) -> Result<(), CliError> {
    if fetch(cluster, &config_target(name)) == Some(true) && !is_view(cluster, name) {
        let remedy = CommandLine::new("corelane topic unprotect").name(name);
        return Err(CliError::Failed(format!(
            "cannot {action} topic {name}: it is protected; run `{remedy}` first"
        )));
    }
    Ok(())
}

/// Like [`check_topic`], for a group.
pub(super) fn check_group(cluster: &mut Cluster, action: &str, id: &str) -> Result<(), CliError> {
    if fetch(cluster, &queue_settings::target(id)) == Some(true) {
        let remedy =
            CommandLine::new("corelane config unset").option("--group", id).name(DELETION_PROTECTION);
        return Err(CliError::Failed(format!(
            "cannot {action} group {id}: it is protected; run `{remedy}` first"
        )));
    }
    Ok(())
}

/// Fails if a group must not skip records of a topic, for its own sake or because that would trim a protected topic.
pub(super) fn check_backlog(cluster: &mut Cluster, id: &str, topic: &str) -> Result<(), CliError> {
    check_group(cluster, "skip records of", id)?;
    let settings = configs::describe(cluster, &config_target(topic)).unwrap_or_default();
    let has = |name: &str, accepts: fn(&str) -> bool| {
        settings.iter().any(|it| it.name == name && it.value.as_deref().is_some_and(accepts))
    };
    if has("retention.consumed", |value| value.eq_ignore_ascii_case("true"))
        && !has(MIRROR_SOURCE, |value| !value.is_empty())
        && !id.ends_with(REDRIVE_GROUP_SUFFIX)
    {
        check_topic(cluster, "skip records of", topic)?;
    }
    Ok(())
}

pub(super) fn set_on_topics(names: &[String], is_protected: bool) -> Result<(), CliError> {
    names.iter().try_for_each(|name| {
        set(&config_target(name), is_protected)?;
        let readers = if is_protected { Vec::new() } else { protected_readers(name)? };
        if readers.is_empty() {
            return report(&format!("topic {name}"), is_protected);
        }
        output::print_message(&output::sanitize(&format!(
            "topic {name} is now protected only by {}; run `corelane queue unprotect` to lift that too",
            readers.join(", ")
        )))
    })
}

/// Names the protected groups and AMQP queues that protect a topic, as far as the user may see them.
fn protected_readers(topic: &str) -> Result<Vec<String>, CliError> {
    let cluster = &mut Cluster::connect_default()?;
    let readers = topic_usage::fetch(cluster.bootstrap(), topic).unwrap_or_default().readers;
    let describe = |Participant { kind, vhost, name, .. }: Participant| match (kind.as_str(), vhost) {
        ("queue", Some(vhost)) => Api::new(cluster.bootstrap(), Some(&vhost))
            .is_ok_and(|mut api| amqp::queues::is_protected(&mut api, &name))
            .then(|| format!("queue {name} in vhost {vhost}")),
        // A consumer group has queues only if it has POP consumers.
        ("share-group" | "group", _) => (fetch(cluster, &queue_settings::target(&name)) == Some(true)
            && ShareGroup::of_pop_consumers(cluster, &name).is_ok_and(|group| group.has_queue_on(topic)))
        .then(|| format!("group {name}")),
        _ => None,
    };
    Ok(readers.into_iter().filter_map(describe).collect())
}

/// Protects a group. The broker extends that to the topics in which the group has queues.
pub(super) fn set_on_group(id: &str, is_protected: bool) -> Result<(), CliError> {
    set(&queue_settings::target(id), is_protected)?;
    report(&format!("group {id}"), is_protected)
}

pub(super) fn report(subject: &str, is_protected: bool) -> Result<(), CliError> {
    output::print_message(&format!("{} {subject}", if is_protected { "protected" } else { "unprotected" }))
}

fn set(target: &ConfigTarget, is_protected: bool) -> Result<(), CliError> {
    let (pairs, unset) = if is_protected {
        (vec![format!("{DELETION_PROTECTION}=true")], Vec::new())
    } else {
        (Vec::new(), vec![DELETION_PROTECTION.to_owned()])
    };
    config::alter_quietly(target, &pairs, &unset).map(drop)
}

/// A view reports the settings of its source.
fn is_view(cluster: &mut Cluster, name: &str) -> bool {
    cluster.topic(name, IfMissing::Fail).is_ok_and(|topic| topic.is_view)
}

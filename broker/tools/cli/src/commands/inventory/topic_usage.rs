//! The readers, writers and dependents of a topic, for `topic describe` and `topic delete`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_operations::inventory::{Dependent, DescribeUsage, ListDependents, TopicUsage};
use broker_operations::to_json;
use serde_json::Value;

use super::groups::{self, GroupUsage};
use super::phrase;
use crate::operation;

/// Returns the broker's resources, the clients and the groups that use a topic. Kafka has only groups.
pub(crate) fn fetch(connection: &mut Connection, topic: &str) -> Result<TopicUsage, CliError> {
    let request = DescribeUsage { topic: topic.to_owned(), limit: None };
    let mut usage = operation::call_on_if_supported(connection, &request, &purpose(topic))?
        .unwrap_or(TopicUsage { complete: true, ..TopicUsage::default() });
    operation::note_missing_nodes(usage.missing_nodes.iter().copied(), "its readers and writers are missing");
    let (groups, has_all_groups) = groups::usage();
    usage.complete &= has_all_groups;
    for group in &groups {
        usage.readers.extend(group.reads.contains(topic).then(|| group.participant.clone()));
        usage.writers.extend(writes(group, topic).then(|| group.participant.clone()));
        usage.dependents.extend(as_dependent(group, topic));
    }
    for users in [&mut usage.readers, &mut usage.writers] {
        users.sort_by_cached_key(|it| {
            (it.kind == "client", phrase(&it.reference()), to_json(&it.detail).to_string())
        });
        users.dedup();
    }
    usage.dependents.sort_by_cached_key(|it| (phrase(&it.reference()), it.detail.clone()));
    usage.dependents.dedup();
    Ok(usage)
}

/// Adds `readers`, `writers`, `dependents` and `usage_complete` to the description of a topic.
pub(crate) fn add_to(description: &mut Value, usage: &TopicUsage) {
    description["readers"] = to_json(&usage.readers);
    description["writers"] = to_json(&usage.writers);
    description["dependents"] = to_json(&usage.dependents);
    description["usage_complete"] = usage.complete.into();
}

/// Renders the readers and writers.
pub(crate) fn render(usage: &TopicUsage) -> String {
    let mut rows = Vec::new();
    for (role, users) in [("writer", &usage.writers), ("reader", &usage.readers)] {
        for mut row in users.iter().map(to_json) {
            row["role"] = role.into();
            rows.push(row);
        }
    }
    let table = output::table(&rows.into(), &["role", "protocol", "kind", "vhost", "name", "detail"]);
    if usage.complete {
        return table;
    }
    table + "There may be more readers and writers: there are too many, or a node did not respond.\n"
}

/// Names the resources that depend on the topics.
///
/// # Errors
/// Without `force`, fails if the deletion would remove or stall a queue.
pub(crate) fn check_deletion(
    connection: &mut Connection,
    topics: &[String],
    force: bool,
) -> Result<(), CliError> {
    let ((groups, has_all_groups), mut effects, mut needs_force) = (groups::usage(), Vec::new(), false);
    if !has_all_groups {
        note("a coordinator did not respond, so more groups may depend on the topic");
    }
    for topic in topics {
        let request = ListDependents { topic: topic.clone(), limit: None };
        let mut dependents =
            operation::call_on_if_supported(connection, &request, &purpose(topic))?.unwrap_or_default();
        dependents.extend(groups.iter().filter_map(|group| as_dependent(group, topic)));
        dependents.retain(|it| it.kind != "view" || !topics.contains(&it.name));
        for dependent in &dependents {
            effects.push(format!("{topic}: {} {}", phrase(&dependent.reference()), dependent.effect));
            needs_force |= dependent.needs_force;
        }
    }
    if force || !needs_force {
        for effect in &effects {
            note(effect);
        }
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "nothing was deleted, because queues would be affected; pass --force to accept these effects:\n  {}",
        effects.join("\n  ")
    )))
}

fn as_dependent(group: &GroupUsage, topic: &str) -> Option<Dependent> {
    let output = writes(group, topic).then_some("loses its output");
    let effect = group.reads.contains(topic).then_some("loses its offsets and unread records").or(output)?;
    Some(Dependent::new(group.participant.clone(), effect, false))
}

fn writes(group: &GroupUsage, topic: &str) -> bool {
    group.writes.iter().any(|(name, _)| name == topic)
}

fn purpose(topic: &str) -> String {
    format!("find the users of topic {topic}")
}

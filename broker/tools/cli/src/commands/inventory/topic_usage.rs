//! The readers, writers and dependents of a topic, for `topic describe` and `topic delete`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_operations::forwards::Status;
use broker_operations::inventory::{Dependent, DescribeUsage, ListDependents, TopicUsage};
use broker_operations::to_json;
use serde_json::Value;
use wire::kafka::{ErrorCode, Str};

use super::groups::{self, GroupUsage};
use super::phrase;
use crate::operation;

/// The number of readers that a preview names, and of topics whose AMQP queues it looks up.
const NAMED_READERS_MAX: usize = 20;

/// The offsets that a change deletes, by topic and partition.
pub(crate) type Ranges = BTreeMap<(Str, i32), Range<i64>>;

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
/// Without `force`, fails if the deletion would remove or stall a queue. A dry run only says so.
pub(crate) fn check_deletion(
    connection: &mut Connection,
    topics: &[String],
    force: bool,
    is_dry_run: bool,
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
    if force || !needs_force || is_dry_run {
        effects.extend((needs_force && !force).then(|| "the deletion needs --force".to_owned()));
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

/// Names the groups that have not read the records which are about to be deleted, and the queues that may not have.
pub(crate) fn note_unread(connection: &mut Connection, deleted: &Ranges) {
    let deleted = || deleted.iter().filter(|(_, range)| !range.is_empty());
    let topics: BTreeSet<&str> = deleted().map(|((topic, _), _)| topic.as_str()).collect();
    if topics.is_empty() {
        return;
    }
    let ((groups, has_all_groups), mut warnings) = (groups::usage(), Vec::new());
    let mut by_topic = BTreeMap::<&str, Vec<_>>::new();
    for (partition, range) in deleted() {
        by_topic.entry(partition.0.as_str()).or_default().push((partition, range));
    }
    for group in &groups {
        let mut unread = 0;
        for (partition, range) in
            group.reads.iter().filter_map(|topic| by_topic.get(topic.as_str())).flatten()
        {
            let position = group.positions.get(*partition).copied().unwrap_or(range.start);
            unread += range.end - position.clamp(range.start, range.end);
        }
        let name = phrase(&group.participant.reference());
        warnings
            .extend((unread > 0).then(|| format!("{name} has not finished up to {unread} of these records")));
    }
    for topic in topics.iter().take(NAMED_READERS_MAX) {
        let request = ListDependents { topic: (*topic).to_owned(), limit: None };
        let found = operation::call_on_if_supported(connection, &request, &purpose(topic));
        for queue in found.ok().flatten().iter().flatten().filter(|it| it.kind == "queue") {
            warnings
                .push(format!("{} may lose the messages that it has in {topic}", phrase(&queue.reference())));
        }
    }
    for warning in warnings.iter().take(NAMED_READERS_MAX) {
        note(&format!("warning: {warning}"));
    }
    if warnings.len() > NAMED_READERS_MAX || topics.len() > NAMED_READERS_MAX || !has_all_groups {
        note("warning: further groups and queues may not have finished these records");
    } else if may_have_hidden_groups(connection) {
        note("groups that you may not describe are not checked for unfinished records");
    }
}

/// As in Kafka, the permission to describe the cluster covers all groups. The status of the forwards requires it.
fn may_have_hidden_groups(connection: &mut Connection) -> bool {
    let status = operation::call_on_if_supported(connection, &Status {}, "check the permissions");
    status.is_err_and(|error| error.has_code(&[ErrorCode::ClusterAuthorizationFailed]))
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

//! The readers, writers and dependents of a topic, for `topic describe` and `topic delete`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use serde_json::{Value, json};

use super::groups::{self, GroupUsage};
use super::{phrase, text};
use crate::operation::{self, take_items};

/// Adds `readers`, `writers`, `dependents` and `usage_complete` to the description of a topic.
///
/// Each entry is a reference with `protocol` and `detail`. A dependent also has `effect` and `needs_force`.
pub(crate) fn add_to(
    description: &mut Value,
    connection: &mut Connection,
    topic: &str,
) -> Result<(), CliError> {
    let mut usage = call(connection, "inventory/topic", topic)?;
    let [mut readers, mut writers, mut dependents] =
        ["readers", "writers", "dependents"].map(|key| take_items(&mut usage[key]));
    let (groups, has_all_groups) = groups::usage();
    for group in &groups {
        readers.extend(group.reads.contains(topic).then(|| group.row.clone()));
        writers.extend(writes(group, topic).then(|| group.row.clone()));
        dependents.extend(as_dependent(group, topic));
    }
    for (key, mut rows) in [("readers", readers), ("writers", writers), ("dependents", dependents)] {
        rows.sort_by_cached_key(|row| (row["kind"] == "client", phrase(row), row["detail"].to_string()));
        rows.dedup();
        description[key] = rows.into();
    }
    description["usage_complete"] = (has_all_groups && usage["complete"] != false).into();
    Ok(())
}

/// Renders the readers and writers that [`add_to`] has added.
pub(crate) fn render(description: &Value) -> String {
    let mut rows = Vec::new();
    for (role, key) in [("writer", "writers"), ("reader", "readers")] {
        for mut row in take_items(&mut description[key].clone()) {
            row["role"] = role.into();
            rows.push(row);
        }
    }
    let table = output::table(&rows.into(), &["role", "protocol", "kind", "vhost", "name", "detail"]);
    if description["usage_complete"] == false {
        return table
            + "There may be more readers and writers: there are too many, or a node did not respond.\n";
    }
    table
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
        let mut dependents = take_items(&mut call(connection, "inventory/dependents", topic)?);
        dependents.extend(groups.iter().filter_map(|group| as_dependent(group, topic)));
        dependents.retain(|it| it["kind"] != "view" || !topics.iter().any(|name| it["name"] == *name));
        for dependent in &dependents {
            effects.push(format!("{topic}: {} {}", phrase(dependent), text(dependent, "effect")));
            needs_force |= dependent["needs_force"] == true;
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

fn as_dependent(group: &GroupUsage, topic: &str) -> Option<Value> {
    let output = writes(group, topic).then_some("loses its output");
    let effect = group.reads.contains(topic).then_some("loses its offsets and unread records").or(output)?;
    let mut row = group.row.clone();
    (row["effect"], row["needs_force"]) = (effect.into(), false.into());
    Some(row)
}

fn writes(group: &GroupUsage, topic: &str) -> bool {
    group.writes.iter().any(|(name, _)| name == topic)
}

/// Invokes an operation on a topic. The reply of a broker that lacks the operation is null.
fn call(connection: &mut Connection, name: &str, topic: &str) -> Result<Value, CliError> {
    let purpose = format!("find the users of topic {topic}");
    operation::call_on_if_supported(connection, name, &json!({ "topic": topic }), &purpose)
        .map(Option::unwrap_or_default)
}

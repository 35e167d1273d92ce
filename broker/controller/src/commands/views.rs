//! The rules for creating and changing [views](broker_metadata::view_topic), and for changing their sources.

use broker_config::topic_config::Overrides;
use broker_metadata::image::Topic;
use broker_metadata::view::{AccessError, Operation, TopicRef};
use broker_metadata::view_topic::{VIEW_FILTER, VIEW_SOURCE};
use wire::kafka::{ErrorCode, Str};

use super::create_topic::CreateTopic;
use super::messaging::topics as queue_topics;
use crate::command::{CommandContext, CommandError};
use crate::limits::VIEW_PARTITIONS_MAX;

/// The number of views that an error message names.
const NAMED_VIEWS_MAX: usize = 5;

/// Returns whether a request creates a view.
pub(super) fn is_view(topic: &CreateTopic) -> bool {
    topic.configs.iter().any(|(name, _)| matches!(name.as_str(), VIEW_SOURCE | VIEW_FILTER))
}

/// Checks a new view with the given overrides, and returns the partition count and replication factor of its source.
pub(super) fn check_new(
    context: &mut CommandContext<'_>,
    view: &CreateTopic,
    overrides: &Overrides,
) -> Result<(usize, usize), CommandError> {
    if view.name.starts_with("__") {
        let text = "The name of a view cannot start with '__', which is reserved for internal topics.";
        return Err(CommandError::new(ErrorCode::InvalidTopicException, text));
    }
    let source = find_source(context, overrides)?;
    if !context.image.namespaces().allows_view(&view.name, &source.name) {
        return Err(invalid(format!("A view of '{}' must be in the same namespace.", source.name)));
    }
    // The view would prevent the deletion of the queue.
    queue_topics::check_unowned(context.image, source, ErrorCode::InvalidConfig, "It cannot have views.")?;
    let partitions = source.partitions.len();
    let factor = source.partitions.first().map_or(0, |first| first.target_nodes().len());
    // Some tools cannot leave these out, so the values of the source are accepted too.
    if ![-1, partitions as i32].contains(&view.partitions) {
        let text = format!(
            "A view has the partitions of its source, and {} has {partitions}. Do not specify a partition count.",
            source.name
        );
        return Err(CommandError::new(ErrorCode::InvalidPartitions, text));
    }
    if ![-1, factor as i16].contains(&view.replication_factor) {
        let text = format!(
            "A view has the replicas of its source, and {} has {factor}. Do not specify a replication factor.",
            source.name
        );
        return Err(CommandError::new(ErrorCode::InvalidReplicationFactor, text));
    }
    if !view.assignments.is_empty() {
        let text = "A view has the replicas of its source. Do not specify a replica assignment.";
        return Err(CommandError::new(ErrorCode::InvalidReplicaAssignment, text));
    }
    check_limit(context, partitions)?;
    Ok((partitions, factor))
}

/// Checks that the overrides of any topic may become `updated`, as far as views are concerned.
pub(super) fn check_change(
    context: &CommandContext<'_>,
    topic: &Topic,
    updated: &Overrides,
) -> Result<(), CommandError> {
    if !topic.is_view() {
        return match [VIEW_SOURCE, VIEW_FILTER].into_iter().find(|name| updated.contains_key(*name)) {
            Some(name) => Err(invalid(format!(
                "{name} applies only to views, and an existing topic cannot become one. Create a new topic with \
                 {VIEW_SOURCE} and {VIEW_FILTER}."
            ))),
            None => Ok(()),
        };
    }
    if updated.get(VIEW_SOURCE) != topic.overrides.get(VIEW_SOURCE) {
        return Err(invalid(format!(
            "{VIEW_SOURCE} cannot be changed or removed, because consumers hold offsets of the source. Delete the \
             view and create it again."
        )));
    }
    find_source(context, updated).map(drop)
}

/// Checks that a topic may be deleted, which requires that it has no views.
pub(super) fn check_deletion(context: &CommandContext<'_>, topic: &Topic) -> Result<(), CommandError> {
    let views = || context.image.views_of(&topic.name);
    if views().next().is_none() {
        return Ok(());
    }
    let may_describe =
        |name: &&str| context.view().unaudited().authorize_topic(name, Operation::Describe).is_ok();
    let names: Vec<_> = views().take(NAMED_VIEWS_MAX).map(Str::as_str).filter(may_describe).collect();
    let more = if views().nth(names.len()).is_some() { ", ..." } else { "" };
    let list = if names.is_empty() { String::new() } else { format!(" ({}{more})", names.join(", ")) };
    let text = format!("Topic '{}' is the source of views{list}. Delete them first.", topic.name);
    Err(CommandError::new(ErrorCode::PolicyViolation, text))
}

/// Checks that views may report `added` more partitions.
pub(super) fn check_limit(context: &mut CommandContext<'_>, added: usize) -> Result<(), CommandError> {
    if added == 0 {
        return Ok(());
    }
    let (sources, existing) = context.image.count_view_partitions();
    context.work += sources as u64;
    if existing + added > VIEW_PARTITIONS_MAX {
        let text = format!(
            "All views together show {existing} partitions, and the hard limit is {VIEW_PARTITIONS_MAX}. Delete \
             views first."
        );
        return Err(CommandError::new(ErrorCode::PolicyViolation, text));
    }
    Ok(())
}

/// Checks the overrides of a view, and returns its source.
///
/// The client must be allowed to read the source, because it decides what the readers of the view get to see.
fn find_source<'a>(context: &CommandContext<'a>, overrides: &Overrides) -> Result<&'a Topic, CommandError> {
    let (Some(name), true) = (overrides.get(VIEW_SOURCE), overrides.contains_key(VIEW_FILTER)) else {
        return Err(invalid(format!("A view needs both {VIEW_SOURCE} and {VIEW_FILTER}.")));
    };
    if let Some(other) = overrides.keys().find(|name| !matches!(name.as_str(), VIEW_SOURCE | VIEW_FILTER)) {
        return Err(invalid(format!(
            "{other} cannot be set on a view, which stores no records. Set it on the source, {name}."
        )));
    }
    match context.view().find(TopicRef::Name(name), Operation::Read) {
        Ok(source) if source.is_view() => Err(invalid(format!(
            "{VIEW_SOURCE} names '{name}', which is itself a view. Use its source, and combine the two filters with \
             AND."
        ))),
        Ok(source) => Ok(source),
        Err(AccessError::TOPIC) => Err(CommandError::new(
            AccessError::TOPIC.code,
            "Creating or changing a view requires the Read permission on its source.",
        )),
        Err(_) => {
            Err(invalid(format!("{VIEW_SOURCE} names '{name}', which does not exist. Create it first.")))
        }
    }
}

fn invalid(message: String) -> CommandError {
    CommandError::new(ErrorCode::InvalidConfig, message)
}

//! The metadata changes of links. Each is decided on the control thread against the latest image, so a task with
//! stale metadata cannot undo a promotion.

use std::sync::Arc;

use broker_command_line::CommandLine;
use broker_config::topic_config::MIRROR_SOURCE;
use broker_controller::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::links::Link;
use broker_metadata::records::Record;
use broker_metadata::records::link::{LinkChange, LinkDefinition, LinkState, Mirror};
use broker_server::context::Context;
use broker_server::operations::invalid;
use wire::kafka::Uuid;

use crate::limits::{ITEMS_PER_REQUEST, LINKS_MAX, STOPPED_PARTITIONS_MAX};
use crate::selector::Selector;

type Decided = Result<Vec<Record>, CommandError>;
type Decide = dyn Fn(&mut CommandContext<'_>) -> Decided + Send;

/// A command whose response names the source topics whose mirrors it has changed.
pub(crate) struct Change(Box<Decide>);

impl Command for Change {
    type Response = Vec<String>;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Vec<String>> {
        let records = (self.0)(context)?;
        for record in &records {
            assert_transition(context.image, record);
        }
        let topics = records.iter().filter_map(|record| {
            let Record::Link(link) = record else { return None };
            let LinkChange::Mirror(topic, _) = &link.change else { return None };
            Some(topic.clone())
        });
        Ok(Decision { response: topics.collect(), records })
    }
}

impl Change {
    /// Creates a link.
    pub(crate) fn create(name: String, definition: LinkDefinition) -> Self {
        Self(Box::new(move |context| {
            if context.image.links().get(&name).is_some() {
                return Err(invalid(format!("The link '{name}' already exists.")));
            }
            if context.image.links().all().count() >= LINKS_MAX {
                return Err(invalid(format!("A cluster can have at most {LINKS_MAX} links.")));
            }
            Ok(vec![LinkChange::Define(definition.clone()).into_record(&name)])
        }))
    }

    /// Changes a link, which must exist.
    pub(crate) fn of_link(
        name: &str,
        decide: impl Fn(&mut CommandContext<'_>, &Link) -> Decided + Send + 'static,
    ) -> Self {
        let name = name.to_owned();
        Self(Box::new(move |context| {
            let link = find(context.image, &name)?;
            decide(context, link)
        }))
    }

    /// Edits a mirror, unless an operator has changed it since it was `seen`.
    pub(crate) fn of_mirror(
        link: &str,
        topic: &str,
        seen: &Mirror,
        edit: impl Fn(&mut Mirror) + Send + 'static,
    ) -> Self {
        let (topic, seen) = (topic.to_owned(), (seen.topic, seen.generation));
        Self::of_link(link, move |_, link| {
            let current = link.mirrors.get(&topic).filter(|mirror| (mirror.topic, mirror.generation) == seen);
            let Some(mut mirror) = current.cloned() else { return Ok(Vec::new()) };
            edit(&mut mirror);
            if Some(&mirror) == current {
                return Ok(Vec::new());
            }
            Ok(vec![LinkChange::Mirror(topic.clone(), Some(mirror)).into_record(&link.name)])
        })
    }

    /// Stops a partition until an operator resumes its mirror.
    pub(crate) fn stop(link: &str, topic: &str, seen: &Mirror, index: i32, reason: String) -> Self {
        Self::of_mirror(link, topic, seen, move |mirror| {
            if !mirror.is_stopped(index) {
                let is_full = mirror.stopped.len() >= STOPPED_PARTITIONS_MAX;
                mirror.stopped.push((if is_full { Mirror::ALL_PARTITIONS } else { index }, reason.clone()));
            }
        })
    }

    /// Moves the selected read-only mirrors to `state` in one atomic batch. `edit` can amend or veto each of them.
    pub(crate) fn transition(
        link: &str,
        selector: Selector,
        state: LinkState,
        edit: impl Fn(&str, &mut Mirror) -> Result<(), CommandError> + Send + 'static,
    ) -> Self {
        Self::of_link(link, move |context, link| {
            let (name, current) = (&link.name, link.definition.state);
            if !current.is_read_only() && current != state {
                return Err(invalid(format!("The link '{name}' is already {}.", current.name())));
            }
            let mut records = Vec::new();
            for (topic, mirror, _) in read_only(context.image, link).filter(|entry| selector.matches(entry.0))
            {
                let mut mirror =
                    Mirror { state, generation: mirror.generation.wrapping_add(1), ..mirror.clone() };
                edit(topic, &mut mirror)?;
                if state != LinkState::Paused {
                    mirror.stopped.clear();
                }
                if !state.is_read_only() {
                    records.push(Record::TopicConfig {
                        topic: mirror.topic,
                        name: MIRROR_SOURCE.to_owned(),
                        value: None,
                    });
                }
                records.push(LinkChange::Mirror(topic.to_owned(), Some(mirror)).into_record(name));
            }
            if selector.is_whole_link() {
                records.push(
                    LinkChange::Define(LinkDefinition { state, ..link.definition.clone() }).into_record(name),
                );
            }
            require_match(records)
        })
    }

    /// Deletes a link, or detaches the selected topics from it. They must be writable already.
    pub(crate) fn delete(link: &str, selector: Selector) -> Self {
        Self::of_link(link, move |context, link| {
            let name = &link.name;
            if let Some((.., topic)) = read_only(context.image, link).find(|entry| selector.matches(entry.0))
            {
                return Err(invalid(format!(
                    "The topic '{}' is still a mirror. Run `{}` or `{}` first.",
                    topic.name,
                    CommandLine::new("corelane link promote").name(name),
                    CommandLine::new("corelane link failover").name(name)
                )));
            }
            if selector.is_whole_link() {
                return Ok(vec![LinkChange::Remove.into_record(name)]);
            }
            let records =
                link.mirrors.iter().filter(|(topic, _)| selector.matches(topic)).map(|(topic, mirror)| {
                    let detached = Mirror { state: LinkState::Detached, ..mirror.clone() };
                    LinkChange::Mirror(topic.clone(), Some(detached)).into_record(name)
                });
            require_match(records.collect())
        })
    }

    /// Commits the change on behalf of the broker.
    pub(crate) async fn commit(self, context: &Context) -> Result<Vec<String>, CommandError> {
        commit_all(context, vec![self]).await?.pop().unwrap_or(Ok(Vec::new()))
    }
}

/// Commits changes in order on behalf of the broker, and returns the outcome of each.
pub(crate) async fn commit_all(
    context: &Context,
    mut changes: Vec<Change>,
) -> Result<Vec<Result<Vec<String>, CommandError>>, CommandError> {
    let mut outcomes = Vec::new();
    while !changes.is_empty() {
        let chunk: Vec<_> = changes.drain(..changes.len().min(ITEMS_PER_REQUEST)).collect();
        outcomes.extend(context.control.propose(chunk, Mode::Apply).await?);
    }
    Ok(outcomes)
}

/// Looks up a link.
pub(crate) fn find<'a>(image: &'a MetadataImage, name: &str) -> Result<&'a Link, CommandError> {
    image.links().get(name).ok_or_else(|| invalid(format!("The link '{name:.100}' does not exist.")))
}

/// Returns the source topic's name, the mirror and the local topic for each mirror whose topic still exists.
pub(crate) fn mirrors<'a>(
    image: &'a MetadataImage,
    link: &'a Link,
) -> impl Iterator<Item = (&'a str, &'a Mirror, &'a Arc<Topic>)> {
    let attached = link.mirrors.iter().filter(|(_, mirror)| mirror.state != LinkState::Detached);
    attached
        .filter_map(|(name, mirror)| Some((name.as_str(), mirror, image.topic_by_id(&Uuid(mirror.topic))?)))
}

/// Like [`mirrors`], without the topics that have become writable.
pub(crate) fn read_only<'a>(
    image: &'a MetadataImage,
    link: &'a Link,
) -> impl Iterator<Item = (&'a str, &'a Mirror, &'a Arc<Topic>)> {
    mirrors(image, link).filter(|(_, mirror, _)| mirror.state.is_read_only())
}

/// Returns whether the source topic with this ID is the one that `mirror` copies.
pub(crate) fn has_source(mirror: &Mirror, id: Uuid) -> bool {
    id.is_zero() || Uuid(mirror.source_id).is_zero() || mirror.source_id == id.0
}

/// Asserts that a record cannot make a link copy into a topic that clients may have written, or from another source.
fn assert_transition(image: &MetadataImage, record: &Record) {
    let Record::Link(record) = record else { return };
    let Some(link) = image.links().get(&record.name) else { return };
    let (before, after) = match &record.change {
        LinkChange::Define(new) => {
            assert_eq!(new.cluster_id, link.definition.cluster_id, "a link keeps its source cluster");
            (link.definition.state, new.state)
        }
        LinkChange::Mirror(topic, Some(new)) => {
            let Some(old) = link.mirrors.get(topic) else { return };
            assert_eq!((new.topic, new.source_id), (old.topic, old.source_id), "a mirror keeps its topics");
            (old.state, new.state)
        }
        _ => return,
    };
    assert!(before.is_read_only() || !after.is_read_only(), "a promotion or failover is final");
}

fn require_match(records: Vec<Record>) -> Decided {
    if records.is_empty() {
        return Err(invalid(
            "No mirror matches --topics, which must match a topic's whole name in the source.",
        ));
    }
    Ok(records)
}

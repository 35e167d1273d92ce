//! Resolves the names and locators in requests, and authorizes them with the decision that all protocols share.
//!
//! Internal topics are never found. A view is found under its own ID unless the operation changes logs, so every read
//! of a [`Queue`] must apply the view's filter.

use std::sync::Arc;

use broker_config::group_config::rocketmq::{CONSUME_ENABLE, GroupSettings};
use broker_controller::limits::TOPIC_PARTITIONS_MAX;
use broker_metadata::access::audit;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::session::{ClientSoftware, Session};
use broker_metadata::view::{Access, AccessError, Operation, Resource, TopicRef, View};
use bytes::Bytes;
use wire::kafka::{ErrorCode, Uuid};
use wire_rocketmq::property::RETRY_TOPIC;
use wire_rocketmq::{Locator, Message, decode_stored, names, response_code};

use crate::calls::Queue;
use crate::client::Client;
use crate::outcome::{Failure, Outcome};

/// The largest [tag](Locator::tag), after which tags wrap around.
const TAG_MAX: u32 = (1 << Locator::TAG_BITS) - 1;

/// Looks up a topic by its wire name, and authorizes `operation` on it.
///
/// # Errors
/// Fails with `NO_PERMISSION`, or with `TOPIC_NOT_EXIST` if the client may know that.
pub(crate) fn topic(client: &Client, name: &str, operation: Operation) -> Outcome<Arc<Topic>> {
    with_view(client, |image, view| find(image, view, name, operation).cloned())
}

/// Authorizes `operation` on the topic with this wire name, which need not exist.
pub(crate) fn topic_name(client: &Client, name: &str, operation: Operation) -> Outcome<()> {
    let stored = names::stored_topic(name)?;
    with_view(client, |_, view| view.authorize_topic(&stored, operation))
        .map_err(|error| failure(error, &format!("topic {stored}")))
}

/// Like [`topic`], for one of its queues.
pub(crate) fn queue(client: &Client, name: &str, index: i32, operation: Operation) -> Outcome<Queue> {
    with_view(client, |image, view| {
        let topic = find(image, view, name, operation)?;
        let count = view.partitions_of(topic).len();
        if usize::try_from(index).is_ok_and(|index| index < count) {
            Ok(Queue { topic: topic.id.0, index })
        } else {
            Err(Failure::system(format!("topic {name} has no queue {index}; its queue count is {count}")))
        }
    })
}

/// Authorizes `operation` on a queue that was resolved earlier, and returns its topic.
pub(crate) fn recheck(client: &Client, queue: Queue, operation: Operation) -> Outcome<Arc<Topic>> {
    with_view(client, |_, view| {
        let found = view.find(TopicRef::Id(Uuid(queue.topic)), operation);
        found.cloned().map_err(|error| failure(error, "the topic"))
    })
}

/// Authorizes `access` to the consumer group with this wire name, and returns its stored name.
pub(crate) fn group(client: &Client, name: &str, access: Access) -> Outcome<String> {
    // A proxy removes this prefix before it checks its client, and so has checked another group.
    if name.starts_with(names::RETRY_PREFIX) && client.is_proxy() {
        return Err(Failure::new(
            response_code::NO_PERMISSION,
            format!("a proxy cannot use the group {name}"),
        ));
    }
    let stored = names::stored_group(name)?;
    with_view(client, |_, view| view.authorize_group(&stored, access))
        .map_err(|error| failure(error, &format!("group {stored}")))?;
    Ok(stored.into_owned())
}

/// Fails with `NO_PERMISSION` if the group with this stored name is disabled. Every pull and pop must check this.
pub(crate) fn may_consume(client: &Client, group: &str) -> Outcome<()> {
    if client.context().shard.with_image(|image| GroupSettings(image.group_overrides(group)).may_consume()) {
        return Ok(());
    }
    Err(Failure::new(response_code::NO_PERMISSION, format!("group {group} has {CONSUME_ENABLE}=false")))
}

/// Authorizes `access` to the cluster.
pub(crate) fn cluster(client: &Client, access: Access) -> Outcome<()> {
    with_view(client, |_, view| view.authorize_cluster(access)).map_err(|error| failure(error, "the cluster"))
}

/// Returns the queues to which a locator may refer, among the topics on which `operation` is allowed.
///
/// # Errors
/// Fails with `NO_PERMISSION` if only other topics match, and with `SYSTEM_ERROR` if none does.
pub(crate) fn locate(client: &Client, locator: Locator, operation: Operation) -> Outcome<Vec<Queue>> {
    with_view(client, |image, view| {
        let mut queues =
            if locator.tag() > TAG_MAX { Vec::new() } else { queues_with_tag(image, locator.tag()) };
        let first = queues.first().copied();
        queues.retain(|queue| {
            view.unaudited()
                .find(TopicRef::Id(Uuid(queue.topic)), operation)
                .is_ok_and(|topic| !topic.internal)
        });
        if !queues.is_empty() {
            return Ok(queues);
        }
        // Only now is a denial audited: sharing a tag with another user's topic is no attempt to reach that topic.
        let denial = first.and_then(|queue| recheck(client, queue, operation).err());
        Err(denial.unwrap_or_else(|| Failure::system(format!("no message has the offset {}", locator.0))))
    })
}

/// If the client is a proxy, checks that a located queue belongs to the topic that the request names.
///
/// The proxy has authorized only that name, and takes the locator from a receipt handle, which its client can forge. A
/// handle can also make it replace the name with that of a retry topic.
pub(crate) fn confirm_origin(client: &Client, queue: Queue, named: Option<&str>) -> Outcome<()> {
    if !client.is_proxy() {
        return Ok(());
    }
    let topic = recheck(client, queue, Operation::Fetch)?;
    let checked = named.filter(|name| names::retry_group(name).is_none());
    if checked.is_some_and(|name| names::stored_topic(name).is_ok_and(|stored| *stored == *topic.name)) {
        return Ok(());
    }
    audit::refused(&client.session(), Resource::Topic.into(), &topic.name, "a request that names this topic");
    Err(Failure::new(response_code::NO_PERMISSION, "the receipt handle belongs to another topic"))
}

/// Returns whether the client may read the topic with this wire name, which need not exist. Nothing is audited.
pub(crate) fn may_read(client: &Client, name: &str) -> bool {
    names::stored_topic(name).is_ok_and(|stored| {
        with_view(client, |_, view| view.unaudited().authorize_topic(&stored, Operation::Fetch).is_ok())
    })
}

/// Checks a message that enters or leaves a retry or dead-letter topic. If only its group gives the client `operation` on
/// that topic, the client must also be allowed to read the topic from which the message came.
pub(crate) fn copied_message(
    client: &Client,
    topic: &Topic,
    operation: Operation,
    message: &Message,
) -> Outcome<()> {
    let Some(group) = &topic.config.rocketmq_group else { return Ok(()) };
    let Some(origin) = message.properties.get(RETRY_TOPIC) else { return Ok(()) };
    let (image, session) = (client.context().shard.image(), client.session());
    // An orderly consumer names the topic without its namespace.
    let may_read_in_namespace = || {
        names::wire_group(group)
            .split_once('%')
            .is_some_and(|(namespace, _)| may_read(client, &format!("{namespace}%{origin}")))
    };
    // Only a RocketMQ client inherits permissions from the group.
    let without_group = Session { software: ClientSoftware::Other, ..session.clone() };
    if may_read(client, origin)
        || image.view_for(&without_group).unaudited().authorize_topic(&topic.name, operation).is_ok()
        || may_read_in_namespace()
    {
        return Ok(());
    }
    let missing = format!("Read on topic '{}', from which a message came", origin.escape_debug());
    audit::refused(&session, Resource::Topic.into(), &topic.name, &format!("{missing:.300}"));
    let remark = format!("a message of topic {} came from a topic to which access is denied", topic.name);
    Err(Failure::new(response_code::NO_PERMISSION, remark))
}

/// Applies [`copied_message`] to the encoded messages of a queue, before the client receives them.
pub(crate) fn copied_messages(client: &Client, queue: Queue, encoded: &Bytes) -> Outcome<()> {
    let topic = recheck(client, queue, Operation::Fetch)?;
    let mut start = 0;
    while topic.config.rocketmq_group.is_some()
        && let Some(size) = encoded.get(start..).and_then(<[u8]>::first_chunk)
    {
        copied_message(client, &topic, Operation::Fetch, &decode_stored(encoded.slice(start..))?)?;
        start += u32::from_be_bytes(*size) as usize;
    }
    Ok(())
}

fn with_view<T>(client: &Client, read: impl FnOnce(&MetadataImage, View<'_>) -> T) -> T {
    let session = client.peer().session.borrow();
    client.context().shard.with_image(|image| read(image, image.view_for(&session)))
}

fn find<'a>(
    image: &MetadataImage,
    view: View<'a>,
    name: &str,
    operation: Operation,
) -> Outcome<&'a Arc<Topic>> {
    let stored = names::stored_topic(name)?;
    // Consumers ask for their retry topic before it exists, when the permissions on the group do not cover it yet.
    if let Some(group) = names::retry_group(name).or_else(|| names::dead_letter_group(name))
        && !image.has_topic(&stored)
        && view.unaudited().authorize_group(&names::stored_group(group)?, Access::Describe).is_ok()
    {
        return Err(Failure::new(response_code::TOPIC_NOT_EXIST, format!("topic {stored} does not exist")));
    }
    match view.find(TopicRef::Name(&stored), operation) {
        Ok(topic) if !topic.internal => Ok(topic),
        Ok(_) => Err(Failure::new(response_code::NO_PERMISSION, format!("topic {stored} is internal"))),
        Err(error) => Err(failure(error, &format!("topic {stored}"))),
    }
}

/// Converts an error about `object`, which has the stored name because grants use that.
fn failure(error: AccessError, object: &str) -> Failure {
    let (code, remark) = match error.code {
        ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => {
            (response_code::TOPIC_NOT_EXIST, format!("{object} does not exist"))
        }
        ErrorCode::InvalidTopicException | ErrorCode::PolicyViolation => {
            (response_code::NO_PERMISSION, format!("{object}: {}", error.message))
        }
        _ => (response_code::NO_PERMISSION, format!("access to {object} is denied; see `corelane user can`")),
    };
    Failure::new(code, remark)
}

/// Returns the queues whose locators have this tag. The tags of a topic are consecutive, and start with the leading bits
/// of its ID, so only the IDs just below the tag are visited.
fn queues_with_tag(image: &MetadataImage, tag: u32) -> Vec<Queue> {
    let first_tag = |id: Uuid| Locator::new(id, 0, 0).tag();
    let between = |low: u32, high: u32| {
        let topics =
            image.topic_ids_from(Uuid((u128::from(low) << (u128::BITS - Locator::TAG_BITS)).to_be_bytes()));
        topics.take_while(move |(id, _)| first_tag(*id) <= high)
    };
    let lowest = tag.wrapping_sub(TOPIC_PARTITIONS_MAX as u32) & TAG_MAX;
    let wrapped = (lowest > tag).then(|| between(lowest, TAG_MAX)).into_iter().flatten();
    let topics = wrapped.chain(between(if lowest > tag { 0 } else { lowest }, tag));
    let queue_of = |(id, count): (Uuid, usize)| {
        let index = tag.wrapping_sub(first_tag(id)) & TAG_MAX;
        ((index as usize) < count).then_some(Queue { topic: id.0, index: index as i32 })
    };
    topics.filter_map(queue_of).collect()
}

#[cfg(test)]
mod tests {
    use broker_config::ids::NodeId;
    use broker_metadata::image::LocalContext;
    use broker_metadata::records::{PartitionRecord, Record};

    use super::*;

    #[test]
    fn tag_finds_exactly_its_queues_despite_collisions_and_wraparound() {
        let (mut records, mut queues) = (Vec::new(), Vec::new());
        for leading in [0, 0x100, 0x180, 0x8000_0000, 0x8000_0200, u32::MAX - 0x100, u32::MAX] {
            let topic = ((u128::from(leading) << 96) + 7).to_be_bytes();
            records.push(Record::Topic { topic, name: format!("t{leading}") });
            for index in 0..4 {
                queues.push(Queue { topic, index });
                let state = Box::new(PartitionRecord::new([(2, queues.len() as u64)], 0));
                records.push(Record::Partition { topic, index, state });
            }
        }
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
        let image = empty.apply(&records).unwrap().image;
        let tag_of = |queue: &Queue| Locator::new(Uuid(queue.topic), queue.index, 9).tag();
        for tag in queues.iter().map(tag_of).chain([5, 0x007f_ffff, TAG_MAX - 2]) {
            let expected: Vec<_> = queues.iter().copied().filter(|queue| tag_of(queue) == tag).collect();
            let mut found = queues_with_tag(&image, tag);
            found.sort_unstable();
            assert_eq!(found, expected, "tag {tag}");
        }
        assert_eq!(queues_with_tag(&image, 1).len(), 5);
    }
}

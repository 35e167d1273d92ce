//! Rejects the metadata changes that would delete a protected topic or queue, or shorten its retention.
//!
//! The records of every command pass [`check`], so no protocol needs a check of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_config::ids::NodeId;
use broker_config::topic_config::{DELETION_PROTECTION, Layers, Overrides};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::messaging::arguments::Subject;
use broker_metadata::messaging::queue::{Overflow, QueueDefinition, QueueSettings};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use wire::kafka::{ErrorCode, Uuid};

use crate::command::CommandError;

/// Checks the records of one command against the image that they are about to change.
///
/// # Errors
/// Fails with `POLICY_VIOLATION` if they would delete something that is protected.
pub fn check(image: &MetadataImage, records: &[Record]) -> Result<(), CommandError> {
    let protected = |id: &[u8; 16]| image.topic_by_id(&Uuid(*id)).filter(|it| image.is_topic_protected(it));
    let (mut topics, mut brokers) = (BTreeMap::new(), BTreeMap::new());
    for record in records {
        match record {
            Record::RemoveTopic { topic } => {
                protected(topic).map_or(Ok(()), |topic| Err(topic_error(topic, "be deleted")))?;
            }
            Record::Messaging(record) => {
                if let MessagingRecord::RemoveQueue { vhost, name } = &**record
                    && let Some(queue) =
                        image.messaging().vhost(vhost).and_then(|it| it.queues.get(name.as_str()))
                {
                    check_queue(image, queue)?;
                }
            }
            Record::TopicConfig { topic, name, value } => {
                if let Some(topic) = protected(topic) {
                    let (_, edited) =
                        topics.entry(topic.id).or_insert_with(|| (topic, (*topic.overrides).clone()));
                    edit(edited, name, value.as_ref());
                }
            }
            Record::BrokerConfig { node, name, value } => {
                let node = node.map(NodeId);
                edit(brokers.entry(node).or_insert_with(|| broker_layer(image, node)), name, value.as_ref());
            }
            _ => {}
        }
    }
    for (topic, edited) in topics.values() {
        let is_lifted = topic.config.is_protected
            && !edited.get(DELETION_PROTECTION).is_some_and(|it| it.trim().eq_ignore_ascii_case("true"));
        if !is_lifted {
            image.with_layers(&topic.overrides, |before| {
                check_retention(topic, before, Layers { topic: edited, ..before })
            })?;
        }
    }
    brokers.iter().try_for_each(|(node, edited)| check_defaults(image, *node, edited))
}

/// Fails if an AMQP queue is protected.
pub fn check_queue(image: &MetadataImage, queue: &QueueDefinition) -> Result<(), CommandError> {
    if image.is_queue_protected(queue) { Err(queue_error(queue, "be deleted")) } else { Ok(()) }
}

/// Returns the error for a protected AMQP queue. `action` follows the word "cannot".
pub fn queue_error(queue: &QueueDefinition, action: &str) -> CommandError {
    let subject = Subject::queue(&queue.vhost, &queue.name);
    let text = format!("{subject} is protected, so it cannot {action}; run `corelane queue unprotect` first");
    CommandError::new(ErrorCode::PolicyViolation, text)
}

/// Fails if a change of policy gives a protected queue a limit that discards more messages.
pub(crate) fn check_limits(
    image: &MetadataImage,
    before: &QueueDefinition,
    after: &QueueSettings,
) -> Result<(), CommandError> {
    if keeps_less(&before.settings, after) && image.is_queue_protected(before) {
        return Err(queue_error(before, "get a lower limit"));
    }
    Ok(())
}

/// Returns whether the settings `after` can discard messages that a queue keeps with `before`.
pub fn keeps_less(before: &QueueSettings, after: &QueueSettings) -> bool {
    let limits = |it: &QueueSettings| {
        let dropping = |limit: Option<u64>| limit.filter(|_| it.overflow == Overflow::DropHead);
        [it.message_ttl_ms.map(i64::unsigned_abs), dropping(it.length_max), dropping(it.bytes_max)]
            .map(|limit| limit.unwrap_or(u64::MAX))
    };
    limits(after).into_iter().zip(limits(before)).any(|(new, old)| new < old)
}

/// Checks what the protected topics inherit once the dynamic settings of a node, or of all, are `edited`.
fn check_defaults(
    image: &MetadataImage,
    node: Option<NodeId>,
    edited: &Overrides,
) -> Result<(), CommandError> {
    let (none, of_node) = (Overrides::new(), broker_layer(image, node.or(Some(image.local_node()))));
    image.with_layers(&none, |layers| {
        let before = Layers { node: &of_node, ..layers };
        let after = if node.is_some() {
            Layers { node: edited, ..before }
        } else {
            Layers { cluster: edited, ..before }
        };
        // Topics with equal overrides share them.
        let mut seen = BTreeSet::new();
        let topics = image.topics().filter(|topic| !topic.is_view() && image.is_topic_protected(topic));
        topics.filter(|topic| seen.insert(Arc::as_ptr(&topic.overrides))).try_for_each(|topic| {
            let overrides = &*topic.overrides;
            check_retention(
                topic,
                Layers { topic: overrides, ..before },
                Layers { topic: overrides, ..after },
            )
        })
    })
}

fn check_retention(topic: &Topic, before: Layers<'_>, after: Layers<'_>) -> Result<(), CommandError> {
    let configs = before.resolve().ok().zip(after.resolve().ok());
    // A mirror takes its retention from its source.
    if configs.is_some_and(|(before, after)| !before.is_mirror() && after.keeps_less_than(&before)) {
        return Err(topic_error(topic, "get a shorter retention"));
    }
    Ok(())
}

fn topic_error(topic: &Topic, action: &str) -> CommandError {
    let (reason, remedy) = if topic.config.is_protected {
        ("is protected", "Run `corelane topic unprotect` first.")
    } else {
        ("has a protected queue", "Run `corelane queue unprotect` first.")
    };
    let text = format!("Topic '{}' {reason}, so it cannot {action}. {remedy}", topic.name);
    CommandError::new(ErrorCode::PolicyViolation, text)
}

fn broker_layer(image: &MetadataImage, node: Option<NodeId>) -> Overrides {
    image.broker_overrides(node).map(|overrides| (**overrides).clone()).unwrap_or_default()
}

fn edit(overrides: &mut Overrides, name: &str, value: Option<&String>) {
    match value {
        Some(value) => overrides.insert(name.to_owned(), value.clone()),
        None => overrides.remove(name),
    };
}

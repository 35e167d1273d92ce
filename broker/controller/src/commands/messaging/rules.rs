//! Creates and deletes [rules](broker_metadata::messaging::rule). The sender checks the owner's permissions.

use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::messaging::arguments::{check_name, precondition_failed};
use broker_metadata::messaging::rule::{Authority, Direction, Rule};
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::view::{Operation, TopicRef};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::ErrorCode;

use super::{Effect, Planned, routing};
use crate::command::{CommandContext, CommandError};
use crate::limits::RULES_PER_VHOST_MAX;

/// Rejects the deletion of a topic that a rule uses, because devices would not notice that their messages go nowhere.
pub(in crate::commands) fn check_unused(image: &MetadataImage, topic: &Topic) -> Result<(), CommandError> {
    let mut queues = image.messaging().queues_of_topic(&topic.id);
    let Some(Rule { name, vhost, .. }) = queues.find_map(|queue| queue.rule.as_deref()) else {
        return Ok(());
    };
    let message = format!(
        "Topic '{}' is used by the MQTT rule '{name}' in vhost '{vhost}'. Delete the rule first.",
        topic.name
    );
    Err(CommandError::new(ErrorCode::PolicyViolation, message))
}

pub(super) fn create(context: &CommandContext<'_>, vhost: &Vhost, wanted: &Rule) -> Planned {
    wanted.validate().map_err(precondition_failed)?;
    check_owner(&wanted.owner)?;
    if let Some(current) = vhost.rules.get(wanted.name.as_str()) {
        if is_equivalent(current, wanted) {
            return Ok((Vec::new(), Effect::Done));
        }
        return Err(precondition_failed(format!(
            "rule '{}' already exists with other settings",
            wanted.name
        ))
        .into());
    }
    if vhost.rules.size() >= RULES_PER_VHOST_MAX {
        return Err(precondition_failed(format!(
            "the limit of {RULES_PER_VHOST_MAX} rules in a vhost is reached"
        ))
        .into());
    }
    let topic = find_topic(context, vhost, &wanted.kafka_topic)?;
    let mut rule = Rule {
        id: routing::new_queue_id()?.0,
        vhost: vhost.name.to_string(),
        topic_id: topic.id.0,
        ..wanted.clone()
    };
    if let Direction::ToMqtt { partitions_from_end } = &mut rule.direction {
        *partitions_from_end = (topic.partitions.len() as u32).min(*partitions_from_end);
    }
    Ok((vec![rule.to_record().into()], Effect::Created))
}

/// Returns the record that deletes a rule, if it exists.
pub(super) fn removal(vhost: &Vhost, name: &str) -> Option<MessagingRecord> {
    let rule = vhost.rules.get(name)?;
    Some(MessagingRecord::RemoveRule { vhost: rule.vhost.clone(), name: rule.name.clone() })
}

fn check_owner(owner: &Authority) -> Result<(), Exception> {
    check_name("the owner", &owner.user)?;
    check_name("the owner's host", &owner.host)
}

/// Compares two rules, except for where they have started.
fn is_equivalent(current: &Rule, wanted: &Rule) -> bool {
    (current.direction == wanted.direction || !(current.is_to_kafka() || wanted.is_to_kafka()))
        && current.mqtt_topic == wanted.mqtt_topic
        && current.kafka_topic == wanted.kafka_topic
        && current.owner.user == wanted.owner.user
}

fn find_topic<'a>(
    context: &'a CommandContext<'_>,
    vhost: &Vhost,
    name: &str,
) -> Result<&'a Topic, Exception> {
    let missing =
        |_| ReplyCode::NotFound.because(format!("no topic '{name:.255}', or no ACL to describe it"));
    let topic = context.view().find(TopicRef::Name(name), Operation::Describe).map_err(missing)?;
    let image = context.image;
    let problem = if !image.namespaces().have_same_owner(&vhost.prefix, name) {
        "is not in the namespace of the vhost"
    } else if topic.internal {
        "is an internal topic"
    } else if topic.is_view() {
        "is a view"
    } else if image.messaging().owner_of_topic(&topic.id).is_some() {
        "belongs to an AMQP queue"
    } else {
        return Ok(topic);
    };
    Err(precondition_failed(format!("topic '{name}' {problem}")))
}

//! What the audit log says of a client's decision. It is made from the records, so no command can forget it. Of settings and passwords
//! it says which, never their values.

use wire::kafka::Uuid;

use crate::metadata::image::MetadataImage;
use crate::metadata::records::Record;

/// One for each line, of records that are to follow `image`.
pub(super) fn changes(image: &MetadataImage, records: &[Record]) -> Vec<String> {
    let mut all: Vec<String> = records.iter().filter_map(|record| change(image, record)).collect();
    all.dedup();
    all
}

/// None of what only comes with another record, as the partitions of a new topic do.
fn change(image: &MetadataImage, record: &Record) -> Option<String> {
    let named = |id: &[u8; 16]| image.topic_by_id(&Uuid(*id)).map(|topic| &topic.name);
    let verb = |is_set: bool| if is_set { "set" } else { "deleted" };
    let or_default = |name: &Option<String>| name.as_deref().unwrap_or("<default>").to_owned();
    Some(match record {
        Record::Acl(acl) => format!("created ACL: {acl}"),
        Record::RemoveAcl(acl) => format!("deleted ACL: {acl}"),
        Record::User(user) => format!("{} a password of user {}", verb(user.credential.is_some()), user.name),
        Record::Topic { name, .. } => format!("created topic {name}"),
        Record::RemoveTopic { topic } => format!("deleted topic {}", named(topic)?),
        Record::Partition { topic, .. } | Record::Move { topic, .. } => {
            format!("changed partitions of topic {}", named(topic)?)
        }
        Record::TopicConfig { topic, name, value } => {
            format!("{} {name} of topic {}", verb(value.is_some()), named(topic)?)
        }
        Record::GroupConfig { group, name, value } => {
            format!("{} {name} of group {group}", verb(value.is_some()))
        }
        Record::BrokerConfig { node, name, value } => format!(
            "{} {name} of node {}",
            verb(value.is_some()),
            or_default(&node.map(|node| node.to_string()))
        ),
        Record::ClientQuota { client_id, name, value_bits } => {
            format!("{} {name} of client {}", verb(value_bits.is_some()), or_default(client_id))
        }
        Record::UserQuota(quota) => format!(
            "{} {} of user {}",
            verb(quota.value_bits.is_some()),
            quota.name,
            or_default(&quota.user.0)
        ),
        Record::Version { version } => format!("raised the version to {version}"),
        Record::Traits { node, .. } => format!("changed the vote of node {node}"),
        Record::Seat(seat) => {
            format!("node {} {}", seat.node, if seat.is_leaving { "leaves" } else { "stays" })
        }
        Record::LostDisk { node } => format!("gave up the disk of node {node}"),
        Record::RemoveNode { node } => format!("removed node {node}"),
        Record::Cluster { .. }
        | Record::Node { .. }
        | Record::Shards { .. }
        | Record::NextLogId { .. }
        | Record::Place { .. }
        | Record::ProducerIds { .. }
        | Record::Life { .. }
        | Record::LogStart { .. }
        | Record::Member(_) => return None,
    })
}

//! Describes a client's metadata changes for the audit log.
//!
//! The descriptions are derived from the records, so no command can omit them. They name changed settings and
//! credentials but never include their values.

use broker_metadata::access::AccessRecord;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::records::access::DELETED_HOST;
use broker_metadata::records::loss::LossRecord;
use broker_metadata::records::messaging::MessagingRecord;
use wire::kafka::Uuid;

/// Returns one description per audit line for `records`, which are about to be applied to `image`.
pub(super) fn describe_changes(image: &MetadataImage, records: &[Record]) -> Vec<String> {
    let mut descriptions: Vec<String> =
        records.iter().filter_map(|record| describe_record(image, record)).collect();
    descriptions.dedup();
    descriptions
}

/// Returns whether a record changes passwords or permissions, which take effect even without an authorizer.
pub(super) fn changes_access(record: &Record) -> bool {
    match record {
        Record::User(_) | Record::OldPassword(_) => true,
        Record::Access(record) => !matches!(**record, AccessRecord::Owner { .. }),
        Record::Messaging(record) => matches!(
            **record,
            MessagingRecord::User { .. }
                | MessagingRecord::RemoveUser { .. }
                | MessagingRecord::Permissions { .. }
                | MessagingRecord::RemovePermissions { .. }
                | MessagingRecord::TopicPermissions { .. }
                | MessagingRecord::RemoveTopicPermissions { .. }
        ),
        _ => false,
    }
}

/// Describes one record. Returns `None` for records that only accompany another, such as the partitions of a
/// new topic.
fn describe_record(image: &MetadataImage, record: &Record) -> Option<String> {
    let topic_name = |id: &[u8; 16]| image.topic_by_id(&Uuid(*id)).map(|topic| &topic.name);
    let verb = |is_set: bool| if is_set { "set" } else { "deleted" };
    let or_default = |name: &Option<String>| name.as_deref().unwrap_or("<default>").to_owned();
    Some(match record {
        Record::Acl(acl) => format!("created ACL: {acl}"),
        Record::RemoveAcl(acl) => format!("deleted ACL: {acl}"),
        Record::User(user) => format!("{} a password of user {}", verb(user.credential.is_some()), user.name),
        Record::OldPassword(user) => {
            let verb = if user.credential.is_some() { "kept" } else { "discarded" };
            format!("{verb} the old password of user {}", user.name)
        }
        Record::Messaging(record) => format!("{record:?}"),
        Record::Access(record) => describe_access(record),
        Record::Backup(state) => state.describe_request()?,
        Record::Link(link) => link.describe()?,
        Record::Topic { name, .. } => format!("created topic {name}"),
        Record::RemoveTopic { topic } => format!("deleted topic {}", topic_name(topic)?),
        Record::Partition { topic, .. } | Record::Reassignment { topic, .. } => {
            format!("changed partitions of topic {}", topic_name(topic)?)
        }
        Record::WantedReplicas { topic, count: count @ 1.. } => {
            format!("set the replication factor of topic {} to {count}", topic_name(topic)?)
        }
        Record::TopicConfig { topic, name, value } => {
            format!("{} {name} of topic {}", verb(value.is_some()), topic_name(topic)?)
        }
        Record::GroupConfig { group, name, value } => {
            format!("{} {name} of group {group}", verb(value.is_some()))
        }
        Record::BrokerConfig { node, name, value } => format!(
            "{} {name} of node {}",
            verb(value.is_some()),
            or_default(&node.map(|node| node.to_string()))
        ),
        Record::Quota(quota) => {
            let (kind, entity) =
                if quota.user.is_some() { ("user", &quota.user) } else { ("client", &quota.client_id) };
            let entity = entity.as_ref().and_then(|entity| entity.0.clone());
            format!("{} {} of {kind} {}", verb(quota.value_bits.is_some()), quota.name, or_default(&entity))
        }
        Record::Version { version } => format!("raised the cluster version to {version}"),
        Record::Roles { node, .. } => format!("changed the vote of node {node}"),
        Record::Registration(registration) => {
            format!(
                "node {} {}",
                registration.node,
                if registration.is_decommissioning {
                    "is being decommissioned"
                } else {
                    "is no longer being decommissioned"
                }
            )
        }
        Record::LostDisk { node } => format!("declared the disk of node {node} lost"),
        Record::RemoveNode { node } => format!("removed node {node}"),
        Record::Loss(record) if **record == LossRecord::Clear => {
            format!("cleared the loss reports ({})", image.losses().count())
        }
        Record::Cluster { .. }
        | Record::Node { .. }
        | Record::Shards { .. }
        | Record::NextLogId { .. }
        | Record::Slot { .. }
        | Record::Liveness { .. }
        | Record::LogStart { .. }
        | Record::UnprovenElection { .. }
        | Record::WantedReplicas { .. }
        | Record::TopicCreator { .. }
        | Record::GroupTopics { .. }
        | Record::Loss(_)
        | Record::Disks { .. }
        | Record::Remote(_)
        | Record::Local(_) => return None,
    })
}

fn describe_access(record: &AccessRecord) -> String {
    match record {
        AccessRecord::Grant { user, object, rights } if rights.is_empty() => {
            format!("revoked the grant of user {user} on {object}")
        }
        AccessRecord::Grant { user, object, rights } => {
            format!("set the grant of user {user} to {rights} on {object}")
        }
        AccessRecord::Disabled { user, is_disabled: true } => format!("disabled user {user}"),
        AccessRecord::Disabled { user, is_disabled: false } => format!("enabled user {user}"),
        AccessRecord::Deleted { user, .. } => format!("deleted user {user}"),
        AccessRecord::Owner { forward, owner } if owner.is_unowned => {
            format!("let forward {forward} of user {} run without an owner", owner.user)
        }
        AccessRecord::Owner { forward, owner } if owner.host == DELETED_HOST => {
            format!("marked the owner {} of forward {forward} as deleted", owner.user)
        }
        AccessRecord::Owner { forward, owner } => {
            format!("made user {} the owner of forward {forward}", owner.user)
        }
    }
}

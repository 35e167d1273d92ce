//! Keeps one user or namespace from taking the limits on partitions and stored queues. Each may have as many as it leaves
//! free.
//!
//! Administrators have no share, and neither does a namespace with a quota on partitions.

use broker_config::BrokerConfig;
use broker_metadata::access::{Action, Actor, Authority, Role};
use broker_metadata::creators::Creator;
use broker_metadata::image::{MetadataImage, TopicChange};
use broker_metadata::namespaces::NamespaceQuota;
use broker_metadata::records::Record;
use broker_metadata::records::acl::{Access, CLUSTER, Resource};
use broker_metadata::session::{Principal, Session};
use broker_metadata::topic_name;
use broker_metadata::version::TOPIC_CREATORS;
use reactor::resource::Share;
use wire::kafka::{ErrorCode, Uuid};

use super::{Counts, partition_limit, queue_limit, queue_parts};
use crate::command::CommandError;

/// Returns the creator to which the partitions of a client are charged, or `None` if the client has no share.
pub(crate) fn creator_of(image: &MetadataImage, config: &BrokerConfig, session: &Session) -> Option<Creator> {
    let user = session.principal.user().filter(|_| TOPIC_CREATORS.is_open(image))?;
    let allows = |action| image.allows(Actor::of(session), action);
    // Without an authorizer, `Alter` says nothing about a user who has logged in over another protocol than Kafka's.
    let may_use_alter = || {
        image.acls().are_enforced()
            || session.principal == Principal::Anonymous
            || Authority::of(image, config, session, None).acts_as_operator
    };
    let is_administrator = config.administrators.names.contains(user)
        || allows(Action::Manage(Role::Administrator))
        || (allows(Action::Kafka(Access::Alter, Resource::Cluster, CLUSTER)) && may_use_alter());
    (!is_administrator).then(|| Creator::named(user))
}

/// Extends `records` so that the topics to which they add partitions are charged to `creator`.
pub(crate) fn charge(image: &MetadataImage, creator: Creator, records: &mut Vec<Record>) {
    if matches!(records.first(), Some(Record::Topic { name, .. }) if topic_name::is_internal(name)) {
        return;
    }
    let charge = |record: &Record| {
        let Record::Partition { topic, index, .. } = record else { return None };
        let existing = image.topic_by_id(&Uuid(*topic));
        let is_first_added = *index as usize == existing.map_or(0, |topic| topic.partitions.len());
        (is_first_added && existing.is_none_or(|topic| !topic.internal))
            .then_some(Record::TopicCreator { topic: *topic, user: creator.0 })
    };
    let charges: Vec<_> = records.iter().filter_map(charge).collect();
    records.extend(charges);
}

/// Returns the creator to which a command has [charged](charge) its own records.
pub(crate) fn charged_in(records: &[Record]) -> Option<Creator> {
    if let Some(Record::TopicCreator { user, .. }) = records.last() { Some(Creator(*user)) } else { None }
}

/// Rejects the `changes` of `creator` that led to `image` if they add partitions or queues beyond a share.
pub(crate) fn check(
    image: &MetadataImage,
    config: &BrokerConfig,
    before: Counts,
    creator: Creator,
    changes: &[TopicChange],
) -> Result<(), CommandError> {
    let after = Counts::of(image);
    let adds_queues = after.queues > before.queues;
    if after.partitions <= before.partitions {
        if !adds_queues {
            return Ok(());
        }
        // Only topics record their creator, so the queues without a topic of their own are one holder.
        let partitions = |id: &Uuid| image.topic_by_id(id).map_or(0, |topic| topic.partitions.len());
        let held = image.messaging().source_part_count(partitions);
        return check_queue_share(image, config, "Queues with x-source", held);
    }
    let check_holder = |holder: &str, held: usize| {
        let limit = partition_limit(image, config).partitions as usize;
        check_share(holder, "partitions", held, limit.saturating_sub(after.partitions))?;
        if adds_queues { check_queue_share(image, config, holder, held) } else { Ok(()) }
    };
    for change in changes {
        let (TopicChange::Created(topic) | TopicChange::Changed { after: topic, .. }) = change else {
            continue;
        };
        let namespaces = || image.namespaces().containing(&topic.name);
        if topic.creator != creator
            || namespaces().any(|namespace| namespace.settings.quota(NamespaceQuota::Partitions).is_some())
        {
            continue;
        }
        if let Some(namespace) = namespaces().last() {
            check_holder(&format!("Namespace '{}'", namespace.name), namespace.partitions as usize)?;
        }
        check_holder("This user", image.partitions_of_creator(creator))?;
    }
    Ok(())
}

/// Checks a holder of at most `held` stored queues.
fn check_queue_share(
    image: &MetadataImage,
    config: &BrokerConfig,
    holder: &str,
    held: usize,
) -> Result<(), CommandError> {
    let Some((limit, _)) = queue_limit(image, config, image.partition_count() as u64) else { return Ok(()) };
    let queues = queue_parts(image);
    check_share(holder, "stored queues", held.min(queues as usize), limit.saturating_sub(queues) as usize)
}

fn check_share(holder: &str, unit: &str, held: usize, free: usize) -> Result<(), CommandError> {
    if Share::HALF.allows(held, free) {
        return Ok(());
    }
    let message = format!(
        "{holder} would be charged for {held} {unit}, but may have only as many as remain free, which is {free}. \
         Delete topics or queues, or ask an administrator to create this one."
    );
    Err(CommandError::new(ErrorCode::PolicyViolation, message))
}

//! Creates and deletes virtual hosts and their policies.

use std::sync::Arc;

use broker_config::topic_config::DELETION_PROTECTION;
use broker_metadata::access::{Action, Actor, VhostAction};
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::arguments::{check_name, precondition_failed};
use broker_metadata::messaging::policy::Policy;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::vhost::{Vhost, VhostAttributes};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::view::Access;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Uuid;

use super::{Effect, Planned, topics};
use crate::command::CommandContext;
use crate::limits::{
    ATTRIBUTES_BYTES_MAX, CONFIGURED_GROUPS_MAX, POLICIES_PER_VHOST_MAX, QUEUES_DELETED_PER_STEP, VHOSTS_MAX,
};
use crate::protection;

pub(super) fn put(image: &MetadataImage, name: &str, attributes: &VhostAttributes) -> Planned {
    check_name("the vhost name", name)?;
    if name.is_empty() {
        return Err(precondition_failed("the vhost name is empty").into());
    }
    let definitions = image.messaging();
    let (current, wanted) = match definitions.vhost(name) {
        Some(vhost) => (Some(vhost.to_record(&vhost.attributes)), vhost.to_record(attributes)),
        None if definitions.vhosts().len() >= VHOSTS_MAX => {
            let reason = format!("cannot create vhost '{name}': vhost limit of {VHOSTS_MAX} is reached");
            return Err(precondition_failed(reason).into());
        }
        None => {
            let mut prefix = definitions.new_prefix(name);
            // The roles of the namespace `acme` must not cover the queues of an unrelated vhost `acme.staging`.
            if !image.namespaces().owner(&prefix).is_empty() {
                prefix = definitions.new_prefix(&name.replace('.', "-"));
            }
            (None, Vhost::new(name, &prefix).to_record(attributes))
        }
    };
    check_attributes(&wanted)?;
    Ok(super::put(current.as_ref(), wanted))
}

/// Deletes some queues of a virtual host and, if those were the last, the virtual host itself. Permissions are
/// revoked in the first step, so that clients stop declaring queues.
pub(super) fn delete(context: &CommandContext<'_>, vhost: &Vhost) -> Planned {
    check_denials(context, Access::Delete, vhost.queues.values())?;
    let delay_queues = || vhost.exchanges.values().filter_map(|exchange| exchange.delay_queue.as_ref());
    // Otherwise the deletion would stop halfway, at the step with the protected queue.
    for queue in vhost.queues.values().chain(delay_queues()) {
        protection::check_queue(context.image, context.session, queue, "be deleted")?;
    }
    let mut queues = vhost.queues.values().chain(delay_queues());
    let step = queues.by_ref().take(QUEUES_DELETED_PER_STEP);
    let mut records: Vec<_> = step.flat_map(|queue| topics::removal_records(queue)).collect();
    if queues.next().is_none() {
        records.push(MessagingRecord::RemoveNamespace { name: vhost.name.to_string() }.into());
        return Ok((records, Effect::Done));
    }
    records.extend(vhost.permissions.keys().map(|user| {
        Record::from(MessagingRecord::RemovePermissions {
            vhost: vhost.name.to_string(),
            user: user.to_string(),
        })
    }));
    Ok((records, Effect::Partial))
}

pub(super) fn protect_queue(
    context: &CommandContext<'_>,
    vhost: &Vhost,
    id: Uuid,
    is_protected: bool,
) -> Planned {
    let image = context.image;
    let queue = image.messaging().queue_by_id(&id).filter(|queue| queue.vhost == vhost.name);
    let Some(queue) = queue.filter(|queue| image.is_queue_protected(queue) != is_protected) else {
        return Ok((Vec::new(), Effect::Done));
    };
    check_denials(context, Access::AlterConfigs, std::iter::once(queue))?;
    let (name, value) = (DELETION_PROTECTION.to_owned(), is_protected.then(|| true.to_string()));
    let record = if let QueueStorage::Topic(topic) = queue.storage {
        Record::TopicConfig { topic: topic.0, name, value }
    } else if is_protected && image.configured_groups().len() >= CONFIGURED_GROUPS_MAX {
        let reason = format!("the limit of {CONFIGURED_GROUPS_MAX} groups with settings is reached");
        return Err(precondition_failed(reason).into());
    } else {
        Record::GroupConfig { group: queue.group().to_string(), name, value }
    };
    Ok((vec![record], Effect::Done))
}

pub(super) fn put_policy(context: &mut CommandContext<'_>, vhost: &Vhost, policy: &Policy) -> Planned {
    policy.validate()?;
    let current = vhost.policies.get(&policy.name).map(|current| current.to_record(&vhost.name));
    if current.is_none() && vhost.policies.size() >= POLICIES_PER_VHOST_MAX {
        let reason = format!("the limit of {POLICIES_PER_VHOST_MAX} policies in a vhost is reached");
        return Err(precondition_failed(reason).into());
    }
    let (mut records, effect) = super::put(current.as_ref(), policy.to_record(&vhost.name));
    records.extend(retention_changes(context, vhost, &policy.name, Some(policy.clone()))?);
    Ok((records, effect))
}

pub(super) fn delete_policy(context: &mut CommandContext<'_>, vhost: &Vhost, name: &str) -> Planned {
    if !vhost.policies.contains_key(name) {
        return Err(ReplyCode::NotFound
            .because(format!("no policy '{name}' in vhost '{}'", vhost.name))
            .into());
    }
    let mut records = retention_changes(context, vhost, name, None)?;
    records
        .push(MessagingRecord::RemovePolicy { vhost: vhost.name.to_string(), name: name.to_owned() }.into());
    Ok((records, Effect::Done))
}

/// Checks the size of the record of a virtual host, a user or a global parameter.
pub(super) fn check_attributes(record: &MessagingRecord) -> Result<(), Exception> {
    if record.bytes() > ATTRIBUTES_BYTES_MAX {
        return Err(precondition_failed(format!(
            "the attributes are larger than {ATTRIBUTES_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

/// Fails if a DENY covers an operation on one of `queues`. The client's role has been checked, and allows the rest.
fn check_denials<'a>(
    context: &CommandContext<'_>,
    access: Access,
    mut queues: impl Iterator<Item = &'a Arc<QueueDefinition>>,
) -> Result<(), Exception> {
    let actor = Actor { is_superuser: true, ..Actor::of(context.session) };
    queues
        .try_for_each(|queue| {
            let action = VhostAction::Administer(access, &queue.name);
            context.image.authorize(actor, Action::InVhost(&queue.vhost, action))
        })
        .map_err(|_| {
            ReplyCode::AccessRefused.because(format!("an ACL denies {access:?} on an affected queue"))
        })
}

/// Returns the records that update the topics of streams when a policy is replaced or removed. Fails if the client may
/// not change the settings of an affected queue.
fn retention_changes(
    context: &mut CommandContext<'_>,
    vhost: &Vhost,
    name: &str,
    policy: Option<Policy>,
) -> Result<Vec<Record>, Exception> {
    context.work += (vhost.queues.size() + vhost.exchanges.size()) as u64;
    let mut changed = vhost.clone().set_policy(name, policy).map_err(precondition_failed)?;
    check_denials(context, Access::AlterConfigs, changed.iter())?;
    // The topic that `x-source` names has other readers, and keeps its own retention.
    changed.retain(|queue| matches!(queue.storage, QueueStorage::Topic(_)));
    changed.retain(|after| {
        vhost
            .queues
            .get(&after.name)
            .is_some_and(|before| before.settings.retention != after.settings.retention)
    });
    Ok(changed.iter().flat_map(|stream| topics::retention_records(stream)).collect())
}

//! Deletes one definition that a file no longer has, unless it is not the file's to delete.

use broker_config::authorizer::USER_PREFIX;
use broker_config::resource::ResourceType;
use broker_config::topic_config::{DELETION_PROTECTION, Overrides};
use broker_controller::command::{Command as _, CommandContext};
use broker_controller::commands::access::AccessChange;
use broker_controller::commands::alter_client_quotas::AlterClientQuotas;
use broker_controller::commands::delete_topic::DeleteTopic;
use broker_controller::commands::messaging::{ChangeDefinitions, VhostChange};
use broker_controller::commands::namespaces::{ChangeNamespace, NamespaceChange};
use broker_metadata::access::Rights;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::exchange::is_reserved_name;
use broker_metadata::messaging::vhost::DEFAULT_VHOST;
use broker_metadata::records::Record;
use broker_metadata::topic_name::PARKING_SUFFIX;

use super::import::{self, change, change_access, change_vhost, text};
use super::update::replace_configs;
use super::{Definition, TopicDefinition, export};
use crate::error::{Result, failed};

/// The reason for keeping what the caller needs to run again.
pub(super) const OWN_ACCESS: &str = "it is your own access";

/// Returns why a definition stays although the file lacks it. Internal topics and exclusive queues are no definitions.
pub(super) fn reason_to_keep(context: &CommandContext<'_>, definition: &Definition) -> Option<&'static str> {
    let image = context.image;
    let own = |user: &str| (context.session.principal.user() == Some(user)).then_some(OWN_ACCESS);
    let of_clients = |vhost: &str, name: &str| {
        let queue = image.messaging().vhost(vhost)?.queues.get(name)?;
        if queue.is_dead_letter_queue() {
            return Some("the broker has created the queue for dead letters");
        }
        (is_reserved_name(name) || queue.is_auto_delete || !queue.is_durable)
            .then_some("the queue is temporary")
    };
    match definition {
        Definition::User(user) if !image.has_account(&user.name) => Some("deleting the name would enable it"),
        Definition::User(user) => own(&user.name).or(context
            .config
            .administrators
            .names
            .contains(&user.name)
            .then_some("it is a superuser")),
        Definition::Grant(grant) => own(&grant.user),
        Definition::Permissions { user, .. } | Definition::TopicPermissions { user, .. } => own(user),
        Definition::Acl(acl) => own(acl.principal.strip_prefix(USER_PREFIX)?),
        Definition::Topic(topic) => reason_to_keep_topic(image, &topic.name),
        Definition::Queue(queue) => of_clients(&queue.vhost, &queue.name),
        Definition::Binding { vhost, destination, to_queue: true, .. } => of_clients(vhost, destination),
        Definition::ClusterName { .. } => Some("the name can only be replaced"),
        _ => None,
    }
}

fn reason_to_keep_topic(image: &MetadataImage, name: &str) -> Option<&'static str> {
    let config = &image.topic(name)?.config;
    let is_parking = name.strip_suffix(PARKING_SUFFIX).is_some_and(|source| image.has_topic(source));
    if config.is_mirror() {
        return Some("a link or a restore fills the topic");
    }
    (name.starts_with("__") || is_parking || config.rocketmq_group.is_some())
        .then_some("the topic is internal")
}

/// Returns the records that delete a definition.
pub(super) fn records(context: &mut CommandContext<'_>, definition: &Definition) -> Result<Vec<Record>> {
    let (image, none) = (context.image, &Overrides::new());
    let (vhost, removal) = match definition {
        Definition::BrokerConfig { name, value } => {
            let current = Overrides::from([(name.clone(), value.clone())]);
            return replace_configs(context, ResourceType::Broker, "", Some(&current), none);
        }
        Definition::GroupConfig { name, .. } => {
            let current = image.group_overrides(name);
            if current.and_then(|it| it.get(DELETION_PROTECTION)).is_some_and(|value| value == "true") {
                return Err(failed(format!(
                    "the group is protected; set {DELETION_PROTECTION} to false first"
                )));
            }
            return replace_configs(context, ResourceType::Group, name, current, none);
        }
        Definition::Topic(TopicDefinition { name, .. }) | Definition::View { name, .. } => {
            return Ok(DeleteTopic::Name(text(name)).decide(context)?.records);
        }
        Definition::Quota { entity, name, .. } => {
            let entity = entity.iter().map(|(kind, name)| (text(kind), name.as_deref().map(text))).collect();
            return Ok(AlterClientQuotas { entity, operations: vec![(text(name), None)] }
                .decide(context)?
                .records);
        }
        Definition::User(user) => return change_access(context, AccessChange::Delete(user.name.clone())),
        Definition::Grant(grant) => {
            let object = grant.object().ok_or_else(|| failed("unknown kind of object"))?;
            return change_access(
                context,
                AccessChange::Revoke(grant.user.clone(), vec![(object, Rights::ALL)]),
            );
        }
        Definition::Acl(acl) => {
            let found = image.acls().list(Some(&acl.principal)).filter(|each| export::acl(each) == *acl);
            return Ok(found.map(|each| Record::RemoveAcl(Box::new((**each).clone()))).collect());
        }
        Definition::ClusterName { .. } => return Ok(Vec::new()),
        Definition::GlobalParameter { name, .. } => {
            return change(context, &ChangeDefinitions::SetGlobalParameter(text(name), None));
        }
        Definition::Namespace { name, .. } if name == DEFAULT_VHOST => {
            return import::add_namespace(image, name, "", none);
        }
        Definition::Namespace { name, .. } if image.namespace(name).is_some() => {
            let command = ChangeNamespace { name: name.clone(), change: NamespaceChange::Delete };
            let mut records = command.decide(context)?.records;
            // The grants and ACLs on its prefix are definitions of their own.
            records.retain(|record| matches!(record, Record::Messaging(_)));
            return Ok(records);
        }
        Definition::Namespace { name, .. } => (name, VhostChange::Delete),
        Definition::Policy { vhost, name, .. } => (vhost, VhostChange::DeletePolicy(text(name))),
        Definition::TopicPermissions { vhost, user, .. } => {
            (vhost, VhostChange::SetTopicPermissions(text(user), None))
        }
        Definition::Permissions { vhost, user, .. } => (vhost, VhostChange::DeletePermissions(text(user))),
        Definition::Exchange(it) => {
            (&it.vhost, VhostChange::DeleteExchange { name: text(&it.name), if_unused: false })
        }
        Definition::Queue(it) => {
            let queue =
                image.messaging().vhost(&it.vhost).and_then(|vhost| vhost.queues.get(it.name.as_str()));
            let Some(queue) = queue else { return Ok(Vec::new()) };
            (&it.vhost, VhostChange::DeleteQueue(queue.id))
        }
        Definition::Binding { vhost, source, destination, to_queue, routing_key, arguments, .. } => (
            vhost,
            VhostChange::Unbind(import::binding(source, destination, *to_queue, routing_key, arguments)?),
        ),
        Definition::MqttRule(rule) => (&rule.vhost, VhostChange::DeleteRule(text(&rule.name))),
    };
    change_vhost(context, vhost, removal)
}

//! Lists the definitions in a metadata image.

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use broker_config::topic_config::{self, MIRROR_SOURCE, Overrides};
use broker_controller::commands::alter_client_quotas::{CLIENT_ID, USER};
use broker_metadata::client_quotas::EntityPart;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::messaging::arguments::RESTORED_COPY;
use broker_metadata::messaging::exchange::SYSTEM_DELAYS;
use broker_metadata::messaging::queue::GROUP_PREFIX;
use broker_metadata::records::acl::Acl;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::topic_name::TRANSACTIONS_TOPIC;
use wire::amqp::Table;
use wire::kafka::{Str, Uuid};

use super::access::{GrantDefinition, Owner};
use super::rule::RuleDefinition;
use super::{
    AclDefinition, Definition, ExchangeDefinition, QueueDefinition, ScramDefinition, StoredQueue,
    StoredTopic, TopicDefinition, UserDefinition,
};
use crate::error::{Result, failed};
use crate::limits::EXPORT_BYTES_MAX;

/// The inherited topic settings that determine which records a topic accepts and retains.
const PRESERVED_DEFAULTS: [&str; 9] = [
    "cleanup.policy",
    "delete.retention.ms",
    "durability",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.type",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
];

/// The purpose of an export.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// A file has no ids, and no topics that the broker creates by itself.
    File,
    /// A backup omits the topics that no longer exist in `latest`.
    Backup { latest: &'a MetadataImage },
}

/// Returns all definitions in dependency order.
pub(crate) fn all<'a>(
    image: &'a MetadataImage,
    purpose: Purpose<'a>,
) -> impl Iterator<Item = Definition> + 'a {
    let settings = image.broker_overrides(None).into_iter().flat_map(|overrides| overrides.iter());
    let views = image.topics().filter(|topic| topic.is_view());
    let without_attributes = image.disabled_users().filter(|name| image.messaging().user(name).is_none());
    let without_scram = image.messaging().users().map(|(name, _)| name.as_str()).chain(without_attributes);
    let without_scram = without_scram.filter(|name| image.users().credentials(name).next().is_none());
    // The group of an AMQP queue is named after an ID, which a file lacks.
    let groups = image.configured_groups().filter(move |(name, _)| {
        matches!(purpose, Purpose::Backup { .. }) || !name.starts_with(GROUP_PREFIX)
    });
    settings
        .map(|(name, value)| Definition::BrokerConfig { name: name.clone(), value: value.clone() })
        .chain(image.topics().filter_map(move |each| topic(image, each, purpose)))
        .chain(views.map(|view| Definition::View {
            name: view.name.to_string(),
            configs: (*view.overrides).clone(),
            owner: None,
        }))
        .chain(quotas(image))
        .chain(image.users().names().map(Str::as_str).chain(without_scram).map(|name| user(image, name)))
        .chain(
            image.messaging().snapshot_records().filter_map(move |record| messaging(image, record, purpose)),
        )
        .chain(groups.map(|(name, configs)| Definition::GroupConfig {
            name: name.to_string(),
            configs: configs.clone(),
            owner: None,
        }))
        .chain(image.acls().list(None).map(|each| Definition::Acl(acl(each))))
        .chain(
            image
                .grants(None)
                .map(|(user, object, rights)| Definition::Grant(GrantDefinition::new(user, object, rights))),
        )
        .map(|mut definition| {
            if let Some((forward, owner)) = definition.forward_mut() {
                *owner = image.forward_owner(&forward).cloned().map(Owner);
            }
            definition
        })
}

/// Returns the JSON text of each definition for a file.
pub(crate) async fn to_lines(image: &MetadataImage, has_old_passwords: bool) -> Result<Vec<String>> {
    let (mut lines, mut bytes) = (Vec::new(), 0);
    for mut definition in all(image, Purpose::File) {
        if has_old_passwords && let Definition::User(user) = &mut definition {
            user.old_scram =
                image.users().passwords(&user.name).filter_map(|it| it.old.as_ref()).map(scram).collect();
        }
        let line = serde_json::to_string(&definition).map_err(failed)?;
        bytes += line.len();
        if bytes > EXPORT_BYTES_MAX {
            return Err(failed(format!(
                "The definitions exceed {EXPORT_BYTES_MAX} bytes. Create a cluster backup instead."
            )));
        }
        lines.push(line);
        reactor::yield_if_needed().await;
    }
    Ok(lines)
}

/// Returns the values of [`PRESERVED_DEFAULTS`] for a topic without overrides.
pub(crate) fn topic_defaults(image: &MetadataImage) -> Overrides {
    image.with_layers(&Overrides::new(), |layers| {
        let value = |name| Some(layers.candidates(topic_config::find(name)?).first()?.scaled()?.into_owned());
        PRESERVED_DEFAULTS.into_iter().filter_map(|name| Some((name.to_owned(), value(name)?))).collect()
    })
}

/// Removes the argument of a queue that no declaration may have.
fn declarable(arguments: Vec<u8>) -> Vec<u8> {
    let mut table = Table::decode(&arguments).unwrap_or_default();
    if table.remove(RESTORED_COPY).is_some() { table.to_bytes() } else { arguments }
}

fn topic(image: &MetadataImage, topic: &Topic, purpose: Purpose<'_>) -> Option<Definition> {
    let is_queue = image.messaging().owner_of_topic(&topic.id).is_some();
    let leader_epoch = topic.partitions.iter().map(|partition| partition.leader_epoch.0).max()?;
    let stored = match purpose {
        Purpose::File if !topic.internal && !is_queue => None,
        Purpose::Backup { latest } if latest.has_topic_id(&topic.id) && topic.name != TRANSACTIONS_TOPIC => {
            Some(StoredTopic { id: topic.id.0, leader_epoch, is_queue })
        }
        _ => return None,
    };
    let mut configs = (*topic.overrides).clone();
    configs.remove(MIRROR_SOURCE);
    Some(Definition::Topic(TopicDefinition {
        name: topic.name.to_string(),
        partitions: topic.partitions.len() as i32,
        replication_factor: topic.partitions.first()?.target_nodes().len().max(topic.wanted_replicas.into())
            as i16,
        configs,
        stored,
    }))
}

fn quotas(image: &MetadataImage) -> impl Iterator<Item = Definition> {
    image.client_quotas().entities().flat_map(|(entity, quotas)| {
        quotas.iter().map(move |(quota, value)| {
            let parts = [(USER, entity.user), (CLIENT_ID, entity.client_id)].into_iter();
            let parts = parts.filter(|(_, part)| *part != EntityPart::Absent);
            let entity =
                parts.map(|(kind, part)| (kind.to_owned(), part.name().map(str::to_owned))).collect();
            Definition::Quota { entity, name: quota.name().to_owned(), value: *value }
        })
    })
}

fn scram(credential: &wire::scram::Credential) -> ScramDefinition {
    ScramDefinition {
        mechanism: credential.hash.name().to_owned(),
        iterations: credential.iterations,
        salt: BASE64.encode(&credential.salt),
        stored_key: BASE64.encode(&credential.stored_key),
        server_key: BASE64.encode(&credential.server_key),
    }
}

fn user(image: &MetadataImage, name: &str) -> Definition {
    let attributes = image.messaging().user(name);
    let hash = attributes.and_then(|attributes| attributes.password_hash.as_ref());
    Definition::User(UserDefinition {
        name: name.to_owned(),
        scram: image.users().credentials(name).map(scram).collect(),
        old_scram: Vec::new(),
        disabled: image.is_disabled(name),
        tags: attributes.map(|attributes| attributes.tags.clone()),
        password_hash: hash.map(|(algorithm, hash)| (algorithm.clone(), BASE64.encode(hash))),
    })
}

fn messaging(image: &MetadataImage, record: MessagingRecord, purpose: Purpose<'_>) -> Option<Definition> {
    let is_backup = matches!(purpose, Purpose::Backup { .. });
    Some(match record {
        MessagingRecord::ClusterName { name } => Definition::ClusterName { name },
        // An internal parameter describes the history of this cluster.
        MessagingRecord::GlobalParameter { name, value } if is_backup || !name.starts_with("internal_") => {
            Definition::GlobalParameter { name, value }
        }
        MessagingRecord::Namespace { name, prefix, settings } => {
            Definition::Namespace { name, prefix, settings: settings.into_iter().collect() }
        }
        MessagingRecord::Policy { vhost, name, pattern, apply_to, priority, definition } => {
            Definition::Policy {
                vhost,
                name,
                pattern,
                apply_to,
                priority,
                definition: BASE64.encode(definition),
                owner: None,
            }
        }
        MessagingRecord::TopicPermissions { vhost, user, write, read } => {
            Definition::TopicPermissions { vhost, user, write, read }
        }
        MessagingRecord::Permissions { vhost, user, patterns: [configure, write, read] } => {
            Definition::Permissions { vhost, user, configure, write, read }
        }
        // The broker creates this exchange on first use, so only its messages are worth keeping.
        MessagingRecord::Exchange(exchange) if exchange.name == SYSTEM_DELAYS && !is_backup => return None,
        MessagingRecord::Exchange(exchange) => Definition::Exchange(ExchangeDefinition {
            vhost: exchange.vhost,
            name: exchange.name,
            kind: if exchange.delay_queue.is_some() && !is_backup {
                "x-delayed-message".to_owned()
            } else {
                exchange.kind
            },
            durable: exchange.is_durable,
            auto_delete: exchange.is_auto_delete,
            internal: exchange.is_internal,
            arguments: BASE64.encode(exchange.arguments),
            owner: None,
            stored: exchange.delay_queue.filter(|_| is_backup).map(|(id, topic)| StoredQueue {
                id,
                topic,
                owns_topic: true,
            }),
        }),
        MessagingRecord::Queue(queue) => Definition::Queue(QueueDefinition {
            protected: !is_backup
                && image
                    .messaging()
                    .queue_by_id(&Uuid(queue.id))
                    .is_some_and(|it| image.is_queue_protected(it)),
            vhost: queue.vhost,
            name: queue.name,
            kind: queue.kind,
            durable: queue.is_durable,
            auto_delete: queue.is_auto_delete,
            arguments: BASE64.encode(if is_backup { queue.arguments } else { declarable(queue.arguments) }),
            owner: None,
            stored: is_backup.then_some(StoredQueue {
                id: queue.id,
                topic: queue.topic,
                owns_topic: queue.owns_topic,
            }),
        }),
        MessagingRecord::Binding(binding) => Definition::Binding {
            vhost: binding.vhost,
            source: binding.source,
            destination: binding.destination,
            to_queue: binding.is_to_queue,
            routing_key: binding.routing_key,
            arguments: BASE64.encode(binding.arguments),
            owner: None,
        },
        MessagingRecord::Rule(rule) => Definition::MqttRule(RuleDefinition::new(*rule, is_backup)),
        // Users are listed with their credentials, coordinators rebuild route summaries, and the rest are removals.
        _ => return None,
    })
}

pub(super) fn acl(acl: &Acl) -> AclDefinition {
    AclDefinition {
        principal: acl.principal.clone(),
        permission: format!("{:?}", acl.permission),
        operation: format!("{:?}", acl.access),
        resource: format!("{:?}", acl.resource),
        name: acl.name.clone(),
        pattern: format!("{:?}", acl.pattern),
        host: acl.host.clone(),
    }
}

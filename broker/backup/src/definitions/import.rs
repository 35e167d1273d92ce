//! Adds definitions to a cluster. Whatever already exists is left as it is, so an import can be repeated.
//!
//! Where a command exists for creating something, the import uses it, so that the same rules and limits apply.

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use broker_config::resource::ResourceType;
use broker_config::topic_config::Overrides;
use broker_controller::command::{Command, CommandContext, Decision, Mode};
use broker_controller::commands::access::{AccessChange, ChangeAccess};
use broker_controller::commands::alter_acls::CreateAcl;
use broker_controller::commands::alter_client_quotas::{AlterClientQuotas, CLIENT_ID, USER};
use broker_controller::commands::alter_configs::{AlterConfigs, ConfigChange, ConfigOperation};
use broker_controller::commands::alter_user::check_user_name;
use broker_controller::commands::create_topic::CreateTopic;
use broker_controller::commands::messaging::{ChangeDefinitions, VhostChange};
use broker_controller::commands::wanted_replicas;
use broker_controller::limits::{ATTRIBUTES_BYTES_MAX, TOPIC_PARTITIONS_MAX, USERS_MAX, VHOSTS_MAX};
use broker_features::queue::group_topics;
use broker_metadata::access::AccessRecord;
use broker_metadata::client_quotas::{EntityPart, Quota, QuotaEntity};
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::arguments::{QUEUE_TYPE, check_name};
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::declaration::{ExchangeDeclaration, QueueDeclaration};
use broker_metadata::messaging::policy::Policy;
use broker_metadata::messaging::topic_permissions::TopicPermissions;
use broker_metadata::messaging::vhost::{DEFAULT_VHOST, Permissions, Vhost};
use broker_metadata::records::Record;
use broker_metadata::records::acl::{Access, Pattern, Permission, Resource};
use broker_metadata::records::messaging::{ExchangeRecord, MessagingRecord, QueueRecord};
use broker_metadata::topic_name;
use broker_operations::backup::{Import, Imported};
use broker_server::operations::{Caller, Reply};
use reactor::resource::ClientKey;
use serde_json::Value;
use wire::amqp::Table;
use wire::kafka::create_acls::AclCreation;
use wire::kafka::{Str, Uuid};
use wire::scram::{Credential, Hash, ITERATIONS_MAX, ITERATIONS_MIN, SALT_BYTES_MAX};

use super::access::GrantDefinition;
use super::{
    AclDefinition, Definition, ExchangeDefinition, QueueDefinition, ScramDefinition, StoredQueue,
    TopicDefinition, UserDefinition,
};
use crate::error::{Result, failed};
use crate::state::Decide;

/// Where definitions come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Queues are created empty.
    File,
    /// Queues get their restored topics. Whatever depends on a topic that was not restored is left out.
    Backup,
}

/// The result of importing a definition.
#[derive(PartialEq, Eq)]
pub(crate) enum Outcome {
    Created,
    Existed,
    Rejected(String),
}

/// Imports the definitions in a client's request.
pub(crate) async fn serve(caller: Caller, request: Import) -> Reply<Option<Imported>> {
    let definitions: Vec<Definition> = serde::Deserialize::deserialize(&Value::Array(request.definitions))
        .map_err(|error| failed(format!("A definition is malformed: {error}.")))?;
    if definitions.is_empty() || request.parse_only {
        return Ok(None);
    }
    record_group_topics(&caller, definitions.iter()).await?;
    let control =
        caller.context.control.on_behalf_of(caller.client_key.unwrap_or(ClientKey::UNKNOWN), &caller.session);
    let commands = definitions.into_iter().map(|definition| command(definition, Origin::File)).collect();
    let (mut created, mut existing, mut rejected) = (0, 0, Vec::new());
    for outcome in control.propose(commands, Mode::Apply).await? {
        match outcome? {
            Outcome::Created => created += 1,
            Outcome::Existed => existing += 1,
            Outcome::Rejected(reason) => rejected.push(reason),
        }
    }
    Ok(Some(Imported { created, existing, rejected }))
}

/// Records the topics of the groups that get settings, which decide whether those can delete messages.
pub(super) async fn record_group_topics(
    caller: &Caller,
    definitions: impl Iterator<Item = &Definition>,
) -> Reply<()> {
    let groups = definitions.filter_map(|definition| match definition {
        Definition::GroupConfig { name, .. } => Some(name.clone()),
        _ => None,
    });
    group_topics::record(&caller.context, groups.collect()).await
}

/// Returns the command that adds a definition.
pub(crate) fn command(mut definition: Definition, origin: Origin) -> Decide<Outcome> {
    let owner = definition
        .forward_mut()
        .and_then(|(forward, owner)| Some(AccessRecord::Owner { forward, owner: owner.take()?.0 }));
    Decide::new(move |context| {
        let planned = plan(context, &definition, origin).and_then(|mut records| {
            // The importing user owns only the forwards of a file that names no owner.
            if owner.is_some() || origin == Origin::Backup {
                records.retain(|record| !matches!(record, Record::Access(it) if matches!(**it, AccessRecord::Owner { .. })));
            }
            if !records.is_empty() {
                records.extend(owner.clone().map(Record::from));
                context.require_version(&records)?;
                context.image.apply(&records).map_err(|inconsistency| failed(inconsistency.0))?;
            }
            Ok(records)
        });
        Ok(match planned {
            Ok(records) if records.is_empty() => Decision { records, response: Outcome::Existed },
            Ok(records) => Decision { records, response: Outcome::Created },
            Err(error) => Decision {
                records: Vec::new(),
                response: Outcome::Rejected(format!("{}: {error}", definition.subject())),
            },
        })
    })
}

/// Creates a topic with exactly the given settings, and with no more replicas than there are nodes. It gets
/// the others when nodes join. Returns its id.
pub(crate) fn create_topic(
    context: &mut CommandContext<'_>,
    topic: &TopicDefinition,
) -> Result<Decision<Uuid>> {
    let nodes = i16::try_from(context.image.assignable_nodes().count()).unwrap_or(i16::MAX);
    let command = CreateTopic {
        name: text(&topic.name),
        partitions: topic.partitions,
        replication_factor: topic.replication_factor.min(nodes),
        assignments: Vec::new(),
        allows_similar_name: true,
        configs: topic.configs.iter().map(|(name, value)| (text(name), Some(text(value)))).collect(),
    };
    context.partitions_left = TOPIC_PARTITIONS_MAX;
    let Decision { mut records, response } = command.decide(context)?;
    wanted_replicas::record_if_capped(context.image, &mut records, topic.replication_factor);
    // The defaults of a namespace could shorten the topic's retention.
    records.retain(
        |record| !matches!(record, Record::TopicConfig { name, .. } if !topic.configs.contains_key(name)),
    );
    Ok(Decision { records, response: response.id })
}

/// Returns the records that add a definition. There are none if it exists or is left out.
fn plan(context: &mut CommandContext<'_>, definition: &Definition, origin: Origin) -> Result<Vec<Record>> {
    if exists(context.image, definition) { Ok(Vec::new()) } else { put(context, definition, origin) }
}

/// Like [`plan`], but replaces a definition that consists of one record, such as a quota or a policy.
pub(super) fn put(
    context: &mut CommandContext<'_>,
    definition: &Definition,
    origin: Origin,
) -> Result<Vec<Record>> {
    let image = context.image;
    match definition {
        Definition::BrokerConfig { name, value } => {
            set_configs(context, ResourceType::Broker, "", &[(name.clone(), value.clone())].into())
        }
        Definition::GroupConfig { name, configs, .. } => {
            set_configs(context, ResourceType::Group, name, configs)
        }
        Definition::Topic(topic) => Ok(create_topic(context, topic)?.records),
        Definition::View { name, configs, .. } => {
            if origin == Origin::Backup
                && !configs.get("view.source").is_some_and(|source| image.has_topic(source))
            {
                return Ok(Vec::new());
            }
            let (name, configs) = (name.clone(), configs.clone());
            let view =
                TopicDefinition { name, partitions: -1, replication_factor: -1, configs, stored: None };
            Ok(create_topic(context, &view)?.records)
        }
        Definition::Quota { entity, name, value } => {
            let entity = entity.iter().map(|(kind, name)| (text(kind), name.as_deref().map(text))).collect();
            Ok(AlterClientQuotas { entity, operations: vec![(text(name), Some(*value))] }
                .decide(context)?
                .records)
        }
        Definition::User(user) => add_user(context, user),
        Definition::ClusterName { name } => change(context, &ChangeDefinitions::SetClusterName(text(name))),
        Definition::GlobalParameter { name, value } => {
            change(context, &ChangeDefinitions::SetGlobalParameter(text(name), Some(value.clone())))
        }
        Definition::Namespace { name, prefix, settings } => add_namespace(image, name, prefix, settings),
        Definition::Policy { vhost, name, pattern, apply_to, priority, definition, .. } => {
            let (name, pattern, apply_to) = (text(name), pattern.clone(), apply_to.clone());
            let policy =
                Policy { name, pattern, apply_to, priority: *priority, definition: table(definition)? };
            change_vhost(context, vhost, VhostChange::PutPolicy(policy))
        }
        Definition::TopicPermissions { vhost, user, write, read } => {
            let topics = TopicPermissions { write: write.clone(), read: read.clone() };
            Ok(vec![topics.to_record(vhost, user).into()])
        }
        Definition::Permissions { vhost, user, configure, write, read } => {
            // The user may be known only to a JAAS file or an identity provider.
            check_user_name(user)?;
            let patterns = [configure, write, read].map(String::clone);
            Ok(vec![Permissions::new(&patterns).map_err(failed)?.to_record(vhost, user).into()])
        }
        Definition::Exchange(exchange) => add_exchange(context, exchange.clone(), origin),
        Definition::Queue(queue) => add_queue(context, queue.clone(), origin),
        Definition::Binding { vhost, source, destination, to_queue, routing_key, arguments, .. } => {
            let binding = binding(source, destination, *to_queue, routing_key, arguments)?;
            let lacks_end =
                image.messaging().vhost(vhost).is_some_and(|vhost| vhost.check_ends(&binding).is_err());
            if origin == Origin::Backup && lacks_end {
                Ok(Vec::new())
            } else {
                change_vhost(context, vhost, VhostChange::Bind(binding))
            }
        }
        Definition::MqttRule(rule) => match rule.stored.filter(|_| origin == Origin::Backup) {
            Some(stored) => Ok(attach(image, stored, rule.to_rule().to_record())),
            None => change_vhost(context, &rule.vhost, VhostChange::CreateRule(Box::new(rule.to_rule()))),
        },
        Definition::Acl(acl) => add_acl(context, acl),
        Definition::Grant(grant) => add_grant(context, grant),
    }
}

/// Returns whether the cluster has something of this name that the definition would otherwise replace.
fn exists(image: &MetadataImage, definition: &Definition) -> bool {
    let messaging = image.messaging();
    match definition {
        Definition::BrokerConfig { name, .. } => {
            image.broker_overrides(None).is_some_and(|set| set.contains_key(name))
        }
        Definition::Topic(TopicDefinition { name, .. }) | Definition::View { name, .. } => {
            image.has_topic(name)
        }
        Definition::GroupConfig { name, .. } => image.group_overrides(name).is_some(),
        Definition::Quota { entity, name, .. } => {
            let part = |kind: &str| {
                entity.get(kind).map_or(EntityPart::Absent, |name| EntityPart::from_name(name.as_deref()))
            };
            let quotas =
                image.client_quotas().entity(QuotaEntity { user: part(USER), client_id: part(CLIENT_ID) });
            quotas.zip(Quota::from_name(name)).is_some_and(|(quotas, quota)| quotas.contains_key(&quota))
        }
        Definition::ClusterName { .. } => messaging.cluster_name().is_some(),
        Definition::GlobalParameter { name, .. } => messaging.global_parameter(name).is_some(),
        Definition::Namespace { name, .. } => messaging.vhost(name).is_some_and(|vhost| {
            let initial = Vhost::new(DEFAULT_VHOST, "");
            vhost.to_record(&vhost.attributes) != initial.to_record(&initial.attributes)
        }),
        Definition::Policy { vhost, name, .. } => {
            messaging.vhost(vhost).is_some_and(|vhost| vhost.policies.contains_key(name.as_str()))
        }
        Definition::TopicPermissions { vhost, user, .. } => {
            messaging.vhost(vhost).is_some_and(|vhost| vhost.topic_permissions.contains_key(user.as_str()))
        }
        Definition::Permissions { vhost, user, .. } => {
            messaging.vhost(vhost).is_some_and(|vhost| vhost.permissions.contains_key(user.as_str()))
        }
        Definition::MqttRule(rule) => {
            messaging.vhost(&rule.vhost).is_some_and(|vhost| vhost.rules.contains_key(rule.name.as_str()))
        }
        Definition::Grant(grant) => {
            grant.object().is_some_and(|object| !image.granted(&grant.user, &object).is_empty())
        }
        Definition::User(_)
        | Definition::Exchange(_)
        | Definition::Queue(_)
        | Definition::Binding { .. }
        | Definition::Acl(_) => false,
    }
}

pub(super) fn binding(
    source: &str,
    destination: &str,
    to_queue: bool,
    routing_key: &str,
    arguments: &str,
) -> Result<Binding> {
    let name = text(destination);
    let destination = if to_queue { Destination::Queue(name) } else { Destination::Exchange(name) };
    Ok(Binding {
        source: text(source),
        destination,
        routing_key: text(routing_key),
        arguments: table(arguments)?,
    })
}

fn set_configs(
    context: &mut CommandContext<'_>,
    kind: ResourceType,
    name: &str,
    configs: &Overrides,
) -> Result<Vec<Record>> {
    let operations = configs.iter().map(|(name, value)| ConfigOperation {
        name: text(name),
        operation: 0,
        value: Some(text(value)),
    });
    let change = ConfigChange::Incremental(operations.collect());
    Ok(AlterConfigs { resource_type: kind as i8, resource_name: text(name), change }.decide(context)?.records)
}

/// Adds a user. One that has a password gets no other, because the earlier one may have been revoked.
fn add_user(context: &mut CommandContext<'_>, user: &UserDefinition) -> Result<Vec<Record>> {
    let image = context.image;
    check_user_name(&user.name)?;
    let (users, attributes, mut records) = (image.users(), image.messaging().user(&user.name), Vec::new());
    let has_password = image.has_password(&user.name);
    let secret = reactor::blocking::random_bytes().map_err(failed)?;
    for scram in user.scram.iter().filter(|_| !has_password) {
        let credential = credential(scram)?;
        records.push(users.record(&user.name, credential.hash, Some(credential), secret));
    }
    if let Some(tags) = user.tags.clone().filter(|_| attributes.is_none()) {
        let hash = user.password_hash.clone().filter(|_| !has_password);
        let password_hash =
            hash.map(|(algorithm, hash)| binary(&hash).map(|hash| (algorithm, hash))).transpose()?;
        records.push(bounded(MessagingRecord::User { name: user.name.clone(), tags, password_hash })?);
    }
    if !records.is_empty() && users.count().max(image.messaging().users().len()) >= USERS_MAX {
        return Err(failed(format!("the limit of {USERS_MAX} users is reached")));
    }
    // An import must not lock out the administrators of the target.
    let is_administrator = context.config.administrators.names.contains(&user.name)
        || context.session.principal.user() == Some(user.name.as_str());
    if user.disabled && !(has_password && is_administrator) {
        records.extend(change_access(context, AccessChange::Disable(user.name.clone()))?);
    }
    Ok(records)
}

pub(super) fn credential(scram: &ScramDefinition) -> Result<Credential> {
    let hash = Hash::from_name(&scram.mechanism).ok_or_else(|| failed("unknown SCRAM mechanism"))?;
    let (salt, stored_key, server_key) =
        (binary(&scram.salt)?, binary(&scram.stored_key)?, binary(&scram.server_key)?);
    if !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&scram.iterations)
        || salt.len() > SALT_BYTES_MAX
        || [stored_key.len(), server_key.len()] != [hash.output_len(); 2]
    {
        return Err(failed("invalid SCRAM credential"));
    }
    Ok(Credential { hash, salt, iterations: scram.iterations, stored_key, server_key })
}

/// An empty prefix stands for the one that a new virtual host gets.
pub(super) fn add_namespace(
    image: &MetadataImage,
    name: &str,
    prefix: &str,
    settings: &Overrides,
) -> Result<Vec<Record>> {
    check_name("the name", name).map_err(failed)?;
    let prefix = if prefix.is_empty() { image.messaging().new_prefix(name) } else { prefix.to_owned() };
    let is_prefix = prefix.strip_suffix('.').is_some_and(|stem| topic_name::check(stem).is_ok());
    if name.is_empty() || !(if name == DEFAULT_VHOST { prefix.is_empty() } else { is_prefix }) {
        return Err(failed("invalid name or prefix"));
    }
    if image.messaging().vhosts().len() >= VHOSTS_MAX {
        return Err(failed(format!("the limit of {VHOSTS_MAX} namespaces is reached")));
    }
    let settings = settings.clone().into_iter().collect();
    Ok(vec![MessagingRecord::Namespace { name: name.to_owned(), prefix, settings }.into()])
}

fn add_exchange(
    context: &mut CommandContext<'_>,
    exchange: ExchangeDefinition,
    origin: Origin,
) -> Result<Vec<Record>> {
    let ExchangeDefinition {
        vhost,
        name,
        kind,
        durable: is_durable,
        auto_delete: is_auto_delete,
        internal: is_internal,
        arguments,
        stored,
        ..
    } = exchange;
    let Some(stored) = stored.filter(|_| origin == Origin::Backup) else {
        let (name, type_name, arguments) = (name.into(), kind.into(), table(&arguments)?);
        let declaration =
            ExchangeDeclaration { name, type_name, is_durable, is_auto_delete, is_internal, arguments };
        return change_vhost(context, &vhost, VhostChange::DeclareExchange(declaration));
    };
    let (arguments, delay_queue) = (binary(&arguments)?, Some((stored.id, stored.topic)));
    let record =
        ExchangeRecord { vhost, name, kind, is_durable, is_auto_delete, is_internal, arguments, delay_queue };
    Ok(attach(context.image, stored, MessagingRecord::Exchange(record)))
}

fn add_queue(
    context: &mut CommandContext<'_>,
    queue: QueueDefinition,
    origin: Origin,
) -> Result<Vec<Record>> {
    let QueueDefinition {
        vhost,
        name,
        kind,
        durable: is_durable,
        auto_delete: is_auto_delete,
        arguments,
        stored,
        protected,
        ..
    } = queue;
    let Some(stored @ StoredQueue { id, topic, owns_topic }) = stored.filter(|_| origin == Origin::Backup)
    else {
        let mut arguments = table(&arguments)?;
        // The type may have come from another default than that of this virtual host.
        let default = context.image.messaging().vhost(&vhost).and_then(|it| it.attributes.default_queue_type);
        if arguments.get(QUEUE_TYPE).is_none()
            && !["", default.unwrap_or_default().name()].contains(&kind.as_str())
        {
            arguments.set(QUEUE_TYPE, kind.as_str());
        }
        let declaration = QueueDeclaration {
            name: text(&name),
            is_server_named: name.starts_with("amq.gen-"),
            is_durable,
            is_exclusive: false,
            is_auto_delete,
            arguments,
            preferred_shard: None,
        };
        let records = change_vhost(context, &vhost, VhostChange::DeclareQueue(declaration))?;
        if records.is_empty() || !protected {
            return Ok(records);
        }
        return then(context, records, |context| {
            let queue = context.image.messaging().vhost(&vhost).and_then(|it| it.queues.get(name.as_str()));
            let id = queue.map(|queue| queue.id).unwrap_or_default();
            change_vhost(context, &vhost, VhostChange::Protect(id, true))
        });
    };
    let record = QueueRecord {
        id,
        vhost,
        name,
        kind,
        is_durable,
        is_auto_delete,
        arguments: binary(&arguments)?,
        topic,
        owns_topic,
    };
    Ok(attach(context.image, stored, MessagingRecord::Queue(record)))
}

/// Returns the record of a queue, if its topic is being restored and an earlier attempt has not added it.
fn attach(image: &MetadataImage, queue: StoredQueue, record: MessagingRecord) -> Vec<Record> {
    let is_restoring = image.topic_by_id(&Uuid(queue.topic)).is_some_and(|topic| topic.config.is_restoring());
    if is_restoring && image.messaging().queue_by_id(&Uuid(queue.id)).is_none() {
        vec![record.into()]
    } else {
        Vec::new()
    }
}

fn add_acl(context: &mut CommandContext<'_>, acl: &AclDefinition) -> Result<Vec<Record>> {
    fn find<T: Copy + std::fmt::Debug>(all: &[T], name: &str) -> Result<T> {
        let found = all.iter().find(|each| format!("{each:?}").eq_ignore_ascii_case(name));
        found.copied().ok_or_else(|| failed(format!("'{name:.100}' is not one of {all:?}")))
    }
    if !context.image.acls().are_enforced() {
        return Err(failed("no authorizer is configured; set authorizer.class.name"));
    }
    let creation = AclCreation {
        resource_type: find(Resource::EACH, &acl.resource)? as i8,
        resource_name: text(&acl.name),
        resource_pattern_type: find(Pattern::EACH, &acl.pattern)? as i8,
        principal: text(&acl.principal),
        host: text(&acl.host),
        operation: find(Access::EACH, &acl.operation)? as i8,
        permission_type: find(Permission::EACH, &acl.permission)? as i8,
    };
    Ok(CreateAcl(creation).decide(context)?.records)
}

fn add_grant(context: &mut CommandContext<'_>, grant: &GrantDefinition) -> Result<Vec<Record>> {
    let object = grant.object().ok_or_else(|| failed("unknown kind of object"))?;
    change_access(context, AccessChange::Grant(grant.user.clone(), vec![(object, grant.rights)]))
}

/// Decides something against another image than that of `context`, which is charged for the work.
pub(super) fn decide_on<T>(
    context: &mut CommandContext<'_>,
    image: &MetadataImage,
    decide: impl FnOnce(&mut CommandContext<'_>) -> T,
) -> T {
    let mut inner = CommandContext::new(image, context.config, context.session, Mode::Apply);
    let decided = decide(&mut inner);
    context.work += inner.work;
    decided
}

/// Extends `records` by the records that `next` decides against their result.
pub(super) fn then(
    context: &mut CommandContext<'_>,
    mut records: Vec<Record>,
    next: impl FnOnce(&mut CommandContext<'_>) -> Result<Vec<Record>>,
) -> Result<Vec<Record>> {
    let image = context.image.apply(&records).map_err(failed)?.image;
    records.extend(decide_on(context, &image, next)?);
    Ok(records)
}

pub(super) fn change_access(context: &mut CommandContext<'_>, change: AccessChange) -> Result<Vec<Record>> {
    Ok(ChangeAccess { change, transfer_to: None, force: false, dry_run: false }.decide(context)?.records)
}

pub(super) fn change_vhost(
    context: &mut CommandContext<'_>,
    vhost: &str,
    inner: VhostChange,
) -> Result<Vec<Record>> {
    change(context, &ChangeDefinitions::InVhost(text(vhost), inner))
}

pub(super) fn change(context: &mut CommandContext<'_>, command: &ChangeDefinitions) -> Result<Vec<Record>> {
    let Decision { records, response } = command.decide(context)?;
    response.map(|_| records).map_err(failed)
}

pub(super) fn bounded(record: MessagingRecord) -> Result<Record> {
    if record.bytes() > ATTRIBUTES_BYTES_MAX {
        return Err(failed(format!("the attributes are larger than {ATTRIBUTES_BYTES_MAX} bytes")));
    }
    Ok(record.into())
}

pub(super) fn text(value: &str) -> Str {
    value.into()
}

pub(super) fn binary(base64: &str) -> Result<Vec<u8>> {
    BASE64.decode(base64).map_err(|_| failed("a value is not valid base64"))
}

fn table(base64: &str) -> Result<Table> {
    Table::decode(&binary(base64)?).map_err(failed)
}

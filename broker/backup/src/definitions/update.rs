//! Makes the cluster match one definition. Whatever is missing is created as by an import.

use broker_config::resource::ResourceType;
use broker_config::topic_config::{self, MIRROR_SOURCE, Overrides};
use broker_controller::command::{Command as _, CommandContext};
use broker_controller::commands::access::AccessChange;
use broker_controller::commands::alter_configs::{AlterConfigs, ConfigChange, ConfigOperation};
use broker_controller::commands::alter_user::check_new_user_name;
use broker_controller::commands::create_partitions::CreatePartitions;
use broker_controller::commands::messaging::{ChangeDefinitions, PasswordChange, VhostChange};
use broker_controller::commands::namespaces::{ChangeNamespace, NamespaceChange, SettingChanges};
use broker_metadata::access::{AccessRecord, Rights};
use broker_metadata::image::Topic;
use broker_metadata::messaging::queue::GROUP_PREFIX;
use broker_metadata::messaging::vhost::VhostAttributes;
use broker_metadata::namespaces::{NamespaceQuota, NamespaceSettings};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::topic_name;
use broker_metadata::view_topic::VIEW_SOURCE;
use wire::scram::Hash;

use super::access::GrantDefinition;
use super::import::{self, Origin, change, change_access, change_vhost, text, then};
use super::{Definition, TopicDefinition, UserDefinition};
use crate::error::{Result, failed};

/// The settings of a virtual host, apart from those of its namespace.
const VHOST_SETTINGS: [&str; 3] = ["description", "tags", "default.queue.type"];

/// Returns the records that make the cluster match a definition.
pub(super) fn records(context: &mut CommandContext<'_>, mut definition: Definition) -> Result<Vec<Record>> {
    let image = context.image;
    let owner = definition.forward_mut().and_then(|(forward, owner)| Some((forward, owner.take()?.0)));
    let mut records = match &definition {
        Definition::Topic(topic) => put_topic(context, topic)?,
        Definition::View { name, configs, .. } if image.has_topic(name) => {
            let current = image.topic(name).map(|view| &*view.overrides);
            replace_configs(context, ResourceType::Topic, name, current, configs)?
        }
        Definition::View { configs, .. } if !configs.contains_key(VIEW_SOURCE) => {
            return Err(failed(format!("a view needs the setting {VIEW_SOURCE}")));
        }
        Definition::GroupConfig { name, .. } if name.starts_with(GROUP_PREFIX) => {
            return Err(failed("the group belongs to an AMQP queue"));
        }
        Definition::GroupConfig { name, configs, .. } => {
            replace_configs(context, ResourceType::Group, name, image.group_overrides(name), configs)?
        }
        Definition::User(user) => put_user(context, user)?,
        Definition::Namespace { name, prefix, settings } => put_namespace(context, name, prefix, settings)?,
        Definition::Grant(grant) => put_grant(context, grant)?,
        Definition::Queue(queue) => {
            match image.messaging().vhost(&queue.vhost).and_then(|it| it.queues.get(queue.name.as_str())) {
                Some(current) if image.is_queue_protected(current) == queue.protected => Vec::new(),
                Some(current) => {
                    change_vhost(context, &queue.vhost, VhostChange::Protect(current.id, queue.protected))?
                }
                None => import::put(context, &definition, Origin::File)?,
            }
        }
        _ => import::put(context, &definition, Origin::File)?,
    };
    // The caller owns only the forwards for which the file names no owner.
    if let Some((forward, owner)) = owner {
        let is_owner =
            |it: &Record| matches!(it, Record::Access(it) if matches!(**it, AccessRecord::Owner { .. }));
        let is_claimed = records.iter().any(is_owner);
        let is_other = image.forward_owner(&forward).is_some_and(|current| current.user != owner.user);
        records.retain(|record| !is_owner(record));
        records
            .extend((is_claimed || is_other).then(|| Record::from(AccessRecord::Owner { forward, owner })));
    }
    Ok(records)
}

/// Returns the records that replace the overrides of a resource. Only a link can change [`MIRROR_SOURCE`].
pub(super) fn replace_configs(
    context: &mut CommandContext<'_>,
    kind: ResourceType,
    name: &str,
    current: Option<&Overrides>,
    wanted: &Overrides,
) -> Result<Vec<Record>> {
    let removed = current.into_iter().flat_map(Overrides::keys);
    let removed = removed.filter(|name| !wanted.contains_key(*name) && *name != MIRROR_SOURCE);
    let operations = removed.chain(wanted.keys()).map(|name| {
        let value = wanted.get(name).map(|value| text(value));
        ConfigOperation { name: text(name), operation: value.is_none().into(), value }
    });
    let change = ConfigChange::Incremental(operations.collect());
    Ok(AlterConfigs { resource_type: kind as i8, resource_name: text(name), change }.decide(context)?.records)
}

/// A count of -1 stands for the default in a new topic, and for the current count in an existing one.
fn put_topic(context: &mut CommandContext<'_>, wanted: &TopicDefinition) -> Result<Vec<Record>> {
    let (image, TopicDefinition { name, partitions, configs, .. }) = (context.image, wanted);
    if topic_name::is_internal(name) {
        return Err(failed("the topic is internal"));
    }
    if configs.contains_key(VIEW_SOURCE) {
        return Err(failed(format!("a topic with {VIEW_SOURCE} must be defined as a view")));
    }
    let Some(topic) = image.topic(name) else { return Ok(import::create_topic(context, wanted)?.records) };
    if topic.is_view() || image.messaging().owner_of_topic(&topic.id).is_some() {
        return Err(failed("a view or the topic of an AMQP queue has this name"));
    }
    let mut records = replace_configs(context, ResourceType::Topic, name, Some(&topic.overrides), configs)?;
    if ![-1, topic.partitions.len() as i32].contains(partitions) {
        let command = CreatePartitions { topic: text(name), count: *partitions, assignments: None };
        records.extend(command.decide(context)?.records);
    }
    if let Ok(count) = u16::try_from(wanted.replication_factor) {
        records.extend(replicas_record(topic, count)?);
    }
    Ok(records)
}

/// Returns the record that lets the reconciler add replicas, as far as there are nodes for them.
fn replicas_record(topic: &Topic, count: u16) -> Result<Option<Record>> {
    let actual = topic.partitions.first().map_or(0, |first| first.target_nodes().len());
    if usize::from(count) == actual.max(topic.wanted_replicas.into()) {
        return Ok(None);
    }
    if usize::from(count) < actual {
        return Err(failed(format!(
            "it has {actual} replicas; to remove some, use kafka-reassign-partitions.sh"
        )));
    }
    if topic_config::is_in_memory(&topic.overrides) {
        return Err(failed("a memory topic has one replica"));
    }
    Ok(Some(Record::WantedReplicas { topic: topic.id.0, count }))
}

/// A user without any hash keeps its password.
fn put_user(context: &mut CommandContext<'_>, user: &UserDefinition) -> Result<Vec<Record>> {
    let (image, name) = (context.image, user.name.as_str());
    let mut records = Vec::new();
    if image.has_account(name) {
        let (current, tags) = (image.messaging().user(name), user.tags.clone().unwrap_or_default());
        let imported = user.password_hash.as_ref().filter(|_| user.scram.is_empty());
        let imported =
            imported.map(|(kind, hash)| import::binary(hash).map(|hash| (kind.clone(), hash))).transpose()?;
        let current_hash = current.and_then(|it| it.password_hash.as_ref());
        let password = match imported {
            Some(hash) if Some(&hash) != current_hash => PasswordChange::Imported(hash.0, hash.1),
            _ => PasswordChange::Unchanged,
        };
        if !matches!(password, PasswordChange::Unchanged)
            || current.map_or(&[][..], |it| &it.tags[..]) != &tags[..]
        {
            records = change(context, &ChangeDefinitions::PutUser(text(name), password, tags.clone()))?;
        }
        if !user.scram.is_empty() {
            let wanted = user.scram.iter().map(import::credential).collect::<Result<Vec<_>>>()?;
            let secret = reactor::blocking::random_bytes().map_err(failed)?;
            // Add before removing, so that the user always has a password.
            let removed = Hash::ALL.into_iter().filter(|hash| wanted.iter().all(|it| it.hash != *hash));
            for (hash, credential) in
                wanted.iter().map(|it| (it.hash, Some(it))).chain(removed.map(|it| (it, None)))
            {
                if image.users().credentials(name).find(|it| it.hash == hash) != credential {
                    records.push(image.users().record(name, hash, credential.cloned(), secret));
                }
            }
            let without_hash = MessagingRecord::User { name: name.to_owned(), tags, password_hash: None };
            records.extend(current_hash.map(|_| Record::from(without_hash)));
        }
    } else {
        check_new_user_name(image, name)?;
        records = import::put(context, &Definition::User(user.clone()), Origin::File)?;
    }
    let name = user.name.clone();
    let state = if user.disabled { AccessChange::Disable(name) } else { AccessChange::Enable(name) };
    if user.disabled == image.is_disabled(&user.name) {
        return Ok(records);
    }
    then(context, records, |context| change_access(context, state))
}

/// An empty prefix stands for the one that the virtual host has, or would get.
fn put_namespace(
    context: &mut CommandContext<'_>,
    name: &str,
    prefix: &str,
    settings: &Overrides,
) -> Result<Vec<Record>> {
    let (image, pairs) = (context.image, Vec::from_iter(settings.clone()));
    let (wanted, vhost) = (NamespaceSettings::decode(&pairs), image.messaging().vhost(name));
    let is_known =
        |key: &str| VHOST_SETTINGS.contains(&key) || (wanted.is_some() && key.starts_with("namespace"));
    if let Some(key) = settings.keys().find(|key| !is_known(key)) {
        return Err(failed(format!("unknown setting '{key:.100}'; expected {}", VHOST_SETTINGS.join(", "))));
    }
    if let Some(vhost) = vhost.filter(|vhost| !prefix.is_empty() && vhost.prefix != prefix) {
        return Err(failed(format!("its prefix '{}' cannot change", vhost.prefix)));
    }
    let current = image.namespace(name);
    if current.is_some() && wanted.is_none() {
        return Err(failed("it is a namespace, which cannot become a plain virtual host"));
    }
    // The commands check the name and the settings, and choose the prefix.
    let created = match vhost {
        None if !prefix.is_empty() => import::add_namespace(image, name, prefix, &Overrides::new())?,
        _ => Vec::new(),
    };
    let checked = then(context, created, |context| {
        let Some(wanted) = &wanted else {
            let attributes = vhost.map_or_else(VhostAttributes::default, |it| it.attributes.clone());
            return change(context, &ChangeDefinitions::PutVhost(text(name), attributes));
        };
        let names = current.into_iter().flat_map(|it| it.settings.defaults.keys());
        let names = names.filter(|name| !wanted.defaults.contains_key(*name)).chain(wanted.defaults.keys());
        let settings = SettingChanges {
            quotas: NamespaceQuota::ALL.map(|quota| (quota, wanted.quota(quota))).into(),
            defaults: names.map(|name| (name.clone(), wanted.defaults.get(name).cloned())).collect(),
        };
        let change = match current {
            Some(_) => NamespaceChange::Alter(settings),
            None => NamespaceChange::Create { settings, adopts: true },
        };
        Ok(ChangeNamespace { name: name.to_owned(), change }.decide(context)?.records)
    })?;
    let after = image.apply(&checked).map_err(failed)?.image;
    let prefix = after.messaging().vhost(name).map(|it| it.prefix.to_string()).unwrap_or_default();
    let record = MessagingRecord::Namespace { name: name.to_owned(), prefix, settings: pairs };
    if vhost.is_some_and(|vhost| vhost.to_record(&vhost.attributes) == record) {
        return Ok(Vec::new());
    }
    Ok(vec![import::bounded(record)?])
}

/// Replaces the rights with one record, so that those which remain are never interrupted.
fn put_grant(context: &mut CommandContext<'_>, grant: &GrantDefinition) -> Result<Vec<Record>> {
    let (image, user) = (context.image, grant.user.clone());
    let object = grant.object().ok_or_else(|| failed("unknown kind of object"))?;
    let revoked =
        change_access(context, AccessChange::Revoke(user.clone(), vec![(object.clone(), Rights::ALL)]))?;
    let granted = AccessChange::Grant(user.clone(), vec![(object.clone(), grant.rights)]);
    let records = then(context, revoked, |context| change_access(context, granted))?;
    let rights = image.apply(&records).map_err(failed)?.image.granted(&user, &object);
    let is_changed = rights != image.granted(&user, &object);
    Ok(Vec::from_iter(is_changed.then(|| Record::from(AccessRecord::Grant { user, object, rights }))))
}

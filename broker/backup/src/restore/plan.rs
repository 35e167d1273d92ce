//! Decides what a restore includes, and how its topics are created.

use broker_bucket::Bucket;
use broker_config::topic_config::{self, DELETION_PROTECTION, MIRROR_SOURCE};
use broker_controller::command::{CommandContext, Decision, Mode};
use broker_filter::regex::NameRegex;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::session::Session;
use broker_metadata::topic_name;
use broker_metadata::version::RESTORED_READERS;
use broker_server::context::Context;
use wire::kafka::Uuid;

use super::selection;
use crate::admin::Arguments;
use crate::definitions::import::{self, Outcome};
use crate::definitions::{Definition, TopicDefinition, export};
use crate::error::{Result, failed};
use crate::format::Index;

/// A backup, with the arguments of its restore.
pub(super) struct Plan {
    pub(super) index: Index,
    arguments: Arguments,
    pattern: Option<NameRegex>,
}

/// Checks a request for a restore before anything is changed, and decides whether it restores only topics.
pub(crate) async fn validate(context: &Context, source: &Bucket, arguments: &mut Arguments) -> Result {
    let (image, backup) = (&context.shard.image(), arguments.backup());
    // A cluster that serves only MQTT has all of its data in internal topics, which a full restore would replace.
    let in_use = image
        .topics()
        .find(|topic| !topic.internal || topic.name.as_str() == topic_name::MQTT_SESSIONS_TOPIC);
    let is_selective =
        arguments.queue.is_some() || arguments.new_name.is_some() || !arguments.offsets_of.is_empty();
    arguments.topics_only = is_selective || in_use.is_some() || backup.cluster == image.cluster_id().as_str();
    arguments.with_readers = arguments.topics_only && RESTORED_READERS.is_open(image);
    if is_selective && !arguments.with_readers {
        return Err(failed(format!(
            "{} requires cluster version {}. Run `corelane cluster upgrade` first.",
            RESTORED_READERS.feature, RESTORED_READERS.version
        )));
    }
    if arguments.topics_only && !arguments.with_readers {
        arguments
            .notes
            .push("queues and offsets are restored only after `corelane cluster upgrade`".to_owned());
    }
    if arguments.topics_only && arguments.topics.is_none() && !is_selective {
        let reason = in_use.map_or_else(
            || "has the id of the backup's cluster".to_owned(),
            |topic| format!("has the topic '{}'", topic.name),
        );
        return Err(failed(format!(
            "A full restore needs a new cluster without topics, but this one {reason}. To add only some topics, \
             pass --topics or --queue."
        )));
    }
    if let Some(node) = image.assignable_nodes().find(|node| node.is_fenced) {
        return Err(failed(format!("Node {} is down. A restore needs all nodes.", node.id)));
    }
    let nodes = image.assignable_nodes().count();
    if arguments.replication_factor.is_some_and(|factor| factor < 1 || factor as usize > nodes) {
        return Err(failed(format!(
            "The replication factor must be between 1 and {nodes}, the number of nodes."
        )));
    }
    topic_config::check(arguments.configs.iter().map(|(name, value)| (name.as_str(), value.as_str())))
        .map_err(failed)?;
    if let Some(name) =
        arguments.configs.keys().find(|name| !name.contains("retention.") || *name == "retention.consumed")
    {
        return Err(failed(format!("A restore can change only retention limits. Change {name} afterwards.")));
    }
    let index = Index::read(source, &backup.root_key()).await?;
    if arguments.with_readers {
        selection::resolve(image, source, &index, arguments).await?;
    }
    if !arguments.offsets_of.is_empty() {
        return Plan::new(arguments.clone(), index).map(drop);
    }
    let plan = Plan::new(arguments.clone(), index)?;
    if plan.index.enforces_acls && !arguments.topics_only && !image.acls().are_enforced() {
        return Err(failed(
            "The backup's cluster enforced ACLs, but this one would not. Set authorizer.class.name first.",
        ));
    }
    let mut is_empty = true;
    for key in &plan.index.definitions {
        for definition in Definition::read_page(source, key).await?.iter().filter(|each| plan.includes(each))
        {
            if let Definition::Topic(topic) = definition
                && !topic_name::is_internal(&topic.name)
            {
                // A dry run reports the settings that this cluster does not support, such as tiered storage.
                plan.create_topic(
                    &mut CommandContext::new(image, &context.config, &Session::INTERNAL, Mode::Apply),
                    topic,
                )?;
                reactor::yield_if_needed().await;
                is_empty = false;
            }
        }
    }
    match &arguments.topics {
        Some(pattern) if is_empty => Err(failed(format!(
            "No topic in backup {} matches '{pattern}'. Pass --id to restore an earlier backup.",
            backup.id
        ))),
        _ => Ok(()),
    }
}

impl Plan {
    pub(super) fn new(arguments: Arguments, index: Index) -> Result<Self> {
        let pattern = arguments.topics.as_deref().map(NameRegex::new).transpose();
        let pattern =
            pattern.map_err(|error| failed(format!("The pattern for topics is invalid: {error}")))?;
        Ok(Self { index, arguments, pattern })
    }

    pub(super) fn includes(&self, definition: &Definition) -> bool {
        match definition {
            Definition::View { .. } if self.arguments.renamed.is_some() => false,
            Definition::Topic(TopicDefinition { name, .. }) | Definition::View { name, .. }
                if !topic_name::is_internal(name) =>
            {
                self.pattern.as_ref().is_none_or(|pattern| pattern.is_whole_match(name))
            }
            Definition::Grant(grant) if grant.vhost.is_none() && !self.index.enforces_acls => false,
            Definition::Acl(_) if !self.index.enforces_acls => false,
            _ => !self.arguments.topics_only,
        }
    }

    /// Creates a topic for the restore to fill, unless an earlier attempt has done so.
    pub(super) fn create_topic(
        &self,
        context: &mut CommandContext<'_>,
        topic: &TopicDefinition,
    ) -> Result<Decision<Outcome>> {
        let topic = &self.rename(topic);
        let existing = context.image.topic(&topic.name);
        if existing.is_some_and(|existing| existing.config.is_restoring()) {
            return Ok(Decision { records: Vec::new(), response: Outcome::Existed });
        }
        // Any client may have caused an internal topic to be created. Without other topics, it has nothing of value.
        let replaced = existing.filter(|existing| existing.internal);
        let mut records =
            Vec::from_iter(replaced.map(|existing| Record::RemoveTopic { topic: existing.id.0 }));
        let image = context.image.apply(&records).map_err(failed)?.image;
        self.check_unused(&image, topic)?;
        let mut inner = CommandContext::new(&image, context.config, context.session, context.mode);
        let created = create_as_it_was(&mut inner, self.adapt(&image, topic));
        let created =
            created.map_err(|error| failed(format!("Cannot create topic '{}': {error}", topic.name)))?;
        context.work += inner.work;
        let id = self
            .original_id(topic)
            .filter(|id| !context.image.has_topic_id(id))
            .unwrap_or(created.response)
            .0;
        let leader_epoch = topic.stored.map_or(0, |stored| stored.leader_epoch.saturating_add(1));
        records.extend(created.records.into_iter().map(|record| match record {
            Record::Topic { name, .. } => Record::Topic { topic: id, name },
            Record::TopicConfig { name, value, .. } => Record::TopicConfig { topic: id, name, value },
            Record::WantedReplicas { count, .. } => Record::WantedReplicas { topic: id, count },
            Record::Partition { index, mut state, .. } => {
                state.leader_epoch = leader_epoch;
                Record::Partition { topic: id, index, state }
            }
            other => other,
        }));
        let backup = self.arguments.backup();
        let source = format!("backup/{}/{}", backup.cluster, backup.id);
        records.push(Record::TopicConfig { topic: id, name: MIRROR_SOURCE.to_owned(), value: Some(source) });
        Ok(Decision { records, response: Outcome::Created })
    }

    /// Returns a topic with the name that it gets. A copy under another name is not protected, and keeps its records
    /// until it is deleted, because it lacks the readers that kept them in the original.
    fn rename(&self, topic: &TopicDefinition) -> TopicDefinition {
        let mut topic = topic.clone();
        if let Some((_, name)) = &self.arguments.renamed {
            topic.name.clone_from(name);
            topic.configs.remove(DELETION_PROTECTION);
            topic.configs.remove("message.ttl.ms");
            topic.configs.extend(["retention.ms", "retention.bytes"].map(|name| (name.into(), "-1".into())));
            if !topic.stored.is_some_and(|stored| stored.is_queue) {
                topic.configs.remove("retention.consumed");
            }
        }
        topic
    }

    /// Returns the id that a topic must keep, because restored offsets and queues refer to it.
    fn original_id(&self, topic: &TopicDefinition) -> Option<Uuid> {
        let is_referenced = !self.arguments.topics_only && !topic_name::has_coordinator(&topic.name);
        topic.stored.filter(|_| is_referenced).map(|stored| Uuid(stored.id))
    }

    fn check_unused(&self, image: &MetadataImage, topic: &TopicDefinition) -> Result {
        let name = &topic.name;
        let has_pointers =
            |id: Uuid| image.remote().current.range((id.0, 0)..=(id.0, i32::MAX)).next().is_some();
        if image.has_topic(name) {
            Err(failed(format!(
                "Topic '{name}' already exists. Pass --as with a name that is free, or leave it out with --topics."
            )))
        } else if self.original_id(topic).is_some_and(has_pointers) {
            Err(failed(format!(
                "The tiered objects of an earlier topic '{name}' are still being deleted. Use a new cluster."
            )))
        } else {
            Ok(())
        }
    }

    /// Returns a topic's definition for this cluster, whose defaults must not change what the topic retains.
    fn adapt(&self, image: &MetadataImage, topic: &TopicDefinition) -> TopicDefinition {
        let mut topic = topic.clone();
        if topic_name::is_internal(&topic.name) {
            return TopicDefinition { replication_factor: -1, ..topic };
        }
        let defaults = export::topic_defaults(image);
        for (name, value) in
            self.index.topic_defaults.iter().filter(|(name, value)| defaults.get(*name) != Some(value))
        {
            topic.configs.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if topic_config::is_in_memory(&topic.configs) {
            return topic;
        }
        if !topic.stored.is_some_and(|stored| stored.is_queue) {
            topic.configs.extend(self.arguments.configs.clone());
        }
        topic.replication_factor = self.arguments.replication_factor.unwrap_or(topic.replication_factor);
        topic
    }
}

/// Creates a topic without checking its settings against each other. They can conflict, because the defaults of its
/// cluster may have changed after its creation.
fn create_as_it_was(context: &mut CommandContext<'_>, mut topic: TopicDefinition) -> Result<Decision<Uuid>> {
    let mut configs = std::mem::take(&mut topic.configs);
    topic_config::check(configs.iter().map(|(name, value)| (name.as_str(), value.as_str())))
        .map_err(failed)?;
    let is_tiered =
        configs.get("remote.storage.enable").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if is_tiered && !context.config.remote_storage.enable {
        return Err(failed("it is tiered, so set remote.log.storage.system.enable=true on all nodes"));
    }
    // The command needs this setting to check the replicas.
    topic.configs.extend(configs.remove_entry(topic_config::DURABILITY));
    let mut created = import::create_topic(context, &topic)?;
    let topic = created.response.0;
    created.records.extend(configs.into_iter().map(|(name, value)| Record::TopicConfig {
        topic,
        name,
        value: Some(value),
    }));
    Ok(created)
}

//! Restores the *readers* of some topics into a cluster that is in use: AMQP queues, and the positions of groups.
//!
//! The positions are read from the backup's copies of the coordinators' logs, and stored before the topics open, so no
//! consumer and no retention sees a topic without them. If a group is in use and gets no position, its topics lose the
//! limits that had waited for it. Every step can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use broker_bucket::{Bucket, Manifest};
use broker_config::group::POP_METADATA_PREFIX;
use broker_config::topic_config;
use broker_controller::command::{Decision, Mode};
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_coordinator::group::records::decode_batch;
use broker_coordinator::share::replay::Replay;
use broker_coordinator::{PERMANENT, Record, partition_for};
use broker_features::queue::saved::SavedQueues;
use broker_metadata::image::Topic;
use broker_metadata::messaging::arguments::{RESTORED_COPY, SOURCE};
use broker_metadata::messaging::queue::{self, GROUP_PREFIX};
use broker_metadata::records::Record as MetadataRecord;
use broker_metadata::topic_name::{self, OFFSETS_TOPIC, SHARE_TOPIC};
use broker_metadata::view::POP_QUEUE_PREFIX;
use broker_operations::to_json;
use broker_shard::PartitionId;
use tracing::info;
use wire::amqp::Table;
use wire::kafka::Uuid;
use wire::kafka::record_batch::{Batch, Batches};

use super::groups::{HasGroup, Positions, SetOffsets};
use super::plan::Plan;
use super::selection::is_required;
use crate::admin::Arguments;
use crate::definitions::import::{self, Origin, Outcome};
use crate::definitions::{Definition, QueueDefinition, StoredQueue, TopicDefinition};
use crate::driver::Driver;
use crate::error::{Result, failed};
use crate::format::StoredPartition;
use crate::limits::{NOTES_MAX, OBJECT_BYTES, READ_BYTES};
use crate::state::Decide;

/// The definitions of the selected topics' readers in a backup.
pub(super) struct Readers<'a> {
    driver: &'a Driver,
    source: &'a Bucket,
    plan: &'a Plan,
    /// The topics in this cluster, by their ids in the backup.
    topics: BTreeMap<Uuid, Arc<Topic>>,
    /// The new name of each AMQP queue's internal group, by its name in the backup.
    queue_groups: BTreeMap<String, String>,
    /// The queues as they are to be added, with what they need and their bindings, in dependency order.
    definitions: Vec<Definition>,
    group_configs: BTreeMap<String, Definition>,
    /// The limits of each topic that wait for its readers, by the topic's name.
    waiting_limits: BTreeMap<String, Vec<Lift>>,
    notes: Vec<String>,
}

/// The name of a retention setting, and the value that turns it off.
type Lift = (&'static str, &'static str);

/// Lifts the default retention, which waits for queues.
const LIFT_AGE: Lift = ("retention.ms", "-1");
/// Lifts the deletion of consumed records, which waits for all groups.
const LIFT_CONSUMED: Lift = ("retention.consumed", "false");

/// The positions in the selected topics.
#[derive(Default)]
struct Saved {
    groups: BTreeMap<String, Positions>,
    /// The state of the queues of each partition of this cluster.
    queues: Vec<(Arc<Topic>, i32, SavedQueues)>,
}

impl<'a> Readers<'a> {
    /// Reads the definitions of the backup.
    pub(super) async fn find(driver: &'a Driver, source: &'a Bucket, plan: &'a Plan) -> Result<Self> {
        let (image, arguments) = (driver.context.shard.image(), &driver.arguments);
        let mut readers = Self {
            driver,
            source,
            plan,
            topics: BTreeMap::new(),
            queue_groups: BTreeMap::new(),
            definitions: Vec::new(),
            group_configs: BTreeMap::new(),
            waiting_limits: BTreeMap::new(),
            notes: Vec::new(),
        };
        // The virtual hosts and exchanges are added only if a queue or binding needs them.
        let (mut vhosts, mut exchanges, mut bound) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        for key in &plan.index.definitions {
            for definition in Definition::read_page(source, key).await? {
                match &definition {
                    Definition::Topic(topic)
                        if plan.includes(&definition) && !topic_name::is_internal(&topic.name) =>
                    {
                        let target = arguments.restored_name(&topic.name).and_then(|name| image.topic(name));
                        let target =
                            target.filter(|it| it.config.is_restoring() == arguments.offsets_of.is_empty());
                        readers
                            .topics
                            .extend(topic.stored.map(|stored| Uuid(stored.id)).zip(target.cloned()));
                        readers.waiting_limits.insert(topic.name.clone(), waiting_limits(arguments, topic));
                    }
                    Definition::Namespace { name, .. } if image.messaging().vhost(name).is_none() => {
                        vhosts.insert(name.clone(), definition.clone());
                    }
                    Definition::Exchange(exchange) => {
                        let vhost = image.messaging().vhost(&exchange.vhost);
                        if !vhost.is_some_and(|vhost| vhost.exchanges.contains_key(exchange.name.as_str())) {
                            exchanges
                                .insert((exchange.vhost.clone(), exchange.name.clone()), definition.clone());
                        }
                    }
                    Definition::Queue(queue) if arguments.offsets_of.is_empty() => {
                        if let Some(adapted) = readers.adapt(queue)? {
                            readers.definitions.extend(vhosts.remove(&queue.vhost));
                            readers.definitions.push(Definition::Queue(adapted));
                            // A copy under another name must not receive the messages of its original.
                            bound.extend(
                                arguments
                                    .renamed
                                    .is_none()
                                    .then(|| (queue.vhost.clone(), queue.name.clone())),
                            );
                        }
                    }
                    Definition::Binding { vhost, source, destination, to_queue: true, .. }
                        if bound.contains(&(vhost.clone(), destination.clone())) =>
                    {
                        readers.definitions.extend(exchanges.remove(&(vhost.clone(), source.clone())));
                        readers.definitions.push(definition.clone());
                    }
                    Definition::GroupConfig { name, configs, .. } => match readers.queue_groups.get(name) {
                        Some(name) if arguments.renamed.is_none() => {
                            let (name, configs) = (name.clone(), configs.clone());
                            readers.definitions.push(Definition::GroupConfig { name, configs, owner: None });
                        }
                        _ => _ = readers.group_configs.insert(name.clone(), definition.clone()),
                    },
                    _ => {}
                }
            }
        }
        Ok(readers)
    }

    /// Returns the definitions that add the AMQP queues.
    pub(super) fn into_queue_definitions(self) -> Vec<Definition> {
        self.definitions
    }

    /// Stores the positions of all queues, and of the groups that are not in use.
    pub(super) async fn restore_positions(mut self) -> Result {
        let (Saved { groups, queues }, mut restored) = (self.read_positions().await?, BTreeSet::new());
        let mut lifts = BTreeMap::<String, BTreeSet<Lift>>::new();
        for (group, positions) in groups {
            let needed = self.limits_that_wait_for(&positions);
            match self.set_offsets(&group, positions).await? {
                None => _ = restored.insert(group),
                Some(reason) => {
                    for (topic, lift) in needed {
                        lifts.entry(topic).or_default().insert(lift);
                    }
                    self.notes.push(format!("group '{group:.100}' was left as it is, because {reason}"));
                }
            }
        }
        self.lift_limits(lifts).await?;
        let rename = |name: &str| self.queue_groups.get(name).or(restored.get(name)).cloned();
        for (topic, index, saved) in queues {
            let Some(partition) = topic.partition(index) else { continue };
            let id = PartitionId { topic: topic.id, index };
            // A topic that has been deleted meanwhile needs no state.
            if !saved.store(&self.driver.context, id, partition.leader_epoch, &rename).await
                && self.driver.context.shard.image().has_topic_id(&topic.id)
            {
                return Err(failed(format!(
                    "Cannot store the state of the queues of {}-{index}.",
                    topic.name
                )));
            }
        }
        let summary = format!(
            "AMQP queues: {}; groups with restored offsets: {}",
            self.queue_groups.len(),
            restored.len()
        );
        self.notes.insert(0, summary);
        if let Some((_, name)) = &self.driver.arguments.renamed {
            self.notes
                .push(format!("'{name}' lacks the retention limits of its original; delete it after use"));
        }
        self.publish_notes().await
    }

    /// Returns the limits that had waited for a group with these positions, each with its topic.
    fn limits_that_wait_for(&self, positions: &Positions) -> Vec<(String, Lift)> {
        let mut found = Vec::new();
        for (topic, partitions) in &positions.topics {
            let has_queues = positions.is_share_group
                || partitions.iter().any(|(_, _, metadata)| metadata.starts_with(POP_METADATA_PREFIX));
            let limits = self.waiting_limits.get(topic).into_iter().flatten();
            let limits = limits.filter(|lift| has_queues || **lift == LIFT_CONSUMED);
            found.extend(limits.map(|lift| (topic.clone(), *lift)));
        }
        found
    }

    /// Turns off retention limits of topics, and tells the user first of all.
    async fn lift_limits(&mut self, lifts: BTreeMap<String, BTreeSet<Lift>>) -> Result {
        let (mut commands, mut notes) = (Vec::new(), Vec::new());
        for (name, settings) in lifts {
            let pairs: Vec<_> = settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
            notes.push(format!(
                "topic '{name}' has {}, to keep the records of groups that were left; change that back after \
                 --offsets-of",
                pairs.join(" and ")
            ));
            commands.push(Decide::new(move |context| {
                let topic = context.image.topic(&name).filter(|topic| topic.config.is_restoring());
                let records = settings.iter().filter_map(|&(name, value)| {
                    let (name, value) = (name.to_owned(), Some(value.to_owned()));
                    Some(MetadataRecord::TopicConfig { topic: topic?.id.0, name, value })
                });
                Ok(Decision { records: records.collect(), response: () })
            }));
        }
        notes.append(&mut self.notes);
        self.notes = notes;
        self.driver.propose(commands).await.map(drop)
    }

    /// Moves the groups that the user has named to their offsets in the backup. The inner error is final.
    pub(super) async fn reset_groups(mut self) -> Result<Result> {
        let (mut groups, wanted) = (self.read_positions().await?.groups, &self.driver.arguments.offsets_of);
        if let Some(missing) = wanted.iter().find(|group| !groups.contains_key(*group)) {
            return Ok(Err(failed(format!(
                "No offsets were changed, because the backup has none of group '{missing:.255}' on the selected topics \
                 that exist."
            ))));
        }
        let mut outcome = Ok(());
        for group in wanted {
            let Some(positions) = groups.remove(group) else { continue };
            let count: usize = positions.topics.values().map(Vec::len).sum();
            if let Some(reason) = self.set_offsets(group, positions).await? {
                outcome = Err(failed(format!(
                    "The offsets of group '{group:.255}' are not restored, because {reason}."
                )));
                break;
            }
            self.notes.push(format!("offsets restored for group '{group:.100}': {count}"));
        }
        self.publish_notes().await?;
        Ok(outcome)
    }

    /// Returns a queue as this cluster gets it, unless it is left out.
    fn adapt(&mut self, queue: &QueueDefinition) -> Result<Option<QueueDefinition>> {
        let (image, arguments) = (self.driver.context.shard.image(), &self.driver.arguments);
        let Some((stored, topic)) = queue.stored.and_then(|it| Some((it, self.topics.get(&Uuid(it.topic))?)))
        else {
            return Ok(None);
        };
        if arguments.renamed.is_some() && !is_required(arguments, queue) {
            return Ok(None);
        }
        // The original may still exist, and each attempt must choose the same id.
        let id: [u8; 16] = std::array::from_fn(|index| stored.id[index] ^ topic.id.0[index]);
        let mut adapted = queue.clone();
        adapted.stored = Some(StoredQueue { id, topic: topic.id.0, ..stored });
        adapted.name = arguments.new_name.clone().unwrap_or(adapted.name);
        let existing =
            image.messaging().vhost(&queue.vhost).and_then(|it| it.queues.get(adapted.name.as_str()));
        if existing.is_some_and(|existing| existing.id != Uuid(id)) {
            let (name, vhost) = (&adapted.name, &queue.vhost);
            self.notes
                .push(format!("queue '{name}' in vhost '{vhost}' was left out, because its name is in use"));
            return Ok(None);
        }
        let mut table = Table::decode(&BASE64.decode(&queue.arguments).map_err(failed)?).map_err(failed)?;
        if !stored.owns_topic {
            table.set(SOURCE, topic.name.as_str());
        }
        if arguments.renamed.is_some() {
            table.set(RESTORED_COPY, true);
        }
        adapted.arguments = BASE64.encode(table.to_bytes());
        let [old, new] = [stored.id, id].map(|id| queue::QueueDefinition::group_of(Uuid(id)).to_string());
        self.queue_groups.insert(old, new);
        Ok(Some(adapted))
    }

    async fn read_positions(&self) -> Result<Saved> {
        let (mut saved, mut logs, mut ends) = (Saved::default(), Vec::new(), BTreeMap::new());
        for key in &self.plan.index.partitions {
            for stored in StoredPartition::read_page(self.source, key).await? {
                if stored.topic == OFFSETS_TOPIC || stored.topic == SHARE_TOPIC {
                    logs.push(stored);
                } else if self.topics.contains_key(&Uuid(stored.topic_id)) {
                    ends.insert((Uuid(stored.topic_id), stored.index), stored.end);
                }
            }
        }
        for log in &logs {
            if log.topic == OFFSETS_TOPIC {
                self.read_offsets(log, &ends, &mut saved).await?;
            } else {
                self.read_queues(log, &mut saved).await?;
            }
        }
        Ok(saved)
    }

    /// Reads one partition of `__consumer_offsets`. `ends` has the end offsets of the partitions that had records.
    async fn read_offsets(
        &self,
        log: &StoredPartition,
        ends: &BTreeMap<(Uuid, i32), i64>,
        saved: &mut Saved,
    ) -> Result {
        let mut offsets = BTreeMap::new();
        self.read_log(log, |batch| {
            // The offsets of a transaction are written again as plain records when it commits.
            if batch.header.attributes.is_transactional() {
                return;
            }
            for record in decode_batch(batch).0 {
                let Record::Offset(key, value) = record else { continue };
                match value.filter(|value| self.topics.contains_key(&value.topic_id)) {
                    Some(value) => offsets.insert(key, value),
                    None => offsets.remove(&key),
                };
            }
        })
        .await?;
        let is_reset = !self.driver.arguments.offsets_of.is_empty();
        for (key, value) in offsets {
            let end = ends.get(&(value.topic_id, key.partition)).copied().unwrap_or(0);
            // A POP queue follows only an offset that is not its own.
            let is_dropped = is_reset && value.metadata.starts_with(POP_METADATA_PREFIX);
            let metadata = if is_dropped { String::new() } else { value.metadata.to_string() };
            let position = (key.partition, value.offset.min(end), metadata);
            if let Some(positions) = self.add_position(saved, &key.group, value.topic_id, position) {
                positions.is_permanent |= value.expire_timestamp == PERMANENT;
            }
        }
        Ok(())
    }

    /// Reads one partition of `__share_group_state`.
    async fn read_queues(&self, log: &StoredPartition, saved: &mut Saved) -> Result {
        let mut replay = Replay::default();
        self.read_log(log, |batch| replay.apply(batch, |id| self.topics.contains_key(&id.topic))).await?;
        for (id, chain) in replay.into_chains() {
            let Some(topic) = self.topics.get(&id.topic) else { continue };
            let queues = SavedQueues::decode(chain).await.map_err(|cause| {
                failed(format!("Cannot read the state of the queues of {}-{}: {cause}", topic.name, id.index))
            })?;
            // POP queues are created again from the offsets of their groups.
            let is_shared =
                |name: &str| !name.starts_with(GROUP_PREFIX) && !name.starts_with(POP_QUEUE_PREFIX);
            for (group, offset) in queues.start_offsets().filter(|(name, _)| is_shared(name)) {
                if let Some(positions) =
                    self.add_position(saved, group, id.topic, (id.index, offset, String::new()))
                {
                    positions.is_share_group = true;
                }
            }
            saved.queues.push((Arc::clone(topic), id.index, queues));
        }
        Ok(())
    }

    fn add_position<'s>(
        &self,
        saved: &'s mut Saved,
        group: &str,
        topic: Uuid,
        position: (i32, i64, String),
    ) -> Option<&'s mut Positions> {
        let topic = self.topics.get(&topic).filter(|topic| topic.partition(position.0).is_some())?;
        let positions = saved.groups.entry(group.to_owned()).or_default();
        positions.topics.entry(topic.name.to_string()).or_default().push(position);
        Some(positions)
    }

    /// Passes the batches of a partition in the backup to `apply`, in order.
    async fn read_log(&self, log: &StoredPartition, mut apply: impl FnMut(&Batch)) -> Result {
        let mut next = log.start;
        for object in Manifest::load(self.source, &log.manifest).await?.entries(self.source).await? {
            let footer = self.source.read_footer(&object).await?;
            for blocks in footer.blocks.chunks(OBJECT_BYTES / READ_BYTES) {
                for batch in
                    self.source.read_blocks(&object.key, blocks).await?.into_iter().flat_map(Batches::new)
                {
                    let batch = batch.map_err(failed)?;
                    if batch.header.next_offset() > next {
                        next = batch.header.next_offset();
                        apply(&batch);
                    }
                    reactor::yield_if_needed().await;
                }
            }
        }
        Ok(())
    }

    /// Sends positions to the group's coordinator, and adds the group's settings if it does not exist. Returns the reason
    /// why the group keeps its own offsets, if it does.
    async fn set_offsets(&mut self, group: &str, mut positions: Positions) -> Result<Option<String>> {
        let (driver, context) = (self.driver, &self.driver.context);
        if context.shard.image().offsets_topic().is_none() {
            context.control.propose(vec![EnsureTopic(OFFSETS_TOPIC.into())], Mode::Apply).await?;
        }
        let image = context.shard.image();
        let coordinator = image.offsets_topic().and_then(|topic| {
            let index = partition_for(group, topic.partitions.len() as u32) as i32;
            Some((index, image.address_of(image.live_leader(topic.partition(index)?)?)))
        });
        let (partition, address) =
            coordinator.ok_or_else(|| failed(format!("Group '{group:.255}' has no coordinator.")))?;
        positions.original = driver.arguments.renamed.as_ref().map(|(old, _)| old.clone());
        let is_reset = !driver.arguments.offsets_of.is_empty();
        let mut settings = self.group_configs.remove(group);
        let mut has_other_settings = false;
        // The settings also apply to the group's other topics, where an old filter would discard records.
        if let Some(Definition::GroupConfig { configs, .. }) = &settings
            && (image.group_overrides(group).is_some()
                || driver.call(address, &HasGroup { group: group.to_owned(), partition }).await?)
        {
            has_other_settings = image.group_overrides(group) != Some(configs);
            settings = None;
        }
        // The settings come first, because a later attempt finds that the group exists. A reset cannot follow them, since
        // they may protect the group against it.
        self.add_settings(settings.take_if(|_| !is_reset)).await?;
        let request = SetOffsets {
            token: driver.operation.token,
            group: group.to_owned(),
            partition,
            is_reset,
            positions,
        };
        let reason = driver.call(address, &request).await?;
        if reason.is_none() {
            self.add_settings(settings).await?;
            self.notes.extend(has_other_settings.then(|| {
                format!(
                    "group '{group:.100}' keeps its current settings, which differ from those in the backup"
                )
            }));
        }
        Ok(reason)
    }

    async fn add_settings(&mut self, settings: Option<Definition>) -> Result {
        for outcome in self.driver.propose(settings.map(|it| import::command(it, Origin::Backup))).await? {
            if let Outcome::Rejected(reason) = outcome {
                self.notes.push(format!("settings were not restored: {reason:.500}"));
            }
        }
        Ok(())
    }

    /// Stores the notes with the operation.
    async fn publish_notes(mut self) -> Result {
        for note in &self.notes {
            info!(%note, "restoring queues and offsets");
        }
        if let Some(more @ 1..) = self.notes.len().checked_sub(NOTES_MAX) {
            self.notes.truncate(NOTES_MAX);
            self.notes.push(format!("the broker's log has {more} more notes"));
        }
        let arguments =
            to_json(&Arguments { notes: self.notes, ..self.driver.arguments.clone() }).to_string();
        self.driver.update_operation(move |running| running.arguments.clone_from(&arguments)).await
    }
}

/// Returns the limits of a topic in the backup that wait for its readers. A copy under another name has none, and the
/// topic of an AMQP queue is kept by that queue.
fn waiting_limits(arguments: &Arguments, topic: &TopicDefinition) -> Vec<Lift> {
    let configs = &topic.configs;
    if arguments.renamed.is_some()
        || topic.stored.is_some_and(|stored| stored.is_queue)
        || topic_config::is_in_memory(configs)
    {
        return Vec::new();
    }
    let has_default = !configs.contains_key(LIFT_AGE.0) && !arguments.configs.contains_key(LIFT_AGE.0);
    let is_consumed = configs.get(LIFT_CONSUMED.0).is_some_and(|it| it.trim().eq_ignore_ascii_case("true"));
    has_default.then_some(LIFT_AGE).into_iter().chain(is_consumed.then_some(LIFT_CONSUMED)).collect()
}

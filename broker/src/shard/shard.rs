//! A shard: its partitions, the last metadata image, and what crosses several partitions.

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use indexmap::IndexMap;
use reactor::BufferPool;
use reactor::sync::{Notify, Semaphore};
use storage::Store;
use storage::types::LeaderEpoch;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::types::Uuid;

use super::PartitionId;
use super::budgets::answer_turns::AnswerTurns;
use super::budgets::bulk::Places;
use super::budgets::large_changes::LargeChanges;
use super::budgets::log_pace::LogPace;
use super::budgets::long_checks::LongChecks;
use super::budgets::made_answers::MadeAnswers;
use super::budgets::memory::Memory;
use super::budgets::requests::RequestBudget;
use super::budgets::rests::Rests;
use super::partition::{Leadership, Partition, Role};
use super::refused_batches::RefusedBatches;
use crate::config::running::RunningSettings;
use crate::config::topic_config::TopicConfig;
use crate::ids::ShardId;
use crate::limits::{self, Budgets};
use crate::metadata::acls::Edition;
use crate::metadata::client_quotas::{Allowed, Quota};
use crate::metadata::image::{MetadataImage, Owner};
use crate::metadata::view::{AskedPartition, View};
use crate::metrics::Metrics;
use crate::session::Session;

/// Data plane of one core.
pub struct Shard {
    /// Which shard of the node.
    pub index: ShardId,
    /// Commit log and logs of this shard.
    pub store: Store,
    /// What this shard counts.
    pub metrics: Metrics,
    /// Memory that requests in flight may hold.
    pub request_budget: Rc<RequestBudget>,
    /// What else clients make the shard hold.
    pub memory: Memory,
    /// Memory for large frames.
    pub frames: Rc<BufferPool>,
    /// Which long check of a produced batch goes on; see [`super::validate`].
    pub long_checks: LongChecks,
    /// Who makes an answer that tells of very much.
    pub long_answers: AnswerTurns,
    /// Whose large request for a change of metadata is at work.
    pub large_changes: LargeChanges,
    /// Room for such answers, from when they are made until they are sent or counted as unread.
    pub made_answers: MadeAnswers,
    /// Large sends that may begin in this turn.
    pub bulk_sends: Rc<Places>,
    /// Room for records in memory that are being sent.
    pub held_records: Semaphore,
    /// Large receives that may.
    pub bulk_receives: Rc<Places>,
    /// Fetches that found too few records again when some had come, and rest before they look once more.
    pub rests: Rests,
    /// Lines about connections.
    pub log_pace: LogPace,
    /// Of idempotent producers, so that none behind them passes.
    pub refused_batches: RefusedBatches,
    image: RefCell<Arc<MetadataImage>>,
    image_changed: Notify,
    partitions: RefCell<IndexMap<PartitionId, Rc<Partition>>>,
}

/// Where a partition is and how its topic is configured.
pub struct Target {
    /// Topic id and index.
    pub id: PartitionId,
    /// Owner.
    pub shard: ShardId,
    /// Of the owner's leadership.
    pub leader_epoch: LeaderEpoch,
    /// Of the topic.
    pub config: Arc<TopicConfig>,
}

impl Shard {
    /// A shard over its store, with the image that the node started from and no partition yet. `frame_bytes_max` is
    /// `socket.request.max.bytes`.
    pub fn new(index: ShardId, store: Store, image: Arc<MetadataImage>, frame_bytes_max: u64) -> Shard {
        let budgets = &Budgets::default();
        Shard {
            index,
            metrics: Metrics::default(),
            request_budget: Rc::new(RequestBudget::new(budgets, frame_bytes_max)),
            memory: Memory::new(budgets),
            frames: BufferPool::new(
                limits::FRAME_BUFFER_BYTES,
                limits::FRAME_BUFFERS_BYTES_MAX,
                limits::FRAME_BUFFERS_READY,
            ),
            long_checks: LongChecks::new(
                store.long_unpacking(),
                [
                    budgets.light_produce_bytes.min(budgets.small_produce_bytes),
                    budgets.middle_produce_bytes,
                    budgets.large_bytes_beside(frame_bytes_max),
                ],
            ),
            long_answers: AnswerTurns::default(),
            large_changes: LargeChanges::default(),
            made_answers: MadeAnswers::default(),
            bulk_sends: Rc::default(),
            held_records: Semaphore::new(limits::HELD_RECORDS_BYTES_MAX.get()),
            bulk_receives: Rc::default(),
            rests: Rests::default(),
            log_pace: LogPace::default(),
            refused_batches: RefusedBatches::default(),
            image: RefCell::new(image),
            image_changed: Notify::new(),
            partitions: RefCell::default(),
            store,
        }
    }

    /// The last image that was applied.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// A look at it for a client, which does not touch the count that all shards share.
    pub fn with_view<T>(&self, session: &Session, look: impl FnOnce(View<'_>) -> T) -> T {
        look(self.image.borrow().seen_by(session))
    }

    /// That of its ACLs.
    pub fn acl_edition(&self) -> Edition {
        self.image.borrow().acls().edition()
    }

    /// Whether there is a topic of this id; without an id, one of this name.
    pub fn has_topic(&self, name: &str, id: &Uuid) -> bool {
        let image = self.image.borrow();
        if id.is_zero() { image.topic(name).is_some() } else { image.topic_by_id(id).is_some() }
    }

    /// Takes the next image.
    pub fn set_image(&self, image: Arc<MetadataImage>) {
        let before = self.image.replace(image);
        assert!(before.version() <= self.image.borrow().version(), "images come in order");
        self.image_changed.notify_all();
    }

    /// Waits for the image of this version, which another shard has already, or a later one.
    pub async fn image_since(&self, version: u64) {
        while self.image.borrow().version() < version {
            self.image_changed.notified().await;
        }
    }

    /// The broker's settings as they hold now, with what was changed while running.
    pub fn running(&self) -> Arc<RunningSettings> {
        self.image.borrow().running().clone()
    }

    /// The quota that holds for a client, if any.
    pub fn client_quota<'a>(
        &self,
        session: &'a Session,
        client_id: &'a str,
        quota: Quota,
    ) -> Option<Allowed<'a>> {
        self.image.borrow().client_quotas().of_client(session.principal.user()?, client_id, quota)
    }

    /// A partition of this shard.
    pub fn partition(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.partitions.borrow().get(&id).cloned()
    }

    /// How many partitions live here.
    pub fn partition_count(&self) -> usize {
        self.partitions.borrow().len()
    }

    /// All partitions of this shard, in one go: who serves clients goes from place to place.
    pub fn partitions(&self) -> Vec<Rc<Partition>> {
        self.partitions.borrow().values().cloned().collect()
    }

    /// One partition of this shard, by its place among them, which changes when others go: to go through them all in steps.
    pub fn partition_at(&self, place: usize) -> Option<Rc<Partition>> {
        self.partitions.borrow().get_index(place).map(|(_, partition)| partition.clone())
    }

    /// Gives up a partition. Whoever waits for its high watermark is refused.
    pub fn remove(&self, id: PartitionId) {
        let removed = self.partitions.borrow_mut().swap_remove(&id);
        if let Some(partition) = removed {
            partition.set_leadership(Leadership { role: Role::Left, ..partition.leadership() });
        }
    }

    /// Bytes of every partition of this shard.
    pub async fn log_sizes(&self) -> Vec<(PartitionId, u64)> {
        let mut sizes = Vec::with_capacity(self.partition_count());
        while let Some(partition) = self.partition_at(sizes.len()) {
            sizes.push((partition.id, partition.log.size_bytes()));
            reactor::give_way().await;
        }
        sizes
    }

    /// Partitions whose files have failed, with the file or the folder; not all where they are many.
    pub async fn failed_files(&self) -> Vec<(PartitionId, PathBuf)> {
        let (mut failed, mut next) = (Vec::new(), 0);
        while let Some(partition) =
            self.partition_at(next).filter(|_| failed.len() < limits::FAILED_FILES_REPORTED_MAX)
        {
            next += 1;
            failed.extend(partition.failed_file().map(|file| (partition.id, file)));
            reactor::give_way().await;
        }
        failed
    }

    /// Takes ownership of a partition.
    pub fn insert(&self, partition: Rc<Partition>) {
        let before = self.partitions.borrow_mut().insert(partition.id, partition);
        assert!(before.is_none(), "a shard has one replica of a partition");
    }

    /// Finds a partition in the image for a client that wants to do something with it.
    ///
    /// # Errors
    /// There is none, clients may not do that, or this node does not lead it.
    pub fn resolve(&self, session: &Session, wanted: AskedPartition<'_>) -> Result<Target, ErrorCode> {
        let image = self.image.borrow();
        let (topic, partition) =
            image.seen_by(session).find_partition(wanted).map_err(|denied| denied.code)?;
        let Owner::Shard(shard) = image.owner_of(partition) else {
            return Err(ErrorCode::NotLeaderOrFollower);
        };
        Ok(Target {
            id: PartitionId { topic: topic.id, index: wanted.index },
            shard,
            leader_epoch: partition.leader_epoch,
            config: topic.config.clone(),
        })
    }
}

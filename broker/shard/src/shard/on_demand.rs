//! Opens replicas when they are first used.
//!
//! An open replica takes more memory than all metadata of its topic. If it is empty and unreplicated, its state
//! follows from that metadata, so the shard need not open it before a request asks for it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::{Topic, TopicChange};
use broker_metadata::partition as described;
use wire::kafka::Uuid;

use super::Shard;
use crate::PartitionId;
use crate::partition::Partition;

/// A function that opens the only replica of a partition as its leader, and adds it to the shard.
pub type OpenReplica = fn(&Shard, &Topic, &described::Partition);

#[derive(Default)]
pub(super) struct OnDemand {
    open: Cell<Option<OpenReplica>>,
    /// The topics that have changed, or `None` for those that were deleted, since the shard's image. A replica that
    /// was opened from the image would miss these changes.
    pub(super) ahead_of_image: RefCell<BTreeMap<Uuid, Option<Arc<Topic>>>>,
}

/// Returns whether an empty replica of a partition has nothing to do until a request uses it.
pub fn can_open_on_demand(topic: &Topic, partition: &described::Partition) -> bool {
    partition.is_unreplicated()
        && partition.leader.is_some()
        && !topic.internal
        && !topic.config.is_restoring()
        && !topic.config.hides_records()
        && !topic.config.is_in_memory()
        && !topic.config.index_keys
        && !topic.config.remote_storage
}

impl Shard {
    /// Sets the function with which [`Self::partition`] opens replicas.
    pub fn open_on_demand_with(&self, open: OpenReplica) {
        self.on_demand.open.set(Some(open));
    }

    /// Announces a change of the next image. Call this before applying the change to the open replicas.
    pub fn begin_change(&self, change: &TopicChange) {
        self.begin_location_changes();
        let (before, after) = match change {
            TopicChange::Created(_) => return,
            TopicChange::Changed { before, after } => (before, Some(after)),
            TopicChange::Removed(before) => (before, None),
        };
        after.inspect(|after| self.keep_locations(before, after));
        // Skip fully replicated topics, of which a failover changes very many.
        let mut partitions = after.into_iter().chain([before]).flat_map(|topic| &topic.partitions);
        if partitions.any(described::Partition::is_unreplicated) {
            self.on_demand.ahead_of_image.borrow_mut().insert(before.id, after.cloned());
        }
    }

    /// Calls `query`, which must change nothing, with the result of [`Self::partition_or_source`]. A replica that is
    /// opened for this is closed again, so that listing the offsets of all topics leaves no memory in use.
    pub fn query_partition<T>(&self, id: PartitionId, query: impl FnOnce(&Partition) -> T) -> Option<T> {
        let open_before = self.partition_count();
        let (partition, _) = self.partition_or_source(id)?;
        let result = query(&partition);
        if self.partition_count() > open_before {
            self.remove(partition.id);
            // The log was just created, so it has no files to remove.
            drop(self.store.detach_log(partition.log.id()));
        }
        Some(result)
    }

    /// Returns the topic of a replica that belongs to this shard and is waiting for its first use.
    pub(super) fn topic_of_unopened(&self, id: PartitionId) -> Option<Arc<Topic>> {
        let (image, ahead) = (self.image.borrow(), self.on_demand.ahead_of_image.borrow());
        let topic = ahead.get(&id.topic).map_or_else(|| image.topic_by_id(&id.topic), Option::as_ref)?;
        let partition = topic.partition(id.index).filter(|partition| can_open_on_demand(topic, partition))?;
        let replica = self.held_replica(&image, partition)?;
        self.store.is_unused(replica.log).then(|| Arc::clone(topic))
    }

    #[cold]
    pub(super) fn open_on_demand(&self, id: PartitionId) -> Option<Rc<Partition>> {
        let topic = self.topic_of_unopened(id)?;
        self.on_demand.open.get()?(self, &topic, topic.partition(id.index)?);
        self.partition_if_open(id)
    }
}

//! The share runtimes of one shard: one for each `__share_group_state` partition that the shard leads.

use std::rc::Rc;

use broker_shard::partition::Partition;
use broker_shard::shard::Shard;
use reactor::resource::{FairSemaphore, PooledUsage};
use reactor::sync::Notify;

use super::runtime::ShareRuntime;
use crate::leaders::Leaders;

/// State shared by the share runtimes of a shard.
pub(super) struct Shared {
    pub(super) shard: Rc<Shard>,
    pub(super) used_bytes: Rc<PooledUsage>,
    pub(super) loaded: Notify,
}

/// The share runtimes of one shard, by partition index.
pub struct ShareRuntimes {
    shared: Rc<Shared>,
    /// The running coordinators.
    pub leaders: Leaders<ShareRuntime>,
    /// Lets one task of the shard at a time create the internal topic.
    pub topic_creation: Rc<FairSemaphore>,
}

impl ShareRuntimes {
    /// Creates an empty set of runtimes. They add their memory to `used_bytes`, and obey its limit.
    pub fn new(shard: Rc<Shard>, used_bytes: Rc<PooledUsage>) -> Self {
        let shared = Rc::new(Shared { shard, used_bytes, loaded: Notify::new() });
        Self { shared, leaders: Leaders::default(), topic_creation: FairSemaphore::new(1) }
    }

    /// Starts a runtime for `partition` unless one is running. `version` is the metadata version that made this
    /// shard the leader.
    pub fn start(&self, partition: &Rc<Partition>, version: u64) {
        let create = |log| ShareRuntime::new(log, Rc::clone(&self.shared));
        self.leaders.start(&self.shared.shard, partition, version, create);
    }

    /// Waits until a runtime has finished its load since the previous call returned.
    pub async fn wait_for_load(&self) {
        self.shared.loaded.notified().await;
    }
}

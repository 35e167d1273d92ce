//! The share runtimes of one shard: one for each `__share_group_state` partition that the shard leads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_shard::partition::Partition;
use broker_shard::shard::Shard;
use reactor::resource::FairSemaphore;
use reactor::sync::Notify;

use super::runtime::ShareRuntime;

/// State shared by the share runtimes of a shard.
pub(super) struct Shared {
    pub(super) shard: Rc<Shard>,
    pub(super) used_bytes: Rc<Cell<usize>>,
    pub(super) bytes_max: usize,
    pub(super) loaded: Notify,
}

/// The share runtimes of one shard, by partition index.
pub struct ShareRuntimes {
    shared: Rc<Shared>,
    runtimes: RefCell<BTreeMap<i32, Rc<ShareRuntime>>>,
    /// Lets one task of the shard at a time create the internal topic.
    pub topic_creation: Rc<FairSemaphore>,
}

impl ShareRuntimes {
    /// Creates an empty set of runtimes. They add their memory to `used_bytes`, whose limit is `bytes_max`.
    pub fn new(shard: Rc<Shard>, used_bytes: Rc<Cell<usize>>, bytes_max: usize) -> Self {
        let shared = Rc::new(Shared { shard, used_bytes, bytes_max, loaded: Notify::new() });
        Self { shared, runtimes: RefCell::default(), topic_creation: FairSemaphore::new(1) }
    }

    /// Starts a runtime for `partition` unless one is running. `version` is the metadata version that made this
    /// shard the leader.
    pub fn start(&self, partition: &Rc<Partition>, version: u64) {
        let start = || ShareRuntime::start(Rc::clone(partition), Rc::clone(&self.shared), version);
        self.runtimes.borrow_mut().entry(partition.id.index).or_insert_with(start);
    }

    /// Returns the runtime of a partition, if this shard leads it.
    pub fn get(&self, index: i32) -> Option<Rc<ShareRuntime>> {
        self.runtimes.borrow().get(&index).cloned()
    }

    /// Returns all runtimes.
    pub fn all(&self) -> Vec<Rc<ShareRuntime>> {
        self.runtimes.borrow().values().cloned().collect()
    }

    /// Waits until a runtime has finished its load since the previous call returned.
    pub async fn wait_for_load(&self) {
        self.shared.loaded.notified().await;
    }

    /// Stops the runtime of a partition, if there is one, after leadership loss.
    pub fn stop(&self, index: i32) {
        self.runtimes.borrow_mut().remove(&index).inspect(|runtime| runtime.log.stop());
    }

    /// Stops all runtimes when the shard shuts down.
    pub fn stop_all(&self) {
        self.runtimes.take().values().for_each(|runtime| runtime.log.stop());
    }
}

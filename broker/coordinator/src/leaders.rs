//! Runs a [`Coordinator`] for each partition of an internal topic that this shard leads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Partition, Role};
use broker_shard::shard::Shard;
use reactor::{Priority, SchedulingGroup};

use crate::log_runtime::{self, Coordinator, CoordinatorLog};

/// The coordinators of one topic on this shard, by partition index.
///
/// The owner either reports each change of leadership with [`Self::start`] and [`Self::stop`], or calls
/// [`Self::update`] after each metadata image.
pub struct Leaders<C>(RefCell<BTreeMap<i32, Rc<C>>>);

impl<C> Default for Leaders<C> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<C: Coordinator + 'static> Leaders<C> {
    /// Starts a coordinator for `partition` unless one is running. `version` is the metadata version that made this
    /// shard the leader.
    pub fn start(
        &self,
        shard: &Rc<Shard>,
        partition: &Rc<Partition>,
        version: u64,
        create: impl FnOnce(CoordinatorLog) -> Rc<C>,
    ) {
        self.0.borrow_mut().entry(partition.id.index).or_insert_with(|| {
            let coordinator = create(CoordinatorLog::new(Rc::clone(partition), Rc::clone(shard)));
            let task = log_runtime::run(Rc::clone(&coordinator), version);
            reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, C::TASK_NAME, task).detach();
            coordinator
        });
    }

    /// Stops the coordinators whose leader epoch has ended, and starts the missing ones for `topic`.
    pub fn update(&self, shard: &Rc<Shard>, topic: &str, create: impl Fn(CoordinatorLog) -> Rc<C>) {
        for (_, deposed) in
            self.0.borrow_mut().extract_if(.., |_, coordinator| !is_current(coordinator.log()))
        {
            deposed.log().stop();
        }
        let image = shard.image();
        let Some(topic) = image.topic(topic) else { return };
        for described in &topic.partitions {
            let leadership = Leadership { role: Role::Leader, epoch: described.leader_epoch };
            if let Some(partition) = shard.partition(PartitionId { topic: topic.id, index: described.index })
                && partition.leadership() == leadership
            {
                self.start(shard, &partition, image.version(), &create);
            }
        }
    }

    /// Returns the coordinator of a partition, if one is running.
    pub fn get(&self, index: i32) -> Option<Rc<C>> {
        self.0.borrow().get(&index).cloned()
    }

    /// Like [`Self::get`], but leaves out a coordinator that the next [`Self::update`] will stop.
    pub fn current(&self, index: i32) -> Option<Rc<C>> {
        self.get(index).filter(|coordinator| is_current(coordinator.log()))
    }

    /// Returns all running coordinators.
    pub fn all(&self) -> Vec<Rc<C>> {
        self.0.borrow().values().cloned().collect()
    }

    /// Stops the coordinator of a partition, if there is one, after leadership loss.
    pub fn stop(&self, index: i32) {
        self.0.borrow_mut().remove(&index).inspect(|coordinator| coordinator.log().stop());
    }

    /// Stops all coordinators when the shard shuts down.
    pub fn stop_all(&self) {
        self.0.take().values().for_each(|coordinator| coordinator.log().stop());
    }
}

fn is_current(log: &CoordinatorLog) -> bool {
    log.partition.leadership() == Leadership { role: Role::Leader, epoch: log.epoch }
}

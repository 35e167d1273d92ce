//! Runs a coordinator for each partition of an internal topic that this shard leads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_coordinator::log_runtime::{self, Coordinator, CoordinatorLog};
use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Role};

use crate::Mqtt;

/// The coordinators of one topic on this shard, by partition index.
pub(crate) struct Leaders<C>(RefCell<BTreeMap<i32, Rc<C>>>);

impl<C> Default for Leaders<C> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<C: Coordinator + 'static> Leaders<C> {
    /// Stops the coordinators whose leader epoch has ended, and starts the missing ones.
    pub(crate) fn update(&self, mqtt: &Mqtt, topic: &str, create: impl Fn(CoordinatorLog) -> Rc<C>) {
        let (shard, mut running) = (&mqtt.messaging.context.shard, self.0.borrow_mut());
        for (_, deposed) in running.extract_if(.., |_, coordinator| !is_current(coordinator.log())) {
            deposed.log().stop();
        }
        let image = shard.image();
        let Some(topic) = image.topic(topic) else { return };
        for described in &topic.partitions {
            let index = described.index;
            let leadership = Leadership { role: Role::Leader, epoch: described.leader_epoch };
            if !running.contains_key(&index)
                && let Some(partition) = shard.partition(PartitionId { topic: topic.id, index })
                && partition.leadership() == leadership
            {
                let coordinator = create(CoordinatorLog::new(partition, Rc::clone(shard)));
                running.insert(index, Rc::clone(&coordinator));
                crate::spawn("mqtt-coordinator", log_runtime::run(coordinator, image.version()));
            }
        }
    }

    /// Returns the coordinator of a partition, if this shard leads it.
    pub(crate) fn get(&self, index: i32) -> Option<Rc<C>> {
        self.0.borrow().get(&index).filter(|coordinator| is_current(coordinator.log())).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Rc<C>> {
        self.0.borrow().values().cloned().collect()
    }

    pub(crate) fn stop_all(&self) {
        self.0.take().values().for_each(|coordinator| coordinator.log().stop());
    }
}

fn is_current(log: &CoordinatorLog) -> bool {
    log.partition.leadership() == Leadership { role: Role::Leader, epoch: log.epoch }
}

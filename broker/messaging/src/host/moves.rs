//! Hands the queues of a partition over to another shard of this node.
//!
//! The hosts follow the metadata, and the consumers resume at the target as they do after a leader change. Only two
//! things would not survive that: a forward in flight would be repeated, and the MQTT fences are only in memory.

use std::rc::Rc;

use broker_shard::PartitionId;
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::registry;
use crate::Messaging;
use crate::limits::{MOVE_POLL_INTERVAL, MOVE_PREPARE_TIMEOUT};
use crate::publish::fences::FenceChange;
use crate::store::Store;
use crate::topology::QueuePart;

/// Keeps the queues of a partition from forwarding further messages, until it is dropped.
#[derive(Default)]
pub struct HeldForwards(Vec<Rc<dyn Store>>);

/// The MQTT fences that the source has known, for a partition with queues.
#[derive(Default)]
pub struct ReleasedFences(Vec<FenceChange>);

/// Holds back the dead letters, delayed messages and rule records of a partition's queues, and waits until their targets
/// have stored the messages in flight. Call this before the move is committed. Clients are served meanwhile.
///
/// Returns `None` if a queue is still loading or forwarding after one second. The call is cancel-safe.
pub async fn prepare(messaging: &Rc<Messaging>, id: PartitionId) -> Option<HeldForwards> {
    let mut held = HeldForwards::default();
    if is_injected(InjectedBug::MoveInterruptsForwarding) {
        return Some(held);
    }
    let finished = async {
        for part in parts_of(messaging, id) {
            if let Ok(host) = registry::host(messaging, part) {
                let store = host.loaded().await.ok()?;
                store.hold_forwards(true);
                held.0.push(store);
            }
            reactor::yield_if_needed().await;
        }
        while held.0.iter().any(|store| store.is_forwarding() && !store.is_closed()) {
            reactor::sleep(MOVE_POLL_INTERVAL).await;
        }
        Some(())
    };
    reactor::timeout(MOVE_PREPARE_TIMEOUT, finished).await.ok()??;
    Some(held)
}

/// Closes the hosts of a partition's queues that the metadata no longer assigns to this shard, and starts the newly
/// assigned hosts. Unlike the periodic scan, this has no delay.
pub fn update_hosts(messaging: &Rc<Messaging>, id: PartitionId) {
    for part in parts_of(messaging, id) {
        // An error means that the part belongs to another shard.
        let _ = registry::host(messaging, part);
    }
}

/// Returns the state that the target needs, once the partition rejects appends.
pub fn release(messaging: &Messaging, id: PartitionId) -> ReleasedFences {
    if parts_of(messaging, id).is_empty() {
        return ReleasedFences::default();
    }
    ReleasedFences(messaging.publishing.stamped.fences())
}

/// Starts the hosts of a partition that has arrived on this shard.
pub fn adopt(messaging: &Rc<Messaging>, id: PartitionId, released: &ReleasedFences) {
    messaging.publishing.stamped.add_fences(&released.0);
    update_hosts(messaging, id);
}

impl Drop for HeldForwards {
    fn drop(&mut self) {
        for store in &self.0 {
            store.hold_forwards(false);
        }
    }
}

fn parts_of(messaging: &Messaging, id: PartitionId) -> Vec<QueuePart> {
    let image = messaging.context.shard.image();
    let queues = image.messaging().queues_of_topic(&id.topic);
    queues.map(|queue| QueuePart { queue: queue.id.0, partition: id.index }).collect()
}

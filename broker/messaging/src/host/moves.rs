//! Hands the queues of a partition over to another shard of this node, or to the next leader in a planned change.
//!
//! The hosts follow the metadata, and the consumers resume at the next one. Forwards in flight are finished first, because
//! it would repeat them. Within a node, the MQTT fences and the [live state](super::suspension) of the hosts move too.

use std::rc::Rc;

use broker_ledger::Budget;
use broker_shard::PartitionId;
use futures_util::future::join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::queue::Host;
use super::registry;
use super::suspension::Pause;
use crate::Messaging;
use crate::limits::{HANDOVER_POLL_INTERVAL, HANDOVER_TIMEOUT, MOVE_PREPARE_TIMEOUT};
use crate::publish::fences::FenceChange;
use crate::store::Store;
use crate::topology::QueuePart;

/// Keeps the queues of a partition from forwarding further messages, until it is dropped.
#[derive(Default)]
pub struct HeldForwards(Vec<Rc<dyn Store>>);

/// Keeps the queues of a partition from delivering further messages, until it is dropped.
#[derive(Default)]
pub struct PausedHosts {
    _pauses: Vec<Pause>,
}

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
                held.add(host.loaded().await.ok()?);
            }
            reactor::yield_if_needed().await;
        }
        held.drain().await;
        Some(())
    };
    reactor::timeout(MOVE_PREPARE_TIMEOUT, finished).await.ok()??;
    Some(held)
}

/// Stops the deliveries of a partition's queues, and waits until those in flight have reached their gateways. Call this
/// directly before the move is committed.
///
/// Returns `None` if that takes more than one second. The call is cancel-safe.
pub async fn pause(messaging: &Messaging, id: PartitionId) -> Option<PausedHosts> {
    let mut hosts: Vec<_> =
        parts_of(messaging, id).into_iter().filter_map(|part| messaging.hosts.running(part)).collect();
    // The consumers of a stream only need their offsets. Delay queues and rules have none.
    hosts.retain(|host| {
        let queue = host.queue();
        !queue.is_delay_queue
            && queue.rule.is_none()
            && host.store().is_some_and(|it| it.recoverable().is_some())
    });
    let pauses =
        reactor::timeout(MOVE_PREPARE_TIMEOUT, join_all(hosts.iter().map(|host| host.pause()))).await;
    Some(PausedHosts { _pauses: pauses.ok()?.into_iter().collect::<Option<_>>()? })
}

/// Starts to prepare the queues of a partition for a planned leader change, so that its next leader repeats no forward.
/// Returns `None` if none of them forwards messages. The preparation takes a few seconds at most, and cannot fail.
pub fn prepare_handover(
    messaging: &Messaging,
    id: PartitionId,
) -> Option<impl Future<Output = HeldForwards> + use<>> {
    // A stopping shard has done this for all of its queues.
    if messaging.hosts.held_for_shutdown.borrow().is_some() {
        return None;
    }
    let held =
        HeldForwards::of(parts_of(messaging, id).iter().filter_map(|part| messaging.hosts.running(*part)));
    (!held.0.is_empty()).then_some(async move {
        held.finish().await;
        held
    })
}

/// Stops the forwards of this shard for good, and waits for a few seconds at most until their progress is committed.
pub(super) async fn stop_forwards(messaging: &Messaging) {
    let hold = || Rc::new(HeldForwards::of(messaging.hosts.all()));
    let held = Rc::clone(messaging.hosts.held_for_shutdown.borrow_mut().get_or_insert_with(hold));
    held.finish().await;
    // Temporary queues and `reject-publish-dlx` have dead letters of which only an outbox has a copy.
    let sent = async {
        while messaging.pool(Budget::MessagingUnconfirmed).used() > 0 {
            reactor::sleep(HANDOVER_POLL_INTERVAL).await;
        }
    };
    let _ = reactor::timeout(HANDOVER_TIMEOUT, sent).await;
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

impl HeldForwards {
    /// Holds the forwards of the loaded hosts that can have any.
    fn of(hosts: impl IntoIterator<Item = Rc<Host>>) -> Self {
        let mut held = Self::default();
        for host in hosts {
            let queue = host.queue();
            if let Some(store) = host.store()
                && (queue.is_delay_queue
                    || queue.rule.is_some()
                    || host.intents.has_had_unqueued.get()
                    || queue.settings.dead_letter_exchange.is_some())
            {
                held.add(store);
            }
        }
        held
    }

    fn add(&mut self, store: Rc<dyn Store>) {
        store.hold_forwards(true);
        self.0.push(store);
    }

    /// Waits until no message is in flight, and saves the progress. This is cancel-safe.
    async fn drain(&self) {
        for store in &self.0 {
            while store.is_forwarding() && !store.is_closed() {
                reactor::sleep(HANDOVER_POLL_INTERVAL).await;
            }
            store.save_forwarding();
            reactor::yield_if_needed().await;
        }
    }

    /// Commits the progress. A target that does not respond in time may receive its messages in flight again.
    async fn finish(&self) {
        if reactor::timeout(HANDOVER_TIMEOUT, self.drain()).await.is_err() {
            self.0.iter().for_each(|store| store.save_forwarding());
        }
        let _ = reactor::timeout(HANDOVER_TIMEOUT, join_all(self.0.iter().map(|store| store.commit()))).await;
    }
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

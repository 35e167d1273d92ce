//! Passes the records of one partition to the MQTT sessions, at least once and in order.
//!
//! Each *round* takes the next records, sends them, and acknowledges those before the first failure. The others return
//! to the queue, so the stored state is always a position, and a retry or a new leader repeats everything after it.
//!
//! The messages pass through no exchange, so they reach no queue and no other rule. Rules therefore cannot loop.

use std::cell::Cell;
use std::rc::Rc;

use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_metrics::discards::{Reason, Resource};
use reactor::resource::ClientKey;
use tracing::warn;
use wire::amqp::Table;

use super::{Wait, pause_reason};
use crate::limits::{
    BODY_BYTES_MAX, PUBLISH_BACKOFF_MAX, PUBLISH_BACKOFF_MIN, RULE_ROUND_BYTES_MAX, RULE_ROUND_MESSAGES_MAX,
};
use crate::publish::confirms::{ConfirmSink, Origin};
use crate::publish::fences::{Generation, Stamp};
use crate::publish::routing::Found;
use crate::publish::sender::{Destinations, Routes, Sender};
use crate::publish::{Fence, blocked_reason_in};
use crate::store::{HolderId, Settlement, Store, StoredMessage, TakeLimits};
use crate::topology::QueuePart;
use crate::{Message, Messaging, Topology};

/// The only holder of a rule's queue.
const HOLDER: HolderId = HolderId(u64::MAX);
/// The [`Stamp::home`] of all rules. No session partition has this index.
const HOME: i32 = -1;

struct Worker<'a> {
    messaging: &'a Rc<Messaging>,
    store: &'a dyn Store,
    queue: &'a QueueDefinition,
    part: QueuePart,
    wait: Rc<Wait>,
    /// The generation of the first round, which fences the earlier leaders of the partition.
    fence: Option<Generation>,
    /// The offset of the record that has failed last, and where. Its retries skip the coordinators that have it.
    failure: Option<(i64, Rc<Fence>)>,
    backoff: std::time::Duration,
}

/// Counts the messages that were stored before the first failure.
#[derive(Default)]
struct StoredPrefix {
    messages: Cell<u64>,
    has_failed: Cell<bool>,
}

/// Runs a rule on one partition until its store closes. This is cancel safe.
pub(crate) async fn run(
    messaging: &Rc<Messaging>,
    store: &dyn Store,
    queue: &QueueDefinition,
    partition: i32,
) {
    if store.add_holder(HOLDER, &Table::default()).await.is_err() {
        return;
    }
    let (part, wait) = (QueuePart { queue: queue.id.0, partition }, Rc::default());
    messaging.rules.waits.borrow_mut().insert(part, Rc::downgrade(&wait));
    let mut worker = Worker {
        messaging,
        store,
        queue,
        part,
        wait,
        fence: None,
        failure: None,
        backoff: PUBLISH_BACKOFF_MIN,
    };
    while !store.is_closed() {
        worker.send_until_failure().await;
        reactor::sleep(worker.backoff).await;
        worker.backoff = PUBLISH_BACKOFF_MAX.min(2 * worker.backoff);
    }
}

impl Worker<'_> {
    /// Runs rounds of growing size. The first has one message, so that a lasting failure repeats no others.
    async fn send_until_failure(&mut self) {
        let owner = self.messaging.context.shard.ledger.namespace_owner(&self.queue.vhost);
        let stored = Rc::new(StoredPrefix::default());
        let sender = Sender::new(self.messaging, &owner, Origin::Broker, stored.clone());
        sender.confirms.is_ordered.set(true);
        let mut limits =
            TakeLimits { messages_max: 1, bytes_max: RULE_ROUND_BYTES_MAX, client: ClientKey::UNKNOWN };
        while !self.store.is_closed() {
            let changed = self.store.changed();
            if !self.store.has_messages(HOLDER) {
                self.wait.set(None);
                changed.await;
                continue;
            }
            if self.is_paused() {
                self.wait.set(None);
                self.messaging.topology_changed().await;
                continue;
            }
            self.wait.update(|since| since.or_else(|| Some(reactor::now())));
            sender.ready().await;
            if self.lacks_space() {
                return;
            }
            let Ok(taken) = self.store.take(HOLDER, limits).await else { return };
            if !self.round(&sender, &stored, taken).await {
                // A retry is futile while the coordinator is full.
                sender.ready().await;
                return;
            }
            self.wait.set(None);
            self.backoff = PUBLISH_BACKOFF_MIN;
            limits.messages_max = RULE_ROUND_MESSAGES_MAX.min(2 * limits.messages_max);
            reactor::yield_now().await;
        }
    }

    /// Sends messages for as long as the sender has room, and settles all of them. Returns `false` after a failure.
    async fn round(&mut self, sender: &Sender, stored: &StoredPrefix, taken: Vec<StoredMessage>) -> bool {
        let records: Vec<_> = taken.iter().map(|it| (it.offset, defect_of(&it.message))).collect();
        let (stored_before, routes) = (stored.messages.get(), self.prepare(sender));
        for StoredMessage { offset, message, .. } in taken {
            let Some(routes) = routes.as_ref().filter(|_| sender.is_ready()) else { break };
            if let Some((_, failure)) = self.failure.take().filter(|(failed, _)| *failed == offset) {
                sender.confirms.mqtt_fence.get_or_init(|| Rc::new(failure.for_retry()));
            }
            // A skipped record keeps its place in the sequence, so that a retry does not count it again.
            let nowhere = Routes::default();
            sender.send(if defect_of(&message).is_none() { routes } else { &nowhere }, &message);
            reactor::yield_if_needed().await;
        }
        sender.confirms.flush().await;
        if self.store.is_closed() {
            return false;
        }
        let (finished, unfinished) = records.split_at((stored.messages.get() - stored_before) as usize);
        if stored.has_failed.get() {
            self.failure =
                unfinished.first().map(|(offset, _)| *offset).zip(sender.confirms.mqtt_fence.get().cloned());
        }
        for (records, settlement) in
            [(finished, Settlement::Acknowledge), (unfinished, Settlement::Undelivered)]
        {
            for run in records.chunk_by(|first, second| first.0 + 1 == second.0) {
                self.store.settle(HOLDER, run[0].0..run[0].0 + run.len() as i64, settlement);
            }
        }
        for &(offset, defect) in finished {
            match defect {
                Some(cause) => self.count_skipped(offset, cause),
                None => self.messaging.rules.sent_to_mqtt.add(1),
            }
        }
        routes.is_some() && !stored.has_failed.get()
    }

    /// Stamps the next round, and returns its routes. Returns `None` if the rule has paused or moved meanwhile.
    fn prepare(&mut self, sender: &Sender) -> Option<Routes> {
        let (context, topology) = (&self.messaging.context, self.messaging.topology());
        if topology.host_of(self.part)?.address != context.address()
            || self.store.is_closed()
            || self.is_paused()
        {
            return None;
        }
        if context.replica_manager.is_some()
            && let Some(owned_at) = generation_of(&topology)
        {
            let client =
                (u128::from_le_bytes(self.part.queue) as u64).wrapping_add(self.part.partition as u64);
            let fence = *self.fence.get_or_insert(owned_at);
            let stamp = Stamp { home: HOME, client, owned_at, fence, floor: Generation::default() };
            sender.confirms.stamp.set(Some(stamp));
        }
        let (vhost, found) =
            (topology.vhost(&self.queue.vhost)?, Found { reaches_mqtt: true, ..Found::default() });
        Some(Destinations::new(sender, &topology, vhost, &found, &mut Message::default()).into())
    }

    /// Returns whether the rule must wait for a disk or quota like any publisher. It must not if its own progress is what
    /// frees the space. The coordinators still stop it when they are full.
    fn lacks_space(&self) -> bool {
        let topology = self.messaging.topology();
        let topic = self.queue.topic().and_then(|id| topology.image.topic_by_id(&id));
        topic.is_some_and(|topic| !topic.config.retention_consumed)
            && blocked_reason_in(self.messaging, &self.queue.vhost).is_some()
    }

    fn is_paused(&self) -> bool {
        pause_reason(self.messaging, self.queue.id).is_some()
    }

    fn count_skipped(&self, offset: i64, cause: &str) {
        let (shard, vhost, partition) =
            (&self.messaging.context.shard, &self.queue.vhost, self.part.partition);
        shard.discards.count(Reason::RuleSkipped, Resource::queue(vhost, &self.queue.name), 1);
        if let Some(rule) = self.queue.rule.as_ref().filter(|_| shard.log_limiter.allows()) {
            warn!(?vhost, rule = rule.name, partition, offset, cause, "an MQTT rule skipped a record");
        }
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        let mut waits = self.messaging.rules.waits.borrow_mut();
        // The worker of the next leader epoch may have started already.
        if waits.get(&self.part).is_some_and(|wait| wait.ptr_eq(&Rc::downgrade(&self.wait))) {
            waits.remove(&self.part);
        }
    }
}

impl ConfirmSink for StoredPrefix {
    fn confirm(&self, last: u64, is_stored: bool) {
        self.has_failed.update(|has_failed| has_failed || !is_stored);
        if !self.has_failed.get() {
            self.messages.set(last);
        }
    }
}

/// Returns why a message can never be sent, if that is so.
fn defect_of(message: &Message) -> Option<&'static str> {
    if message.routing_key.is_empty() {
        return Some("its key or header is missing, or is not valid in an MQTT topic");
    }
    (message.body.len() > BODY_BYTES_MAX).then_some("its value is too large for MQTT")
}

/// Returns a generation that grows with every metadata change, and so orders the leaders of any partition. The image
/// version alone would not do: a restore or a metadata recovery can lower it, but they raise the leader epochs.
fn generation_of(topology: &Topology) -> Option<Generation> {
    let epoch = topology.image.topic(MQTT_SESSIONS_TOPIC)?.partitions.first()?.leader_epoch.0;
    Some(Generation { epoch, count: topology.image.version() })
}

//! Passes the records of one partition to the MQTT sessions, at least once and in order.
//!
//! The worker reads ahead of the queue's position, and *routes* the offset of each record to one *lane* for each
//! coordinator with subscribers. Each lane has a task that sends its records in *rounds*, and repeats them from the first
//! failure, so an unavailable or full coordinator delays no other. The position follows the slowest lane. While it waits,
//! a checkpoint keeps the next leader from repeating the records of the other lanes.
//!
//! The messages pass through no exchange, so they reach no queue and no other rule. Rules therefore cannot loop.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_metrics::discards::{Reason, Resource};
use broker_server::rpc::Message as _;
use broker_shard::PartitionId;
use futures_util::future::join;
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use reactor::{Priority, SchedulingGroup};
use tracing::warn;
use wire::amqp::Table;

use super::lanes::{Checkpoint, Lanes};
use super::{Wait, pause_reason};
use crate::limits::{
    BODY_BYTES_MAX, FORWARD_CHECKPOINT_INTERVAL, PUBLISH_BACKOFF_MAX, PUBLISH_BACKOFF_MIN,
    RULE_LANE_WAIT_MAX, RULE_ROUND_BYTES_MAX, RULE_ROUND_MESSAGES_MAX, STORE_RETRY_DELAY,
};
use crate::publish::blocked_reason_in;
use crate::publish::confirms::{ConfirmSink, Origin};
use crate::publish::fences::{Generation, Stamp};
use crate::publish::forwarder::Source;
use crate::publish::pace::Pace;
use crate::publish::routing::Found;
use crate::publish::sender::{Destinations, Routes, Sender};
use crate::store::{HolderId, Settlement, Store, StoreFuture, TakeLimits};
use crate::topology::QueuePart;
use crate::{Message, Messaging, Topology, mqtt};

/// The only holder of a rule's queue.
const HOLDER: HolderId = HolderId(u64::MAX);
/// The [`Stamp::home`] of all rules. No session partition has this index.
const HOME: i32 = -1;

/// A store whose messages can be read without taking them.
pub(crate) trait RuleSource: Store + Source {
    /// Returns the offsets from the position of the queue up to the last stable offset.
    fn unfinished(&self) -> Range<i64>;

    /// Returns the unexpired message at the start of `offsets`, if any, and the next offset that may have one, up to
    /// their end.
    fn read_first(&self, offsets: Range<i64>) -> StoreFuture<'_, (Option<Message>, i64)>;

    /// Returns the stored checkpoint, which is empty if there is none.
    fn checkpoint(&self) -> Vec<u8>;
}

struct Worker {
    messaging: Rc<Messaging>,
    store: Rc<dyn RuleSource>,
    queue: Arc<QueueDefinition>,
    part: QueuePart,
    /// The generation of the first round, which fences the earlier leaders of the partition.
    fence: Cell<Option<Generation>>,
    lanes: Rc<RefCell<Lanes>>,
    /// The pace of each coordinator's lane, which outlives the lane.
    paces: RefCell<BTreeMap<i32, Rc<Pace>>>,
    /// Notified when records have been routed, or a lane has advanced or ended.
    progress: Notify,
}

/// Reports the progress of a worker for as long as it exists.
struct Registration<'a> {
    worker: &'a Worker,
    wait: Rc<Wait>,
}

/// Counts the messages that were stored before the first failure.
#[derive(Default)]
struct StoredPrefix {
    messages: Cell<u64>,
    has_failed: Cell<bool>,
}

/// Runs a rule on one partition until its store closes. The caller must close the store if it cancels this.
pub(crate) async fn run(
    messaging: &Rc<Messaging>,
    store: Rc<dyn RuleSource>,
    queue: Arc<QueueDefinition>,
    partition: i32,
) {
    if store.add_holder(HOLDER, &Table::default()).await.is_err() {
        return;
    }
    let checkpoint = Checkpoint::from_archive(&store.checkpoint()).unwrap_or_default();
    let worker = Rc::new(Worker {
        messaging: Rc::clone(messaging),
        lanes: Rc::new(RefCell::new(Lanes::restore(checkpoint, &store.unfinished()))),
        paces: RefCell::default(),
        part: QueuePart { queue: queue.id.0, partition },
        store,
        queue,
        fence: Cell::new(None),
        progress: Notify::new(),
    });
    worker.store.forwarding().rule_lanes.get_or_init(|| Rc::clone(&worker.lanes));
    let registration = Registration { worker: &worker, wait: Rc::default() };
    messaging.rules.waits.borrow_mut().insert(worker.part, Rc::downgrade(&registration.wait));
    worker.lanes.borrow().coordinators().for_each(|coordinator| worker.start_lane(coordinator));
    join(worker.follow_lanes(&registration.wait), worker.route()).await;
}

impl Worker {
    /// Adds new records to the lanes. It keeps pace with the healthy lanes, so that they find the records in the cache.
    async fn route(self: &Rc<Self>) {
        while !self.store.is_closed() {
            if self.unrouted().is_empty() {
                self.store.changed().await;
                continue;
            }
            if self.route_some().await.is_none() {
                reactor::sleep(STORE_RETRY_DELAY).await;
            }
            self.progress.notify_all();
            let drained = async {
                while !self.lanes.borrow().are_all_lagging() {
                    self.progress.notified().await;
                }
            };
            if reactor::timeout(RULE_LANE_WAIT_MAX, drained).await.is_err() {
                self.lanes.borrow_mut().set_all_lagging();
            }
            reactor::yield_now().await;
        }
    }

    /// Routes up to one round of records. Returns `None` if the rule cannot run or read now.
    async fn route_some(self: &Rc<Self>) -> Option<()> {
        let mut bytes = 0;
        for _ in 0..RULE_ROUND_MESSAGES_MAX {
            let offsets = self.unrouted();
            if offsets.is_empty() || bytes >= RULE_ROUND_BYTES_MAX {
                break;
            }
            let (message, next) =
                self.store.read_first(offsets.clone()).await.ok().filter(|_| self.may_run())?;
            if let Some(message) = message {
                bytes += message.bytes();
                for coordinator in self.coordinators_of(&message) {
                    if self.lanes.borrow_mut().push(coordinator, offsets.start..next) {
                        self.start_lane(coordinator);
                    }
                }
            }
            self.lanes.borrow_mut().routed_end = next;
            reactor::yield_if_needed().await;
        }
        Some(())
    }

    fn unrouted(&self) -> Range<i64> {
        self.lanes.borrow().routed_end..self.store.unfinished().end
    }

    fn coordinators_of(&self, message: &Message) -> mqtt::Coordinators {
        let subscribers = mqtt::subscribers(&self.messaging).filter(|_| defect_of(message).is_none());
        subscribers.map(|it| it.coordinators_of(&self.queue.vhost, message)).unwrap_or_default()
    }

    /// Moves the position of the queue to the slowest lane, and saves checkpoints while it is behind.
    async fn follow_lanes(&self, wait: &Wait) {
        // The inherited checkpoint is replaced at once, because it may reach beyond a truncated log.
        let mut save_at = reactor::now();
        while !self.store.is_closed() {
            let (unfinished, position) = (self.store.unfinished(), self.lanes.borrow().position());
            if reactor::now() >= save_at {
                self.store.save_forwarding();
                save_at = reactor::now() + FORWARD_CHECKPOINT_INTERVAL;
            }
            if unfinished.is_empty() {
                wait.set(None);
                self.store.changed().await;
            } else if unfinished.start < position && self.finish(unfinished.start..position).await {
                wait.set(None);
                reactor::yield_if_needed().await;
            } else {
                wait.update(|since| (!self.is_paused()).then(|| since.unwrap_or_else(reactor::now)));
                let _ = reactor::timeout(FORWARD_CHECKPOINT_INTERVAL, self.progress.notified()).await;
            }
        }
    }

    /// Acknowledges and counts the first records within `offsets`. Returns whether the position has advanced.
    async fn finish(&self, offsets: Range<i64>) -> bool {
        let messages_max = (offsets.end - offsets.start).min(RULE_ROUND_MESSAGES_MAX.into()) as u32;
        let limits = TakeLimits { messages_max, bytes_max: RULE_ROUND_BYTES_MAX, client: ClientKey::UNKNOWN };
        for taken in self.store.take(HOLDER, limits).await.unwrap_or_default() {
            match defect_of(&taken.message) {
                _ if taken.offset >= offsets.end => {
                    self.store.settle(HOLDER, taken.offset..taken.offset + 1, Settlement::Undelivered);
                }
                Some(cause) => self.count_skipped(taken.offset, cause),
                None => self.messaging.rules.sent_to_mqtt.add(1),
            }
        }
        self.store.settle(HOLDER, offsets.clone(), Settlement::Acknowledge);
        self.store.unfinished().start > offsets.start
    }

    fn start_lane(self: &Rc<Self>, coordinator: i32) {
        let task = Rc::clone(self).run_lane(coordinator);
        reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "mqtt-rules", task).detach();
    }

    /// Runs rounds until a lane is empty. After a failure they start with one message, so that it repeats no others.
    async fn run_lane(self: Rc<Self>, coordinator: i32) {
        let owner = self.messaging.context.shard.ledger.namespace_owner(&self.queue.vhost);
        let (mut messages_max, mut backoff) = (RULE_ROUND_MESSAGES_MAX, PUBLISH_BACKOFF_MIN);
        let (pace, is_closed) =
            (Rc::clone(self.paces.borrow_mut().entry(coordinator).or_default()), || self.store.is_closed());
        while !is_closed() && !self.lanes.borrow_mut().end_if_empty(coordinator) {
            let stored = Rc::new(StoredPrefix::default());
            let sender = Sender::new(&self.messaging, &owner, Origin::Broker, stored.clone());
            sender.confirms.is_ordered.set(true);
            sender.confirms.mqtt_coordinator.set(Some(coordinator));
            pace.wait(&sender, &self.queue, Some(coordinator), is_closed).await;
            self.store.forwarding().released(is_closed).await;
            sender.ready().await;
            if self.round(coordinator, &sender, &stored, &pace, messages_max).await {
                (messages_max, backoff) =
                    (RULE_ROUND_MESSAGES_MAX.min(2 * messages_max), PUBLISH_BACKOFF_MIN);
            } else {
                reactor::sleep(backoff).await;
                (messages_max, backoff) = (1, PUBLISH_BACKOFF_MAX.min(2 * backoff));
            }
            // Only this sender knows whether the coordinator is full.
            sender.ready().await;
        }
        self.progress.notify_all();
    }

    /// Sends messages for as long as the sender has room, and advances the lane. Returns `false` after a failure.
    async fn round(
        &self,
        coordinator: i32,
        sender: &Sender,
        stored: &StoredPrefix,
        pace: &Pace,
        messages_max: u32,
    ) -> bool {
        let Some(routes) = self.prepare(sender) else { return false };
        let _in_flight = self.store.forwarding().begin_round();
        let next_offsets = |from| self.lanes.borrow().next(coordinator, from);
        let (mut sent, mut bytes, mut end) = (Vec::new(), 0, i64::MIN);
        while sent.len() < messages_max as usize
            && bytes < RULE_ROUND_BYTES_MAX
            && let Some(offsets) = next_offsets(end)
            && let Ok((message, next)) = self.store.read_first(offsets.clone()).await
            && sender.is_ready()
            && !self.store.forwarding().is_held()
        {
            if let Some(message) =
                message.filter(|message| self.coordinators_of(message).contains(&coordinator))
            {
                sender.send(&routes, &message);
                sent.push(offsets.start);
                bytes += message.bytes();
            }
            end = next;
            reactor::yield_if_needed().await;
        }
        pace.count(sent.len(), bytes);
        sender.confirms.flush().await;
        let first_failed = sent.get(stored.messages.get() as usize).copied();
        self.lanes.borrow_mut().advance(coordinator, first_failed.unwrap_or(end));
        self.progress.notify_all();
        first_failed.is_none() && end > i64::MIN
    }

    /// Returns whether this shard has current metadata, by which the rule may publish from here.
    fn may_run(&self) -> bool {
        let context = &self.messaging.context;
        context.replica_manager.as_ref().is_none_or(|replicas| replicas.has_routing_lease())
            && self
                .messaging
                .topology()
                .host_of(self.part)
                .is_some_and(|host| host.address == context.address())
            && !self.store.is_closed()
            && !self.is_paused()
            && !self.lacks_space()
    }

    /// Stamps the next round, and returns its routes. Returns `None` if the rule cannot publish now.
    fn prepare(&self, sender: &Sender) -> Option<Routes> {
        let (context, topology) = (&self.messaging.context, self.messaging.topology());
        if !self.may_run() {
            return None;
        }
        if context.replica_manager.is_some()
            && let Some(owned_at) = generation_of(&topology)
        {
            let client =
                (u128::from_le_bytes(self.part.queue) as u64).wrapping_add(self.part.partition as u64);
            let fence = self.fence.get().unwrap_or(owned_at);
            self.fence.set(Some(fence));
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
            && blocked_reason_in(&self.messaging, &self.queue.vhost).is_some()
            && !self.has_expired_records()
    }

    /// Returns whether retention would delete records that the rule has not finished.
    fn has_expired_records(&self) -> bool {
        let id = self.queue.topic().map(|topic| PartitionId { topic, index: self.part.partition });
        id.and_then(|id| self.messaging.context.shard.partition(id)).is_some_and(|partition| {
            let log = &partition.log;
            let expired_end = log.retention_start(log.age_clock().now_for_records(), log.retention_limit());
            expired_end.is_some_and(|end| end.0 > self.store.unfinished().start)
        })
    }

    fn is_paused(&self) -> bool {
        pause_reason(&self.messaging, self.queue.id).is_some()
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

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut waits = self.worker.messaging.rules.waits.borrow_mut();
        // The worker of the next leader epoch may have started already.
        if waits.get(&self.worker.part).is_some_and(|wait| wait.ptr_eq(&Rc::downgrade(&self.wait))) {
            waits.remove(&self.worker.part);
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

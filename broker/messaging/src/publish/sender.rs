//! Copies a message to its destinations, and applies backpressure.
//!
//! A sender waits while its own unconfirmed messages exceed a limit. If it adds to an outbox or a shard that is
//! congested, it also waits for the result of that message. An unavailable queue thus stops the senders that use it
//! after one message each, and others continue.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use broker_ledger::{Budget, Owner, Pool};
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_metrics::discards::{Reason, Resource};
use bytes::Bytes;
use smallvec::SmallVec;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{Str, Uuid};

use super::batch::{self, Entry, SharedMessage};
use super::confirms::{ConfirmSink, Confirms, Origin};
use super::outbox::{Outbox, Target};
use super::pending_copy::PendingCopy;
use super::receiver;
use super::routing::{BCC, Found};
use crate::limits::{
    BATCH_BYTES_MAX, COPY_OVERHEAD_BYTES, EAGER_COPIES_BYTES_MAX, OUTBOX_CONGESTED_DIVISOR,
    PENDING_COPY_OVERHEAD_BYTES, ROUTING_LEASE_POLL_INTERVAL, SHARD_CONGESTED_DIVISOR,
    STICKY_PARTITION_BYTES,
};
use crate::stats::ExchangeCounters;
use crate::temporary::reply;
use crate::{Message, Messaging, Topology, mqtt};

/// The destinations of one message.
#[derive(Clone, Default)]
pub struct Routes(Option<Rc<Destinations>>);

/// The contents of [`Routes`].
#[derive(Clone, Default)]
pub(super) struct Destinations {
    pub(super) queues: SmallVec<[(Arc<QueueDefinition>, Placement); 1]>,
    /// The virtual host, if the routing key is a direct reply-to address.
    pub(super) reply_vhost: Option<Str>,
    /// The virtual host, if its MQTT subscribers receive a copy.
    pub(super) mqtt_vhost: Option<Str>,
    /// The properties before `BCC` was removed. A delay queue stores these, because its messages are routed again.
    pub(super) properties_with_bcc: Option<Bytes>,
    /// The size of the largest batch that the commit log accepts, assuming that hosts are configured like this node.
    pub(super) append_bytes_max: usize,
    pub(super) is_routable: bool,
    pub(super) counters: Option<Rc<ExchangeCounters>>,
    /// The queues that a will reaches only through a paused forward.
    pub(super) behind_pause: BTreeSet<Uuid>,
}

/// The way in which the outbox for a message is chosen.
#[derive(Clone)]
pub(super) enum Placement {
    Fixed(Rc<Outbox>),
    /// By the partition of a topic that `x-source` names.
    Partitioned {
        topic: Uuid,
        partitions: usize,
        /// The topic's `max.message.bytes`.
        batch_bytes_max: usize,
        /// The key that a rule gives to the record.
        key: Option<Bytes>,
    },
}

/// Sends a sequence of messages.
pub(super) struct Sender {
    pub(super) messaging: Rc<Messaging>,
    pub(super) confirms: Rc<Confirms>,
    /// Whether the messages come from an MQTT client.
    pub(super) is_mqtt: bool,
    owner: Owner,
    /// The shard's memory for unconfirmed messages.
    pool: Pool,
    /// The bytes sent so far, from a random start. It selects the partition of messages without a group.
    position: Cell<u64>,
    /// The last block that a message for MQTT subscribers has met.
    mqtt_block: RefCell<Weak<mqtt::Block>>,
}

impl Routes {
    /// Checks that a message fits into every destination. Otherwise the others would receive each of its retries.
    ///
    /// # Errors
    /// Fails with `PRECONDITION_FAILED`, and names the destination and its limit.
    pub fn check_size(&self, message: &Message) -> Result<(), Exception> {
        let Some(destinations) = &self.0 else { return Ok(()) };
        // Apart from their priority, the records of a message are the same in all ordinary queues.
        let mut has_checked_queue = false;
        for (queue, placement) in &destinations.queues {
            let is_ordinary =
                matches!((placement, queue.storage), (Placement::Fixed(_), QueueStorage::Topic(_)));
            if !(is_ordinary && std::mem::replace(&mut has_checked_queue, true)) {
                destinations.check_size(queue, placement, message)?;
            }
        }
        Ok(())
    }

    /// Removes the destinations for which a message is too large and, if `skips_full`, the ones that would block it. Counts
    /// their copies as discarded. This is for a publisher that never learns of a failure, and so would not repeat it.
    #[must_use]
    pub fn without_failing(&self, messaging: &Messaging, message: &Message, skips_full: bool) -> Self {
        let Some(all) = &self.0 else { return Self(None) };
        self.without(messaging, |queue, placement| {
            all.check_size(queue, placement, message).is_err()
                || (skips_full && receiver::is_blocking(messaging, queue))
        })
    }

    /// Removes some destinations, and counts their copies as discarded.
    pub(super) fn without(
        &self,
        messaging: &Messaging,
        is_removed: impl Fn(&QueueDefinition, &Placement) -> bool,
    ) -> Self {
        let Some(mut rest) = self.0.as_deref().cloned() else { return Self(None) };
        rest.queues.retain(|(queue, placement)| {
            let fails = is_removed(queue, placement);
            if fails {
                count_not_stored(messaging, queue);
            }
            !fails
        });
        rest.into()
    }

    /// Returns the routes to temporary queues, and the IDs of the other queues with the partitions of a message's key.
    /// A temporary queue behind a paused forward is among the latter.
    pub(super) fn split_durable(&self, message: &Message) -> (Self, Vec<(Uuid, u32)>) {
        let Some(mut rest) = self.0.as_deref().cloned() else { return (Self(None), Vec::new()) };
        let mut durable = Vec::new();
        for (queue, placement) in std::mem::take(&mut rest.queues) {
            if matches!(queue.storage, QueueStorage::Temporary { .. })
                && !rest.behind_pause.contains(&queue.id)
            {
                rest.queues.push((queue, placement));
            } else if let Placement::Partitioned { partitions, .. } = placement {
                let partition =
                    placement.keyed(message).as_ref().unwrap_or(message).partition_of_group(partitions);
                durable.push((queue.id, partition.unwrap_or(0) as u32));
            } else {
                durable.push((queue.id, 0));
            }
        }
        if let Some(counters) = &rest.counters {
            counters.published_out.update(|count| count + durable.len() as u64);
        }
        (rest.into(), durable)
    }

    /// Counts an unroutable message that its client gets back.
    pub fn count_return(&self) {
        if let Some(counters) = self.exchange_counters() {
            counters.returned.update(|count| count + 1);
        }
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &Arc<QueueDefinition>> {
        self.0.iter().flat_map(|destinations| &destinations.queues).map(|(queue, _)| queue)
    }

    pub(super) fn destinations(&self) -> Option<&Destinations> {
        self.0.as_deref()
    }

    /// Returns whether a destination may keep the message in a log.
    pub(super) fn needs_space(&self) -> bool {
        self.queues().any(|queue| queue.topic().is_some())
            || self.destinations().is_some_and(|it| it.mqtt_vhost.is_some())
    }

    /// Counts a message in the statistics of its exchange.
    pub(crate) fn count_published(&self) {
        if let Some((destinations, counters)) = self.destinations().zip(self.exchange_counters()) {
            counters.published_in.update(|count| count + 1);
            counters.published_out.update(|count| count + destinations.queues.len() as u64);
        }
    }

    pub(super) fn exchange_counters(&self) -> Option<&ExchangeCounters> {
        self.0.as_ref()?.counters.as_deref()
    }

    /// Returns whether the message goes nowhere, not even to a delay queue or to MQTT subscribers.
    pub fn drops_message(&self) -> bool {
        self.is_empty() && self.0.as_ref().is_none_or(|to| to.queues.is_empty() && to.mqtt_vhost.is_none())
    }

    /// Returns whether the message is unroutable, so that a mandatory one is returned. It must still be sent: a delayed
    /// message may become routable before it is due.
    pub fn is_empty(&self) -> bool {
        !self.0.as_ref().is_some_and(|destinations| destinations.is_routable)
    }
}

impl std::fmt::Debug for Routes {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.queues().map(|queue| &queue.name)).finish()
    }
}

impl From<Destinations> for Routes {
    fn from(destinations: Destinations) -> Self {
        Self(Some(Rc::new(destinations)))
    }
}

impl Destinations {
    pub(super) fn has_any(&self) -> bool {
        !self.queues.is_empty() || self.reply_vhost.is_some() || self.mqtt_vhost.is_some()
    }

    fn check_size(
        &self,
        queue: &QueueDefinition,
        placement: &Placement,
        message: &Message,
    ) -> Result<(), Exception> {
        let (bytes_max, setting) = match *placement {
            Placement::Partitioned { batch_bytes_max, .. } if batch_bytes_max < self.append_bytes_max => {
                (batch_bytes_max, "max.message.bytes")
            }
            Placement::Fixed(_) if matches!(queue.storage, QueueStorage::Temporary { .. }) => return Ok(()),
            _ => (self.append_bytes_max, "commit.log.bytes"),
        };
        let keyed = placement.keyed(message);
        let Some(bytes) = batch::excessive_size(keyed.as_ref().unwrap_or(message), queue, bytes_max) else {
            return Ok(());
        };
        let reason = format!(
            "the message needs {bytes} bytes in '{}', where {setting} allows {bytes_max}",
            queue.name
        );
        Err(ReplyCode::PreconditionFailed.because(reason))
    }

    /// Finds the outboxes for the result of routing, and removes `BCC` from the message.
    pub(super) fn new(
        sender: &Sender,
        topology: &Topology,
        vhost: &Vhost,
        found: &Found<'_>,
        message: &mut Message,
    ) -> Self {
        let messaging = &sender.messaging;
        let mut topics = BTreeSet::new();
        let mut place =
            |queue: &QueueDefinition| match queue.storage {
                // All queues on a topic receive the one copy.
                QueueStorage::Source(id) => {
                    let topic = topology.image.topic_by_id(&id).filter(|_| topics.insert(id))?;
                    let batch_bytes_max = topic.config.max_message_bytes as usize;
                    Some(Placement::Partitioned {
                        topic: id,
                        partitions: topic.partitions.len().max(1),
                        batch_bytes_max,
                        key: queue.rule.as_ref().and_then(|rule| {
                            let name = wire_mqtt::topic::from_routing_key(&message.routing_key)?;
                            Some(Bytes::copy_from_slice(rule.key_for(&name)?.as_bytes()))
                        }),
                    })
                }
                QueueStorage::Topic(_) | QueueStorage::Temporary { .. } => Some(Placement::Fixed(
                    Outbox::of(messaging, Target::Queue(queue.id), message, sender.is_mqtt),
                )),
            };
        // Rules come first, so that the one copy for a topic has their key.
        let targets = found.rules.iter().chain(found.queues.values());
        let queues: SmallVec<_> =
            targets.filter_map(|queue| Some((Arc::clone(queue), place(queue)?))).collect();
        let properties_with_bcc = message.properties().header(BCC).map(|_| message.properties.clone());
        if properties_with_bcc.is_some() {
            message.edit_headers(|headers| headers.0.retain(|(name, _)| name != BCC));
        }
        let image = &topology.image;
        let has_mqtt = found.reaches_mqtt && image.topic(MQTT_SESSIONS_TOPIC).is_some();
        Self {
            mqtt_vhost: has_mqtt.then(|| vhost.name.clone()),
            is_routable: found.has_reply_address || !queues.is_empty(),
            queues,
            reply_vhost: found.has_reply_address.then(|| vhost.name.clone()),
            properties_with_bcc,
            append_bytes_max: messaging.context.shard.store.append_bytes_max(),
            counters: None,
            behind_pause: BTreeSet::new(),
        }
    }
}

/// Counts a copy that a queue misses without its publisher's knowledge.
pub(super) fn count_not_stored(messaging: &Messaging, queue: &QueueDefinition) {
    messaging.context.shard.discards.count(Reason::NotStored, Resource::queue(&queue.vhost, &queue.name), 1);
}

impl Placement {
    /// Returns the copy of a message that a rule stores, or `None` for any other destination.
    fn keyed(&self, message: &Message) -> Option<Message> {
        if let Self::Partitioned { key: Some(key), .. } = self { Some(message.with_group(key)) } else { None }
    }
}

impl Sender {
    pub(super) fn new(
        messaging: &Rc<Messaging>,
        owner: &Owner,
        origin: Origin,
        sink: Rc<dyn ConfirmSink>,
    ) -> Self {
        let pool = messaging.pool(Budget::MessagingUnconfirmed).clone();
        Self {
            messaging: Rc::clone(messaging),
            confirms: Confirms::new(origin, sink, pool.empty_charge(owner)),
            is_mqtt: false,
            owner: owner.clone(),
            pool,
            position: Cell::new(reactor::random_u64()),
            mqtt_block: RefCell::default(),
        }
    }

    /// Gives a message the next number, and adds it to the outbox of each destination.
    pub(super) fn send(&self, routes: &Routes, message: &Message) {
        let Some(destinations) = &routes.0 else {
            self.confirms.add(0);
            return;
        };
        let copies = destinations.queues.len();
        routes.count_published();
        let mqtt = destinations
            .mqtt_vhost
            .as_ref()
            .and_then(|vhost| Some((vhost, mqtt::subscribers(&self.messaging)?)))
            .filter(|(vhost, subscribers)| {
                mqtt::accepts_size(&self.messaging, &**subscribers, vhost, message)
            });
        let reply = destinations.reply_vhost.as_ref();
        let number =
            self.confirms.add(copies as u32 + u32::from(mqtt.is_some()) + u32::from(reply.is_some()));
        let pending_copy =
            || PendingCopy::new(&self.confirms, number, PENDING_COPY_OVERHEAD_BYTES + message.bytes());
        if let Some(vhost) = reply {
            self.pause_if_congested(number, reply::send(&self.messaging, vhost, message, pending_copy()));
        }
        if let Some((vhost, service)) = mqtt {
            let copy = pending_copy();
            self.pause_if_congested(number, 0);
            if let Some(block) = Rc::clone(&service).block_for(vhost, message, &copy) {
                self.mqtt_block.replace(Rc::downgrade(&block));
            }
            service.publish(vhost, message, copy);
        }
        let (timestamp_ms, shared) = (reactor::wall_clock_ms(), OnceCell::new());
        let is_wide = copies > 1 && copies * message.bytes() > EAGER_COPIES_BYTES_MAX;
        for (queue, placement) in &destinations.queues {
            let edited = self.edited_copy(queue, placement, destinations, message);
            let shared = (is_wide && edited.is_none())
                .then(|| shared.get_or_init(|| SharedMessage::new(message, timestamp_ms)));
            let message = edited.as_ref().unwrap_or(message);
            let entry = Entry {
                message,
                shared,
                queue,
                timestamp_ms,
                client: self.owner.client(),
                confirms: &self.confirms,
                number,
                charged_bytes: COPY_OVERHEAD_BYTES + message.bytes() / shared.map_or(1, |_| copies),
            };
            self.push(placement, &entry);
        }
        self.advance_position(message);
    }

    /// Returns the copy of a message for a rule or a delay queue, if that differs from the message.
    pub(super) fn edited_copy(
        &self,
        queue: &QueueDefinition,
        placement: &Placement,
        destinations: &Destinations,
        message: &Message,
    ) -> Option<Message> {
        let with_bcc = destinations.properties_with_bcc.as_ref().filter(|_| queue.is_delay_queue);
        let with_bcc =
            with_bcc.map(|properties| Message { properties: properties.clone(), ..message.clone() });
        placement.keyed(message).inspect(|_| self.messaging.rules.sent_to_kafka.add(1)).or(with_bcc)
    }

    /// Returns the place to which the copy of a message for a queue is appended.
    pub(super) fn target_of(
        &self,
        queue: &QueueDefinition,
        placement: &Placement,
        message: &Message,
    ) -> Target {
        let Placement::Partitioned { topic, partitions, .. } = *placement else {
            return Target::Queue(queue.id);
        };
        Target::Source(
            topic,
            self.partition_of(placement.keyed(message).as_ref().unwrap_or(message), partitions),
        )
    }

    pub(super) fn advance_position(&self, message: &Message) {
        self.position
            .update(|position| position.wrapping_add((COPY_OVERHEAD_BYTES + message.bytes()) as u64));
    }

    fn partition_of(&self, message: &Message, partitions: usize) -> i32 {
        let sticky = || (self.position.get() / STICKY_PARTITION_BYTES) as usize % partitions;
        message.partition_of_group(partitions).unwrap_or_else(sticky) as i32
    }

    pub(super) fn is_ready(&self) -> bool {
        self.confirms.has_room()
            && self.shard_has_room()
            && self.may_route()
            && self.mqtt_block.borrow().strong_count() == 0
    }

    /// Returns whether this shard is known to have the current queues and bindings.
    pub(super) fn may_route(&self) -> bool {
        self.messaging.context.replica_manager.as_ref().is_none_or(|replicas| replicas.has_routing_lease())
    }

    pub(super) fn shard_has_room(&self) -> bool {
        self.pool.has_room() || self.flowing_bytes() < self.pool.limit()
    }

    /// Returns the memory of the shard's unconfirmed messages, without that of stalled outboxes. Those can take this
    /// budget and the messages that were being received when they stalled. Any excess counts again.
    fn flowing_bytes(&self) -> usize {
        let stalled_bytes = self.messaging.publishing.outboxes.stalled_bytes.get();
        if stalled_bytes == 0 {
            return self.pool.used();
        }
        let bytes_max = self.pool.limit() + self.messaging.pool(Budget::MessagingContent).limit();
        self.pool.used().saturating_sub(stalled_bytes.min(bytes_max))
    }

    /// Waits until the session coordinators to which this sender has sent messages have room for more.
    pub(super) async fn mqtt_unblocked(&self) {
        while self.mqtt_block.borrow().strong_count() > 0 {
            reactor::sleep(ROUTING_LEASE_POLL_INTERVAL).await;
        }
    }

    /// Waits until [`Self::is_ready`].
    pub(super) async fn ready(&self) {
        while !self.is_ready() {
            if !self.confirms.has_room() {
                self.confirms.progress.notified().await;
            } else if !self.shard_has_room() {
                // An outbox that stalls also makes room.
                let _ = reactor::timeout(ROUTING_LEASE_POLL_INTERVAL, self.pool.wait_for_room()).await;
            } else {
                reactor::sleep(ROUTING_LEASE_POLL_INTERVAL).await;
            }
        }
    }

    fn push(&self, placement: &Placement, entry: &Entry<'_>) {
        let outbox_bytes = match *placement {
            Placement::Fixed(ref outbox) => outbox.push(&self.messaging, entry, BATCH_BYTES_MAX),
            Placement::Partitioned { topic, partitions, batch_bytes_max, .. } => {
                let partition = self.partition_of(entry.message, partitions);
                let outbox = Outbox::of(
                    &self.messaging,
                    Target::Source(topic, partition),
                    entry.message,
                    self.is_mqtt,
                );
                outbox.push(&self.messaging, entry, batch_bytes_max.min(BATCH_BYTES_MAX))
            }
        };
        self.pause_if_congested(entry.number, outbox_bytes);
    }

    /// Makes the sender wait for the result of a message if its shard, or the outbox that it went to, is congested.
    fn pause_if_congested(&self, number: u64, outbox_bytes: usize) {
        let limit = self.pool.limit();
        if outbox_bytes > limit / OUTBOX_CONGESTED_DIVISOR
            || self.flowing_bytes() > limit / SHARD_CONGESTED_DIVISOR
        {
            self.confirms.pause_until_reported(number);
        }
    }
}

//! Tells publishers to wait while a coordinator has no room for backlogs.
//!
//! A coordinator cannot hold a publication itself, because the acknowledgements that free its space arrive through the
//! same channel. It stores the publication and replies that it is full. The gateway then *blocks* the publishes of that
//! virtual host to that partition, until the coordinator has room again. A full storage quota blocks them as well.
//!
//! Messages that need no storage pass: all at QoS 0, and those whose topics no session of the partition would queue.
//! The gateway learns these topics with its probes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Budget, Charge, Owner};
use broker_messaging::mqtt::{Block, EXCHANGE};
use broker_messaging::publish::{self, blocked_reason_for, blocked_reason_in};
use bytes::Bytes;
use wire::kafka::Str;

use super::session::Session;
use crate::limits::{
    BATCH_BYTES, ITEM_BYTES, PARKED_BYTES_MAX, PARKED_POOL_DIVISOR, PROBED_TOPICS_MAX, PUBLISHING_BYTES_MAX,
    REPROBED_TOPICS_MAX, ROOM_PROBE_INTERVAL,
};
use crate::protocol::{CommandBatch, PartitionSet, Reply, Request, Response, RoomQuery};
use crate::types::topic_hash;
use crate::{Mqtt, Publication, Qos, SessionError, mapping};

/// The reason why a publish must wait.
#[derive(Debug)]
pub enum Obstacle {
    /// A disk, a storage quota or the index of backlogs is full. Consumers can end this by acknowledging messages.
    Space(Str),
    /// Earlier publications occupy the memory, or an earlier will goes first. This ends without the help of clients.
    Memory,
}

/// The blocked partitions of a shard, by virtual host.
#[derive(Default)]
pub(super) struct Blocks(RefCell<BTreeMap<String, BTreeMap<i32, Blocked>>>);

/// A partition that has no room for the backlogs of a virtual host.
struct Blocked {
    /// The topics whose publishers wait, because the coordinator would store their messages or has yet to be asked.
    waiting: BTreeMap<String, Rc<Block>>,
    waiting_bytes: usize,
    /// The block of the topics that do not fit into `waiting`.
    others: Rc<Block>,
    /// The topics in `waiting` that no probe has asked about.
    new: Vec<String>,
    /// The topic after which the next probe continues to ask again.
    asked_last: String,
    /// The topics whose messages the coordinator would not store, by [`topic_hash`].
    passing: BTreeSet<u64>,
}

/// The memory of a publish that waits at its connection.
pub struct ParkedCharge {
    mqtt: Rc<Mqtt>,
    memory: Charge,
}

impl Mqtt {
    /// Blocks the partitions that a coordinator's replies report as full. A publication that was stored has succeeded.
    pub(super) fn block_where_full(
        self: &Rc<Self>,
        sender: i32,
        batch: &CommandBatch,
        replies: &mut [(u64, Reply)],
    ) {
        for (number, reply) in replies {
            let partition = match *reply {
                Reply::StoredButFull(partition) => {
                    *reply = Reply::Done;
                    partition
                }
                // If another limit caused the failure, the first probe ends the block.
                Reply::Assigned { is_full: true, .. } | Reply::Failed(SessionError::QuotaExceeded) => sender,
                _ => continue,
            };
            if let Some(publication) = batch.publication(*number) {
                self.with_blocked(&publication.origin.vhost, partition, |blocked| {
                    blocked.passing.remove(&publication.topic_hash());
                });
            }
        }
    }

    /// Returns whether any message of a virtual host may have to wait for space. This is cheap.
    pub(super) fn may_block(&self, vhost: &str) -> bool {
        self.gateway.blocks.0.borrow().contains_key(vhost) || publish::may_block(&self.messaging, vhost)
    }

    /// Returns the block for which a message at QoS 1 or 2 to these coordinators must wait, if there is one.
    pub(super) fn block_of(
        self: &Rc<Self>,
        vhost: &str,
        topic: &str,
        receivers: PartitionSet,
    ) -> Option<Rc<Block>> {
        let is_full = blocked_reason_in(&self.messaging, vhost).is_some();
        let blocked = receivers.iter().filter(|partition| is_full || self.is_blocked(vhost, *partition));
        // All partitions are asked about a new topic at once.
        let blocks = blocked
            .filter_map(|partition| self.with_blocked(vhost, partition, |it| it.block_for(vhost, topic)));
        blocks.last()
    }

    fn is_blocked(&self, vhost: &str, partition: i32) -> bool {
        self.gateway.blocks.0.borrow().get(vhost).is_some_and(|blocked| blocked.contains_key(&partition))
    }

    /// Blocks the publishes of a virtual host to a partition, until there is room or its coordinator stops responding.
    fn with_blocked<T>(
        self: &Rc<Self>,
        vhost: &str,
        partition: i32,
        action: impl FnOnce(&mut Blocked) -> T,
    ) -> T {
        let mut blocks = self.gateway.blocks.0.borrow_mut();
        action(blocks.entry(vhost.to_owned()).or_default().entry(partition).or_insert_with(|| {
            crate::spawn("mqtt-blocked", Rc::clone(self).probe_room(vhost.to_owned(), partition));
            Blocked::new()
        }))
    }

    async fn probe_room(self: Rc<Self>, vhost: String, partition: i32) {
        loop {
            let topics = self.with_blocked(&vhost, partition, Blocked::next_topics);
            let query = Arc::new(RoomQuery { vhost: vhost.clone(), topics });
            let response = self.call_coordinator(partition, || Request::HasRoom(Arc::clone(&query))).await;
            let Some(Response::HasRoom(report)) = response else { break };
            if report.has_room && blocked_reason_in(&self.messaging, &vhost).is_none() {
                break;
            }
            self.with_blocked(&vhost, partition, |blocked| {
                for (topic, _) in
                    query.topics.iter().zip(report.are_stored).filter(|(_, is_stored)| !is_stored)
                {
                    blocked.let_pass(&vhost, topic);
                }
            });
            reactor::sleep(ROOM_PROBE_INTERVAL).await;
        }
        let mut blocks = self.gateway.blocks.0.borrow_mut();
        let blocked = blocks.entry(vhost.clone()).or_default();
        blocked.remove(&partition);
        if blocked.is_empty() {
            blocks.remove(&vhost);
        }
    }
}

impl Blocked {
    fn new() -> Self {
        Self {
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            others: Rc::new(Block),
            new: Vec::new(),
            asked_last: String::new(),
            passing: BTreeSet::new(),
        }
    }

    fn block_for(&mut self, vhost: &str, topic: &str) -> Option<Rc<Block>> {
        if self.passing.contains(&topic_hash(vhost, topic)) {
            return None;
        }
        if !self.waiting.contains_key(topic) && self.waiting_bytes < BATCH_BYTES {
            self.waiting.insert(topic.to_owned(), Rc::new(Block));
            self.waiting_bytes += ITEM_BYTES + topic.len();
            self.new.push(topic.to_owned());
        }
        Some(Rc::clone(self.waiting.get(topic).unwrap_or(&self.others)))
    }

    /// Returns the topics for the next probe: the new ones, and some others, whose subscribers may have changed.
    fn next_topics(&mut self) -> Vec<String> {
        let later = self.waiting.range::<str, _>((Excluded(self.asked_last.as_str()), Unbounded));
        let mut topics: Vec<_> = later.take(REPROBED_TOPICS_MAX).map(|(topic, _)| topic.clone()).collect();
        self.asked_last = topics.get(REPROBED_TOPICS_MAX - 1).cloned().unwrap_or_default();
        topics.append(&mut self.new);
        topics
    }

    fn let_pass(&mut self, vhost: &str, topic: &str) {
        if self.waiting.remove(topic).is_some() {
            self.waiting_bytes -= ITEM_BYTES + topic.len();
        }
        if self.passing.len() >= PROBED_TOPICS_MAX {
            self.passing.clear();
        }
        self.passing.insert(topic_hash(vhost, topic));
    }
}

impl Session {
    /// Returns why a publication must wait, apart from [`Self::is_ready`]. Nothing announces the end of an obstacle, so
    /// the caller must ask again. A publication at QoS 0 never waits for space.
    pub fn obstacle(&self, publication: &Publication) -> Option<Obstacle> {
        let (connection, mqtt) = (&self.connection, &self.connection.mqtt);
        let (vhost, topic) = (&publication.origin.vhost, &publication.topic);
        if publication.qos > Qos::AtMostOnce
            && mqtt.may_block(vhost)
            && let Some(reason) = self.lack_of_space(publication)
        {
            return Some(Obstacle::Space(reason));
        }
        let home = Some(connection.channel.partition);
        // Publications for a stalled coordinator, and those behind them, must leave memory for all others.
        let pool = mqtt.messaging.pool(Budget::MqttPublishing);
        let may_stall = || {
            !connection.pipeline.borrow().is_empty()
                || mqtt.stalled().intersects(mqtt.targets(vhost, topic).receivers(home))
        };
        ((pool.used() > pool.limit() / 2 && may_stall()) || connection.waits_for_will(publication))
            .then_some(Obstacle::Memory)
    }

    /// Returns why a destination that must store a publication at QoS 1 or 2 cannot do so now.
    fn lack_of_space(&self, publication: &Publication) -> Option<Str> {
        let (mqtt, home) = (&self.connection.mqtt, self.connection.channel.partition);
        let (vhost, topic) = (&publication.origin.vhost, &publication.topic);
        let is_relayed = self.connection.pipeline.borrow().is_relayed(publication);
        let reason = blocked_reason_in(&mqtt.messaging, vhost);
        let is_blocked = (reason.is_some() && (publication.retain || is_relayed))
            || (is_relayed && mqtt.is_blocked(vhost, home))
            || mqtt.block_of(vhost, topic, mqtt.targets(vhost, topic).receivers(Some(home))).is_some();
        if is_blocked {
            return reason.or(Some(Str::from_static("there is no room for the backlogs of its subscribers")));
        }
        let (exchange, key) =
            (Bytes::from_static(EXCHANGE.as_bytes()), mapping::to_message(publication).routing_key);
        blocked_reason_for(&mqtt.messaging, vhost, &exchange, &key)
    }

    /// Returns whether the client has deliveries to acknowledge.
    pub fn awaits_acknowledgement(&self) -> bool {
        self.connection.inbox.borrow().has_in_flight()
    }

    /// Charges a publication that must wait to `owner`, unless the shard or the connection, which has `parked_bytes`,
    /// is at its limit. A client whose acknowledgements may be behind its publishes has higher limits.
    pub fn charge_parked(
        &self,
        publication: &Publication,
        parked_bytes: usize,
        owner: &Owner,
    ) -> Option<ParkedCharge> {
        let (mqtt, bytes) = (&self.connection.mqtt, publication.bytes());
        let pool = mqtt.messaging.pool(Budget::MqttPublishing);
        let part = pool.limit() / PARKED_POOL_DIVISOR;
        let (own_max, shard_max) = if self.awaits_acknowledgement() {
            (PUBLISHING_BYTES_MAX, part)
        } else {
            (PARKED_BYTES_MAX, part / 2)
        };
        let total = mqtt.gateway.parked_bytes.get() + bytes;
        (parked_bytes < own_max && total <= shard_max).then(|| {
            mqtt.gateway.parked_bytes.set(total);
            ParkedCharge { mqtt: Rc::clone(mqtt), memory: pool.force_charge(owner, bytes) }
        })
    }
}

impl ParkedCharge {
    /// Returns the charged bytes.
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }
}

impl Drop for ParkedCharge {
    fn drop(&mut self) {
        self.mqtt.gateway.parked_bytes.update(|bytes| bytes - self.memory.bytes());
    }
}

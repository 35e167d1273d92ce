//! Tells publishers to wait while a coordinator has no room for backlogs (decision 0102).
//!
//! A coordinator cannot hold a publication itself, because the acknowledgements that free its space arrive through the
//! same channel. It stores the publication and replies that it is full. The gateway then *blocks* the publishes of that
//! virtual host to that partition, until the coordinator has room again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_ledger::{Budget, Charge, Owner};
use broker_messaging::mqtt::Block;
use broker_messaging::publish::blocked_reason_in;
use wire::kafka::Str;

use super::session::Session;
use crate::limits::{PARKED_BYTES_MAX, PARKED_POOL_DIVISOR, PUBLISHING_BYTES_MAX, ROOM_PROBE_INTERVAL};
use crate::protocol::{CommandBatch, Reply, Request, Response};
use crate::{Mqtt, Publication, SessionError};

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
pub(super) struct Blocks(RefCell<BTreeMap<String, BTreeMap<i32, Rc<Block>>>>);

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
                self.block(&publication.origin.vhost, partition);
            }
        }
    }

    /// Blocks the publishes of a virtual host to a partition, until its coordinator has room or stops responding.
    fn block(self: &Rc<Self>, vhost: &str, partition: i32) {
        let mut blocks = self.gateway.blocks.0.borrow_mut();
        if !blocks.get(vhost).is_some_and(|blocked| blocked.contains_key(&partition)) {
            blocks.entry(vhost.to_owned()).or_default().insert(partition, Rc::new(Block));
            crate::spawn("mqtt-blocked", Rc::clone(self).probe_room(vhost.to_owned(), partition));
        }
    }

    pub(super) fn has_blocks(&self, vhost: &str) -> bool {
        self.gateway.blocks.0.borrow().contains_key(vhost)
    }

    pub(super) fn block_at(&self, vhost: &str, partition: i32) -> Option<Rc<Block>> {
        self.gateway.blocks.0.borrow().get(vhost)?.get(&partition).cloned()
    }

    /// Returns the block of a partition that may have subscribers of a topic, if there is one.
    pub(super) fn block_of(&self, vhost: &str, topic: &str, home: Option<i32>) -> Option<Rc<Block>> {
        let blocks = self.gateway.blocks.0.borrow();
        let blocked = blocks.get(vhost)?;
        self.targets(vhost, topic)
            .receivers(home)
            .iter()
            .find_map(|partition| blocked.get(&partition).cloned())
    }

    async fn probe_room(self: Rc<Self>, vhost: String, partition: i32) {
        let request = || Request::HasRoom(vhost.as_str().into());
        while let Some(Response::HasRoom(false)) = self.call_coordinator(partition, request).await {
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

impl Session {
    /// Returns why a publication must wait, apart from [`Self::is_ready`]. Nothing announces the end of an obstacle, so
    /// the caller must ask again.
    pub fn obstacle(&self, publication: &Publication) -> Option<Obstacle> {
        let (connection, mqtt) = (&self.connection, &self.connection.mqtt);
        let (vhost, topic) = (&publication.origin.vhost, &publication.topic);
        if let Some(reason) = blocked_reason_in(&mqtt.messaging, vhost) {
            return Some(Obstacle::Space(reason));
        }
        let is_home_blocked = |blocked: &BTreeMap<_, _>| {
            connection.pipeline.borrow().is_relayed(publication)
                && blocked.contains_key(&connection.channel.partition)
        };
        let home = Some(connection.channel.partition);
        if mqtt.block_of(vhost, topic, home).is_some()
            || mqtt.gateway.blocks.0.borrow().get(vhost).is_some_and(is_home_blocked)
        {
            return Some(Obstacle::Space(Str::from_static(
                "there is no room for the backlogs of its subscribers",
            )));
        }
        // Publications for a stalled coordinator, and those behind them, must leave memory for all others.
        let pool = mqtt.messaging.pool(Budget::MqttPublishing);
        let may_stall = || {
            !connection.pipeline.borrow().is_empty()
                || mqtt.stalled().intersects(mqtt.targets(vhost, topic).receivers(home))
        };
        ((pool.used() > pool.limit() / 2 && may_stall()) || connection.waits_for_will(publication))
            .then_some(Obstacle::Memory)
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

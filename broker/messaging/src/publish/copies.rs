//! Sends a message to each of its durable destinations separately, for a caller that stores and repeats the copies
//! because no client would: an MQTT will.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::rc::Rc;

use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::Uuid;

use super::confirms::{ConfirmSink, Origin, Outcome};
use super::fences::Stamp;
use super::routing::{Found, Router};
use super::sender::{Destinations, Routes, Sender};
use crate::{Message, Messaging, mqtt};

/// A durable queue, a rule to Kafka, or a temporary queue behind a paused forward. The layout is part of the data format.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyTarget {
    /// The ID of the queue.
    pub queue: [u8; 16],
    /// The partition that the key of the message selects, or 0. It distinguishes targets that fail independently.
    pub partition: u32,
}

/// The result of one attempt to store a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyResult {
    Stored,
    /// The target is paused, full or unavailable. It may have stored the copy.
    Failed,
    /// The target never accepts this message with this stamp.
    Invalid,
    /// The target no longer exists.
    Deleted,
}

pub(super) struct NoSink;

impl ConfirmSink for NoSink {
    fn confirm(&self, _last: u64, _is_stored: bool) {}
}

/// Returns the routes of a message to temporary queues, and its other targets.
pub fn split(routes: &Routes, message: &Message) -> (Routes, Vec<CopyTarget>) {
    let (temporary, durable) = routes.split_durable(message);
    (
        temporary,
        durable.into_iter().map(|(queue, partition)| CopyTarget { queue: queue.0, partition }).collect(),
    )
}

/// Makes one attempt to store an authorized message of an MQTT client. `shorten` is applied to the message once a rule
/// has derived its key from the complete routing key.
pub async fn send(
    messaging: &Rc<Messaging>,
    vhost: &str,
    target: CopyTarget,
    mut message: Message,
    shorten: fn(&mut Message),
    stamp: Stamp,
) -> CopyResult {
    let owner = messaging.context.shard.ledger.namespace_owner(vhost);
    let mut sender = Sender::new(messaging, &owner, Origin::Client, Rc::new(NoSink));
    sender.is_mqtt = true;
    sender.confirms.ignores_temporary_queues.set(true);
    sender.confirms.stamp.set(Some(stamp));
    sender.ready().await;
    let routes = {
        let (topology, id) = (messaging.topology(), Uuid(target.queue));
        let Some((vhost, queue)) = topology.vhost(vhost).zip(topology.queue_by_id(&id)) else {
            return CopyResult::Deleted;
        };
        let is_behind_pause = || {
            let router = Router::new(&topology, vhost, &message);
            let found = vhost.exchanges.get(mqtt::EXCHANGE).map(|it| router.route(it)).unwrap_or_default();
            found.paused.is_some() && !found.queues.contains_key(&id)
        };
        if topology.check_rule(queue).is_err() || (queue.rule.is_none() && is_behind_pause()) {
            return CopyResult::Failed;
        }
        let found = Found { queues: [(id, queue)].into(), ..Found::default() };
        Routes::from(Destinations::new(&sender, &topology, vhost, &found, &mut message))
    };
    shorten(&mut message);
    sender.send(&routes, &message);
    sender.confirms.flush().await;
    match sender.confirms.first_failure.get() {
        None => CopyResult::Stored,
        Some(Outcome::Invalid) => CopyResult::Invalid,
        Some(_) => CopyResult::Failed,
    }
}

//! Connects this layer to the MQTT sessions, which are implemented above it.
//!
//! MQTT subscriptions are not bindings. Once a cluster has had an MQTT client, every message that passes [`EXCHANGE`]
//! has one more copy, which the session coordinators match against their subscriptions.

use std::rc::Rc;

use broker_metrics::discards::{Reason, Resource};
use futures_util::future::LocalBoxFuture;
use smallvec::SmallVec;

use crate::limits::BODY_BYTES_MAX;
pub use crate::publish::{Fence, PendingCopy};
use crate::{Message, Messaging, changes};

/// The exchange that MQTT clients publish to and subscribe to.
pub const EXCHANGE: &str = "amq.topic";

/// Exists for as long as a session coordinator has no room for more messages of a virtual host.
pub struct Block;

/// Identifies the source of forwarded messages: a rule, a queue with dead letters, or a delayed exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardId(pub u64);

/// Stands for whichever coordinator assigns a message to shared subscriptions. No partition has this index.
pub const ASSIGNER: i32 = -1;

/// Partition indexes of `__mqtt_sessions`, or [`ASSIGNER`].
pub type Coordinators = SmallVec<[i32; 16]>;

/// The MQTT subscribers of the cluster, as one shard reaches them.
pub trait Subscribers: 'static {
    /// Returns the coordinators that may have subscribers of a message.
    fn coordinators_of(&self, vhost: &str, message: &Message) -> Coordinators;

    /// Returns the block that applies to a message, if any. Its sender must keep only a weak reference, and send nothing
    /// more until the block is gone.
    fn block_for(self: Rc<Self>, vhost: &str, message: &Message, copy: &PendingCopy) -> Option<Rc<Block>>;

    /// Returns whether a session that keeps acknowledging is far behind with the messages of a forward. This asks one
    /// coordinator, or all of them for `None` and for [`ASSIGNER`]. One that does not respond has no such session.
    fn are_behind(
        self: Rc<Self>,
        forward: ForwardId,
        coordinator: Option<i32>,
    ) -> LocalBoxFuture<'static, bool>;

    /// Sends a message of another protocol to the subscribers in a virtual host, in the order of the calls.
    fn publish(self: Rc<Self>, vhost: &str, message: &Message, copy: PendingCopy);
}

/// Sets the subscribers of a shard. The reference is weak, because their state owns the [`Messaging`].
pub fn register(messaging: &Messaging, subscribers: &Rc<impl Subscribers>) {
    let subscribers = Rc::downgrade(subscribers);
    messaging.mqtt_subscribers.get_or_init(|| subscribers);
}

/// Waits until all live nodes have this shard's metadata, so that they route to a sessions topic that it contains.
pub async fn wait_for_routing(messaging: &Rc<Messaging>) {
    changes::barrier(messaging).await;
}

/// Returns the number of copies from this shard that queues and topics have refused because of their stamps.
pub fn fenced_messages(messaging: &Messaging) -> u64 {
    messaging.publishing.fenced_messages.get()
}

/// Returns whether a message is small enough for MQTT. A larger one reaches only queues, and counts as discarded if it
/// may have subscribers.
pub(crate) fn accepts_size(
    messaging: &Messaging,
    subscribers: &dyn Subscribers,
    vhost: &str,
    message: &Message,
) -> bool {
    let fits = message.body.len() <= BODY_BYTES_MAX;
    if !fits && !subscribers.coordinators_of(vhost, message).is_empty() {
        messaging.context.shard.discards.count(
            Reason::ForwardRefused,
            Resource::exchange(vhost, EXCHANGE),
            1,
        );
    }
    fits
}

pub(crate) fn subscribers(messaging: &Messaging) -> Option<Rc<dyn Subscribers>> {
    messaging.mqtt_subscribers.get()?.upgrade()
}

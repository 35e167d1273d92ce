//! Connects this layer to the MQTT sessions, which are implemented above it (decision 0071).
//!
//! MQTT subscriptions are not bindings. Once a cluster has had an MQTT client, every message that passes [`EXCHANGE`]
//! has one more copy, which the session coordinators match against their subscriptions.

use std::rc::Rc;

use broker_server::rpc::Service;
use broker_shard::rpc::{ShardRequest, ShardResponse};
use bytes::Bytes;
use smallvec::SmallVec;

pub use crate::publish::{Fence, PendingCopy};
use crate::service::{MessagingService, Request, Response};
use crate::{Message, Messaging, changes};

/// The exchange that MQTT clients publish to and subscribe to.
pub const EXCHANGE: &str = "amq.topic";

/// Exists for as long as a session coordinator has no room for more messages of a virtual host.
pub struct Block;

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
    fn block_for(&self, vhost: &str, message: &Message, copy: &PendingCopy) -> Option<Rc<Block>>;

    /// Sends a message of another protocol to the subscribers in a virtual host, in the order of the calls.
    fn publish(self: Rc<Self>, vhost: &str, message: &Message, copy: PendingCopy);
}

/// Sets the MQTT state of a shard and its RPC service. The reference is weak, because that state owns the
/// [`Messaging`].
pub fn register<S: Service>(messaging: &Messaging, state: &Rc<impl Subscribers>) {
    messaging.mqtt.register::<S>(state);
    let state = Rc::downgrade(state);
    messaging.mqtt_subscribers.get_or_init(|| state);
}

/// Returns the registered state, unless the shard has stopped.
pub fn get<T: Subscribers>(messaging: &Messaging) -> Option<Rc<T>> {
    messaging.mqtt.get()
}

/// Wraps the archive of an MQTT request for another node. It travels inside a request of this layer.
pub fn encode_request(archive: Bytes) -> Option<ShardRequest> {
    MessagingService::encode(Request::Mqtt(archive))
}

/// Returns the archive of the MQTT response that another node has sent, if any.
pub fn decode_response(response: ShardResponse) -> Option<Bytes> {
    if let Response::Mqtt(archive) = MessagingService::decode(response)? { archive } else { None }
}

/// Waits until all live nodes have this shard's metadata, so that they route to a sessions topic that it contains.
pub async fn wait_for_routing(messaging: &Rc<Messaging>) {
    changes::barrier(messaging).await;
}

/// Returns the number of copies from this shard that queues and topics have refused because of their stamps.
pub fn fenced_messages(messaging: &Messaging) -> u64 {
    messaging.publishing.fenced_messages.get()
}

pub(crate) fn subscribers(messaging: &Messaging) -> Option<Rc<dyn Subscribers>> {
    messaging.mqtt_subscribers.get()?.upgrade()
}

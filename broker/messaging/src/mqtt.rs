//! Connects this layer to the MQTT sessions, which are implemented above it (decision 0071).
//!
//! MQTT subscriptions are not bindings. Once a cluster has had an MQTT client, every message that passes [`EXCHANGE`]
//! has one more copy, which the session coordinators match against their subscriptions.

use std::any::Any;
use std::rc::{Rc, Weak};

use broker_server::service::Service;
use bytes::Bytes;

use crate::calls::{Request, Response, ShardAddress};
pub use crate::publish::PendingCopy;
use crate::{Message, Messaging, changes};

/// The exchange that MQTT clients publish to and subscribe to.
pub const EXCHANGE: &str = "amq.topic";

/// The MQTT state of a shard. As a [`Service`], it serves the requests of [`call`].
pub trait MqttService: Service {
    /// Sends a message of another protocol to the subscribers in a virtual host, in the order of the calls.
    fn publish(self: Rc<Self>, vhost: &str, message: &Message, copy: PendingCopy);
}

/// Sets the MQTT state of a shard. The reference is weak, because that state owns the [`Messaging`].
pub fn register<S: MqttService>(messaging: &Messaging, service: &Rc<S>) {
    let service: Weak<S> = Rc::downgrade(service);
    assert!(messaging.mqtt.set(service).is_ok(), "a shard registers its MQTT state once");
}

/// Returns the registered state, unless the shard has stopped.
pub fn get<S: MqttService>(messaging: &Messaging) -> Option<Rc<S>> {
    (service(messaging)? as Rc<dyn Any>).downcast().ok()
}

/// Sends a request to the MQTT state of a shard. Returns `None` if there is no response. The request may have been
/// served nevertheless.
pub async fn call(messaging: &Messaging, to: ShardAddress, request: Bytes) -> Option<Bytes> {
    match messaging.call(to, Request::Mqtt(request)).await? {
        Response::Mqtt(response) => response,
        _ => None,
    }
}

/// Waits until all live nodes have this shard's metadata, so that they route to a sessions topic that it contains.
pub async fn wait_for_routing(messaging: &Rc<Messaging>) {
    changes::barrier(messaging).await;
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Bytes) -> Option<Bytes> {
    service(&messaging)?.serve(request).await
}

pub(crate) fn service(messaging: &Messaging) -> Option<Rc<dyn MqttService>> {
    messaging.mqtt.get()?.upgrade()
}

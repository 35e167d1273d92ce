//! Translates a client's use of topics into the actions of [`broker_metadata::access`]. A change of permissions applies
//! from the next message on.
//!
//! No user may publish to `$SYS`, except to the topic on which a bridge reports its own state.

use std::rc::Rc;

use broker_messaging::Messaging;
use broker_messaging::auth::Client;
use broker_metadata::access::VhostAction;
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use broker_metadata::messaging::vhost::Permission;
use wire_mqtt::topic;

/// The permissions of one connection.
pub(crate) struct Access {
    pub(crate) client: Rc<Client>,
    messaging: Rc<Messaging>,
}

impl Access {
    pub(crate) fn new(messaging: &Rc<Messaging>, client: Rc<Client>) -> Self {
        Self { client, messaging: Rc::clone(messaging) }
    }

    /// Returns whether the client may publish to a topic.
    pub(crate) fn may_publish(&self, name: &str) -> bool {
        !self.is_reserved(name) && self.client.allows(&self.messaging, VhostAction::MqttPublish(name))
    }

    /// Like [`Self::may_publish`], but audits a denial.
    pub(crate) fn authorize_publish(&self, name: &str) -> bool {
        let client = &self.client;
        if self.is_reserved(name) {
            let name = audit::qualified(&client.vhost, name);
            audit::refused(
                &client.user.session,
                Subject::MqttTopic,
                &name,
                "write on $SYS, which only the broker has",
            );
            return false;
        }
        client.authorize(&self.messaging, VhostAction::MqttPublish(name)).is_ok()
    }

    /// Returns whether the client may publish at all.
    pub(crate) fn may_write_exchange(&self) -> bool {
        self.client.allows(&self.messaging, VhostAction::Exchange(Permission::Write, MQTT_EXCHANGE))
    }

    /// Returns whether the client may receive the messages of a topic, or of every topic that matches a filter.
    pub(crate) fn may_receive(&self, name: &str) -> bool {
        self.client.allows(&self.messaging, VhostAction::MqttReadAll(name))
    }

    /// Returns whether the client may subscribe to a filter, and audits a denial. An ordinary subscription needs read
    /// permission for some matching topic. A shared subscription needs it for all matching topics, because a message
    /// that is withheld from one member would be lost to the group.
    pub(crate) fn authorize_subscribe(&self, filter: &str) -> bool {
        let action = match topic::split_shared(filter) {
            Some((_, filter)) => VhostAction::MqttReadAll(filter),
            None => VhostAction::MqttReadSome(filter),
        };
        self.client.authorize(&self.messaging, action).is_ok()
    }

    fn is_reserved(&self, name: &str) -> bool {
        topic::is_system(name) && bridge_of(name).is_none_or(|id| Some(id) != self.client.actor().client_id)
    }
}

/// Returns the client ID in a topic on which a mosquitto bridge reports its state, or `None` for any other topic.
pub(crate) fn bridge_of(name: &str) -> Option<&str> {
    name.strip_prefix("$SYS/broker/connection/")?.strip_suffix("/state")
}

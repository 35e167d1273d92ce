//! Authorizes a client's use of topics. The user needs write (publish) or read (subscribe) permission on the exchange
//! `amq.topic` in its virtual host. If the user has topic permissions, they must also allow the topic. Changes to
//! either kind of permission apply from the next message on.
//!
//! No user may publish to `$SYS`, except to the topic on which a bridge reports its own state.

use std::cell::{Ref, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::Messaging;
use broker_messaging::auth::{Client, Resource};
use broker_metadata::acls::audit::{self, Outcome, Subject};
use broker_metadata::messaging::topic_permissions::{MQTT_EXCHANGE, TopicPermissions};
use broker_metadata::messaging::vhost::{DEFAULT_VHOST, Permission};
use broker_metadata::records::acl::Access as Operation;
use wire_mqtt::topic;

/// The permissions of one connection.
pub(crate) struct Access {
    pub(crate) client: Rc<Client>,
    messaging: Rc<Messaging>,
    grants: RefCell<Grants>,
}

/// The client's permissions, cached for one version of the metadata image.
#[derive(Default)]
struct Grants {
    image_version: Option<u64>,
    may_write: bool,
    may_read: bool,
    topics: Option<Arc<TopicPermissions>>,
}

impl Access {
    pub(crate) fn new(messaging: &Rc<Messaging>, client: Rc<Client>) -> Self {
        Self { client, messaging: Rc::clone(messaging), grants: RefCell::default() }
    }

    /// Returns whether the client may publish to a topic.
    pub(crate) fn may_publish(&self, name: &str) -> bool {
        let grants = self.grants();
        grants.may_write
            && (!topic::is_system(name)
                || bridge_of(name).is_some_and(|id| Some(id) == self.client.identity().client_id))
            && grants.topics.as_ref().is_none_or(|topics| topics.may_write(self.client.identity(), name))
    }

    /// Returns whether the client may publish at all.
    pub(crate) fn may_write_exchange(&self) -> bool {
        self.grants().may_write
    }

    /// Writes a denied use of a topic or filter to the audit log, as `VHOST:TOPIC` outside the default virtual host.
    pub(crate) fn audit_denial(&self, operation: Operation, topic: &str) {
        let vhost = self.client.vhost.as_str();
        let name = if vhost == DEFAULT_VHOST { topic } else { &format!("{vhost}:{topic}") };
        audit::record(&self.client.user.session, Outcome::Denied, operation, Subject::MqttTopic, name);
    }

    /// Returns whether the client may receive the messages of a topic, or of every topic that matches a filter.
    pub(crate) fn may_receive(&self, name: &str) -> bool {
        let grants = self.grants();
        grants.may_read
            && grants.topics.as_ref().is_none_or(|topics| topics.may_read_all(self.client.identity(), name))
    }

    /// Returns whether the client may subscribe to a filter. An ordinary subscription needs read permission for some
    /// matching topic. A shared subscription needs it for all matching topics, because a message that is withheld from
    /// one member would be lost to the group.
    pub(crate) fn may_subscribe(&self, filter: &str) -> bool {
        if let Some((_, filter)) = topic::split_shared(filter) {
            return self.may_receive(filter);
        }
        let grants = self.grants();
        grants.may_read
            && grants
                .topics
                .as_ref()
                .is_none_or(|topics| topics.may_read_some(self.client.identity(), filter))
    }

    fn grants(&self) -> Ref<'_, Grants> {
        let image_version = Some(self.messaging.context.shard.image_version());
        if self.grants.borrow().image_version != image_version {
            let (client, messaging) = (&self.client, &self.messaging);
            let is_member = client.check_still_allowed(messaging).is_ok();
            let [may_write, may_read] = [Permission::Write, Permission::Read].map(|permission| {
                is_member
                    && client.authorize(messaging, permission, Resource::Exchange, MQTT_EXCHANGE).is_ok()
            });
            let topics = client.topic_permissions(&messaging.topology()).cloned();
            self.grants.replace(Grants { image_version, may_write, may_read, topics });
        }
        self.grants.borrow()
    }
}

/// Returns the client ID in a topic on which a mosquitto bridge reports its state, or `None` for any other topic.
pub(crate) fn bridge_of(name: &str) -> Option<&str> {
    name.strip_prefix("$SYS/broker/connection/")?.strip_suffix("/state")
}

//! Applies MQTT topic permissions to the exchange that carries those topics, so that a user cannot avoid them by
//! connecting with another protocol.

use std::sync::Arc;

use broker_metadata::messaging::topic_permissions::{Identity, MQTT_EXCHANGE, OTHER_USERS, TopicPermissions};
use wire::amqp::Exception;

use super::Client;
use crate::Topology;

impl Client {
    /// Returns the client's topic permissions, or `None` if it may use every topic.
    pub fn topic_permissions<'a>(&self, topology: &'a Topology) -> Option<&'a Arc<TopicPermissions>> {
        let entries = &topology.vhost(&self.vhost).filter(|_| !self.user.is_superuser)?.topic_permissions;
        entries.get(&self.user.name).or_else(|| entries.get(OTHER_USERS))
    }

    /// Returns the values of the variables in the client's topic permissions.
    pub fn identity(&self) -> Identity<'_> {
        Identity { user: &self.user.name, client_id: self.mqtt_client_id.get().map(String::as_str) }
    }

    /// Checks that the client may publish to an exchange with a routing key. Forwarding from a queue or another
    /// exchange can use any key, and is checked as `#`.
    pub(crate) fn authorize_routing_key(
        &self,
        topology: &Topology,
        exchange: &str,
        key: &str,
    ) -> Result<(), Exception> {
        let Some(permissions) = self.restrictions_on(topology, exchange) else { return Ok(()) };
        let topic = levels(key).collect::<Vec<_>>().join("/");
        let is_allowed = permissions.may_write(self.identity(), &topic);
        is_allowed.then_some(()).ok_or_else(|| self.access_denied("write", "topic", &topic))
    }

    /// Checks that the client may read every message that a binding to an exchange selects.
    pub(crate) fn authorize_binding_key(
        &self,
        topology: &Topology,
        exchange: &str,
        key: &str,
    ) -> Result<(), Exception> {
        let Some(permissions) = self.restrictions_on(topology, exchange) else { return Ok(()) };
        // The comparison ends at the first `#`, which makes the filter at least as wide as the binding.
        let levels = levels(key).map(|level| if level == "*" { "+".to_owned() } else { level });
        let filter = levels.collect::<Vec<_>>().join("/");
        let is_allowed = permissions.may_read_all(self.identity(), &filter);
        is_allowed.then_some(()).ok_or_else(|| self.access_denied("read", "topic", &filter))
    }

    fn restrictions_on<'a>(
        &self,
        topology: &'a Topology,
        exchange: &str,
    ) -> Option<&'a Arc<TopicPermissions>> {
        if exchange == MQTT_EXCHANGE { self.topic_permissions(topology) } else { None }
    }
}

/// Returns the topic levels that correspond to the words of a key.
fn levels(key: &str) -> impl Iterator<Item = String> {
    key.split('.').map(|word| word.replace('/', "."))
}

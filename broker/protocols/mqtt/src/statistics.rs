//! Sends the broker's statistics to the subscribers of `$SYS`, under mosquitto's topic names.
//!
//! They describe one virtual host on the client's own node, and go straight to the connection at QoS 0. They are
//! neither stored nor routed, and cost nothing without a subscriber.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_mqtt_sessions::{Publication, Traffic};
use wire_mqtt::{Subscription, topic};

use crate::connection::MqttConnection;
use crate::limits::STATISTICS_INTERVAL;

const TOPICS: [&str; 5] = [
    "$SYS/broker/clients/connected",
    "$SYS/broker/publish/messages/received",
    "$SYS/broker/publish/messages/sent",
    "$SYS/broker/uptime",
    "$SYS/broker/version",
];

impl MqttConnection {
    /// Starts to send updates for a subscription, if it matches any statistic. Few distinct filters can.
    pub(crate) fn watch_statistics(self: &Rc<Self>, subscription: &Subscription) {
        if TOPICS.iter().any(|name| topic::matches(&subscription.filter, name)) {
            let watched = &self.background.statistics;
            watched.retain(|other| other.filter != subscription.filter);
            watched.push(subscription.clone(), 0, || Rc::clone(self).send_changed_statistics());
        }
    }

    /// Sends the statistics that match a new subscription, as retained messages.
    pub(crate) async fn send_current_statistics(&self, subscription: &Subscription) {
        for (name, value) in TOPICS.into_iter().zip(self.statistics().await) {
            if topic::matches(&subscription.filter, name) {
                self.send_statistic(name, value, true, subscription.id);
            }
        }
    }

    async fn send_changed_statistics(self: Rc<Self>) {
        let mut previous = self.statistics().await;
        loop {
            reactor::tick(STATISTICS_INTERVAL).await;
            let values = self.statistics().await;
            let watched = self.background.statistics.items();
            for ((name, value), previous) in TOPICS.into_iter().zip(values).zip(&mut previous) {
                let mut retain_by_id = BTreeMap::<_, bool>::new();
                for matching in
                    watched.iter().filter(|it| value != *previous && topic::matches(&it.filter, name))
                {
                    *retain_by_id.entry(matching.id).or_default() |= matching.retain_as_published;
                }
                for (id, retain) in retain_by_id {
                    self.send_statistic(name, value.clone(), retain, id);
                }
                *previous = value;
            }
        }
    }

    /// Returns the payload for each of [`TOPICS`].
    async fn statistics(&self) -> [String; TOPICS.len()] {
        let Traffic { connections, received, sent } = self.mqtt.node_traffic(&self.info.vhost).await;
        [
            connections.to_string(),
            received.to_string(),
            sent.to_string(),
            format!("{} seconds", self.mqtt.messaging.stats.uptime_ms() / 1_000),
            concat!("corelane version ", env!("CARGO_PKG_VERSION")).to_owned(),
        ]
    }

    fn send_statistic(&self, name: &str, value: String, retain: bool, subscription_id: Option<u32>) {
        let (origin, topic) = (Arc::clone(&self.terms.key), name.to_owned());
        let publication =
            Publication { origin, topic, payload: value.into(), retain, ..Publication::default() };
        self.session.deliver_directly(publication, subscription_id);
    }
}

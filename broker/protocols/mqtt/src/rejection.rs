//! Decides what a client learns about a PUBLISH that the broker does not accept.
//!
//! MQTT 5 has a reason code for every failure. MQTT 3 can only acknowledge or close the connection, after which a client
//! repeats the message before any other. A message that topic permissions deny is therefore acknowledged and dropped
//! (MQTT-3.3.5-2 in version 3.1.1). No other failure is ever acknowledged.

use broker_metrics::discards::{Reason, Resource};
use wire_mqtt::{Failure, Qos, ReasonCode};

use crate::access::bridge_of;
use crate::connection::MqttConnection;

/// The reason why a message is not published.
pub(crate) enum Rejection {
    /// Topic permissions deny it, or its topic is in `$SYS`.
    Denied(Failure),
    /// It reports the state of a bridge, which its user may not publish. A mosquitto bridge sends this by default, so
    /// it neither closes the connection nor raises an alert.
    BridgeState(Failure),
    Failed(Failure),
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl MqttConnection {
    /// Checks that the client may publish to a topic. A denial is counted and audited.
    pub(crate) fn authorize_publish(&self, name: &str) -> Result<(), Rejection> {
        if self.access.authorize_publish(name) {
            return Ok(());
        }
        let failure = self.deny("publish", name);
        Err(if bridge_of(name).is_some() {
            Rejection::BridgeState(failure)
        } else if self.access.may_write_exchange() {
            Rejection::Denied(failure)
        } else {
            ReasonCode::NotAuthorized.because("the user may not write to the exchange amq.topic").into()
        })
    }

    /// Reports a message that was not published. Acknowledgements keep the order of their messages (section 4.6).
    ///
    /// # Errors
    /// Fails if the connection must be closed.
    pub(crate) async fn reject(&self, qos: Qos, id: u16, rejection: Rejection) -> Result<(), Failure> {
        let (shard, is_v5) = (&self.mqtt.messaging.context.shard, self.terms.encoder.is_v5());
        self.mqtt.counters.rejected.add(1);
        let has_reason_code = is_v5 && qos > Qos::AtMostOnce;
        let (failure, is_dropped) = match rejection {
            Rejection::Denied(failure)
                if !is_v5 && shard.dynamic_settings().mqtt.disconnect_on_denied_publish =>
            {
                return Err(failure);
            }
            Rejection::Denied(failure) if !has_reason_code => {
                shard.discards.count(Reason::Denied, Resource::mqtt(&self.info.vhost), 1);
                (failure, true)
            }
            Rejection::Failed(failure) if qos == Qos::AtMostOnce => {
                shard.discards.count(Reason::NotStored, Resource::mqtt(&self.info.vhost), 1);
                (failure, true)
            }
            Rejection::BridgeState(failure) => (failure, !has_reason_code),
            Rejection::Denied(failure) | Rejection::Failed(failure) => (failure, false),
        };
        if is_v5 || is_dropped || qos == Qos::AtMostOnce {
            self.log_rejection(&failure);
        }
        if qos == Qos::AtMostOnce {
            return Ok(());
        }
        self.output.wait_until(|| self.unacknowledged.get() == 0).await;
        if let Some(earlier) = self.forced_close.get() {
            return Err(earlier.clone());
        }
        self.respond_to_publish(qos, id, if is_dropped { Ok(()) } else { Err(failure) })
    }
}

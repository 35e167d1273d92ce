//! Keeps a message whose [reserved headers](wire::kafka::reserved_headers) ask it to wait from the destinations that
//! would deliver it at once. Its record does not get those headers, so no topic acts on them.
//!
//! The check covers the Kafka topics of rules and of `x-source` queues, and for MQTT also the other stored queues. The
//! AMQP and STOMP clients of those queues expect RabbitMQ's behavior, where only a delayed exchange reads `x-delay`.

use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Exception, ReplyCode, Value};
use wire::kafka::reserved_headers::{DELAY, ReservedHeaders, parse_delay};

use super::{Publisher, Routes};
use crate::{Message, Topology};

impl Publisher {
    /// Checks that no destination would deliver a message too early. If the publisher would never learn of a failure,
    /// those destinations are removed instead, and their copies count as discarded.
    pub(super) fn check_delay_headers(
        &self,
        topology: &Topology,
        routes: Routes,
        message: &Message,
    ) -> Result<Routes, Exception> {
        let is_checked = |queue: &QueueDefinition| match queue.storage {
            QueueStorage::Source(topic) => Some(topic),
            QueueStorage::Topic(topic) => (self.sender.is_mqtt && !queue.is_delay_queue).then_some(topic),
            QueueStorage::Temporary { .. } => None,
        };
        let is_any_checked = routes.queues().any(|queue| is_checked(queue).is_some());
        let Some(header) = is_any_checked.then(|| find_unhonored(message)).flatten() else {
            return Ok(routes);
        };
        let rejecting = |queue: &QueueDefinition| {
            is_checked(queue).filter(|topic| !topology.image.ignores_delay_headers(topic))
        };
        if self.skips_rejecting.get() || self.routes_through_pauses {
            return Ok(routes.without(&self.sender.messaging, |queue, _| rejecting(queue).is_some()));
        }
        let topic = routes.queues().find_map(|queue| topology.image.topic_by_id(&rejecting(queue)?));
        let Some(topic) = topic else { return Ok(routes) };
        Err(ReplyCode::PreconditionFailed.because(format!(
            "{} has no effect over this protocol; use a delayed exchange or a Kafka producer, or set \
             delay.headers.ignore=true on topic '{}'",
            header.escape_ascii(),
            topic.name
        )))
    }
}

/// Returns the name of a header that makes a half message, gives a command, or has a delay that is malformed or has not
/// ended.
fn find_unhonored(message: &Message) -> Option<&[u8]> {
    let is_due = |name: &[u8], value: &ValueView<'_>| {
        let has_ended =
            |text: &[u8]| parse_delay(name, text, reactor::wall_clock_ms()).is_ok_and(|ms| ms <= 0);
        match value {
            _ if name == DELAY.as_bytes() => message.check_delay().is_ok() && message.delay_ms().is_none(),
            ValueView::Scalar(Value::Void) => true,
            ValueView::String(text) => has_ended(text),
            other => other.as_integer().is_some_and(|number| has_ended(number.to_string().as_bytes())),
        }
    };
    let found = table::entries(message.properties().headers?).find(|(name, value)| {
        let kind = ReservedHeaders::of(name);
        kind.intersects(ReservedHeaders::HALF.union(ReservedHeaders::COMMAND))
            || (kind == ReservedHeaders::DELAYS && !is_due(name, value))
    });
    found.map(|(name, _)| name)
}

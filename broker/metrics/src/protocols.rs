//! The traffic of each client protocol.
//!
//! A message counts once when a client publishes it, and once for each delivery to a client. The broker's own copies,
//! such as those for several queues, dead letters and replicas, do not count.

use reactor::metrics::Counter;

/// A protocol with which clients publish and consume messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientProtocol {
    /// Kafka, which the HTTP proxy and functions also use.
    Kafka,
    /// AMQP 0-9-1 and 1.0, and the management API.
    Amqp,
    /// MQTT.
    Mqtt,
    /// STOMP.
    Stomp,
    /// RocketMQ's remoting protocol.
    RocketMq,
}

/// One value for each [`ClientProtocol`], indexed by its discriminant.
pub type ByProtocol<T> = [T; ClientProtocol::ALL.len()];

/// The amounts that the clients of one protocol have published and received.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProtocolTraffic<T> {
    /// The published messages or records.
    pub messages_in: T,
    /// The deliveries, including redeliveries. Always 0 unless [`ClientProtocol::counts_deliveries`].
    pub messages_out: T,
    /// The size of the published messages or record batches, without the protocol's framing.
    pub bytes_in: T,
    /// The size of the delivered messages or record batches.
    pub bytes_out: T,
}

impl ClientProtocol {
    /// All protocols, in the order of their discriminants.
    pub const ALL: [Self; 5] = [Self::Kafka, Self::Amqp, Self::Mqtt, Self::Stomp, Self::RocketMq];

    /// Returns the metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kafka => "kafka",
            Self::Amqp => "amqp",
            Self::Mqtt => "mqtt",
            Self::Stomp => "stomp",
            Self::RocketMq => "rocketmq",
        }
    }

    /// Returns whether the number of delivered messages is known. A fetch sends ranges of files without parsing them.
    pub fn counts_deliveries(self) -> bool {
        self != Self::Kafka
    }
}

impl ProtocolTraffic<Counter> {
    /// Counts messages from a client, whose total size is `bytes`.
    #[inline]
    pub fn count_published(&self, messages: u64, bytes: usize) {
        self.messages_in.add(messages);
        self.bytes_in.add(bytes as u64);
    }

    /// Counts one message to a client.
    #[inline]
    pub fn count_delivered(&self, bytes: usize) {
        self.messages_out.add(1);
        self.bytes_out.add(bytes as u64);
    }

    pub(crate) fn snapshot(&self) -> ProtocolTraffic<u64> {
        ProtocolTraffic {
            messages_in: self.messages_in.get(),
            messages_out: self.messages_out.get(),
            bytes_in: self.bytes_in.get(),
            bytes_out: self.bytes_out.get(),
        }
    }
}

//! A load as its user can describe it. Plans and the validation predict from this description alone.

use clap::ValueEnum;
use serde_derive::Deserialize;

/// The broker creates a partition for MQTT sessions on each shard, but within these bounds.
pub(super) const MQTT_PARTITIONS_MIN: f64 = 4.0;
pub(super) const MQTT_PARTITIONS_MAX: f64 = 64.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Kafka,
    /// Persistent messages with publisher confirms, and consumers that acknowledge each message.
    Amqp,
    /// QoS 1, to subscribers with persistent sessions.
    Mqtt,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Kafka, Self::Amqp, Self::Mqtt];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Kafka => "Kafka",
            Self::Amqp => "AMQP",
            Self::Mqtt => "MQTT",
        }
    }

    /// Returns the protocol's term for [`Workload::partitions`].
    pub(super) fn partitions_name(self) -> &'static str {
        if self == Self::Amqp { "queues" } else { "partitions" }
    }
}

/// The program that sends and receives a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Client {
    /// The Java client of Kafka or of RabbitMQ.
    Java,
    Loadgen,
    MqttLoad,
}

impl Client {
    pub(super) const ALL: [Self; 3] = [Self::Java, Self::Loadgen, Self::MqttLoad];
}

/// The clients of one topic, of a set of AMQP queues or of MQTT sessions. The rate is separate.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Workload {
    pub(super) protocol: Protocol,
    pub(super) client: Client,
    /// The number of equal topics, each of which has the clients and the partitions below.
    pub(super) topics: f64,
    /// The size of the payload.
    pub(super) record_bytes: f64,
    pub(super) producers: f64,
    /// The unacknowledged Produce requests or messages of each connection.
    pub(super) in_flight: f64,
    pub(super) batch_bytes: f64,
    pub(super) linger_ms: f64,
    /// The unacknowledged bytes that a Kafka producer can hold.
    pub(super) buffer_bytes: f64,
    pub(super) keyed: bool,
    /// The number of partitions or AMQP queues.
    pub(super) partitions: f64,
    /// The number of consumer groups or MQTT subscribers that receive each record.
    pub(super) fan_out: f64,
    /// The number of share groups that consume each record.
    pub(super) queue_groups: f64,
    /// The number of consumers in each group.
    pub(super) consumers: f64,
    pub(super) replicas: f64,
    pub(super) tls: bool,
    /// Whether some consumers read behind the tail cache.
    pub(super) has_lagging_readers: bool,
}

impl Default for Workload {
    /// Returns one Java producer with its default settings, without consumers.
    fn default() -> Self {
        Self {
            protocol: Protocol::Kafka,
            client: Client::Java,
            topics: 1.0,
            record_bytes: 1024.0,
            producers: 1.0,
            in_flight: 5.0,
            batch_bytes: 16_384.0,
            linger_ms: 5.0,
            buffer_bytes: 33_554_432.0,
            keyed: false,
            partitions: 48.0,
            fan_out: 0.0,
            queue_groups: 0.0,
            consumers: 1.0,
            replicas: 1.0,
            tls: false,
            has_lagging_readers: false,
        }
    }
}

impl Workload {
    pub(super) fn all_partitions(&self) -> f64 {
        self.topics * self.partitions
    }

    /// Returns the partition replicas of all topics.
    pub(super) fn all_replicas(&self) -> f64 {
        self.all_partitions() * self.replicas
    }
}

/// A workload at a rate, which is the total of its topics.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) workload: Workload,
    pub(super) records_per_s: f64,
}

impl Load {
    pub(super) fn bytes_per_s(&self) -> f64 {
        self.records_per_s * self.workload.record_bytes
    }
}

//! Creates, alters and deletes topics through librdkafka.

use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{Offset, TopicPartitionList};

use crate::records::{TIMEOUT, client_config, now_ms};
use crate::{Broker, eventually};

/// Timeout for one attempt of an operation that is retried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A blocking wrapper around librdkafka's admin client.
pub struct Admin {
    bootstrap: String,
    pub client: AdminClient<DefaultClientContext>,
    pub options: AdminOptions,
    runtime: tokio::runtime::Runtime,
}

impl Admin {
    pub fn new(broker: &Broker) -> Self {
        Self {
            bootstrap: broker.bootstrap().to_owned(),
            client: client_config(broker.bootstrap(), &[]).create().unwrap(),
            options: AdminOptions::new().operation_timeout(Some(TIMEOUT)).request_timeout(Some(TIMEOUT)),
            runtime: tokio::runtime::Builder::new_current_thread().build().unwrap(),
        }
    }

    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub fn try_create(&self, topic: &NewTopic<'_>) -> Result<(), RDKafkaErrorCode> {
        let results = self.wait(self.client.create_topics([topic], &self.options)).unwrap();
        results.into_iter().next().unwrap().map(|_| ()).map_err(|(_, code)| code)
    }

    /// Creates a topic with a unique name derived from `name`, and returns that name. Waits until all
    /// partitions have leaders, because a record sent earlier with `acks=0` could be lost.
    pub fn create(&self, name: &str, partitions: i32) -> String {
        let unique = unique(name);
        self.create_named(&unique, partitions);
        unique
    }

    /// Creates a topic with exactly this name, and waits until all partitions have leaders.
    pub fn create_named(&self, name: &str, partitions: i32) {
        self.try_create(&NewTopic::new(name, partitions, TopicReplication::Fixed(1))).unwrap();
        eventually("the new topic has leaders", || self.has_leaders(name, partitions));
    }

    /// Returns whether the topic has `partitions` partitions, all with a leader. Uses a new client each time,
    /// because librdkafka caches the absence of a topic.
    pub fn has_leaders(&self, topic: &str, partitions: i32) -> bool {
        if self.partition_count(topic) != partitions as usize {
            return false;
        }
        let fresh: BaseConsumer = client_config(&self.bootstrap, &[]).create().unwrap();
        (0..partitions).all(|partition| fresh.fetch_watermarks(topic, partition, ATTEMPT_TIMEOUT).is_ok())
    }

    /// Sets one config of a topic, and resets all others to their defaults.
    pub fn replace_configs(&self, topic: &str, name: &str, value: &str) {
        let change = rdkafka::admin::AlterConfig::new(rdkafka::admin::ResourceSpecifier::Topic(topic))
            .set(name, value);
        self.wait(self.client.alter_configs([&change], &self.options)).unwrap().remove(0).unwrap();
    }

    pub fn delete(&self, topic: &str) -> Result<(), RDKafkaErrorCode> {
        let results = self.wait(self.client.delete_topics(&[topic], &self.options)).unwrap();
        results.into_iter().next().unwrap().map(|_| ()).map_err(|(_, code)| code)
    }

    /// Deletes the records of a partition before the given offset.
    pub fn delete_records(&self, topic: &str, partition: i32, before: i64) -> Result<(), RDKafkaErrorCode> {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(topic, partition, Offset::Offset(before)).unwrap();
        let deleted = self.wait(self.client.delete_records(&list, &self.options)).unwrap();
        let result = deleted.elements()[0].error();
        result.map_err(|error| error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Unknown))
    }

    pub fn partition_count(&self, topic: &str) -> usize {
        let metadata = self.client.inner().fetch_metadata(Some(topic), TIMEOUT).unwrap();
        metadata.topics()[0].partitions().len()
    }
}

pub fn unique(name: &str) -> String {
    format!("rdkafka-{name}-{}-{}", std::process::id(), now_ms())
}

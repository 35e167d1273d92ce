//! The default of `min.insync.replicas`, which depends on a topic's replication factor.

use broker_config::ids::NodeId;
use broker_config::topic_config::Overrides;

use crate::image::{MetadataImage, Topic};

/// The name of the setting, for both topics and brokers.
pub const MIN_ISR: &str = "min.insync.replicas";

/// The smallest replication factor at which a write can have two copies while one node is down.
pub(crate) const REPLICAS_MIN: usize = 3;
/// The default for topics with at least [`REPLICAS_MIN`] replicas.
pub(crate) const REPLICATED_MIN_ISR: i32 = 2;

impl MetadataImage {
    /// Returns the `min.insync.replicas` of a topic with `replicas` replicas, if it differs from the value in
    /// the topic's configuration layers.
    pub fn derived_min_isr(&self, replicas: usize, overrides: &Overrides) -> Option<i32> {
        if overrides.contains_key(MIN_ISR) {
            return None;
        }
        let dynamic = |node: Option<NodeId>| self.broker_overrides(node)?.get(MIN_ISR).map(String::as_str);
        let configured =
            dynamic(Some(self.local_node())).or(dynamic(None)).or(self.settings().explicit(MIN_ISR));
        (configured.is_none() && replicas >= REPLICAS_MIN).then_some(REPLICATED_MIN_ISR)
    }

    /// Like [`Self::derived_min_isr`], for an existing topic.
    pub fn derived_min_isr_of(&self, topic: &Topic) -> Option<i32> {
        // The value is capped for each partition, so the most replicated one decides.
        let mut counts = topic.partitions.iter().map(super::partition::Partition::effective_replica_count);
        let replicas = counts.find(|count| *count >= REPLICAS_MIN).unwrap_or(1);
        self.derived_min_isr(replicas, &topic.overrides)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::describe;
    use crate::image::LocalContext;
    use crate::records::{PartitionRecord, Record};
    use crate::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
    use broker_config::Settings;

    const TOPICS: [(&str, i32); 6] =
        [("one", 1), ("two", 2), ("three", 3), ("tuned", 3), (OFFSETS_TOPIC, 3), (TRANSACTIONS_TOPIC, 3)];

    /// Returns a cluster with [`TOPICS`], whose topic `tuned` overrides an unrelated setting.
    fn cluster(configured: Option<&str>) -> MetadataImage {
        let mut settings = Settings::default();
        configured.map_or(Ok(()), |value| settings.set(MIN_ISR, value, None)).unwrap();
        let mut records = Vec::new();
        for (number, (name, replicas)) in (0_u8..).zip(TOPICS) {
            let (topic, first_log) = ([number + 1; 16], u64::from(number) * 10);
            let state = PartitionRecord::new((1..=replicas).map(|node| (node, first_log + node as u64)), 0);
            records.push(Record::Topic { topic, name: name.to_owned() });
            records.push(Record::Partition { topic, index: 0, state: Box::new(state) });
        }
        records.push(Record::TopicConfig {
            topic: [4; 16],
            name: "retention.ms".into(),
            value: Some("1".into()),
        });
        let empty =
            MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::new(settings) }).unwrap();
        empty.replay(&[records]).unwrap()
    }

    /// Returns the value in effect for each topic, after checking that it is also the described one.
    fn min_isr(image: &MetadataImage) -> [i32; 6] {
        TOPICS.map(|(name, _)| {
            let topic = image.topic(name).unwrap();
            let described = describe::topic(image, &topic.overrides, image.derived_min_isr_of(topic));
            let value = described.into_iter().find(|entry| entry.name == MIN_ISR).unwrap().value.unwrap();
            assert_eq!(value, topic.config.min_insync_replicas.to_string(), "{name}");
            topic.config.min_insync_replicas
        })
    }

    #[test]
    fn default_is_two_for_three_replicas() {
        assert_eq!(min_isr(&cluster(None)), [1, 1, 2, 2, 2, 2]);
        assert_eq!(min_isr(&cluster(Some("1"))), [1; 6]);
        assert_eq!(min_isr(&cluster(Some("3"))), [3; 6]);
    }

    #[test]
    fn dynamic_settings_override_the_default() {
        let (name, value) = (|| MIN_ISR.to_owned(), || Some("1".to_owned()));
        let after = |record| {
            min_isr(&cluster(None).apply(&[record]).unwrap().image.refresh_topic_configs(usize::MAX).image)
        };
        assert_eq!(after(Record::BrokerConfig { node: None, name: name(), value: value() }), [1; 6]);
        assert_eq!(
            after(Record::TopicConfig { topic: [3; 16], name: name(), value: value() }),
            [1, 1, 1, 2, 2, 2]
        );
    }
}

//! Adds topic IDs to offset records that lack one.
//!
//! A recreated topic is a different topic, and old offsets are meaningless in it. Offsets are therefore tied
//! to a topic ID. Earlier versions omitted the ID if the client sent a retention time. The first load that
//! finds such a record attributes it to the topic that currently has that name, and persists the result
//! before serving the group.
//!
//! Offsets of deleted topics are dropped during the load. They remain in the log if a broker was killed
//! before it wrote their tombstones.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_metadata::image::MetadataImage;
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::records::{OffsetKey, Record};

/// Resolves the topic IDs of offset records while a log is loaded.
pub(crate) struct TopicIdBackfill {
    /// The metadata at startup. Every offset in the log predates it.
    image: Arc<MetadataImage>,
    /// Corrected records that must be appended to the log.
    corrections: BTreeMap<OffsetKey, Record>,
}

impl TopicIdBackfill {
    pub(crate) fn new(image: Arc<MetadataImage>) -> Self {
        Self { image, corrections: BTreeMap::new() }
    }

    /// Returns the record to apply in place of `record`, or `None` to ignore it. Must be called in log order.
    pub(crate) fn resolve(&mut self, record: Record) -> Option<Record> {
        let Record::Offset(key, value) = record else { return Some(record) };
        if is_injected(InjectedBug::OffsetsKeyedByName) {
            return Some(Record::Offset(key, value));
        }
        let had_correction = self.corrections.remove(&key).is_some();
        let Some(mut value) = value else { return Some(Record::Offset(key, None)) };
        if !value.topic_id.is_zero() {
            let exists = self.image.topic_by_id(&value.topic_id).is_some();
            // Earlier versions could write an offset of a deleted topic after one of the recreated topic,
            // which must survive. An earlier record without a topic ID predates the deletion, so it is
            // removed.
            return (exists || had_correction).then(|| Record::Offset(key, exists.then_some(value)));
        }
        let topic = self.image.topic(&key.topic).map(|topic| topic.id);
        value.topic_id = topic.unwrap_or_default();
        let record = Record::Offset(key.clone(), topic.map(|_| value));
        self.corrections.insert(key, record.clone());
        Some(record)
    }

    /// Returns the records to append before serving requests.
    pub(crate) fn into_corrections(self) -> Vec<Record> {
        self.corrections.into_values().collect()
    }
}

//! Of which topic a position is, where its record does not say.
//!
//! A topic that is made again under its old name is another one, and the positions before mean nothing in it. So a position counts
//! for the id of its topic, which all records have now. Earlier versions left it out where a client gave a retention of its own.
//! The first start that finds such a record takes it for the topic that has the name then, and writes that down before the group
//! is served. Positions of topics that are no more are left out: their broker was killed before it could say that they are gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use reactor::planted::{Planted, planted};

use super::records::{OffsetKey, Record};
use crate::metadata::image::MetadataImage;

/// What a start learns about positions while a log is read.
pub(crate) struct TopicsOfPositions {
    /// As they are when the broker starts: every position in the log is older.
    image: Arc<MetadataImage>,
    /// Records that say what those in the log do not.
    unsaid: BTreeMap<OffsetKey, Record>,
}

impl TopicsOfPositions {
    pub(crate) fn new(image: Arc<MetadataImage>) -> Self {
        Self { image, unsaid: BTreeMap::new() }
    }

    /// A record as it counts now; `None` if it does not. Called in the order of the log.
    pub(crate) fn settle(&mut self, record: Record) -> Option<Record> {
        let Record::Offset(key, value) = record else { return Some(record) };
        if planted(Planted::PositionsByName) {
            return Some(Record::Offset(key, value));
        }
        let was_unsaid = self.unsaid.remove(&key).is_some();
        let Some(mut value) = value else { return Some(Record::Offset(key, None)) };
        if !value.topic_id.is_zero() {
            let is_there = self.image.topic_by_id(&value.topic_id).is_some();
            // Earlier versions could write one of a deleted topic behind one of its successor, which stays. What did not say its topic
            // is older than the deletion.
            return (is_there || was_unsaid).then(|| Record::Offset(key, is_there.then_some(value)));
        }
        let topic = self.image.topic(&key.topic).map(|topic| topic.id);
        value.topic_id = topic.unwrap_or_default();
        let record = Record::Offset(key.clone(), topic.map(|_| value));
        self.unsaid.insert(key, record.clone());
        Some(record)
    }

    /// What is to be written down before anybody is served.
    pub(crate) fn unsaid(self) -> Vec<Record> {
        self.unsaid.into_values().collect()
    }
}

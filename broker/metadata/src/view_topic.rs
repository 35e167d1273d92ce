//! Views: read-only topics that show the records of another topic, their *source*, that match a filter.
//!
//! In the metadata, a view is a topic without partitions that has the settings `view.source` and `view.filter`.
//! Whatever visits partitions, such as elections, health checks and limits, therefore never meets it. Code that
//! serves consumers asks for the partitions of [`MetadataImage::source_of`] instead.
//!
//! The controller ensures that a source is not itself a view, and that it outlives its views.

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use wire::kafka::Str;

use crate::image::{MetadataImage, Topic};

/// The setting that names the source of a view.
pub const VIEW_SOURCE: &str = "view.source";
/// The setting that holds the filter of a view.
pub const VIEW_FILTER: &str = "view.filter";

/// The names of the views, by the name of their source. No entry is empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct ViewIndex(RedBlackTreeMapSync<Str, RedBlackTreeSetSync<Str>>);

impl Topic {
    /// Returns whether the topic is a view.
    pub fn is_view(&self) -> bool {
        self.source_name().is_some()
    }

    /// Returns the name of the source if the topic is a view.
    pub(crate) fn source_name(&self) -> Option<&str> {
        // The overrides are current even while a batch of records is being applied, unlike the configuration.
        self.partitions.is_empty().then(|| self.overrides.get(VIEW_SOURCE)).flatten().map(String::as_str)
    }
}

impl MetadataImage {
    /// Returns the topic whose partitions hold the records of `topic`: the source of a view, and otherwise
    /// `topic` itself.
    pub fn source_of<'a>(&'a self, topic: &'a Topic) -> &'a Topic {
        topic.source_name().and_then(|name| self.topic(name)).map_or(topic, |source| source)
    }

    /// Returns the names of the views of a topic, in order.
    pub fn views_of(&self, source: &str) -> impl Iterator<Item = &Str> + use<'_> {
        self.views.0.get(source).into_iter().flatten()
    }

    /// Returns the number of sources, and the number of partitions that all their views together report to clients.
    pub fn count_view_partitions(&self) -> (usize, usize) {
        let partitions = |name: &Str| self.topic(name).map_or(0, |source| source.partitions.len());
        (self.views.0.size(), self.views.0.iter().map(|(name, views)| views.size() * partitions(name)).sum())
    }
}

impl ViewIndex {
    /// Returns the names of all views, ordered by source.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.values().flatten().map(Str::as_str)
    }

    /// Adds a topic if it is a view.
    pub(crate) fn insert(&mut self, topic: &Topic) {
        let Some(source) = topic.source_name() else { return };
        let views = self.0.get(source).cloned().unwrap_or_default();
        self.0.insert_mut(Str::from(source), views.insert(topic.name.clone()));
    }

    /// Removes a topic if it is a view.
    pub(crate) fn remove(&mut self, topic: &Topic) {
        let Some(source) = topic.source_name() else { return };
        match self.0.get(source).map(|views| views.remove(&topic.name)).filter(|views| !views.is_empty()) {
            Some(views) => self.0.insert_mut(Str::from(source), views),
            None => _ = self.0.remove_mut(source),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::image::LocalContext;
    use crate::records::{PartitionRecord, Record};
    use broker_config::Settings;
    use broker_config::ids::NodeId;

    const SOURCE_ID: [u8; 16] = [9; 16];

    fn empty() -> MetadataImage {
        MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::new(Settings::default()) })
            .unwrap()
    }

    fn partition(index: i32) -> Record {
        let state = Box::new(PartitionRecord::new([(1, index as u64 + 1)], 0));
        Record::Partition { topic: SOURCE_ID, index, state }
    }

    fn view(number: u8, name: &str) -> Vec<Record> {
        let topic = [number; 16];
        let set = |name: &str, value: &str| Record::TopicConfig {
            topic,
            name: name.into(),
            value: Some(value.into()),
        };
        vec![
            Record::Topic { topic, name: name.into() },
            set(VIEW_FILTER, "tag = 'a'"),
            set(VIEW_SOURCE, "orders"),
        ]
    }

    /// Returns the records of `orders`, with one partition, and of two views whose names sort around it.
    fn batches() -> Vec<Vec<Record>> {
        let source = vec![Record::Topic { topic: SOURCE_ID, name: "orders".into() }, partition(0)];
        vec![source, view(1, "new"), view(2, "paid")]
    }

    fn views(image: &MetadataImage) -> Vec<&str> {
        image.views_of("orders").map(Str::as_str).collect()
    }

    #[test]
    fn view_follows_its_source_and_adds_no_partitions() {
        let image = empty().apply_all(&batches()).unwrap().image.apply(&[partition(1)]).unwrap().image;
        assert_eq!(image.source_of(image.topic("paid").unwrap()).partitions.len(), 2);
        assert_eq!((image.partition_count(), image.partitions().count()), (2, 2));
        assert_eq!(image.count_view_partitions(), (1, 4));
    }

    #[test]
    fn snapshot_rebuilds_views_however_it_is_split() {
        let records = empty().apply_all(&batches()).unwrap().image.snapshot_records();
        let rebuilt = records.chunks(1).fold(empty(), |image, batch| image.apply(batch).unwrap().image);
        assert_eq!(views(&rebuilt), ["new", "paid"]);
        assert_eq!(rebuilt.source_of(rebuilt.topic("new").unwrap()).name.as_str(), "orders");
    }

    #[test]
    fn deleted_views_leave_the_index() {
        let mut batches = batches();
        batches.push(vec![Record::RemoveTopic { topic: [1; 16] }]);
        assert_eq!(views(&empty().replay(&batches).unwrap()), ["paid"]);
        batches.push(vec![Record::RemoveTopic { topic: [2; 16] }]);
        assert_eq!(empty().apply_all(&batches).unwrap().image.count_view_partitions(), (0, 0));
    }
}

//! The view of cluster metadata that consumer groups need.

use broker_config::share_config::is_share_setting;
use broker_metadata::image::MetadataImage;
use wire::kafka::{Str, Uuid};

/// An immutable snapshot of the topics and group configurations.
pub trait Catalog {
    /// Returns a version number that changes whenever the metadata changes.
    fn version(&self) -> u64;
    /// Returns the ID and partition count of the named topic.
    fn find_topic(&self, name: &str) -> Option<(Uuid, usize)>;
    /// Returns whether the named topic is a view.
    fn is_view(&self, _name: &str) -> bool {
        false
    }
    /// Returns the name of the topic with this ID.
    fn topic_name(&self, id: &Uuid) -> Option<&Str>;
    /// Returns the value of a per-group configuration override, if one is set.
    fn group_config(&self, group: &str, name: &str) -> Option<i32>;
    /// Returns whether a group overrides any setting of share groups.
    fn has_share_settings(&self, _group: &str) -> bool {
        false
    }
}

impl Catalog for MetadataImage {
    fn version(&self) -> u64 {
        self.version()
    }

    fn find_topic(&self, name: &str) -> Option<(Uuid, usize)> {
        self.topic(name).map(|topic| (topic.id, self.source_of(topic).partitions.len()))
    }

    fn is_view(&self, name: &str) -> bool {
        self.topic(name).is_some_and(|topic| topic.is_view())
    }

    fn topic_name(&self, id: &Uuid) -> Option<&Str> {
        self.topic_by_id(id).map(|topic| &topic.name)
    }

    fn group_config(&self, group: &str, name: &str) -> Option<i32> {
        self.group_overrides(group)?.get(name)?.trim().parse().ok()
    }

    fn has_share_settings(&self, group: &str) -> bool {
        self.group_overrides(group)
            .is_some_and(|overrides| overrides.keys().any(|name| is_share_setting(name)))
    }
}

/// An empty catalog, for a coordinator that has no source of topic metadata.
impl Catalog for () {
    fn version(&self) -> u64 {
        0
    }

    fn find_topic(&self, _: &str) -> Option<(Uuid, usize)> {
        None
    }

    fn topic_name(&self, _: &Uuid) -> Option<&Str> {
        None
    }

    fn group_config(&self, _: &str, _: &str) -> Option<i32> {
        None
    }
}

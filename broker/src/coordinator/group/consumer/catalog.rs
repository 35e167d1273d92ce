//! What consumer groups need to know of the metadata.

use wire::kafka::{Str, Uuid};

use crate::metadata::image::MetadataImage;

/// Topics, and settings of groups, at one moment.
pub trait Catalog {
    /// Another with each change.
    fn version(&self) -> u64;
    /// A topic's id, and how many partitions it has.
    fn find(&self, name: &str) -> Option<(Uuid, usize)>;
    /// A topic's name.
    fn name_of(&self, id: &Uuid) -> Option<&Str>;
    /// What is set on a group.
    fn setting(&self, group: &str, name: &str) -> Option<i32>;
}

impl Catalog for MetadataImage {
    fn version(&self) -> u64 {
        self.version()
    }

    fn find(&self, name: &str) -> Option<(Uuid, usize)> {
        self.topic(name).map(|topic| (topic.id, topic.partitions.len()))
    }

    fn name_of(&self, id: &Uuid) -> Option<&Str> {
        self.topic_by_id(id).map(|topic| &topic.name)
    }

    fn setting(&self, group: &str, name: &str) -> Option<i32> {
        self.group_overrides(group)?.get(name)?.trim().parse().ok()
    }
}

/// Of a coordinator that is told of no topics.
impl Catalog for () {
    fn version(&self) -> u64 {
        0
    }

    fn find(&self, _: &str) -> Option<(Uuid, usize)> {
        None
    }

    fn name_of(&self, _: &Uuid) -> Option<&Str> {
        None
    }

    fn setting(&self, _: &str, _: &str) -> Option<i32> {
        None
    }
}

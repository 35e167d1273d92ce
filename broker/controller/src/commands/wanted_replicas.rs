//! Records the replication factor that a topic could not get at its creation, because the cluster had too few nodes.
//! The reconciler adds the missing replicas as nodes join.

use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::records::Record;
use broker_metadata::version::WANTED_REPLICAS;

/// Extends the records that create a topic, if they give it fewer than `wanted` replicas.
pub fn record_if_capped(image: &MetadataImage, records: &mut Vec<Record>, wanted: i16) {
    let count = u16::try_from(wanted).unwrap_or(0);
    let capped = records.iter().find_map(|record| match record {
        Record::Partition { topic, state, .. } if state.replicas.len() < usize::from(count) => Some(*topic),
        _ => None,
    });
    if let Some(topic) = capped.filter(|_| WANTED_REPLICAS.is_open(image)) {
        records.push(Record::WantedReplicas { topic, count });
    }
}

/// Returns whether a requested reassignment from `before` to `after` ends the growth of `topic`, because it removes a
/// replica that the reconciler would add again.
pub(super) fn is_overridden(topic: &Topic, before: &Partition, after: &Partition) -> bool {
    after.target_nodes().len() < before.target_nodes().len().min(topic.wanted_replicas.into())
}

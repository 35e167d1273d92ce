//! The position of `corelane redrive` in its source topic, which is stored as the offsets of a consumer group.

use std::collections::{BTreeMap, BTreeSet};

use broker_model::config::group::REDRIVE_GROUP_PREFIX;
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics};

use crate::cluster::CoordinatorType;
use crate::error::CliError;
use crate::router::Router;

/// The last `OffsetFetch` version that identifies topics by name.
const VERSION_WITH_NAMES: i16 = 9;

/// The records of one partition that have been redriven or skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The committed offset. All records before it are done.
    pub(super) offset: i64,
    /// The later records that `--record` has redriven. They are stored in the metadata of the offset.
    singles: BTreeSet<i64>,
}

/// Returns the name of the consumer group, and of the transactional ID, for redrives from a topic.
pub(super) fn group_for(topic: &str) -> String {
    format!("{REDRIVE_GROUP_PREFIX}{topic}")
}

/// Fetches the checkpoints of the partitions that have one. With `require_stable`, it waits until no transaction
/// can change them.
pub(crate) fn fetch(
    router: &mut Router,
    topic: &str,
    require_stable: bool,
) -> Result<BTreeMap<i32, Checkpoint>, CliError> {
    let id = group_for(topic);
    let context = || format!("cannot fetch the offsets of group {id}");
    router.retry(|router| {
        // A request for all topics would omit a partition whose first commit is still pending.
        let partition_indexes = (0..router.topic(topic)?.partitions.len() as i32).collect();
        let topics =
            vec![OffsetFetchRequestTopics { name: topic.into(), partition_indexes, ..Default::default() }];
        let group = OffsetFetchRequestGroup {
            group_id: id.as_str().into(),
            topics: Some(topics),
            ..Default::default()
        };
        let request = OffsetFetchRequest { groups: vec![group], require_stable, ..Default::default() };
        let coordinator = router.coordinator(CoordinatorType::Group, &id)?;
        let group =
            CliError::single_result(coordinator.call_with_max_version(&request, VERSION_WITH_NAMES)?.groups)?;
        CliError::check(context, group.error_code, None)?;
        let mut checkpoints = BTreeMap::new();
        for partition in group.topics.iter().flat_map(|topic| &topic.partitions) {
            CliError::check(context, partition.error_code, None)?;
            if partition.committed_offset >= 0 {
                let metadata = partition.metadata.as_deref().unwrap_or_default();
                checkpoints.insert(
                    partition.partition_index,
                    Checkpoint::parse(partition.committed_offset, metadata),
                );
            }
        }
        Ok(checkpoints)
    })
}

impl Checkpoint {
    fn parse(offset: i64, metadata: &str) -> Self {
        Self { offset, singles: metadata.split(',').filter_map(|offset| offset.parse().ok()).collect() }
    }

    /// Returns the metadata to commit with the offset.
    pub(super) fn metadata(&self) -> String {
        self.singles.iter().map(i64::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns whether the record at `offset` is done.
    pub(crate) fn covers(&self, offset: i64) -> bool {
        offset < self.offset || self.singles.contains(&offset)
    }

    /// Marks all records before `offset` as done.
    pub(super) fn advance_to(&mut self, offset: i64) {
        self.offset = self.offset.max(offset);
        self.singles = self.singles.split_off(&self.offset);
        while self.singles.remove(&self.offset) {
            self.offset += 1;
        }
    }

    /// Marks one record as done.
    pub(super) fn insert(&mut self, offset: i64) {
        self.singles.insert(offset);
        self.advance_to(self.offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_records_are_remembered_until_the_offset_passes_them() {
        let mut checkpoint = Checkpoint::parse(3, "");
        for offset in [9, 4, 7] {
            checkpoint.insert(offset);
        }
        assert_eq!(Checkpoint::parse(checkpoint.offset, &checkpoint.metadata()), checkpoint);
        assert_eq!(
            (0..11).filter(|offset| !checkpoint.covers(*offset)).collect::<Vec<_>>(),
            [3, 5, 6, 8, 10]
        );
        checkpoint.insert(3);
        assert_eq!((checkpoint.offset, checkpoint.metadata().as_str()), (5, "7,9"));
        checkpoint.advance_to(8);
        assert_eq!((checkpoint.offset, checkpoint.metadata().as_str()), (8, "9"));
    }
}

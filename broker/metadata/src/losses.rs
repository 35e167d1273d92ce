//! Loss reports: truncations of records that were, or may have been, acknowledged, and timed elections that
//! may have lost early acknowledgements.
//!
//! They are part of the metadata so that they outlive the process, the node and the topic. They degrade the health
//! verdict until an operator clears them.

use crate::image::MetadataImage;
use crate::limits::LOSS_REPORTS_MAX;
use crate::records::Record;
use crate::records::loss::{LossRecord, LossReport};

/// The loss reports that no operator has cleared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Losses {
    /// The reports whose details are kept, oldest first.
    pub reports: Vec<LossReport>,
    /// The number of further reports.
    pub omitted: u64,
}

impl Losses {
    /// Returns the number of reports, including the omitted ones.
    pub fn count(&self) -> u64 {
        self.reports.len() as u64 + self.omitted
    }

    /// Returns the records that add the `reports` that are not listed yet.
    pub fn records_for(&self, reports: impl IntoIterator<Item = LossReport>) -> Vec<Record> {
        let mut unlisted = reports.into_iter().filter(|report| !self.reports.contains(report));
        let room = LOSS_REPORTS_MAX.saturating_sub(self.reports.len());
        let mut records: Vec<_> = unlisted.by_ref().take(room).map(LossRecord::Report).collect();
        let omitted = unlisted.count() as u64;
        records.extend((omitted > 0).then_some(LossRecord::Omit(omitted)));
        records.into_iter().map(Box::new).map(Record::Loss).collect()
    }

    pub(crate) fn apply(&mut self, record: &LossRecord) {
        match record {
            LossRecord::Report(report) => self.reports.push(report.clone()),
            LossRecord::Omit(count) => self.omitted += count,
            LossRecord::Clear => *self = Self::default(),
        }
    }

    pub(crate) fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        let omitted = (self.omitted > 0).then_some(LossRecord::Omit(self.omitted));
        self.reports.iter().cloned().map(LossRecord::Report).chain(omitted).map(Box::new).map(Record::Loss)
    }
}

impl MetadataImage {
    /// Returns the loss reports that no operator has cleared.
    pub fn losses(&self) -> &Losses {
        &self.losses
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::image::LocalContext;
    use crate::records::{decode, encode};
    use broker_config::ids::NodeId;

    #[test]
    fn loss_reports_are_deduplicated_bounded_and_kept_by_snapshots() {
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
        let mut image = empty.clone();
        let report = |partition| {
            let (topic, saved) = ("t".to_owned(), "file".to_owned());
            LossReport { topic, partition, node: 1, from: 3, to: 9, committed: 0, time_ms: 1, saved }
        };
        for partitions in [0..1, 0..LOSS_REPORTS_MAX as i32 + 3, 1_000..1_002] {
            image = image.apply(&image.losses().records_for(partitions.map(report))).unwrap().image;
        }
        assert_eq!((image.losses().reports.len(), image.losses().omitted), (LOSS_REPORTS_MAX, 5));
        let snapshot = decode(&encode(&image.snapshot_records()).unwrap()).unwrap();
        assert_eq!(empty.apply(&snapshot).unwrap().image.losses(), image.losses());
    }
}

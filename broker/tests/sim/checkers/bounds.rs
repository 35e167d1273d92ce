//! Checks that log start ≤ high watermark ≤ flushed ≤ log end holds for every partition after any step, that
//! the flushed offset never decreases, even across restarts, and that the scrubber raises no false alarm.

use std::collections::BTreeMap;

use broker_shard::shard::Shard;

use super::Verdict;

/// The highest flushed offset seen for each log, by log ID.
#[derive(Default)]
pub(crate) struct BoundsChecker {
    flushed: BTreeMap<u64, i64>,
}

impl BoundsChecker {
    pub(crate) fn check(&mut self, shard: &Shard) -> Verdict {
        for partition in shard.partitions() {
            let log = &partition.log;
            if log.is_gone() {
                continue;
            }
            let (start, end) = (log.start_offset().0, log.end_offset().0);
            let (flushed, high_watermark) = (log.flushed_offset().0, partition.high_watermark());
            let offsets =
                format!("start {start}, high watermark {high_watermark}, flushed {flushed}, end {end}");
            if !(0 <= start && start <= high_watermark && high_watermark <= flushed && flushed <= end) {
                return Err(format!("{}: {offsets}", log.name()));
            }
            if let Some(file) = log.corrupt_file() {
                return Err(format!("{}: the scrubber reports corruption in {}", log.name(), file.display()));
            }
            let before = self.flushed.entry(log.id().0).or_default();
            if flushed < *before {
                return Err(format!(
                    "{}: the flushed offset regressed from {before}; now {offsets}",
                    log.name()
                ));
            }
            *before = flushed;
        }
        Ok(())
    }
}

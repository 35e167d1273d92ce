//! Sets disk space aside for the copies of pending records, so that producers cannot block their delivery.

use storage::Log;
use wire::kafka::record_batch::BatchHeader;

use super::state::TimerState;

/// The most that the headers of a copy add to the size of its original.
pub(super) const COPY_GROWTH_BYTES: usize = 96;

/// The space that is promised to one log. It is an estimate, because the timers do not store the sizes of their records.
pub(super) struct CopySpace<'a> {
    log: &'a Log,
    /// The number of unresolved hidden records.
    records: u64,
    /// The size of those records in the log.
    bytes: u64,
}

impl<'a> CopySpace<'a> {
    pub(super) fn new(log: &'a Log) -> Self {
        Self { log, records: 0, bytes: 0 }
    }

    /// Follows a change of `state`. `batch` is its cause, unless that is a snapshot or a deletion.
    pub(super) fn update(&mut self, state: &TimerState, batch: Option<&BatchHeader>) {
        let records = state.pending_count() + state.open_count();
        if records == self.records {
            return;
        }
        let average = |header: &BatchHeader| header.size as u64 / header.record_count.max(1) as u64;
        if records > self.records {
            let offsets = self.log.end_offset().0 - self.log.start_offset().0;
            let record_bytes = (batch.filter(|header| !header.attributes.is_control()))
                .map_or(self.log.size_bytes() / offsets.max(1) as u64, average);
            self.bytes += (records - self.records) * record_bytes;
        } else {
            self.bytes = (u128::from(self.bytes) * u128::from(records) / u128::from(self.records)) as u64;
        }
        (self.records, self.bytes) = (records, self.bytes.min(self.log.size_bytes()));
        self.log.set_promised_bytes(self.bytes + records * COPY_GROWTH_BYTES as u64);
    }
}

impl Drop for CopySpace<'_> {
    fn drop(&mut self) {
        self.log.set_promised_bytes(0);
    }
}

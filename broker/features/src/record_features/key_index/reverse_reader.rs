//! Reads a log from newer to older batches.
//!
//! A log can only be read forward, and the size of its records is unknown. The reader therefore guesses how many
//! offsets to go back. It starts with a few, so that a recent record is found cheaply, and adapts to what it reads.

use std::ops::Range;

use broker_shard::partition::Partition;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::Batch;

/// The size of one read of the log.
const READ_BYTES: usize = 128 << 10;
/// The size that the reader aims at for the batches of one call.
const WINDOW_BYTES: usize = 512 << 10;
/// The number of offsets that the first call goes back.
const FIRST_SPAN: i64 = 16;
/// The factor by which the span may grow from one call to the next.
const SPAN_GROWTH_MAX: i64 = 4;

pub(super) struct ReverseReader<'a> {
    partition: &'a Partition,
    /// The number of offsets that the next call goes back.
    span: i64,
}

impl<'a> ReverseReader<'a> {
    pub(super) fn new(partition: &'a Partition) -> Self {
        Self { partition, span: FIRST_SPAN }
    }

    /// Reads the end of `offsets`, which must be committed and not empty. Returns an offset in that range, and the
    /// batches with the records from there to the end of the range, in log order. The first and the last batch may
    /// have other records too.
    ///
    /// # Errors
    /// Fails like [`Partition::read_raw`], or with `OFFSET_NOT_AVAILABLE` if nothing can be read at the moment.
    pub(super) async fn read_last(&mut self, offsets: Range<i64>) -> Result<(i64, Vec<Batch>), ErrorCode> {
        let Range { start, end } = offsets;
        let mut from = (end - self.span).max(start);
        let (mut next, mut batches, mut bytes) = (from, Vec::new(), 0);
        while next < end {
            // The records are larger than expected.
            if bytes > 2 * WINDOW_BYTES {
                from = (end - (next - from) / 2).clamp(next, end - 1);
                (next, batches, bytes) = (from, Vec::new(), 0);
            }
            let read = self.partition.read_raw(next, READ_BYTES).await?;
            next = read.last().ok_or(ErrorCode::OffsetNotAvailable)?.header.next_offset();
            for batch in read.into_iter().take_while(|batch| batch.header.base_offset < end) {
                bytes += batch.bytes.len();
                batches.push(batch);
            }
            reactor::yield_if_needed().await;
        }
        from = batches.first().map_or(from, |first| first.header.base_offset.clamp(start, from));
        let estimate = (end - from).saturating_mul(WINDOW_BYTES as i64) / bytes.max(1) as i64;
        self.span = estimate.clamp(1, (end - from).saturating_mul(SPAN_GROWTH_MAX));
        Ok((from, batches))
    }
}

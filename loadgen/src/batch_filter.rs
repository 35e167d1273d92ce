//! Filters out the batches that a consumer must not see: control batches and, under `read_committed`, batches
//! of aborted transactions.
//!
//! Each Fetch response lists the aborted transactions that overlap it, by producer ID and first offset. A
//! transaction ends at its marker. The filter covers one partition of one response, because the next response
//! carries its own list.

use std::collections::HashSet;

use wire::kafka::fetch::AbortedTransaction;
use wire::kafka::record::{ControlRecord, Records};
use wire::kafka::record_batch::Batch;

use crate::limits::DECOMPRESSED_BATCH_BYTES_MAX;

/// Decides which batches of one partition in a Fetch response are visible.
#[derive(Debug, Default)]
pub(crate) struct BatchFilter {
    /// Aborted transactions that have not started yet, in descending order of first offset.
    upcoming: Vec<AbortedTransaction>,
    /// Producers that are currently inside an aborted transaction.
    aborted_producers: HashSet<i64>,
}

impl BatchFilter {
    pub(crate) fn new(mut aborted: Vec<AbortedTransaction>) -> Self {
        aborted.sort_unstable_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        Self { upcoming: aborted, aborted_producers: HashSet::new() }
    }

    /// Returns whether `batch` is visible. Batches must be passed in offset order.
    pub(crate) fn accept(&mut self, batch: &Batch) -> Result<bool, String> {
        let (header, attributes) = (&batch.header, batch.header.attributes);
        while self.upcoming.last().is_some_and(|transaction| transaction.first_offset < header.next_offset())
        {
            self.aborted_producers.extend(self.upcoming.pop().map(|transaction| transaction.producer_id));
        }
        if attributes.is_control() {
            if is_abort(batch)? {
                self.aborted_producers.remove(&header.producer_id);
            }
            return Ok(false);
        }
        Ok(!(attributes.is_transactional() && self.aborted_producers.contains(&header.producer_id)))
    }
}

fn is_abort(batch: &Batch) -> Result<bool, String> {
    let mut records = Records::new(batch, DECOMPRESSED_BATCH_BYTES_MAX).map_err(|error| error.to_string())?;
    let first = records.next().transpose().map_err(|error| error.to_string())?;
    let key = first.and_then(|record| record.key).unwrap_or_default();
    Ok(ControlRecord::parse(&key) == Some(ControlRecord::Abort))
}

#[cfg(test)]
mod tests {
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
    use wire::kafka::compression::Codec;
    use wire::kafka::record_batch::{Batches, set_base_offset};

    use super::*;

    /// Builds a batch with one record at `offset`.
    fn batch(
        offset: i64,
        producer: i64,
        configure: impl FnOnce(BatchBuilder) -> BatchBuilder,
        key: &[u8],
    ) -> Batch {
        let mut builder = configure(BatchBuilder::new(Codec::None).producer(Producer {
            id: producer,
            epoch: 0,
            base_sequence: 0,
        }));
        builder.push(&NewRecord { key: Some(key), ..NewRecord::default() });
        let mut bytes = builder.build().unwrap().to_vec();
        set_base_offset(&mut bytes, offset);
        Batches::new(bytes.into()).next().unwrap().unwrap()
    }

    fn data(offset: i64, producer: i64) -> Batch {
        batch(offset, producer, BatchBuilder::transactional, b"k")
    }

    fn marker(offset: i64, producer: i64, kind: i16) -> Batch {
        let key = [[0, 0], kind.to_be_bytes()].concat();
        batch(offset, producer, |builder| builder.transactional().control(), &key)
    }

    const ABORT: i16 = 0;
    const COMMIT: i16 = 1;

    #[test]
    fn filters_aborted_batches_and_all_markers() {
        let aborted = |producer_id, first_offset| AbortedTransaction { producer_id, first_offset };
        let mut filter = BatchFilter::new(vec![aborted(7, 20), aborted(7, 11), aborted(8, 12)]);
        let log = [
            (data(9, 7), true), // An earlier transaction, committed by the next marker.
            (marker(10, 7, COMMIT), false),
            (data(11, 7), false),
            (data(12, 8), false),
            (data(13, 9), true),
            (batch(14, -1, |builder| builder, b"k"), true),
            (marker(15, 7, ABORT), false),
            (data(16, 7), true),
            (data(17, 8), false),
            (marker(18, 7, COMMIT), false),
            (marker(19, 8, ABORT), false),
            (data(20, 7), false),
            (data(21, 8), true),
        ];
        for (batch, is_visible) in log {
            assert_eq!(filter.accept(&batch), Ok(is_visible), "{}", batch.header.base_offset);
        }
    }

    #[test]
    fn read_uncommitted_filters_only_markers() {
        let mut filter = BatchFilter::default();
        assert_eq!(filter.accept(&data(1, 7)), Ok(true));
        assert_eq!(filter.accept(&marker(2, 7, ABORT)), Ok(false));
    }
}

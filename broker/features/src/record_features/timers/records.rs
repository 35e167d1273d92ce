//! Reads single records of a partition by their offsets, including hidden ones.

use broker_shard::batch_codec::RECORDS_PER_YIELD;
use broker_shard::partition::Partition;
use reactor::YieldBudget;
use wire::kafka::ErrorCode;
use wire::kafka::hidden::{Mark, first_offset};
use wire::kafka::record_batch::{Batch, BatchHeader};
use wire::kafka::record_view::RecordView;

/// The size of a read if more of the wanted offsets are near.
const READ_AHEAD_BYTES: usize = 128 << 10;
/// The distance up to which two offsets count as near.
const NEAR_OFFSETS: i64 = 32;

/// Receives the records that a read passes over, each with the header of its batch.
pub(super) type Bystanders<'a> = &'a dyn Fn(&BatchHeader, &RecordView<'_>);

/// A copy of one record of the log.
pub struct StoredRecord {
    /// The record's offset.
    pub offset: i64,
    /// The offset that its producer received, which is lower if the record is relocated.
    pub first_offset: i64,
    /// The header of its batch.
    pub header: BatchHeader,
    encoded: Box<[u8]>,
}

/// The result of [`read_records`].
#[derive(Default)]
pub struct ReadRecords {
    /// The records that were found, in offset order.
    pub records: Vec<StoredRecord>,
    /// Their total size in bytes.
    pub bytes: usize,
    /// The offsets for which the log has no record.
    pub missing: Vec<i64>,
    /// The offsets that could not be read, each with the error that a fetch would get.
    pub failed: Vec<(i64, ErrorCode)>,
}

impl StoredRecord {
    /// Copies a record of the batch with `header`.
    pub fn new(header: &BatchHeader, record: &RecordView<'_>) -> Self {
        Self {
            offset: record.offset,
            first_offset: first_offset(header, record),
            header: *header,
            encoded: record.encoded.into(),
        }
    }

    /// Returns the record's fields.
    pub fn view(&self) -> RecordView<'_> {
        let Ok(view) = RecordView::parse(&self.header, &self.encoded) else {
            unreachable!("the record was parsed when it was read")
        };
        view
    }

    /// Returns the size of the record without compression, in bytes.
    pub fn size(&self) -> usize {
        self.encoded.len()
    }

    /// Returns why the record is hidden, or `None` if it is visible.
    pub fn mark(&self) -> Option<Mark> {
        Mark::of(&self.header, &self.view())
    }
}

/// Reads the committed records at `offsets`, which must be strictly ascending. Stops after the record that takes the
/// total size above `bytes_max`, so the result may not mention the later offsets.
pub async fn read_records(partition: &Partition, offsets: &[i64], bytes_max: usize) -> ReadRecords {
    read_records_with(partition, offsets, bytes_max, None).await
}

/// Like [`read_records`], but passes the other records of the same batches to `bystanders`.
pub(super) async fn read_records_with(
    partition: &Partition,
    mut offsets: &[i64],
    bytes_max: usize,
    bystanders: Option<Bystanders<'_>>,
) -> ReadRecords {
    let mut found = ReadRecords::default();
    while let Some(&first) = offsets.first().filter(|_| found.bytes <= bytes_max) {
        let is_dense = offsets.get(1).is_some_and(|next| next - first <= NEAR_OFFSETS);
        let read = partition.read_raw(first, if is_dense { READ_AHEAD_BYTES } else { 1 }).await;
        let result = match read {
            Ok(batches) if batches.is_empty() => Err(ErrorCode::OffsetNotAvailable),
            Ok(batches) => {
                collect(partition, &batches, &mut offsets, bytes_max, bystanders, &mut found).await
            }
            Err(code) => Err(code),
        };
        if let Err(code) = result {
            found.failed.extend(offsets.split_off_first().map(|offset| (*offset, code)));
        }
        reactor::yield_if_needed().await;
    }
    found
}

/// Reads one committed record. Returns `None` if the log has no record at that offset.
///
/// # Errors
/// Fails with `OFFSET_OUT_OF_RANGE` if the offset is not in the log, and otherwise like a fetch.
pub async fn read_record(partition: &Partition, offset: i64) -> Result<Option<StoredRecord>, ErrorCode> {
    let mut found = read_records(partition, &[offset], usize::MAX).await;
    found.failed.first().map_or(Ok(found.records.pop()), |(_, code)| Err(*code))
}

/// Moves the offsets that `batches` cover from `offsets` to `found`.
async fn collect(
    partition: &Partition,
    batches: &[Batch],
    offsets: &mut &[i64],
    bytes_max: usize,
    bystanders: Option<Bystanders<'_>>,
    found: &mut ReadRecords,
) -> Result<(), ErrorCode> {
    let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
    for batch in batches {
        let is_wanted =
            |offsets: &[i64]| offsets.first().is_some_and(|next| *next < batch.header.next_offset());
        if !is_wanted(offsets) {
            continue;
        }
        let decoded = partition.decode(batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
        let mut records = decoded.records();
        while is_wanted(offsets) {
            let record = records.next().transpose().map_err(|_| ErrorCode::CorruptMessage)?;
            let offset = record.map_or(batch.header.next_offset(), |record| record.offset);
            while offsets.first().is_some_and(|next| *next < offset) {
                found.missing.extend(offsets.split_off_first());
            }
            if let Some(record) = record.filter(|_| offsets.first() == Some(&offset)) {
                offsets.split_off_first();
                found.bytes += record.encoded.len();
                found.records.push(StoredRecord::new(&batch.header, &record));
                if found.bytes > bytes_max {
                    return Ok(());
                }
            } else if let (Some(record), Some(visit)) = (&record, bystanders) {
                visit(&batch.header, record);
            }
            budget.step().await;
        }
        if let Some(visit) = bystanders {
            for record in records.flatten() {
                visit(&batch.header, &record);
                budget.step().await;
            }
        }
    }
    Ok(())
}

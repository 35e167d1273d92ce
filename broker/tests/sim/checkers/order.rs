//! Checks that offsets are contiguous and in order: a fetch starts at the requested offset, and has no gaps
//! or duplicates.

use ::bytes::Bytes;
use wire::kafka::Uuid;
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;

use super::bytes::{self, Stamp};
use crate::history::Partition;

/// Maximum decompressed size of a batch.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// Verifies the result of a fetch at offset `from`, and returns its records from that offset on. No batch may
/// exceed the topic's size limit.
pub(crate) fn check_fetched(
    topic: Uuid,
    index: i32,
    partition: &Partition,
    from: i64,
    fetched: Bytes,
    batch_bytes_max: Option<usize>,
) -> Result<Vec<(i64, Stamp)>, String> {
    let mut found = Vec::new();
    let mut next = None;
    for batch in Batches::new(fetched) {
        let batch = batch.map_err(|error| format!("at {from}: {error}"))?;
        batch.header.verify_crc(&batch.bytes).map_err(|error| format!("at {from}: {error}"))?;
        let (base, size) = (batch.header.base_offset, batch.header.size);
        if batch_bytes_max.is_some_and(|max| size > max) {
            return Err(format!("the batch at {base} has {size} bytes, limit {batch_bytes_max:?}"));
        }
        match next {
            None if base > from || batch.header.last_offset() < from => {
                return Err(format!("a fetch from {from} returned the batch at {base}"));
            }
            Some(next) if base != next => {
                return Err(format!("found a batch at {base}, expected one at {next}"));
            }
            _ => {}
        }
        next = Some(batch.header.next_offset());
        let mut offset = base;
        for record in Records::new(&batch, BATCH_BYTES_MAX).map_err(|error| format!("at {base}: {error}"))? {
            let record = record.map_err(|error| format!("at {offset}: {error}"))?;
            if record.offset != offset {
                return Err(format!("found a record at {}, expected one at {offset}", record.offset));
            }
            let value = record.value.unwrap_or_default();
            let stamp = bytes::check(topic, index, partition, &value);
            let stamp = stamp.map_err(|reason| format!("at {offset}: {reason}"))?;
            if offset >= from {
                found.push((offset, stamp));
            }
            offset += 1;
        }
        if Some(offset) != next {
            return Err(format!(
                "the records of the batch at {base} end at {offset}, which does not match its header"
            ));
        }
    }
    Ok(found)
}
